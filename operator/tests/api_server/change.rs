//! Membership changes: scale-out, scale-in, reverted changes, lost volumes, and the removal of pods and
//! zones.

use dynamo_operator::{controller::names, crd::DynamoClusterStatus};
use dynamo_operator_sim::world::{Operator, World, condition_status, message};
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{PersistentVolume, PersistentVolumeClaim, Pod},
};
use kube::{
    Api, ResourceExt as _,
    api::{DeleteParams, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use super::{server, specs::kubectl, world};

fn epoch(status: &DynamoClusterStatus) -> i64 {
    status.ring.as_ref().unwrap().epoch
}

const FIVE: [&str; 5] = ["demo-a-0", "demo-a-1", "demo-b-0", "demo-b-1", "demo-c-0"];

#[tokio::test]
async fn kubectl_scale_out_adds_members_in_one_ring_change() {
    let (world, operator) = world::serving("out", json!({})).await;
    world.nodes.pause_transitions(true);
    let scale = ["-n", &world.namespace, "scale", "dync/demo", "--replicas", "5"];
    let (succeeded, text) = kubectl(server::shared().await, &scale);
    assert!(succeeded, "{text}");
    world.run_until_reason(&operator, "demo", "RingChanging").await;
    let status = world.status("demo").await;
    assert_eq!(
        (status.members, status.ready_members),
        (5, 3),
        "new members are not ready yet"
    );
    assert_eq!(
        (
            condition_status(&status, "Ready"),
            condition_status(&status, "RingBalanced")
        ),
        ("False", "False")
    );
    assert_eq!(condition_status(&status, "QuorumAvailable"), "True");
    let transition = status.transition.clone().unwrap();
    assert_eq!((transition.epoch, transition.step.as_str()), (2, "known"));
    assert!(
        message(&status, "Ready").contains("waiting for demo-a-0"),
        "{}",
        message(&status, "Ready")
    );
    world.nodes.advance_transition();
    world.run_rounds(&operator, 1).await;
    let (_, text) = kubectl(server::shared().await, &["-n", &world.namespace, "get", "dync"]);
    assert!(
        text.contains("PROGRESS") && text.contains("RingChanging"),
        "{text}"
    );
    world.run_rounds(&operator, 5).await;
    let status = world.status("demo").await;
    assert_eq!(status.transition.unwrap().since, transition.since);
    assert_eq!(epoch(&world.status("demo").await), 1);

    world.nodes.pause_transitions(false);
    world.settle(&operator).await;
    let status = world.status("demo").await;
    assert_eq!((epoch(&status), status.transition), (2, None));
    assert_eq!(world.pod_names().await, FIVE);
    assert_eq!(
        world.nodes.proposed_rings(),
        [FIVE.map(ToOwned::to_owned).to_vec()],
        "both members join in one ring change"
    );
    world
        .assert_events(&[
            "Normal PodsAdded",
            "Normal NodeJoined",
            "Normal RingChangeStarted",
            "Normal RingChangeCompleted",
        ])
        .await;
    let writes = operator.faults.writes().len();
    world.run_rounds(&operator, 3).await;
    assert_eq!(
        operator.faults.writes().len(),
        writes,
        "no writes after the scale-out"
    );
}

#[tokio::test]
async fn scale_in_keeps_pods_until_members_have_left_ring() {
    let (world, operator) = world::serving("in", json!({"members": 5})).await;
    let before = world.pvcs().await;
    world.nodes.pause_transitions(true);
    world.set_members(3).await;
    for _ in 0..3 {
        world.run_rounds(&operator, 3).await;
        assert_eq!(world.pod_names().await, FIVE);
        assert!(world.status("demo").await.transition.is_some());
        world.nodes.advance_transition();
    }
    // The transition has finished. Pods are removed only after the next pass has observed that.
    world
        .nodes
        .update_volumes(|member, volume| volume.hints = u64::from(member == "demo-b-1") * 7);
    world.run_rounds(&operator, 3).await;
    assert_eq!(
        world.pod_names().await,
        ["demo-a-0", "demo-b-0", "demo-b-1", "demo-c-0"]
    );
    let status = world.status("demo").await;
    assert_eq!(
        (
            condition_status(&status, "Ready"),
            condition_status(&status, "Reconciling")
        ),
        ("True", "True")
    );
    assert!(
        message(&status, "Reconciling").contains("7 hints"),
        "{}",
        message(&status, "Reconciling")
    );
    world.nodes.update_volumes(|_, volume| volume.hints = 0);
    world.settle(&operator).await;
    assert_eq!(world.pod_names().await, ["demo-a-0", "demo-b-0", "demo-c-0"]);
    world.run_rounds(&operator, 2).await;
    let after = world.pvcs().await;
    let departed = |pvcs: &[(String, String, bool)]| {
        let departed = pvcs.iter().filter(|(_, _, departed)| *departed);
        departed.map(|(name, ..)| name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(
        departed(&after),
        ["data-demo-a-1", "data-demo-b-1"],
        "PVCs are retained and annotated"
    );

    // Scaling out again reuses the retained volumes.
    world.nodes.pause_transitions(false);
    world.set_members(5).await;
    world.settle(&operator).await;
    assert_eq!(world.pvcs().await, before);
    assert_eq!(
        (world.pod_names().await.len(), epoch(&world.status("demo").await)),
        (5, 3)
    );
}

#[tokio::test]
async fn no_pod_is_removed_while_majority_is_unreachable() {
    let (world, operator) = world::serving("quiet", json!({"members": 5})).await;
    world.nodes.pause_transitions(true);
    world.set_members(3).await;
    world.run_until_reason(&operator, "demo", "RingChanging").await;
    for _ in 0..3 {
        world.nodes.advance_transition();
    }
    for pod in ["demo-a-0", "demo-c-0"] {
        world.nodes.isolate(world.ip(pod).await);
    }
    world.run_rounds(&operator, 5).await;
    assert_eq!(world.pod_names().await, FIVE);
    world.nodes.heal();
    world.settle(&operator).await;
    assert_eq!(world.pod_names().await.len(), 3);
}

#[tokio::test]
async fn scale_in_is_blocked_until_data_fits_remaining_members() {
    let (world, operator) = world::serving("full", json!({"members": 5})).await;
    world
        .nodes
        .update_volumes(|_, volume| volume.data_bytes = 600 << 20);
    world.set_members(3).await;
    world
        .run_until_reason(&operator, "demo", "ScaleDownBlocked")
        .await;
    world.run_rounds(&operator, 4).await;
    let status = world.status("demo").await;
    assert_eq!(
        (
            condition_status(&status, "Stalled"),
            condition_status(&status, "QuorumAvailable")
        ),
        ("True", "True")
    );
    let text = message(&status, "Stalled");
    assert!(
        text.contains("2 of 5 members") && text.contains("1000.0 MiB") && text.contains("819.1 MiB"),
        "{text}"
    );
    assert_eq!(
        (world.pod_names().await.len(), world.nodes.proposed_rings().len()),
        (5, 0)
    );
    world.assert_events(&["Warning ScaleDownBlocked"]).await;
    // The API server rejects fewer members than replicas, also through the scale subresource.
    let scale = ["-n", &world.namespace, "scale", "dync/demo", "--replicas", "2"];
    let (succeeded, text) = kubectl(server::shared().await, &scale);
    assert!(
        !succeeded && text.contains("members must be at least replication.factor"),
        "{text}"
    );
    // With less data, the scale-in resumes automatically.
    world
        .nodes
        .update_volumes(|_, volume| volume.data_bytes = 100 << 20);
    world.settle(&operator).await;
    assert_eq!(world.pod_names().await.len(), 3);
}

#[tokio::test]
async fn reverting_scale_in_during_transition_keeps_every_pod() {
    let (world, operator) = world::serving("mind", json!({"members": 5})).await;
    let uids = |pods: Vec<Pod>| pods.into_iter().map(|pod| pod.uid()).collect::<Vec<_>>();
    let before = uids(world.pods().await);
    world.nodes.pause_transitions(true);
    world.set_members(3).await;
    world.run_until_reason(&operator, "demo", "RingChanging").await;
    world.nodes.advance_transition();
    world.set_members(5).await;
    // Some members already read from the proposed ring, so they reject a new proposal.
    world.nodes.reject_proposals(2);
    world.run_rounds(&operator, 3).await;
    let proposed: Vec<usize> = world.nodes.proposed_rings().iter().map(Vec::len).collect();
    assert_eq!(proposed, [3, 5]);
    world.nodes.pause_transitions(false);
    world.settle(&operator).await;
    assert_eq!(uids(world.pods().await), before);
    assert_eq!(epoch(&world.status("demo").await), 3);
}

/// One member after another rejects the proposal. The operator keeps retrying and never reports `Stalled`.
#[tokio::test]
async fn rejected_ring_proposal_is_retried_without_stalling() {
    let (world, operator) = world::serving("refused", json!({})).await;
    world.set_members(4).await;
    world.nodes.reject_proposals(7);
    let mut is_reported = false;
    for _ in 0..12 {
        let _ = operator.reconcile(&world.get("demo").await).await;
        let status = world.status("demo").await;
        assert_eq!(condition_status(&status, "Stalled"), "False");
        is_reported |= message(&status, "Reconciling").contains("cannot propose the ring");
        world.kubelet.run_turn().await;
    }
    assert!(is_reported);
    world.settle(&operator).await;
    assert_eq!(world.nodes.proposed_rings().len(), 1);
}

#[tokio::test]
async fn evacuated_pod_is_recreated_with_empty_volume() {
    let (world, operator) = world::serving("evacuate", json!({})).await;
    let (before, pod) = (world.pvcs().await, world.pod("demo-b-0").await.uid());
    world.evacuate("demo-b-0").await;
    settle_after(&world, &operator, |status| epoch(status) == 3).await;
    let after = world.pvcs().await;
    for (old, new) in before
        .iter()
        .zip(after.iter().filter(|pvc| pvc.0 != "data-demo-b-1"))
    {
        assert_eq!(old.1 != new.1, old.0 == "data-demo-b-0", "{old:?} {new:?}");
    }
    assert_ne!(world.pod("demo-b-0").await.uid(), pod);
    let rings = ["demo-b-1", "demo-b-0"].map(|member| ["demo-a-0", member, "demo-c-0"]);
    assert_eq!(world.nodes.proposed_rings(), rings);
    world.assert_events(&["Normal Evacuated"]).await;
}

/// Reconciles until the status satisfies `predicate`, and then until the cluster has settled.
async fn settle_after(world: &World, operator: &Operator, predicate: impl Fn(&DynamoClusterStatus) -> bool) {
    for _ in 0..60 {
        world.run_rounds(operator, 1).await;
        if predicate(&world.status("demo").await) {
            return world.settle(operator).await;
        }
    }
    panic!(
        "the status never satisfied the predicate: {:#?}",
        world.status("demo").await
    );
}

fn zones(names: &[&str]) -> Value {
    names.iter().map(|name| json!({"name": name})).collect()
}

#[tokio::test]
async fn zone_is_removed_after_its_members_leave_ring() {
    let (world, operator) =
        world::serving("zone", json!({"members": 6, "zones": zones(&["a", "b", "c"])})).await;
    world.nodes.pause_transitions(true);
    world
        .patch_spec("demo", json!({"zones": zones(&["a", "b"])}))
        .await
        .unwrap();
    world.run_until_reason(&operator, "demo", "RingChanging").await;
    world.run_rounds(&operator, 3).await;
    assert_eq!(world.pod_names().await.len(), 8);
    world.api::<StatefulSet>().get("demo-c").await.unwrap();
    world.nodes.pause_transitions(false);
    world.settle(&operator).await;
    world.run_rounds(&operator, 3).await;
    assert!(
        world
            .api::<StatefulSet>()
            .get_opt("demo-c")
            .await
            .unwrap()
            .is_none()
    );
    let layout = world.get("demo").await.annotations()[names::LAYOUT].clone();
    assert!(
        !layout.contains("demo-c") && layout.contains("demo-b"),
        "{layout}"
    );
    world.assert_events(&["Normal ZoneRemoved"]).await;
    // A zone can be added afterwards, even one that was removed.
    world
        .patch_spec("demo", json!({"zones": zones(&["a", "c"])}))
        .await
        .unwrap();
    world.settle(&operator).await;
    let mut sets: Vec<String> = world.pod_names().await;
    sets.retain(|pod| pod.starts_with("demo-c-"));
    assert_eq!(sets.len(), 3);
}

/// Recreates a pod so that it is unschedulable, because no Kubernetes node can attach its volume.
async fn make_unschedulable(world: &World, pod: &str) {
    world.kubelet.unschedulable.lock().unwrap().insert(pod.into());
    world
        .api::<Pod>()
        .delete(pod, &DeleteParams::default())
        .await
        .unwrap();
    world.kubelet.run_turn().await;
    world.kubelet.run_turn().await;
}

#[tokio::test]
async fn lost_volume_is_replaced_without_ring_change() {
    let (world, operator) = world::serving("lost", json!({})).await;
    let ring = world.status("demo").await.ring;
    let volumes = Api::<PersistentVolume>::all(world.client.clone());
    let api = world.api::<PersistentVolumeClaim>();
    let pinned = |name: &str, host: &str| -> PersistentVolume {
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": {
            "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/x"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": [host]},
            ]}]}},
        }}))
        .unwrap()
    };
    // A volume whose Kubernetes node still exists is not considered lost.
    let kept = format!("{}-kept", world.namespace);
    let gone = format!("{}-gone", world.namespace);
    for (member, volume, host) in [
        ("demo-a-0", &kept, "worker-a"),
        ("demo-b-0", &gone, "worker-that-was"),
    ] {
        volumes
            .create(&PostParams::default(), &pinned(volume, host))
            .await
            .unwrap();
        let bound = Patch::Merge(json!({"spec": {"volumeName": volume}}));
        api.patch(&names::pvc(member), &PatchParams::default(), &bound)
            .await
            .unwrap();
    }
    let before = world.pvcs().await;
    make_unschedulable(&world, "demo-a-0").await;
    world.run_rounds(&operator, 3).await;
    assert_eq!(world.pvcs().await, before);
    world.kubelet.unschedulable.lock().unwrap().clear();
    world
        .api::<Pod>()
        .delete("demo-a-0", &DeleteParams::default())
        .await
        .unwrap();
    world.settle(&operator).await;

    make_unschedulable(&world, "demo-b-0").await;
    world
        .patch_spec("demo", json!({"storage": {"whenLost": "Keep"}}))
        .await
        .unwrap();
    world.run_until_reason(&operator, "demo", "VolumeLost").await;
    assert_eq!(world.pvcs().await, before);
    world
        .patch_spec("demo", json!({"storage": {"whenLost": "Replace"}}))
        .await
        .unwrap();
    world.settle(&operator).await;
    let after = world.pvcs().await;
    assert_eq!((&before[0], &before[2]), (&after[0], &after[2]));
    assert_ne!(before[1].1, after[1].1);
    assert_eq!(world.status("demo").await.ring, ring, "the ring is the same");
    assert_eq!(world.nodes.proposed_rings().len(), 0);
    world.assert_events(&["Normal VolumeReplaced"]).await;
    for volume in [kept, gone] {
        volumes.delete(&volume, &DeleteParams::default()).await.unwrap();
    }
}

