//! `kvbench pair`: measures two systems alternately on one machine, so that noise affects both alike.

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use serde::Serialize;
use serde_json::json;

use super::rounds::BenchmarkResult;
use crate::{
    cli::{self, Metric},
    load::{
        drive::{Pace, StopCondition},
        warm::WarmUp,
        workload::Workload,
    },
    report,
    system::SystemConfig,
    testbed::{RunResult, TestBed, log_progress},
};

/// Request rate, as a fraction of the slower system's closed-loop throughput.
const RATE_SHARE: f64 = 0.5;
/// Duration of the closed-loop run that determines a system's throughput.
const PROBE_DURATION: Duration = Duration::from_secs(10);
/// Unmeasured load after a system is resumed. For 2 s after a pause, a Dynamo node treats every write as a
/// possible retry, which costs more or fails.
const RAMP_UP: Duration = Duration::from_secs(3);

/// One run of each system.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Pair {
    pub(crate) a: RunResult,
    pub(crate) b: RunResult,
    /// One comparison per metric.
    pub(crate) compared: Vec<Comparison>,
    /// The reason why the pair is discarded, if it is.
    pub(crate) dropped: Option<String>,
}

/// Both systems' values of one metric.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Comparison {
    pub(crate) metric: Metric,
    pub(crate) a: f64,
    pub(crate) b: f64,
    /// a / b
    pub(crate) ratio: f64,
}

/// The results of all pairs of one workload.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Outcome {
    pub(crate) workload: Workload,
    /// The warm-up of systems a and b for this workload.
    pub(crate) warm_up: [WarmUp; 2],
    pub(crate) pairs: Vec<Pair>,
    /// The ratio of each metric, from the valid pairs.
    pub(crate) results: Vec<BenchmarkResult>,
}

pub(crate) async fn run(options: &cli::Pair) -> Result<()> {
    let stages = options.stages()?;
    options.is_latency()?;
    // Reject unsupported options before the first system is loaded, which takes minutes.
    let workloads: Vec<Workload> = stages.iter().map(|(workload, _)| *workload).collect();
    options.a.check(shape(options, Side::A), &workloads)?;
    options.b.check(shape(options, Side::B), &workloads)?;
    let mut a = prepare(options, Side::A).await?;
    let mut b = prepare(options, Side::B).await?;
    measure_idle(options, &mut a, &mut b).await?;
    let (names, guarantees) = (
        names(options, &a, &b),
        [a.guarantee().to_owned(), b.guarantee().to_owned()],
    );
    let idle = [idle_cpu(&names[0], &a), idle_cpu(&names[1], &b)];
    let system = |bed: &TestBed, side: Side| {
        json!({
            "target": bed.kind,
            "shape": bed.shape,
            "node_binary": node_binary(options, side),
            "guarantee": bed.guarantee(),
            "idle_parts": bed.idle_parts,
        })
    };
    let mut report = json!({
        "foreign_max": options.bench.foreign_max,
        "a": system(&a, Side::A),
        "b": system(&b, Side::B),
        "idle": idle,
        "plan": options.bench.plan(options.workload()),
    });
    let mut outcomes = Vec::new();
    for (workload, metrics) in &stages {
        for bed in [&mut a, &mut b] {
            switch_workload(options, bed, *workload).await?;
        }
        let pairs = measure_pairs(options, &a, &b, metrics).await?;
        let outcome = Outcome::new(*workload, [a.warm.clone(), b.warm.clone()], pairs, metrics);
        println!("{}\n", report::pair_table(&names, &guarantees, &outcome));
        outcomes.push(outcome);
        // Written after every workload, so that a later failure loses no result.
        report["outcomes"] = json!(outcomes);
        report::write_json(options.bench.json.as_deref(), "pair", report.clone())?;
    }
    if !options.bench.idle().is_zero() {
        println!("{}\n", report::results(&idle));
    }
    println!("{}", report::summary::pair_summary(&names, &outcomes));
    if options.one_at_a_time {
        a.resume().await?;
        b.resume().await?;
    }
    a.stop().await?;
    b.stop().await?;
    let mut results = outcomes.iter().flat_map(|outcome| &outcome.results);
    ensure!(
        results.all(|result| result.value.is_some()),
        "no valid pair of runs; see the reasons above"
    );
    Ok(())
}

/// Warms `bed` up for `workload`, unless it already runs that workload.
async fn switch_workload(options: &cli::Pair, bed: &mut TestBed, workload: Workload) -> Result<()> {
    if bed.load().plan.workload == workload {
        return Ok(());
    }
    if options.one_at_a_time {
        bed.resume().await?;
    }
    bed.switch_to(workload, &options.bench).await?;
    if options.one_at_a_time {
        bed.pause()?;
    }
    Ok(())
}

