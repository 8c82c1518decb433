//! Decides which destructive faults are safe to inject. A fault must not destroy the last synced copy of an
//! acknowledged write or make recovery impossible, so any lost write is a bug. For faults that deliberately
//! exceed these limits, this module determines which writes are forfeited.
//!
//! Replication between regions is asynchronous, so each region must preserve its own clients' writes alone.

use std::{collections::BTreeMap, sync::Arc};

use dynamo_core::{
    membership::View,
    ring::Placement,
    transition::Transition,
    version::{KeyState, Seen},
};
use dynamo_storage::{Store as _, keys::meta, memory::MemoryStore};

use super::{Oracle, disks, member};
use crate::{
    NodeIx, RegionIx,
    keys::{KeyIx, KeyModel},
    ledger::WriteStatus,
};

impl Oracle {
    /// Returns true if it is safe to wipe the node's disk.
    pub fn can_wipe(&self, victim: NodeIx) -> bool {
        if self.knobs.is_within_fault_model {
            return true;
        }
        let unrecovered = self.count_unrecovered_except(victim);
        let none_dead = self.cluster_nodes(victim).all(|node| !self.nodes[node].is_dead);
        unrecovered <= self.knobs.w.saturating_sub(2) as usize
            && !self.is_being_replaced(victim)
            && (unrecovered == 0 || none_dead)
            && self.can_lose_votes(victim)
            && !self.nodes.iter().any(super::ObservedNode::has_corruption)
            && self.has_copies_elsewhere(victim, self.keys.all())
    }

    /// Returns true if it is safe to lose the node permanently. Two suspect stores that relied on this node
    /// for recovery would wait for each other.
    pub fn can_declare_dead(&self, victim: NodeIx) -> bool {
        self.is_ring_member(victim)
            && !self.nodes[victim].is_dead
            && !self.is_being_replaced(victim)
            && self.other_live_nodes(victim).count() >= self.knobs.n as usize
            && self
                .other_live_nodes(victim)
                .any(|node| self.is_ring_member(node))
            && self.count_unrecovered_except(victim) <= 1
            && self.can_lose_votes(victim)
    }

    /// Returns true if it is safe to corrupt the node's record of `key`. Two corrupt replicas need an
    /// administrator, and a former primary with a corrupt record can become a primary again.
    pub fn can_corrupt(&self, victim: NodeIx, key: KeyIx) -> bool {
        let primaries = self.primaries(self.knobs.region_of(victim), key);
        let storage_key = &self.keys.get(key).storage_key;
        let is_corrupt = |node: NodeIx| self.nodes[node].corrupt_keys().contains(storage_key);
        self.nodes.iter().all(super::ObservedNode::is_intact)
            && !self.cluster_nodes(victim).any(is_corrupt)
            && primaries.contains(&victim)
            && primaries.iter().all(|node| self.record(*node, key).is_some())
            && self.has_copies_elsewhere(victim, key..key + 1)
            && (self.keys.get(key).model == KeyModel::Ledger || self.can_lose_votes(victim))
    }

    /// Returns true if it is safe to roll back the node's disk. With W = 1 there must be space for hints, in
    /// which a possibly stale store preserves the writes that it accepts. The node must be in the ring,
    /// because a removed member may accept a write alone before it learns of its removal.
    pub fn can_roll_back(&self, victim: NodeIx) -> bool {
        (self.knobs.w > 1 || self.knobs.hint_bytes_max >= 1 << 20)
            && self.is_ring_member(victim)
            && !self.nodes[victim].is_rolled_back
            && self.can_wipe(victim)
    }

    /// Returns true if every peer would detect a rollback to this snapshot. ADR 6 lists the undetectable
    /// cases.
    pub fn is_rollback_detectable(&self, victim: NodeIx, snapshot: &MemoryStore) -> bool {
        let knows_later_position = |node: NodeIx| {
            let mut entries = self.nodes[node].view.iter().flat_map(View::members);
            entries.any(|entry| entry.member.as_str() == member(victim) && entry.synced > snapshot.sequence())
        };
        let has_meta = |name| disks::read_meta(snapshot, name).is_some();
        has_meta(meta::CONFIRMED)
            && !has_meta(meta::PREVIOUS_INCARNATION)
            && !has_meta(meta::CLEAN_STOP)
            && self
                .cluster_nodes(victim)
                .all(|node| node == victim || knows_later_position(node))
    }

