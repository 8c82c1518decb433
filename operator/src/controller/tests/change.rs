//! Tests of ring changes: when a ring is proposed, delayed or blocked, and when pods can be removed.

use dynamo_core::health::Condition;
use dynamo_proto::{admin as pb, v1};
use jiff::Timestamp;
use kube::ResourceExt as _;
use serde_json::json;

use super::{
    World,
    plan::check,
    status::{condition_summary, status_of},
};
use crate::controller::{
    model::objects::{ContainerStatus, ObjectVersion, PvcInfo, StatefulSetInfo, VolumeLoss},
    names,
    plan::{ReconcileState, Step},
    ring_change::{NextRing, plan_hash},
};

const NOW: Timestamp = Timestamp::constant(1_700_000_000, 0);

fn sets(pods: &[u32; 3]) -> Vec<(String, u32)> {
    let names = ["demo-a", "demo-b", "demo-c"];
    names.iter().map(|name| (*name).to_owned()).zip(*pods).collect()
}

const FIVE_MEMBERS: &str = "demo-a-0 demo-a-1 demo-b-0 demo-b-1 demo-c-0";

#[test]
fn scale_out_from_three_to_five_members_follows_expected_steps() {
    let mut world = World::serving(json!({}));
    world.spec(&json!({"members": 5}));
    assert_eq!(world.pods(), sets(&[2, 2, 1]));
    check(&world, "rest: WaitingForPods");
    assert!(
        matches!(world.preview_change(), NextRing::Wait("WaitingForPods", reason) if reason.contains("demo-a-1 (zone a)"))
    );

    world.run_missing_pods();
    check(&world, "join demo-a-1 demo-b-1: Joining");
    world.join_all();
    assert!(matches!(world.preview_change(), NextRing::Propose(_)));
    check(&world, &format!("commit {FIVE_MEMBERS}: ProposingRing"));
    let Step::Commit {
        nodes,
        request,
        reason,
    } = world.plan().0
    else {
        panic!()
    };
    assert_eq!(request.expected_epoch, 1);
    assert_ne!(request.expected_hash, 0);
    assert_eq!(
        nodes[0].0, "demo-b-0",
        "the member that previewed the plan is tried first"
    );
    assert_eq!(nodes.len(), 3, "only current ring members receive the proposal");
    assert!(
        reason.contains("5 members instead of 3") && reason.contains("3.0 GiB"),
        "{reason}"
    );

    world.propose();
    world.preview_change();
    check(&world, "rest: RingChanging");
    let status = status_of(&world, None, NOW);
    assert!(
        condition_summary(&status).starts_with("False True False True False RingChanging"),
        "{}",
        condition_summary(&status)
    );
    let transition = status.transition.unwrap();
    assert_eq!((transition.epoch, transition.step.as_str()), (2, "synced"));
    assert_eq!(transition.progress, "synced 5/20");
    let ReconcileState::Progressing(_, reason) = world.plan().1 else {
        panic!()
    };
    assert!(
        reason.contains("waiting for demo-a-0 (zone a)") && reason.contains("5 of 20 partitions"),
        "{reason}"
    );

    world.finish();
    world.preview_change();
    check(&world, "rest: Steady");
    assert_eq!(
        condition_summary(&status_of(&world, None, NOW)),
        "True False False True True AllMembersValid"
    );
}

#[test]
fn stuck_new_member_blocks_scale_out_but_not_rolling_restart() {
    let mut world = World::serving(json!({}));
    world.spec(&json!({"members": 5}));
    world.run_missing_pods();
    world.join_all();
    world.pod("demo-b-1", |pod| {
        pod.container = ContainerStatus::Stopped("ErrImagePull".into());
    });
    assert!(matches!(
        world.preview_change(),
        NextRing::Wait("WaitingForPods", _)
    ));
    // Outdated pods are still restarted while the ring change waits.
    for pod in world.observed.pods.values_mut() {
        pod.template_hash = Some("older".into());
    }
    check(&world, "restart demo-b-1: RollingRestart");
    world.observed.pods.remove("demo-b-1");
    world.observed.reports.remove("demo-b-1");
    check(&world, "restart demo-a-0: RollingRestart");
}