#[tokio::test]
async fn ring_is_unchanged_while_pod_is_unreachable_despite_scale_in() {
    let (world, operator) = world::serving("away", json!({"members": 4})).await;
    world.nodes.isolate(world.ip("demo-c-0").await);
    world.set_members(3).await;
    world.run_rounds(&operator, 6).await;
    let status = world.status("demo").await;
    assert_eq!((epoch(&status), world.nodes.proposed_rings().len()), (1, 0));
    assert!(
        message(&status, "Ready").contains("demo-c-0"),
        "{}",
        message(&status, "Ready")
    );
    world.nodes.heal();
    world.settle(&operator).await;
}

#[tokio::test]
async fn manual_rebalance_waits_for_plan_approval() {
    let (world, operator) = world::serving("manual", json!({"rebalance": "Manual"})).await;
    world.set_members(5).await;
    world
        .run_until_reason(&operator, "demo", "WaitingForApproval")
        .await;
    world.run_rounds(&operator, 3).await;
    assert_eq!(world.nodes.proposed_rings().len(), 0);
    let status = world.status("demo").await;
    let plan = status.plan.unwrap();
    assert_eq!((plan.epoch, plan.members.len(), plan.hash.len()), (2, 5, 16));
    assert!(plan.moves >= plan.minimum_moves && plan.bytes > 0);
    let wrong = json!({"approvedPlan": "0123456789abcdef"});
    world.patch_spec("demo", wrong).await.unwrap();
    world.run_rounds(&operator, 2).await;
    assert_eq!(world.nodes.proposed_rings().len(), 0);
    world
        .patch_spec("demo", json!({"approvedPlan": plan.hash}))
        .await
        .unwrap();
    world.settle(&operator).await;
    let status = world.status("demo").await;
    assert_eq!((epoch(&status), status.plan), (2, None));
    // An approval applies to only one ring.
    world.set_members(4).await;
    world
        .run_until_reason(&operator, "demo", "WaitingForApproval")
        .await;
    assert_eq!(world.nodes.proposed_rings().len(), 1);
    assert!(
        world
            .patch_spec("demo", json!({"approvedPlan": "yes"}))
            .await
            .is_err()
    );
}

