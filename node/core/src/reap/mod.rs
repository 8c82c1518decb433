//! Two-phase removal of records that are only tombstones (reaping), and of a record's memory of writers that
//! no longer exist (truncation). Paper: §4.4 truncates clocks by count alone and says nothing of tombstones.
//! Both can bring overwritten values back there; neither can here.
//!
//! ```text
//!             first primary of the partition                       asked
//!   Start ─▶ Agree   same digest, quiet for the grace?             all N primaries
//!         ─▶ Clear   no hint, no stray copy?                       every member that is not declared dead
//!         ─▶ Prepare same digest, quiet *still*? then a mark       all N primaries
//!         ─▶ Commit  if mark and digest are unchanged: remove      N-1 primaries, and itself last
//! ```
//! Every member answers from its own knowledge. A missing answer, or one "no", stops the removal of the key
//! (for `Clear`, the whole round), with nothing changed but marks. Nothing is ever removed by time alone.
//!
//! # Why nothing comes back
//! Let S be the state that is removed. A *danger* is a state, anywhere, in which a write that S has seen is
//! live although it is not live in S: a value v without the tombstone that supersedes it. The claim is:
//! **when all N primaries have prepared, no danger is left anywhere**. Merging states that are no dangers
//! gives no danger, and new writes have new names. So no danger appears later either. From then on it does
//! not matter who removes S, when, and how many do.
//!
//! The argument rests on two rules that the caller keeps:
//!
//! - *Message life*: what an operation sends is merged within `life` after the operation began, or never.
//!   This includes delays of the network and short pauses of the process. `grace >= life`.
//! - *Quiet* time of a record counts from the last merge that **arrived** for it, whether or not it changed
//!   anything ([`QuietTable`]). If the process started or stood still later than that, it counts from then.
//!
//! Let p be the time of the last `Prepare`. Every primary then has S or no record, and has been in that state
//! since p - grace. All `Clear` answers were given before the first `Prepare`. What could still carry v?
//!
//! - *A write or its retry to another fallback* that began before p - life: its messages have expired. If it
//!   began later, its dot is not in S, or a primary would have changed since. So it is a new write and no
//!   danger. The same holds for hints that a member accepts after its `Clear`.
//! - *A hint, its delivery, or a second delivery that overtook the first*: at `Clear` the hint is gone, so
//!   its owner has acknowledged it. That merge arrived before p - grace, since the owner was quiet at its
//!   `Prepare`. The first delivery began even earlier and has expired. This is why `Prepare` checks quiet
//!   again, and why a merge that changes nothing counts.
//! - *A stray copy of a former owner*: the same argument. It is erased only after every owner has
//!   acknowledged it durably.
//! - *A read repair*: its read began after p - life, or the repair has expired. So it holds the answer of a
//!   primary, which is S, more, or nothing. It may bring S itself back: that is a tombstone, no danger, and is reaped
//!   again.
//! - *A push of anti-entropy*: it comes from a primary, so the same argument holds.
//! - *A primary that fell behind S*: a crash cannot cause this. The mark is synced, and its sync included
//!   everything written before, S too. A primary that lost its disk lost everything. It is then suspect: it
//!   refuses `Agree` and `Prepare`, is no source and pushes nothing. It may lose its disk after `Agree` and
//!   accept a hint with v before the holder answers `Clear`. Then `Prepare` finds another digest, or a
//!   suspect store. This is why S is compared again after `Clear`.
//! - *A member that is down with a hint or a copy*: it does not answer, so nothing is removed, however long
//!   it takes. If it is declared dead, its requests are refused forever. An old volume is a suspect store.
//! - *A ring change*: all answers are given under the round's epoch, with no transition. A later owner gets
//!   its data from primaries and hints of this epoch, and none of these is a danger.
//!
//! # Why it ends
//! Marked records take no part in exchanges, and read repair does not spread them. So a primary that has
//! removed S and one that has it marked do not undo each other's work. (Recovery and handoff copy marked
//! records all the same, see [`visible_to_exchange`]: that may bring S back, but never v.)
//!
//! *A primary without the record agrees to its deletion.* It holds no danger, and any arrival would have
//! created the record. So the collector does not wait for anti-entropy to copy garbage to primaries that
//! missed it, or that a bucket with a smaller N never writes to.
//!
//! A round that fails halfway leaves some primaries at the target and some marked, and the next round finishes
//! it. For truncation, a primary that is already at the target agrees only if some primary has a standing mark
//! for this digest and target, which shows that an earlier round reached `Prepare`. The primary that runs the
//! round changes its own record last, so its next scan finds the key again if another primary failed.
//!
//! Any merge that arrives for a record clears its mark. A late `Commit` then finds no mark, or another
//! round's. Marks of other epochs and old marks are dropped ([`ReapMark::is_stale`]). That is always safe: S
//! takes part in exchanges again and spreads, and a later round starts over.
//!
//! A member reports a new ring as `known` only when none of its records is marked
//! ([`LocalProgress::unmarked`](crate::transition::LocalProgress::unmarked)). Otherwise a new holder would not get the marked
//! records, and the old copies are erased afterwards.
//!
//! # A key created again
//! Removing a record also removes the node's own epoch entry for it, in the same batch. The next write there
//! has a new actor, which no old state knows, so no old state supersedes it. This does not depend on the
//! questions above, and holds also when they are skipped (`force`, tests only): then v may come back as a
//! sibling, and the new value stays.

