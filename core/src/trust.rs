//! The state machine that decides whether the local store can be trusted. Paper: §4.4, §4.8.1.
//!
//! A volume can be wiped or rolled back without leaving a trace on the volume itself. Only peers can detect
//! this, because they remember the state that the member has announced. [`Trust`] therefore tracks two
//! things.
//!
//! [`Confirmation`]: whether a peer has confirmed, since this process started, that the store is not stale.
//!
//! ```text
//!   start at a new address    start at the same address    first start of an empty store
//!          │                          │                               │
//!          ▼       on_activated       ▼      timeout, or no peers     ▼
//!      Inactive ────────────────▶ Awaiting ─────────────────────▶ Unconfirmed
//!                                     │                               │
//!                                     └────────▶ Confirmed ◀──────────┘
//!                                               on_confirmed
//! ```
//!
//! In a new cluster, no peer can confirm a store yet. A store that restarts at the same address without ever
//! having been confirmed therefore becomes `Unconfirmed` at the first response, which shows that the member was
//! not removed.
//!
//! [`Integrity`]: whether the store is known to lack writes. It can change in every confirmation state, and
//! is persisted, so that a process can start in any of its states.
//!
//! ```text
//!                  on_data_loss (emptied), begin_recovery
//!       Intact ───────────────────────────────────────────▶ Suspect
//!         │    ◀───────────────────────────────────────────  │   ▲
//!         │                     on_recovered                 │   │ the replicas are merged, or an
//!         │                                     on_data_loss │   │ administrator accepts the loss
//!         │ on_data_loss (rolled back)         (rolled back) ▼   │
//!         └──────────────────────────────────────────────▶ RolledBack ──▶ quarantined; the process exits
//! ```
//!
//! | state | serves reads | also stores each write as a hint |
//! |---|---|---|
//! | `Inactive`, `Awaiting` | no | yes |
//! | `Unconfirmed` | yes | if the store may be a rolled-back copy |
//! | `Confirmed` | yes | no |
//! | and `Suspect` | only for recovered partitions | as above |
//! | and `RolledBack` | no | yes |

use std::collections::BTreeSet;

use crate::{
    health::{Condition, Conditions},
    mutant,
    recovery::Recovery,
    types::{Incarnation, MemberId, PartitionId},
};

mod startup;

pub use startup::{EPOCH_FIRST, IncarnationOrigin, LastRun, StartupIncarnation};

/// Time after startup for which a node rejects reads while it waits for a peer to confirm that its store was
/// not wiped or rolled back.
const WAIT_MS_MAX: u64 = 3000;
/// Minimum number of gossip rounds before a starting node stops waiting for a peer to confirm that its store
/// is current, so that a paused process does not time out without contacting any peer.
const ROUNDS_MIN: u64 = 3;

/// Whether a peer has confirmed that the local store is not stale, that is, was not wiped or rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// The store was started at a new address, and the node does not act as its member until it has checked
    /// that the store is not a copy of a running member's volume.
    Inactive,
    /// The node rejects reads while it waits for a peer to confirm that its store was not wiped or rolled
    /// back.
    Awaiting,
    /// The node serves reads without confirmation: it has waited long enough, has no peers, or has a new
    /// store.
    Unconfirmed,
    /// A peer has confirmed that the local store is current: the peer remembers no later state of this member
    /// than the store has.
    Confirmed,
}

/// Whether the local store is known to lack writes that it has acknowledged.
#[derive(Debug)]
pub enum Integrity {
    /// The local store is not known to have lost any acknowledged write.
    Intact,
    /// The store may lack writes, and recovers them from the other primaries.
    Suspect(Recovery),
    /// The store was rolled back, and it is undecided whether it is quarantined or merged. It may hold
    /// records that all other replicas have since garbage-collected.
    RolledBack(Recovery),
}

impl From<Option<Recovery>> for Integrity {
    fn from(recovery: Option<Recovery>) -> Self {
        match recovery {
            None => Self::Intact,
            Some(recovery) if recovery.is_undecided() => Self::RolledBack(recovery),
            Some(recovery) => Self::Suspect(recovery),
        }
    }
}

/// Distinguishes the successive recoveries of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryId(u64);

/// The kind of data loss detected when peers remember a later state of a member than its store has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    /// The volume was wiped. The member continues as a new incarnation and recovers its data from other
    /// replicas.
    Emptied,
    /// The volume was rolled back. It may hold keys that have since been deleted and garbage-collected
    /// everywhere else, so it may be quarantined if the other replicas are intact. See
    /// [`RollbackDecision`](crate::recovery::RollbackDecision).
    RolledBack,
}

