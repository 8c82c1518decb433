//! The conformance test suite for every [`Store`]. An implementation provides a [`Subject`] and invokes
//! [`suite!`].

use std::{collections::BTreeMap, ops::Bound, path::Path, sync::Arc};

use bytes::Bytes;
use proptest::prelude::*;

use super::{
    Batch, CacheLookup, KeyRange, KeySpace, Page, ScanLimit, Store, StoreHealth,
    buffered::BufferedStore,
    memory::MemoryStore,
    rocks::{RocksOptions, RocksStore},
};

/// A store under test, with a way to simulate a process crash.
pub(crate) trait Subject {
    fn create() -> Self;
    fn store(&self) -> &dyn Store;
    /// Simulates `kill -9`, then reopens the store.
    fn kill(&mut self);
}

/// The in-memory store. A simulated process crash has no effect on it, so its unsynced writes survive.
pub(crate) struct MemorySubject(pub(crate) MemoryStore);

/// A RocksDB store in a temporary directory.
pub(crate) struct RocksSubject {
    pub(crate) store: Arc<RocksStore>,
    directory: tempfile::TempDir,
}

/// Either store behind a small write buffer. The only guarantee that it gives up is that unsynced writes
/// survive a process crash.
pub(crate) struct BufferedSubject<S> {
    store: BufferedStore<S>,
    _directory: Option<tempfile::TempDir>,
}

impl Subject for BufferedSubject<MemoryStore> {
    fn create() -> Self {
        Self {
            store: BufferedStore::new(MemoryStore::new(), BUFFER_BYTES),
            _directory: None,
        }
    }

    fn store(&self) -> &dyn Store {
        &self.store
    }

    fn kill(&mut self) {}
}

impl Subject for BufferedSubject<RocksStore> {
    fn create() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            store: BufferedStore::new(open(directory.path()), BUFFER_BYTES),
            _directory: Some(directory),
        }
    }

    fn store(&self) -> &dyn Store {
        &self.store
    }

    fn kill(&mut self) {}
}

/// The size of the write buffer under test: small enough that every test has both flushed and buffered
/// writes.
const BUFFER_BYTES: usize = 16;

impl Subject for MemorySubject {
    fn create() -> Self {
        Self(MemoryStore::new())
    }

    fn store(&self) -> &dyn Store {
        &self.0
    }

    fn kill(&mut self) {}
}

impl Subject for RocksSubject {
    fn create() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            store: Arc::new(open(directory.path())),
            directory,
        }
    }

    fn store(&self) -> &dyn Store {
        &*self.store
    }

    /// Simulates `kill -9` by copying the files of the open store, and continues with a store opened on the
    /// copy.
    fn kill(&mut self) {
        let directory = copy_directory(self.directory.path());
        self.store = Arc::new(open(directory.path()));
        self.directory = directory;
    }
}

pub(crate) fn open(path: &Path) -> RocksStore {
    RocksStore::open(path, RocksOptions::default()).unwrap()
}

/// Copies the files of an open store. Starts again if a concurrent compaction adds or deletes a file.
pub(crate) fn copy_directory(path: &Path) -> tempfile::TempDir {
    let list_files = || -> std::collections::BTreeSet<_> {
        let entries = std::fs::read_dir(path).unwrap().map(Result::unwrap);
        let files = entries.filter(|entry| !entry.path().is_dir() && entry.file_name() != "LOCK");
        files.map(|entry| entry.file_name()).collect()
    };
    loop {
        let (image, names) = (tempfile::tempdir().unwrap(), list_files());
        let copy = |name| std::fs::copy(path.join(name), image.path().join(name)).map(drop);
        let copied = names.iter().try_for_each(copy);
        if names == list_files() {
            copied.unwrap();
            return image;
        }
    }
}

macro_rules! suite {
    ($module:ident, $subject:ty) => {
        mod $module {
            use super::*;

            #[test]
            fn puts_and_deletes() {
                super::puts_and_deletes(&<$subject>::create());
            }

            #[test]
            fn key_spaces_are_isolated() {
                super::key_spaces_are_isolated(&<$subject>::create());
            }

            #[test]
            fn batch_operations_apply_in_order() {
                super::batch_operations_apply_in_order(&<$subject>::create());
            }

            #[test]
            fn scan_page_respects_its_limits_and_range() {
                super::scan_page_respects_its_limits_and_range(&<$subject>::create());
            }

            #[test]
            fn the_sequence_counts_changes() {
                super::the_sequence_counts_changes(&<$subject>::create());
            }

            #[test]
            fn batch_is_atomic_for_readers() {
                super::batch_is_atomic_for_readers(&<$subject>::create());
            }

            #[test]
            fn recent_writes_are_read_without_disk_access() {
                super::recent_writes_are_read_without_disk_access(&<$subject>::create());
            }

            #[test]
            fn a_new_store_is_healthy_and_counts_its_keys() {
                super::a_new_store_is_healthy_and_counts_its_keys(&<$subject>::create());
            }

            #[test]
            fn store_matches_an_ordered_map_model() {
                super::store_matches_an_ordered_map_model(&<$subject>::create());
            }
        }
    };
}