/// Measures both systems alternately under their current workload.
async fn measure_pairs(
    options: &cli::Pair,
    a: &TestBed,
    b: &TestBed,
    metrics: &[Metric],
) -> Result<Vec<Pair>> {
    let pace = pace(options, a, b).await?;
    let mut pairs = Vec::new();
    for number in 1..=options.pairs {
        let result_a = measure(options, a, b, pace).await?;
        let result_b = measure(options, b, a, pace).await?;
        let pair = Pair::new(result_a, result_b, metrics, options.bench.foreign_max);
        let ratios: Vec<String> = pair
            .compared
            .iter()
            .map(|comparison| format!("{:.3}", comparison.ratio))
            .collect();
        let dropped = pair.dropped.as_deref().unwrap_or("valid");
        log_progress(&format!(
            "pair {number}: ratio {}; {dropped}",
            ratios.join(" and ")
        ));
        pairs.push(pair);
    }
    Ok(pairs)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    A,
    B,
}

fn shape(options: &cli::Pair, side: Side) -> SystemConfig {
    let shape = options.bench.shape();
    match side {
        Side::A => SystemConfig {
            tls: options.a_tls,
            ..shape
        },
        Side::B => SystemConfig {
            route: options.b_route.unwrap_or(shape.route),
            durability: options.b_durability.unwrap_or(shape.durability),
            nodes: options.b_nodes.unwrap_or(shape.nodes),
            ..shape
        },
    }
}

fn node_binary(options: &cli::Pair, side: Side) -> Option<PathBuf> {
    let own = options.b_node_binary.clone().filter(|_| side == Side::B);
    own.or_else(|| options.bench.node_binary.clone())
}

async fn prepare(options: &cli::Pair, side: Side) -> Result<TestBed> {
    let kind = if side == Side::A { options.a } else { options.b };
    let bench = cli::Bench {
        node_binary: node_binary(options, side),
        ..options.bench.clone()
    };
    let bed = TestBed::prepare(kind, shape(options, side), options.workload(), &bench).await?;
    if options.one_at_a_time {
        bed.pause()?;
    }
    Ok(bed)
}

async fn measure_idle(options: &cli::Pair, a: &mut TestBed, b: &mut TestBed) -> Result<()> {
    if !options.one_at_a_time {
        return TestBed::measure_idle(&mut [a, b], &options.bench).await;
    }
    for bed in [a, b] {
        bed.resume().await?;
        TestBed::measure_idle(&mut [bed], &options.bench).await?;
        bed.pause()?;
    }
    Ok(())
}

/// Measures `bed` while `other` is idle or paused.
async fn measure(options: &cli::Pair, bed: &TestBed, other: &TestBed, pace: Pace) -> Result<RunResult> {
    let elapsed = Duration::from_secs_f64(options.secs);
    // The system that was loaded first has been idle for longer, so more of its files may have been evicted.
    bed.fill_page_cache().await?;
    run_exclusively(options, bed, async || {
        if options.one_at_a_time {
            bed.drive(pace, StopCondition::Elapsed(RAMP_UP)).await?;
        }
        bed.measure(pace, elapsed, &other.pids).await
    })
    .await
}

async fn run_exclusively<T>(
    options: &cli::Pair,
    bed: &TestBed,
    work: impl AsyncFnOnce() -> Result<T>,
) -> Result<T> {
    if !options.one_at_a_time {
        return work().await;
    }
    bed.resume().await?;
    let result = work().await;
    bed.pause()?;
    result
}

/// Returns the load pattern of both systems.
async fn pace(options: &cli::Pair, a: &TestBed, b: &TestBed) -> Result<Pace> {
    let closed = Pace::Closed(options.closed);
    if !options.is_latency()? {
        return Ok(closed);
    }
    let rate = if let Some(rate) = options.rate {
        rate
    } else {
        let result_a = run_exclusively(options, a, async || {
            a.measure(closed, PROBE_DURATION, &b.pids).await
        })
        .await?;
        let result_b = run_exclusively(options, b, async || {
            b.measure(closed, PROBE_DURATION, &a.pids).await
        })
        .await?;
        RATE_SHARE * result_a.operations_per_s.min(result_b.operations_per_s)
    };
    log_progress(&format!("request rate for both systems: {rate:.0} operations/s"));
    Ok(Pace::Rate(rate))
}

impl Pair {
    fn new(a: RunResult, b: RunResult, metrics: &[Metric], foreign_max: f64) -> Self {
        let compared: Vec<Comparison> = metrics
            .iter()
            .map(|&metric| Comparison::new(metric, &a, &b))
            .collect();
        let all_finite = compared.iter().all(|comparison| comparison.ratio.is_finite());
        let void = a.void.as_ref().map(|reason| format!("a is invalid: {reason}"));
        let void = void.or_else(|| b.void.as_ref().map(|reason| format!("b is invalid: {reason}")));
        let foreign = a.cores.foreign.max(b.cores.foreign);
        let dropped = void
            .or_else(|| (foreign > foreign_max).then(|| format!("other processes used {foreign:.2} cores")))
            .or_else(|| (!all_finite).then(|| "the ratio is not finite".to_owned()));
        Self {
            a,
            b,
            compared,
            dropped,
        }
    }
}

impl Comparison {
    fn new(metric: Metric, a: &RunResult, b: &RunResult) -> Self {
        let (a, b) = (metric_value(a, metric), metric_value(b, metric));
        Self {
            metric,
            a,
            b,
            ratio: a / b,
        }
    }
}

