//! Missed events, stale state and permanent losses never cause the operator to remove a member.

use dynamo_operator::{
    controller::{apply, names},
    crd::DynamoCluster,
};
use dynamo_operator_sim::{
    faults::{CallOutcome, Faults},
    world::{Simulated, World, condition_status, message},
};
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{PersistentVolumeClaim, Pod, Service},
};
use kube::{
    ResourceExt as _,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use serde_json::json;

async fn serving(members: u32) -> World {
    let spec = json!({"members": members, "ring": {"partitions": 16}});
    Simulated::serving(spec).await.world
}

async fn uids(world: &World) -> Vec<Option<String>> {
    world.pods().await.iter().map(kube::ResourceExt::uid).collect()
}

async fn delete_pod(world: &World, pod: &str) {
    let params = DeleteParams::default();
    world.api::<Pod>().delete(pod, &params).await.unwrap();
}

/// The annotations are left over from an earlier incarnation, or are on an object other than the pod that
/// they refer to.
#[tokio::test(start_paused = true)]
async fn stale_or_misplaced_annotations_remove_no_member() {
    let world = serving(4).await;
    let (pods, pvcs) = (uids(&world).await, world.pvcs().await);
    let params = PatchParams::default();
    let patch =
        Patch::Merge(json!({"metadata": {"annotations": {names::LEFT: "1", names::EVACUATE: "true"}}}));
    world
        .api::<PersistentVolumeClaim>()
        .patch("data-demo-a-1", &params, &patch)
        .await
        .unwrap();
    world
        .api::<StatefulSet>()
        .patch("demo-a", &params, &patch)
        .await
        .unwrap();
    world
        .api::<Service>()
        .patch("demo-nodes", &params, &patch)
        .await
        .unwrap();
    let operator = world.operator();
    world.run_rounds(&operator, 6).await;
    assert_eq!(
        (uids(&world).await, world.pvcs().await),
        (pods, pvcs),
        "nothing is replaced, and the stale PVC annotation is removed"
    );

    // An evacuation request does not carry over to a recreated pod.
    world.evacuate("demo-b-0").await;
    delete_pod(&world, "demo-b-0").await;
    world.kubelet.run_turn().await;
    world.settle(&operator).await;
    world.run_rounds(&operator, 6).await;
    assert_eq!(world.nodes.proposed_rings(), Vec::<Vec<String>>::new());
}

/// Returns a world in which `demo-b-0` is evacuated and has left the ring, and the operator crashed before
/// deleting anything.
async fn evacuated_world() -> World {
    let world = serving(4).await;
    world.evacuate("demo-b-0").await;
    let killed = world.operator_with(Faults::new(|call| {
        if call.description.starts_with("DELETE") {
            CallOutcome::CrashBefore
        } else {
            CallOutcome::Delivered
        }
    }));
    world.settle(&killed).await;
    assert!(killed.faults.has_crashed());
    world
}

/// Runs one pass for each staleness of the pod list, and asserts that no PVC is deleted. Some of the lists
/// still show the evacuated pod.
async fn assert_stale_pod_lists_delete_no_pvc(world: &World) {
    let pvcs = world.pvcs().await;
    for versions in 1..=8 {
        let operator = world.operator_with(Faults::new(move |call| {
            if call.description.ends_with("/pods") {
                CallOutcome::Stale(versions)
            } else {
                CallOutcome::Delivered
            }
        }));
        let _ = operator.reconcile(&world.get("demo").await).await;
        for pvc in world
            .api::<PersistentVolumeClaim>()
            .list(&ListParams::default())
            .await
            .unwrap()
        {
            assert_eq!(
                pvc.metadata.deletion_timestamp,
                None,
                "{}, {versions} versions",
                pvc.name_any()
            );
        }
    }
    world.settle(&world.operator()).await;
    // The temporary member's PVC is now annotated as left.
    let uids =
        |pvcs: Vec<(String, String, bool)>| pvcs.into_iter().map(|(_, uid, _)| uid).collect::<Vec<_>>();
    assert_eq!(uids(world.pvcs().await), uids(pvcs));
}

#[tokio::test(start_paused = true)]
async fn stale_pod_list_does_not_delete_new_pvc_of_evacuated_member() {
    let world = evacuated_world().await;
    let old = world.pvc_uid("data-demo-b-0").await;
    world
        .operator()
        .reconcile(&world.get("demo").await)
        .await
        .unwrap();
    for _ in 0..3 {
        world.kubelet.run_turn().await;
    }
    assert_ne!(world.pvc_uid("data-demo-b-0").await, old);
    assert_stale_pod_lists_delete_no_pvc(&world).await;
}

#[tokio::test(start_paused = true)]
async fn evacuation_cancelled_at_last_moment_deletes_no_pvc() {
    let world = evacuated_world().await;
    let patch = Patch::Merge(json!({"metadata": {"annotations": {names::EVACUATE: null}}}));
    world
        .api::<Pod>()
        .patch("demo-b-0", &PatchParams::default(), &patch)
        .await
        .unwrap();
    assert_stale_pod_lists_delete_no_pvc(&world).await;
}

/// A member to be removed is down before the transition, which then waits, and again during it.
#[tokio::test(start_paused = true)]
async fn scale_in_waits_for_unreachable_leaving_member() {
    let world = serving(5).await;
    let operator = world.operator();
    world.nodes.isolate(world.ip("demo-a-1").await);
    world.set_members(3).await;
    world.run_rounds(&operator, 8).await;
    let status = world.status("demo").await;
    assert_eq!(
        (world.pods().await.len(), world.nodes.proposed_rings().len()),
        (5, 0)
    );
    assert!(
        message(&status, "Ready").contains("demo-a-1"),
        "{}",
        message(&status, "Ready")
    );

    world.nodes.heal();
    world.nodes.pause_transitions(true);
    world.run_until_reason(&operator, "demo", "RingChanging").await;
    world.nodes.isolate(world.ip("demo-b-1").await);
    world.nodes.pause_transitions(false);
    world.run_rounds(&operator, 8).await;
    assert_eq!(world.pods().await.len(), 5);
    assert!(world.status("demo").await.transition.is_some());
    world.nodes.heal();
    world.settle(&operator).await;
    assert_eq!(world.nodes.proposed_rings().len(), 1);
}

/// A pod and its PVC disappear unobserved. The member returns with an empty volume, and other members are
/// unaffected.
#[tokio::test(start_paused = true)]
async fn member_rejoins_empty_after_unobserved_pod_and_pvc_deletion() {
    let world = serving(3).await;
    let (operator, pvcs) = (world.operator(), world.pvcs().await);
    let ring = world.status("demo").await.ring;
    let pvc_api = world.api::<PersistentVolumeClaim>();
    pvc_api
        .delete("data-demo-b-0", &DeleteParams::default())
        .await
        .unwrap();
    let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    pvc_api
        .patch("data-demo-b-0", &PatchParams::default(), &patch)
        .await
        .unwrap();
    world.kubelet.remove_pod(&world.pod("demo-b-0").await).await;
    world.run_rounds(&operator, 1).await;
    assert_eq!(condition_status(&world.status("demo").await, "Ready"), "False");
    world.settle(&operator).await;
    let after = world.pvcs().await;
    for (old, new) in pvcs.iter().zip(&after) {
        assert_eq!(old.1 != new.1, old.0 == "data-demo-b-0", "{old:?} {new:?}");
    }
    let (_, member, zone) = world.nodes.volume(&after[1].1).unwrap().identity.unwrap();
    assert_eq!((member.as_str(), zone.as_str()), ("demo-b-0", "b"));
    assert_eq!(world.status("demo").await.ring, ring);
    assert_eq!(
        (world.nodes.bootstraps(), world.nodes.proposed_rings().len()),
        (1, 0)
    );
}

/// A Kubernetes node becomes unreachable, and its pod is stuck terminating. The operator does not
/// force-delete the pod, because the Dynamo node may still be running. The pod is recreated once Kubernetes
/// has removed it.
#[tokio::test(start_paused = true)]
async fn pod_stuck_terminating_is_not_force_deleted() {
    let world = serving(4).await;
    let operator = world.operator();
    let pod = world.pod("demo-b-0").await;
    world
        .kubelet
        .on_unreachable_hosts
        .lock()
        .unwrap()
        .insert("demo-b-0".into());
    world.nodes.stop(world.ip("demo-b-0").await);
    delete_pod(&world, "demo-b-0").await;
    // The pod is not force-deleted for a restart or a scale-in either.
    world
        .patch_spec("demo", json!({"logLevel": "debug", "members": 3}))
        .await
        .unwrap();
    world.run_rounds(&operator, 10).await;
    assert_eq!(world.pod("demo-b-0").await.uid(), pod.uid());
    let deletes: Vec<String> = operator
        .faults
        .writes()
        .into_iter()
        .filter(|write| write.starts_with("DELETE"))
        .collect();
    assert_eq!(deletes, [] as [String; 0]);
    let status = world.status("demo").await;
    assert_eq!(
        (
            condition_status(&status, "Ready"),
            condition_status(&status, "QuorumAvailable")
        ),
        ("False", "True")
    );
    assert!(
        message(&status, "Ready").contains("demo-b-0"),
        "{}",
        message(&status, "Ready")
    );

    world.kubelet.on_unreachable_hosts.lock().unwrap().clear();
    world.settle(&operator).await;
    assert_eq!(world.pods().await.len(), 3);
}

/// The DynamoCluster is deleted and recreated between the observation and the status write. The old cluster's
/// status must not be written to the new one, which would wait forever for the old ring.
#[tokio::test(start_paused = true)]
async fn status_is_not_written_to_recreated_cluster_with_same_name() {
    let world = serving(3).await;
    let old = world.get("demo").await;
    world
        .api::<DynamoCluster>()
        .delete("demo", &DeleteParams::default())
        .await
        .unwrap();
    world.kubelet.collect_garbage(&old.uid().unwrap()).await;
    let created = world.create("demo", json!({"members": 4})).await.unwrap();
    let mut status = old.status.clone().unwrap();
    status.ready_members = 2;
    let operator = world.operator();
    let client = &operator.context.client;
    assert!(!apply::patch_status(client, &old, &status).await.unwrap());
    assert_eq!(world.get("demo").await.status, created.status);
    assert_eq!(operator.faults.writes(), [] as [String; 0]);
}
