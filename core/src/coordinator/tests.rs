//! Shared helpers for the tests of the get and put state machines.

use bytes::Bytes;

use super::*;
use crate::quorum::Quorum;
use crate::types::Zone;
use crate::version::{Actor, Content, Dot, KeyState, Seen, Sibling, Stamp};

mod exhaustive_get;
mod exhaustive_put;
mod fallbacks;
mod get;
mod put;
mod repair;
mod sloppy;
mod slots;

const ACK: Result<Ack, ReplicaFailure> = Ok(Ack { durable: true });

const WRITE_LOCAL: PutEffect = PutEffect::WriteLocal { hint_for: None };

fn member(index: usize) -> MemberId {
    MemberId::new(format!("node-{index}")).unwrap()
}

/// Parses a preference list. Each node is `+` (reachable) or `-` (unreachable), optionally followed by a zone
/// letter. The nodes after `|` are fallbacks. Members are numbered consecutively from 0.
fn candidates(nodes: &str) -> Candidates {
    let (mut candidates, mut index) = (Candidates::default(), 0);
    let (primaries, fallbacks) = nodes.split_once('|').unwrap_or((nodes, ""));
    let lists = [
        (primaries, &mut candidates.primaries),
        (fallbacks, &mut candidates.fallbacks),
    ];
    for (text, list) in lists {
        for sign in text.chars() {
            match (sign, list.last_mut()) {
                ('+' | '-', _) => {
                    list.push(Candidate {
                        member: member(index),
                        zone: Zone::default(),
                        reachable: sign == '+',
                    });
                    index += 1;
                }
                (zone, Some(last)) => last.zone = Zone::new(zone.to_string()).unwrap(),
                (_, None) => panic!("{nodes}"),
            }
        }
    }
    candidates
}

fn quorum(n: u32, r: u32, w: u32) -> Quorum {
    Quorum::new(n, r, w).unwrap()
}

fn failure(sent: bool, kind: FailureKind) -> ReplicaFailure {
    ReplicaFailure { sent, kind }
}

fn failed(index: usize, kind: FailureKind) -> FailedReplica {
    FailedReplica {
        member: member(index),
        kind,
    }
}

/// Returns all sequences of `length` elements drawn from `items`, with repetition.
fn lists<T: Copy>(items: &[T], length: usize) -> Vec<Vec<T>> {
    (0..length).fold(vec![Vec::new()], |lists, _| {
        let longer = |list: Vec<T>| items.iter().map(move |item| [list.as_slice(), &[*item]].concat());
        lists.into_iter().flat_map(longer).collect()
    })
}

/// A put in progress.
#[derive(Clone)]
struct Put(PutCoordinator);

impl Put {
    /// Creates a put that node 0 coordinates.
    fn new(quorum: Quorum, nodes: &str) -> Self {
        Self::at(0, quorum, nodes)
    }

    fn at(me: usize, quorum: Quorum, nodes: &str) -> Self {
        Self(PutCoordinator::new(quorum, member(me), candidates(nodes)))
    }

    fn step(&mut self, event: PutEvent) -> Vec<PutEffect> {
        let mut effects = Vec::new();
        self.0.step(event, &mut effects);
        effects
    }

    fn peer(&mut self, index: usize, result: Result<Ack, ReplicaFailure>) -> Vec<PutEffect> {
        self.step(PutEvent::PeerDone {
            member: member(index),
            result,
        })
    }

    /// Fails the rechecks among `effects`, and returns the other effects.
    fn fail_rechecks(&mut self, mut effects: Vec<PutEffect>) -> Vec<PutEffect> {
        for effect in std::mem::take(&mut effects) {
            if let PutEffect::Recheck { member } = effect {
                let result = Err(failure(false, FailureKind::Unreachable));
                effects.extend(self.step(PutEvent::PeerDone { member, result }));
            } else {
                effects.push(effect);
            }
        }
        effects
    }

    /// Prepares the local write. Primaries that are marked unreachable fail their rechecks.
    fn prepare(&mut self) -> Vec<PutEffect> {
        let effects = self.step(PutEvent::LocalPrepared);
        self.fail_rechecks(effects)
    }

    /// Creates a put and advances it until the delta has been sent.
    fn sent(quorum: Quorum, nodes: &str) -> Self {
        let mut put = Self::new(quorum, nodes);
        assert_eq!(put.step(PutEvent::Start), [WRITE_LOCAL]);
        put.prepare();
        put
    }
}

fn send(index: usize) -> PutEffect {
    PutEffect::Send {
        member: member(index),
        hint_for: None,
    }
}

fn send_hint(index: usize, primary: usize) -> PutEffect {
    PutEffect::Send {
        member: member(index),
        hint_for: Some(member(primary)),
    }
}

