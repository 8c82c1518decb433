//! Scripted runs with regions.

use dynamo_sim::regions::RegionKnobs;
use dynamo_sim::report::RegionResults;
use dynamo_sim::{Job, RegionIx, Report};

use super::region_plans::{self, EU, KEYS, US};
use super::support::sim_command;

/// The number of records of all keys in one region.
const RECORDS: u64 = 3 * KEYS as u64;

fn run(job: &Job) -> (Report, RegionResults) {
    let report = job.run(sim_command()).unwrap();
    assert_eq!(report.violations, [], "seed {}, {:?}", job.knobs.seed, job.plan);
    let results = report.regions.clone().unwrap_or_default();
    (report, results)
}

fn link_states(results: &RegionResults, region: RegionIx) -> Vec<&str> {
    let states = results
        .link_states
        .iter()
        .filter(|(reporter, _)| *reporter == region);
    states.map(|(_, state)| state.as_str()).collect()
}

#[test]
fn tombstones_are_collected_only_after_a_cut_link_returns() {
    let (report, results) = run(&region_plans::deletes_during_cut(1));
    let before_healing = report.at(11_900);
    assert_eq!(
        (before_healing.deletes, before_healing.garbage_collected),
        (KEYS as u64, 0)
    );
    assert!(
        report.stats.collected_by_region[..2]
            .iter()
            .all(|count| *count >= RECORDS),
        "{:?}",
        report.stats
    );
    assert_eq!(results.live_keys, [0, 0]);
}

#[test]
fn old_tombstones_are_collected_over_a_slow_link() {
    let (report, _) = run(&region_plans::old_tombstones_on_slow_link(1));
    assert_eq!(report.at(79_000).garbage_collected, 0);
    assert!(
        report.stats.collected_by_region[US] >= RECORDS,
        "{:?}",
        report.stats
    );
}

#[test]
fn response_that_is_delayed_past_garbage_collection_resurrects_nothing() {
    let (report, results) = run(&region_plans::response_delayed_past_gc(1));
    let before_delivery = report.at(8900);
    assert!(before_delivery.delayed_connections > 0, "{before_delivery:?}");
    assert!(before_delivery.collected_by_region[US] > 0, "{before_delivery:?}");
    assert_eq!(results.live_keys, [0, 0]);
}

#[test]
fn delayed_handshake_of_a_replaced_cluster_does_not_report_its_successor_as_unlinked() {
    let (report, results) = run(&region_plans::handshake_delayed_past_replacement(1));
    assert_eq!(report.at(10_300).regions_replaced, 1);
    let states = link_states(&results, EU);
    assert!(states.len() == 10 && !states.contains(&"Unlinked"), "{states:?}");
}

#[test]
fn region_that_missed_the_replacement_of_all_others_links_and_no_replicated_write_is_lost() {
    let (Report { stats, .. }, _) = run(&region_plans::two_replacements_during_outage(1));
    assert!(
        stats.regions_replaced == 2 && stats.writes_of_lost_regions > 0,
        "{stats:?}"
    );
}

#[test]
fn region_restored_from_a_cold_snapshot_reuses_no_dot() {
    let (report, _) = run(&region_plans::cold_snapshot_restored(1));
    assert_eq!(report.stats.regions_rolled_back, 1);
}

#[test]
fn last_policy_change_holds_and_regions_converge_after_doubling_their_partitions() {
    let (Report { stats, .. }, _) = run(&region_plans::settings_changed_during_cut(1));
    assert_eq!((stats.policy_changes_checked, stats.transitions), (1, 2));
}

#[test]
fn watermark_does_not_pass_writes_that_are_still_crossing_the_link() {
    let (_, results) = run(&region_plans::puts_over_slow_link(1));
    assert_eq!(results.live_keys, [KEYS, KEYS]);
}

#[test]
fn watermark_does_not_pass_writes_that_no_write_quorum_has_stored() {
    let (_, results) = run(&region_plans::pulls_without_write_quorum(1));
    assert_eq!(results.live_keys, [KEYS, KEYS]);
}

#[test]
fn deletes_arrive_when_a_removed_region_is_listed_again_in_time() {
    for deleting in [EU, US] {
        let (report, results) = run(&region_plans::listed_again_in_time(1, deleting));
        let while_unlisted = report.at(9000);
        assert_eq!(
            (while_unlisted.deletes, while_unlisted.garbage_collected),
            (KEYS as u64, 0)
        );
        assert_eq!(link_states(&results, US), ["RegionsDiffer", "Linked"]);
        assert_eq!(link_states(&results, EU), ["Linked"]);
        assert_eq!(results.live_keys, [0, 0]);
    }
}

#[test]
fn region_that_is_listed_again_too_late_is_unlinked_and_resurrects_nothing() {
    let (report, results) = run(&region_plans::listed_again_too_late(1));
    assert_eq!(report.at(11_000).garbage_collected, 0);
    assert_eq!(report.at(17_000).collected_by_region[..2], [RECORDS, 0]);
    assert_eq!(link_states(&results, US), ["RegionsDiffer", "Unlinked"]);
    assert_eq!(link_states(&results, EU), ["Unlinked"]);
    assert_eq!(results.live_keys, [0, KEYS]);
}

fn check_rollback(region: RegionIx, cut_ms: u64) {
    let (report, results) = run(&region_plans::region_rolled_back(1, region, cut_ms));
    assert_eq!(report.at(9900).collected_by_region[..2], [RECORDS, RECORDS]);
    for reporter in [EU, US] {
        assert_eq!(
            link_states(&results, reporter),
            ["RolledBack"],
            "region {reporter}"
        );
    }
    assert_eq!(
        (results.live_keys[region], results.live_keys[1 - region]),
        (KEYS, 0)
    );
}

#[test]
fn rolled_back_region_is_rejected_and_resurrects_nothing() {
    check_rollback(US, 0);
}

/// The rolled-back region's heartbeat counter must not catch up while no other region can observe it.
#[test]
fn rollback_is_detected_after_a_cut_that_is_longer_than_the_rollback() {
    check_rollback(EU, 12_000);
}

/// The round trip between the regions takes 200 ms, and 1% of the segments are lost.
#[test]
fn distant_region_does_not_slow_down_puts_and_lags_by_less_than_five_seconds() {
    const PUTS: usize = 5000;
    let distant = RegionKnobs {
        latency_ms: 100,
        loss: 10,
        ..RegionKnobs::default()
    };
    let (alone, _) = run(&region_plans::steady_puts(1, PUTS, None));
    let (linked, RegionResults { lag, .. }) = run(&region_plans::steady_puts(1, PUTS, Some(distant)));
    println!(
        "put p99: {} ms without regions, {} ms with regions; replication lag: {lag:?}",
        alone.put_p99_ms, linked.put_p99_ms
    );
    assert_eq!(
        [alone.stats.acked, linked.stats.acked, lag.writes],
        [PUTS as u64; 3]
    );
    // The two runs draw different network delays, and the clock's resolution is 1 ms.
    assert!(linked.put_p99_ms.abs_diff(alone.put_p99_ms) <= 1);
    // A notification and the pull that it triggers take one and a half round trips.
    assert!(lag.median_ms >= 250 && lag.max_ms < 5000, "{lag:?}");
}
