//! A user's first minutes: the default local cluster, driven by `curl` and `dynamoctl`.

use std::process::Command;

use dynamo_test_cluster::{ProcessCluster, binary, lock_exclusive};

/// Runs a command that must succeed, and returns its standard output.
fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn http_and_dynamoctl_share_a_key_while_a_zone_is_down() {
    let _exclusive = lock_exclusive().await;
    let mut ring = ProcessCluster::start(6, 3).await;
    let endpoints = ring.endpoints();
    let curl = |args: &[&str]| {
        let url = format!("http://{}/v1/default/alice", endpoints[0]);
        let flags = [
            "--disable",
            "--silent",
            "--show-error",
            "--fail",
            "--noproxy",
            "*",
        ];
        output(Command::new("curl").args(flags).args(args).arg(url))
    };
    let dynamoctl = |args: &[&str]| {
        let mut command = Command::new(binary("dynamoctl"));
        output(command.args(args).env("DYNAMO_ENDPOINT", &endpoints[1]))
    };

    curl(&["-X", "PUT", "-d", "milk"]);
    assert_eq!(dynamoctl(&["get", "alice", "--raw"]), "milk");
    ring.kill("zone-c").await.unwrap();
    dynamoctl(&["modify", "alice", "--", "sed", "s/milk/milk,eggs/"]);
    assert_eq!(curl(&[]), "milk,eggs");
    ring.start_nodes("zone-c").await.unwrap();
    ring.kill("all").await.unwrap();
    ring.start_nodes("all").await.unwrap();
    assert_eq!(dynamoctl(&["get", "alice", "--raw"]), "milk,eggs");
    ring.stop("all").await.unwrap();
}
