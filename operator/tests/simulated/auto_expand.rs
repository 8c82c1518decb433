//! Automatic volume expansion: its reports, and its invariants under random growth, faults and membership
//! changes.

use std::{collections::BTreeMap, time::Duration};

use dynamo_history::case_count;
use dynamo_operator::crd::conditions::{DISK_SPACE_SUFFICIENT, find};
use dynamo_operator_sim::{
    faults::{CallOutcome, Faults},
    volumes::{capacity_bytes, requested_bytes},
    world::{Operator, Simulated, World, advance_clock, message, ready_reason},
};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::{ResourceExt as _, api::ListParams};
use serde_json::json;

use super::{random::Random, replica_loss::MEMBERS};

const GIB: u64 = 1 << 30;
const COOLDOWN: Duration = Duration::from_hours(6);

async fn serving(maximum_gib: u64) -> Simulated {
    let storage = json!({"size": "10Gi", "autoExpand": {"maxSize": format!("{maximum_gib}Gi")}});
    Simulated::serving(json!({"ring": {"partitions": 16}, "storage": storage})).await
}

/// Sets the size of the data on `demo-a-0`.
fn fill(world: &World, gib: u64) {
    world.nodes.update_volumes(|member, volume| {
        if member == MEMBERS[0] {
            volume.data_bytes = gib * GIB;
        }
    });
}

async fn pvcs(world: &World) -> Vec<PersistentVolumeClaim> {
    let api = world.api::<PersistentVolumeClaim>();
    api.list(&ListParams::default()).await.unwrap().items
}

/// Returns the requested sizes in GiB, ordered by PVC name.
async fn sizes(world: &World) -> Vec<u64> {
    pvcs(world)
        .await
        .iter()
        .map(|pvc| requested_bytes(pvc) / GIB)
        .collect()
}

async fn reason(world: &World) -> String {
    let status = world.status("demo").await;
    find(&status.conditions, DISK_SPACE_SUFFICIENT)
        .unwrap()
        .reason
        .clone()
}

/// Runs some rounds, and asserts that one volume is then reported as blocked while the cluster stays ready.
async fn assert_blocked(world: &World, operator: &Operator, expected: &str, part: &str) {
    world.run_rounds(operator, 4).await;
    let status = world.status("demo").await;
    let text = message(&status, DISK_SPACE_SUFFICIENT);
    assert_eq!(reason(world).await, expected, "{text}");
    assert!(text.contains("data-demo-a-0") && text.contains(part), "{text}");
    assert_eq!(ready_reason(&status), "AllMembersValid");
    world.assert_events(&[&format!("Warning {expected}")]).await;
    let metrics = operator.context.metrics.encode().unwrap();
    assert!(
        metrics.contains(&format!("reason=\"{expected}\"}} 1")),
        "{metrics}"
    );
    let before = world.versions().await;
    world.run_rounds(operator, 2).await;
    assert_eq!(
        world.versions().await,
        before,
        "a blocked volume causes no repeated writes"
    );
}

#[tokio::test(start_paused = true)]
async fn full_volume_grows_to_the_maximum_without_spec_change_or_restart() {
    let world = serving(20).await.world;
    let operator = world.operator();
    let pod_uids = async || {
        world
            .pods()
            .await
            .iter()
            .map(kube::ResourceExt::uid)
            .collect::<Vec<_>>()
    };
    let (spec, pods) = (world.get("demo").await.spec, pod_uids().await);
    fill(&world, 8);
    for _ in 0..6 {
        world.run_rounds(&operator, 1).await;
        assert_eq!(ready_reason(&world.status("demo").await), "AllMembersValid");
    }
    assert_eq!(sizes(&world).await, [15, 10, 10]);
    assert_eq!(reason(&world).await, "BelowThreshold");
    world.assert_events(&["Normal StorageExpanding"]).await;

    fill(&world, 13);
    let restarted = world.operator();
    assert_blocked(&world, &restarted, "ExpansionCooldown", "ends at").await;
    assert_eq!(sizes(&world).await, [15, 10, 10]);
    advance_clock(COOLDOWN);
    world.run_rounds(&restarted, 4).await;
    assert_eq!(sizes(&world).await, [20, 10, 10]);

    fill(&world, 17);
    assert_blocked(&world, &restarted, "MaxSizeReached", "20Gi").await;
    assert_eq!((world.get("demo").await.spec, pod_uids().await), (spec, pods));
}

