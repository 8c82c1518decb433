//! Backs up a converged cluster, destroys it, and restores the backup into a new cluster on the same computers.
//! The oracle keeps its ledger and its histories, so every guarantee is checked across the restore.

use std::rc::Rc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use dynamo_backup::Record;
use dynamo_core::version::KeyState;
use dynamo_storage::memory::MemoryStore;

use super::{
    World,
    backups::RETRY_MS,
    restores::{MemoryBackup, backup_record, fail_last_slice},
};
use crate::{
    RegionIx, host,
    keys::KeyIx,
    oracle::{ObservedNode, ObservedRings, computer},
};

/// Time within which a healthy cluster must be backed up or restored.
const TIMEOUT_MS: u64 = 60_000;
/// Longer than any request to the old cluster.
pub(super) const DOWNTIME_MS: u64 = 3500;

impl World {
    pub(super) async fn restore_into_new_cluster(self: &Rc<Self>) -> anyhow::Result<()> {
        let layout = self.fetch_holders().await.context("no member responded")?;
        let (highest_round, backup_ms) = (layout.highest_round, host::wall_ms());
        let records = self.back_up_completely().await?;
        tracing::info!("RESTORING {} records into a new cluster", records.len());
        self.destroy_clusters().await;
        self.bootstrap(0).await?;
        self.begin_wrong_restore(&records).await?;
        let mut backup = MemoryBackup::new(1, records, async |_, _: &[Record]| Ok(Vec::new()));
        (backup.summary.highest_round, backup.summary.began_ms) = (highest_round, backup_ms);
        let deadline_ms = host::now_ms() + TIMEOUT_MS;
        while let Err(error) = self.run_restorer(&backup.goal(), &backup).await {
            ensure!(
                host::now_ms() < deadline_ms,
                "the restore into a new cluster failed: {error:#}"
            );
            host::sleep(RETRY_MS).await;
        }
        self.oracle().stats.restored_records += backup.summary.records;
        if self.knobs.regions.is_some() {
            self.link_restored_region().await?;
        }
        Ok(())
    }

    async fn back_up_completely(&self) -> anyhow::Result<Vec<Record>> {
        let deadline_ms = host::now_ms() + TIMEOUT_MS;
        let records = self
            .back_up_partitions(0, true, || host::now_ms() >= deadline_ms)
            .await;
        let records = records.context("the backup of a healthy cluster stays incomplete")?;
        let to_record = |(key, state): (KeyIx, KeyState)| Record {
            position: Bytes::copy_from_slice(self.oracle().keys.get(key).storage_key.as_bytes()),
            state: state.encode(),
        };
        Ok(records.into_iter().map(to_record).collect())
    }

    async fn destroy_clusters(&self) {
        (0..self.knobs.region_count()).for_each(|region| self.erase_region(region));
        host::sleep(DOWNTIME_MS).await;
        let mut oracle = self.oracle();
        oracle.replacements = Default::default();
        oracle.restore_count += 1;
    }

    /// Kills the region's nodes, erases their disks, and holds them down. The computers keep their clocks.
    pub(super) fn erase_region(&self, region: RegionIx) {
        for node in self.knobs.nodes_of(region) {
            let volume = self.volume(node);
            self.process(node).held_down = true;
            self.process(node).snapshots.clear();
            host::kill(computer(node));
            volume.restore(&[MemoryStore::new(), MemoryStore::new()]);
            volume.install_release(self.release());
            volume.set_regions(None);
            self.oracle().nodes[node] = ObservedNode::new(volume);
            self.oracle().ledger.set_lost(node, false);
        }
        self.oracle().rings[region] = ObservedRings::default();
    }

    /// Loads most of a backup with other values for the same keys. The oracle reports any value that remains.
    async fn begin_wrong_restore(&self, records: &[Record]) -> anyhow::Result<()> {
        let (mut records, wrong) = (records.to_vec(), backup_record(2, 0)?);
        for record in &mut records {
            record.state.clone_from(&wrong.state);
        }
        let backup = MemoryBackup::new(2, records, async |slice, _: &[Record]| fail_last_slice(slice));
        let result = self.run_restorer(&backup.goal(), &backup).await;
        ensure!(result.is_err(), "a restore has ended without its last slice");
        Ok(())
    }
}