#[test]
fn members_leave_ring_before_their_pods_are_removed() {
    let mut world = World::serving(json!({"members": 5}));
    world.spec(&json!({"members": 3}));
    assert_eq!(world.pods(), sets(&[2, 2, 1]), "no pod is removed yet");
    assert!(matches!(world.preview_change(), NextRing::Propose(_)));
    check(&world, "commit demo-a-0 demo-b-0 demo-c-0: ProposingRing");
    world.propose();
    world.preview_change();
    check(&world, "rest: RingChanging");
    assert_eq!(world.pods(), sets(&[2, 2, 1]));

    world.finish();
    assert_eq!(world.pods(), sets(&[1, 1, 1]));
    check(&world, "rest: RemovingPods");
    assert_eq!(
        condition_summary(&status_of(&world, None, NOW)).split(' ').next(),
        Some("True")
    );
    // A member with undelivered hints keeps its pod, as do all lower ordinals.
    world.report("demo-b-1", |report| report.hints = 3);
    assert_eq!(world.pods(), sets(&[1, 2, 1]));
    let ReconcileState::Progressing("RemovingPods", reason) = world.plan().1 else {
        panic!()
    };
    assert!(
        reason.contains("demo-b-1") && reason.contains("3 hints"),
        "{reason}"
    );
}

#[test]
fn dead_member_keeps_its_pod_while_another_member_waits_for_its_writes() {
    let mut world = World::serving(json!({"members": 5}));
    world.spec(&json!({"members": 3}));
    world.settle();
    world
        .observed
        .reports
        .insert("demo-b-1".into(), Err("timed out".into()));
    world.report("demo-c-0", |report| report.awaited_dead = vec!["demo-b-1".into()]);
    assert_eq!(world.pods(), sets(&[1, 2, 1]));
    let ReconcileState::Progressing("RemovingPods", reason) = world.plan().1 else {
        panic!()
    };
    assert!(reason.ends_with("shop/demo forget demo-b-1"), "{reason}");
    let limit_s = world.full_plan(&world.validated().unwrap()).deadline.limit_s;
    assert!(limit_s > 7 * 86_400, "the cluster is stalled after {limit_s} s");
    world.report("demo-c-0", |report| report.awaited_dead.clear());
    assert_eq!(world.pods(), sets(&[1, 1, 1]));
}

#[test]
fn services_exclude_a_ready_dead_member_once_all_other_pods_have_the_label() {
    let mut world = World::serving(json!({"members": 4}));
    world.spec(&json!({"members": 3}));
    world.settle();
    world.make_unreachable("demo-a-1");
    world.report("demo-c-0", |report| report.awaited_dead = vec!["demo-a-1".into()]);
    let is_selected = |world: &World| {
        let selector = world.desired().client_service.spec.unwrap().selector.unwrap();
        selector.contains_key(names::IN_SERVICE)
    };
    let changes = |world: &World| {
        json!(
            world
                .validated()
                .unwrap()
                .exclusion
                .label_changes(&world.observed)
        )
    };

    assert_eq!(
        changes(&world),
        json!({"demo-a-0": true, "demo-b-0": true, "demo-c-0": true})
    );
    for set in world.desired().stateful_sets {
        assert!(!is_selected(&world), "a recreated pod would receive no requests");
        let (built, observed) = (StatefulSetInfo::from(&set), &mut world.observed.stateful_sets);
        let observed = observed.get_mut(&set.name_any()).unwrap();
        assert_eq!(
            built.template_hash, observed.template_hash,
            "the label restarts no pod"
        );
        observed.in_service = built.in_service;
    }
    for pod in ["demo-a-0", "demo-b-0", "demo-c-0"] {
        assert!(!is_selected(&world), "{pod} would receive no requests");
        world.pod(pod, |pod| pod.in_service = true);
    }
    assert!(is_selected(&world));
    assert_eq!(changes(&world), json!({}));

    // The dead member's pod was recreated from the labelled template.
    world.pod("demo-a-1", |pod| pod.in_service = true);
    assert_eq!(changes(&world), json!({"demo-a-1": false}));

    world.report("demo-c-0", |report| report.awaited_dead.clear());
    assert!(!is_selected(&world));
    assert_eq!(changes(&world), json!({}));
}