/// The properties of a store at the start of the process that determine whether it can be trusted to have all
/// its writes.
#[derive(Debug)]
pub struct StoreAtStart {
    /// The reason why the member's incarnation was kept or replaced at startup.
    pub origin: IncarnationOrigin,
    /// True if a peer confirmed, during an earlier run, that the store had not been wiped or rolled back.
    pub was_confirmed: bool,
    /// True if the node's address differs from the one that the member announced last.
    pub has_new_address: bool,
    /// The persisted progress of recovering lost writes, if the previous process left a recovery unfinished.
    pub recovery: Option<Recovery>,
}

/// Tracks whether the local store can be trusted to have all its acknowledged writes, which determines
/// whether the node may serve reads. The module documentation has the state diagrams.
#[derive(Debug)]
pub struct Trust {
    /// Whether a peer has confirmed that the store is current. Stays `Awaiting` after the timeout;
    /// [`confirmation`](Self::confirmation) accounts for that.
    confirmation: Confirmation,
    integrity: Integrity,
    recovery_id: RecoveryId,
    origin: IncarnationOrigin,
    was_confirmed: bool,
    has_new_address: bool,
    /// True if the base ring lists no other member.
    is_sole_member: bool,
    /// Monotonic time since which the node has acted as its member. The timeout for a peer to confirm that
    /// the store is current counts from this time.
    active_since_ms: u64,
    gossip_rounds: u64,
    /// Peers that have confirmed the local store as current: they remember no later state of this member than
    /// the store has.
    confirming_peers: BTreeSet<MemberId>,
    /// Describes the conflict if peers treat another node as this member.
    id_conflict: Option<String>,
    /// The time that the store's data dated from at startup, in Unix milliseconds; 0 if unknown. If the
    /// volume was rolled back, later writes are missing.
    snapshot_ms: u64,
    /// True if the node has agreed to tombstone garbage collection since startup.
    has_agreed_to_gc: bool,
    was_queried_by_rolled_back_peer: bool,
}

/// Events.
impl Trust {
    /// Creates the local store's trust state at startup. `now_ms` is the current monotonic time.
    pub fn new(store: StoreAtStart, now_ms: u64) -> Self {
        let has_run = store.was_confirmed || store.origin != IncarnationOrigin::First;
        mutant!("YoungStoreServesAtOnce", let has_run = store.was_confirmed);
        let confirmation = match (has_run, store.has_new_address) {
            (_, true) => Confirmation::Inactive,
            (true, false) => Confirmation::Awaiting,
            (false, false) => Confirmation::Unconfirmed,
        };
        Self {
            confirmation,
            integrity: store.recovery.into(),
            recovery_id: RecoveryId(0),
            origin: store.origin,
            was_confirmed: store.was_confirmed,
            has_new_address: store.has_new_address,
            is_sole_member: false,
            active_since_ms: now_ms,
            gossip_rounds: 0,
            confirming_peers: BTreeSet::new(),
            id_conflict: None,
            snapshot_ms: 0,
            has_agreed_to_gc: false,
            was_queried_by_rolled_back_peer: false,
        }
    }

    /// Records that the node has begun to act as its member. The confirmation timeout counts from `now_ms`.
    pub fn on_activated(&mut self, now_ms: u64) {
        self.active_since_ms = now_ms;
        if self.confirmation == Confirmation::Inactive {
            self.confirmation = Confirmation::Awaiting;
        }
        self.stop_waiting_without_peers();
    }

    /// Records the member count of a ring that has taken effect. A sole member serves reads without waiting
    /// for a peer to confirm that its store is current.
    pub fn on_base_ring(&mut self, members: usize) {
        self.is_sole_member = members == 1;
        self.stop_waiting_without_peers();
    }

    fn stop_waiting_without_peers(&mut self) {
        if self.is_sole_member && self.confirmation == Confirmation::Awaiting {
            self.confirmation = Confirmation::Unconfirmed;
        }
    }

    /// Counts a gossip round towards the timeout for a peer to confirm that the local store is current,
    /// whether or not the peer responded.
    pub fn on_gossip_round_finished(&mut self) {
        self.gossip_rounds += 1;
    }

    /// Records that `peer` remembers no later state of this member than the store has. Returns true the first
    /// time for each peer. Ignored while the store is known to be rolled back.
    pub fn on_peer_response(&mut self, peer: &MemberId) -> bool {
        if self.confirmation == Confirmation::Awaiting && !self.was_confirmed && !self.has_new_address {
            self.confirmation = Confirmation::Unconfirmed;
        }
        !self.is_rolled_back()
            && !self.confirming_peers.contains(peer)
            && self.confirming_peers.insert(peer.clone())
    }

