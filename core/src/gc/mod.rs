//! Tombstone garbage collection (`reap` in settings and metrics) and version vector pruning (*truncation*),
//! as a two-phase protocol. Garbage collection removes records that contain only tombstones. Truncation
//! removes the entries of actors that no longer exist from a record's version vector. The
//! [compaction](crate::crdt::compacted) of a CRDT value is committed like a truncation.
//!
//! Paper: §4.4 truncates vector clocks by count alone and does not cover tombstones. There, both operations
//! can resurrect overwritten values; here, neither can.
//!
//! ```text
//!             run by the partition's first primary                  sent to
//!   Start ─▶ Agree   same digest, quiet for the grace period?      all N primaries
//!         ─▶ Clear   no hint, no stray copy?                       every member that is not declared dead
//!         ─▶ Prepare same digest, *still* quiet? then mark it      all N primaries
//!         ─▶ Commit  if mark and digest are unchanged: remove      N-1 primaries, then the coordinator
//! ```
//! Every member responds from its local state. A missing response or a single rejection aborts the removal of
//! the key (for `Clear`, the whole round), and leaves nothing changed except marks. Elapsed time alone never
//! removes anything.
//!
//! # Safety: deleted values never reappear
//! Let S be the state that is removed. A *dangerous* state is any state, anywhere, in which a write that S
//! has seen is live although it is not live in S: a value v without the tombstone that supersedes it. The
//! claim is that **once all N primaries have prepared, no dangerous state exists anywhere**. Merging harmless
//! states yields a harmless state, and new writes have new dots, so no dangerous state can appear later
//! either. From then on it does not matter which replicas remove S, or when.
//!
//! The argument relies on two rules that the caller must enforce:
//!
//! - *Message lifetime*: a message is merged within `lifetime` of the start of the operation that sent it, or
//!   never. This includes network delays and short process pauses. `grace >= lifetime`.
//! - A record's *quiet* time counts from the last merge that **arrived** for it, whether or not that merge
//!   changed anything ([`QuietTable`]). If the process started or was paused after that, it counts from then.
//!
//! Let p be the time of the last `Prepare`. Every primary then has S or no record, and has been in that state
//! since p - grace. All `Clear` responses were sent before the first `Prepare`. These are the possible
//! carriers of v:
//!
//! - *A write, or its retry to another fallback node.* If it started before p - lifetime, its messages have
//!   expired. If it started later, its dot is not in S, or a primary would have changed since. So it is a new
//!   write and harmless. The same holds for hints that a member accepts after its `Clear`.
//! - *A hint, its delivery, or a second delivery that overtook the first.* At `Clear` the hint is gone, so
//!   its owner has acknowledged it. That merge arrived before p - grace, since the owner was quiet at its
//!   `Prepare`. The first delivery started even earlier and has expired. This is why `Prepare` checks the
//!   quiet time again, and why a merge that changes nothing counts.
//! - *A stray copy on a former owner.* The same argument applies, because a stray copy is erased only after
//!   every owner has durably acknowledged it.
//! - *A read repair.* Either its read started after p - lifetime, or the repair has expired. So it carries a
//!   primary's response, which is S, a newer state, or nothing. It may restore S itself, which is a harmless
//!   tombstone and is collected again.
//! - *An anti-entropy push.* It comes from a primary, so the same argument applies.
//! - *A primary that fell behind S.* A crash cannot cause this, because the mark is synced, and that sync
//!   covers all earlier writes, including S. A primary that lost its disk has lost everything and is suspect:
//!   it rejects `Agree` and `Prepare`, is not a source, and pushes nothing. It may lose its disk after
//!   `Agree` and accept a hint with v before the hint's holder responds to `Clear`. `Prepare` then finds a
//!   different digest or a suspect store. This is why S is compared again after `Clear`.
//! - *A member that is down and has a hint or a stray copy.* It does not respond, so nothing is removed,
//!   however long it stays down. If it is declared dead, the others veto `Clear` for as long as they
//!   [accept its records](DeadMembers), and reject its requests afterwards. An old volume is a suspect store.
//! - *A ring transition.* All responses are sent under the round's ring epoch, with no transition in
//!   progress. A later owner gets its data from the primaries and hints of this epoch, none of which is
//!   dangerous.
//! - *A pull from another region.* Each linked region takes part as one primary and one member, and
//!   [combines](combine_votes) the votes of its own, so "all primaries" includes theirs. A pulled record was
//!   read from a primary, and is merged within half a grace period of the request, or never. So the argument
//!   for read repair applies. Notifications carry no values.
//!
//! # Liveness: collection terminates
//! Marked records are excluded from anti-entropy, and read repair does not spread them. So a primary that has
//! removed S and a primary that has marked it do not undo each other's work. (Recovery and handoff do copy
//! marked records; see [`is_visible_to_exchange`]. That may restore S, but never v.)
//!
//! *A primary without the record agrees to its removal.* It holds no dangerous state, and any arriving merge
//! would have created the record. So the collector does not wait for anti-entropy to copy garbage to
//! primaries that missed it, or that a bucket with a smaller N never writes to.
//!
//! A round that fails halfway leaves some primaries at the target and some marked, and the next round
//! completes it. For truncation, a primary that is already at the target agrees only if some primary has a
//! valid mark for this digest and target, which proves that an earlier round reached `Prepare`. The
//! coordinator changes its own record last, so its next scan finds the key again if another primary failed.
//!
//! Any merge that arrives for a record clears its mark. A late `Commit` then finds no mark, or the mark of
//! another round. Old marks and marks of other epochs are dropped ([`GcMark::is_stale`]). That is always
//! safe: S takes part in anti-entropy again and spreads, and a later round starts over.
//!
//! A member reports a new ring as `known` only when none of its records is marked
//! ([`LocalProgress::unmarked`](crate::transition::LocalProgress::unmarked)). Otherwise a new replica would
//! not receive the marked records before the old copies are erased.
//!
//! # Recreating a key
//! Removing a record also removes the node's own epoch entry for it, in the same batch. The next write of the
//! key on that node has a new actor, which no old state has seen, so no old state supersedes it. This does
//! not depend on the checks above, and also holds when they are skipped (`force`, tests only): v may then
//! reappear as a sibling, but the new value survives.

