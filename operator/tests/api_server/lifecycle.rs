//! The lifecycle of a serving cluster: failures, restarts, pausing and deletion.

use dynamo_operator::{controller::names, crd::DynamoCluster};
use dynamo_operator_sim::{
    nodes::Volume,
    world::{Operator, World, condition_status, message, ready_reason},
};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use kube::{
    ResourceExt as _,
    api::{DeleteParams, ListParams, PatchParams},
};
use serde_json::json;

use super::world;

async fn delete_pod(world: &World, pod: &str) {
    world
        .api::<Pod>()
        .delete(pod, &DeleteParams::default())
        .await
        .unwrap();
}

async fn reconcile(world: &World, operator: &Operator) {
    operator.reconcile(&world.get("demo").await).await.unwrap();
}

/// Pods fail, stay down and return with new addresses. The members and the ring stay the same, and no node
/// receives a join or bootstrap request.
#[tokio::test]
async fn ring_is_unchanged_when_pods_fail_and_return_with_new_addresses() {
    let (world, operator) = world::serving("fail", json!({})).await;
    let ring = world.status("demo").await.ring;
    let count_joins = |operator: &Operator| {
        operator
            .faults
            .writes()
            .iter()
            .filter(|w| w.starts_with("join") || w.starts_with("boot"))
            .count()
    };
    let before = count_joins(&operator);
    for pod in ["demo-a-0", "demo-b-0", "demo-c-0"] {
        let old = world.ip(pod).await;
        delete_pod(&world, pod).await;
        world.nodes.stop(old);
        for _ in 0..5 {
            reconcile(&world, &operator).await;
            let status = world.status("demo").await;
            assert_eq!(condition_status(&status, "Ready"), "False");
            assert_eq!(condition_status(&status, "QuorumAvailable"), "True");
            assert_eq!(status.ring, ring);
        }
        world.kubelet.run_turn().await;
        world.run_until_reason(&operator, "demo", "AllMembersValid").await;
        assert_ne!(world.ip(pod).await, old);
    }
    assert_eq!(world.status("demo").await.ring, ring);
    assert_eq!(count_joins(&operator), before);
}

/// Returns true for the writes that follow the members' health: the status, events and the disruption budget.
fn is_report_or_budget(write: &str) -> bool {
    ["/status", "/events", "/poddisruptionbudgets"]
        .iter()
        .any(|path| write.contains(path))
}

#[tokio::test]
async fn cluster_recovers_from_deletion_of_all_pods_without_operator_action() {
    let (world, operator) = world::serving("all", json!({})).await;
    let ring = world.status("demo").await.ring;
    for pod in world.pods().await {
        delete_pod(&world, &pod.name_any()).await;
    }
    reconcile(&world, &operator).await;
    assert_eq!(condition_status(&world.status("demo").await, "Ready"), "False");
    let writes = operator.faults.writes();
    for _ in 0..3 {
        world.kubelet.run_turn().await;
    }
    world.run_until_reason(&operator, "demo", "AllMembersValid").await;
    assert_eq!(world.status("demo").await.ring, ring);
    let since = &operator.faults.writes()[writes.len()..];
    assert!(since.iter().all(|write| is_report_or_budget(write)), "{since:?}");
    assert_eq!((world.nodes.initial_rings(), world.nodes.bootstraps()), (1, 1));
}

/// Quorums survive one unreachable zone but not two. The status names the zones in both cases.
#[tokio::test]
async fn quorum_loss_is_reported_with_zones_and_recovery_emits_event() {
    let (world, operator) = world::serving("quorum", json!({})).await;
    world.nodes.isolate(world.ip("demo-b-0").await);
    reconcile(&world, &operator).await;
    let status = world.status("demo").await;
    assert_eq!(
        (
            condition_status(&status, "Ready"),
            condition_status(&status, "QuorumAvailable")
        ),
        ("False", "True")
    );
    assert!(
        message(&status, "Ready").contains("demo-b-0 (zone b)"),
        "{}",
        message(&status, "Ready")
    );
    world.nodes.isolate(world.ip("demo-c-0").await);
    reconcile(&world, &operator).await;
    let status = world.status("demo").await;
    assert_eq!(
        (
            ready_reason(&status),
            condition_status(&status, "QuorumAvailable")
        ),
        ("QuorumLost", "False")
    );
    let text = message(&status, "QuorumAvailable");
    assert!(
        text.contains("256 of 256") && text.contains("zone b") && text.contains("zone c"),
        "{text}"
    );
    world.nodes.heal();
    reconcile(&world, &operator).await;
    assert_eq!(ready_reason(&world.status("demo").await), "AllMembersValid");
    world
        .assert_events(&["Warning QuorumLost", "Normal QuorumRestored"])
        .await;
}

