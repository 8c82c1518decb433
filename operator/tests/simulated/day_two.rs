//! Day-two operations on a serving cluster: drains, operator upgrades, stopping, repairs, resizes and bucket
//! policies.

use std::{sync::Arc, time::Duration};

use dynamo_operator::{
    controller::{buckets, names},
    crd::bucket::DynamoBucket,
    run::run_cluster_controller,
};
use dynamo_operator_sim::world::{Operator, Simulated, World, message, ready_reason};
use dynamo_proto::admin::bucket::Conflict;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::{
    ResourceExt as _,
    api::{DeleteParams, EvictParams, Patch, PatchParams, PostParams},
};
use serde_json::json;
use tokio_util::sync::CancellationToken;

async fn serving(members: u32) -> World {
    let spec = json!({"members": members, "ring": {"partitions": 16}});
    Simulated::serving(spec).await.world
}

async fn uids(world: &World) -> Vec<(String, Option<String>)> {
    let pods = world.pods().await;
    pods.iter().map(|pod| (pod.name_any(), pod.uid())).collect()
}

/// Requests one eviction, as `kubectl drain` does. Returns false if the disruption budget blocks it.
pub(crate) async fn try_evict(world: &World, pod: &str) -> bool {
    let response = world.api::<Pod>().evict(pod, &EvictParams::default()).await;
    match response {
        Ok(_) => true,
        Err(kube::Error::Api(status)) if status.code == 429 => false,
        Err(error) => panic!("{pod}: {error}"),
    }
}

#[tokio::test(start_paused = true)]
async fn drain_can_evict_entire_zone_but_never_members_of_two_zones() {
    let world = serving(6).await;
    let operator = world.operator();
    world.run_rounds(&operator, 2).await;
    // The zone's Kubernetes nodes are cordoned.
    let zone = ["demo-a-0".to_owned(), "demo-a-1".to_owned()];
    world.kubelet.unschedulable.lock().unwrap().extend(zone.clone());
    assert!(try_evict(&world, "demo-a-0").await);
    assert!(!try_evict(&world, "demo-b-0").await, "the budget is exhausted");
    world.run_rounds(&operator, 2).await;
    assert!(try_evict(&world, "demo-a-1").await);
    world.run_rounds(&operator, 2).await;
    for pod in ["demo-b-0", "demo-b-1", "demo-c-0", "demo-c-1"] {
        assert!(!try_evict(&world, pod).await, "{pod}");
    }
    world.kubelet.unschedulable.lock().unwrap().clear();
    for pod in &zone {
        world
            .api::<Pod>()
            .delete(pod, &DeleteParams::default())
            .await
            .unwrap();
    }
    world.settle(&operator).await;
    world.run_rounds(&operator, 1).await;
    assert!(try_evict(&world, "demo-b-0").await);
}

/// The new member is unschedulable, so it serves no data.
#[tokio::test(start_paused = true)]
async fn unschedulable_new_member_does_not_block_drain() {
    let world = serving(3).await;
    let operator = world.operator();
    world
        .kubelet
        .unschedulable
        .lock()
        .unwrap()
        .insert("demo-a-1".into());
    world.set_members(4).await;
    world.run_rounds(&operator, 4).await;
    assert!(try_evict(&world, "demo-b-0").await);
    assert!(!try_evict(&world, "demo-c-0").await);
}

#[tokio::test(start_paused = true)]
async fn operator_upgrade_restarts_no_pod_until_spec_image_changes() {
    let world = serving(3).await;
    world.run_rounds(&world.operator(), 3).await;
    let (pods, newer) = (uids(&world).await, world.operator_with_image("dynamo-node:newer"));
    world.run_rounds(&newer, 6).await;
    assert_eq!(uids(&world).await, pods);
    let writes = newer.faults.writes();
    assert!(
        writes
            .iter()
            .all(|write| write.contains("/status") || write.contains("/events")),
        "{writes:?}"
    );
    let status = world.status("demo").await;
    assert_eq!(ready_reason(&status), "AllMembersValid");
    let image = status.new_image.unwrap();
    world.patch_spec("demo", json!({"image": image})).await.unwrap();
    world.settle(&newer).await;
    for pod in world.pods().await {
        assert_eq!(
            pod.spec.unwrap().containers[0].image.as_deref(),
            Some("dynamo-node:newer")
        );
    }
}

