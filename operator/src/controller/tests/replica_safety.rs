//! Tests that the operator never removes a replica while the other replicas are not intact.

use dynamo_proto::admin::Availability;
use serde_json::{Value, json};

use super::{
    World,
    change::make_unschedulable,
    plan::{check, reason},
    status::{condition_summary, status_of},
};
use crate::{
    controller::{
        model::objects::{ContainerStatus, PvcInfo, VolumeLoss},
        names,
        plan::{ReconcileState, Step},
        ring_change::NextRing,
    },
    crd::conditions::find,
};

const NOW: jiff::Timestamp = jiff::Timestamp::constant(1_700_000_000, 0);

/// Makes a ring member recover all of its partitions, as if its volume were empty.
fn start_recovery(world: &mut World, member: &str) {
    world.report(member, |report| {
        report.partitions_suspect = 256;
        report.not_ready_reason =
            "suspect: 256 partitions still have to be recovered from other members".into();
    });
    world.pod(member, |pod| pod.ready = false);
}

/// Removes the Kubernetes node that holds the member's volume. The node may return.
fn remove_k8s_node(world: &mut World, member: &str) {
    make_unschedulable(world, member, 99_999, None);
    world.observed.pvcs.get_mut(&names::pvc(member)).unwrap().lost = Some(VolumeLoss {
        reason: "its volume pv can be used only on Kubernetes node worker-1, which no longer exists".into(),
        may_return: true,
    });
}

fn mark_pvcs_deleted(world: &mut World, members: &[&str]) {
    for member in members {
        let pvc = PvcInfo {
            deleting: true,
            bound: true,
            ..PvcInfo::default()
        };
        world.observed.pvcs.insert(names::pvc(member), pvc);
    }
}

const ALL: [&str; 3] = ["demo-a-0", "demo-b-0", "demo-c-0"];

/// Returns one fixture for each way in which a ring member can be not fully serving while its node reports
/// itself as valid.
fn degraded_worlds() -> Vec<World> {
    let mut worlds = Vec::new();
    for case in 0..4 {
        let mut world = World::serving(json!({}));
        match case {
            0 => start_recovery(&mut world, "demo-a-0"),
            1 => world.report("demo-a-0", |report| report.partitions_suspect = 1),
            2 => world.report("demo-a-0", |report| report.not_ready_reason = "confirming".into()),
            _ => world.pod("demo-a-0", |pod| pod.ready = false),
        }
        worlds.push(world);
    }
    worlds
}

#[test]
fn recovering_member_does_not_count_as_ready() {
    for world in degraded_worlds() {
        let status = status_of(&world, None, NOW);
        assert_eq!(
            condition_summary(&status),
            "False True False True True MembersNotValid"
        );
        assert_eq!(
            (status.ready_members, status.nodes[0].state.as_str()),
            (2, "Recovering")
        );
        assert!(
            find(&status.conditions, "Ready")
                .unwrap()
                .message
                .contains("demo-a-0 (zone a): ")
        );
    }
}

#[test]
fn volume_lost_before_first_ring_is_replaced_or_reported() {
    let mut world = World::started(json!({}));
    make_unschedulable(&mut world, "demo-b-0", 301, Some("its volume pv is gone"));
    check(&world, "replace demo-b-0: ReplacingVolume");
    // A disk that may return could hold a ring that the operator has not observed.
    remove_k8s_node(&mut world, "demo-b-0");
    assert_eq!((world.plan().0, world.blocked().0), (Step::Idle, "VolumeLost"));
}

