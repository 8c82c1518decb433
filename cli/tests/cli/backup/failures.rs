//! Members that fail, or are declared dead, while a backup runs.

use std::process::Stdio;

use dynamo_client::Context;
use dynamo_test_cluster::{ProcessCluster, set_node_config};
use dynamo_test_support::{until, until_ok, within_deadline};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::rings::{client, ctl, put, ring_command, ring_with};

/// Starts four nodes with data that takes seconds to back up.
async fn slow_cluster() -> ProcessCluster {
    let cap = "background: {bytesPerSMax: 65536}";
    let ring = ring_with(4, 3, 3, 8, |settings| set_node_config(settings, cap)).await;
    let (client, value) = (client(&ring).await, "v".repeat(8000));
    for key in 0..200 {
        put(&client, &key.to_string(), &value, &Context::default()).await;
    }
    ring
}

/// Runs a backup that is given only the first node's address, and suspends it for `event`. Returns its summary.
async fn back_up_during(ring: &mut ProcessCluster, event: impl AsyncFnOnce(&mut ProcessCluster)) -> Value {
    let destination = tempfile::tempdir().unwrap();
    let backup = ring_command(ring)
        .env("DYNAMO_ADMIN", ring.nodes()[0].addresses().admin.to_string())
        .args(["backup", "create", "-o", "json"])
        .arg(destination.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    until("the backup has written a file", async || {
        destination.path().join("files").exists()
    })
    .await;
    let pid = Pid::from_raw(backup.id().unwrap().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    event(ring).await;
    kill_process(pid, Signal::CONT).unwrap();
    let output = within_deadline("the backup ends", backup.wait_with_output()).await;
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_is_declared_dead_during_a_backup_stays_missing() {
    let mut ring = slow_cluster().await;
    // A proposal needs a gossip response from every member.
    until_ok("the first node can propose a ring", async || {
        let plan = ctl(&ring, &["change", "plan", "--remove", "node-4"]).await;
        (plan.code == 0).then_some(()).ok_or(plan.to_string())
    })
    .await;
    ring.kill("node-4").await.unwrap();
    let declare_dead = async |ring: &mut ProcessCluster| {
        let commit = ["change", "commit", "--dead", "node-4", "--yes"];
        ctl(ring, &commit).await.success();
    };
    let backup = back_up_during(&mut ring, declare_dead).await;
    assert!(backup["missing_members"]["node-4"].is_string(), "{backup}");
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_is_complete_if_the_only_given_node_crashes() {
    let mut ring = slow_cluster().await;
    let crash = async |ring: &mut ProcessCluster| ring.kill("node-1").await.unwrap();
    let backup = back_up_during(&mut ring, crash).await;
    assert_eq!(backup["complete"], true, "{backup}");
}
