//! Disk space monitoring: reports a full disk, and deletes quarantined (set-aside) stores to reclaim space.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::{
    bucket::BucketPolicy,
    health::{Condition, Use},
    types::PartitionId,
};
use dynamo_storage::{
    DiskUsage,
    quarantine::retention::{self, QuarantinedStore, next_to_evict},
    run_blocking,
};

use crate::{limit::Limit, maintenance::Maintenance};

/// Interval between disk space checks. Short compared with the time that a disk takes to fill up.
const INTERVAL: Duration = Duration::from_secs(5);

/// Monitors disk space. Deletes a quarantined store when space runs low or too many have accumulated,
/// provided that its data is no longer needed.
pub(crate) async fn monitor(maintenance: Arc<Maintenance>) {
    let mut was_rejecting = false;
    loop {
        maintenance.mark_unreplicated_stores().await;
        tokio::time::sleep(clock::until_next_tick(INTERVAL)).await;
        maintenance.find_unsalvaged_store().await;
        let blocker = maintenance.replica.blocker(Use::AddData, None);
        let reason = blocker.map(|condition| maintenance.replica.describe(condition));
        match &reason {
            Some(reason) if !was_rejecting => tracing::warn!("this node is rejecting writes: {reason}"),
            None if was_rejecting => {
                tracing::info!("this node accepts writes again");
            }
            _ => {}
        }
        was_rejecting = reason.is_some();
        let Some((disk, reserve_bytes)) = maintenance.replica.disk() else {
            continue;
        };
        let Some((store, reason)) = maintenance.next_store_to_evict(disk, reserve_bytes).await else {
            continue;
        };
        if !maintenance.can_delete_quarantined().await {
            continue;
        }
        // Never delete during a salvage: it consumes disk space itself, and its data may not exist anywhere
        // else yet.
        let Ok(_no_salvage) = maintenance.quarantined_stores.try_write() else {
            continue;
        };
        Limit::QuarantinedStores.record();
        let data_dir = maintenance.config.data_dir.clone();
        let name = store.name.clone();
        let deleted = run_blocking(maintenance.replica.records.store.is_blocking(), move || {
            retention::delete(&data_dir, &name, Some(reason))
        })
        .await;
        match deleted.map_err(std::io::Error::from).flatten() {
            Ok(()) => tracing::warn!(
                store = store.name,
                bytes = store.bytes,
                set_aside_because = store.reason,
                "deleted a quarantined store: {reason}"
            ),
            Err(error) => tracing::error!(store = store.name, %error, "failed to delete a quarantined store"),
        }
    }
}

impl Maintenance {
    /// Returns true if a quarantined store could have the only copy of a key.
    fn has_unreplicated_keys(&self) -> bool {
        self.has_unreplicated_store.load(Relaxed) || self.is_any_bucket_unreplicated()
    }

    /// Updates the condition [`Condition::NeedsSalvage`]. Reads the disk only if a quarantined store could have the
    /// only copy of a key, and the disk is not stalled.
    pub(crate) async fn find_unsalvaged_store(&self) {
        let mut stores = Vec::new();
        if self.has_unreplicated_keys() {
            if self.replica.has(Condition::DiskStalled) {
                return;
            }
            stores = self.quarantined_stores_on_disk().await;
        }
        let mut stores = stores.into_iter();
        let store = stores.find(|store| store.bytes > 0 && store.name.starts_with("set-aside-"));
        *self.replica.unsalvaged_store.lock() = store.map(|store| store.name);
    }

    fn is_any_bucket_unreplicated(&self) -> bool {
        self.cluster.rings.active().is_some_and(|rings| {
            let factor = rings.placement().ring().factor();
            has_unreplicated_bucket(factor, &self.cluster.membership.buckets())
        })
    }

    async fn mark_unreplicated_stores(&self) {
        // An in-memory store is never quarantined.
        if !self.replica.records.store.is_blocking() {
            return;
        }
        let (data_dir, has_bucket) = (self.config.data_dir.clone(), self.is_any_bucket_unreplicated());
        let result = run_blocking(true, move || retention::mark_unreplicated(&data_dir, has_bucket)).await;
        let result = result.map_err(std::io::Error::from).flatten();
        let is_marked = result.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to mark the quarantined stores that may have keys with N = 1");
            self.has_unreplicated_keys()
        });
        self.has_unreplicated_store.store(is_marked, Relaxed);
    }

    async fn next_store_to_evict(
        &self,
        disk: DiskUsage,
        reserve_bytes: u64,
    ) -> Option<(QuarantinedStore, &'static str)> {
        let stores = self.quarantined_stores_on_disk().await;
        next_to_evict(&stores, disk, reserve_bytes).map(|(store, reason)| (store.clone(), reason))
    }

    async fn quarantined_stores_on_disk(&self) -> Vec<QuarantinedStore> {
        let (data_dir, is_blocking) = (
            self.config.data_dir.clone(),
            self.replica.records.store.is_blocking(),
        );
        let result = run_blocking(is_blocking, move || retention::list(&data_dir)).await;
        let result = result.map_err(std::io::Error::from).flatten();
        result.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to list the quarantined stores");
            Vec::new()
        })
    }

    /// Returns true if every acknowledged write exists outside the quarantined stores: in the live store, or
    /// on members from which it can be recovered. A joining member's earlier data is not needed if all
    /// primaries are intact.
    async fn can_delete_quarantined(&self) -> bool {
        let Some(rings) = self.cluster.rings.active() else {
            return false;
        };
        if !self.replica.permits(Use::Participate) || self.has_unreplicated_keys() {
            return false;
        }
        let gaps = self.replica.data_gaps();
        let partitions = match (rings.is_in_base_ring(), self.replica.has(Condition::Recovering)) {
            (true, false) => return true,
            (true, true) => gaps.unreadable,
            (false, _) => (0..rings.placement().ring().partitions())
                .map(PartitionId)
                .collect(),
        };
        // A suspect store that reports no missing partitions has not yet determined which are missing.
        if !gaps.stuck.is_empty() || partitions.is_empty() {
            return false;
        }
        for partition in partitions {
            for member in rings
                .primaries_of(partition)
                .filter(|member| *member != rings.me())
            {
                if !self.cluster.is_replica_intact(member, partition).await {
                    return false;
                }
            }
        }
        true
    }
}

/// Returns true if some keys have only one replica, so that recovery cannot fetch them from a peer.
fn has_unreplicated_bucket(factor: u32, policies: &[BucketPolicy]) -> bool {
    factor == 1 || policies.iter().any(|policy| policy.n == Some(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_or_policy_can_make_a_bucket_unreplicated() {
        for (factor, n, expected) in [
            (3, None, false),
            (3, Some(2), false),
            (3, Some(1), true),
            (1, None, true),
        ] {
            let mut policy = BucketPolicy::default_for("bucket");
            policy.n = n;
            assert_eq!(has_unreplicated_bucket(factor, &[policy]), expected);
        }
    }
}
