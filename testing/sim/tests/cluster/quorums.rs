//! The freshness of gets, listings and watches with default quorums (I15, I24, I25, I26).

use dynamo_history::case_count;
use dynamo_sim::Knobs;
use dynamo_sim::nemesis::Fault;

use super::plans;
use super::support::{cluster, run_and_check};

#[test]
fn no_read_is_stale_with_one_node_down_at_a_time() {
    for job in (0..case_count(60, 4)).map(plans::rolling_outage) {
        let stats = run_and_check(&job.knobs, &job.plan).stats;
        assert!(stats.rolling_outages >= 3 && stats.hints_stored > 50, "{stats:?}");
        assert!(stats.reads > 200 && stats.watches > 1, "{stats:?}");
    }
}

#[test]
fn reads_and_writes_report_sloppy_quorum_with_two_primaries_down() {
    for outage in [Fault::Kill, Fault::PowerLoss] {
        let knobs = Knobs {
            clients: 20,
            keys: 40,
            timeout_ms: 2000,
            safety_ms: 12_000,
            ..cluster(1)
        };
        let stats = run_and_check(&knobs, &[(1000, outage(0, 11_000)), (1000, outage(1, 11_000))]).stats;
        assert!(stats.sloppy_reads > 0 && stats.sloppy > 0, "{stats:?}");
    }
}

#[test]
fn listings_and_watches_are_correct_across_outages() {
    for job in (0..case_count(40, 2)).map(plans::observed_outages) {
        let stats = run_and_check(&job.knobs, &job.plan).stats;
        assert!(
            stats.listings > 3 && stats.watches > 3 && stats.watch_events > 50,
            "{stats:?}"
        );
    }
}

#[test]
fn watches_neither_regress_nor_miss_changes_after_lag_or_journal_gap() {
    for plan in [plans::watched_lagging_replicas, plans::watched_journal_gap] {
        for job in (1..=case_count(20, 1)).map(plan) {
            let stats = run_and_check(&job.knobs, &job.plan).stats;
            assert!(stats.watch_events > 50, "{stats:?}");
        }
    }
}

#[test]
fn listing_does_not_count_a_recovering_replica() {
    for job in (1..=case_count(20, 1)).map(plans::observed_rebuild) {
        let stats = run_and_check(&job.knobs, &job.plan).stats;
        assert!(stats.recovered == 1 && stats.listings > 1, "{stats:?}");
    }
}
