//! `bootstrap`, `join` and `finish-upgrade`, on real nodes that start without a cluster.

use dynamo_local::Addresses;
use dynamo_test_cluster::{StandaloneNode, free_addresses, temp_dir};
use dynamo_test_support::until_ok;
use serde_json::json;
use tempfile::TempDir;

use crate::{
    rings::ring_with,
    runner::{RunOutput, run_admin},
};

const CLUSTER_ID: &str = "00112233-4455-6677-8899-aabbccddeeff";
const BOOTSTRAP: &str = "bootstrap --member-id n1 --member n1,zone=a --partitions 8";

/// A node process that is configured only through `dynamoctl`.
pub(crate) struct ManualNode {
    pub(crate) addresses: Addresses,
    _process: StandaloneNode,
    _data: TempDir,
}

impl ManualNode {
    async fn start() -> Self {
        let (addresses, data) = (free_addresses(), temp_dir());
        Self {
            addresses,
            _process: StandaloneNode::start(&[], addresses, &data.path().join("node"), &[]).await,
            _data: data,
        }
    }

    pub(crate) async fn run(&self, line: &str) -> RunOutput {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        run_admin(&self.addresses.admin.to_string(), &arguments).await
    }

    /// Runs a command once the node can propose a ring, which needs a gossip response from every member.
    pub(crate) async fn run_after_gossip(&self, line: &str) -> RunOutput {
        let attempt = async || {
            let output = self.run(line).await;
            if output.stderr.contains("has not reached all members") {
                return Err(output.to_string());
            }
            Ok(output)
        };
        until_ok(line, attempt).await
    }

    /// Repeats the command until it succeeds, and returns its output.
    async fn retry(&self, line: &str) -> String {
        let attempt = async || {
            let output = self.run(line).await;
            (output.code == 0)
                .then(|| output.text())
                .ok_or_else(|| output.to_string())
        };
        until_ok(line, attempt).await
    }
}

/// Starts n1 in zone a, and n2 and n3 in zone b. n3 has joined, but is not in the ring.
pub(crate) async fn ring_with_spare() -> [ManualNode; 3] {
    let (n1, n2, n3) = tokio::join!(ManualNode::start(), ManualNode::start(), ManualNode::start());
    let (seed, peer) = (n1.addresses.peer, n2.addresses.peer);
    let line = format!("{BOOTSTRAP} --cluster-id {CLUSTER_ID} --factor 2 --member n2,zone=b,peer={peer}");
    let created = n1.run(&line).await.success().text();
    assert!(
        created.contains("created") && created.contains("join --cluster-id"),
        "{created}"
    );
    for (node, id) in [(&n2, "n2"), (&n3, "n3")] {
        let line = format!("join --cluster-id {CLUSTER_ID} --member-id {id} --zone b --seed {seed} -o json");
        let json = node.run(&line).await.success().json();
        assert!(
            json["cluster_id"] == CLUSTER_ID && json["joined"] == true,
            "{json}"
        );
    }
    n1.retry("status").await;
    for member in [&n1, &n2] {
        member.retry("change plan --add n3").await;
    }
    [n1, n2, n3]
}

#[tokio::test]
async fn bootstrap_and_join_reject_a_wrong_member_id() {
    let node = ManualNode::start().await;
    let join = format!("join --cluster-id {CLUSTER_ID} --member-id");
    node.run(&format!("{join} n2")).await.success();
    for (line, error) in [
        ("bootstrap --member-id n3 --member n1", "not among the members"),
        (format!("{join} other").as_str(), "FailedPrecondition"),
    ] {
        let output = node.run(line).await;
        assert!(output.code == 1 && output.stderr.contains(error), "{output}");
    }
}

#[tokio::test]
async fn bootstrap_and_join_are_rejected_if_a_member_or_seed_has_another_cluster_id() {
    let n2 = ManualNode::start().await;
    let (peer, addresses, data) = (n2.addresses.peer.to_string(), free_addresses(), temp_dir());
    let seeded = ManualNode {
        addresses,
        _process: StandaloneNode::start(
            &[],
            addresses,
            &data.path().join("node"),
            &[format!("--seed={peer}")],
        )
        .await,
        _data: data,
    };
    let n1 = ManualNode::start().await;
    n2.run(&format!(
        "bootstrap --cluster-id {CLUSTER_ID} --member-id n2 --member n2,zone=a --factor 1 --partitions 8"
    ))
    .await
    .success();
    let join = |cluster_id: &str| format!("join --cluster-id {cluster_id} --member-id n1");
    for (node, line, error) in [
        (
            &n1,
            format!("{BOOTSTRAP} --factor 2 --member n2,zone=b,peer={peer}"),
            "run `dynamoctl join`",
        ),
        (&seeded, format!("{BOOTSTRAP} --factor 1"), "run `dynamoctl join`"),
        (
            &seeded,
            join(&CLUSTER_ID.replace('0', "1")),
            "belongs to another cluster",
        ),
    ] {
        let output = node.run(&line).await;
        assert!(output.code == 1 && output.stderr.contains(error), "{output}");
    }
    seeded.run(&join(CLUSTER_ID)).await.success();
    let plan = n2.retry("change plan --add n1").await;
    assert!(plan.contains("zones change from [a] to [(none), a]"), "{plan}");
}

