//! Tests of disks that return I/O errors or are full.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dynamo_core::version::Seen;
use dynamo_fault_fs::{Fault, Unsynced};
use dynamo_storage::{
    Store, Writer,
    metadata::{self, IncarnationOrigin},
    writer::{Committed, Durability, SharedEpochAllocator, WriteError},
};

use crate::harness::{HOUR, Machine, close, key, number, options, runtime, states, update};

async fn put(writer: &Writer, key_number: u8) -> Result<Committed, WriteError> {
    let update = update(u64::from(key_number), 100, Seen::new());
    writer
        .prepare_write(key(key_number), update, None, false, Duration::ZERO)
        .await?
        .committed()
        .await
}

fn numbers(store: &dyn Store) -> BTreeMap<u8, u64> {
    let states = states(store, 100);
    states.iter().map(|(key, state)| (*key, number(state))).collect()
}

/// Rule 6 of the `Store` contract: after a failed write or sync, the writer acknowledges nothing more, even
/// if the disk recovers. The next start finds all acknowledged writes.
#[test]
fn after_a_failed_write_or_sync_the_writer_never_acknowledges_again() {
    let cases = [
        (Fault::Syncs, Durability::Every, true),
        (Fault::Syncs, Durability::Every, false),
        (Fault::Writes, Durability::Every, true),
        (Fault::Writes, Durability::Interval(HOUR), true),
        (Fault::NoSpace, Durability::Every, true),
        (Fault::NoSpace, Durability::Interval(HOUR), true),
    ];
    for (fault, durability, loses_power) in cases {
        let case = format!("{fault:?}, {durability:?}, loses power: {loses_power}");
        let machine = Machine::new();
        let store: Arc<dyn Store> = Arc::new(machine.open().unwrap());
        let first = metadata::start(&*store, 7, "").unwrap();
        store.write(metadata::confirmed_batch(), true).unwrap();
        let durable = durability == Durability::Every;
        runtime().block_on(async {
            let (writer, mut failure) = Writer::start_with(
                Arc::clone(&store),
                SharedEpochAllocator::new(first.epochs()),
                options(durability),
                None,
            )
            .unwrap();
            for key_number in 0..10 {
                assert_eq!(
                    put(&writer, key_number).await,
                    Ok(Committed { durable }),
                    "{case}"
                );
            }
            machine.fs.fail(fault);
            let failed = put(&writer, 10).await;
            assert!(
                matches!(failed, Err(WriteError::Storage(_))),
                "{case}: {failed:?}"
            );
            let reported = failure.failed().await;
            assert!(reported.to_string().contains("injected"), "{case}: {reported}");
            machine.fs.heal();
            for key_number in 11..20 {
                let refused = put(&writer, key_number).await;
                assert!(
                    matches!(refused, Err(WriteError::Storage(_))),
                    "{case}: {refused:?}"
                );
            }
            assert!(
                writer.stop().await.is_err(),
                "{case}: no stop is clean after that"
            );
        });
        close(store);
        if loses_power {
            machine.lose_power(Unsynced::Lost);
        }
        let store = machine.open().unwrap();
        let recovered = numbers(&store);
        for key_number in 0..10 {
            let is_present = recovered.get(&key_number) == Some(&u64::from(key_number));
            assert!(is_present || !durable, "{case}: {key_number} is gone");
        }
        assert!(
            recovered.keys().all(|key_number| *key_number <= 10),
            "{case}: {recovered:?}"
        );
        let next = metadata::start(&store, 8, "").unwrap();
        assert!(
            matches!(next.origin, IncarnationOrigin::Renewed { .. }),
            "{case}: {next:?}"
        );
        assert_ne!(next.incarnation, first.incarnation, "{case}");
    }
}

/// With durability `interval`, writes are acknowledged without a sync, until a periodic sync fails.
#[test]
fn failed_interval_sync_stops_the_writer() {
    let machine = Machine::new();
    let store: Arc<dyn Store> = Arc::new(machine.open().unwrap());
    let started = metadata::start(&*store, 7, "").unwrap();
    runtime().block_on(async {
        let durability = Durability::Interval(Duration::from_millis(1));
        let (writer, mut failure) = Writer::start_with(
            Arc::clone(&store),
            SharedEpochAllocator::new(started.epochs()),
            options(durability),
            None,
        )
        .unwrap();
        machine.fs.fail(Fault::Syncs);
        // The put is acknowledged as not durable, unless its sync was already due.
        assert_ne!(put(&writer, 1).await, Ok(Committed { durable: true }));
        failure.failed().await;
        machine.fs.heal();
        assert!(matches!(put(&writer, 2).await, Err(WriteError::Storage(_))));
    });
    close(store);
    machine.lose_power(Unsynced::Lost);
    assert_eq!(numbers(&machine.open().unwrap()), BTreeMap::new());
}

/// On a full disk the writer stops instead of continuing in a degraded state. Once space is
/// freed, it restarts and accepts writes again.
#[test]
fn full_disk_stops_the_writer_and_restart_succeeds_once_space_is_free() {
    let machine = Machine::new();
    let mut incarnation = 0;
    let mut begin = || {
        incarnation += 1;
        let store: Arc<dyn Store> = Arc::new(machine.open().unwrap());
        let started = metadata::start(&*store, incarnation, "").unwrap();
        let options = options(Durability::Every);
        let (writer, failure) = Writer::start_with(
            Arc::clone(&store),
            SharedEpochAllocator::new(started.epochs()),
            options,
            None,
        )
        .unwrap();
        (store, writer, failure)
    };
    let runtime = runtime();
    let (store, writer, mut failure) = begin();
    let accepted = runtime.block_on(async {
        machine.fs.fail_after(Fault::NoSpace, 30);
        let mut accepted = 0;
        while put(&writer, accepted).await.is_ok() {
            accepted += 1;
        }
        let reason = failure.failed().await.to_string();
        assert!(reason.contains("No space left"), "{reason}");
        accepted
    });
    drop(writer);
    close(store);
    assert!(accepted > 0);
    let refused = machine.open().map(drop).unwrap_err().to_string();
    assert!(refused.to_lowercase().contains("no space"), "{refused}");
    machine.fs.heal();
    let (store, writer, _failure) = begin();
    assert!(numbers(&*store).len() >= usize::from(accepted));
    runtime.block_on(async {
        assert_eq!(put(&writer, 99).await, Ok(Committed { durable: true }));
    });
}
