//! Scenarios with rolled-back, corrupt, full and failing disks.

use std::{
    collections::BTreeSet, fs, os::unix::fs::FileExt as _, path::Path, process::Command, time::Duration,
};

use dynamo_client::{Context, WriteOptions};
use dynamo_proto::{admin::LocalGetRequest, fault::SetRequest};
use dynamo_test_cluster::writers::{WRITE_PAUSE, WriterResults, Writers, assert_no_lost_writes, numbers};
use dynamo_test_support::until;
use rand::{RngExt as _, SeedableRng as _, distr::Alphanumeric, rngs::SmallRng};

use super::world::{ClusterSpec, World, name, put_all, scenario, w};

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(copied.success());
}

fn files(dir: &Path, kind: &str) -> Vec<std::path::PathBuf> {
    let is_match = |path: &std::path::PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy();
        name.starts_with(kind) || name.ends_with(kind)
    };
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut matches: Vec<_> = paths.filter(is_match).collect();
    matches.sort();
    matches
}

fn flip_bit(path: &Path, offset: u64, bit: u8) {
    let file = fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ (1 << bit)], offset).unwrap();
}

/// A node restarts with an old copy of its volume. The copy is quarantined, the node starts a new
/// incarnation, no newer data is overwritten, and the node recovers the missing writes.
#[test]
fn rolled_back_volume_overwrites_no_newer_data() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let client = world.client().await;
        let keys = world.keys_of(2, 30).await;
        let writers = Writers::start(&client, 4, 20, 8);
        put_all(&client, &keys, "1").await;
        world.ring.kill(&name(2)).await.unwrap();
        let old = world.ring.scratch_dir().join("old");
        copy(&world.data(2), &old);
        world.wait_recovered().await;
        put_all(&client, &keys, "2").await;
        let before = world.status(2).await;
        world.ring.kill(&name(2)).await.unwrap();
        fs::remove_dir_all(world.data(2)).unwrap();
        copy(&old, &world.data(2));
        world.wait_recovered().await;
        let outcome = writers.stop().await;
        world.wait_equal().await;
        let after = world.status(2).await;
        assert!(
            after.incarnation_generation > before.incarnation_generation,
            "a new incarnation"
        );
        for key in &keys {
            assert_eq!(world.local_values(2, key).await, ["2"]);
        }
        assert_no_lost_writes(&client, &outcome.history).await;
    });
}

/// A key's record is corrupted on one replica, and the key is then written through that node. Reads never
/// return NOT_FOUND or a wrong value, and both values eventually reach every replica.
#[test]
fn write_to_a_corrupt_record_becomes_a_sibling_of_the_original_value() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        // A random value is not compressed, so it can be found in the SST file.
        let first: String = SmallRng::seed_from_u64(9)
            .sample_iter(&Alphanumeric)
            .take(600)
            .map(char::from)
            .collect();
        let client = world.client().await;
        client
            .put_with("key", first.clone(), &Context::none(), &w(3))
            .await
            .unwrap();
        let (primaries, _) = world.placement("", "key").await;
        let damaged = primaries[0];
        let direct = world.client_of(&[damaged]).await;
        // The first start after a crash flushes the write-ahead log to an SST file.
        world.ring.kill(&name(damaged)).await.unwrap();
        world.wait_recovered().await;
        world.ring.kill(&name(damaged)).await.unwrap();
        let mut flips = 0;
        for table in files(&world.data(damaged).join("data"), ".sst") {
            let bytes = fs::read(&table).unwrap();
            let marker = &first.as_bytes()[300..316];
            if let Some(offset) = bytes.windows(marker.len()).position(|part| part == marker) {
                flip_bit(&table, offset as u64, 0);
                flips += 1;
            }
        }
        assert!(flips > 0, "no table has the value");
        let second = "second".to_owned();
        // The node exits to quarantine its store, so a put can fail after other replicas have stored it.
        let mut has_failed_put = false;
        until("the key is written through the node", async || {
            world.ring.launch(&name(damaged)).unwrap();
            if let Ok(response) = direct.get("key").await {
                let mut values: Vec<_> = response.values().collect();
                values.retain(|value| !(has_failed_put && **value == second));
                assert_eq!(values, [first.as_bytes()]);
            }
            has_failed_put = true;
            direct.put("key", second.clone(), &Context::none()).await.is_ok()
        })
        .await;
        world.wait_recovered().await;
        world.wait_equal().await;
        for node in primaries {
            let values: BTreeSet<String> = world.local_values(node, "key").await.into_iter().collect();
            assert_eq!(
                values,
                BTreeSet::from([first.clone(), second.clone()]),
                "node {node}"
            );
        }
    });
}

