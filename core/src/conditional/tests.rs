//! Tests of the protocol on three replicas in memory, with scripted message loss.

use bytes::Bytes;

use super::*;
use crate::bucket::Conflict;
use crate::coordinator::{Candidate, FailedReplica, FailureKind, ReplicaFailure, ReplicaRead};
use crate::quorum::Quorum;
use crate::retry::{Attempt, RETRY_WINDOW_MS, ReceiptLookup};
use crate::types::{KeyHash, MemberId, Zone};
use crate::version::{
    Actor, CONDITIONAL_INCARNATION, COUNTER_MAX, Content, Dot, KeyState, Receipt, Seen, Sibling, Stamp,
    WriteId,
};

const KEY: KeyHash = KeyHash(5);
const RETRY: Attempt = Attempt::Retry { age_ms: 1 };
const LOST: ReplicaFailure = ReplicaFailure {
    sent: true,
    kind: FailureKind::TimedOut,
};

#[derive(Default)]
struct Replica {
    promises: Promises,
    record: Option<KeyState>,
    receipts: Vec<Receipt>,
}

#[derive(Default)]
struct Register {
    replicas: [Replica; 3],
    coordinators: [Ballots; 2],
    owners: u64,
    /// Time that has passed in addition to ten seconds per round.
    idle_ms: u64,
    /// The condition of the writes without a context is that the key has a value.
    expects_present: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Reply {
    Applied(Dot),
    Current(Vec<Bytes>),
    Failed,
}

/// The coordinator of an operation, the replicas that its reads reach, and those that its proposal reaches.
type Links = (usize, &'static [usize], &'static [usize]);

fn member(index: usize) -> MemberId {
    MemberId::new(format!("node-{index}")).unwrap()
}

fn ring(indexes: [usize; 3]) -> Vec<Candidate> {
    let candidate = |index| Candidate {
        member: member(index),
        zone: Zone::default(),
        reachable: true,
    };
    indexes.map(candidate).into()
}

fn sibling(value: &'static str) -> Sibling {
    Sibling {
        stamp: Stamp(0),
        expires_at_ms: None,
        op_id: None,
        content: Content::Value(value.into()),
        has_own_expiry: false,
    }
}

fn current(value: &'static str) -> Reply {
    Reply::Current(vec![value.into()])
}

fn values(record: Option<&KeyState>) -> Vec<Bytes> {
    let live = record.into_iter().flat_map(|record| record.live(0));
    live.filter_map(|(_, sibling)| sibling.value().cloned()).collect()
}

impl Register {
    fn get(&mut self, links: Links) -> Reply {
        self.run(links, None, Attempt::First)
    }

    /// Writes `value`, whose first byte is its write ID, if the key has the version `expected`.
    fn put(&mut self, links: Links, expected: Option<Dot>, value: &'static str, attempt: Attempt) -> Reply {
        let mut context = Seen::new();
        expected.inspect(|dot| context.insert_up_to(*dot));
        self.run(links, Some((&context, value)), attempt)
    }

    fn applied(&mut self, links: Links, expected: Option<Dot>, value: &'static str) -> Dot {
        match self.put(links, expected, value, Attempt::First) {
            Reply::Applied(dot) => dot,
            other => panic!("{value}: {other:?}"),
        }
    }

    /// Copies a record as anti-entropy does, regardless of promises.
    fn repair(&mut self, from: usize, to: usize) {
        let record = self.replicas[from].record.clone().unwrap();
        self.replicas[to].record.get_or_insert_default().merge(&record);
    }