suite!(memory, MemorySubject);
suite!(rocks, RocksSubject);
suite!(buffered_memory, BufferedSubject<MemoryStore>);
suite!(buffered_rocks, BufferedSubject<RocksStore>);

#[test]
fn unbuffered_stores_lose_nothing_when_the_process_is_killed() {
    a_killed_process_loses_nothing(&mut MemorySubject::create());
    a_killed_process_loses_nothing(&mut RocksSubject::create());
}

fn the_sequence_counts_changes(subject: &impl Subject) {
    let store = subject.store();
    let before = store.sequence();
    put(store, KeySpace::Data, "a", "1");
    let mut batch = Batch::new();
    batch.put(KeySpace::Data, &b"a"[..], &b"2"[..]);
    batch.delete(KeySpace::Marks, &b"never there"[..]);
    store.write(batch, true).unwrap();
    assert_eq!(store.sequence(), before + 3);
    store.sync().unwrap();
    assert_eq!(
        store.sequence(),
        before + 3,
        "a sync does not advance the sequence number"
    );
}

const ALL: KeyRange<'static> = (Bound::Unbounded, Bound::Unbounded);
const NO_LIMIT: ScanLimit = ScanLimit {
    entries: usize::MAX,
    bytes: usize::MAX,
};

fn put(store: &dyn Store, space: KeySpace, key: &str, value: &str) {
    let mut batch = Batch::new();
    batch.put(space, key.as_bytes().to_vec(), value.as_bytes().to_vec());
    store.write(batch, false).unwrap();
}

fn get(store: &dyn Store, space: KeySpace, key: &str) -> Option<String> {
    let value = store.get(space, key.as_bytes()).unwrap();
    value.map(|value| String::from_utf8(value.to_vec()).unwrap())
}

fn keys(page: &Page) -> Vec<&str> {
    page.entries
        .iter()
        .map(|(key, _)| std::str::from_utf8(key).unwrap())
        .collect()
}

fn puts_and_deletes(subject: &impl Subject) {
    let store = subject.store();
    assert_eq!(get(store, KeySpace::Data, "k"), None);
    put(store, KeySpace::Data, "k", "1");
    put(store, KeySpace::Data, "k", "2");
    assert_eq!(get(store, KeySpace::Data, "k").as_deref(), Some("2"));
    put(store, KeySpace::Data, "empty", "");
    assert_eq!(
        get(store, KeySpace::Data, "empty").as_deref(),
        Some(""),
        "an empty value is a value"
    );
    let mut batch = Batch::new();
    batch.delete(KeySpace::Data, &b"k"[..]);
    batch.delete(KeySpace::Data, &b"never there"[..]);
    store.write(batch, true).unwrap();
    assert_eq!(get(store, KeySpace::Data, "k"), None);
    store.write(Batch::new(), true).unwrap();
    store.sync().unwrap();
}

fn key_spaces_are_isolated(subject: &impl Subject) {
    let store = subject.store();
    for space in KeySpace::ALL {
        put(store, space, "k", space.name());
    }
    for space in KeySpace::ALL {
        assert_eq!(get(store, space, "k").as_deref(), Some(space.name()));
        let from_k = (Bound::Included(&b"k"[..]), Bound::Unbounded);
        assert_eq!(keys(&store.scan(space, from_k, NO_LIMIT).unwrap()), ["k"]);
    }
}

