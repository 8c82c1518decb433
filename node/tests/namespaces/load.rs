//! Load scenarios: a hot key, and sustained writes during a series of faults.

use std::sync::Arc;

use bytes::Bytes;
use dynamo_client::{Client, Context};
use dynamo_proto::fault::SetRequest;
use dynamo_test_cluster::{peak_kib, writers::numbers};
use futures::{StreamExt as _, future::join_all, stream};

use super::world::{ClusterSpec, World, name, scenario};

/// A quarter of the default limit, so that a slow machine can send all values within the client's deadline.
const VALUE_BYTES: usize = 256 << 10;
/// The maximum resident memory of a node, in KiB. Two copies of all values would exceed it.
const RSS_KIB_MAX: u64 = 192 << 10;

/// 500 writers concurrently put a value under one key without a context. The sibling limits reject the
/// excess, and other keys are unaffected.
#[test]
fn hot_key_hits_its_caps_without_affecting_other_keys() {
    let spec = ClusterSpec {
        configure: |config| {
            config.limits.value_bytes_max = VALUE_BYTES;
            config.limits.request_bytes_in_flight_max /= 4;
        },
        ..ClusterSpec::FIVE
    };
    scenario(spec, async |mut world: World| {
        const WRITERS: usize = 500;
        let client = world.client().await;
        let value = Bytes::from(vec![7; VALUE_BYTES]);
        let context = Context::none();
        let hot = join_all((0..WRITERS).map(|_| client.put("hot", value.clone(), &context)));
        let others = async {
            let probe_client = world.client().await;
            for number in 0..100 {
                probe_client
                    .put(format!("other-{number}"), "1", &context)
                    .await
                    .unwrap();
            }
        };
        let (hot, ()) = tokio::join!(hot, others);
        let errors = hot.iter().filter_map(|put| put.as_ref().err());
        let capped = errors
            .filter(|error| error.reason() == "TOO_MANY_SIBLINGS")
            .count();
        let accepted = hot.iter().flatten().count();
        let peaks: Vec<u64> = world
            .all_nodes()
            .iter()
            .map(|node| peak_kib(&world.ring, *node - 1))
            .collect();
        println!("{accepted} accepted, {capped} refused by the cap; RSS {peaks:?} KiB at most");
        assert!(
            accepted > 0 && capped > 0,
            "{:?}",
            hot.iter().find(|put| put.is_err())
        );
        assert!(peaks.iter().all(|peak| *peak < RSS_KIB_MAX), "{peaks:?}");
        world.wait_equal().await;
        let siblings = client.get("hot").await.unwrap().versions.len();
        assert!(siblings >= accepted, "{siblings}");
    });
}

/// Puts one key for each number in `range`, 32 at a time. Returns the errors of the puts that failed.
async fn put_numbers(client: &Client, range: std::ops::Range<u64>) -> Vec<String> {
    let context = Context::none();
    let puts = stream::iter(range).map(|number| {
        let context = &context;
        async move {
            client
                .put(format!("n-{number}"), number.to_string(), context)
                .await
                .err()
        }
    });
    let errors: Vec<_> = puts.buffer_unordered(32).collect().await;
    errors
        .into_iter()
        .flatten()
        .map(|error| error.to_string())
        .collect()
}

/// Every put is accepted within its deadline during a zone outage, a full disk on a fallback,
/// and rolling kills. Set `PUTS=200000` for the long version.
#[test]
fn every_put_is_accepted_during_node_and_zone_outages() {
    let spec = ClusterSpec {
        nodes: 6,
        ..ClusterSpec::FIVE
    };
    scenario(spec, async |mut world: World| {
        // Limits the puts per round, so that their hints are delivered before the wait times out.
        const ROUND_MAX: u64 = 20_000;
        let total: u64 = std::env::var("PUTS").map_or(8000, |puts| puts.parse().unwrap());
        let round = total.min(ROUND_MAX);
        let client = Arc::new(world.client().await);
        let start_time = std::time::Instant::now();
        let puts = |range: std::ops::Range<u64>| {
            let client = Arc::clone(&client);
            tokio::spawn(async move { put_numbers(&client, range).await })
        };
        let mut failed = Vec::new();
        for first in (0..total).step_by(round as usize) {
            // One zone is down, and one node's disk is full, so that node cannot store hints either.
            let full = SetRequest {
                disk_full: true,
                ..SetRequest::default()
            };
            world.set_faults(2, full).await;
            let load = puts(first..first + round / 4);
            world.ring.kill("zone-a").await.unwrap();
            failed.extend(load.await.unwrap());
            world.ring.start_nodes("zone-a").await.unwrap();
            world.set_faults(2, SetRequest::default()).await;
            // One zone is partitioned from the others.
            let load = puts(first + round / 4..first + round / 2);
            world.network.netsplit(&[3, 6], &[1, 2, 4, 5]);
            failed.extend(load.await.unwrap());
            world.network.heal();
            world.wait_equal().await;
            // Each node is killed and restarted in turn.
            let load = puts(first + round / 2..first + round);
            while !load.is_finished() {
                for node in world.all_nodes() {
                    world.ring.kill(&name(node)).await.unwrap();
                    world.ring.start_nodes("all").await.unwrap();
                }
            }
            failed.extend(load.await.unwrap());
            world.wait_equal().await;
        }
        println!(
            "{total} puts in {:.0} s, {} failed",
            start_time.elapsed().as_secs_f64(),
            failed.len()
        );
        assert!(
            failed.is_empty(),
            "{} of {total}: {:?}",
            failed.len(),
            &failed[..failed.len().min(5)]
        );
        world.wait_equal().await;
        let keys = (0..total).map(|number| (number, format!("n-{number}")));
        let reads = stream::iter(keys).map(|(number, key)| {
            let client = &client;
            async move { numbers(client.get(&key).await.unwrap().values()).contains(&number) }
        });
        let missing = reads
            .buffer_unordered(32)
            .filter(|is_present| std::future::ready(!is_present))
            .count()
            .await;
        assert_eq!(missing, 0);
    });
}
