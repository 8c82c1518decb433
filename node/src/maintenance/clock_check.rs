//! Measures the peers' clocks after this node has started, and after a clock has jumped. At other times, gossip
//! provides the measurements.

use std::time::Duration;

use dynamo_clock as clock;
use dynamo_core::types::MemberId;
use futures::future::join_all;
use tokio::time::timeout;

use crate::cluster::Cluster;

/// The number of peers that are queried at once.
const PEERS_PER_ROUND: usize = 8;
const ROUND_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn run(cluster: &Cluster) {
    loop {
        cluster.clock.wait_until(true).await;
        let mut peers = cluster.clock.unmeasured_peers();
        peers.retain(|peer| cluster.peers.is_reachable(peer));
        let first = clock::random_u64() as usize % peers.len().max(1);
        peers.rotate_left(first);
        join_all(
            peers
                .iter()
                .take(PEERS_PER_ROUND)
                .map(|peer| measure(cluster, peer)),
        )
        .await;
        let _ = timeout(ROUND_PAUSE, cluster.clock.wait_until(false)).await;
    }
}

async fn measure(cluster: &Cluster, peer: &MemberId) {
    let sent_ms = clock::monotonic_ms();
    if let Some(to) = cluster.membership.destination(peer)
        && let Ok(response) = cluster.peers.handshake(&to).await
    {
        cluster
            .clock
            .on_response(peer, (response.time_ms, response.cluster_time_ms), sent_ms);
    }
}
