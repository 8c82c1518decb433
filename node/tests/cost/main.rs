//! Measures the cost of one put and one get on a three-node cluster in machine-independent counts: messages,
//! bytes, lookups, log writes, system calls and allocations. No timings are measured. A code change that
//! alters a figure must update [`COSTS`].
//!
//! Only one operation runs at a time, so operations never share a message or a commit. The servers' clock is
//! paused during the measurement, so gossip, probes, pings and background work do not interfere.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

#[path = "../cluster/harness.rs"]
#[allow(dead_code, reason = "the other test target uses all of it")]
mod harness;

mod client;

mod host;

mod clock;

mod kernel;

use std::{fmt::Write as _, sync::Arc};

use client::{Client, Figures, OPERATIONS, OperationKind};
use clock::PausedClock;
use dynamo_node::Config;
use futures::FutureExt as _;
use harness::{Cluster, ClusterSpec};
use host::NON_BLOCKING;
use kernel::ServerThread;
use tokio::{runtime, sync::oneshot};

/// Counts the allocations of every thread in this process.
#[global_allocator]
static ALLOCATOR: alloc_tracker::Allocator<std::alloc::System> = alloc_tracker::Allocator::system();

/// The cost of one operation, summed over all three nodes, with N=3, R=W=2, durability `every`, 24-byte keys,
/// 1,024-byte values and no faults. To update the table, paste the output of a failing run and explain the
/// difference in the commit message.
#[rustfmt::skip]
const COSTS: &[Cost] = &[
    // Columns: figure, [put of a new key, overwriting put, get], tolerance.
    ("bytes of client requests",  [  1062,   1107,     33],   0),
    ("bytes of client responses", [    86,     86,   1121],   0),
    ("client requests",           [     1,      1,      1],   0),
    ("forwarded writes",          [     0,      0,      0],   0),
    ("read repairs",              [     0,      0,      0],   0),
    ("requests to replicas",      [     2,      2,      1],   0),
    ("messages with requests",    [     2,      2,      1],   0),
    ("bytes of requests",         [  2354,   2400,    124],   0),
    ("messages with answers",     [     2,      2,      1],   0),
    ("bytes of answers",          [    18,     18,      9],   0),
    ("look-ups in stores",        [     4,      0,      0],   0),
    ("bytes read",                [     0,      0,      0],   0),
    ("batches written",           [     3,      3,      0],   0),
    ("changes written",           [     7,      4,      0],   0),
    ("log bytes",                 [  3534,   3402,      0],   0),
    ("log syncs",                 [     3,      3,      0],   0),
    ("write system calls",        [     8,      8,      3],   0),
    ("waits for events",          [     3,      3,      3],   0),
    ("allocations",               [   163,    164,     54],   1),
    ("bytes allocated",           [ 63349,  69051,  17417], 200),
];

/// A row of [`COSTS`]: the figure's name, its values (put of a new key, overwriting put with a context, get),
/// and the tolerance.
type Cost = (&'static str, [u64; 3], u64);

/// Sets background work to its longest intervals, and uses long request timeouts.
fn disable_background_work(config: &mut Config) {
    const DAY_MS: u64 = 86_400_000;
    config.background.hints_interval_ms = DAY_MS / 24;
    config.background.exchange_interval_ms = DAY_MS;
    config.background.gc_interval_ms = DAY_MS;
    config.limits.peer_timeout_ms = 30_000;
    config.limits.request_timeout_ms = 30_000;
}

#[test]
fn put_and_get_costs_match_the_expected_table() {
    clock::simulate();
    let servers = runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let measured = servers.block_on(async {
        let cluster = Arc::new(
            Cluster::start(ClusterSpec {
                configure: disable_background_work,
                start: |config| dynamo_node::start_on(NON_BLOCKING, config).boxed(),
                ..ClusterSpec::new(3, 0)
            })
            .await,
        );
        let paused_clock = PausedClock::new();
        let (done, measured) = oneshot::channel();
        let (thread, for_client) = (ServerThread::current(), Arc::clone(&cluster));
        let client = std::thread::spawn(move || {
            let runtime = runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            let figures = runtime.block_on(async { Client::new(for_client, thread).await.measure().await });
            done.send(figures).unwrap();
        });
        let measured = measured.await;
        client.join().unwrap();
        drop(paused_clock);
        let mut cluster = Arc::into_inner(cluster).unwrap();
        for index in 0..3 {
            cluster.stop_node(index).await;
        }
        measured.unwrap()
    });
    let differences = differences(&measured);
    assert!(
        differences.is_empty(),
        "measured costs differ from COSTS in node/tests/cost/main.rs:\n{differences}\nUpdated table:\n{}",
        table(&measured)
    );
}

/// Describes the measured figures that differ from [`COSTS`].
fn differences(measured: &[Figures; 3]) -> String {
    let mut text = String::new();
    let mut listed = COSTS.iter();
    for (row, (name, _)) in measured[0].iter().enumerate() {
        let Some((_, expected, tolerance)) = listed.next().filter(|(listed, ..)| listed == name) else {
            return format!("row {row} must be {name:?}\n");
        };
        for ((kind, figures), expected) in OperationKind::ALL.iter().zip(measured).zip(expected) {
            let total = figures[row].1;
            if total.abs_diff(expected * OPERATIONS) > tolerance * OPERATIONS {
                let actual = total as f64 / OPERATIONS as f64;
                writeln!(text, "{name} of a {kind:?}: {actual}, was {expected}").unwrap();
            }
        }
    }
    assert!(listed.next().is_none(), "COSTS has a row that nothing counts");
    text
}

/// Formats the measured figures as a replacement for [`COSTS`].
fn table(measured: &[Figures; 3]) -> String {
    let mut text = String::new();
    for (row, (name, _)) in measured[0].iter().enumerate() {
        let listed = COSTS.iter().find(|(listed, ..)| listed == name);
        let tolerance = listed.map_or(0, |(_, _, tolerance)| *tolerance);
        let [new, overwrite, get] =
            [0, 1, 2].map(|kind| (measured[kind][row].1 + OPERATIONS / 2) / OPERATIONS);
        let name = format!("{name:?},");
        writeln!(
            text,
            "    ({name:<29}[{new:>6}, {overwrite:>6}, {get:>6}], {tolerance:>3}),"
        )
        .unwrap();
    }
    text
}
