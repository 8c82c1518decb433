//! The test bed: a running system, loaded with records and warmed up for measurement.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use tempfile::TempDir;
use tokio::time::sleep;

use crate::{
    cli::Bench,
    load::{
        drive::{self, Pace, StopCondition, drive},
        recorder::{Latency, Recorder, latency},
        warm::{WarmUp, warm_up},
        workload::{Load, Workload},
    },
    measure::{
        Clocks, Cores,
        machine::load_average,
        process::{Memory, memory, set_paused},
        storage::{StorageUse, disk_bytes, fill_page_cache, written_bytes},
    },
    servers::Kind,
    stats::median,
    system::{Servers, SiblingCounts, SystemConfig, Target},
};

/// Number of samples into which the idle measurement is split, to get a confidence interval.
const IDLE_SAMPLES: u32 = 5;
/// CPU usage per server, in cores, below which the servers have finished their compactions.
const QUIET_CORES: f64 = 0.05;
/// Maximum number of `--settle-secs` intervals to wait for the servers to become quiet.
const SETTLE_INTERVALS_MAX: u32 = 12;
/// Consecutive reads that must succeed after a paused system is resumed.
const RESUME_READS: u32 = 100;
/// Timeout for [`RESUME_READS`] consecutive reads to succeed.
const RESUME_TIMEOUT: Duration = Duration::from_mins(1);

/// A running system under test, with its client and workload.
pub(crate) struct TestBed {
    pub(crate) kind: Kind,
    pub(crate) shape: SystemConfig,
    pub(crate) pids: Vec<u32>,
    /// Statistics of the warm-up.
    pub(crate) warm: WarmUp,
    /// CPU cores that the idle servers use, on average. `idle_parts` has the individual samples.
    pub(crate) idle: f64,
    pub(crate) idle_parts: Vec<f64>,
    load: Arc<Load>,
    target: Arc<dyn Target>,
    servers: Box<dyn Servers>,
    // Declared after `servers`, so that the servers are dropped before their directory.
    data_dir: DataDir,
}

enum DataDir {
    Temporary(TempDir),
    Persistent(PathBuf),
}

/// The results of one run.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RunResult {
    pub(crate) pace: Pace,
    pub(crate) seconds: f64,
    pub(crate) operations: u64,
    pub(crate) operations_per_s: f64,
    pub(crate) failed: u64,
    pub(crate) failures: BTreeMap<String, u64>,
    /// Reads that did not find an existing record.
    pub(crate) missing: u64,
    /// The reason why the run is invalid, if it is.
    pub(crate) void: Option<String>,
    /// Measured from the send time in a closed loop, and from the scheduled time in an open loop.
    pub(crate) latency: Option<Latency>,
    pub(crate) reads: Option<Latency>,
    pub(crate) writes: Option<Latency>,
    /// Delay between the scheduled and the actual send time. Open loop only.
    pub(crate) slip: Option<Latency>,
    /// Server CPU time per operation, minus the idle baseline.
    pub(crate) server_us_per_operation: f64,
    pub(crate) operations_per_cpu_s: f64,
    /// CPU time of `kvbench` itself per operation.
    pub(crate) client_us_per_operation: f64,
    /// CPU cores that the servers use when idle.
    pub(crate) idle_cores: f64,
    pub(crate) cores: Cores,
    pub(crate) load_average: f64,
    pub(crate) memory: Vec<Memory>,
    /// Mean number of values per read; 1 without siblings.
    pub(crate) siblings_per_read: Option<f64>,
    pub(crate) storage: Option<StorageUse>,
    /// Hedged requests: client requests beyond one per operation.
    pub(crate) hedges: Option<u64>,
}

impl TestBed {
    /// Starts the system, loads its records and warms it up.
    pub(crate) async fn prepare(
        kind: Kind,
        shape: SystemConfig,
        workload: Workload,
        bench: &Bench,
    ) -> Result<Self> {
        let plan = bench.plan(workload);
        plan.check()?;
        kind.check(shape, &[workload])?;
        let data_dir = DataDir::new(kind, bench)?;
        log_progress(&format!("{kind}: starting {} servers", shape.nodes));
        let servers = kind.start(data_dir.path(), shape, &bench.node_options()).await?;
        let target = servers
            .connect()
            .await
            .with_context(|| format!("cannot connect to {kind}"))?;
        let load = Load::new(plan);
        log_progress(&format!("{kind}: loading {} records", bench.records));
        drive::fill(&target, &load, bench.load_tasks as usize).await?;
        servers.set_volume(shape.volume)?;
        let pids = servers.pids();
        let warm = warm(kind, &target, &load, &pids, bench).await?;
        Ok(Self {
            kind,
            shape,
            pids,
            warm,
            idle: 0.0,
            idle_parts: Vec::new(),
            load,
            target,
            servers,
            data_dir,
        })
    }

