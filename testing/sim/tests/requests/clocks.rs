//! TTLs at a node that has restarted with a wrong clock, and reaches no peer that could correct it.

use dynamo_sim::host;

use super::harness::{Cluster, ClusterOptions, computer, id, run, wait_until};

const DAY_MS: i64 = 86_400_000;

async fn send(cluster: &Cluster, node: usize, request: &str, status: u16) -> String {
    let response = cluster.http(node, 7700, request).await;
    let expected = format!("HTTP/1.1 {status}");
    assert!(response.starts_with(&expected), "{request}: {response}");
    response
}

/// Starts stopped nodes, and waits until they have given up on learning the time.
async fn start(cluster: &Cluster, nodes: &[usize]) {
    for node in nodes {
        cluster.start(*node);
    }
    for node in nodes {
        wait_until("the node is ready", || async {
            cluster
                .status(*node)
                .await
                .is_ok_and(|status| status.not_ready_reason.is_empty())
        })
        .await;
    }
}

/// Writes a counter that expires in an hour.
async fn write_counter(cluster: &Cluster) {
    send(cluster, 0, "PUT /v1/visits?conflict=counter", 204).await;
    send(cluster, 0, "PUT /v1/sessions?conflict=lww&ttl=1h", 204).await;
    cluster.wait_settled().await;
    send(cluster, 0, "POST /v1/visits/home?add=1000&ttl=1h&w=all", 200).await;
}

async fn assert_count(cluster: &Cluster, count: &str) {
    cluster.wait_settled().await;
    let found = send(cluster, 1, "GET /v1/visits/home?r=all", 200).await;
    assert!(found.lines().any(|line| line == count), "{found}");
}

#[test]
fn unconfirmed_clock_starts_no_ttl() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        write_counter(&cluster).await;
        send(&cluster, 0, "PUT /v1/plain/touched?w=all", 204).await;
        (0..3).for_each(|node| cluster.kill(node));
        host::step_clock(computer(id(0)), -DAY_MS);
        start(&cluster, &[0, 1]).await;

        for request in [
            "POST /v1/visits/home?add=1&ttl=1h",
            "POST /v1/visits/shop?add=1&initial_ttl=1h",
            "POST /v1/plain/touched?touch=1h",
            "PUT /v1/plain/new?ttl=1h",
            "PUT /v1/sessions/new",
        ] {
            let response = send(&cluster, 0, request, 503).await;
            assert!(response.contains("cannot set a TTL"), "{request}: {response}");
        }
        let create = cluster.http_with_headers(0, 7700, "PUT /v1/sessions/new", &["if-none-match: *"]);
        let response = create.await;
        assert!(response.contains("cannot set a TTL"), "{response}");
        send(&cluster, 0, "PUT /v1/plain/new", 204).await;
        send(&cluster, 0, "POST /v1/visits/home?add=10", 200).await;

        cluster.start(2);
        cluster.wait_settled().await;
        send(&cluster, 0, "POST /v1/visits/home?add=100&ttl=1h", 200).await;
        assert_count(&cluster, "1110").await;
    });
}

/// The node persists a time in its first run with the wrong clock, and reads it in the second.
#[test]
fn unconfirmed_clock_expires_nothing_after_another_restart() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        write_counter(&cluster).await;
        (0..3).for_each(|node| cluster.kill(node));
        host::step_clock(computer(id(0)), DAY_MS);
        start(&cluster, &[0, 1]).await;
        let persisted_ms = || {
            let time = dynamo_storage::metadata::read_snapshot_time(&cluster.volume(0).data.memory());
            time.unwrap().as_of_ms
        };
        wait_until("the wrong time is persisted", || async {
            send(&cluster, 0, "PUT /v1/plain/other", 204).await;
            persisted_ms() > host::wall_ms()
        })
        .await;
        cluster.stop(0);
        cluster.wait_stopped(0).await;
        start(&cluster, &[0]).await;

        for request in ["GET /v1/visits/home", "POST /v1/visits/home?add=1"] {
            let response = send(&cluster, 0, request, 503).await;
            assert!(response.contains("whether the value has expired"), "{response}");
        }
        cluster.start(2);
        assert_count(&cluster, "1000").await;
    });
}
