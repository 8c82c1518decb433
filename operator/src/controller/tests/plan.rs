//! Tests of the planner's choice of the next step, especially of the steps that it must not take.

use jiff::Timestamp;
use serde_json::json;

use super::{World, foreign_cluster_id, unassigned};
use crate::{
    admin::NodeState,
    controller::{
        model::objects::ContainerStatus,
        names,
        plan::{ReconcileState, Step},
    },
};

pub(super) fn reason(reconcile_state: &ReconcileState) -> &'static str {
    match reconcile_state {
        ReconcileState::Steady => "Steady",
        ReconcileState::Paused => "Paused",
        ReconcileState::Stopped => "Stopped",
        ReconcileState::Progressing(reason, _) | ReconcileState::Stalled(reason, _) => reason,
    }
}

pub(super) fn check(world: &World, expected: &str) {
    let (step, reconcile_state) = world.plan();
    let step = match step {
        Step::Idle => "rest".to_owned(),
        Step::Initialize => "found".to_owned(),
        Step::Bootstrap(action) => format!("bootstrap {}", action.member),
        Step::Join(actions) => {
            format!(
                "join {}",
                actions
                    .into_iter()
                    .map(|action| action.member)
                    .collect::<Vec<_>>()
                    .join(" ")
            )
        }
        Step::Restart { pod, .. } => format!("restart {}", pod.name),
        Step::RemoveGates(pods) => format!("open {}", pods[0].name),
        Step::Resize { pod, .. } => format!("resize {}", pod.name),
        Step::Commit { request, .. } => {
            let members = request.target.unwrap().members.into_iter();
            let members: Vec<String> = members.map(|member| member.member_id).collect();
            format!("commit {}", members.join(" "))
        }
        Step::AcceptLoss { nodes, .. } => format!("accept {}", nodes[0].0),
        Step::Replace(replacement) => format!("replace {}", replacement.member),
        Step::RemoveZone { stateful_set, .. } => format!("remove {stateful_set}"),
    };
    let stalled = if matches!(reconcile_state, ReconcileState::Stalled(..)) {
        "!"
    } else {
        ""
    };
    assert_eq!(
        format!("{step}: {}{stalled}", reason(&reconcile_state)),
        expected,
        "{reconcile_state:?}"
    );
}

#[test]
fn install_follows_expected_steps() {
    check(&World::new(json!({})), "found: Founding");
    check(&World::initialized(json!({})), "rest: WaitingForPods");
    let mut world = World::started(json!({}));
    check(&world, "bootstrap demo-a-0: Bootstrapping");
    let serving = World::serving(json!({}));
    let first = serving.observed.reports["demo-a-0"].clone();
    world.observed.reports.insert("demo-a-0".into(), first);
    check(&world, "join demo-b-0 demo-c-0: Joining");
    check(&serving, "rest: Steady");
}

#[test]
fn bootstrap_waits_for_every_member() {
    let start = || World::started(json!({}));
    let mut world = start();
    world.observed.pods.remove("demo-c-0");
    check(&world, "rest: WaitingForPods");
    let mut world = start();
    world.pod("demo-c-0", |pod| {
        pod.container = ContainerStatus::Stopped("ImagePullBackOff".into());
    });
    check(&world, "rest: WaitingForPods");
    let mut world = start();
    world.make_unreachable("demo-c-0");
    check(&world, "rest: MembersNotValid");
    let mut world = start();
    world.observed.reports.remove("demo-c-0");
    check(&world, "rest: WaitingForPods");
}

#[test]
fn ring_is_never_bootstrapped_twice() {
    // If any node reports a ring, the cluster has one, regardless of the other nodes' reports.
    let serving = World::serving(json!({}));
    for member in ["demo-a-0", "demo-b-0", "demo-c-0"] {
        let mut world = World::started(json!({}));
        world
            .observed
            .reports
            .insert(member.into(), serving.observed.reports[member].clone());
        assert!(matches!(world.plan().0, Step::Join(actions) if actions.len() == 2));
    }
    // No node reports a ring, but the cluster had one. The planner stalls if all volumes are empty, and waits
    // if a node is unreachable.
    let mut world = World::started(json!({}));
    world.source.status = serde_json::from_value(json!({"ring": {
        "epoch": 1, "hash": "00", "partitions": 256, "minOwned": 85, "maxOwned": 86,
    }}))
    .unwrap();
    check(&world, "rest: VolumesLost!");
    world.make_unreachable("demo-b-0");
    check(&world, "rest: MembersNotValid");
}

