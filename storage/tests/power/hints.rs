//! Hints count towards W, so they must survive a power loss like data does. Removed hints must not reappear.

use std::{collections::BTreeMap, sync::Arc};

use dynamo_core::types::MemberId;
use dynamo_fault_fs::{Fault, Unsynced};
use dynamo_storage::{
    HintStore, ScanLimit, Store,
    hints::Hint,
    writer::{Durability, SharedEpochAllocator},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{
    harness::{
        Machine, close, delta, env_number, epochs, key, number, options, power_loss_count, runtime, submit,
    },
    history::History,
};

type HintId = (MemberId, u8);

const OWNERS: [&str; 2] = ["node-a", "node-b"];
const KEYS: u8 = 10;
const HINT_BYTES_MAX: u64 = 64 << 20;

/// A hint acknowledged as durable survives a power loss unless it was removed, and a durably removed hint
/// stays removed. The hint count matches the stored hints.
#[test]
fn power_loss_neither_loses_durable_hints_nor_resurrects_removed_hints() {
    let seed = env_number("DYNAMO_TEST_SEED", 1);
    let mut rng = StdRng::seed_from_u64(seed);
    let machine = Machine::new();
    // One history per hint, because a write that waits for an uncached hint does not delay the others.
    let owners = OWNERS.map(|owner| MemberId::new(owner).unwrap());
    let ids = owners
        .iter()
        .flat_map(|owner| (0..KEYS).map(|key| (owner.clone(), key)));
    let mut histories: BTreeMap<HintId, History<()>> = ids.map(|id| (id, History::new())).collect();
    let (mut lost, mut removed, mut numbers) = (0, 0, 0);
    for incarnation in 1..=power_loss_count() / 5 {
        let store: Arc<dyn Store> = Arc::new(machine.open().unwrap());
        let runtime = runtime();
        runtime.block_on(async {
            let shared_epochs = SharedEpochAllocator::new(epochs(incarnation));
            let options = options(Durability::Every);
            let (hints, _failure) =
                HintStore::start(Arc::clone(&store), shared_epochs, options, HINT_BYTES_MAX).unwrap();
            let mut stored = scan_all(&hints).await;
            for (id, history) in &mut histories {
                let recovered = stored.get(id).map(|hint| ((), number(&hint.state)));
                let context = format!("seed {seed}, life {incarnation}, {id:?}");
                lost += history.check_recovery(&recovered.into_iter().collect(), &context);
            }

            machine.fs.fail_after(Fault::PowerOff, rng.random_range(0..120));
            let mut other = epochs(1_000_000 + incarnation);
            let mut replies = Vec::new();
            for _ in 0..100 {
                let id = (owners[rng.random_range(0..2)].clone(), rng.random_range(0..KEYS));
                let history = histories.get_mut(&id).unwrap();
                if rng.random_ratio(1, 4) {
                    let Some(hint) = stored.remove(&id) else {
                        continue;
                    };
                    let write = history.record_write((), None);
                    let done = hints.remove_if(&id.0, &hint.key, hint.digest).await;
                    if done == Ok(true) {
                        history.mark_durable(write);
                        removed += 1;
                    } else {
                        assert!(machine.fs.is_failing(), "{done:?}");
                        break;
                    }
                    continue;
                }
                numbers += 1;
                let mut state = stored.remove(&id).map(|hint| hint.state);
                let delta = delta(&mut state, &mut other, numbers, rng.random_range(0..2000));
                let (state, data_key) = (state.unwrap(), key(id.1));
                let digest = state.digest();
                let write = history.record_write((), Some(numbers));
                let (hint_store, owner, for_key) = (hints.clone(), id.0.clone(), data_key.clone());
                let add_hint = async move { hint_store.add(&owner, &for_key, delta, true).await };
                replies.push((id.clone(), write, submit(add_hint).await));
                stored.insert(
                    id,
                    Hint {
                        key: data_key,
                        state,
                        digest,
                    },
                );
            }
            for (id, write, reply) in replies {
                if let Ok(committed) = reply.await.unwrap() {
                    assert!(committed.durable);
                    histories.get_mut(&id).unwrap().mark_durable(write);
                }
            }
        });
        drop(runtime);
        close(store);
        machine.lose_power(Unsynced::Torn { seed: rng.random() });
    }
    assert!(lost > 0 && removed > 0, "lost {lost}, removed {removed}");
}

/// Scans all hints as handoff would, and asserts that they match the reported counts.
async fn scan_all(hints: &HintStore) -> BTreeMap<HintId, Hint> {
    let mut stored = BTreeMap::new();
    let limit = ScanLimit {
        entries: 1000,
        bytes: 1 << 30,
    };
    for (owner, count) in hints.owners() {
        let page = hints.scan(&owner, None, limit).await.unwrap();
        assert_eq!((page.damaged.len(), page.next), (0, None));
        assert_eq!(page.entries.len() as u64, count.records);
        for hint in page.entries {
            let number = hint.key.key()[0];
            stored.insert((owner.clone(), number), hint);
        }
    }
    stored
}
