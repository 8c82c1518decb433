//! Renewing and keeping the expiry of a value.

use dynamo_local::LocalRing;
use serde_json::Value;

use crate::rings::{ctl, ring};

const HOUR_MS: u64 = 3_600_000;

fn context_flag(output: &Value) -> String {
    format!("--context={}", output["context"].as_str().unwrap())
}

#[tokio::test]
async fn values_are_renewed_or_keep_their_expiry() {
    let ring = ring(1, 1, 1, 8).await;
    let run = async |line: &str| ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await;
    let get = async || run("get 7 -o json").await.success().json();
    let expiry = async || get().await["versions"][0]["expires_at_ms"].as_u64().unwrap();
    run("put 7 alice --ttl 1h").await.success();
    let original = expiry().await;

    for condition in ["", " --if-unchanged"] {
        let context = context_flag(&get().await);
        run(&format!("put 7 bob --keep-ttl {context}{condition}"))
            .await
            .success();
        assert_eq!(expiry().await, original, "{condition}");
    }
    assert_eq!(run("get 7 --touch 3h --raw").await.success().text(), "bob");
    assert!(expiry().await > original + HOUR_MS);

    // A write that has not seen the logout must not be renewed.
    let context = context_flag(&get().await);
    run("delete 7 --force").await.success();
    run(&format!("put 7 bob {context}")).await.success();
    for renewal in ["get 7 --touch 1h", "touch 7 --ttl 1h"] {
        assert_eq!(run(renewal).await.code, 2, "{renewal}");
    }
    assert_eq!(get().await["deleted_concurrently"], true);
}

#[tokio::test]
async fn counter_keeps_its_initial_ttl() {
    let ring = ring(1, 1, 1, 8).await;
    let run = async |line: &str| ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await;
    let expiry = async || {
        let record = run("-b limits export").await.success().json();
        record["expires_at_ms"].as_u64().unwrap()
    };
    run("bucket ensure limits --conflict counter").await.success();
    run("-b limits update counter a --initial-ttl 1h").await.success();
    let original = expiry().await;
    for flag in ["", " --initial-ttl 9h"] {
        run(&format!("-b limits update counter a{flag}")).await.success();
        assert_eq!(expiry().await, original, "{flag}");
    }
    run("-b limits update counter a --ttl 3h").await.success();
    assert!(expiry().await > original + HOUR_MS);

    let other = run("bucket ensure limits --conflict counter --ttl 1h")
        .await
        .success();
    assert!(other.text().contains("keeps its TTL (never)"), "{other}");
}

#[tokio::test]
async fn keeping_the_expiry_of_a_removed_ttl_does_not_make_it_the_values_own() {
    let ring = ring(1, 1, 1, 8).await;
    for line in [
        "bucket set views --conflict counter --ttl 1h",
        "-b views update counter home",
        "bucket set views --ttl never",
    ] {
        ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await.success();
    }
    for (flags, expires) in [(&["--initial-ttl", "9h"][..], true), (&[], false)] {
        let update = [&["-b", "views", "update", "counter", "home"], flags].concat();
        ctl(&ring, &update).await.success();
        let record = ctl(&ring, &["-b", "views", "export"]).await.success().json();
        assert_eq!(record["expires_at_ms"].is_u64(), expires, "{flags:?}");
    }
}

#[tokio::test]
async fn import_reports_expiring_records_with_a_remedy_that_works() {
    let ring = ring(1, 1, 1, 8).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("export.ndjson");
    let path = file.display();
    let run = async |line: &str| ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await.success();
    for (conflict, write) in [
        ("counter", "update counter home"),
        ("siblings", "put home 1"),
        ("lww", "put home 1"),
    ] {
        for line in [
            format!("bucket set {conflict} --conflict {conflict} --ttl 1h"),
            format!("-b {conflict} {write}"),
            format!("bucket set {conflict} --ttl never"),
            format!("-b {conflict} export {path}"),
            format!("-b {conflict} delete home"),
        ] {
            run(&line).await;
        }
        let imported = run(&format!("-b {conflict} import {path}")).await;
        assert!(imported.stderr.contains("1 stored records expire"), "{imported}");

        let mut record = run(&format!("-b {conflict} export")).await.json();
        record.as_object_mut().unwrap().remove("expires_at_ms").unwrap();
        std::fs::write(&file, format!("{record}\n")).unwrap();
        let imported = run(&format!("-b {conflict} import {path} --overwrite")).await;
        assert!(!imported.stderr.contains("expire"), "{imported}");
        assert_eq!(run(&format!("-b {conflict} export")).await.json(), record);
    }
}

