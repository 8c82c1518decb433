//! Volume faults: corruption, wiping, rollback and copying. [`crate::oracle::fault_safety`] decides
//! whether a fault is safe to inject.

use std::rc::Rc;

use dynamo_storage::{KeySpace, memory::MemoryStore};
use futures::future::join_all;

use super::World;
use crate::{
    NodeIx, RegionIx,
    host::{
        self,
        net::{self, LinkFault},
    },
    oracle::computer,
};

type VolumeSnapshot = [MemoryStore; 2];

impl World {
    pub(super) fn corrupt(&self, node: NodeIx, random: u64) {
        let mut oracle = self.oracle();
        let keys: Vec<_> = oracle
            .keys
            .all()
            .filter(|key| oracle.record(node, *key).is_some())
            .collect();
        let key = random
            .checked_rem(keys.len() as u64)
            .map(|index| keys[index as usize]);
        if let Some(key) = key.filter(|key| oracle.can_corrupt(node, *key)) {
            tracing::info!("n{node}: corrupting key {key}");
            let storage_key = oracle.keys.get(key).storage_key.as_bytes();
            oracle.nodes[node]
                .volume
                .data
                .memory()
                .flip_bit(KeySpace::Data, storage_key);
            oracle.stats.data_losses += 1;
        } else {
            drop(oracle);
            self.skip_fault();
        }
    }

    /// Wipes a node's disk. If `force` is true, skips the safety check and forfeits the writes that only
    /// this disk has.
    pub(super) async fn wipe_disk(self: &Rc<Self>, node: NodeIx, force: bool, ms: u64) {
        let is_safe = force || self.oracle().can_wipe(node);
        if !is_safe || !self.crash(node, true) {
            return self.skip_fault();
        }
        if force {
            let mut oracle = self.oracle();
            oracle.forfeit_writes_only_on(node);
            oracle.ledger.set_lost(node, false);
            oracle.recheck_watermarks_without(node);
        }
        self.replace_disk(node, None);
        self.restart_after(node, ms).await;
    }

    pub(super) async fn roll_back_disk(self: &Rc<Self>, node: NodeIx, age_ms: u64, ms: u64) {
        let is_safe = !self.clock_stepped.get() && self.oracle().can_roll_back(node);
        let snapshot = self.find_snapshot(node, age_ms, |[data, _]| {
            is_safe && self.oracle().is_rollback_detectable(node, data)
        });
        if snapshot.is_none() || !self.crash(node, true) {
            return self.skip_fault();
        }
        self.replace_disk(node, snapshot.as_ref());
        self.restart_after(node, ms).await;
    }

    /// Rolls back all disks to times `apart_ms` apart. The first node's disk is rolled back the furthest.
    pub(super) async fn roll_back_all_disks(self: &Rc<Self>, apart_ms: u64, ms: u64) {
        let nodes = 0..self.knobs.nodes;
        for node in nodes.clone() {
            self.crash(node, true);
            let snapshot = self.find_snapshot(node, apart_ms * (nodes.end - node) as u64, |_| true);
            self.replace_disk(node, snapshot.as_ref());
            // The rollback may be undetectable, because no peer may remember a later state of this node.
            let node_state = &mut self.oracle().nodes[node];
            (node_state.is_unrecovered, node_state.undetected_since_ms) = (false, None);
        }
        self.oracle().forfeit_writes_on_no_disk();
        join_all(nodes.map(|node| self.restart_after(node, ms))).await;
    }

    /// Rolls back all disks of a region by at least `age_ms`. The other region must then reject this region.
    pub(super) async fn roll_back_region(self: &Rc<Self>, region: RegionIx, age_ms: u64, ms: u64) {
        self.oracle().rejected_region = Some(region);
        let nodes = self.knobs.nodes_of(region);
        for node in nodes.clone() {
            self.crash(node, true);
            let snapshot = self.find_snapshot(node, age_ms, |_| true);
            self.replace_disk(node, snapshot.as_ref());
        }
        join_all(nodes.map(|node| self.restart_after(node, ms))).await;
    }

    pub(super) async fn revive_removed_member(self: &Rc<Self>, node: NodeIx, age_ms: u64) {
        let snapshot = self.find_snapshot(node, age_ms, |_| true);
        if snapshot.is_none() || self.oracle().is_ring_member(node) || !self.crash(node, true) {
            return self.skip_fault();
        }
        self.replace_disk(node, snapshot.as_ref());
        self.mark_dead(node);
        self.restart_after(node, 1).await;
    }

    pub(super) async fn start_copies(self: &Rc<Self>, bits: u32, can_reach_cluster: bool, ms: u64) {
        let mut copies = Vec::new();
        for original in (0..self.knobs.nodes).filter(|node| bits >> node & 1 == 1) {
            let Ok(copy) = self.add_node(&format!("c{original}")) else {
                return self.skip_fault();
            };
            self.volume(copy).restore(&self.volume(original).snapshot());
            for node in (0..self.knobs.nodes).filter(|_| !can_reach_cluster) {
                net::add_link_fault(computer(copy), computer(node), LinkFault::Cut);
            }
            self.start(copy);
            copies.push(copy);
        }
        self.wait_unless_healed(ms).await;
        for copy in copies {
            host::kill(computer(copy));
        }
    }

    /// Returns the node's newest snapshot that is at least `age_ms` old and satisfies `predicate`.
    fn find_snapshot(
        &self,
        node: NodeIx,
        age_ms: u64,
        predicate: impl Fn(&VolumeSnapshot) -> bool,
    ) -> Option<VolumeSnapshot> {
        let process = self.process(node);
        let mut candidates = process
            .snapshots
            .iter()
            .rev()
            .filter(|(at_ms, _)| at_ms + age_ms <= host::now_ms());
        let (at_ms, snapshot) = candidates.find(|(_, snapshot)| predicate(snapshot))?;
        tracing::info!("n{node}: using the snapshot taken at {at_ms} ms");
        Some(snapshot.clone())
    }

    /// Replaces a node's disk with a snapshot, or with an empty disk if there is none.
    fn replace_disk(&self, node: NodeIx, snapshot: Option<&VolumeSnapshot>) {
        self.volume(node)
            .restore(snapshot.unwrap_or(&VolumeSnapshot::default()));
        // Snapshots of the previous incarnation would roll the node back a second time.
        self.process(node).snapshots.clear();
        self.disk_rolled_back
            .update(|was_rolled_back| was_rolled_back || snapshot.is_some());
        let mut oracle = self.oracle();
        oracle.stats.data_losses += 1;
        let node_state = &mut oracle.nodes[node];
        node_state.reload_view();
        (node_state.is_unrecovered, node_state.is_rolled_back) = (true, snapshot.is_some());
        // The node's next start replaces this placeholder with the actual time.
        node_state.undetected_since_ms = snapshot.map(|_| u64::MAX);
    }
}
