//! Tests of the decisions of `storage.autoExpand`, and of the size of new volumes.

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::{World, status::status_of, unassigned};
use crate::{
    admin::DiskUsage,
    controller::{
        model::{
            objects::PvcInfo,
            volumes::{lowered_request, needs_expansion},
        },
        names,
        plan::auto_expand::Decision,
    },
};

const GIB: u64 = 1 << 30;
const NOW: Timestamp = Timestamp::constant(1_700_000_000, 0);
const MEMBER: &str = "demo-a-0";

/// Returns a serving cluster with `storage.size` 10Gi, in which only [`MEMBER`] has a PVC.
fn world(auto_expand: &Value, size: &str, used_percent: u64) -> World {
    let mut world = World::serving(json!({"storage": {"size": "10Gi", "autoExpand": auto_expand}}));
    world.observed.at = NOW;
    let pvc = PvcInfo {
        cluster_id: Some(world.validated().unwrap().cluster_id.to_string()),
        size: Some(size.into()),
        capacity: Some(size.into()),
        bound: true,
        ..PvcInfo::default()
    };
    world.observed.pvcs.insert(names::pvc(MEMBER), pvc);
    let disk = DiskUsage {
        total_bytes: 100 * GIB,
        free_bytes: (100 - used_percent) * GIB,
    };
    world.report(MEMBER, |report| report.disk = Some(disk));
    world
}

fn up_to_100_gib(size: &str, used_percent: u64) -> World {
    world(&json!({"maxSize": "100Gi"}), size, used_percent)
}

fn pvc(world: &mut World) -> &mut PvcInfo {
    world.observed.pvcs.get_mut(&names::pvc(MEMBER)).unwrap()
}

fn decision(world: &World) -> Option<Decision> {
    let valid = world.validated().unwrap();
    world
        .full_plan(&valid)
        .volumes
        .pop()
        .map(|volume| volume.decision)
}

fn minutes_ago(minutes: i64) -> Timestamp {
    NOW - SignedDuration::from_mins(minutes)
}

#[test]
fn volume_grows_at_the_threshold_in_whole_gib_up_to_the_maximum() {
    for (size, used_percent, expected) in [
        ("10Gi", 79, Decision::BelowThreshold),
        ("10Gi", 80, Decision::Expand(15 * GIB)),
        ("15Gi", 100, Decision::Expand(23 * GIB)),
        ("80Gi", 80, Decision::Expand(100 * GIB)),
        ("100Gi", 79, Decision::BelowThreshold),
        ("100Gi", 80, Decision::AtMaximum),
        ("200Gi", 80, Decision::AtMaximum),
    ] {
        assert_eq!(
            decision(&up_to_100_gib(size, used_percent)),
            Some(expected),
            "{size}"
        );
    }
    let custom = json!({"maxSize": "1Ti", "thresholdPercent": 60, "stepPercent": 200});
    assert_eq!(
        decision(&world(&custom, "10Gi", 60)),
        Some(Decision::Expand(30 * GIB))
    );
    assert_eq!(decision(&world(&Value::Null, "10Gi", 100)), None);
}

#[test]
fn step_is_based_on_the_capacity_if_the_storage_class_provisioned_more() {
    let mut world = up_to_100_gib("10Gi", 90);
    pvc(&mut world).capacity = Some("20Gi".into());
    assert_eq!(decision(&world), Some(Decision::Expand(30 * GIB)));
}

#[test]
fn volumes_without_usage_report_and_deleted_pvcs_are_not_expanded() {
    let mut world = up_to_100_gib("10Gi", 90);
    world.make_unreachable(MEMBER);
    assert_eq!(decision(&world), Some(Decision::UsageUnknown));
    let mut world = up_to_100_gib("10Gi", 90);
    pvc(&mut world).deleting = true;
    assert_eq!(decision(&world), None);
}

#[test]
fn cooldown_delays_automatic_expansion_but_not_a_raised_size() {
    let mut world = up_to_100_gib("10Gi", 90);
    pvc(&mut world).expanded_at = Some(minutes_ago(360));
    assert_eq!(decision(&world), Some(Decision::Expand(15 * GIB)));
    pvc(&mut world).expanded_at = Some(minutes_ago(359));
    assert_eq!(decision(&world), Some(Decision::Cooldown(minutes_ago(-1))));
    world.source.spec.storage.size = "12Gi".into();
    assert_eq!(decision(&world), Some(Decision::Expand(12 * GIB)));
}

