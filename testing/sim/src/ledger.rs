//! The ground truth of a run, visible only to the oracle. For every write it records the causal past that the
//! client had actually seen, the dots assigned, the nodes that synced it, and the guarantees that apply to
//! it.
//!
//! Causality is tracked twice: by the nodes in their contexts, and by the ledger from what clients were
//! actually shown. The two must agree.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamo_core::crdt::TypedOperation;
use dynamo_core::version::{Dot, KeyState, Seen, Stamp};

use crate::keys::KeyIx;
use crate::regions::REGIONS_MAX;
use crate::{NodeIx, RegionIx};

/// A bit set of nodes.
pub type NodeSet = u64;

/// The outcome of a write as its client sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteStatus {
    InProgress,
    /// The client gave up, and the write may or may not have been applied.
    Unknown,
    Acked,
    /// The cluster reported every attempt as not applied.
    NotApplied,
}

/// One client write, including all its retries.
#[derive(Clone, Debug)]
pub struct LedgerWrite {
    pub key: KeyIx,
    /// The region that receives the write's attempts. Only its nodes count towards the write's durability.
    pub region: RegionIx,
    /// The value. `None` for a delete or a CRDT operation.
    pub value: Option<Bytes>,
    /// The CRDT operation, if the write is one.
    pub operation: Option<TypedOperation>,
    /// The dots that the client had seen when it wrote.
    pub past: Seen,
    /// The get that `past` comes from counted a fallback.
    pub has_sloppy_past: bool,
    /// The dots that coordinators assigned to the write's attempts.
    pub dots: Vec<Dot>,
    pub status: WriteStatus,
    /// True if all retries carry the same operation id.
    pub has_op_id: bool,
    pub expires: bool,
}

/// Details of a dot in a bucket that does not keep siblings. In such a bucket the coordinator also supersedes
/// versions that the client has not seen.
#[derive(Clone, Debug)]
pub struct DotInfo {
    /// The timestamp from the coordinator's clock.
    pub stamp: Stamp,
    /// All dots that this dot supersedes.
    pub supersedes: Seen,
}

/// All writes of one key.
#[derive(Clone, Debug, Default)]
pub struct KeyLedger {
    /// The number of the write that each dot belongs to.
    pub dots: BTreeMap<Dot, u32>,
    /// The keys of `dots`, in the order of assignment.
    pub dot_order: Vec<Dot>,
    /// Details of each dot. Empty for a bucket that keeps siblings.
    pub dot_infos: BTreeMap<Dot, DotInfo>,
    /// Write numbers, in the order in which the writes began.
    pub writes: Vec<u32>,
    /// For each node, the dots that it has ever synced, either as a version or as superseded.
    synced: BTreeMap<NodeIx, Seen>,
    /// Like `synced`, but includes unsynced records, and excludes hints.
    pub stored: BTreeMap<NodeIx, Seen>,
    /// Dots that a node lost in a power failure before syncing them.
    dropped: Seen,
    /// For each region, the dots of the writes that every read of R primaries must include from now on.
    pub guaranteed: [Seen; REGIONS_MAX],
    /// Writes that only permanently lost members had. They are no longer required to survive.
    pub forfeited: BTreeSet<u32>,
    /// Dots that no primary had except permanently lost members. Reads need not include them.
    pub unguaranteed: Seen,
    /// The lost members for each dot in `unguaranteed`. Their copies no longer count, even if they return.
    lost_holders: BTreeMap<Dot, NodeSet>,
    /// Dots removed by garbage collection, with everything that they actually superseded.
    pub collected: Seen,
    /// The versions that a compaction has rewritten. In a context, each stands for its whole past.
    pub checkpoints: Vec<Dot>,
    /// Dots of expired values that a replica has dropped, with everything that they actually superseded.
    pub expired: Seen,
    /// Number of writes that their client's next write need not supersede: blind writes, and writes with an
    /// attempt that may still be in flight after the operation ended.
    pub extra_siblings: u64,
}

