//! What people do to a cluster that random plans leave out, since it may cost data or needs a person.

use dynamo_history::explored;

use crate::plans::{
    all_put_back, clock_set_right, emptied_and_killed, replicas_change, scaled_down_and_up, second_disk_lost,
};
use crate::support::holds;

/// The stores that wait for each other say so, and one word ends it.
#[test]
fn a_second_disk_that_is_lost_meanwhile_costs_only_what_no_copy_has() {
    let mut accepted = 0;
    for job in (0..explored(100, 3)).map(second_disk_lost) {
        accepted += holds(&job.knobs, &job.plan).stats.accepted_losses;
    }
    assert!(accepted > 0, "nobody had to be asked");
}

#[test]
fn disks_that_are_all_put_back_to_other_moments_serve_again_by_themselves() {
    let mut merged = 0;
    for job in (0..explored(100, 3)).map(all_put_back) {
        let stats = holds(&job.knobs, &job.plan).stats;
        assert_eq!(stats.accepted_losses, 0, "seed {}", job.knobs.seed);
        merged += stats.recovered - stats.set_aside;
    }
    assert!(merged > 0, "no older copy was merged");
}

#[test]
fn reads_meet_writes_while_the_replicas_of_a_bucket_change() {
    for job in (0..explored(40, 2)).map(replicas_change) {
        holds(&job.knobs, &job.plan);
    }
}

#[test]
fn a_member_that_leaves_and_returns_keeps_no_old_stores() {
    let job = scaled_down_and_up(1);
    let stats = holds(&job.knobs, &job.plan).stats;
    assert_eq!(
        (stats.erased, stats.set_aside),
        (job.plan.len() as u64 / 2, 0),
        "{stats:?}"
    );
}

#[test]
fn a_node_whose_clock_is_set_right_takes_writes_that_are_shown() {
    for job in (0..explored(20, 1)).map(clock_set_right) {
        let report = holds(&job.knobs, &job.plan);
        assert_eq!(report.stats.failed, report.at(3500).failed, "{:?}", report.stats);
    }
}

#[test]
fn an_emptied_disk_is_found_out_although_its_node_is_killed_before_it_meets_a_peer() {
    for job in (1..=explored(20, 1)).map(emptied_and_killed) {
        assert_eq!(holds(&job.knobs, &job.plan).stats.recovered, 1);
    }
}
