//! The `dynamoctl change` commands for ring transitions, on real nodes.

use std::process::Stdio;

use dynamo_test_support::{until, within_deadline};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::{
    bootstrap::ring_with_spare,
    runner::{command, has_line},
};

#[track_caller]
fn assert_lines(text: &str, lines: &[&str]) {
    for line in lines {
        assert!(has_line(text, line), "{line} in {text}");
    }
}

#[tokio::test]
async fn planned_commit_is_idempotent_and_can_be_watched() {
    let [n1, n2, n3] = ring_with_spare().await;
    let run = async |line: &str| n1.run_after_gossip(line).await.success().text();
    drop(n2);
    // Keeps the transition in progress.
    n3.run("tasks pause transfer").await.success();
    let plan = run("change plan --add n3:b --dead n2").await;
    let lines = [
        "n1 a 1 4 8 0 -",
        "n2 b 1->0 4->0 8->0 0 dead",
        "n3 b 0->1 0->4 0->8 8 joins",
        "moves 8 replica-partitions (minimum 8), about",
        "zone violations 0; 8 partitions",
        "warning: committing this change declares n2 dead",
    ];
    assert_lines(&plan, &lines);
    let (_, commit) = plan.trim_end().split_once("\nnext: dynamoctl ").unwrap();
    let (options, hash) = commit.split_once(" --hash ").unwrap();
    assert_eq!(options, "change commit --add n3:b --dead n2 --epoch 1");
    let ring = format!("epoch 2 (hash {hash})");
    assert_lines(&run(commit).await, &[&format!("the ring of {ring} is proposed")]);
    // The commit is idempotent, so it can be retried after a lost response.
    assert_lines(&run(commit).await, &["was there already"]);

    let mut watch = command(&[n1.addresses.client.to_string()])
        .env("DYNAMO_ADMIN", n1.addresses.admin.to_string())
        .args(["change", "status", "--watch"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut progress = BufReader::new(watch.stderr.take().unwrap()).lines();
    until("the watch reports the pending step", async || {
        progress.next_line().await.unwrap().unwrap() == "epoch 1 -> 2: step synced of n3"
    })
    .await;
    let next = format!("changes to {ring}, 2 members; joins n3; goes n2; dead n2");
    assert_lines(
        &run("change status").await,
        &[&next, "waits for step synced of n3"],
    );
    until("n3 reports its transfers", async || {
        has_line(
            &n3.run("change status").await.text(),
            "has pulled 0 of 8 partitions",
        )
    })
    .await;
    n3.run("tasks resume transfer").await.success();
    let output = within_deadline("the watch ends", watch.wait_with_output())
        .await
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let idle = format!("ring {ring}, 2 members: no change is under way");
    assert_lines(&String::from_utf8_lossy(&output.stdout), &[&idle]);
    assert_lines(&run("change status --watch").await, &[&idle]);
}

#[tokio::test]
async fn rejected_change_reports_the_cause_and_a_remedy() {
    let [n1, _n2, _n3] = ring_with_spare().await;
    for (options, phrases) in [
        (
            "plan --remove n7",
            [
                "cannot plan the change: n7 is not a member",
                "dynamoctl change status",
            ],
        ),
        ("plan --add n9", ["n9 has not joined", "dynamoctl members"]),
        ("commit --add n3", ["no terminal", "--yes"]),
        (
            "commit --add n3 --epoch 2 --hash ab",
            [
                "is based on epoch 2, but the newest ring has epoch 1",
                "plan again",
            ],
        ),
        (
            "commit --add n3 --epoch 1 --hash ab",
            ["not 00000000000000ab", "plan again"],
        ),
    ] {
        let output = n1.run_after_gossip(&format!("change {options}")).await;
        assert_eq!(output.code, 1, "{output}");
        assert_lines(&output.stderr, &phrases);
    }
    for options in ["", "plan", "plan --add N3", "plan --double-partitions --add n3"] {
        assert_eq!(n1.run(&format!("change {options}")).await.code, 64, "{options}");
    }
    let status = n1.run("change status -o json").await.success().json();
    assert_eq!(status["under_way"], false, "{status}");
}

#[tokio::test]
async fn a_commit_waits_until_all_members_read_from_the_ring() {
    let [n1, _n2, _n3] = ring_with_spare().await;
    let run = async |line: &str| n1.run_after_gossip(line).await.success();
    let json = run("change commit --add n3 --yes --wait -o json").await.json();
    assert_eq!((&json["epoch"], &json["proposed"]), (&2.into(), &true.into()));
    assert_eq!(json["plan"]["members"][2]["change"], "joins");
    assert_eq!(json["transition"]["under_way"], false);
    assert_eq!(json["transition"]["base"]["members"], json!(["n1", "n2", "n3"]));
    let text = run("change commit --remove n2 --yes").await.text();
    assert_lines(&text, &["n2 b 1->0", "is proposed", "change status --watch"]);
}

#[tokio::test]
async fn weights_and_partitions_are_taken_from_the_ring() {
    let [n1, _n2, _n3] = ring_with_spare().await;
    let plan = async |options: &str| n1.run(&format!("change plan {options}")).await.success();
    let json = plan("--double-partitions -o json").await.json();
    assert!(json["partitions"] == 16 && json["unchanged"] == false, "{json}");
    let json = plan("--replace n2=n3 -o json").await.json();
    assert_eq!(json["members"][2]["change"], "replaces n2");
    assert_eq!(json["members"][2]["weight_after"], 1);
    let same = plan("--members n1,n2").await.text();
    assert!(
        has_line(&same, "a commit changes nothing") && !same.contains("next:"),
        "{same}"
    );
}

#[tokio::test]
async fn watch_continues_at_another_member_once_the_named_member_is_gone() {
    let [n1, n2, n3] = ring_with_spare().await;
    n3.run("tasks pause transfer").await.success();
    n2.run_after_gossip("change plan --add n3:b --remove n2")
        .await
        .success();
    let mut commit = command(&[n2.addresses.client.to_string()])
        .env("DYNAMO_ADMIN", n2.addresses.admin.to_string())
        .args("change commit --add n3:b --remove n2 --yes --wait".split(' '))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut progress = BufReader::new(commit.stderr.take().unwrap()).lines();
    until("only the new member's step is pending", async || {
        progress.next_line().await.unwrap().unwrap() == "epoch 1 -> 2: step synced of n3"
    })
    .await;
    drop(n2);
    // The command reports the failure of its node before the change can end.
    progress.next_line().await.unwrap().unwrap();
    n1.run("change commit --dead n2 --yes").await.success();
    n3.run("tasks resume transfer").await.success();
    let output = within_deadline("the wait ends", commit.wait_with_output())
        .await
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("no change is under way"), "{output:?}");

    // The dead member may still return with acknowledged writes.
    let destination = tempfile::tempdir().unwrap();
    let create = format!("backup create {} -o json", destination.path().display());
    let backup = n1.run(&create).await.success().json();
    assert!(backup["missing_members"]["n2"].is_string(), "{backup}");
}