#[test]
fn services_exclude_an_isolated_member_only_if_the_others_are_a_majority() {
    let mut world = World::serving(json!({"members": 3}));
    let changes = |world: &World| {
        json!(
            world
                .validated()
                .unwrap()
                .exclusion
                .label_changes(&world.observed)
        )
    };
    world.report("demo-c-0", |report| {
        report.conditions = Condition::Isolated.into();
    });
    assert_eq!(changes(&world), json!({"demo-a-0": true, "demo-b-0": true}));
    world.make_unreachable("demo-b-0");
    assert_eq!(changes(&world), json!({}));
}

#[test]
fn dead_member_of_the_spec_is_added_again_only_when_the_wait_has_ended() {
    let target = |world: &mut World| match world.preview_change() {
        NextRing::Propose(target) => {
            let ids: Vec<_> = target
                .members
                .into_iter()
                .map(|member| member.member_id)
                .collect();
            ids.join(" ")
        }
        other => format!("{other:?}"),
    };
    // An administrator's proposal removes demo-a-1.
    let mut world = World::serving(json!({"members": 4}));
    world.spec(&json!({"members": 3}));
    world.preview_change();
    world.propose();
    world.spec(&json!({"members": 4}));
    world.report("demo-c-0", |report| report.awaited_dead = vec!["demo-a-1".into()]);
    assert_eq!(target(&mut world), "demo-a-0 demo-b-0 demo-c-0");

    // A member that is handing off its records is `Joining`, like one with an empty store.
    world.finish();
    let reason = target(&mut world);
    assert!(reason.contains("pvc/data-demo-a-1 pod/demo-a-1"), "{reason}");
    assert!(reason.contains("shop/demo forget demo-a-1"), "{reason}");

    world.report("demo-c-0", |report| report.awaited_dead.clear());
    assert_eq!(target(&mut world), "demo-a-0 demo-a-1 demo-b-0 demo-c-0");
}

/// A missing response never counts as confirmation that a member has left.
#[test]
fn pod_removal_requires_current_confirmation_from_majority() {
    let scaled_in = || {
        let mut world = World::serving(json!({"members": 5}));
        world.spec(&json!({"members": 3}));
        world.settle();
        world
    };
    assert_eq!(scaled_in().pods(), sets(&[1, 1, 1]));
    for unreachable in [
        &["demo-a-0", "demo-b-0"][..],
        &["demo-a-0", "demo-b-0", "demo-c-0"],
    ] {
        let mut world = scaled_in();
        for member in unreachable {
            world.make_unreachable(member);
        }
        assert_eq!(world.pods(), sets(&[2, 2, 1]), "{unreachable:?}");
    }
    let mut world = scaled_in();
    world.make_unreachable("demo-a-0");
    assert_eq!(world.pods(), sets(&[1, 1, 1]), "two of three are enough");
    // One member reports a stale ring, or a proposed ring.
    let mut world = scaled_in();
    let behind = world
        .observed
        .transitions
        .get_mut("demo-c-0")
        .unwrap()
        .as_mut()
        .unwrap();
    behind.base_epoch = 1;
    assert_eq!(world.pods(), sets(&[2, 2, 1]));
    let mut world = scaled_in();
    let proposed = world
        .observed
        .transitions
        .get_mut("demo-c-0")
        .unwrap()
        .as_mut()
        .unwrap();
    (proposed.next_epoch, proposed.next_members) = (9, vec!["demo-a-1".into()]);
    assert_eq!(world.pods(), sets(&[2, 2, 1]));
    let mut world = scaled_in();
    world.observed.transitions.clear();
    assert_eq!(world.pods(), sets(&[2, 2, 1]));
}

#[test]
fn members_that_report_no_transition_state_are_restarted_but_not_scaled_in() {
    let mut world = World::serving(json!({"members": 5}));
    for reported in world.observed.transitions.values_mut() {
        *reported = Err("timed out after 1000 ms".into());
    }
    check(&world, "rest: Steady");
    assert_eq!(
        condition_summary(&status_of(&world, None, NOW)),
        "True False False True True AllMembersValid"
    );
    world.spec(&json!({"members": 3}));
    check(&world, "rest: RingUnknown");
    assert_eq!(world.pods(), sets(&[2, 2, 1]));
    for pod in world.observed.pods.values_mut() {
        pod.template_hash = Some("older".into());
    }
    check(&world, "restart demo-a-0: RollingRestart");
}

