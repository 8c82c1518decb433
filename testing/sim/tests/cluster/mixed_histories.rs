//! Tests of the checker of mixed histories (I33 to I36).

use dynamo_core::bucket::Conflict;
use dynamo_sim::invariants::mixed::{Conditions, check};
use dynamo_sim::mixed_history::ItemChange::{self, Add, Delete, Remove};
use dynamo_sim::mixed_history::{MixedHistory, MixedOutcome, MixedRead, Precondition};

/// Checks sequential writes, each acknowledged or rejected, and a final read of `items`. Returns the violated
/// invariant.
fn violation(
    conflict: Conflict,
    writes: &[(ItemChange, Precondition, bool)],
    items: &[(usize, u64)],
) -> Option<&'static str> {
    let mut history = MixedHistory::default();
    for (change, precondition, is_applied) in writes {
        let number = history.begin_write(*change, *precondition);
        let outcome = if *is_applied {
            MixedOutcome::Applied
        } else {
            MixedOutcome::Rejected
        };
        history.writes[number].outcome = outcome(history.tick());
    }
    let (began, ended, items) = (history.tick(), history.tick(), items.iter().copied().collect());
    history.reads.push(MixedRead {
        began,
        ended,
        items,
        is_linearizable: true,
    });
    let conditions = Conditions {
        conflict,
        has_fresh_reads: true,
        may_expire_early: false,
    };
    check(&history, conditions).err().map(|(invariant, _)| invariant)
}

#[test]
fn checker_accepts_only_the_effects_of_acknowledged_writes() {
    let [add, delete, remove] = [Add, Delete, Remove(0)].map(|change| (change, Precondition::None, true));
    let rejected = (Add, Precondition::Version, false);
    for (conflict, writes, items, expected) in [
        (Conflict::Set, &[add, add][..], &[(0, 1), (1, 1)][..], None),
        (Conflict::Set, &[add, add], &[(1, 1)], Some("I33")),
        (Conflict::Siblings, &[add, add], &[(1, 1)], None),
        (Conflict::Siblings, &[delete, add], &[], Some("I33")),
        (Conflict::Counter, &[add], &[(0, 2)], Some("I34")),
        (Conflict::Counter, &[rejected], &[(0, 1)], Some("I34")),
        (Conflict::Set, &[add, add, remove], &[(1, 1)], None),
        (Conflict::Set, &[add, remove], &[(0, 1)], Some("I35")),
        (
            Conflict::Lww,
            &[add, (Add, Precondition::Present, false)],
            &[(0, 1)],
            Some("I36"),
        ),
        (
            Conflict::Lww,
            &[add, (Add, Precondition::Absent, true)],
            &[(1, 1)],
            Some("I36"),
        ),
    ] {
        assert_eq!(
            violation(conflict, writes, items),
            expected,
            "{conflict:?} {writes:?} {items:?}"
        );
    }
}

#[test]
fn item_may_be_missing_only_once_its_ttl_may_have_ended() {
    let mut history = MixedHistory::default();
    history.begin_write(Add, Precondition::None);
    history.writes[0].outcome = MixedOutcome::Applied(history.tick());
    let (began, ended, items) = (history.tick(), history.tick(), [].into());
    history.reads.push(MixedRead {
        began,
        ended,
        items,
        is_linearizable: true,
    });
    let conditions = Conditions {
        conflict: Conflict::Set,
        has_fresh_reads: true,
        may_expire_early: false,
    };
    for (may_expire_from, expected) in [(began, None), (ended + 1, Some("I33"))] {
        history.writes[0].may_expire_from = may_expire_from;
        let violation = check(&history, conditions).err();
        assert_eq!(violation.map(|(invariant, _)| invariant), expected);
    }
}
