//! Decides a conditional operation from the records of a majority, and builds the head to propose.

use super::{Ballot, ConditionVerdict, ConditionalWrite, evaluate};
use crate::crdt::plain_op_id;
use crate::mutant;
use crate::retry::{Attempt, ReceiptLookup};
use crate::version::{
    Actor, CONDITIONAL_INCARNATION, Dot, Head, KeyState, Receipt, Revision, Seen, Sibling, WriteId,
};

/// The number of pending receipts at which a head is written back before another receipt is added. A head
/// gains one each time that a new ballot builds on it.
const PENDING_RECEIPTS: usize = 4;

/// The state of a key according to the replicas that have promised a ballot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    pub(super) ballot: Ballot,
    /// The [number](crate::regions::Roster::head_region) of this region.
    pub(super) region: u64,
    /// The merge of the replicas' records.
    pub record: Option<KeyState>,
    lookup: ReceiptLookup,
    /// True if the replicas' records differ.
    is_divergent: bool,
    /// True if the head is known to be older than the retry window; see [`review`](super::Ballots::review).
    pub(super) are_receipts_expired: bool,
}

/// The result that a conditional operation reports without writing a new version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Return the observed value: the operation is a get, or its condition does not hold.
    Current,
    /// An earlier attempt of the write created this version.
    Applied(Dot),
}

/// The next step of a conditional operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Reply(Verdict),
    /// Propose the observed state again, with this receipt if there is one, and then reply.
    WriteBack(Verdict, Option<Receipt>),
    /// Propose the observed state again, and then start over.
    WriteBackFirst,
    /// The condition holds. Propose a version that supersedes these dots.
    Write(Seen),
    /// An earlier attempt may have been applied, and its receipt is gone.
    Forgotten,
}

impl Observation {
    pub(super) fn new(ballot: Ballot) -> Self {
        Self {
            ballot,
            region: 0,
            record: None,
            lookup: ReceiptLookup::default(),
            is_divergent: false,
            are_receipts_expired: false,
        }
    }

    pub(super) fn add(&mut self, record: Option<KeyState>, lookup: &ReceiptLookup, is_first: bool) {
        self.lookup.merge(lookup);
        if record == self.record {
            return;
        }
        self.is_divergent |= !is_first;
        match (&mut self.record, record) {
            (Some(merged), Some(record)) => drop(merged.merge(&record)),
            (merged @ None, record) => *merged = record,
            (Some(_), None) => {}
        }
    }

    /// Returns true if an unconditional write that some replicas lack may be a
    /// [late attempt](crate::retry::late_attempts).
    pub fn may_have_late_attempt(&self) -> bool {
        let has_siblings =
            |record: &KeyState| record.siblings().len() > 1 && !record.base().siblings().is_empty();
        self.is_divergent && self.record.as_ref().is_some_and(has_siblings)
    }

    /// Decides a linearizable get.
    pub fn decide_get(&self) -> Decision {
        self.report(Verdict::Current)
    }

    /// Decides the conditional write `id`. `wall_ms` determines which values have expired.
    pub fn decide(
        &self,
        write: &ConditionalWrite<'_>,
        id: WriteId,
        attempt: Attempt,
        wall_ms: u64,
    ) -> Decision {
        // After the retry window, a repetition is a new write, unless the client has marked it as a retry.
        let is_new_write = self.are_receipts_expired && attempt.age_ms().is_none();
        let head = self.head().filter(|_| !is_new_write);
        if let Some(receipt) = head.and_then(|head| head.receipt(id)).or(self.lookup.receipt) {
            return self.report(receipt.dot.map_or(Verdict::Current, Verdict::Applied));
        }
        let write = &ConditionalWrite {
            op_id: write.op_id.filter(|_| !is_new_write),
            ..*write
        };
        // A condition on certain versions holds at most once, so if it holds, no earlier attempt was applied. A
        // condition on the absence or presence of a value can hold again.
        let can_hold_again = write.context.is_empty() || write.expects_absent;
        let decision = match evaluate(write, self.record.as_ref(), wall_ms) {
            ConditionVerdict::Duplicate(dot) => return self.report(Verdict::Applied(dot)),
            ConditionVerdict::Write(superseded) if !can_hold_again => Decision::Write(superseded),
            _ if self.lookup.may_have_forgotten(attempt) => return Decision::Forgotten,
            ConditionVerdict::Write(superseded) => Decision::Write(superseded),
            // An earlier attempt must never take effect after this rejection. The receipt stops one that
            // has yet to be executed, and any head stops a proposal that is still on a minority.
            ConditionVerdict::Reject
                if attempt.may_be_retry() && (can_hold_again || self.head().is_none()) =>
            {
                Decision::WriteBack(
                    Verdict::Current,
                    can_hold_again.then_some(Receipt { id, dot: None }),
                )
            }
            ConditionVerdict::Reject => return self.report(Verdict::Current),
        };
        if !self.is_settled()
            && self
                .head()
                .is_some_and(|head| head.pending.len() >= PENDING_RECEIPTS)
        {
            return Decision::WriteBackFirst;
        }
        decision
    }

