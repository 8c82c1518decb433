//! Floods each port with HTTP/2 frames (resets, headers, pings, settings and others), and runs connection
//! storms. The node must keep serving other clients, with bounded memory.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use dynamo_client::{Client, Context};
use dynamo_history::is_exhaustive;
use dynamo_local::{
    LocalRing,
    certificates::{CertificateAuthority, client_params},
};
use dynamo_test_cluster::{ProcessCluster, client, lock_exclusive, peak_kib};
use dynamo_tls::Credentials;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::oneshot,
    task::JoinSet,
};

/// Size and duration limits of one flood.
const FLOOD_BYTES: usize = 64 << 20;
const FLOOD_TIME: Duration = Duration::from_secs(1);
/// Maximum growth of the node's peak RSS over all floods.
const GROWTH_KIB: u64 = 64 << 10;

const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW: u8 = 8;
const CONTINUATION: u8 = 9;
const DATA: u8 = 0;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = payload.len() as u32;
    let mut frame = length.to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Returns the HPACK header block of a gRPC call, without adding entries to the dynamic table.
fn call(path: &str) -> Vec<u8> {
    let literal = |block: &mut Vec<u8>, name: &[u8], value: &[u8]| {
        block.extend(name);
        block.push(value.len() as u8);
        block.extend(value);
    };
    // :method POST, :scheme http, :path, :authority, content-type, te
    let mut block = vec![0x83, 0x86];
    literal(&mut block, &[0x04], path.as_bytes());
    literal(&mut block, &[0x01], b"node");
    literal(&mut block, &[0x0f, 0x10], b"application/grpc");
    literal(&mut block, b"\x00\x02te", b"trailers");
    block
}

fn connect(address: SocketAddr, write_timeout: Duration) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
    stream.set_write_timeout(Some(write_timeout)).unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    stream.write_all(&frame(SETTINGS, 0, 0, &[])).unwrap();
    stream
}

/// Generates the bytes of a flood from the message number.
type Frames = Box<dyn FnMut(u32) -> Vec<u8> + Send>;

/// How a flood ended.
#[derive(Debug, PartialEq, Eq)]
enum FloodOutcome {
    /// The node closed the connection.
    Closed,
    /// The node stopped reading.
    Stalled,
    /// The flood was sent completely.
    Sent,
}

/// Sends the messages that `next` generates, for at most `time`. With `reads_responses`, also discards the
/// responses.
fn flood(address: SocketAddr, reads_responses: bool, time: Duration, mut next: Frames) -> FloodOutcome {
    let mut stream = connect(address, time / 2);
    let (start, mut sent, mut buffer) = (Instant::now(), 0, [0; 4 << 10]);
    for number in 0.. {
        if sent >= FLOOD_BYTES || start.elapsed() >= time {
            break;
        }
        let bytes = next(number);
        match stream.write_all(&bytes) {
            Ok(()) => sent += bytes.len(),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return FloodOutcome::Stalled;
            }
            Err(_) => return FloodOutcome::Closed,
        }
        if reads_responses && number % 64 == 0 && matches!(stream.read(&mut buffer), Ok(0)) {
            return FloodOutcome::Closed;
        }
    }
    FloodOutcome::Sent
}

/// Opens streams and resets each immediately.
fn rapid_reset(path: &'static str) -> impl FnMut(u32) -> Vec<u8> {
    let block = call(path);
    move |number| {
        let stream = 2 * number + 1;
        let mut bytes = frame(HEADERS, END_HEADERS, stream, &block);
        bytes.extend(frame(RESET, 0, stream, &8_u32.to_be_bytes()));
        bytes
    }
}

/// Sends one header block that never ends.
fn continuation(path: &'static str) -> impl FnMut(u32) -> Vec<u8> {
    let block = call(path);
    let mut padding = Vec::new();
    while padding.len() < 15 << 10 {
        padding.extend(b"\x00\x05x-pad\x7f\x01");
        padding.extend([b'p'; 128]);
    }
    move |number| match number {
        0 => frame(HEADERS, 0, 1, &block),
        _ => frame(CONTINUATION, 0, 1, &padding),
    }
}

/// An HPACK bomb: references one dynamic table entry repeatedly, so that the headers expand to many times
/// their wire size.
fn bomb(path: &'static str) -> impl FnMut(u32) -> Vec<u8> {
    let block = call(path);
    move |number| {
        let mut headers = block.clone();
        if number == 0 {
            headers.extend(b"\x40\x01b\x7f\xe1\x1e");
            headers.extend([b'b'; 4000]);
        }
        headers.extend([0xbe; 8 << 10]);
        frame(HEADERS, END_HEADERS | END_STREAM, 2 * number + 1, &headers)
    }
}

