//! Tests of the backup repository: concurrent access, lease expiry and garbage collection.

use std::{
    cell::Cell,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures::FutureExt as _;
use object_store::{
    memory::InMemory,
    throttle::{ThrottleConfig, ThrottledStore},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::*;
use crate::latest;
use crate::{
    file::{File, FileWriter, Record},
    manifest::{Slice, tests::backup},
};

/// Creates a backup like `dynamoctl backup create`: take a lease, find a backup whose files to reuse, write,
/// publish.
async fn create(repository: Repository, id: String) {
    let lease = repository
        .acquire_lease(&id, reader_lease(ANY_BACKUP))
        .await
        .unwrap();
    let names = repository.names().await.unwrap();
    let number = names.last().map_or(1, |name| name.number + 1);
    let mut slice = Slice::default();
    for name in names.iter().rev() {
        match repository.load(name).await {
            Ok(older) => {
                slice = older.slices[&0].clone();
                break;
            }
            Err(error) => assert_eq!(error.kind, Kind::Missing),
        }
    }
    slice.files.truncate(3);
    let mut writer = FileWriter::default();
    let record = Record {
        position: id.clone().into(),
        state: Bytes::new(),
    };
    writer.add(&record).unwrap();
    let (entry, bytes) = writer.finish(format!("files/{id}/00-00000000")).unwrap();
    repository.destination.put(&entry.name, bytes).await.unwrap();
    slice.files.push(entry);
    let mut backup = backup(number, &id, &[]);
    backup.slices.insert(0, slice);
    repository.publish(&backup).await.unwrap();
    lease.release().await.unwrap();
}

/// Reads the latest backup like a restore. Its files must survive until they have been read.
async fn read(repository: Repository, id: String) {
    let lease = repository
        .acquire_lease(&id, reader_lease(ANY_BACKUP))
        .await
        .unwrap();
    match latest::resolve(&repository.load_all().await.unwrap(), None) {
        Ok((_, backup)) => assert_files_intact(&repository, backup).await,
        Err(ambiguity) => assert_eq!(ambiguity, latest::Ambiguity::NoBackups),
    }
    lease.release().await.unwrap();
}

async fn delete(repository: Repository) {
    let names = repository.names().await.unwrap();
    let victim = names.choose(&mut rand::rng()).cloned();
    repository.delete(victim.as_slice()).await.unwrap();
}

async fn assert_files_intact(repository: &Repository, backup: &Backup) {
    for entry in backup.files() {
        let bytes = repository.destination.get(&entry.name).await.unwrap();
        File::open(entry, &bytes).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_create_delete_and_read_never_remove_referenced_files() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository {
        destination: Destination::unsynced(dir.path()),
    };
    for round in 0..50 {
        let mut tasks = tokio::task::JoinSet::new();
        for task in 0..rand::rng().random_range(2..6_u32) {
            let id = format!("{round:04x}{task:04x}");
            match rand::rng().random_range(0..4) {
                0 | 1 => drop(tasks.spawn(create(repository.clone(), id))),
                2 => drop(tasks.spawn(delete(repository.clone()))),
                _ => drop(tasks.spawn(read(repository.clone(), id))),
            }
        }
        while let Some(ended) = tasks.join_next().await {
            ended.unwrap();
        }
    }
    create(repository.clone(), "ffffffff".to_owned()).await;
    assert!(!repository.delete(&[]).await.unwrap().files_in_use);
    let mut referenced = BTreeSet::new();
    for (_, backup) in repository.load_all().await.unwrap() {
        let backup = backup.unwrap();
        assert_files_intact(&repository, &backup).await;
        referenced.extend(backup.file_names());
    }
    let files = repository.destination.list("files").await.unwrap();
    assert_eq!(
        files.into_iter().map(|file| file.name).collect::<BTreeSet<_>>(),
        referenced
    );
}

/// Backdates a lease's modification time by `age`.
fn age(dir: &std::path::Path, lease: &str, age: Duration) {
    backdate(dir, &format!("open/{lease}"), age);
}

/// Checks which files each kind of lease protects, before and after it expires.
#[tokio::test]
async fn lease_protects_referenced_files_until_it_expires() {
    let minute = Duration::from_mins(1);
    let in_progress = |shares: Option<&str>, stopped| {
        let manifest = Backup {
            shares: shares.map(str::to_owned),
            stopped,
            ..Backup::new(0, "bbbbbbbb".to_owned(), "c".to_owned(), 0)
        };
        manifest.encode().unwrap()
    };
    // Lease contents, lease age, and whether the files of the deleted backup and of the interrupted backup
    // survive.
    for (contents, old, shared, own) in [
        (Bytes::from("reading\n"), minute, true, true),
        (Bytes::from("reading\n"), 31 * minute, false, false),
        (in_progress(None, false), minute, true, true),
        (in_progress(None, false), 31 * minute, false, true),
        (in_progress(None, false), 25 * 60 * minute, false, false),
        (in_progress(Some("1-aaaaaaaa"), false), minute, false, true),
        (in_progress(Some(""), false), Duration::ZERO, false, true),
        (in_progress(Some("1-aaaaaaaa"), true), Duration::ZERO, false, true),
        (reader_lease("1-aaaaaaaa"), minute, false, false),
        (reader_lease(ANY_BACKUP), minute, false, false),
        (in_progress(Some(ANY_BACKUP), false), minute, false, true),
        (reader_lease("7-eeeeeeee"), minute, false, false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let repository = Repository {
            destination: Destination::unsynced(dir.path()),
        };
        create(repository.clone(), "aaaaaaaa".to_owned()).await;
        repository
            .destination
            .put("files/bbbbbbbb/00-00000000", Bytes::from_static(b"DYNBACK\x01"))
            .await
            .unwrap();
        let case = format!("{contents:?}, {old:?}");
        repository
            .destination
            .put("open/bbbbbbbb", contents)
            .await
            .unwrap();
        age(dir.path(), "bbbbbbbb", old);
        let deleted = repository
            .delete(&repository.names().await.unwrap())
            .await
            .unwrap();
        let remaining = repository.destination.list("files").await.unwrap();
        let survives = |id: &str| {
            remaining
                .iter()
                .any(|file| file.name.starts_with(&format!("files/{id}/")))
        };
        assert_eq!(
            (survives("aaaaaaaa"), survives("bbbbbbbb")),
            (shared, own),
            "{case}"
        );
        assert_eq!(deleted.files_in_use, shared, "{case}");
    }
}

/// Returns once a deletion has read the leases and is waiting to poll again. The paused clock advances only
/// while no task is runnable and no file I/O is pending
/// (<https://docs.rs/tokio/1/tokio/time/fn.pause.html#preventing-auto-advance>).
async fn wait_for_first_poll() {
    tokio::time::sleep(leases::POLL_INTERVAL / 2).await;
}

/// Large leases are rarely rewritten, so the separate heartbeat must keep them alive.
#[tokio::test(start_paused = true)]
async fn old_lease_stays_valid_while_its_owner_sends_heartbeats() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository {
        destination: Destination::unsynced(dir.path()),
    };
    create(repository.clone(), "aaaaaaaa".to_owned()).await;
    let in_progress = Backup {
        shares: Some("1-aaaaaaaa".to_owned()),
        ..Backup::new(0, "bbbbbbbb".to_owned(), "c".to_owned(), 0)
    };
    let lease = repository
        .acquire_lease("bbbbbbbb", in_progress.encode().unwrap())
        .await
        .unwrap();
    age(dir.path(), "bbbbbbbb", Duration::from_mins(5));
    let alive = || repository.destination.put("alive/bbbbbbbb", Bytes::new());
    alive().await.unwrap();
    let (names, heartbeat) = (repository.names().await.unwrap(), async {
        wait_for_first_poll().await;
        alive().await.unwrap();
    });
    let (deleted, ()) = tokio::join!(repository.delete(&names), heartbeat);
    assert!(deleted.unwrap().files_in_use);
    lease.release().await.unwrap();
    assert_eq!(repository.delete(&[]).await.unwrap().files, 1);
    assert!(repository.destination.list("").await.unwrap().is_empty());
}

/// On a store with retention, earlier releases renewed a lease only every ten minutes, under a new name each
/// time.
#[tokio::test]
async fn immutable_lease_stays_valid_for_its_renewal_interval() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository {
        destination: Destination::unsynced(dir.path()),
    };
    create(repository.clone(), "aaaaaaaa".to_owned()).await;
    repository
        .destination
        .put("open/bbbbbbbb-00000001", reader_lease("1-aaaaaaaa"))
        .await
        .unwrap();
    age(dir.path(), "bbbbbbbb-00000001", Duration::from_mins(11));
    let deleted = repository
        .delete(&repository.names().await.unwrap())
        .await
        .unwrap();
    assert!(deleted.files_in_use);
}

#[tokio::test(start_paused = true)]
async fn rewriting_a_lease_counts_as_a_heartbeat() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository {
        destination: Destination::unsynced(dir.path()),
    };
    create(repository.clone(), "aaaaaaaa".to_owned()).await;
    let lease = repository
        .acquire_lease("bbbbbbbb", reader_lease("1-aaaaaaaa"))
        .await
        .unwrap();
    age(dir.path(), "bbbbbbbb", Duration::from_secs(20));
    let (names, writes) = (repository.names().await.unwrap(), async {
        wait_for_first_poll().await;
        lease.save().await.unwrap();
    });
    let (deleted, ()) = tokio::join!(repository.delete(&names), writes);
    assert_eq!(
        (deleted.clone().unwrap().files, deleted.unwrap().files_in_use),
        (0, true)
    );
    lease.release().await.unwrap();
    let deleted = repository.delete(&[]).await.unwrap();
    assert_eq!((deleted.files, deleted.files_in_use), (1, false));
    assert!(repository.destination.list("").await.unwrap().is_empty());
}

#[tokio::test]
async fn missing_truncated_and_corrupt_files_are_not_reused() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository {
        destination: Destination::unsynced(dir.path()),
    };
    let names = [
        "files/aaaaaaaa/00-00000000",
        "files/aaaaaaaa/00-00000001",
        "files/aaaaaaaa/00-00000002",
        "files/aaaaaaaa/00-00000003",
    ];
    for (name, bytes) in names.into_iter().zip(["5byte", "5byte", "4byt"]) {
        repository.destination.put(name, bytes.into()).await.unwrap();
    }
    let manifest = backup(1, "aaaaaaaa", &names);
    repository.publish(&manifest).await.unwrap();
    repository.mark_damaged([names[1]]).await.unwrap();
    let unusable = repository.unusable_files(&manifest).await.unwrap();
    let expected = [
        (names[1], "damaged"),
        (names[2], "damaged"),
        (names[3], "missing"),
    ];
    assert_eq!(
        unusable,
        expected.map(|(name, reason)| (name.to_owned(), reason)).into()
    );
    repository
        .delete(&repository.names().await.unwrap())
        .await
        .unwrap();
    repository.delete(&[]).await.unwrap();
    assert!(repository.destination.list("").await.unwrap().is_empty());
}

