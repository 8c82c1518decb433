//! Compares this node's data with that of the other cloned volumes after they have formed a new cluster. See
//! [`replica::cloned_volumes`](crate::replica::cloned_volumes).

use std::{sync::Arc, time::Duration};

use dynamo_core::{
    admission::Task, anti_entropy::ExchangeMode, recovery::may_resurrect_keys, trust::Trust, types::MemberId,
};
use dynamo_proto::peer::TreeHashesRequest;
use futures::future::join_all;

use crate::{
    cluster::Cluster,
    maintenance::{Maintenance, anti_entropy},
    replica::cloned_volumes,
};

/// Delay before retrying a peer that did not respond or was not ready.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum attempts of an anti-entropy exchange between cloned volumes, which fails while their Merkle trees
/// are still being built. After that, periodic anti-entropy covers the partition.
const EXCHANGE_ATTEMPTS: u32 = 50;

/// Waits until this node has formed a new cluster from cloned volumes, then compares its data with each other
/// member's, to report deleted keys that an older clone resurrects.
pub(crate) async fn compare(maintenance: Arc<Maintenance>) {
    let others = maintenance.replica.trust.cloned_volumes.wait_for_members().await;
    join_all(others.iter().map(|member| compare_with(&maintenance, member))).await;
}

async fn compare_with(maintenance: &Arc<Maintenance>, member: &MemberId) {
    let peer_ms = loop {
        match fetch_snapshot_ms(&maintenance.cluster, member).await {
            Some(as_of_ms) => break as_of_ms,
            None => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    };
    let before = cloned_volumes::warning(&maintenance.replica);
    maintenance
        .replica
        .trust
        .cloned_volumes
        .set_snapshot_time(member, peer_ms);
    if let Some(warning) =
        cloned_volumes::warning(&maintenance.replica).filter(|warning| Some(warning) != before.as_ref())
    {
        tracing::warn!("{warning}");
    }
    let local_ms = maintenance.replica.trust.read(Trust::snapshot_ms);
    if peer_ms == 0 || !may_resurrect_keys(peer_ms, local_ms, maintenance.config.background.gc_grace_ms) {
        return;
    }
    // Only anti-entropy reports resurrected keys, so run it before read repair spreads them.
    let shared: Vec<_> = maintenance.replica.with_schedule(|schedule| {
        let pairs = schedule.pairs().filter(|(other, ..)| *other == member);
        pairs.map(|(_, partition, _)| partition).collect()
    });
    for partition in shared {
        for _ in 0..EXCHANGE_ATTEMPTS {
            let report = anti_entropy::run(
                maintenance,
                Task::Exchange,
                partition,
                member,
                ExchangeMode::PullOnly,
            )
            .await;
            if report.is_some_and(|report| report.finished) {
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Fetches the time of a member's data (its snapshot timestamp) in Unix milliseconds, 0 if unknown. Returns
/// `None` if the member does not respond.
async fn fetch_snapshot_ms(cluster: &Cluster, member: &MemberId) -> Option<u64> {
    let to = cluster.membership.destination(member)?;
    let root = TreeHashesRequest {
        header: Some(to.header()),
        nodes: vec![0],
        ..TreeHashesRequest::default()
    };
    Some(cluster.peers.tree_hashes(&to, root).await.ok()?.as_of_ms)
}
