//! The local replica: this node's records, and whether they can be trusted.
//!
//! Coordinators and peers read through [`read`] and write through [`mod@write`], so that a store that may
//! have lost writes never counts towards a read quorum, and a store that may be quarantined never holds the
//! only copy of a write.

pub(crate) mod availability;
mod bucket_sizes;
pub(crate) mod cloned_volumes;
mod corrupt_records;
mod data_gaps;
mod dead_members;
mod disk;
mod failed_reads;
mod former_policies;
mod health;
mod id_conflicts;
pub(crate) mod identity_copy;
mod pending_increments;
mod read;
mod records;
mod restore;
mod retries;
mod ring_changes;
pub(crate) mod rollback;
mod scan;
mod trust;
mod votes;
mod write;

use std::sync::{Arc, atomic::Ordering::Relaxed};

use dynamo_core::{anti_entropy::ExchangeSchedule, health::Use, regions::RegionStage, version::Stamp};
use dynamo_storage::DataKey;
use parking_lot::Mutex;

use self::{dead_members::DeadMemberState, former_policies::FormerPolicyState};
use crate::{
    cluster::{ActiveRings, Cluster},
    config::Config,
    failure::Failure,
    security::Security,
    telemetry::metrics::Metrics,
};

pub(crate) use corrupt_records::CorruptRecords;
pub(crate) use failed_reads::FailedReads;
pub(crate) use pending_increments::PendingIncrement;
pub(crate) use read::ReadIfChanged;
pub(crate) use records::{Records, TRANSFER_BYTES_MAX};
pub(crate) use restore::{RestoreGuard, SharedRestore};
pub(crate) use retries::{RetryState, Searcher};
pub(crate) use trust::StoreTrust;

/// This node's copy of the partitions that the rings assign to it.
pub(crate) struct LocalReplica {
    pub(crate) config: Arc<Config>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) records: Records,
    pub(crate) trust: StoreTrust,
    pub(crate) restore: SharedRestore,
    pub(crate) dead: DeadMemberState,
    security: Arc<Security>,
    /// The name of a quarantined store that may have the only copy of some keys.
    pub(crate) unsalvaged_store: Mutex<Option<String>>,
    /// The partitions that this node shares with each peer, and when they were last compared.
    schedule: Mutex<ExchangeSchedule>,
    former_policies: FormerPolicyState,
}

impl LocalReplica {
    /// Creates the replica and activates the rings of the stored membership view.
    pub(crate) fn new(
        config: Arc<Config>,
        metrics: Arc<Metrics>,
        cluster: Arc<Cluster>,
        records: Records,
        trust: StoreTrust,
        restore: SharedRestore,
        security: Arc<Security>,
    ) -> Self {
        let replica = Self {
            schedule: Mutex::new(ExchangeSchedule::new(config.background.exchange_interval_ms)),
            former_policies: FormerPolicyState::default(),
            dead: DeadMemberState::load(&*records.store),
            config,
            metrics,
            cluster,
            records,
            trust,
            restore,
            security,
            unsalvaged_store: Mutex::default(),
        };
        replica.stage_policies();
        replica.reserve_bucket_sizes();
        replica.activate_rings(true);
        replica
    }
}

impl LocalReplica {
    /// Like [`Cluster::serving_rings`], for coordinating a write, which includes assigning its dot.
    ///
    /// # Errors
    /// If a condition rules out [`Use::CoordinateWrites`].
    pub(crate) fn rings_for_write(&self) -> Result<Arc<ActiveRings>, Failure> {
        self.check(Use::CoordinateWrites)?;
        self.cluster.serving_rings()
    }

    /// Checks that a CRDT update may copy the local value of `key`, although the store may be rolled back.
    ///
    /// # Errors
    /// UNAVAILABLE if the value is so old that the other replicas may have compacted or garbage-collected it.
    /// The copy would then count its increments again.
    pub(crate) async fn check_update_base(&self, key: &DataKey) -> Result<(), Failure> {
        // If the local record is unreadable, the write reports the error.
        let record = self.records.load(key).await.ok().flatten().unwrap_or_default();
        let values = record
            .siblings()
            .values()
            .filter(|sibling| !sibling.is_tombstone());
        let written_ms = values.map(|sibling| sibling.stamp.ms()).min();
        let age_ms = written_ms.map(|written_ms| self.cluster.clock.now_ms().saturating_sub(written_ms));
        if age_ms >= Some(self.config.background.gc_grace_ms) {
            return self.check(Use::TrustOldValues);
        }
        Ok(())
    }

    /// Like [`confirmed_rings`](Self::confirmed_rings), for coordinating a read.
    ///
    /// # Errors
    /// If a condition rules out [`Use::CoordinateReads`].
    pub(crate) fn rings_for_read(&self) -> Result<Arc<ActiveRings>, Failure> {
        self.check(Use::CoordinateReads)?;
        self.cluster.serving_rings()
    }

    /// Returns true if the cluster lists other regions and may be empty, but is not marked as a new region
    /// yet. A read would miss the database's keys, and a write would keep the cluster from joining it.
    fn is_undecided_region(&self) -> bool {
        let (regions, roster) = (&self.cluster.regions, &self.cluster.membership.roster);
        if !regions.has_links()
            || roster.satisfies(|roster| roster.stage != RegionStage::Undecided)
            || regions.has_data.load(Relaxed)
        {
            return false;
        }
        let has_data = self.records.has_records_or_hints();
        regions.has_data.fetch_or(has_data, Relaxed);
        !has_data && self.cluster.rings.active().is_some()
    }

    /// Like [`Cluster::serving_rings`], but a rolled-back disk may hold an outdated ring, so this fails until a
    /// peer has had the chance to report a newer one.
    ///
    /// # Errors
    /// As `serving_rings`, and at startup until a peer has confirmed that the local store is not stale.
    pub(crate) fn confirmed_rings(&self) -> Result<Arc<ActiveRings>, Failure> {
        self.check(Use::Participate)?;
        self.cluster.serving_rings()
    }

    /// Returns the timestamp for a new version.
    pub(crate) fn stamp(&self) -> Stamp {
        let now_ms = self.cluster.clock.now_ms();
        self.records.hlc.lock().tick(now_ms)
    }

    /// Runs `action` on the anti-entropy schedule.
    pub(crate) fn with_schedule<T>(&self, action: impl FnOnce(&mut ExchangeSchedule) -> T) -> T {
        action(&mut self.schedule.lock())
    }
}