#[test]
fn unreachable_volume_is_kept_until_other_members_have_recovered() {
    let mut world = World::serving(json!({}));
    remove_k8s_node(&mut world, "demo-b-0");
    check(&world, "replace demo-b-0: ReplacingVolume");
    for mut world in degraded_worlds() {
        remove_k8s_node(&mut world, "demo-b-0");
        check(&world, "rest: VolumeLost");
        // The other member cannot recover without this disk, so the problem is reported to an administrator.
        let (reason, cause) = world.blocked();
        assert_eq!(reason, "VolumeLost");
        for part in [
            "demo-a-0 (zone a): ",
            "worker-1",
            "delete --wait=false pvc/data-demo-b-0 pod/demo-b-0",
        ] {
            assert!(cause.contains(part), "{part}: {cause}");
        }
    }
    // The data has no other replica.
    let mut world = World::serving(json!({"replication": {"factor": 1}}));
    remove_k8s_node(&mut world, "demo-b-0");
    check(&world, "rest: VolumeLost");
    assert_eq!(world.blocked().0, "VolumeLost");
    // Two members with missing disks must not wait for each other, even though the third has every write.
    let mut world = World::serving(json!({"replication": {"writeQuorum": 3}}));
    remove_k8s_node(&mut world, "demo-a-0");
    remove_k8s_node(&mut world, "demo-b-0");
    check(&world, "rest: VolumeLost");
    assert_eq!(world.blocked().0, "VolumeLost");
    // A recovering member delays the replacement even if the two share no data. The replacement then proceeds
    // without intervention.
    let mut world = World::serving(json!({"members": 6}));
    start_recovery(&mut world, "demo-b-1");
    remove_k8s_node(&mut world, "demo-b-0");
    check(&world, "rest: VolumeLost");
}

/// Replacing a volume that no longer exists loses no data, and the other members may be waiting for this
/// member.
#[test]
fn deleted_volume_is_replaced_even_while_other_members_recover() {
    let mut world = World::serving(json!({}));
    start_recovery(&mut world, "demo-a-0");
    make_unschedulable(&mut world, "demo-b-0", 99_999, Some("its volume pv is gone"));
    check(&world, "replace demo-b-0: ReplacingVolume");
}

#[test]
fn repair_waits_while_another_member_is_recovering() {
    for mut world in degraded_worlds() {
        let pvc = PvcInfo {
            repair: true,
            ..PvcInfo::default()
        };
        world.observed.pvcs.insert(names::pvc("demo-b-0"), pvc);
        world.observed.stateful_sets.get_mut("demo-b").unwrap().gated = true;
        check(&world, "rest: RepairWaits");
        let ReconcileState::Progressing(_, reason) = world.plan().1 else {
            panic!()
        };
        assert!(reason.contains("waiting for demo-a-0 (zone a): "), "{reason}");
    }
}

#[test]
fn restart_waits_for_recovery_of_other_members_but_not_its_own() {
    let outdated = |mut world: World, member: &str| {
        world.pod(member, |pod| pod.template_hash = Some("older".into()));
        world
    };
    for world in degraded_worlds() {
        assert_eq!(outdated(world, "demo-b-0").plan().0, Step::Idle);
    }
    for world in degraded_worlds() {
        check(&outdated(world, "demo-a-0"), "restart demo-a-0: RollingRestart");
    }
}

#[test]
fn rebuild_allows_scale_out_but_blocks_removal_of_other_members() {
    let mut world = World::serving(json!({"members": 4}));
    start_recovery(&mut world, "demo-a-0");
    world.spec(&json!({"members": 5}));
    world.run_missing_pods();
    world.join_all();
    assert!(matches!(world.preview_change(), NextRing::Propose(_)));
    world.spec(&json!({"members": 3}));
    assert!(
        matches!(world.preview_change(), NextRing::Wait("MembersNotValid", reason) if reason.contains("demo-a-0"))
    );
    // The recovering member itself may be evacuated, since its data may recover better elsewhere.
    let mut world = World::serving(json!({"members": 4}));
    super::moves::evacuate(&mut world, "demo-a-0");
    start_recovery(&mut world, "demo-a-0");
    assert!(matches!(world.preview_change(), NextRing::Propose(_)));
    let mut world = World::serving(json!({"members": 4}));
    super::moves::evacuate(&mut world, "demo-b-0");
    start_recovery(&mut world, "demo-a-0");
    assert!(matches!(
        world.preview_change(),
        NextRing::Wait("MembersNotValid", _)
    ));
}

