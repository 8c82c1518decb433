//! `kvbench run`: measures one system under one workload, or several in sequence.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::{
    cli,
    load::drive::Pace,
    report::{self, svg},
    servers::Kind,
    storage_bench::Job,
    system::Durability,
    testbed::TestBed,
};

pub(crate) async fn run(options: &cli::Run) -> Result<()> {
    let workloads = [&[options.workload][..], &options.then[..]].concat();
    options
        .target
        .check(options.bench.shape(options.workload), &workloads)?;
    let (mut runs, guarantee) = if options.target == Kind::Rocks {
        run_on_rocksdb(options).await?
    } else {
        run_on_servers(options).await?
    };
    let figures = runs.remove(0);
    let then = options.then.iter().zip(runs);
    let report = json!({
        "target": options.target,
        "shape": options.bench.shape(options.workload),
        "guarantee": guarantee,
        "node_binary": options.bench.node_binary,
        "plan": options.bench.plan(options.workload),
        "figures": figures,
        "then": then.map(|(workload, figures)| json!({ "workload": workload, "figures": figures })).collect::<Value>(),
    });
    report::write_json(options.bench.json.as_deref(), "run", report)?;
    let curve = curve(&figures);
    report::write(options.svg.as_deref(), || {
        svg::latencies(&[(options.target.to_string(), curve)])
    })
}

/// Runs the workloads. Returns their results and a description of the servers' durability guarantee.
async fn run_on_servers(options: &cli::Run) -> Result<(Vec<Value>, String)> {
    let shape = options.bench.shape(options.workload);
    let mut bed = TestBed::prepare(options.target, shape, options.workload, &options.bench).await?;
    TestBed::measure_idle(&mut [&mut bed], &options.bench).await?;
    let (elapsed, guarantee) = (Duration::from_secs_f64(options.secs), bed.guarantee().to_owned());
    let mut runs = Vec::new();
    for &workload in [options.workload].iter().chain(&options.then) {
        bed.switch_to(workload, &options.bench).await?;
        let figures = serde_json::to_value(bed.measure(options.pacing.pace(), elapsed, &[]).await?)?;
        if !options.then.is_empty() {
            println!("workload {}", report::name(workload));
        }
        println!("{}", report::run_table(options.target, &guarantee, &figures));
        runs.push(figures);
    }
    bed.stop().await?;
    Ok((runs, guarantee))
}

async fn run_on_rocksdb(options: &cli::Run) -> Result<(Vec<Value>, String)> {
    ensure!(
        options.then.is_empty(),
        "--target rocks supports only one workload: remove --then"
    );
    let Pace::Closed(tasks) = options.pacing.pace() else {
        anyhow::bail!("--target rocks does not support --rate: use --closed");
    };
    ensure!(options.bench.nodes > 0, "--nodes must be at least 1");
    let plan = options.bench.plan(options.workload);
    plan.check()?;
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let job = Job {
        dir: dir.path().to_owned(),
        plan,
        tasks,
        secs: options.secs,
        warm_up: options.bench.warm_up,
        synced: options.bench.durability == Durability::Synced,
    };
    let guarantee = if job.synced {
        "single process, synced to disk"
    } else {
        "single process, written to the log"
    };
    let figures = job.run().await?;
    println!("{}", report::run_table(options.target, guarantee, &figures));
    Ok((vec![figures], guarantee.to_owned()))
}

/// Returns the latency curve as (percentile, microseconds) points.
fn curve(figures: &Value) -> Vec<(f64, f64)> {
    serde_json::from_value(figures["latency"]["curve"].clone()).unwrap_or_default()
}