impl Outcome {
    fn new(workload: Workload, warm_up: [WarmUp; 2], pairs: Vec<Pair>, metrics: &[Metric]) -> Self {
        let metrics = metrics.iter().enumerate();
        let results = metrics
            .map(|(index, &metric)| {
                let valid = pairs.iter().filter(|pair| pair.dropped.is_none());
                let ratios: Vec<f64> = valid.map(|pair| pair.compared[index].ratio).collect();
                BenchmarkResult::new(&report::name(metric), "", &ratios)
            })
            .collect();
        Self {
            workload,
            warm_up,
            pairs,
            results,
        }
    }
}

fn idle_cpu(name: &str, bed: &TestBed) -> BenchmarkResult {
    let servers = f64::from(bed.shape.nodes);
    let percents: Vec<f64> = bed
        .idle_parts
        .iter()
        .map(|cores| cores * 100.0 / servers)
        .collect();
    BenchmarkResult::new(
        &format!("{name}, idle CPU per server, % of a core"),
        "",
        &percents,
    )
}

fn metric_value(figures: &RunResult, metric: Metric) -> f64 {
    let latency = |choose: fn(&crate::load::recorder::Latency) -> f64| {
        figures.latency.as_ref().map_or(f64::NAN, choose)
    };
    match metric {
        Metric::PutPerCpu | Metric::GetPerCpu | Metric::OpsPerCpu => figures.operations_per_cpu_s,
        Metric::CpuPerPut | Metric::CpuPerOp => figures.server_us_per_operation,
        Metric::Mean => latency(|latency| latency.mean_us),
        Metric::P50 => latency(|latency| latency.p50_us),
        Metric::P99 => latency(|latency| latency.p99_us),
        Metric::P999 => latency(|latency| latency.p999_us),
    }
}

/// Returns labels for the two systems: their kinds or, if those are equal, the settings that differ.
fn names(options: &cli::Pair, a: &TestBed, b: &TestBed) -> [String; 2] {
    if a.kind != b.kind {
        return [a.kind.to_string(), b.kind.to_string()];
    }
    let settings = |bed: &TestBed, side: Side| {
        [
            format!("{} nodes", bed.shape.nodes),
            report::name(bed.shape.route),
            report::name(bed.shape.durability),
            if bed.shape.tls { "TLS" } else { "no TLS" }.to_owned(),
            node_binary(options, side).map_or("default binary".to_owned(), |path| path.display().to_string()),
        ]
    };
    let pairs = settings(a, Side::A).into_iter().zip(settings(b, Side::B));
    let (of_a, of_b): (Vec<String>, Vec<String>) = pairs.filter(|(of_a, of_b)| of_a != of_b).unzip();
    [("a", of_a), ("b", of_b)].map(|(side, differences)| {
        if differences.is_empty() {
            format!("{} ({side})", a.kind)
        } else {
            format!("{} ({})", a.kind, differences.join(", "))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        load::{
            recorder::Recorder,
            workload::{Operation, Outcome as Done},
        },
        measure::Cores,
    };

    /// Returns the results of a 10 s run with 1,000 operations of 100 us each.
    fn figures(servers: f64, foreign: f64) -> RunResult {
        let mut recorder = Recorder::default();
        for _ in 0..1000 {
            recorder.record(Operation::Write(0), Duration::from_micros(100), &Ok(Done::Done));
        }
        let cores = Cores {
            elapsed: Duration::from_secs(10),
            servers,
            bystanders: 0.0,
            client: 0.1,
            foreign,
            interrupts: 0.0,
            steal: 0.0,
        };
        RunResult::from_recorder(&recorder, Pace::Closed(1), cores, 0.1)
    }

    #[test]
    fn ratio_compares_operations_per_cpu_time_above_idle() {
        let metrics = [Metric::PutPerCpu, Metric::CpuPerPut];
        let pair = Pair::new(figures(0.2, 0.0), figures(0.5, 0.1), &metrics, 0.3);
        // 0.1 versus 0.4 cores above idle, for the same number of operations.
        assert!(
            (pair.compared[0].ratio - 4.0).abs() < 1e-9 && pair.dropped.is_none(),
            "{pair:?}"
        );
        assert!((pair.compared[1].ratio - 0.25).abs() < 1e-9);
    }

    #[test]
    fn disturbed_and_invalid_pairs_are_dropped() {
        let disturbed = Pair::new(figures(0.2, 0.0), figures(0.5, 0.31), &[Metric::PutPerCpu], 0.3);
        assert_eq!(
            disturbed.dropped.as_deref(),
            Some("other processes used 0.31 cores")
        );
        let mut void = figures(0.2, 0.0);
        void.void = Some("late".to_owned());
        let void = Pair::new(void, figures(0.5, 0.0), &[Metric::P999], 0.3);
        assert_eq!(void.dropped.as_deref(), Some("a is invalid: late"));
        let nothing = Pair::new(figures(0.1, 0.0), figures(0.1, 0.0), &[Metric::PutPerCpu], 0.3);
        assert!(
            nothing.dropped.is_some(),
            "no CPU time was measured: {:?}",
            nothing.compared
        );
    }
}
