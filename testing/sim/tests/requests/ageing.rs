//! One key of each kind keeps its exact value and a bounded size through restarts, crashes and replacements.

use dynamo_core::retry::RETRY_WINDOW_MS;
use dynamo_proto::v1;
use dynamo_sim::host::{self, net};

use self::{
    keys::{KINDS, Kind},
    region::{GRACE_MS, Node, Region},
};
use super::harness::{get, put};

mod keys;
mod region;

const SWEEP_MS: u64 = 10;
const CONTEXT_BYTES_MAX: usize = 2 << 10;
/// The members and past rings that a gossip digest may list.
const DIGEST_ENTRIES_MAX: usize = 4;
const METADATA_BYTES_MAX: usize = 32 << 10;
/// Long enough for op IDs to expire, and for both rounds of a compaction.
const QUIET_MS: u64 = RETRY_WINDOW_MS + 5 * GRACE_MS;
const RESTARTS_PER_QUIET_PERIOD: usize = 100;

/// Repeats `attempt` until it succeeds. Panics with its error after two simulated minutes.
async fn wait_for<T>(description: &str, mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> T {
    let deadline_ms = host::now_ms() + 120_000;
    loop {
        match Box::pin(attempt()).await {
            Ok(result) => return result,
            Err(error) => assert!(host::now_ms() < deadline_ms, "{description}: {error:#}"),
        }
        host::sleep(100).await;
    }
}

/// Lets a quiet period pass, and returns the bytes per second that all nodes sent at its end.
async fn wait_quiet() -> u64 {
    host::sleep(QUIET_MS).await;
    let before = net::bytes_sent();
    host::sleep(20_000).await;
    (net::bytes_sent() - before) / 20
}

/// Prints and checks the sizes on all nodes, and checks the values.
async fn check_sizes(regions: &[Region], step: usize) {
    let nodes = || regions.iter().flat_map(|region| &region.nodes);
    for kind in KINDS {
        let fresh = kind.fresh_bytes(&regions[0].nodes[0], step).await;
        let (mut record, mut context) = (0, 0);
        for node in nodes() {
            record = node.record_bytes(&kind.bucket(), keys::KEY).max(record);
            context = kind.wait_for_value(node, step).await.len().max(context);
        }
        println!("  {kind:?}: record {record} B (fresh {fresh} B), context {context} B");
        assert!(record <= 2 * fresh + 1024, "the record of {kind:?} is too large");
        assert!(
            context <= CONTEXT_BYTES_MAX,
            "the context of {kind:?} is too large"
        );
    }
    for node in nodes() {
        let gossip = node.view().compact_digest();
        let (digest, metadata) = (gossip.members.len() + gossip.log.len(), node.metadata_bytes());
        println!(
            "  {}: gossip digest {digest} entries, metadata {metadata} B",
            node.name
        );
        assert!(digest <= DIGEST_ENTRIES_MAX && metadata <= METADATA_BYTES_MAX);
    }
}

async fn age(region_count: usize) {
    let (restarts, restarts_per_replacement): (usize, usize) = if dynamo_history::is_exhaustive() {
        (1000, 20)
    } else {
        (36, 12)
    };
    let mut regions: Vec<Region> = (0..region_count)
        .map(|index| Region::start(index, region_count))
        .collect();
    for region in &regions {
        region.bootstrap().await;
    }
    for region in &regions {
        region.wait_healthy().await;
    }
    for kind in KINDS {
        for region in &regions {
            kind.create_bucket(&region.nodes[0]).await;
        }
    }
    let mut first_traffic = None;
    for step in 1..=restarts {
        let (region, slot) = (&regions[step % region_count], step % 3);
        region.nodes[slot].restart(step % 5 < 3).await;
        region.wait_healthy().await;
        // The restarted node coordinates the writes, so each incarnation becomes an actor of every key.
        for kind in KINDS {
            Box::pin(kind.advance(&region.nodes[slot], step)).await;
        }
        if step.is_multiple_of(restarts_per_replacement) {
            let number = step / restarts_per_replacement;
            regions[number % region_count]
                .replace_oldest(number % 4 < 2)
                .await;
        }
        if step == 10 || step == restarts || step.is_multiple_of(RESTARTS_PER_QUIET_PERIOD) {
            let traffic = wait_quiet().await;
            println!("after {step} restarts: idle traffic {traffic} B/s");
            Box::pin(check_sizes(&regions, step)).await;
            assert!(
                traffic <= *first_traffic.get_or_insert(traffic) * 3 / 2,
                "idle traffic has grown"
            );
        }
    }
}

#[test]
fn sizes_stay_bounded_in_one_cluster() {
    host::run(1, SWEEP_MS, Box::pin(age(1))).unwrap();
}

#[test]
fn sizes_stay_bounded_in_two_regions() {
    host::run(1, SWEEP_MS, Box::pin(age(2))).unwrap();
}

#[test]
fn isolated_rolled_back_node_keeps_its_snapshot_time_and_updates_no_old_counter() {
    let scenario = async {
        let region = Region::start(0, 1);
        region.bootstrap().await;
        region.wait_healthy().await;
        let node = &region.nodes[0];
        Kind::Counter.create_bucket(node).await;
        Kind::Counter.advance(node, 1).await;
        host::sleep(GRACE_MS).await;
        let (roll_back, snapshot_ms) = (node.snapshot(), node.snapshot_time_ms());
        Kind::Counter.advance(node, 2).await;
        host::sleep(QUIET_MS).await;
        region.nodes[1].kill();
        region.nodes[2].kill();
        roll_back();
        // Outlasts the time for which the node rejects reads.
        host::sleep(10_000).await;
        let update = v1::UpdateRequest {
            bucket: Kind::Counter.bucket(),
            key: keys::KEY.into(),
            operation: Some(v1::update_request::Operation::Increment(1)),
            ..v1::UpdateRequest::default()
        };
        let status = node.kv().update(update).await.unwrap_err();
        assert!(status.message().contains("not stale"), "{status}");
        // The snapshot may lack the last timestamp, which is not synced.
        assert!(node.snapshot_time_ms() <= snapshot_ms);
    };
    host::run(1, SWEEP_MS, Box::pin(scenario)).unwrap();
}

/// Each node stalls in turn, because the load balancer decides which of them receives the notifications.
#[test]
fn writes_reach_a_region_in_which_one_disk_is_stalled() {
    const STALL_MS: u64 = 60_000;
    let scenario = async {
        let regions = [0, 1].map(|index| Region::start(index, 2));
        for region in &regions {
            region.bootstrap().await;
        }
        let [target, source] = &regions;
        for stalled in 0..3 {
            target.wait_healthy().await;
            source.wait_healthy().await;
            target.nodes[stalled].stall_disk(STALL_MS);
            let write = async |node: &Node, key: &str| node.kv().put(put(key, "v", 2)).await.unwrap();
            // Before the stall is detected, each node sends more notifications than it may have in flight.
            for (number, node) in (0..300).zip(source.nodes.iter().cycle()) {
                write(node, &format!("early-{stalled}-{number}")).await;
            }
            host::sleep(15_000).await;
            for (index, node) in target.nodes.iter().enumerate() {
                assert_eq!(
                    node.serves_other_regions().await,
                    index != stalled,
                    "{}",
                    node.name
                );
            }
            let keys: Vec<String> = (0..12).map(|number| format!("{stalled}-{number}")).collect();
            for (key, node) in keys.iter().zip(source.nodes.iter().cycle()) {
                write(node, key).await;
            }
            host::sleep(2000).await;
            for key in &keys {
                let found = target.nodes[(stalled + 1) % 3].kv().get(get(key)).await;
                assert!(found.is_ok(), "{key}: {found:?}");
            }
        }
    };
    host::run(1, SWEEP_MS, Box::pin(scenario)).unwrap();
}