use bytes::Bytes;

use crate::crdt;
use crate::version::{Actor, KeyState, Sibling, open_frame, seal_frame, truncated};
use crate::wire::{DecodeError, Reader, put_varint};

mod coordinator;
mod credit;
mod dead_members;
mod expired;
mod quiet;
mod region;
mod replica;

pub use coordinator::{GcCoordinator, GcEffect, GcEvent, GcParticipants, GcReport};
pub use credit::{CreditAccount, credit_for_write};
pub use dead_members::DeadMembers;
pub use expired::drop_expired_values;
pub use quiet::QuietTable;
pub use region::{combine_commits, combine_votes};
pub use replica::{
    ForeignData, GcReplicaState, NodeCondition, Removal, agree, clear, commit, is_visible_to_exchange,
    prepare,
};

const MARK_FORMAT_VERSION: u8 = 1;

/// A garbage collection mark is considered abandoned after this many grace periods, because its round must
/// have ended long ago.
const MARK_EXPIRY_GRACE_PERIODS: u64 = 2;

/// Maximum number of keys in one garbage collection round, which keeps messages small and lock times short.
pub const ROUND_KEYS_MAX: usize = 256;

/// Identifies one round of tombstone garbage collection: an attempt to remove a batch of keys of one
/// partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GcRound {
    /// The ring epoch that all participants must be using.
    pub epoch: u64,
    /// The unique ID of the garbage collection round: 64 random bits.
    pub id: u64,
}

/// The intended result of garbage collection for one record: removal, or a truncated vector clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum GcTarget {
    /// The record is removed, along with the node's own epoch entry. Valid only for a state that contains
    /// nothing but tombstones and expired values.
    Absent,
    /// The record is replaced by a state with the same values and a truncated vector clock, which has this
    /// digest. The caller sends that state with `Commit`.
    Truncated(u64),
}

