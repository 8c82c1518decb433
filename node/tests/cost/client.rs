//! The measuring client, on its own thread and runtime. It runs one operation at a time, and waits for the
//! servers to become idle between operations.

use std::{collections::BTreeMap, sync::Arc};

use alloc_tracker::Session;
use bytes::Bytes;
use dynamo_proto::v1::{
    self, Request, Requests, Responses, request::Request as RequestBody, response::Response as ResponseBody,
};
use dynamo_test_support::{eventually, within_deadline};
use futures::channel::mpsc;
use prost::Message as _;
use tonic::Streaming;

use crate::{
    harness::Cluster,
    kernel::{KERNEL_FIGURES, ServerThread},
};

/// The number of measured operations of each kind.
pub(crate) const OPERATIONS: u64 = 50;
/// The number of warm-up operations. Afterwards, growing numbers such as request ids encode as two bytes for
/// the rest of the test, and buffers have their final size.
const WARM_UP: u64 = 150;
/// The number of warm-up operations repeated one at a time, to determine the servers' idle task count.
const REPEATED: u64 = 20;
const VALUE_BYTES: usize = 1024;

/// The kind of operation being measured.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OperationKind {
    PutNew,
    PutOver,
    Get,
}

impl OperationKind {
    pub(crate) const ALL: [Self; 3] = [Self::PutNew, Self::PutOver, Self::Get];
}

