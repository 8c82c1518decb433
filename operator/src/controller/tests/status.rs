//! Tests of the cluster's status and events.

use dynamo_core::health::Condition as MemberCondition;

use jiff::Timestamp;
use kube::runtime::events::EventType;
use serde_json::json;

use super::{World, unassigned};
use crate::{
    admin::NodeState,
    controller::{
        apply::{ApplyError, CompletedAction},
        status::{ClusterEvent, events, invalid, status},
    },
    crd::{DynamoClusterStatus, conditions::find},
};

const NOW: Timestamp = Timestamp::constant(1_700_000_000, 0);
const LATER: Timestamp = Timestamp::constant(1_700_000_100, 0);

pub(super) fn status_of(world: &World, error: Option<&ApplyError>, now: Timestamp) -> DynamoClusterStatus {
    let valid = world.validated().unwrap();
    let plan = world.full_plan(&valid);
    let preview = world.preview.as_ref().and_then(|reported| reported.as_ref().ok());
    let errors = error.map_or(&[][..], std::slice::from_ref);
    status(&world.source, &valid, &plan, preview, errors, now)
}

/// Returns the statuses of `Ready Reconciling Stalled QuorumAvailable RingBalanced`, followed by the reason
/// of `Ready`.
pub(super) fn condition_summary(status: &DynamoClusterStatus) -> String {
    let condition = |type_: &str| find(&status.conditions, type_).unwrap();
    let statuses = [
        "Ready",
        "Reconciling",
        "Stalled",
        "QuorumAvailable",
        "RingBalanced",
    ]
    .map(|type_| condition(type_).status.as_str());
    format!("{} {}", statuses.join(" "), condition("Ready").reason)
}

fn check(world: &World, expected: &str) {
    let status = status_of(world, None, NOW);
    assert_eq!(condition_summary(&status), expected, "{status:#?}");
    for condition in &status.conditions {
        assert_eq!(condition.observed_generation, Some(4), "{condition:?}");
        assert!(
            !condition.reason.is_empty() && !condition.message.is_empty(),
            "{condition:?}"
        );
    }
    assert_eq!(status.observed_generation, Some(4));
}

#[test]
fn conditions_reflect_each_install_stage() {
    check(
        &World::new(json!({})),
        "False True False Unknown Unknown Founding",
    );
    check(
        &World::initialized(json!({})),
        "False True False Unknown Unknown WaitingForPods",
    );
    check(
        &World::started(json!({})),
        "False True False Unknown Unknown Bootstrapping",
    );
    // Only the first member has the ring. The quorum is not reported as lost, because the cluster never had
    // one.
    check(&just_bootstrapped(), "False True False Unknown True Joining");
    check(
        &World::serving(json!({})),
        "True False False True True AllMembersValid",
    );
}

/// Returns a cluster just after bootstrap, in which only the first member has the ring.
fn just_bootstrapped() -> World {
    let mut world = World::serving(json!({}));
    for member in ["demo-b-0", "demo-c-0"] {
        world.set_report(member, Ok(unassigned()));
    }
    world
}

#[test]
fn ready_requires_every_member_and_every_quorum() {
    let mut one_down = World::serving(json!({}));
    one_down.make_unreachable("demo-b-0");
    check(&one_down, "False True False True True MembersNotValid");
    let mut two_down = World::serving(json!({}));
    two_down.make_unreachable("demo-b-0");
    two_down.observed.pods.remove("demo-c-0");
    check(&two_down, "False True False False True QuorumLost");
    let message = &find(&status_of(&two_down, None, NOW).conditions, "QuorumAvailable")
        .unwrap()
        .message
        .clone();
    assert!(
        message.starts_with("256 of 256 partitions have fewer than 2 available replicas"),
        "{message}"
    );
    assert!(
        message.contains("demo-b-0 (zone b) Silent, demo-c-0 (zone c) Absent"),
        "{message}"
    );

    let mut epoch_mismatch = World::serving(json!({}));
    epoch_mismatch.report("demo-b-0", |report| report.ring_epoch = 2);
    check(&epoch_mismatch, "False True False True True RingSpreading");
    let mut ring_unknown = World::serving(json!({}));
    ring_unknown.observed.ring = None;
    assert!(!condition_summary(&status_of(&ring_unknown, None, NOW)).starts_with("True"));
    let mut joining = World::serving(json!({}));
    joining.report("demo-b-0", |report| report.state = NodeState::Joining);
    check(&joining, "False True False True True MembersNotValid");
    let mut lost = World::serving(json!({}));
    lost.set_report("demo-b-0", Ok(unassigned()));
    check(&lost, "False True False True True Joining");
    let mut paused = World::serving(json!({}));
    paused.source.spec.paused = true;
    check(&paused, "True False False True True AllMembersValid");
}

