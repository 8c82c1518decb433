//! Randomized CRDT histories on three replicas, with network partitions, retries and data loss. An oracle
//! tracks the writes that each replica has received and computes the expected value.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_core::crdt::{
    self, DataType, FieldOperation, LeafOperation, LeafType, OP_IDS_MAX, TypedOperation, TypedUpdate,
    ValueView,
};
use dynamo_core::version::{Dot, KeyState, Seen, Stamp};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::replicas::{
    COUNTER, Replica, bytes, cluster, epochs, field, heal, in_field, increment, op_id, read, update,
};

const NODES: usize = 3;
const CLIENTS: usize = 2;
const ELEMENTS: [&str; 3] = ["onion", "potato", "leek"];
const COUNTERS: [&str; 2] = ["n", "m"];

#[derive(Debug, Clone, Copy)]
enum Step {
    Write {
        client: usize,
        node: usize,
        action: Action,
        recipients: u8,
    },
    /// The client retries an earlier operation, possibly on another node.
    Retry {
        index: usize,
        node: usize,
        recipients: u8,
    },
    Get {
        client: usize,
        nodes: u8,
    },
    Sync {
        from: usize,
        to: usize,
    },
    /// Partitions the network between the nodes in the `side` bit mask and the rest.
    Netsplit {
        side: u8,
    },
    /// An unclean stop, which starts a new incarnation.
    Crash {
        node: usize,
    },
    /// Wipes the node's disk, after replicating its state to another node.
    LoseDisk {
        node: usize,
    },
    LoseRecord {
        node: usize,
    },
    LoseEntry {
        node: usize,
    },
    /// Takes a snapshot of the node's record. `RollBack` rolls the record back to the latest snapshot.
    Snapshot {
        node: usize,
    },
    RollBack {
        node: usize,
    },
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Increment { counter: usize, amount: i64 },
    Add { element: usize },
    Remove { element: usize },
    RemoveAll,
}

/// The oracle's record of a write.
#[derive(Debug, Clone)]
struct Event {
    operation: usize,
    action: Action,
    /// The writes that the client had seen when it made this write.
    known: BTreeSet<Dot>,
}

/// A client request, kept so that it can be retried.
#[derive(Debug, Clone)]
struct Request {
    action: Action,
    context: Seen,
    known: BTreeSet<Dot>,
}

#[derive(Debug, Default)]
struct Client {
    context: Seen,
    known: BTreeSet<Dot>,
}

#[derive(Debug)]
struct World {
    nodes: [Replica; NODES],
    /// The writes that each replica has received.
    logs: [BTreeSet<Dot>; NODES],
    clients: [Client; CLIENTS],
    events: BTreeMap<Dot, Event>,
    requests: Vec<Request>,
    /// Per node, a snapshot of the record and the writes that the snapshot includes.
    snapshots: [Option<(KeyState, BTreeSet<Dot>)>; NODES],
    side: u8,
    incarnations: u64,
}

impl World {
    fn new() -> Self {
        Self {
            nodes: cluster(DataType::Map),
            logs: Default::default(),
            clients: Default::default(),
            events: BTreeMap::new(),
            requests: Vec::new(),
            snapshots: Default::default(),
            side: 0,
            incarnations: 100,
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Write {
                client,
                node,
                action,
                recipients,
            } => {
                let Client { context, known } = &self.clients[client];
                let (context, known) = (context.clone(), known.clone());
                self.requests.push(Request {
                    action,
                    context,
                    known,
                });
                let (dot, context) = self.write(self.requests.len() - 1, node, recipients);
                let client = &mut self.clients[client];
                if context.contains(&dot) {
                    client.known.insert(dot);
                }
                client.context = context;
            }
            Step::Retry {
                index,
                node,
                recipients,
            } => {
                let operation_index = index.checked_rem(self.requests.len());
                if let Some(operation) = operation_index.filter(|operation| has_op_id(*operation)) {
                    self.write(operation, node, recipients);
                }
            }
            Step::Get { client, nodes } => self.get(client, nodes),
            Step::Sync { from, to } => {
                if self.is_connected(from, to) {
                    self.push(from, to);
                }
            }
            Step::Netsplit { side } => self.side = side,
            Step::Crash { node } => self.start_incarnation(node),
            Step::LoseDisk { node } => {
                self.lose_record(node);
                self.nodes[node].entry = None;
                self.start_incarnation(node);
            }
            Step::LoseRecord { node } => self.lose_record(node),
            Step::LoseEntry { node } => self.nodes[node].entry = None,
            Step::Snapshot { node } => {
                let snapshot = (self.nodes[node].state(), self.logs[node].clone());
                self.snapshots[node] = Some(snapshot);
            }
            Step::RollBack { node } => {
                if let Some((record, log)) = self.snapshots[node].take() {
                    self.lose_record(node);
                    self.nodes[node].record = Some(record);
                    self.logs[node] = log;
                }
            }
        }
        (0..NODES).for_each(|node| self.check(node));
    }

