//! A request gets an accurate response before its deadline, whether the deadline is explicit or the default,
//! and whether or not the request is forwarded. Nodes start no work for a client that has stopped waiting.

use std::time::Duration;

use dynamo_node::Config;
use dynamo_proto::v1::{WriteOutcome, write_outcome::State};
use dynamo_sim::host::net::LinkFault::Hold;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::{
    cancellation::{hold_peer_traffic, long_peer_timeout, release_peer_traffic},
    harness::{
        Cluster, ClusterOptions, add_link_fault, count, detail, get, id, put, reason_of, remove_link_fault,
        run, wait_until, with_timeout,
    },
};

const TIMEOUT: Duration = Duration::from_millis(400);

fn outcome(status: &Status) -> (State, u32) {
    let outcome: WriteOutcome = detail(status, "dynamo.v1.WriteOutcome").unwrap();
    (outcome.state(), outcome.acks)
}

#[test]
fn timeout_error_with_outcome_arrives_before_the_client_deadline() {
    run(long_peer_timeout(3), 1, |cluster| async move {
        cluster.kv(0).put(put("key", "first", 3)).await.unwrap();
        hold_peer_traffic();
        let start = Instant::now();
        let result = cluster
            .kv(0)
            .put(with_timeout(TIMEOUT, put("key", "second", 2)))
            .await;
        let status = result.unwrap_err();
        assert!(start.elapsed() < TIMEOUT, "{:?}", start.elapsed());
        assert_eq!(
            reason_of(&status),
            (Code::DeadlineExceeded, "WRITE_TIMED_OUT".to_owned())
        );
        assert_eq!(outcome(&status), (State::Partial, 1));
        let start = Instant::now();
        let mut request = get("key");
        request.r = count(2);
        let status = cluster
            .kv(0)
            .get(with_timeout(TIMEOUT, request))
            .await
            .unwrap_err();
        assert!(start.elapsed() < TIMEOUT, "{:?}", start.elapsed());
        assert_eq!(
            reason_of(&status),
            (Code::DeadlineExceeded, "READ_TIMED_OUT".to_owned())
        );
        release_peer_traffic();
        cluster.wait_healthy().await;
        cluster.wait_converged("key").await;
    });
}

#[test]
fn request_without_deadline_uses_the_default_timeout() {
    let configure = |config: &mut Config| {
        config.limits.peer_timeout_ms = 20_000;
        config.limits.request_timeout_ms = 700;
    };
    let shape = ClusterOptions {
        configure,
        ..ClusterOptions::new(3)
    };
    run(shape, 2, |cluster| async move {
        hold_peer_traffic();
        let start = Instant::now();
        let status = cluster.kv(0).put(put("key", "value", 2)).await.unwrap_err();
        let elapsed = start.elapsed();
        assert!((600..700).contains(&elapsed.as_millis()), "{elapsed:?}");
        assert_eq!(
            reason_of(&status),
            (Code::DeadlineExceeded, "WRITE_TIMED_OUT".to_owned())
        );
    });
}

/// Returns a key of which node 0 is not a primary, and the node to which node 0 forwards its writes.
async fn find_forwarded_key(cluster: &Cluster) -> (String, usize) {
    let key = cluster.find_key(|primaries| !primaries.contains(&0)).await;
    let result = cluster
        .kv(0)
        .put(put(&key, "first", 3))
        .await
        .unwrap()
        .into_inner();
    let info = result.info.unwrap();
    assert_eq!(info.hops, 1);
    let coordinator = info.coordinator.strip_prefix("node-").unwrap().parse();
    (key, coordinator.unwrap())
}

#[test]
fn forwarded_write_reports_coordinator_outcome_before_the_deadline() {
    run(long_peer_timeout(5), 3, |cluster| async move {
        let (key, coordinator) = find_forwarded_key(&cluster).await;
        for other in (1..5).filter(|other| *other != coordinator) {
            add_link_fault(id(coordinator), id(other), Hold);
        }
        let start = Instant::now();
        let result = cluster
            .kv(0)
            .put(with_timeout(TIMEOUT, put(&key, "second", 2)))
            .await;
        let status = result.unwrap_err();
        assert!(start.elapsed() < TIMEOUT, "{:?}", start.elapsed());
        assert_eq!(
            reason_of(&status),
            (Code::DeadlineExceeded, "WRITE_TIMED_OUT".to_owned())
        );
        assert_eq!(outcome(&status), (State::Partial, 1));
    });
}

/// Waits until a key's primaries agree, and returns its values.
async fn converged_values(cluster: &Cluster, key: &str) -> Vec<String> {
    cluster.wait_healthy().await;
    cluster.wait_converged(key).await;
    let mut request = get(key);
    request.r = count(3);
    super::harness::values(&cluster.kv(0).get(request).await.unwrap().into_inner())
}

#[test]
fn write_arriving_after_its_client_timed_out_is_not_applied() {
    run(ClusterOptions::new(3), 4, |cluster| async move {
        let mut kv = cluster.kv(0);
        kv.put(put("key", "first", 3)).await.unwrap();
        add_link_fault("user", id(0), Hold);
        kv.put(with_timeout(TIMEOUT, put("key", "late", 1)))
            .await
            .unwrap_err();
        sleep(TIMEOUT).await;
        remove_link_fault("user", id(0), Hold);
        // This get follows the late put on the same connection.
        kv.get(get("key")).await.unwrap();
        assert_eq!(converged_values(&cluster, "key").await, ["first"]);
    });
}

#[test]
fn forwarded_write_arriving_after_its_deadline_is_not_applied() {
    run(long_peer_timeout(5), 5, |cluster| async move {
        let (key, coordinator) = find_forwarded_key(&cluster).await;
        add_link_fault(id(0), id(coordinator), Hold);
        let result = cluster
            .kv(0)
            .put(with_timeout(TIMEOUT, put(&key, "late", 1)))
            .await;
        // The forwarding node cannot know that the write will never start.
        assert_eq!(outcome(&result.unwrap_err()).0, State::Partial);
        sleep(TIMEOUT).await;
        remove_link_fault(id(0), id(coordinator), Hold);
        wait_until("the nodes have reconnected", || async {
            let status = cluster.status(0).await.unwrap();
            status.peers_down.is_empty()
        })
        .await;
        assert_eq!(converged_values(&cluster, &key).await, ["first"]);
    });
}
