//! `kvbench paper`: repeats the measurements of the Dynamo paper's §6. `docs/paper-results.md` describes the
//! method.
//!
//! `scenarios` measures a cluster, `balance` computes the load distribution of a larger ring, and `sections`
//! turns both into tables and plots.

mod balance;

mod scenarios;

mod sections;

use std::{fs, time::Instant};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use serde_json::json;

use self::{balance::Balance, scenarios::Sample};
use crate::{
    cli::{self, Scenario},
    load::workload::Workload,
    report,
    system::{Durability, Route},
    testbed::{TestBed, log_progress},
};

pub(crate) async fn run(options: &cli::Paper) -> Result<()> {
    let bench = &options.bench;
    ensure!(
        bench.nodes > 3,
        "--nodes must be at least 4, so that the cluster has a fallback node and can shrink"
    );
    ensure!(
        bench.durability == Durability::Synced && bench.route == Route::Owner,
        "the scenarios select the durability and the route: remove --durability and --route"
    );
    bench.plan(Workload::A).check()?;
    fs::create_dir_all(&options.out).with_context(|| format!("cannot create {}", options.out.display()))?;
    let start_time = Instant::now();
    let balance = Balance::compute(bench)?;
    let (mut samples, mut failures) = (Vec::new(), Vec::new());
    let mut markdown = publish(options, &samples, &balance)?;
    let mut bed: Option<TestBed> = None;
    let is_selected =
        |scenario: &&Scenario| options.scenarios.is_empty() || options.scenarios.contains(scenario);
    for &scenario in Scenario::value_variants().iter().filter(is_selected) {
        let name = report::name(scenario);
        log_progress(&format!("{} s: scenario {name}", start_time.elapsed().as_secs()));
        // A failed scenario drops its cluster, whose state is unknown. The next scenario starts a new one.
        match scenarios::run(options, scenario, bed.take(), &mut samples).await {
            Ok(intact) => bed = Some(intact),
            Err(error) => {
                log_progress(&format!("scenario {name} failed: {error:#}"));
                failures.push(name);
            }
        }
        markdown = publish(options, &samples, &balance)?;
    }
    println!("{markdown}");
    if let Some(bed) = bed {
        bed.stop().await?;
    }
    log_progress(&format!(
        "{} s: the tables and plots are in {}",
        start_time.elapsed().as_secs(),
        options.out.display()
    ));
    ensure!(
        failures.is_empty(),
        "failed scenarios: {}; see the errors above",
        failures.join(", ")
    );
    Ok(())
}

/// Writes the results so far, so that an interrupted run keeps them. Returns the tables as Markdown.
fn publish(options: &cli::Paper, samples: &[Sample], balance: &Balance) -> Result<String> {
    let write = |name: &str, text: &str| {
        let path = options.out.join(name);
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
    };
    let mut parts = Vec::new();
    for section in sections::all(samples, balance) {
        parts.push(format!("## {}\n\n{}", section.title, section.table));
        if let Some((name, svg)) = &section.plot {
            write(name, svg)?;
        }
    }
    let markdown = parts.join("\n");
    write("paper.md", &markdown)?;
    let bench = &options.bench;
    let document = json!({
        "plan": bench.plan(Workload::A),
        "shape": bench.shape(Workload::A),
        "rate": options.rate,
        "read_latency_ms": bench.read_latency_ms,
        "sync_latency_ms": bench.sync_latency_ms,
        "cache_mib": bench.cache_mib,
        "samples": samples,
        "balance": balance,
    });
    report::write_json(bench.json.as_deref(), "paper", document)?;
    Ok(markdown)
}
