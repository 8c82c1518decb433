//! Exhaustive model check of a small cluster: two clients with five operations, three replicas, R = W = 2.
//! Each message is delivered, or lost before or after it is processed, and a replica may crash between any
//! two steps. The model uses the production state machines. A state that was already visited is counted but
//! not explored again. Invariant numbers refer to `docs/simulation.md`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use dynamo_core::coordinator::{
    Ack, Candidate, Candidates, FailureKind, GetCoordinator, GetEffect, GetEvent, GetResult, PutCoordinator,
    PutEffect, PutEvent, ReadRepair, ReplicaFailure, ReplicaRead, WriteState,
};
use dynamo_core::quorum::Quorum;
use dynamo_core::replica::{self, EpochAllocator, EpochEntry, Update};
use dynamo_core::types::{Incarnation, MemberId, Zone};
use dynamo_core::version::{Content, Context, Dot, KeyState, Seen, Stamp};

const REPLICAS: usize = 3;
const LOST: ReplicaFailure = ReplicaFailure {
    sent: true,
    kind: FailureKind::TimedOut,
};

/// A client operation.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    Get,
    /// A put with the client's latest context.
    Put,
    /// A put without a context.
    Blind,
    Delete,
}

use Step::{Blind, Delete, Get, Put};

/// A client's operations and the index of its coordinator.
type Script = (&'static [Step], usize);

#[derive(Clone, Debug)]
struct Replica {
    stored: Option<KeyState>,
    entry: Option<EpochEntry>,
    incarnation: Incarnation,
    next_epoch: u64,
    /// A coordinated write that has been sent to other replicas but is not yet synced, so a crash loses it.
    /// Holds (client, state, epoch entry).
    unsynced: Option<(usize, KeyState, EpochEntry)>,
}

/// A request between replicas. `operation` identifies the client and the operation that may still be waiting
/// for the response.
#[derive(Clone, Debug)]
enum Message {
    Write {
        from: usize,
        to: usize,
        operation: (usize, usize),
        state: KeyState,
    },
    Read {
        from: usize,
        to: usize,
        operation: (usize, usize),
    },
}

#[derive(Clone, Debug)]
enum Running {
    Put(PutCoordinator, Option<(u32, Dot, KeyState)>),
    Get(GetCoordinator, Seen),
}

#[derive(Clone, Debug)]
struct Client {
    script: &'static [Step],
    /// The index of the client's coordinator.
    node: usize,
    next: usize,
    running: Option<Running>,
    context: Seen,
    /// The writes that the client has actually seen.
    observed: Seen,
}

/// The ground truth about a write.
#[derive(Clone, Debug)]
struct Write {
    dot: Dot,
    past: Seen,
    acked: bool,
}

#[derive(Clone, Debug)]
struct World {
    replicas: Vec<Replica>,
    messages: Vec<Message>,
    clients: Vec<Client>,
    writes: Vec<Write>,
    losses_left: u32,
    crashes_left: u32,
}

/// The visited states, with the number of schedules that continue from each.
#[derive(Default)]
struct Explored {
    schedules: BTreeMap<u128, u128>,
    ends: u64,
}

fn member(index: usize) -> MemberId {
    MemberId::new(format!("n{index}")).unwrap()
}

fn index(member: &MemberId) -> usize {
    member.as_str()[1..].parse().unwrap()
}

fn candidates() -> Candidates {
    let candidate = |index| Candidate {
        member: member(index),
        zone: Zone::default(),
        reachable: true,
    };
    Candidates {
        primaries: (0..REPLICAS).map(candidate).collect(),
        ..Candidates::default()
    }
}

impl World {
    fn new(scripts: [Script; 2], losses_left: u32, crashes_left: u32) -> Self {
        let replica = |index| Replica {
            stored: None,
            entry: None,
            incarnation: Incarnation {
                generation: 1,
                id: 10 * index,
            },
            next_epoch: 1,
            unsynced: None,
        };
        let client = |(script, node)| Client {
            script,
            node,
            next: 0,
            running: None,
            context: Seen::new(),
            observed: Seen::new(),
        };
        Self {
            replicas: (0..REPLICAS as u64).map(replica).collect(),
            messages: Vec::new(),
            clients: scripts.map(client).to_vec(),
            writes: Vec::new(),
            losses_left,
            crashes_left,
        }
    }

    fn begin(&mut self, client_index: usize) {
        let quorum = Quorum::new(3, 2, 2).unwrap();
        let client = &mut self.clients[client_index];
        client.next += 1;
        if client.script[client.next - 1] == Get {
            let acked_before = self
                .writes
                .iter()
                .filter(|write| write.acked)
                .map(|write| write.dot);
            let machine = GetCoordinator::new(quorum, ReadRepair::Off, candidates(), 0);
            client.running = Some(Running::Get(machine, acked_before.collect()));
            self.drive_get(client_index, GetEvent::Start);
        } else {
            let machine = PutCoordinator::new(quorum, member(client.node), candidates());
            client.running = Some(Running::Put(machine, None));
            self.drive_put(client_index, PutEvent::Start);
        }
    }

    fn drive_put(&mut self, client_index: usize, event: PutEvent) {
        let client = &mut self.clients[client_index];
        let (node, operation) = (client.node, (client_index, client.next));
        let Some(Running::Put(machine, issued)) = &mut client.running else {
            return;
        };
        let mut effects = Vec::new();
        machine.step(event, &mut effects);
        let issued = issued.clone();
        for effect in effects {
            match effect {
                PutEffect::WriteLocal { .. } => self.write_locally(client_index),
                PutEffect::Send { member, .. } | PutEffect::Recheck { member } => {
                    let (to, state) = (index(&member), issued.as_ref().unwrap().2.clone());
                    self.messages.push(Message::Write {
                        from: node,
                        to,
                        operation,
                        state,
                    });
                }
                PutEffect::Reply(outcome) => {
                    let client = &mut self.clients[client_index];
                    client.running = None;
                    if outcome.state == WriteState::Applied {
                        let (number, dot, _) = issued.as_ref().unwrap();
                        let write = &mut self.writes[*number as usize];
                        write.acked = true;
                        // Invariant I4: the reply's context is the request's context plus the new dot.
                        client.context = Context::for_reply(&client.context, *dot).seen;
                        client.observed = write.past.clone();
                        client.observed.insert(*dot);
                        assert!(client.observed.descends(&client.context));
                    }
                }
            }
        }
    }

    /// Coordinates a client's write. The dot may be sent to other replicas before the write is synced.
    fn write_locally(&mut self, client_index: usize) {
        let client = &mut self.clients[client_index];
        let step = client.script[client.next - 1];
        if step == Blind {
            (client.context, client.observed) = (Seen::new(), Seen::new());
        }
        let number = self.writes.len() as u32;
        let content = match step {
            Delete => Content::Tombstone,
            _ => Content::Value(Bytes::copy_from_slice(&number.to_be_bytes())),
        };
        let update = Update {
            content,
            context: client.context.clone(),
            op_id: None,
            stamp: Stamp(0),
            expires_at_ms: None,
            has_own_expiry: false,
            has_absolute_expiry: false,
        };
        let replica = &mut self.replicas[client.node];
        let mut epochs = EpochAllocator::new(replica.incarnation, replica.next_epoch);
        let stored = replica.stored.as_ref();
        let outcome = replica::create_version(
            stored,
            replica.entry.as_ref(),
            &mut epochs,
            update,
            replica::SiblingCaps::NONE,
        )
        .unwrap();
        replica.next_epoch = epochs.next_epoch();
        replica.unsynced = Some((client_index, outcome.state, outcome.entry.unwrap()));
        // Invariant I3: no dot is issued twice.
        assert!(
            self.writes.iter().all(|write| write.dot != outcome.dot),
            "{self:?}"
        );
        self.writes.push(Write {
            dot: outcome.dot,
            past: self.clients[client_index].observed.clone(),
            acked: false,
        });
        if let Some(Running::Put(_, issued)) = &mut self.clients[client_index].running {
            *issued = Some((number, outcome.dot, outcome.delta));
        }
        self.drive_put(client_index, PutEvent::LocalPrepared);
    }

    fn sync(&mut self, node: usize) {
        let Some((client_index, state, entry)) = self.replicas[node].unsynced.take() else {
            return;
        };
        self.replicas[node].stored = Some(state);
        self.replicas[node].entry = Some(entry);
        self.drive_put(client_index, PutEvent::LocalDone(Ok(Ack { durable: true })));
    }

    fn drive_get(&mut self, client_index: usize, event: GetEvent) {
        let client = &mut self.clients[client_index];
        let (node, operation) = (client.node, (client_index, client.next));
        let Some(Running::Get(machine, acked_before)) = &mut client.running else {
            return;
        };
        let acked_before = acked_before.clone();
        let mut effects = Vec::new();
        machine.step(event, &mut effects);
        for effect in effects {
            match effect {
                GetEffect::Read { member, .. } if index(&member) == node => {
                    let result = Ok(self.read(node));
                    self.drive_get(client_index, GetEvent::ReplicaDone { member, result });
                }
                GetEffect::Read { member, .. } | GetEffect::Recheck { member } => {
                    let to = index(&member);
                    self.messages.push(Message::Read {
                        from: node,
                        to,
                        operation,
                    });
                }
                GetEffect::Repair { .. } | GetEffect::Skipped { .. } => unreachable!("read repair is off"),
                GetEffect::Reply(outcome) => {
                    self.clients[client_index].running = None;
                    self.on_get_result(client_index, outcome.result, &acked_before);
                }
            }
        }
    }

    fn read(&self, node: usize) -> ReplicaRead {
        ReplicaRead {
            state: self.replicas[node].stored.clone(),
            suspect: false,
        }
    }

    fn on_get_result(&mut self, client_index: usize, result: GetResult, acked_before: &Seen) {
        let state = match result {
            GetResult::Found(state) => state,
            GetResult::Absent(state) => state.unwrap_or_default(),
            GetResult::Unavailable { .. } => return,
        };
        self.check(&state);
        // Invariant I15: with R + W > N, a read sees every write acknowledged before it began.
        assert!(
            state.seen().descends(acked_before),
            "{state:?} lacks {acked_before:?}: {self:?}"
        );
        let mut observed = Seen::new();
        for write in self
            .writes
            .iter()
            .filter(|write| state.siblings().contains_key(&write.dot))
        {
            observed.insert(write.dot);
            observed.union(&write.past);
        }
        // Invariant I4: the context covers only writes that the reader has actually seen.
        assert!(observed.descends(state.seen()), "{state:?}: {self:?}");
        let client = &mut self.clients[client_index];
        client.context = state.context_seen();
        client.observed = observed;
    }

    /// Checks invariants I2 and I5: every sibling is a real write, and no sibling causally follows another.
    fn check(&self, state: &KeyState) {
        for dot in state.siblings().keys() {
            let write = self.writes.iter().find(|write| write.dot == *dot).unwrap();
            let seen = |other: &Dot| write.past.contains(other);
            assert!(!state.siblings().keys().any(seen), "{state:?}: {self:?}");
        }
    }

    fn merge(&mut self, node: usize, state: &KeyState) {
        let stored = self.replicas[node].stored.take();
        let merged = replica::merge(stored, state).state;
        self.check(&merged);
        self.replicas[node].stored = Some(merged);
    }

    /// Delivers or loses a message. `is_processed` is whether the recipient processes it, and
    /// `is_answered` is whether the sender gets the response.
    fn deliver(&mut self, number: usize, is_processed: bool, is_answered: bool) {
        let message = self.messages.swap_remove(number);
        self.losses_left -= u32::from(!is_processed || !is_answered);
        let is_waiting = |world: &Self, from: usize, operation: (usize, usize)| {
            let client = &world.clients[operation.0];
            client.running.is_some() && client.next == operation.1 && client.node == from
        };
        match message {
            Message::Write {
                from,
                to,
                operation,
                state,
            } => {
                if is_processed {
                    self.merge(to, &state);
                }
                let result = if is_answered {
                    Ok(Ack { durable: true })
                } else {
                    Err(LOST)
                };
                if is_waiting(self, from, operation) {
                    let member = member(to);
                    self.drive_put(operation.0, PutEvent::PeerDone { member, result });
                }
            }
            Message::Read { from, to, operation } => {
                let result = if is_answered { Ok(self.read(to)) } else { Err(LOST) };
                if is_waiting(self, from, operation) {
                    let member = member(to);
                    self.drive_get(operation.0, GetEvent::ReplicaDone { member, result });
                }
            }
        }
    }

    /// Crashes a replica. Its unsynced write and running requests are lost, and it starts a new incarnation.
    fn crash(&mut self, node: usize) {
        self.crashes_left -= 1;
        let replica = &mut self.replicas[node];
        replica.unsynced = None;
        replica.incarnation.generation += 1;
        replica.incarnation.id += 1;
        replica.next_epoch = 1;
        for client in self.clients.iter_mut().filter(|client| client.node == node) {
            client.running = None;
        }
    }

    fn next(&self) -> Vec<Self> {
        let mut next = Vec::new();
        let mut with = |change: &dyn Fn(&mut Self)| {
            let mut world = self.clone();
            change(&mut world);
            next.push(world);
        };
        for (client_index, client) in self.clients.iter().enumerate() {
            let busy = self.replicas[client.node].unsynced.is_some();
            if client.running.is_none() && client.next < client.script.len() && !busy {
                with(&|world| world.begin(client_index));
            }
        }
        for (node, replica) in self.replicas.iter().enumerate() {
            if replica.unsynced.is_some() {
                with(&|world| world.sync(node));
            }
            let is_relevant = replica.unsynced.is_some()
                || self
                    .clients
                    .iter()
                    .any(|client| client.node == node && client.running.is_some());
            if self.crashes_left > 0 && is_relevant {
                with(&|world| world.crash(node));
            }
        }
        for (number, message) in self.messages.iter().enumerate() {
            let (Message::Write { to, .. } | Message::Read { to, .. }) = message;
            // There is a single writer, so messages wait behind an unsynced write.
            if self.replicas[*to].unsynced.is_none() {
                with(&|world| world.deliver(number, true, true));
            }
            if self.losses_left > 0 {
                with(&|world| world.deliver(number, false, false));
                if self.replicas[*to].unsynced.is_none() && matches!(message, Message::Write { .. }) {
                    with(&|world| world.deliver(number, true, false));
                }
            }
        }
        next
    }

    /// Checks invariant I1: every acknowledged write is present or was causally superseded.
    fn check_end(&self) {
        let mut merged = KeyState::new();
        for state in self.replicas.iter().filter_map(|replica| replica.stored.as_ref()) {
            merged.merge(state);
        }
        self.check(&merged);
        for lost in self.writes.iter().filter(|write| write.acked) {
            let survives = self.writes.iter().any(|write| {
                let covers = write.dot == lost.dot || write.past.contains(&lost.dot);
                covers && merged.siblings().contains_key(&write.dot)
            });
            assert!(survives, "{lost:?} is lost: {self:?}");
        }
    }

    /// Returns a fingerprint of the state. It ignores message order and reads that no client is waiting for.
    fn digest(&mut self) -> u128 {
        let clients = &self.clients;
        self.messages.retain(|message| match message {
            Message::Read {
                operation: (client_index, number),
                ..
            } => clients[*client_index].running.is_some() && clients[*client_index].next == *number,
            Message::Write { .. } => true,
        });
        self.messages.sort_by_cached_key(|message| format!("{message:?}"));
        let text = format!("{self:?}");
        let half = |salt: u8| {
            let mut hasher = DefaultHasher::new();
            (salt, &text).hash(&mut hasher);
            u128::from(hasher.finish())
        };
        half(0) << 64 | half(1)
    }

    fn explore(mut self, explored: &mut Explored) -> u128 {
        let digest = self.digest();
        if let Some(known) = explored.schedules.get(&digest) {
            return *known;
        }
        let next = self.next();
        if next.is_empty() {
            self.check_end();
            explored.ends += 1;
        }
        let schedule_count = next
            .into_iter()
            .map(|world| world.explore(explored))
            .sum::<u128>()
            .max(1);
        explored.schedules.insert(digest, schedule_count);
        schedule_count
    }
}

#[test]
fn invariants_hold_in_every_interleaving_of_a_small_cluster() {
    // Each scope has both clients' scripts, the maximum message losses and the maximum crashes.
    let scopes: [([Script; 2], u32, u32); 4] = [
        ([(&[Get, Put], 0), (&[Blind, Put], 1)], 1, 1),
        ([(&[Blind, Put, Put], 0), (&[Get, Delete], 0)], 1, 0),
        ([(&[Blind, Get, Delete], 0), (&[Blind, Get], 2)], 1, 0),
        ([(&[Blind, Get, Delete], 0), (&[Blind, Get], 2)], 0, 1),
    ];
    let (mut schedules, mut states) = (0, 0);
    let count = dynamo_history::case_count(scopes.len() as u64, 2) as usize;
    for (scripts, losses, crashes) in scopes.into_iter().rev().take(count) {
        let mut explored = Explored::default();
        let schedule_count = World::new(scripts, losses, crashes).explore(&mut explored);
        println!(
            "{} states, {} ends, {schedule_count} schedules",
            explored.schedules.len(),
            explored.ends
        );
        schedules += schedule_count;
        states += explored.schedules.len();
    }
    assert!(
        schedules > 250_000_000 * count as u128 && states > 12_500 * count,
        "{schedules} schedules, {states} states"
    );
}
