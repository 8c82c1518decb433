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