#[test]
fn zone_removal_is_blocked_when_zone_spread_is_required() {
    let zones =
        |names: &[&str]| json!({"zones": names.iter().map(|n| json!({"name": n})).collect::<Vec<_>>()});
    let spec = zones(&["a", "b", "c"]);
    let mut world = World::serving(spec.clone());
    world.spec(&zones(&["a", "b"]));
    world.run_missing_pods();
    world.join_all();
    assert!(
        matches!(world.preview_change(), NextRing::Propose(_)),
        "BestEffort"
    );
    world.spec(&json!({"replication": {"factor": 3, "zonePolicy": "Require"}}));
    let NextRing::Blocked("ScaleDownBlocked", reason) = world.preview_change() else {
        panic!()
    };
    assert!(
        reason.contains("2 zones, but 3 are needed") && reason.contains("BestEffort"),
        "{reason}"
    );
}

#[test]
fn scale_in_waits_for_down_members_but_revert_does_not() {
    let mut world = World::serving(json!({"members": 5}));
    world.spec(&json!({"members": 3}));
    world.make_unreachable("demo-c-0");
    let NextRing::Wait("MembersNotValid", reason) = world.preview_change() else {
        panic!()
    };
    assert!(reason.contains("demo-c-0"), "{reason}");
    assert!(!reason.contains("--dead"), "{reason}");
    world.make_unreachable("demo-a-1");
    let NextRing::Wait("MembersNotValid", reason) = world.preview_change() else {
        panic!()
    };
    assert!(reason.contains("shop/demo change commit --dead"), "{reason}");
    // Reverting a transition does not wait for members that are down.
    let mut world = World::serving(json!({"members": 5}));
    world.spec(&json!({"members": 3}));
    world.preview_change();
    world.propose();
    world.make_unreachable("demo-c-0");
    world.spec(&json!({"members": 5}));
    assert!(matches!(world.preview_change(), NextRing::Propose(_)));
}

#[test]
fn spec_change_during_transition_proposes_new_ring_immediately() {
    let mut world = World::serving(json!({"members": 5}));
    world.spec(&json!({"members": 3}));
    world.preview_change();
    world.propose();
    world.spec(&json!({"members": 5}));
    world.preview_change();
    check(&world, &format!("commit {FIVE_MEMBERS}: ProposingRing"));
    world.spec(&json!({"members": 4}));
    world.preview_change();
    check(
        &world,
        "commit demo-a-0 demo-a-1 demo-b-0 demo-c-0: ProposingRing",
    );
    // A member that has left the ring but still has its pod is added back.
    let mut world = World::serving(json!({"members": 5}));
    world.spec(&json!({"members": 3}));
    world.preview_change();
    world.finish();
    world.spec(&json!({"members": 5}));
    assert_eq!(world.pods(), sets(&[2, 2, 1]));
    world.preview_change();
    check(&world, &format!("commit {FIVE_MEMBERS}: ProposingRing"));
}

#[test]
fn removed_zone_is_evacuated_before_its_stateful_set_is_deleted() {
    let spec = json!({"members": 4, "zones": [{"name": "a"}, {"name": "b"}, {"name": "c"}]});
    let mut world = World::serving(spec);
    world.spec(&json!({"zones": [{"name": "a"}, {"name": "b"}]}));
    assert!(
        world.validated().unwrap().initialized,
        "the removed zone is still in the recorded layout"
    );
    assert_eq!(world.pods(), sets(&[2, 2, 1]));
    world.run_missing_pods();
    world.join_all();
    world.preview_change();
    check(
        &world,
        "commit demo-a-0 demo-a-1 demo-b-0 demo-b-1: ProposingRing",
    );
    world.propose();
    assert_eq!(world.pods(), sets(&[2, 2, 1]));
    world.finish();
    check(&world, "remove demo-c: RemovingZone");
    assert_eq!(world.pods(), sets(&[2, 2, 0])[..2]);
    world.observed.pods.remove("demo-c-0");
    world.observed.reports.remove("demo-c-0");
    world.observed.stateful_sets.remove("demo-c");
    check(&world, "found: Founding");
    world.initialize();
    check(&world, "rest: Steady");
}

