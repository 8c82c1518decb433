//! Tests direct edits of a StatefulSet, which need the real `managedFields` and API defaults.

use dynamo_operator::crd::conditions::{RECONCILING, find};
use dynamo_operator_sim::world::{World, message};
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::{Value, json};

use super::world;

async fn edit(world: &World, template: Value) {
    let params = PatchParams {
        field_manager: Some("kubectl-patch".into()),
        ..PatchParams::default()
    };
    let patch = Patch::Strategic(json!({"spec": {"template": template}}));
    world
        .api::<StatefulSet>()
        .patch("demo-a", &params, &patch)
        .await
        .unwrap();
}

/// Reconciles until the cluster is ready and idle, and returns the reason of `Reconciling`.
async fn settled_reason(world: &World) -> String {
    world.kubelet.run_turn().await;
    world.settle(&world.operator()).await;
    let status = world.status("demo").await;
    find(&status.conditions, RECONCILING).unwrap().reason.clone()
}

#[tokio::test]
async fn added_template_fields_are_reported_until_the_stateful_set_is_recreated() {
    let (world, _) = world::serving("template-edits", json!({})).await;
    edit(
        &world,
        json!({"metadata": {"annotations": {"example.net/reloaded": "1"}}}),
    )
    .await;
    assert_eq!(settled_reason(&world).await, "Steady");

    let container = json!({"name": "node", "env": [{"name": "ADDED", "value": "1"}]});
    for (pod, field) in [
        (
            json!({"nodeSelector": {"x": "y"}}),
            "demo-a: .spec.nodeSelector.x",
        ),
        (
            json!({"containers": [container]}),
            "demo-a: .spec.containers[node].env[ADDED]",
        ),
    ] {
        edit(&world, json!({"spec": pod})).await;
        assert_eq!(settled_reason(&world).await, "TemplateEdited");
        let status = world.status("demo").await;
        assert!(message(&status, RECONCILING).contains(field), "{status:#?}");
    }
    world.assert_events(&["Warning TemplateEdited"]).await;

    world
        .api::<StatefulSet>()
        .delete("demo-a", &DeleteParams::orphan())
        .await
        .unwrap();
    assert_eq!(settled_reason(&world).await, "Steady");
}