    /// Records that a peer has confirmed that the local store was not wiped or rolled back. The caller must
    /// have persisted the confirmation.
    pub fn on_confirmed(&mut self) {
        self.confirmation = Confirmation::Confirmed;
    }

    /// Records that peers treat another node as this member, which blocks reads until the store is confirmed.
    /// Returns true the first time.
    pub fn on_id_conflict(&mut self, description: String) -> bool {
        self.id_conflict.replace(description).is_none()
    }

    /// Handles a peer's report of an incarnation of this member, or of synced writes, that the store lacks.
    /// Returns the kind of loss, and true if a new recovery has begun, which the caller must persist. That
    /// recovery pulls no data during the first `delay_ms`.
    pub fn on_data_loss(
        &mut self,
        current_incarnation: Incarnation,
        peer_known: Incarnation,
        now_ms: u64,
        delay_ms: u64,
    ) -> (DataLoss, bool) {
        // If peers remember a later state of the current incarnation, or the store has moved, the store is a
        // rolled-back copy even if it has never been confirmed.
        let is_emptied = !self.was_confirmed
            && peer_known.id != current_incarnation.id
            && self.origin != IncarnationOrigin::Moved;
        let loss = if is_emptied {
            DataLoss::Emptied
        } else {
            DataLoss::RolledBack
        };
        let recovery = match (loss, self.recovery()) {
            (DataLoss::Emptied, None) => Recovery::begin(now_ms, delay_ms),
            (DataLoss::RolledBack, current) if current.and_then(Recovery::rollback).is_none() => {
                Recovery::for_rolled_back(self.snapshot_ms, current.is_some(), now_ms, delay_ms)
            }
            // The loss was already detected.
            _ => return (loss, false),
        };
        self.begin_recovery(recovery);
        (loss, true)
    }

    /// Marks the local store as lacking writes and starts `recovery`, replacing any recovery in progress.
    pub fn begin_recovery(&mut self, recovery: Recovery) -> RecoveryId {
        self.integrity = Some(recovery).into();
        self.recovery_id.0 += 1;
        self.recovery_id
    }

    /// Runs `update` on the recovery in progress, and leaves `RolledBack` if `update` decides to merge.
    /// Returns `None` if the store is intact.
    pub fn update_recovery<T>(&mut self, update: impl FnOnce(&mut Recovery) -> T) -> Option<T> {
        let (Integrity::Suspect(recovery) | Integrity::RolledBack(recovery)) = &mut self.integrity else {
            return None;
        };
        let result = update(recovery);
        self.integrity = match std::mem::replace(&mut self.integrity, Integrity::Intact) {
            Integrity::RolledBack(recovery) => Some(recovery).into(),
            unchanged => unchanged,
        };
        Some(result)
    }

    /// Records that the recovery `id` has ended, so that the store is intact. Returns false, and changes
    /// nothing, if another data loss has replaced that recovery.
    pub fn on_recovered(&mut self, id: RecoveryId) -> bool {
        let is_current = id == self.recovery_id;
        if is_current {
            self.integrity = Integrity::Intact;
        }
        is_current
    }

    /// Sets the time that the store's data dates from, used to date a rolled-back volume, in Unix
    /// milliseconds, to the value that was on disk at startup.
    pub fn set_snapshot_ms(&mut self, snapshot_ms: u64) {
        self.snapshot_ms = snapshot_ms;
    }

    /// Records that the node has agreed to tombstone garbage collection, so that it reports its data as
    /// current to rolled-back peers instead of reporting the snapshot time from startup.
    pub fn on_gc_agreed(&mut self) {
        self.has_agreed_to_gc = true;
    }

    /// Records that a rolled-back peer has queried this store's condition. If this store turns out to be
    /// rolled back too, it is then merged instead of quarantined.
    pub fn on_query_from_rolled_back_peer(&mut self) {
        self.was_queried_by_rolled_back_peer = true;
    }
}

/// Queries.
impl Trust {
    /// The conditions that [`conditions`](Self::conditions) decides.
    pub const CONDITIONS: Conditions = Conditions::of(&[
        Condition::IdConflict,
        Condition::RolledBack,
        Condition::Confirming,
        Condition::AwaitingPeers,
        Condition::Recovering,
        Condition::Unconfirmed,
        Condition::PossiblyOutdated,
    ]);

