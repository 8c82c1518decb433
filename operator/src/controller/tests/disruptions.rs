//! Tests that restarts and evictions affect only one member, or one zone, at a time.

use dynamo_core::health::Condition;
use dynamo_proto::admin as pb;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    World,
    plan::check,
    status::{condition_summary, status_of},
};
use crate::controller::{
    model::objects::{PvcInfo, template_hash},
    names,
    plan::{ReconcileState, Step},
    status::enforce_deadline,
};
use crate::crd::conditions::is_true;

const NOW: Timestamp = Timestamp::constant(1_700_000_000, 0);

/// Returns the PodDisruptionBudget's `maxUnavailable`, `minAvailable` and selector values.
fn budget(world: &World) -> Value {
    let spec = serde_json::to_value(world.desired().pdb.spec).unwrap();
    let rules = spec["selector"]["matchExpressions"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let rules: Vec<Value> = rules.iter().map(|rule| rule["values"].clone()).collect();
    json!([spec["maxUnavailable"], spec["minAvailable"], rules])
}

#[test]
fn disruption_budget_allows_one_member_and_then_only_its_zone() {
    let mut world = World::serving(json!({"members": 6}));
    assert_eq!(budget(&world), json!([null, 5, []]));
    world.pod("demo-b-0", |pod| pod.deleting = true);
    assert_eq!(
        budget(&world),
        json!([null, 4, [["b"]]]),
        "only pods of zone b have no budget"
    );
    world.observed.pods.remove("demo-b-1");
    assert_eq!(budget(&world), json!([null, 4, [["b"]]]));
    world.make_unreachable("demo-c-0");
    assert_eq!(
        budget(&world),
        json!([null, 6, []]),
        "no eviction is safe while members of two zones are down"
    );
    // A zone cannot be drained at once if some keys would lose their quorum without it.
    let two_zones = json!({"members": 6, "zones": [{"name": "a"}, {"name": "b"}]});
    let mut world = World::serving(two_zones);
    world.make_unreachable("demo-a-0");
    assert_eq!(budget(&world), json!([null, 5, [["demo-a-0"]]]));
}

/// In each case, all pods are ready, and only `demo-b-0` has been updated.
#[test]
fn restart_and_budget_do_not_rely_on_a_member_that_works_only_halfway() {
    let impairments: [fn(&mut World); 5] = [
        |world| {
            world.report("demo-b-0", |report| {
                report.conditions = Condition::DnsFailing.into();
            });
        },
        |world| {
            world.report("demo-b-0", |report| {
                report.conditions = Condition::CheckingDns.into();
            });
        },
        |world| world.pod("demo-b-0", |pod| pod.ready_since = Some(Timestamp::UNIX_EPOCH)),
        |world| {
            world.report("demo-b-0", |report| {
                report.unreached = vec!["demo-a-0".into(), "demo-c-0".into()];
            });
        },
        |world| {
            for peer in ["demo-a-0", "demo-c-0"] {
                world.report(peer, |report| report.unreached = vec!["demo-b-0".into()]);
            }
        },
    ];
    for impair in impairments {
        let mut world = World::serving(json!({}));
        for outdated in ["demo-a-0", "demo-c-0"] {
            world.pod(outdated, |pod| pod.template_hash = Some("older".into()));
        }
        check(&world, "restart demo-a-0: RollingRestart");
        impair(&mut world);
        check(&world, "rest: RollingRestart");
        assert_eq!(budget(&world), json!([null, 2, [["b"]]]));
    }
}

#[test]
fn view_of_an_isolated_member_does_not_count_as_a_lost_quorum() {
    let mut world = World::serving(json!({}));
    for (member, unwritable) in [("demo-a-0", 256), ("demo-b-0", 0)] {
        world.report(member, |report| {
            report.availability = Some(pb::Availability {
                unwritable,
                sentence: "summary".into(),
                ..pb::Availability::default()
            });
        });
    }
    let has_quorum = |world: &World| is_true(&status_of(world, None, NOW).conditions, "QuorumAvailable");
    assert!(!has_quorum(&world));
    let mut status = status_of(&world, None, NOW);
    let deadline = world.full_plan(&world.validated().unwrap()).deadline;
    let overdue = world.observed.at + jiff::SignedDuration::from_mins(5);
    enforce_deadline(&world.source, &deadline, &mut status, overdue);
    assert!(
        is_true(&status.conditions, "Stalled"),
        "a lost quorum has a deadline"
    );
    world.report("demo-a-0", |report| {
        report.conditions = Condition::Isolated.into();
    });
    assert!(has_quorum(&world));
}

#[test]
fn disruption_budget_excludes_members_not_yet_in_ring() {
    let mut world = World::serving(json!({}));
    world.spec(&json!({"members": 5}));
    world.run_missing_pods();
    assert_eq!(budget(&world), json!([null, 2, [["demo-a-1", "demo-b-1"]]]));
    world.join_all();
    world.preview_change();
    world.finish();
    assert_eq!(budget(&world), json!([null, 4, []]));
}

#[test]
fn disruption_budget_counts_pods_while_the_ring_is_unknown() {
    assert_eq!(budget(&World::started(json!({}))), json!([null, 2, []]));
}

#[test]
fn disruption_budget_keeps_its_minimum_without_pods_unless_the_cluster_is_stopped() {
    let mut world = World::started(json!({}));
    for member in std::mem::take(&mut world.observed.pods).keys() {
        world.observed.pvcs.insert(names::pvc(member), PvcInfo::default());
    }
    assert_eq!(budget(&world), json!([null, 2, []]));
    world.source.spec.stopped = true;
    assert_eq!(budget(&world), json!([1, null, []]));
}

#[test]
fn cluster_without_stateful_set_is_not_steady_and_keeps_its_pending_restart() {
    let mut world = World::serving(json!({}));
    let set = world.observed.stateful_sets.remove("demo-b").unwrap();
    check(&world, "rest: RecreatingStatefulSets");
    world.pod("demo-b-0", |pod| pod.restart_requested = true);
    check(&world, "rest: RollingRestart");
    world.observed.stateful_sets.insert("demo-b".into(), set);
    check(&world, "restart demo-b-0: RollingRestart");
}

/// Returns a cluster whose pods were all created from an outdated template.
fn outdated() -> World {
    let mut world = World::serving(json!({}));
    world.observed.at = NOW;
    for pod in world.observed.pods.values_mut() {
        pod.template_hash = Some("older".into());
        pod.ready_since = Timestamp::from_second(NOW.as_second() - 10).ok();
    }
    world
}

#[test]
fn rolling_restart_waits_for_hinted_handoff_until_timeout() {
    let mut world = outdated();
    check(&world, "restart demo-a-0: RollingRestart");
    world.report("demo-b-0", |report| report.hints = 7);
    check(&world, "rest: RollingRestart");
    let ReconcileState::Progressing(_, reason) = world.plan().1 else {
        panic!()
    };
    assert!(reason.contains("7 hints"), "{reason}");
    world.observed.at = Timestamp::from_second(NOW.as_second() + 300).unwrap();
    check(&world, "restart demo-a-0: RollingRestart");
}

/// `kubectl wait --for=condition=Ready` must not return before a rolling restart has finished.
#[test]
fn ready_is_false_until_rolling_restart_finishes() {
    let mut world = outdated();
    world.report("demo-b-0", |report| report.hints = 7);
    assert_eq!(
        condition_summary(&status_of(&world, None, NOW)),
        "False True False True True RollingRestart"
    );
}

#[test]
fn kubectl_rollout_restart_is_honored_unless_request_is_stale() {
    let mut world = World::serving(json!({}));
    let requested = Some("2026-01-01T00:00:00Z".to_owned());
    world
        .observed
        .stateful_sets
        .get_mut("demo-b")
        .unwrap()
        .restarted_at
        .clone_from(&requested);
    // The request predates this operator's first pass over the cluster, so it is ignored.
    check(&world, "rest: Steady");
    world.source.status = Some(status_of(&world, None, "2026-01-02T00:00:00Z".parse().unwrap()));
    check(&world, "rest: Steady");
    world.source.status = Some(crate::crd::DynamoClusterStatus {
        restarts_since: Some(NOW.to_string()),
        ..status_of(&world, None, NOW)
    });
    check(&world, "restart demo-b-0: RollingRestart");
    world.pod("demo-b-0", |pod| pod.restarted_at = requested);
    check(&world, "rest: Steady");
}

#[test]
fn resource_only_change_resizes_pods_one_at_a_time() {
    use crate::controller::model::resize::{Resize, ResizeStage};
    let mut world = World::serving(json!({}));
    let template = world.observed.stateful_sets["demo-a"].template_hash.clone();
    world.spec(&json!({"resources": {"requests": {"cpu": "2"}}}));
    let desired_set = world.desired().stateful_sets.remove(0);
    assert_eq!(template_hash(&desired_set), template, "no pod has to restart");
    check(&world, "rest: RollingRestart");
    for set in world.observed.stateful_sets.values_mut() {
        set.resources_hash = super::template_annotation(&desired_set, names::RESOURCES_HASH);
    }
    check(&world, "resize demo-a-0: RollingRestart");
    let Step::Resize { hash, .. } = world.plan().0 else {
        panic!()
    };
    world.pod("demo-a-0", |pod| pod.resources_hash = Some(hash));
    check(&world, "resize demo-b-0: RollingRestart");
    // The pod's Kubernetes node is too small, but another node may be large enough.
    let infeasible = Resize {
        stage: ResizeStage::Infeasible,
        since: None,
        message: String::new(),
    };
    world.pod("demo-a-0", |pod| pod.resize = Some(infeasible));
    check(&world, "restart demo-a-0: RollingRestart");
}

#[test]
fn termination_grace_period_covers_pre_stop_sleep_and_shutdown() {
    use super::super::build::{PRE_STOP_SLEEP_S, SHUTDOWN_GRACE_S};
    let set = World::initialized(json!({})).desired().stateful_sets.remove(0);
    let pod = set.spec.unwrap().template.spec.unwrap();
    let hook = pod.containers[0].lifecycle.clone().unwrap().pre_stop.unwrap();
    assert_eq!(hook.sleep.unwrap().seconds, PRE_STOP_SLEEP_S);
    assert!(pod.termination_grace_period_seconds.unwrap() > PRE_STOP_SLEEP_S + SHUTDOWN_GRACE_S);
}

#[test]
fn pod_stuck_on_unreachable_k8s_node_suggests_out_of_service_taint() {
    let mut world = World::serving(json!({}));
    let nodes = world.observed.k8s_nodes.as_mut().unwrap();
    nodes[1].taints = vec![(names::UNREACHABLE.into(), String::new(), "NoExecute".into())];
    check(&world, "rest: Steady");
    world.pod("demo-b-0", |pod| pod.deleting = true);
    let ReconcileState::Progressing(_, reason) = world.plan().1 else {
        panic!()
    };
    assert!(
        reason.contains("kubectl taint nodes worker-1 node.kubernetes.io/out-of-service"),
        "{reason}"
    );
    // The taint removes the pod, but a local volume keeps its replacement unschedulable.
    world.pod("demo-b-0", |pod| pod.deleting = false);
    super::change::make_unschedulable(&mut world, "demo-b-0", 301, None);
    let pvc = world.observed.pvcs.get_mut("data-demo-b-0").unwrap();
    pvc.selected_node = Some("worker-1".into());
    let ReconcileState::Progressing(_, reason) = world.plan().1 else {
        panic!()
    };
    assert!(
        reason.contains("worker-1 is unreachable. If it is permanently down, delete it"),
        "{reason}"
    );
}

#[test]
fn repair_gates_only_the_marked_pod_of_a_stateful_set() {
    let mut world = World::serving(json!({"members": 6}));
    let pvc = PvcInfo {
        repair: true,
        ..Default::default()
    };
    world.observed.pvcs.insert(names::pvc("demo-b-0"), pvc);
    let gates = |world: &World| {
        let sets = world.desired().stateful_sets.into_iter();
        sets.map(|set| {
            set.spec
                .unwrap()
                .template
                .spec
                .unwrap()
                .scheduling_gates
                .is_some()
        })
        .collect::<Vec<_>>()
    };
    assert_eq!(gates(&world), [false, true, false]);
    check(&world, "rest: Steady");
    world.observed.stateful_sets.get_mut("demo-b").unwrap().gated = true;
    check(&world, "restart demo-b-0: Repairing");
    world.make_unreachable("demo-c-0");
    check(&world, "rest: RepairWaits");
    let mut world = {
        let mut other = World::serving(json!({"members": 6}));
        other.observed.pvcs = world.observed.pvcs.clone();
        other.observed.stateful_sets = world.observed.stateful_sets.clone();
        other
    };
    for member in ["demo-b-0", "demo-b-1"] {
        world.observed.reports.remove(member);
        world.pod(member, |pod| pod.gated = true);
    }
    check(&world, "open demo-b-1: WaitingForPods");
    world.pod("demo-b-1", |pod| pod.gated = false);
    check(&world, "rest: WaitingForPods");
    world.observed.pvcs.clear();
    check(&world, "open demo-b-0: WaitingForPods");
}

#[test]
fn stopped_cluster_has_no_pods_and_restarts_with_all_ring_members() {
    let mut world = World::serving(json!({"members": 4}));
    world.source.status = Some(status_of(&world, None, NOW));
    world.spec(&json!({"stopped": true}));
    let pods = |world: &World| world.pods().into_iter().map(|(_, pods)| pods).collect::<Vec<_>>();
    assert_eq!(pods(&world), [0, 0, 0]);
    check(&world, "rest: Stopping");
    for set in world.observed.stateful_sets.values_mut() {
        set.members = 0;
    }
    for member in ["demo-a-0", "demo-a-1", "demo-b-0", "demo-c-0"] {
        let pvc = PvcInfo::default();
        world.observed.pvcs.insert(names::pvc(member), pvc);
    }
    world.observed.pods.clear();
    world.observed.reports.clear();
    world.observed.transitions.clear();
    world.observed.ring = None;
    check(&world, "rest: Stopped");
    let status = status_of(&world, None, NOW);
    assert_eq!(
        condition_summary(&status),
        "False False False Unknown Unknown Stopped"
    );
    assert!(status.ring.is_some());
    // The spec is scaled in while the cluster is stopped. All ring members must still start before any can
    // leave.
    world.spec(&json!({"stopped": false, "members": 3}));
    assert_eq!(pods(&world), [2, 1, 1]);
}
