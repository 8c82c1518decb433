//! The memory budget: stalled clients stay within it, and do not affect healthy clients.

use std::{io, net::SocketAddr};

use bytes::Bytes;
use dynamo_node::{Config, Host, Machine, Stores};
use dynamo_proto::v1::{
    self,
    key_value_client::KeyValueClient,
    watch_request::What::{Key, Prefix},
};
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
};
use tonic::{Code, transport::Channel};

use crate::{
    harness::{Cluster, ClusterSpec, get, put, until, until_ok},
    watches::{Watch, request},
};

const MIB: u64 = 1 << 20;
/// The memory budgets that result from a limit of 128 MiB.
const WATCH_VALUES: u64 = 16 * MIB;
const WATCH_EVENTS: u64 = 8 * MIB;
const RESPONSES: u64 = 8 * MIB;
const NO_CONTEXT: Bytes = Bytes::new();

/// A machine that reports a memory limit of 128 MiB.
struct SmallMachine;

impl Host for SmallMachine {
    type Listener = <Machine as Host>::Listener;

    async fn listen(&self, address: SocketAddr) -> io::Result<Self::Listener> {
        Machine.listen(address).await
    }

    fn connect(&self, address: &str) -> impl Future<Output = io::Result<TcpStream>> + Send + 'static {
        Machine.connect(address)
    }

    async fn open(&self, config: &Config) -> anyhow::Result<Stores> {
        Machine.open(config).await
    }

    fn memory_limit(&self) -> Option<usize> {
        Some(128 << 20)
    }
}

async fn small_node() -> Cluster {
    Cluster::start(ClusterSpec {
        start: |config| dynamo_node::start_on(SmallMachine, config).boxed(),
        ..ClusterSpec::new(1, 0).with_factor(1)
    })
    .await
}

async fn used_bytes(cluster: &Cluster, consumer: &str) -> u64 {
    cluster.metric(0, "dynamo_memory_used_bytes", consumer).await
}

/// Sends a GET and reads the response up to `last_read`, then stops reading.
async fn stalled_http(cluster: &Cluster, path: &str, last_read: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut stream = socket.connect(cluster.node(0).client).await.unwrap();
    let request = format!("GET /v1/default{path} HTTP/1.1\r\nhost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(last_read.as_bytes()) {
        response.push(stream.read_u8().await.unwrap());
    }
    stream
}

/// Returns a client on its own connection, whose streams stall after 16 KiB unless they are read.
fn small_window_client(cluster: &Cluster) -> KeyValueClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{}", cluster.node(0).client)).unwrap();
    KeyValueClient::new(endpoint.initial_stream_window_size(16 << 10).connect_lazy())
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_watchers_of_one_prefix_share_one_encoded_event() {
    let cluster = small_node().await;
    assert_eq!(
        cluster.metric(0, "dynamo_memory_limit_bytes", "").await,
        128 * MIB
    );
    let budget = cluster.metric(0, "dynamo_memory_budget_bytes", "watch_events");
    assert_eq!(budget.await, WATCH_EVENTS);
    let (mut http, mut grpc) = (Vec::new(), Vec::new());
    for _ in 0..30 {
        http.push(stalled_http(&cluster, "?watch", "event: ready").await);
        let watch = Watch::open(small_window_client(&cluster), request(Prefix(Bytes::new())));
        grpc.push(watch.await.unwrap());
    }
    let mut healthy = Watch::open_at(&cluster, 0, Prefix(Bytes::new())).await;
    let value = "x".repeat(1_000_000);
    for count in 1..=4 {
        cluster
            .put_ok(0, put(&count.to_string(), &value, &NO_CONTEXT))
            .await;
        healthy.until(|watch| watch.entries.len() == count).await.unwrap();
    }
    // One copy for each of the two encodings.
    until("only the first event is pinned", || async {
        (2_000_000..2_100_000).contains(&used_bytes(&cluster, "watch_events").await)
    })
    .await;
    assert!(cluster.metric(0, "dynamo_watches_bytes", "").await > 6_000_000);
    assert_eq!(
        cluster
            .metric(0, "dynamo_stalled_responses_evicted_total", "")
            .await,
        0
    );
    grpc[0].until(|watch| watch.entries.len() == 4).await.unwrap();
    drop((http, grpc, healthy));
    until("all memory is released", || async {
        cluster.metric(0, "dynamo_watches_bytes", "").await == 0
    })
    .await;
}

