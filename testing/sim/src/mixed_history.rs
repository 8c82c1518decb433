//! The history of a key that gets both conditional and unconditional writes, as its clients observed it.
//! [`crate::invariants::mixed`] checks the history.
//!
//! Each write adds a unique item, or removes items. An item is a value, a set member, a map field, or a digit of
//! a counter. It is identified by the number of its write, so a read shows which writes have taken effect.

use std::collections::BTreeMap;

use crate::register::Tick;

/// The number of writes whose digits fit into a counter.
pub const WRITES_MAX: usize = 30;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ItemChange {
    /// Adds the write's item. A put also replaces the items that it has read.
    Add,
    /// Removes the item of the write with this number from a set or map.
    Remove(usize),
    Delete,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Precondition {
    None,
    /// `If-Match` with the ETag of an earlier get.
    Version,
    /// `If-Match: *`.
    Present,
    /// `If-None-Match: *`.
    Absent,
}

/// The first definite response to any attempt of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MixedOutcome {
    Unknown,
    Applied(Tick),
    Rejected(Tick),
    NotApplied,
}

#[derive(Clone, Copy, Debug)]
pub struct MixedWrite {
    pub began: Tick,
    pub change: ItemChange,
    pub precondition: Precondition,
    pub outcome: MixedOutcome,
    /// An attempt has failed, was hedged, or may have missed the write's receipt.
    pub has_uncertain_attempt: bool,
    /// An attempt may take effect after the definite response. Never true within the fault model.
    pub may_act_late: bool,
    /// The write's read counted a fallback.
    pub is_sloppy: bool,
    /// The write's TTL has not ended before this tick.
    pub may_expire_from: Tick,
}

/// A get that counted no fallback.
#[derive(Clone, Debug)]
pub struct MixedRead {
    pub began: Tick,
    pub ended: Tick,
    /// The number of times that each item is present.
    pub items: BTreeMap<usize, u64>,
    /// False for an ordinary get, which can show a conditional write that never takes effect.
    pub is_linearizable: bool,
}

#[derive(Clone, Debug, Default)]
pub struct MixedHistory {
    /// A write's number is its index.
    pub writes: Vec<MixedWrite>,
    pub reads: Vec<MixedRead>,
    /// The requests for the key as a lease. They create a value without an item.
    pub acquisitions: Vec<MixedWrite>,
    /// The last time that a primary garbage collected the key's record.
    pub collected: Option<Tick>,
    last_tick: Tick,
}

impl MixedHistory {
    /// Returns the position of an event that happens now.
    pub fn tick(&mut self) -> Tick {
        self.last_tick += 1;
        self.last_tick
    }

    /// Records the start of a write, and returns its number.
    pub fn begin_write(&mut self, change: ItemChange, precondition: Precondition) -> usize {
        let began = self.tick();
        self.writes.push(MixedWrite::new(began, change, precondition));
        self.writes.len() - 1
    }
}

impl MixedWrite {
    pub fn new(began: Tick, change: ItemChange, precondition: Precondition) -> Self {
        Self {
            began,
            change,
            precondition,
            outcome: MixedOutcome::Unknown,
            has_uncertain_attempt: false,
            may_act_late: false,
            is_sloppy: false,
            may_expire_from: Tick::MAX,
        }
    }

    /// Returns true if the write was acknowledged before `tick`.
    pub fn is_applied_before(&self, tick: Tick) -> bool {
        matches!(self.outcome, MixedOutcome::Applied(ended) if ended < tick)
    }

    /// Returns true if the write may take effect between two ticks.
    pub fn may_act_between(&self, first: Tick, last: Tick) -> bool {
        self.began < last
            && match self.outcome {
                MixedOutcome::Unknown => true,
                MixedOutcome::Applied(ended) => ended > first || self.may_act_late,
                MixedOutcome::Rejected(_) | MixedOutcome::NotApplied => false,
            }
    }
}
