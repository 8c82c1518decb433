//! Shares the member's restore state ([`dynamo_core::restore`]) between tasks, persists its record, and applies
//! the record's effects on reads and bucket policies.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    bucket::{BucketPolicy, limits::BucketLimits},
    health::Condition,
    recovery::Recovery,
    restore::{
        MemberFacts, Restore, RestoreMember, RestorePhase, RestoreRecord, RestoreReport, RestoreVersion,
    },
    types::PartitionId,
};
use dynamo_proto::admin::{MissingFile, RestoreStatus, SetBucketRequest};
use dynamo_storage::{Batch, SizeEstimate, staging};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard, Notify};

use super::{LocalReplica, rollback};
use crate::{
    cluster::ActiveRings,
    failure::{Failure, Reason},
    messages::buckets::{limits_from_proto, policy_from_proto},
};

/// Maximum number of missing files that a node's status lists.
const LISTED_FILES_MAX: usize = 16;

/// The restore state, as it is in the store.
pub(crate) struct SharedRestore {
    member: Mutex<RestoreMember>,
    /// Caches [`RestoreRecord::is_in_progress`], so that reads take no lock.
    is_in_progress: AtomicBool,
    change_lock: AsyncMutex<()>,
    /// Notified after each change.
    pub(crate) changed: Notify,
    /// The error of the last attempt to merge staged records, or an empty string.
    pub(crate) merge_error: Mutex<String>,
}

impl SharedRestore {
    pub(crate) fn new(member: RestoreMember) -> Self {
        Self {
            is_in_progress: AtomicBool::new(member.record.is_in_progress()),
            member: Mutex::new(member),
            change_lock: AsyncMutex::default(),
            changed: Notify::new(),
            merge_error: Mutex::default(),
        }
    }

    /// Returns true while the node must reject reads because of a restore.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.is_in_progress.load(SeqCst)
    }

    pub(crate) fn read<T>(&self, query: impl FnOnce(&RestoreMember) -> T) -> T {
        query(&self.member.lock())
    }

    /// Returns the ID of the backup that is being restored.
    pub(crate) fn backup_id(&self) -> Option<u64> {
        let id = self.read(|member| Some(member.record.restore.as_ref()?.backup.id));
        id.filter(|_| self.is_in_progress())
    }

    pub(crate) fn status(&self) -> Option<RestoreStatus> {
        let member = self.member.lock();
        let restore = member.record.restore.as_ref()?;
        let listed = restore
            .missing
            .iter()
            .take(LISTED_FILES_MAX)
            .map(|missing| MissingFile {
                file: missing.file.clone(),
                records: missing.records,
                reason: missing.reason.clone(),
            });
        Some(RestoreStatus {
            phase: restore.phase,
            backup: restore.backup.name.clone(),
            records: restore.backup.records,
            is_latest: restore.backup.is_latest,
            missing: listed.collect(),
            missing_files: restore.missing.len() as u32,
            missing_records: restore.missing.iter().map(|missing| missing.records).sum(),
        })
    }

    /// Returns the number and the total size of the staged records.
    pub(crate) fn staged_size(&self) -> (u64, u64) {
        let member = self.member.lock();
        let slices = member.current_slices();
        slices.fold((0, 0), |sum, slice| (sum.0 + slice.records, sum.1 + slice.bytes))
    }

    /// Returns the encoded version for a gossip request. Empty if there has been no restore.
    pub(crate) fn gossip_version(&self) -> Bytes {
        let version = self.read(|member| Some(member.record.restore.as_ref()?.version.encode_to_vec()));
        version.unwrap_or_default().into()
    }

    /// Returns the encoded state if it is newer than a peer's encoded version, and otherwise nothing.
    pub(crate) fn gossip_after(&self, version: &[u8]) -> Bytes {
        let version = RestoreVersion::decode(version).unwrap_or_default();
        let member = self.member.lock();
        let newer = member.gossip().filter(|restore| restore.version > version);
        newer.map_or_default(Restore::encode_to_vec).into()
    }
}

/// The exclusive right to change the restore state. The holder's task must not be cancelled while the node runs,
/// or the store could have a change that memory lacks.
pub(crate) struct RestoreGuard<'a> {
    pub(crate) replica: &'a LocalReplica,
    _lock: MutexGuard<'a, ()>,
}