    /// Switches to `workload` and warms up again. Does nothing if the workload is unchanged.
    pub(crate) async fn switch_to(&mut self, workload: Workload, bench: &Bench) -> Result<()> {
        if workload != self.load.plan.workload {
            self.load = self.load.followed_by(workload);
            self.settle(bench).await?;
            self.warm = warm(self.kind, &self.target, &self.load, &self.pids, bench).await?;
        }
        Ok(())
    }

    /// Waits until the servers have finished the compactions of earlier writes, which would otherwise count
    /// as idle CPU usage or as the cost of the next workload.
    async fn settle(&self, bench: &Bench) -> Result<()> {
        if bench.settle().is_zero() {
            return Ok(());
        }
        for _ in 0..SETTLE_INTERVALS_MAX {
            let before = Clocks::read(&self.pids, &[])?;
            sleep(bench.settle()).await;
            let cores = before.until(&Clocks::read(&self.pids, &[])?).servers;
            if cores < QUIET_CORES * self.pids.len() as f64 {
                return Ok(());
            }
        }
        log_progress(&format!(
            "{}: STILL BUSY without load; increase --settle-secs",
            self.kind
        ));
        Ok(())
    }

    /// Lets the systems settle, then measures their idle CPU usage.
    pub(crate) async fn measure_idle(beds: &mut [&mut Self], bench: &Bench) -> Result<()> {
        for bed in &*beds {
            bed.settle(bench).await?;
        }
        if bench.idle().is_zero() {
            return Ok(());
        }
        let clocks = |beds: &[&mut Self]| -> Result<Vec<Clocks>> {
            beds.iter().map(|bed| Clocks::read(&bed.pids, &[])).collect()
        };
        let mut before = clocks(beds)?;
        for _ in 0..IDLE_SAMPLES {
            sleep(bench.idle() / IDLE_SAMPLES).await;
            let after = clocks(beds)?;
            for (bed, (before, after)) in beds.iter_mut().zip(before.iter().zip(&after)) {
                bed.idle_parts.push(before.until(after).servers);
            }
            before = after;
        }
        for bed in beds {
            // A compaction that ends during the measurement would raise the mean.
            bed.idle = median(&bed.idle_parts).unwrap_or(0.0);
        }
        Ok(())
    }

    /// Measures the current workload. `bystanders` are the PIDs of other, idle systems.
    pub(crate) async fn measure(
        &self,
        pace: Pace,
        elapsed: Duration,
        bystanders: &[u32],
    ) -> Result<RunResult> {
        let (siblings, hedges) = (self.siblings(), self.target.hedges());
        let written_before = written_bytes(&self.pids);
        let before = Clocks::read(&self.pids, bystanders)?;
        let recorder = self.drive(pace, StopCondition::Elapsed(elapsed)).await?;
        let cores = before.until(&Clocks::read(&self.pids, bystanders)?);
        Ok(RunResult {
            load_average: load_average()?,
            memory: memory(&self.pids)?,
            siblings_per_read: siblings.until(self.siblings()).mean(),
            storage: Some(self.storage_use(written_before, recorder.writes.len())),
            hedges: hedges
                .zip(self.target.hedges())
                .map(|(earlier, later)| later - earlier),
            ..RunResult::from_recorder(&recorder, pace, cores, self.idle)
        })
    }

    /// Returns the storage use after a run that wrote `values` values. `written_before` is the servers' count
    /// of written bytes at the start of the run.
    fn storage_use(&self, written_before: Option<u64>, values: u64) -> StorageUse {
        let replicated_bytes = self.load.plan.value_bytes as f64 * f64::from(self.shape.replicas());
        let amplification =
            |bytes: u64, values: u64| (values > 0).then(|| bytes as f64 / (values as f64 * replicated_bytes));
        let written = written_bytes(&self.pids);
        StorageUse {
            write_amplification: written
                .zip(written_before)
                .and_then(|(after, before)| amplification(after.saturating_sub(before), values)),
            total_write_amplification: written
                .and_then(|bytes| amplification(bytes, self.load.values_written())),
            disk_bytes: disk_bytes(self.data_dir.path()),
        }
    }

    /// Returns the reads since the client connected. The counts are zero for a system without siblings.
    fn siblings(&self) -> SiblingCounts {
        self.target.siblings().unwrap_or_default()
    }

    /// Runs the current workload without measuring the servers.
    pub(crate) async fn drive(&self, pace: Pace, until: StopCondition) -> Result<Recorder> {
        drive(&self.target, &self.load, pace, until).await
    }

    /// Returns the current workload.
    pub(crate) fn load(&self) -> &Arc<Load> {
        &self.load
    }

    /// Returns each server's current memory usage.
    pub(crate) fn memory(&self) -> Result<Vec<Memory>> {
        memory(&self.pids)
    }

    /// Kills one server with SIGKILL.
    pub(crate) async fn kill(&mut self, index: usize) -> Result<()> {
        self.servers.kill(index).await
    }

