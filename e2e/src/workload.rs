//! The loader's basic workloads: loading records and reading them back, and a steady load that records every
//! acknowledged write and verifies it.
//!
//! An acknowledged write must always remain readable. A failed write may or may not have been applied, and is
//! not verified.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use dynamo_client::{Client, Context, Error, ReadOptions, Replicas, WriteOptions};
use futures::{StreamExt as _, stream};
use tokio::time::Instant;

use crate::{
    records::Record,
    report::{Line, now_ms},
    signal::{self, STOP, VERIFY},
    stats::{Failure, OpStats},
    worker_pool::{RateLimiter, WorkerPool},
};

/// Concurrent requests while loading and verifying.
const CONCURRENCY: usize = 32;
/// Number of updates after which new carts are started, so that values stay small.
const UPDATES_PER_CART: u64 = 400;
/// Number of carts in use at a time. There are fewer carts than workers, so that updates conflict and create
/// siblings.
const CARTS: u64 = 3;
/// Maximum number of missing or unreadable keys listed in a line.
const EXAMPLES_MAX: usize = 5;

const READ: ReadOptions = ReadOptions {
    r: Some(Replicas::Count(2)),
    pr: None,
    deadline: None,
};
const WRITE: WriteOptions = WriteOptions {
    w: Some(Replicas::Count(2)),
    pw: None,
    dw: None,
    zones: None,
    ttl: None,
    deadline: None,
    op_id: None,
};

/// Puts every record.
pub async fn load(client: &Client, records: &[Record]) -> Line {
    let start_time = Instant::now();
    let results = stream::iter(records).map(|record| async {
        let value = record.value.clone().into_bytes();
        client
            .put_with(&record.key, value, &Context::none(), &WRITE)
            .await
    });
    let results: Vec<_> = results.buffer_unordered(CONCURRENCY).collect().await;
    let failures: Vec<&Error> = results
        .iter()
        .filter_map(|result| result.as_ref().err())
        .collect();
    for error in failures.iter().take(EXAMPLES_MAX) {
        eprintln!("a put failed: {error}");
    }
    Line::Loaded {
        written: (results.len() - failures.len()) as u64,
        failed: failures.len() as u64,
        took_ms: start_time.elapsed().as_millis() as u64,
    }
}

/// Reads every record and checks its value.
pub async fn verify(client: &Client, records: &[Record]) -> Line {
    let expected = records
        .iter()
        .map(|record| (record.key.clone(), vec![record.value.clone()]));
    verify_keys(client, expected.collect(), matches_expected).await
}

/// Runs a steady load until the stop signal, and prints a line for every second and every failure. Verifies
/// all acknowledged writes at the verify signal, and at the end. Returns the summary line.
pub async fn run_steady(client: Client, pool: WorkerPool) -> Line {
    let shared = Arc::new(Shared {
        client,
        acknowledged: Mutex::default(),
        stats: OpStats::default(),
        updates: AtomicU64::new(0),
    });
    Line::Started { at_ms: now_ms() }.print();
    let worker = |id, limiter| run_worker(shared.clone(), id, limiter);
    let verification = async {
        signal::wait_for(&shared.client, &[VERIFY]).await;
        shared.verify().await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        _ = pool.run(&shared.client, &[STOP], &shared.stats, worker) => {}
        () = verification => {}
    }
    shared.verify().await;
    shared.stats.summary(shared.acknowledged().count())
}

struct Shared {
    client: Client,
    acknowledged: Mutex<Acknowledged>,
    stats: OpStats,
    updates: AtomicU64,
}

#[derive(Clone, Default)]
struct Acknowledged {
    /// Keys that were written once. The value is derived from the key.
    once: Vec<String>,
    /// The items added to each cart.
    carts: BTreeMap<String, Vec<String>>,
}

impl Acknowledged {
    fn count(&self) -> usize {
        self.once.len() + self.carts.values().map(Vec::len).sum::<usize>()
    }
}

impl Shared {
    fn acknowledged(&self) -> MutexGuard<'_, Acknowledged> {
        self.acknowledged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, op: &str, key: &str, start_time: Instant, failure: Option<&Error>) {
        let failure = failure.map(|error| Failure {
            reason: error.reason().into(),
            message: format!("{error} {:?}", error.detail()),
        });
        self.stats.record(op, key, start_time, failure);
    }

    /// Verifies all writes acknowledged so far.
    async fn verify(&self) {
        let acknowledged = self.acknowledged().clone();
        let once = acknowledged.once.into_iter().map(|key| {
            let value = value_of(&key);
            (key, vec![value])
        });
        let once = verify_keys(&self.client, once.collect(), matches_expected).await;
        let carts = acknowledged.carts.into_iter().collect();
        let carts = verify_keys(&self.client, carts, contains_items).await;
        once.print();
        carts.print();
    }
}

/// Runs one worker, which cycles through a write, a read and an update.
async fn run_worker(shared: Arc<Shared>, id: u32, mut limiter: RateLimiter) {
    let mut iteration = 0_u64;
    while limiter.next_tick().await {
        match iteration % 3 {
            0 => write_once(&shared, format!("once/{id}/{iteration}")).await,
            1 => read_once(&shared, iteration).await,
            _ => update_cart(&shared, format!("{id}/{iteration}")).await,
        }
        iteration += 1;
    }
}