use bytes::Bytes;

use crate::version::{Actor, KeyState, open_frame, seal_frame, truncated};
use crate::wire::{DecodeError, Reader, put_varint};

mod coordinator;
mod credit;
mod quiet;
mod replica;

pub use coordinator::{ReapCoordinator, ReapEffect, ReapEvent, ReapParties, ReapReport};
pub use credit::{CreditAccount, credit_for_write};
pub use quiet::QuietTable;
pub use replica::{
    Holdings, NodeCondition, ReapReplica, Removal, agree, clear, commit, prepare, visible_to_exchange,
};

const MARK_FORMAT_VERSION: u8 = 1;

/// A mark whose record has been quiet for this many grace periods was left behind: its round has ended long
/// ago.
const MARK_GRACES: u64 = 4;

/// Most keys of one round, so that its messages and its locks stay short.
pub const ROUND_KEYS_MAX: usize = 256;

/// One attempt to remove a batch of keys of one partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Round {
    /// The ring under which everybody is asked.
    pub epoch: u64,
    /// 64 random bits: never the same twice.
    pub id: u64,
}

/// What a record becomes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ReapTarget {
    /// Removed, with the node's own epoch entry. Only for a state that is
    /// nothing but tombstones and expired values.
    Absent,
    /// Replaced by the truncated state with this digest, whose siblings are the same. The caller sends that
    /// state along with `Commit`.
    Truncated(u64),
}

/// What may go of a record: all of it, or a part of its history; then also what is left.
pub fn removable(
    state: &KeyState,
    wall_ms: u64,
    actors_max: usize,
    retired: &dyn Fn(Actor) -> bool,
) -> Option<(ReapTarget, Option<KeyState>)> {
    if state.is_reapable(wall_ms) {
        return Some((ReapTarget::Absent, None));
    }
    let shorter = truncated(state, actors_max, retired)?;
    Some((ReapTarget::Truncated(shorter.digest()), Some(shorter)))
}

/// Returns true if the record is, or will by expiry become, a candidate for removal or truncation.
pub fn can_become_garbage(state: &KeyState, actors_max: usize) -> bool {
    let mut siblings = state.siblings().values();
    siblings.any(|sibling| sibling.value().is_none() || sibling.expires_at_ms.is_some())
        || state.seen().actors().len() > actors_max
}

/// Returns true if the record is deleted or expired and was last written two grace periods ago or earlier, so
/// that a healthy cluster would remove it. Used only for the backlog metric.
pub fn is_overdue(state: &KeyState, wall_ms: u64, grace_ms: u64) -> bool {
    state.is_reapable(wall_ms) && wall_ms.saturating_sub(last_write_ms(state)) / 2 >= grace_ms
}

