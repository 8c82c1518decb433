//! A client that disappears, with or without closing its connection, or that stops reading, leaks neither
//! in-flight requests nor connections.

use std::time::Duration;

use dynamo_proto::v1::{ListKeysRequest, key_value_client::KeyValueClient};
use dynamo_sim::host::net::LinkFault::{Cut, Hold};
use tokio::time::{Instant, sleep};
use tonic::transport::Endpoint;

use super::harness::{
    Cluster, ClusterOptions, World, add_link_fault, connect, connection_count, id, put, remove_link_fault,
    run, wait_until, with_timeout,
};

/// A timeout longer than any operation in these tests.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns cluster options with a long peer timeout, so that requests stay in flight.
pub(crate) fn long_peer_timeout(nodes: usize) -> ClusterOptions {
    ClusterOptions {
        configure: |config| config.limits.peer_timeout_ms = 20_000,
        ..ClusterOptions::new(nodes)
    }
}

/// Holds all traffic between node 0 and the other two nodes.
pub(crate) fn hold_peer_traffic() {
    add_link_fault(id(0), id(1), Hold);
    add_link_fault(id(0), id(2), Hold);
}

pub(crate) fn release_peer_traffic() {
    remove_link_fault(id(0), id(1), Hold);
    remove_link_fault(id(0), id(2), Hold);
}

/// Starts a listing that is much larger than the flow-control window, and returns it unread.
pub(crate) async fn unread_listing(
    cluster: &Cluster,
) -> tonic::Streaming<dynamo_proto::v1::ListKeysResponse> {
    let mut kv = cluster.kv(0);
    for number in 0..100 {
        let key = format!("{number:01000}");
        kv.put(with_timeout(LONG_TIMEOUT, put(&key, "value", 2)))
            .await
            .unwrap();
    }
    let endpoint = Endpoint::from_shared(format!("http://{}:7700", id(0))).unwrap();
    let endpoint = endpoint.initial_stream_window_size(4096);
    let request = ListKeysRequest {
        page_size: 1,
        ..ListKeysRequest::default()
    };
    let listing = KeyValueClient::new(connect(endpoint)).list_keys(request).await;
    listing.unwrap().into_inner()
}

#[test]
fn requests_cancelled_by_the_client_end_promptly() {
    run(long_peer_timeout(3), 1, |cluster| async move {
        hold_peer_traffic();
        let requests: Vec<_> = (0..8)
            .map(|_| {
                let mut kv = cluster.kv(0);
                tokio::spawn(async move { kv.put(with_timeout(LONG_TIMEOUT, put("key", "value", 3))).await })
            })
            .collect();
        wait_until("all requests are in flight", || async {
            cluster.in_flight(0).await == 8
        })
        .await;
        requests.iter().for_each(tokio::task::JoinHandle::abort);
        let start = Instant::now();
        wait_until("no request is in flight", || async {
            cluster.in_flight(0).await == 0
        })
        .await;
        assert!(
            start.elapsed() < Duration::from_millis(500),
            "{:?}",
            start.elapsed()
        );
        release_peer_traffic();
        cluster.wait_healthy().await;
    });
}

#[test]
fn vanished_client_releases_its_request_slot_and_connection() {
    let mut world = World::new(ClusterOptions::new(3), 2);
    world.client("vanishing", |cluster| async move {
        cluster.wait_settled().await;
        let _listing = unread_listing(&cluster).await;
        add_link_fault("vanishing", id(0), Cut);
        sleep(LONG_TIMEOUT).await;
    });
    world.client("watching", |cluster| async move {
        cluster.bootstrap().await;
        wait_until("the listing is in flight", || async {
            cluster.in_flight(0).await == 1
        })
        .await;
        let connections = connection_count(0);
        let start = Instant::now();
        wait_until("the listing has ended", || async {
            cluster.in_flight(0).await == 0
        })
        .await;
        // The node pings after ten idle seconds and waits ten more for the response.
        assert!(start.elapsed() < Duration::from_secs(21), "{:?}", start.elapsed());
        wait_until("the client's connection is closed", || async {
            connection_count(0) < connections
        })
        .await;
    });
    world.run();
}

#[test]
fn unread_listing_times_out_and_releases_its_request_slot() {
    run(ClusterOptions::new(3), 3, |cluster| async move {
        let mut listing = unread_listing(&cluster).await;
        assert_eq!(cluster.in_flight(0).await, 1);
        let start = Instant::now();
        while cluster.in_flight(0).await > 0 {
            assert!(
                start.elapsed() < Duration::from_secs(40),
                "the listing is still in flight"
            );
            sleep(Duration::from_secs(1)).await;
        }
        // The stream must end with an error, so that it does not look complete.
        let mut result = listing.message().await;
        while let Ok(Some(page)) = &result {
            assert!(!page.next_page_token.is_empty());
            result = listing.message().await;
        }
        assert!(result.is_err());
    });
}