/// Makes the member's pod unschedulable since `seconds` ago. If `lost` is set, its volume is lost for that
/// reason.
pub(super) fn make_unschedulable(world: &mut World, member: &str, seconds: i64, lost: Option<&str>) {
    world.observed.at = NOW;
    world.observed.reports.remove(member);
    world.pod(member, |pod| {
        pod.ip = None;
        pod.k8s_node = None;
        pod.container = ContainerStatus::Stopped("Unschedulable: volume node affinity conflict".into());
        pod.unscheduled_since = Timestamp::from_second(NOW.as_second() - seconds).ok();
    });
    let pvc = PvcInfo {
        uid: "claim".into(),
        resource_version: "5".into(),
        lost: lost.map(VolumeLoss::permanent),
        ..PvcInfo::default()
    };
    world.observed.pvcs.insert(names::pvc(member), pvc);
}

/// Zone lists are merged by name, so their order can change.
#[test]
fn reordering_zones_does_not_change_ring() {
    let zones = |names: [&str; 3]| json!({"zones": names.map(|name| json!({"name": name}))});
    let mut world = World::serving(zones(["a", "b", "c"]));
    world.spec(&json!({"members": 4}));
    world.settle();
    world.spec(&zones(["c", "b", "a"]));
    assert_eq!(world.preview_change(), NextRing::None);
    check(&world, "rest: Steady");
}

#[test]
fn volume_is_replaced_only_if_lost_and_after_grace_period() {
    let lost = |seconds, reason| {
        let mut world = World::serving(json!({}));
        make_unschedulable(&mut world, "demo-b-0", seconds, reason);
        world
    };
    check(
        &lost(301, Some("its volume pv is gone")),
        "replace demo-b-0: ReplacingVolume",
    );
    check(&lost(299, Some("its volume pv is gone")), "rest: VolumeLost");
    check(&lost(99_999, None), "rest: WaitingForPods");
    let mut world = lost(301, Some("gone"));
    let Step::Replace(replacement) = world.plan().0 else {
        panic!()
    };
    assert_eq!(replacement.pvc, Some(ObjectVersion::new("claim", "5")));
    assert_eq!(replacement.pod, Some(ObjectVersion::new("uid-1", "1")));
    assert_eq!(world.preview_change(), NextRing::None, "the ring is unchanged");
    // An interrupted replacement leaves a pod without a PVC.
    world.observed.pvcs.clear();
    check(&world, "replace demo-b-0: ReplacingVolume");
    // The volume of a scheduled pod is never considered lost.
    world.pod("demo-b-0", |pod| pod.k8s_node = Some("worker-1".into()));
    check(&world, "rest: WaitingForPods");
}

#[test]
fn leftover_volume_is_kept_while_a_member_waits_for_its_writes() {
    let mut world = World::serving(json!({}));
    world.spec(&json!({"members": 4}));
    world.run_missing_pods();
    make_unschedulable(&mut world, "demo-a-1", 1, None);
    let pvc = world.observed.pvcs.get_mut(&names::pvc("demo-a-1")).unwrap();
    pvc.hosts = ["cordoned".into()].into();
    check(&world, "replace demo-a-1: ReplacingVolume");
    world.report("demo-c-0", |report| report.awaited_dead = vec!["demo-a-1".into()]);
    assert!(!matches!(world.plan().0, Step::Replace(_)));
}

#[test]
fn unbound_pvc_is_replaced_only_if_its_k8s_node_is_deleted() {
    for (host, expected) in [
        ("worker-1", "rest: WaitingForPods"),
        ("deleted", "replace demo-b-0: ReplacingVolume"),
    ] {
        let mut world = World::serving(json!({}));
        make_unschedulable(&mut world, "demo-b-0", 301, None);
        let set = &world.observed.stateful_sets["demo-b"];
        let pvc = PvcInfo {
            pending: true,
            selected_node: Some(host.into()),
            size: set.pvc_size.clone(),
            cluster_id: set.cluster_id.clone(),
            ..PvcInfo::default()
        };
        world.observed.pvcs.insert(names::pvc("demo-b-0"), pvc);
        check(&world, expected);
    }
}

#[test]
fn lost_volume_is_not_replaced_if_when_lost_is_keep() {
    let mut world = World::serving(json!({"storage": {"whenLost": "Keep"}}));
    make_unschedulable(&mut world, "demo-b-0", 99_999, Some("its volume pv is gone"));
    check(&world, "rest: VolumeLost");
    let ReconcileState::Progressing(_, reason) = world.plan().1 else {
        panic!()
    };
    assert!(
        reason.contains("whenLost is Keep") && reason.contains("data-demo-b-0"),
        "{reason}"
    );
    assert_eq!(
        condition_summary(&status_of(&world, None, NOW)),
        "False False True True True VolumeLost"
    );
}