#[test]
fn pods_with_deleted_pvcs_restart_one_at_a_time() {
    let mut world = World::serving(json!({}));
    mark_pvcs_deleted(&mut world, &ALL);
    check(&world, "restart demo-a-0: ClaimsTerminating");
    let status = status_of(&world, None, NOW);
    assert_eq!(
        condition_summary(&status),
        "False True False True True ClaimsTerminating"
    );
    let message = &find(&status.conditions, "Ready").unwrap().message;
    assert!(
        message.contains("data-demo-a-0; data-demo-b-0; data-demo-c-0"),
        "{message}"
    );

    // The first member has a new volume and is recovering its data.
    mark_pvcs_deleted(&mut world, &ALL[1..]);
    world.observed.pvcs.remove("data-demo-a-0");
    start_recovery(&mut world, "demo-a-0");
    check(&world, "rest: ClaimsTerminating");
    for change in [json!({"image": "another"}), json!({"logLevel": "debug"})] {
        world.spec(&change);
        assert_eq!(
            world.plan().0,
            Step::Idle,
            "a restart for another reason would take the volume, too"
        );
    }
    // A pod whose container is not running still protects its volume.
    let newest = world.observed.stateful_sets["demo-b"].template_hash.clone();
    world.pod("demo-b-0", |pod| {
        pod.container = ContainerStatus::Stopped("ErrImagePull".into());
        pod.template_hash = Some("older".into());
    });
    world.spec(&json!({"image": null, "logLevel": "info"}));
    assert_eq!(world.observed.stateful_sets["demo-b"].template_hash, newest);
    assert_eq!(world.plan().0, Step::Idle);
}

#[test]
fn cluster_does_not_stop_while_pvcs_are_terminating() {
    let replicas = |world: &World| world.pods().into_iter().map(|(_, pods)| pods).collect::<Vec<_>>();
    let mut world = World::serving(json!({}));
    mark_pvcs_deleted(&mut world, &["demo-c-0"]);
    world.spec(&json!({"stopped": true}));
    assert_eq!(replicas(&world), [1, 1, 1]);
    check(&world, "restart demo-c-0: ClaimsTerminating");
    let message = find(&status_of(&world, None, NOW).conditions, "Ready")
        .unwrap()
        .message
        .clone();
    assert!(message.contains("spec.stopped waits"), "{message}");
    // Pods that are restarting come back with new volumes, so the stop still waits. Pods that are already
    // being scaled down protect no volume.
    for member in ALL {
        world.pod(member, |pod| pod.deleting = true);
    }
    assert_eq!(replicas(&world), [1, 1, 1]);
    for set in world.observed.stateful_sets.values_mut() {
        set.members = 0;
    }
    assert_eq!(replicas(&world), [0, 0, 0]);
}

#[test]
fn deleted_pvcs_need_manual_action_with_keep_pause_or_single_replica() {
    let stall_for = |spec: Value| {
        let mut world = World::serving(spec);
        mark_pvcs_deleted(&mut world, &ALL);
        world.pod("demo-b-0", |pod| pod.template_hash = Some("older".into()));
        let (step, reconcile_state) = world.plan();
        assert_eq!(step, Step::Idle);
        let status = status_of(&world, None, NOW);
        let stalled = find(&status.conditions, "Stalled").unwrap().clone();
        assert_eq!(
            (stalled.status.as_str(), stalled.reason.as_str()),
            ("True", "ClaimsTerminating")
        );
        (reason(&reconcile_state), stalled.message)
    };
    let (_, cause) = stall_for(json!({"storage": {"whenLost": "Keep"}}));
    assert!(cause.contains("kubectl -n shop delete pod demo-a-0"), "{cause}");
    let (reconcile_state, cause) = stall_for(json!({"paused": true}));
    assert!(
        reconcile_state == "Paused" && cause.contains("spec.paused is true"),
        "{cause}"
    );
    let (_, cause) = stall_for(json!({"replication": {"factor": 1}}));
    assert!(
        cause.contains("annotate pod demo-a-0 dynamo.rs/evacuate=true"),
        "{cause}"
    );
}

