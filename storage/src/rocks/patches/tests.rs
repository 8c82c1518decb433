use std::{ops::Bound, path::Path};

use dynamo_core::{
    crdt::{self, DataType, LeafOperation, LeafType, TypedOperation, TypedUpdate},
    replica::{EpochAllocator, EpochEntry},
    types::Incarnation,
    version::{KeyState, Stamp},
};
use rocksdb::DB;

use super::*;
use crate::{
    KeySpace, ScanLimit, Store,
    buffered::BufferedStore,
    conformance::{copy_directory, open},
    rocks::{ReadOnlyStore, rebuild::ScratchCopy},
};

const KEY: Bytes = Bytes::from_static(b"set");

/// A set of about 60 KB, and its successive encoded records.
struct GrowingSet {
    record: Option<Bytes>,
    entry: Option<EpochEntry>,
    epochs: EpochAllocator,
}

impl GrowingSet {
    fn create(store: &dyn Store) -> Self {
        let mut set = Self {
            record: None,
            entry: None,
            epochs: EpochAllocator::new(Incarnation::first(1), 1),
        };
        let members = (0..1_000).map(|member| format!("{member:<56}").into());
        store.write(set.add(members.collect()), false).unwrap();
        set
    }

    /// Returns the batch that stores the next version.
    fn add(&mut self, members: Vec<Bytes>) -> Batch {
        let update = TypedUpdate {
            operation: TypedOperation::Leaf(LeafOperation::Add(members)),
            context: None,
            op_id: None,
            stamp: Stamp(1),
            expires_at_ms: None,
            keeps_expiry: false,
            wall_ms: 0,
            renewals: crdt::Renewals::Known,
            value_bytes_max: 1 << 20,
            heads: None,
            has_own_expiry: false,
        };
        let (set, base) = (DataType::Leaf(LeafType::Set), self.record.take());
        let state = base.clone().map(|base| KeyState::decode(base).unwrap());
        let write = crdt::create_version(set, state.as_ref(), self.entry.as_ref(), &mut self.epochs, update);
        let write = write.unwrap();
        (self.record, self.entry) = (Some(write.state.encode()), write.entry);
        let mut batch = Batch::new();
        batch.replace_record(KEY, base, write.state.encode());
        batch
    }

    /// Adds `count` members one by one, and returns the average number of log bytes per update.
    fn grow(&mut self, store: &dyn Store, count: u64) -> u64 {
        let before = store.counters().log_bytes;
        for _ in 0..count {
            let member = (self.entry.unwrap().counter * 7919).to_string();
            let batch = self.add(vec![member.into()]);
            if !store.try_write(&batch).unwrap() {
                store.write(batch, false).unwrap();
            }
        }
        store.sync().unwrap();
        (store.counters().log_bytes - before) / count
    }

    /// Checks every way of reading the record that bypasses the record cache.
    fn assert_stored_in(&self, store: &RocksStore) {
        let (entries, bytes) = (10, usize::MAX);
        let all = (Bound::Unbounded, Bound::Unbounded);
        let page = store.scan(KeySpace::Data, all, ScanLimit { entries, bytes });
        assert!(page.unwrap().entries == [(KEY, self.record.clone().unwrap())]);
        assert!(store.get_sorted(KeySpace::Data, &[KEY], bytes).unwrap() == [self.record.clone()]);
        let value = store.db.get_cf(store.family(KeySpace::Data).unwrap(), KEY);
        assert!(value.unwrap().map(Bytes::from) == self.record);
    }
}

fn has_downgrade_guard(path: &Path) -> bool {
    let families = DB::list_cf(&Options::default(), path).unwrap();
    families.iter().any(|name| name == DOWNGRADE_GUARD_FAMILY)
}

fn rebuilt_record(path: &Path) -> Bytes {
    let mut scratch = ScratchCopy::new(path);
    let store = scratch.next_store().unwrap();
    store.iter_data_from(b"").next().unwrap().unwrap().1
}

fn stored_format(store: &RocksStore) -> u8 {
    format::version_of(&store.get(KeySpace::Meta, meta::FORMAT).unwrap().unwrap()).unwrap()
}

#[test]
fn store_gets_its_downgrade_guard_with_the_first_patch() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let mut set = GrowingSet::create(&store);
    assert_eq!(
        (has_downgrade_guard(directory.path()), stored_format(&store)),
        (false, 2)
    );
    assert!(set.grow(&store, 200) < 3_000);
    assert_eq!(
        (has_downgrade_guard(directory.path()), stored_format(&store)),
        (true, 3)
    );
    drop(store);
    let store = open(directory.path());
    assert!(set.grow(&store, 200) < 3_000);
    set.assert_stored_in(&store);
}

#[test]
fn patched_record_survives_crashes_flushes_and_compactions() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let mut set = GrowingSet::create(&store);
    for round in 1..=12 {
        set.grow(&store, round);
        set.assert_stored_in(&store);
        if round % 4 == 0 {
            assert!(store.reclaim_space(&|| true).unwrap());
        } else if round % 4 == 3 {
            // The base and the patches are now spread over two files and the log.
            let crashed = copy_directory(directory.path());
            let salvaged = ReadOnlyStore::open(crashed.path(), &[KeySpace::Data]).unwrap();
            let (_, record) = salvaged.iter_data_from(b"").next().unwrap().unwrap();
            assert!(Some(record) == set.record);
            assert!(Some(rebuilt_record(crashed.path())) == set.record);
            set.assert_stored_in(&open(crashed.path()));
        } else {
            store.db.flush_cf(store.family(KeySpace::Data).unwrap()).unwrap();
        }
        set.assert_stored_in(&store);
    }
}

#[test]
fn buffered_store_writes_several_patches_of_one_record_in_one_batch() {
    let directory = tempfile::tempdir().unwrap();
    let store = BufferedStore::new(open(directory.path()), 1 << 20);
    let mut set = GrowingSet::create(&store);
    assert!(set.grow(&store, 200) < 3_000);
    drop(store);
    set.assert_stored_in(&open(directory.path()));
}

#[test]
fn patch_of_a_wrong_base_corrupts_only_its_record() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let mut set = GrowingSet::create(&store);
    let base = set.record.clone().unwrap();
    drop(set.add(vec!["never stored".into()]));
    assert!(set.grow(&store, 1) < 3_000);
    assert!(rebuilt_record(copy_directory(directory.path()).path()) == base);
    assert!(store.reclaim_space(&|| true).unwrap());
    assert!(!store.health().unwrap().has_failed());
    let stored = store.get_sorted(KeySpace::Data, &[KEY], usize::MAX).unwrap();
    assert!(KeyState::decode(stored[0].clone().unwrap()).is_err());
}
