//! Pruning with `backup create --keep`, against a real node.

use dynamo_backup::Backup;
use dynamo_local::LocalRing;
use tempfile::TempDir;

use crate::{
    rings::{ctl, files, ring},
    runner::RunOutput,
};

/// Runs a command line in which `DIR` is the backup destination.
async fn run(ring: &LocalRing, dir: &TempDir, line: &str) -> RunOutput {
    let line = line.replace("DIR", dir.path().to_str().unwrap());
    ctl(ring, &line.split(' ').collect::<Vec<_>>()).await.success()
}

async fn numbers(ring: &LocalRing, dir: &TempDir) -> Vec<u64> {
    let listing = run(ring, dir, "backup list DIR -o json").await.json();
    let backups = listing["backups"].as_array().unwrap().iter();
    backups.map(|backup| backup["number"].as_u64().unwrap()).collect()
}

#[tokio::test]
async fn backups_after_a_mass_deletion_prune_the_last_full_backup_only_if_forced() {
    let (ring, dir) = (ring(1, 1, 1, 8).await, tempfile::tempdir().unwrap());
    let run = async |line: &str| run(&ring, &dir, line).await;
    run("put k v").await;
    run("backup create DIR").await;
    run("delete --all --yes").await;
    let created = run("backup create DIR --keep 1 -o json").await.json();
    assert_eq!(created["records"], 1, "the tombstone is a record");
    let withheld = created["prune_withheld"].as_str().unwrap();
    assert!(
        withheld.contains("backup 1,") && withheld.contains("dynamoctl backup delete"),
        "{withheld}"
    );
    assert!(run("backup create DIR --keep 1").await.text().contains(withheld));
    assert_eq!(numbers(&ring, &dir).await, [1, 3]);

    let forced = run("backup create DIR --keep 1 --force-prune -o json")
        .await
        .json();
    assert_eq!(forced.get("prune_withheld"), None);
    assert_eq!(numbers(&ring, &dir).await, [4]);
}

#[tokio::test]
async fn resumed_backup_does_not_displace_a_backup_that_started_later() {
    let (ring, dir) = (ring(1, 1, 1, 8).await, tempfile::tempdir().unwrap());
    let run = async |line: &str| run(&ring, &dir, line).await;
    run("put old v").await;
    run("backup create DIR").await;
    // Turn the backup into one that was killed just before its publication.
    let manifests = dir.path().join("backups");
    let manifest = manifests.join(files(&manifests).remove(0));
    let id = Backup::decode("", &std::fs::read(&manifest).unwrap()).unwrap().id;
    std::fs::create_dir_all(dir.path().join("open")).unwrap();
    std::fs::rename(manifest, dir.path().join("open").join(&id)).unwrap();

    run("put new v").await;
    run("backup create DIR").await;
    run(&format!("backup create DIR --keep 1 --resume {id}")).await;
    assert_eq!(numbers(&ring, &dir).await, [2, 1]);
    assert_eq!(run("backup verify DIR/latest -o json").await.json()["records"], 2);
}

#[tokio::test]
async fn empty_replacement_is_neither_backed_up_for_the_old_cluster_nor_restored_as_latest() {
    let (old, new, dir) = (
        ring(1, 1, 1, 8).await,
        ring(1, 1, 1, 8).await,
        tempfile::tempdir().unwrap(),
    );
    run(&old, &dir, "put k v").await;
    let status = run(&old, &dir, "status -o json").await.json();
    let (id, path) = (
        status["nodes"][0]["cluster_id"].as_str().unwrap(),
        dir.path().to_str().unwrap(),
    );
    let create = ["backup", "create", path, "--cluster-id", id];
    ctl(&old, &create).await.success();
    assert!(ctl(&new, &create).await.stderr.contains("is meant for"));
    assert_eq!(numbers(&new, &dir).await, [1]);

    run(&new, &dir, "put probe v").await;
    run(&new, &dir, "delete --all --yes").await;
    run(&new, &dir, "backup create DIR").await;
    let restored = ctl(&new, &["backup", "restore", &format!("{path}/latest")]).await;
    assert!(
        restored.code == 1 && restored.stderr.contains("empty backup of this same cluster"),
        "{restored}"
    );
}

#[tokio::test]
async fn backup_of_a_partly_restored_bucket_does_not_prune_the_full_backup() {
    let (ring, dir) = (ring(1, 1, 1, 8).await, tempfile::tempdir().unwrap());
    let run = async |line: &str| run(&ring, &dir, line).await;
    let rows: Vec<String> = (0..2000).map(|key| format!("k{key},v")).collect();
    std::fs::write(
        dir.path().join("keys.csv"),
        format!("key,value\n{}\n", rows.join("\n")),
    )
    .unwrap();
    run("import DIR/keys.csv --merge").await;
    let created = run("backup create DIR -o json").await.json();
    run("delete --all --yes").await;
    // Restore only the first 14 of 256 slices, as an interrupted command does.
    let data = dir.path().join("files").join(created["id"].as_str().unwrap());
    for file in &files(&data) {
        if file.as_str() >= "0e" {
            std::fs::remove_file(data.join(file)).unwrap();
        }
    }
    let first = format!("{}/1", dir.path().display());
    let restored = ctl(&ring, &["backup", "restore", &first, "--only", "default"]).await;
    assert!(
        restored.stderr.contains("everything else was restored"),
        "{restored}"
    );
    run("backup create DIR --keep 1").await;
    assert_eq!(numbers(&ring, &dir).await, [1, 2]);
}

#[tokio::test]
async fn deleting_an_absent_backup_frees_files_only_after_an_interrupted_deletion() {
    let (ring, dir) = (ring(1, 1, 1, 8).await, tempfile::tempdir().unwrap());
    run(&ring, &dir, "put k v").await;
    run(&ring, &dir, "backup create DIR").await;
    std::fs::remove_dir_all(dir.path().join("backups")).unwrap();
    std::fs::create_dir_all(dir.path().join("pruning")).unwrap();
    let first = format!("{}/1", dir.path().display());
    for (intent, remaining) in [("unrelated", 1), ("deleting these backup files\n", 0)] {
        std::fs::write(dir.path().join("pruning/0000000a"), intent).unwrap();
        let deleted = ctl(&ring, &["backup", "delete", &first, "--yes"]).await;
        assert_eq!(files(&dir.path().join("files")).len(), remaining, "{deleted}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn backup_under_nohup_survives_a_hangup() {
    use tokio::process::Command;
    let (ring, dir) = (ring(1, 1, 1, 8).await, tempfile::tempdir().unwrap());
    for line in ["put k v", "bucket set marker --ttl 1s", "tasks pause backup"] {
        run(&ring, &dir, line).await;
    }
    let mut process = Command::new("nohup")
        .args([env!("CARGO_BIN_EXE_dynamoctl"), "backup", "create"])
        .arg(dir.path())
        .env("DYNAMO_ADMIN", ring.nodes()[0].addresses().admin.to_string())
        .stdout(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    // The command installs its signal handlers before it lists the policies.
    let leases = dir.path().join("open");
    dynamo_test_support::eventually("the lease has the policies", || {
        files(&leases)
            .iter()
            .any(|file| std::fs::read_to_string(leases.join(file)).is_ok_and(|text| text.contains("marker")))
    })
    .await;
    let kill = format!("kill -HUP {}", process.id().unwrap());
    assert!(
        Command::new("sh")
            .args(["-c", &kill])
            .status()
            .await
            .unwrap()
            .success()
    );
    run(&ring, &dir, "tasks resume backup").await;
    assert!(process.wait().await.unwrap().success());
}
