//! The oracle tracks the ground truth of a run. It observes every dot that a coordinator assigns and every
//! batch that a store writes, maintains the [ledger](crate::ledger), and triggers the [invariant
//! checks](crate::invariants). It reads the nodes' disks, never their memory.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use dynamo_core::{
    bucket::Conflict,
    membership::{RingVersion, View},
    replica::NewVersion,
    ring::{Placement, Ring},
    types::{ClusterId, KeyHash, MemberId},
    version::{Dot, KeyState, Seen},
};
use dynamo_storage::{
    Batch, DataKey, KeyChange, KeySpace,
    keys::{StorageKey, meta},
    quarantine::StoreKind,
    writer::WriteIntent,
};

use crate::{
    Knobs, NodeIx, RegionIx,
    host::{self, ComputerIx, disk::StoreObserver, node::Volume},
    invariants::{self, conditional, dots, leases::Grant, policies::TtlChange, records, rings},
    keys::{KeyIx, KeyModel, SimulatedKeys},
    ledger::WriteLedger,
    mixed_history::MixedHistory,
    regions::REGIONS_MAX,
    register::RegisterHistory,
    report::{Stats, Violation},
};

pub mod disks;
pub mod fault_safety;
pub mod lag;
pub mod regions;

/// Maximum number of violations that a run reports.
const VIOLATIONS_MAX: usize = 5;

/// The oracle's state for a node, or for a copy of a node.
pub struct ObservedNode {
    pub volume: Volume,
    /// The membership view on the node's disk.
    pub view: Option<View>,
    /// The replica placement of the base ring in `view`.
    pub base: Option<Placement>,
    /// The disk was wiped or rolled back, and the store has not recovered yet.
    pub is_unrecovered: bool,
    /// The disk was rolled back, and the node may yet quarantine the store with all its data.
    pub is_rolled_back: bool,
    /// The time since which the node has run on a rolled-back disk without detecting the rollback.
    pub undetected_since_ms: Option<u64>,
    /// Dots that the node received while it was not a primary of their key, for example during a handoff. An
    /// entry is removed when a base ring makes the node a primary.
    pub transit_dots: BTreeMap<KeyHash, Seen>,
    /// The node is permanently lost, even if its process comes back.
    pub is_dead: bool,
}

/// The rings that the nodes of one cluster have persisted.
#[derive(Default)]
pub struct ObservedRings {
    /// The replica placement of the newest base ring on any node.
    pub serving: Option<Placement>,
    /// The hash of the base ring of each epoch.
    pub bases: BTreeMap<u64, u64>,
    /// Each proposed ring, with the base ring that it was proposed on.
    pub proposals: BTreeMap<RingVersion, RingVersion>,
}

pub struct Oracle {
    pub knobs: Knobs,
    pub keys: SimulatedKeys,
    pub ledger: WriteLedger,
    /// The history of each conditionally written key.
    pub registers: BTreeMap<KeyIx, RegisterHistory>,
    /// The history of each key with mixed writes.
    pub mixed: BTreeMap<KeyIx, MixedHistory>,
    pub grants: Vec<Grant>,
    /// The largest skew that the clocks of half of some ring's members may have had at once.
    pub majority_skew_ms: u64,
    /// The number of times that the database was restored into a new cluster.
    pub restore_count: u8,
    /// For each region, the number of new clusters that have replaced it since the last restore.
    pub replacements: [u8; REGIONS_MAX],
    /// The keys whose histories have ended, after a fault that the guarantees of conditional writes exclude.
    pub ended_histories: BTreeSet<KeyIx>,
    pub ttl_changes: Vec<TtlChange>,
    /// A policy was changed in a region with a wrong clock, which can reorder the changes.
    pub has_inexact_policy_times: bool,
    /// A region that was destroyed, until its successor is bootstrapped.
    pub lost_region: Option<RegionIx>,
    /// The nodes of all regions, followed by copies and nodes of other clusters.
    pub nodes: Vec<ObservedNode>,
    /// Nodes of another cluster.
    pub foreign_nodes: BTreeSet<NodeIx>,
    /// The rings of each region.
    pub rings: [ObservedRings; REGIONS_MAX],
    /// A region that the other region must permanently reject, because it was unlinked or rolled back. It
    /// keeps its old data, and is exempt from the checks of the quiet phase.
    pub rejected_region: Option<RegionIx>,
    pub lag: lag::LagMeter,
    /// The current N of all buckets. `replicas_max` is the highest N so far.
    pub replicas: u32,
    pub replicas_max: u32,
    /// Dots that a dead member assigned after all other members knew that it was dead, until it hands them
    /// off.
    pub dead_member_dots: BTreeMap<(KeyIx, Dot), NodeIx>,
    /// The conflict rule of the `lww` bucket, once an administrator has changed it. For a while, nodes may
    /// still apply any of its earlier rules.
    pub changed_rule: Option<Conflict>,
    /// Until this time, a read may have counted a rolled-back store that had not reached any peer.
    pub stale_reads_until_ms: u64,
    /// The plan's only fault is a [rolling outage](crate::nemesis::Fault::Rolling).
    pub is_rolling_outage: bool,
    pub stats: Stats,
    pub violations: Vec<Violation>,
}