#[tokio::test(start_paused = true)]
async fn replacement_of_the_only_expanded_volume_starts_at_the_expanded_size() {
    let world = serving(100).await.world;
    let operator = world.operator();
    fill(&world, 9);
    world.run_rounds(&operator, 5).await;
    let lost = world.pvc_uid("data-demo-a-0").await;
    world.delete_pvc(MEMBERS[0]).await;
    world.run_rounds(&operator, 2).await;
    world.settle(&operator).await;
    assert_ne!(world.pvc_uid("data-demo-a-0").await, lost);
    world.set_members(4).await;
    world.settle(&operator).await;
    assert_eq!(sizes(&world).await, [15, 15, 10, 10]);
    assert_eq!(world.kubelet.storage.expansions().len(), 1);
}

/// The API server responds with 403 for a StorageClass without `allowVolumeExpansion`, and for a full quota.
#[tokio::test(start_paused = true)]
async fn rejected_expansion_is_reported_and_starts_no_cooldown() {
    let world = serving(100).await.world;
    world.run_rounds(&world.operator(), 2).await;
    let operator = world.operator_with(Faults::new(|call| {
        if call.write.is_some() && call.description.contains("/persistentvolumeclaims/") {
            CallOutcome::Rejected(403)
        } else {
            CallOutcome::Delivered
        }
    }));
    fill(&world, 9);
    assert_blocked(&world, &operator, "ExpansionRejected", "injected fault").await;
    operator.faults.disable();
    world.run_rounds(&operator, 2).await;
    assert_eq!(sizes(&world).await, [15, 10, 10]);
    let metrics = operator.context.metrics.encode().unwrap();
    assert!(metrics.contains("reason=\"ExpansionRejected\"} 0"), "{metrics}");
}

#[tokio::test(start_paused = true)]
async fn stuck_expansion_is_reported_and_not_repeated() {
    let world = serving(100).await.world;
    let operator = world.operator();
    let stuck = &world.kubelet.storage.stuck_pvcs;
    stuck.lock().unwrap().insert("data-demo-a-0".into());
    fill(&world, 9);
    world.run_rounds(&operator, 3).await;
    assert_eq!(reason(&world).await, "Expanding");
    advance_clock(COOLDOWN);
    assert_blocked(&world, &operator, "ExpansionStuck", "has not finished").await;
    assert_eq!(sizes(&world).await, [15, 10, 10]);
    stuck.lock().unwrap().clear();
    world.run_rounds(&operator, 2).await;
    assert_eq!(reason(&world).await, "BelowThreshold");
}

#[tokio::test(start_paused = true)]
async fn paused_cluster_is_not_expanded() {
    let world = serving(100).await.world;
    world.patch_spec("demo", json!({"paused": true})).await.unwrap();
    fill(&world, 9);
    let operator = world.operator();
    assert_blocked(&world, &operator, "ExpansionPaused", "paused").await;
    assert_eq!(sizes(&world).await, [10, 10, 10]);
}

#[tokio::test(start_paused = true)]
async fn invalid_cluster_reports_that_it_is_not_expanded() {
    let world = serving(100).await.world;
    let invalid = json!({"resources": {"limits": {"cpu": "50m"}}});
    world.patch_spec("demo", invalid).await.unwrap();
    fill(&world, 9);
    world.run_rounds(&world.operator(), 2).await;
    assert_eq!(reason(&world).await, "ExpansionPaused");
    assert_eq!(sizes(&world).await, [10, 10, 10]);
}

#[tokio::test(start_paused = true)]
async fn lower_maximum_rescues_an_infeasible_expansion() {
    let world = serving(100).await.world;
    let operator = world.operator();
    world.kubelet.storage.set_size_limit(12 * GIB);
    fill(&world, 9);
    assert_blocked(
        &world,
        &operator,
        "ExpansionStuck",
        "lower storage.autoExpand.maxSize",
    )
    .await;
    let lower = json!({"storage": {"autoExpand": {"maxSize": "12Gi"}}});
    world.patch_spec("demo", lower).await.unwrap();
    world.run_rounds(&operator, 2).await;
    assert_eq!(sizes(&world).await, [12, 10, 10]);
    assert_eq!(reason(&world).await, "BelowThreshold");
}

#[tokio::test(start_paused = true)]
async fn stateful_sets_are_recreated_under_a_full_quota_but_not_an_exceeded_one() {
    for (quota, expected) in [(3, "AllMembersValid"), (2, "ObjectRefused")] {
        let Simulated { server, world } = serving(100).await;
        server.set_stateful_set_quota(Some(quota));
        fill(&world, 9);
        world.run_rounds(&world.operator(), 6).await;
        assert_eq!(ready_reason(&world.status("demo").await), expected);
        assert_eq!(world.is_settled().await, quota == 3);
    }
}

