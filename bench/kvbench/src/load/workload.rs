//! YCSB's core workloads, except D (inserts) and E (range scans).

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::ValueEnum;
use dynamo_client::Context;
use parking_lot::Mutex;
use serde::Serialize;

use super::zipf::{Scrambled, fnv};
use crate::{rng::Rng, system::Target};

/// YCSB's keys: `user` and a number of 20 digits.
const KEY_BYTES_MIN: usize = 24;
/// Size of the incompressible random buffer from which values are sliced.
const RANDOM_BYTES: usize = 1 << 20;
/// Number of the first record that conditional puts create, far above the loaded records.
const CONDITIONAL_RECORDS_START: u64 = 1 << 48;

/// A mix of operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Workload {
    /// Half reads, half writes
    A,
    /// 95 % reads, 5 % writes
    B,
    /// Reads
    C,
    /// Half reads, half read-modify-writes: the shopping cart of the Dynamo paper
    F,
    /// Writes
    Put,
    /// Reads only; the same as workload c
    Get,
    /// Conditional puts without contention: each task has its own key and passes the context of the key's
    /// last write; Dynamo only
    PutIf,
    /// Conditional puts that each create a new key; Dynamo only
    PutIfNew,
}

/// The key distribution. Workloads put-if and put-if-new ignore it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Distribution {
    /// YCSB's scrambled Zipfian, theta 0.99
    Zipf,
    /// Every record equally often
    Uniform,
}

/// The parameters of a load.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Plan {
    pub(crate) workload: Workload,
    pub(crate) distribution: Distribution,
    pub(crate) records: u64,
    pub(crate) key_bytes: usize,
    pub(crate) value_bytes: usize,
    pub(crate) seed: u64,
}

/// One operation on a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Read(u64),
    Write(u64),
    Modify(u64),
    /// A conditional put on a key that no other operation is using.
    PutIf,
    /// A conditional put that creates a key.
    PutIfNew,
}

/// The result of an operation that did not fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    /// A read did not find an existing record.
    Missing,
}

/// The runtime state of a [`Plan`], shared by all tasks.
pub(crate) struct Load {
    pub(crate) plan: Plan,
    random: Bytes,
    /// Number of random number streams allocated so far.
    streams: AtomicU64,
    totals: Arc<Totals>,
    /// Conditionally written records that no operation is using, each with the context of its last write.
    idle_records: Mutex<Vec<(u64, Context)>>,
}

/// Counters that span all successive loads on the same servers.
#[derive(Default)]
struct Totals {
    /// Successful writes after the initial load.
    writes: AtomicU64,
    /// Records that conditional puts have allocated.
    conditional_records: AtomicU64,
}

/// The operation generator of one task.
pub(crate) struct OperationGenerator {
    load: Arc<Load>,
    rng: Rng,
    popular: Scrambled,
}

impl Plan {
    pub(crate) fn check(&self) -> Result<()> {
        ensure!(self.records > 0, "--records must be at least 1");
        ensure!(
            (KEY_BYTES_MIN..=256).contains(&self.key_bytes),
            "--key-bytes must be {KEY_BYTES_MIN} to 256, not {}",
            self.key_bytes
        );
        ensure!(
            (1..=RANDOM_BYTES).contains(&self.value_bytes),
            "--value-bytes must be 1 to {RANDOM_BYTES}, not {}",
            self.value_bytes
        );
        Ok(())
    }
}

impl Workload {
    pub(crate) fn is_conditional(self) -> bool {
        matches!(self, Self::PutIf | Self::PutIfNew)
    }

    /// Returns the percentage of read-only operations.
    fn reads_percent(self) -> u64 {
        match self {
            Self::A | Self::F => 50,
            Self::B => 95,
            Self::C | Self::Get => 100,
            Self::Put | Self::PutIf | Self::PutIfNew => 0,
        }
    }
}