impl KeyLedger {
    /// Returns the nodes that have ever synced `dot`.
    pub fn holders(&self, dot: &Dot) -> NodeSet {
        let holders = self.synced.iter().filter(|(_, seen)| seen.contains(dot));
        holders.fold(0, |set, (node, _)| set | 1 << node)
    }

    /// Replaces the dots that a node has ever stored in a record, and ever synced.
    pub fn reset_node(&mut self, node: NodeIx, stored: Seen, synced: Seen) {
        self.stored.insert(node, stored);
        self.synced.insert(node, synced);
    }

    /// Returns the dots that all of `nodes` have synced.
    pub fn synced_by_all(&self, nodes: &[NodeIx]) -> Seen {
        let synced_by = |node| self.synced.get(node).cloned().unwrap_or_default();
        let intersect = |left: Seen, right: Seen| left.without(&left.without(&right));
        nodes.iter().map(synced_by).reduce(intersect).unwrap_or_default()
    }
}

#[derive(Clone, Debug, Default)]
pub struct WriteLedger {
    pub writes: Vec<LedgerWrite>,
    pub keys: Vec<KeyLedger>,
    /// Nodes that are permanently lost.
    lost_nodes: NodeSet,
    /// The nodes of each region.
    region_nodes: [NodeSet; REGIONS_MAX],
}

impl WriteLedger {
    pub fn new(keys: usize, region_nodes: [NodeSet; REGIONS_MAX]) -> Self {
        Self {
            region_nodes,
            keys: vec![KeyLedger::default(); keys],
            ..Self::default()
        }
    }

    /// Records the start of a client write.
    pub fn begin(&mut self, write: LedgerWrite) {
        self.keys[write.key].writes.push(self.writes.len() as u32);
        self.writes.push(write);
    }

    pub fn write(&self, number: u32) -> &LedgerWrite {
        &self.writes[number as usize]
    }

    /// Returns the nodes of `region` that have ever synced `dot`.
    pub fn holders_in(&self, region: RegionIx, key: KeyIx, dot: &Dot) -> NodeSet {
        self.keys[key].holders(dot) & self.region_nodes[region]
    }

    /// Returns the highest number of nodes of `region` that have ever synced one attempt of a write.
    pub fn copies_in(&self, region: RegionIx, number: u32) -> u32 {
        let write = self.write(number);
        let copies = |dot| self.holders_in(region, write.key, dot).count_ones();
        write.dots.iter().map(copies).max().unwrap_or_default()
    }

    /// Returns the number of nodes of `region` that have ever stored an attempt of a write in a record.
    pub fn stored_copies_in(&self, region: RegionIx, number: u32) -> u32 {
        let stored = self.keys[self.write(number).key].stored.iter();
        let holders = stored.filter(|(node, seen)| {
            self.region_nodes[region] >> **node & 1 == 1 && self.is_covered_by(number, seen)
        });
        holders.count() as u32
    }

    /// Returns the write that `dot` was assigned to.
    pub fn write_for_dot(&self, key: KeyIx, dot: &Dot) -> Option<&LedgerWrite> {
        Some(self.write(*self.keys[key].dots.get(dot)?))
    }

    /// Records that a coordinator assigned a new dot to the write `number`.
    pub fn record_dot(&mut self, number: u32, dot: Dot) {
        let write = &mut self.writes[number as usize];
        write.dots.push(dot);
        self.keys[write.key].dots.insert(dot, number);
        self.keys[write.key].dot_order.push(dot);
    }

    /// Records the dots that `dot` supersedes according to its coordinator, extended transitively.
    pub fn record_dot_info(&mut self, key: KeyIx, dot: Dot, mut info: DotInfo) {
        let dot_infos = &mut self.keys[key].dot_infos;
        for (earlier, earlier_info) in &*dot_infos {
            if info.supersedes.contains(earlier) {
                info.supersedes.union(&earlier_info.supersedes);
            }
        }
        dot_infos.insert(dot, info);
    }