    /// Returns the store's conditions in `partition`, or in any partition. A [healthy](Self::is_healthy) store has
    /// none.
    ///
    /// `knows_all_rings` returns true if the member knows all rings for which an earlier incarnation may have
    /// confirmed transition steps. Otherwise a recovering store may not have pulled from the current owners.
    pub fn conditions(
        &self,
        partition: Option<PartitionId>,
        knows_all_rings: impl FnOnce() -> bool,
        now_ms: u64,
    ) -> Conditions {
        let is_recovering = self.recovery().is_some_and(|recovery| {
            partition.is_none_or(|partition| !recovery.can_serve_reads(partition) || !knows_all_rings())
        });
        let (is_rolled_back, is_waiting) = (self.is_rolled_back(), self.is_waiting(now_ms));
        let candidates = [
            (Condition::IdConflict, self.id_conflict().is_some()),
            (Condition::RolledBack, is_rolled_back),
            (Condition::Confirming, is_waiting),
            (Condition::AwaitingPeers, !self.can_coordinate(now_ms)),
            (Condition::Recovering, is_recovering),
            (
                Condition::Unconfirmed,
                !is_rolled_back && self.may_be_quarantined(),
            ),
            (
                Condition::PossiblyOutdated,
                !is_rolled_back && self.may_have_obsolete_values(now_ms),
            ),
        ];
        let present = candidates.into_iter().filter(|(_, is_present)| *is_present);
        present.map(|(condition, _)| condition).collect()
    }

    /// Returns whether a peer has confirmed that the local store is current, accounting for the wait's
    /// timeout at the monotonic time `now_ms`.
    pub fn confirmation(&self, now_ms: u64) -> Confirmation {
        match self.confirmation {
            Confirmation::Awaiting if self.has_timed_out(now_ms) => Confirmation::Unconfirmed,
            state => state,
        }
    }

    fn has_timed_out(&self, now_ms: u64) -> bool {
        let has_waited = now_ms.saturating_sub(self.active_since_ms) > WAIT_MS_MAX;
        mutant!("SleepCountsAsWaiting", return has_waited);
        has_waited && self.gossip_rounds >= ROUNDS_MIN
    }

    /// Returns true if a peer has confirmed since startup that the local store was not wiped or rolled back.
    pub fn is_confirmed(&self) -> bool {
        self.confirmation == Confirmation::Confirmed
    }

    /// Returns true if the base ring has other members, and no peer has responded since startup.
    pub fn is_awaiting_first_response(&self) -> bool {
        !self.is_sole_member && self.confirming_peers.is_empty()
    }

    /// Returns true in normal operation: a peer has confirmed that the local store is current, and no data
    /// loss is known.
    pub fn is_healthy(&self) -> bool {
        self.is_confirmed() && matches!(self.integrity, Integrity::Intact)
    }

    /// Returns true while it is undecided whether a rolled-back store is quarantined or merged.
    pub fn is_rolled_back(&self) -> bool {
        matches!(self.integrity, Integrity::RolledBack(_))
    }

    /// Returns the recovery in progress, or `None` if the store is intact.
    pub fn recovery(&self) -> Option<&Recovery> {
        match &self.integrity {
            Integrity::Intact => None,
            Integrity::Suspect(recovery) | Integrity::RolledBack(recovery) => Some(recovery),
        }
    }

    /// Returns the ID of the most recent recovery.
    pub fn recovery_id(&self) -> RecoveryId {
        self.recovery_id
    }

    /// Returns true if the node must reject all reads, because its store may be stale or may be a copy.
    pub fn blocks_reads(&self, now_ms: u64) -> bool {
        self.is_waiting(now_ms) || self.is_rolled_back() || self.id_conflict().is_some()
    }

    fn is_waiting(&self, now_ms: u64) -> bool {
        matches!(
            self.confirmation(now_ms),
            Confirmation::Inactive | Confirmation::Awaiting
        )
    }

    /// Returns true if the node may coordinate writes, that is, assign dots. Until its store is confirmed, it
    /// must wait in three cases:
    ///
    /// - It is still waiting for a peer. The member may have been declared dead while it was down, and would
    ///   then quarantine the writes that it has acknowledged with W = 1.
    /// - It kept its incarnation after a clean shutdown and still blocks reads. The store may be a
    ///   rolled-back copy whose next dots have already been used.
    /// - Its store has just replaced a quarantined store, so the rings that it knows may have been retired.
    ///   With W = 1 it would acknowledge writes that no read would find.
    pub fn can_coordinate(&self, now_ms: u64) -> bool {
        let may_be_removed = self.is_waiting(now_ms);
        mutant!("RemovedMemberCoordinates", let may_be_removed = false);
        let may_reuse_dots = self.origin == IncarnationOrigin::Kept && self.blocks_reads(now_ms);
        let may_use_retired_ring =
            self.recovery().is_some() && self.is_fresh() && !self.has_timed_out(now_ms);
        self.is_confirmed() || !(may_be_removed || may_reuse_dots || may_use_retired_ring)
    }