impl Load {
    pub(crate) fn new(plan: Plan) -> Arc<Self> {
        Self::with_totals(plan, Arc::default())
    }

    fn with_totals(plan: Plan, totals: Arc<Totals>) -> Arc<Self> {
        let mut rng = Rng::stream(plan.seed, u64::MAX);
        let random = (0..(RANDOM_BYTES + plan.value_bytes).div_ceil(8))
            .flat_map(|_| rng.next().to_le_bytes())
            .collect();
        Arc::new(Self {
            plan,
            random,
            streams: AtomicU64::default(),
            totals,
            idle_records: Mutex::default(),
        })
    }

    /// Returns a load with another workload on the same records. It does not repeat this load's key sequence,
    /// which may still be cached.
    pub(crate) fn followed_by(&self, workload: Workload) -> Arc<Self> {
        let plan = Plan {
            workload,
            ..self.plan
        };
        let next = Self::with_totals(plan, Arc::clone(&self.totals));
        next.streams.store(self.streams(0), Ordering::Relaxed);
        next
    }

    /// Allocates `count` unused random number streams and returns the number of the first. Successive runs
    /// therefore use different key sequences, while two systems that perform the same runs use the same ones.
    pub(crate) fn streams(&self, count: u32) -> u64 {
        self.streams.fetch_add(u64::from(count), Ordering::Relaxed)
    }

    /// Returns the operation generator for stream `number`.
    pub(crate) fn source(self: &Arc<Self>, number: u64) -> OperationGenerator {
        let plan = &self.plan;
        OperationGenerator {
            load: Arc::clone(self),
            rng: Rng::stream(plan.seed, number),
            popular: Scrambled::new(plan.records),
        }
    }

    /// Returns a record's key: `user` followed by the hash of its number, which scatters adjacent records.
    pub(crate) fn key(&self, record: u64) -> Bytes {
        let digits = self.plan.key_bytes - 4;
        format!("user{:0digits$}", fnv(record)).into()
    }

    pub(crate) fn value(&self, rng: &mut Rng) -> Bytes {
        let begin = rng.below(RANDOM_BYTES as u64) as usize;
        self.random.slice(begin..begin + self.plan.value_bytes)
    }

    /// Returns the number of values written so far, including the initial load and earlier workloads.
    pub(crate) fn values_written(&self) -> u64 {
        self.plan.records + self.totals.writes.load(Ordering::Relaxed)
    }

    /// Performs one operation.
    pub(crate) async fn perform(
        &self,
        target: &dyn Target,
        operation: Operation,
        value: Bytes,
    ) -> Result<Outcome> {
        match operation {
            Operation::Read(record) => {
                let found = target.get(self.key(record)).await?;
                return Ok(found.map_or(Outcome::Missing, |_| Outcome::Done));
            }
            Operation::Write(record) => target.put(self.key(record), value).await?,
            Operation::Modify(record) => target.read_modify_write(self.key(record), value).await?,
            Operation::PutIf => {
                let idle = self.idle_records.lock().pop();
                let (record, context) = idle.unwrap_or_else(|| self.allocate_conditional_record());
                // A failed write abandons its record, because the record's context is then unknown.
                let context = target.put_if(self.key(record), value, context).await?;
                self.idle_records.lock().push((record, context));
            }
            Operation::PutIfNew => {
                let (record, context) = self.allocate_conditional_record();
                target.put_if(self.key(record), value, context).await?;
            }
        }
        self.totals.writes.fetch_add(1, Ordering::Relaxed);
        Ok(Outcome::Done)
    }

    /// Returns a record that does not exist yet, and the context that creates it.
    fn allocate_conditional_record(&self) -> (u64, Context) {
        let number = self.totals.conditional_records.fetch_add(1, Ordering::Relaxed);
        (CONDITIONAL_RECORDS_START + number, Context::none())
    }
}