/// A bit flips in an SST file, a write-ahead log or a manifest while a node is down. No wrong
/// value is ever served, and the node eventually recovers all its data.
#[test]
fn flipped_bits_are_repaired_and_never_served() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let mut random = SmallRng::seed_from_u64(16);
        let client = world.client().await;
        let mut outcome = WriterResults::default();
        for (node, kind) in [(1, ".sst"), (2, ".log"), (3, "MANIFEST")] {
            // Finish the previous repair first. Two corrupt replicas of one key are outside this guarantee.
            world.wait_equal().await;
            let count = async || futures::StreamExt::count(client.list_keys("")).await;
            let before = count().await;
            let writers = Writers::start_from(&client, 4 * node as u32, 4, 30, 16, WRITE_PAUSE);
            until("some writes are stored", async || count().await > before + 80).await;
            world.ring.kill(&name(node)).await.unwrap();
            if kind == ".sst" {
                // Starting the node flushes the write-ahead log to an SST file.
                world.wait_recovered().await;
                world.ring.kill(&name(node)).await.unwrap();
            }
            let files = files(&world.data(node).join("data"), kind);
            let largest = files
                .iter()
                .max_by_key(|file| fs::metadata(file).unwrap().len())
                .unwrap();
            let bytes = fs::metadata(largest).unwrap().len();
            flip_bit(largest, random.random_range(0..bytes), random.random_range(0..8));
            world.wait_recovered().await;
            outcome.merge(writers.stop().await);
        }
        let keys: Vec<String> = outcome.history.keys().cloned().collect();
        until("every primary has a readable copy of every key", async || {
            world.ring.launch("all").unwrap();
            is_readable(&world, &keys).await
        })
        .await;
        world.wait_recovered().await;
        world.wait_equal().await;
        assert_no_lost_writes(&client, &outcome.history).await;
        for key in &keys {
            let response = client.get(key).await;
            let response = response.map_or_default(|response| numbers(response.values()));
            for node in world.placement("", key).await.0 {
                let local = world.local("", node, key).await.versions;
                assert_eq!(
                    numbers(local.iter().map(|version| &version.value)),
                    response,
                    "{key} on node {node}"
                );
            }
        }
    });
}

async fn is_readable(world: &World, keys: &[String]) -> bool {
    for key in keys {
        for node in world.placement("", key).await.0 {
            let request = LocalGetRequest {
                bucket: String::new(),
                key: key.clone().into_bytes().into(),
            };
            if world.admin(node).local_get(request).await.is_err() {
                return false;
            }
        }
    }
    true
}

/// One of five disks fills up, first past the free space reserve and then completely. Other
/// nodes accept all writes, and the node still serves reads. Once space is freed, it accepts writes again and
/// catches up.
#[test]
fn full_disk_affects_only_its_own_node() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let client = world.client().await;
        let keys = world.keys_of(2, 10).await;
        put_all(&client, &keys, "1").await;
        world.ring.stop(&name(2)).await.unwrap();
        let data = world.data(2);
        // RocksDB preallocates space for its two logs, so the free space without ballast must be well above
        // the size of the writes.
        world.network.mount_small_disk(2, &data, 128);
        world.wait_recovered().await;
        let writers = Writers::start(&client, 4, 20, 15);
        let ballast = data.join("ballast");
        let ballast = ballast.display();
        let fill_script = format!(
            "free=$(stat -f -c %f {0}); dd if=/dev/zero of={ballast} bs=4k count=$((free - 1024)) || true",
            data.display()
        );
        world.network.sh(2, &fill_script);
        let direct = world.client_of(&[2]).await;
        let short_deadline = WriteOptions {
            deadline: Some(Duration::from_millis(500)),
            ..w(1)
        };
        let context = Context::none();
        until("the node refuses writes", async || {
            !world.status(2).await.data.unwrap().refuses_writes.is_empty()
        })
        .await;
        direct.put(&keys[0], "forwarded", &context).await.unwrap();
        for key in &keys {
            assert!(!world.local_values(2, key).await.is_empty(), "reads still work");
        }
        world
            .network
            .sh(2, &format!("dd if=/dev/zero of={ballast}.more bs=4k || true"));
        let probe_client = world.client().await;
        for number in 0..100 {
            probe_client
                .put(format!("watched-{number}"), "1", &context)
                .await
                .unwrap();
        }
        let outcome = writers.stop().await;
        let (_, unknown, rejected) = outcome.counts();
        assert_eq!((unknown, rejected), (0, 0), "{:?}", outcome.failures);
        world.network.sh(2, &format!("rm {ballast} {ballast}.more"));
        world.wait_recovered().await;
        until("the node accepts writes", async || {
            world.ring.launch("all").unwrap();
            direct
                .put_with("again", "direct", &context, &short_deadline)
                .await
                .is_ok()
        })
        .await;
        world.wait_equal().await;
        assert_no_lost_writes(&client, &outcome.history).await;
    });
}

/// When a sync fails, the node does not acknowledge the write, exits, and restarts as a new
/// incarnation.
#[test]
fn failed_sync_exits_the_process_and_starts_a_new_incarnation() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let client = world.client().await;
        let writers = Writers::start(&client, 4, 20, 17);
        let before = world.status(2).await;
        let key = &world.keys_of(2, 1).await[0];
        let direct = world.client_of(&[2]).await;
        let faults = SetRequest {
            fail_syncs: true,
            ..SetRequest::default()
        };
        world.set_faults(2, faults).await;
        let options = WriteOptions {
            deadline: Some(Duration::from_secs(2)),
            pw: Some(dynamo_client::Replicas::All),
            ..w(3)
        };
        direct
            .put_with(key, "1", &Context::none(), &options)
            .await
            .unwrap_err();
        let mut exits = Vec::new();
        until("the process ends", async || {
            exits.extend(world.ring.exited());
            !exits.is_empty()
        })
        .await;
        let message = exits[0].to_string();
        assert!(
            message.starts_with("node-2 exited unexpectedly with exit status: 75"),
            "{message}"
        );
        let outcome = writers.stop().await;
        world.wait_recovered().await;
        let after = world.status(2).await;
        assert_eq!(after.incarnation_generation, before.incarnation_generation + 1);
        world.wait_equal().await;
        assert_no_lost_writes(&client, &outcome.history).await;
    });
}
