//! The Rust client's load program for the benchmarks in `bench`. It reads one job per line of input,
//! and prints one result per line, both as JSON.

use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    io::Read as _,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dynamo_client::{Builder, Client, Context, Error, WriteOptions};
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

type Failure = Box<dyn std::error::Error>;

const SESSION_TTL: Duration = Duration::from_hours(1);
const SESSION_TOLERANCE: f64 = 0.01;

#[derive(Deserialize)]
struct Job {
    bucket: String,
    /// The operations, which are used in turn.
    operations: Vec<Operation>,
    keys: usize,
    value_bytes: usize,
    concurrency: usize,
    /// Operations per second. 0 selects a closed loop.
    rate: f64,
    count: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Operation {
    Get,
    Put,
    PutSeen,
    Cas,
    Atomic,
    Session,
    Touch,
}

#[derive(Default, Serialize)]
struct Report {
    seconds: f64,
    failed: usize,
    first_error: String,
    /// The latency of every successful call.
    latencies_us: BTreeMap<Operation, Vec<u64>>,
}

/// A bucket's state, which lasts from job to job.
struct Bucket {
    client: Client,
    /// The context of the last `put_seen` or `cas` of each key.
    contexts: Mutex<HashMap<String, Context>>,
}

/// The state that the workers of a job share.
struct Run {
    job: Job,
    bucket: Arc<Bucket>,
    value: Bytes,
    started: Instant,
    next_index: AtomicUsize,
    report: Mutex<Report>,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let client = Builder::from_env()?.build()?;
    let mut buckets = HashMap::new();
    for line in std::io::stdin().lines() {
        let job: Job = serde_json::from_str(&line?)?;
        let bucket = buckets.entry(job.bucket.clone()).or_insert_with(|| {
            Arc::new(Bucket {
                client: client.with_bucket(&job.bucket),
                contexts: Mutex::default(),
            })
        });
        let report = run_job(job, Arc::clone(bucket)).await?;
        println!("{}", serde_json::to_string(&report)?);
    }
    Ok(())
}

async fn run_job(job: Job, bucket: Arc<Bucket>) -> Result<Report, Failure> {
    if job.operations.is_empty() || job.keys == 0 || job.concurrency == 0 {
        return Err("a job needs at least one operation, one key and a concurrency of 1".into());
    }
    let mut value = vec![0; job.value_bytes];
    File::open("/dev/urandom")?.read_exact(&mut value)?;
    let report = Report {
        latencies_us: job.operations.iter().map(|name| (*name, Vec::new())).collect(),
        ..Report::default()
    };
    let run = Arc::new(Run {
        job,
        bucket,
        value: value.into(),
        started: Instant::now(),
        next_index: AtomicUsize::new(0),
        report: Mutex::new(report),
    });
    let workers = (0..run.job.concurrency).map(|_| Arc::clone(&run).work());
    workers.collect::<JoinSet<()>>().join_all().await;
    let mut report = std::mem::take(&mut *lock(&run.report));
    report.seconds = run.started.elapsed().as_secs_f64();
    Ok(report)
}

impl Run {
    /// Runs one operation at a time, until the job has none left.
    async fn work(self: Arc<Self>) {
        let job = &self.job;
        loop {
            let index = self.next_index.fetch_add(1, Ordering::Relaxed);
            if index >= job.count {
                return;
            }
            let mut due = Instant::now();
            if job.rate > 0.0 {
                due = self.started + Duration::from_secs_f64(index as f64 / job.rate);
                sleep_until(due).await;
            }
            let operation = job.operations[index % job.operations.len()];
            let key = format!("{}key-{}", operation.key_prefix(), index % job.keys);
            let result = Box::pin(self.bucket.call(operation, key, self.value.clone())).await;
            let latency_us = due.elapsed().as_micros() as u64;
            let mut report = lock(&self.report);
            match result {
                Ok(()) => report.latencies_us.entry(operation).or_default().push(latency_us),
                Err(error) if report.failed == 0 => {
                    (report.failed, report.first_error) = (1, error.to_string());
                }
                Err(_) => report.failed += 1,
            }
        }
    }
}

impl Operation {
    fn key_prefix(self) -> &'static str {
        match self {
            Self::Get | Self::Put | Self::PutSeen => "",
            Self::Cas | Self::Atomic => "cas-",
            Self::Session => "session-",
            Self::Touch => "touch-",
        }
    }
}

impl Bucket {
    async fn call(&self, operation: Operation, key: String, value: Bytes) -> Result<(), Error> {
        let (client, options) = (&self.client, &WriteOptions::default());
        let last_context = || lock(&self.contexts).get(&key).cloned();
        let context = match operation {
            Operation::Get => return client.find(key).await.map(drop),
            Operation::Put => return client.overwrite(key, value, options).await.map(drop),
            Operation::Atomic => return client.update_atomic(key, |_| value.clone()).await.map(drop),
            Operation::Session => return self.renew(&key, value, SESSION_TOLERANCE).await,
            Operation::Touch => return self.renew(&key, value, 0.0).await,
            Operation::PutSeen => match last_context() {
                Some(context) => client.put(&key, value, &context).await?.context,
                None => client.overwrite(&key, value, options).await?.context,
            },
            Operation::Cas => match client
                .put_if(&key, value, &last_context().unwrap_or_default())
                .await
            {
                Ok(written) => written.context,
                Err(Error::Conflict { found }) => found.context,
                Err(error) => return Err(error),
            },
        };
        lock(&self.contexts).insert(key, context);
        Ok(())
    }

    /// Reads and renews a session, or creates it.
    async fn renew(&self, key: &str, value: Bytes, tolerance: f64) -> Result<(), Error> {
        let client = &self.client;
        let found = client.get_and_touch_with_tolerance(key, SESSION_TTL, tolerance);
        if !found.await?.is_absent() {
            return Ok(());
        }
        let options = WriteOptions {
            ttl: Some(SESSION_TTL),
            ..WriteOptions::default()
        };
        match client
            .put_if_until(key, value, &Context::none(), &options, None)
            .await
        {
            Ok(_) | Err(Error::Conflict { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