impl OperationGenerator {
    pub(crate) fn next(&mut self) -> (Operation, Bytes) {
        let workload = self.load.plan.workload;
        let reads = self.rng.below(100) < workload.reads_percent();
        let operation = match (workload, reads) {
            (Workload::PutIf, _) => Operation::PutIf,
            (Workload::PutIfNew, _) => Operation::PutIfNew,
            (_, true) => Operation::Read(self.record()),
            (Workload::F, false) => Operation::Modify(self.record()),
            (_, false) => Operation::Write(self.record()),
        };
        let value = match operation {
            Operation::Read(_) => Bytes::new(),
            _ => self.load.value(&mut self.rng),
        };
        (operation, value)
    }

    /// Draws a loaded record from the key distribution.
    fn record(&mut self) -> u64 {
        match self.load.plan.distribution {
            Distribution::Zipf => self.popular.record(&mut self.rng),
            Distribution::Uniform => self.rng.below(self.load.plan.records),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap};

    use super::*;

    fn load(workload: Workload, distribution: Distribution) -> Arc<Load> {
        Load::new(Plan {
            workload,
            distribution,
            records: 1000,
            key_bytes: 24,
            value_bytes: 100,
            seed: 3,
        })
    }

    /// Returns the percentages of reads, writes and read-modify-writes.
    fn shares(workload: Workload) -> [i64; 3] {
        let mut source = load(workload, Distribution::Zipf).source(0);
        let mut counts = [0_i64; 3];
        for _ in 0..10_000 {
            let kind = match source.next().0 {
                Operation::Read(_) => 0,
                Operation::Write(_) | Operation::PutIf | Operation::PutIfNew => 1,
                Operation::Modify(_) => 2,
            };
            counts[kind] += 1;
        }
        counts.map(|count| (count + 50) / 100)
    }

    #[test]
    fn operation_mixes_match_ycsb() {
        let expected = [
            (Workload::A, [50, 50, 0]),
            (Workload::B, [95, 5, 0]),
            (Workload::C, [100, 0, 0]),
            (Workload::F, [50, 0, 50]),
            (Workload::Put, [0, 100, 0]),
            (Workload::Get, [100, 0, 0]),
        ];
        for (workload, shares_expected) in expected {
            for (found, expected) in shares(workload).into_iter().zip(shares_expected) {
                assert!(
                    (found - expected).abs() <= 2,
                    "{workload:?}: {found} for {expected}"
                );
            }
        }
    }

    #[test]
    fn uniform_distribution_reads_all_records_evenly() {
        let mut source = load(Workload::C, Distribution::Uniform).source(0);
        let mut hits: HashMap<u64, u32> = HashMap::new();
        for _ in 0..100_000 {
            let (Operation::Read(record), _) = source.next() else {
                panic!("c only reads");
            };
            *hits.entry(record).or_default() += 1;
        }
        assert_eq!(hits.len(), 1000);
        assert!(hits.values().all(|hits| (50..170).contains(hits)));
    }

    #[test]
    fn operation_sequence_is_deterministic_and_differs_between_tasks() {
        let load = load(Workload::A, Distribution::Zipf);
        let first = |number| -> Vec<_> {
            let mut source = load.source(number);
            (0..100).map(|_| source.next()).collect()
        };
        assert_eq!(first(1), first(1));
        assert_ne!(first(1), first(2));
    }

    #[test]
    fn keys_and_values_have_the_configured_sizes() {
        let mut plan = load(Workload::Put, Distribution::Zipf).plan.clone();
        for key_bytes in [24, 40] {
            plan.key_bytes = key_bytes;
            let load = Load::new(plan.clone());
            let keys: BTreeSet<Bytes> = (0..1000).map(|record| load.key(record)).collect();
            assert_eq!(keys.len(), 1000);
            assert!(
                keys.iter()
                    .all(|key| key.len() == key_bytes && key.starts_with(b"user"))
            );
            assert_eq!(load.source(0).next().1.len(), 100);
        }
        plan.key_bytes = 23;
        assert!(plan.check().is_err());
    }
}
