//! Scenarios showing that a node's identity does not depend on its clock, its address or an old volume.

use std::{path::Path, time::Duration};

use bytes::Bytes;
use dynamo_client::{Client, Context};
use dynamo_local::Addresses;
use dynamo_proto::{
    admin::{BootstrapRequest, Member, PeersRequest, StatusRequest, admin_client::AdminClient},
    fault::SetRequest,
};
use dynamo_test_cluster::{
    StandaloneNode,
    writers::{Writers, assert_no_lost_writes},
};
use dynamo_test_support::until;

use super::world::{ClusterSpec, World, name, put_all, scenario};

/// A node process outside the cluster that runs at a member's current or former address.
struct OutsideNode {
    _process: StandaloneNode,
    admin: String,
}

impl OutsideNode {
    /// Starts the process in the namespace of `node`, with that node's addresses.
    async fn start(world: &World, node: usize, data: &Path, seeds: &[usize]) -> Self {
        let host = &world.network.hosts()[node - 1];
        let first = world.ring.port_base() + 10 * (node as u16 - 1);
        let [client, peer, admin, http] = [0, 1, 2, 3].map(|offset| (host.ip, first + offset).into());
        let addresses = Addresses {
            client,
            peer,
            admin,
            http,
        };
        let seed = |seed: &usize| format!("--seed={}", world.ring.nodes()[seed - 1].addresses().peer);
        let seeds: Vec<String> = seeds.iter().map(seed).collect();
        Self {
            _process: StandaloneNode::start(&host.command_prefix, addresses, data, &seeds).await,
            admin: format!("http://{admin}"),
        }
    }

    /// Returns the reason why the node is not ready, or an empty string if it does not respond.
    async fn not_ready_reason(&self) -> String {
        let Ok(mut admin) = AdminClient::connect(self.admin.clone()).await else {
            return String::new();
        };
        let status = admin.status(StatusRequest {}).await;
        status.map_or_else(|_| String::new(), |status| status.into_inner().not_ready_reason)
    }
}

fn skew(clock_skew_ms: i64) -> SetRequest {
    SetRequest {
        clock_skew_ms,
        ..SetRequest::default()
    }
}

/// Runs a fixed history on `key`: siblings, a put that resolves them, a delete and further writes. Returns
/// the values after each step.
async fn run_history(client: &Client, key: &str) -> Vec<Vec<Bytes>> {
    let mut seen = Vec::new();
    for round in 0..3 {
        for value in ["a", "b"] {
            client
                .put(key, format!("{value}{round}"), &Context::none())
                .await
                .unwrap();
        }
        let response = client.get(key).await.unwrap();
        client
            .put(key, format!("both{round}"), &response.context)
            .await
            .unwrap();
        let mut values: Vec<Bytes> = response.values().cloned().collect();
        values.sort();
        seen.push(values);
        let response = client.get(key).await.unwrap();
        seen.push(response.values().cloned().collect());
        if round < 2 {
            client.delete(key, &response.context).await.unwrap();
            assert!(client.get(key).await.unwrap_err().is_not_found());
        }
    }
    seen
}

/// One clock is an hour ahead, one is ten years behind, and one jumps. Clients get the same
/// results as with correct clocks.
#[test]
fn clock_skew_does_not_change_client_results() {
    const HOUR: i64 = 3_600_000;
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let client = world.client().await;
        let mut expected = Vec::new();
        for number in 0..10 {
            expected.push(run_history(&client, &format!("good-{number}")).await);
        }
        world.set_faults(1, skew(HOUR)).await;
        world.set_faults(2, skew(-10 * 365 * 24 * HOUR)).await;
        let writers = Writers::start(&client, 4, 20, 22);
        let mut skewed = Vec::new();
        for number in 0..10 {
            let jump = if number % 2 == 0 { HOUR } else { -HOUR };
            world.set_faults(3, skew(jump)).await;
            skewed.push(run_history(&client, &format!("bad-{number}")).await);
        }
        assert_eq!(skewed, expected);
        let outcome = writers.stop().await;
        let (_, unknown, rejected) = outcome.counts();
        assert_eq!((unknown, rejected), (0, 0), "{:?}", outcome.failures);
        for node in [1, 2, 3] {
            world.set_faults(node, SetRequest::default()).await;
        }
        world.wait_equal().await;
        assert_no_lost_writes(&client, &outcome.history).await;
    });
}