/// A pod that returns with an empty volume rejoins under its old name. No new ring is created.
#[tokio::test]
async fn member_with_empty_volume_rejoins_without_new_bootstrap() {
    let (world, operator) = world::serving("lost", json!({})).await;
    let ring = world.status("demo").await.ring;
    world
        .nodes
        .set_volume(&world.pvc_uid("data-demo-b-0").await, Volume::default());
    world.run_until_reason(&operator, "demo", "Joining").await;
    world.run_until_reason(&operator, "demo", "AllMembersValid").await;
    let volume = world.nodes.volume(&world.pvc_uid("data-demo-b-0").await).unwrap();
    let (_, member, zone) = volume.identity.unwrap();
    assert_eq!((member.as_str(), zone.as_str()), ("demo-b-0", "b"));
    assert_eq!(world.status("demo").await.ring, ring);
    assert_eq!(world.nodes.bootstraps(), 1);
}

/// If all volumes are lost at once, the operator does not hide the loss by bootstrapping a new ring.
#[tokio::test]
async fn loss_of_all_volumes_stalls_instead_of_bootstrapping_again() {
    let (world, operator) = world::serving("gone", json!({})).await;
    for zone in ["a", "b", "c"] {
        world.nodes.set_volume(
            &world.pvc_uid(&format!("data-demo-{zone}-0")).await,
            Volume::default(),
        );
    }
    world.run_until_reason(&operator, "demo", "VolumesLost").await;
    assert_eq!(condition_status(&world.status("demo").await, "Stalled"), "True");
    assert_eq!(world.nodes.bootstraps(), 1);
}

/// A configuration change restarts every pod, one at a time, and only while the others are serving.
#[tokio::test]
async fn config_change_restarts_pods_one_at_a_time() {
    let (world, operator) = world::serving("roll", json!({})).await;
    let uids = |pods: Vec<Pod>| pods.into_iter().map(|pod| pod.uid().unwrap()).collect::<Vec<_>>();
    let before = uids(world.pods().await);
    world
        .patch_spec("demo", json!({"logLevel": "debug"}))
        .await
        .unwrap();
    for _ in 0..30 {
        reconcile(&world, &operator).await;
        let deleting = world
            .pods()
            .await
            .iter()
            .filter(|pod| pod.metadata.deletion_timestamp.is_some())
            .count();
        assert!(deleting <= 1, "{deleting} pods were stopped at once");
        // An immediate second pass restarts nothing, because a pod is down.
        reconcile(&world, &operator).await;
        let again = world
            .pods()
            .await
            .iter()
            .filter(|pod| pod.metadata.deletion_timestamp.is_some())
            .count();
        assert!(again <= 1);
        world.kubelet.run_turn().await;
        let status = world.status("demo").await;
        if uids(world.pods().await).iter().all(|uid| !before.contains(uid))
            && condition_status(&status, "Ready") == "True"
            && condition_status(&status, "Reconciling") == "False"
        {
            break;
        }
    }
    let after = world.pods().await;
    assert!(after.iter().all(|pod| !before.contains(&pod.uid().unwrap())));
    let config = world.api::<ConfigMap>().get("demo-config").await.unwrap();
    assert!(config.data.unwrap()["dynamo.yaml"].contains("level: debug"));
    assert_eq!(world.nodes.bootstraps(), 1);
    world.assert_events(&["Normal RollingRestart"]).await;
}

/// The rollout of a bad image stops at the first pod, with all quorums intact. Correcting the image is enough
/// to recover.
#[tokio::test]
async fn bad_image_rollout_stops_at_first_pod_and_can_be_reverted() {
    let (world, operator) = world::serving("image", json!({"image": "good:1"})).await;
    world.patch_spec("demo", json!({"image": "bad:2"})).await.unwrap();
    for _ in 0..8 {
        let _ = operator.reconcile(&world.get("demo").await).await;
        world.kubelet.run_turn().await;
    }
    let status = world.status("demo").await;
    assert_eq!(
        (status.ready_members, condition_status(&status, "QuorumAvailable")),
        (2, "True")
    );
    assert!(
        message(&status, "Ready").contains("ErrImagePull"),
        "{}",
        message(&status, "Ready")
    );
    world
        .patch_spec("demo", json!({"image": "good:1"}))
        .await
        .unwrap();
    for _ in 0..8 {
        let _ = operator.reconcile(&world.get("demo").await).await;
        world.kubelet.run_turn().await;
    }
    let status = world.status("demo").await;
    assert_eq!(
        (ready_reason(&status), condition_status(&status, "Reconciling")),
        ("AllMembersValid", "False")
    );
}

/// The operator keeps reporting a paused cluster's status and updating its disruption budget, but
/// writes no other object.
#[tokio::test]
async fn paused_cluster_gets_only_status_event_and_budget_writes() {
    let (world, operator) = world::serving("paused", json!({})).await;
    world
        .patch_spec("demo", json!({"paused": true, "logLevel": "trace"}))
        .await
        .unwrap();
    reconcile(&world, &operator).await;
    world
        .api::<ConfigMap>()
        .delete("demo-config", &DeleteParams::default())
        .await
        .unwrap();
    delete_pod(&world, "demo-a-0").await;
    let writes = operator.faults.writes().len();
    for _ in 0..3 {
        reconcile(&world, &operator).await;
    }
    let since = &operator.faults.writes()[writes..];
    assert!(since.iter().all(|write| is_report_or_budget(write)), "{since:?}");
    assert_eq!(ready_reason(&world.status("demo").await), "Paused");
    world.patch_spec("demo", json!({"paused": false})).await.unwrap();
    world.kubelet.run_turn().await;
    reconcile(&world, &operator).await;
    world.api::<ConfigMap>().get("demo-config").await.unwrap();
}