/// Opens calls that never end, far beyond the per-connection stream limit.
fn open_streams(path: &'static str) -> impl FnMut(u32) -> Vec<u8> {
    let block = call(path);
    move |number| frame(HEADERS, END_HEADERS, 2 * number + 1, &block)
}

/// Opens one call and sends an endless series of empty DATA frames.
fn empty_data(path: &'static str) -> impl FnMut(u32) -> Vec<u8> {
    let block = call(path);
    move |number| match number {
        0 => frame(HEADERS, END_HEADERS, 1, &block),
        _ => frame(DATA, 0, 1, &[]).repeat(100),
    }
}

fn repeated(bytes: Vec<u8>) -> impl FnMut(u32) -> Vec<u8> {
    move |_| bytes.repeat(100)
}

async fn assert_serves(client: &Client, label: &str) {
    let found = client.get("key").await;
    let context = found.map_or_else(|_| Context::none(), |found| found.context);
    client.put("key", label.to_owned(), &context).await.unwrap();
    assert_eq!(client.get("key").await.unwrap().single().unwrap(), label);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_keeps_serving_with_bounded_memory_during_frame_floods() {
    let _exclusive = lock_exclusive().await;
    let mut ring = ProcessCluster::start(1, 1).await;
    let kv = client(&ring).await;
    assert_serves(&kv, "before").await;
    let before = peak_kib(&ring, 0);
    let addresses = ring.nodes()[0].addresses();
    for (port, path) in [
        (addresses.client, "/dynamo.v1.KeyValue/Get"),
        (addresses.peer, "/dynamo.peer.v1.Peer/Gossip"),
        (addresses.admin, "/dynamo.admin.v1.Admin/Status"),
    ] {
        for reads_responses in [false, true] {
            let floods: [(&str, Frames, bool); 9] = [
                ("rapid reset", Box::new(rapid_reset(path)), true),
                ("continuation", Box::new(continuation(path)), true),
                ("header bomb", Box::new(bomb(path)), false),
                ("open streams", Box::new(open_streams(path)), false),
                ("empty data", Box::new(empty_data(path)), false),
                ("pings", Box::new(repeated(frame(PING, 0, 0, &[7; 8]))), false),
                ("settings", Box::new(repeated(frame(SETTINGS, 0, 0, &[]))), false),
                (
                    "window updates",
                    Box::new(repeated(frame(WINDOW, 0, 0, &[0, 0, 0, 1]))),
                    false,
                ),
                (
                    "resets of idle streams",
                    Box::new(repeated(frame(RESET, 0, 1, &[0, 0, 0, 8]))),
                    true,
                ),
            ];
            for (name, next, must_close) in floods {
                let label = format!("{name} at {path}, listening: {reads_responses}");
                // The node must close the connection within `FLOOD_BYTES`, however slowly it reads.
                let time = if must_close { 60 * FLOOD_TIME } else { FLOOD_TIME };
                let end = tokio::task::spawn_blocking(move || flood(port, reads_responses, time, next));
                // Other clients are served during the flood.
                assert_serves(&kv, &label).await;
                let end = end.await.unwrap();
                println!("{label}: {end:?}, {} KiB", peak_kib(&ring, 0));
                assert!(!must_close || end == FloodOutcome::Closed, "{label}: {end:?}");
                let growth_kib = peak_kib(&ring, 0) - before;
                assert!(
                    growth_kib <= GROWTH_KIB,
                    "{label}: {growth_kib} KiB more than before"
                );
            }
        }
    }
    assert_serves(&kv, "after").await;
    ring.stop("all").await.unwrap();
}

/// Interval between a writer's puts. The load is light, because a saturated ring would slow down under any
/// additional work.
const PACE: Duration = Duration::from_millis(20);

/// Runs four concurrent writers for `time` and returns the p99 put latency. Also prints the latencies, and
/// the time a new client needs to connect and read.
async fn puts(ring: &LocalRing, kv: &Client, time: Duration, label: &str) -> Duration {
    let start = Instant::now();
    let writers = (0..4).map(|writer| async move {
        let (mut latencies, mut pace) = (Vec::new(), tokio::time::interval(PACE));
        while start.elapsed() < time {
            pace.tick().await;
            let request_start = Instant::now();
            let key = format!("{writer}-{}", latencies.len());
            kv.put(key, "v", &Context::none()).await.unwrap();
            latencies.push(request_start.elapsed());
        }
        latencies
    });
    let mut latencies = futures::future::join_all(writers).await.concat();
    latencies.sort();
    let p99 = latencies[latencies.len() * 99 / 100];
    let request_start = Instant::now();
    client(ring).await.get("0-0").await.unwrap();
    println!(
        "{label}: {} puts, p50 {:?}, p99 {p99:?}; a new client's first get: {:?}",
        latencies.len(),
        latencies[latencies.len() / 2],
        request_start.elapsed()
    );
    p99
}

/// Many clients that repeat one action until stopped. They run at the lowest priority, because real clients
/// would have their own CPUs.
struct Storm {
    stop: oneshot::Sender<()>,
    thread: std::thread::JoinHandle<()>,
}

impl Storm {
    fn start<F: Future<Output = ()> + Send + 'static>(
        count: u32,
        run_client: impl Fn(u32) -> F + Send + 'static,
    ) -> Self {
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            rustix::process::nice(19).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let mut all: JoinSet<()> = (0..count).map(run_client).collect();
                tokio::select! {
                    result = all.join_next() => panic!("a storm client exited: {result:?}"),
                    _ = stopped => {}
                }
            });
        });
        Self { stop, thread }
    }

    /// Stops the storm. Panics if any of its clients failed.
    fn end(self) {
        let _ = self.stop.send(());
        self.thread.join().unwrap();
    }
}

