//! Cluster creation: a spec becomes a serving cluster, which is bootstrapped exactly once.

use dynamo_operator::{
    controller::{apply, budget::one_member, build, names, observe, plan, topology::Topology, validate},
    crd::DynamoCluster,
};
use dynamo_operator_sim::world::{condition_status, message, ready_reason};
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{Service, ServiceAccount},
    policy::v1::PodDisruptionBudget,
};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, ListParams, PatchParams, PostParams},
};
use serde_json::json;

use super::world;

/// A cluster becomes Ready under the chart's RBAC, in a namespace that enforces the restricted profile. A
/// real API server accepts every object.
#[tokio::test]
async fn cluster_becomes_ready_under_chart_rbac_in_restricted_namespace() {
    let world = world::new("install").await;
    world.create("demo", json!({"members": 6})).await.unwrap();
    let operator = world.operator();
    world.run_until_reason(&operator, "demo", "AllMembersValid").await;

    let status = world.status("demo").await;
    for (condition, expected) in [
        ("Ready", "True"),
        ("Reconciling", "False"),
        ("Stalled", "False"),
        ("QuorumAvailable", "True"),
        ("RingBalanced", "True"),
    ] {
        assert_eq!(condition_status(&status, condition), expected, "{condition}");
    }
    assert_eq!((status.members, status.ready_members), (6, 6));
    assert_eq!(world.nodes.initial_rings(), 1);
    assert_eq!(world.nodes.bootstraps(), 1);

    let sets: Vec<String> = world
        .api::<StatefulSet>()
        .list(&ListParams::default())
        .await
        .unwrap()
        .iter()
        .map(ResourceExt::name_any)
        .collect();
    assert_eq!(sets, ["demo-a", "demo-b", "demo-c"]);
    for pod in world.pods().await {
        let volume = world
            .nodes
            .volume(&world.pvc_uid(&names::pvc(&pod.name_any())).await)
            .unwrap();
        let (_, member, zone) = volume.identity.unwrap();
        assert_eq!(member, pod.name_any());
        assert_eq!(
            format!("worker-{zone}"),
            pod.spec.unwrap().node_name.unwrap(),
            "the member's zone must match its Kubernetes node"
        );
    }
    let services: Vec<String> = world
        .api::<Service>()
        .list(&ListParams::default())
        .await
        .unwrap()
        .iter()
        .map(ResourceExt::name_any)
        .collect();
    assert_eq!(services, ["demo-client", "demo-nodes"]);
    let budget = world.api::<PodDisruptionBudget>().get("demo").await.unwrap();
    assert_eq!(
        serde_json::to_value(budget.spec.unwrap().min_available).unwrap(),
        json!(5)
    );
    let account = world.api::<ServiceAccount>().get("demo-node").await.unwrap();
    assert_eq!(account.automount_service_account_token, Some(false));
    let id = world.get("demo").await.annotations()[names::CLUSTER_ID].clone();
    assert_eq!(status.cluster_id.as_deref(), Some(id.as_str()));

    world
        .assert_events(&[
            "Normal Founded",
            "Normal WaitingForPods",
            "Normal Bootstrapped",
            "Normal NodeJoined",
            "Normal AllMembersValid",
        ])
        .await;
}

/// A cluster in steady state causes no write requests and no new resource versions.
#[tokio::test]
async fn steady_state_reconcile_makes_no_writes() {
    let (world, operator) = world::serving(
        "steady",
        json!({"resources": {"limits": {"cpu": "1000m", "memory": "1024Mi"}}}),
    )
    .await;
    for _ in 0..3 {
        operator.reconcile(&world.get("demo").await).await.unwrap();
    }
    let (versions, writes) = (world.versions().await, operator.faults.writes().len());
    for _ in 0..20 {
        operator.reconcile(&world.get("demo").await).await.unwrap();
    }
    // A new operator without cached state writes nothing either.
    let other = world.operator();
    for _ in 0..5 {
        other.reconcile(&world.get("demo").await).await.unwrap();
    }
    assert_eq!(operator.faults.writes()[writes..], [] as [String; 0]);
    assert_eq!(other.faults.writes(), [] as [String; 0]);
    assert_eq!(world.versions().await, versions);
}

