//! The `bench-lite` command, which measures the latency of puts and gets under closed-loop or open-loop load.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use dynamo_client::{Client, Context, Error, Outcome};
use futures::{StreamExt as _, future, stream};
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::{
    cli::{BenchLite, Global},
    connect,
    failure::Failure,
    output::{Columns, Output},
};

/// Upper bound of the latency histograms: one minute, in microseconds.
const LATENCY_US_MAX: u64 = 60_000_000;
/// Number of benchmark tasks that concurrently read or create their keys before an open-loop run.
const PRELOAD_CONCURRENCY: usize = 64;
/// Significant digits of the latency histograms.
const SIGNIFICANT_DIGITS: u8 = 3;

/// Latencies and error counts, for one task or merged across all tasks.
struct Measurements {
    puts: Histogram<u64>,
    gets: Histogram<u64>,
    /// Error counts by operation and reason.
    errors: BTreeMap<(&'static str, String), u64>,
}

/// The request schedule and stop conditions shared by all tasks of a benchmark run.
struct Limits {
    started_at: Instant,
    deadline: Instant,
    /// Open-loop rate: operations to start per second, whether or not earlier ones have completed.
    rate: Option<u32>,
    /// Number of operations that the tasks of an open-loop benchmark have claimed. Divided by the rate, it
    /// gives the next operation's start time.
    scheduled: AtomicU64,
    /// Number of operations left to start, with `--operations`.
    remaining: Option<AtomicU64>,
    done: AtomicU64,
}

/// A benchmark worker, which sends puts and gets for its own keys, one at a time.
struct Task {
    client: Client,
    value: Bytes,
    put_percent: u32,
    /// The task's keys, each with the context of its last operation, or `None` if that is unknown.
    keys: Vec<(String, Option<Context>)>,
}

pub(crate) async fn run(global: &Global, bench: &BenchLite, output: Output) -> Result<(), Failure> {
    let mut clients = Vec::new();
    for _ in 0..bench.connections {
        clients.push(connect::bench(global, bench).await?);
    }
    let mut tasks = tasks(bench, &clients);
    if bench.rate.is_some() {
        // Preload the keys, so that an open loop does not measure that work.
        tasks = stream::iter(tasks)
            .map(Task::preload)
            .buffer_unordered(PRELOAD_CONCURRENCY)
            .collect()
            .await;
    }
    let started_at = Instant::now();
    let limits = Arc::new(Limits {
        started_at,
        rate: bench.rate,
        scheduled: AtomicU64::new(0),
        // Bound a run with `--operations` too, because the cluster may not complete any.
        deadline: started_at
            + bench
                .operations
                .map_or(bench.duration, |_| Duration::from_hours(1)),
        remaining: bench.operations.map(AtomicU64::new),
        done: AtomicU64::new(0),
    });
    let tasks: Vec<JoinHandle<Result<Measurements, Failure>>> = tasks
        .into_iter()
        .map(|task| tokio::spawn(task.run(Arc::clone(&limits))))
        .collect();
    let progress_task = tokio::spawn(show_progress(
        Arc::clone(&limits),
        bench.duration,
        bench.operations,
        output,
    ));
    let results = future::join_all(tasks).await;
    progress_task.abort();
    let _ = progress_task.await;
    let seconds = started_at.elapsed().as_secs_f64();
    let mut all = Measurements::new()?;
    for result in results {
        let result = result.map_err(|error| Failure::new("cannot run benchmark", error.to_string()))?;
        all.add(result?)?;
    }
    output.print(&all.json(bench, seconds), |output| all.text(seconds, output))?;
    if all.puts.is_empty() && all.gets.is_empty() {
        return Err(Failure::new("cannot run benchmark", "no operation succeeded")
            .hint("`dynamoctl status --all` shows whether the nodes are ready"));
    }
    Ok(())
}

/// Creates the tasks and divides the keys among them, at least one per task.
fn tasks(bench: &BenchLite, clients: &[Client]) -> Vec<Task> {
    let value: Bytes = (0..bench.value_bytes)
        .map(|_| rand::random::<u8>())
        .collect::<Vec<_>>()
        .into();
    let new_task = |task: u32| {
        let keys = (task..bench.keys.max(bench.tasks)).step_by(bench.tasks as usize);
        let client = clients[task as usize % clients.len()].clone();
        Task {
            client,
            value: value.clone(),
            put_percent: bench.put_percent,
            keys: keys.map(|key| (format!("bench-lite-{key}"), None)).collect(),
        }
    };
    (0..bench.tasks).map(new_task).collect()
}

impl Task {
    async fn run(mut self, limits: Arc<Limits>) -> Result<Measurements, Failure> {
        let mut measurements = Measurements::new()?;
        while let Some(start) = limits.begin() {
            tokio::time::sleep_until(start.into()).await;
            let index = rand::random_range(0..self.keys.len());
            let put = rand::random_range(0..100) < self.put_percent;
            // Read the existing value first, unmeasured, so that puts supersede it and gets find a value.
            let Some(context) = self.prepare(index, put).await else {
                measurements.count_error("prepare", "unreadable key");
                continue;
            };
            let key = &self.keys[index].0;
            // In an open loop, measure from the scheduled time, so that queueing delay counts.
            let start = if limits.rate.is_some() {
                start
            } else {
                Instant::now()
            };
            let result = if put {
                self.client
                    .put(key, self.value.clone(), &context)
                    .await
                    .map(|written| written.context)
            } else {
                self.client.get(key).await.map(|found| found.context)
            };
            let latency = start.elapsed();
            limits.done.fetch_add(1, Ordering::Relaxed);
            let context = match result {
                Ok(context) => {
                    measurements.count(put, latency);
                    Some(context)
                }
                Err(error) => {
                    measurements.count_error(if put { "put" } else { "get" }, reason(&error));
                    // The context stays valid unless the failed put may have been applied.
                    (!put || error.outcome() == Outcome::NotApplied).then_some(context)
                }
            };
            self.keys[index].1 = context;
        }
        Ok(measurements)
    }