impl RestoreGuard<'_> {
    /// Writes `batch`, and then applies the equivalent `change` in memory.
    pub(crate) async fn write(
        &self,
        batch: Batch,
        sync: bool,
        change: impl FnOnce(&mut RestoreMember),
    ) -> Result<(), Failure> {
        let written = self.replica.records.writer.write_meta(batch, sync).await;
        written.map_err(|error| {
            Failure::new(
                Reason::NotReady,
                format!("failed to persist the restore state: {error}"),
            )
        })?;
        change(&mut self.replica.restore.member.lock());
        self.replica.restore.changed.notify_one();
        Ok(())
    }

    /// Durably replaces the restore record. The backup's policies become permanent when the merge begins.
    pub(crate) async fn set_record(&self, record: RestoreRecord) -> Result<(), Failure> {
        let replica = self.replica;
        let (cluster, is_in_progress) = (&replica.cluster, record.is_in_progress());
        let old_policies = cluster.membership.buckets();
        if let Some(restore) = &record.restore {
            // A node without a ring does not know the cluster's policies yet, and receives them by gossip.
            if restore.phase() == RestorePhase::Merging && cluster.rings.active().is_some() {
                let (writer, now_ms) = (&replica.records.writer, cluster.clock.now_ms());
                cluster
                    .membership
                    .add_buckets(writer, &policies_of(restore), now_ms)
                    .await?;
            }
            if restore.phase() == RestorePhase::Restored {
                replica.recover_unmerged_restore().await;
            }
            if replica.restore.read(|member| member.record.phase()) != record.phase() {
                let (backup, missing_files) = (&restore.backup.name, restore.missing.len());
                tracing::info!(backup, phase = ?restore.phase(), missing_files, "the restore has a new phase");
            }
        }
        self.write(staging::record_batch(&record), true, |member| {
            member.record = record;
        })
        .await?;
        replica.stage_policies();
        replica.on_policies_changed(&old_policies).await;
        replica.restore.is_in_progress.store(is_in_progress, SeqCst);
        Ok(())
    }
}

impl LocalReplica {
    pub(crate) async fn lock_restore(&self) -> RestoreGuard<'_> {
        RestoreGuard {
            replica: self,
            _lock: self.restore.change_lock.lock().await,
        }
    }

    /// Returns the approximate size of the node's records, including the staged ones.
    pub(crate) fn size_estimate(&self) -> SizeEstimate {
        let (data, (keys, bytes)) = (
            self.records.store.estimate().unwrap_or_default(),
            self.restore.staged_size(),
        );
        SizeEstimate {
            keys: data.keys + keys,
            bytes: data.bytes + bytes,
        }
    }

    pub(crate) fn restore_report(&self, rings: &ActiveRings, facts: MemberFacts) -> RestoreReport {
        let ring = rings.placement().ring();
        let partitions = (0..ring.partitions()).map(PartitionId);
        let partitions = partitions.filter(|partition| rings.is_partition_primary(*partition));
        let ranges: Vec<_> = partitions.map(|partition| ring.range(partition)).collect();
        self.restore.read(|member| member.report(facts, &ranges))
    }

    /// Starts a recovery if a restore ends that this node has not merged. All members had merged it, so the disk
    /// was wiped or rolled back since, even if no peer has detected that.
    async fn recover_unmerged_restore(&self) {
        let is_unmerged =
            |rings: Arc<ActiveRings>| !self.restore_report(&rings, MemberFacts::default()).is_merged();
        if self.restore.is_in_progress()
            && !self.has(Condition::Recovering)
            && self.cluster.rings.active().is_some_and(is_unmerged)
        {
            tracing::warn!("the store lacks restored records; recovering them from the other primaries");
            let recovery = Recovery::begin(clock::monotonic_ms(), self.config.background.recovery_delay_ms);
            self.trust.update(|trust| trust.begin_recovery(recovery));
            rollback::begin_recovery(self).await;
        }
    }

    /// Adopts a peer's encoded restore state if it is newer.
    ///
    /// # Errors
    /// If the state is invalid or cannot be persisted.
    pub(crate) async fn on_restore_gossip(&self, encoded: Bytes) -> Result<(), Failure> {
        let restore = Restore::decode(encoded).map_err(|error| Failure::invalid(error.to_string()))?;
        if restore.version <= self.restore.read(|member| member.record.version()) {
            return Ok(());
        }
        let guard = self.lock_restore().await;
        let is_in_use = self.cluster.rings.active().is_some()
            && !self.has(Condition::Recovering)
            && self.records.has_records_or_hints();
        match self.restore.read(|member| member.on_gossip(&restore, is_in_use)) {
            Some(record) => guard.set_record(record).await,
            None => Ok(()),
        }
    }

    /// Applies the policies of the backup that is being restored to client writes, without storing them.
    pub(super) fn stage_policies(&self) {
        let staged = self.restore.read(|member| member.staging().map(policies_of));
        let policies = staged.into_iter().flatten().map(|(policy, _)| policy);
        self.cluster.membership.stage_buckets(policies.collect());
    }
}

/// Returns the backup's valid policies. The restore command reports every policy that is absent afterwards.
fn policies_of(restore: &Restore) -> Vec<(BucketPolicy, BucketLimits)> {
    let decode = |bytes: &Bytes| {
        let request = SetBucketRequest::decode(bytes.clone()).ok()?;
        let limits = limits_from_proto(&request.limits.unwrap_or_default());
        Some((policy_from_proto(&request.bucket?).ok()?, limits))
    };
    restore.backup.buckets.iter().filter_map(decode).collect()
}
