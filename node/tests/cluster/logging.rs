//! Tests of logging, signals and startup errors. Most run the node's binary, because these are process-wide.

use std::{
    ffi::OsStr,
    io::{self, Read as _, Write as _},
    os::{
        fd::OwnedFd,
        unix::{fs::PermissionsExt as _, net::UnixStream},
    },
    process::Stdio,
    time::{Duration, Instant},
};

use dynamo_daemon::log::{LineQueue, RateLimiter, RecentLines, has_colours, parse_filter};
use dynamo_local::Addresses;
use dynamo_test_cluster::{ProcessCluster, binary, free_addresses, http_get};
use dynamo_test_support::{deadline, eventually, free_address, until, within_deadline};
use proptest::{prelude::*, test_runner::RngSeed};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::AsyncWriteExt as _,
    net::TcpStream,
    process::{Child, Command},
};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{EnvFilter, layer::SubscriberExt as _};

struct NodeProcess {
    child: Child,
    addresses: Addresses,
    dir: tempfile::TempDir,
}

impl NodeProcess {
    /// Starts an unassigned node with one thread, two connections per port, and its log in a file.
    async fn start(configure: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses());
        let Addresses {
            client,
            peer,
            admin,
            http,
        } = addresses;
        let config = format!(
            "{{dataDir: state, limits: {{threads: 1, connectionsMax: 2}}, \
             listen: {{client: '{client}', peer: '{peer}', admin: '{admin}', http: '{http}'}}}}"
        );
        std::fs::write(dir.path().join("node.yaml"), config).unwrap();
        let mut command = Command::new(binary("dynamo-node"));
        command
            .arg("--config=node.yaml")
            .current_dir(&dir)
            .stderr(std::fs::File::create(dir.path().join("log")).unwrap())
            .kill_on_drop(true);
        let mut child = configure(&mut command).spawn().unwrap();
        eventually("the node serves", || {
            assert_eq!(child.try_wait().unwrap(), None, "the node has exited");
            dir.path().join("state/addresses.json").exists()
        })
        .await;
        Self {
            child,
            addresses,
            dir,
        }
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.child.id().unwrap().try_into().unwrap());
        kill_process(pid.unwrap(), signal).unwrap();
    }

    fn count_in_log(&self, text: &str) -> u64 {
        let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap();
        log.matches(text).count() as u64
    }

    fn dropped_lines(&self, reason: &str) -> u64 {
        let prefix = format!("dynamo_log_lines_dropped_total{{reason=\"{reason}\"}} ");
        let metrics = http_get(self.addresses.http, "/metrics");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&prefix));
        value.unwrap().parse().unwrap()
    }

    async fn assert_stops_cleanly(&mut self) {
        self.signal(Signal::TERM);
        let status = within_deadline("the node exits", self.child.wait()).await;
        assert_eq!(status.unwrap().code(), Some(0));
    }
}

/// Returns a socket whose next write blocks, its remote end, and the number of unread bytes.
fn stalled_socket() -> (UnixStream, UnixStream, usize) {
    let (mut writer, reader) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    let bytes = std::iter::from_fn(|| writer.write(&[0; 4096]).ok()).sum();
    writer.set_nonblocking(false).unwrap();
    (writer, reader, bytes)
}

#[tokio::test]
async fn node_without_a_log_reader_counts_lost_lines_and_stops_cleanly() {
    let (_, writer) = io::pipe().unwrap();
    let mut node = NodeProcess::start(|command| command.stderr(writer)).await;
    until("lost lines are counted", async || {
        node.dropped_lines("write_failed") > 0
    })
    .await;
    node.assert_stops_cleanly().await;
}

#[tokio::test]
async fn node_with_a_stalled_log_reader_serves_and_stops_cleanly() {
    let (writer, _reader, _) = stalled_socket();
    let mut node = NodeProcess::start(|command| command.stderr(OwnedFd::from(writer))).await;
    assert!(http_get(node.addresses.http, "/livez").ends_with("ok\n"));
    node.assert_stops_cleanly().await;
}

