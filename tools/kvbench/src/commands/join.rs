//! `kvbench join`: measures client latency during a node join, hinted handoff and anti-entropy, and the
//! volume and speed of the data transfer.
//!
//! Each round first measures a baseline. Then it kills a node for a few seconds, so that its peers store
//! hints, and restarts it. As soon as that node serves requests, another node joins, and the same load runs
//! until the join is complete and all hints are delivered. Anti-entropy runs throughout. Between rounds the
//! new node is removed again, which is not measured.

use std::time::{Duration, Instant};

use anyhow::Result;
use dynamo_proto::admin::PlanResponse;
use futures::future;
use serde_json::json;
use tokio::{sync::watch, time::sleep};

use super::rounds::{Benchmark, Round, Section, measure, publish};
use crate::{
    cli,
    load::{
        drive::{Pace, StopCondition},
        workload::Workload,
    },
    servers::{
        Kind,
        dynamo::{
            member,
            metrics::Metrics,
            transition::{commit, hints, wait_for_transition},
        },
    },
    system::SystemConfig,
    testbed::{RunResult, TestBed, log_progress},
};

/// Request rate, as a fraction of the closed-loop throughput.
const RATE_SHARE: f64 = 0.4;
/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for a removed node to exit, and for a killed node to serve again.
const NODE_TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for hinted handoff to finish.
const HINTS_TIMEOUT: Duration = Duration::from_mins(10);
/// Index of the node that is killed, so that its peers store hints.
const VICTIM: usize = 0;

const BENCHMARKS: [Benchmark; 1] = [Benchmark {
    name: "scale-out",
    description: "p99.9 latency during node join, hinted handoff and anti-entropy / baseline",
    compute: |round| round.ratio("busy, p99.9 us", "idle, p99.9 us"),
}];

pub(crate) async fn run(options: &cli::Join) -> Result<()> {
    let bench = &options.bench;
    let members = usize::from(bench.nodes);
    let shape = SystemConfig {
        nodes: bench.nodes + 1,
        ..bench.shape(Workload::A)
    };
    let mut bed = TestBed::prepare(Kind::Ours, shape, Workload::A, bench).await?;
    remove_last_node(&mut bed, members).await?;
    TestBed::measure_idle(&mut [&mut bed], bench).await?;
    let rate = bed.choose_rate(options.rate, RATE_SHARE).await?;
    let rounds = measure(options.rounds, async |number| {
        if number > 1 {
            remove_last_node(&mut bed, members).await?;
            sleep(bench.settle()).await;
        }
        round(options, &mut bed, members, rate).await
    })
    .await?;
    let section = Section {
        note: format!(
            "ours: {}; {members} nodes plus one joining node; {rate:.0} operations/s",
            bed.guarantee()
        ),
        rounds,
        benchmarks: &BENCHMARKS,
    };
    let metadata =
        json!({ "plan": bench.plan(Workload::A), "shape": shape, "warm_up": bed.warm, "rate": rate });
    bed.stop().await?;
    publish("join", bench, metadata, &[section])
}

/// Removes the last node from the ring. The node exits by itself and is restarted with an empty store.
async fn remove_last_node(bed: &mut TestBed, members: usize) -> Result<()> {
    log_progress("removing the last node");
    let ring = bed.ring()?;
    let plan = commit(ring, members).await?;
    wait_for_transition(ring, members, &plan).await?;
    restart_removed_node(bed, members).await
}

/// Waits until the node with the given index has left the ring and exited, and restarts it as a spare node.
pub(super) async fn restart_removed_node(bed: &mut TestBed, index: usize) -> Result<()> {
    let (ring, removed) = (bed.ring()?, member(index));
    let has_exited = async || Ok(ring.status(&removed).await.is_err());
    wait_until(&format!("{removed} has exited"), NODE_TIMEOUT, has_exited).await?;
    // Reap the exited process.
    bed.kill(index).await?;
    bed.restart(index)
}