/// Sets the cluster-wide availability that every member reports.
fn set_availability(world: &mut World, change: impl Fn(&mut Availability)) {
    for member in ALL {
        world.report(member, |report| {
            let mut availability = Availability {
                partitions: 256,
                sentence: "every key can be read and written now".into(),
                ..Availability::default()
            };
            change(&mut availability);
            report.availability = Some(availability);
        });
    }
}

#[test]
fn status_reflects_worst_availability_reported_by_members() {
    // One disk is lost, and a bucket needs all three replicas.
    let mut world = World::serving(json!({}));
    start_recovery(&mut world, "demo-a-0");
    set_availability(&mut world, |availability| {
        (availability.unreadable, availability.degraded) = (256, 256);
        availability.sentence = "the keys of bucket orders cannot be read, for about 3 minutes".into();
    });
    let status = status_of(&world, None, NOW);
    assert_eq!(
        condition_summary(&status),
        "False True False False True QuorumLost"
    );
    let message = find(&status.conditions, "QuorumAvailable")
        .unwrap()
        .message
        .clone();
    assert!(
        message.contains("bucket orders") && message.contains("demo-a-0"),
        "{message}"
    );
    // The worst report takes precedence.
    world.report("demo-b-0", |report| {
        report.availability = Some(Availability {
            sentence: "every key can be read and written now".into(),
            ..Availability::default()
        });
    });
    assert_eq!(
        condition_summary(&status_of(&world, None, NOW)),
        "False True False False True QuorumLost"
    );
    // All disks are full: every member is up, but manual intervention is needed.
    let mut world = World::serving(json!({}));
    set_availability(&mut world, |availability| {
        availability.unwritable = 256;
        availability.sentence = "no key can be written: the disks are full".into();
        availability.command = "kubectl edit dync demo".into();
    });
    let status = status_of(&world, None, NOW);
    assert_eq!(
        condition_summary(&status),
        "False False True False True MembersNeedHelp"
    );
    let message = &find(&status.conditions, "Stalled").unwrap().message;
    assert!(
        message.contains("disks are full. Run: kubectl edit dync demo"),
        "{message}"
    );
}

#[test]
fn data_loss_is_accepted_only_if_spec_allows_and_recovery_is_stuck() {
    let stuck_recovery = |policy: &str| {
        let mut world = World::serving(json!({"storage": {"whenSeveralLost": policy}}));
        start_recovery(&mut world, "demo-a-0");
        start_recovery(&mut world, "demo-b-0");
        set_availability(&mut world, |availability| {
            (availability.unreadable, availability.degraded, availability.stuck) = (256, 256, 256);
            availability.sentence = "a write since 12:00 may be lost".into();
            availability.command = "dynamoctl accept-loss --yes".into();
        });
        world
    };
    let world = stuck_recovery("Wait");
    assert_eq!(world.plan().0, Step::Idle);
    assert_eq!(
        condition_summary(&status_of(&world, None, NOW)),
        "False True True False True DataInDoubt"
    );
    check(&stuck_recovery("Continue"), "accept demo-c-0: AcceptingLoss");
    // The unreachable member may hold the last intact replica.
    let mut world = stuck_recovery("Wait");
    remove_k8s_node(&mut world, "demo-c-0");
    let (reason, cause) = world.blocked();
    assert!(
        reason == "DataInDoubt" && cause.contains("First bring back demo-c-0 (zone c)"),
        "{cause}"
    );
    let blockers: [fn(&mut World); 3] = [
        |world| world.make_unreachable("demo-c-0"),
        |world| {
            set_availability(world, |availability| {
                (availability.degraded, availability.stuck) = (256, 200);
            });
        },
        |world| world.source.spec.paused = true,
    ];
    for change in blockers {
        let mut world = stuck_recovery("Continue");
        change(&mut world);
        assert_eq!(world.plan().0, Step::Idle);
    }
}
