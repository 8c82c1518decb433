//! Checks on a three-node cluster that a small update of a large set or map does little work, in counts that
//! do not depend on the machine: allocations, bytes sent to replicas, and bytes written to the logs.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

#[path = "../cluster/harness.rs"]
#[allow(dead_code, reason = "the other test target uses all of it")]
mod harness;

use alloc_tracker::Session;
use bytes::Bytes;
use dynamo_proto::{
    admin::{Bucket, bucket::Conflict},
    v1::{self, field_update, typed_value, update_request::Operation},
};
use harness::{Cluster, ClusterSpec, count, no_repair, until_ok};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::Mutex,
};

/// Counts the allocations of every thread in this process.
#[global_allocator]
static ALLOCATOR: alloc_tracker::Allocator<std::alloc::System> = alloc_tracker::Allocator::system();
/// Runs one test at a time, so that no test counts another test's allocations.
static EXCLUSIVE: Mutex<()> = Mutex::const_new(());

const SMALL: u64 = 100;
const LARGE: u64 = 30_000;
/// The number of updates per measurement.
const UPDATES: u64 = 100;
/// Less than the size of a value with [`LARGE`] entries.
const LARGE_BYTES: u64 = 450_000;

/// A kind of value, named like its key.
#[derive(Debug, Clone, Copy)]
enum Shape {
    Set,
    Counters,
    Registers,
    /// A map with one set field.
    SetField,
}

impl Shape {
    fn bucket(self) -> &'static str {
        if matches!(self, Self::Set) { "sets" } else { "maps" }
    }

    /// Returns the operation that adds or removes the entries with these numbers.
    fn operation(self, numbers: impl Iterator<Item = u64>, is_removal: bool) -> Operation {
        // The multiplication spreads consecutive numbers over the whole value.
        let names: Vec<Bytes> = numbers
            .map(|number| format!("entry-{:06}", number * 7_919 % 999_983).into())
            .collect();
        let mut set = v1::SetUpdate::default();
        (if is_removal { &mut set.remove } else { &mut set.add }).clone_from(&names);
        let (names, operation) = match self {
            Self::Set => return Operation::Set(set),
            Self::SetField => (vec!["members".into()], field_update::Operation::Set(set)),
            _ if is_removal => (names, field_update::Operation::Remove(true)),
            Self::Counters => (names, field_update::Operation::Increment(1)),
            Self::Registers => (names, field_update::Operation::Register("v".into())),
        };
        let field = |name| v1::FieldUpdate {
            name,
            operation: Some(operation.clone()),
        };
        let fields = names.into_iter().map(field).collect();
        Operation::Map(v1::MapUpdate { fields })
    }
}

/// One key of the cluster under test.
struct Value<'a> {
    cluster: &'a Cluster,
    shape: Shape,
    key: String,
}

/// The average cost of one update, summed over the nodes. Allocations include those of the test's client.
#[derive(Debug)]
struct Cost {
    allocations: u64,
    sent_bytes: u64,
    log_bytes: u64,
}

impl<'a> Value<'a> {
    async fn create(cluster: &'a Cluster, shape: Shape, entries: u64) -> Self {
        let key = format!("{shape:?}-{entries}");
        let value = Self { cluster, shape, key };
        for first in (0..entries).step_by(1_000) {
            let operation = shape.operation(first..entries.min(first + 1_000), false);
            value.update(0, operation, Bytes::new()).await;
        }
        value
    }

    async fn update(&self, node: usize, operation: Operation, context: Bytes) {
        let request = v1::UpdateRequest {
            bucket: self.shape.bucket().to_owned(),
            key: self.key.clone().into(),
            operation: Some(operation),
            context,
            w: count(3),
            ..v1::UpdateRequest::default()
        };
        self.cluster.kv(node).update(request).await.unwrap();
    }

    async fn add(&self, node: usize, number: u64) {
        let operation = self.shape.operation(number..=number, false);
        self.update(node, operation, Bytes::new()).await;
    }

    /// Reads all replicas. Returns the number of entries and the context.
    async fn read(&self, node: usize) -> (u64, Bytes) {
        let request = v1::GetRequest {
            bucket: self.shape.bucket().to_owned(),
            key: self.key.clone().into(),
            r: count(3),
            pr: count(3),
            ..v1::GetRequest::default()
        };
        let get = || async { self.cluster.kv(node).get(request.clone()).await };
        let response = until_ok("all replicas respond", get).await.into_inner();
        (count_entries(&response.typed.unwrap()), response.context)
    }

    /// Measures [`UPDATES`] updates through all nodes in turn, which add and remove entries alternately.
    async fn measure(&self) -> Cost {
        let (entries, context) = self.read(0).await;
        // A node sends its first write of the key whole.
        for number in 0..6 {
            self.add(number as usize % 3, 2 * LARGE + number).await;
        }
        let [sent_before, log_before] = byte_counters(self.cluster).await;
        let session = Session::new().no_stdout().no_file();
        let span = session.operation("updates").measure_process().iterations(1);
        for number in 0..UPDATES / 2 {
            self.add(number as usize % 3, LARGE + number).await;
            let removal = self.shape.operation(number..=number, true);
            self.update(number as usize % 3, removal, context.clone()).await;
        }
        drop(span);
        let [sent, log] = byte_counters(self.cluster).await;
        self.assert_replicas_are_equal().await;
        assert_eq!(self.read(1).await.0, entries + 6);
        let report = session.to_report();
        Cost {
            allocations: report.operations().next().unwrap().1.total_allocations_count() / UPDATES,
            sent_bytes: (sent - sent_before) / UPDATES,
            log_bytes: (log - log_before) / UPDATES,
        }
    }

