//! Sloppy quorums with the default timeouts: a request counts a fallback only if primaries are unreachable.

use std::time::Duration;

use dynamo_proto::v1::GetRequest;
use dynamo_sim::host::net::LinkFault::{Cut, Hold};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::harness::{
    Cluster, ClusterOptions, add_link_fault, count, get, id, put, remove_link_fault, run, wait_until,
};

/// Writes a key to all of its primaries. Returns the key and the primaries.
async fn write_key(cluster: &Cluster) -> (String, [usize; 3]) {
    let primaries = std::cell::Cell::new([0; 3]);
    let key = cluster
        .find_key(|candidates| {
            primaries.set(candidates.try_into().unwrap());
            true
        })
        .await;
    cluster.kv(0).put(put(&key, "value", 3)).await.unwrap();
    (key, primaries.get())
}

#[test]
fn get_and_put_wait_for_primary_that_is_slower_than_the_peer_timeout() {
    run(ClusterOptions::new(5), 1, |cluster| async move {
        let (key, [coordinator, slow, down]) = write_key(&cluster).await;
        cluster.kill(down);
        add_link_fault(id(coordinator), id(slow), Hold);
        let (mut reader, mut writer) = (cluster.kv(coordinator), cluster.kv(coordinator));
        let (get_result, put_result, ()) =
            tokio::join!(reader.get(get(&key)), writer.put(put(&key, "next", 2)), async {
                sleep(Duration::from_millis(1300)).await;
                remove_link_fault(id(coordinator), id(slow), Hold);
            });
        for info in [
            get_result.unwrap().into_inner().info,
            put_result.unwrap().into_inner().info,
        ] {
            assert_eq!(info.unwrap().fallbacks_counted, 0);
        }
    });
}

#[test]
fn get_with_two_primaries_unreachable_is_sloppy_and_fails_with_pr() {
    run(ClusterOptions::new(5), 2, |cluster| async move {
        let (key, [coordinator, others @ ..]) = write_key(&cluster).await;
        for other in others {
            add_link_fault(id(coordinator), id(other), Cut);
        }
        wait_until("the failure detector marks both unreachable", || async {
            cluster.status(coordinator).await.unwrap().peers_down.len() == 2
        })
        .await;
        let start = Instant::now();
        let get_result = cluster.kv(coordinator).get(get(&key)).await.unwrap().into_inner();
        assert!(
            start.elapsed() < Duration::from_millis(600),
            "{:?}",
            start.elapsed()
        );
        assert_eq!(get_result.info.unwrap().fallbacks_counted, 1);
        assert_eq!(cluster.metric(coordinator, "dynamo_sloppy_reads_total").await, 1);
        let strict = GetRequest {
            pr: count(2),
            ..get(&key)
        };
        let error = cluster.kv(coordinator).get(strict).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);

        // The next get finds the primaries without waiting for the failure detector's periodic probe.
        for other in others {
            remove_link_fault(id(coordinator), id(other), Cut);
        }
        let get_result = cluster.kv(coordinator).get(get(&key)).await.unwrap().into_inner();
        assert_eq!(get_result.info.unwrap().fallbacks_counted, 0);
    });
}