    /// Forfeits the writes that only this node has.
    pub fn forfeit_writes_only_on(&mut self, victim: NodeIx) {
        self.ledger.set_lost(victim, true);
        let region = self.knobs.region_of(victim);
        if let Some(serving) = self.serving(region).cloned() {
            self.forfeit_under_placement(victim, &serving, &self.rings_in_use(region));
        }
        // The victim may already read from the next ring, which is the last step of a transition. The others
        // may then retire the base ring and release its holders before they notice the failure.
        let next_read_ring = self.nodes[victim].transition().and_then(|transition| {
            let next = &transition.next()?.ring;
            (transition.read_ring()?.version() == next.version()).then(|| Placement::new(Arc::clone(next)))
        });
        if let Some(next) = next_read_ring {
            self.stats.lost_while_reading += 1;
            self.forfeit_under_placement(victim, &next, std::slice::from_ref(&next));
        }
    }

    /// Forfeits the victim's writes that no other primary in `serving` has. Such a write must still survive
    /// if a hint, or a holder in one of `rings`, has a copy.
    fn forfeit_under_placement(&mut self, victim: NodeIx, serving: &Placement, rings: &[Placement]) {
        for key in self.keys.all() {
            let victim_data: Vec<KeyState> = self.stored_states(victim, key).collect();
            let victim_data = self.ledger.accounted_dots(key, &victim_data);
            let primaries = self.records_elsewhere(victim, key, self.primaries_in(serving, key));
            // Count only holders in a ring in use, because any other node is about to erase its copy.
            let holders = rings.iter().flat_map(|ring| self.primaries_in(ring, key));
            let mut anywhere = self.records_elsewhere(victim, key, holders.collect());
            anywhere.union(&self.hints_elsewhere(victim, key));
            self.forfeit(key, |oracle, number| {
                let covers_write = |seen| oracle.ledger.is_covered_by(number, seen);
                let is_local = oracle.ledger.write(number).region == oracle.knobs.region_of(victim);
                (is_local && covers_write(&victim_data) && !covers_write(&primaries))
                    .then(|| !covers_write(&anywhere))
            });
        }
    }

    /// Forfeits all writes that no disk has, and drops all read guarantees. Garbage-collected values
    /// may now be resurrected.
    pub fn forfeit_writes_on_no_disk(&mut self) {
        let nodes = 0..self.knobs.nodes;
        nodes.clone().for_each(|node| self.ledger.set_lost(node, true));
        for key in self.keys.all() {
            self.ledger.keys[key].collected = Seen::new();
            let states: Vec<KeyState> = nodes
                .clone()
                .flat_map(|node| self.stored_states(node, key))
                .collect();
            let accounted = self.ledger.accounted_dots(key, &states);
            self.forfeit(key, |oracle, number| {
                Some(!oracle.ledger.is_covered_by(number, &accounted))
            });
        }
        nodes.for_each(|node| self.ledger.set_lost(node, false));
    }

    /// Forfeits the key's lost writes. `lost` returns `Some` for a write that the primaries lost, with true
    /// if no other copy exists either.
    fn forfeit(&mut self, key: KeyIx, lost: impl Fn(&Self, u32) -> Option<bool>) {
        for number in self.ledger.keys[key].writes.clone() {
            if let Some(has_no_copy) = lost(self, number) {
                let acked = self.ledger.write(number).status == WriteStatus::Acked;
                self.stats.forfeited += u64::from(has_no_copy && acked);
                self.ledger.forfeit(number, has_no_copy);
            }
        }
    }

    /// Returns true if every majority of a key's primaries keeps a node with its promises and votes after the
    /// victim has lost its data. Conditional writes guarantee nothing otherwise.
    fn can_lose_votes(&self, victim: NodeIx) -> bool {
        let has_lost_data = |node: &NodeIx| {
            let state = &self.nodes[*node];
            *node == victim || state.is_dead || !state.is_intact() || state.has_corruption()
        };
        let lowest_n = self.knobs.n - u32::from(self.knobs.changes_replicas);
        !(self.knobs.has_conditional_writes() || self.knobs.changes_replicas)
            || self.cluster_nodes(victim).filter(has_lost_data).count() <= lowest_n as usize / 2
    }

