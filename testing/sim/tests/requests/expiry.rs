//! The expiry of data types whose coordinator has missed the value.

use dynamo_sim::host::{self, net::LinkFault::Cut};

use super::harness::{ClusterOptions, add_link_fault, id, remove_link_fault, run};

/// An empty value without an expiry would make the key exist permanently, and so block a lease.
#[test]
fn removal_at_a_replica_that_missed_the_value_expires_with_the_value() {
    let options = ClusterOptions {
        nodes: 3,
        configure: |config| {
            config.hints.bytes_max = 0;
            config.background.exchange_interval_ms = 3_600_000;
        },
    };
    run(options, 1, |cluster| async move {
        let send = async |node: usize, request: &str| cluster.http(node, 7700, request).await;
        let policy = send(1, "PUT /v1/carts?conflict=set").await;
        assert!(policy.starts_with("HTTP/1.1 204"), "{policy}");
        cluster.wait_settled().await;
        for peer in [1, 2] {
            add_link_fault(id(0), id(peer), Cut);
        }
        let added = send(1, "POST /v1/carts/alice?add=milk&add=eggs&ttl=30s").await;
        assert!(added.starts_with("HTTP/1.1 200"), "{added}");
        // The write to node 0 times out.
        host::sleep(10_000).await;
        for peer in [1, 2] {
            remove_link_fault(id(0), id(peer), Cut);
        }
        cluster.wait_healthy().await;

        let removed = send(0, "POST /v1/carts/alice?remove=milk").await;
        assert!(removed.starts_with("HTTP/1.1 200"), "{removed}");
        let before_expiry = send(1, "GET /v1/carts/alice?r=all").await;
        assert!(before_expiry.contains(r#"["eggs"]"#), "{before_expiry}");
        host::sleep(21_000).await;
        let after_expiry = send(1, "GET /v1/carts/alice?r=all").await;
        assert!(after_expiry.starts_with("HTTP/1.1 404"), "{after_expiry}");
    });
}
