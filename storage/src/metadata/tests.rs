//! Tests of the metadata records and the choice of the incarnation at startup.

use std::collections::BTreeSet;

use dynamo_core::{
    membership::{MemberEntry, View},
    replica::{self, Update},
    version::{Content, Dot, Seen, Stamp},
};
use proptest::prelude::*;

use super::*;
use crate::{
    conformance::{MemorySubject, RocksSubject, Subject},
    memory::MemoryStore,
};

const CLUSTER: ClusterId = ClusterId(*b"0123456789abcdef");

fn test_identity() -> Identity {
    Identity {
        cluster: CLUSTER,
        member: MemberId::new("node-1").unwrap(),
        zone: Zone::new("eu-1").unwrap(),
        weight: 100,
    }
}

fn write(store: &dyn Store, batch: Batch) {
    store.write(batch, true).unwrap();
}

/// Returns a store that has an identity.
fn store_with_identity() -> MemoryStore {
    let store = MemoryStore::new();
    write(&store, identity_batch(&test_identity()));
    store
}

fn stored(store: &dyn Store, key: &[u8]) -> Option<Bytes> {
    store.get(KeySpace::Meta, key).unwrap()
}

/// Stops cleanly as if `epochs` records had been coordinated since the start.
fn stop_after(store: &dyn Store, started: &StartupState, epochs: u64) {
    stop(
        store,
        &EpochAllocator::new(started.incarnation, started.next_epoch + epochs),
    )
    .unwrap();
}

/// These layouts are on users' disks. Add assertions if needed, but never change existing ones.
#[test]
fn metadata_record_layouts_are_stable() {
    let store = MemoryStore::new();
    let started = start(&store, 0x0102_0304_0506_0708, "").unwrap();
    write(&store, identity_batch(&test_identity()));
    write(&store, encoded_view_batch(b"view bytes"));
    write(&store, seeds_batch(b"a:7701,b:7701"));
    stop_after(&store, &started, 299);
    let check = |key: &[u8], expected: &[u8]| {
        let value = stored(&store, key).unwrap();
        assert_eq!(value.as_ref(), expected, "{}", value.escape_ascii());
    };
    check(
        meta::IDENTITY,
        b"\x01\xa7\x5cTR0123456789abcdef\x06node-1\x04eu-1d",
    );
    check(
        meta::INCARNATION,
        b"\x01-\xcc\xa9\x14\x01\x01\x02\x03\x04\x05\x06\x07\x08",
    );
    check(meta::STARTS, b"\x01\xbe\xd5x\xa3\x01");
    check(
        meta::CLEAN_STOP,
        b"\x01~%\xea\xe9\x01\x01\x02\x03\x04\x05\x06\x07\x08\x01\xac\x02",
    );
    check(meta::VIEW, b"\x01\x5cAJ\xe8view bytes");
    write(&store, suspect_batch(b"progress"));
    check(meta::SUSPECT, b"\x01\xbb\x67\xc1\xc4progress");
    check(meta::SEEDS, b"\x01\xf4\xe2\xf2]a:7701,b:7701");
    let bytes = |record: &IndexCoverage| {
        write(&store, index_coverage_batch(300, record));
        let value = stored(&store, meta::INDEX_COVERAGE).unwrap();
        value.slice(5..)
    };
    assert_eq!(
        bytes(&IndexCoverage::UpTo(Bytes::from_static(b"key"))),
        &b"\xac\x02\x00key"[..]
    );
    assert_eq!(bytes(&IndexCoverage::Complete), &b"\xac\x02\x01"[..]);
}

