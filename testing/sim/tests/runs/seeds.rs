//! Runs a fixed set of seeds, and checks that runs are reproducible.

use dynamo_history::case_count;
use dynamo_sim::nemesis::Fault;
use dynamo_sim::shrink::shrink;
use dynamo_sim::{Job, Knobs, Report};

use super::support::sim_command;

fn check_seed(knobs: Knobs, flags: &str) -> Report {
    let seed = knobs.seed;
    let report = Job::new(knobs).run(sim_command()).unwrap();
    assert_eq!(report.violations, [], "dynamo-sim {flags}--seed {seed}");
    assert!(
        report.stats.faults > 0 && report.convergence_ms <= 90_000,
        "seed {seed}: {report:?}"
    );
    report
}

/// Under any fault, no write is lost, no value is invented, and all replicas converge.
fn check_seeds_from(first: u64) {
    let count = case_count(150, 5);
    let all_stats: Vec<_> = (first..first + count)
        .map(|seed| check_seed(Knobs::from_seed(seed), "").stats)
        .collect();
    let sum = |field: fn(&dynamo_sim::report::Stats) -> u64| all_stats.iter().map(field).sum::<u64>();
    assert!(sum(|stats| stats.acked) > 100 * count, "{all_stats:?}");
    assert!(
        sum(|stats| stats.listings) > count && sum(|stats| stats.watches) > count,
        "{all_stats:?}"
    );
    assert!(
        sum(|stats| stats.starts) > 6 * count && sum(|stats| stats.hints_stored) > 5 * count,
        "{all_stats:?}"
    );
}

#[test]
fn fixed_seeds_first_half() {
    check_seeds_from(1);
}

#[test]
fn fixed_seeds_second_half() {
    check_seeds_from(151);
}

/// Every seed changes the membership under load and faults, and half of the seeds declare members dead.
#[test]
fn invariants_hold_under_random_membership_churn() {
    let count = case_count(60, 3);
    let all_stats: Vec<_> = (1..=count)
        .map(|seed| check_seed(Knobs::churn_from_seed(seed), "--walk ").stats)
        .collect();
    assert!(
        all_stats.iter().map(|stats| stats.transitions).sum::<u64>() > count,
        "{all_stats:?}"
    );
    assert!(
        all_stats.iter().map(|stats| stats.released).sum::<u64>() > count,
        "{all_stats:?}"
    );
}

/// Two regions converge and collect their tombstones, with the faults of a single cluster and faults between
/// the regions.
#[test]
fn invariants_hold_with_two_regions() {
    let count = case_count(60, 3);
    let all_stats: Vec<_> = (1..=count)
        .map(|seed| check_seed(Knobs::from_seed(seed).with_regions(), "--regions ").stats)
        .collect();
    let sum = |field: fn(&dynamo_sim::report::Stats) -> u64| all_stats.iter().map(field).sum::<u64>();
    assert!(
        sum(|stats| stats.cross_region_writes) > 10 * count,
        "{all_stats:?}"
    );
    assert!(
        sum(|stats| stats.collected_by_region[0].min(stats.collected_by_region[1])) > 10 * count,
        "{all_stats:?}"
    );
}

/// I14: every network segment has the same bytes and timing in both runs, even if one run is traced.
#[test]
fn simulation_is_deterministic_for_a_seed() {
    let mut previous_hash = None;
    for seed in 1..=case_count(20, 2) {
        let job = Job::new(Knobs {
            safety_ms: case_count(10_000, 4000),
            liveness_ms: 0,
            ..Knobs::churn_from_seed(seed)
        });
        let first = job.run(sim_command()).unwrap();
        let mut quiet = sim_command();
        quiet.stderr(std::process::Stdio::null());
        assert_eq!(
            first,
            Job { trace: true, ..job }.run(quiet).unwrap(),
            "seed {seed}"
        );
        assert!(
            first.trace_hash.1 > 1000 && previous_hash.replace(first.trace_hash) != Some(first.trace_hash),
            "seed {seed}"
        );
    }
}

#[test]
fn failing_plan_shrinks_to_the_necessary_faults() {
    let plan: Vec<_> = (0..12).map(|node| (500, Fault::Kill(node, 100))).collect();
    let needed = [plan[3], plan[10]];
    assert_eq!(
        shrink(&plan, |plan| needed.iter().all(|fault| plan.contains(fault))),
        needed
    );
}
