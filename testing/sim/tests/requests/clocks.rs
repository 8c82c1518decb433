//! Requests to a node that has restarted with a wrong clock, and reaches no peer that could correct it.

use std::time::Duration;

use dynamo_proto::{
    admin::PreferenceListRequest,
    v1::{PutIfRequest, PutRequest},
};
use dynamo_sim::host;

use super::harness::{Cluster, ClusterOptions, computer, id, put, run, wait_until, with_timeout};

const DAY_MS: i64 = 86_400_000;
const UNCONFIRMED: &str = "too few members have confirmed its clock";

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

/// Creates the buckets, and writes a counter that expires in an hour.
async fn write_counter(cluster: &Cluster) {
    send(cluster, 0, "PUT /v1/visits?conflict=counter", 204).await;
    for bucket in [
        "sessions?conflict=siblings&ttl=1h",
        "latest?conflict=lww",
        "names?conflict=register",
        "carts?conflict=map",
    ] {
        send(cluster, 0, &format!("PUT /v1/{bucket}"), 204).await;
    }
    cluster.wait_settled().await;
    send(cluster, 0, "POST /v1/visits/home?add=1000&ttl=1h&w=all", 200).await;
}

async fn assert_count(cluster: &Cluster, count: &str) {
    cluster.wait_settled().await;
    let found = send(cluster, 1, "GET /v1/visits/home?r=all", 200).await;
    assert!(found.lines().any(|line| line == count), "{found}");
}

#[test]
fn unconfirmed_clock_decides_no_expiry_and_no_order() {
    for skew_ms in [-DAY_MS, DAY_MS] {
        run(ClusterOptions::new(3), 1, move |cluster| async move {
            write_counter(&cluster).await;
            send(&cluster, 0, "PUT /v1/plain/touched?w=all", 204).await;
            send(&cluster, 0, "PUT /v1/latest/old?w=all", 204).await;
            send(&cluster, 0, "PUT /v1/plain/lease?ttl=20s&w=all", 204).await;
            send(&cluster, 0, "POST /v1/visits/brief?add=5&ttl=20s&w=all", 200).await;
            (0..3).for_each(|node| cluster.kill(node));
            host::step_clock(computer(id(0)), skew_ms);
            host::sleep(30_000).await;
            start(&cluster, &[0, 1]).await;

            for (request, headers) in [
                ("POST /v1/visits/shop?add=1&ttl=1h", &[][..]),
                ("POST /v1/visits/shop?add=1&initial_ttl=1h", &[]),
                ("POST /v1/plain/touched?touch=1h", &[]),
                ("PUT /v1/plain/new?ttl=1h", &[]),
                ("PUT /v1/sessions/new", &[]),
                ("PUT /v1/sessions/new", &["if-none-match: *"]),
                // These values have expired while the cluster was down.
                ("POST /v1/visits/brief?add=1", &[]),
                ("GET /v1/plain/lease", &[]),
                ("PUT /v1/plain/lease?ttl=keep", &[]),
                ("PUT /v1/plain/lease", &["if-match: *"]),
                ("PUT /v1/latest/new", &[]),
                ("DELETE /v1/latest/old", &[]),
                ("PUT /v1/names/new", &[]),
                ("PUT /v1/carts/new?field=note", &[]),
            ] {
                let response = cluster.http_with_headers(0, 7700, request, headers).await;
                assert!(
                    response.starts_with("HTTP/1.1 503") && response.contains(UNCONFIRMED),
                    "{request} {headers:?}: {response}"
                );
            }
            let request = PutRequest {
                ttl_ms: 1000,
                ..put("new", "value", 2)
            };
            let status = cluster.kv(0).put(request).await.unwrap_err();
            assert!(status.message().contains(UNCONFIRMED), "{status:?}");
            let summary = cluster.status(1).await.unwrap().availability.unwrap().sentence;
            assert!(
                summary.contains(&format!("node-0 reports: {UNCONFIRMED}")),
                "{summary}"
            );
            send(&cluster, 0, "PUT /v1/plain/new", 204).await;
            send(&cluster, 0, "POST /v1/visits/shop?add=1", 200).await;
            send(&cluster, 0, "POST /v1/carts/new?field=eggs&add=6", 200).await;

            cluster.start(2);
            cluster.wait_settled().await;
            let conditions = dynamo_proto::health::names(&cluster.status(0).await.unwrap());
            assert_eq!(conditions, ["ClockWrong"]);
            send(&cluster, 0, "GET /v1/plain/lease", 404).await;
            send(&cluster, 0, "PUT /v1/latest/new", 204).await;
            send(&cluster, 0, "POST /v1/visits/home?add=100&ttl=1h", 200).await;
            assert_count(&cluster, "1100").await;
        });
    }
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

/// The coordinator's first round stores the write and times out. Its second round finds that value, cannot judge
/// its expiry, and fails with `NOT_READY`.
#[test]
fn forwarded_write_that_was_stored_is_not_reported_as_not_applied() {
    run(ClusterOptions::new(5), 1, |cluster| async move {
        let request = PreferenceListRequest {
            bucket: String::new(),
            key: "lease".into(),
        };
        let list = cluster
            .admin(0)
            .preference_list(request)
            .await
            .unwrap()
            .into_inner();
        // The first three nodes are the key's primaries.
        let nodes = list
            .entries
            .iter()
            .filter_map(|entry| (0..5).find(|node| id(*node) == entry.member_id));
        let [coordinator, voter, third, forwarder, fifth] = nodes.collect::<Vec<_>>().try_into().unwrap();
        cluster.wait_settled().await;
        (0..5).for_each(|node| cluster.kill(node));
        host::step_clock(computer(id(forwarder)), DAY_MS);
        start(&cluster, &[coordinator, voter, forwarder]).await;
        // The coordinator keeps its ballot, so only the next proposal needs the disks.
        let get = "GET /v1/default/lease?linearizable";
        send(&cluster, forwarder, get, 404).await;

        cluster.stall_disk(voter, 1500);
        let put = Some(PutRequest {
            expires_at_ms: host::wall_ms() + 3_600_000,
            ..put("lease", "stored", 2)
        });
        let request = with_timeout(Duration::from_secs(10), PutIfRequest { put });
        let status = cluster.kv(forwarder).put_if(request).await.unwrap_err();
        cluster.start(third);
        cluster.start(fifth);
        cluster.wait_settled().await;
        assert!(send(&cluster, forwarder, get, 200).await.ends_with("stored"));
        assert_eq!(
            status.metadata().get("dynamo-outcome").unwrap(),
            "partial",
            "{status:?}"
        );
    });
}
