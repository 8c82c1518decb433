//! Tests of a node's data store, hint store and shared epoch allocator across clean stops and power failures.

use dynamo_core::types::MemberId;
use proptest::prelude::*;

use super::*;
use crate::hints::HintStore;

#[derive(Debug, Clone, Copy)]
enum Step {
    ClientWrite(u8),
    Hint(u8),
    Deliver(u8),
    Collect(u8),
}

#[derive(Debug, Clone)]
struct Run {
    durability: Durability,
    steps: Vec<Step>,
    /// `None` for a clean stop. Otherwise a power failure, with the number of unsynced batches that survive
    /// in the data store and in the hint store.
    power_loss: Option<(usize, usize)>,
}

fn run() -> impl Strategy<Value = Run> {
    let step = prop_oneof![
        (0u8..3).prop_map(Step::ClientWrite),
        (0u8..3).prop_map(Step::Hint),
        (0u8..3).prop_map(Step::Deliver),
        (0u8..3).prop_map(Step::Collect),
    ];
    let modes = prop::sample::select(vec![
        Durability::Every,
        HOUR,
        Durability::OneOfN(Duration::from_hours(1)),
    ]);
    let power_loss = prop::option::of((0usize..8, 0usize..8));
    (modes, prop::collection::vec(step, 0..10), power_loss).prop_map(|(durability, steps, power_loss)| Run {
        durability,
        steps,
        power_loss,
    })
}

struct Node {
    data: TestStore,
    hints: TestStore,
}

/// Waits for the commit and returns the write's dot, which peers may already have received.
async fn commit_dot(prepared: PreparedWrite) -> Dot {
    let dot = prepared.dot;
    prepared.committed().await.unwrap();
    dot
}

impl Node {
    async fn execute(&self, run: Run, random_id: u64) -> Vec<Dot> {
        for store in [&self.data, &self.hints] {
            store.set(|state| state.calls_left = None);
            store.set(|state| state.fails_at = None);
        }
        let started = metadata::start(&self.data, random_id, "").unwrap();
        let shared_epochs = SharedEpochAllocator::new(started.epochs());
        let options = options(run.durability);
        let data = Arc::new(self.data.clone());
        let (writer, _failure) = Writer::start_with(data, shared_epochs.clone(), options, None).unwrap();
        let hints = Arc::new(self.hints.clone());
        let (hints, _failure) = HintStore::start(hints, shared_epochs, options, u64::MAX / 2).unwrap();
        let mut dots = Vec::new();
        for step in run.steps {
            dots.extend(self.step(step, &writer, &hints).await);
        }
        match run.power_loss {
            None => {
                hints.stop().await.unwrap();
                let epochs = writer.stop().await.unwrap();
                metadata::stop(&self.data, &epochs).unwrap();
            }
            Some((data_surviving, hints_surviving)) => {
                for store in [&self.data, &self.hints] {
                    store.set(|state| state.calls_left = Some(0));
                }
                drop((writer, hints));
                eventually("the threads have ended", || {
                    [&self.data, &self.hints]
                        .iter()
                        .all(|store| Arc::strong_count(&store.control) == 1)
                })
                .await;
                self.data.memory.crash_keeping(data_surviving);
                self.hints.memory.crash_keeping(hints_surviving);
            }
        }
        dots
    }

    async fn step(&self, step: Step, writer: &Writer, hints: &HintStore) -> Option<Dot> {
        let owner = MemberId::new("owner").unwrap();
        let name = |number: u8| key(&number.to_string());
        match step {
            Step::ClientWrite(number) => {
                let prepared = writer.prepare(name(number), update("v"), false).await.unwrap();
                Some(commit_dot(prepared).await)
            }
            Step::Hint(number) => {
                let prepared = hints
                    .prepare_write(&owner, &name(number), update("v"), false)
                    .await;
                Some(commit_dot(prepared.unwrap()).await)
            }
            Step::Deliver(number) => {
                if let Some(state) = hints.read(&name(number)).await.unwrap() {
                    let removed = hints.remove_if(&owner, &name(number), state.digest()).await;
                    assert_eq!(removed, Ok(true));
                    // This node may have become the owner.
                    writer.merge(name(number), state, false).await.unwrap();
                }
                None
            }
            Step::Collect(number) => {
                if let Some(state) = records::read(&self.data, &name(number)).unwrap() {
                    let expected = SwapCondition {
                        digest: state.digest(),
                        mark: None,
                    };
                    let collected = writer.swap(name(number), expected, Swap::Delete, true).await;
                    assert!(matches!(collected, Ok(Some(_))));
                }
                None
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// A dot that left the node is never reissued, regardless of what each store had synced at a stop and
    /// what was delivered or garbage collected.
    #[test]
    fn dots_are_unique_across_data_store_hint_store_and_restarts(runs in prop::collection::vec(run(), 1..6)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let node = Node { data: TestStore::default(), hints: TestStore::default() };
        let mut all = BTreeSet::new();
        for (random_id, run) in (100..).zip(runs) {
            for dot in runtime.block_on(node.execute(run, random_id)) {
                prop_assert!(all.insert(dot), "{dot} was issued twice");
            }
        }
    }
}
