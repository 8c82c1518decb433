//! Tests that a rejected write blocks no other work, is reported in a condition, and can be reverted.

use jiff::Timestamp;
use kube::core::Status;
use serde_json::json;

use super::{
    UID, World,
    plan::check,
    status::{condition_summary, status_of},
    unassigned,
};
use crate::{
    controller::{
        apply::ApplyError,
        model::{
            objects::{ContainerStatus, PvcInfo},
            volumes::needs_expansion,
        },
        names,
    },
    crd::conditions::find,
};

const NOW: Timestamp = Timestamp::constant(1_700_000_000, 0);

/// Returns an API server error with the given HTTP status code.
fn api_error(code: u16) -> kube::Error {
    let status = Status::failure("by a policy", "Because").with_code(code);
    kube::Error::Api(Box::new(status))
}

fn pvc_info(size: &str, capacity: &str) -> PvcInfo {
    PvcInfo {
        uid: "claim".into(),
        resource_version: "5".into(),
        cluster_id: Some(UID.into()),
        size: Some(size.into()),
        capacity: (!capacity.is_empty()).then_some(capacity.into()),
        bound: !capacity.is_empty(),
        pending: capacity.is_empty(),
        ..PvcInfo::default()
    }
}

fn with_pvcs(spec: serde_json::Value, pvc: &PvcInfo) -> World {
    let mut world = World::serving(spec);
    for member in ["demo-a-0", "demo-b-0", "demo-c-0"] {
        world.observed.pvcs.insert(names::pvc(member), pvc.clone());
    }
    world
}

#[test]
fn rejected_write_sets_stalled_but_transient_error_does_not() {
    let world = World::serving(json!({}));
    let write = |code| ApplyError::Write {
        kind: "Service".into(),
        name: "demo-client".into(),
        source: Box::new(api_error(code)),
    };
    for code in [400, 403, 422] {
        let status = status_of(&world, Some(&write(code)), NOW);
        assert_eq!(
            condition_summary(&status),
            "False False True True True ObjectRefused",
            "{code}"
        );
        let stalled = find(&status.conditions, "Stalled").unwrap();
        assert!(stalled.message.contains("by a policy"), "{}", stalled.message);
    }
    for code in [409, 429, 500] {
        let status = status_of(&world, Some(&write(code)), NOW);
        assert_eq!(
            condition_summary(&status),
            "True True False True True AllMembersValid",
            "{code}"
        );
    }
}

/// A member joins even though the expansion of another member's PVC was rejected.
#[test]
fn rejected_pvc_update_does_not_hide_join_in_progress() {
    let mut world = World::serving(json!({}));
    world.set_report("demo-b-0", Ok(unassigned()));
    let error = ApplyError::Pvc {
        claim: "data-demo-a-0".into(),
        source: Box::new(api_error(403)),
    };
    check(&world, "join demo-b-0: Joining");
    let status = status_of(&world, Some(&error), NOW);
    assert_eq!(
        condition_summary(&status),
        "False True True True True VolumeNotChanged"
    );
    assert_eq!(find(&status.conditions, "Reconciling").unwrap().reason, "Joining");
}

#[test]
fn pod_creation_failure_is_reported_in_conditions() {
    let mut world = World::serving(json!({}));
    world.observed.pods.remove("demo-b-0");
    world.observed.reports.remove("demo-b-0");
    let reason = "pods \"demo-b-0\" is forbidden: exceeded quota: limits";
    world
        .observed
        .pod_creation_errors
        .insert("demo-b-0".into(), reason.into());
    let status = status_of(&world, None, NOW);
    assert_eq!(condition_summary(&status), "False True True True True PodRefused");
    for type_ in ["Ready", "Reconciling", "Stalled"] {
        let message = &find(&status.conditions, type_).unwrap().message;
        assert!(message.contains("exceeded quota"), "{type_}: {message}");
    }
}

#[test]
fn only_bound_pvcs_below_desired_size_are_expanded() {
    let size = "2Gi".into();
    assert!(needs_expansion(&pvc_info("1Gi", "1Gi"), &size));
    assert!(
        !needs_expansion(&pvc_info("1Gi", ""), &size),
        "an unbound PVC cannot be expanded"
    );
    assert!(
        !needs_expansion(&pvc_info("2Gi", "1Gi"), &size),
        "the size is already requested"
    );
    assert!(
        !needs_expansion(&pvc_info("1Gi", "4Gi"), &size),
        "the storage class provisioned more than was requested"
    );
    assert!(
        needs_expansion(&pvc_info("200Gi", "1Gi"), &size),
        "a mistyped size is lowered again"
    );
    assert!(
        !needs_expansion(&pvc_info("200Gi", "2Gi"), &size),
        "Kubernetes rejects a lowered request that does not exceed the capacity"
    );
}

#[test]
fn volume_expansion_progress_and_failure_are_reported() {
    let spec = json!({"storage": {"size": "2Gi"}});
    let mut world = with_pvcs(spec.clone(), &pvc_info("2Gi", "1Gi"));
    check(&world, "rest: VolumesGrowing");
    let status = status_of(&world, None, NOW);
    assert_eq!(
        condition_summary(&status),
        "True True False True True AllMembersValid"
    );
    assert_eq!(status.volume_size, None);
    for pvc in world.observed.pvcs.values_mut() {
        pvc.resize_error = Some("no space left in the pool".into());
    }
    let status = status_of(&world, None, NOW);
    assert_eq!(
        find(&status.conditions, "Stalled").unwrap().reason,
        "VolumeNotChanged"
    );
    let message = &find(&status.conditions, "Stalled").unwrap().message;
    assert!(
        message.contains("demo-a-0 (zone a) has 1.0 GiB") && message.contains("no space left"),
        "{message}"
    );
    let world = with_pvcs(spec, &pvc_info("2Gi", "2Gi"));
    check(&world, "rest: Steady");
    assert_eq!(status_of(&world, None, NOW).volume_size, Some("2Gi".into()));
}

