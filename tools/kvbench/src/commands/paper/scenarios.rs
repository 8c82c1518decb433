//! Runs the scenarios on one cluster, each first on the local disk and then on the network volume.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures::future;
use serde::Serialize;
use tokio::{sync::watch, time::timeout};

use crate::{
    cli::{self, Bench, Scenario},
    commands::join::{restart_killed_node, restart_removed_node, wait_for_hints},
    load::{
        drive::{Pace, StopCondition},
        recorder::{Latency, Recorder, latency},
        workload::{Distribution, Workload},
    },
    servers::{
        Kind,
        dynamo::{
            metrics::Metrics,
            transition::{commit, wait_for_transition},
        },
    },
    system::{Durability, Route, SiblingCounts, SystemConfig},
    testbed::{TestBed, log_progress},
    volume::Volume,
};

/// Rate of the low-load scenario relative to `--rate`, as in the paper's §6.2.
const LOW_LOAD_SHARE: f64 = 1.0 / 8.0;
/// Duration of the unmeasured load before each run, relative to `--secs`.
const LEAD_IN_SHARE: f64 = 0.1;
/// Minimum time that hinted handoff, or a rebalance that has outlasted its load, may take.
const RECOVERY_TIMEOUT_MIN: Duration = Duration::from_mins(1);
/// Index of the node that is killed.
const VICTIM: usize = 0;

/// One measured run.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Sample {
    pub(super) scenario: Scenario,
    /// Distinguishes the runs of a scenario that has several per volume.
    pub(super) phase: Option<&'static str>,
    pub(super) volume: Volume,
    pub(super) seconds: f64,
    pub(super) reads: Option<Latency>,
    pub(super) writes: Option<Latency>,
    /// Failed operations, which the latencies exclude.
    pub(super) failed: u64,
    pub(super) siblings: SiblingCounts,
    /// Client and replica requests that each node received. Empty if a node was down or left the ring.
    pub(super) node_requests: Vec<f64>,
    /// Reasons to distrust the run.
    pub(super) warnings: Vec<String>,
}

/// One scenario on one volume.
#[derive(Clone, Copy)]
struct Run<'a> {
    options: &'a cli::Paper,
    scenario: Scenario,
    volume: Volume,
}

/// Appends the scenario's samples, and returns the cluster with all nodes up. Starts and loads a cluster if
/// `bed` is `None`.
pub(super) async fn run(
    options: &cli::Paper,
    scenario: Scenario,
    bed: Option<TestBed>,
    samples: &mut Vec<Sample>,
) -> Result<TestBed> {
    let bench = &options.bench;
    let bed = match bed {
        Some(bed) => bed,
        None => load_cluster(bench).await?,
    };
    let mut bed = configure(bed, scenario, bench).await?;
    let volumes: &[Volume] = match bench.volume {
        Volume::Local => &[Volume::Local],
        Volume::Network => &[Volume::Local, Volume::Network],
    };
    for &volume in volumes {
        let run = Run {
            options,
            scenario,
            volume,
        };
        bed.set_volume(volume)?;
        run.lead_in(&bed).await?;
        match scenario {
            Scenario::NodeDown => run.with_node_down(&mut bed, samples).await?,
            Scenario::Rebalance => {
                let nodes = usize::from(bench.nodes);
                run.during_transition(&bed, "scale-in", nodes - 1, samples)
                    .await?;
                restart_removed_node(&mut bed, nodes - 1).await?;
                run.during_transition(&bed, "scale-out", nodes, samples).await?;
            }
            _ => samples.push(run.with_all_nodes(&bed).await?),
        }
    }
    Ok(bed)
}

/// Loads the records with a durability that no scenario uses, so that every scenario follows a restart.
async fn load_cluster(bench: &Bench) -> Result<TestBed> {
    let shape = SystemConfig {
        durability: Durability::Written,
        ..bench.shape(Workload::A)
    };
    let without_warm_up = Bench {
        warm_up: Some(0),
        ..bench.clone()
    };
    TestBed::prepare(Kind::Ours, shape, Workload::A, &without_warm_up).await
}

/// Applies the scenario's settings and workload, and warms the nodes up if they had to restart.
async fn configure(mut bed: TestBed, scenario: Scenario, bench: &Bench) -> Result<TestBed> {
    let mut shape = bench.shape(Workload::A);
    let (mut workload, mut distribution) = (Workload::A, bench.dist);
    match scenario {
        Scenario::Buffered => shape.durability = Durability::Buffered,
        Scenario::OneOfN => shape.durability = Durability::OneOfN,
        Scenario::RandomNode => shape.route = Route::Random,
        Scenario::ClientDriven => shape.route = Route::Client,
        Scenario::CartUniform => (workload, distribution) = (Workload::F, Distribution::Uniform),
        Scenario::CartZipf => (workload, distribution) = (Workload::F, Distribution::Zipf),
        Scenario::Steady | Scenario::LowLoad | Scenario::NodeDown | Scenario::Rebalance => {}
    }
    let needs_restart = shape.durability != bed.shape.durability;
    bed.set_volume(Volume::Local)?;
    bed.set_workload(workload, distribution);
    let mut bed = bed.reconfigure(shape).await?;
    if needs_restart {
        // The nodes first rebuild their Merkle trees, which the warm-up's load would throttle.
        bed.settle(bench).await?;
        bed.warm_up(bench).await?;
        bed.settle(bench).await?;
    }
    Ok(bed)
}