#[tokio::test]
async fn unfinished_backup_is_listed_under_its_lease_id() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository {
        destination: Destination::unsynced(dir.path()),
    };
    let manifest = Backup::new(1, "aaaaaaaa".to_owned(), "cluster".to_owned(), 0);
    let lease = repository
        .acquire_lease("bbbbbbbb", manifest.encode().unwrap())
        .await
        .unwrap();
    let _reader = repository
        .acquire_lease("cccccccc", "reading\n".into())
        .await
        .unwrap();
    let unfinished = repository.unfinished().await.unwrap();
    let ids: Vec<&str> = unfinished.iter().map(|(id, _)| id.as_str()).collect();
    assert_eq!(ids, ["bbbbbbbb"]);
    assert_eq!(repository.load_interrupted(ids[0]).await.unwrap().id, "aaaaaaaa");
    lease.release().await.unwrap();
}

/// Discards an abandoned backup whose files later backups reuse.
#[tokio::test]
async fn discarding_a_backup_keeps_files_shared_with_other_backups() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository {
        destination: Destination::unsynced(dir.path()),
    };
    let names = [
        "files/aaaaaaaa/00-00000000",
        "files/aaaaaaaa/00-00000001",
        "files/aaaaaaaa/00-00000002",
    ];
    for name in names {
        repository
            .destination
            .put(name, "DYNBACK\x01".into())
            .await
            .unwrap();
    }
    repository
        .publish(&backup(2, "bbbbbbbb", &names[..1]))
        .await
        .unwrap();
    let in_progress = backup(3, "cccccccc", &names[1..2]).encode().unwrap();
    let lease = repository.acquire_lease("cccccccc", in_progress).await.unwrap();
    repository.discard(&backup(1, "aaaaaaaa", &names)).await.unwrap();
    let remaining = repository.destination.list("files").await.unwrap();
    let mut remaining: Vec<&str> = remaining.iter().map(|file| file.name.as_str()).collect();
    remaining.sort_unstable();
    assert_eq!(remaining, names[..2]);
    lease.release().await.unwrap();
}