#[test]
fn bootstrap_request_lists_all_members_with_zones_and_addresses() {
    let (step, _) = World::started(json!({"ring": {"partitions": 64}})).plan();
    let Step::Bootstrap(action) = step else {
        panic!("{step:?}")
    };
    let request = action.request;
    assert_eq!(request.member_id, "demo-a-0");
    assert_eq!((request.partitions, request.factor), (64, 3));
    let members: Vec<(&str, &str, &str)> = request
        .members
        .iter()
        .map(|m| (m.member_id.as_str(), m.zone.as_str(), m.peer_address.as_str()))
        .collect();
    assert_eq!(
        members,
        [
            ("demo-a-0", "a", "demo-a-0.demo-nodes.shop.svc:7701"),
            ("demo-b-0", "b", "demo-b-0.demo-nodes.shop.svc:7701"),
            ("demo-c-0", "c", "demo-c-0.demo-nodes.shop.svc:7701"),
        ]
    );
}

#[test]
fn volume_of_another_cluster_stalls_reconciliation() {
    for mut world in [World::started(json!({})), World::serving(json!({}))] {
        world.report("demo-b-0", |report| {
            report.cluster_id = Some(foreign_cluster_id());
            report.state = NodeState::Valid;
        });
        check(&world, "rest: ForeignVolume!");
        let (_, reconcile_state) = world.plan();
        assert!(!reconcile_state.writes_objects());
        let ReconcileState::Stalled(_, message) = reconcile_state else {
            panic!()
        };
        assert!(
            message.contains("demo-b-0") && message.contains("data-demo-b-0"),
            "{message}"
        );
        assert!(message.contains("eeeeeeee-eeee"), "{message}");
    }
}

#[test]
fn pod_failure_does_not_change_ring() {
    let mut unreachable = World::serving(json!({}));
    unreachable.make_unreachable("demo-b-0");
    check(&unreachable, "rest: MembersNotValid");
    let mut pod_missing = World::serving(json!({}));
    pod_missing.observed.pods.remove("demo-b-0");
    pod_missing.observed.reports.remove("demo-b-0");
    check(&pod_missing, "rest: WaitingForPods");
    let mut all_missing = World::serving(json!({}));
    all_missing.observed.pods.clear();
    all_missing.observed.reports.clear();
    all_missing.observed.ring = None;
    check(&all_missing, "rest: WaitingForPods");
}

#[test]
fn member_with_lost_volume_rejoins_with_same_id() {
    let mut world = World::serving(json!({}));
    world.set_report("demo-b-0", Ok(unassigned()));
    let (step, _) = world.plan();
    let Step::Join(actions) = step else {
        panic!("{step:?}")
    };
    assert_eq!(actions.len(), 1);
    let request = &actions[0].request;
    assert_eq!(
        (request.member_id.as_str(), request.zone.as_str(), request.weight),
        ("demo-b-0", "b", 1)
    );
    assert_eq!(
        request.seeds,
        [
            "demo-a-0.demo-nodes.shop.svc:7701",
            "demo-c-0.demo-nodes.shop.svc:7701"
        ]
    );
}

#[test]
fn join_waits_if_discovered_zone_does_not_match_k8s_node() {
    let mut world = World::serving(json!({}));
    world.set_report("demo-b-0", Ok(unassigned()));
    world.pod("demo-b-0", |pod| pod.k8s_node = Some("worker-0".into()));
    check(&world, "rest: ZoneMismatch");
    world.pod("demo-b-0", |pod| pod.k8s_node = Some("unheard-of".into()));
    check(&world, "rest: ZoneMismatch");
    world.observed.k8s_nodes = None;
    check(&world, "rest: ZoneMismatch");
    // Zone names from `spec.zones` are not checked against node labels.
    let explicit_zones = json!({"zones": [{"name": "a"}, {"name": "b"}, {"name": "c"}]});
    let mut world = World::serving(explicit_zones);
    world.set_report("demo-b-0", Ok(unassigned()));
    world.pod("demo-b-0", |pod| pod.k8s_node = Some("worker-0".into()));
    check(&world, "join demo-b-0: Joining");
}

#[test]
fn response_with_wrong_identity_counts_as_unreachable() {
    let mut world = World::serving(json!({}));
    world.report("demo-b-0", |report| report.member_id = "demo-c-0".into());
    check(&world, "rest: MembersNotValid");
    let mut world = World::serving(json!({}));
    world.report("demo-b-0", |report| report.zone = "c".into());
    check(&world, "rest: MembersNotValid");
}

#[test]
fn ring_with_different_members_stalls_reconciliation() {
    let mut world = World::serving(json!({}));
    let other = World::serving(json!({"zones": [{"name": "x"}, {"name": "y"}, {"name": "z"}]}));
    world.observed.ring = other.observed.ring;
    check(&world, "rest: RingMismatch!");
}