#[tokio::test]
async fn weight_and_partition_count_changes_are_applied_to_ring() {
    let weighted = |weight: u32| json!([{"name": "a", "weight": weight}, {"name": "b"}, {"name": "c"}]);
    let (world, operator) = world::serving("weights", json!({"members": 6, "zones": weighted(1)})).await;
    world
        .patch_spec("demo", json!({"zones": weighted(2), "ring": {"partitions": 512}}))
        .await
        .unwrap();
    world.settle(&operator).await;
    let status = world.status("demo").await;
    assert_eq!((epoch(&status), status.ring.unwrap().partitions), (3, 512));
    let owned: Vec<i32> = status.nodes.iter().map(|node| node.owned).collect();
    assert!(owned[0] > 120 && owned[5] < 70, "{owned:?}");
}

/// Two operators that both act as the leader converge on the same state, and remove no pod that a ring lists.
#[tokio::test]
async fn concurrent_operators_change_ring_once() {
    for (from, to) in [(3, 5), (5, 3)] {
        let (world, one) = world::serving("pair", json!({"members": from})).await;
        let two = world.operator();
        world.set_members(to).await;
        for _ in 0..40 {
            let cluster = world.get("demo").await;
            let _ = tokio::join!(one.reconcile(&cluster), two.reconcile(&cluster));
            if world.is_settled().await {
                break;
            }
            world.kubelet.run_turn().await;
        }
        assert!(world.is_settled().await, "{:#?}", world.status("demo").await);
        assert_eq!(world.nodes.proposed_rings().len(), 1);
    }
}