impl Run<'_> {
    fn pace(self) -> Pace {
        Pace::Rate(match self.scenario {
            Scenario::LowLoad => self.options.rate * LOW_LOAD_SHARE,
            _ => self.options.rate,
        })
    }

    fn recovery_timeout(self) -> Duration {
        Duration::from_secs_f64(self.options.rebalance_secs).max(RECOVERY_TIMEOUT_MIN)
    }

    /// Runs an unmeasured load, in which a new client opens its connections.
    async fn lead_in(self, bed: &TestBed) -> Result<()> {
        let duration = Duration::from_secs_f64(self.options.secs * LEAD_IN_SHARE);
        bed.drive(Pace::Rate(self.options.rate), StopCondition::Elapsed(duration))
            .await?;
        Ok(())
    }

    async fn measure(self, bed: &TestBed, until: StopCondition) -> Result<Sample> {
        let (siblings, start_time) = (bed.siblings(), Instant::now());
        let recorder: Recorder = bed.drive(self.pace(), until).await?;
        for (failure, count) in &recorder.failures {
            log_progress(&format!("{count} x {failure}"));
        }
        Ok(Sample {
            scenario: self.scenario,
            phase: None,
            volume: self.volume,
            seconds: start_time.elapsed().as_secs_f64(),
            reads: latency(&recorder.reads),
            writes: latency(&recorder.writes),
            failed: recorder.failed(),
            siblings: siblings.until(bed.siblings()),
            node_requests: Vec::new(),
            warnings: recorder.invalid_reason().into_iter().collect(),
        })
    }

    async fn measure_for_secs(self, bed: &TestBed) -> Result<Sample> {
        let duration = Duration::from_secs_f64(self.options.secs);
        self.measure(bed, StopCondition::Elapsed(duration)).await
    }

    async fn with_all_nodes(self, bed: &TestBed) -> Result<Sample> {
        let before = Metrics::read(bed.ring()?).await?;
        let sample = self.measure_for_secs(bed).await?;
        let after = Metrics::read(bed.ring()?).await?;
        let labels = [r#"direction="received""#, r#"kind="requests""#];
        Ok(Sample {
            node_requests: before.increase_by_node(&after, "dynamo_stream_message_entries_total", &labels),
            ..sample
        })
    }

    /// Kills a node at the start of the run, so that the run includes failure detection.
    async fn with_node_down(self, bed: &mut TestBed, samples: &mut Vec<Sample>) -> Result<()> {
        bed.kill(VICTIM).await?;
        samples.push(self.measure_for_secs(bed).await?);
        bed.set_volume(Volume::Local)?;
        restart_killed_node(bed, VICTIM).await?;
        wait_for_hints(bed, self.recovery_timeout()).await?;
        bed.settle(&self.options.bench).await
    }

    /// Changes the ring to its first `members` nodes, and measures until the transition is complete or
    /// `--rebalance-secs` have passed.
    async fn during_transition(
        self,
        bed: &TestBed,
        phase: &'static str,
        members: usize,
        samples: &mut Vec<Sample>,
    ) -> Result<()> {
        let ring = bed.ring()?;
        let plan = commit(ring, members).await?;
        let (stop_tx, stop_rx) = watch::channel(false);
        let limit = Duration::from_secs_f64(self.options.rebalance_secs);
        let (sample, transition) = future::join(self.measure(bed, StopCondition::Signal(stop_rx)), async {
            let transition = timeout(limit, wait_for_transition(ring, members, &plan)).await;
            // Fails only if the load has already ended.
            let _ = stop_tx.send(true);
            transition
        })
        .await;
        let mut sample = sample?;
        sample.phase = Some(phase);
        if transition.is_err() {
            sample
                .warnings
                .push("the run ended before the rebalance did".to_owned());
        }
        samples.push(sample);
        if let Ok(result) = transition {
            return result;
        }
        bed.set_volume(Volume::Local)?;
        timeout(self.recovery_timeout(), wait_for_transition(ring, members, &plan))
            .await
            .with_context(|| format!("the {phase} did not finish; increase --rebalance-secs"))??;
        bed.set_volume(self.volume)
    }
}
