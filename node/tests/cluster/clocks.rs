//! Tests with a configurable clock skew per node. The clock hook is process-wide, so each test runs in its
//! own process, and each node has its own runtime whose threads are tagged with the node's index.

use std::{
    cell::Cell,
    hash::{BuildHasher as _, RandomState},
    process::Command,
    sync::{
        OnceLock,
        atomic::{AtomicI64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_node::{Config, RunningNode, SimulatedClock};
use dynamo_proto::{
    admin::{Bucket, StatusRequest, bucket::Conflict},
    v1::{self, typed_value::Value, update_request::Operation},
};
use futures::{FutureExt as _, future::BoxFuture};
use tonic::Code;

use crate::harness::{Cluster, ClusterSpec, count, get, put, until, values};

const NODES: usize = 3;
const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

/// How far each node's clock is ahead, in milliseconds.
static AHEAD_MS: [AtomicI64; NODES] = [const { AtomicI64::new(0) }; NODES];

thread_local! {
    /// The index of the node that owns this thread.
    static NODE: Cell<Option<usize>> = const { Cell::new(None) };
}

fn set_clocks(ahead_ms: [i64; NODES]) {
    for (clock, ahead_ms) in AHEAD_MS.iter().zip(ahead_ms) {
        clock.store(ahead_ms, Relaxed);
    }
}

/// Runs a test in a child process in which each node has its own clock.
fn run_in_subprocess(test: &str, run: impl Future<Output = ()>) {
    const CHILD_ENV: &str = "DYNAMO_TEST_OWN_CLOCKS";
    if std::env::var_os(CHILD_ENV).is_none() {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let output = command
            .args([test, "--exact", "--nocapture"])
            .env(CHILD_ENV, "1")
            .output()
            .unwrap();
        let streams =
            [output.stdout, output.stderr].map(|streams| String::from_utf8_lossy(&streams).into_owned());
        assert!(
            output.status.success() && streams[0].contains("1 passed"),
            "{}",
            streams.join("\n")
        );
        return;
    }
    dynamo_node::simulate(SimulatedClock {
        monotonic: || {
            static START: OnceLock<Instant> = OnceLock::new();
            START.get_or_init(Instant::now).elapsed()
        },
        wall: || {
            let ahead_ms = NODE.get().map_or(0, |node| AHEAD_MS[node].load(Relaxed));
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
            Duration::from_millis((now.as_millis() as u64).saturating_add_signed(ahead_ms))
        },
        // Each `RandomState` has different hash keys, so the result is random.
        random: || RandomState::new().hash_one(0),
    });
    tokio::runtime::Runtime::new().unwrap().block_on(run);
}

/// Starts the next node on its own runtime.
fn start(config: Config) -> BoxFuture<'static, anyhow::Result<RunningNode>> {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let node = NEXT.fetch_add(1, Relaxed);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime
        .worker_threads(2)
        .enable_all()
        .on_thread_start(move || NODE.set(Some(node)));
    // The runtime lives until the process exits.
    let runtime = Box::leak(Box::new(runtime.build().unwrap()));
    let started = runtime.spawn(dynamo_node::start(config));
    async move { started.await.unwrap() }.boxed()
}

async fn start_with_buckets() -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        start,
        ..ClusterSpec::fast(NODES, 0)
    })
    .await;
    for (name, conflict) in [
        ("sessions", Conflict::Lww),
        ("names", Conflict::Register),
        ("counters", Conflict::Counter),
    ] {
        cluster
            .set_bucket(Bucket {
                name: name.into(),
                conflict: conflict.into(),
                ..Bucket::default()
            })
            .await;
    }
    cluster
}

