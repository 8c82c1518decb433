//! The counter CRDT: the sum of the increments of all coordinators. Each coordinator folds only its own
//! increments.

use super::store::{DotIndex, DotMap, DotStore};
use crate::version::{Actor, Dot, Seen};
use crate::wire::{DecodeError, Reader};

/// A counter CRDT. Stores recent increments, each under the dot (unique id) of its write, and totals of older
/// increments under [fold dots](super::fold). An increment that is stored individually can be removed by a
/// delete, or as the duplicate of a retry.
///
/// A total replaces the increments that went into it and is stored under a new dot, so merging counts nothing
/// twice.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Counter {
    /// The counter's sums of older increments, its increments without an idempotency key (op id), and the
    /// running totals of older releases.
    pub(super) totals: DotMap<i64>,
    /// The counter's increments that were written with an idempotency key (op id), by the id of their write.
    pub(super) increments: DotMap<i64>,
}

/// How a write to a counter CRDT stores its increments.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IncrementStorage {
    /// The increment has an idempotency key and is stored under its write's own dot (id), so that the
    /// duplicate from a retry can be removed.
    WithOpId,
    /// The increment is stored under its write's own dot (id), and no idempotency key delays its folding.
    Individual,
    /// The increment is summed with the same writer's earlier increments that have no idempotency key.
    RunningTotal,
}

/// An increment that would take the counter out of the range of `i64`.
#[derive(Debug)]
pub(super) struct Overflow;

impl Counter {
    /// Increments the counter by `amount`, recorded under `dot`, the id of the write.
    ///
    /// # Errors
    /// If the sum would leave the range of `i64`, or move further outside it. The counter is unchanged then.
    pub(super) fn add(&mut self, dot: Dot, amount: i64, storage: IncrementStorage) -> Result<(), Overflow> {
        let before = self.sum();
        let after = before + i128::from(amount);
        if i64::try_from(after).is_err() && after.abs() > before.abs() {
            return Err(Overflow);
        }
        let marks = match storage {
            IncrementStorage::WithOpId => &mut self.increments,
            IncrementStorage::Individual | IncrementStorage::RunningTotal => &mut self.totals,
        };
        let replaced: Vec<(Dot, i64)> = marks_of_actor(marks, dot.actor)
            .filter(|(earlier, _)| *earlier == dot || storage == IncrementStorage::RunningTotal)
            .collect();
        let sum = replaced
            .iter()
            .try_fold(amount, |sum, (_, earlier)| sum.checked_add(*earlier));
        let sum = sum.ok_or(Overflow)?;
        for (earlier, _) in replaced {
            marks.remove(&earlier);
        }
        marks.insert(dot, sum);
        Ok(())
    }

    /// Compacts the counter: replaces the increments of `actor` up to the counter of `fold_dot`, and the
    /// actor's earlier folds, with one total under `fold_dot`. Skips increments that satisfy `is_pinned`, and
    /// those that would make the total overflow.
    pub(super) fn fold(&mut self, actor: Actor, fold_dot: Dot, is_pinned: impl Fn(&Dot) -> bool) {
        let mut candidates: Vec<(Dot, i64)> = marks_of_actor(&self.totals, fold_dot.actor)
            .chain(marks_of_actor(&self.totals, actor))
            .chain(marks_of_actor(&self.increments, actor).filter(|(dot, _)| !is_pinned(dot)))
            .filter(|(dot, _)| dot.counter <= fold_dot.counter)
            .collect();
        // Newest first: a total that is about to overflow is then skipped, and a new total grows next to it.
        candidates.reverse();
        let mut total = 0_i64;
        candidates.retain(|(_, amount)| total.checked_add(*amount).inspect(|sum| total = *sum).is_some());
        if candidates.len() < 2 {
            return;
        }
        for (dot, _) in candidates {
            self.totals.remove(&dot);
            self.increments.remove(&dot);
        }
        self.totals.insert(fold_dot, total);
    }

    /// Replaces the increments of `writes` with one total under `dot`, clamped to the range of `i64`.
    pub(super) fn gather(&mut self, writes: &Seen, dot: Dot) {
        let marks = self
            .totals
            .take_covered(writes)
            .into_iter()
            .chain(self.increments.take_covered(writes));
        if let Some(sum) = marks.map(i128::from).reduce(|sum, amount| sum + amount) {
            self.totals.insert(dot, clamp_sum(sum));
        }
    }

    /// Removes the increments of the writes in `duplicates`, which are retries that were applied twice.
    pub(super) fn remove_duplicates(&mut self, duplicates: &[Dot]) {
        for dot in duplicates {
            self.increments.remove(dot);
        }
    }

    /// Returns the counter's value, the sum of all increments, clamped to the range of `i64`.
    pub(super) fn value(&self) -> i64 {
        clamp_sum(self.sum())
    }

    pub(super) fn read(reader: &mut Reader, dot_index: &DotIndex) -> Result<Self, DecodeError> {
        Ok(Self {
            totals: DotMap::read(reader, dot_index)?,
            increments: DotMap::read(reader, dot_index)?,
        })
    }

    fn sum(&self) -> i128 {
        let amounts = self.totals.iter().chain(self.increments.iter());
        amounts.map(|(_, amount)| i128::from(*amount)).sum()
    }
}

impl DotStore for Counter {
    fn join(&mut self, seen: &Seen, other: &Self, other_seen: &Seen) {
        self.totals.join(seen, &other.totals, other_seen);
        self.increments.join(seen, &other.increments, other_seen);
    }

    fn drop_covered(&mut self, removed: &Seen) {
        self.totals.drop_covered(removed);
        self.increments.drop_covered(removed);
    }

    fn is_empty(&self) -> bool {
        self.totals.is_empty() && self.increments.is_empty()
    }

    fn add_dots(&self, dots: &mut Seen) {
        self.totals.add_dots(dots);
        self.increments.add_dots(dots);
    }

    fn put(&self, out: &mut Vec<u8>, dot_index: &DotIndex) {
        self.totals.put(out, dot_index);
        self.increments.put(out, dot_index);
    }
}

/// Clamps the sum of a counter's increments to the range of `i64`.
pub(super) fn clamp_sum(sum: i128) -> i64 {
    sum.clamp(i128::from(i64::MIN), i128::from(i64::MAX)) as i64
}

fn marks_of_actor(marks: &DotMap<i64>, actor: Actor) -> impl Iterator<Item = (Dot, i64)> + '_ {
    marks.of_actor(actor).iter().copied()
}
