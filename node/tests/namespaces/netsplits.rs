//! Network partition scenarios.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dynamo_client::{Client, Context, Outcome as Told, WriteOptions};
use dynamo_history::{Findings, History, Outcome, Write};
use dynamo_proto::{
    admin::{Bucket, bucket},
    fault::{PeerFault, SetRequest},
};
use dynamo_test_cluster::{
    http_get,
    writers::{Writers, assert_no_lost_writes, numbers},
};
use dynamo_test_support::until;
use futures::future::join_all;
use serde_json::{Value, json};

use super::world::{ClusterSpec, World, name, scenario};

/// Performs a blind put, a get, and a put that replaces the values read. Records both writes in `history`.
async fn put_twice(client: &Client, key: &str, first: u64, history: &mut History) {
    client
        .put(key, first.to_string(), &Context::none())
        .await
        .unwrap();
    let response = client.get(key).await.unwrap();
    let second = first + 1;
    client
        .put(key, second.to_string(), &response.context)
        .await
        .unwrap();
    let observed = numbers(response.values()).into_iter().collect();
    for (value, observed) in [(first, vec![]), (second, observed)] {
        let write = Write {
            value: Some(value),
            observed,
            outcome: Outcome::Acknowledged,
        };
        history.write(key, write);
    }
}

/// Both sides of a 2 | 3 network partition accept writes to the same keys immediately. After healing, every
/// primary has the siblings from both sides.
#[test]
fn both_sides_of_a_network_partition_accept_writes_and_none_is_lost() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let sides = [vec![1, 2], vec![3, 4, 5]];
        let clients = [world.client_of(&sides[0]).await, world.client_of(&sides[1]).await];
        let rings = world.rings().await;
        world.network.netsplit(&sides[0], &sides[1]);
        for number in 0..20 {
            for (client, value) in clients.iter().zip(["10", "20"]) {
                let key = format!("at-once-{number}");
                client.put(key, value, &Context::none()).await.unwrap();
            }
        }
        for (local, remote) in [(&sides[0], &sides[1]), (&sides[1], &sides[0])] {
            for (observer, other) in local
                .iter()
                .flat_map(|node| remote.iter().map(move |other| (node, other)))
            {
                world.wait_down(*observer, *other).await;
            }
        }
        let mut history = History::default();
        for number in 0..20 {
            for (client, first) in clients.iter().zip([10, 20]) {
                put_twice(client, &format!("contended-{number}"), first, &mut history).await;
            }
        }
        world.network.heal();
        world.wait_equal().await;
        let mut findings = Findings::default();
        for key in history.keys() {
            let response = numbers(clients[0].get(key).await.unwrap().values());
            assert_eq!(response, BTreeSet::from([11, 21]), "{key}");
            history.check_key(key, &response, &mut findings);
        }
        assert!(findings.is_clean(), "{findings:#?}");
        for number in 0..20 {
            let response = clients[1].get(format!("at-once-{number}")).await.unwrap();
            assert_eq!(numbers(response.values()), BTreeSet::from([10, 20]));
        }
        assert_eq!(world.rings().await, rings);
    });
}

/// An isolated coordinator holds the only copy of a write, and reports that to its client. With blocking read
/// repair, once one read has returned the value, every later read does. The value eventually reaches all
/// replicas.
#[test]
fn isolated_coordinator_write_stays_visible_with_blocking_read_repair() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let policy = Bucket {
            name: "blocking".into(),
            conflict: bucket::Conflict::Siblings.into(),
            read_repair: bucket::ReadRepair::Blocking.into(),
            ..Bucket::default()
        };
        world.set_bucket(1, policy).await;
        world.wait_for_policy(&world.all_nodes(), "blocking").await;
        let keys = world.keys_in("blocking", 1, 20).await;
        let isolated = world.client_of(&[1]).await.with_bucket("blocking");
        let others = world.client_of(&[2, 3, 4, 5]).await.with_bucket("blocking");
        world.network.netsplit(&[1], &[2, 3, 4, 5]);
        let short_deadline = WriteOptions {
            deadline: Some(Duration::from_millis(1500)),
            ..WriteOptions::default()
        };
        let context = Context::none();
        let results = join_all(
            keys.iter()
                .map(|key| isolated.put_with(key, "7", &context, &short_deadline)),
        )
        .await;
        for (key, results) in keys.iter().zip(results) {
            let outcome = results.unwrap_err().outcome();
            assert_ne!(outcome, Told::NotApplied, "{key} was written there");
            assert!(others.get(key).await.unwrap_err().is_not_found(), "{key}");
        }
        world.network.heal();
        let mut visible = BTreeMap::new();
        until("every key is visible", async || {
            for key in &keys {
                let response = others.get(key).await;
                let is_visible =
                    response.is_ok_and(|response| numbers(response.values()) == BTreeSet::from([7]));
                let before = visible.insert(key, is_visible).unwrap_or(false);
                assert!(is_visible || !before, "{key} disappeared after it was read");
            }
            visible.values().all(|is_visible| *is_visible)
        })
        .await;
        world.wait_equal().await;
        for key in &keys {
            for node in world.placement("blocking", key).await.0 {
                assert_eq!(
                    world.local("blocking", node, key).await.versions.len(),
                    1,
                    "{key}"
                );
            }
        }
    });
}

