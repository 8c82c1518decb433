//! Soak test: with a TTL, disk use levels off at the highest write rate that the cluster sustains.
//!
//! Clients write new keys as fast as three nodes accept them. The grace period and the scan interval are a
//! sixtieth of their defaults, so one minute here stands for an hour. `GARBAGE_S` sets the duration and
//! `GARBAGE_VALUE_BYTES` the value size.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a panic fails the test")]

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use dynamo_client::{Context, Outcome, WriteOptions};
use dynamo_local::LocalRing;
use dynamo_test_cluster::{ProcessCluster, client, http_get, set_node_config};
use tokio::task::JoinSet;

const CONFIG: &str = "background: {gcGraceMs: 10000, gcIntervalMs: 5000}";
const TTL: Duration = Duration::from_secs(5);
/// More than the nodes admit at once, so that the background throttle is at its minimum.
const WRITERS: u64 = 1000;
const WRITERS_PER_CLIENT: u64 = 250;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

struct Sample {
    written: u64,
    removed: u64,
    disk_bytes: u64,
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

/// Returns the size of all files below `path`. Compactions remove files concurrently.
fn disk_bytes(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    entries.map(size).sum()
}

fn metric(ring: &LocalRing, name: &str) -> u64 {
    let value = |text: String| -> u64 {
        let lines = text.lines().filter(|line| line.starts_with(name));
        lines
            .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
            .sum()
    };
    ring.nodes()
        .iter()
        .map(|node| value(http_get(node.addresses().http, "/metrics")))
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_usage_levels_off_under_sustained_writes_of_expiring_keys() {
    let mut ring = ProcessCluster::start_with(3, 3, |settings| set_node_config(settings, CONFIG)).await;

    let value_bytes = setting("GARBAGE_VALUE_BYTES", 1024);
    let (written, mut writers) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
    let mut clients = Vec::new();
    for _ in 0..WRITERS / WRITERS_PER_CLIENT {
        clients.push(client(&ring).await);
    }
    for (writer, client) in (0..WRITERS).zip(clients.iter().cycle()) {
        let (client, written) = (client.clone(), Arc::clone(&written));
        writers.spawn(async move {
            // Not compressible, and different for each writer.
            let value: Bytes = (0..value_bytes).map(|_| rand::random::<u8>()).collect();
            let (context, options) = (
                Context::none(),
                WriteOptions {
                    ttl: Some(TTL),
                    ..WriteOptions::default()
                },
            );
            for number in 0..=u64::MAX {
                let put = client.put_with(format!("{writer}-{number}"), value.clone(), &context, &options);
                // A write that timed out has usually been applied.
                let is_rejected = put
                    .await
                    .is_err_and(|error| error.outcome() == Outcome::NotApplied);
                written.fetch_add((!is_rejected).into(), Relaxed);
            }
        });
    }

    let (mut samples, mut ticks) = (Vec::new(), tokio::time::interval(SAMPLE_INTERVAL));
    println!("seconds  written  removed  disk MiB  throttle  deferred");
    for tick in 0..=setting("GARBAGE_S", 360) / SAMPLE_INTERVAL.as_secs() {
        ticks.tick().await;
        let sample = Sample {
            written: written.load(Relaxed),
            removed: metric(&ring, "dynamo_gc_removed_total"),
            disk_bytes: disk_bytes(ring.dir()),
        };
        println!(
            "{:7} {:8} {:8} {:9} {:9} {:9}",
            tick * SAMPLE_INTERVAL.as_secs(),
            sample.written,
            sample.removed,
            sample.disk_bytes >> 20,
            metric(&ring, "dynamo_background_operations_per_second") / 3,
            metric(&ring, "dynamo_gc_deferred_total"),
        );
        samples.push(sample);
    }
    writers.shutdown().await;

    // The first third is the warm-up.
    let (middle, last) = samples[samples.len() / 3..].split_at(samples.len() / 3);
    let growth = |field: fn(&Sample) -> u64| {
        let peak = |samples: &[Sample]| samples.iter().map(field).max().unwrap();
        peak(last).saturating_sub(peak(middle))
    };
    let new_keys = growth(|sample| sample.written);
    assert!(new_keys > 10_000, "only {new_keys} writes in the last third");
    let uncollected = growth(|sample| sample.written.saturating_sub(sample.removed));
    assert!(
        uncollected < new_keys / 4,
        "{uncollected} more records after {new_keys} more writes"
    );
    let disk = growth(|sample| sample.disk_bytes);
    assert!(
        disk < 3 * new_keys * value_bytes / 4,
        "{disk} more bytes after {new_keys} more writes"
    );
    ring.stop("all").await.unwrap();
}