#[tokio::test]
async fn restores_do_not_undo_the_removal_of_a_ttl() {
    let (old, new, prepared) = tokio::join!(ring(1, 1, 1, 8), ring(1, 1, 1, 8), ring(1, 1, 1, 8));
    let destination = tempfile::tempdir().unwrap();
    let path = destination.path().display();
    let run = async |ring: &LocalRing, line: &str| {
        let output = ctl(ring, &line.split(' ').collect::<Vec<_>>()).await;
        output.success()
    };
    let expires = async |ring: &LocalRing, bucket: &str, key: &str| {
        let record = run(ring, &format!("-b {bucket} export --prefix {key}")).await;
        record.json()["expires_at_ms"].is_u64()
    };
    for line in [
        "bucket set views --conflict counter --ttl 1h",
        "-b views update counter before",
        &format!("backup create {path}"),
        "bucket set views --ttl never",
        "-b views update counter after --ttl 1h",
        &format!("backup create {path}"),
    ] {
        run(&old, line).await;
    }

    let assert_update_removes_only_the_buckets_ttl = async |ring: &LocalRing, bucket: &str| {
        assert!(
            expires(ring, bucket, "before").await,
            "{bucket}: an idle value keeps its expiry"
        );
        run(ring, &format!("-b {bucket} update counter before")).await;
        assert!(!expires(ring, bucket, "before").await, "{bucket}");
        run(ring, &format!("-b {bucket} update counter after")).await;
        assert!(
            expires(ring, bucket, "after").await,
            "{bucket}: a value keeps its own TTL"
        );
    };

    run(&new, &format!("backup restore {path}/2")).await;
    assert_update_removes_only_the_buckets_ttl(&new, "views").await;

    // The application has created the bucket before a full restore.
    run(&prepared, "bucket ensure views --conflict counter").await;
    let restored = run(&prepared, &format!("backup restore {path}/2")).await;
    assert!(!restored.stderr.contains("polic"), "{restored}");
    let repeat = async || run(&prepared, &format!("backup restore {path}/2")).await;
    assert!(repeat().await.text().contains("nothing was changed"));
    // The policy lacks the removal, as after an interrupted restore.
    run(&prepared, "bucket delete-policy views --force").await;
    run(&prepared, "bucket set views --conflict counter").await;
    assert!(repeat().await.text().contains("policies are now restored"));
    assert_update_removes_only_the_buckets_ttl(&prepared, "views").await;

    // The removal is recorded only in the backup.
    run(&old, &format!("backup restore {path}/2 --only views --into copy")).await;
    assert_update_removes_only_the_buckets_ttl(&old, "copy").await;

    // The application has created the bucket without a TTL, and may have written to it.
    for (backup, key) in [
        (1, None),
        (2, None),
        (1, Some("permanent")),
        (2, Some("permanent")),
    ] {
        let bucket = format!("ensured-{backup}-{}", key.unwrap_or("empty"));
        run(&old, &format!("bucket ensure {bucket} --conflict counter")).await;
        if let Some(key) = key {
            run(&old, &format!("-b {bucket} update counter {key}")).await;
        }
        let restore = format!("backup restore {path}/{backup} --only views --into {bucket}");
        let restored = run(&old, &restore).await;
        assert!(!restored.stderr.contains("expiry"), "{restored}");
        if backup == 1 {
            run(&old, &format!("-b {bucket} update counter after --ttl 1h")).await;
        }
        assert_update_removes_only_the_buckets_ttl(&old, &bucket).await;
    }

    // The restore does not change how updates treat the values that the bucket already has.
    for backup in [1, 2] {
        let bucket = format!("windows-{backup}");
        run(&old, &format!("bucket ensure {bucket} --conflict counter")).await;
        run(&old, &format!("-b {bucket} update counter window --ttl 1h")).await;
        let restore = format!("backup restore {path}/{backup} --only views --into {bucket}");
        let restored = run(&old, &restore).await;
        assert!(restored.stderr.contains("keep that expiry"), "{restored}");
        run(&old, &format!("-b {bucket} update counter window")).await;
        assert!(expires(&old, &bucket, "window").await, "{bucket}");
    }

    // The removal is recorded only in the cluster.
    run(&old, "-b views delete before").await;
    run(&old, &format!("backup restore {path}/1 --only views")).await;
    assert_update_removes_only_the_buckets_ttl(&old, "views").await;
}
