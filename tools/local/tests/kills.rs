//! Nodes that are killed under load lose no acknowledged write, and count no retried write twice.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use dynamo_client::{Client, Conflict};
use dynamo_test_cluster::{
    ProcessCluster, client, lock_exclusive, wait_for_hint_delivery,
    writers::{Writers, check_history},
};
use dynamo_test_support::within_deadline;
use futures::future::join_all;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

/// Number of kills in the full test and in a regular test run.
const KILLS: (u64, u64) = (100, 30);
/// Random interval between kills. A node needs about this long to open its store, so some nodes are killed
/// during recovery and sometimes two or three are down at once.
const PAUSE_MS: std::ops::Range<u64> = 100..500;
/// How long a killed node stays down.
const DOWN_MS: std::ops::Range<u64> = 0..200;
const NODES: u32 = 5;
const WRITERS: u32 = 8;
const KEYS_PER_WRITER: u32 = 100;
/// Minimum number of acknowledged writes per kill for the test to be meaningful.
const ACKED_PER_KILL: u64 = 20;

/// With durability `every`, repeated `kill -9` at random moments under load loses no acknowledged write.
#[tokio::test(flavor = "multi_thread")]
async fn kills_lose_no_acknowledged_write() {
    let seed = std::env::var("SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!(
        "seed {seed} (set SEED to reuse it; the operating system's scheduling decisions are not replayed)"
    );
    let mut rng = SmallRng::seed_from_u64(seed);
    let _exclusive = lock_exclusive().await;
    let mut ring = ProcessCluster::start(NODES, 3).await;
    let client = client(&ring).await;
    let writers = Writers::start(&client, WRITERS, KEYS_PER_WRITER, seed);

    let start = Instant::now();
    let kills = dynamo_history::case_count(KILLS.0, KILLS.1);
    for _ in 0..kills {
        // This test needs random timing, so it sleeps instead of waiting for a condition.
        tokio::time::sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        let victim = format!("node-{}", rng.random_range(1..=NODES));
        ring.kill(&victim).await.unwrap();
        // The downtime is random too.
        tokio::time::sleep(Duration::from_millis(rng.random_range(DOWN_MS))).await;
        ring.launch(&victim).unwrap();
        let exited = ring.exited();
        assert!(
            exited.is_empty(),
            "seed {seed}: a node exited unexpectedly: {}",
            exited[0]
        );
    }
    let elapsed = start.elapsed();
    ring.ready().await.unwrap();
    let results = writers.stop().await;

    // Restart all nodes, so that the final reads come from disk.
    ring.kill("all").await.unwrap();
    ring.start_nodes("all").await.unwrap();
    wait_for_hint_delivery(&ring).await;
    let findings = check_history(&client, &results.history).await;
    let (acked, unknown, not_applied) = results.counts();
    println!(
        "{kills} kills in {:.0} s; {acked} writes acknowledged, {unknown} with unknown outcome, {not_applied} not applied, over {} keys",
        elapsed.as_secs_f32(),
        findings.keys,
    );
    assert!(findings.is_lossless(), "seed {seed}: {findings:#?}");
    assert!(
        acked >= ACKED_PER_KILL * kills,
        "seed {seed}: only {acked} writes were acknowledged: {:?}",
        results.failures
    );
    ring.stop("all").await.unwrap();
}

/// Increments in flight. Those at a node that is frozen or killed are retried at another node.
const INCREMENTERS: usize = 128;
/// Increments to complete during each fault, and after it. A counter itself retains only 256 op IDs per node.
const INCREMENTS_PER_STEP: i64 = 2000;

#[tokio::test(flavor = "multi_thread")]
async fn busy_counter_counts_each_increment_once_while_nodes_freeze_and_crash() {
    let _exclusive = lock_exclusive().await;
    let mut ring = ProcessCluster::start(3, 3).await;
    let builder = Client::builder().endpoints(ring.endpoints());
    let client = builder.deadline(Duration::from_secs(30)).connect().await.unwrap();
    let client = client.with_bucket("visits");
    client.ensure_bucket(Conflict::Counter, None).await.unwrap();

    let (acked, progress) = tokio::sync::watch::channel(0);
    let (is_done, failed, start) = (Cell::new(false), Cell::new(0), Instant::now());
    let increment = async || {
        while !is_done.get() {
            match client.update("visits", "home").increment(1).await {
                Ok(_) => acked.send_modify(|acked| *acked += 1),
                Err(error) if error.outcome() == dynamo_client::Outcome::NotApplied => {}
                Err(_) => failed.set(failed.get() + 1),
            }
        }
    };
    let step = async || {
        let (mut progress, target) = (progress.clone(), *progress.borrow() + INCREMENTS_PER_STEP);
        let reached = progress.wait_for(|acked| *acked >= target);
        within_deadline("increments continue", reached).await.unwrap();
    };
    let faults = async {
        for node in ["node-1", "node-2", "node-3"] {
            ring.pause(node).unwrap();
            step().await;
            ring.resume(node).unwrap();
            step().await;
            ring.kill(node).await.unwrap();
            step().await;
            ring.start_nodes(node).await.unwrap();
            step().await;
        }
        is_done.set(true);
    };
    tokio::join!(faults, join_all((0..INCREMENTERS).map(|_| increment())));
    let (acked, failed) = (*progress.borrow(), failed.get());
    let rate = acked as f64 / start.elapsed().as_secs_f64();

    wait_for_hint_delivery(&ring).await;
    let total = client.counter("home").get().await.unwrap();
    println!(
        "{acked} increments acknowledged at {rate:.0} per second, {failed} unknown; the counter is {total}"
    );
    assert!(
        (acked..=acked + failed).contains(&total),
        "{total} after {acked} increments and {failed} unknown"
    );
    ring.stop("all").await.unwrap();
}