/// A scale-in is planned on one version of a StatefulSet, which another operator then scales out.
#[tokio::test]
async fn scale_in_based_on_stale_stateful_set_is_rejected() {
    use dynamo_operator::controller::{
        apply, budget::Budget, build, observe, plan, topology::Topology, validate,
    };
    let (world, fast) = world::serving("slow", json!({"members": 5})).await;
    world.set_members(3).await;
    world.run_until_reason(&fast, "demo", "RingChanging").await;
    while world.nodes.advance_transition() {}
    let slow = world.operator();
    let (client, admin) = (&slow.context.client, &slow.context.admin);
    let source = world.get("demo").await;
    let observed = observe::observe(&slow.context, &source).await.unwrap();
    let cluster = validate::validate(&source, &observed, &slow.context.defaults).unwrap();
    let desired = build::build(&cluster, &Budget::default()).unwrap();
    let topology = Topology::new(&cluster, &observed);
    let plan = plan::plan(&cluster, &desired, &observed, &source, topology, None);
    assert_eq!(cluster.members().count(), 3);

    let touched = json!({"metadata": {"annotations": {"example.net/touched": "x"}}});
    let sets = world.api::<StatefulSet>();
    sets.patch("demo-a", &PatchParams::default(), &Patch::Merge(touched))
        .await
        .unwrap();
    let inputs = apply::ApplyInputs {
        source: &source,
        cluster: &cluster,
        observed: &observed,
        plan: &plan,
    };
    let apply::Outcome { errors, .. } = apply::apply(client, admin, inputs, desired).await;
    assert!(
        matches!(errors.first(), Some(apply::ApplyError::Write { .. })),
        "{errors:?}"
    );
    assert_eq!(sets.get("demo-a").await.unwrap().spec.unwrap().replicas, Some(2));
}
