//! Creates and restores backups of real nodes with `dynamoctl`.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use dynamo_client::Context;
use dynamo_local::LocalRing;
use dynamo_proto::admin::{
    ListBucketsRequest, RestoringRequest, backup_client::BackupClient, restoring_response::Stage,
};
use dynamo_test_support::{eventually, until_every};
use serde_json::Value;

use crate::{
    rings::{client, ctl, files, put, ring, ring_command, sum_backup_hashes, sum_merkle_roots, values},
    runner::{command, run_with},
    s3,
};

mod choice;

mod encryption;

mod failures;

mod progress;

const KEYS: u32 = 2000;

#[tokio::test(flavor = "multi_thread")]
async fn backup_taken_during_a_node_crash_restores_into_a_different_topology() {
    let mut old = ring(5, 3, 3, 32).await;
    let writer = client(&old).await;
    let lines: Vec<String> = (0..KEYS)
        .map(|key| format!("{{\"key\":\"k{key}\",\"value\":\"v{key}\"}}\n"))
        .collect();
    let lines = lines.concat();
    run_with(
        ring_command(&old),
        &["import", "-", "--format", "ndjson", "--merge"],
        lines.as_bytes(),
    )
    .await
    .success();
    put(&writer, "siblings", "a", &Context::none()).await;
    put(&writer, "siblings", "b", &Context::none()).await;
    writer.put("gone", "x", &Context::none()).await.unwrap();
    let gone = writer.get("gone").await.unwrap().context;
    writer.delete("gone", &gone).await.unwrap();
    ctl(
        &old,
        &[
            "bucket",
            "set",
            "counters",
            "--conflict",
            "counter",
            "--storage-quota",
            "1GiB",
        ],
    )
    .await
    .success();
    ctl(&old, &["update", "counter", "page", "+41", "-b", "counters"])
        .await
        .success();

    // Clients keep writing, and a node is killed once the first backup file exists.
    let destination = tempfile::tempdir().unwrap();
    let location = destination.path().to_str().unwrap().to_owned();
    let stop = Arc::new(AtomicBool::new(false));
    let writer_task = {
        let (writer, stop) = (writer.clone(), Arc::clone(&stop));
        tokio::spawn(async move {
            for number in 0_u64.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let _ = writer.put(format!("later{number}"), "x", &Context::none()).await;
                // Throttle the writer. At full speed, it would add data faster than the backup can copy it.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
    };
    let mut create = ring_command(&old);
    create.args(["backup", "create", &location, "-o", "json"]);
    let backup_process = create.stdout(std::process::Stdio::piped()).spawn().unwrap();
    eventually("a backup file exists", || {
        !files(&destination.path().join("files")).is_empty()
    })
    .await;
    old.kill("node-2").await.unwrap();
    let created = backup_process.wait_with_output().await.unwrap();
    assert!(created.status.success(), "{created:?}");
    stop.store(true, Ordering::Relaxed);
    writer_task.await.unwrap();
    let created: Value = serde_json::from_slice(&created.stdout).unwrap();
    assert_eq!(created["missing_members"], created["lacks"]);
    let missing_members: Vec<&String> = created["lacks"].as_object().unwrap().keys().collect();
    assert!(
        missing_members.iter().all(|member| *member == "node-2"),
        "{created}"
    );
    ctl(&old, &["backup", "verify", &format!("{location}/1")])
        .await
        .success();

    let new = ring(3, 1, 2, 8).await;
    ctl(
        &new,
        &[
            "bucket",
            "set",
            "counters",
            "--conflict",
            "counter",
            "--rate-limit",
            "900",
        ],
    )
    .await
    .success();
    let restored = ctl(&new, &["backup", "restore", &format!("{location}/1")])
        .await
        .success();
    assert_eq!(
        restored.stderr.contains("although node-2 did not respond"),
        !missing_members.is_empty()
    );
    let manifest = files(&destination.path().join("backups")).remove(0);
    let sum = sum_backup_hashes(destination.path(), &manifest);
    assert_eq!(
        sum_merkle_roots(&new).await,
        sum.wrapping_mul(2),
        "the restored records do not match the backup"
    );
    let reader = client(&new).await;
    for key in 0..KEYS {
        assert_eq!(
            values(&reader, &format!("k{key}")).await,
            [format!("v{key}")],
            "k{key}"
        );
    }
    assert_eq!(values(&reader, "siblings").await, ["a", "b"]);
    assert_eq!(values(&reader, "gone").await, [""; 0]);
    let page = ctl(&new, &["get", "page", "-b", "counters", "--raw"])
        .await
        .success();
    assert_eq!(page.text(), "41");
    let mut admin = new.admin(&new.nodes()[2]).await.unwrap();
    let limits = admin
        .list_buckets(ListBucketsRequest {})
        .await
        .unwrap()
        .into_inner()
        .limits;
    assert_eq!(
        (limits[0].requests_per_second, limits[0].storage_bytes),
        (900, 1 << 30)
    );

    // A context from the old cluster is invalid in the new one.
    let error = reader.put("gone", "y", &gone).await.unwrap_err();
    assert!(error.to_string().contains("another cluster"), "{error}");
    put(&reader, "new", "n", &Context::none()).await;
    // Repeating a successful restore is safe. Restoring a different backup is rejected.
    let repeated = ctl(&new, &["backup", "restore", &format!("{location}/1")]).await;
    assert!(repeated.success().text().contains("restored here before"));
    ctl(&new, &["backup", "create", &location]).await.success();
    let latest = ctl(&new, &["backup", "restore", &format!("{location}/latest")]).await;
    assert!(
        latest.code == 1 && latest.stderr.contains("the latest is backup 2"),
        "{latest}"
    );
    let other = ctl(&new, &["backup", "restore", &format!("{location}/2")]).await;
    assert_eq!(other.code, 1, "{other}");
    assert_eq!(values(&reader, "new").await, ["n"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_restore_into_a_running_cluster_overwrites_nothing() {
    let ring = ring(3, 3, 3, 16).await;
    let client = client(&ring).await;
    for key in ["user-1", "user-2", "user-3", "other"] {
        put(&client, key, "old", &Context::none()).await;
    }
    ctl(&ring, &["bucket", "set", "tags", "--conflict", "set"])
        .await
        .success();
    ctl(
        &ring,
        &["update", "set", "t", "--add", "a", "--add", "b", "-b", "tags"],
    )
    .await
    .success();
    let destination = tempfile::tempdir().unwrap();
    let location = destination.path().to_str().unwrap().to_owned();
    let backup = format!("{location}/1");
    let created = ctl(&ring, &["backup", "create", &location, "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(
        (created["complete"].as_bool(), created["records"].as_u64()),
        (Some(true), Some(5)),
        "{created}"
    );

    // Without changes, the backup writes no new data.
    let second = ctl(&ring, &["backup", "create", &location, "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(second["new_bytes"], 0, "{second}");

    for key in ["user-1", "other"] {
        let context = client.get(key).await.unwrap().context;
        client.delete(key, &context).await.unwrap();
    }
    let context = client.get("user-2").await.unwrap().context;
    put(&client, "user-2", "new", &context).await;
    let arguments = [
        "backup", "restore", &backup, "--only", "default", "--prefix", "user-", "-o", "json",
    ];
    let restored = ctl(&ring, &arguments).await.success().json();
    assert_eq!(
        (restored["restored"].as_u64(), restored["left_alone"].as_u64()),
        (Some(1), Some(2)),
        "{restored}"
    );
    assert_eq!(values(&client, "user-1").await, ["old"]);
    assert_eq!(values(&client, "user-2").await, ["new"]);
    assert_eq!(values(&client, "other").await, [""; 0]);

    ctl(
        &ring,
        &[
            "backup", "restore", &backup, "--only", "default", "--into", "then",
        ],
    )
    .await
    .success();
    assert_eq!(values(&client.with_bucket("then"), "user-2").await, ["old"]);
    ctl(
        &ring,
        &[
            "backup", "restore", &backup, "--only", "tags", "--into", "old-tags",
        ],
    )
    .await
    .success();
    let tags = ctl(&ring, &["get", "t", "-b", "old-tags", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(
        tags["typed"]["members"].as_array().map(Vec::len),
        Some(2),
        "{tags}"
    );
    ctl(
        &ring,
        &["backup", "restore", &backup, "--only", "default", "--replace"],
    )
    .await
    .success();
    assert_eq!(values(&client, "user-2").await, ["old"]);

    let rejected = ctl(&ring, &["backup", "restore", &backup]).await;
    assert!(
        rejected.code == 1 && rejected.stderr.contains("already holds data"),
        "{rejected}"
    );
    assert_eq!(values(&client, "user-1").await, ["old"], "reads still succeed");

    // The second backup shares all files of the first.
    ctl(&ring, &["backup", "delete", &backup, "--yes"])
        .await
        .success();
    ctl(&ring, &["backup", "verify", &format!("{location}/latest")])
        .await
        .success();
    let listing = ctl(&ring, &["backup", "list", &location, "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(listing["backups"][0]["number"], 2, "{listing}");
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_has_the_policies_that_are_created_changed_or_deleted_while_it_runs() {
    let ring = ring(1, 1, 1, 8).await;
    let run = async |line: &str| ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await.success();
    let destination = tempfile::tempdir().unwrap();
    let read_all = |name: &str| -> String {
        let dir = destination.path().join(name);
        files(&dir)
            .iter()
            .filter_map(|file| std::fs::read_to_string(dir.join(file)).ok())
            .collect()
    };
    run("put k v").await;
    run("bucket set changed --ttl 1s").await;
    run("bucket set dropped --ttl 2s").await;
    run("tasks pause backup").await;
    let create = ["backup", "create", destination.path().to_str().unwrap()];
    let (created, ()) = tokio::join!(ctl(&ring, &create), async {
        eventually("the lease has the policies", || {
            read_all("open").contains("dropped")
        })
        .await;
        run("bucket set changed --ttl 3s").await;
        run("bucket set created --ttl 4s --rate-limit 900").await;
        run("bucket delete-policy dropped").await;
        run("tasks resume backup").await;
    });
    created.success();
    let manifest: Value = serde_json::from_str(&read_all("backups")).unwrap();
    let buckets = manifest["buckets"].as_array().unwrap();
    for (name, field, expected) in [
        ("changed", "ttl_ms", 3000),
        ("created", "requests_per_second", 900),
        ("dropped", "ttl_ms", 2000),
    ] {
        let bucket = buckets.iter().find(|bucket| bucket["name"] == name);
        assert_eq!(bucket.unwrap()[field], expected, "{name}");
    }
}

/// Starts a backup, and kills the command once it has written a file. The first node is paused, so that the
/// backup does not finish before.
async fn interrupt_backup(ring: &LocalRing, destination: &Path) {
    let count_backups_with_files = || files(&destination.join("files")).len();
    let before = count_backups_with_files();
    ctl(ring, &["tasks", "pause", "backup"]).await.success();
    let mut create = ring_command(ring);
    create.args(["backup", "create", "--concurrency", "32"]);
    let mut backup_process = create.arg(destination).spawn().unwrap();
    eventually("a new backup file exists", || count_backups_with_files() > before).await;
    backup_process.kill().await.unwrap();
    ctl(ring, &["tasks", "resume", "backup"]).await.success();
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_backup_is_not_listed_and_can_be_resumed() {
    let ring = ring(3, 3, 3, 16).await;
    let client = client(&ring).await;
    for key in 0..300 {
        put(&client, &format!("k{key}"), "v", &Context::none()).await;
    }
    let destination = tempfile::tempdir().unwrap();
    let location = destination.path().to_str().unwrap().to_owned();
    interrupt_backup(&ring, destination.path()).await;
    let listing = ctl(&ring, &["backup", "list", &location, "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(listing["backups"].as_array().map(Vec::len), Some(0), "{listing}");

    let id = listing["unfinished"][0]["id"].as_str().unwrap().to_owned();
    let resumed = ctl(
        &ring,
        &["backup", "create", &location, "--resume", &id, "-o", "json"],
    )
    .await
    .success()
    .json();
    assert_eq!(
        (resumed["id"].as_str(), resumed["records"].as_u64()),
        (Some(id.as_str()), Some(300)),
        "{resumed}"
    );
    ctl(&ring, &["backup", "verify", &format!("{location}/1")])
        .await
        .success();
    assert!(files(&destination.path().join("open")).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_completes_when_s3_throttles_every_third_request() {
    let ring = ring(3, 3, 3, 16).await;
    let client = client(&ring).await;
    for key in 0..20 {
        put(&client, &format!("k{key}"), "v", &Context::none()).await;
    }
    let bucket = s3::start(|request| (request.index % 3 == 2).then_some((503, "slow down"))).await;
    let ctl = |arguments: &'static [&'static str]| {
        let mut command = ring_command(&ring);
        command.env("AWS_ENDPOINT", &bucket.endpoint);
        command
            .env("AWS_ACCESS_KEY_ID", "id")
            .env("AWS_SECRET_ACCESS_KEY", "secret");
        run_with(command, arguments, b"")
    };
    for _ in 0..3 {
        put(&client, "changes", "v", &Context::none()).await;
        ctl(&["backup", "create", "s3://acme/demo", "--keep", "2"])
            .await
            .success();
    }
    let listing = ctl(&["backup", "list", "s3://acme/demo", "-o", "json"])
        .await
        .success()
        .json();
    let numbers: Vec<_> = listing["backups"]
        .as_array()
        .unwrap()
        .iter()
        .map(|backup| backup["number"].as_u64())
        .collect();
    assert_eq!(numbers, [Some(2), Some(3)]);
    let verified = ctl(&["backup", "verify", "s3://acme/demo/latest", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(verified["records"], 21, "{verified}");
    assert!(bucket.requests.load(Ordering::Relaxed) > 60);
}

/// Starts a restore, and kills the command once the members are loading records.
async fn interrupt_restore(ring: &LocalRing, backup: &str) {
    // The restore cannot finish while the first node is paused.
    ctl(ring, &["tasks", "pause", "backup"]).await.success();
    let mut restore = ring_command(ring);
    let mut restore_process = restore.args(["backup", "restore", backup]).spawn().unwrap();
    let admin = format!("http://{}", ring.nodes()[0].addresses().admin);
    let mut node = BackupClient::connect(admin).await.unwrap();
    until_every(Duration::from_millis(2), "the restore has started", async || {
        let progress = node.restoring(RestoringRequest {}).await.unwrap();
        progress.into_inner().restore_id != 0
    })
    .await;
    restore_process.kill().await.unwrap();
    ctl(ring, &["tasks", "resume", "backup"]).await.success();
    let progress = node.restoring(RestoringRequest {}).await.unwrap().into_inner();
    assert_eq!(progress.stage(), Stage::Filling, "{progress:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_resumes_with_the_same_backup_or_is_cancelled_for_another() {
    let old = ring(3, 3, 3, 16).await;
    let lines: Vec<String> = (0..5_000)
        .map(|key| format!("{{\"key\":\"k{key}\",\"value\":\"v{key}\"}}\n"))
        .collect();
    run_with(
        ring_command(&old),
        &["import", "-", "--format", "ndjson", "--merge"],
        lines.concat().as_bytes(),
    )
    .await
    .success();
    let destination = tempfile::tempdir().unwrap();
    let location = destination.path().to_str().unwrap().to_owned();
    let (first, second, latest) = (
        format!("{location}/1"),
        format!("{location}/2"),
        format!("{location}/latest"),
    );
    ctl(&old, &["backup", "create", &location]).await.success();

    let new = ring(3, 1, 2, 8).await;
    interrupt_restore(&new, &latest).await;
    let writer = client(&new).await;
    put(&writer, "meanwhile", "kept", &Context::none()).await;
    // The source cluster keeps taking backups.
    put(&client(&old).await, "k0", "later", &Context::none()).await;
    ctl(&old, &["backup", "create", &location]).await.success();
    let other = ctl(&new, &["backup", "restore", &second]).await;
    assert!(
        other.code == 1 && other.stderr.contains("/1-") && other.stderr.contains("cancel-restore"),
        "{other}"
    );
    let restored = ctl(&new, &["backup", "restore", &latest]).await.success();
    assert!(restored.text().contains("restored backup 1"));
    assert_eq!(values(&writer, "k0").await, ["v0"]);
    assert_eq!(values(&writer, "meanwhile").await, ["kept"]);

    let changed = ring(3, 1, 2, 8).await;
    interrupt_restore(&changed, &first).await;
    let writer = client(&changed).await;
    put(&writer, "meanwhile", "kept", &Context::none()).await;
    ctl(&changed, &["backup", "restore", &second, "--instead"])
        .await
        .success();
    assert_eq!(values(&writer, "k0").await, ["later", "v0"]);
    assert_eq!(values(&writer, "meanwhile").await, ["kept"]);

    let third = ring(3, 1, 2, 8).await;
    interrupt_restore(&third, &first).await;
    let rejected = ctl(&third, &["backup", "cancel-restore"]).await;
    assert!(
        rejected.code == 1 && rejected.stderr.contains("--yes"),
        "{rejected}"
    );
    ctl(&third, &["backup", "cancel-restore", "--yes"])
        .await
        .success();
    let reader = client(&third).await;
    assert_eq!(values(&reader, "k0").await, [""; 0]);
    let no_op = ctl(&third, &["backup", "cancel-restore", "--yes"])
        .await
        .success();
    assert!(no_op.text().contains("no backup is being restored"));
    ctl(&third, &["backup", "restore", &second]).await.success();
    assert_eq!(values(&reader, "k0").await, ["later", "v0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn destination_that_disappears_leaves_the_restore_resumable() {
    let (old, new) = (ring(1, 1, 1, 8).await, ring(1, 1, 1, 8).await);
    let writer = client(&old).await;
    for key in 0..100 {
        put(&writer, &format!("k{key}"), "v", &Context::none()).await;
    }
    let directory = tempfile::tempdir().unwrap();
    let [mounted, unmounted] = ["a", "b"].map(|name| format!("{}/{name}", directory.path().display()));
    ctl(&old, &["backup", "create", &mounted]).await.success();
    ctl(&new, &["tasks", "pause", "backup"]).await.success();
    let restore = ["backup", "restore", &format!("{mounted}/1")];
    let (failed, ()) = tokio::join!(ctl(&new, &restore), async {
        until_every(Duration::from_millis(20), "the restore has started", async || {
            new.status("node-1")
                .await
                .unwrap()
                .not_ready_reason
                .starts_with("restoring")
        })
        .await;
        std::fs::rename(&mounted, &unmounted).unwrap();
        ctl(&new, &["tasks", "resume", "backup"]).await.success();
    });
    assert!(
        failed.code == 1 && failed.stderr.contains("to resume"),
        "{failed}"
    );
    let resumed = ctl(&new, &["backup", "restore", &format!("{unmounted}/1")]).await;
    assert!(
        resumed
            .success()
            .text()
            .contains("restored backup 1: 100 records")
    );
}

/// One file is missing, and another has a corrupt byte.
#[tokio::test(flavor = "multi_thread")]
async fn restore_reports_corrupt_files_and_loses_only_their_records() {
    let old = ring(3, 3, 3, 16).await;
    let writer = client(&old).await;
    for key in 0..400 {
        put(&writer, &format!("k{key}"), "v", &Context::none()).await;
    }
    let destination = tempfile::tempdir().unwrap();
    let location = destination.path().to_str().unwrap().to_owned();
    let (first, second) = (format!("{location}/1"), format!("{location}/2"));
    ctl(&old, &["backup", "create", &location]).await.success();
    let dir = destination.path().join("files");
    let dir = dir.join(&files(&dir)[0]);
    let names = files(&dir);
    let (gone, corrupt) = (&names[0], &names[1]);
    std::fs::remove_file(dir.join(gone)).unwrap();
    let mut bytes = std::fs::read(dir.join(corrupt)).unwrap();
    // The byte is in the first block.
    bytes[20] ^= 1;
    std::fs::write(dir.join(corrupt), bytes).unwrap();

    let verified = ctl(&old, &["backup", "verify", &first]).await;
    assert_eq!(verified.code, 1, "{verified}");
    assert!(
        verified.stderr.contains(gone) && verified.stderr.contains(corrupt),
        "{verified}"
    );
    let created = ctl(&old, &["backup", "create", &location]).await.success();
    assert!(created.text().contains("400 records"));
    ctl(&old, &["backup", "verify", &second]).await.success();

    let new = ring(3, 1, 2, 8).await;
    let restored = ctl(&new, &["backup", "restore", &first, "-o", "json"]).await;
    assert_eq!(restored.code, 1, "{restored}");
    let report: Value = serde_json::from_slice(&restored.stdout).unwrap();
    let missing = report["missing"].as_array().unwrap();
    let lost: u64 = missing.iter().map(|file| file["records"].as_u64().unwrap()).sum();
    assert!(missing.len() == 2 && (2..40).contains(&lost), "{report}");
    let error: Value = serde_json::from_str(restored.stderr.lines().last().unwrap()).unwrap();
    assert_eq!(error["partial_restore"], true, "{restored}");
    let reader = client(&new).await;
    let mut present = 0;
    for key in 0..400 {
        present += values(&reader, &format!("k{key}")).await.len() as u64;
    }
    assert_eq!(present, 400 - lost);

    let repeated = ctl(&new, &["backup", "restore", &first, "-o", "json"]).await;
    assert_eq!(repeated.code, 1, "{repeated}");
    assert_eq!(
        serde_json::from_slice::<Value>(&repeated.stdout).unwrap()["missing"],
        report["missing"]
    );
    let status = ctl(&new, &["status"]).await;
    assert!(
        status.text().contains("was restored without 2 of its files"),
        "{status}"
    );
}

/// A backup is killed like this when its pod runs out of memory.
#[tokio::test(flavor = "multi_thread")]
async fn killed_backup_does_not_block_deletion_and_its_progress_is_reused() {
    let ring = ring(3, 3, 3, 16).await;
    let client = client(&ring).await;
    for key in 0..300 {
        put(&client, &format!("k{key}"), "v", &Context::none()).await;
    }
    let destination = tempfile::tempdir().unwrap();
    let location = destination.path().to_str().unwrap().to_owned();
    ctl(&ring, &["backup", "create", &location]).await.success();
    let old = files(&destination.path().join("files"));
    for key in 0..300 {
        let context = client.get(format!("k{key}")).await.unwrap().context;
        put(&client, &format!("k{key}"), "w", &context).await;
    }
    interrupt_backup(&ring, destination.path()).await;
    // A backup's lease expires after a minute without a heartbeat, so backdate the lease files.
    let leases = destination.path().join("open");
    for lease in files(&leases) {
        let lease = std::fs::File::options()
            .write(true)
            .open(leases.join(lease))
            .unwrap();
        lease
            .set_modified(SystemTime::now() - Duration::from_mins(1))
            .unwrap();
    }
    let deleted = ctl(&ring, &["backup", "delete", &format!("{location}/1"), "--yes"])
        .await
        .success();
    assert!(deleted.text().contains("which freed"));
    assert!(!files(&destination.path().join("files")).contains(&old[0]));
    let created = ctl(&ring, &["backup", "create", &location]).await.success();
    assert!(created.text().contains("300 records"));
    ctl(&ring, &["backup", "verify", &format!("{location}/latest")])
        .await
        .success();
    assert!(files(&destination.path().join("open")).is_empty());
}

/// Without credentials, the command contacts neither the bucket nor the instance metadata service.
#[tokio::test]
async fn missing_cloud_credentials_fail_before_any_request() {
    let bucket = s3::start(|_| None).await;
    for destination in ["s3://acme/demo", "gs://acme/demo", "az://acme/demo"] {
        let mut command = command(&[]);
        command.env_clear().env("AWS_ENDPOINT", &bucket.endpoint);
        let listing = run_with(command, &["backup", "list", destination], b"").await;
        assert!(
            listing.code == 1 && listing.stderr.contains("there are no credentials"),
            "{listing}"
        );
    }
    assert_eq!(bucket.requests.load(Ordering::Relaxed), 0);
}