/// Returns the reply to a write that only primaries acknowledged, in a cluster without zones.
fn reply(state: WriteState, acks: u32, durable: u32, failure: Option<WriteFailure>) -> Vec<PutEffect> {
    vec![PutEffect::Reply(WriteOutcome {
        state,
        acks,
        primaries: acks,
        fallbacks_counted: 0,
        durable,
        zones: acks.min(1),
        failure,
    })]
}

/// A get in progress.
#[derive(Clone)]
struct Get(GetCoordinator);

impl Get {
    fn new(quorum: Quorum, read_repair: ReadRepair, nodes: &str) -> Self {
        Self(GetCoordinator::new(
            quorum,
            read_repair,
            candidates(nodes),
            NOW_MS,
        ))
    }

    fn started(quorum: Quorum, read_repair: ReadRepair, nodes: &str) -> Self {
        let mut get = Self::new(quorum, read_repair, nodes);
        // Primaries that are marked unreachable fail their rechecks.
        for effect in get.step(GetEvent::Start) {
            if let GetEffect::Recheck { member } = effect {
                let result = Err(failure(false, FailureKind::Unreachable));
                get.step(GetEvent::ReplicaDone { member, result });
            }
        }
        get
    }

    fn step(&mut self, event: GetEvent) -> Vec<GetEffect> {
        let mut effects = Vec::new();
        self.0.step(event, &mut effects);
        effects
    }
}

/// The wall-clock time of all gets.
const NOW_MS: u64 = 1_000_000;

fn read(index: usize) -> GetEffect {
    GetEffect::Read {
        member: member(index),
        fallback: false,
    }
}

fn read_fallback(index: usize) -> GetEffect {
    GetEffect::Read {
        member: member(index),
        fallback: true,
    }
}

fn response(index: usize, state: Option<KeyState>) -> GetEvent {
    let suspect = false;
    GetEvent::ReplicaDone {
        member: member(index),
        result: Ok(ReplicaRead { state, suspect }),
    }
}

fn suspect(index: usize, state: Option<KeyState>) -> GetEvent {
    let suspect = true;
    GetEvent::ReplicaDone {
        member: member(index),
        result: Ok(ReplicaRead { state, suspect }),
    }
}

fn unreadable(index: usize) -> GetEvent {
    GetEvent::ReplicaDone {
        member: member(index),
        result: Err(failure(true, FailureKind::Storage)),
    }
}

/// Returns the event for a primary that does not respond.
fn no_response(index: usize) -> GetEvent {
    GetEvent::ReplicaDone {
        member: member(index),
        result: Err(failure(false, FailureKind::Unreachable)),
    }
}

fn recheck_read(index: usize) -> GetEffect {
    GetEffect::Recheck {
        member: member(index),
    }
}

fn recheck_write(index: usize) -> PutEffect {
    PutEffect::Recheck {
        member: member(index),
    }
}

/// Returns the reply of a get with R = 2 that counted fallbacks.
fn found_sloppy(fallbacks_counted: u32, state: KeyState) -> GetEffect {
    GetEffect::Reply(GetOutcome {
        acks: 2,
        fallbacks_counted,
        result: GetResult::Found(state),
    })
}

fn found(acks: u32, state: KeyState) -> GetEffect {
    GetEffect::Reply(GetOutcome {
        acks,
        fallbacks_counted: 0,
        result: GetResult::Found(state),
    })
}

fn absent(acks: u32, state: Option<KeyState>) -> GetEffect {
    GetEffect::Reply(GetOutcome {
        acks,
        fallbacks_counted: 0,
        result: GetResult::Absent(state),
    })
}

fn unavailable(needed: u32, got: u32, timed_out: bool, failed: Vec<FailedReplica>) -> GetOutcome {
    GetOutcome {
        acks: got,
        fallbacks_counted: 0,
        result: GetResult::Unavailable {
            needed,
            got,
            timed_out,
            failed,
        },
    }
}

/// Returns a record whose only sibling is write number `counter` of one actor, which supersedes the actor's
/// earlier writes.
fn record(counter: u64, content: Content) -> KeyState {
    record_until(counter, content, None)
}

fn record_until(counter: u64, content: Content, expires_at_ms: Option<u64>) -> KeyState {
    let actor = Actor {
        incarnation: 1,
        epoch: 0,
    };
    let context: Seen = (1..counter).map(|counter| Dot { actor, counter }).collect();
    let sibling = Sibling {
        stamp: Stamp(0),
        expires_at_ms,
        op_id: None,
        content,
        has_own_expiry: false,
    };
    KeyState::from_write(&context, Dot { actor, counter }, sibling)
}

fn value(counter: u64) -> KeyState {
    record(counter, Content::Value(Bytes::from(counter.to_string())))
}

fn tombstone(counter: u64) -> KeyState {
    record(counter, Content::Tombstone)
}