#[test]
fn backups_are_named_by_number_or_in_full() {
    let by_number = |number, id: Option<&str>| Ok(Selector::Number(number, id.map(str::to_owned)));
    assert_eq!("latest".parse(), Ok(Selector::Latest));
    assert_eq!("42".parse(), by_number(42, None));
    assert_eq!("42-7f3a".parse(), by_number(42, Some("7f3a")));
    for other in ["", "backups", "42-", "-7f", "4x"] {
        assert_eq!(other.parse::<Selector>(), Err(()), "{other}");
    }
}

/// Sets the modification time of an object to `age` ago.
fn backdate(dir: &std::path::Path, object: &str, age: Duration) {
    let file = std::fs::File::options().write(true).open(dir.join(object));
    file.unwrap().set_modified(SystemTime::now() - age).unwrap();
}

#[tokio::test]
async fn immutable_lease_expires_a_minute_after_its_last_heartbeat() {
    let dir = tempfile::tempdir().unwrap();
    let destination = Destination::unsynced(dir.path());
    let repository = Repository { destination };
    create(repository.clone(), "aaaaaaaa".to_owned()).await;
    for (object, contents) in [
        ("open/bbbbbbbb-00000001", reader_lease("1-aaaaaaaa")),
        ("alive/bbbbbbbb-00000002", "alive".into()),
    ] {
        repository.destination.put(object, contents).await.unwrap();
        backdate(dir.path(), object, Duration::from_mins(1));
    }
    let names = repository.names().await.unwrap();
    let deleted = repository.delete(&names).await.unwrap();
    assert_eq!((deleted.files, deleted.files_in_use), (1, false));
}