    fn run(&mut self, links: Links, write: Option<(&Seen, &'static str)>, attempt: Attempt) -> Reply {
        let rounds = (0..4).find_map(|_| self.round(links, write, attempt));
        rounds.expect("an uncontended operation needs at most four rounds")
    }

    fn round(
        &mut self,
        links: Links,
        write: Option<(&Seen, &'static str)>,
        attempt: Attempt,
    ) -> Option<Reply> {
        let (coordinator, reads, votes) = links;
        self.owners += 1;
        let (ballots, now_ms) = (
            &mut self.coordinators[coordinator],
            self.owners * 10_000 + self.idle_ms,
        );
        let ballot = ballots.acquire(0, || 0, now_ms, || self.owners).unwrap();
        let id = WriteId(write.map_or(0, |(_, value)| value.as_bytes()[0].into()));
        let mut round = Round::new(ballot, vec![ring([0, 1, 2])], 2);
        round.step(RoundEvent::Start);
        let effect = reads.iter().find_map(|index| {
            let replica = &mut self.replicas[*index];
            let promise = replica
                .promises
                .promise(&(0..=u64::MAX), KEY, ballot)
                .map(|_| Promise {
                    read: ReplicaRead {
                        state: replica.record.clone(),
                        suspect: false,
                    },
                    lookup: ReceiptLookup {
                        receipt: replica.receipts.iter().find(|receipt| receipt.id == id).copied(),
                        ..ReceiptLookup::default()
                    },
                });
            round.step(RoundEvent::ReadDone(member(*index), Ok(promise)))
        });
        let mut observation = match effect {
            Some(RoundEffect::Decide(observation)) => observation,
            Some(RoundEffect::Failed(RoundFailure::Preempted(round))) => {
                ballots.on_preempted(0, ballot, round, now_ms, 0);
                return None;
            }
            _ => return Some(Reply::Failed),
        };
        if let Err(Preempted(round)) = ballots.review(0, &mut observation, now_ms) {
            ballots.on_preempted(0, ballot, round, now_ms, 0);
            return None;
        }
        let decision = write.map_or_else(
            || observation.decide_get(),
            |(context, _)| {
                let condition = ConditionalWrite {
                    conflict: Conflict::Siblings,
                    context,
                    expects_absent: false,
                    expects_present: self.expects_present,
                    op_id: None,
                    value: None,
                };
                observation.decide(&condition, id, attempt, 0)
            },
        );
        let report = |verdict| match verdict {
            Verdict::Current => Reply::Current(values(observation.record.as_ref())),
            Verdict::Applied(dot) => Reply::Applied(dot),
        };
        let revision = ballots.next_revision(0, ballot, now_ms).unwrap();
        let (delta, receipt, reply) = match decision {
            Decision::Reply(verdict) => return Some(report(verdict)),
            Decision::Forgotten => return Some(Reply::Failed),
            Decision::WriteBack(verdict, receipt) => (KeyState::new(), receipt, Some(report(verdict))),
            Decision::WriteBackFirst => (KeyState::new(), None, None),
            Decision::Write(superseded) => {
                let (dot, delta) = observation.version(revision, &superseded, sibling(write.unwrap().1));
                (
                    delta,
                    Some(Receipt { id, dot: Some(dot) }),
                    Some(Reply::Applied(dot)),
                )
            }
        };
        let proposal = observation.proposal(revision, delta, receipt);
        round.step(RoundEvent::Propose(None));
        let mut is_chosen = false;
        for index in votes {
            let replica = &mut self.replicas[*index];
            let vote = replica.promises.check_vote(KEY, ballot.round).map(|()| {
                replica.record.get_or_insert_default().merge(&proposal);
                replica.receipts.extend(&proposal.head(0).unwrap().confirmed);
            });
            is_chosen |=
                round.step(RoundEvent::VoteDone(member(*index), Ok(vote))) == Some(RoundEffect::Chosen);
        }
        if is_chosen {
            return reply;
        }
        ballots.abandon(0, ballot);
        Some(Reply::Failed)
    }
}

#[test]
fn second_coordinator_sees_earlier_writes_and_tokens_increase() {
    let mut register = Register::default();
    let first = register.applied((0, &[0, 1], &[0, 1]), None, "a");
    assert_eq!(
        register.put((1, &[2, 1], &[1, 2]), None, "b", Attempt::First),
        current("a")
    );
    // The context stays valid although the rejection has written the value back.
    let second = register.applied((0, &[0, 2], &[0, 2]), Some(first), "c");
    assert!(0 < fencing_token(first) && fencing_token(first) < fencing_token(second));
    assert_eq!(
        register.put((1, &[1, 2], &[1, 2]), Some(first), "d", Attempt::First),
        current("c")
    );
}

#[test]
fn value_that_a_get_has_returned_is_not_displaced_by_a_hidden_rival() {
    let mut register = Register::default();
    let base = register.applied((0, &[0, 1], &[0, 1, 2]), None, "base");
    assert_eq!(
        register.put((0, &[0, 1], &[0]), Some(base), "low", Attempt::First),
        Reply::Failed
    );
    assert_eq!(
        register.put((1, &[1, 2], &[2]), Some(base), "high", Attempt::First),
        Reply::Failed
    );
    register.repair(0, 1);
    assert_eq!(register.get((0, &[0, 1], &[0, 1])), current("low"));
    assert_eq!(register.get((1, &[2, 1], &[1, 2])), current("low"));
    // The rival's retry is not reported as applied, and the other write's retry is.
    assert_eq!(
        register.put((1, &[1, 2], &[1, 2]), Some(base), "high", RETRY),
        current("low")
    );
    assert!(matches!(
        register.put((1, &[1, 2], &[1, 2]), Some(base), "low", RETRY),
        Reply::Applied(_)
    ));
}

#[test]
fn failed_proposal_is_written_back_before_its_own_coordinator_returns_it() {
    let mut register = Register::default();
    assert_eq!(
        register.put((0, &[0, 1], &[0]), None, "a", Attempt::First),
        Reply::Failed
    );
    assert_eq!(register.get((0, &[0, 1], &[0, 1])), current("a"));
    assert_eq!(register.get((1, &[1, 2], &[1, 2])), current("a"));
}

#[test]
fn context_from_an_ordinary_get_of_a_lost_proposal_is_rejected() {
    let mut register = Register::default();
    let base = register.applied((0, &[0, 1], &[0, 1, 2]), None, "base");
    assert_eq!(
        register.put((0, &[0, 1], &[0]), Some(base), "lost", Attempt::First),
        Reply::Failed
    );
    let lost = *register.replicas[0]
        .record
        .as_ref()
        .unwrap()
        .siblings()
        .keys()
        .next()
        .unwrap();
    assert_eq!(
        register.put((1, &[1, 2], &[1, 2]), Some(lost), "next", Attempt::First),
        current("base")
    );
}

#[test]
fn receipts_survive_a_chain_of_takeovers_and_the_head_stays_small() {
    let mut register = Register::default();
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    let mut dots = vec![None];
    for (index, name) in names.into_iter().enumerate() {
        let links: Links = if index % 2 == 0 {
            (0, &[0, 1], &[0, 1])
        } else {
            (1, &[1, 2], &[1, 2])
        };
        dots.push(Some(register.applied(links, dots[index], name)));
        let record = register.replicas[1].record.as_ref().unwrap();
        assert!(record.head(0).unwrap().pending.len() <= 4 && record.seen().actors().len() == 1);
    }
    for (index, name) in names.into_iter().enumerate() {
        let retry = register.put((0, &[0, 2], &[0, 2]), dots[index], name, RETRY);
        assert_eq!(retry, Reply::Applied(dots[index + 1].unwrap()), "{name}");
    }
    let too_old = Attempt::Retry {
        age_ms: RETRY_WINDOW_MS,
    };
    assert_eq!(
        register.put((0, &[0, 2], &[0, 2]), dots[1], "unknown", too_old),
        Reply::Failed
    );
}

#[test]
fn create_whose_retry_was_rejected_never_takes_effect() {
    let mut register = Register::default();
    let all: Links = (0, &[0, 1], &[0, 1, 2]);
    let owner = register.applied(all, None, "owner");
    assert_eq!(
        register.put(all, None, "late", Attempt::PossibleRetry),
        current("owner")
    );
    for replica in &mut register.replicas {
        replica
            .record
            .as_mut()
            .unwrap()
            .merge(&KeyState::superseding(Seen::from_iter([owner])));
    }
    assert_eq!(
        register.put(all, None, "late", Attempt::First),
        Reply::Current(Vec::new())
    );
    register.applied(all, None, "new");
}

#[test]
fn lost_proposal_does_not_erase_the_unconditional_value_that_it_replaced() {
    let mut register = Register::default();
    let plain = Dot {
        actor: Actor {
            incarnation: 9,
            epoch: 1,
        },
        counter: 1,
    };
    for replica in &mut register.replicas {
        replica.record = Some(KeyState::from_write(&Seen::new(), plain, sibling("plain")));
    }
    assert_eq!(
        register.put((0, &[0, 1], &[0]), Some(plain), "lost", Attempt::First),
        Reply::Failed
    );
    assert_eq!(
        register.put((1, &[1, 2], &[1, 2]), None, "create", RETRY),
        current("plain")
    );
    register.repair(0, 1);
    assert_eq!(values(register.replicas[1].record.as_ref()), ["plain"]);
    // Once its replacement has taken effect, the next write removes the value from the record.
    let first = register.applied((1, &[1, 2], &[1, 2]), Some(plain), "first");
    register.applied((1, &[1, 2], &[1, 2]), Some(first), "second");
    assert!(
        register.replicas[1]
            .record
            .as_ref()
            .unwrap()
            .base()
            .siblings()
            .is_empty()
    );
}

#[test]
fn forged_context_does_not_hide_later_conditional_writes() {
    let mut register = Register::default();
    let mut forged = Seen::new();
    forged.insert_up_to(Dot {
        actor: Actor {
            incarnation: CONDITIONAL_INCARNATION,
            epoch: 0,
        },
        counter: COUNTER_MAX,
    });
    register.replicas[0].record = Some(KeyState::superseding(forged));
    register.applied((0, &[0, 1], &[0, 1]), None, "a");
    assert_eq!(register.get((0, &[0, 1], &[0, 1])), current("a"));
}

fn promise(index: usize, suspect: bool) -> RoundEvent {
    let (read, lookup) = (ReplicaRead { state: None, suspect }, ReceiptLookup::default());
    RoundEvent::ReadDone(member(index), Ok(Ok(Promise { read, lookup })))
}

#[test]
fn round_that_needs_the_vote_of_a_recovering_replica_fails_and_names_it() {
    let propose = || RoundEvent::Propose(Some(Quorum::new(3, 2, 3).unwrap()));
    let rejection = RoundEvent::VoteDone(
        member(2),
        Err(ReplicaFailure {
            sent: false,
            kind: FailureKind::StaleEpoch,
        }),
    );
    let early = vec![promise(2, true), promise(0, false), promise(1, false), propose()];
    let late = vec![
        promise(0, false),
        promise(1, false),
        propose(),
        promise(2, true),
        rejection,
    ];
    for (events, may_be_stored) in [(early, false), (late, true)] {
        let mut round = Round::new(Ballot { round: 1, owner: 1 }, vec![ring([0, 1, 2])], 2);
        round.step(RoundEvent::Start);
        let effect = events.into_iter().fold(None, |_, event| round.step(event));
        let failed = vec![FailedReplica {
            member: member(2),
            kind: FailureKind::Suspect,
        }];
        assert_eq!(
            effect,
            Some(RoundEffect::Failed(RoundFailure::Recovering(failed)))
        );
        assert_eq!(round.may_be_stored(), may_be_stored);
    }
}

#[test]
fn supermajority_is_lacking_only_if_more_than_a_majority_is_needed_and_unreachable() {
    for (reachable, needed, expected) in [
        (2, 3, true),
        (2, 9, true),
        (3, 9, false),
        (2, 2, false),
        (1, 2, false),
    ] {
        let mut next = ring([0, 1, 3]);
        next[reachable..]
            .iter_mut()
            .for_each(|primary| primary.reachable = false);
        assert_eq!(
            lacks_supermajority(&[ring([0, 1, 2]), next], needed),
            expected,
            "{reachable} of {needed}"
        );
    }
}

#[test]
fn round_needs_a_majority_of_every_ring_and_ignores_suspect_stores() {
    let ballot = Ballot { round: 1, owner: 1 };
    for (first, second) in [(2, 3), (3, 2)] {
        let mut round = Round::new(ballot, vec![ring([0, 1, 2]), ring([0, 1, 3])], 2);
        assert_eq!(
            round.step(RoundEvent::Start),
            Some(RoundEffect::Read((0..4).map(member).collect()))
        );
        assert_eq!(round.step(promise(0, false)), None);
        assert_eq!(round.step(promise(1, true)), None);
        assert_eq!(round.step(promise(first, false)), None);
        assert!(matches!(
            round.step(promise(second, false)),
            Some(RoundEffect::Decide(_))
        ));

        assert!(matches!(
            round.step(RoundEvent::Propose(None)),
            Some(RoundEffect::Vote(_))
        ));
        assert_eq!(round.step(RoundEvent::VoteDone(member(0), Err(LOST))), None);
        let failed = round.step(RoundEvent::VoteDone(member(first), Err(LOST)));
        assert!(
            matches!(failed, Some(RoundEffect::Failed(RoundFailure::Unavailable(_))))
                && round.may_be_stored()
        );
    }
}

#[test]
fn promise_fences_lower_rounds_and_rival_owners_also_after_a_partition_split() {
    let ballot = |round, owner| Ballot { round, owner };
    let (full, half) = (0..=u64::MAX >> 3, 0..=u64::MAX >> 4);
    let mut promises = Promises::default();
    assert_eq!(promises.promise(&full, KEY, ballot(5, 1)), Ok(false));
    promises.on_persisted(&full, ballot(5, 1));
    assert_eq!(promises.promise(&full, KEY, ballot(5, 1)), Ok(true));
    assert_eq!(promises.promise(&half, KEY, ballot(5, 2)), Err(Preempted(5)));
    assert_eq!(
        (promises.check_vote(KEY, 4), promises.check_vote(KEY, 5)),
        (Err(Preempted(5)), Ok(()))
    );
    assert_eq!(promises.check_vote(KeyHash(u64::MAX), 4), Ok(()));
    promises.inherit(&full, ballot(5, 2));
    assert_eq!(promises.promise(&full, KEY, ballot(5, 1)), Err(Preempted(5)));
    assert_eq!(promises.promise(&half, KEY, ballot(6, 2)), Ok(false));
    assert_eq!(promises.overlapping(&(1 << 60..=1 << 60)).count(), 1);
}

#[test]
fn ballot_ends_with_its_sequence_numbers_and_contention_causes_a_pause() {
    let mut ballots = Ballots::default();
    let first = ballots.acquire(0, || 6, 0, || 1).unwrap();
    let revisions = std::iter::from_fn(|| ballots.next_revision(0, first, 0));
    assert_eq!((first.round, revisions.count()), (7, usize::from(u16::MAX)));
    for expected_round in [8, 21] {
        let ballot = ballots.acquire(0, || 0, 0, || 2).unwrap();
        assert_eq!(ballot.round, expected_round);
        ballots.on_preempted(0, ballot, 20, 0, 2);
    }
    assert_eq!(ballots.acquire(0, || 0, 0, || 3), Err(3));
    assert_eq!(
        ballots.acquire(0, || 0, 3, || 3),
        Ok(Ballot { round: 22, owner: 3 })
    );
}

/// The coordinator and the replicas of an operation that meets no fault.
const HEALTHY: Links = (0, &[0, 1], &[0, 1, 2]);

#[test]
fn write_replaces_a_restored_version_of_the_same_round() {
    for keeps_head in [true, false] {
        let mut original = Register::default();
        let first = original.applied(HEALTHY, None, "a");
        let backed_up = original.applied(HEALTHY, Some(first), "b");
        let record = original.replicas[0].record.clone().unwrap();
        let mut restored = Register::default();
        for replica in &mut restored.replicas {
            replica.record = Some(if keeps_head {
                record.clone()
            } else {
                record.clone().without_head()
            });
        }
        let written = restored.applied(HEALTHY, Some(backed_up), "c");
        assert!(fencing_token(written) > fencing_token(backed_up));
        assert_eq!(restored.get(HEALTHY), current("c"));
    }
}

#[test]
fn repetition_after_the_retry_window_is_a_new_write() {
    let mut register = Register::default();
    let created = register.applied(HEALTHY, None, "a");
    assert_eq!(
        register.put(HEALTHY, None, "a", Attempt::PossibleRetry),
        Reply::Applied(created)
    );
    register.idle_ms = RETRY_WINDOW_MS;
    assert_eq!(
        register.put(HEALTHY, None, "a", Attempt::PossibleRetry),
        current("a")
    );
}

#[test]
fn rejected_condition_on_any_value_stays_rejected() {
    let mut register = Register {
        expects_present: true,
        ..Register::default()
    };
    assert_eq!(
        register.put(HEALTHY, None, "a", Attempt::PossibleRetry),
        Reply::Current(Vec::new())
    );
    register.expects_present = false;
    register.applied(HEALTHY, None, "b");
    register.expects_present = true;
    assert_eq!(
        register.put(HEALTHY, None, "a", Attempt::PossibleRetry),
        current("b")
    );
    register.applied(HEALTHY, None, "c");
    assert_eq!(register.get(HEALTHY), current("c"));
}
