//! Overload test with about 8,000 unthrottled writers. The ring sheds the excess load, serves the rest, and
//! recovers fully afterwards. `OVERLOAD_S` sets the minimum duration in seconds; `make soak` uses 60.

use std::time::{Duration, Instant};

use dynamo_local::LocalRing;
use dynamo_test_cluster::{
    ProcessCluster, client, http_get, lock_exclusive, peak_kib, wait_for_hint_delivery,
    writers::{WriterResults, Writers, assert_no_lost_writes},
};
use dynamo_test_support::until_every;
use futures::future::join_all;

/// Number of unthrottled writers. Exceeds the nodes' combined admission limit, however fast the nodes are.
const OVERLOAD_WRITERS: u32 = INITIAL_BURST + 2000;
/// The requests that the nodes admit before they have measured a latency. On a slow machine, many time out.
const INITIAL_BURST: u32 = NODES * 1024;
const NODES: u32 = 6;
/// Writers per client, because a connection carries a limited number of requests.
const PER_CLIENT: u32 = 500;
/// Number of writers under normal load, when every write must succeed.
const BASELINE_WRITERS: u32 = 16;
/// More requests than this must be shed for the run to count as an overload.
const SHED_MIN: u64 = 200;
/// Time within which the ring must recover after the overload.
const RECOVERY: Duration = Duration::from_secs(10);
/// Maximum growth of a node's peak RSS during the overload.
const GROWTH_KIB: u64 = 192 << 10;

/// Returns the overload duration in seconds: `OVERLOAD_S`, or 5 by default.
fn seconds() -> u64 {
    std::env::var("OVERLOAD_S").map_or(5, |seconds| seconds.parse().unwrap())
}

/// Runs `writers` writers for at least `time`, and then until `is_enough` returns true. Returns their
/// results and the acknowledged writes per second.
async fn run_writers(
    ring: &LocalRing,
    phase: u32,
    writers: u32,
    time: Duration,
    is_enough: impl Fn() -> bool,
) -> (WriterResults, f64) {
    // Connect all clients before any writes start, because connecting under overload would time out.
    let mut clients = Vec::new();
    for _ in 0..writers.div_ceil(PER_CLIENT) {
        clients.push(client(ring).await);
    }
    let mut all = Vec::new();
    for (part, client) in (0..).zip(&clients) {
        let count = PER_CLIENT.min(writers - part * PER_CLIENT);
        // Writer numbers are unique, so that writers never share keys.
        let first = phase * OVERLOAD_WRITERS + part * PER_CLIENT;
        all.push(Writers::start_from(client, first, count, 4, 1, Duration::ZERO));
    }
    let start = Instant::now();
    // This is the measurement period.
    tokio::time::sleep(time).await;
    // Poll slowly, because polling also loads the nodes.
    until_every(
        Duration::from_millis(500),
        "the nodes are overloaded",
        async || is_enough(),
    )
    .await;
    let mut results = WriterResults::default();
    // Stop all writers at once. Writers that kept running would delay the others.
    for part in join_all(all.into_iter().map(Writers::stop)).await {
        results.merge(part);
    }
    let per_s = results.counts().0 as f64 / start.elapsed().as_secs_f64();
    (results, per_s)
}

/// Returns the highest peak RSS of any node, in KiB.
fn highest_peak_kib(ring: &LocalRing) -> u64 {
    let peaks = (0..ring.nodes().len()).map(|index| peak_kib(ring, index));
    peaks.max().unwrap()
}

/// Returns the sum, over all nodes, of a metric's samples that have these labels.
fn total(ring: &LocalRing, metric: &str, labels: &[&str]) -> u64 {
    let nodes = ring.nodes().iter().map(|node| {
        let text = http_get(node.addresses().http, "/metrics");
        let samples = text
            .lines()
            .filter(|line| line.starts_with(metric) && labels.iter().all(|label| line.contains(label)));
        samples
            .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
            .sum::<u64>()
    });
    nodes.sum()
}

/// Returns the number of puts with this `result` label, over all nodes.
fn puts(ring: &LocalRing, result: &str) -> u64 {
    let labels = [r#"op="put""#, &format!(r#"result="{result}""#)];
    total(ring, "dynamo_request_duration_seconds_count", &labels)
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_is_shed_early_and_cluster_recovers() {
    let _exclusive = lock_exclusive().await;
    let mut ring = ProcessCluster::start(NODES, 3).await;
    let (baseline, baseline_per_s) =
        run_writers(&ring, 0, BASELINE_WRITERS, Duration::from_secs(2), || true).await;
    assert_eq!(
        baseline.counts().1 + baseline.counts().2,
        0,
        "{:?}",
        baseline.failures
    );
    let before = highest_peak_kib(&ring);

    let shed = || total(&ring, "dynamo_requests_shed_total", &[]);
    let finished = || total(&ring, "dynamo_request_duration_seconds_count", &[r#"op="put""#]);
    // A busy machine needs longer to reach an overload, and to get well past the initial burst.
    let is_steady = || shed() > SHED_MIN && finished() > 4 * u64::from(INITIAL_BURST);
    let (overload, overload_per_s) = run_writers(
        &ring,
        1,
        OVERLOAD_WRITERS,
        Duration::from_secs(seconds()),
        is_steady,
    )
    .await;
    let (acked, unknown, not_applied) = overload.counts();
    let (served, late) = (puts(&ring, "ok"), puts(&ring, "WRITE_TIMED_OUT"));
    let shed = shed();
    println!(
        "{OVERLOAD_WRITERS} writers, {} s: {acked} acknowledged, {not_applied} refused, {unknown} unknown; \
         at the nodes {served} in time, {late} too late, {shed} refused; \
         acknowledged a second / by {BASELINE_WRITERS} writers alone: {:.2}; {} KiB at most, before {before}",
        seconds(),
        overload_per_s / baseline_per_s,
        highest_peak_kib(&ring)
    );
    assert!(shed > SHED_MIN, "too few requests were shed for an overload");
    assert!(
        late * 4 < served,
        "{late} of {served} puts were admitted but timed out: {:?}",
        overload.failures
    );
    let growth_kib = highest_peak_kib(&ring) - before;
    assert!(growth_kib <= GROWTH_KIB, "{growth_kib} KiB more than before");

    // After the overload, a full second without failures must occur within `RECOVERY`.
    let overload_end = Instant::now();
    for phase in 2.. {
        let (results, _) = run_writers(&ring, phase, BASELINE_WRITERS, Duration::from_secs(1), || true).await;
        let (acked, unknown, not_applied) = results.counts();
        if acked > 0 && unknown + not_applied == 0 {
            break;
        }
        assert!(overload_end.elapsed() < RECOVERY, "still {:?}", results.failures);
    }
    assert!(ring.exited().is_empty());
    wait_for_hint_delivery(&ring).await;
    assert_no_lost_writes(&client(&ring).await, &overload.history).await;
    ring.stop("all").await.unwrap();
}
