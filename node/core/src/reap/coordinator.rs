//! The state machine of one round of removals. The first primary of the partition runs it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Opinion, ROUND_KEYS_MAX, ReapProposal, ReapRefusal, ReapTarget, Round};
use crate::transition::Layouts;
use crate::types::{MemberId, PartitionId};

/// The members that a round asks.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReapParties {
    /// The member that runs the round: one of the primaries. It is asked like the others, locally.
    pub me: MemberId,
    /// All N primaries of the partition.
    pub primaries: Vec<MemberId>,
    /// Every member of the ring, and every other one that is not declared dead, up or down.
    pub members: Vec<MemberId>,
    /// Fault hook: asks nobody whether it is clear. Never set outside tests: overwritten values may come back.
    pub force: bool,
}

impl ReapParties {
    /// Every member is asked, since it may keep hints or copies from earlier rings. One that has left is not: nobody takes
    /// data from it any more.
    pub fn of(layouts: &Layouts, partition: PartitionId, me: &MemberId) -> Self {
        let members = layouts.base().ring().members();
        let primaries = layouts.base().primaries(partition).iter();
        Self {
            me: me.clone(),
            primaries: primaries
                .map(|index| members[usize::from(*index)].id.clone())
                .collect(),
            members: layouts.members().cloned().collect(),
            force: false,
        }
    }
}

/// What happens in a round. A call that failed, or whose answer is damaged, is an empty answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReapEvent {
    /// The first event.
    Start,
    /// A primary's answer to `Agree`, by position.
    Agreed {
        member: MemberId,
        /// What it says of each key.
        opinions: BTreeMap<Bytes, Opinion>,
    },
    /// A member's answer to `Clear`.
    Cleared {
        member: MemberId,
        /// `Err(Silent)` if there was none.
        result: Result<(), ReapRefusal>,
    },
    /// A primary's answer to `Prepare`, by position; its marks are synced.
    Prepared {
        member: MemberId,
        /// What it says of each key.
        opinions: BTreeMap<Bytes, Opinion>,
    },
    /// A primary has committed.
    Committed {
        member: MemberId,
        /// The keys that it has brought to their target.
        positions: BTreeSet<Bytes>,
    },
    /// The round has taken too long: members that have not answered will not.
    DeadlineReached,
}

/// What the caller must do for a round.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ReapEffect {
    /// Ask a primary for its opinion: [`agree`](super::agree).
    Agree {
        member: MemberId,
        proposals: Vec<ReapProposal>,
    },
    /// Ask a member whether it is clear: [`clear`](super::clear).
    Clear { member: MemberId },
    /// Ask a primary to mark: [`prepare`](super::prepare).
    Prepare {
        member: MemberId,
        proposals: Vec<ReapProposal>,
    },
    /// Ask a primary to remove what it has marked: [`commit`](super::commit). For truncation the caller adds the states.
    Commit {
        member: MemberId,
        proposals: Vec<ReapProposal>,
    },
    /// The round is over. Comes exactly once.
    Done(ReapReport),
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ReapReport {
    /// Keys that are at their target on all N primaries.
    pub removed: u64,
    /// Keys that all had prepared and that some have not committed, as far as is known: a later round finishes them.
    pub unfinished: u64,
    /// Keys that were stopped, by the reason that was heard first.
    pub refused: BTreeMap<ReapRefusal, u64>,
    /// The first member that was not clear, which stopped the whole round.
    pub not_clear: Option<(MemberId, ReapRefusal)>,
}

