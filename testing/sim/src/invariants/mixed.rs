//! Checks the [history](MixedHistory) of a key with conditional and unconditional writes (I33 to I36).

use dynamo_core::bucket::Conflict;

use super::linearizability::Finding;
use crate::mixed_history::{ItemChange, MixedHistory, MixedOutcome, MixedRead, MixedWrite, Precondition};
use crate::register::Tick;

/// The settings that determine a key's guarantees.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    pub conflict: Conflict,
    /// A read that counts no fallback includes all acknowledged writes.
    pub has_fresh_reads: bool,
    /// Wrong clocks may have made any value expire.
    pub may_expire_early: bool,
}

pub fn check(history: &MixedHistory, conditions: Conditions) -> Result<(), Finding> {
    let checker = Checker {
        writes: &history.writes,
        acquisitions: &history.acquisitions,
        conditions,
    };
    for read in &history.reads {
        checker.check_present_items(read)?;
    }
    if conditions.may_expire_early {
        return Ok(());
    }
    for read in history.reads.iter().filter(|read| read.is_linearizable) {
        (0..history.writes.len()).try_for_each(|number| checker.check_survival(number, read))?;
    }
    (0..history.writes.len()).try_for_each(|number| checker.check_precondition(number))
}

struct Checker<'a> {
    writes: &'a [MixedWrite],
    acquisitions: &'a [MixedWrite],
    conditions: Conditions,
}

impl Checker<'_> {
    /// I34: a rejected write has no effect, and no write counts twice. I35: a deleted item does not return.
    fn check_present_items(&self, read: &MixedRead) -> Result<(), Finding> {
        for (&number, &count) in &read.items {
            let write = self
                .writes
                .get(number)
                .filter(|write| write.change == ItemChange::Add);
            let may_be_shown = |write: &MixedWrite| {
                write.may_act_between(0, read.ended)
                    || (!read.is_linearizable && write.precondition != Precondition::None)
            };
            if count > 1 || !write.is_some_and(may_be_shown) {
                return Err(("I34", format!("{read:?} has write {number}, which is {write:?}")));
            }
            if let Some(remover) =
                (0..self.writes.len()).find(|other| self.has_removed(*other, number, read.began))
            {
                return Err((
                    "I35",
                    format!("{read:?} has write {number}, which write {remover} has removed"),
                ));
            }
        }
        Ok(())
    }

    /// I33: an acknowledged item is present, unless a concurrent or later write may have removed it, or its
    /// TTL may have ended.
    fn check_survival(&self, number: usize, read: &MixedRead) -> Result<(), Finding> {
        let write = &self.writes[number];
        if write.change != ItemChange::Add
            || !write.is_applied_before(read.began)
            || read.items.contains_key(&number)
            || write.may_expire_from < read.ended
        {
            return Ok(());
        }
        // Where the timestamp decides, an earlier write that this one has not read can win.
        let is_ordered_by_time = matches!(self.conditions.conflict, Conflict::Lww | Conflict::Register);
        let since = if is_ordered_by_time && !self.has_read_everything(write) {
            0
        } else {
            write.began
        };
        let may_have_removed = |other: usize| {
            self.can_remove(other, number) && self.writes[other].may_act_between(since, read.ended)
        };
        let may_have_replaced =
            |acquisition: &MixedWrite| self.is_put() && acquisition.may_act_between(since, read.ended);
        if (0..self.writes.len()).any(may_have_removed) || self.acquisitions.iter().any(may_have_replaced) {
            return Ok(());
        }
        Err((
            "I33",
            format!("write {number} is lost: {write:?} is missing from {read:?}"),
        ))
    }

    /// I36: while a key has a value, `If-Match: *` holds and `If-None-Match: *` fails.
    fn check_precondition(&self, number: usize) -> Result<(), Finding> {
        let write = &self.writes[number];
        let ((Precondition::Present, MixedOutcome::Rejected(ended))
        | (Precondition::Absent, MixedOutcome::Applied(ended))) = (write.precondition, write.outcome)
        else {
            return Ok(());
        };
        let is_created =
            |other: &MixedWrite| other.change == ItemChange::Add && other.is_applied_before(write.began);
        let may_be_deleted =
            |other: &MixedWrite| other.change != ItemChange::Add && other.may_act_between(0, ended);
        // In an `lww` bucket, an expired value hides the concurrent ones.
        let mut all_writes = self.writes.iter().chain(self.acquisitions);
        let may_have_expired =
            all_writes.any(|other| other.may_expire_from < ended && other.may_act_between(0, ended));
        if self.writes.iter().any(is_created) && !self.writes.iter().any(may_be_deleted) && !may_have_expired
        {
            return Err((
                "I36",
                format!("write {number} found no value, although the key had one: {write:?}"),
            ));
        }
        Ok(())
    }

    /// Returns true if adding an item replaces the others.
    fn is_put(&self) -> bool {
        matches!(
            self.conditions.conflict,
            Conflict::Siblings | Conflict::Lww | Conflict::Register
        )
    }

    fn can_remove(&self, remover: usize, number: usize) -> bool {
        match self.writes[remover].change {
            ItemChange::Add => self.is_put() && remover != number,
            ItemChange::Remove(item) => item == number,
            ItemChange::Delete => true,
        }
    }

    /// Returns true if the delete or removal `remover` has certainly removed the item `number` before `tick`.
    fn has_removed(&self, remover: usize, number: usize, tick: Tick) -> bool {
        let (removal, write) = (&self.writes[remover], &self.writes[number]);
        // If the removal's read included a failed removal, it had nothing to remove.
        let may_have_hidden = |(index, other): (usize, &MixedWrite)| {
            index != remover
                && other.change != ItemChange::Add
                && other.began < tick
                && !other.is_applied_before(removal.began)
        };
        removal.change != ItemChange::Add
            && self.can_remove(remover, number)
            && removal.is_applied_before(tick)
            && write.is_applied_before(removal.began)
            && !write.may_act_late
            && self.has_read_everything(removal)
            && !self.writes.iter().enumerate().any(may_have_hidden)
    }

    fn has_read_everything(&self, write: &MixedWrite) -> bool {
        let is_fresh = self.conditions.has_fresh_reads && !write.is_sloppy && !write.may_act_late;
        is_fresh || write.precondition != Precondition::None
    }
}
