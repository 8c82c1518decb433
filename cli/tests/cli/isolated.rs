//! Bucket policies and bulk commands while members are cut off from their peers.

use std::process::Stdio;

use dynamo_local::LocalRing;
use dynamo_test_support::until;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::{
    admin,
    rings::{ctl, ring, ring_command, ring_with},
    runner::run_admin,
};

#[tokio::test]
async fn policies_are_read_and_changed_at_a_member_that_is_not_isolated() {
    let connected = admin::start().await;
    let isolated = admin::start_isolated("").await;
    let knows_peer = admin::start_isolated(&connected).await;
    let both = format!("{isolated},{connected}");
    let list = async |addresses: &str| {
        run_admin(addresses, &["bucket", "list", "--no-count"])
            .await
            .success()
    };

    run_admin(&both, &["bucket", "set", "carts", "--conflict", "set"])
        .await
        .success();
    for addresses in [&connected, &both, &knows_peer] {
        let listed = list(addresses).await;
        assert!(
            listed.text().contains("carts") && listed.stderr.is_empty(),
            "{listed}"
        );
    }
    let outdated = list(&isolated).await;
    assert!(!outdated.text().contains("carts"), "{outdated}");
    assert!(outdated.stderr.contains("may be outdated"), "{outdated}");

    run_admin(&both, &["bucket", "delete-policy", "carts", "--force"])
        .await
        .success();
    assert!(!list(&connected).await.text().contains("carts"));
}

#[tokio::test]
async fn status_prefers_a_given_member_that_is_not_isolated() {
    let connected = admin::start().await;
    let isolated = admin::start_isolated(&connected).await;
    let both = format!("{isolated},{connected}");
    for (addresses, expected) in [(&both, "n1"), (&isolated, "isolated")] {
        let status = run_admin(addresses, &["status", "-o", "json"]).await;
        assert_eq!(status.json()["nodes"][0]["member_id"], expected, "{status}");
    }
}

/// The two members of the remaining zone would accept the writes, with a sloppy quorum.
#[tokio::test]
async fn imports_and_restores_write_nothing_through_an_isolated_zone() {
    let mut ring = ring(6, 3, 3, 8).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().display();
    std::fs::write(directory.path().join("views.csv"), "key,value\nhome,100\n").unwrap();
    for line in [
        "bucket set views --conflict counter",
        "-b views update counter home",
        &format!("backup create {path}/backups"),
    ] {
        ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await.success();
    }
    for node in ["node-2", "node-3", "node-5", "node-6"] {
        ring.kill(node).await.unwrap();
    }
    let list = async || ctl(&ring, &["bucket", "list", "--no-count"]).await.success();
    until("the zone is isolated", async || {
        list().await.stderr.contains("may be outdated")
    })
    .await;

    for (line, cause) in [
        (
            format!("backup restore {path}/backups/1 --only views --into copy"),
            "cannot reach most of its peers",
        ),
        (
            format!("-b copy import {path}/views.csv --merge --give-up-after 1s --timeout 1s"),
            "cannot read the bucket's policy",
        ),
        // The zone's copy is no evidence that the key still exists.
        (
            format!("-b views import {path}/views.csv --give-up-after 1s --timeout 1s"),
            "could not store 1 records",
        ),
    ] {
        let output = ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await;
        assert!(output.code == 1 && output.stderr.contains(cause), "{output}");
    }
    assert!(!list().await.text().contains("copy"));
}

/// The two members of the remaining zone would acknowledge the deletes, and with W = 3 the listing needs no others.
#[tokio::test]
async fn bulk_delete_needs_a_majority_of_the_primaries() {
    let mut ring = ring_with(6, 3, 3, 8, |settings| {
        (settings.read_quorum, settings.write_quorum) = (Some(1), Some(3));
    })
    .await;
    ctl(&ring, &["-b", "carts", "put", "cart", "1"]).await.success();
    for node in ["node-2", "node-3", "node-5", "node-6"] {
        ring.kill(node).await.unwrap();
    }
    let delete = ["-b", "carts", "delete", "--prefix=cart", "--yes", "--w", "2"];
    let mut command = ring_command(&ring);
    command.args(delete).args(["--timeout", "1s"]);
    let mut child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut stderr = String::new();
    while !stderr.contains("the cluster cannot delete all keys now") {
        let line = lines.next_line().await.unwrap();
        stderr += &line.unwrap_or_else(|| panic!("the command ended without a retry: {stderr}"));
    }
    assert!(stderr.contains("the write needs pw = 2"), "{stderr}");
}

#[tokio::test]
async fn restore_stops_if_its_member_has_just_become_isolated() {
    let mut ring = ring(3, 3, 3, 8).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().display();
    for line in [
        "bucket set views --conflict counter",
        "-b views update counter home",
        &format!("backup create {path}"),
    ] {
        ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await.success();
    }
    let restore = async |ring: &LocalRing, into: &str| {
        let line = format!("backup restore {path}/1 --only views --into {into} --give-up-after 10s");
        ctl(ring, &line.split(' ').collect::<Vec<_>>()).await
    };
    ring.kill("node-3").await.unwrap();
    restore(&ring, "first").await.success();
    ring.kill("node-2").await.unwrap();
    let output = restore(&ring, "second").await;
    assert!(
        output.code == 1 && output.stderr.contains("cannot reach most of its peers"),
        "{output}"
    );
}
