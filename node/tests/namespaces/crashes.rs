//! Scenarios in which node processes are killed or paused.

use std::{collections::BTreeSet, time::Duration};

use dynamo_client::{Context, Replicas, WriteOptions};
use dynamo_history::case_count;
use dynamo_proto::fault::{PeerFault, SetRequest};
use dynamo_test_cluster::writers::{Writers, assert_no_lost_writes, numbers};
use dynamo_test_support::until;
use futures::future::join_all;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};

use super::world::{ClusterSpec, World, name, scenario, w};

/// Both other primaries apply a write and are killed before they acknowledge it. The client's retry creates
/// no second value, and a later put replaces every attempt.
#[test]
fn retry_after_replicas_are_killed_between_apply_and_ack_counts_once() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let (primaries, _) = world.placement("", "key").await;
        let [coordinator, others @ ..] = &primaries[..] else {
            panic!("no primaries")
        };
        let drop_replies_fault = SetRequest {
            peers: vec![PeerFault {
                drop_replies: true,
                ..PeerFault::default()
            }],
            ..SetRequest::default()
        };
        for node in others {
            world.set_faults(*node, drop_replies_fault.clone()).await;
        }
        let client = world.client_of(&[*coordinator]).await;
        let options = WriteOptions {
            deadline: Some(Duration::from_secs(20)),
            ..w(3)
        };
        let context = Context::none();
        let put = client.put_with("key", "1", &context, &options);
        let kill = async {
            for node in others {
                until("the write is applied", async || {
                    world.local_values(*node, "key").await == ["1"]
                })
                .await;
            }
            for node in others {
                world.ring.kill(&name(*node)).await.unwrap();
            }
            world.ring.start_nodes("all").await.unwrap();
        };
        let (written, ()) = tokio::join!(put, kill);
        let written = written.unwrap();
        assert!(written.acks >= 3);
        world.wait_equal().await;
        let response = client.get("key").await.unwrap();
        assert_eq!(numbers(response.values()), BTreeSet::from([1]));
        client
            .put_with("key", "2", &written.context, &options)
            .await
            .unwrap();
        world.wait_equal().await;
        for node in primaries {
            assert_eq!(world.local_values(node, "key").await, ["2"]);
        }
    });
}

/// Acknowledged writes survive when all nodes are repeatedly killed at once under load and
/// restarted in any order.
#[test]
fn no_acknowledged_write_is_lost_when_all_nodes_are_killed_at_once() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let kills = case_count(50, 20);
        let mut random = SmallRng::seed_from_u64(6);
        let client = world.client().await;
        let writers = Writers::start(&client, 8, 50, 6);
        let mut order = world.all_nodes();
        for round in 0..kills {
            until("the cluster accepts writes", async || {
                client
                    .put(format!("round-{round}"), round.to_string(), &Context::none())
                    .await
                    .is_ok()
            })
            .await;
            // The test needs the kill to happen at a random time.
            tokio::time::sleep(Duration::from_millis(random.random_range(0..200))).await;
            world.ring.kill("all").await.unwrap();
            order.shuffle(&mut random);
            for node in &order {
                world.ring.launch(&name(*node)).unwrap();
            }
        }
        world.ring.ready().await.unwrap();
        let outcome = writers.stop().await;
        // Restart all nodes, so that the following reads come from disk.
        world.ring.kill("all").await.unwrap();
        world.ring.start_nodes("all").await.unwrap();
        world.wait_equal().await;
        let (acknowledged, unknown, rejected) = outcome.counts();
        println!(
            "{kills} kills of all: {acknowledged} acknowledged, {unknown} unknown, {rejected} not applied"
        );
        assert!(acknowledged > 5 * kills, "{acknowledged}");
        assert_no_lost_writes(&client, &outcome.history).await;
        for round in 0..kills {
            let response = client.get(format!("round-{round}")).await.unwrap();
            assert!(numbers(response.values()).contains(&round));
        }
    });
}

/// All nodes lose power at once. Durable writes survive. With durability `interval`, writes after the last
/// sync are lost, and every node starts a new incarnation.
#[test]
fn power_loss_loses_only_unsynced_writes() {
    const KEYS: u64 = 30;
    let spec = ClusterSpec {
        configure: |config| {
            config.durability.mode = dynamo_node::config::DurabilityMode::Interval;
            config.durability.interval_ms = 60_000;
        },
        ..ClusterSpec::FIVE
    };
    scenario(spec, async |mut world: World| {
        let client = world.client().await;
        let before = generations(&world).await;
        let unsynced = SetRequest {
            lose_unsynced: true,
            ..SetRequest::default()
        };
        for node in world.all_nodes() {
            world.set_faults(node, unsynced.clone()).await;
        }
        let durable = WriteOptions {
            dw: Some(Replicas::All),
            ..w(3)
        };
        let context = Context::none();
        for number in 0..KEYS {
            client
                .put_with(format!("synced-{number}"), "1", &context, &durable)
                .await
                .unwrap();
        }
        for number in 0..KEYS {
            let written = client
                .put_with(format!("written-{number}"), "1", &context, &w(3))
                .await;
            assert!(written.unwrap().durable < 3, "it was synced");
        }
        for node in world.all_nodes() {
            world.crash(node).await;
        }
        world.wait_equal().await;
        let mut lost = 0;
        for number in 0..KEYS {
            let response = client.get(format!("synced-{number}")).await.unwrap();
            assert_eq!(numbers(response.values()), BTreeSet::from([1]));
            let written = client.get(format!("written-{number}")).await;
            lost += u32::from(written.is_err_and(|error| error.is_not_found()));
        }
        assert!(lost > 0, "no write was lost, so the test is vacuous");
        let after = generations(&world).await;
        assert!(
            before.iter().zip(&after).all(|(before, after)| after > before),
            "{after:?}"
        );
    });
}

async fn generations(world: &World) -> Vec<u32> {
    let mut generations = Vec::new();
    for node in world.all_nodes() {
        generations.push(world.status(node).await.incarnation_generation);
    }
    generations
}

/// A process is paused for longer than every timeout and then resumed. Its pending responses arrive too late,
/// and it catches up.
#[test]
fn paused_process_catches_up_after_resuming() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let client = world.client().await;
        let rings = world.rings().await;
        let before = world.status(2).await;
        let writers = Writers::start(&client, 4, 20, 14);
        world.ring.pause(&name(2)).unwrap();
        for node in [1, 3, 4, 5] {
            world.wait_down(node, 2).await;
        }
        // Stay paused for longer than any request timeout.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let probe_client = world.client().await;
        let context = Context::none();
        let keys: Vec<String> = (0..50).map(|number| format!("watched-{number}")).collect();
        for put in join_all(keys.iter().map(|key| probe_client.put(key, "1", &context))).await {
            put.unwrap();
        }
        world.ring.resume(&name(2)).unwrap();
        for key in &keys {
            if world.placement("", key).await.0.contains(&2) {
                until("the resumed node has the key", async || {
                    world.local_values(2, key).await == ["1"]
                })
                .await;
            }
        }
        let outcome = writers.stop().await;
        let (_, unknown, rejected) = outcome.counts();
        assert_eq!((unknown, rejected), (0, 0), "{:?}", outcome.failures);
        world.wait_equal().await;
        assert_no_lost_writes(&client, &outcome.history).await;
        let after = world.status(2).await;
        assert_eq!(after.incarnation_id, before.incarnation_id, "same incarnation");
        assert_eq!(world.rings().await, rings);
    });
}
