//! Connections killed by a network partition, whether busy or idle, are replaced within seconds after it
//! heals. A short stall has no effect.

use std::time::Duration;

use dynamo_sim::host::net::{
    self,
    LinkFault::{Cut, Hold},
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::harness::{
    Cluster, ClusterOptions, add_link_fault, computer, connection_count, count, get, id, put,
    remove_link_fault, run, values, wait_until, with_timeout,
};

/// Time limit for recovery. A node probes on a new connection once per second, a probe may take four call
/// timeouts, and the abandoned connections must then be reopened.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(6);

/// Writes to all three nodes, and asserts that no fallback was counted.
async fn write_everywhere(cluster: &Cluster, coordinator: usize) -> Result<(), Status> {
    let put = with_timeout(Duration::from_secs(1), put("key", "value", 3));
    let result = cluster.kv(coordinator).put(put).await?.into_inner();
    assert_eq!(result.info.unwrap().fallbacks_counted, 0);
    Ok(())
}

#[test]
fn peers_reconnect_soon_after_a_network_partition_heals() {
    for seed in 0..5 {
        run(ClusterOptions::new(3), seed, |cluster| async move {
            add_link_fault(id(0), id(1), Cut);
            add_link_fault(id(0), id(2), Cut);
            for (watcher, other) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
                wait_until("both sides detect the network partition", || async {
                    cluster
                        .status(watcher)
                        .await
                        .unwrap()
                        .peers_down
                        .contains(&id(other))
                })
                .await;
            }
            write_everywhere(&cluster, 0).await.unwrap_err();
            write_everywhere(&cluster, 1).await.unwrap_err();
            remove_link_fault(id(0), id(1), Cut);
            remove_link_fault(id(0), id(2), Cut);
            let healed_at = Instant::now();
            cluster.wait_healthy().await;
            write_everywhere(&cluster, 0).await.unwrap();
            write_everywhere(&cluster, 1).await.unwrap();
            assert!(
                healed_at.elapsed() < RECONNECT_TIMEOUT,
                "{:?}",
                healed_at.elapsed()
            );
        });
    }
}

#[test]
fn keepalive_closes_idle_dead_connection_and_client_reconnects() {
    run(ClusterOptions::new(3), 5, |cluster| async move {
        let mut kv = cluster.kv(0);
        kv.put(put("key", "value", 3)).await.unwrap();
        cluster.wait_settled().await;
        let connections = connection_count(0);
        add_link_fault("user", id(0), Cut);
        // Stay idle. The node sends a ping after 10 s and waits another 10 s for the response.
        sleep(Duration::from_secs(21)).await;
        assert!(connection_count(0) < connections);
        remove_link_fault("user", id(0), Cut);
        kv.get(with_timeout(Duration::from_secs(1), get("key")))
            .await
            .unwrap();
    });
}

/// TCP needs both directions, so both ends of a one-way cut consider each other down. Other nodes are
/// unaffected.
#[test]
fn one_way_link_failure_affects_only_its_two_endpoints() {
    run(ClusterOptions::new(4), 6, |cluster| async move {
        net::add_link_fault(computer(id(0)), computer(id(1)), Cut);
        for (watcher, other) in [(0, 1), (1, 0)] {
            wait_until("both endpoints detect the failure", || async {
                cluster.status(watcher).await.unwrap().peers_down == [id(other)]
            })
            .await;
        }
        for index in 0..4 {
            let key = format!("key of {index}");
            let put = with_timeout(Duration::from_secs(2), put(&key, "value", 3));
            cluster.kv(index).put(put).await.unwrap();
        }
        for watcher in [2, 3] {
            assert!(cluster.status(watcher).await.unwrap().peers_down.is_empty());
        }
        net::remove_link_fault(computer(id(0)), computer(id(1)), Cut);
        let healed_at = Instant::now();
        cluster.wait_healthy().await;
        assert!(
            healed_at.elapsed() < RECONNECT_TIMEOUT,
            "{:?}",
            healed_at.elapsed()
        );
        for index in 0..4 {
            cluster.wait_converged(&format!("key of {index}")).await;
        }
    });
}