macro_rules! on_both {
    ($($name:ident)*) => {
        mod memory {
            use super::*;
            $(#[test] fn $name() { super::$name(&mut MemorySubject::create()); })*
        }
        mod rocks {
            use super::*;
            $(#[test] fn $name() { super::$name(&mut RocksSubject::create()); })*
        }
    };
}

on_both! {
    empty_directory_starts_the_first_incarnation
    clean_restart_keeps_the_incarnation
    kill_starts_a_new_incarnation
    start_removes_the_clean_stop_marker
    node_identity_survives_a_restart
    start_reports_previous_incarnation_and_recovered_sequence
    an_empty_store_stays_fresh_until_a_peer_confirms_it
    a_suspect_store_stays_suspect_until_it_is_trusted
    index_is_rebuilt_after_running_a_release_without_it
}

/// A release that does not maintain the index still increments the start count.
fn index_is_rebuilt_after_running_a_release_without_it(subject: &mut impl Subject) {
    let none = IndexCoverage::UpTo(Bytes::new());
    let first = start(subject.store(), 7, "").unwrap();
    assert_eq!(first.index_coverage, none);
    for known in [
        IndexCoverage::UpTo(Bytes::from_static(b"half")),
        IndexCoverage::Complete,
    ] {
        let starts = start(subject.store(), 8, "").unwrap().starts;
        write(subject.store(), index_coverage_batch(starts, &known));
        subject.kill();
        assert_eq!(start(subject.store(), 8, "").unwrap().index_coverage, known);
        subject.kill();
        assert_eq!(start(subject.store(), 8, "").unwrap().index_coverage, known);
    }
    let last = read_previous_run(subject.store()).unwrap().unwrap();
    write(
        subject.store(),
        meta_batch(meta::STARTS, &varint(last.starts + 1)),
    );
    assert_eq!(start(subject.store(), 9, "").unwrap().index_coverage, none);
}

/// A start reports the history that peers check for a rollback.
fn start_reports_previous_incarnation_and_recovered_sequence(subject: &mut impl Subject) {
    let first = start(subject.store(), 7, "").unwrap();
    write(subject.store(), encoded_view_batch(b"1"));
    write(subject.store(), encoded_view_batch(b"2"));
    write(subject.store(), confirmed_batch());
    let synced = subject.store().sequence();
    assert!(first.is_fresh && first.recovered_sequence < synced);
    subject.kill();
    let second = start(subject.store(), 8, "").unwrap();
    let summary = |started: &StartupState| (started.previous, started.recovered_sequence, started.is_fresh);
    assert_eq!(summary(&second), (Some(first.incarnation), synced, false));
    assert_eq!(second.later_incarnations, []);
    // Until a peer has checked it, `previous` stays the same, and all later incarnations are recorded.
    subject.kill();
    let third = start(subject.store(), 9, "").unwrap();
    assert_eq!(summary(&third), (Some(first.incarnation), synced, false));
    assert_eq!(third.later_incarnations, [second.incarnation]);
    stop_after(subject.store(), &third, 0);
    let resumed = start(subject.store(), 10, "").unwrap();
    assert_eq!(resumed.incarnation, third.incarnation);
    assert_eq!(
        resumed.later_incarnations,
        [second.incarnation, third.incarnation]
    );
    // Peers may have seen a higher sequence number than was recovered at that earlier start.
    assert!(resumed.recovered_sequence == synced && resumed.start_sequence > third.start_sequence);
    subject.kill();
    let fourth = start(subject.store(), 11, "").unwrap();
    assert_eq!(summary(&fourth), (Some(first.incarnation), synced, false));
    assert_eq!(fourth.later_incarnations, resumed.later_incarnations);
    write(subject.store(), confirmed_batch());
    stop_after(subject.store(), &fourth, 0);
    let fifth = start(subject.store(), 12, "").unwrap();
    assert_eq!((fifth.previous, fifth.is_fresh), (None, false));
    assert_eq!(fifth.later_incarnations, []);
    assert!(fifth.recovered_sequence > synced);
}

/// An empty store stays fresh across any number of restarts, until a peer confirms it.
fn an_empty_store_stays_fresh_until_a_peer_confirms_it(subject: &mut impl Subject) {
    assert!(start(subject.store(), 7, "").unwrap().is_fresh);
    subject.kill();
    let second = start(subject.store(), 8, "").unwrap();
    assert_eq!((second.is_fresh, second.previous), (true, None));
    write(subject.store(), confirmed_batch());
    subject.kill();
    assert!(!start(subject.store(), 9, "").unwrap().is_fresh);
}

fn a_suspect_store_stays_suspect_until_it_is_trusted(subject: &mut impl Subject) {
    let suspect_record = |subject: &dyn Store| start(subject, 7, "").unwrap().suspect;
    write(subject.store(), suspect_batch(b""));
    subject.kill();
    assert_eq!(suspect_record(subject.store()).as_deref(), Some(&b""[..]));
    write(subject.store(), suspect_batch(b"half"));
    subject.kill();
    assert_eq!(suspect_record(subject.store()).as_deref(), Some(&b"half"[..]));
    write(subject.store(), clear_suspect_batch());
    subject.kill();
    assert_eq!(suspect_record(subject.store()), None);
}

fn empty_directory_starts_the_first_incarnation(subject: &mut impl Subject) {
    let sequence = subject.store().sequence();
    let started = start(subject.store(), 7, "").unwrap();
    let expected = StartupState {
        identity: None,
        incarnation: Incarnation { generation: 1, id: 7 },
        next_epoch: 1,
        starts: 1,
        origin: IncarnationOrigin::First,
        previous: None,
        later_incarnations: Vec::new(),
        recovered_sequence: sequence,
        start_sequence: sequence,
        is_fresh: true,
        suspect: None,
        view: None,
        excess_policies: None,
        seeds: None,
        home: None,
        copy: None,
        moved: None,
        index_coverage: IndexCoverage::UpTo(Bytes::new()),
    };
    assert_eq!(started, expected);
    assert_eq!(
        (started.epochs().incarnation(), started.epochs().next_epoch()),
        (expected.incarnation, 1)
    );
}

fn clean_restart_keeps_the_incarnation(subject: &mut impl Subject) {
    let first = start(subject.store(), 7, "").unwrap();
    stop_after(subject.store(), &first, 41);
    subject.kill();
    let second = start(subject.store(), 8, "").unwrap();
    assert_eq!(
        (second.incarnation, second.origin),
        (first.incarnation, IncarnationOrigin::Kept)
    );
    assert_eq!((second.next_epoch, second.starts), (42, 2));
    stop_after(subject.store(), &second, 0);
    let third = start(subject.store(), 9, "").unwrap();
    assert_eq!(
        (third.incarnation, third.next_epoch, third.starts),
        (first.incarnation, 42, 3)
    );
}

fn kill_starts_a_new_incarnation(subject: &mut impl Subject) {
    write(subject.store(), identity_batch(&test_identity()));
    start(subject.store(), 7, "").unwrap();
    subject.kill();
    let second = start(subject.store(), 8, "").unwrap();
    assert_eq!(second.incarnation, Incarnation { generation: 2, id: 8 });
    assert_eq!((second.next_epoch, second.starts), (1, 2));
    assert_eq!(
        second.origin,
        IncarnationOrigin::Renewed {
            because: "the last stop was not clean"
        }
    );
    stop_after(subject.store(), &second, 1);
    // The clean-stop marker is valid for one start only, so the following kill is an unclean stop.
    start(subject.store(), 9, "").unwrap();
    subject.kill();
    assert_eq!(
        start(subject.store(), 10, "").unwrap().incarnation,
        Incarnation {
            generation: 3,
            id: 10
        }
    );
}

fn start_removes_the_clean_stop_marker(subject: &mut impl Subject) {
    let first = start(subject.store(), 7, "").unwrap();
    stop_after(subject.store(), &first, 0);
    assert!(stored(subject.store(), meta::CLEAN_STOP).is_some());
    start(subject.store(), 8, "").unwrap();
    assert_eq!(stored(subject.store(), meta::CLEAN_STOP), None);
}

fn node_identity_survives_a_restart(subject: &mut impl Subject) {
    start(subject.store(), 7, "").unwrap();
    write(subject.store(), identity_batch(&test_identity()));
    write(subject.store(), encoded_view_batch(b"whom it knew"));
    write(subject.store(), seeds_batch(b"a:7701"));
    subject.kill();
    let started = start(subject.store(), 8, "").unwrap();
    assert_eq!(started.identity, Some(test_identity()));
    assert_eq!(started.view.as_deref(), Some(&b"whom it knew"[..]));
    assert_eq!(started.seeds.as_deref(), Some(&b"a:7701"[..]));
}

#[test]
fn crash_increments_generation_only_after_identity_is_assigned() {
    let store = MemoryStore::new();
    let generation = |id| start(&store, id, "").unwrap().incarnation.generation;
    assert_eq!([generation(7), generation(8)], [1, 1]);
    write(&store, identity_batch(&test_identity()));
    assert_eq!(generation(9), 2);
}

#[test]
fn power_loss_after_start_does_not_restore_the_clean_stop_marker() {
    let store = store_with_identity();
    stop_after(&store, &start(&store, 7, "").unwrap(), 0);
    start(&store, 8, "").unwrap();
    store.crash();
    assert_eq!(
        start(&store, 9, "").unwrap().incarnation,
        Incarnation { generation: 2, id: 9 }
    );
}

/// Covers manual changes that an administrator might make to a data directory.
#[test]
fn invalid_clean_stop_marker_starts_a_new_incarnation() {
    let assert_renewed = |alter: &dyn Fn(&MemoryStore), expected| {
        let store = store_with_identity();
        stop_after(&store, &start(&store, 7, "").unwrap(), 5);
        alter(&store);
        let started = start(&store, 8, "").unwrap();
        assert_eq!(started.incarnation, Incarnation { generation: 2, id: 8 });
        assert_eq!(started.origin, IncarnationOrigin::Renewed { because: expected });
    };
    let marker = |version, payload: &[u8]| {
        let mut batch = Batch::new();
        let value = format::seal(version, meta::CLEAN_STOP, payload);
        batch.put(KeySpace::Meta, meta::CLEAN_STOP, value);
        batch
    };
    let other_start = |store: &MemoryStore| write(store, meta_batch(meta::STARTS, &varint(2)));
    assert_renewed(
        &other_start,
        "the clean-stop marker was not written by the previous process",
    );
    let other_incarnation = |store: &MemoryStore| {
        write(
            store,
            supersede(Incarnation { generation: 0, id: 7 }, 0, 77).batch(),
        );
    };
    assert_new_incarnation(&other_incarnation);
    assert_renewed(
        &|store| write(store, marker(1, b"\x01")),
        "the clean-stop marker is malformed",
    );
    assert_renewed(
        &|store| write(store, marker(2, b"?")),
        "the clean-stop marker is unreadable",
    );
    let flip = |store: &MemoryStore| {
        let mut value = stored(store, meta::CLEAN_STOP).unwrap().to_vec();
        *value.last_mut().unwrap() ^= 1;
        let mut batch = Batch::new();
        batch.put(KeySpace::Meta, meta::CLEAN_STOP, value);
        write(store, batch);
    };
    assert_renewed(&flip, "the clean-stop marker is unreadable");
}

fn assert_new_incarnation(alter: &dyn Fn(&MemoryStore)) {
    let store = MemoryStore::new();
    stop_after(&store, &start(&store, 7, "").unwrap(), 5);
    alter(&store);
    let started = start(&store, 8, "").unwrap();
    assert_eq!((started.incarnation.id, started.next_epoch), (8, 1));
}

#[test]
fn damaged_or_missing_records_keep_the_node_from_starting() {
    for key in [meta::IDENTITY, meta::INCARNATION, meta::STARTS, meta::VIEW] {
        let store = MemoryStore::new();
        start(&store, 7, "").unwrap();
        write(&store, identity_batch(&test_identity()));
        write(&store, encoded_view_batch(b"view"));
        let mut value = stored(&store, key).unwrap().to_vec();
        value[1] ^= 1;
        let mut batch = Batch::new();
        batch.put(KeySpace::Meta, key, value);
        write(&store, batch);
        let error = start(&store, 8, "").unwrap_err();
        assert!(
            matches!(error, MetadataError::Store(StoreError::Damaged { .. })),
            "{error}"
        );
    }
    for key in [meta::INCARNATION, meta::STARTS] {
        let store = MemoryStore::new();
        start(&store, 7, "").unwrap();
        let mut batch = Batch::new();
        batch.delete(KeySpace::Meta, key);
        write(&store, batch);
        assert!(matches!(
            start(&store, 8, ""),
            Err(MetadataError::Inconsistent(_))
        ));
    }
    let store = MemoryStore::new();
    write(&store, meta_batch(meta::IDENTITY, b"too short"));
    let error = start(&store, 7, "").unwrap_err();
    assert_eq!(
        error.to_string(),
        "reading the identity record: the input ends inside a field"
    );
}

#[test]
fn clean_stop_requires_the_stored_incarnation() {
    let store = MemoryStore::new();
    let epochs = |id| EpochAllocator::new(Incarnation { generation: 1, id }, 1);
    assert!(matches!(
        stop(&store, &epochs(7)),
        Err(MetadataError::Inconsistent(_))
    ));
    start(&store, 7, "").unwrap();
    assert!(matches!(
        stop(&store, &epochs(8)),
        Err(MetadataError::Inconsistent(_))
    ));
    assert_eq!(stored(&store, meta::CLEAN_STOP), None);
}

#[test]
fn superseding_generation_exceeds_local_and_peer_generations() {
    let current = Incarnation { generation: 3, id: 1 };
    let generation = |remembered| supersede(current, remembered, 9).incarnation.generation;
    assert_eq!((generation(2), generation(3), generation(8)), (4, 4, 9));
    let renewal = supersede(current, 8, 9);
    assert_eq!(
        (renewal.epochs().incarnation(), renewal.epochs().next_epoch()),
        (renewal.incarnation, 1)
    );
}

/// The way in which a process ends.
#[derive(Debug, Clone, Copy)]
enum Ending {
    Clean,
    Kill,
    PowerLoss,
    /// The clean-stop marker is written, and the next process is killed during startup.
    KilledInNextStart,
}

fn ending() -> impl Strategy<Value = Ending> {
    prop::sample::select(vec![
        Ending::Clean,
        Ending::Kill,
        Ending::PowerLoss,
        Ending::KilledInNextStart,
    ])
}

proptest! {
    /// No dot is issued twice, regardless of how processes end and what they had synced. Generations and
    /// start counts never decrease.
    #[test]
    fn dots_are_unique_across_restarts_and_crashes(runs in prop::collection::vec((ending(), 0u64..4), 1..12)) {
        let store = store_with_identity();
        let mut dots = BTreeSet::new();
        let mut last: Option<StartupState> = None;
        for (id, (ending, records)) in (100..).zip(runs) {
            let started = start(&store, id, "").unwrap();
            if let Some(last) = last {
                prop_assert!(started.starts > last.starts);
                prop_assert!(started.incarnation.generation >= last.incarnation.generation);
            }
            let mut epochs = started.epochs();
            for _ in 0..records {
                prop_assert!(dots.insert(first_dot(&mut epochs)));
            }
            match ending {
                Ending::Clean => stop(&store, &epochs).unwrap(),
                Ending::Kill => {}
                Ending::PowerLoss => store.crash(),
                Ending::KilledInNextStart => {
                    stop(&store, &epochs).unwrap();
                    start(&store, id + 1000, "").unwrap();
                }
            }
            last = Some(started);
        }
    }
}

/// Returns the dot of a record's first write, without storing anything.
fn first_dot(epochs: &mut EpochAllocator) -> Dot {
    let update = Update {
        content: Content::Tombstone,
        context: Seen::new(),
        op_id: None,
        stamp: Stamp(1),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    };
    replica::create_version(None, None, epochs, update, replica::SiblingCaps::NONE)
        .unwrap()
        .dot
}

/// Another copy of the store may still be running the old incarnation at the old address.
#[test]
fn new_address_renews_incarnation_and_clone_flag_clears_at_home_address() {
    let store = &MemoryStore::new();
    let home_address = "10.0.0.1:7701";
    let started = start(store, 7, home_address).unwrap();
    let me = MemberEntry {
        member: MemberId::new("a").unwrap(),
        incarnation: started.incarnation,
        version: 1,
        peer_address: home_address.to_owned(),
        client_address: String::new(),
        admin_address: String::new(),
        zone: Zone::default(),
        release: String::new(),
        starts: 1,
        synced: 0,
    };
    let known = View::new(ClusterId([7; 16]), me, None);
    write(store, encoded_view_batch(&known.encode()));
    stop_after(store, &started, 0);
    let resumed = start(store, 8, home_address).unwrap();
    assert_eq!(
        (resumed.origin, resumed.home.as_deref()),
        (IncarnationOrigin::Kept, None)
    );
    stop_after(store, &resumed, 0);
    let relocated = start(store, 9, "10.0.0.9:7701").unwrap();
    assert_eq!(relocated.origin, IncarnationOrigin::Moved);
    assert_eq!(relocated.incarnation, Incarnation { generation: 2, id: 9 });
    assert_eq!(
        (relocated.home.as_deref(), relocated.copy),
        (Some(home_address), None)
    );
    write(store, copy_batch(home_address));
    assert!(start(store, 10, "10.0.0.9:7701").unwrap().copy.is_some());
    assert_eq!(start(store, 11, home_address).unwrap().copy, None);
    assert_eq!(
        start(store, 12, "10.0.0.9:7701").unwrap().copy,
        None,
        "a start at the home address clears the copy mark"
    );
}