/// Named totals over [`OPERATIONS`] operations, always in the same order.
pub(crate) type Figures = Vec<(&'static str, u64)>;

/// Figures taken from the nodes' metrics, as (figure name, metric name, label filter).
const METRICS: [(&str, &str, &str); 14] = [
    ("client requests", "dynamo_request_duration_seconds_count", ""),
    ("forwarded writes", "dynamo_forwards_total", ""),
    ("read repairs", "dynamo_read_repairs_total", ""),
    (
        "requests to replicas",
        "dynamo_stream_message_entries_total",
        r#"direction="sent",from="nodes",kind="requests""#,
    ),
    (
        "messages with requests",
        "dynamo_stream_messages_total",
        r#"direction="sent",from="nodes",kind="requests""#,
    ),
    (
        "bytes of requests",
        "dynamo_stream_message_bytes_total",
        r#"direction="sent",from="nodes",kind="requests""#,
    ),
    (
        "messages with answers",
        "dynamo_stream_messages_total",
        r#"direction="sent",from="nodes",kind="answers""#,
    ),
    (
        "bytes of answers",
        "dynamo_stream_message_bytes_total",
        r#"direction="sent",from="nodes",kind="answers""#,
    ),
    ("look-ups in stores", "dynamo_store_reads_total", ""),
    ("bytes read", "dynamo_store_read_bytes_total", ""),
    ("batches written", "dynamo_store_batches_total", ""),
    ("changes written", "dynamo_store_changes_total", ""),
    ("log bytes", "dynamo_store_log_bytes_total", ""),
    ("log syncs", "dynamo_store_log_syncs_total", ""),
];

pub(crate) struct Client {
    cluster: Arc<Cluster>,
    servers: ServerThread,
    requests: mpsc::UnboundedSender<Requests>,
    responses: Streaming<Responses>,
    last_id: u64,
    /// The number of server tasks that are alive when the servers are idle.
    idle_tasks: usize,
    /// The context returned by the last put of each key.
    contexts: BTreeMap<u64, Bytes>,
    /// The encoded size of this client's requests and responses.
    request_bytes: u64,
    response_bytes: u64,
}

impl Client {
    pub(crate) async fn new(cluster: Arc<Cluster>, servers: ServerThread) -> Self {
        let (requests, outgoing) = mpsc::unbounded();
        let responses = cluster.kv(0).serve(outgoing).await.unwrap().into_inner();
        Self {
            requests,
            responses,
            last_id: 0,
            cluster,
            servers,
            idle_tasks: usize::MAX,
            contexts: BTreeMap::new(),
            request_bytes: 0,
            response_bytes: 0,
        }
    }

    /// Initializes connections, streams and everything else that is created on first use.
    async fn warm_up(&mut self) {
        for key in 0..WARM_UP {
            self.put(key).await;
            self.get(key).await;
        }
        for key in 0..REPEATED {
            self.put(key).await;
            self.wait_until_idle().await;
            self.get(key).await;
            self.wait_until_idle().await;
        }
    }

    /// Measures the cost of [`OPERATIONS`] operations of each kind.
    pub(crate) async fn measure(mut self) -> [Figures; 3] {
        self.warm_up().await;
        let [first, second, third] = OperationKind::ALL;
        [
            self.measure_one(first).await,
            self.measure_one(second).await,
            self.measure_one(third).await,
        ]
    }

    async fn measure_one(&mut self, kind: OperationKind) -> Figures {
        let before = self.read_counters().await;
        self.wait_until_idle().await;
        let session = Session::new().no_stdout().no_file();
        let (process, client_thread) = (session.operation("everybody"), session.operation("me"));
        let spans = (
            process.measure_process().iterations(1),
            client_thread.measure_thread().iterations(1),
        );
        let mut samples = vec![self.servers.counters()];
        for key in WARM_UP..WARM_UP + OPERATIONS {
            match kind {
                OperationKind::PutNew | OperationKind::PutOver => self.put(key).await,
                OperationKind::Get => self.get(key).await,
            }
            self.wait_until_idle().await;
            samples.push(self.servers.counters());
        }
        drop(spans);
        let mut measured = self.read_counters().await;
        for ((_, count), (_, before)) in measured.iter_mut().zip(before) {
            *count -= before;
        }
        // The median, because HTTP/2 flow control adds a message to some operations.
        for (index, name) in KERNEL_FIGURES.into_iter().enumerate() {
            let mut counts: Vec<_> = samples
                .windows(2)
                .map(|pair| pair[1][index] - pair[0][index])
                .collect();
            counts.sort_unstable();
            measured.push((name, counts[counts.len() / 2] * OPERATIONS));
        }
        measured.extend(server_allocations(&session));
        measured
    }

    /// Returns the cumulative values of all figures except allocations.
    async fn read_counters(&self) -> Figures {
        let mut counters = vec![
            ("bytes of client requests", self.request_bytes),
            ("bytes of client responses", self.response_bytes),
        ];
        for (name, metric, label) in METRICS {
            counters.push((name, self.cluster.metric_sum(metric, label).await));
        }
        counters
    }

    /// Waits until the servers are idle, including any work that follows the last reply.
    async fn wait_until_idle(&mut self) {
        eventually("the servers are idle", || {
            let metrics = self.servers.runtime.metrics();
            let tasks = metrics.num_alive_tasks();
            // An odd count means that the worker is parked.
            let is_idle = metrics.worker_park_unpark_count(0) % 2 == 1 && tasks <= self.idle_tasks;
            if is_idle {
                self.idle_tasks = tasks;
            }
            is_idle
        })
        .await;
    }

    /// Sends a request on the multiplexed stream, as clients do. The nodes' timers are paused.
    async fn send(&mut self, body: RequestBody) -> ResponseBody {
        self.last_id += 1;
        let request = Request {
            id: self.last_id,
            request: Some(body),
            ..Request::default()
        };
        let requests = Requests {
            requests: vec![request],
        };
        self.request_bytes += requests.encoded_len() as u64;
        self.requests.unbounded_send(requests).unwrap();
        let message = within_deadline("the node responds", self.responses.message()).await;
        let mut responses = message.unwrap().unwrap();
        self.response_bytes += responses.encoded_len() as u64;
        assert_eq!(responses.responses.len(), 1);
        responses.responses.remove(0).response.unwrap()
    }

    async fn put(&mut self, key: u64) {
        let request = v1::PutRequest {
            key: key_name(key),
            value: vec![b'v'; VALUE_BYTES].into(),
            context: self.contexts.get(&key).cloned().unwrap_or_default(),
            ..v1::PutRequest::default()
        };
        let ResponseBody::Put(response) = self.send(RequestBody::Put(request)).await else {
            panic!("unexpected response to a put");
        };
        self.contexts.insert(key, response.context);
    }

    async fn get(&mut self, key: u64) {
        let request = v1::GetRequest {
            key: key_name(key),
            ..v1::GetRequest::default()
        };
        let ResponseBody::Get(response) = self.send(RequestBody::Get(request)).await else {
            panic!("unexpected response to a get");
        };
        assert_eq!(response.versions.len(), 1);
    }
}

/// Returns a 24-byte key name for any `key`.
fn key_name(key: u64) -> Bytes {
    format!("user{key:020}").into()
}

/// Returns the allocations made by all threads except this one.
fn server_allocations(session: &Session) -> Figures {
    let report = session.to_report();
    let operations: BTreeMap<_, _> = report.operations().collect();
    let (process, client_thread) = (operations["everybody"], operations["me"]);
    vec![
        (
            "allocations",
            process.total_allocations_count() - client_thread.total_allocations_count(),
        ),
        (
            "bytes allocated",
            process.total_bytes_allocated() - client_thread.total_bytes_allocated(),
        ),
    ]
}