/// Manual changes to managed fields are reverted, and added fields are preserved.
#[tokio::test]
async fn drift_is_corrected_and_user_additions_are_preserved() {
    let (world, operator) = world::serving("drift", json!({})).await;
    let sets = world.api::<StatefulSet>();
    let drift = json!({"metadata": {"annotations": {"example.net/mine": "x"}}, "spec": {"replicas": 5}});
    sets.patch("demo-a", &PatchParams::default(), &kube::api::Patch::Merge(drift))
        .await
        .unwrap();
    operator.reconcile(&world.get("demo").await).await.unwrap();
    let set = sets.get("demo-a").await.unwrap();
    assert_eq!(set.spec.as_ref().unwrap().replicas, Some(1));
    assert_eq!(set.annotations()["example.net/mine"], "x");
    world
        .api::<Service>()
        .delete("demo-client", &DeleteParams::default())
        .await
        .unwrap();
    operator.reconcile(&world.get("demo").await).await.unwrap();
    world.api::<Service>().get("demo-client").await.unwrap();
}

/// After the restore of a namespace, the budget's fields have another manager.
#[tokio::test]
async fn budget_limit_of_another_field_manager_is_replaced() {
    let (world, operator) = world::serving("budget-limit", json!({})).await;
    let budgets = world.api::<PodDisruptionBudget>();
    let change = kube::api::Patch::Merge(json!({"spec": {"minAvailable": null, "maxUnavailable": 1}}));
    budgets
        .patch("demo", &PatchParams::default(), &change)
        .await
        .unwrap();
    operator.reconcile(&world.get("demo").await).await.unwrap();
    let spec = budgets.get("demo").await.unwrap().spec.unwrap();
    assert_eq!(
        json!([spec.min_available, spec.max_unavailable]),
        json!([2, null])
    );

    // After a rollback, an earlier operator release applies the other limit.
    let earlier = kube::api::Patch::Apply(json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"name": "demo"}, "spec": {"maxUnavailable": 1},
    }));
    let params = PatchParams::apply(names::FIELD_MANAGER).force();
    let budget = budgets.patch("demo", &params, &earlier).await.unwrap();
    assert_eq!(budget.spec.unwrap().min_available, None);
}

/// Two operators that both act as the leader and reconcile concurrently create one cluster ID, one layout and
/// one ring.
#[tokio::test]
async fn concurrent_operators_bootstrap_one_ring() {
    for round in 0..5 {
        let world = world::new("race").await;
        world.create("demo", json!({})).await.unwrap();
        let (one, two) = (world.operator(), world.operator());
        for _ in 0..30 {
            let cluster = world.get("demo").await;
            let _ = tokio::join!(one.reconcile(&cluster), two.reconcile(&cluster));
            if ready_reason(&world.status("demo").await) == "AllMembersValid" {
                break;
            }
            world.kubelet.run_turn().await;
        }
        assert_eq!(
            ready_reason(&world.status("demo").await),
            "AllMembersValid",
            "round {round}"
        );
        assert_eq!(world.nodes.initial_rings(), 1, "round {round}");
        assert_eq!(world.pods().await.len(), 3);
    }
}

/// A volume from another cluster stops the installation before a ring is created, and is left untouched.
#[tokio::test]
async fn volume_of_another_cluster_blocks_bootstrap_and_is_untouched() {
    let world = world::new("foreign").await;
    let (other, other_operator) = world::serving("owner", json!({})).await;
    let volume = other.nodes.volume(&other.pvc_uid("data-demo-b-0").await).unwrap();
    drop(other_operator);
    world.create("demo", json!({})).await.unwrap();
    let operator = world.operator();
    operator.reconcile(&world.get("demo").await).await.unwrap();
    operator.reconcile(&world.get("demo").await).await.unwrap();
    world.kubelet.run_turn().await;
    world
        .nodes
        .set_volume(&world.pvc_uid("data-demo-b-0").await, volume.clone());
    world.run_until_reason(&operator, "demo", "ForeignVolume").await;

    let status = world.status("demo").await;
    assert_eq!(
        (
            condition_status(&status, "Ready"),
            condition_status(&status, "Stalled")
        ),
        ("False", "True")
    );
    let text = message(&status, "Stalled");
    assert!(
        text.contains("demo-b-0 (zone b)") && text.contains("data-demo-b-0"),
        "{text}"
    );
    assert_eq!((world.nodes.initial_rings(), world.nodes.bootstraps()), (0, 0));
    let writes = operator.faults.writes().len();
    operator.reconcile(&world.get("demo").await).await.unwrap();
    assert_eq!(
        operator.faults.writes().len(),
        writes,
        "a stalled cluster must cause no writes"
    );
    let retained = world.nodes.volume(&world.pvc_uid("data-demo-b-0").await).unwrap();
    assert_eq!(retained.identity, volume.identity);
    world.assert_events(&["Warning ForeignVolume"]).await;
}