pub fn computer(node: NodeIx) -> ComputerIx {
    node + 1
}

pub fn member(node: NodeIx) -> String {
    format!("n{node}")
}

pub fn parse_node_index(member: &str) -> Option<NodeIx> {
    member.strip_prefix('n')?.parse().ok()
}

pub fn members_of(ring: &Ring) -> Vec<NodeIx> {
    let mut nodes: Vec<NodeIx> = ring
        .members()
        .iter()
        .filter_map(|entry| parse_node_index(entry.id.as_str()))
        .collect();
    nodes.sort_unstable();
    nodes
}

impl Oracle {
    pub fn new(knobs: Knobs) -> Self {
        let keys = SimulatedKeys::new(&knobs);
        let region_nodes = std::array::from_fn(|region| knobs.node_set_of(region));
        Self {
            ledger: WriteLedger::new(keys.all().len(), region_nodes),
            registers: BTreeMap::new(),
            mixed: BTreeMap::new(),
            grants: Vec::new(),
            majority_skew_ms: 0,
            restore_count: 0,
            replacements: Default::default(),
            ended_histories: BTreeSet::new(),
            ttl_changes: Vec::new(),
            has_inexact_policy_times: false,
            lost_region: None,
            replicas: knobs.n,
            replicas_max: knobs.n,
            knobs,
            keys,
            nodes: Vec::new(),
            foreign_nodes: BTreeSet::new(),
            rings: Default::default(),
            rejected_region: None,
            lag: lag::LagMeter::default(),
            dead_member_dots: BTreeMap::new(),
            changed_rule: None,
            stale_reads_until_ms: 0,
            is_rolling_outage: false,
            stats: Stats::default(),
            violations: Vec::new(),
        }
    }

    pub fn report_violation(&mut self, invariant: &str, message: String) {
        tracing::error!("VIOLATED {invariant}: {message}");
        if self.violations.len() < VIOLATIONS_MAX {
            let (invariant, at_ms) = (invariant.to_owned(), host::now_ms());
            self.violations.push(Violation {
                invariant,
                at_ms,
                message,
            });
        }
    }

    /// Returns the history of a conditionally written key.
    pub fn register(&mut self, key: KeyIx) -> &mut RegisterHistory {
        self.registers.entry(key).or_default()
    }

    /// Returns the history of a key with mixed writes.
    pub fn mixed(&mut self, key: KeyIx) -> &mut MixedHistory {
        self.mixed.entry(key).or_default()
    }

    pub fn end_all_histories(&mut self) {
        self.ended_histories.extend(self.keys.all());
    }

    /// Returns the ID of the first cluster of region 0, to which the contexts of all regions are bound.
    pub fn database_id(&self) -> ClusterId {
        ClusterId([7 + 16 * self.restore_count; 16])
    }

    /// Returns the ID of a region's current cluster.
    pub fn cluster_id(&self, region: RegionIx) -> ClusterId {
        let mut id = self.database_id().0.map(|byte| byte + region as u8);
        id[0] ^= self.replacements[region];
        ClusterId(id)
    }

    /// Returns the region that receives a key's conditional writes, which are linearizable only within a
    /// region. A restore concerns region 0, so all keys move there.
    pub fn home_region(&self, key: KeyIx) -> RegionIx {
        if self.restore_count > 0 {
            0
        } else {
            key % self.knobs.region_count()
        }
    }

    /// Returns the region's nodes that are not permanently lost.
    pub fn live_nodes(&self, region: RegionIx) -> impl Iterator<Item = NodeIx> {
        self.knobs
            .nodes_of(region)
            .filter(|node| !self.nodes[*node].is_dead)
    }

    /// Returns all regions except a [rejected](Self::rejected_region) one.
    pub fn accepted_regions(&self) -> impl Iterator<Item = RegionIx> + use<> {
        let rejected_region = self.rejected_region;
        (0..self.knobs.region_count()).filter(move |region| Some(*region) != rejected_region)
    }

    /// Returns the replica placement of the region's serving ring.
    pub fn serving(&self, region: RegionIx) -> Option<&Placement> {
        self.rings[region].serving.as_ref()
    }

    /// Returns true if the node is a member of its region's serving ring.
    pub fn is_ring_member(&self, node: NodeIx) -> bool {
        let ring = self.serving(self.knobs.region_of(node)).map(Placement::ring);
        ring.is_some_and(|ring| members_of(ring).contains(&node))
    }