#[test]
fn feasible_expansion_stalls_only_when_overdue_and_names_the_remedy_for_its_driver() {
    for (error, is_file_system_resize_pending, remedy) in [
        (Some("throttled"), false, "throttled. Lower storage.size"),
        (None, true, "restart the pods"),
        (
            None,
            false,
            "evacuate the pod to a new volume of storage.size (first raise spec.members",
        ),
    ] {
        let pvc = PvcInfo {
            resize_error: error.map(ToOwned::to_owned),
            is_resize_retried: true,
            is_file_system_resize_pending,
            expanded_at: Some(NOW),
            ..pvc_info("2Gi", "1Gi")
        };
        let mut world = with_pvcs(json!({"storage": {"size": "2Gi"}}), &pvc);
        for (seconds, reason) in [(899, "NotStalled"), (900, "VolumeNotChanged")] {
            world.observed.at = Timestamp::from_second(NOW.as_second() + seconds).unwrap();
            let status = status_of(&world, None, NOW);
            let stalled = find(&status.conditions, "Stalled").unwrap();
            assert_eq!(stalled.reason, reason);
            assert_eq!(stalled.message.contains(remedy), seconds == 900, "{stalled:?}");
        }
    }
}

#[test]
fn request_above_the_spec_is_reported() {
    let world = with_pvcs(json!({}), &pvc_info("10Ti", "1Gi"));
    check(&world, "rest: VolumesGrowing");
    let status = status_of(&world, None, NOW);
    let message = &find(&status.conditions, "Reconciling").unwrap().message;
    assert!(
        message.contains("PVC data-demo-a-0 still requests 10Ti (evacuate"),
        "{message}"
    );
}

/// With a mistyped storage class, the PVC stays pending until the spec is corrected.
#[test]
fn outdated_unbound_pvcs_are_recreated_from_current_spec() {
    let waiting = |class: Option<&str>, seconds: i64| {
        let pvc = PvcInfo {
            class: Some("fsat".into()),
            created: Some(NOW),
            ..pvc_info("1Gi", "")
        };
        let mut world = World::started(json!({}));
        for set in world.observed.stateful_sets.values_mut() {
            set.pvc_class = class.map(ToOwned::to_owned);
            set.created = Timestamp::from_second(NOW.as_second() + seconds).ok();
        }
        for member in ["demo-a-0", "demo-b-0", "demo-c-0"] {
            world.observed.pvcs.insert(names::pvc(member), pvc.clone());
            world.observed.reports.remove(member);
            world.pod(member, |pod| {
                pod.k8s_node = None;
                pod.ip = None;
                pod.container = ContainerStatus::Stopped("Unschedulable: unbound claims".into());
            });
        }
        world
    };
    check(&waiting(Some("fast"), 0), "replace demo-a-0: ReplacingVolume");
    check(&waiting(Some("fsat"), 9), "rest: WaitingForPods");
    // If the spec has no storage class, a PVC is outdated if it is older than its StatefulSet.
    check(&waiting(None, 9), "replace demo-a-0: ReplacingVolume");
    check(&waiting(None, -9), "rest: WaitingForPods");
    // A bound PVC is never replaced, regardless of its class.
    let mut bound = waiting(Some("fast"), 0);
    for pvc in bound.observed.pvcs.values_mut() {
        pvc.pending = false;
    }
    check(&bound, "rest: WaitingForPods");
}

/// Simulates exporting a cluster with `kubectl get -o yaml` and applying it under another name.
#[test]
fn annotations_and_status_of_copied_manifest_are_ignored() {
    const OTHER: &str = "11111111-2222-4333-8444-555555555555";
    for initialized_for in [None, Some(UID)] {
        let mut copy = World::serving(json!({}));
        copy.source.status = Some(status_of(&copy, None, NOW));
        copy.source.metadata.name = Some("other".into());
        copy.source.metadata.uid = Some(OTHER.into());
        copy.observed = World::new(json!({})).observed;
        let annotations = copy.source.metadata.annotations.as_mut().unwrap();
        annotations.extend(initialized_for.map(|uid| (names::INITIALIZED_FOR.to_owned(), uid.to_owned())));
        let valid = copy.validated().unwrap();
        assert!(!valid.initialized);
        assert_eq!(valid.cluster_id.to_string(), OTHER);
        let sets: Vec<&str> = valid
            .zones
            .iter()
            .map(|zone| zone.layout.stateful_set.as_str())
            .collect();
        assert_eq!(sets, ["other-a", "other-b", "other-c"]);
        let source = super::super::status::without_copied_status(copy.source, &valid);
        assert_eq!(source.status, None, "the copied status describes another cluster");
    }
}

#[test]
fn rejected_pod_template_leaves_pods_unchanged() {
    let mut world = World::serving(json!({}));
    world.spec(&json!({"podTemplate": {"spec": {"nodeSelector": {"a": "b"}}}}));
    check(&world, "rest: Steady");
    let template_message = world.desired().template_error.unwrap();
    assert!(
        template_message.contains("placement.nodeSelector"),
        "{template_message}"
    );
    let error = ApplyError::Template(template_message);
    assert_eq!(
        condition_summary(&status_of(&world, Some(&error), NOW)),
        "False False True True True PodTemplateRefused"
    );
}
