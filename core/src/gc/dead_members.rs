//! Makes garbage collection wait for the members that were declared dead. Such a member may only be cut off,
//! and have acknowledged writes. Its records can be merged for as long as no tombstone has been collected
//! without it.
//!
//! Each member keeps its own list. Every round of garbage collection needs every member, so a member that
//! still awaits a dead member knows that nothing has been collected, and can accept the dead member's records
//! by itself.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::transition::Layouts;
use crate::types::MemberId;
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};

/// A member's view of both sides of the wait. Times are Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeadMembers {
    /// The end of the wait for each dead member.
    until_ms: BTreeMap<MemberId, u64>,
    /// The time since which this member has reached no majority, so that the others may have declared it
    /// dead.
    isolated_since_ms: Option<u64>,
}

impl DeadMembers {
    /// Starts to wait for the members that `layouts` declares dead. `before` is `None` at startup.
    ///
    /// Stops waiting for a member that is readmitted before it has left the ring, because it keeps its records.
    /// An ID that is added again later belongs to another store, so that wait continues.
    pub fn on_rings(&mut self, before: Option<&Layouts>, layouts: &Layouts, until_ms: u64) {
        for member in before.into_iter().flat_map(Layouts::dead) {
            if layouts.base().ring().index_of(member).is_some() && layouts.has_complete_data(member) {
                self.until_ms.remove(member);
            }
        }
        for member in layouts.dead() {
            let end_ms = self.until_ms.entry(member.clone()).or_insert(until_ms);
            if before.is_some_and(|before| !before.dead().contains(member)) {
                *end_ms = until_ms;
            }
        }
    }

    /// Returns the members whose records are still accepted, each with the end of its wait.
    pub fn awaited(&self, now_ms: u64) -> impl Iterator<Item = (&MemberId, u64)> {
        let all = self.until_ms.iter().map(|(member, until_ms)| (member, *until_ms));
        all.filter(move |(_, until_ms)| now_ms < *until_ms)
    }

    pub fn is_awaited(&self, member: &MemberId, now_ms: u64) -> bool {
        self.awaited(now_ms).any(|(awaited, _)| awaited == member)
    }

    /// Ends the wait for `member`.
    pub fn release(&mut self, member: &MemberId, now_ms: u64) {
        if let Some(until_ms) = self.until_ms.get_mut(member) {
            *until_ms = now_ms.min(*until_ms);
        }
    }

    /// Removes the waits that ended a grace period ago, so that no accepted record is still in transit. A
    /// removed wait never resumes, even if the clock steps back.
    pub fn remove_ended(&mut self, now_ms: u64, grace_ms: u64) {
        self.until_ms
            .retain(|_, until_ms| now_ms < until_ms.saturating_add(grace_ms));
    }

    pub fn blocks_collection(&self) -> bool {
        !self.until_ms.is_empty()
    }

    pub fn set_isolated(&mut self, is_isolated: bool, now_ms: u64) {
        self.isolated_since_ms = is_isolated.then(|| self.isolated_since_ms.unwrap_or(now_ms));
    }

    /// Returns true if this member has been isolated for so long that the others may no longer wait for it.
    pub fn may_be_abandoned(&self, now_ms: u64, wait_ms: u64) -> bool {
        self.isolated_since_ms
            .is_some_and(|since_ms| since_ms.saturating_add(wait_ms) <= now_ms)
    }

    /// Returns the encoding: the start of the isolation or 0, and then each member's ID and the end of its
    /// wait.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(&mut out, self.isolated_since_ms.unwrap_or(0));
        for (member, until_ms) in &self.until_ms {
            put_bytes(&mut out, member.as_str().as_bytes());
            put_varint(&mut out, *until_ms);
        }
        out
    }

    /// Reverses [`encode`](Self::encode).
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let mut members = Self {
            isolated_since_ms: Some(reader.varint()?).filter(|since_ms| *since_ms > 0),
            ..Self::default()
        };
        while reader.remaining() > 0 {
            let member = MemberId::new(&*String::from_utf8_lossy(&reader.bytes()?));
            let member = member.map_err(|_| DecodeError::Invalid("member ID"))?;
            members.until_ms.insert(member, reader.varint()?);
        }
        Ok(members)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collection_resumes_a_grace_period_after_records_are_no_longer_accepted() {
        let member = MemberId::new("n1").unwrap();
        for (released_ms, end_ms) in [(5000, 1000), (300, 300)] {
            let mut dead = DeadMembers {
                until_ms: [(member.clone(), 1000)].into(),
                isolated_since_ms: Some(7),
            };
            dead.release(&member, released_ms);
            assert_eq!(DeadMembers::decode(dead.encode().into()).as_ref(), Ok(&dead));
            assert!(dead.is_awaited(&member, end_ms - 1) && !dead.is_awaited(&member, end_ms));
            dead.remove_ended(end_ms + 99, 100);
            assert!(dead.blocks_collection());
            dead.remove_ended(end_ms + 100, 100);
            assert!(!dead.blocks_collection() && !dead.is_awaited(&member, 0));
        }
    }

    #[test]
    fn isolation_counts_from_its_start_until_a_majority_is_reached() {
        let mut dead = DeadMembers::default();
        dead.set_isolated(true, 100);
        dead.set_isolated(true, 500);
        assert!(!dead.may_be_abandoned(1099, 1000) && dead.may_be_abandoned(1100, 1000));
        dead.set_isolated(false, 2000);
        dead.set_isolated(true, 3000);
        assert!(!dead.may_be_abandoned(3999, 1000));
    }
}
