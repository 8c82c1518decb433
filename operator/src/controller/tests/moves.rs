//! Tests of evacuations, and of the disk space that a ring change needs.

use dynamo_core::health::{Condition, Conditions};
use serde_json::json;

use super::{World, plan::check, status::status_of};
use crate::{
    controller::{model::objects::StatefulSetInfo, plan::Step, status::events},
    crd::conditions::find,
};

const NOW: jiff::Timestamp = jiff::Timestamp::constant(1_700_000_000, 0);

/// Annotates the pod, and lets its temporary member join.
pub(super) fn evacuate(world: &mut World, member: &str) {
    world.pod(member, |pod| pod.evacuate = true);
    for set in world.desired().stateful_sets {
        let observed = world
            .observed
            .stateful_sets
            .get_mut(set.metadata.name.as_ref().unwrap());
        observed.unwrap().permanent_members = StatefulSetInfo::from(&set).permanent_members;
    }
    world.run_missing_pods();
    world.join_all();
    world.preview_change();
}

#[test]
fn evacuated_member_is_replaced_by_a_temporary_member_of_its_zone_and_rejoins_empty() {
    let mut world = World::serving(json!({"storage": {"size": "10Gi"}}));
    // A replacement may be as full as its predecessor.
    world.set_data_bytes(9 << 30);
    evacuate(&mut world, "demo-b-0");
    check(&world, "commit demo-a-0 demo-b-1 demo-c-0: ProposingRing");
    world.propose();
    world.preview_change();
    check(&world, "rest: RingChanging");
    world.finish();
    world.preview_change();
    check(&world, "replace demo-b-0: Evacuated");

    world.observed.pods.remove("demo-b-0");
    world.observed.reports.remove("demo-b-0");
    world.run_missing_pods();
    check(&world, "join demo-b-0: Joining");
    world.join_all();
    world.report("demo-b-0", |report| {
        report.conditions = Condition::Recovering.into();
    });
    check(&world, "rest: WaitingForPods");
    world.report("demo-b-0", |report| report.conditions = Conditions::NONE);
    world.preview_change();
    check(&world, "commit demo-a-0 demo-b-0 demo-c-0: ProposingRing");
}

#[test]
fn evacuated_volume_is_kept_until_a_majority_confirms_the_new_ring() {
    let mut world = World::serving(json!({}));
    evacuate(&mut world, "demo-b-0");
    world.finish();
    world.make_unreachable("demo-a-0");
    world.make_unreachable("demo-c-0");
    assert_eq!(world.plan().0, Step::Idle);
}

#[test]
fn temporary_member_does_not_take_over_the_extra_member_of_another_zone() {
    let zones = |names: [&str; 3]| names.map(|name| json!({"name": name}));
    let mut world = World::serving(json!({"members": 4, "zones": zones(["c", "b", "a"])}));
    world.spec(&json!({"zones": zones(["a", "b", "c"])}));
    evacuate(&mut world, "demo-a-0");
    check(
        &world,
        "commit demo-a-1 demo-b-0 demo-c-0 demo-c-1: ProposingRing",
    );
}

#[test]
fn evacuation_does_without_an_unschedulable_temporary_member_only_if_its_zone_remains() {
    for (members, temporary, expected) in [
        (3, "demo-b-1", "rest: WaitingForPods"),
        (4, "demo-b-1", "rest: WaitingForPods"),
        (
            6,
            "demo-b-2",
            "commit demo-a-0 demo-a-1 demo-b-1 demo-c-0 demo-c-1: ProposingRing",
        ),
    ] {
        let mut world = World::serving(json!({"members": members}));
        evacuate(&mut world, "demo-b-0");
        world.observed.reports.remove(temporary);
        world.pod(temporary, |pod| {
            (pod.k8s_node, pod.unscheduled_since) = (None, Some(NOW));
        });
        for (waited_s, expected) in [(59, "rest: WaitingForPods"), (60, expected)] {
            world.observed.at = NOW + jiff::SignedDuration::from_secs(waited_s);
            world.preview_change();
            check(&world, expected);
        }
    }
}

#[test]
fn scale_in_is_blocked_if_the_last_member_of_a_zone_would_be_too_full() {
    let mut world = World::serving(json!({"members": 6, "storage": {"size": "10Gi"}}));
    world.set_data_bytes(5 << 30);
    // Five equal shares would have 6 GiB each.
    world.spec(&json!({"members": 5}));
    world.preview_change();
    let (reason, message) = world.blocked();
    assert_eq!(reason, "ScaleDownBlocked");
    for part in [
        "1 of 6 members",
        "demo-c-0 would then hold about 10.0 GiB",
        "may fill 8.0 GiB",
    ] {
        assert!(message.contains(part), "{part}: {message}");
    }
    check(&world, "rest: Steady");
    world.set_data_bytes(3 << 30);
    check(
        &world,
        "commit demo-a-0 demo-a-1 demo-b-0 demo-b-1 demo-c-0: ProposingRing",
    );
    // A transition that has started continues even if the data grows.
    world.propose();
    world.set_data_bytes(9 << 30);
    world.preview_change();
    assert_eq!(world.full_plan(&world.validated().unwrap()).blocked, None);
}

#[test]
fn members_that_add_no_capacity_are_reported() {
    for (members, is_reported) in [(3, false), (5, true), (6, false)] {
        let world = World::serving(json!({"members": members}));
        let status = status_of(&world, None, NOW);
        let balanced = find(&status.conditions, "RingBalanced").unwrap();
        assert_eq!(
            balanced
                .message
                .starts_with("5 members store no more data than 3"),
            is_reported
        );
        let emitted = events(&world.source, &status, &[]);
        assert_eq!(
            emitted.iter().any(|event| event.reason == "UnequalZones"),
            is_reported
        );
    }
}