/// A node gets a new volume, and its old volume is then started elsewhere. This ghost node detects that its
/// member is running at the original address, reports that, and waits. The ring is unchanged, and no
/// overwritten or deleted value reappears.
#[test]
fn node_started_from_a_replaced_volume_waits_and_changes_nothing() {
    let shape = ClusterSpec {
        spare: 1,
        ..ClusterSpec::FIVE
    };
    scenario(shape, async |mut world: World| {
        let client = world.client().await;
        let keys = world.keys_of(3, 20).await;
        put_all(&client, &keys, "1").await;
        let rings = world.rings().await;
        // A store is considered new until it has been in use for three seconds.
        tokio::time::sleep(Duration::from_secs(4)).await;
        world.ring.kill(&name(3)).await.unwrap();
        let old = world.ring.scratch_dir().join("ghost");
        std::fs::rename(world.data(3), &old).unwrap();
        world.wait_recovered().await;
        world.wait_equal().await;
        put_all(&client, &keys, "2").await;
        let ghost = OutsideNode::start(&world, 6, &old, &[1, 2]).await;
        until("the ghost node reports that it is a copy", async || {
            ghost.not_ready_reason().await.starts_with("copy: ")
        })
        .await;
        world.wait_equal().await;
        for key in &keys {
            for node in world.placement("", key).await.0 {
                assert_eq!(world.local_values(node, key).await, ["2"], "{key} on node {node}");
            }
        }
        assert_eq!(world.rings().await, rings);
    });
}

/// Two nodes restart at each other's addresses, and a node of another cluster takes the address of a third.
/// No node is mistaken for another, and no data crosses between the clusters.
#[test]
fn swapped_or_reused_addresses_do_not_confuse_node_identity() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let client = world.client().await;
        let rings = world.rings().await;
        let writers = Writers::start(&client, 4, 20, 24);
        world.ring.stop(&name(1)).await.unwrap();
        world.ring.stop(&name(2)).await.unwrap();
        world.ring.swap_locations(&name(1), &name(2)).unwrap();
        world.wait_recovered().await;

        // Stop the writers first, because a client assumes that any node at a configured address belongs to
        // its cluster.
        let outcome = writers.stop().await;
        world.ring.stop(&name(3)).await.unwrap();
        let foreign = world.ring.scratch_dir().join("foreign");
        // A node rejects a bootstrap if its seeds have a cluster, so it gets them afterwards.
        let without_seeds = OutsideNode::start(&world, 3, &foreign, &[]).await;
        let address = world.ring.nodes()[2].addresses();
        let request = BootstrapRequest {
            cluster_id: Bytes::from_static(&[7; 16]),
            member_id: name(3),
            members: vec![Member {
                member_id: name(3),
                peer_address: address.peer.to_string(),
                ..Member::default()
            }],
            partitions: 32,
            factor: 1,
            ..BootstrapRequest::default()
        };
        until(
            "the other cluster is bootstrapped",
            async || match AdminClient::connect(format!("http://{}", address.admin)).await {
                Ok(mut admin) => admin.bootstrap(request.clone()).await.is_ok(),
                Err(_) => false,
            },
        )
        .await;
        drop(without_seeds);
        let outside_node = OutsideNode::start(&world, 3, &foreign, &[4, 5]).await;
        let foreign_client = world.client_of(&[3]).await;
        until("the other cluster accepts a write", async || {
            foreign_client.put("foreign", "1", &Context::none()).await.is_ok()
        })
        .await;
        for node in [1, 2, 4, 5] {
            world.wait_down(node, 3).await;
        }
        // Allow several rounds of gossip, probes and anti-entropy in both directions.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let peers = world
            .admin(3)
            .peers(PeersRequest {})
            .await
            .unwrap()
            .into_inner()
            .peers;
        assert_eq!(peers.len(), 1, "{peers:?}");
        assert!(client.get("foreign").await.unwrap_err().is_not_found());
        for key in outcome.history.keys().take(50) {
            assert!(foreign_client.get(key).await.unwrap_err().is_not_found());
        }
        for node in [1, 2, 4, 5] {
            assert!(world.status(node).await.peers_down.contains(&name(3)));
        }
        drop(outside_node);
        world.wait_recovered().await;
        world.wait_equal().await;
        let (_, unknown, rejected) = outcome.counts();
        assert_eq!((unknown, rejected), (0, 0), "{:?}", outcome.failures);
        assert_no_lost_writes(&client, &outcome.history).await;
        assert_eq!(world.rings().await, rings);
    });
}