    /// Returns the dot and the state of a conditional put or delete that supersedes `superseded`.
    ///
    /// The state covers all lower revisions, so one vector clock entry stands for the key's whole history.
    pub fn version(&self, revision: Revision, superseded: &Seen, mut sibling: Sibling) -> (Dot, KeyState) {
        let mut dot = Dot {
            actor: Actor {
                incarnation: CONDITIONAL_INCARNATION,
                epoch: self.region,
            },
            counter: revision.to_u64(),
        };
        // A forged context, or data from another cluster, may already cover this revision.
        let clocks = || self.record.iter().map(KeyState::seen).chain([superseded]);
        while clocks().any(|seen| seen.counter_max(dot.actor) >= dot.counter) {
            dot.actor.epoch += 1;
        }
        sibling.op_id = sibling.op_id.or_else(|| plain_op_id(&sibling.content, dot));
        let mut context = superseded.clone();
        context.insert_up_to(dot);
        (dot, KeyState::from_write(&context, dot, sibling))
    }

    /// Returns the record to propose: the observed record with `write` applied, and `receipt` added. For a
    /// write-back, `write` is empty.
    pub fn proposal(&self, revision: Revision, write: KeyState, receipt: Option<Receipt>) -> KeyState {
        let mut record = self.record.clone().unwrap_or_default();
        let mut head = self.head().cloned().unwrap_or_else(|| Head {
            region: self.region,
            revision,
            write: KeyState::new(),
            pending: Vec::new(),
            confirmed: Vec::new(),
        });
        if self.is_settled() {
            // The previous head has taken effect, and its voters have logged its confirmed receipts.
            head.confirmed = std::mem::take(&mut head.pending);
            if self.are_receipts_expired {
                head.confirmed.clear();
            }
            let parts = record
                .heads()
                .iter()
                .map(|head| &head.write)
                .chain([record.base()]);
            let stored = parts.flat_map(|part| part.siblings().keys());
            let is_hidden =
                |dot: &&Dot| head.write.seen().contains(dot) && !head.write.siblings().contains_key(dot);
            let hidden: Seen = stored.filter(is_hidden).copied().collect();
            if !hidden.is_empty() {
                record.merge(&KeyState::superseding(hidden));
            }
        }
        head.revision = revision;
        head.write.merge(&write.without_head());
        head.pending.extend(receipt);
        record.with_head(head)
    }

    pub(super) fn head(&self) -> Option<&Head> {
        self.record.as_ref()?.head(self.region)
    }

    /// Returns the highest revision of this region that the key has. A restore into a cluster whose upgrade was not
    /// finished has moved the head's version into the base.
    pub(super) fn highest_revision(&self) -> Option<Revision> {
        let tokens = self
            .record
            .as_ref()?
            .base()
            .siblings()
            .keys()
            .map(|dot| fencing_token(*dot));
        let restored = tokens.filter(|token| *token > 0).filter_map(Revision::from_u64);
        restored.chain(self.head().map(|head| head.revision)).max()
    }

    /// Returns true if no later operation can observe an older or a rival state.
    ///
    /// A head of this ballot is on a majority, because a failed proposal [ends](super::Ballots::abandon) its
    /// ballot. An older head is not safe even on a majority: anti-entropy may have copied it there, while a
    /// rival with a higher revision is on a minority.
    fn is_settled(&self) -> bool {
        self.head().map_or(!self.is_divergent, |head| {
            head.revision.round == self.ballot.round
        })
    }

    fn report(&self, verdict: Verdict) -> Decision {
        mutant!("NoWriteBack", return Decision::Reply(verdict));
        if self.is_settled() {
            Decision::Reply(verdict)
        } else {
            Decision::WriteBack(verdict, None)
        }
    }
}

/// Returns the fencing token of the version `dot`, or 0 unless a conditional put or delete created it.
pub fn fencing_token(dot: Dot) -> u64 {
    if dot.actor.incarnation == CONDITIONAL_INCARNATION {
        dot.counter
    } else {
        0
    }
}
