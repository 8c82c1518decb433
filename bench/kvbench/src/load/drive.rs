//! Schedules operations. A closed loop sends the next operation when the previous one completes; an open loop
//! sends at a fixed rate.

use std::{
    fmt::{self, Display},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::{
    runtime::Handle,
    sync::{Semaphore, mpsc},
    time::{sleep, timeout},
};

use super::{
    recorder::Recorder,
    workload::{Load, OperationGenerator},
};
use crate::system::Target;

/// Timeout for the operations in flight at the end of an open loop. Operations that exceed it count as
/// failed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum write attempts per record during the initial load.
const LOAD_ATTEMPTS: u32 = 10;
/// Delay between write attempts during the initial load.
const LOAD_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The load pattern.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Pace {
    /// Closed loop: this many tasks, each with one operation in flight.
    Closed(u32),
    /// Open loop: this many operations per second, regardless of responses.
    Rate(f64),
}

/// The stop condition of a run.
#[derive(Debug, Clone)]
pub(crate) enum StopCondition {
    Elapsed(Duration),
    /// After this many operations in total. Closed loop only.
    Operations(u64),
}

impl Display for Pace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed(tasks) => write!(f, "{tasks} in flight"),
            Self::Rate(rate) => write!(f, "{rate:.0}/s"),
        }
    }
}

/// Runs a load until the stop condition is met.
pub(crate) async fn drive(
    target: &Arc<dyn Target>,
    load: &Arc<Load>,
    pace: Pace,
    until: StopCondition,
) -> Result<Recorder> {
    match (pace, until) {
        (Pace::Closed(tasks), StopCondition::Elapsed(elapsed)) => {
            run_closed_loop(target, load, tasks, u64::MAX, Some(Instant::now() + elapsed)).await
        }
        (Pace::Closed(tasks), StopCondition::Operations(total)) => {
            run_closed_loop(target, load, tasks, total.div_ceil(u64::from(tasks)), None).await
        }
        (Pace::Rate(rate), StopCondition::Elapsed(elapsed)) => {
            run_open_loop(target, load, rate, elapsed).await
        }
        (Pace::Rate(_), StopCondition::Operations(_)) => bail!("an open loop must stop after a duration"),
    }
}

/// Writes every record once.
pub(crate) async fn fill(target: &Arc<dyn Target>, load: &Arc<Load>, tasks: usize) -> Result<()> {
    let writes = stream::iter(0..load.plan.records).map(Ok::<_, anyhow::Error>);
    writes
        .try_for_each_concurrent(tasks, |record| async move {
            let mut rng = crate::rng::Rng::stream(load.plan.seed, record);
            let value = load.value(&mut rng);
            for attempt in 1.. {
                match target.put(load.key(record), value.clone()).await {
                    Ok(()) => break,
                    Err(error) if attempt == LOAD_ATTEMPTS => {
                        return Err(
                            error.context(format!("cannot load record {record} in {attempt} attempts"))
                        );
                    }
                    Err(_) => sleep(LOAD_RETRY_DELAY).await,
                }
            }
            Ok(())
        })
        .await
}

/// Runs a closed loop in which each task performs at most `operations_per_task` operations.
async fn run_closed_loop(
    target: &Arc<dyn Target>,
    load: &Arc<Load>,
    tasks: u32,
    operations_per_task: u64,
    deadline: Option<Instant>,
) -> Result<Recorder> {
    let first = load.streams(tasks);
    let running = (first..first + u64::from(tasks)).map(|stream| {
        let (target, load) = (Arc::clone(target), Arc::clone(load));
        tokio::spawn(async move {
            let source = load.source(stream);
            run_task(&*target, &load, source, operations_per_task, deadline).await
        })
    });
    let mut total = Recorder::default();
    for task in future::join_all(running).await {
        total.merge(&task.context("a load generator task panicked")?);
    }
    Ok(total)
}

async fn run_task(
    target: &dyn Target,
    load: &Load,
    mut source: OperationGenerator,
    mut remaining: u64,
    deadline: Option<Instant>,
) -> Recorder {
    let mut recorder = Recorder::default();
    let mut now = Instant::now();
    while remaining > 0 && deadline.is_none_or(|deadline| now < deadline) {
        let (operation, value) = source.next();
        let sent = Instant::now();
        let result = load.perform(target, operation, value).await;
        now = Instant::now();
        recorder.record(operation, now - sent, &result);
        remaining -= 1;
    }
    recorder
}