/// One round: asks, compares, and goes on to the next question only when all have answered well.
///
/// Answers of members that were not asked, or were heard already, and of earlier questions are ignored; so the
/// machine may be fed with whatever arrives.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReapCoordinator {
    round: Round,
    parties: ReapParties,
    keys: BTreeMap<Bytes, ReapingKey>,
    phase: ReapPhase,
    /// The members that were asked and have not answered.
    waiting: BTreeSet<MemberId>,
    report: ReapReport,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum ReapPhase {
    New,
    Agreeing,
    Clearing,
    Preparing,
    CommittingOthers,
    CommittingSelf,
    Done,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct ReapingKey {
    proposal: ReapProposal,
    /// Primaries that are at the target already.
    at_target: BTreeSet<MemberId>,
    /// Some primary has a standing mark for it, from before this round.
    marked: bool,
}

impl ReapCoordinator {
    /// A round over at most [`ROUND_KEYS_MAX`] keys of one partition; more are left for the next one.
    pub fn new(round: Round, parties: ReapParties, proposals: Vec<ReapProposal>) -> Self {
        let keys = proposals.into_iter().take(ROUND_KEYS_MAX).map(|proposal| {
            let key = ReapingKey {
                proposal,
                at_target: BTreeSet::new(),
                marked: false,
            };
            (key.proposal.position.clone(), key)
        });
        Self {
            round,
            parties,
            keys: keys.collect(),
            phase: ReapPhase::New,
            waiting: BTreeSet::new(),
            report: ReapReport::default(),
        }
    }

    /// The round that every question names.
    pub fn round(&self) -> Round {
        self.round
    }

    /// True once `Done` is out.
    pub fn finished(&self) -> bool {
        self.phase == ReapPhase::Done
    }

    /// Takes an event, returns what is to be done.
    pub fn step(&mut self, event: ReapEvent) -> Vec<ReapEffect> {
        match (event, self.phase) {
            (ReapEvent::Start, ReapPhase::New) => {
                return if self.keys.is_empty() {
                    self.finish()
                } else {
                    self.enter(ReapPhase::Agreeing)
                };
            }
            (ReapEvent::Agreed { member, opinions }, ReapPhase::Agreeing) if self.waiting.remove(&member) => {
                self.hear_agreed(&member, &opinions);
            }
            (ReapEvent::Cleared { member, result }, ReapPhase::Clearing) if self.waiting.remove(&member) => {
                if let Err(refusal) = result {
                    self.report.not_clear = Some((member, refusal));
                    return self.stop(refusal);
                }
            }
            (ReapEvent::Prepared { member, opinions }, ReapPhase::Preparing)
                if self.waiting.remove(&member) =>
            {
                self.hear_prepared(&member, &opinions);
            }
            (
                ReapEvent::Committed { member, positions },
                ReapPhase::CommittingOthers | ReapPhase::CommittingSelf,
            ) if self.waiting.remove(&member) => {
                self.hear_committed(&member, &positions);
            }
            (ReapEvent::DeadlineReached, phase) if phase != ReapPhase::Done => return self.give_up(),
            _ => return Vec::new(),
        }
        self.go_on()
    }

    fn hear_agreed(&mut self, member: &MemberId, opinions: &BTreeMap<Bytes, Opinion>) {
        self.keep(|key| match opinion_of(opinions, key) {
            Opinion::Holds { marked } => {
                key.marked |= marked;
                Ok(())
            }
            Opinion::AtTarget => {
                key.at_target.insert(member.clone());
                Ok(())
            }
            Opinion::Refuses(refusal) => Err(refusal),
        });
    }

    fn hear_prepared(&mut self, member: &MemberId, opinions: &BTreeMap<Bytes, Opinion>) {
        self.keep(
            |key| match (opinion_of(opinions, key), key.at_target.contains(member)) {
                (Opinion::Holds { .. }, false) | (Opinion::AtTarget, true) => Ok(()),
                (Opinion::Refuses(refusal), _) => Err(refusal),
                // Its record has come or gone since `Agree`: another round is at work, or something arrived.
                _ => Err(ReapRefusal::Differs),
            },
        );
    }

    fn hear_committed(&mut self, member: &MemberId, positions: &BTreeSet<Bytes>) {
        let before = self.keys.len();
        self.keys
            .retain(|position, key| positions.contains(position) || key.at_target.contains(member));
        self.report.unfinished += (before - self.keys.len()) as u64;
    }

    /// Keeps the keys for which `judge` is content, counts the others.
    fn keep(&mut self, mut judge: impl FnMut(&mut ReapingKey) -> Result<(), ReapRefusal>) {
        let refused = &mut self.report.refused;
        self.keys.retain(|_, key| match judge(key) {
            Ok(()) => true,
            Err(refusal) => {
                *refused.entry(refusal).or_default() += 1;
                false
            }
        });
    }

    /// Puts the next question once all have answered this one.
    fn go_on(&mut self) -> Vec<ReapEffect> {
        if self.keys.is_empty() {
            return self.finish();
        }
        if !self.waiting.is_empty() {
            return Vec::new();
        }
        match self.phase {
            ReapPhase::Agreeing => {
                // See "Why it ends" in the module's documentation.
                self.keep(|key| {
                    let is_agreed =
                        key.proposal.target == ReapTarget::Absent || key.marked || key.at_target.is_empty();
                    is_agreed.then_some(()).ok_or(ReapRefusal::Differs)
                });
                if self.keys.is_empty() {
                    self.finish()
                } else if self.parties.force {
                    self.enter(ReapPhase::Preparing)
                } else {
                    self.enter(ReapPhase::Clearing)
                }
            }
            ReapPhase::Clearing => self.enter(ReapPhase::Preparing),
            ReapPhase::Preparing => self.enter(ReapPhase::CommittingOthers),
            ReapPhase::CommittingOthers => self.enter(ReapPhase::CommittingSelf),
            ReapPhase::CommittingSelf => {
                self.report.removed = self.keys.len() as u64;
                self.finish()
            }
            ReapPhase::New | ReapPhase::Done => Vec::new(),
        }
    }

    fn enter(&mut self, phase: ReapPhase) -> Vec<ReapEffect> {
        self.phase = phase;
        let questions = self.questions();
        self.waiting = questions.keys().cloned().collect();
        if questions.is_empty() {
            // No primary is left to commit: those of this phase are at the target already.
            return self.go_on();
        }
        questions.into_values().collect()
    }

    /// Whom the phase asks what. Each member once.
    fn questions(&self) -> BTreeMap<MemberId, ReapEffect> {
        let all = || self.keys.values().map(|key| key.proposal.clone()).collect();
        let ReapParties {
            me,
            primaries,
            members,
            ..
        } = &self.parties;
        let primaries: BTreeSet<&MemberId> = primaries.iter().chain([me]).collect();
        let asked: BTreeSet<&MemberId> = match self.phase {
            ReapPhase::Clearing => members.iter().chain(primaries).collect(),
            ReapPhase::CommittingOthers => primaries.into_iter().filter(|member| *member != me).collect(),
            ReapPhase::CommittingSelf => BTreeSet::from([me]),
            _ => primaries,
        };
        let question = |member: MemberId| match self.phase {
            ReapPhase::Agreeing => Some(ReapEffect::Agree {
                member,
                proposals: all(),
            }),
            ReapPhase::Clearing => Some(ReapEffect::Clear { member }),
            ReapPhase::Preparing => Some(ReapEffect::Prepare {
                member,
                proposals: all(),
            }),
            ReapPhase::CommittingOthers | ReapPhase::CommittingSelf => self.commit_of(member),
            ReapPhase::New | ReapPhase::Done => None,
        };
        asked
            .into_iter()
            .filter_map(|member| Some((member.clone(), question(member.clone())?)))
            .collect()
    }

    /// What a primary has to commit, if it is not at the target with all keys already.
    fn commit_of(&self, member: MemberId) -> Option<ReapEffect> {
        let open = self.keys.values().filter(|key| !key.at_target.contains(&member));
        let proposals: Vec<ReapProposal> = open.map(|key| key.proposal.clone()).collect();
        (!proposals.is_empty()).then_some(ReapEffect::Commit { member, proposals })
    }

    /// Some will not answer any more.
    fn give_up(&mut self) -> Vec<ReapEffect> {
        match self.phase {
            ReapPhase::CommittingOthers | ReapPhase::CommittingSelf => {
                self.report.unfinished += self.keys.len() as u64;
                self.keys.clear();
                self.finish()
            }
            ReapPhase::Clearing => {
                let silent = self.waiting.first().cloned();
                self.report.not_clear = silent.map(|member| (member, ReapRefusal::Silent));
                self.stop(ReapRefusal::Silent)
            }
            _ => self.stop(ReapRefusal::Silent),
        }
    }

    /// Ends the round for all keys that are left.
    fn stop(&mut self, refusal: ReapRefusal) -> Vec<ReapEffect> {
        self.keep(|_| Err(refusal));
        self.finish()
    }

    fn finish(&mut self) -> Vec<ReapEffect> {
        self.phase = ReapPhase::Done;
        self.waiting.clear();
        vec![ReapEffect::Done(self.report.clone())]
    }
}

fn opinion_of(opinions: &BTreeMap<Bytes, Opinion>, key: &ReapingKey) -> Opinion {
    let silent = Opinion::Refuses(ReapRefusal::Silent);
    opinions.get(&key.proposal.position).copied().unwrap_or(silent)
}
