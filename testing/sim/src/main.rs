//! The `dynamo-sim` CLI. Runs one seed, a range of seeds, or new seeds for a given time.

use std::ops::Range;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use dynamo_sim::features::{Coverage, Feature};
use dynamo_sim::host::rare::{RareCounts, RarePath};
use dynamo_sim::shrink::shrink;
use dynamo_sim::{Job, Knobs};

/// A seed takes about 30 % less CPU time than with glibc's allocator. jemalloc would take minutes to compile.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs Dynamo clusters in simulated time with fault injection; the same seed always produces the same run.
#[derive(Parser)]
struct Arguments {
    /// Runs one seed, and prints its settings, fault plan and result.
    #[arg(long)]
    seed: Option<u64>,
    /// Runs the seeds from A (inclusive) to B (exclusive).
    #[arg(long, value_name = "A..B", value_parser = range)]
    seeds: Option<Range<u64>>,
    /// Runs new seeds for this many minutes (default: 1, unless --seed or --seeds is given).
    #[arg(long)]
    minutes: Option<u64>,
    /// Logs node, client, disk and fault activity to standard error, for --seed or a failing seed.
    #[arg(long)]
    trace: bool,
    /// Enables these features in every seed, in addition to its random ones.
    #[arg(long, value_name = "FEATURE", value_delimiter = ',')]
    with: Vec<Feature>,
    /// Stays within the fault model of the guarantees, and checks them without exemptions.
    #[arg(long)]
    fault_model: bool,
    /// The same as `--with churn`.
    #[arg(long)]
    walk: bool,
    /// The same as `--with conditional`.
    #[arg(long)]
    conditional: bool,
    /// The same as `--with regions`.
    #[arg(long)]
    regions: bool,
    /// Does not shrink the fault plan of a failing seed.
    #[arg(long)]
    no_shrink: bool,
    /// Continues with the next seed after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Reads a job from standard input, runs it, and prints its report.
    #[arg(long, hide = true)]
    job: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    let binary = std::env::current_exe()?;
    let passed = if arguments.job {
        Job::serve()?;
        true
    } else if let Some(seed) = arguments.seed {
        run_seed(seed, &binary, &arguments)?
    } else if let Some(seeds) = arguments.seeds.clone() {
        run_seeds(seeds, Duration::MAX, &binary, &arguments)?
    } else {
        let first = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() << 20;
        let limit = Duration::from_mins(arguments.minutes.unwrap_or(1));
        run_seeds(first..u64::MAX, limit, &binary, &arguments)?
    };
    Ok(if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn range(text: &str) -> Result<Range<u64>, &'static str> {
    let parse = |(first, end): (&str, &str)| Some(first.parse().ok()?..end.parse().ok()?);
    text.split_once("..")
        .and_then(parse)
        .ok_or("expected a range of the form A..B")
}

fn job(seed: u64, arguments: &Arguments) -> Job {
    let flags = [
        (arguments.walk, Feature::Churn),
        (arguments.conditional, Feature::Conditional),
        (arguments.regions, Feature::Regions),
    ];
    let flagged = flags
        .into_iter()
        .filter_map(|(is_set, feature)| is_set.then_some(feature));
    let forced: Vec<Feature> = flagged.chain(arguments.with.iter().copied()).collect();
    Job::new(if arguments.fault_model {
        Knobs::within_fault_model(seed, &forced)
    } else {
        Knobs::with_features(seed, &forced)
    })
}

fn run_seed(seed: u64, binary: &Path, arguments: &Arguments) -> anyhow::Result<bool> {
    let job = job(seed, arguments);
    println!("{:?}\n{:?}", job.knobs.features(), job.knobs);
    for (at_ms, fault) in &job.plan {
        println!("  {at_ms:>6} ms {fault:?}");
    }
    let report = Job {
        trace: arguments.trace,
        ..job.clone()
    }
    .run(Command::new(binary))?;
    let (trace_hash, segments) = report.trace_hash;
    println!("{:?}", report.stats);
    if let Some(regions) = &report.regions {
        println!("{regions:?}");
    }
    println!(
        "trace hash {trace_hash:016x} over {segments} segments, {} simulated ms",
        report.simulated_ms
    );
    for violation in &report.violations {
        println!(
            "{} at {} ms: {}",
            violation.invariant, violation.at_ms, violation.message
        );
    }
    if let Some(first) = report.violations.first().filter(|_| !arguments.no_shrink) {
        println!("shrinking the fault plan:");
        let fails = |plan: &[_]| {
            let report = Job {
                plan: plan.to_vec(),
                ..job.clone()
            }
            .run(Command::new(binary));
            report.is_ok_and(|report| report.violates(&first.invariant))
        };
        for (at_ms, fault) in shrink(&job.plan, fails) {
            println!("  {at_ms:>6} ms {fault:?}");
        }
    }
    Ok(report.violations.is_empty())
}

fn run_seeds(
    seeds: Range<u64>,
    limit: Duration,
    binary: &Path,
    arguments: &Arguments,
) -> anyhow::Result<bool> {
    println!("running seeds starting at {}", seeds.start);
    let began = Instant::now();
    let (mut runs, mut failed, mut operations, mut faults, mut simulated_ms) = (0, 0, 0, 0, 0);
    let (mut rare, mut coverage) = (RareCounts::default(), Coverage::default());
    for seed in seeds.take_while(|_| began.elapsed() < limit) {
        let job = job(seed, arguments);
        coverage.add(&job.knobs);
        let report = job.run(Command::new(binary))?;
        runs += 1;
        operations += report.stats.operations;
        faults += report.stats.faults - report.stats.faults_skipped;
        simulated_ms += report.simulated_ms;
        for (sum, times) in rare.iter_mut().zip(report.rare) {
            *sum += times;
        }
        if let Some(first) = report.violations.first() {
            failed += 1;
            println!(
                "seed {seed}: {} at {} ms: {}",
                first.invariant, first.at_ms, first.message
            );
            if !arguments.keep_going {
                return run_seed(seed, binary, arguments);
            }
        }
    }
    let seconds = children_cpu_seconds().unwrap_or_else(|| began.elapsed().as_secs_f64());
    println!(
        "{runs} runs, {failed} failed; {operations} operations, {faults} faults, {} simulated seconds",
        simulated_ms / 1000
    );
    println!(
        "{seconds:.1} CPU seconds, {:.0} operations per CPU second",
        operations as f64 / seconds
    );
    if arguments.fault_model {
        return Ok(failed == 0);
    }
    let untaken: Vec<RarePath> = RarePath::ALL
        .into_iter()
        .filter(|path| rare[*path as usize] == 0)
        .collect();
    println!("rare paths never taken: {untaken:?}");
    println!("pairs of features never reached: {:?}", coverage.missing_pairs());
    Ok(failed == 0)
}

/// Returns the CPU time of the finished child processes in seconds: `cutime` plus `cstime` from
/// proc_pid_stat(5). Unlike wall time, this does not depend on other load.
fn children_cpu_seconds() -> Option<f64> {
    const TICKS_PER_S: f64 = 100.0;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let ticks = stat.rsplit_once(')')?.1.split_whitespace().skip(13).take(2);
    Some(
        ticks
            .map(|ticks| ticks.parse::<f64>().ok())
            .sum::<Option<f64>>()?
            / TICKS_PER_S,
    )
}
