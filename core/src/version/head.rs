//! The part of a record that conditional writes replace. See
//! `docs/adr/0028-linearizable-conditional-writes.md`.

use super::receipt::{Receipt, WriteId};
use super::state::KeyState;

/// The incarnation in the dots of conditional puts and deletes, which no node has. The dot's counter is the
/// [`Revision`] under which the write was first proposed.
pub const CONDITIONAL_INCARNATION: u64 = u64::from_be_bytes(*b"revision");

/// The position of a [`Head`] in the order of its key's conditional operations: the round of the
/// coordinator's ballot, then a sequence number within that round. Fits into the counter of a dot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Revision {
    pub round: u32,
    pub sequence: u16,
}

/// A key's latest conditional write in one region. A merge keeps each region's head with the highest revision
/// and discards the other head entirely, so a proposal that lost leaves no trace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Head {
    /// The [number](crate::regions::Roster::head_region) of the region that ordered the write; 0 without
    /// regions. The revisions of two regions are not comparable.
    pub region: u64,
    pub revision: Revision,
    /// The written version, and the dots that it supersedes. Has no head itself.
    pub write: KeyState,
    /// The receipts of the operations that take effect if this head reaches a majority, oldest first.
    pub pending: Vec<Receipt>,
    /// The receipts of earlier operations that have taken effect. A replica that votes for this head adds
    /// them to its receipt log.
    pub confirmed: Vec<Receipt>,
}

impl Revision {
    /// Returns the revision as one number with the same ordering.
    pub fn to_u64(self) -> u64 {
        u64::from(self.round) << u16::BITS | u64::from(self.sequence)
    }

    /// Reverses [`to_u64`](Self::to_u64). Returns `None` if `number` has more than 48 bits.
    pub fn from_u64(number: u64) -> Option<Self> {
        Some(Self {
            round: u32::try_from(number >> u16::BITS).ok()?,
            sequence: number as u16,
        })
    }
}

impl Head {
    /// Returns the receipt of the write `id`, if this head carries it.
    pub fn receipt(&self, id: WriteId) -> Option<Receipt> {
        let mut receipts = self.pending.iter().chain(&self.confirmed);
        receipts.find(|receipt| receipt.id == id).copied()
    }

    /// Returns the head with the higher revision. Two heads with one revision are the same proposal, and
    /// differ only in the versions and dots that each replica has since dropped.
    pub(super) fn join(&self, other: &Self) -> Self {
        if self.revision != other.revision {
            return std::cmp::max_by_key(self, other, |head| head.revision).clone();
        }
        let mut write = self.write.clone();
        write.merge(&other.write);
        Self {
            region: self.region,
            revision: self.revision,
            write,
            pending: (&self.pending).max(&other.pending).clone(),
            confirmed: (&self.confirmed).max(&other.confirmed).clone(),
        }
    }
}