    fn is_being_replaced(&self, victim: NodeIx) -> bool {
        self.lost_region == Some(self.knobs.region_of(victim))
    }

    /// Returns the nodes of the victim's cluster, including the victim.
    fn cluster_nodes(&self, victim: NodeIx) -> std::ops::Range<NodeIx> {
        self.knobs.nodes_of(self.knobs.region_of(victim))
    }

    fn other_live_nodes(&self, victim: NodeIx) -> impl Iterator<Item = NodeIx> {
        self.live_nodes(self.knobs.region_of(victim))
            .filter(move |node| *node != victim)
    }

    fn count_unrecovered_except(&self, victim: NodeIx) -> usize {
        self.other_live_nodes(victim)
            .filter(|node| !self.nodes[*node].is_intact())
            .count()
    }

    /// Returns the region's serving ring and the rings that may succeed it.
    fn rings_in_use(&self, region: RegionIx) -> Vec<Placement> {
        let Some(serving) = self.serving(region) else {
            return Vec::new();
        };
        let transitions = self.nodes.iter().filter_map(super::ObservedNode::transition);
        let from_serving =
            transitions.filter(|transition| transition.base().version() == serving.ring().version());
        let written = from_serving
            .flat_map(Transition::write_rings)
            .chain([serving.ring()]);
        let rings: BTreeMap<_, _> = written.map(|ring| (ring.version(), Arc::clone(ring))).collect();
        rings.into_values().map(Placement::new).collect()
    }

    /// Returns true if every write of these keys that must survive has a copy on another primary. This must
    /// hold for the serving ring and for every possible successor in which the victim holds the key. Hints do
    /// not count, because they may be about to be deleted after the victim's acknowledgement.
    fn has_copies_elsewhere(&self, victim: NodeIx, mut keys: std::ops::Range<KeyIx>) -> bool {
        let region = self.knobs.region_of(victim);
        let rings = self.rings_in_use(region);
        keys.all(|key| {
            let preference_lists = rings.iter().map(|ring| self.primaries_in(ring, key));
            let mut preference_lists = preference_lists
                .filter(|list| list.contains(&victim))
                .chain([self.primaries(region, key)]);
            preference_lists.all(|primaries| {
                let accounted = self.records_elsewhere(victim, key, primaries);
                let mut writes = self.ledger.keys[key].writes.iter();
                writes.all(|number| {
                    self.ledger.write(*number).region != region
                        || self.ledger.is_covered_by(*number, &accounted)
                        || !self.ledger.must_survive(*number, self.knobs.w)
                })
            })
        })
    }

    /// Returns the dots that the records of `nodes` account for. Excludes the victim, dead
    /// members, and rolled-back stores, which may be quarantined.
    fn records_elsewhere(&self, victim: NodeIx, key: KeyIx, mut nodes: Vec<NodeIx>) -> Seen {
        nodes.retain(|node| {
            *node != victim && !self.nodes[*node].is_dead && !self.nodes[*node].is_rolled_back
        });
        let states: Vec<KeyState> = nodes.iter().filter_map(|node| self.record(*node, key)).collect();
        self.ledger.accounted_dots(key, &states)
    }

    /// Returns the dots that other nodes' hints account for. Excludes hints for the victim (see
    /// `has_copies_elsewhere`) and hints in rolled-back stores.
    fn hints_elsewhere(&self, victim: NodeIx, key: KeyIx) -> Seen {
        let holders = self
            .other_live_nodes(victim)
            .filter(|node| !self.nodes[*node].is_rolled_back);
        let hints = holders.flat_map(|node| self.hints(node, key));
        let states: Vec<KeyState> = hints
            .filter(|(owner, _)| *owner != victim)
            .map(|(_, state)| state)
            .collect();
        self.ledger.accounted_dots(key, &states)
    }
}