#[test]
fn one_member_down_loses_quorum_when_all_replicas_are_required() {
    let mut world = World::serving(json!({"replication": {"readQuorum": 3, "writeQuorum": 1}}));
    world.make_unreachable("demo-a-0");
    check(&world, "False True False False True QuorumLost");
}

#[test]
fn status_shows_ring_zones_and_members() {
    let status = status_of(&World::serving(json!({"members": 6})), None, NOW);
    assert_eq!((status.members, status.ready_members), (6, 6));
    let ring = status.ring.unwrap();
    assert_eq!(
        (ring.epoch, ring.partitions, ring.min_owned, ring.max_owned),
        (1, 256, 42, 43)
    );
    assert_eq!(ring.hash.len(), 16);
    let zones: Vec<(&str, &str, i32, i32)> = status
        .zones
        .iter()
        .map(|zone| {
            (
                zone.name.as_str(),
                zone.stateful_set.as_str(),
                zone.members,
                zone.ready_members,
            )
        })
        .collect();
    assert_eq!(
        zones,
        [
            ("a", "demo-a", 2, 2),
            ("b", "demo-b", 2, 2),
            ("c", "demo-c", 2, 2)
        ]
    );
    assert_eq!(status.nodes.iter().map(|node| node.owned).sum::<i32>(), 256);
    assert_eq!(status.endpoint.as_deref(), Some("demo-client.shop.svc:7700"));
    assert_eq!(status.version.as_deref(), Some("0.1.0"));
    let selector = status.selector.unwrap();
    assert!(selector.contains("app.kubernetes.io/instance=demo"), "{selector}");
}

#[test]
fn status_keeps_last_known_ring_while_no_member_responds() {
    let mut world = World::serving(json!({}));
    let before = status_of(&world, None, NOW);
    world.source.status = Some(before.clone());
    world.observed.ring = None;
    for member in ["demo-a-0", "demo-b-0", "demo-c-0"] {
        world.make_unreachable(member);
    }
    let after = status_of(&world, None, NOW);
    assert_eq!(after.ring, before.ring);
    assert_eq!(
        condition_summary(&after),
        "False True False Unknown Unknown MembersNotValid"
    );
}

#[test]
fn total_outage_loses_quorum() {
    let mut world = World::serving(json!({}));
    world.source.status = Some(status_of(&world, None, NOW));
    world.observed.ring = None;
    for member in ["demo-a-0", "demo-b-0", "demo-c-0"] {
        world.make_unreachable(member);
        world.pod(member, |pod| pod.ready = false);
    }
    check(&world, "False True False False Unknown QuorumLost");
}

#[test]
fn paused_cluster_counts_as_stopped_only_once_scaled_to_zero() {
    let reason = |world: &World| {
        let status = status_of(world, None, NOW);
        find(&status.conditions, "QuorumAvailable")
            .unwrap()
            .reason
            .clone()
    };
    let mut world = World::serving(json!({}));
    world.source.spec.paused = true;
    world.source.spec.stopped = true;
    assert_eq!(reason(&world), "EveryPartitionHasQuorum");
    world.observed.pods.clear();
    assert_eq!(reason(&world), "QuorumLost");
    for set in world.observed.stateful_sets.values_mut() {
        set.members = 0;
    }
    assert_eq!(reason(&world), "Stopped");
}

#[test]
fn status_and_transition_times_change_only_with_cluster_state() {
    let mut world = World::serving(json!({}));
    let first = status_of(&world, None, NOW);
    world.source.status = Some(first.clone());
    assert_eq!(status_of(&world, None, LATER), first);
    world.make_unreachable("demo-b-0");
    let second = status_of(&world, None, LATER);
    let since = |status: &DynamoClusterStatus, type_: &str| {
        find(&status.conditions, type_).unwrap().last_transition_time.0
    };
    assert_eq!(since(&second, "Ready"), LATER);
    assert_eq!(since(&second, "QuorumAvailable"), NOW);
}