    /// Returns true if the node is a member of its region's serving ring, and is not permanently lost.
    pub fn is_live_member(&self, node: NodeIx) -> bool {
        self.is_ring_member(node) && !self.nodes[node].is_dead
    }

    /// Returns the key's primaries in the region's serving ring.
    pub fn primaries(&self, region: RegionIx, key: KeyIx) -> Vec<NodeIx> {
        let serving = self.serving(region);
        serving.map_or_else(Vec::new, |serving| self.primaries_in(serving, key))
    }

    pub fn primaries_in(&self, placement: &Placement, key: KeyIx) -> Vec<NodeIx> {
        let members = placement.ring().members();
        let primaries = placement
            .primaries_of(self.keys.get(key).storage_key.hash())
            .iter();
        let node = |index: &u16| parse_node_index(members[usize::from(*index)].id.as_str());
        primaries.take(self.replicas as usize).filter_map(node).collect()
    }

    /// Parses a storage key into the key's index and, for a hint, the hint's target member.
    fn parse_storage_key(&self, kind: StoreKind, location: &Bytes) -> Option<(KeyIx, Option<MemberId>)> {
        let (owner, key) = match kind {
            StoreKind::Data => (None, DataKey::parse(location.clone()).ok()?),
            StoreKind::Hints => StorageKey::parse_hint(location)
                .map(|(owner, key)| (Some(owner), key))
                .ok()?,
        };
        Some((self.keys.find(&key)?, owner))
    }

    fn on_record_change(&mut self, node: NodeIx, kind: StoreKind, change: &KeyChange) {
        let Some((key, owner)) = self.parse_storage_key(kind, &change.key) else {
            return;
        };
        let stored = self.nodes[node].read_stored(kind, KeySpace::Data, &change.key);
        let before = stored.map(KeyState::decode);
        self.stats.refetched += u64::from(matches!(before, Some(Err(_))));
        let before = before.and_then(Result::ok);
        let after = change
            .value
            .clone()
            .and_then(|value| KeyState::decode(value).ok());
        if let (Some(before), Some(after)) = (&before, &after) {
            records::check_compaction(self, key, before, after);
        }
        match self.keys.get(key).model {
            KeyModel::Ledger => {}
            KeyModel::Register => return conditional::on_record_change(self, node, key, after.as_ref()),
            KeyModel::Mixed => {
                // Only garbage collection marks a record.
                let mark = self.nodes[node].read_stored(kind, KeySpace::Marks, &change.key);
                if let Some(history) = self
                    .mixed
                    .get_mut(&key)
                    .filter(|_| after.is_none() && mark.is_some())
                {
                    history.collected = Some(history.tick());
                }
                return tracing::debug!("key {key}, hint for {owner:?}: {after:?}");
            }
        }
        tracing::debug!(
            "key {key}, hint for {owner:?}: {}",
            invariants::format_state(self, key, after.as_ref())
        );
        if let Some(after) = &after {
            records::on_record_written(self, node, key, after);
            if owner.is_none() {
                self.ledger.keys[key]
                    .stored
                    .entry(node)
                    .or_default()
                    .union(after.seen());
            }
            if let Some(before) = &before {
                records::on_record_replaced(self, key, before, after);
            }
            let hash = self.keys.get(key).storage_key.hash();
            if owner.is_none() && !self.nodes[node].is_primary_of(hash) {
                let known = before.as_ref().map_or_default(|before| before.seen().clone());
                self.nodes[node]
                    .transit_dots
                    .entry(hash)
                    .or_default()
                    .union(&after.seen().without(&known));
            }
        }
        let has_gc_mark = self.nodes[node]
            .read_stored(kind, KeySpace::Marks, &change.key)
            .is_some();
        match (owner, before, after) {
            (Some(_), None, Some(_)) => self.stats.hints_stored += 1,
            (Some(owner), Some(hint), None) => records::on_hint_deleted(self, node, &owner, key, &hint),
            (None, None, Some(_)) => {
                let primaries = self.primaries(self.knobs.region_of(node), key);
                self.stats.pulled += u64::from(!primaries.contains(&node));
            }
            (None, Some(before), None) => records::on_record_removed(self, node, key, &before),
            (None, Some(before), Some(after)) if has_gc_mark && !after.seen().descends(before.seen()) => {
                self.stats.truncated += 1;
                self.ledger.keys[key]
                    .collected
                    .union(&before.seen().without(after.seen()));
            }
            _ => {}
        }
    }

