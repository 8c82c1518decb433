//! Tests of power loss at random points during writes, syncs, flushes, compactions and startup.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dynamo_core::{
    replica::EpochAllocator,
    types::Incarnation,
    version::{Dot, KeyState, Seen},
};
use dynamo_fault_fs::{Fault, Unsynced};
use dynamo_storage::{
    RocksStore, Store, Writer,
    buffered::BufferedStore,
    metadata::{self, IncarnationOrigin, StartupState},
    writer::{Durability, SharedEpochAllocator, WriteError},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::task::JoinHandle;

use crate::{
    harness::{
        HOUR, Machine, close, delta, env_number, epochs, key, number, options, power_loss_count, runtime,
        states, submit, update,
    },
    history::History,
};

/// The number of keys. This node coordinates writes to even keys and merges remote writes to odd keys.
const KEYS: u8 = 24;
/// The number of consecutive power losses per store.
const RUNS: u64 = 10;

/// Totals over all rounds.
#[derive(Debug, Default)]
struct Totals {
    losses: u64,
    /// Power losses during startup.
    interrupted_starts: u64,
    clean_stops: u64,
    torn_files: u64,
    lost_writes: usize,
    durable_writes: usize,
}

/// After a power loss, every write acknowledged as durable is present, and the state equals the result of a
/// prefix of the writes. This also holds in the interval modes, which lose only the unsynced tail. A start
/// after a power loss is a new incarnation (§4.8.1), and no dot is issued twice.
#[test]
fn power_loss_keeps_a_prefix_that_includes_all_durable_writes() {
    let loss_count = power_loss_count();
    let seed = env_number("DYNAMO_TEST_SEED", 1);
    let mut totals = Totals::default();
    for round in 0..loss_count.div_ceil(RUNS) {
        let mut node = Node::new(seed, round);
        for _ in 0..RUNS {
            node.run_until_power_loss(&mut totals);
        }
        let machine = &node.machine;
        let store = machine.open().unwrap();
        node.check(&store);
    }
    println!("{totals:?}");
    assert!(totals.losses >= loss_count, "{totals:?}");
    assert!(totals.lost_writes > 0 && totals.durable_writes > 0, "{totals:?}");
    assert!(
        totals.torn_files > 0 && totals.interrupted_starts > 0 && totals.clean_stops > 0,
        "{totals:?}"
    );
}

struct Node {
    machine: Machine,
    rng: StdRng,
    /// Identifies the run in assertion messages.
    name: String,
    run: u64,
    durability: Durability,
    /// Whether unsynced writes are buffered in memory.
    buffered: bool,
    shards: usize,
    /// One history of all keys. With several writer shards, one history per key, because shards are not ordered.
    histories: Vec<History<u8>>,
    /// Every dot ever issued, with its key, mapped to the number written.
    dots: BTreeMap<(u8, Dot), u64>,
    numbers: u64,
    synced: u64,
    stop: Stop,
}

/// How the previous run of the store ended.
enum Stop {
    Unclean,
    /// A clean stop of this incarnation.
    Clean(Incarnation),
    /// A clean stop followed by an interrupted start, which may or may not have consumed the clean-shutdown
    /// marker.
    MaybeConsumed(Incarnation),
}

/// The key and the ID of each write, with its reply.
type Replies = Vec<(u8, usize, JoinHandle<Result<bool, WriteError>>)>;

impl Node {
    fn new(seed: u64, round: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(1_000_003) + round);
        let durability = match rng.random_range(0..4) {
            0 => Durability::Interval(HOUR),
            1 => Durability::OneOfN(HOUR),
            _ => Durability::Every,
        };
        let buffered = rng.random_ratio(1, 4);
        let shards = [1, 3][round as usize % 2];
        Self {
            machine: Machine::new(),
            name: format!("seed {seed}, round {round}, {durability:?}, buffered {buffered}, {shards} shards"),
            rng,
            run: 0,
            durability,
            buffered,
            shards,
            histories: (0..if shards == 1 { 1 } else { KEYS })
                .map(|_| History::new())
                .collect(),
            dots: BTreeMap::new(),
            numbers: 0,
            synced: 0,
            stop: Stop::Unclean,
        }
    }

    /// Runs the store from a start to the next power loss.
    fn run_until_power_loss(&mut self, totals: &mut Totals) {
        self.run += 1;
        let (store, started, recovered) = self.start(totals);
        let store: Arc<dyn Store> = if self.buffered {
            Arc::new(BufferedStore::new(store, 16 << 10))
        } else {
            Arc::new(store)
        };
        let runtime = runtime();
        let stops = self.rng.random_ratio(1, 10);
        if !stops {
            self.machine
                .fs
                .fail_after(Fault::PowerOff, self.rng.random_range(0..150));
        }
        runtime.block_on(self.write(&store, &started, recovered, stops, totals));
        drop(runtime);
        close(store);
        self.lose_power(totals);
    }

    fn history(&mut self, key: u8) -> &mut History<u8> {
        let index = usize::from(key) % self.histories.len();
        &mut self.histories[index]
    }

    fn lose_power(&mut self, totals: &mut Totals) {
        let unsynced = if self.rng.random_ratio(1, 4) {
            Unsynced::Lost
        } else {
            Unsynced::Torn {
                seed: self.rng.random(),
            }
        };
        let loss = self.machine.lose_power(unsynced);
        totals.losses += 1;
        totals.torn_files += loss.torn_files;
    }

    /// Starts the store, retrying when the power fails during startup.
    fn start(&mut self, totals: &mut Totals) -> (RocksStore, StartupState, BTreeMap<u8, KeyState>) {
        for attempt in 0u64.. {
            if attempt < 3 && self.rng.random_ratio(1, 3) {
                self.machine
                    .fs
                    .fail_after(Fault::PowerOff, self.rng.random_range(0..60));
            }
            let id = self.run * 100 + attempt;
            match self.machine.open() {
                Ok(store) => match metadata::start(&store, id, "") {
                    Ok(started) if !self.machine.fs.is_failing() => {
                        self.machine.fs.heal();
                        let (recovered, lost) = self.check(&store);
                        totals.lost_writes += lost;
                        self.check_incarnation(&started, lost);
                        return (store, started, recovered);
                    }
                    Ok(_) => {}
                    Err(error) => assert!(self.machine.fs.is_failing(), "{}: {error}", self.name),
                },
                Err(error) => assert!(self.machine.fs.is_failing(), "{}: {error}", self.name),
            }
            totals.interrupted_starts += 1;
            if let Stop::Clean(incarnation) = self.stop {
                self.stop = Stop::MaybeConsumed(incarnation);
            }
            self.lose_power(totals);
        }
        unreachable!("only the first three attempts can lose power")
    }

    fn check(&mut self, store: &RocksStore) -> (BTreeMap<u8, KeyState>, usize) {
        let recovered = states(store, KEYS);
        let context = format!("{}, run {}", self.name, self.run);
        let (count, mut lost) = (self.histories.len(), 0);
        for (index, history) in self.histories.iter_mut().enumerate() {
            let states = recovered
                .iter()
                .filter(|(key, _)| usize::from(**key) % count == index);
            let numbers = states.map(|(key, state)| (*key, number(state))).collect();
            lost += history.check_recovery(&numbers, &context);
        }
        (recovered, lost)
    }

    /// Asserts that a start after a power loss begins a new incarnation, and that a start after a clean stop
    /// does not.
    fn check_incarnation(&mut self, started: &StartupState, lost: usize) {
        let name = &self.name;
        assert!(
            started.recovered_sequence >= self.synced,
            "{name}: {started:?}, synced {}",
            self.synced
        );
        match std::mem::replace(&mut self.stop, Stop::Unclean) {
            Stop::Clean(incarnation) => {
                assert_eq!(
                    (started.origin, started.incarnation),
                    (IncarnationOrigin::Kept, incarnation),
                    "{name}"
                );
                assert_eq!(lost, 0, "{name}");
            }
            Stop::MaybeConsumed(incarnation) if started.incarnation == incarnation => {
                assert_eq!(started.origin, IncarnationOrigin::Kept, "{name}");
            }
            Stop::MaybeConsumed(_) | Stop::Unclean => {
                assert_ne!(started.origin, IncarnationOrigin::Kept, "{name}");
            }
        }
        assert_ne!(started.suspect.as_deref(), Some(&b""[..]), "{name}: set aside");
    }

    async fn write(
        &mut self,
        store: &Arc<dyn Store>,
        started: &StartupState,
        mut known: BTreeMap<u8, KeyState>,
        stops: bool,
        totals: &mut Totals,
    ) {
        let options = options(self.durability);
        let (writer, _failure) = Writer::start_sharded(
            Arc::clone(store),
            SharedEpochAllocator::new(started.epochs()),
            options,
            None,
            self.shards,
        )
        .unwrap();
        let mut other = epochs(1_000_000 + self.run * 100);
        let mut replies = Replies::new();
        for _ in 0..self.rng.random_range(1..200) {
            let key = self.rng.random_range(0..KEYS);
            let submitted = if key % 2 == 0 {
                self.write_as_client(&writer, &mut known, key, &mut replies).await
            } else {
                self.merge(&writer, &mut other, &mut known, key, &mut replies)
                    .await
            };
            if !submitted {
                break;
            }
            if self.rng.random_ratio(1, 5) {
                tokio::task::yield_now().await;
            }
        }
        for (key, write, reply) in replies {
            if reply.await.unwrap() == Ok(true) {
                self.history(key).mark_durable(write);
                totals.durable_writes += 1;
            }
        }
        self.synced = writer.synced_sequence();
        if stops {
            let epochs = writer.stop().await.unwrap();
            metadata::stop(&**store, &epochs).unwrap();
            totals.clean_stops += 1;
            self.histories.iter_mut().for_each(History::mark_all_durable);
            self.stop = Stop::Clean(started.incarnation);
        }
    }

    /// Coordinates a write to the key `key_number`. Returns false if the store has failed.
    async fn write_as_client(
        &mut self,
        writer: &Writer,
        known: &mut BTreeMap<u8, KeyState>,
        key_number: u8,
        replies: &mut Replies,
    ) -> bool {
        let (number, length, sync) = self.next();
        let context = known
            .get(&key_number)
            .map_or_else(Seen::new, |state| state.seen().clone());
        let write = self.history(key_number).record_write(key_number, Some(number));
        let Ok(prepared) = writer
            .prepare_write(
                key(key_number),
                update(number, length, context),
                None,
                sync,
                Duration::ZERO,
            )
            .await
        else {
            assert!(self.machine.fs.is_failing(), "{}", self.name);
            return false;
        };
        // The dot may be sent to other replicas now, before the write is synced.
        let previous = self.dots.insert((key_number, prepared.dot), number);
        assert_eq!(
            previous, None,
            "{}: {:?} was issued twice",
            self.name, prepared.dot
        );
        known.entry(key_number).or_default().merge(&prepared.delta);
        let committed = async move { prepared.committed().await.map(|committed| committed.durable) };
        replies.push((key_number, write, submit(committed).await));
        true
    }

    async fn merge(
        &mut self,
        writer: &Writer,
        other: &mut EpochAllocator,
        known: &mut BTreeMap<u8, KeyState>,
        key_number: u8,
        replies: &mut Replies,
    ) -> bool {
        let (number, length, sync) = self.next();
        let mut state = known.remove(&key_number);
        let delta = delta(&mut state, other, number, length);
        known.extend(state.map(|state| (key_number, state)));
        let write = self.history(key_number).record_write(key_number, Some(number));
        let writer = writer.clone();
        let committed = async move {
            let committed = writer.merge(key(key_number), delta, sync).await?;
            Ok(committed.durable)
        };
        replies.push((key_number, write, submit(committed).await));
        !self.machine.fs.is_failing()
    }

    fn next(&mut self) -> (u64, usize, bool) {
        self.numbers += 1;
        let length = self.rng.random_range(0..3000);
        (self.numbers, length, self.rng.random_ratio(1, 20))
    }
}