    /// Performs an operation on `node` and delivers the delta to the nodes in the `recipients` bit mask.
    fn write(&mut self, operation: usize, node: usize, recipients: u8) -> (Dot, Seen) {
        let original = self.requests[operation].clone();
        let request = TypedUpdate {
            context: Some(original.context.clone()),
            op_id: has_op_id(operation).then(|| op_id(operation as u64)),
            stamp: Stamp(operation as u64),
            ..update(operation_of(original.action))
        };
        let outcome = self.nodes[node].update(request).unwrap();
        if !outcome.replayed {
            let Request { action, known, .. } = original.clone();
            let event = Event {
                operation,
                action,
                known,
            };
            assert!(
                self.events.insert(outcome.dot, event).is_none(),
                "dot {} was issued twice",
                outcome.dot
            );
            self.logs[node].insert(outcome.dot);
        }
        for to in (0..NODES).filter(|to| recipients & (1 << to) != 0) {
            if self.is_connected(node, to) {
                self.nodes[to].merge(&outcome.delta);
                let log = self.logs[node].clone();
                self.logs[to].extend(log);
            }
        }
        (
            outcome.dot,
            crdt::reply_context(&original.context, outcome.dot, &outcome.delta),
        )
    }

    fn get(&mut self, client: usize, nodes: u8) {
        let mut state = KeyState::new();
        let mut known = BTreeSet::new();
        for (node, replica) in self
            .nodes
            .iter()
            .enumerate()
            .filter(|(node, _)| nodes & (1 << node) != 0)
        {
            state.merge(&replica.state());
            known.extend(self.logs[node].clone());
        }
        let read = read(DataType::Map, &state, 0);
        let actual = read.as_ref().map(|read| &read.view);
        assert_eq!(actual, self.expected(&known, actual).as_ref());
        let context = read.map_or_else(Seen::new, |read| read.context);
        self.clients[client] = Client { context, known };
    }

    fn is_connected(&self, from: usize, to: usize) -> bool {
        (self.side >> from) & 1 == (self.side >> to) & 1
    }

    fn push(&mut self, from: usize, to: usize) {
        let (state, log) = (self.nodes[from].state(), self.logs[from].clone());
        self.nodes[to].merge(&state);
        self.logs[to].extend(log);
    }

    fn lose_record(&mut self, node: usize) {
        self.push(node, (node + 1) % NODES);
        self.nodes[node].record = None;
        self.logs[node].clear();
    }

    fn start_incarnation(&mut self, node: usize) {
        self.incarnations += 1;
        self.nodes[node].epochs = epochs(self.incarnations);
    }

    fn check(&self, node: usize) {
        let read = read(DataType::Map, &self.nodes[node].state(), 0);
        let actual = read.map(|read| read.view);
        assert_eq!(
            actual,
            self.expected(&self.logs[node], actual.as_ref()),
            "node {node}"
        );
        assert!(self.nodes[node].state().siblings().len() <= NODES + self.incarnations as usize);
    }

    /// Computes the expected value for the writes in `log`. Each operation's increment counts once, and an
    /// element is present if it has an add that no removal in the log had seen. If a removal had seen only another
    /// attempt of the add, both results are correct, and `actual` decides.
    fn expected(&self, log: &BTreeSet<Dot>, actual: Option<&ValueView>) -> Option<ValueView> {
        if log.is_empty() {
            return None;
        }
        let events = || log.iter().map(|dot| (dot, &self.events[dot]));
        let mut sums: BTreeMap<&str, i64> = BTreeMap::new();
        let mut counted = BTreeSet::new();
        let mut elements = BTreeSet::new();
        for (dot, event) in events() {
            match event.action {
                Action::Increment { counter, amount } if counted.insert(event.operation) => {
                    *sums.entry(COUNTERS[counter]).or_default() += amount;
                }
                Action::Add { element } => {
                    let is_absent = !has_element(actual, ELEMENTS[element]);
                    let is_attempt = |known: &Dot| self.events[known].operation == event.operation;
                    let removed = events().any(|(_, other)| {
                        (other.known.contains(dot) || (is_absent && other.known.iter().any(is_attempt)))
                            && match other.action {
                                Action::Remove {
                                    element: removed_element,
                                } => removed_element == element,
                                Action::RemoveAll => true,
                                _ => false,
                            }
                    });
                    if !removed {
                        elements.insert(bytes(ELEMENTS[element]));
                    }
                }
                _ => {}
            }
        }
        let sums = sums.into_iter();
        let mut fields: Vec<_> = sums
            .map(|(name, sum)| (field(LeafType::Counter, name), ValueView::Counter(sum)))
            .collect();
        if !elements.is_empty() {
            let elements = ValueView::Set(elements.into_iter().collect());
            fields.push((field(LeafType::Set, "s"), elements));
        }
        Some(ValueView::Map(fields))
    }

    /// Heals the network partition, synchronizes all replicas and asserts that they converge.
    fn heal(&mut self) {
        self.side = 0;
        for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 1)] {
            self.push(from, to);
            self.check(to);
        }
        let encoded = self.nodes[0].state().encode();
        assert!(
            self.nodes.iter().all(|node| node.state().encode() == encoded),
            "byte for byte"
        );
        let all_writes: BTreeSet<Dot> = self.events.keys().copied().collect();
        assert_eq!(self.logs[0], all_writes, "every acknowledged write was received");
    }
}

