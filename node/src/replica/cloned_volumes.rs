//! Tracks the snapshot timestamps of cloned volumes after they have formed a new cluster
//! (`dynamoctl new-cluster`).
//!
//! The new cluster discards the sync positions that the original members announced, so no volume is detected
//! as rolled back and all are merged. If their snapshot timestamps differ by more than the tombstone grace
//! period, deleted keys can reappear. The node then logs a warning and the affected keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dynamo_core::{recovery::may_resurrect_keys, trust::Trust, types::MemberId};
use tokio::{
    sync::{Mutex, MutexGuard, watch},
    time::timeout,
};

use crate::replica::{LocalReplica, rollback};

/// How long `dynamoctl new-cluster` waits for the other cloned volumes to report their snapshot timestamps.
const SNAPSHOT_TIMES_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of forming a new cluster from cloned volumes.
#[derive(Default)]
pub(crate) struct ClonedVolumes {
    /// The other members, each with its volume's snapshot timestamp once reported. Empty unless the cluster
    /// was formed during the lifetime of this process.
    others: watch::Sender<BTreeMap<MemberId, Option<u64>>>,
    formation: Mutex<()>,
}

impl ClonedVolumes {
    /// Serializes requests to form a new cluster, so that only the first takes effect. An administrator and
    /// the gossip of every other clone can send them concurrently.
    pub(crate) async fn lock_formation(&self) -> MutexGuard<'_, ()> {
        self.formation.lock().await
    }

    /// Records that this node has formed a new cluster with `others`, all from cloned volumes.
    pub(crate) fn on_cluster_formed(&self, others: BTreeSet<MemberId>) {
        self.others
            .send_replace(others.into_iter().map(|member| (member, None)).collect());
    }

    /// Waits until this node has formed a new cluster from cloned volumes, and returns the other members.
    pub(crate) async fn wait_for_members(&self) -> Vec<MemberId> {
        let mut others = self.others.subscribe();
        let others = others.wait_for(|others| !others.is_empty()).await;
        others.map_or_default(|others| others.keys().cloned().collect())
    }

    /// Records the snapshot timestamp that a member has reported, in Unix milliseconds.
    pub(crate) fn set_snapshot_time(&self, member: &MemberId, snapshot_ms: u64) {
        self.others.send_modify(|others| {
            others.insert(member.clone(), Some(snapshot_ms));
        });
    }

    /// Returns true if this process has formed a new cluster with other cloned volumes.
    pub(crate) fn has_formed_cluster(&self) -> bool {
        !self.others.borrow().is_empty()
    }
}

/// Waits until all other members of a cluster that was just formed from cloned volumes have reported their
/// snapshot timestamps, for at most [`SNAPSHOT_TIMES_TIMEOUT`].
pub(crate) async fn wait_for_snapshot_times(replica: &LocalReplica) {
    let mut others = replica.trust.cloned_volumes.others.subscribe();
    let all_reported = others.wait_for(|others| others.values().all(Option::is_some));
    let _ = timeout(SNAPSHOT_TIMES_TIMEOUT, all_reported).await;
}

/// Returns a warning for the administrator if the cloned volumes that formed this cluster were snapshotted
/// far enough apart for deleted keys to reappear.
pub(crate) fn warning(replica: &LocalReplica) -> Option<String> {
    let others = replica.trust.cloned_volumes.others.borrow();
    let timestamps = others
        .values()
        .flatten()
        .copied()
        .chain([replica.trust.read(Trust::snapshot_ms)]);
    let timestamps: BTreeSet<u64> = timestamps.filter(|snapshot_ms| *snapshot_ms > 0).collect();
    let (oldest_ms, newest_ms) = (*timestamps.first()?, *timestamps.last()?);
    may_resurrect_keys(oldest_ms, newest_ms, replica.config.background.gc_grace_ms).then(|| {
        format!(
            "keys deleted between {} and {} may have reappeared: the volume snapshots of this cluster are \
             further apart than background.gcGraceMs",
            rollback::format_time(oldest_ms),
            rollback::format_time(newest_ms)
        )
    })
}
