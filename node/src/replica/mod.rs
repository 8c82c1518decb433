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
mod disk;
mod former_policies;
mod id_conflicts;
mod pending_increments;
mod read;
mod readiness;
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

use dynamo_core::{
    anti_entropy::ExchangeSchedule, mutant, regions::RegionStage, restore::RestoreMember, types::PartitionId,
    version::Stamp,
};
use dynamo_storage::DataKey;
use parking_lot::Mutex;

use self::former_policies::FormerPolicyState;
use crate::{
    cluster::{ActiveRings, Cluster},
    config::Config,
    failure::{Failure, Reason, not_ready},
    telemetry::metrics::Metrics,
};

pub(crate) use corrupt_records::CorruptRecords;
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
    ) -> Self {
        let replica = Self {
            schedule: Mutex::new(ExchangeSchedule::new(config.background.exchange_interval_ms)),
            former_policies: FormerPolicyState::default(),
            config,
            metrics,
            cluster,
            records,
            trust,
            restore,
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
    /// As `serving_rings`, at startup until a peer has confirmed that the local store is not stale, and in an
    /// [undecided region](Self::is_undecided_region).
    pub(crate) fn rings_for_write(&self) -> Result<Arc<ActiveRings>, Failure> {
        self.check_region_decided()?;
        if !self.trust.can_coordinate() {
            return Err(not_ready(self.trust.blocked_reason()));
        }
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
            return Err(not_ready(self.trust.blocked_reason()));
        }
        Ok(())
    }

    /// Like [`confirmed_rings`](Self::confirmed_rings), for coordinating a read.
    ///
    /// # Errors
    /// As `confirmed_rings` and [`check_region_complete`](Self::check_region_complete).
    pub(crate) fn rings_for_read(&self) -> Result<Arc<ActiveRings>, Failure> {
        self.check_region_complete()?;
        self.confirmed_rings()
    }

    /// # Errors
    /// UNAVAILABLE if the cluster is a new region that has not copied all data yet.
    pub(crate) fn check_region_complete(&self) -> Result<(), Failure> {
        self.check_region_decided()?;
        if !self.cluster.is_incomplete_region() {
            return Ok(());
        }
        let links = self.cluster.regions.links();
        let advice = if links.iter().all(|link| link.client.address().is_empty()) {
            "it has no address or credentials of any other region, so run `dynamoctl region link`"
        } else {
            "`dynamoctl status` shows the progress"
        };
        let message = format!(
            "this region is new, and rejects reads until it has copied all data from another region; {advice}"
        );
        Err(Failure::new(Reason::NotReady, message))
    }

    /// Returns true if the cluster lists other regions and may be empty, but is not marked as a new region
    /// yet. A read would miss the database's keys, and a write would keep the cluster from joining it.
    pub(crate) fn is_undecided_region(&self) -> bool {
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

    fn check_region_decided(&self) -> Result<(), Failure> {
        if !self.is_undecided_region() {
            return Ok(());
        }
        let message = "this cluster has become a region, and is checking whether it has data, which needs all its members";
        Err(Failure::new(Reason::NotReady, message))
    }

    /// Like [`Cluster::serving_rings`], but a rolled-back disk may hold an outdated ring, so this fails until a
    /// peer has had the chance to report a newer one.
    ///
    /// # Errors
    /// As `serving_rings`, and at startup until a peer has confirmed that the local store is not stale.
    pub(crate) fn confirmed_rings(&self) -> Result<Arc<ActiveRings>, Failure> {
        if self.trust.blocks_reads() {
            return Err(not_ready(self.trust.blocked_reason()));
        }
        self.cluster.serving_rings()
    }

    /// Returns true if the local replica of `partition` must not count towards a quorum, because the store
    /// may have lost writes or a backup is being restored.
    pub(crate) fn is_suspect(&self, partition: PartitionId) -> bool {
        self.restore.is_in_progress() || self.may_have_lost_writes(partition)
    }

    /// Returns true if a recovery or a restore is in progress.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.restore.is_in_progress() || self.trust.is_suspect_anywhere()
    }

    /// Returns true if a member that pulls `partition` from this node may not receive all writes.
    pub(crate) fn is_suspect_source(&self, partition: PartitionId) -> bool {
        (self.restore.is_in_progress() && !self.restore.read(RestoreMember::is_source))
            || self.may_have_lost_writes(partition)
    }

    fn may_have_lost_writes(&self, partition: PartitionId) -> bool {
        mutant!("EmptiedCountsInReads", return false);
        self.trust
            .is_suspect(partition, || self.cluster.membership.knows_all_rings())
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