/// With `DYNAMO_TEST_FULL`, uses 5,000 connections and one minute per storm.
#[tokio::test(flavor = "multi_thread")]
async fn connection_storms_do_not_lock_out_clients() {
    let _exclusive = lock_exclusive().await;
    let (idle_connections, time) = if is_exhaustive() { (5000, 60) } else { (500, 1) };
    let time = Duration::from_secs(time);
    let mut ring = ProcessCluster::start_with(3, 1, |settings| settings.tls = true).await;
    let kv = client(&ring).await;
    let node = ring.nodes()[0].addresses().client;
    let baseline = puts(&ring, &kv, time, "baseline").await;
    // A one-second run is too short to judge latency. A release build stays within 2x; the bound is 5x for
    // less optimized builds.
    let assert_bounded = |p99: Duration| {
        assert!(
            !is_exhaustive() || p99 < 5 * baseline,
            "{p99:?}, baseline {baseline:?}"
        );
    };

    let storm = Storm::start(idle_connections, move |number| async move {
        // Spread the connection attempts over one second.
        tokio::time::sleep(Duration::from_secs(1) * number / idle_connections).await;
        loop {
            let mut stream = tokio::net::TcpStream::connect(node).await.unwrap();
            // Half of the clients send the start of a TLS handshake.
            if number % 2 == 0 {
                let _ = stream.write_all(&[0x16, 3, 1]).await;
            }
            // The node eventually closes the connection.
            let _ = stream.read(&mut [0]).await;
            // Limit the reconnect rate, so that reconnecting is not a significant load in itself.
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
    assert_bounded(puts(&ring, &kv, time, "with silent connections").await);
    storm.end();

    let foreign_dir = ring.scratch_dir().join("theirs");
    std::fs::create_dir(&foreign_dir).unwrap();
    let foreign = CertificateAuthority::new("foreign")
        .unwrap()
        .sign(&client_params("you").unwrap())
        .unwrap();
    std::fs::copy(
        ring.credentials().unwrap().join("ca.crt"),
        foreign_dir.join("ca.crt"),
    )
    .unwrap();
    std::fs::write(foreign_dir.join("tls.crt"), foreign.certificate).unwrap();
    std::fs::write(foreign_dir.join("tls.key"), foreign.key).unwrap();
    let storm = Storm::start(16, move |_| {
        let credentials = Credentials::read(&foreign_dir).unwrap();
        async move {
            loop {
                let stream = tokio::net::TcpStream::connect(node).await.unwrap();
                if let Ok(mut stream) = dynamo_tls::connect(credentials.tls(), "localhost", stream).await {
                    // In TLS 1.3 the rejection arrives after the client has finished its side of the
                    // handshake.
                    assert!(!matches!(stream.read(&mut [0]).await, Ok(1)));
                }
            }
        }
    });
    assert_bounded(puts(&ring, &kv, time, "with foreign certificates").await);
    storm.end();
    ring.stop("all").await.unwrap();
}
