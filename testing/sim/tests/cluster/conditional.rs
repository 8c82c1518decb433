//! Runs with conditional writes and linearizable gets (I27 to I30).

use dynamo_history::case_count;
use dynamo_sim::features::Feature;
use dynamo_sim::report::Stats;
use dynamo_sim::{Job, Knobs};

use super::conditional_plans;
use super::support::sim_command;

fn run(job: &Job, description: &str) -> Stats {
    let report = job.run(sim_command()).unwrap();
    assert_eq!(report.violations, [], "{description} {}", job.knobs.seed);
    report.stats
}

fn run_plan(job_for: fn(u64) -> Job) -> Stats {
    let stats = run(&job_for(1), "seed");
    assert!(
        stats.conditional_applied > 20 && stats.faults_skipped == 0,
        "{stats:?}"
    );
    stats
}

#[test]
fn histories_are_linearizable_under_random_faults() {
    let count = case_count(40, 2);
    let run_seed =
        |seed, features: &[Feature], command| run(&Job::new(Knobs::with_features(seed, features)), command);
    let runs = (301..301 + count).flat_map(|seed| {
        [
            run_seed(seed, &[Feature::Conditional], "dynamo-sim --conditional --seed"),
            run_seed(
                seed + count,
                &[Feature::Conditional, Feature::Churn],
                "dynamo-sim --conditional --walk --seed",
            ),
        ]
    });
    let all_stats: Vec<Stats> = runs.collect();
    let sum = |field: fn(&Stats) -> u64| all_stats.iter().map(field).sum::<u64>();
    assert!(
        sum(|stats| stats.conditional_applied) > 100 * count
            && sum(|stats| stats.linearizable_reads) > 100 * count
            && sum(|stats| stats.conditional_rejected) > 10 * count
            && sum(|stats| stats.conditional_replays) > 10 * count
            && sum(|stats| stats.conditional_unknown) > 0,
        "{all_stats:?}"
    );
}

#[test]
fn replaced_coordinator_is_fenced() {
    assert!(run_plan(conditional_plans::competing_coordinators).conditional_rejected > 20);
}

#[test]
fn proposal_on_a_minority_is_never_read_and_then_lost() {
    assert!(run_plan(conditional_plans::proposals_on_a_minority).conditional_unknown > 0);
}

#[test]
fn wiped_store_does_not_vote_until_it_has_recovered() {
    assert_eq!(run_plan(conditional_plans::voter_wiped).recovered, 1);
}

#[test]
fn write_that_needs_a_recovering_primary_fails_promptly() {
    assert!(run_plan(conditional_plans::required_voter_wiped).conditional_without_voters > 0);
}

#[test]
fn rejected_write_stays_rejected_throughout_the_retry_window() {
    assert!(run(&conditional_plans::late_repetitions(1), "seed").mixed_rejected > 10);
}

#[test]
fn history_stays_linearizable_while_all_primaries_are_replaced() {
    assert_eq!(run_plan(conditional_plans::all_voters_replaced).transitions, 1);
}

#[test]
fn tokens_of_garbage_collected_keys_increase_after_a_power_loss() {
    assert!(run_plan(conditional_plans::power_loss_after_deletes).garbage_collected > 0);
}

#[test]
fn tokens_of_garbage_collected_keys_increase_on_new_primaries() {
    let stats = run_plan(conditional_plans::voters_replaced_after_deletes);
    assert!(stats.garbage_collected > 0 && stats.transitions == 1, "{stats:?}");
}