/// Runs an open loop. A dedicated thread schedules the operations, because the runtime's timer has only
/// millisecond resolution and its threads are busy.
async fn run_open_loop(
    target: &Arc<dyn Target>,
    load: &Arc<Load>,
    rate: f64,
    elapsed: Duration,
) -> Result<Recorder> {
    let count = (rate * elapsed.as_secs_f64()) as u64;
    if count == 0 || count > u64::from(u32::MAX) {
        bail!(
            "cannot send {rate} operations/s for {} s: the total of {count} is out of range",
            elapsed.as_secs()
        );
    }
    let recorder = Arc::new(Mutex::new(Recorder::default()));
    let completions = Arc::new(Semaphore::new(0));
    let (exit_tx, mut exit_rx) = mpsc::channel::<()>(1);
    let sender = {
        let (target, load, recorder, completions) = (
            Arc::clone(target),
            Arc::clone(load),
            Arc::clone(&recorder),
            Arc::clone(&completions),
        );
        let runtime = Handle::current();
        move || {
            let _exit_tx = exit_tx;
            super::raise_priority();
            let mut source = load.source(load.streams(1));
            let start_time = Instant::now();
            for number in 0..count {
                let due = start_time + Duration::from_secs_f64(number as f64 / rate);
                // Late operations are sent immediately and keep their scheduled time. There is no back-off.
                if let Some(early) = due.checked_duration_since(Instant::now()) {
                    std::thread::sleep(early);
                }
                let (operation, value) = source.next();
                let (target, load) = (Arc::clone(&target), Arc::clone(&load));
                let (recorder, completions) = (Arc::clone(&recorder), Arc::clone(&completions));
                runtime.spawn(async move {
                    let slip = due.elapsed();
                    let result = load.perform(&*target, operation, value).await;
                    let latency = due.elapsed();
                    let mut recorder = recorder.lock();
                    recorder.record_send_delay(slip);
                    recorder.record(operation, latency, &result);
                    drop(recorder);
                    completions.add_permits(1);
                });
            }
        }
    };
    let thread = std::thread::Builder::new().name("pace".to_owned()).spawn(sender);
    let thread = thread.context("cannot start the pacing thread")?;
    // Returns `None` when the thread exits and drops the sender.
    let _ = exit_rx.recv().await;
    ensure!(thread.join().is_ok(), "the pacing thread panicked");
    let all_done = completions.acquire_many(count as u32);
    let in_time = timeout(DRAIN_TIMEOUT, all_done).await.is_ok();
    let mut total = recorder.lock().clone();
    if !in_time {
        let completed = total.succeeded() + total.failed();
        for _ in completed..count {
            total.record_failure(format!(
                "no response within {} s of the end of the run",
                DRAIN_TIMEOUT.as_secs()
            ));
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::future::BoxFuture;

    use super::*;
    use crate::load::workload::{Distribution, Plan, Workload};

    /// A target that serves one operation at a time. Each lasts `service_time`.
    struct Slow {
        lock: tokio::sync::Mutex<()>,
        service_time: Duration,
    }

    impl Target for Slow {
        fn put(&self, _: Bytes, _: Bytes) -> BoxFuture<'_, Result<()>> {
            Box::pin(async {
                let _guard = self.lock.lock().await;
                sleep(self.service_time).await;
                Ok(())
            })
        }

        fn get(&self, _: Bytes) -> BoxFuture<'_, Result<Option<Bytes>>> {
            Box::pin(async { bail!("only puts here") })
        }
    }

    fn slow(service_time: Duration) -> (Arc<dyn Target>, Arc<Load>) {
        let load = Load::new(Plan {
            workload: Workload::Put,
            distribution: Distribution::Uniform,
            records: 10,
            key_bytes: 24,
            value_bytes: 10,
            seed: 1,
        });
        let lock = tokio::sync::Mutex::default();
        (Arc::new(Slow { lock, service_time }), load)
    }

    /// An open loop avoids coordinated omission: latency includes the time that an operation waits for a busy
    /// server.
    #[tokio::test(flavor = "multi_thread")]
    async fn open_loop_latency_includes_queueing_delay() {
        let (target, load) = slow(Duration::from_millis(10));
        let until = StopCondition::Elapsed(Duration::from_millis(200));
        let recorder = drive(&target, &load, Pace::Rate(200.0), until).await.unwrap();
        assert_eq!(
            (recorder.succeeded(), recorder.failed(), recorder.slip.len()),
            (40, 0, 40)
        );
        // 40 operations of 10 ms each are scheduled within 200 ms, so the last one waits for at least 200 ms.
        assert!(recorder.latency().unwrap().max_us >= 190_000.0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn key_sequence_differs_between_runs_and_matches_between_systems() {
        let mut sequences = Vec::new();
        for _ in 0..2 {
            let (_, load) = slow(Duration::ZERO);
            let mut runs = Vec::new();
            for _ in 0..2 {
                let mut source = load.source(load.streams(1));
                runs.push((0..50).map(|_| source.next().0).collect::<Vec<_>>());
            }
            assert_ne!(runs[0], runs[1]);
            sequences.push(runs);
        }
        assert_eq!(sequences[0], sequences[1]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_closed_loop_ends_after_its_operations() {
        let (target, load) = slow(Duration::ZERO);
        let recorder = drive(&target, &load, Pace::Closed(4), StopCondition::Operations(100))
            .await
            .unwrap();
        assert_eq!((recorder.succeeded(), recorder.slip.len()), (100, 0));
    }
}
