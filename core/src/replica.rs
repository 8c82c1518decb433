//! Applies writes to a single record on one node: creates a version for a client's write, or merges the state
//! sent by a peer. Paper: §4.4, §5.
//!
//! The functions do no I/O. The caller is the store's single writer, which reads the record and its epoch
//! entry, calls the function, and stores the result in one atomic batch. A read *error* does not mean that
//! the record is absent: after a read error, the node must not coordinate the write.

use bytes::Bytes;

use crate::types::{Incarnation, OpId};
use crate::version::{
    Actor, COUNTER_MAX, Content, Dot, KeyState, STAMP_AHEAD_MS_MAX, Seen, Sibling, Stamp, open_frame,
    put_actor, read_actor, seal_frame,
};
use crate::wire::{DecodeError, Reader, put_varint};
use crate::{crdt::plain_op_id, mutant, retry};

mod dead_siblings;

const ENTRY_FORMAT_VERSION: u8 = 1;
/// The number of siblings at which a delete in a last-write-wins bucket also replaces the tombstones of
/// earlier deletes that hide no value.
const STALE_TOMBSTONES_MAX: usize = 16;

/// Allocates the epochs that, together with the node's incarnation, identify it as a writer (actor) in a
/// record's vector clock. No epoch is allocated twice.
///
/// An incarnation survives only a clean shutdown, which persists [`next_epoch`](Self::next_epoch). After any
/// other shutdown the node has a new incarnation, whose epochs may start at any number.
#[derive(Debug)]
pub struct EpochAllocator {
    incarnation: Incarnation,
    next_epoch: u64,
    /// The actors with lower epochs fold no more increments; see [`freeze_counters`](Self::freeze_counters).
    frozen_below_epoch: u64,
}

/// This node's counter of the writes that it has coordinated for one record, from which it assigns their ids
/// (dots). Stored next to the record in a separate key space, and never replicated, exported or imported, so
/// that a copy of the data cannot issue the same dots.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EpochEntry {
    /// The identity under which this node currently appears in the record's vector clock.
    pub actor: Actor,
    /// The vector clock counter of the last write that this node coordinated for the record.
    pub counter: u64,
}

/// A client's put or delete, as input to the coordinator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Update {
    /// The new value, or a tombstone for a delete.
    pub content: Content,
    /// The versions that the client has seen, which the write supersedes. Empty for a blind put.
    pub context: Seen,
    /// The client's idempotency key.
    pub op_id: Option<OpId>,
    /// The timestamp from this node's clock.
    pub stamp: Stamp,
    /// The value's expiry, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// See [`Sibling::with_own_expiry`].
    pub has_own_expiry: bool,
    /// True if the request gave a time instead of a TTL, which the client may have copied from an earlier read.
    pub has_absolute_expiry: bool,
}

/// A write to which the coordinator has assigned its unique id (dot), ready to be stored and replicated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewVersion {
    /// The record to store, together with `entry`.
    pub state: KeyState,
    /// This node's updated write counter for the record, to store in the same batch. `None` for a recognized
    /// retry (`replayed`), in which case nothing is stored.
    pub entry: Option<EpochEntry>,
    /// The state to send to the other replicas. Contains only this write, regardless of the record's size.
    pub delta: KeyState,
    /// The dot that identifies the write.
    pub dot: Dot,
    /// True for a retry of a write that the record already contains. `state` is then the stored record, and
    /// `dot` and `delta` belong to the original write and must be sent again. Do not acknowledge the retry
    /// sooner than the original write could be acknowledged.
    pub replayed: bool,
}

/// Limits on a record's size, enforced when a client's write would add a sibling. Tombstones and expired
/// values do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SiblingCaps {
    /// Maximum number of siblings, including the new sibling.
    pub siblings: usize,
    /// Maximum total size of the siblings' values, including the new value.
    pub bytes: usize,
}

impl SiblingCaps {
    /// No limit on the number or total size of a record's siblings.
    pub const NONE: Self = Self {
        siblings: usize::MAX,
        bytes: usize::MAX,
    };