#[test]
fn paused_cluster_plans_no_step_and_writes_no_objects() {
    for mut world in [
        World::new(json!({})),
        World::started(json!({})),
        World::serving(json!({})),
    ] {
        world.source.spec.paused = true;
        check(&world, "rest: Paused");
        assert!(!world.plan().1.writes_objects());
    }
}

/// Returns a cluster whose pods were all created from an outdated template.
fn outdated(spec: serde_json::Value) -> World {
    let mut world = World::serving(spec);
    for pod in world.observed.pods.values_mut() {
        pod.template_hash = Some("older".into());
    }
    world
}

#[test]
fn pods_restart_one_at_a_time_while_all_others_are_serving() {
    let mut world = outdated(json!({}));
    check(&world, "restart demo-a-0: RollingRestart");
    let (step, _) = world.plan();
    let Step::Restart { pod, .. } = step else { panic!() };
    assert_eq!((pod.uid.as_str(), pod.resource_version.as_str()), ("uid-0", "0"));

    let newest = world.observed.stateful_sets["demo-a"].template_hash.clone();
    world.pod("demo-a-0", |pod| pod.template_hash = newest);
    check(&world, "restart demo-b-0: RollingRestart");

    for change in [
        |world: &mut World| {
            let newest = world.observed.stateful_sets["demo-a"].template_hash.clone();
            world.pod("demo-a-0", |pod| pod.template_hash = newest);
            world.make_unreachable("demo-a-0");
        },
        |world: &mut World| world.report("demo-a-0", |report| report.state = NodeState::Joining),
        |world: &mut World| world.report("demo-a-0", |report| report.ring_epoch = 2),
        |world: &mut World| {
            let newest = world.observed.stateful_sets["demo-b"].template_hash.clone();
            world.pod("demo-b-0", |pod| (pod.ready, pod.template_hash) = (false, newest));
        },
        |world: &mut World| world.pod("demo-a-0", |pod| pod.deleting = true),
        |world: &mut World| drop(world.observed.pods.remove("demo-a-0")),
    ] {
        let mut world = outdated(json!({}));
        change(&mut world);
        assert_eq!(world.plan().0, Step::Idle);
    }
}

#[test]
fn restarts_wait_until_stateful_set_has_observed_new_template() {
    let mut world = outdated(json!({}));
    for set in world.observed.stateful_sets.values_mut() {
        set.current = false;
    }
    check(&world, "rest: RollingRestart");
    let mut world = outdated(json!({}));
    for set in world.observed.stateful_sets.values_mut() {
        set.template_hash = Some("older".into());
    }
    check(&world, "rest: RollingRestart");
}

#[test]
fn restart_warns_of_quorum_loss_when_all_replicas_are_required() {
    let world = outdated(json!({"replication": {"writeQuorum": 3}}));
    let (step, _) = world.plan();
    let Step::Restart { reason, .. } = step else {
        panic!("{step:?}")
    };
    assert!(reason.contains("256 partitions lose their quorum"), "{reason}");
}

#[test]
fn pod_stuck_on_bad_image_is_recreated_with_corrected_image() {
    // There is no ring yet, and all pods are stuck.
    let mut world = outdated(json!({}));
    world.observed.ring = None;
    world.observed.reports.clear();
    for pod in world.observed.pods.values_mut() {
        pod.container = ContainerStatus::Stopped("ErrImagePull".into());
    }
    check(&world, "restart demo-a-0: RollingRestart");
    // There is a ring, and another member is down. Restarting the stuck pod does not reduce availability.
    let mut world = outdated(json!({}));
    world.make_unreachable("demo-a-0");
    world.observed.reports.remove("demo-b-0");
    world.pod("demo-b-0", |pod| {
        pod.container = ContainerStatus::Stopped("ErrImagePull".into());
    });
    check(&world, "restart demo-b-0: RollingRestart");
    // An unresponsive pod goes first, unless another is unresponsive too: either may still be serving.
    let mut world = outdated(json!({}));
    world.make_unreachable("demo-b-0");
    check(&world, "restart demo-b-0: RollingRestart");
    world.make_unreachable("demo-a-0");
    assert_eq!(world.plan().0, Step::Idle);
}

#[test]
fn zone_without_k8s_nodes_is_reported() {
    let mut world = World::serving(json!({}));
    world.observed.k8s_nodes = Some(super::k8s_nodes(&["a", "b"]));
    world.observed.reports.remove("demo-c-0");
    world.pod("demo-c-0", |pod| {
        pod.k8s_node = None;
        pod.ip = None;
        pod.container = ContainerStatus::Stopped("Unschedulable: 0/2 nodes are available".into());
    });
    let (_, reconcile_state) = world.plan();
    let ReconcileState::Progressing("ZoneEmpty", message) = reconcile_state else {
        panic!("{reconcile_state:?}")
    };
    assert!(
        message.contains("zone c") && message.contains("Unschedulable"),
        "{message}"
    );
}