/// Decides whether garbage collection can remove a record, compact its CRDT value, or truncate its vector clock
/// to `actors_max` entries. Returns `None` if it can do nothing, and otherwise also the replacement, if any.
/// `wall_ms` is the current time, and `is_retired` identifies writers that will never write again.
pub fn collection_target(
    state: &KeyState,
    wall_ms: u64,
    actors_max: usize,
    is_retired: &dyn Fn(Actor) -> bool,
) -> Option<(GcTarget, Option<KeyState>)> {
    if state.is_collectable(wall_ms) {
        return Some((GcTarget::Absent, None));
    }
    let truncated_state =
        crdt::compacted(state, wall_ms).or_else(|| truncated(state, actors_max, is_retired))?;
    Some((
        GcTarget::Truncated(truncated_state.digest()),
        Some(truncated_state),
    ))
}

/// Returns true if the record is, or will by expiry become, a candidate for garbage collection: it has a
/// tombstone, an expiring value or no version, more than `actors_max` entries in its vector clock, or a CRDT
/// value that may need compaction.
pub fn can_become_garbage(state: &KeyState, actors_max: usize) -> bool {
    let mut siblings = state.siblings().values();
    siblings.any(|sibling| sibling.value().is_none() || sibling.finite_expiry_ms().is_some())
        || state.siblings().is_empty()
        || state.seen().actors().len() > actors_max
        || crdt::may_need_compaction(state)
}

/// Returns the next time after `wall_ms` at which [`collection_target`] can change for the same record.
pub fn next_check_ms(state: &KeyState, wall_ms: u64) -> Option<u64> {
    let live = state
        .siblings()
        .values()
        .filter(|sibling| sibling.is_live(wall_ms));
    let retries_end_ms = crdt::retries_end_ms(state, wall_ms).filter(|_| crdt::may_need_compaction(state));
    live.filter_map(Sibling::finite_expiry_ms)
        .chain(retries_end_ms)
        .min()
}

/// Returns true if the record is deleted or expired and was last written two grace periods ago or earlier, so
/// that a healthy cluster would remove it. Used only for the backlog metric.
pub fn is_overdue(state: &KeyState, wall_ms: u64, grace_ms: u64) -> bool {
    state.is_collectable(wall_ms) && wall_ms.saturating_sub(last_write_ms(state)) / 2 >= grace_ms
}

/// Returns the time at which the record's newest version was written, in Unix milliseconds.
///
/// A [backdated tombstone](crate::replica::plan_lww_delete) has that time in its expiry field. Its stamp
/// would scatter a steady stream of deletes over all cohorts of the [`QuietTable`], and none would become
/// quiet.
fn last_write_ms(state: &KeyState) -> u64 {
    let written_ms = state.siblings().values().map(|sibling| {
        let deleted_ms = sibling.expires_at_ms.filter(|_| sibling.is_tombstone());
        sibling.stamp.ms().max(deleted_ms.unwrap_or(0))
    });
    written_ms.max().unwrap_or(0)
}

/// The proposed removal or truncation of one key in a garbage collection round.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GcProposal {
    /// The record's encoded [position](crate::listing::Position).
    pub position: Bytes,
    /// Digest of the record proposed for garbage collection. A primary that holds a different state vetoes
    /// the proposal.
    pub digest: u64,
    /// Whether garbage collection removes the record or truncates its vector clock.
    pub target: GcTarget,
}

/// A primary's durable record that it has prepared a key for garbage collection (removal or vector clock
/// truncation). The mark is stored next to the record and synced before the primary responds. Any merge that
/// arrives for the record removes the mark in the same batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GcMark {
    /// The garbage collection round that marked the record. No other round may remove or truncate it.
    pub round: GcRound,
    /// Digest of the record at the time when it was marked for garbage collection.
    pub digest: u64,
    pub target: GcTarget,
}

