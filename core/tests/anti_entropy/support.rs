//! In-memory replicas of one partition, and a driver that runs exchanges between them while counting and
//! checking the messages.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamo_core::anti_entropy::exchange::{
    HASHES_PER_MESSAGE, KEYS_PER_MESSAGE, LEAVES_PER_MESSAGE, RECORDS_PER_TRANSFER,
};
use dynamo_core::anti_entropy::{
    Exchange, ExchangeEffect, ExchangeEvent, ExchangeMode, ExchangeReport, KeyPage, KeySummary, MerkleTree,
    MerkleTrees, PullResult, PushResult, TreeShape, has_changes_for, record_hash,
};
use dynamo_core::listing::Position;
use dynamo_core::replica::{self, EpochAllocator, EpochEntry, Update};
use dynamo_core::types::{Incarnation, MemberId, PartitionId};
use dynamo_core::version::{Content, KeyState, Seen, Stamp};

pub(crate) use crate::support::Random;

/// The partition count. With Q = 8, each partition's tree has 4096 leaves.
pub(crate) const Q: u32 = 8;
pub(crate) const PARTITION: PartitionId = PartitionId(5);
/// Overhead per message, in addition to the payload.
const MESSAGE_BYTES: usize = 64;

pub(crate) fn member(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

/// Returns the first `count` keys that hash to `PARTITION`.
pub(crate) fn keys(count: usize) -> Vec<Position> {
    let shape = TreeShape::for_partitions(Q);
    let all = (0u64..).map(|number| Position::new("bucket", &number.to_be_bytes()).unwrap());
    all.filter(|key| shape.partition_of(key.hash()) == PARTITION)
        .take(count)
        .collect()
}

/// One replica of the partition. It maintains its Merkle tree the same way as a node's writer.
pub(crate) struct Replica {
    pub(crate) records: BTreeMap<Position, KeyState>,
    pub(crate) trees: MerkleTrees,
    pub(crate) suspect: bool,
    /// Keys marked for garbage collection, which are excluded from the tree and from key lists.
    pub(crate) marked: BTreeSet<Position>,
    entries: BTreeMap<Position, EpochEntry>,
    epochs: EpochAllocator,
}

impl Replica {
    pub(crate) fn new(id: u64) -> Self {
        let mut trees = MerkleTrees::new(Q);
        trees.rebuild(PARTITION);
        trees.add_scanned_page(PARTITION, [], None);
        let incarnation = Incarnation { generation: 1, id };
        Self {
            records: BTreeMap::new(),
            trees,
            suspect: false,
            marked: BTreeSet::new(),
            entries: BTreeMap::new(),
            epochs: EpochAllocator::new(incarnation, 0),
        }
    }

    pub(crate) fn write(
        &mut self,
        key: &Position,
        content: Content,
        expires_at_ms: Option<u64>,
        blind: bool,
    ) {
        let stored = self.records.get(key);
        let context = stored
            .filter(|_| !blind)
            .map_or_else(Seen::new, KeyState::context_seen);
        let update = Update {
            content,
            context,
            op_id: None,
            stamp: Stamp(0),
            expires_at_ms,
            has_own_expiry: false,
            has_absolute_expiry: false,
        };
        let entry = self.entries.get(key);
        let outcome = replica::create_version(
            stored,
            entry,
            &mut self.epochs,
            update,
            replica::SiblingCaps::NONE,
        )
        .unwrap();
        self.entries.insert(key.clone(), outcome.entry.unwrap());
        self.set(key, Some(outcome.state));
    }

    /// Writes a value that supersedes the key's current versions.
    pub(crate) fn put(&mut self, key: &Position, value: &str) {
        self.write(key, Content::Value(Bytes::from(value.to_owned())), None, false);
    }

    /// Merges `state` into the key's record. Returns true if the record changed.
    pub(crate) fn merge(&mut self, key: &Position, state: &KeyState) -> bool {
        let merged = replica::merge(self.records.get(key).cloned(), state);
        if merged.changed {
            self.set(key, Some(merged.state));
        }
        merged.changed
    }

    pub(crate) fn set(&mut self, key: &Position, state: Option<KeyState>) {
        let visible =
            |marked: &BTreeSet<Position>, state: &KeyState| (!marked.contains(key)).then(|| state.encode());
        let old = self.records.get(key).and_then(|old| visible(&self.marked, old));
        self.marked.remove(key);
        let new = state.as_ref().map(KeyState::encode);
        self.trees.on_record_changed(key, old.as_deref(), new.as_deref());
        match state {
            Some(state) => self.records.insert(key.clone(), state),
            None => self.records.remove(key),
        };
    }

    pub(crate) fn mark(&mut self, key: &Position) {
        if let Some(state) = self.records.get(key)
            && self.marked.insert(key.clone())
        {
            self.trees.on_record_changed(key, Some(&state.encode()), None);
        }
    }

    /// Returns the records that are visible to peers.
    pub(crate) fn visible(&self) -> impl Iterator<Item = (&Position, &KeyState)> {
        self.records.iter().filter(|(key, _)| !self.marked.contains(*key))
    }

    /// Folds the next `count` records into the tree being rebuilt, as a node's writer does.
    pub(crate) fn fold_page(&mut self, count: usize) {
        let Some((partition, after)) = self.trees.next_rebuild() else {
            return;
        };
        let after = after.cloned();
        let remaining = self
            .records
            .iter()
            .filter(|(key, _)| after.as_ref().is_none_or(|after| *key > after));
        let page: Vec<&Position> = remaining.map(|(key, _)| key).take(count).collect();
        let last_scanned = (page.len() == count).then(|| page[count - 1].clone());
        let visible = page.into_iter().filter(|key| !self.marked.contains(*key));
        let hashes: Vec<(Position, u64)> = visible.map(|key| (key.clone(), self.hash(key))).collect();
        self.trees.add_scanned_page(partition, hashes, last_scanned);
    }

    /// Builds a tree from scratch from the records.
    pub(crate) fn build_tree(&self) -> MerkleTree {
        let mut tree = MerkleTree::new(TreeShape::for_partitions(Q));
        for (key, _) in self.visible() {
            tree.update(key.hash(), None, Some(self.hash(key)));
        }
        tree
    }

    pub(crate) fn tree(&self) -> &MerkleTree {
        self.trees.ready(PARTITION).expect("the tree is ready")
    }

    fn hash(&self, key: &Position) -> u64 {
        record_hash(key.as_bytes(), &self.records[key].encode())
    }

    fn page(&self, leaves: &[u32], after: Option<&Position>) -> KeyPage {
        let shape = self.trees.shape();
        let in_leaves = |key: &Position| leaves.contains(&shape.leaf_of(key.hash()));
        let first = shape.leaf_range(PARTITION, leaves[0]);
        let last = shape.leaf_range(PARTITION, leaves[leaves.len() - 1]);
        let remaining = self.visible().map(|(key, _)| key);
        let mut matching = remaining
            .skip_while(|key| key.hash().0 < *first.start())
            .take_while(|key| key.hash().0 <= *last.end())
            .filter(|key| in_leaves(key) && after.is_none_or(|after| *key > after));
        let keys: Vec<KeySummary> = matching
            .by_ref()
            .take(KEYS_PER_MESSAGE)
            .map(|key| KeySummary {
                position: key.clone(),
                hash: self.hash(key),
            })
            .collect();
        KeyPage {
            keys,
            more: matching.next().is_some(),
        }
    }
}

/// The report of an exchange, with its message and byte counts.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Traffic {
    pub(crate) report: ExchangeReport,
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

/// A driver that performs the effects of `a`'s exchange with `b`.
pub(crate) struct Session {
    machine: Exchange,
    mode: ExchangeMode,
    pub(crate) traffic: Traffic,
}

impl Session {
    pub(crate) fn new(a: &Replica, mode: ExchangeMode) -> Self {
        Self {
            machine: Exchange::new(a.tree().clone(), mode),
            mode,
            traffic: Traffic::default(),
        }
    }

    pub(crate) fn step(&mut self, event: ExchangeEvent) -> ExchangeEffect {
        let effect = self.machine.step(event);
        if let ExchangeEffect::Done(report) = &effect {
            self.traffic.report = *report;
            assert_eq!(*report, self.machine.report());
            let repeated = self.machine.step(ExchangeEvent::Failed);
            assert_eq!(repeated, effect, "an exchange ends once");
        }
        effect
    }

    /// Performs `effect`, which must not be `Done`, and returns the resulting event.
    pub(crate) fn perform(
        &mut self,
        effect: ExchangeEffect,
        a: &mut Replica,
        b: &mut Replica,
    ) -> ExchangeEvent {
        if !matches!(effect, ExchangeEffect::LocalKeys { .. }) {
            self.traffic.messages += 1;
            self.traffic.bytes += 2 * MESSAGE_BYTES;
        }
        match effect {
            ExchangeEffect::RequestHashes { level, nodes } => {
                assert!((1..=HASHES_PER_MESSAGE).contains(&nodes.len()));
                self.traffic.bytes += nodes.len() * 12;
                let Some(tree) = b.trees.ready(PARTITION) else {
                    return ExchangeEvent::PeerNotReady { suspect: b.suspect };
                };
                ExchangeEvent::PeerHashes {
                    hashes: tree.hashes_of(level, &nodes).unwrap(),
                    suspect: b.suspect,
                }
            }
            ExchangeEffect::RequestKeys { leaves, after } => {
                assert!((1..=LEAVES_PER_MESSAGE).contains(&leaves.len()));
                let page = b.page(&leaves, after.as_ref());
                self.traffic.bytes += leaves.len() * 4;
                self.traffic.bytes += page
                    .keys
                    .iter()
                    .map(|key| key.position.as_bytes().len() + 8)
                    .sum::<usize>();
                ExchangeEvent::PeerKeys {
                    page,
                    suspect: b.suspect,
                }
            }
            ExchangeEffect::LocalKeys { leaves, after } => {
                assert!((1..=LEAVES_PER_MESSAGE).contains(&leaves.len()));
                ExchangeEvent::LocalKeys(a.page(&leaves, after.as_ref()))
            }
            ExchangeEffect::Pull { positions } => {
                assert!((1..=RECORDS_PER_TRANSFER).contains(&positions.len()));
                let from_any = self.mode == ExchangeMode::PullFromAny;
                assert!(!b.suspect || from_any, "nothing is pulled from a suspect peer");
                ExchangeEvent::Pulled {
                    results: positions.iter().map(|key| self.pull(key, a, b)).collect(),
                    suspect: b.suspect,
                }
            }
            ExchangeEffect::Push { positions } => {
                assert!((1..=RECORDS_PER_TRANSFER).contains(&positions.len()));
                ExchangeEvent::Pushed(positions.iter().map(|key| self.push(key, a, b)).collect())
            }
            ExchangeEffect::Done(_) => panic!("nothing is left to do"),
        }
    }

    fn pull(&mut self, key: &Position, a: &mut Replica, b: &Replica) -> PullResult {
        let Some(remote) = b.records.get(key).filter(|_| !b.marked.contains(key)) else {
            return PullResult::Gone;
        };
        let is_up_to_date = |local: &KeyState| local == remote || !has_changes_for(remote, local);
        if a.records.get(key).is_some_and(is_up_to_date) {
            return PullResult::NothingNewer;
        }
        self.traffic.bytes += key.as_bytes().len() + remote.encode().len();
        a.merge(key, remote);
        PullResult::Merged {
            is_peer_behind: a.records[key] != *remote,
        }
    }

    fn push(&mut self, key: &Position, a: &Replica, b: &mut Replica) -> PushResult {
        let Some(local) = a.records.get(key).filter(|_| !a.marked.contains(key)) else {
            return PushResult::Gone;
        };
        self.traffic.bytes += key.as_bytes().len() + local.encode().len();
        b.merge(key, local);
        PushResult::Merged
    }
}

/// Runs an exchange to completion, calling `between` before each effect is performed.
pub(crate) fn exchange_while(
    a: &mut Replica,
    b: &mut Replica,
    mode: ExchangeMode,
    mut between: impl FnMut(&mut Replica, &mut Replica),
) -> Traffic {
    let mut session = Session::new(a, mode);
    let mut effect = session.step(ExchangeEvent::Start);
    while !matches!(effect, ExchangeEffect::Done(_)) {
        between(a, b);
        let event = session.perform(effect, a, b);
        effect = session.step(event);
        assert!(session.traffic.messages < 100_000, "the exchange does not end");
    }
    session.traffic
}

pub(crate) fn exchange(a: &mut Replica, b: &mut Replica, mode: ExchangeMode) -> Traffic {
    exchange_while(a, b, mode, |_, _| {})
}

/// Returns two replicas with identical records for `keys`.
pub(crate) fn equal_pair(keys: &[Position]) -> (Replica, Replica) {
    let (mut a, mut b) = (Replica::new(1), Replica::new(2));
    for key in keys {
        a.put(key, "first");
        let state = a.records[key].clone();
        b.merge(key, &state);
    }
    (a, b)
}