fn batch_operations_apply_in_order(subject: &impl Subject) {
    let store = subject.store();
    let mut batch = Batch::new();
    batch.put(KeySpace::Data, &b"a"[..], &b"1"[..]);
    batch.delete(KeySpace::Data, &b"a"[..]);
    batch.delete(KeySpace::Data, &b"b"[..]);
    batch.put(KeySpace::Data, &b"b"[..], &b"1"[..]);
    let mut more = Batch::new();
    more.put(KeySpace::Data, &b"b"[..], &b"2"[..]);
    batch.append(more);
    assert_eq!((batch.bytes(), batch.changes().len()), (8, 5));
    store.write(batch, true).unwrap();
    assert_eq!(get(store, KeySpace::Data, "a"), None);
    assert_eq!(get(store, KeySpace::Data, "b").as_deref(), Some("2"));
}

fn scan_page_respects_its_limits_and_range(subject: &impl Subject) {
    let store = subject.store();
    for key in ["d", "b", "a", "c", "e"] {
        put(store, KeySpace::Data, key, "12345");
    }
    let check = |range: KeyRange<'_>, entries, bytes, expected: &[&str], done| {
        let page = store
            .scan(KeySpace::Data, range, ScanLimit { entries, bytes })
            .unwrap();
        assert_eq!(
            (keys(&page), page.done),
            (expected.to_vec(), done),
            "{range:?} {entries} {bytes}"
        );
    };
    let max = usize::MAX;
    check(ALL, max, max, &["a", "b", "c", "d", "e"], true);
    check(
        (Bound::Included(b"b"), Bound::Included(b"d")),
        max,
        max,
        &["b", "c", "d"],
        true,
    );
    check(
        (Bound::Excluded(b"b"), Bound::Excluded(b"d")),
        max,
        max,
        &["c"],
        true,
    );
    check(
        (Bound::Excluded(b"bb"), Bound::Included(b"cc")),
        max,
        max,
        &["c"],
        true,
    );
    check((Bound::Excluded(b"e"), Bound::Unbounded), max, max, &[], true);
    check((Bound::Unbounded, Bound::Excluded(b"a")), max, max, &[], true);
    check(ALL, 2, max, &["a", "b"], false);
    check(ALL, 5, max, &["a", "b", "c", "d", "e"], true);
    check(
        (Bound::Excluded(b"c"), Bound::Included(b"d")),
        1,
        max,
        &["d"],
        true,
    );
    // Each entry has 6 bytes. The entry that reaches the limit ends the page, and the first entry is always
    // included.
    check(ALL, max, 7, &["a", "b"], false);
    check(ALL, max, 0, &["a"], false);
}

fn a_killed_process_loses_nothing(subject: &mut impl Subject) {
    put(subject.store(), KeySpace::Data, "unsynced", "1");
    subject.kill();
    assert_eq!(
        get(subject.store(), KeySpace::Data, "unsynced").as_deref(),
        Some("1")
    );
    put(subject.store(), KeySpace::Epochs, "unsynced", "2");
    let sequence = subject.store().sequence();
    subject.kill();
    assert_eq!(
        subject.store().sequence(),
        sequence,
        "the sequence number survives a kill"
    );
    subject.kill();
    assert_eq!(
        get(subject.store(), KeySpace::Data, "unsynced").as_deref(),
        Some("1")
    );
    assert_eq!(
        get(subject.store(), KeySpace::Epochs, "unsynced").as_deref(),
        Some("2")
    );
}

fn batch_is_atomic_for_readers(subject: &impl Subject) {
    let store = subject.store();
    let write = |number: u32| {
        let mut batch = Batch::new();
        for key in [&b"first"[..], &b"second"[..]] {
            batch.put(KeySpace::Data, key, number.to_be_bytes().to_vec());
        }
        store.write(batch, false).unwrap();
    };
    write(0);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (1..2000).for_each(write));
        while !writer.is_finished() {
            let page = store.scan(KeySpace::Data, ALL, NO_LIMIT).unwrap();
            assert_eq!(page.entries[0].1, page.entries[1].1);
        }
    });
}

fn recent_writes_are_read_without_disk_access(subject: &impl Subject) {
    let store = subject.store();
    put(store, KeySpace::Data, "k", "1");
    assert_eq!(
        store.get_cached(KeySpace::Data, b"k").unwrap(),
        CacheLookup::Hit(Some(Bytes::from_static(b"1")))
    );
    assert_eq!(
        store.get_cached(KeySpace::Data, b"other").unwrap(),
        CacheLookup::Hit(None)
    );
}