/// The stale PVC has the old size and no cooldown, so the operator decides on a step that is now too small.
#[tokio::test(start_paused = true)]
async fn stale_read_does_not_repeat_an_expansion() {
    let world = serving(100).await.world;
    world.run_rounds(&world.operator(), 2).await;
    fill(&world, 14);
    world.run_rounds(&world.operator(), 1).await;
    let larger_step = json!({"storage": {"autoExpand": {"stepPercent": 100}}});
    world.patch_spec("demo", larger_step).await.unwrap();
    let operator = world.operator_with(Faults::new(|call| {
        if call.description.ends_with("/persistentvolumeclaims") {
            CallOutcome::Stale(2)
        } else {
            CallOutcome::Delivered
        }
    }));
    world.run_rounds(&operator, 1).await;
    let writes = operator.faults.writes();
    assert!(
        writes.iter().any(|write| write.ends_with("/data-demo-a-0")),
        "{writes:?}"
    );
    assert_eq!(sizes(&world).await, [15, 10, 10]);
}

#[tokio::test(start_paused = true)]
async fn volumes_grow_before_they_fill_within_maximum_and_cooldown() {
    let mut reasons = BTreeMap::<String, u32>::new();
    for seed in 0..case_count(60, 4) {
        println!("seed {seed}");
        // The default step covers 2% of growth per tick for a whole cooldown. 12% outpaces it.
        let growth_percent_max = if seed % 2 == 0 { 2 } else { 12 };
        for reason in run_random_growth(seed, growth_percent_max).await {
            *reasons.entry(reason).or_default() += 1;
        }
    }
    for reason in ["BelowThreshold", "ExpansionCooldown", "MaxSizeReached"] {
        assert!(
            reasons.contains_key(reason),
            "{reason} never occurred: {reasons:?}"
        );
    }
}

/// Simulates a day of growth in ticks of 25 minutes, with faulty operators, lost volumes and scaling, and
/// checks the invariants after each tick. Returns the condition's reason after each tick.
async fn run_random_growth(seed: u64, growth_percent_max: u32) -> Vec<String> {
    let mut random = Random::new(seed);
    let maximum_gib = 18 + u64::from(random.below(30));
    let world = serving(maximum_gib).await.world;
    let storage = world.get("demo").await.spec.storage;
    let (mut data_bytes, mut reasons) = (7 * GIB, Vec::new());
    // `demo-a-0` has the most data, so the volumes reach the threshold at different times.
    let share = |member: &str, bytes: u64| {
        if member == MEMBERS[0] {
            bytes
        } else {
            bytes / 10 * 9
        }
    };
    for _ in 0..60 {
        advance_clock(Duration::from_mins(25));
        data_bytes += data_bytes / 100 * u64::from(1 + random.below(growth_percent_max));
        world
            .nodes
            .update_volumes(|member, volume| volume.data_bytes = share(member, data_bytes));
        match random.below(12) {
            0 | 1 if world.is_settled().await => world.delete_pvc(MEMBERS[random.below(3) as usize]).await,
            2 | 3 => world.set_members(3 + random.below(2)).await,
            _ => {}
        }
        let faulty = world.operator_with(random_faults(random.below(u32::MAX).into()));
        world.run_rounds(&faulty, 1).await;
        world.run_rounds(&world.operator(), 1).await;

        world.kubelet.storage.assert_cooldown(COOLDOWN);
        for pvc in pvcs(&world).await {
            let (name, capacity) = (pvc.name_any(), capacity_bytes(&pvc).unwrap());
            assert!(
                requested_bytes(&pvc) <= maximum_gib * GIB,
                "{name} exceeds the maximum"
            );
            let member = name.strip_prefix("data-").unwrap();
            let must_fit = growth_percent_max <= 2 && capacity < maximum_gib * GIB;
            if must_fit && world.nodes.is_ring_member(member) {
                assert!(
                    share(member, data_bytes) < capacity,
                    "{name} is full at {capacity} bytes"
                );
            }
        }
        reasons.push(reason(&world).await);
    }
    assert_eq!(world.get("demo").await.spec.storage, storage);
    reasons
}

/// Returns a schedule in which one in eight calls fails, returns stale data or crashes the operator.
fn random_faults(seed: u64) -> Faults {
    let mut random = Random::new(seed);
    Faults::new(move |call| match random.below(8) {
        0 if call.description.starts_with("GET") => CallOutcome::Stale(1 + random.below(5) as u8),
        0 => [
            CallOutcome::CrashAfter,
            CallOutcome::ResponseLost,
            CallOutcome::Rejected(500),
        ][random.below(3) as usize],
        _ => CallOutcome::Delivered,
    })
}