#[tokio::test]
async fn join_rejects_the_id_of_a_running_member() {
    let ([n1, n2, _n3], node) = tokio::join!(ring_with_spare(), ManualNode::start());
    let seed = n1.addresses.peer;
    let join = |id: &str| format!("join --cluster-id {CLUSTER_ID} --member-id {id} --zone b --seed {seed}");
    for (id, address) in [("n1", seed), ("n2", n2.addresses.peer)] {
        let (output, error) = (node.run(&join(id)).await, format!("already running at {address}"));
        assert!(output.code == 1 && output.stderr.contains(&error), "{output}");
    }
    drop(n2);
    node.retry(&join("n2")).await;
}

#[tokio::test]
async fn bootstrap_and_join_without_tls_are_rejected_if_a_member_requires_tls() {
    let secured = ring_with(1, 1, 1, 8, |settings| settings.tls = true);
    let (secured, node) = tokio::join!(secured, ManualNode::start());
    let peer = secured.nodes()[0].addresses().peer;
    for line in [
        format!("{BOOTSTRAP} --factor 2 --member n2,zone=b,peer={peer}"),
        format!("join --cluster-id {CLUSTER_ID} --member-id n1 --seed {peer}"),
    ] {
        let output = node.run(&line).await;
        assert!(
            output.code == 1 && output.stderr.contains("--security-dir"),
            "{output}"
        );
    }
}

#[tokio::test]
async fn new_cluster_has_a_finished_upgrade_unless_a_flag_says_otherwise() {
    for (flag, is_finished) in [
        ("", true),
        ("--upgrade-finished", true),
        ("--upgrade-unfinished", false),
    ] {
        let node = ManualNode::start().await;
        let created = node.run(&format!("{BOOTSTRAP} --factor 1 -o json {flag}")).await;
        assert_eq!(
            created.success().json()["upgrade_unfinished"],
            !is_finished,
            "{flag}"
        );
        let status = node.retry("status").await;
        assert_eq!(status.contains("upgrade"), !is_finished, "{status}");
        let dry_run = node.run("finish-upgrade").await.success();
        assert_eq!(
            dry_run.text().contains("was finished before"),
            is_finished,
            "{dry_run}"
        );
        let json = node.run("finish-upgrade --yes -o json").await.success().json();
        assert!(
            json["finished"] == true && json["was_finished"] == is_finished,
            "{json}"
        );
    }
}

#[tokio::test]
async fn unfinished_upgrade_is_finished_only_with_confirmation() {
    let admin = crate::admin::start().await;
    let dry_run = run_admin(&admin, &["finish-upgrade"]).await.success();
    assert!(dry_run.text().contains("nothing was changed"), "{dry_run}");
    for (flags, finished, unreached) in [(&[][..], false, json!([])), (&["--yes"], true, json!(["n3"]))] {
        let output = run_admin(&admin, &[&["finish-upgrade", "-o", "json"], flags].concat()).await;
        assert_eq!(
            output.success().json(),
            json!({ "release": "0.1.0", "finished": finished, "was_finished": false, "unreached": unreached })
        );
    }
}

#[tokio::test]
async fn node_that_is_too_old_has_a_status_and_other_commands_name_the_steps() {
    const STEPS: &str = "stop all members, then start them all with this release";
    let admin = crate::admin::start_too_old().await;
    let status = run_admin(&admin, &["status"]).await.success().text();
    assert!(
        status.contains("n1 is too old for a rolling upgrade") && status.contains(STEPS),
        "{status}"
    );
    for line in [
        "finish-upgrade",
        "finish-upgrade --yes",
        "top",
        "slow-requests",
        "bucket set a --rate-limit 5",
        "backup cancel-restore --yes",
    ] {
        let output = run_admin(&admin, &line.split(' ').collect::<Vec<_>>()).await;
        assert!(
            output.code == 1 && output.stderr.contains("older release") && output.stderr.contains(STEPS),
            "{line}: {output}"
        );
    }
    let buckets = run_admin(&admin, &["bucket", "list", "--no-count", "-o", "json"]).await;
    assert_eq!(buckets.success().json()["buckets"], json!([]));
}

#[tokio::test]
async fn node_of_another_cluster_at_a_members_address_counts_as_down() {
    let [n1, n2, _spare] = ring_with_spare().await;
    for number in 0..20 {
        n1.retry(&format!(
            "set key-{number} value --endpoint {}",
            n1.addresses.client
        ))
        .await;
    }
    let (addresses, data) = (n2.addresses, temp_dir());
    drop(n2);
    let foreign = ManualNode {
        addresses,
        _process: StandaloneNode::start(&[], addresses, &data.path().join("node"), &[]).await,
        _data: data,
    };
    foreign
        .run("bootstrap --member-id n2 --member n2 --factor 1 --partitions 8")
        .await
        .success();
    let status = n1.run("status --all").await;
    assert!(
        status.code == 1 && status.text().contains("bootstrapped by mistake"),
        "{status}"
    );
    let destination = temp_dir();
    let backup = n1
        .run(&format!("backup create {} -o json", destination.path().display()))
        .await;
    let backup = backup.success().json();
    assert!(
        backup["records"] == 20 && backup["missing_members"]["n2"].is_string(),
        "{backup}"
    );
}
