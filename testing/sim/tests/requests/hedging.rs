//! Hedged gets: a get reads only R primaries, and the remaining primary once one of them is late.

use std::time::Duration;

use dynamo_proto::v1::GetRequest;
use dynamo_sim::host::net::LinkFault::Hold;
use tokio::time::Instant;
use tonic::Code;

use super::{
    cancellation::{hold_peer_traffic, long_peer_timeout},
    harness::{Cluster, add_link_fault, count, get, id, put, reason_of, run, with_timeout},
};

const HEDGED: &str = "dynamo_reads_hedged_total";
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a stored key whose next get on node 0 starts with nodes 0 and 1 only.
async fn prepare_hedged_get(cluster: &Cluster) -> String {
    let key = cluster.find_key(|primaries| primaries[0] == 1).await;
    cluster.kv(0).put(put(&key, "value", 3)).await.unwrap();
    // Hedging needs a recent latency estimate for every primary.
    for _ in 0..20 {
        let from_all = GetRequest {
            r: count(3),
            ..get(&key)
        };
        cluster.kv(0).get(from_all).await.unwrap();
    }
    key
}

#[test]
fn get_reads_the_third_primary_long_before_a_stalled_one_times_out() {
    run(long_peer_timeout(3), 1, |cluster| async move {
        let key = prepare_hedged_get(&cluster).await;
        add_link_fault(id(0), id(1), Hold);
        let start = Instant::now();
        let response = cluster.kv(0).get(with_timeout(TIMEOUT, get(&key))).await.unwrap();
        assert!(start.elapsed() < TIMEOUT / 10, "{:?}", start.elapsed());
        assert_eq!(response.into_inner().info.unwrap().acks, 2);
        assert_eq!(cluster.metric(0, HEDGED).await, 1);
    });
}

#[test]
fn get_whose_hedge_also_stalls_fails_at_its_own_deadline() {
    run(long_peer_timeout(3), 2, |cluster| async move {
        let key = prepare_hedged_get(&cluster).await;
        hold_peer_traffic();
        let start = Instant::now();
        let result = cluster.kv(0).get(with_timeout(TIMEOUT, get(&key))).await;
        let elapsed = start.elapsed();
        assert!((TIMEOUT * 9 / 10..TIMEOUT).contains(&elapsed), "{elapsed:?}");
        assert_eq!(
            reason_of(&result.unwrap_err()),
            (Code::DeadlineExceeded, "READ_TIMED_OUT".to_owned())
        );
        assert_eq!(cluster.metric(0, HEDGED).await, 1);
    });
}