async fn round(options: &cli::Join, bed: &mut TestBed, members: usize, rate: f64) -> Result<Round> {
    let foreign_max = options.bench.foreign_max;
    let mut round = Round::default();
    let idle = bed
        .measure(Pace::Rate(rate), Duration::from_secs_f64(options.secs), &[])
        .await?;
    record_run("idle", &idle, foreign_max, &mut round);
    write_while_node_is_down(options, bed, rate).await?;

    let before = Metrics::read(bed.ring()?).await?;
    let (stop_tx, stop_rx) = watch::channel(false);
    let load = bed.measure_until(Pace::Rate(rate), StopCondition::Signal(stop_rx), &[]);
    let (busy, joined) = future::join(load, async {
        let joined = join(bed, members + 1).await;
        // Fails only if the load has already ended.
        let _ = stop_tx.send(true);
        joined
    })
    .await;
    let (busy, (plan, duration)) = (busy?, joined?);
    let after = Metrics::read(bed.ring()?).await?;
    record_run("busy", &busy, foreign_max, &mut round);
    record_transfer(&before, &after, &plan, duration, &mut round);
    Ok(round)
}

/// Kills a node, writes while it is down, and restarts it.
async fn write_while_node_is_down(options: &cli::Join, bed: &mut TestBed, rate: f64) -> Result<()> {
    bed.kill(VICTIM).await?;
    let until = StopCondition::Elapsed(Duration::from_secs_f64(options.down_secs));
    bed.drive(Pace::Rate(rate), until).await?;
    restart_killed_node(bed, VICTIM).await
}

/// Restarts the killed node with the given index, and waits until it serves requests.
pub(super) async fn restart_killed_node(bed: &mut TestBed, index: usize) -> Result<()> {
    bed.restart(index)?;
    let (ring, member) = (bed.ring()?, member(index));
    let is_serving = async || {
        let status = ring.status(&member).await;
        Ok(status.is_ok_and(|status| status.not_ready_reason.is_empty()))
    };
    wait_until(&format!("{member} serves again"), NODE_TIMEOUT, is_serving).await
}

/// Adds a node and waits until all hints are delivered. Returns the plan, and the time from the commit until
/// all nodes use the new ring.
async fn join(bed: &TestBed, members: usize) -> Result<(PlanResponse, Duration)> {
    let (ring, start_time) = (bed.ring()?, Instant::now());
    let plan = commit(ring, members).await?;
    wait_for_transition(ring, members, &plan).await?;
    let duration = start_time.elapsed();
    wait_for_hints(bed, HINTS_TIMEOUT).await?;
    Ok((plan, duration))
}

/// Waits until all hints are delivered.
pub(super) async fn wait_for_hints(bed: &TestBed, limit: Duration) -> Result<()> {
    let ring = bed.ring()?;
    let delivered = async || Ok(hints(ring).await? == 0);
    wait_until("all hints are delivered", limit, delivered).await
}

async fn wait_until(
    description: &str,
    limit: Duration,
    mut condition: impl AsyncFnMut() -> Result<bool>,
) -> Result<()> {
    let start_time = Instant::now();
    while !condition().await? {
        anyhow::ensure!(
            start_time.elapsed() < limit,
            "timed out after {} s waiting until {description}",
            limit.as_secs()
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn record_run(run: &str, result: &RunResult, foreign_max: f64, round: &mut Round) {
    round.check(run, result, foreign_max);
    round.set(format!("{run}, s"), result.seconds);
    round.record_latency(run, result);
}

fn record_transfer(
    before: &Metrics,
    after: &Metrics,
    plan: &PlanResponse,
    duration: Duration,
    round: &mut Round,
) {
    let increase = |name: &str| before.increase(after, name);
    let pulled = increase("dynamo_pulled_bytes_total");
    round.set("join, s", duration.as_secs_f64());
    round.set("join, MB pulled", pulled / 1e6);
    round.set("join, MB / s", pulled / 1e6 / duration.as_secs_f64());
    round.set("join, MB planned", plan.bytes as f64 / 1e6);
    round.set("partitions moved", f64::from(plan.moves));
    round.set("partitions moved, minimum", f64::from(plan.moves_min));
    round.set("hints delivered", increase("dynamo_hints_delivered_total"));
    round.set("exchanges", increase("dynamo_exchanges_total"));
}
