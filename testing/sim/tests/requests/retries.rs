//! Retries of writes whose first attempt reached a node that has restarted since.

use bytes::Bytes;
use dynamo_proto::v1::{Attempt, GetRequest, PutRequest};
use dynamo_sim::host::net::{self, LinkFault};

use super::harness::{
    ClusterOptions, add_link_fault, computer, count, get, id, put, remove_link_fault, run, values, wait_until,
};

/// A node that waits for a peer reports its receipts, but not its records. Replaying the receipt would replicate
/// nothing.
#[test]
fn retry_is_replicated_although_the_node_with_the_receipt_withholds_its_record() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        let attempt = |retry_age_ms| PutRequest {
            op_id: Bytes::from_static(&[1; 16]),
            attempt: Some(Attempt {
                retry_age_ms,
                ..Attempt::default()
            }),
            ..put("key", "value", 2)
        };
        cluster.wait_settled().await;
        cluster.kill(2);
        add_link_fault(id(0), id(1), LinkFault::Cut);
        cluster.kv(1).put(attempt(0)).await.unwrap_err();

        cluster.kill(1);
        net::add_link_fault(computer(id(1)), computer(id(0)), LinkFault::HoldOwnGossip);
        remove_link_fault(id(0), id(1), LinkFault::Cut);
        cluster.start(1);
        wait_until("the retry is acknowledged", || async {
            cluster.kv(0).put(attempt(5000)).await.is_ok()
        })
        .await;
        assert!(cluster.status(1).await.unwrap().confirming);

        // Node 0 alone can serve this read only if it has the value.
        cluster.kill(1);
        let request = GetRequest {
            r: count(1),
            ..get("key")
        };
        let response = cluster.kv(0).get(request).await.unwrap();
        assert_eq!(values(response.get_ref()), ["value"]);
    });
}

/// The only node that has logged the first attempt is unreachable during the retry.
#[test]
fn unmarked_retry_finds_an_attempt_that_a_get_has_repaired() {
    let options = ClusterOptions {
        configure: |config| config.background.exchange_interval_ms = 3_600_000,
        ..ClusterOptions::new(3)
    };
    run(options, 1, |cluster| async move {
        let attempt = PutRequest {
            op_id: Bytes::from_static(&[1; 16]),
            ..put("key", "first", 2)
        };
        let read = async |r| {
            let request = GetRequest {
                r: count(r),
                ..get("key")
            };
            cluster.kv(0).get(request).await.map(tonic::Response::into_inner)
        };
        cluster.wait_settled().await;
        for node in [0, 1] {
            add_link_fault(id(2), id(node), LinkFault::Cut);
        }
        cluster.kv(2).put(attempt.clone()).await.unwrap_err();
        for node in [0, 1] {
            remove_link_fault(id(2), id(node), LinkFault::Cut);
        }
        wait_until("a get reaches all replicas", || async { read(3).await.is_ok() }).await;
        cluster.kill(2);
        wait_until("the get has repaired a replica", || async {
            read(2).await.is_ok()
        })
        .await;

        let overwrite = PutRequest {
            context: read(2).await.unwrap().context,
            ..put("key", "second", 2)
        };
        cluster.kv(0).put(overwrite).await.unwrap();
        cluster.kv(1).put(attempt).await.unwrap();
        assert_eq!(values(&read(2).await.unwrap()), ["second"]);
    });
}