#[tokio::test]
async fn pruning_keeps_unrelated_objects_even_if_their_names_match() {
    let dir = tempfile::tempdir().unwrap();
    let destination = Destination::unsynced(dir.path());
    let repository = Repository { destination };
    create(repository.clone(), "aaaaaaaa".to_owned()).await;
    let unrelated = [
        "files/logo.png",
        "files/2031/invoice-17.pdf",
        "files/20310101/01-20310101",
        "files/aaaaaaaa/notes.txt",
        "open/tickets.csv",
        "open/20310101",
        "alive/20310101",
        "clock/20310101",
        "pruning/20310101",
        "damaged/photo.jpg",
        "damaged/files/20310102/01-20310101",
        "backups/2031-01.json",
    ];
    let leftovers = [
        ("files/cccccccc/00-00000000", "DYNBACK\x01"),
        ("open/cccccccc", "reading\n"),
        ("alive/cccccccc", "alive"),
        ("clock/cccccccc", "now"),
        ("damaged/files/dddddddd/00-00000000", "this file is damaged\n"),
    ];
    for (name, text) in unrelated
        .map(|name| (name, "someone's data"))
        .into_iter()
        .chain(leftovers)
    {
        repository.destination.put(name, text.into()).await.unwrap();
        backdate(dir.path(), name, Duration::from_hours(48));
    }
    // A recent object with the name of a lease does not block pruning.
    repository
        .destination
        .put("open/20310102", "x".into())
        .await
        .unwrap();
    let names = repository.names().await.unwrap();
    assert_eq!(repository.delete(&names).await.unwrap().files, 2);
    let remaining = repository.destination.list("").await.unwrap();
    let remaining: BTreeSet<&str> = remaining.iter().map(|object| object.name.as_str()).collect();
    assert_eq!(
        remaining,
        unrelated.into_iter().chain(["open/20310102"]).collect()
    );
}

#[tokio::test]
async fn new_destination_is_rejected_if_its_directories_have_unrelated_files() {
    let dir = tempfile::tempdir().unwrap();
    let destination = Destination::unsynced(dir.path());
    let repository = Repository { destination };
    for name in [
        "readme.txt",
        "backups/db.sql",
        "files/.DS_Store",
        "files/cccccccc/00-00000000",
    ] {
        repository.destination.put(name, "x".into()).await.unwrap();
    }
    repository.check_new_destination().await.unwrap();
    repository
        .destination
        .put("files/logo.png", "x".into())
        .await
        .unwrap();
    let error = repository.check_new_destination().await.unwrap_err();
    assert!(error.to_string().contains("files/logo.png"), "{error}");
    // A destination that an earlier release has used keeps working.
    create(repository.clone(), "aaaaaaaa".to_owned()).await;
    repository.check_new_destination().await.unwrap();
}

