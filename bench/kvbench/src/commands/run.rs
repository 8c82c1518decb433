//! `kvbench run`: measures one system under one workload, or several in sequence.

use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};

use crate::{cli, report, testbed::TestBed};

pub(crate) async fn run(options: &cli::Run) -> Result<()> {
    let workloads = [&[options.workload][..], &options.then[..]].concat();
    let shape = options.bench.shape();
    options.target.check(shape, &workloads)?;
    let mut bed = TestBed::prepare(options.target, shape, options.workload, &options.bench).await?;
    TestBed::measure_idle(&mut [&mut bed], &options.bench).await?;
    let (elapsed, guarantee) = (Duration::from_secs_f64(options.secs), bed.guarantee().to_owned());
    let mut runs = Vec::new();
    for workload in workloads {
        bed.switch_to(workload, &options.bench).await?;
        let figures = serde_json::to_value(bed.measure(options.pacing.pace(), elapsed, &[]).await?)?;
        if !options.then.is_empty() {
            println!("workload {}", report::name(workload));
        }
        println!("{}", report::run_table(options.target, &guarantee, &figures));
        runs.push(figures);
    }
    bed.stop().await?;
    let figures = runs.remove(0);
    let then = options.then.iter().zip(runs);
    let report = json!({
        "target": options.target,
        "shape": shape,
        "guarantee": guarantee,
        "node_binary": options.bench.node_binary,
        "plan": options.bench.plan(options.workload),
        "figures": figures,
        "then": then.map(|(workload, figures)| json!({ "workload": workload, "figures": figures })).collect::<Value>(),
    });
    report::write_json(options.bench.json.as_deref(), "run", report)
}