/// Volumes outlive a deleted cluster. A new cluster with the same name adopts them with their ring.
#[tokio::test]
async fn volumes_survive_cluster_deletion_and_are_adopted() {
    let (world, operator) = world::serving("retain", json!({})).await;
    let first = world.get("demo").await;
    let ring = world.status("demo").await.ring;
    world
        .api::<DynamoCluster>()
        .delete("demo", &DeleteParams::default())
        .await
        .unwrap();
    world.kubelet.collect_garbage(&first.uid().unwrap()).await;
    let pvcs = world
        .api::<PersistentVolumeClaim>()
        .list(&ListParams::default())
        .await
        .unwrap();
    assert_eq!(pvcs.items.len(), 3);

    world.create("demo", json!({})).await.unwrap();
    world.run_until_reason(&operator, "demo", "AllMembersValid").await;
    let second = world.get("demo").await;
    assert_ne!(second.uid(), first.uid());
    assert_eq!(
        second.annotations()[names::CLUSTER_ID],
        first.annotations()[names::CLUSTER_ID]
    );
    assert_eq!(second.status.unwrap().ring, ring);
    assert_eq!((world.nodes.initial_rings(), world.nodes.bootstraps()), (1, 1));
}

/// With `storage.whenDeleted: Delete`, the PVCs are deleted with the cluster. Changing the setting updates
/// existing PVCs.
#[tokio::test]
async fn pvc_ownership_follows_when_deleted_policy() {
    let (world, operator) = world::serving("delete", json!({"storage": {"whenDeleted": "Delete"}})).await;
    reconcile(&world, &operator).await;
    let owners = || async {
        let pvcs = world
            .api::<PersistentVolumeClaim>()
            .list(&ListParams::default())
            .await
            .unwrap();
        pvcs.iter()
            .map(|pvc| pvc.owner_references().len())
            .collect::<Vec<_>>()
    };
    assert_eq!(owners().await, [1, 1, 1]);
    world
        .patch_spec("demo", json!({"storage": {"whenDeleted": "Retain"}}))
        .await
        .unwrap();
    reconcile(&world, &operator).await;
    assert_eq!(owners().await, [0, 0, 0]);
    world
        .patch_spec("demo", json!({"storage": {"whenDeleted": "Delete"}}))
        .await
        .unwrap();
    reconcile(&world, &operator).await;
    let uid = world.get("demo").await.uid().unwrap();
    world
        .api::<DynamoCluster>()
        .delete("demo", &DeleteParams::default())
        .await
        .unwrap();
    world.kubelet.collect_garbage(&uid).await;
    assert_eq!(owners().await, [] as [usize; 0]);
}

/// A larger size is applied to the PVCs, or the status reports the rejection.
#[tokio::test]
async fn rejected_volume_expansion_is_reported_and_can_be_reverted() {
    let (world, operator) = world::serving("grow", json!({})).await;
    world
        .patch_spec("demo", json!({"storage": {"size": "2Gi"}}))
        .await
        .unwrap();
    operator.reconcile(&world.get("demo").await).await.unwrap();
    // No provisioner created these PVCs, so the API server refuses to resize them.
    let status = world.status("demo").await;
    let text = message(&status, "Stalled");
    assert!(text.contains("PVC data-demo-a-0"), "{text}");
    assert_eq!(
        (ready_reason(&status), condition_status(&status, "Stalled")),
        ("VolumeNotChanged", "True")
    );
    assert_eq!(condition_status(&status, "QuorumAvailable"), "True");
    // Reverting the size clears the error.
    world
        .patch_spec("demo", json!({"storage": {"size": "1Gi"}}))
        .await
        .unwrap();
    world.settle(&operator).await;
}

/// The layout and the cluster ID stay the same after their annotations are removed.
#[tokio::test]
async fn lost_layout_annotation_is_recovered_from_stateful_sets() {
    let (world, operator) = world::serving("zones", json!({})).await;
    let layout = world.get("demo").await.annotations()[names::LAYOUT].clone();
    let cluster = world.get("demo").await;
    // Lost annotations are recovered from the StatefulSets.
    let lost = json!({"metadata": {"annotations": {names::LAYOUT: null, names::CLUSTER_ID: null}}});
    let api = world.api::<DynamoCluster>();
    api.patch("demo", &PatchParams::default(), &kube::api::Patch::Merge(lost))
        .await
        .unwrap();
    reconcile(&world, &operator).await;
    let after = world.get("demo").await;
    assert_eq!(after.annotations()[names::LAYOUT], layout);
    assert_eq!(
        after.annotations()[names::CLUSTER_ID],
        cluster.annotations()[names::CLUSTER_ID]
    );
    reconcile(&world, &operator).await;
    assert_eq!(ready_reason(&world.status("demo").await), "AllMembersValid");
}