    fn check(self, stored: &KeyState, added: &Sibling, context: &Seen) -> Result<(), UpdateRejected> {
        let now_ms = added.stamp.ms();
        let live = || {
            stored
                .siblings()
                .iter()
                .filter(move |(_, sibling)| sibling.is_live(now_ms))
        };
        if added.is_tombstone() || live().any(|(dot, _)| context.contains(dot)) {
            return Ok(());
        }
        let siblings = live().count();
        if siblings >= self.siblings {
            return Err(UpdateRejected::TooManySiblings {
                siblings,
                siblings_max: self.siblings,
            });
        }
        let bytes: usize = live()
            .map(|(_, sibling)| dead_siblings::value_bytes(sibling))
            .sum();
        if siblings > 0 && bytes + dead_siblings::value_bytes(added) > self.bytes {
            return Err(UpdateRejected::SiblingsTooLarge {
                bytes,
                bytes_max: self.bytes,
            });
        }
        Ok(())
    }
}

/// The reason why a client's write was rejected. The record is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UpdateRejected {
    /// The write would exceed the limit on the number of siblings.
    #[error(
        "the key has {siblings} siblings and the limit is {siblings_max}; get the key, then put one merged \
         value with the context that the get returns"
    )]
    TooManySiblings {
        /// The record's current number of live siblings.
        siblings: usize,
        siblings_max: usize,
    },
    /// The write would exceed the limit on the total size of the siblings.
    #[error(
        "the key's siblings have {bytes} bytes, and the new value would exceed the limit of {bytes_max}; \
         get the key, then put one merged value with the returned context"
    )]
    SiblingsTooLarge {
        /// The current total size of the record's live values.
        bytes: usize,
        bytes_max: usize,
    },
}

/// A record after a merge.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MergedRecord {
    /// The record to store.
    pub state: KeyState,
    /// False if the stored record already contained the incoming state, so that no write is needed.
    pub changed: bool,
}

/// Assigns a dot to a client's write and applies the write to the record.
///
/// Drops the siblings that the context covers and their duplicates from retries, adds the context to the
/// record's vector clock, and adds the new value under this node's next dot. The dot may be sent to peers
/// before the write is on disk: after a crash the node has a new incarnation, so the dot is never reused.
///
/// Advances `epochs` if the write starts a new epoch.
///
/// # Errors
/// If the write would add a sibling beyond `caps`. A delete, or a write that supersedes a live sibling, is
/// never rejected. Tombstones and expired values beyond `caps` are superseded instead.
pub fn create_version(
    stored: Option<&KeyState>,
    entry: Option<&EpochEntry>,
    epochs: &mut EpochAllocator,
    update: Update,
    caps: SiblingCaps,
) -> Result<NewVersion, UpdateRejected> {
    if let Some(first) = stored.and_then(|stored| find_original_write(stored, &update)) {
        return Ok(first);
    }
    let has_own_expiry = update.has_own_expiry && !update.may_copy_replaced_expiry(stored);
    let Update {
        content,
        mut context,
        op_id,
        stamp,
        expires_at_ms,
        ..
    } = update;
    let mut sibling = Sibling {
        stamp,
        expires_at_ms,
        op_id,
        content,
        has_own_expiry: false,
    }
    .with_own_expiry(has_own_expiry, stored);
    if let Some(stored) = stored {
        caps.check(stored, &sibling, &context)?;
        retry::cover_other_attempts(stored, &mut context);
        dead_siblings::supersede_excess(stored, &mut sibling, &mut context, caps);
    }
    let entry = next_entry(entry, epochs, |actor| {
        let stored_max = stored.map_or(0, |stored| stored.seen().counter_max(actor));
        stored_max.max(context.counter_max(actor))
    });
    let dot = Dot {
        actor: entry.actor,
        counter: entry.counter,
    };
    sibling.op_id = sibling.op_id.or_else(|| plain_op_id(&sibling.content, dot));
    let delta = KeyState::from_write(&context, dot, sibling);
    // The dot is new, so merging the delta drops exactly the siblings that the context covers.
    let MergedRecord { state, .. } = merge(stored.cloned(), &delta);
    Ok(NewVersion {
        state,
        entry: Some(entry),
        delta,
        dot,
        replayed: false,
    })
}

