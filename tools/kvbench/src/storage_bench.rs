//! Benchmarks bare RocksDB with the node's settings, in a child process and without a network.
//!
//! The load generator runs in the same process, because inter-process calls would cost more than RocksDB
//! does. Its own cost is measured against a no-op target and subtracted.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use dynamo_storage::{Batch, CacheLookup, DataKey, KeySpace, RocksStore, Store as _, rocks::RocksOptions};
use futures::{
    FutureExt as _,
    future::{self, BoxFuture},
};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::{
    load::{
        drive::{Pace, StopCondition, drive, fill},
        warm::warm_up,
        workload::{Load, Plan},
    },
    measure::{Clocks, machine::load_average, process::memory},
    system::Target,
    testbed::RunResult,
};

const BUCKET: &str = "kvbench";
/// Number of no-op operations used to measure the load generator's own cost.
const NOOP_OPERATIONS: u64 = 200_000;

/// The input of the child process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) dir: PathBuf,
    pub(crate) plan: Plan,
    pub(crate) tasks: u32,
    pub(crate) secs: f64,
    /// Number of warm-up operations, as in `--warm-up`.
    pub(crate) warm_up: Option<u64>,
    pub(crate) synced: bool,
}

impl Job {
    /// Runs the job in a child process, and returns its [`RunResult`] as JSON.
    pub(crate) async fn run(&self) -> Result<serde_json::Value> {
        let binary = std::env::current_exe().context("cannot find the path of the kvbench binary")?;
        let job = serde_json::to_string(self)?;
        let child = Command::new(binary)
            .args(["drive-store", &job])
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .output();
        let output = child.await.context("cannot start drive-store")?;
        ensure!(
            output.status.success(),
            "drive-store ended with {}",
            output.status
        );
        serde_json::from_slice(&output.stdout).context("cannot parse the output of drive-store")
    }
}

/// `kvbench drive-store`.
pub(crate) async fn drive_store(job: &str) -> Result<()> {
    let job: Job = serde_json::from_str(job).context("cannot parse the job as JSON")?;
    println!("{}", serde_json::to_string(&job.run_in_process().await?)?);
    Ok(())
}

impl Job {
    async fn run_in_process(&self) -> Result<RunResult> {
        let pace = Pace::Closed(self.tasks);
        let load = Load::new(self.plan.clone());
        let load_us = load_us(&load, pace).await?;
        let target: Arc<dyn Target> = Arc::new(RocksTarget::open(&self.dir, self.synced)?);
        fill(&target, &load, self.tasks as usize).await?;
        warm_up(&target, &load, self.tasks, &[std::process::id()], self.warm_up).await?;
        let before = Clocks::read(&[], &[])?;
        let recorder = drive(
            &target,
            &load,
            pace,
            StopCondition::Elapsed(Duration::from_secs_f64(self.secs)),
        )
        .await?;
        let mut cores = before.until(&Clocks::read(&[], &[])?);
        // This process is both client and server, so split its CPU time.
        let seconds = cores.elapsed.as_secs_f64();
        let load_cores = load_us * 1e-6 * recorder.succeeded() as f64 / seconds;
        cores.servers = (cores.client - load_cores).max(0.0);
        cores.client = load_cores;
        Ok(RunResult {
            load_average: load_average()?,
            memory: memory(&[std::process::id()])?,
            ..RunResult::from_recorder(&recorder, pace, cores, 0.0)
        })
    }
}

/// Returns the load generator's own CPU time per operation, in microseconds.
async fn load_us(load: &Arc<Load>, pace: Pace) -> Result<f64> {
    let noop: Arc<dyn Target> = Arc::new(NoopTarget);
    let before = Clocks::read(&[], &[])?;
    let recorder = drive(&noop, load, pace, StopCondition::Operations(NOOP_OPERATIONS)).await?;
    let cores = before.until(&Clocks::read(&[], &[])?);
    Ok(cores.client * cores.elapsed.as_secs_f64() * 1e6 / recorder.succeeded() as f64)
}

struct NoopTarget;

impl Target for NoopTarget {
    fn put(&self, _: Bytes, _: Bytes) -> BoxFuture<'_, Result<()>> {
        future::ready(Ok(())).boxed()
    }

    fn get(&self, _: Bytes) -> BoxFuture<'_, Result<Option<Bytes>>> {
        future::ready(Ok(Some(Bytes::new()))).boxed()
    }
}

fn open(dir: &Path) -> Result<RocksStore> {
    let store = RocksStore::open(&dir.join("rocks"), RocksOptions::default());
    store.with_context(|| format!("cannot open RocksDB in {}", dir.display()))
}

struct RocksTarget {
    store: RocksStore,
    synced: bool,
}

impl RocksTarget {
    fn open(dir: &Path, synced: bool) -> Result<Self> {
        let store = open(dir)?;
        Ok(Self { store, synced })
    }

    fn write(&self, key: &Bytes, value: Bytes) -> Result<()> {
        let mut batch = Batch::new();
        batch.put(
            KeySpace::Data,
            DataKey::new(BUCKET, key)?.as_bytes().clone(),
            value,
        );
        Ok(self.store.write(batch, self.synced)?)
    }

    fn read(&self, key: &Bytes) -> Result<Option<Bytes>> {
        let key = DataKey::new(BUCKET, key)?;
        Ok(match self.store.get_cached(KeySpace::Data, key.as_bytes())? {
            CacheLookup::Hit(value) => value,
            CacheLookup::Miss => self.store.get(KeySpace::Data, key.as_bytes())?,
        })
    }
}

impl Target for RocksTarget {
    fn put(&self, key: Bytes, value: Bytes) -> BoxFuture<'_, Result<()>> {
        future::ready(self.write(&key, value)).boxed()
    }

    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>>> {
        future::ready(self.read(&key)).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_process_store_reads_back_a_written_value() {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksTarget::open(dir.path(), false).unwrap();
        let key = Bytes::from_static(b"user1");
        assert_eq!(store.read(&key).unwrap(), None);
        store.write(&key, Bytes::from_static(b"value")).unwrap();
        assert_eq!(store.read(&key).unwrap(), Some(Bytes::from_static(b"value")));
    }
}
