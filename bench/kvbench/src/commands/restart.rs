//! `kvbench restart`: compares Dynamo with another store that has the same records. Measures the downtime of
//! a node that is killed and restarted immediately, and each node's memory usage before that.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::rounds::{Benchmark, Round, Section, measure, publish};
use crate::{
    cli,
    load::workload::Workload,
    servers::Kind,
    system::Target,
    testbed::{TestBed, log_progress},
};

/// Delay between read attempts.
const RETRY_DELAY: Duration = Duration::from_millis(2);
/// Timeout for one attempt, including the connection setup.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the first successful read.
const RESTART_TIMEOUT: Duration = Duration::from_mins(5);

// These are also field names in the JSON report, where Dynamo is called `ours`.
const DYNAMO_DOWNTIME: &str = "ours, s from kill -9 to the first get";
const PEER_DOWNTIME: &str = "peer, s from kill -9 to the first get";
const DYNAMO_MIB: &str = "ours, MiB (PSS)";
const PEER_MIB: &str = "peer, MiB (PSS)";

const RESTART: [Benchmark; 1] = [Benchmark {
    name: "restart-time",
    description: "time from kill -9 of a node to its first successful get, dynamo / peer",
    compute: |round| round.ratio(DYNAMO_DOWNTIME, PEER_DOWNTIME),
}];

const MEMORY: [Benchmark; 1] = [Benchmark {
    name: "memory",
    description: "memory of a node (PSS) with all records loaded and warm, dynamo / peer",
    compute: |round| round.ratio(DYNAMO_MIB, PEER_MIB),
}];

pub(crate) async fn run(options: &cli::Restart) -> Result<()> {
    let bench = &options.bench;
    let shape = bench.shape();
    options.peer.check(shape, &[])?;
    let mut beds = [
        TestBed::prepare(Kind::Dynamo, shape, Workload::A, bench).await?,
        TestBed::prepare(options.peer, shape, Workload::A, bench).await?,
    ];
    let memory = memory(&beds)?;
    // From here on, only one system runs at a time. The other is paused.
    for bed in &beds {
        bed.pause()?;
    }
    let rounds = measure(options.rounds, async |number| {
        let mut round = Round::default();
        let victim = (number - 1) as usize % usize::from(shape.nodes);
        for (bed, name) in beds.iter_mut().zip([DYNAMO_DOWNTIME, PEER_DOWNTIME]) {
            round.set(name, measure_downtime(bed, victim, bench.settle()).await?);
        }
        Ok(round)
    })
    .await?;
    let note = format!(
        "dynamo: {}\n{} (peer): {}\n{} records; each round kills one node per system while the other system is paused",
        beds[0].guarantee(),
        options.peer,
        beds[1].guarantee(),
        bench.records
    );
    let sections = [
        Section {
            note,
            rounds,
            benchmarks: &RESTART,
        },
        Section {
            note: "one round per pair of nodes, measured before any node was killed".to_owned(),
            rounds: memory,
            benchmarks: &MEMORY,
        },
    ];
    let metadata = json!({
        "plan": bench.plan(Workload::A),
        "shape": shape,
        "peer": options.peer,
        "warm_up": [&beds[0].warm, &beds[1].warm],
    });
    for bed in beds {
        bed.resume().await?;
        bed.stop().await?;
    }
    publish("restart", bench, metadata, &sections)
}

/// Returns one round per node, which pairs its memory usage with that of the other store's node with the same
/// index.
fn memory([dynamo, peer]: &[TestBed; 2]) -> Result<Vec<Round>> {
    let pairs = dynamo.memory()?.into_iter().zip(peer.memory()?);
    let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    Ok(pairs
        .map(|(dynamo, peer)| {
            let mut round = Round::default();
            round.set(DYNAMO_MIB, mebibytes(dynamo.pss_bytes));
            round.set(PEER_MIB, mebibytes(peer.pss_bytes));
            round
        })
        .collect())
}

/// Kills and restarts a node, and returns its downtime in seconds.
async fn measure_downtime(bed: &mut TestBed, victim: usize, settle: Duration) -> Result<f64> {
    bed.resume().await?;
    sleep(settle).await;
    let start_time = Instant::now();
    bed.kill(victim).await?;
    bed.restart(victim)?;
    while !can_serve_read(bed, victim).await {
        ensure!(
            start_time.elapsed() < RESTART_TIMEOUT,
            "{}: node {} serves no read {} s after its restart",
            bed.kind,
            victim + 1,
            RESTART_TIMEOUT.as_secs()
        );
        sleep(RETRY_DELAY).await;
    }
    let downtime_s = start_time.elapsed().as_secs_f64();
    log_progress(&format!(
        "{}: node {} was down for {downtime_s:.2} s",
        bed.kind,
        victim + 1
    ));
    // Wait until the client has reconnected before pausing the system.
    bed.resume().await?;
    bed.pause()?;
    Ok(downtime_s)
}

/// Returns true if the node serves a read of an existing record. It may query other replicas, as for any
/// read.
async fn can_serve_read(bed: &TestBed, index: usize) -> bool {
    let reading = async {
        let target: Arc<dyn Target> = bed.connect_to(index).await?;
        target.get(bed.load().key(0)).await
    };
    matches!(timeout(ATTEMPT_TIMEOUT, reading).await, Ok(Ok(Some(_))))
}
