//! Fold dots: the dots under which a counter stores the sum of an actor's older increments.
//!
//! A delete removes the marks whose dots its context covers. If an actor stored its running total under the
//! dot of its latest write, one concurrent increment would carry the whole total past the delete. So recent
//! increments stay under their own dots, and older ones are folded into a total under a *fold dot*:
//!
//! ```text
//!   (A, 700)  (A, 701) … (A, 955)    the latest FOLD_WINDOW writes of actor A
//!   (A', 699)                        the sum of increments of A with counters up to 699
//! ```
//!
//! A context that covers `(A, 1..=k)` has seen everything that can ever be stored under `(A', 1..=k)`, so a
//! delete removes those dots too, including the ones that A has not used yet. To the merge, and to older
//! releases, `A'` is an ordinary actor.

use crate::version::{Actor, Dot, Seen};

/// The number of an actor's latest writes to a counter CRDT whose increments are stored individually. A
/// delete is exact if no actor makes more writes than this after the deleter's read and before receiving the
/// delete. Wide updates have a shorter window (`budget.rs`).
pub const FOLD_WINDOW: u64 = 256;

/// The bit that is set in the epoch of a fold actor: the synthetic writer under which a counter CRDT stores
/// the sum of a real writer's older increments. Real epochs count up from 1 and never reach this bit.
const FOLD_BIT: u64 = 1 << 63;

/// Returns the synthetic actor under which a counter CRDT stores the sum of `actor`'s older increments. The
/// incarnation differs as well, because clock truncation treats an actor as retired once a higher epoch of
/// the same incarnation appears.
fn fold_actor(actor: Actor) -> Actor {
    Actor {
        incarnation: !actor.incarnation,
        epoch: actor.epoch | FOLD_BIT,
    }
}

fn is_fold_actor(actor: Actor) -> bool {
    actor.epoch & FOLD_BIT != 0
}

/// Returns the synthetic dot under which the counter write `write` sums up the increments before its actor's
/// latest `window` writes, or `None` if there are no earlier writes.
pub(super) fn fold_dot(write: Dot, window: u64) -> Option<Dot> {
    (write.counter > window).then(|| Dot {
        actor: fold_actor(write.actor),
        counter: write.counter - window,
    })
}

/// Returns the fold dots up to those in `seen` whose totals can have increments both in and beyond `context`.
pub(super) fn partly_covered_folds(context: &Seen, seen: &Seen) -> Seen {
    let (covered, mut folds) = (covered_folds(context), Seen::new());
    for actor in covered.actors() {
        let counter = seen.counter_max(actor);
        folds.insert_up_to(Dot { actor, counter });
    }
    folds.without(&covered).without(context)
}

/// Returns the fold dots (ids of a counter's summed older increments), used or not, whose totals can only
/// consist of writes in `context`.
pub(super) fn covered_folds(context: &Seen) -> Seen {
    covered_folds_of(context, |_| true)
}

/// Returns the fold dots (ids of a counter's summed older increments) that `context` covers, that are not in
/// `seen`, and into which one of `increments` may yet be summed. A removal must also apply to these dots when
/// they arrive. The later folds of `remover` are based on the removal.
pub(super) fn pending_folds(context: &Seen, increments: &Seen, seen: &Seen, remover: Actor) -> Seen {
    let is_unfolded =
        |actor| actor != remover && increments.counter_max(actor) > seen.counter_max(fold_actor(actor));
    covered_folds_of(context, is_unfolded).without(seen)
}

fn covered_folds_of(context: &Seen, is_wanted: impl Fn(Actor) -> bool) -> Seen {
    let mut folds = Seen::new();
    for entry in context.entries() {
        if !is_fold_actor(entry.actor) && is_wanted(entry.actor) {
            folds.insert_up_to(Dot {
                actor: fold_actor(entry.actor),
                counter: entry.counter,
            });
        }
    }
    folds
}

/// Returns the dots of `seen` that identify writes, leaving out fold dots, the synthetic ids under which a
/// counter CRDT stores sums of older increments.
#[must_use]
pub fn without_folds(seen: &Seen) -> Seen {
    seen.without_actors(&seen.actors().filter(|actor| is_fold_actor(*actor)).collect())
}