#[tokio::test]
async fn node_in_a_pod_keeps_its_address_for_two_seconds_after_it_stops() {
    let mut node = NodeProcess::start(|command| command.env("KUBERNETES_SERVICE_HOST", "127.0.0.1")).await;
    let signalled_at = Instant::now();
    node.assert_stops_cleanly().await;
    assert!(signalled_at.elapsed() >= Duration::from_secs(2));
}

#[tokio::test]
async fn node_survives_sighup_and_keeps_its_data_private() {
    let mut node = NodeProcess::start(|command| command.env("DYNAMO_LOG_LEVEL", "")).await;
    node.signal(Signal::HUP);
    eventually("the signal is logged", || {
        node.count_in_log("SIGHUP: ignored") == 1
    })
    .await;
    node.assert_stops_cleanly().await;
    assert_eq!(node.count_in_log(r#""message":"stopped""#), 1);
    let data_dir = std::fs::metadata(node.dir.path().join("state")).unwrap();
    assert_eq!(data_dir.permissions().mode() & 0o077, 0);
}

#[tokio::test]
async fn every_rejected_connection_is_either_logged_or_counted() {
    let node = NodeProcess::start(|command| command).await;
    let mut connections = Vec::new();
    for _ in 0..102 {
        connections.push(TcpStream::connect(node.addresses.client).await.unwrap());
    }
    until("all rejections are recorded", async || {
        node.count_in_log("rejected a connection") + node.dropped_lines("rate_limited") == 100
    })
    .await;
    assert!(node.dropped_lines("rate_limited") > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_tls_handshake_of_a_peer_is_logged() {
    let ring = ProcessCluster::start_with(3, 1, |settings| settings.tls = true).await;
    let node = &ring.nodes()[0];
    let mut peer = TcpStream::connect(node.addresses().peer).await.unwrap();
    // A TLS record with an empty ClientHello.
    peer.write_all(&[0x16, 3, 1, 0, 4, 1, 0, 0, 0]).await.unwrap();
    eventually("the rejection is logged", || {
        let log = std::fs::read_to_string(node.log()).unwrap();
        log.contains("TLS handshake with a peer failed")
    })
    .await;
}

#[tokio::test]
async fn unreachable_collector_without_a_scheme_is_logged() {
    let node = NodeProcess::start(|command| {
        command
            .env("OTEL_EXPORTER_OTLP_ENDPOINT", free_address().to_string())
            .env("OTEL_TRACES_SAMPLER", "always_on")
            .env("OTEL_BSP_SCHEDULE_DELAY", "10")
    })
    .await;
    let mut client = TcpStream::connect(node.addresses.client).await.unwrap();
    let request = b"GET /v1/default/key HTTP/1.1\r\nHost: localhost\r\n\r\n";
    client.write_all(request).await.unwrap();
    eventually("the failure is logged", || {
        node.count_in_log("cannot export spans") == 1
    })
    .await;
}

#[tokio::test]
async fn startup_errors_name_their_cause_with_any_log_filter() {
    for (flag, variable, expected) in [
        ("--log-level=off", "1", "cannot create the data directory"),
        ("--log-level=info", "", "DYNAMO_THREADS"),
    ] {
        let output = Command::new(binary("dynamo-node"))
            .args([flag, "--data-dir=/dev/null/data"])
            .args(["client", "peer", "admin", "http"].map(|port| format!("--{port}-listen=127.0.0.1:0")))
            .env("DYNAMO_THREADS", variable)
            .stdin(Stdio::null())
            .output();
        let output = output.await.unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains(expected), "{stderr}");
    }
}

#[test]
fn full_queue_drops_new_lines_and_delivers_the_others_in_order() {
    let (writer, mut reader, unread_bytes) = stalled_socket();
    let queue = LineQueue::start(writer, 4).unwrap();
    for line in ["a\n", "b\n", "c\n"] {
        (&*queue).write_all(line.as_bytes()).unwrap();
    }
    assert!(!queue.wait_until_empty(Duration::ZERO));
    reader.read_exact(&mut vec![0; unread_bytes]).unwrap();
    assert!(queue.wait_until_empty(deadline()));
    (&*queue).write_all(b"d\n").unwrap();
    let mut lines = [0; 6];
    reader.read_exact(&mut lines).unwrap();
    assert_eq!((&lines, queue.overflowed(), queue.failed()), (b"a\nb\nd\n", 1, 0));
}

#[test]
fn each_statement_may_log_a_burst_and_then_one_warning_a_second() {
    let statements =
        tracing::subscriber::with_default(tracing_subscriber::registry().with(LevelFilter::TRACE), || {
            [
                tracing::warn_span!("a"),
                tracing::warn_span!("b"),
                tracing::debug_span!("c"),
            ]
        });
    let [warning, other, debug] = statements.map(|span| span.metadata().unwrap());
    let (limiter, start) = (RateLimiter::default(), Instant::now());
    let admitted = |statement, seconds| {
        let now = start + Duration::from_secs(seconds);
        (0..100).filter(|_| limiter.admit(statement, now)).count()
    };
    assert_eq!(
        [0, 0, 3, 3600].map(|seconds| admitted(warning, seconds)),
        [50, 0, 3, 50]
    );
    assert_eq!(limiter.take_unreported(), [(warning, 297)]);
    assert_eq!(limiter.take_unreported(), []);
    assert_eq!((admitted(other, 0), admitted(debug, 0)), (50, 100));
    assert_eq!(limiter.suppressed(), 347);
}

#[test]
fn filters_are_normalized_and_unknown_levels_are_rejected() {
    for (filter, expected) in [
        ("info ", "info"),
        ("WARNING", "warn"),
        ("Debug, h2 = warning,", "Debug,h2=warn"),
        ("error,dynamo_storage", "error,dynamo_storage"),
        ("info,[request{id=1}]=trace", "info,[request{id=1}]=trace"),
    ] {
        assert_eq!(parse_filter(filter).as_deref(), Ok(expected));
    }
    for filter in [
        "",
        " , ",
        "fatal",
        "verbose",
        "info,notice",
        "h2=loud",
        "info;h2=warn",
        "h2:warn",
        "${LEVEL}",
    ] {
        assert!(parse_filter(filter).is_err(), "{filter:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(12), ..ProptestConfig::default() })]
    #[test]
    fn accepted_filter_is_valid_and_stable(filter in r"(info|warning|loud|h2|a::b|[=, \[\]]){1,5}") {
        if let Ok(parsed) = parse_filter(&filter) {
            prop_assert!(EnvFilter::try_new(&parsed).is_ok());
            prop_assert_eq!(parse_filter(&parsed), Ok(parsed));
        }
    }
}

#[test]
fn recent_lines_are_bounded_and_have_no_colours() {
    let recent = RecentLines::new(12);
    for line in ["first\n", "second\n", "\x1b[32mthird\x1b[0m\n"] {
        (&recent).write_all(line.as_bytes()).unwrap();
    }
    assert_eq!(recent.lines(), ["second", "third"]);

    let recent = RecentLines::new(20_000);
    for line in ["short".to_owned(), "雪".repeat(10_000)] {
        (&recent).write_all(line.as_bytes()).unwrap();
    }
    assert_eq!(recent.lines(), ["short".to_owned(), "雪".repeat(5461)]);
}

#[test]
fn log_colours_require_a_terminal_and_respect_no_color() {
    assert!(has_colours(true, None) && has_colours(true, Some(OsStr::new(""))));
    assert!(!has_colours(true, Some(OsStr::new("1"))) && !has_colours(false, None));
}