/// Problems that waiting cannot resolve are reported once, with a remedy.
#[test]
fn permanent_pod_startup_failure_is_reported_once_with_remedy() {
    let waiting = |zones: serde_json::Value, cause: &str| {
        let mut world = World::started(json!({"zones": zones}));
        for name in world.observed.pods.keys().cloned().collect::<Vec<_>>() {
            world.observed.reports.remove(&name);
            world.pod(&name, |pod| {
                pod.k8s_node = None;
                pod.ip = None;
                pod.container = ContainerStatus::Stopped(cause.into());
            });
        }
        let cluster = world.validated().unwrap();
        let plan = world.full_plan(&cluster);
        let ReconcileState::Progressing(_, message) = plan.state else {
            panic!()
        };
        assert_eq!(message.matches(cause).count(), 1, "{message}");
        plan.blocked
    };
    let explicit_zones = |names: [&str; 3]| json!(names.map(|name| json!({"name": name})));
    let (reason, message) = waiting(explicit_zones(["eu-a", "eu-b", "c"]), "Unschedulable: 0/3").unwrap();
    assert_eq!(
        (reason, message.as_str()),
        (
            "NoSuchZone",
            "No Kubernetes node is in zones eu-a, eu-b. Available zones: a, b, c. Correct spec.zones"
        )
    );
    assert_eq!(
        waiting(explicit_zones(["a", "b", "c"]), "Unschedulable: 0/3"),
        None
    );
    let (reason, message) = waiting(explicit_zones(["a", "b", "c"]), "ErrImagePull: x:1: not found").unwrap();
    assert_eq!(reason, "PodCannotStart");
    assert_eq!(message.matches("x:1: not found").count(), 1, "{message}");
}

/// Tools that wait for a cluster fail as soon as it is `Stalled`, so transient problems must not stall it.
#[test]
fn missing_zone_does_not_stall_during_grace_period_or_autoscaling() {
    let blocked = |waited_s: i64, scales_up: bool| {
        let mut world = World::started(json!({"zones": [{"name": "eu-a"}, {"name": "b"}, {"name": "c"}]}));
        world.observed.at = Timestamp::constant(1_790_000_000, 0);
        world.observed.is_scaling_up = scales_up;
        world.observed.reports.remove("demo-eu-a-0");
        world.pod("demo-eu-a-0", |pod| {
            (pod.k8s_node, pod.ip) = (None, None);
            pod.container = ContainerStatus::Stopped("Unschedulable: 0/3 nodes are available".into());
            pod.unscheduled_since = Some(Timestamp::constant(1_790_000_000 - waited_s, 0));
        });
        let cluster = world.validated().unwrap();
        let plan = world.full_plan(&cluster);
        plan.blocked.map(|(reason, _)| reason)
    };
    assert_eq!(blocked(5, false), None);
    assert_eq!(blocked(60, false), Some("NoSuchZone"));
    assert_eq!(
        blocked(60, true),
        None,
        "an autoscaler is creating the zone's first Kubernetes node"
    );
}

#[test]
fn zone_is_not_reported_missing_when_node_selector_matches_no_node() {
    let zones = ["a", "b", "c"].map(|name| json!({"name": name}));
    let placement = json!({"nodeSelector": {"disk": "fast"}});
    let mut world = World::started(json!({"zones": zones, "placement": placement}));
    world.pod("demo-a-0", |pod| pod.k8s_node = None);
    let cluster = world.validated().unwrap();
    assert_eq!(world.full_plan(&cluster).blocked, None);
}

#[test]
fn joined_nodes_without_ring_are_distinguished_from_new_nodes() {
    let mut world = World::started(json!({}));
    let id = world.validated().unwrap().cluster_id;
    for (member, zone) in [("demo-a-0", "a"), ("demo-b-0", "b"), ("demo-c-0", "c")] {
        world.report(member, |report| {
            report.state = NodeState::Joining;
            report.cluster_id = Some(id);
            report.member_id = member.into();
            report.zone = zone.into();
        });
    }
    check(&world, "rest: RingLost!");
    world.set_report("demo-b-0", Ok(unassigned()));
    check(&world, "bootstrap demo-b-0: Bootstrapping");
    assert!(names::selector_text(&names::labels("demo")).contains("managed-by=dynamo-operator"));
}