    async fn assert_replicas_are_equal(&self) {
        let digests = self.cluster.digests(self.shape.bucket(), &self.key).await;
        assert_eq!(digests.len(), 1, "{}", self.key);
    }
}

fn count_entries(value: &v1::TypedValue) -> u64 {
    match &value.value {
        Some(typed_value::Value::Set(set)) => set.members.len() as u64,
        Some(typed_value::Value::Map(map)) => {
            let values = map.fields.iter().filter_map(|field| field.value.as_ref());
            values.map(count_entries).sum()
        }
        _ => 1,
    }
}

/// Returns the total bytes of requests to replicas, and of the write-ahead logs.
async fn byte_counters(cluster: &Cluster) -> [u64; 2] {
    let requests = r#"direction="sent",from="nodes",kind="requests""#;
    [
        cluster
            .metric_sum("dynamo_stream_message_bytes_total", requests)
            .await,
        cluster.metric_sum("dynamo_store_log_bytes_total", "").await,
    ]
}

/// Starts three nodes that repair nothing in the background, with a bucket for sets and one for maps.
async fn start() -> Cluster {
    let spec = ClusterSpec {
        configure: |config| {
            no_repair(config);
            // Reading an uncached record applies its patches, whose number is random.
            config.limits.block_cache_bytes = Some(256 << 20);
            config.limits.peer_timeout_ms = 30_000;
            config.limits.request_timeout_ms = 30_000;
        },
        ..ClusterSpec::new(3, 0)
    };
    let cluster = Cluster::start(spec).await;
    for (name, conflict) in [("sets", Conflict::Set), ("maps", Conflict::Map)] {
        let bucket = Bucket {
            name: name.to_owned(),
            conflict: conflict.into(),
            ..Bucket::default()
        };
        cluster.set_bucket(bucket).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn cost_of_a_small_update_is_not_proportional_to_the_value() {
    let _exclusive = EXCLUSIVE.lock().await;
    let cluster = start().await;
    for shape in [Shape::Set, Shape::Counters, Shape::Registers, Shape::SetField] {
        let small = Value::create(&cluster, shape, SMALL).await.measure().await;
        let large = Value::create(&cluster, shape, LARGE).await;
        // The first update is the base of the patches.
        large.add(0, 0).await;
        let large = large.measure().await;
        let costs = format!("{shape:?}: {small:?} when small, {large:?} when large");
        println!("{costs}");
        // Decoding allocates at least once per entry.
        assert!(large.allocations < small.allocations + LARGE / 10, "{costs}");
        assert!(large.sent_bytes < 2_000, "{costs}");
        // Each of three nodes stores one in 64 versions whole, on average.
        assert!(large.log_bytes < LARGE_BYTES, "{costs}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_adds_and_a_replica_without_the_base_lose_nothing() {
    let _exclusive = EXCLUSIVE.lock().await;
    let mut cluster = start().await;
    let set = Value::create(&cluster, Shape::Set, LARGE).await;
    let writer = async |writer: u64| {
        for number in 0..20 {
            set.add(writer as usize % 3, LARGE + 20 * writer + number).await;
        }
    };
    futures::future::join_all((0..6).map(writer)).await;
    set.assert_replicas_are_equal().await;
    set.add(0, 0).await;

    // The restart empties node 2's caches, while node 0 still has the base for its next patch.
    let Value { shape, key, .. } = set;
    cluster.restart_node(2).await;
    cluster.wait_ready().await;
    let cluster = &cluster;
    let set = Value { cluster, shape, key };
    assert_eq!(set.read(0).await.0, LARGE + 120);
    set.add(0, 2 * LARGE).await;
    set.assert_replicas_are_equal().await;
    assert_eq!(set.read(2).await.0, LARGE + 121);
}

#[tokio::test(flavor = "multi_thread")]
async fn http_update_omits_the_value_if_the_client_prefers_a_minimal_response() {
    let _exclusive = EXCLUSIVE.lock().await;
    let cluster = start().await;
    for (member, prefer, status, body) in [
        ("a", "return=minimal", 204, ""),
        ("b", r#"wait=1, Return = "minimal"; x"#, 204, ""),
        ("c", "return=representation", 200, "[\"a\",\"b\",\"c\"]\n"),
    ] {
        let mut stream = TcpStream::connect(cluster.node(0).client).await.unwrap();
        let headers =
            format!("host: localhost\r\nconnection: close\r\ncontent-length: 0\r\nprefer: {prefer}");
        let request = format!("POST /v1/sets/k?add={member} HTTP/1.1\r\n{headers}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        assert!(response.ends_with(&format!("\r\n\r\n{body}")), "{response}");
    }
}
