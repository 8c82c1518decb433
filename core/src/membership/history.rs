//! Rollback detection: a member announces how much of its data is synced, so that peers can later tell that
//! its volume was rolled back.
//!
//! A member announces the sequence number up to which its store is synced. Peers keep this announcement, also
//! for the member's previous incarnation. Every digest that the member sends includes a [`HistoryClaim`] with
//! the sequence numbers that its store actually has. A peer that has seen a higher number sends back the
//! entry that proves it. Paper: §4.8.1 (which has no such check).

use super::view::View;
use crate::{
    mutant,
    types::{Incarnation, MemberId},
};

/// Minimum interval between a member's gossip announcements of the storage sequence number up to which its
/// store is synced. Peers use the number to detect a rolled-back volume.
pub const ANNOUNCE_INTERVAL_MS: u64 = 10_000;

/// Maximum number of its own incarnations that a member records while no peer has confirmed that its store is
/// current. At this number, the rollback check for a missing incarnation is skipped until a peer confirms the
/// store.
pub const UNCONFIRMED_INCARNATIONS_MAX: usize = 64;

/// A member's own incarnation history, as found on disk at startup. It is compared with the peers' records to
/// detect a rolled-back volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelfHistory {
    /// The last incarnation whose store a peer has confirmed, unless it is the current incarnation.
    pub previous: Option<Incarnation>,
    /// The incarnations between `previous` and the current one, at most 64. No peer has confirmed them, and
    /// checking `previous` also reveals any data that they lost.
    pub unconfirmed: Vec<Incarnation>,
    /// The storage sequence number that the store was recovered to at startup.
    pub recovered: u64,
}

impl SelfHistory {
    /// Builds the member's incarnation history at startup, for detecting a rolled-back volume.
    ///
    /// - `persisted`: the history that the previous process persisted, if no peer has confirmed the store
    ///   since.
    /// - `last`: the incarnation of the previous process.
    /// - `current`: the current incarnation.
    /// - `was_confirmed`: true if a peer has ever confirmed the store.
    pub fn at_start(
        persisted: Option<Self>,
        last: Option<Incarnation>,
        current: Incarnation,
        was_confirmed: bool,
        recovered: u64,
    ) -> Self {
        mutant!("RestartDropsHistory", let persisted = None);
        mutant!("EmptyStoreComparesOldIncarnation", let was_confirmed = true);
        match (persisted, last) {
            // Keep the unconfirmed history, so that restarts cannot hide data that an earlier incarnation
            // lost.
            (Some(mut persisted), Some(last)) => {
                persisted.record_restart(last);
                persisted
            }
            _ => Self {
                previous: last.filter(|last| was_confirmed && *last != current),
                unconfirmed: Vec::new(),
                recovered,
            },
        }
    }

    /// Records a restart that happened before any peer confirmed that the store was not rolled back. `last`
    /// is the incarnation before the restart.
    pub fn record_restart(&mut self, last: Incarnation) {
        let is_recorded = self.previous == Some(last) || self.unconfirmed.last() == Some(&last);
        if !is_recorded && self.unconfirmed.len() < UNCONFIRMED_INCARNATIONS_MAX {
            self.unconfirmed.push(last);
        }
    }

    /// Returns true if `peer_known`, an incarnation that peers know, is later than `previous` but missing
    /// from this history. The volume is then an older copy.
    pub(super) fn is_missing(&self, current: Incarnation, peer_known: Incarnation) -> bool {
        let Some(previous) = self
            .previous
            .filter(|_| self.unconfirmed.len() < UNCONFIRMED_INCARNATIONS_MAX)
        else {
            return false;
        };
        let between =
            previous.generation < peer_known.generation && peer_known.generation <= current.generation;
        mutant!("LaterGenerationHidesLoss", return false);
        between && peer_known != current && !self.unconfirmed.contains(&peer_known)
    }
}

/// An incarnation of a member, with the storage sequence number that its store has reached. Used to detect a
/// rolled-back volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IncarnationProgress {
    pub incarnation: Incarnation,
    /// The highest storage sequence number that the member's store has for this incarnation.
    pub synced: u64,
}

/// The incarnations and synced sequence numbers that the sender of a gossip digest has on disk. Peers check
/// them against the sender's earlier announcements, to detect a rolled-back volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryClaim {
    /// The member that sent the gossip digest, whose store the claim describes.
    pub member: MemberId,
    /// The gossip sender's current and previous incarnation, each with the storage sequence number that it
    /// has on disk. At most [`CLAIMED_INCARNATIONS_MAX`].
    pub incarnations: Vec<IncarnationProgress>,
}

/// Maximum number of incarnations in one [`HistoryClaim`]. Never exceeded: a node lists only its current and
/// its previous incarnation.
pub const CLAIMED_INCARNATIONS_MAX: usize = 2;

/// Rate-limits a member's gossip announcements of the storage sequence number up to which its store is
/// synced.
#[derive(Clone, Copy, Debug)]
pub struct Announcer {
    interval_ms: u64,
    last_ms: Option<u64>,
}

impl Announcer {
    /// Creates an announcer that publishes the store's synced sequence number by gossip at most once per
    /// `interval_ms`. The first announcement is not delayed.
    pub fn new(interval_ms: u64) -> Self {
        Self {
            interval_ms,
            last_ms: None,
        }
    }

    /// Publishes `synced`, the storage sequence number up to which the local store is durable, in this node's
    /// gossip entry. Peers use the number to detect a rolled-back volume. Returns false and changes nothing
    /// if the number has not grown or the announcement interval has not passed.
    ///
    /// `now_ms` is monotonic. `synced` must not cover writes that are not yet synced to disk.
    pub fn announce(&mut self, view: &mut View, synced: u64, now_ms: u64) -> bool {
        let too_soon = self
            .last_ms
            .is_some_and(|last_ms| now_ms < last_ms.saturating_add(self.interval_ms));
        if too_soon || synced <= view.me().synced {
            return false;
        }
        self.last_ms = Some(now_ms);
        view.update_self(|me| me.synced = synced);
        true
    }
}