#[test]
fn stalled_message_lists_every_distinct_rejection() {
    let mut world = World::serving(json!({}));
    for (member, reason) in [("demo-a-0", "exceeded quota"), ("demo-b-0", "exceeded quota")] {
        world.observed.pods.remove(member);
        world.observed.reports.remove(member);
        let reason = format!("pods {member:?} is forbidden: {reason}");
        world.observed.pod_creation_errors.insert(member.into(), reason);
    }
    let name_conflict = ApplyError::NameTaken {
        kind: "StatefulSet".into(),
        name: "demo-a".into(),
        owner: Some("DynamoCluster demo-a".into()),
    };
    let status = status_of(&world, Some(&name_conflict), NOW);
    let reported = &find(&status.conditions, "Stalled").unwrap().message;
    assert!(reported.contains("belongs to DynamoCluster demo-a"), "{reported}");
    assert!(
        reported.contains("demo-a-0 (zone a), demo-b-0 (zone b): "),
        "{reported}"
    );
    assert_eq!(reported.matches("exceeded quota").count(), 1, "{reported}");
}

#[test]
fn errors_needing_manual_action_set_stalled_with_reason() {
    let world = World::serving(json!({}));
    let name_conflict = ApplyError::NameTaken {
        kind: "StatefulSet".into(),
        name: "demo-a".into(),
        owner: None,
    };
    assert_eq!(
        condition_summary(&status_of(&world, Some(&name_conflict), NOW)),
        "False False True True True NameTaken"
    );

    let mut world = World::new(json!({"members": 2}));
    world.source.status = None;
    let error = world.validated().unwrap_err();
    let status = invalid(&world.source, &world.observed, &error, NOW);
    assert_eq!(
        condition_summary(&status),
        "False False True Unknown Unknown InvalidSpec"
    );
    let reported = events(&world.source, &status, &[]);
    assert_eq!(reasons(&reported), ["InvalidSpec"]);
    assert_eq!(reported[0].type_, EventType::Warning);
}

fn reasons(emitted: &[ClusterEvent]) -> Vec<String> {
    emitted.iter().map(|event| event.reason.clone()).collect()
}

/// Returns the reasons of the events that are emitted when the cluster changes from `from` to `to`.
fn event_reasons(from: &World, to: &mut World, completed: &[CompletedAction]) -> Vec<String> {
    to.source.status = Some(status_of(from, None, NOW));
    let status = status_of(to, None, LATER);
    reasons(&events(&to.source, &status, completed))
}

#[test]
fn events_are_emitted_on_transitions_and_not_in_steady_state() {
    let serving = || World::serving(json!({}));
    let initialized = || World::initialized(json!({}));
    assert_eq!(
        event_reasons(
            &World::new(json!({})),
            &mut initialized(),
            &[CompletedAction::Initialized]
        ),
        ["Founded", "WaitingForPods"]
    );
    assert_eq!(
        event_reasons(&initialized(), &mut initialized(), &[]),
        Vec::<&str>::new()
    );
    let bootstrapped = [CompletedAction::Bootstrapped("demo-a-0".into())];
    assert_eq!(
        event_reasons(&initialized(), &mut World::started(json!({})), &bootstrapped),
        ["Bootstrapped"]
    );
    assert_eq!(
        event_reasons(
            &World::started(json!({})),
            &mut just_bootstrapped(),
            &bootstrapped
        ),
        ["Bootstrapped"]
    );
    let joined = [CompletedAction::Joined("demo-b-0".into(), "b".into())];
    assert_eq!(
        event_reasons(&World::started(json!({})), &mut serving(), &joined),
        ["NodeJoined", "AllMembersValid"]
    );
    assert_eq!(event_reasons(&serving(), &mut serving(), &[]), Vec::<&str>::new());

    let mut one_down = serving();
    one_down.make_unreachable("demo-a-0");
    assert_eq!(event_reasons(&serving(), &mut one_down, &[]), ["MembersNotValid"]);
    let mut two_down = serving();
    two_down.make_unreachable("demo-a-0");
    two_down.make_unreachable("demo-b-0");
    assert_eq!(event_reasons(&one_down, &mut two_down, &[]), ["QuorumLost"]);
    assert_eq!(
        event_reasons(&two_down, &mut serving(), &[]),
        ["QuorumRestored", "AllMembersValid"]
    );

    let mut shared = serving();
    shared.pod("demo-b-0", |pod| pod.k8s_node = Some("worker-0".into()));
    assert_eq!(event_reasons(&serving(), &mut shared, &[]), ["SharedHost"]);
    let mut still_shared = serving();
    still_shared.pod("demo-b-0", |pod| pod.k8s_node = Some("worker-0".into()));
    assert_eq!(event_reasons(&shared, &mut still_shared, &[]), Vec::<&str>::new());
}