/// Like [`create_version`], for a last-write-wins bucket. The write also supersedes every local sibling,
/// regardless of timestamps, so blind puts do not accumulate siblings. A retry of a stored write is
/// recognized and supersedes nothing.
///
/// The timestamp orders the write against writes that this node has not received. As in a hybrid logical
/// clock, it is advanced past the timestamps of the local siblings, so small clock skew never hides the later
/// of two writes. A timestamp far in the future comes from a wrong clock and is ignored. Advancing past it
/// would propagate the wrong time to all later writes of the key, and replicas that were offline could no
/// longer determine the latest write.
///
/// # Errors
/// Never fails: a write is not rejected because of clock skew.
pub fn create_lww_version(
    stored: Option<&KeyState>,
    entry: Option<&EpochEntry>,
    epochs: &mut EpochAllocator,
    mut update: Update,
    wall_ms: u64,
) -> Result<NewVersion, UpdateRejected> {
    if !update.stamp.is_plausible(wall_ms) {
        mutant!("StampsStayAhead", {
            let (bytes, bytes_max) = (0, 0);
            return Err(UpdateRejected::SiblingsTooLarge { bytes, bytes_max });
        });
        // The wall clock was corrected after the timestamp was taken.
        update.stamp = Stamp::from_ms(wall_ms);
    }
    if let Some(stored) = stored {
        // Check for a retry before extending the context: the original write must not supersede siblings that
        // only the retry has seen.
        if let Some(original) = find_original_write(stored, &update) {
            return Ok(original);
        }
        update.has_own_expiry &= !update.may_copy_replaced_expiry(Some(stored));
        let stamp = advance_past_siblings(stored, update.stamp);
        mutant!("SlowClockHidesItsWrite", let stamp = update.stamp);
        update.stamp = stamp;
        let is_retained = |sibling: &Sibling| {
            let is_retry = update.is_retry_of(sibling);
            mutant!("WrongStampStays", return is_retry || sibling.stamp >= stamp);
            is_retry
        };
        if stored.siblings().values().any(is_retained) {
            let older = stored
                .siblings()
                .iter()
                .filter(|(_, sibling)| !is_retained(sibling));
            let older: Seen = older.map(|(dot, _)| *dot).collect();
            update.context.union(&older);
        } else {
            // Also covers every sibling, but encodes more compactly than a list of dots.
            update.context.union(stored.seen());
        }
    }
    create_version(stored, entry, epochs, update, SiblingCaps::NONE)
}

/// Returns the smallest timestamp that is at least `stamp` and exceeds all timestamps in the record, ignoring
/// those implausibly far in the future.
pub fn advance_past_siblings(stored: &KeyState, mut stamp: Stamp) -> Stamp {
    let next_beyond = |stamp: Stamp| {
        let known = stored.siblings().values().map(|sibling| sibling.stamp);
        let plausible = known.filter(|known| known.is_plausible(stamp.ms()));
        plausible.map(Stamp::next).max().filter(|next| *next > stamp)
    };
    // Advancing past one timestamp can make a later timestamp plausible.
    while let Some(next) = next_beyond(stamp) {
        stamp = next;
    }
    stamp
}