#[tokio::test(start_paused = true)]
async fn paused_cluster_is_ready_only_without_deferred_changes() {
    let spec = json!({"ring": {"partitions": 16}, "security": {"tls": "Required", "grants": []}});
    let world = Simulated::serving(spec).await.world;
    let operator = world.operator();
    world.run_rounds(&operator, 5).await;
    world.patch_spec("demo", json!({"paused": true})).await.unwrap();
    let original = json!(world.get("demo").await.spec);
    for (field, edit) in [
        ("logLevel", json!("debug")),
        ("service", json!({"type": "NodePort"})),
        ("storage", json!({"size": "2Gi"})),
        ("storage", json!({"whenDeleted": "Delete"})),
        ("security", json!({"grants": [{"everyone": true, "read": ["*"]}]})),
    ] {
        for (value, expected) in [(&edit, "Paused"), (&original[field], "AllMembersValid")] {
            world.patch_spec("demo", json!({field: value})).await.unwrap();
            world.run_rounds(&operator, 1).await;
            assert_eq!(ready_reason(&world.status("demo").await), expected, "{edit}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stopped_cluster_restarts_with_same_volumes_and_ring() {
    let world = serving(4).await;
    let operator = world.operator();
    world.run_rounds(&operator, 2).await;
    let (ring, pvcs) = (world.status("demo").await.ring, world.pvcs().await);
    world.patch_spec("demo", json!({"stopped": true})).await.unwrap();
    world.run_until_reason(&operator, "demo", "Stopped").await;
    assert_eq!(world.pods().await.len(), 0);
    world.patch_spec("demo", json!({"stopped": false})).await.unwrap();
    world.settle(&operator).await;
    assert_eq!(
        (world.status("demo").await.ring, world.pvcs().await),
        (ring, pvcs)
    );
    assert_eq!(
        (world.nodes.bootstraps(), world.nodes.proposed_rings().len()),
        (1, 0)
    );
    assert!(!world.events().await.contains(&"Warning QuorumLost".to_owned()));
}

/// The ring does not change, and the PVC is free for an administrator's pod to mount.
#[tokio::test(start_paused = true)]
async fn member_stays_in_repair_until_pvc_annotation_is_removed() {
    let world = serving(4).await;
    let operator = world.operator();
    let ring = world.status("demo").await.ring;
    let annotate = async |value: serde_json::Value| {
        let annotate = Patch::Merge(json!({"metadata": {"annotations": {names::REPAIR: value}}}));
        let pvcs = world.api::<PersistentVolumeClaim>();
        pvcs.patch("data-demo-a-0", &PatchParams::default(), &annotate)
            .await
            .unwrap();
    };
    annotate(json!("true")).await;
    world.run_rounds(&operator, 8).await;
    assert_eq!(world.pod("demo-a-0").await.spec.unwrap().node_name, None);
    // Another pod in the zone that fails during the repair is still recreated.
    world
        .api::<Pod>()
        .delete("demo-a-1", &DeleteParams::default())
        .await
        .unwrap();
    world.run_rounds(&operator, 6).await;
    assert!(world.pod("demo-a-1").await.spec.unwrap().node_name.is_some());
    let status = world.status("demo").await;
    assert!(
        message(&status, "Ready").contains("out for repair"),
        "{}",
        message(&status, "Ready")
    );
    assert_eq!(status.ring, ring);
    annotate(json!(null)).await;
    world.settle(&operator).await;
    assert_eq!(
        (
            world.status("demo").await.ring,
            world.nodes.proposed_rings().len()
        ),
        (ring, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn raising_memory_limit_restarts_no_pod_and_removing_it_restarts_all() {
    let spec = json!({"ring": {"partitions": 16}, "resources": {"limits": {"memory": "1Gi"}}});
    let world = Simulated::serving(spec).await.world;
    let operator = world.operator();
    let pods = uids(&world).await;
    let amounts =
        |limits: serde_json::Value| json!({"resources": {"requests": {"memory": "1Gi"}, "limits": limits}});
    world
        .patch_spec("demo", amounts(json!({"memory": "2Gi"})))
        .await
        .unwrap();
    world.settle(&operator).await;
    assert_eq!(uids(&world).await, pods);
    for pod in world.pods().await {
        let resources = pod.spec.unwrap().containers[0].resources.clone().unwrap();
        assert_eq!(resources.limits.unwrap()["memory"].0, "2Gi");
    }
    // Kubernetes cannot remove a limit from a running pod.
    world
        .patch_spec("demo", amounts(json!({"memory": null})))
        .await
        .unwrap();
    world.settle(&operator).await;
    let after = uids(&world).await;
    assert!(after.iter().all(|pod| !pods.contains(pod)), "{after:?}");
}

/// A manifest sets the policy once. A later manual change is kept and reported in the object's status.
/// Deleting the object does not change the policy.
#[tokio::test(start_paused = true)]
async fn bucket_policy_is_applied_when_manifest_changes() {
    let world = serving(3).await;
    let operator = world.operator();
    let objects = world.api::<DynamoBucket>();
    let object = json!({
        "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoBucket", "metadata": {"name": "likes"},
        "spec": {"cluster": "demo", "conflict": "counter"},
    });
    objects
        .create(&PostParams::default(), &serde_json::from_value(object).unwrap())
        .await
        .unwrap();
    let ready = async || {
        let object = objects.get("likes").await.unwrap();
        buckets::reconcile(Arc::new(object), operator.context.clone())
            .await
            .unwrap();
        let status = objects.get("likes").await.unwrap().status.unwrap();
        status.conditions[0].reason.clone()
    };
    assert_eq!(ready().await, "Applied");
    assert_eq!(world.nodes.bucket("likes").unwrap().conflict(), Conflict::Counter);
    let mut manual = world.nodes.bucket("likes").unwrap();
    manual.set_conflict(Conflict::Lww);
    world.nodes.set_bucket(manual);
    assert_eq!(ready().await, "PolicyDiffers");
    assert_eq!(world.nodes.bucket("likes").unwrap().conflict(), Conflict::Lww);
    let change = async |spec: serde_json::Value| {
        let patch = Patch::Merge(json!({"spec": spec}));
        objects
            .patch("likes", &PatchParams::default(), &patch)
            .await
            .unwrap();
    };
    change(json!({"ttlSeconds": 60})).await;
    assert_eq!(ready().await, "Applied");
    let set = world.nodes.bucket("likes").unwrap();
    assert_eq!((set.conflict(), set.ttl_ms), (Conflict::Counter, 60_000));
    change(json!({"replicas": 7})).await;
    assert_eq!(ready().await, "Refused");
    objects.delete("likes", &DeleteParams::default()).await.unwrap();
    assert_eq!(world.nodes.bucket("likes"), Some(set));
}

/// Returns the number of reconcile passes, each of which lists the StatefulSets once.
fn count_passes(operator: &Operator) -> usize {
    let calls = operator.faults.calls();
    calls
        .iter()
        .filter(|call| call.description.ends_with("/statefulsets"))
        .count()
}

/// The status changes on every pass, because the number of hints fluctuates.
#[tokio::test(start_paused = true)]
async fn status_writes_trigger_no_reconcile_and_k8s_nodes_are_listed_once() {
    let world = serving(3).await;
    let operator = world.operator();
    world.nodes.isolate(world.ip("demo-b-0").await);
    let (stop, context) = (CancellationToken::new(), operator.context.clone());
    let client = context.client.clone();
    let watched = context.k8s_nodes.clone();
    let watch = async { stop.run_until_cancelled(watched.watch(&client)).await };
    let control = run_cluster_controller(&client, Some("simulated"), context.clone(), stop.clone());
    let turns = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let (passes_before, listed) = (count_passes(&operator), count_k8s_node_lists(&operator));
        for turn in 0..60 {
            world.nodes.update_volumes(|_, volume| volume.hints = turn);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        stop.cancel();
        (
            count_passes(&operator) - passes_before,
            count_k8s_node_lists(&operator) - listed,
        )
    };
    let (_, (), (passes, listed)) = tokio::join!(watch, control, turns);
    assert!(
        (20..=35).contains(&passes),
        "{passes} passes in a minute, one every two seconds"
    );
    assert_eq!(listed, 0);
}

fn count_k8s_node_lists(operator: &Operator) -> usize {
    let calls = operator.faults.calls();
    calls
        .iter()
        .filter(|call| call.description.ends_with("/api/v1/nodes"))
        .count()
}

#[tokio::test(start_paused = true)]
async fn bucket_policy_is_not_applied_through_the_members_of_a_cut_off_zone() {
    let world = serving(9).await;
    let others = [
        "demo-b-0", "demo-b-1", "demo-b-2", "demo-c-0", "demo-c-1", "demo-c-2",
    ];
    for pod in ["demo-a-0", "demo-a-1", "demo-a-2"] {
        world.nodes.break_links(world.ip(pod).await, &others);
    }
    let object = json!({
        "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoBucket", "metadata": {"name": "likes"},
        "spec": {"cluster": "demo", "conflict": "counter"},
    });
    let (objects, object) = (
        world.api::<DynamoBucket>(),
        serde_json::from_value(object).unwrap(),
    );
    let object = objects.create(&PostParams::default(), &object).await.unwrap();
    buckets::reconcile(Arc::new(object), world.operator().context.clone())
        .await
        .unwrap();
    assert_eq!(world.nodes.bucket("likes").unwrap().conflict(), Conflict::Counter);
}