#[test]
fn hints_and_suspect_partitions_are_summed_over_responding_members() {
    let mut world = World::serving(json!({}));
    for (member, hints, suspect) in [("demo-a-0", 5, 0), ("demo-b-0", 7, 3), ("demo-c-0", 100, 100)] {
        world.report(member, |report| {
            report.hints = hints;
            report.partitions_suspect = suspect;
        });
    }
    world.make_unreachable("demo-c-0");
    let status = status_of(&world, None, NOW);
    assert_eq!((status.hints, status.suspect_partitions), (12, 3));
}

#[test]
fn condition_names_the_member_with_a_wrong_clock_until_it_is_corrected() {
    let find = |status: &DynamoClusterStatus| {
        let condition = status
            .conditions
            .iter()
            .find(|condition| condition.type_ == "ClocksSynchronized")?;
        Some((condition.status.clone(), condition.message.contains("demo-b-0")))
    };
    let mut world = World::serving(json!({}));
    assert_eq!(find(&status_of(&world, None, NOW)), None);
    world.report("demo-b-0", |report| {
        report.conditions = MemberCondition::ClockWrong.into();
    });
    let wrong = status_of(&world, None, NOW);
    assert_eq!(find(&wrong), Some(("False".into(), true)));
    let mut corrected = World::serving(json!({}));
    corrected.source.status = Some(wrong);
    assert_eq!(
        find(&status_of(&corrected, None, NOW)),
        Some(("True".into(), false))
    );
}

#[test]
fn cluster_in_too_few_zones_is_ready_with_a_condition_and_one_warning() {
    let zones =
        |names: &[&str]| json!({"zones": names.iter().map(|name| json!({"name": name})).collect::<Vec<_>>()});
    for (spec, expected, part) in [
        (zones(&["a"]), "False", "all members are in the zone a."),
        (zones(&["a", "b"]), "False", "only 2 zones (a, b)"),
        (zones(&["a", "b", "c"]), "True", "zones, 3,"),
    ] {
        let mut world = World::serving(spec);
        let status = status_of(&world, None, NOW);
        assert_eq!(
            condition_summary(&status),
            "True False False True True AllMembersValid"
        );
        let condition = find(&status.conditions, "ZonesSufficient").unwrap();
        assert!(
            condition.status == expected && condition.message.contains(part),
            "{condition:?}"
        );
        let warns = |world: &World| {
            let events = events(&world.source, &status, &[]);
            events
                .iter()
                .any(|event| event.reason == "TooFewZones" && event.message.contains("spec.zones"))
        };
        assert_eq!(warns(&world), expected == "False");
        world.source.status = Some(status.clone());
        assert!(!warns(&world));
    }
}

#[test]
fn condition_names_the_member_and_its_fault_until_it_ends() {
    let find = |status: &DynamoClusterStatus| {
        let mut conditions = status.conditions.iter();
        let condition = conditions.find(|condition| condition.type_ == "MembersHealthy")?;
        let message = &condition.message;
        let is_named = message.contains("demo-b-0") && message.contains("DiskUnreadable");
        Some((condition.reason.clone(), is_named))
    };
    let mut world = World::serving(json!({}));
    world.report("demo-a-0", |report| {
        report.conditions = MemberCondition::Unconfirmed.into();
    });
    assert_eq!(find(&status_of(&world, None, NOW)), None);
    world.report("demo-b-0", |report| {
        report.conditions = MemberCondition::DiskUnreadable.into();
    });
    let faulty = status_of(&world, None, NOW);
    assert_eq!(find(&faulty), Some(("DiskUnreadable".into(), true)));
    let mut repaired = World::serving(json!({}));
    repaired.source.status = Some(faulty);
    assert_eq!(
        find(&status_of(&repaired, None, NOW)),
        Some(("NoFaults".into(), false))
    );
}