    /// Reads the causal context of each of the task's keys and creates missing keys, before measuring starts.
    async fn preload(mut self) -> Self {
        for index in 0..self.keys.len() {
            self.keys[index].1 = self.prepare(index, false).await;
        }
        self
    }

    async fn prepare(&mut self, index: usize, put: bool) -> Option<Context> {
        let (key, known) = &self.keys[index];
        if let Some(context) = known {
            return Some(context.clone());
        }
        match self.client.get(key).await {
            Ok(found) => Some(found.context),
            Err(Error::NotFound { context }) if put => Some(context),
            Err(Error::NotFound { context }) => {
                let written = self.client.put(key, self.value.clone(), &context).await;
                written.ok().map(|written| written.context)
            }
            Err(_) => None,
        }
    }
}

impl Limits {
    /// Claims the next benchmark operation and returns its start time, or `None` if the run is over.
    fn begin(&self) -> Option<Instant> {
        let now = Instant::now();
        let begin = self.rate.map_or(now, |rate| {
            let number = self.scheduled.fetch_add(1, Ordering::Relaxed);
            self.started_at + Duration::from_secs_f64(number as f64 / f64::from(rate))
        });
        if now.max(begin) >= self.deadline {
            return None;
        }
        let take = |remaining: u64| remaining.checked_sub(1);
        if let Some(remaining) = &self.remaining {
            remaining
                .try_update(Ordering::Relaxed, Ordering::Relaxed, take)
                .ok()?;
        }
        Some(begin)
    }
}

/// Updates the progress bar until the task is aborted.
async fn show_progress(limits: Arc<Limits>, duration: Duration, operations: Option<u64>, output: Output) {
    let total = operations.unwrap_or(duration.as_millis() as u64);
    let template = if operations.is_some() {
        "{bar:30} {pos}/{len} operations {elapsed}"
    } else {
        "{bar:30} {msg} operations {elapsed}"
    };
    let bar = ProgressGuard(output.progress(Some(total), template));
    let started_at = Instant::now();
    loop {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let done = limits.done.load(Ordering::Relaxed);
        bar.0.set_message(done.to_string());
        bar.0
            .set_position(operations.map_or(started_at.elapsed().as_millis() as u64, |_| done));
    }
}

/// Clears the progress bar when the task that owns it is aborted.
struct ProgressGuard(indicatif::ProgressBar);

impl Drop for ProgressGuard {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

impl Measurements {
    fn new() -> Result<Self, Failure> {
        let histogram = || {
            Histogram::new_with_bounds(1, LATENCY_US_MAX, SIGNIFICANT_DIGITS)
                .map_err(|error| Failure::new("cannot run benchmark", error.to_string()))
        };
        Ok(Self {
            puts: histogram()?,
            gets: histogram()?,
            errors: BTreeMap::new(),
        })
    }

    fn count(&mut self, put: bool, latency: Duration) {
        let histogram = if put { &mut self.puts } else { &mut self.gets };
        histogram.saturating_record(latency.as_micros() as u64);
    }

    fn count_error(&mut self, operation: &'static str, reason: impl Into<String>) {
        *self.errors.entry((operation, reason.into())).or_default() += 1;
    }

    fn add(&mut self, other: Self) -> Result<(), Failure> {
        let failed =
            |error: hdrhistogram::AdditionError| Failure::new("cannot run benchmark", error.to_string());
        self.puts.add(other.puts).map_err(failed)?;
        self.gets.add(other.gets).map_err(failed)?;
        for (name, count) in other.errors {
            *self.errors.entry(name).or_default() += count;
        }
        Ok(())
    }

