//! Graceful shutdown. A node reports that it is not ready before it rejects any request. It then completes
//! requests in flight, rejects new ones, and exits within its grace period. It does not wait for dead clients
//! or endless streams.

use std::time::Duration;

use dynamo_proto::v1::{ListKeysRequest, key_value_client::KeyValueClient};
use dynamo_sim::host::net::LinkFault::Cut;
use futures::stream::pending;
use tokio::time::{Instant, sleep};
use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_reflection::pb::v1::{ServerReflectionRequest, server_reflection_client::ServerReflectionClient};

use super::{
    cancellation::{hold_peer_traffic, long_peer_timeout, release_peer_traffic, unread_listing},
    harness::{ClusterOptions, World, add_link_fault, channel, get, id, put, run, wait_until, with_timeout},
};

#[test]
fn drain_completes_in_flight_requests_and_rejects_new_ones() {
    run(long_peer_timeout(3), 1, |cluster| async move {
        let before = cluster.status(0).await.unwrap();
        hold_peer_traffic();
        let mut kv = cluster.kv(0);
        let mut same_connection = kv.clone();
        let put_task = tokio::spawn(async move {
            kv.put(with_timeout(Duration::from_secs(20), put("key", "value", 3)))
                .await
        });
        wait_until("the put is in flight", || async {
            cluster.in_flight(0).await == 1
        })
        .await;
        cluster.stop(0);
        sleep(Duration::from_millis(200)).await;
        for kv in [&mut same_connection, &mut cluster.kv(0)] {
            let error = kv
                .get(with_timeout(Duration::from_secs(1), get("key")))
                .await
                .unwrap_err();
            // This is a transport error, not a response: the node is closing its connections and no longer
            // listens.
            assert!(
                matches!(error.code(), Code::Unavailable | Code::Cancelled),
                "{error}"
            );
            assert!(std::error::Error::source(&error).is_some(), "{error}");
        }
        assert!(!cluster.has_stopped(0) && !put_task.is_finished());
        release_peer_traffic();
        assert_eq!(
            put_task
                .await
                .unwrap()
                .unwrap()
                .into_inner()
                .outcome
                .unwrap()
                .acks,
            3
        );
        cluster.wait_stopped(0).await;

        cluster.start(0);
        cluster.wait_healthy().await;
        let after = cluster.status(0).await.unwrap();
        assert_eq!(after.incarnation_id, before.incarnation_id, "the stop was clean");
    });
}

#[test]
fn draining_node_reports_not_ready_before_rejecting_requests() {
    let shape = ClusterOptions {
        configure: |config| config.drain_s = 3,
        ..ClusterOptions::new(3)
    };
    run(shape, 4, |cluster| async move {
        cluster.stop(0);
        let start = Instant::now();
        wait_until("the node reports not ready", || async {
            !cluster.status(0).await.unwrap().not_ready_reason.is_empty()
        })
        .await;
        // Use a new connection, like a client that is unaware of the shutdown.
        cluster.kv(0).put(put("key", "value", 3)).await.unwrap();
        cluster.wait_stopped(0).await;
        assert!(start.elapsed() >= Duration::from_secs(3), "{:?}", start.elapsed());
    });
}

#[test]
fn idle_and_dead_connections_do_not_block_shutdown() {
    let mut world = World::new(ClusterOptions::new(3), 2);
    world.client("vanishing", |cluster| async move {
        let mut kv = KeyValueClient::new(channel(0, 7700));
        wait_until("the node serves", || {
            let mut kv = kv.clone();
            async move { kv.put(put("key", "value", 1)).await.is_ok() }
        })
        .await;
        add_link_fault("vanishing", id(0), Cut);
        drop(cluster);
        kv.get(with_timeout(Duration::from_secs(10), get("key")))
            .await
            .unwrap_err();
    });
    world.client("stopping", |cluster| async move {
        cluster.bootstrap().await;
        let mut kv = cluster.kv(0);
        wait_until("the other client has vanished", || {
            let mut kv = kv.clone();
            async move { kv.get(get("key")).await.is_ok() }
        })
        .await;
        sleep(Duration::from_millis(100)).await;
        let mut health = HealthClient::new(channel(0, 7700));
        let health_stream = health.watch(HealthCheckRequest::default()).await;
        let mut health_stream = health_stream.unwrap().into_inner();
        let mut reflection = ServerReflectionClient::new(channel(0, 7702));
        let requests = pending::<ServerReflectionRequest>();
        let reflection_stream = reflection.server_reflection_info(requests).await;
        let mut reflection_stream = reflection_stream.unwrap().into_inner();
        cluster.stop(0);
        let start = Instant::now();
        while health_stream.message().await.unwrap().is_some() {}
        assert_eq!(
            reflection_stream.message().await.unwrap_err().code(),
            Code::Unavailable
        );
        cluster.wait_stopped(0).await;
        // A dead client gets five seconds to respond; the grace period is ten.
        assert!(start.elapsed() < Duration::from_secs(6), "{:?}", start.elapsed());
        kv.list_keys(ListKeysRequest::default()).await.unwrap_err();
    });
    world.run();
}

#[test]
fn requests_exceeding_the_shutdown_grace_period_are_dropped() {
    let shape = ClusterOptions {
        configure: |config| config.shutdown_grace_s = 2,
        ..ClusterOptions::new(3)
    };
    run(shape, 3, |cluster| async move {
        let mut listing = unread_listing(&cluster).await;
        cluster.stop(0);
        let start = Instant::now();
        cluster.wait_stopped(0).await;
        let elapsed = start.elapsed();
        assert!((2000..2200).contains(&elapsed.as_millis()), "{elapsed:?}");
        while listing.message().await.is_ok_and(|page| page.is_some()) {}
        cluster.start(0);
        cluster.wait_healthy().await;
    });
}
