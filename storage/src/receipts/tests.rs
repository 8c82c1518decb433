use dynamo_core::version::{Actor, Dot};

use super::*;
use crate::memory::MemoryStore;

const AMPLE_BYTES: usize = 1 << 30;

fn receipt(number: u64) -> Receipt {
    let actor = Actor {
        incarnation: 3,
        epoch: 4,
    };
    Receipt {
        id: WriteId(number << 32),
        dot: Some(Dot {
            actor,
            counter: number,
        }),
    }
}

/// Commits the receipts with these numbers as one group.
fn commit(log: &mut ReceiptLog, store: &MemoryStore, numbers: RangeInclusive<u64>, now_ms: u64) {
    for number in numbers {
        log.add(KeyHash(number), receipt(number), now_ms);
    }
    let mut batch = Batch::new();
    log.save(&mut batch, HashShard { index: 0, count: 1 }, now_ms);
    store.write(batch, true).unwrap();
}

fn has(log: &ReceiptLog, number: u64, now_ms: u64) -> bool {
    log.get(KeyHash(number), receipt(number).id, now_ms) == Some(receipt(number))
}

fn stored_segments(store: &MemoryStore) -> Vec<(Bytes, Bytes)> {
    let all = (Bound::Unbounded, Bound::Unbounded);
    store.scan(KeySpace::Meta, all, LOAD_PAGE).unwrap().entries
}

/// This layout is on users' disks. Add assertions if needed, but never change existing ones.
#[test]
fn segment_layout_is_stable() {
    let store = MemoryStore::new();
    commit(
        &mut ReceiptLog::load(&store, AMPLE_BYTES, 0).unwrap(),
        &store,
        2..=2,
        0,
    );
    let [(key, value)] = &stored_segments(&store)[..] else {
        panic!("one segment")
    };
    assert_eq!(key[..], *b"receipts/\0\0\0\0\0\0\0\x01");
    let entry = b"\0\0\0\0\0\0\0\x02\0\0\0\x02\0\0\0\0\x02\0\0\0\0\0\0\0\x03\x04";
    assert_eq!(
        (value[0], &value[5..9], &value[9..]),
        (1, &b"\xe1\xd4\x03\0"[..], &entry[..])
    );
}

#[test]
fn receipts_last_for_the_window_and_downtime_does_not_count() {
    let store = MemoryStore::new();
    let mut log = ReceiptLog::load(&store, AMPLE_BYTES, 500).unwrap();
    commit(&mut log, &store, 1..=1, 1000);
    commit(&mut log, &store, 2..=2, 11_000);
    assert!(has(&log, 1, 1000 + RETRY_WINDOW_MS) && !has(&log, 1, 1001 + RETRY_WINDOW_MS));
    assert_eq!(log.get(KeyHash(2), receipt(1).id, 11_000), None, "another key");

    let log = ReceiptLog::load(&store, AMPLE_BYTES, 7).unwrap();
    let remaining_ms = RETRY_WINDOW_MS - 10_000;
    assert!(
        has(&log, 1, 7 + remaining_ms) && !has(&log, 1, 8 + remaining_ms) && has(&log, 2, 8 + remaining_ms)
    );
}

#[test]
fn memory_and_disk_use_follow_the_write_rate() {
    let store = MemoryStore::new();
    let mut log = ReceiptLog::load(&store, AMPLE_BYTES, 0).unwrap();
    for number in 1..=3000 {
        commit(&mut log, &store, number..=number, number * 100);
    }
    assert_eq!(
        (log.receipts.len(), stored_segments(&store).len(), log.evictions()),
        (601, 601, 0)
    );
    for step in 1..=1000 {
        commit(
            &mut log,
            &store,
            3000 + step..=3000 + step,
            300_000 + step * 10_000,
        );
    }
    assert_eq!(log.receipts.len(), 7);
    assert!(stored_segments(&store).len() <= 2 * 7);
}

#[test]
fn eviction_and_corruption_are_reported_also_after_a_restart() {
    let store = MemoryStore::new();
    let mut log = ReceiptLog::load(&store, 10 * RECEIPT_BYTES, 0).unwrap();
    for number in 1..=15 {
        commit(&mut log, &store, number..=number, number * 100);
    }
    let evicted_age_ms = |log: &ReceiptLog, now_ms| log.lookup(KeyHash(0), WriteId(0), now_ms).evicted_age_ms;
    assert!(!has(&log, 5, 1500) && has(&log, 6, 1500));
    assert_eq!((evicted_age_ms(&log, 1500), log.evictions()), (Some(1000), 5));
    assert_eq!(evicted_age_ms(&log, 500 + RETRY_WINDOW_MS), None);
    assert_eq!(
        evicted_age_ms(&ReceiptLog::load(&store, AMPLE_BYTES, 0).unwrap(), 0),
        Some(1000)
    );

    let mut batch = Batch::new();
    batch.put(KeySpace::Meta, meta::receipts(99), "corrupt");
    store.write(batch, true).unwrap();
    let log = ReceiptLog::load(&store, AMPLE_BYTES, 0).unwrap();
    assert!(has(&log, 15, 0) && evicted_age_ms(&log, 0) == Some(0));
}

#[test]
fn export_transfers_exactly_one_hash_range_in_pages() {
    let (store, count) = (MemoryStore::new(), 2 * PAGE_RECEIPTS as u64);
    let [mut source, mut target] =
        [0, 0].map(|now_ms| ReceiptLog::load(&store, AMPLE_BYTES, now_ms).unwrap());
    commit(&mut source, &store, 1..=count, 0);
    let (mut next, mut pages) = (Some(0), 0);
    while let Some(position) = next {
        let page = source.export(&(10..=count - 10), position, 0);
        (next, pages) = (page.next, pages + 1);
        target.import(page, 0).unwrap();
    }
    let imported = (1..=count).filter(|number| has(&target, *number, 0));
    assert!(pages == 2 && imported.eq(10..=count - 10));
}

#[test]
fn shard_saves_only_the_receipts_of_its_own_keys() {
    let store = MemoryStore::new();
    let mut log = ReceiptLog::load(&store, AMPLE_BYTES, 0).unwrap();
    let (hashes, receipt) = ([1, u64::MAX].map(KeyHash), receipt(1));
    for hash in hashes {
        log.add(hash, receipt, 0);
    }
    for (index, expected) in [(1, [false, true]), (0, [true, true])] {
        let mut batch = Batch::new();
        log.save(&mut batch, HashShard { index, count: 2 }, 0);
        store.write(batch, true).unwrap();
        let loaded = ReceiptLog::load(&store, AMPLE_BYTES, 0).unwrap();
        let is_saved = |hash| loaded.get(hash, receipt.id, 0) == Some(receipt);
        assert_eq!(hashes.map(is_saved), expected);
    }
}