#[test]
fn zone_weights_are_applied_to_proposed_ring() {
    let zones = |weight: u32| json!([{"name": "a", "weight": weight}, {"name": "b"}, {"name": "c"}]);
    let mut world = World::serving(json!({"members": 6, "zones": zones(1)}));
    world.spec(&json!({"zones": zones(2)}));
    let NextRing::Propose(target) = world.preview_change() else {
        panic!()
    };
    let weights: Vec<u32> = target.members.iter().map(|member| member.weight).collect();
    assert_eq!(weights, [2, 2, 1, 1, 1, 1]);
    world.finish();
    assert_eq!(world.preview_change(), NextRing::None);
}

#[test]
fn partitions_are_doubled_after_membership_change_completes() {
    let mut world = World::serving(json!({}));
    world.spec(&json!({"members": 4, "ring": {"partitions": 512}}));
    world.run_missing_pods();
    world.join_all();
    let NextRing::Propose(target) = world.preview_change() else {
        panic!()
    };
    assert_eq!((target.members.len(), target.partitions), (4, 0));
    world.finish();
    let NextRing::Propose(target) = world.preview_change() else {
        panic!()
    };
    assert_eq!((target.members.len(), target.partitions), (4, 512));
    world.finish();
    assert_eq!(world.preview_change(), NextRing::None);
}

#[test]
fn ring_is_not_proposed_before_its_plan_is_approved() {
    let mut world = World::serving(json!({"rebalance": "Manual"}));
    world.spec(&json!({"members": 5}));
    world.run_missing_pods();
    world.join_all();
    world.preview_change();
    check(&world, "rest: Steady");
    let (reason, cause) = world.blocked();
    assert_eq!(reason, "WaitingForApproval");
    let status = status_of(&world, None, NOW);
    assert_eq!(
        condition_summary(&status),
        "False False True True False WaitingForApproval"
    );
    let plan_status = status.plan.unwrap();
    assert_eq!(
        (plan_status.epoch, plan_status.bytes, plan_status.partitions),
        (2, 3 << 30, 256)
    );
    assert!(plan_status.moves >= plan_status.minimum_moves && plan_status.minimum_moves > 0);
    assert_eq!(plan_status.members.len(), 5);
    let namespace = world.source.metadata.namespace.as_deref().unwrap();
    let command = format!("kubectl -n {namespace} patch dync/demo");
    assert!(
        cause.contains(&plan_status.hash) && cause.contains(&command),
        "{cause}"
    );

    world.spec(&json!({"approvedPlan": "0123456789abcdef"}));
    check(&world, "rest: Steady");
    world.spec(&json!({"approvedPlan": plan_status.hash}));
    check(&world, &format!("commit {FIVE_MEMBERS}: ProposingRing"));
    // The approval does not apply to a later, different plan.
    world.propose();
    world.spec(&json!({"members": 4}));
    world.preview_change();
    assert_eq!(world.blocked().0, "WaitingForApproval");
}

#[test]
fn plan_is_identified_by_ring_hash() {
    let plan = |hash| pb::PlanResponse {
        ring: Some(v1::Ring {
            hash,
            ..v1::Ring::default()
        }),
        ..pb::PlanResponse::default()
    };
    assert_eq!(plan_hash(&plan(0xab)), "00000000000000ab");
}

/// Retained volumes of members that left the ring do not block a new DynamoCluster with the same name.
#[test]
fn volumes_of_decommissioned_members_are_not_adopted() {
    let mut world = World::new(json!({}));
    for (set, ordinal, left) in [("a", 0, false), ("b", 0, false), ("c", 0, false), ("a", 1, true)] {
        let pvc = PvcInfo {
            cluster_id: Some(super::UID.into()),
            stateful_set: Some(format!("demo-{set}")),
            zone: set.into(),
            left,
            ..PvcInfo::default()
        };
        let name = format!("data-demo-{set}-{ordinal}");
        world.observed.pvcs.insert(name, pvc);
    }
    assert_eq!(world.pods(), sets(&[1, 1, 1]));
}
