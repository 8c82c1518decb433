//! Tests of the planner with members that run below the oldest supported format generation.

use dynamo_core::formats::FORMATS_MIN;
use serde_json::json;

use super::{World, plan::check, unassigned};
use crate::controller::{
    model::objects::{ContainerStatus, PvcInfo},
    names,
    plan::ReconcileState,
};

const STALLED: &str = "rest: NodesTooOld!";

/// Returns a serving cluster with the image `node:1`, whose members report `formats_written`.
fn serving_at(formats_written: u32) -> World {
    let mut world = World::serving(json!({"image": "node:1", "members": 4}));
    for report in world.observed.reports.values_mut().flatten() {
        report.formats_written = formats_written;
    }
    world
}

fn message(world: &World) -> String {
    match world.plan().1 {
        ReconcileState::Stalled(_, message) => message,
        other => panic!("{other:?}"),
    }
}

#[test]
fn changes_stall_only_below_the_oldest_generation_and_until_they_are_reverted() {
    for (change, operation) in [
        (json!({"image": "node:2"}), "update the pods"),
        (json!({"logLevel": "debug"}), "update the pods"),
        (
            json!({"resources": {"requests": {"cpu": "7"}}}),
            "update the pods",
        ),
        (json!({"members": 3}), "change the ring"),
        (json!({"members": 5}), "change the ring"),
    ] {
        for formats_written in [0, FORMATS_MIN - 1] {
            let mut world = serving_at(formats_written);
            let original = world.source.spec.clone();
            world.spec(&change);
            world.preview_change();
            check(&world, STALLED);
            assert!(message(&world).contains(operation), "{change}");
            world.source.spec = original;
            check(&world, "rest: Steady");
        }
        let mut world = serving_at(FORMATS_MIN);
        world.spec(&change);
        assert!(world.plan().1.writes_objects(), "{change}");
    }
}

#[test]
fn message_offers_finish_upgrade_only_if_all_members_support_it() {
    let mut world = serving_at(FORMATS_MIN - 1);
    world.pod("demo-a-0", |pod| pod.restart_requested = true);
    let (stop, finish) = (
        "set spec.stopped to true",
        "--cluster shop/demo finish-upgrade --yes",
    );
    assert!(message(&world).contains(stop) && message(&world).contains(finish));
    world.report("demo-c-0", |report| report.formats_written = 0);
    assert!(message(&world).contains(stop) && !message(&world).contains(finish));
}

#[test]
fn member_without_a_ring_or_a_response_is_not_too_old() {
    let mut world = serving_at(FORMATS_MIN);
    world.spec(&json!({"image": "node:2"}));
    world.report("demo-a-0", |report| report.formats_written = 0);
    check(&world, STALLED);
    world.report("demo-a-0", |report| report.ring_epoch = 0);
    assert!(world.plan().1.writes_objects());
    world.make_unreachable("demo-a-0");
    assert!(world.plan().1.writes_objects());
}

/// An earlier operator, or a pass without responses, has started the rollout.
#[test]
fn revert_replaces_a_new_pod_that_does_not_start() {
    let mut world = serving_at(0);
    world.pod("demo-a-0", |pod| {
        pod.template_hash = Some("newer".into());
        pod.container = ContainerStatus::Stopped("CrashLoopBackOff".into());
    });
    check(&world, "restart demo-a-0: RollingRestart");
    for set in world.observed.stateful_sets.values_mut() {
        set.template_hash = Some("newer".into());
    }
    assert!(world.plan().1.writes_objects());
    world.spec(&json!({"image": "node:2"}));
    check(&world, STALLED);
}

#[test]
fn new_pods_do_not_start_while_an_old_member_is_terminating() {
    let mut world = serving_at(0);
    world.spec(&json!({"image": "node:2", "stopped": true}));
    check(&world, "rest: Stopping");
    for pod in world.observed.pods.values_mut() {
        pod.deleting = true;
    }
    world.spec(&json!({"stopped": false}));
    check(&world, STALLED);
}

#[test]
fn volumes_are_replaced_unless_a_change_is_pending() {
    let mut world = serving_at(0);
    let deleted = PvcInfo {
        deleting: true,
        ..PvcInfo::default()
    };
    world.observed.pvcs.insert(names::pvc("demo-b-0"), deleted);
    world.spec(&json!({"image": "node:2", "stopped": true}));
    assert!(message(&world).contains("revert the change"));
    world.spec(&json!({"image": "node:1"}));
    check(&world, "restart demo-b-0: ClaimsTerminating");
    world.observed.pvcs.clear();
    world.spec(&json!({"stopped": false}));
    world.set_report("demo-b-0", Ok(unassigned()));
    check(&world, "join demo-b-0: Joining");
}