    /// Returns true if the store is new: no peer has confirmed its state in this run or an earlier one.
    fn is_fresh(&self) -> bool {
        !self.was_confirmed && !self.is_confirmed()
    }

    /// Returns true if the store is rolled back or may still turn out to be. A store that has never been
    /// confirmed, and whose incarnation is neither `Kept` nor `Moved`, is not treated as a possible copy.
    pub fn may_be_quarantined(&self) -> bool {
        let may_be_copy =
            self.was_confirmed || matches!(self.origin, IncarnationOrigin::Kept | IncarnationOrigin::Moved);
        self.is_rolled_back() || (may_be_copy && !self.is_confirmed() && !self.is_sole_member)
    }

    /// Returns true if the store's old values may have been compacted or collected elsewhere since. Excludes a
    /// store that serves without ever having been confirmed, as after a restart in a cluster's first seconds.
    pub fn may_have_obsolete_values(&self, now_ms: u64) -> bool {
        self.may_be_quarantined() && (self.was_confirmed || self.blocks_reads(now_ms))
    }

    /// Returns true if a peer's gossip response would confirm the still unconfirmed store. A response from a
    /// peer that cannot confirm (see [`cannot_confirm_peer`](Self::cannot_confirm_peer)) counts only after
    /// the timeout, when no better-informed peer seems to exist, as in a new cluster.
    pub fn accepts_confirmation(&self, peer_cannot_confirm: bool, now_ms: u64) -> bool {
        !self.is_rolled_back() && !self.is_confirmed() && (!peer_cannot_confirm || self.has_timed_out(now_ms))
    }

    /// Returns true if this node knows too little of a peer's history for its gossip response to confirm that
    /// the peer's store was not wiped or rolled back. Any of these conditions is sufficient:
    ///
    /// - This node's own store started empty and is still unconfirmed.
    /// - This node's view has lost state that its earlier incarnations received (`view_is_complete` is
    ///   false).
    /// - This node blocks reads, and the peer started empty (`peer_has_ring` is false). This node would know
    ///   the peer only from the peer's own announcements, and would later confirm the peer's store on that
    ///   basis.
    pub fn cannot_confirm_peer(&self, view_is_complete: bool, peer_has_ring: bool, now_ms: u64) -> bool {
        if self.is_fresh() {
            mutant!("EmptiedPeerConfirms", return false);
            return true;
        }
        mutant!("SuspectPeerConfirms", let view_is_complete = true);
        mutant!("UnconfirmedPeerConfirms", let peer_has_ring = true);
        !view_is_complete || (self.blocks_reads(now_ms) && !peer_has_ring)
    }

    /// Returns the first of `peers` that has not confirmed yet that the local store is current. Until all
    /// have, the store may still turn out to be rolled back, regardless of which peer responded first.
    pub fn first_pending_peer<'a>(
        &self,
        mut peers: impl Iterator<Item = &'a MemberId>,
    ) -> Option<&'a MemberId> {
        peers.find(|peer| !self.confirming_peers.contains(*peer))
    }

    /// Returns the description of the conflict if peers treat another node as this member, and no peer has
    /// confirmed this node's store.
    pub fn id_conflict(&self) -> Option<&str> {
        self.id_conflict.as_deref().filter(|_| !self.is_confirmed())
    }

    /// Returns the time that the store's data dated from at startup, used to date a rolled-back volume, in
    /// Unix milliseconds; 0 if unknown.
    pub fn snapshot_ms(&self) -> u64 {
        self.snapshot_ms
    }

    /// Returns the snapshot timestamp that the node reports, so that a peer can determine whose data is
    /// older. Returns 0 if the time is unknown or the data is current.
    pub fn reported_snapshot_ms(&self) -> u64 {
        match self.recovery() {
            Some(recovery) => recovery.rollback().map_or(0, |rollback| rollback.as_of_ms),
            None if self.has_agreed_to_gc => 0,
            None => self.snapshot_ms,
        }
    }

    /// Returns true if a rolled-back peer has queried this store's condition since startup.
    pub fn was_queried_by_rolled_back_peer(&self) -> bool {
        self.was_queried_by_rolled_back_peer
    }
}

#[cfg(test)]
mod tests;