fn a_new_store_is_healthy_and_counts_its_keys(subject: &impl Subject) {
    let store = subject.store();
    let health = store.health().unwrap();
    assert!(!health.has_failed());
    assert_eq!(
        StoreHealth {
            memory_bytes: 0,
            disk: None,
            ..health
        },
        StoreHealth::default()
    );
    assert!(health.memory_bytes < 16 << 20, "{health:?}");
    if let Some(disk) = health.disk {
        assert!(
            0 < disk.free_bytes && disk.free_bytes <= disk.total_bytes,
            "{disk:?}"
        );
    }
    assert_eq!(store.estimate().unwrap().keys, 0);
    for key in 0..100 {
        put(store, KeySpace::Data, &format!("{key}"), "value");
    }
    let estimate = store.estimate().unwrap();
    assert_eq!(estimate.keys, 100);
    assert!(estimate.bytes >= 500, "{estimate:?}");
}

type Model = BTreeMap<(KeySpace, Vec<u8>), Vec<u8>>;

fn space() -> impl Strategy<Value = KeySpace> {
    prop::sample::select(KeySpace::ALL.to_vec())
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(vec![0u8, 1, 0xff]), 0..4)
}

fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
    prop_oneof![
        Just(Bound::Unbounded),
        key().prop_map(Bound::Included),
        key().prop_map(Bound::Excluded)
    ]
}

/// Compares random batches and scans with a map as the model. All cases share one store, so the model
/// persists across cases too.
fn store_matches_an_ordered_map_model(subject: &impl Subject) {
    let store = subject.store();
    let model = std::cell::RefCell::new(Model::new());
    for space in KeySpace::ALL {
        for (key, value) in store.scan(space, ALL, NO_LIMIT).unwrap().entries {
            model.borrow_mut().insert((space, key.to_vec()), value.to_vec());
        }
    }
    let changes = prop::collection::vec((space(), key(), prop::option::of(any::<[u8; 2]>())), 0..8);
    let scans = (space(), bound(), bound(), 1usize..6, 0usize..20);
    proptest!(|(changes in changes, scan in scans, sync in any::<bool>())| {
        let keys: Vec<_> = changes.iter().map(|(_, key, _)| key.clone()).collect();
        let mut batch = Batch::new();
        for (space, key, value) in changes {
            if let Some(value) = value {
                batch.put(space, key.clone(), value.to_vec());
                model.borrow_mut().insert((space, key), value.to_vec());
            } else {
                batch.delete(space, key.clone());
                model.borrow_mut().remove(&(space, key));
            }
        }
        store.write(batch, sync).unwrap();

        let (space, lower, upper, entries, bytes) = scan;
        let range = (lower.as_ref().map(Vec::as_slice), upper.as_ref().map(Vec::as_slice));
        let page = store.scan(space, range, ScanLimit { entries, bytes }).unwrap();
        let expected = expected_page(&model.borrow(), space, range, entries, bytes);
        prop_assert_eq!(page, expected);

        let all: Vec<Bytes> = (0..=255).map(|byte| vec![byte].into()).chain([Bytes::new()]).collect();
        let mut sorted_keys: Vec<Bytes> = all.into_iter().step_by(entries).collect();
        sorted_keys.sort();
        let values = store.get_sorted(space, &sorted_keys, bytes).unwrap();
        let model = model.borrow();
        let expected: Vec<_> = sorted_keys.iter().map(|key| model.get(&(space, key.to_vec()))).collect();
        let before_last: usize = values.iter().rev().skip(1).flatten().map(Bytes::len).sum();
        prop_assert!(!values.is_empty() && (values.len() == 1 || before_last < bytes));
        for (values, expected) in values.iter().zip(expected) {
            prop_assert_eq!(values.as_deref(), expected.map(Vec::as_slice));
        }
        for key in keys {
            let expected = model.get(&(KeySpace::Data, key.clone())).map(|value| super::records::digest(value));
            prop_assert!([None, expected].contains(&store.digest(&key)));
        }
    });
}

fn expected_page(model: &Model, space: KeySpace, range: KeyRange<'_>, entries: usize, bytes: usize) -> Page {
    let within = |key: &&(KeySpace, Vec<u8>)| key.0 == space && super::range_contains(&range, &key.1);
    let all: Vec<_> = model.keys().filter(within).collect();
    let mut page = Page {
        entries: Vec::new(),
        done: true,
    };
    let mut sum = 0;
    for model_key in all {
        if page.entries.len() >= entries || (sum >= bytes && !page.entries.is_empty()) {
            page.done = false;
            break;
        }
        let value = &model[model_key];
        sum += model_key.1.len() + value.len();
        page.entries
            .push((model_key.1.clone().into(), value.clone().into()));
    }
    page
}
