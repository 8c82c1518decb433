//! Writers that record a history, and the check that no acknowledged write is lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dynamo_client::{Client, Context};
use dynamo_history::{Findings, History, Outcome, ValueId, Write};
use futures::{StreamExt as _, stream};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::sync::watch;

/// Number of concurrent reads when verifying keys. Low enough to add no significant load.
const READS: usize = 16;

/// The results of a set of writers.
#[derive(Debug, Default)]
pub struct WriterResults {
    pub history: History,
    /// The first few errors, for diagnosing a failed test.
    pub failures: Vec<String>,
}

impl WriterResults {
    /// Adds the results of other writers.
    pub fn merge(&mut self, other: Self) {
        self.history.merge(other.history);
        self.failures.extend(other.failures);
    }

    /// Returns the number of writes that were (acknowledged, of unknown outcome, not applied).
    pub fn counts(&self) -> (u64, u64, u64) {
        use Outcome::{Acknowledged, NotApplied, Unknown};
        let [acknowledged, unknown, not_applied] =
            [Acknowledged, Unknown, NotApplied].map(|outcome| self.history.count(outcome));
        (acknowledged, unknown, not_applied)
    }
}

/// A writer's latest context for each key, with the values that the context covers.
type ContextsByKey = BTreeMap<String, (BTreeSet<ValueId>, Context)>;

/// Writes to this writer's own keys until `stop` is set, and returns the results.
async fn write(
    client: Client,
    writer: u32,
    keys: u32,
    seed: u64,
    pause: Duration,
    mut stop: watch::Receiver<bool>,
) -> WriterResults {
    let mut rng = SmallRng::seed_from_u64(seed ^ u64::from(writer) << 32);
    let (mut results, mut contexts) = (WriterResults::default(), ContextsByKey::new());
    let mut number = 0;
    while !*stop.borrow_and_update() {
        number += 1;
        let key = format!("w{writer}-{}", rng.random_range(0..keys));
        write_once(&client, &mut results, &mut contexts, key, number, &mut rng).await;
        // Limits the write rate.
        tokio::time::sleep(pause).await;
    }
    results
}

/// Performs one write: a blind put, a put with the previous write's context, or a get followed by a put.
async fn write_once(
    client: &Client,
    results: &mut WriterResults,
    contexts: &mut ContextsByKey,
    key: String,
    value: ValueId,
    rng: &mut SmallRng,
) {
    let last = || contexts.get(&key).cloned().unwrap_or_default();
    let (mut saw, context) = match rng.random_range(0..10) {
        // A blind put creates a sibling. Keep these rare, because siblings accumulate until a read resolves
        // them.
        0 => (BTreeSet::new(), Context::none()),
        1..=4 => match client.get(&key).await {
            Ok(found) => (numbers(found.values()), found.context),
            Err(_) => last(),
        },
        _ => last(),
    };
    let result = client.put(&key, value.to_string(), &context).await;
    let write = Write {
        value: Some(value),
        observed: saw.iter().copied().collect(),
        outcome: outcome(result.as_ref().err()),
    };
    results.history.write(&key, write);
    match result {
        Ok(written) => {
            // The returned context covers exactly the request's context plus this write.
            saw.insert(value);
            contexts.insert(key, (saw, written.context));
        }
        Err(error) if results.failures.len() < 5 => {
            results.failures.push(format!("put {value} of {key}: {error}"));
        }
        Err(_) => (),
    }
}

/// Maps the result of a write to its outcome in the history.
pub fn outcome(error: Option<&dynamo_client::Error>) -> Outcome {
    match error.map(dynamo_client::Error::outcome) {
        None => Outcome::Acknowledged,
        Some(dynamo_client::Outcome::NotApplied) => Outcome::NotApplied,
        Some(_) => Outcome::Unknown,
    }
}

/// Pause between a writer's writes. Without it the writers would starve the nodes under test of CPU.
pub const WRITE_PAUSE: Duration = Duration::from_millis(5);

/// Writers that run until [`Writers::stop`].
pub struct Writers {
    stop: watch::Sender<bool>,
    tasks: Vec<tokio::task::JoinHandle<WriterResults>>,
}

impl Writers {
    /// Starts `count` writers with `keys` keys each.
    pub fn start(client: &Client, count: u32, keys: u32, seed: u64) -> Self {
        Self::start_from(client, 0, count, keys, seed, WRITE_PAUSE)
    }

    /// Starts `count` writers, numbered from `first`, that sleep for `pause` between writes.
    pub fn start_from(
        client: &Client,
        first: u32,
        count: u32,
        keys: u32,
        seed: u64,
        pause: Duration,
    ) -> Self {
        let (stop, stopped) = watch::channel(false);
        let task = |writer| tokio::spawn(write(client.clone(), writer, keys, seed, pause, stopped.clone()));
        Self {
            stop,
            tasks: (first..first + count).map(task).collect(),
        }
    }

    /// Stops the writers and returns their combined results.
    pub async fn stop(self) -> WriterResults {
        self.stop.send(true).unwrap();
        let mut all = WriterResults::default();
        for task in self.tasks {
            all.merge(task.await.unwrap());
        }
        all
    }
}

/// Reads every key at quorum and checks the result against the history.
pub async fn check_history(client: &Client, history: &History) -> Findings {
    let mut findings = Findings::default();
    let read = |key| async move {
        match client.get(key).await {
            Ok(found) => (key, numbers(found.values())),
            Err(error) if error.is_not_found() => (key, BTreeSet::new()),
            Err(error) => panic!("cannot read {key}: {error}"),
        }
    };
    let mut reads = stream::iter(history.keys()).map(read).buffer_unordered(READS);
    while let Some((key, found)) = reads.next().await {
        history.check_key(key, &found, &mut findings);
    }
    findings
}

/// Asserts that every acknowledged write is present or was superseded.
pub async fn assert_no_lost_writes(client: &Client, history: &History) {
    let findings = check_history(client, history).await;
    assert!(findings.is_lossless(), "{findings:#?}");
}

/// Parses values that writers have written.
pub fn numbers<'a>(values: impl Iterator<Item = &'a bytes::Bytes>) -> BTreeSet<ValueId> {
    values
        .map(|value| std::str::from_utf8(value).unwrap().parse().unwrap())
        .collect()
}