    /// Restarts a killed server.
    pub(crate) fn restart(&mut self, index: usize) -> Result<()> {
        self.servers.restart(index)?;
        self.pids = self.servers.pids();
        Ok(())
    }

    /// Returns a client that connects only to the given server.
    pub(crate) async fn connect_to(&self, index: usize) -> Result<Arc<dyn Target>> {
        self.servers.connect_to(index).await
    }

    pub(crate) fn guarantee(&self) -> &str {
        self.servers.guarantee()
    }

    /// Reads the servers' files into the page cache. Some VMs reclaim the pages of an idle system, even if they
    /// have free memory.
    pub(crate) async fn fill_page_cache(&self) -> Result<()> {
        let dir = self.data_dir.path().to_owned();
        tokio::task::spawn_blocking(move || fill_page_cache(&dir)).await?;
        Ok(())
    }

    pub(crate) fn pause(&self) -> Result<()> {
        set_paused(&self.pids, true)
    }

    /// Resumes the paused servers, and waits until they serve reads reliably.
    pub(crate) async fn resume(&self) -> Result<()> {
        set_paused(&self.pids, false)?;
        let start_time = Instant::now();
        let mut successes = 0;
        while successes < RESUME_READS {
            ensure!(
                start_time.elapsed() < RESUME_TIMEOUT,
                "{} does not serve reads {} s after being resumed",
                self.kind,
                RESUME_TIMEOUT.as_secs()
            );
            if self.target.get(self.load.key(0)).await.is_ok() {
                successes += 1;
            } else {
                successes = 0;
                sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    pub(crate) async fn stop(self) -> Result<()> {
        drop(self.target);
        self.servers.stop().await
    }
}

impl RunResult {
    /// Computes the results that derive from the recorded operations and CPU usage, without machine or
    /// sibling statistics.
    pub(crate) fn from_recorder(recorder: &Recorder, pace: Pace, cores: Cores, idle: f64) -> Self {
        let operations = recorder.succeeded();
        let seconds = cores.elapsed.as_secs_f64();
        let server_us = cores.us_per_operation(idle, operations);
        Self {
            pace,
            seconds,
            operations,
            operations_per_s: operations as f64 / seconds,
            failed: recorder.failed(),
            failures: recorder.failures.clone(),
            missing: recorder.missing,
            void: recorder.invalid_reason(),
            latency: recorder.latency(),
            reads: latency(&recorder.reads),
            writes: latency(&recorder.writes),
            slip: latency(&recorder.slip),
            server_us_per_operation: server_us,
            operations_per_cpu_s: 1e6 / server_us,
            client_us_per_operation: cores.client * seconds * 1e6 / operations as f64,
            idle_cores: idle,
            cores,
            load_average: 0.0,
            memory: Vec::new(),
            siblings_per_read: None,
            storage: None,
            hedges: None,
        }
    }
}

impl DataDir {
    fn new(kind: Kind, bench: &Bench) -> Result<Self> {
        let Some(dir) = &bench.dir else {
            let dir = tempfile::Builder::new().prefix("kvbench.").tempdir();
            return dir
                .map(Self::Temporary)
                .context("cannot create a temporary directory");
        };
        // Each system, and each configuration of one system, gets its own directory.
        let dir = tempfile::Builder::new()
            .prefix(&format!("{kind}."))
            .tempdir_in(dir)
            .with_context(|| format!("cannot create a directory in {}", dir.display()))?;
        Ok(Self::Persistent(dir.keep()))
    }

    fn path(&self) -> &std::path::Path {
        match self {
            Self::Temporary(dir) => dir.path(),
            Self::Persistent(dir) => dir,
        }
    }
}

async fn warm(
    kind: Kind,
    target: &Arc<dyn Target>,
    load: &Arc<Load>,
    pids: &[u32],
    bench: &Bench,
) -> Result<WarmUp> {
    log_progress(&format!("{kind}: warming up"));
    let warm = warm_up(target, load, bench.load_tasks, pids, bench.warm_up()).await?;
    log_progress(&format!(
        "{kind}: {}",
        describe_warm_up(&warm, bench.warm_up().is_some())
    ));
    Ok(warm)
}

fn describe_warm_up(warm: &WarmUp, is_fixed: bool) -> String {
    let last = warm.us_per_operation.last().copied().unwrap_or_default();
    let settled = match (is_fixed, warm.settled) {
        (true, _) => "fixed number",
        (false, true) => "cost is stable",
        (false, false) => "COST IS STILL FALLING",
    };
    let failed = match warm.failed {
        0 => String::new(),
        failed => format!("; {failed} failed"),
    };
    format!(
        "{last:.0} us per operation after {} operations: {settled}{failed}",
        warm.operations
    )
}

/// Prints a progress message to stderr. Results go to stdout.
pub(crate) fn log_progress(text: &str) {
    eprintln!("{text}");
}