/// The operator does not take over another owner's object, even if the cluster needs its name.
#[tokio::test]
async fn objects_with_another_owner_are_not_adopted() {
    let world = world::new("taken").await;
    world
        .create("demo", json!({"zones": [{"name": "a"}]}))
        .await
        .unwrap();
    world
        .create("demo-a", json!({"zones": [{"name": "x"}]}))
        .await
        .unwrap();
    let service = json!({"metadata": {"name": "demo-client"}, "spec": {"ports": [{"port": 1}]}});
    let services: Api<Service> = world.api();
    services
        .create(&PostParams::default(), &serde_json::from_value(service).unwrap())
        .await
        .unwrap();
    let operator = world.operator();
    world.run_rounds(&operator, 6).await;
    let status = world.status("demo").await;
    assert_eq!(
        (ready_reason(&status), condition_status(&status, "Stalled")),
        ("NameTaken", "True")
    );
    let text = message(&status, "Stalled");
    assert!(
        text.contains("Service demo-client") && text.contains("does not belong to this DynamoCluster"),
        "{text}"
    );
    assert_eq!(
        condition_status(&status, "QuorumAvailable"),
        "True",
        "the cluster still serves"
    );
    assert_eq!(
        services
            .get("demo-client")
            .await
            .unwrap()
            .spec
            .unwrap()
            .ports
            .unwrap()[0]
            .port,
        1
    );
}

/// Decisions based on stale objects, by a slow operator or one with an outdated cache, have no effect.
#[tokio::test]
async fn reconciling_stale_cluster_object_changes_nothing() {
    let (world, operator) = world::serving("stale", json!({})).await;
    let old = world.get("demo").await;
    world
        .api::<DynamoCluster>()
        .delete("demo", &DeleteParams::default())
        .await
        .unwrap();
    world.kubelet.collect_garbage(&old.uid().unwrap()).await;
    world.create("demo", json!({"paused": true})).await.unwrap();
    let versions = world.versions().await;
    // The cache still holds the deleted cluster, which has the same name but another UID.
    operator.reconcile(&old).await.unwrap();
    assert_eq!(world.versions().await, versions);
}

/// Two operators decide to restart the same pod. The pod is recreated in between, so the slower operator's
/// eviction is rejected.
#[tokio::test]
async fn restart_based_on_stale_pod_is_rejected() {
    let (world, fast) = world::serving("preconditions", json!({})).await;
    world
        .patch_spec("demo", json!({"logLevel": "debug"}))
        .await
        .unwrap();
    // This pass writes the new pod template, which the kubelet then observes.
    fast.reconcile(&world.get("demo").await).await.unwrap();
    world.kubelet.run_turn().await;

    let slow = world.operator();
    let (client, admin) = (&slow.context.client, &slow.context.admin);
    let source = world.get("demo").await;
    let observed = observe::observe(&slow.context, &source).await.unwrap();
    let cluster = validate::validate(&source, &observed, &slow.context.defaults).unwrap();
    let desired = build::build(&cluster, &one_member(&observed, &cluster.rings)).unwrap();
    let topology = Topology::new(&cluster, &observed);
    let plan = plan::plan(&cluster, &desired, &observed, &source, topology, None);
    let plan::Step::Restart { pod, .. } = &plan.step else {
        panic!("{:?}", plan.step)
    };
    let (pod, uid) = (&pod.name, &pod.uid);

    fast.reconcile(&source).await.unwrap();
    world.kubelet.run_turn().await;
    world.kubelet.run_turn().await;
    let recreated = world.pod(pod).await;
    assert_ne!(recreated.uid().as_ref(), Some(uid));

    let inputs = apply::ApplyInputs {
        source: &source,
        cluster: &cluster,
        observed: &observed,
        plan: &plan,
    };
    let apply::Outcome { done, errors, .. } = apply::apply(client, admin, inputs, desired).await;
    assert!(done.is_empty(), "{done:?}");
    assert!(
        matches!(errors.as_slice(), [apply::ApplyError::Restart { .. }]),
        "{errors:?}"
    );
    assert_eq!(world.pod(pod).await.uid(), recreated.uid());
    assert!(world.pod(pod).await.metadata.deletion_timestamp.is_none());
}