    fn operations(&self) -> [(&'static str, &Histogram<u64>); 2] {
        [("put", &self.puts), ("get", &self.gets)]
    }

    fn errors_of(&self, operation: &str) -> u64 {
        self.errors
            .iter()
            .filter(|((name, _), _)| *name == operation)
            .map(|(_, count)| count)
            .sum()
    }

    fn json(&self, bench: &BenchLite, seconds: f64) -> Value {
        let operations = self.operations().map(|(name, histogram)| {
            let at = |percentile: f64| histogram.value_at_percentile(percentile);
            json!({
                "operation": name, "count": histogram.len(), "per_second": histogram.len() as f64 / seconds,
                "p50_us": at(50.0), "p90_us": at(90.0), "p99_us": at(99.0), "p999_us": at(99.9),
                "max_us": histogram.max(), "errors": self.errors_of(name),
            })
        });
        let errors = self.errors.iter().map(|((operation, reason), count)| {
            json!({ "operation": operation, "reason": reason, "count": count })
        });
        json!({
            "seconds": seconds, "tasks": bench.tasks, "connections": bench.connections,
            "value_bytes": bench.value_bytes, "rate": bench.rate, "operations": operations, "errors": errors.collect::<Vec<_>>(),
        })
    }

    fn text(&self, seconds: f64, output: Output) -> String {
        let header = [
            "OPERATION",
            "COUNT",
            "PER SECOND",
            "P50",
            "P90",
            "P99",
            "P99.9",
            "MAX",
            "ERRORS",
        ];
        let mut columns = Columns::new(&header, &[1, 2, 3, 4, 5, 6, 7, 8]);
        for (name, histogram) in self.operations() {
            let mut row = vec![
                name.to_owned(),
                histogram.len().to_string(),
                format!("{:.0}", histogram.len() as f64 / seconds),
            ];
            let percentiles = [50.0, 90.0, 99.0, 99.9].map(|at| histogram.value_at_percentile(at));
            row.extend(percentiles.into_iter().chain([histogram.max()]).map(milliseconds));
            row.push(self.errors_of(name).to_string());
            columns.row(row);
        }
        let mut text = output.table(&columns);
        for ((operation, reason), count) in &self.errors {
            let _ = write!(text, "\n{count} x {operation} failed: {reason}");
        }
        text
    }
}

fn milliseconds(us: u64) -> String {
    format!("{:.2}ms", us as f64 / 1000.0)
}

fn reason(error: &Error) -> String {
    match error.reason() {
        "" => error
            .detail()
            .map_or_else(|| error.to_string(), |detail| format!("{:?}", detail.code)),
        reason => reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measurements_track_percentiles_and_error_counts() {
        let mut measurements = Measurements::new().unwrap();
        for ms in 1..=1000 {
            measurements.count(true, Duration::from_millis(ms));
        }
        measurements.count(false, Duration::from_hours(1));
        let mut other = Measurements::new().unwrap();
        other.count_error("put", "QUORUM_NOT_MET");
        measurements.add(other).unwrap();
        let near = |at: f64| measurements.puts.value_at_percentile(at) / 1000;
        assert_eq!(
            (near(50.0), near(99.0), measurements.puts.len()),
            (500, 990, 1000)
        );
        assert!(
            measurements.gets.max() >= LATENCY_US_MAX,
            "a longer latency is not lost"
        );
        assert_eq!(
            (measurements.errors_of("put"), measurements.errors_of("get")),
            (1, 0)
        );
    }

    #[test]
    fn operation_limit_and_deadline_stop_new_operations() {
        let deadline = Instant::now() + Duration::from_mins(1);
        let counted = limits(deadline, None, Some(3));
        assert_eq!((0..10).filter(|_| counted.begin().is_some()).count(), 3);
        let over = limits(Instant::now(), None, None);
        assert!(over.begin().is_none());
    }

    #[test]
    fn open_loop_schedules_operations_at_a_fixed_rate() {
        let open = limits(Instant::now() + Duration::from_mins(1), Some(10), None);
        let times = [(); 3].map(|()| open.begin().unwrap() - open.started_at);
        assert_eq!(times, [0, 100, 200].map(Duration::from_millis));
        let remaining = std::iter::from_fn(|| open.begin()).take(10_000).count();
        assert!(
            (590..=597).contains(&remaining),
            "{remaining} in the minute's rest"
        );
    }

    fn limits(deadline: Instant, rate: Option<u32>, remaining: Option<u64>) -> Limits {
        Limits {
            started_at: Instant::now(),
            deadline,
            rate,
            scheduled: AtomicU64::new(0),
            remaining: remaining.map(AtomicU64::new),
            done: AtomicU64::new(0),
        }
    }
}
