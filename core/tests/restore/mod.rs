//! Model checks of the restore protocol, on the production state machines. The invariants:
//!
//! - No node serves reads from a partial restore.
//! - A restore is never both committed and cancelled.
//! - Success means that every slice is present, or listed as missing.
//! - From every state, a new restore command and a new cancellation each run to their end.

use dynamo_core::restore::{RestoreGoal, RestoreOutcome};

use self::{
    search::explore,
    world::{Command, goal},
};

mod rules;
mod search;
mod world;

/// Returns the sorted kinds of the outcomes, so that a test shows that its model reaches them.
fn kinds(outcomes: &[RestoreOutcome]) -> String {
    let kind = |outcome: &RestoreOutcome| match outcome {
        RestoreOutcome::Restored(restore) if !restore.missing.is_empty() => "partial",
        RestoreOutcome::Restored(_) => "restored",
        RestoreOutcome::AlreadyRestored(_) => "repeated",
        RestoreOutcome::AlreadyCommitted(_) => "too-late",
        RestoreOutcome::Cancelled(_) => "cancelled",
        RestoreOutcome::NothingToCancel => "no-op",
    };
    let kinds: std::collections::BTreeSet<_> = outcomes.iter().map(kind).collect();
    Vec::from_iter(kinds).join(" ")
}

fn check_cancellation(faults: u8) {
    let commands = [
        Command::new(goal(0, false), 1),
        Command::new(RestoreGoal::Cancel, 2),
    ];
    assert_eq!(
        kinds(&explore(&commands, faults)),
        "cancelled no-op restored too-late"
    );
}

fn check_replacement(faults: u8) {
    let commands = [Command::new(goal(0, false), 1), Command::new(goal(1, true), 2)];
    assert_eq!(kinds(&explore(&commands, faults)), "restored too-late");
}

#[test]
fn exhaustive_rerun_races_with_a_restore_that_lacks_a_file() {
    let mut commands = [Command::new(goal(0, false), 1), Command::new(goal(0, false), 2)];
    commands[0].readable_slices = 1;
    assert_eq!(kinds(&explore(&commands, 0)), "partial repeated restored");
}

#[test]
fn restore_survives_any_three_faults() {
    assert_eq!(kinds(&explore(&[Command::new(goal(0, false), 1)], 3)), "restored");
}

#[test]
fn cancellation_races_with_a_restore() {
    check_cancellation(0);
}

#[test]
fn replacement_races_with_a_restore() {
    check_replacement(dynamo_history::is_exhaustive().into());
}

#[test]
fn exhaustive_cancellation_races_with_a_restore_and_a_fault() {
    check_cancellation(1);
}
