//! Runs a job with YCSB's keys and distributions.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::Result;
use bytes::Bytes;
use dynamo_core::splitmix;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{sleep, sleep_until, timeout},
};

use crate::{
    Target,
    zipf::{fnv, scrambled_record},
};

/// Size of the incompressible buffer from which values are sliced.
const RANDOM_BYTES: usize = 1 << 20;
/// Must equal `BATCH_RECORDS` in `bench/driver/dataset.py`.
const BATCH_RECORDS: u64 = 100;
const INSERT_ATTEMPTS: u32 = 10;
const INSERT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout of one attempt to read from a starting server, including the connection setup.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(2);

/// One line of input. `YcsbJob` in `bench/driver/testbed.py` describes the fields.
#[derive(Deserialize)]
pub(crate) struct YcsbJob {
    operations: Vec<YcsbOperation>,
    keys: u64,
    value_bytes: usize,
    concurrency: usize,
    rate: u32,
    count: u64,
    seconds: f64,
    first: u64,
    is_uniform: bool,
    endpoint: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum YcsbOperation {
    /// Writes the record that has the operation's number.
    Insert,
    /// Writes the `BATCH_RECORDS` records of the batch that has the operation's number.
    InsertBatch,
    Get,
    Put,
    ReadModifyWrite,
    /// Repeats a get at the job's endpoint until the get succeeds.
    Probe,
}

/// One line of output.
#[derive(Default, Serialize)]
pub(crate) struct YcsbResult {
    seconds: f64,
    failed: u64,
    first_error: String,
    latencies_us: BTreeMap<YcsbOperation, Vec<u64>>,
}

/// The state that the workers of a job share.
struct YcsbRun {
    job: YcsbJob,
    target: Arc<dyn Target>,
    random: Bytes,
    started: Instant,
    next_index: AtomicU64,
    result: Mutex<YcsbResult>,
}

impl YcsbJob {
    pub(crate) async fn run(self, target: Arc<dyn Target>) -> YcsbResult {
        let mut seed = self.first;
        let random = (0..(RANDOM_BYTES + self.value_bytes).div_ceil(8))
            .flat_map(|_| splitmix::next(&mut seed).to_le_bytes())
            .collect();
        let started = Instant::now();
        let run = Arc::new(YcsbRun {
            job: self,
            target,
            random,
            started,
            next_index: AtomicU64::new(0),
            result: Mutex::default(),
        });
        let workers = (0..run.job.concurrency).map(|_| Arc::clone(&run).work());
        workers.collect::<JoinSet<()>>().join_all().await;
        let mut result = std::mem::take(&mut *run.result.lock());
        result.seconds = started.elapsed().as_secs_f64();
        result
    }
}

impl YcsbRun {
    /// Runs one operation at a time, until the job has reached both its count and its duration.
    async fn work(self: Arc<Self>) {
        let job = &self.job;
        loop {
            let index = self.next_index.fetch_add(1, Ordering::Relaxed);
            if job.rate > 0 {
                sleep_until((self.started + Duration::from_secs(index) / job.rate).into()).await;
            }
            if index >= job.count.max(1) && self.started.elapsed().as_secs_f64() >= job.seconds {
                return;
            }
            let operation = job.operations[index as usize % job.operations.len()];
            let sent_at = Instant::now();
            let outcome = self.perform(operation, job.first + index).await;
            let latency_us = sent_at.elapsed().as_micros() as u64;
            let mut result = self.result.lock();
            match outcome {
                Ok(()) => result.latencies_us.entry(operation).or_default().push(latency_us),
                Err(error) if result.failed == 0 => {
                    (result.failed, result.first_error) = (1, format!("{error:#}"));
                }
                Err(_) => result.failed += 1,
            }
        }
    }

    /// Performs an operation. Its number determines the key, so all systems receive the same sequence.
    async fn perform(&self, operation: YcsbOperation, number: u64) -> Result<()> {
        let (job, target, mut seed) = (&self.job, &self.target, number);
        let record = match operation {
            YcsbOperation::Insert => number,
            _ if job.is_uniform => splitmix::next(&mut seed) % job.keys,
            _ => scrambled_record(splitmix::next(&mut seed), job.keys),
        };
        let (key, value) = (key_of(record), self.value(&mut seed));
        match operation {
            YcsbOperation::Get => target.get(key).await,
            YcsbOperation::Put => target.put(key, value).await,
            YcsbOperation::ReadModifyWrite => target.read_modify_write(key, value).await,
            YcsbOperation::Insert => retry(|| target.put(key.clone(), value.clone())).await,
            YcsbOperation::InsertBatch => {
                let numbers = number * BATCH_RECORDS..(number + 1) * BATCH_RECORDS;
                let records: Vec<_> = numbers
                    .map(|record| (key_of(record), self.value(&mut seed)))
                    .collect();
                retry(|| target.insert_all(records.clone())).await
            }
            YcsbOperation::Probe => loop {
                let read = target.get_from(job.endpoint.clone(), key.clone());
                if matches!(timeout(PROBE_TIMEOUT, read).await, Ok(Ok(()))) {
                    return Ok(());
                }
                sleep(PROBE_RETRY_DELAY).await;
            },
        }
    }

    fn value(&self, seed: &mut u64) -> Bytes {
        let offset = splitmix::next(seed) as usize % RANDOM_BYTES;
        self.random.slice(offset..offset + self.job.value_bytes)
    }
}

fn key_of(record: u64) -> Bytes {
    format!("user{:020}", fnv(record)).into()
}

async fn retry<F: Future<Output = Result<()>>>(insert: impl Fn() -> F) -> Result<()> {
    for _ in 1..INSERT_ATTEMPTS {
        if insert().await.is_ok() {
            return Ok(());
        }
        sleep(INSERT_RETRY_DELAY).await;
    }
    insert().await
}