/// Plans a delete with a client's context in a last-write-wins bucket. Returns the overwritten dots that
/// the delete supersedes in addition to `context`, and the tombstone's stamp. Write the tombstone with
/// [`create_version`]. `stored` may be out of date.
///
/// The tombstone must lose against every write made after the values that the client read, on any replica
/// and in any merge order. So it is stamped before those values, by enough to allow for clock skew and for
/// the [backdating](crate::conditional::stamp) of conditional writes. It still wins against a much older
/// write that arrives late, which the deleted value had overwritten.
pub fn plan_lww_delete(stored: Option<&KeyState>, context: &Seen, wall_ms: u64) -> (Seen, Stamp) {
    let Some(stored) = stored else {
        return (Seen::new(), Stamp(0));
    };
    let (deleted, unseen): (Vec<_>, Vec<_>) = stored
        .siblings()
        .iter()
        .partition(|(dot, _)| context.contains(dot));
    let newest = deleted
        .iter()
        .map(|(dot, sibling)| (sibling.stamp, **dot))
        .filter(|(stamp, _)| stamp.is_plausible(wall_ms))
        .max();
    // A tombstone with the lowest stamp hides nothing, so it can be replaced when stale deletes pile up.
    let is_crowded = unseen.len() >= STALE_TOMBSTONES_MAX;
    let (losers, retained): (Vec<_>, Vec<_>) = unseen.into_iter().partition(|(dot, sibling)| {
        Some((sibling.stamp, **dot)) < newest
            || (is_crowded && sibling.is_tombstone() && sibling.stamp == Stamp(0))
    });
    let mut overwritten = Seen::new();
    if !losers.is_empty() {
        // Superseding a sibling also supersedes its history, which only the whole clock is sure to contain.
        let retained: Seen = retained.into_iter().map(|(dot, _)| *dot).collect();
        overwritten = stored.seen().without(&retained).without(context);
    }
    let newest_ms = newest.map_or(0, |(stamp, _)| stamp.ms());
    let stamp = Stamp::from_ms(newest_ms.saturating_sub(2 * STAMP_AHEAD_MS_MAX + 1));
    (overwritten, stamp)
}

/// Merges the state sent by a peer into the record. This is the only operation that a replica performs for a
/// write, and it is never rejected.
pub fn merge(stored: Option<KeyState>, incoming: &KeyState) -> MergedRecord {
    let mut state = stored.unwrap_or_default();
    let changed = state.merge(incoming);
    MergedRecord { state, changed }
}

impl Update {
    /// Returns true if the expiry may be copied from an unmarked sibling that a concurrent write has replaced, so
    /// that [`Sibling::with_own_expiry`] cannot find it.
    fn may_copy_replaced_expiry(&self, stored: Option<&KeyState>) -> bool {
        let mut siblings = stored.into_iter().flat_map(KeyState::siblings);
        self.has_absolute_expiry
            && !self.context.is_empty()
            && siblings.any(|(dot, sibling)| {
                !self.context.contains(dot) && !sibling.is_tombstone() && !sibling.has_own_expiry
            })
    }

    /// Returns true if the update writes a tombstone.
    pub fn is_delete(&self) -> bool {
        self.content.is_tombstone(self.expires_at_ms)
    }

    /// Returns true if the update is a retry of the write that created `sibling`; see
    /// [`Sibling::is_same_operation`]. After the retry window, the repetition of an expired value is a new write.
    fn is_retry_of(&self, sibling: &Sibling) -> bool {
        let now_ms = self.stamp.ms();
        let is_forgotten = sibling.is_expired(now_ms) && sibling.stamp.ms() + retry::RETRY_WINDOW_MS < now_ms;
        self.op_id.is_some()
            && self.op_id == sibling.op_id
            && self.content == sibling.content
            && !is_forgotten
    }
}

impl EpochAllocator {
    /// Creates the allocator of vector clock writer identities (actor epochs) for `incarnation`, which
    /// resumes at `next_epoch`.
    pub fn new(incarnation: Incarnation, next_epoch: u64) -> Self {
        Self {
            incarnation,
            next_epoch,
            frozen_below_epoch: 0,
        }
    }

    /// Makes counters continue under new actors instead of folding the increments made so far. A delete that
    /// has seen some of those increments then removes exactly them, however late it arrives from another
    /// region.
    pub fn freeze_counters(&mut self) {
        self.frozen_below_epoch = self.next_epoch;
    }

    pub(crate) fn is_frozen(&self, actor: Actor) -> bool {
        actor.epoch < self.frozen_below_epoch
    }