    fn on_meta_change(&mut self, node: NodeIx, change: &KeyChange) {
        match (&change.key[..], &change.value) {
            (meta::HANDING_OFF, Some(_)) => {
                // The node also has hints of the other dead members.
                let is_stored =
                    |(key, dot): &(KeyIx, Dot)| self.ledger.keys[*key].holders(dot) >> node & 1 == 1;
                self.dead_member_dots
                    .retain(|write, writer| *writer != node && !is_stored(write));
            }
            (meta::VIEW, Some(value)) => {
                if let Some(view) = disks::decode_view(value) {
                    rings::on_view_written(self, node, view);
                }
            }
            (meta::SUSPECT, Some(_)) => {
                if self.may_serve_stale_reads(node) {
                    self.stale_reads_until_ms = host::now_ms() + self.knobs.message_lifetime_ms();
                }
                self.nodes[node].undetected_since_ms = None;
            }
            (meta::SUSPECT, None) if self.nodes[node].has_meta(meta::SUSPECT) => {
                (self.nodes[node].is_unrecovered, self.nodes[node].is_rolled_back) = (false, false);
                self.stats.recovered += 1;
            }
            (meta::COPY, Some(_)) => {
                self.stats.copies_detected += u64::from(!self.nodes[node].has_meta(meta::COPY));
            }
            _ => {}
        }
    }

    /// Returns true if a read that ends now may have counted an [undetected rolled-back
    /// store](Self::may_serve_stale_reads).
    pub fn may_have_read_stale_store(&self) -> bool {
        host::now_ms() < self.stale_reads_until_ms
            || (0..self.nodes.len()).any(|node| self.may_serve_stale_reads(node))
    }

    /// Returns the records that a batch writes. Ignores nodes of other clusters.
    fn records_in(&self, node: NodeIx, kind: StoreKind, batch: &Batch) -> Vec<(KeyIx, KeyState)> {
        let changes = batch.changes().iter();
        let data_changes =
            changes.filter(|change| change.space == KeySpace::Data && !self.foreign_nodes.contains(&node));
        let record = |change: &KeyChange| {
            let (key, _) = self.parse_storage_key(kind, &change.key)?;
            Some((key, KeyState::decode(change.value.clone()?).ok()?))
        };
        data_changes.filter_map(record).collect()
    }

    /// Returns true if the node may be serving reads from a rolled-back store. A node that reaches no peer
    /// for three seconds serves reads, because it may have the only copy (ADR 6).
    fn may_serve_stale_reads(&self, node: NodeIx) -> bool {
        /// Three seconds on the fastest simulated clock.
        const CONFIRMATION_TIMEOUT_MS: u64 = 2500;
        let since_ms = (self.nodes[node].undetected_since_ms).filter(|_| !self.knobs.is_within_fault_model);
        since_ms.is_some_and(|since_ms| host::now_ms() >= since_ms.saturating_add(CONFIRMATION_TIMEOUT_MS))
    }
}

impl StoreObserver for RefCell<Oracle> {
    fn on_dot_assigned(
        &self,
        computer: ComputerIx,
        location: &StorageKey,
        intent: &WriteIntent,
        write: &NewVersion,
    ) {
        let (oracle, node) = (&mut *self.borrow_mut(), computer - 1);
        if let Some(key) = oracle.keys.find(&location.data_key())
            && !oracle.foreign_nodes.contains(&node)
            && !write.replayed
            && oracle.keys.get(key).model == KeyModel::Ledger
        {
            dots::on_dot_assigned(oracle, node, key, intent, write);
        }
    }

    fn on_write(&self, computer: ComputerIx, kind: StoreKind, batch: &Batch) {
        let (oracle, node) = (&mut *self.borrow_mut(), computer - 1);
        for change in batch.changes() {
            match change.space {
                _ if oracle.foreign_nodes.contains(&node) => {}
                KeySpace::Data => oracle.on_record_change(node, kind, change),
                KeySpace::Meta if kind == StoreKind::Data => oracle.on_meta_change(node, change),
                _ => {}
            }
        }
    }

    fn on_sync(&self, computer: ComputerIx, kind: StoreKind, batch: &Batch) {
        let (oracle, node) = (&mut *self.borrow_mut(), computer - 1);
        for (key, state) in oracle.records_in(node, kind, batch) {
            oracle.ledger.record_sync(key, &state, node);
            oracle.measure_lag(key);
        }
    }

    fn on_batch_lost(&self, computer: ComputerIx, kind: StoreKind, batch: &Batch) {
        let (oracle, node) = (&mut *self.borrow_mut(), computer - 1);
        // With durability `every`, unsynced writes are never acknowledged, so dropping them excuses no loss.
        if oracle.knobs.sync_interval_ms.is_some() {
            for (key, state) in oracle.records_in(node, kind, batch) {
                oracle.ledger.record_unsynced_loss(key, &state, node);
            }
        }
    }
}