/// Each thread may exceed the budget by one event, so the number of threads is fixed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_watchers_of_many_keys_stay_within_the_budget_and_starve_no_watcher() {
    let cluster = small_node().await;
    let (mut http, mut grpc) = (Vec::new(), Vec::new());
    for number in 0..12 {
        let key = format!("key-{number}");
        http.push(stalled_http(&cluster, &format!("/{key}?watch"), "event: ready").await);
        let watch = Watch::open(small_window_client(&cluster), request(Key(key.into())));
        grpc.push(watch.await.unwrap());
    }
    let mut healthy = Watch::open_at(&cluster, 0, Key("healthy".into())).await;
    // JSON escapes each NUL as six bytes, so the stalled events would take 42 MB.
    let value = "\0".repeat(500_000);
    let assert_within_budget = async || {
        let bytes = used_bytes(&cluster, "watch_events").await;
        assert!(bytes < WATCH_EVENTS + 4 * MIB, "{bytes}");
    };
    for number in 0..12 {
        cluster
            .put_ok(0, put(&format!("key-{number}"), &value, &NO_CONTEXT))
            .await;
        assert_within_budget().await;
    }
    cluster.put_ok(0, put("healthy", &value, &NO_CONTEXT)).await;
    healthy.until(|watch| watch.entries.len() == 1).await.unwrap();
    until("stalled watchers are disconnected", || async {
        assert_within_budget().await;
        cluster
            .metric(0, "dynamo_stalled_responses_evicted_total", "")
            .await
            >= 10
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_watches_do_not_end_an_established_watch() {
    let cluster = small_node().await;
    let value = "x".repeat(100_000);
    for number in 0..10 {
        cluster
            .put_ok(0, put(&format!("mine/{number}"), &value, &NO_CONTEXT))
            .await;
    }
    let mut established = Watch::open_at(&cluster, 0, Prefix("mine/".into())).await;
    // Small limits for replies keep the events of these watches small.
    let open = |key: String| {
        let request = v1::WatchRequest {
            reply_bytes_max: 1000,
            ..request(Key(key.into()))
        };
        Watch::open(cluster.kv(0), request)
    };
    let mut growing = Vec::new();
    for number in 0..6 {
        growing.push(open(format!("growing-{number}")).await.unwrap());
    }
    let mut others = Vec::new();
    let rejected = loop {
        let key = format!("other-{}", others.len());
        cluster.put_ok(0, put(&key, &value, &NO_CONTEXT)).await;
        match open(key).await {
            Ok(watch) => others.push(watch),
            Err(status) => break status,
        }
    };
    assert_eq!(rejected.code(), Code::ResourceExhausted);
    assert_eq!(
        cluster.metric(0, "dynamo_watch_limit_hits_total", "memory").await,
        1
    );
    cluster.put_ok(0, put("mine/a", &value, &NO_CONTEXT)).await;
    established
        .until(|watch| watch.entries.len() == 11)
        .await
        .unwrap();

    // Now other established watches grow beyond the budget.
    let large = "x".repeat(1_000_000);
    for number in 0..growing.len() {
        cluster
            .put_ok(0, put(&format!("growing-{number}"), &large, &NO_CONTEXT))
            .await;
    }
    let newest = growing.pop().unwrap();
    assert_eq!(
        newest.wait_for_end().await,
        (Code::Unavailable, "WATCH_AGAIN".to_owned())
    );
    cluster.put_ok(0, put("mine/b", &value, &NO_CONTEXT)).await;
    established
        .until(|watch| watch.entries.len() == 12)
        .await
        .unwrap();
    assert!(used_bytes(&cluster, "watch_values").await <= WATCH_VALUES);
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_stay_within_the_budget_and_small_reads_continue() {
    let cluster = small_node().await;
    let value = "x".repeat(1_000_000);
    cluster.put_ok(0, put("large", &value, &NO_CONTEXT)).await;
    cluster.put_ok(0, put("small", "x", &NO_CONTEXT)).await;
    let mut stalled = Vec::new();
    for _ in 0..30 {
        stalled.push(stalled_http(&cluster, "/large", "\r\n\r\n").await);
        assert!(used_bytes(&cluster, "responses").await <= RESPONSES);
        cluster.kv(0).get(get("small")).await.unwrap();
    }
    assert!(cluster.metric(0, "dynamo_responses_refused_total", "").await > 0);
    let response = until_ok("a large get", || async { cluster.kv(0).get(get("large")).await });
    assert_eq!(response.await.into_inner().versions[0].value, value);
    assert!(
        cluster
            .metric(0, "dynamo_stalled_responses_evicted_total", "")
            .await
            > 0
    );
    drop(stalled);
    until("all memory is released", || async {
        used_bytes(&cluster, "responses").await == 0
    })
    .await;

    // The budget also covers responses that wait in the queue of a multiplexed stream.
    let request = |id| v1::Request {
        id,
        request: Some(v1::request::Request::Get(get("large"))),
        ..v1::Request::default()
    };
    let requests = v1::Requests {
        requests: (0..50).map(request).collect(),
    };
    let requests = stream::iter([requests]).chain(stream::pending());
    let rejected = cluster.metric(0, "dynamo_responses_refused_total", "").await;
    let _unread = small_window_client(&cluster).serve(requests).await.unwrap();
    until("most responses are refused", || async {
        assert!(used_bytes(&cluster, "responses").await <= RESPONSES);
        cluster.metric(0, "dynamo_responses_refused_total", "").await >= rejected + 40
    })
    .await;
    until("each refused response is an error of its bucket", || async {
        cluster.metric(0, "dynamo_bucket_errors_total", "default").await
            == cluster.metric(0, "dynamo_responses_refused_total", "").await
    })
    .await;
}
