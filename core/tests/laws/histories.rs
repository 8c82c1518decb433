//! Randomized histories of three replicas and three clients, with lost disks, records and messages. An oracle
//! tracks true causality by storing, for each write, the explicit set of writes that its client had seen.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamo_core::replica::{self, EpochAllocator, EpochEntry, Update};
use dynamo_core::types::Incarnation;
use dynamo_core::version::{Content, Context, Dot, KeyState, Seen, Stamp};
use proptest::prelude::*;

use super::strategies::{all_dots, config};

const NODES: usize = 3;
const CLIENTS: usize = 3;

#[derive(Debug, Clone)]
enum Step {
    /// A client puts or deletes on `node`. The delta is delivered to the nodes in the `recipients` mask.
    Write {
        client: usize,
        node: usize,
        delete: bool,
        recipients: u8,
    },
    /// A put without a context.
    BlindPut {
        client: usize,
        node: usize,
        recipients: u8,
    },
    /// The client retries its last write, possibly on another node.
    Retry {
        client: usize,
        node: usize,
        recipients: u8,
    },
    /// A client reads the nodes in the `nodes` bit mask and merges the results.
    Get {
        client: usize,
        nodes: u8,
    },
    /// One node sends its full record to another.
    Sync {
        from: usize,
        to: usize,
    },
    /// Replaces the node's disk: the record and the epoch entry are lost, and a new incarnation starts.
    LoseDisk {
        node: usize,
    },
    /// Loses only the record. `LoseEntry` loses only the epoch entry.
    LoseRecord {
        node: usize,
    },
    LoseEntry {
        node: usize,
    },
}

/// A fact that a node has learned.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Write(Dot),
    /// A coordinator superseded this attempt of an operation, because a client had seen another attempt.
    AttemptSuperseded(Dot),
}

/// One node's state for the record, plus the oracle's log for that node.
struct Node {
    epochs: EpochAllocator,
    record: Option<KeyState>,
    entry: Option<EpochEntry>,
    /// All events that have been merged into the record.
    log: BTreeSet<Event>,
}

#[derive(Default)]
struct Client {
    context: Seen,
    /// The client's last write and its dot, kept for retries.
    last: Option<(Update, Dot)>,
}

/// Every write ever made, with the writes that its client had seen and its operation number.
#[derive(Default)]
struct Oracle {
    writes: BTreeMap<Dot, (BTreeSet<Dot>, u8)>,
}

struct History {
    nodes: Vec<Node>,
    clients: Vec<Client>,
    oracle: Oracle,
    incarnations: u64,
    operations: u8,
}

impl Oracle {
    fn written(log: &BTreeSet<Event>) -> BTreeSet<Dot> {
        let dot_of = |event: &Event| match event {
            Event::Write(dot) => Some(*dot),
            Event::AttemptSuperseded(_) => None,
        };
        log.iter().filter_map(dot_of).collect()
    }

    fn superseded(&self, log: &BTreeSet<Event>) -> BTreeSet<Dot> {
        let dots_of = |event: &Event| match event {
            Event::Write(dot) => self.writes[dot].0.clone(),
            Event::AttemptSuperseded(dot) => BTreeSet::from([*dot]),
        };
        log.iter().flat_map(dots_of).collect()
    }

    fn seen(&self, log: &BTreeSet<Event>) -> BTreeSet<Dot> {
        &Self::written(log) | &self.superseded(log)
    }

    fn live(&self, log: &BTreeSet<Event>) -> BTreeSet<Dot> {
        &Self::written(log) - &self.superseded(log)
    }

    fn check(&self, log: &BTreeSet<Event>, state: &KeyState) {
        assert_eq!(
            BTreeSet::from_iter(all_dots(state.seen())),
            self.seen(log),
            "seen"
        );
        assert_eq!(
            state.siblings().keys().copied().collect::<BTreeSet<_>>(),
            self.live(log),
            "siblings"
        );
        for (dot, sibling) in state.siblings() {
            assert_eq!(
                sibling.stamp.0,
                u64::from(self.writes[dot].1),
                "the value of {dot}"
            );
        }
    }
}

impl Node {
    fn new(id: u64) -> Self {
        let epochs = EpochAllocator::new(Incarnation { generation: 1, id }, 0);
        Self {
            epochs,
            record: None,
            entry: None,
            log: BTreeSet::new(),
        }
    }

    fn merge(&mut self, incoming: &KeyState, events: &BTreeSet<Event>) {
        self.record = Some(replica::merge(self.record.take(), incoming).state);
        self.log.extend(events);
    }
}

impl History {
    fn new() -> Self {
        Self {
            nodes: (0..NODES as u64).map(Node::new).collect(),
            clients: (0..CLIENTS).map(|_| Client::default()).collect(),
            oracle: Oracle::default(),
            incarnations: NODES as u64,
            operations: 0,
        }
    }