async fn write(cluster: &Cluster, node: usize, key: &str, value: &'static str) {
    let request = v1::PutRequest {
        bucket: "sessions".into(),
        w: count(3),
        ..put(key, value, &Bytes::new())
    };
    cluster.put_ok(node, request).await;
    let request = v1::UpdateRequest {
        bucket: "names".into(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        operation: Some(Operation::Register(Bytes::from_static(value.as_bytes()))),
        w: count(3),
        ..v1::UpdateRequest::default()
    };
    cluster.kv(node).update(request).await.unwrap();
}

/// Asserts that every node returns `value` for `key`, in the `lww` bucket and in the register bucket.
async fn assert_value(cluster: &Cluster, key: &str, value: &'static str) {
    for node in 0..NODES {
        let request = |bucket: &str| v1::GetRequest {
            bucket: bucket.into(),
            ..get(key)
        };
        let plain = cluster
            .kv(node)
            .get(request("sessions"))
            .await
            .unwrap()
            .into_inner();
        assert_read!(values(&plain), [value]);
        let register = cluster.kv(node).get(request("names")).await.unwrap().into_inner();
        let register = register.typed.unwrap().value.unwrap();
        let Value::Register(register) = register else {
            panic!("{register:?} is not a register");
        };
        assert_eq!(register.value, value);
    }
}

#[test]
fn lww_writes_take_effect_after_skewed_clocks_are_corrected() {
    run_in_subprocess(
        "clocks::lww_writes_take_effect_after_skewed_clocks_are_corrected",
        async {
            let cluster = start_with_buckets().await;
            for skews_ms in [
                [HOUR_MS; NODES],
                [HOUR_MS, 0, 0],
                [0, -HOUR_MS, 2_000],
                [20 * YEAR_MS, -20 * YEAR_MS, 7_000 * YEAR_MS],
            ] {
                let keys: Vec<String> = (0..6).map(|number| format!("{skews_ms:?}-{number}")).collect();
                set_clocks(skews_ms);
                for (number, key) in keys.iter().enumerate() {
                    write(&cluster, number % NODES, key, "early").await;
                    assert_value(&cluster, key, "early").await;
                }
                set_clocks([0; NODES]);
                for (number, key) in keys.iter().enumerate() {
                    // Overwrite through the same node or a different one, and also write a new key.
                    let node = number / 2 % NODES;
                    write(&cluster, node, key, "late").await;
                    assert_value(&cluster, key, "late").await;
                    write(&cluster, node, &format!("new-{key}"), "late").await;
                    let delete = v1::DeleteRequest {
                        bucket: "sessions".into(),
                        key: Bytes::copy_from_slice(key.as_bytes()),
                        force: true,
                        ..v1::DeleteRequest::default()
                    };
                    cluster.kv(number % NODES).delete(delete).await.unwrap();
                    let request = v1::GetRequest {
                        bucket: "sessions".into(),
                        ..get(key)
                    };
                    assert_eq!(
                        cluster.kv(node).get(request).await.unwrap_err().code(),
                        Code::NotFound
                    );
                }
            }
        },
    );
}

#[test]
fn node_reports_its_clock_skew_relative_to_most_peers() {
    run_in_subprocess(
        "clocks::node_reports_its_clock_skew_relative_to_most_peers",
        async {
            let cluster = start_with_buckets().await;
            for (skews_ms, expected_s) in [
                ([HOUR_MS, 0, 0], [3_600, 0, 0]),
                ([0, 0, -HOUR_MS], [0, 0, -3_600]),
                ([0; NODES], [0; NODES]),
            ] {
                set_clocks(skews_ms);
                for (node, expected_s) in expected_s.into_iter().enumerate() {
                    let description = format!("{skews_ms:?}: node {node} reports {expected_s} s");
                    until(&description, || async {
                        (ahead_s(&cluster, node).await - f64::from(expected_s)).abs() < 2.0
                    })
                    .await;
                }
            }
        },
    );
}

#[test]
fn node_with_a_wrong_clock_hides_and_erases_no_value() {
    run_in_subprocess(
        "clocks::node_with_a_wrong_clock_hides_and_erases_no_value",
        async {
            let cluster = start_with_buckets().await;
            let increment = v1::UpdateRequest {
                bucket: "counters".into(),
                key: "visits".into(),
                operation: Some(Operation::Increment(1)),
                ttl_ms: HOUR_MS as u64,
                w: count(3),
                ..v1::UpdateRequest::default()
            };
            let get = v1::GetRequest {
                bucket: "counters".into(),
                ..get("visits")
            };
            cluster.kv(1).update(increment.clone()).await.unwrap();
            for (skew_ms, expected) in [(2 * HOUR_MS, 2), (-2 * HOUR_MS, 3), (0, 4)] {
                set_clocks([skew_ms, 0, 0]);
                cluster.kv(0).update(increment.clone()).await.unwrap();
                for node in 0..NODES {
                    let found = cluster.kv(node).get(get.clone()).await.unwrap().into_inner();
                    assert_eq!(
                        found.typed.unwrap().value,
                        Some(Value::Counter(expected)),
                        "{skew_ms}"
                    );
                    let status = cluster
                        .admin(node)
                        .status(StatusRequest {})
                        .await
                        .unwrap()
                        .into_inner();
                    let ahead_ms = if node == 0 { skew_ms } else { 0 };
                    assert!((status.clock_ahead_ms - ahead_ms).abs() < 2000, "{status:?}");
                }
            }
        },
    );
}

/// Returns the node's `dynamo_clock_ahead_seconds` metric, or `f64::MAX` if it is absent.
async fn ahead_s(cluster: &Cluster, node: usize) -> f64 {
    let (_, metrics) = cluster.http(node, "/metrics").await;
    let mut lines = metrics.lines();
    let ahead = lines.find_map(|line| line.strip_prefix("dynamo_clock_ahead_seconds "));
    ahead.map_or(f64::MAX, |ahead| ahead.parse().unwrap())
}
