//! Runs a fixed set of seeds, and checks that runs are reproducible.

use std::{iter, sync::Mutex, thread};

use dynamo_history::case_count;
use dynamo_sim::features::{Coverage, Feature, covering_seeds};
use dynamo_sim::nemesis::Fault;
use dynamo_sim::report::Stats;
use dynamo_sim::shrink::shrink;
use dynamo_sim::{Job, Knobs};

use super::combinations;
use super::support::{run_and_check, sim_command};

/// No feature selects watched expiries or records that change their owners, so other seeds may have none.
const SEED_WITH_EXPIRIES_AND_HANDOFFS: u64 = 50_780;
/// A zone outage while two replicas of a key move, a corrupt record in a partition that was handed off, a write
/// that a node forwards after a pause of over a minute, and conditional writes at a node whose hung disk keeps it
/// from adopting a new ring (twice).
const RARE_FAULT_MODEL_SEEDS: [u64; 5] = [2418, 4034, 5008, 8560, 10_471];
/// Seeds with several writes that fail after a replica may have applied them. Most seeds have none.
const PARTIAL_WRITE_SEEDS: [u64; 3] = [38, 43, 58];

/// Runs a job in which no invariant may be violated. `flags` reproduce the job with `dynamo-sim`.
fn check_job(job: &Job, flags: &str) -> Stats {
    let (seed, report) = (job.knobs.seed, job.run(sim_command()).unwrap());
    assert_eq!(report.violations, [], "dynamo-sim {flags} --seed {seed}");
    assert!(
        report.stats.faults > 0 && report.convergence_ms <= 90_000,
        "seed {seed}: {report:?}"
    );
    report.stats
}

fn sum(all_stats: &[Stats], field: fn(&Stats) -> u64) -> u64 {
    all_stats.iter().map(field).sum()
}

/// Under any fault, no write is lost, no value is invented, and all replicas converge.
#[test]
fn invariants_hold_for_every_pair_of_features() {
    let seeds = covering_seeds().into_iter().chain(1..=case_count(300, 4));
    let seeds = seeds.chain([SEED_WITH_EXPIRIES_AND_HANDOFFS]);
    let jobs: Vec<Job> = seeds.map(combinations::random).collect();
    let mut coverage = Coverage::default();
    for job in &jobs {
        coverage.add(&job.knobs);
    }
    // This is the longest test of its tier, so it uses all cores.
    let queue = Mutex::new(jobs.iter());
    let next_job = || queue.lock().unwrap().next();
    let run_jobs = || {
        iter::from_fn(next_job)
            .map(|job| check_job(job, ""))
            .collect::<Vec<_>>()
    };
    let all_stats: Vec<Stats> = thread::scope(|scope| {
        let cores = 0..thread::available_parallelism().unwrap().get();
        let workers: Vec<_> = cores.map(|_| scope.spawn(run_jobs)).collect();
        workers
            .into_iter()
            .flat_map(|worker| worker.join().unwrap())
            .collect()
    });
    assert_eq!(
        coverage.missing_pairs(),
        [],
        "no seed reaches these pairs of features"
    );
    let count = all_stats.len() as u64;
    assert!(
        sum(&all_stats, |stats| stats.acked) > 100 * count
            && sum(&all_stats, |stats| stats.listings) > count
            && sum(&all_stats, |stats| stats.watches) > count
            && sum(&all_stats, |stats| stats.starts) > 6 * count
            && sum(&all_stats, |stats| stats.hints_stored) > 5 * count
            && sum(&all_stats, |stats| stats.mixed_applied) > 10 * count
            && sum(&all_stats, |stats| stats.mixed_rejected) > count
            && sum(&all_stats, |stats| stats.hedged_writes) > count
            && sum(&all_stats, |stats| stats.leases_granted) > count
            && sum(&all_stats, |stats| stats.restored_records) > count
            && sum(&all_stats, |stats| stats.bucket_keys_restored) > 0
            && sum(&all_stats, |stats| stats.watched_expiries) > 0
            && sum(&all_stats, |stats| stats.transitions) > 0
            && sum(&all_stats, |stats| stats.released) > count,
        "{all_stats:?}"
    );
}

#[test]
fn guarantees_hold_without_exemptions_within_the_fault_model() {
    let count = case_count(1000, 30);
    let run = |seed| check_job(&Job::new(Knobs::within_fault_model(seed, &[])), "--fault-model");
    let seeds = (1..=count)
        .chain(RARE_FAULT_MODEL_SEEDS)
        .chain(PARTIAL_WRITE_SEEDS);
    let all_stats: Vec<Stats> = seeds.map(run).collect();
    assert!(
        sum(&all_stats, |stats| stats.acked) > 100 * count
            && sum(&all_stats, |stats| stats.hints_stored) > count
            && sum(&all_stats, |stats| stats.partial) > count
            && sum(&all_stats, |stats| stats.mixed_applied) > 10 * count
            && sum(&all_stats, |stats| stats.conditional_applied) > 10 * count
            && sum(&all_stats, |stats| stats.transitions) > 0
            && sum(&all_stats, |stats| stats.forfeited + stats.accepted_losses) == 0,
        "{all_stats:?}"
    );
}

#[test]
fn histories_continue_after_a_restore() {
    let seeds = 1..=case_count(60, 1);
    let run = |seed| {
        check_job(
            &combinations::random_with_restore(seed),
            "--with restore,conditional",
        )
    };
    let all_stats: Vec<Stats> = seeds.map(run).collect();
    assert!(
        sum(&all_stats, |stats| stats
            .conditional_applied
            .min(stats.restored_records))
            > 0
    );
}

/// Two regions converge and collect their tombstones, with the faults of a single cluster and faults between
/// the regions.
#[test]
fn invariants_hold_with_regions() {
    let count = case_count(60, 2);
    let run = |seed| check_job(&combinations::random_with_regions(seed), "--regions");
    let all_stats: Vec<Stats> = (1..=count).map(run).collect();
    let collected = |stats: &Stats| stats.collected_by_region[0].min(stats.collected_by_region[1]);
    assert!(
        sum(&all_stats, |stats| stats.cross_region_writes) > 10 * count
            && sum(&all_stats, |stats| stats.writes_below_watermarks) > 10 * count
            && sum(&all_stats, collected) > 10 * count,
        "{all_stats:?}"
    );
}

#[test]
fn member_with_hints_for_a_dead_member_can_leave() {
    let job = combinations::hint_holder_leaves_with_dead_owner(1);
    assert_eq!(run_and_check(&job.knobs, &job.plan).members, [1, 2, 4]);
}

#[test]
fn watch_drops_a_lost_write_of_a_key_that_keeps_changing() {
    let job = combinations::watched_write_is_lost(1);
    assert!(run_and_check(&job.knobs, &job.plan).stats.forfeited > 0);
}

/// I14: every network segment has the same bytes and timing in both runs, even if one run is traced.
#[test]
fn simulation_is_deterministic_for_a_seed() {
    let mut previous_hash = None;
    for seed in 1..=case_count(20, 2) {
        let job = Job::new(Knobs {
            safety_ms: case_count(10_000, 4000),
            liveness_ms: 0,
            restore_after_ms: None,
            ..Knobs::with_features(seed, &[Feature::Churn])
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