    fn update(&mut self, context: Seen, delete: bool) -> Update {
        self.operations += 1;
        let value = Content::Value(Bytes::from(vec![self.operations]));
        let content = if delete { Content::Tombstone } else { value };
        let op_id = Some([self.operations; 16]);
        Update {
            content,
            context,
            op_id,
            stamp: Stamp(u64::from(self.operations)),
            expires_at_ms: None,
            has_own_expiry: false,
            has_absolute_expiry: false,
        }
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Write {
                client,
                node,
                delete,
                recipients,
            } => {
                let update = self.update(self.clients[client].context.clone(), delete);
                self.write(client, node, update, recipients);
            }
            Step::BlindPut {
                client,
                node,
                recipients,
            } => {
                let update = self.update(Seen::new(), false);
                self.write(client, node, update, recipients);
            }
            Step::Retry {
                client,
                node,
                recipients,
            } => {
                if let Some((update, _)) = self.clients[client].last.clone() {
                    self.write(client, node, update, recipients);
                }
            }
            Step::Get { client, nodes } => self.get(client, nodes),
            Step::Sync { from, to } => {
                let source = &self.nodes[from];
                if let (Some(record), log) = (source.record.clone(), source.log.clone()) {
                    self.nodes[to].merge(&record, &log);
                }
            }
            Step::LoseDisk { node } => {
                self.nodes[node] = Node::new(self.incarnations);
                self.incarnations += 1;
            }
            Step::LoseRecord { node } => {
                self.nodes[node].record = None;
                self.nodes[node].log.clear();
            }
            Step::LoseEntry { node } => self.nodes[node].entry = None,
        }
    }

    fn write(&mut self, client: usize, node: usize, update: Update, recipients: u8) {
        let coordinator = &mut self.nodes[node];
        let before = coordinator.record.clone().unwrap_or_default();
        let outcome = replica::create_version(
            coordinator.record.as_ref(),
            coordinator.entry.as_ref(),
            &mut coordinator.epochs,
            update.clone(),
            replica::SiblingCaps::NONE,
        )
        .unwrap();
        let operation = update.stamp.0 as u8;
        let mut events = BTreeSet::from([Event::Write(outcome.dot)]);
        let stored = before.siblings();
        for (dot, sibling) in stored.iter().filter(|(dot, _)| !update.context.contains(dot)) {
            let is_other_attempt = stored
                .iter()
                .any(|(seen, other)| update.context.contains(seen) && other.is_same_operation(sibling));
            if is_other_attempt && !outcome.replayed {
                events.insert(Event::AttemptSuperseded(*dot));
                continue;
            }
            assert!(
                outcome.state.siblings().contains_key(dot),
                "{dot} was not seen and is gone"
            );
        }
        if outcome.replayed {
            assert_eq!(
                self.oracle.writes[&outcome.dot].1, operation,
                "a replay is of the same operation"
            );
            assert_eq!((&outcome.state, outcome.entry), (&before, None));
        } else {
            let context = BTreeSet::from_iter(all_dots(&update.context));
            let first = self.oracle.writes.insert(outcome.dot, (context, operation));
            assert_eq!(first, None, "dot {} was issued twice", outcome.dot);
            assert!(!before.seen().contains(&outcome.dot) && !update.context.contains(&outcome.dot));
            coordinator.entry = outcome.entry;
            coordinator.log.extend(&events);
        }
        coordinator.record = Some(outcome.state);
        for (index, other) in self.nodes.iter_mut().enumerate() {
            if index != node && recipients & (1 << index) != 0 {
                other.merge(&outcome.delta, &events);
            }
        }
        let client = &mut self.clients[client];
        client.context = Context::for_reply(&update.context, outcome.dot).seen;
        client.last = Some((update, outcome.dot));
    }

    fn get(&mut self, client: usize, nodes: u8) {
        let mut state = KeyState::new();
        let mut log = BTreeSet::new();
        for (index, node) in self.nodes.iter().enumerate() {
            if let Some(record) = node.record.as_ref().filter(|_| nodes & (1 << index) != 0) {
                state.merge(record);
                log.extend(&node.log);
            }
        }
        self.oracle.check(&log, &state);
        // Each live operation appears once, even if its retries created several dots.
        let visible: Vec<u8> = state
            .live(0)
            .iter()
            .map(|(dot, _)| self.oracle.writes[dot].1)
            .collect();
        let operations: BTreeSet<u8> = visible.iter().copied().collect();
        assert_eq!(
            visible.len(),
            operations.len(),
            "a retry is shown twice: {visible:?}"
        );
        self.clients[client].context = state.context_seen();
    }

    fn check(&self) {
        for node in &self.nodes {
            self.oracle
                .check(&node.log, node.record.as_ref().unwrap_or(&KeyState::new()));
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    let (client, node, mask) = (0..CLIENTS, 0..NODES, 0..1u8 << NODES);
    prop_oneof![
        6 => (client.clone(), node.clone(), prop::bool::weighted(0.2), mask.clone())
            .prop_map(|(client, node, delete, recipients)| Step::Write { client, node, delete, recipients }),
        2 => (client.clone(), node.clone(), mask.clone())
            .prop_map(|(client, node, recipients)| Step::BlindPut { client, node, recipients }),
        2 => (client.clone(), node.clone(), mask.clone())
            .prop_map(|(client, node, recipients)| Step::Retry { client, node, recipients }),
        4 => (client, mask).prop_map(|(client, nodes)| Step::Get { client, nodes }),
        2 => (node.clone(), node.clone()).prop_map(|(from, to)| Step::Sync { from, to }),
        1 => node.clone().prop_map(|node| Step::LoseDisk { node }),
        1 => node.clone().prop_map(|node| Step::LoseRecord { node }),
        1 => node.prop_map(|node| Step::LoseEntry { node }),
    ]
}

proptest! {
    #![proptest_config(config(10_000))]

    #[test]
    fn records_match_the_causal_history_model_and_converge(steps in prop::collection::vec(step(), 1..40)) {
        let mut history = History::new();
        for step in &steps {
            history.step(step);
            history.check();
        }
        // Regardless of earlier delivery order, replicas are byte-for-byte equal after a full
        // synchronization.
        for (from, to) in [(0, 1), (1, 2), (2, 0), (2, 1)] {
            history.step(&Step::Sync { from, to });
        }
        history.check();
        let records: BTreeSet<Option<Bytes>> =
            history.nodes.iter().map(|node| node.record.as_ref().map(KeyState::encode)).collect();
        prop_assert_eq!(records.len(), 1);
    }
}
