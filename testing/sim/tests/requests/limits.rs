//! A client that exceeds a limit on requests, streams or connections is rejected immediately with a
//! recognizable error, and other clients are still served.

use std::time::Duration;

use dynamo_sim::host::net;
use futures::future::join_all;
use tokio::{
    io::AsyncReadExt as _,
    time::{Instant, sleep},
};
use tonic::Code;

use super::{
    cancellation::{hold_peer_traffic, long_peer_timeout, release_peer_traffic},
    harness::{ClusterOptions, computer, count, get, id, put, reason_of, run, wait_until, with_timeout},
};

const LONG_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn requests_over_the_in_flight_limit_are_rejected_immediately() {
    let shape = ClusterOptions {
        configure: |config| {
            config.limits.peer_timeout_ms = 20_000;
            config.limits.requests_in_flight_max = 4;
        },
        ..ClusterOptions::new(3)
    };
    run(shape, 1, |cluster| async move {
        hold_peer_traffic();
        let requests: Vec<_> = (0..10)
            .map(|number| {
                let mut kv = cluster.kv(0);
                let put = put("key", &format!("value {number}"), 3);
                tokio::spawn(async move { kv.put(with_timeout(LONG_TIMEOUT, put)).await })
            })
            .collect();
        // Wait for a few round trips.
        sleep(Duration::from_millis(200)).await;
        let (rejected, waiting): (Vec<_>, Vec<_>) = requests
            .into_iter()
            .partition(tokio::task::JoinHandle::is_finished);
        assert_eq!((rejected.len(), waiting.len()), (6, 4));
        for rejected in join_all(rejected).await {
            let status = rejected.unwrap().unwrap_err();
            assert_eq!(
                reason_of(&status),
                (Code::ResourceExhausted, "OVERLOADED".to_owned())
            );
        }
        release_peer_traffic();
        for accepted in join_all(waiting).await {
            accepted.unwrap().unwrap();
        }
        cluster.kv(0).put(put("key", "one more", 3)).await.unwrap();
    });
}

#[test]
fn concurrent_requests_per_connection_are_limited() {
    let shape = ClusterOptions {
        configure: |config| {
            config.limits.peer_timeout_ms = 20_000;
            config.limits.requests_in_flight_max = 100_000;
        },
        ..ClusterOptions::new(3)
    };
    run(shape, 2, |cluster| async move {
        cluster.kv(0).put(put("key", "value", 3)).await.unwrap();
        hold_peer_traffic();
        let kv = cluster.kv(0);
        let requests: Vec<_> = (0..1500)
            .map(|_| {
                let mut kv = kv.clone();
                let mut get = get("key");
                get.r = count(3);
                tokio::spawn(async move { kv.get(with_timeout(LONG_TIMEOUT, get)).await })
            })
            .collect();
        sleep(Duration::from_millis(500)).await;
        assert_eq!(cluster.in_flight(0).await, 1024);
        release_peer_traffic();
        for result in join_all(requests).await {
            result.unwrap().unwrap();
        }
    });
}

fn few_connections() -> ClusterOptions {
    ClusterOptions {
        configure: |config| config.limits.connections_max = 8,
        ..long_peer_timeout(3)
    }
}

#[test]
fn connections_over_the_limit_are_closed_until_a_slot_is_free() {
    run(few_connections(), 3, |cluster| async move {
        let mut clients: Vec<_> = (0..8).map(|_| cluster.kv(0)).collect();
        for kv in &mut clients {
            kv.put(put("key", "value", 1)).await.unwrap();
        }
        let rejected = cluster
            .kv(0)
            .get(with_timeout(LONG_TIMEOUT, get("key")))
            .await
            .unwrap_err();
        assert!(std::error::Error::source(&rejected).is_some(), "{rejected}");
        for kv in &mut clients {
            kv.get(get("key")).await.unwrap();
        }
        clients.pop();
        wait_until("a connection slot is free", || async {
            cluster.kv(0).get(get("key")).await.is_ok()
        })
        .await;
    });
}

#[test]
fn connections_that_send_nothing_are_closed() {
    run(few_connections(), 4, |cluster| async move {
        for port in [7700, 9700] {
            let mut silent = Vec::new();
            for _ in 0..8 {
                silent.push(net::connect_to(computer(id(0)), port).await.unwrap());
            }
            let start = Instant::now();
            if port == 7700 {
                cluster
                    .kv(0)
                    .get(with_timeout(LONG_TIMEOUT, get("key")))
                    .await
                    .unwrap_err();
            }
            for silent in &mut silent {
                silent.read_to_end(&mut Vec::new()).await.unwrap();
            }
            assert!(start.elapsed() < Duration::from_secs(6), "{:?}", start.elapsed());
            cluster.kv(0).put(put("key", "value", 1)).await.unwrap();
            assert_eq!(cluster.in_flight(0).await, 0);
        }
    });
}
