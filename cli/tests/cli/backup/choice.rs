//! The backup that `latest` selects, and the exit code of a restore that restores nothing.

use dynamo_local::LocalRing;
use dynamo_test_support::until;
use tempfile::TempDir;

use crate::{
    rings::{ctl, ring},
    runner::RunOutput,
    support::closed_port,
};

/// Runs a command line in which `DIR` stands for the backup destination.
async fn run(ring: &LocalRing, dir: &TempDir, line: &str) -> RunOutput {
    let line = line.replace("DIR", dir.path().to_str().unwrap());
    ctl(ring, &line.split(' ').collect::<Vec<_>>()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_is_the_clusters_own_backup_or_a_choice_for_the_user() {
    let dir = tempfile::tempdir().unwrap();
    let (production, staging, new) = (
        ring(1, 1, 1, 8).await,
        ring(1, 1, 1, 8).await,
        ring(1, 1, 1, 8).await,
    );
    for (ring, price) in [(&production, "4.50"), (&staging, "0.01")] {
        run(ring, &dir, &format!("set tea {price}")).await.success();
        run(ring, &dir, "backup create DIR").await.success();
    }
    let restore = "backup restore DIR/latest --only default";
    let on_production = async |line| run(&production, &dir, line).await;
    on_production("delete tea").await.success();
    for _ in 0..2 {
        on_production(restore).await.success();
        assert_eq!(on_production("get tea --raw").await.text(), "4.50");
    }
    assert_eq!(
        on_production("backup verify DIR/latest -o json").await.json()["number"],
        1
    );

    for line in [restore, "backup restore DIR/latest", "backup verify DIR/latest"] {
        let refused = run(&new, &dir, line).await;
        let is_listed = |number| refused.stderr.contains(&format!("backup {number}: cluster"));
        assert!(refused.code == 1 && is_listed(1) && is_listed(2), "{refused}");
    }

    // Neither a key with another value nor a backup from after the deletion restores anything.
    on_production("set tea 5.00").await.success();
    let kept = on_production(restore).await;
    assert!(kept.code == 1 && kept.stderr.contains("--replace"), "{kept}");
    on_production("delete tea").await.success();
    on_production("backup create DIR").await.success();
    let empty = on_production(restore).await;
    assert!(
        empty.code == 1 && empty.stderr.contains("an earlier one"),
        "{empty}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_without_one_member_is_complete_unless_a_bucket_has_a_write_quorum_of_one() {
    let (mut ring, dir) = (ring(3, 3, 3, 8).await, tempfile::tempdir().unwrap());
    run(&ring, &dir, "backup create DIR").await.success();
    ring.kill("node-3").await.unwrap();
    run(&ring, &dir, "set tuesday 2").await.success();
    let created = run(&ring, &dir, "backup create DIR -o json")
        .await
        .success()
        .json();
    assert!(
        created["complete"] == true && created["missing_members"]["node-3"].is_string(),
        "{created}"
    );
    run(
        &ring,
        &dir,
        "backup restore DIR/latest --only default --into copy",
    )
    .await
    .success();
    assert_eq!(run(&ring, &dir, "get tuesday -b copy --raw").await.text(), "2");

    run(&ring, &dir, "set wednesday 3").await.success();
    run(&ring, &dir, "backup create DIR").await.success();
    run(&ring, &dir, "set wednesday wrong").await.success();
    let kept = run(&ring, &dir, "backup restore DIR/latest --only default").await;
    assert!(
        kept.code == 1 && kept.stderr.contains("1 keys exist with other values"),
        "{kept}"
    );

    run(&ring, &dir, "set wednesday 3 --ttl 1h").await.success();
    let expiring = run(&ring, &dir, "backup restore DIR/latest --only default").await;
    assert!(
        expiring.code == 1 && expiring.stderr.contains("1 keys exist"),
        "{expiring}"
    );

    run(&ring, &dir, "bucket set fast -w 1").await.success();
    let incomplete = run(&ring, &dir, "backup create DIR -o json").await;
    assert!(
        incomplete.code == 1 && incomplete.json()["complete"] == false,
        "{incomplete}"
    );
    let refused = run(&ring, &dir, "backup verify DIR/latest").await;
    assert!(
        refused.code == 1 && refused.stderr.contains("number 4, is incomplete"),
        "{refused}"
    );
    run(&ring, &dir, "backup create DIR --allow-incomplete")
        .await
        .success();
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_full_restore_succeeds_only_while_the_backups_values_are_in_place() {
    let (old, new, dir) = (
        ring(1, 1, 1, 8).await,
        ring(1, 1, 1, 8).await,
        tempfile::tempdir().unwrap(),
    );
    for line in [
        "set alice milk",
        "bucket set n --conflict counter",
        "update counter k 3 -b n",
        "backup create DIR",
    ] {
        run(&old, &dir, line).await.success();
    }
    let restore = "backup restore DIR/latest";
    run(&new, &dir, restore).await.success();
    for (change, changed_key) in [
        ("set bob eggs", None),
        ("delete alice", Some("\"alice\"")),
        ("set alice tea", Some("\"alice\"")),
        ("set alice milk", None),
        ("update counter k 1 -b n", Some("\"k\" of bucket \"n\"")),
    ] {
        run(&new, &dir, change).await.success();
        let repeated = run(&new, &dir, restore).await;
        assert_eq!(
            repeated.code,
            i32::from(changed_key.is_some()),
            "{change}: {repeated}"
        );
        assert!(
            changed_key.is_none_or(|key| repeated.stderr.contains(key)),
            "{repeated}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_warns_if_the_given_address_is_dead_or_another_clusters() {
    let (own, other) = tokio::join!(ring(1, 1, 1, 8), ring(1, 1, 1, 8));
    let dir = tempfile::tempdir().unwrap();
    run(&own, &dir, "backup create DIR").await.success();
    for (endpoint, warning) in [
        (own.endpoints().remove(0), None),
        (other.endpoints().remove(0), Some("has the ID")),
        (closed_port(), Some("cannot be reached")),
    ] {
        let line = format!("--endpoint {endpoint} backup verify DIR/latest");
        let stderr = run(&own, &dir, &line).await.success().stderr;
        assert_eq!(stderr.contains("warning"), warning.is_some(), "{stderr}");
        assert!(stderr.contains(warning.unwrap_or_default()), "{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_restore_fails_if_all_keys_have_expired_and_reports_a_backup_without_keys() {
    let (old, first, second) = tokio::join!(ring(1, 1, 1, 8), ring(1, 1, 1, 8), ring(1, 1, 1, 8));
    let dir = tempfile::tempdir().unwrap();
    for line in [
        "set gone v",
        "delete gone",
        "backup create DIR",
        "set session v --ttl 5s",
        "backup create DIR",
    ] {
        run(&old, &dir, line).await.success();
    }
    until("the session has expired", async || {
        run(&old, &dir, "get session").await.code == 2
    })
    .await;
    for _ in 0..2 {
        let empty = run(&first, &dir, "backup restore DIR/1").await.success();
        assert_eq!(
            empty.text(),
            "backup 1 is of a cluster without keys, so it restores only bucket policies\n"
        );
        let expired = run(&second, &dir, "backup restore DIR/2").await;
        assert!(
            expired.code == 1
                && expired.stdout.is_empty()
                && expired.stderr.contains("all keys of backup 2 have expired"),
            "{expired}"
        );
    }
    run(&second, &dir, "set session new").await.success();
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_delete_and_prune_name_the_backups_cluster() {
    let (production, staging, new) = tokio::join!(ring(1, 1, 1, 8), ring(1, 1, 1, 8), ring(1, 1, 1, 8));
    let (dir, mut ids) = (tempfile::tempdir().unwrap(), Vec::new());
    for ring in [&production, &staging] {
        run(ring, &dir, "set k v").await.success();
        let created = run(ring, &dir, "backup create DIR -o json").await.json();
        ids.push(created["cluster_id"].as_str().unwrap().to_owned());
    }
    let source = |number: usize| format!("backup {number} is from cluster {}, begun 20", ids[number - 1]);
    for (ring, number, options, warning) in [
        (&production, 1, " --only default -b default", None),
        (
            &production,
            2,
            " --only default",
            Some("whose own newest backup is 1"),
        ),
        (&production, 1, " --only default -b copy", Some("--into")),
        (&new, 2, " -b prices", Some("pass --only prices")),
        (&new, 2, "", None),
    ] {
        let line = format!("backup restore DIR/{number}{options}");
        let stderr = run(ring, &dir, &line).await.success().stderr;
        assert!(stderr.contains(&source(number)), "{stderr}");
        assert_eq!(
            stderr.matches("warning").count(),
            usize::from(warning.is_some()),
            "{stderr}"
        );
        assert!(stderr.contains(warning.unwrap_or_default()), "{stderr}");
    }

    let unconfirmed = run(&staging, &dir, "backup delete DIR/1").await;
    assert!(
        unconfirmed.code == 1 && unconfirmed.stderr.contains(&source(1)),
        "{unconfirmed}"
    );
    let line = format!("--endpoint {} backup delete DIR/1 --yes", staging.endpoints()[0]);
    let deleted = run(&staging, &dir, &line).await.success();
    assert!(
        deleted.text().starts_with("deleted backup 1, which freed")
            && deleted.stderr.contains(&source(1))
            && deleted.stderr.contains(&format!("has the ID {}", ids[1])),
        "{deleted}"
    );
    let pruned = run(&staging, &dir, "backup create DIR --keep 1").await.success();
    let note = format!("pruning 1 backup of cluster {}, begun 20", ids[1]);
    assert!(pruned.stderr.contains(&note), "{pruned}");
}
