//! Backups under faults: members that crash, join or are partitioned, and deletions, races and corruption.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use dynamo_client::{Context, Error};
use dynamo_local::LocalRing;
use dynamo_test_cluster::set_node_config;
use dynamo_test_support::{eventually, until_ok};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use serde_json::Value;

use crate::{
    import,
    rings::{client, ctl, put, ring, ring_with, values},
    server::Garage,
};

/// Returns the keys of a bucket.
async fn keys(ring: &LocalRing, bucket: &str) -> BTreeSet<String> {
    let exported = ctl(ring, &["export", "-b", bucket]).await.success().text();
    exported
        .lines()
        .map(|line| {
            let record: Value = serde_json::from_str(line).unwrap();
            record["key"].as_str().unwrap().to_owned()
        })
        .collect()
}

fn key_names(keys: std::ops::Range<u64>) -> BTreeSet<String> {
    keys.map(|key| format!("k{key}")).collect()
}

/// Commits a ring change, retrying until the members have discovered each other.
async fn commit_change(ring: &LocalRing, change_args: &[&str]) {
    until_ok("the ring change is committed", async || {
        let output = ctl(ring, &[&["change", "commit", "--yes"], change_args].concat()).await;
        (output.code == 0).then_some(()).ok_or_else(|| output.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_misses_no_write_when_one_member_crashes_and_another_joins() {
    const KEYS: u64 = 200_000;
    let garage = Garage::start().await;
    let mut old = ring(6, 3, 3, 64).await;
    commit_change(&old, &["--remove", "node-6", "--wait"]).await;
    // The removed node exits, and is restarted with an empty store.
    eventually("node-6 has left", || !old.exited().is_empty()).await;
    old.launch("node-6").unwrap();
    import(&old, 0..KEYS, "a", &[]).await;

    let mut create = garage.command(&old);
    create.args(["backup", "create", "s3://acme/demo", "-o", "json"]);
    let backup_process = create.stdout(std::process::Stdio::piped()).spawn().unwrap();
    commit_change(&old, &["--add", "node-6"]).await;
    old.kill("node-2").await.unwrap();
    let created = backup_process.wait_with_output().await.unwrap();
    assert!(created.status.success(), "{created:?}");
    println!("backup: {}", String::from_utf8_lossy(&created.stdout).trim());

    let new = ring(3, 1, 2, 16).await;
    garage
        .ctl(&new, &["backup", "restore", "s3://acme/demo/1"])
        .await
        .success();
    let missing = key_names(0..KEYS)
        .difference(&keys(&new, "default").await)
        .count();
    println!("{missing} of {KEYS} acknowledged writes are missing");
    assert_eq!(missing, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_reports_a_lost_zone_and_misses_only_its_unreplicated_writes() {
    let garage = Garage::start().await;
    let mut old = ring(6, 3, 3, 64).await;
    import(&old, 0..10_000, "a", &[]).await;
    ctl(&old, &["bucket", "set", "lonely", "-w", "1"]).await.success();
    let zones: Vec<(String, String)> = old
        .nodes()
        .iter()
        .map(|node| (node.member().to_owned(), node.zone().to_owned()))
        .collect();
    let lost_zone = zones[0].1.clone();
    let others = zones.iter().filter(|(_, zone)| *zone != lost_zone);
    for (member, _) in others.clone() {
        old.pause(member).unwrap();
    }
    let first = old.endpoints().remove(0);
    let single_replica = dynamo_client::Client::builder().endpoints([first]);
    let single_replica = single_replica
        .deadline(Duration::from_mins(1))
        .connect()
        .await
        .unwrap()
        .with_bucket("lonely");
    for key in 0..100 {
        put(&single_replica, &format!("k{key}"), "cut", &Context::none()).await;
    }
    for (member, _) in zones.iter().filter(|(_, zone)| *zone == lost_zone) {
        old.kill(member).await.unwrap();
    }
    for (member, _) in others {
        old.resume(member).unwrap();
    }

    let arguments = [
        "backup",
        "create",
        "s3://acme/demo",
        "-o",
        "json",
        "--give-up-after",
        "20s",
        "--allow-incomplete",
    ];
    let created = garage.ctl(&old, &arguments).await.success().json();
    println!("backup: {created}");
    let missing_members: Vec<&String> = created["lacks"].as_object().unwrap().keys().collect();
    let dead: Vec<&String> = zones
        .iter()
        .filter(|(_, zone)| *zone == lost_zone)
        .map(|(member, _)| member)
        .collect();
    assert_eq!(missing_members, dead, "{created}");
    let new = ring(3, 3, 3, 16).await;
    garage
        .ctl(&new, &["backup", "restore", "s3://acme/demo/1"])
        .await
        .success();
    let missing = key_names(0..10_000)
        .difference(&keys(&new, "default").await)
        .count();
    assert_eq!(missing, 0);
    let lost = 100 - keys(&new, "lonely").await.len();
    println!("{lost} of 100 writes that only the lost zone stored are missing, and none of 10,000 others");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_garbage_collected_between_backups_are_not_resurrected() {
    let garage = Garage::start().await;
    let config = "background: {gcGraceMs: 500, gcIntervalMs: 500, exchangeIntervalMs: 1000}";
    let old = ring_with(3, 3, 3, 16, |settings| set_node_config(settings, config)).await;
    import(&old, 0..20_000, "a", &[]).await;
    garage
        .ctl(&old, &["backup", "create", "s3://acme/demo"])
        .await
        .success();
    // 11,111 keys.
    ctl(&old, &["delete", "--prefix", "k1", "--yes"]).await.success();
    let remaining = keys(&old, "default").await;
    let start = Instant::now();
    let created = until_ok("tombstone GC is complete", async || {
        let arguments = ["backup", "create", "s3://acme/demo", "-o", "json"];
        let created = garage.ctl(&old, &arguments).await.success().json();
        if created["records"] == remaining.len() {
            Ok(created)
        } else {
            Err(created)
        }
    })
    .await;
    println!("after {:.0} s: {created}", start.elapsed().as_secs_f64());
    let new = ring(3, 3, 3, 16).await;
    garage
        .ctl(&new, &["backup", "restore", "s3://acme/demo/latest"])
        .await
        .success();
    let restored = keys(&new, "default").await;
    let resurrected = restored.difference(&remaining).count();
    println!(
        "{resurrected} of {} deleted keys were resurrected",
        20_000 - remaining.len()
    );
    assert_eq!(restored, remaining);
}

/// Returns the backups created by the race test, as command arguments.
async fn listed(garage: &Garage, ring: &LocalRing) -> Vec<String> {
    let destination = "s3://acme/races";
    let listing = garage
        .ctl(ring, &["backup", "list", destination, "-o", "json"])
        .await;
    let listing = listing.success().json();
    let backups = listing["backups"].as_array().unwrap().iter();
    backups
        .map(|backup| {
            format!(
                "{destination}/{}-{}",
                backup["number"],
                backup["id"].as_str().unwrap()
            )
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_backup_commands_leave_only_intact_backups() {
    let garage = Garage::start().await;
    let ring = ring(3, 3, 3, 16).await;
    let client = client(&ring).await;
    let mut rng = SmallRng::seed_from_u64(70);
    let (mut checked, mut already_deleted) = (0, 0);
    for race in 0..200 {
        put(&client, &format!("race-{race}"), "v", &Context::none()).await;
        let names = listed(&garage, &ring).await;
        let command = |rng: &mut SmallRng| -> Vec<String> {
            let chosen = (!names.is_empty()).then(|| names[rng.random_range(0..names.len())].clone());
            let arguments: Vec<&str> = match (rng.random_range(0..4), &chosen) {
                (0, Some(name)) => vec!["backup", "delete", name, "--yes"],
                (1, Some(name)) => vec!["backup", "restore", name, "--only", "default", "--into", "then"],
                (2, _) => vec!["backup", "create", "s3://acme/races", "--keep", "3"],
                _ => vec!["backup", "create", "s3://acme/races"],
            };
            arguments.into_iter().map(str::to_owned).collect()
        };
        let commands = [(); 3].map(|()| command(&mut rng));
        let run = |arguments: &Vec<String>| {
            let (garage, ring, arguments) = (&garage, &ring, arguments.clone());
            async move {
                let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
                garage.ctl(ring, &arguments).await
            }
        };
        let output = tokio::join!(run(&commands[0]), run(&commands[1]), run(&commands[2]));
        for (output, arguments) in [output.0, output.1, output.2].iter().zip(&commands) {
            // A backup that a concurrent command has deleted can be neither deleted nor restored.
            let gone = output.stderr.contains("there is no backup");
            assert!(
                output.code == 0 || (arguments[1] != "create" && gone),
                "race {race}: {arguments:?}: {output}"
            );
            already_deleted += u32::from(output.code != 0);
        }
        for name in listed(&garage, &ring).await {
            garage.ctl(&ring, &["backup", "verify", &name]).await.success();
            checked += 1;
        }
    }
    println!(
        "200 races: {checked} listed backups are intact; {already_deleted} commands found their backup deleted"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_restore_loses_no_concurrent_write() {
    let garage = Garage::start().await;
    let ring = ring(3, 3, 3, 16).await;
    import(&ring, 0..2_000, "old", &[]).await;
    garage
        .ctl(&ring, &["backup", "create", "s3://acme/demo"])
        .await
        .success();
    ctl(&ring, &["delete", "--prefix", "k1", "--yes"]).await.success();
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = Vec::new();
    for writer in 0..4 {
        let (client, stop) = (client(&ring).await, Arc::clone(&stop));
        writers.push(tokio::spawn(async move {
            // Each writer has its own keys, some deleted and some present.
            let (mut number, mut last) = (0, std::collections::BTreeMap::new());
            while !stop.load(Ordering::Relaxed) {
                let key = format!("k{}", number * 4 % 2000 + writer);
                let context = match client.get(&key).await {
                    Ok(stored) => stored.context,
                    Err(Error::NotFound { context }) => context,
                    Err(error) => panic!("{key}: {error}"),
                };
                let value = format!("new-{number}");
                if client.put(&key, value.clone(), &context).await.is_ok() {
                    last.insert(key, value);
                }
                number += 1;
            }
            last
        }));
    }
    for _ in 0..10 {
        let arguments = ["backup", "restore", "s3://acme/demo/1", "--only", "default"];
        let output = garage.ctl(&ring, &arguments).await;
        // Once no key is missing, the others exist with the writers' values.
        assert!(
            output.code == 0 || output.stderr.contains("so nothing was restored"),
            "{output}"
        );
    }
    stop.store(true, Ordering::Relaxed);
    let (reader, mut written, mut lost) = (client(&ring).await, 0, Vec::new());
    for writer in writers {
        for (key, value) in writer.await.unwrap() {
            written += 1;
            let stored = values(&reader, &key).await;
            if !stored.contains(&value) {
                lost.push((key, value, stored));
            }
        }
    }
    println!(
        "{} of {written} keys written during ten restores have lost their last write",
        lost.len()
    );
    assert!(lost.is_empty() && written > 1000, "{lost:?}");
}

fn all_files(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                all_files(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_detects_a_thousand_random_byte_corruptions() {
    let ring = ring(3, 3, 3, 16).await;
    import(&ring, 0..2_000, "a", &[]).await;
    let destination = tempfile::tempdir().unwrap();
    let location = destination.path().to_str().unwrap().to_owned();
    ctl(&ring, &["backup", "create", &location]).await.success();
    let backup = format!("{location}/1");
    let mut all = all_files(&destination.path().join("files"));
    all.extend(all_files(&destination.path().join("backups")));
    let mut rng = SmallRng::seed_from_u64(7);
    for flip in 0..1000 {
        let file = &all[rng.random_range(0..all.len())];
        let good = std::fs::read(file).unwrap();
        let mut bad = good.clone();
        let offset = rng.random_range(0..bad.len());
        bad[offset] ^= rng.random_range(1..=255_u8);
        std::fs::write(file, bad).unwrap();
        let verified = ctl(&ring, &["backup", "verify", &backup]).await;
        assert_eq!(
            verified.code,
            1,
            "flip {flip}, {} at {offset}: {verified}",
            file.display()
        );
        std::fs::write(file, good).unwrap();
    }
    ctl(&ring, &["backup", "verify", &backup]).await.success();
    println!("1,000 flipped bytes, 1,000 found");
}