/// A node can send but not receive. The others consider it down, accept all writes and keep gossiping, and
/// the ring is unchanged. Once the node can receive again, it catches up.
#[test]
fn node_that_drops_all_inbound_messages_fails_no_write() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let client = world.client().await;
        let rings = world.rings().await;
        let drop_inbound = PeerFault {
            drop_arrivals: true,
            ..PeerFault::default()
        };
        let drop_replies_fault = PeerFault {
            member_id: name(1),
            drop_replies: true,
            ..PeerFault::default()
        };
        let faults = |fault: &PeerFault| SetRequest {
            peers: vec![fault.clone()],
            ..SetRequest::default()
        };
        world.set_faults(1, faults(&drop_inbound)).await;
        for node in 2..=5 {
            world.set_faults(node, faults(&drop_replies_fault)).await;
        }
        let writers = Writers::start(&client, 4, 20, 3);
        for node in 2..=5 {
            world.wait_down(node, 1).await;
            world.wait_down(1, node).await;
        }
        let policy = Bucket {
            name: "meanwhile".into(),
            conflict: bucket::Conflict::Lww.into(),
            ..Bucket::default()
        };
        world.set_bucket(2, policy).await;
        world.wait_for_policy(&[3, 4, 5], "meanwhile").await;
        assert!(!world.has_policy(1, "meanwhile").await, "node 1 is cut off");
        let outcome = writers.stop().await;
        let (acknowledged, unknown, rejected) = outcome.counts();
        assert_eq!((unknown, rejected), (0, 0), "{:?}", outcome.failures);
        assert!(acknowledged > 100, "{acknowledged}");
        for node in world.all_nodes() {
            world.set_faults(node, SetRequest::default()).await;
        }
        world.wait_for_policy(&[1], "meanwhile").await;
        world.wait_equal().await;
        assert_no_lost_writes(&client, &outcome.history).await;
        assert_eq!(world.rings().await, rings);
    });
}

/// While a node's connectivity flaps, no write fails, hints do not accumulate and the ring is unchanged.
#[test]
fn flapping_node_does_not_accumulate_hints() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        const FLAPS: usize = 12;
        const KEYS: u32 = 20;
        let client = world.client().await;
        let rings = world.rings().await;
        let writers = Writers::start(&client, 4, KEYS, 4);
        for _ in 0..FLAPS {
            world.network.netsplit(&[1], &[2, 3, 4, 5]);
            // The test needs the partition to last for a fixed time.
            tokio::time::sleep(Duration::from_millis(400)).await;
            world.network.heal();
            // The test needs the connection to last for a fixed time.
            tokio::time::sleep(Duration::from_millis(400)).await;
            let mut hints = 0;
            for node in 2..=5 {
                hints += world.hints_for(node, 1).await;
            }
            // There is at most one hint per key on each of its two fallbacks.
            assert!(hints <= u64::from(4 * KEYS * 2), "{hints}");
        }
        let outcome = writers.stop().await;
        world.wait_equal().await;
        let (acknowledged, unknown, rejected) = outcome.counts();
        assert_eq!((unknown, rejected), (0, 0), "{:?}", outcome.failures);
        assert!(acknowledged > 100, "{acknowledged}");
        assert_no_lost_writes(&client, &outcome.history).await;
        assert_eq!(world.rings().await, rings);
    });
}

/// The web page of any node shows which nodes cannot reach each other.
#[test]
fn ui_of_a_third_node_shows_a_partition_between_two_nodes() {
    scenario(ClusterSpec::FIVE, async |world: World| {
        let page = world.ring.nodes()[2].addresses().http;
        // Returns the (observer, unreachable member) pairs, as member indices.
        let unreachable = || {
            let unreachable: Value = serde_json::from_str(&http_get(page, "/ui/v1/cluster")).unwrap();
            let statuses = unreachable["answers"].as_array().unwrap().iter();
            statuses
                .flat_map(|status| {
                    let others = status["unreached"].as_array().into_iter().flatten();
                    others.map(|other| json!([status["seen_by"], other[0]]))
                })
                .collect::<Vec<_>>()
        };
        world.network.netsplit(&[1], &[2]);
        until("both report it", async || {
            unreachable() == [json!([0, 1]), json!([1, 0])]
        })
        .await;
        world.network.heal();
        until("no node reports the partition", async || unreachable().is_empty()).await;
    });
}