/// Returns the time at which the record's newest version was written, in Unix milliseconds.
///
/// A [backdated tombstone](crate::replica::plan_lww_delete) has that time in its expiry field. Its stamp would
/// scatter a steady stream of deletes over all cohorts of the [`QuietTable`], and none would become quiet.
fn last_write_ms(state: &KeyState) -> u64 {
    let written_ms = state.siblings().values().map(|sibling| {
        let deleted_ms = sibling.expires_at_ms.filter(|_| sibling.is_tombstone());
        sibling.stamp.ms().max(deleted_ms.unwrap_or(0))
    });
    written_ms.max().unwrap_or(0)
}

/// One key of a round.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReapProposal {
    /// The record's data key.
    pub position: Bytes,
    /// Digest of the state that all primaries must hold.
    pub digest: u64,
    /// What is to be made of it.
    pub target: ReapTarget,
}

/// A primary's durable promise that it holds a state which may go. Stored beside the record, synced before it is
/// spoken of, and removed in the same batch as any merge that arrives for the record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReapMark {
    /// The only round that may commit it.
    pub round: Round,
    /// The state that was marked.
    pub digest: u64,
    pub target: ReapTarget,
}

/// How a primary stands to a proposal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Opinion {
    /// It holds the state, quiet for the grace.
    Holds {
        /// With a standing mark for the same digest and target, from this or an earlier round.
        marked: bool,
    },
    /// It is at the target already, quiet for the grace.
    AtTarget,
    /// It stops the key.
    Refuses(ReapRefusal),
}

/// Why a replica stops a removal. Nothing is wrong: a later round asks again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, thiserror::Error)]
pub enum ReapRefusal {
    /// It uses another ring.
    #[error("the replica uses another ring epoch; the round begins anew when they agree")]
    OtherEpoch,
    /// A ring change is under way.
    #[error("a ring change is under way; nothing is removed until it ends")]
    Transition,
    /// Its store is suspect: it does not know what it has forgotten.
    #[error("the replica's store is suspect; nothing is removed until it is whole")]
    Suspect,
    /// It holds another state.
    #[error("the replica holds another state; anti-entropy has to make them equal first")]
    Differs,
    /// Something arrived for the record within the grace.
    #[error("the record was written to within the grace; it is asked again later")]
    NotQuiet,
    /// It holds a hint or a stray copy for the partition.
    #[error("the member holds data for the partition that its owners may lack; it has to be delivered first")]
    NotClear,
    /// The mark is gone or is another round's.
    #[error("the mark of this round is gone; a later round begins anew")]
    NotMarked,
    /// No answer, or a damaged one.
    #[error("no answer; nothing is removed without one")]
    Silent,
}

impl ReapMark {
    /// The mark as it is stored.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(48);
        seal_frame(&mut out, MARK_FORMAT_VERSION, |out| {
            put_varint(out, self.round.epoch);
            out.extend_from_slice(&self.round.id.to_be_bytes());
            out.extend_from_slice(&self.digest.to_be_bytes());
            match self.target {
                ReapTarget::Absent => out.push(0),
                ReapTarget::Truncated(digest) => {
                    out.push(1);
                    out.extend_from_slice(&digest.to_be_bytes());
                }
            }
        });
        out.into()
    }

    /// Reads a stored mark.
    ///
    /// # Errors
    /// If the bytes are not exactly what [`encode`](Self::encode) writes.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(open_frame(bytes, MARK_FORMAT_VERSION)?);
        let round = Round {
            epoch: reader.varint()?,
            id: reader.fixed_u64()?,
        };
        let digest = reader.fixed_u64()?;
        let target = match reader.byte()? {
            0 => ReapTarget::Absent,
            1 => ReapTarget::Truncated(reader.fixed_u64()?),
            _ => return Err(DecodeError::Invalid("target")),
        };
        reader.finish()?;
        Ok(Self {
            round,
            digest,
            target,
        })
    }

    /// True if the mark no longer stands and is to be dropped, by which the record joins the exchanges again:
    /// another ring is to follow, whose new holders must be given the record; it is another ring's; or it was
    /// left behind by a round that died. `quiet_ms` is the [replica's](ReapReplica::quiet_ms).
    pub fn is_stale(&self, standing: NodeCondition, quiet_ms: u64, grace_ms: u64) -> bool {
        let left_behind = quiet_ms > grace_ms.saturating_mul(MARK_GRACES);
        standing.transition || self.round.epoch != standing.epoch || left_behind
    }
}