#[tokio::test]
async fn backups_are_ordered_by_their_start_even_if_clocks_run_backwards() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository {
        destination: Destination::unsynced(dir.path()),
    };
    let start = async |number, id: &str, began_ms| {
        let manifest = Backup {
            start: Some(repository.next_start().await.unwrap()),
            began_ms,
            ..backup(number, id, &[])
        };
        let (lease, contents) = (format!("open/{id}"), manifest.encode().unwrap());
        repository.destination.put(&lease, contents).await.unwrap();
        manifest
    };
    let publish = async |manifest: Backup| {
        repository.publish(&manifest).await.unwrap();
        latest::resolve(&repository.load_all().await.unwrap(), None)
            .unwrap()
            .0
            .number
    };
    // Backups 1 and 5 are from an earlier release.
    assert_eq!(publish(backup(1, "aaaaaaaa", &[])).await, 1);
    let stalled = start(3, "bbbbbbbb", 6).await;
    assert_eq!(publish(start(2, "cccccccc", 5).await).await, 2);
    assert_eq!(publish(stalled).await, 2);
    assert_eq!(publish(start(4, "dddddddd", 4).await).await, 4);
    assert_eq!(publish(backup(5, "eeeeeeee", &[])).await, 5);
    let all = repository.load_all().await.unwrap();
    let numbers: Vec<u64> = all.iter().map(|(name, _)| name.number).collect();
    assert_eq!(numbers, [1, 3, 2, 4, 5]);
}

/// Pauses and kills two deletions and a backup without a lease, between any two storage requests.
#[tokio::test(start_paused = true)]
async fn confirmed_backup_keeps_its_files_in_any_interleaving() {
    let step = Duration::from_millis(10);
    let config = ThrottleConfig {
        wait_delete_per_call: step,
        wait_get_per_call: step,
        wait_list_per_call: step,
        wait_put_per_call: step,
        ..ThrottleConfig::default()
    };
    let file = "files/aaaaaaaa/00-00000000";
    let manifest = backup(2, "bbbbbbbb", &[file]);
    let mut outcomes = BTreeSet::new();
    for seed in 0..2000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let store = Arc::new(ThrottledStore::new(InMemory::new(), config));
        let destination = Destination::from_store(store, object_store::path::Path::default(), "memory");
        destination.put(file, "DYNBACK\x01".into()).await.unwrap();
        let repository = Repository { destination };
        let is_confirmed = Cell::new(false);
        let publish = async {
            repository.publish(&manifest).await.unwrap();
            // Allows a pause before the next listing, which the store takes before its delay.
            tokio::time::sleep(step).await;
            is_confirmed.set(repository.confirm_published(&manifest).await.is_ok());
            assert_eq!(
                repository.names().await.unwrap().len(),
                usize::from(is_confirmed.get())
            );
        };
        let mut processes = vec![publish.boxed_local()];
        for _ in 0..2 {
            let prune = async {
                repository.delete(&[]).await.unwrap();
            };
            processes.push(prune.boxed_local());
        }
        while !processes.is_empty() {
            let mut process = processes.swap_remove(rng.random_range(0..processes.len()));
            let time_slice = step * rng.random_range(0..10_u32) + step / 2;
            if tokio::time::timeout(time_slice, &mut process).await.is_err() && rng.random_bool(0.9) {
                processes.push(process);
            }
        }
        let has_file = repository.destination.get(file).await.is_ok();
        assert!(has_file || !is_confirmed.get(), "seed {seed}");
        outcomes.insert(is_confirmed.get());
        let names = repository.names().await.unwrap();
        repository.delete(&names).await.unwrap();
        assert!(
            repository.destination.list("").await.unwrap().is_empty(),
            "seed {seed}"
        );
    }
    assert_eq!(outcomes.len(), 2);
}

#[tokio::test]
async fn files_in_a_deletion_intent_are_not_reused() {
    let dir = tempfile::tempdir().unwrap();
    let destination = Destination::unsynced(dir.path());
    let files = ["files/aaaaaaaa/00-00000000", "files/aaaaaaaa/00-00000001"];
    for file in files {
        destination.put(file, "12345".into()).await.unwrap();
    }
    let intent = format!("deleting these backup files\n{}", files[0]);
    destination.put("pruning/00000000", intent.into()).await.unwrap();
    let repository = Repository { destination };
    let unusable = repository.unusable_files(&backup(2, "bbbbbbbb", &files)).await;
    assert_eq!(
        unusable,
        Ok(BTreeMap::from([(files[0].to_owned(), "being deleted")]))
    );
}