    /// Returns an allocator for the next epoch only, which this allocator skips.
    #[must_use]
    pub fn split_off(&mut self) -> Self {
        self.next_epoch += 1;
        Self {
            next_epoch: self.next_epoch - 1,
            ..*self
        }
    }

    /// Returns the next actor epoch to be allocated, the number that makes each of this node's vector clock
    /// identities unique. A clean shutdown must persist this value.
    pub fn next_epoch(&self) -> u64 {
        self.next_epoch
    }

    /// Returns the node incarnation for which this allocator issues vector clock writer identities.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    fn allocate(&mut self) -> Actor {
        let actor = Actor {
            incarnation: self.incarnation.id,
            epoch: self.next_epoch,
        };
        self.next_epoch += 1;
        actor
    }
}

impl EpochEntry {
    /// Encodes this node's write counter for a record, for storage.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(24);
        seal_frame(&mut out, ENTRY_FORMAT_VERSION, |out| {
            put_actor(out, self.actor);
            put_varint(out, self.counter);
        });
        out.into()
    }

    /// Decodes this node's stored write counter for a record.
    ///
    /// # Errors
    /// If the bytes are not exactly what [`encode`](Self::encode) writes.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(open_frame(bytes, ENTRY_FORMAT_VERSION)?);
        let entry = Self {
            actor: read_actor(&mut reader)?,
            counter: reader.varint()?,
        };
        reader.finish()?;
        if (1..=COUNTER_MAX).contains(&entry.counter) {
            Ok(entry)
        } else {
            Err(DecodeError::Invalid("counter"))
        }
    }
}

/// Returns the original write if `retry` repeats it: a sibling has the same op id and content, the retry's
/// context does not cover that sibling, and the record has seen the whole context. Otherwise the update
/// carries new information and must be stored as a new write.
fn find_original_write(stored: &KeyState, retry: &Update) -> Option<NewVersion> {
    let (dot, first) = stored
        .siblings()
        .iter()
        .find(|(_, sibling)| retry.is_retry_of(sibling))?;
    if retry.context.contains(dot) || !stored.seen().descends(&retry.context) {
        return None;
    }
    // A retry may have read versions that the original write has not superseded.
    let live: Seen = stored.siblings().keys().copied().collect();
    mutant!("RetrySupersedesLater", let live = Seen::new());
    let delta = KeyState::from_write(&retry.context.without(&live), *dot, first.clone());
    Some(NewVersion {
        state: stored.clone(),
        entry: None,
        delta,
        dot: *dot,
        replayed: true,
    })
}

/// Returns the actor and counter that identify this node's next write to a record. `known_max` returns an
/// actor's highest counter in the record or the context.
///
/// Increments the stored entry, unless it belongs to another incarnation, its counter is exhausted, or
/// `known_max` is ahead of it. In the last case the entry is stale and incrementing it could reuse a dot. In
/// all three cases a new epoch starts. The new epoch is also checked against `known_max`, to guard against
/// forged contexts.
pub(crate) fn next_entry(
    entry: Option<&EpochEntry>,
    epochs: &mut EpochAllocator,
    known_max: impl Fn(Actor) -> u64,
) -> EpochEntry {
    mutant!("PlainCounters", {
        let (incarnation, epoch) = (epochs.incarnation.id, 1);
        let actor = Actor { incarnation, epoch };
        let counter = known_max(actor) + 1;
        return EpochEntry { actor, counter };
    });
    if let Some(EpochEntry { actor, counter }) = entry.copied() {
        let is_current_incarnation = actor.incarnation == epochs.incarnation.id;
        if is_current_incarnation && known_max(actor) <= counter && counter < COUNTER_MAX {
            return EpochEntry {
                actor,
                counter: counter + 1,
            };
        }
    }
    loop {
        let actor = epochs.allocate();
        // The loop terminates: only finitely many actors are known, and each iteration tries a new actor.
        if known_max(actor) == 0 {
            return EpochEntry { actor, counter: 1 };
        }
    }
}

#[cfg(test)]
mod tests;