/// A primary's vote on the proposal to garbage-collect one record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum GcVote {
    /// The primary agrees to garbage collection: it has the proposed state, and the record has received no
    /// write for the grace period.
    Agrees {
        /// True if the primary has already marked the record for the same garbage collection proposal, in
        /// this or an earlier round.
        marked: bool,
    },
    /// On this primary, the record proposed for garbage collection is already absent or truncated, and has
    /// received no write for the grace period.
    AtTarget,
    /// The primary vetoes garbage collection of the record, for the given reason.
    Rejects(GcRejection),
}

/// The reason why a member vetoes the garbage collection of a record. This is not a failure: a later round
/// tries again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, thiserror::Error)]
pub enum GcRejection {
    /// The member's ring epoch differs from that of the garbage collection round.
    #[error("garbage collection is postponed until the replica and the coordinator use the same ring epoch")]
    OtherEpoch,
    /// A ring transition is in progress, which suspends garbage collection.
    #[error("a ring change is in progress; garbage collection resumes when it ends")]
    Transition,
    /// The member's store is suspect, so it may have lost writes to the key.
    #[error("the replica's store may have lost writes; garbage collection resumes when it has recovered")]
    Suspect,
    /// The replica's record differs from the one proposed for garbage collection.
    #[error("cannot garbage-collect the record: its replicas differ, so anti-entropy must repair it first")]
    Differs,
    /// A write or merge arrived for the record within the grace period.
    #[error(
        "cannot garbage-collect the record yet: it was written within the grace period; a later round will \
         retry"
    )]
    NotQuiet,
    /// The member has a hint or a stray copy for the partition.
    #[error(
        "garbage collection of the partition is postponed until the member has delivered its hints and \
         stray copies to the primaries"
    )]
    NotClear,
    /// At commit, the record's garbage collection mark is missing or belongs to another round.
    #[error("the record is no longer marked for this garbage collection round; a later round will retry")]
    NotMarked,
    /// The member sent no response, or an invalid one.
    #[error("no response; garbage collection needs a response from every member")]
    NoResponse,
}

impl GcMark {
    /// Encodes the garbage collection mark for storage.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(48);
        seal_frame(&mut out, MARK_FORMAT_VERSION, |out| {
            put_varint(out, self.round.epoch);
            out.extend_from_slice(&self.round.id.to_be_bytes());
            out.extend_from_slice(&self.digest.to_be_bytes());
            match self.target {
                GcTarget::Absent => out.push(0),
                GcTarget::Truncated(digest) => {
                    out.push(1);
                    out.extend_from_slice(&digest.to_be_bytes());
                }
            }
        });
        out.into()
    }

    /// Decodes a record's stored garbage collection mark.
    ///
    /// # Errors
    /// If the bytes are not exactly the output of [`encode`](Self::encode).
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(open_frame(bytes, MARK_FORMAT_VERSION)?);
        let round = GcRound {
            epoch: reader.varint()?,
            id: reader.fixed_u64()?,
        };
        let digest = reader.fixed_u64()?;
        let target = match reader.byte()? {
            0 => GcTarget::Absent,
            1 => GcTarget::Truncated(reader.fixed_u64()?),
            _ => return Err(DecodeError::Invalid("target")),
        };
        reader.finish()?;
        Ok(Self {
            round,
            digest,
            target,
        })
    }

    /// Returns true if a record's garbage collection mark must be dropped, which returns the record to
    /// anti-entropy. A mark is stale if a ring transition is in progress (the new replicas must receive the
    /// record), if it belongs to another ring epoch, or if its round was abandoned. `age_ms` is the age of the
    /// mark. The record's quiet time is no substitute: a record can be quiet for days before its round starts.
    pub fn is_stale(&self, condition: NodeCondition, age_ms: u64, grace_ms: u64) -> bool {
        let is_abandoned = age_ms > grace_ms.saturating_mul(MARK_EXPIRY_GRACE_PERIODS);
        condition.transition || self.round.epoch != condition.epoch || is_abandoned
    }
}