fn has_element(map: Option<&ValueView>, element: &str) -> bool {
    let Some(ValueView::Map(fields)) = map else {
        return false;
    };
    fields
        .iter()
        .any(|(_, view)| matches!(view, ValueView::Set(elements) if elements.contains(&bytes(element))))
}

/// Returns true if the operation carries an op id. Operations without one are never retried.
fn has_op_id(operation: usize) -> bool {
    !operation.is_multiple_of(3)
}

fn operation_of(action: Action) -> TypedOperation {
    match action {
        Action::Increment { counter, amount } => {
            in_field(COUNTERS[counter], LeafOperation::Increment(amount))
        }
        Action::Add { element } => in_field("s", LeafOperation::Add(vec![bytes(ELEMENTS[element])])),
        Action::Remove { element } => in_field("s", LeafOperation::Remove(vec![bytes(ELEMENTS[element])])),
        Action::RemoveAll => TypedOperation::Map(vec![FieldOperation::Remove(field(LeafType::Set, "s"))]),
    }
}

fn action() -> impl Strategy<Value = Action> {
    let element = 0..ELEMENTS.len();
    prop_oneof![
        5 => (0..COUNTERS.len(), -3..=9i64).prop_map(|(counter, amount)| Action::Increment { counter, amount }),
        4 => element.clone().prop_map(|element| Action::Add { element }),
        3 => element.prop_map(|element| Action::Remove { element }),
        1 => Just(Action::RemoveAll),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let (client, node, mask) = (0..CLIENTS, 0..NODES, 0..1u8 << NODES);
    prop_oneof![
        12 => (client.clone(), node.clone(), action(), mask.clone())
            .prop_map(|(client, node, action, recipients)| Step::Write { client, node, action, recipients }),
        4 => (any::<usize>(), node.clone(), mask.clone())
            .prop_map(|(index, node, recipients)| Step::Retry { index, node, recipients }),
        5 => (client, mask.clone()).prop_map(|(client, nodes)| Step::Get { client, nodes }),
        4 => (node.clone(), node.clone()).prop_map(|(from, to)| Step::Sync { from, to }),
        2 => mask.prop_map(|side| Step::Netsplit { side }),
        1 => node.clone().prop_map(|node| Step::Crash { node }),
        1 => node.clone().prop_map(|node| Step::LoseDisk { node }),
        1 => node.clone().prop_map(|node| Step::LoseRecord { node }),
        1 => node.clone().prop_map(|node| Step::LoseEntry { node }),
        1 => node.clone().prop_map(|node| Step::Snapshot { node }),
        1 => node.prop_map(|node| Step::RollBack { node }),
    ]
}

fn config(cases: u32) -> Config {
    let seed = std::env::var("DYNAMO_TEST_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok());
    Config {
        cases: dynamo_history::case_count(cases.into(), (cases / 4).into()) as u32,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(seed.unwrap_or(0xc0_0001)),
        ..Config::default()
    }
}

proptest! {
    #![proptest_config(config(3_000))]

    /// After every step, each replica's value matches the writes it has received, with every increment
    /// counted once. All replicas eventually converge.
    #[test]
    fn random_histories_count_every_acknowledged_operation_once(
        steps in prop::collection::vec(step(), 1..50),
    ) {
        let mut world = World::new();
        for step in steps {
            world.step(step);
        }
        world.heal();
    }
}

/// Runs enough increments that op ids are constantly evicted, while deltas are lost and clients retry recent
/// operations on other nodes.
#[test]
fn long_histories_count_every_increment_once() {
    let mut random = 0x1234_5678_9abc_def1_u64;
    let mut below = move |bound: u64| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        (random >> 20) % bound
    };
    let mut nodes = cluster::<NODES>(COUNTER);
    let mut sum = 0;
    let amount = |number: u64| (number % 10).cast_signed();
    for number in 0..2_000 {
        let node = below(NODES as u64) as usize;
        let attempt = |number| TypedUpdate {
            op_id: Some(op_id(number)),
            ..update(increment(amount(number)))
        };
        let delta = nodes[node].update(attempt(number)).unwrap().delta;
        sum += amount(number);
        if below(2) == 0 {
            let elsewhere = below(NODES as u64) as usize;
            nodes[elsewhere]
                .update(attempt(number.saturating_sub(below(20))))
                .unwrap();
        }
        if below(4) == 0 {
            nodes[below(NODES as u64) as usize].merge(&delta);
        }
        if below(50) == 0 {
            heal(&mut nodes);
            assert_eq!(nodes[node].view(), ValueView::Counter(sum), "after {number}");
        }
    }
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), ValueView::Counter(sum));
    let bytes = nodes[0].state().encode().len();
    assert!(bytes < 3 * NODES * 25 * OP_IDS_MAX, "{bytes} bytes");
}
