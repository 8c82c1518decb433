//! Killed processes and power failures.

use proptest::prelude::*;

use super::*;

/// A process crash loses no acknowledged write, synced or not.
#[tokio::test]
async fn kill_loses_no_acknowledged_write() {
    for durability in [Durability::Every, HOUR] {
        let mut subject = RocksSubject::create();
        for incarnation in 1..4u64 {
            let options = WriterOptions {
                durability,
                caps: SiblingCaps::NONE,
                free_bytes_min: None,
            };
            let store: Arc<dyn Store> = subject.store.clone();
            let (writer, _failure) = Writer::start(store, epochs(incarnation), options).unwrap();
            for name in ["1", "2", "3"] {
                put(&writer, name, "v").await.unwrap();
            }
            // More writes are in flight when the process is killed.
            let _in_flight = [submit_put(&writer, "4").await, submit_put(&writer, "5").await];
            subject.kill();
            for name in ["1", "2", "3"] {
                let state = records::read(subject.store(), &key(name)).unwrap().unwrap();
                assert_eq!(state.siblings().len() as u64, incarnation, "{durability:?}");
            }
        }
    }
}

/// One write of a random schedule.
#[derive(Debug, Clone)]
struct Step {
    key: u8,
    coordinates: bool,
    sync: bool,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = (0u8..4, any::<bool>(), prop::bool::weighted(0.3));
    prop::collection::vec(
        step.prop_map(|(key, coordinates, sync)| Step {
            key,
            coordinates,
            sync,
        }),
        1..40,
    )
}

/// Runs a schedule of concurrent writes, with a power failure after `calls` store calls. Returns the writes
/// that were acknowledged as durable.
async fn run_until_power_loss(
    store: &TestStore,
    durability: Durability,
    steps: Vec<Step>,
    calls: u64,
) -> Vec<(DataKey, Dot)> {
    let (writer, _failure) = start(store, durability);
    store.set(|state| state.calls_left = Some(calls));
    let mut tasks = Vec::new();
    for (number, step) in steps.into_iter().enumerate() {
        let writer = writer.clone();
        let task = async move {
            let key = key(&step.key.to_string());
            let committed = if step.coordinates {
                let prepared = writer.prepare(key.clone(), update("v"), step.sync).await.ok()?;
                (prepared.dot, prepared.committed().await.ok()?)
            } else {
                let counter = number as u64 + 1;
                let delta = delta("m", counter);
                let dot = *delta.siblings().keys().max()?;
                (dot, writer.merge(key.clone(), delta, step.sync).await.ok()?)
            };
            assert!(committed.1.durable || !step.sync, "asked for a sync, got none");
            committed.1.durable.then_some((key, committed.0))
        };
        tasks.push(submit(task).await);
        if number % 3 == 0 {
            tokio::task::yield_now().await;
        }
    }
    let mut acknowledged = Vec::new();
    for task in tasks {
        acknowledged.extend(task.await.unwrap());
    }
    drop(writer);
    eventually("the thread has ended", || Arc::strong_count(&store.control) == 1).await;
    acknowledged
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// A power failure at any point loses no write that was acknowledged as durable, and never separates a
    /// record from its epoch entry. The next incarnation never reissues a dot.
    #[test]
    fn power_loss_loses_no_write_acknowledged_as_durable(
        steps in steps(),
        calls in 0u64..60,
        surviving in 0usize..20,
        every in any::<bool>(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let store = TestStore::default();
        let durability = if every { Durability::Every } else { HOUR };
        let acknowledged = runtime.block_on(run_until_power_loss(&store, durability, steps, calls));
        store.memory.crash_keeping(surviving);
        for (key, dot) in acknowledged {
            prop_assert!(store.state(&key).seen().contains(&dot), "{key:?} lost {dot}");
        }
        for number in 0..4 {
            let key = key(&number.to_string());
            let Some(state) = records::read(&store.memory, &key).unwrap() else { continue };
            let local_actors = state.seen().entries().filter(|entry| entry.actor.incarnation == 1).count();
            let entry = records::read_epoch(&store.memory, &(&key).into()).unwrap();
            prop_assert_eq!(local_actors, usize::from(entry.is_some()));
            if let Some(entry) = entry {
                prop_assert_eq!(state.seen().counter_max(entry.actor), entry.counter);
            }
        }
    }
}