    pub fn record_sync(&mut self, key: KeyIx, state: &KeyState, node: NodeIx) {
        self.keys[key].synced.entry(node).or_default().union(state.seen());
    }

    pub fn record_unsynced_loss(&mut self, key: KeyIx, state: &KeyState, node: NodeIx) {
        let entry = &mut self.keys[key];
        let unsynced = state.seen().without(entry.synced.entry(node).or_default());
        // A power loss in one region does not excuse the loss of another region's write.
        let is_remote = |number: u32| self.region_nodes[self.writes[number as usize].region] >> node & 1 == 0;
        let remote_dots = entry.dots.iter().filter(|(_, number)| is_remote(**number));
        let remote_dots: Seen = remote_dots.map(|(dot, _)| *dot).collect();
        entry.dropped.union(&unsynced.without(&remote_dots));
    }

    /// Returns true if an acknowledged write may legitimately be lost: its last copy was deliberately
    /// destroyed, or a power failure dropped an unsynced copy.
    pub fn may_be_lost(&self, number: u32) -> bool {
        let key = &self.keys[self.write(number).key];
        key.forfeited.contains(&number) || self.is_covered_by(number, &key.dropped)
    }

    /// Marks a node as permanently lost, or clears the mark after the node has restarted empty.
    pub fn set_lost(&mut self, node: NodeIx, is_lost: bool) {
        self.lost_nodes = self.lost_nodes & !(1 << node) | NodeSet::from(is_lost) << node;
    }

    /// Records that no surviving primary has the write, so reads need not include it. If `has_no_copy` is
    /// true, no other copy or hint exists either, and the write need not survive.
    pub fn forfeit(&mut self, number: u32, has_no_copy: bool) {
        let write = &self.writes[number as usize];
        let key = &mut self.keys[write.key];
        let dots: Seen = write.dots.iter().copied().collect();
        key.guaranteed[write.region] = key.guaranteed[write.region].without(&dots);
        key.unguaranteed.union(&dots);
        key.lost_holders
            .extend(write.dots.iter().map(|dot| (*dot, self.lost_nodes)));
        if has_no_copy {
            key.forfeited.insert(number);
        }
    }

    /// Records that `coordinator` acknowledged a write with quorum `w`. If `is_strict_quorum` is true,
    /// every later read of R primaries must include the write.
    ///
    /// A write is forfeited if its coordinator is a lost member that has not learned of its removal, and too
    /// few surviving nodes have the write. A write that `w` surviving nodes have must survive, even if it was
    /// forfeited before a retry.
    pub fn record_acknowledgement(
        &mut self,
        number: u32,
        w: u32,
        coordinator: NodeIx,
        is_strict_quorum: bool,
    ) {
        let write = &mut self.writes[number as usize];
        write.status = WriteStatus::Acked;
        let key = &mut self.keys[write.key];
        let surviving_copies = |dot: &Dot| {
            let lost_nodes = self.lost_nodes | key.lost_holders.get(dot).copied().unwrap_or_default();
            let holders = key.holders(dot) & self.region_nodes[write.region];
            ((holders & !lost_nodes).count_ones(), *dot)
        };
        let Some((copies, dot)) = write.dots.iter().map(surviving_copies).max() else {
            return;
        };
        if copies >= w {
            key.forfeited.remove(&number);
            key.unguaranteed = key.unguaranteed.without(&std::iter::once(dot).collect());
        } else if self.lost_nodes >> coordinator & 1 == 1 {
            return self.forfeit(number, copies == 0);
        }
        if is_strict_quorum {
            key.guaranteed[write.region].insert(dot);
        }
    }

    /// Returns true if a write must survive: it is acknowledged, or `w` nodes have synced it and the
    /// acknowledgement may be in flight.
    pub fn must_survive(&self, number: u32, w: u32) -> bool {
        let write = self.write(number);
        let key = &self.keys[write.key];
        let may_be_acked = || self.copies_in(write.region, number) >= w;
        let is_required =
            write.status == WriteStatus::Acked || (write.status == WriteStatus::InProgress && may_be_acked());
        is_required && !key.forfeited.contains(&number)
    }