#[test]
fn link_stall_shorter_than_peer_timeout_causes_no_failover_or_reconnect() {
    run(ClusterOptions::new(3), 7, |cluster| async move {
        cluster.wait_settled().await;
        let connections = connection_count(0);
        for _ in 0..5 {
            add_link_fault(id(0), id(1), Hold);
            let mut kv = cluster.kv(0);
            let result = tokio::spawn(async move {
                kv.put(with_timeout(Duration::from_secs(2), put("key", "value", 3)))
                    .await
            });
            sleep(Duration::from_millis(300)).await;
            assert!(!result.is_finished());
            remove_link_fault(id(0), id(1), Hold);
            let result = result.await.unwrap().unwrap().into_inner();
            assert_eq!(result.info.unwrap().fallbacks_counted, 0);
            assert!(cluster.status(0).await.unwrap().peers_down.is_empty());
        }
        wait_until("no connection was added", || async {
            connection_count(0) <= connections
        })
        .await;
    });
}

#[test]
fn killed_node_restarts_with_new_incarnation_and_peers_reconnect() {
    run(ClusterOptions::new(3), 8, |cluster| async move {
        cluster.kv(0).put(put("key", "value", 3)).await.unwrap();
        let before = cluster.status(1).await.unwrap();
        cluster.kill(1);
        let error = cluster
            .kv(1)
            .get(with_timeout(Duration::from_secs(1), get("key")))
            .await
            .unwrap_err();
        assert!(std::error::Error::source(&error).is_some(), "{error}");
        wait_until("the peers detect the killed node", || async {
            cluster.status(0).await.unwrap().peers_down == [id(1)]
        })
        .await;
        cluster.start(1);
        let started = Instant::now();
        cluster.wait_healthy().await;
        write_everywhere(&cluster, 0).await.unwrap();
        write_everywhere(&cluster, 1).await.unwrap();
        assert!(started.elapsed() < RECONNECT_TIMEOUT, "{:?}", started.elapsed());
        let after = cluster.status(1).await.unwrap();
        assert_eq!(after.incarnation_generation, before.incarnation_generation + 1);
    });
}

/// A pod outlives its deletion if its kubelet is down.
#[test]
fn peers_switch_to_a_replacement_while_the_old_process_runs() {
    run(ClusterOptions::new(3), 9, |cluster| async move {
        write_everywhere(&cluster, 0).await.unwrap();
        cluster.wait_settled().await;
        dynamo_sim::host::add_computer(&id(2));
        cluster.replace_while_running(2, &id(2)).await;
        cluster.wait_settled().await;
        cluster.wait_healthy().await;
        let before = cluster.status(2).await.unwrap();
        for index in 0..2 {
            let key = format!("key of {index}");
            cluster.kv(index).put(put(&key, "value", 3)).await.unwrap();
            let mut request = get(&key);
            request.r = count(1);
            let response = cluster.kv(2).get(request).await.unwrap().into_inner();
            assert_eq!(values(&response), ["value"]);
            cluster.wait_settled().await;
        }
        let after = cluster.status(2).await.unwrap();
        assert_eq!(after.incarnation_generation, before.incarnation_generation);
    });
}

/// A deleted pod closes its connections, and its address then drops new ones.
#[test]
fn write_goes_to_the_next_primary_if_connecting_to_the_first_times_out() {
    run(ClusterOptions::new(4), 1, async |cluster| {
        cluster.wait_settled().await;
        let key = cluster.find_key(|primaries| !primaries.contains(&0)).await;
        let first = cluster.primaries(&key).await[0];
        cluster.kv(0).put(put(&key, "before", 2)).await.unwrap();

        cluster.kill(first);
        sleep(Duration::from_millis(20)).await;
        add_link_fault(id(0), id(first), Cut);
        cluster.kv(0).put(put(&key, "after", 2)).await.unwrap();
    });
}