#[test]
fn unfinished_expansion_is_stuck_after_an_error_or_fifteen_minutes() {
    let mut world = up_to_100_gib("10Gi", 90);
    pvc(&mut world).size = Some("15Gi".into());
    pvc(&mut world).expanded_at = Some(minutes_ago(14));
    assert_eq!(decision(&world), Some(Decision::InProgress(15 * GIB)));
    pvc(&mut world).resize_error = Some("pool is full".into());
    assert_eq!(
        decision(&world),
        Some(Decision::Stuck(Some("pool is full".into())))
    );
    pvc(&mut world).resize_error = None;
    for minutes in [15, 1000] {
        pvc(&mut world).expanded_at = Some(minutes_ago(minutes));
        assert_eq!(decision(&world), Some(Decision::Stuck(None)));
    }
}

#[test]
fn raised_size_lowers_a_larger_automatic_request_only_after_it_has_failed() {
    let mut world = up_to_100_gib("10Gi", 90);
    let pvc = pvc(&mut world);
    (pvc.size, pvc.auto_expanded_to) = (Some("15Gi".into()), Some("15Gi".into()));
    assert!(!needs_expansion(pvc, &"12Gi".into()));
    assert!(needs_expansion(pvc, &"20Gi".into()));
    pvc.resize_error = Some("pool is full".into());
    assert!(needs_expansion(pvc, &"12Gi".into()));
}

#[test]
fn new_volumes_get_the_largest_completed_expansion_up_to_the_maximum() {
    let new_size = |world: &World| world.validated().unwrap().new_volume_size().0.clone();
    let mut world = up_to_100_gib("15Gi", 50);
    pvc(&mut world).auto_expanded_to = Some("23Gi".into());
    assert_eq!(new_size(&world), "10Gi", "the expansion has not finished");
    pvc(&mut world).capacity = Some("23Gi".into());
    assert_eq!(new_size(&world), "23Gi");
    world.source.status = Some(status_of(&world, None, NOW));
    world.observed.pvcs.clear();
    assert_eq!(new_size(&world), "23Gi", "the status outlives the volume");
    world.source.spec.storage.auto_expand.as_mut().unwrap().max_size = "20Gi".into();
    assert_eq!(new_size(&world), "20Gi");
    world.source.spec.storage.auto_expand = None;
    assert_eq!(new_size(&world), "23Gi", "the data still needs the space");
    world.source.spec.storage.size = "50Gi".into();
    assert_eq!(new_size(&world), "50Gi");
}

#[test]
fn retained_volume_of_a_joining_member_catches_up_in_one_step() {
    let mut world = up_to_100_gib("10Gi", 5);
    let mut status = status_of(&world, None, NOW);
    status.expanded_volume_size = Some("53Gi".into());
    world.source.status = Some(status);
    assert_eq!(decision(&world), Some(Decision::BelowThreshold));
    world.set_report(MEMBER, Ok(unassigned()));
    assert_eq!(decision(&world), Some(Decision::Expand(53 * GIB)));
}

#[test]
fn maximum_below_the_size_is_invalid() {
    let world = World::new(json!({"storage": {"size": "10Gi", "autoExpand": {"maxSize": "5Gi"}}}));
    let error = world.validated().unwrap_err().to_string();
    assert!(error.contains("must be at least storage.size (10Gi)"), "{error}");
}

/// A node with 256 MiB rejects writes below 64 MiB of free space, when it is only 75% full.
#[test]
fn small_volume_grows_before_its_node_rejects_writes() {
    let mut world = up_to_100_gib("256Mi", 0);
    world.source.spec.storage.size = "256Mi".into();
    for (free_mib, expected) in [(97_u64, Decision::BelowThreshold), (96, Decision::Expand(GIB))] {
        let disk = DiskUsage {
            total_bytes: 256 << 20,
            free_bytes: free_mib << 20,
        };
        world.report(MEMBER, |report| report.disk = Some(disk));
        assert_eq!(decision(&world), Some(expected));
    }
}

#[test]
fn unfinished_request_is_lowered_if_it_exceeds_the_spec() {
    for (maximum, is_automatic, has_failed, expected) in [
        ("15Gi", true, true, None),
        ("12Gi", true, true, Some("12Gi")),
        ("12Gi", true, false, Some("12Gi")),
        ("10Gi", true, true, Some("10241Mi")),
        ("20Gi", false, true, Some("10241Mi")),
        ("12Gi", false, false, None),
    ] {
        let mut world = world(&json!({"maxSize": maximum}), "10Gi", 90);
        let storage = world.source.spec.storage.clone();
        let pvc = pvc(&mut world);
        pvc.size = Some("15Gi".into());
        pvc.auto_expanded_to = is_automatic.then(|| "15Gi".into());
        pvc.resize_error = has_failed.then(|| "too large".into());
        let lowered = lowered_request(pvc, &storage).map(|size| size.0);
        assert_eq!(
            lowered.as_deref(),
            expected,
            "{maximum} {is_automatic} {has_failed}"
        );
    }
}
