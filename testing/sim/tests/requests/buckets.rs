//! Concurrent creation of one bucket's policy at different nodes.

use std::collections::BTreeSet;

use dynamo_proto::v1::{EnsureBucketRequest, ensure_bucket_request::Conflict};
use dynamo_sim::host::{self, net::LinkFault::Slow};
use futures::future::join_all;

use super::harness::{ClusterOptions, add_link_fault, id, run};

/// Node 1 receives the policy of node 0 while the concurrent policy of node 2 is still in flight.
#[test]
fn ensure_bucket_never_accepts_a_policy_that_loses_against_a_concurrent_one() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        for node in [0, 1] {
            add_link_fault(id(node), id(2), Slow(60));
        }
        cluster.wait_settled().await;
        for (near, far) in [
            (Conflict::Set, Conflict::Counter),
            (Conflict::Counter, Conflict::Set),
        ] {
            for delay_ms in (0..300).step_by(30) {
                let bucket = format!("bucket-{}-{delay_ms}", i32::from(near));
                let ensure = async |(node, conflict, after_ms): (usize, Conflict, u64)| {
                    host::sleep(after_ms).await;
                    let request = EnsureBucketRequest {
                        bucket: bucket.clone(),
                        conflict: conflict.into(),
                        ttl_ms: 0,
                    };
                    cluster
                        .kv(node)
                        .ensure_bucket(request)
                        .await
                        .ok()
                        .map(|_| conflict)
                };
                let followers = (0..15).map(|nth| (1, near, delay_ms + 130 + 10 * nth));
                let calls = followers.chain([(2, far, 0), (0, near, delay_ms)]);
                let accepted: BTreeSet<_> = join_all(calls.map(ensure)).await.into_iter().flatten().collect();
                assert_eq!(accepted.len(), 1, "{bucket}: {accepted:?}");
            }
        }
    });
}
