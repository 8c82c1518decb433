//! Nodes that run on copies of members' disks do not harm the cluster, whether they start before or after the
//! originals.

use dynamo_history::case_count;
use dynamo_sim::nemesis::{Fault, FaultPlan};
use dynamo_sim::{Knobs, Report};

use super::support::{DELETES, cluster, run_and_check};

const ALL: u32 = 0b1_1111;
/// Longer than any run.
const FOREVER_MS: u64 = 1_000_000;

/// Asserts that no store was quarantined or had to recover.
fn assert_unharmed(report: &Report) {
    let stats = &report.stats;
    assert_eq!((stats.recovered, stats.quarantined), (0, 0), "{stats:?}");
}

#[test]
fn clones_of_running_nodes_wait_and_do_not_affect_the_cluster() {
    for seed in 1..=case_count(5, 1) {
        for copied in [ALL, 1, 0b110] {
            let knobs = Knobs {
                mix: DELETES,
                ..cluster(seed)
            };
            let report = run_and_check(&knobs, &[(3000, Fault::Copies(copied, true, FOREVER_MS))]);
            assert_unharmed(&report);
            assert_eq!(report.stats.copies_detected, u64::from(copied.count_ones()));
        }
    }
}

/// Restarts all nodes, first one by one and then all at once, while the copies run.
#[test]
fn waiting_clones_keep_waiting_while_original_nodes_restart() {
    for seed in 1..=case_count(5, 1) {
        let mut plan: FaultPlan = vec![(1500, Fault::Copies(ALL, true, FOREVER_MS))];
        plan.extend((0..5).map(|node| (3000 + 700 * node as u64, Fault::Stop(node, 400))));
        plan.push((8300, Fault::PowerLossAll(800)));
        let report = run_and_check(&cluster(seed), &plan);
        // The power failure loses only unsynced writes, so no store needs recovery.
        assert_eq!(report.stats.recovered, 0, "{:?}", report.stats);
        assert_eq!(report.stats.copies_detected, 5);
    }
}

/// The copies start while the whole cluster is down, find each other, and assume that all members have moved.
/// The originals then return, and an original that fails later is not replaced by its copy.
#[test]
fn clones_started_during_full_outage_stay_isolated_from_the_originals() {
    for seed in 1..=case_count(5, 1) {
        for can_reach_cluster in [true, false] {
            let mut plan: FaultPlan = (0..5).map(|node| (2000, Fault::Stop(node, 3000))).collect();
            plan.push((2500, Fault::Copies(ALL, can_reach_cluster, FOREVER_MS)));
            plan.push((8000, Fault::Kill(seed as usize % 5, 900)));
            let report = run_and_check(&cluster(seed), &plan);
            assert_unharmed(&report);
            assert_eq!(
                report.stats.copies_detected, 0,
                "the copies should form their own cluster"
            );
        }
    }
}

/// A member's copy starts while the member is down, so the member appears to have moved. The original waits
/// when it returns, and resumes once the copy is gone. The other members have all the data.
#[test]
fn clone_that_temporarily_replaces_a_member_loses_no_data() {
    for seed in 1..=case_count(5, 1) {
        let knobs = Knobs {
            safety_ms: 14_000,
            strict: true,
            ..cluster(seed)
        };
        let plan: FaultPlan = vec![
            (2000, Fault::Stop(1, 3000)),
            (2500, Fault::Copies(1 << 1, true, 6000)),
        ];
        run_and_check(&knobs, &plan);
    }
}