    /// Adds `dot` and everything that it actually supersedes to `seen`. A CRDT operation supersedes the state
    /// that its coordinator applied it to, not the state that its client had seen.
    pub fn add_with_past(&self, key: KeyIx, dot: Dot, seen: &mut Seen) {
        seen.insert(dot);
        if let Some(write) = self
            .write_for_dot(key, &dot)
            .filter(|write| write.operation.is_none())
        {
            seen.union(&write.past);
        }
        if let Some(info) = self.keys[key].dot_infos.get(&dot) {
            seen.union(&info.supersedes);
        }
    }

    /// Returns the actual causal past of a reader of `state`: the siblings and everything that they
    /// supersede.
    pub fn true_past(&self, key: KeyIx, state: &KeyState) -> Seen {
        let mut seen = Seen::new();
        for dot in state.siblings().keys() {
            self.add_with_past(key, *dot, &mut seen);
        }
        seen
    }

    /// Returns the dots in a reader's context that no other dot in the context supersedes. These are the
    /// siblings of the record that was read.
    pub fn frontier(&self, key: KeyIx, context: &Seen) -> Vec<Dot> {
        let (mut frontier, mut covered) = (Vec::new(), Seen::new());
        // A dot can only supersede earlier dots, so one pass in reverse order is enough.
        for dot in self.keys[key].dot_order.iter().rev() {
            if context.contains(dot) && !covered.contains(dot) {
                frontier.push(*dot);
                self.add_with_past(key, *dot, &mut covered);
                if covered.descends(context) {
                    break;
                }
            }
        }
        frontier
    }

    /// Returns true if a version in `frontier` supersedes another attempt of the write that `dot` belongs to.
    ///
    /// A node may then have dropped `dot` too, although no client has seen it: a put supersedes all attempts
    /// that its coordinator holds, and a replica with a receipt supersedes an attempt that arrives late.
    pub fn has_superseded_attempt(&self, key: KeyIx, dot: &Dot, frontier: &[Dot]) -> bool {
        let mut superseded = Seen::new();
        for version in frontier {
            let mut past = Seen::new();
            self.add_with_past(key, *version, &mut past);
            superseded.union(&past.without(&std::iter::once(*version).collect()));
        }
        self.has_other_attempt_in(key, dot, &superseded)
    }

    /// Returns true if `seen` contains another attempt, with the same op id, of the write that `dot` belongs
    /// to.
    pub fn has_other_attempt_in(&self, key: KeyIx, dot: &Dot, seen: &Seen) -> bool {
        let write = self.write_for_dot(key, dot).filter(|write| write.has_op_id);
        write.is_some_and(|write| {
            write
                .dots
                .iter()
                .any(|other| other != dot && seen.contains(other))
        })
    }

    /// Returns the dots that are accounted for: present in `states`, actually superseded by them, expired, or
    /// garbage collected.
    pub fn accounted_dots<'a>(&self, key: KeyIx, states: impl IntoIterator<Item = &'a KeyState>) -> Seen {
        let mut seen = self.keys[key].collected.clone();
        seen.union(&self.keys[key].expired);
        for state in states {
            seen.union(&self.true_past(key, state));
        }
        // A late attempt is dropped, but what it has superseded stays superseded by its write.
        for dot in self.keys[key].dot_order.iter().rev() {
            if !seen.contains(dot) && self.has_other_attempt_in(key, dot, &seen) {
                self.add_with_past(key, *dot, &mut seen);
            }
        }
        seen
    }

    /// Returns true if `seen` contains any dot of the write.
    pub fn is_covered_by(&self, number: u32, seen: &Seen) -> bool {
        self.write(number).dots.iter().any(|dot| seen.contains(dot))
    }
}