async fn write_once(shared: &Shared, key: String) {
    let start_time = Instant::now();
    let result = shared
        .client
        .put_with(&key, value_of(&key), &Context::none(), &WRITE)
        .await;
    shared.record("write", &key, start_time, result.as_ref().err());
    if result.is_ok() {
        shared.acknowledged().once.push(key);
    }
}

/// Reads an acknowledged key, varying the key from call to call.
async fn read_once(shared: &Shared, iteration: u64) {
    let key = {
        let acknowledged = shared.acknowledged();
        let keys = &acknowledged.once;
        let Some(last) = keys.len().checked_sub(1) else {
            return;
        };
        keys[(iteration as usize).wrapping_mul(7919) % (last + 1)].clone()
    };
    let start_time = Instant::now();
    match shared.client.get_with(&key, &READ).await {
        Ok(found) if matches_expected(&to_strings(found.values()), &[value_of(&key)]) => {
            shared.record("read", &key, start_time, None);
        }
        Err(error) if !error.is_not_found() => shared.record("read", &key, start_time, Some(&error)),
        absent_or_other => {
            shared.record("read", &key, start_time, None);
            let found = absent_or_other.map(|found| to_strings(found.values()));
            Line::Verified {
                at_ms: now_ms(),
                checked: 1,
                missing: 1,
                unreadable: 0,
                examples: vec![format!("{key}: {found:?}")],
            }
            .print();
        }
    }
}

/// Gets a cart, merges its siblings, and puts it with the context, like the paper's shopping cart (§4.4).
async fn update_cart(shared: &Shared, item: String) {
    let count = shared.updates.fetch_add(1, Ordering::Relaxed);
    let key = format!("cart/{}/{}", count / UPDATES_PER_CART, count % CARTS);
    let start_time = Instant::now();
    let (mut items, context) = match shared.client.get_with(&key, &READ).await {
        Ok(found) => (items(&to_strings(found.values())), found.context),
        Err(Error::NotFound { context }) => (BTreeSet::new(), context),
        Err(error) => return shared.record("read of an update", &key, start_time, Some(&error)),
    };
    items.insert(item.clone());
    let value = items.into_iter().collect::<Vec<_>>().join("\n");
    let result = shared.client.put_with(&key, value, &context, &WRITE).await;
    shared.record("write of an update", &key, start_time, result.as_ref().err());
    if result.is_ok() {
        shared.acknowledged().carts.entry(key).or_default().push(item);
    }
}

/// Reads each key and checks `is_valid(found values, expected values)`.
async fn verify_keys(
    client: &Client,
    expected: Vec<(String, Vec<String>)>,
    is_valid: fn(&[String], &[String]) -> bool,
) -> Line {
    let checked = expected.iter().map(|(_, values)| values.len() as u64).sum();
    let mut verifications = stream::iter(expected)
        .map(|(key, values)| async move {
            let found = client.get_with(&key, &READ).await;
            (key, values, found)
        })
        .buffer_unordered(CONCURRENCY);
    let (mut missing, mut unreadable, mut examples) = (0, 0, Vec::new());
    while let Some((key, values, found)) = verifications.next().await {
        let found = match found {
            Ok(found) => to_strings(found.values()),
            Err(error) if error.is_not_found() => Vec::new(),
            Err(error) => {
                unreadable += 1;
                examples.push(format!("{key}: {error}"));
                continue;
            }
        };
        if !is_valid(&found, &values) {
            missing += values.len() as u64;
            examples.push(format!("{key}: found {found:?} instead of {values:?}"));
        }
    }
    examples.truncate(EXAMPLES_MAX);
    Line::Verified {
        at_ms: now_ms(),
        checked,
        missing,
        unreadable,
        examples,
    }
}

fn value_of(key: &str) -> String {
    format!("the value of {key}")
}

/// Returns true if every sibling is the expected value. A write retried without its context may have created
/// duplicates.
pub(crate) fn matches_expected(found: &[String], expected: &[String]) -> bool {
    !found.is_empty() && found.iter().all(|value| expected.contains(value))
}

/// Returns true if the union of the siblings contains all expected items.
fn contains_items(found: &[String], expected: &[String]) -> bool {
    let items = items(found);
    expected.iter().all(|item| items.contains(item))
}

fn items(siblings: &[String]) -> BTreeSet<String> {
    siblings
        .iter()
        .flat_map(|value| value.lines())
        .map(str::to_owned)
        .collect()
}

pub(crate) fn to_strings<'a>(values: impl Iterator<Item = &'a Bytes>) -> Vec<String> {
    values
        .map(|value| String::from_utf8_lossy(value).into_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_must_match_all_siblings_and_cart_items_any_sibling() {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        assert!(matches_expected(&words("a a"), &words("a")));
        assert!(!matches_expected(&words("a b"), &words("a")));
        assert!(!matches_expected(&[], &words("a")));
        let siblings = ["a\nb".to_owned(), "c".to_owned()];
        assert!(contains_items(&siblings, &words("a c")));
        assert!(!contains_items(&siblings, &words("a d")));
    }
}
