//! The commands for data types, buckets and replica maintenance, as users and scripts see them.

use crate::admin;
use crate::rings::ring;
use crate::runner::{command, has_line, run, run_admin, run_with};
use crate::support::{self, Action, Cluster, FakeNode, SeenRequest};

#[tokio::test]
async fn data_types_are_updated_and_shown() {
    let cluster = Cluster::start(3).await;
    run(&cluster, &["update", "counter", "page", "+2"])
        .await
        .success();
    run(&cluster, &["update", "counter", "page", "-5"])
        .await
        .success();
    run(&cluster, &["update", "counter", "page"]).await.success();
    let stdout = run(&cluster, &["get", "page"]).await.success().text();
    assert!(has_line(&stdout, "counter -2"), "{stdout}");
    assert_eq!(
        run(&cluster, &["get", "page", "--raw"]).await.success().text(),
        "-2"
    );
    let json = run(&cluster, &["get", "page", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(
        json["typed"],
        serde_json::json!({ "type": "counter", "value": -2 })
    );
    // A removal without a context reads the key first. The fake node rejects removals that have no context.
    run(&cluster, &["update", "set", "tags", "--add", "a", "--add", "b"])
        .await
        .success();
    let json = run(
        &cluster,
        &[
            "update", "set", "tags", "--add", "c", "--remove", "b", "-o", "json",
        ],
    )
    .await
    .success()
    .json();
    assert_eq!(
        (json["key"].as_str(), json["zones"].as_u64()),
        (Some("tags"), Some(2))
    );
    let updates: Vec<_> = cluster.nodes.iter().flat_map(FakeNode::seen).collect();
    let context = |expected: &str| {
        updates.iter().any(
            |seen| matches!(seen, SeenRequest::Update { key, context, .. } if key == "tags" && context == expected),
        )
    };
    assert!(context("") && context("ctx:1"), "{updates:?}");
    let json = run(&cluster, &["get", "tags", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(
        json["typed"]["members"],
        serde_json::json!([{ "value": "a" }, { "value": "c" }])
    );
    let raw = run(&cluster, &["get", "tags", "--raw"]).await;
    assert!(raw.code == 1 && raw.stderr.contains("it is a set"), "{raw}");
    // A removal from a missing key fails, unless the update also adds an element.
    let absent = run(&cluster, &["update", "set", "none", "--remove", "a"]).await;
    assert_eq!(absent.code, 2, "{absent}");
    run(
        &cluster,
        &["update", "set", "none", "--add", "a", "--remove", "b"],
    )
    .await
    .success();
    run(&cluster, &["update", "flag", "dark", "enable"])
        .await
        .success();
    assert!(has_line(
        &run(&cluster, &["get", "dark"]).await.success().text(),
        "flag enabled"
    ));
    run(&cluster, &["update", "flag", "dark", "disable"])
        .await
        .success();
    assert_eq!(
        run(&cluster, &["get", "dark", "--raw"]).await.success().text(),
        "false"
    );
    run(&cluster, &["update", "register", "motto", "carpe diem"])
        .await
        .success();
    assert_eq!(
        run(&cluster, &["get", "motto", "--raw"]).await.success().text(),
        "carpe diem"
    );
    for arguments in [
        ["update", "map", "user", "visits", "--increment", "-3"].as_slice(),
        &["update", "map", "user", "tags", "--add", "x", "--add", "y"],
        &["update", "map", "user", "mail", "--enable"],
        &["update", "map", "user", "name", "--register", "Alice"],
        &["update", "map", "user", "gone", "--enable"],
        &["update", "map", "user", "gone", "--drop"],
    ] {
        run(&cluster, arguments).await.success();
    }
    let stdout = run(&cluster, &["get", "user"]).await.success().text();
    for line in [
        "visits counter -3",
        "tags set x",
        "tags set y",
        "mail flag enabled",
        "name register Alice",
    ] {
        assert!(has_line(&stdout, line), "{line} in {stdout}");
    }
    assert!(!stdout.contains("gone"), "{stdout}");
    let json = run(&cluster, &["get", "user", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(
        json["typed"]["fields"][0],
        serde_json::json!({ "name": "visits", "type": "counter", "value": -3 })
    );
}

#[tokio::test]
async fn update_retried_with_the_same_op_id_is_applied_once() {
    let cluster = Cluster::start(3).await;
    // Retries within one run reuse the op ID, and a script can reuse it in another run.
    cluster.nodes[0].script([Action::ServeThenFail(support::partial(1))]);
    let endpoint = [cluster.nodes[0].address.clone()];
    let id = "00112233445566778899aabbccddeeff";
    for _ in 0..2 {
        let arguments = ["update", "counter", "page", "+2", "--op-id", id];
        run_with(command(&endpoint), &arguments, b"").await.success();
    }
    let ids = cluster.nodes[0].op_ids();
    assert!(
        ids.len() == 3 && ids.iter().all(|id| *id == ids[0] && id[1] == 0x11),
        "{ids:?}"
    );
    assert_eq!(
        run(&cluster, &["get", "page", "--raw"]).await.success().text(),
        "2"
    );
}

#[tokio::test]
async fn put_sends_ttl_and_zones() {
    let cluster = Cluster::start(1).await;
    let arguments = [
        "put", "k", "v", "--ttl", "30s", "--zones", "2", "--pw", "1", "--dw", "1",
    ];
    run(&cluster, &arguments).await.success();
    let sent = cluster.nodes[0].seen().into_iter();
    let sent: Vec<_> = sent
        .filter_map(|seen| match seen {
            SeenRequest::Put { ttl_ms, zones, .. } => Some((ttl_ms, zones.is_some())),
            _ => None,
        })
        .collect();
    assert_eq!(sent, [(30_000, true)]);
}

#[tokio::test]
async fn hints_are_shown_for_one_node_or_all_nodes() {
    let admin = admin::start().await;
    let stdout = run_admin(&admin, &["hints"]).await.success().text();
    assert!(
        has_line(&stdout, "n2 12 2.0KiB") && stdout.contains("1 declined"),
        "{stdout}"
    );
    let all = run_admin(&admin, &["hints", "--all", "-o", "json"]).await;
    assert_eq!(all.code, 1, "an unreachable member must fail it: {all}");
    let json = all.json();
    assert_eq!(json["nodes"][0]["member_id"], "n1");
    assert_eq!(json["nodes"][0]["hints"][0]["hints"], 12);
    assert!(
        json["nodes"][1]["error"]
            .as_str()
            .unwrap()
            .contains("127.0.0.1:9"),
        "{json}"
    );
    let all = run_admin(&admin, &["hints", "--all"]).await.text();
    assert!(
        has_line(&all, "n1 n2 12") && has_line(&all, "n2: cannot reach"),
        "{all}"
    );
    let status = run_admin(&admin, &["status", "-o", "json"])
        .await
        .success()
        .json();
    let node = &status["nodes"][0];
    assert_eq!(
        (node["hints"].as_u64(), node["partitions_suspect"].as_u64()),
        (Some(12), Some(3))
    );
    let status = run_admin(&admin, &["status"]).await.success().text();
    assert!(
        status.contains("HINTS") && status.contains("SUSPECT") && has_line(&status, "12 3 0s"),
        "{status}"
    );
}

#[tokio::test]
async fn exchanges_and_repair_commands_report_anti_entropy_results() {
    let admin = admin::start().await;
    let stdout = run_admin(&admin, &["exchanges"]).await.success().text();
    assert!(has_line(&stdout, "n2 3 1 3m"), "{stdout}");
    let stdout = run_admin(&admin, &["exchanges", "--partitions"])
        .await
        .success()
        .text();
    assert!(
        has_line(&stdout, "1 n2 never") && has_line(&stdout, "0 n2 5s"),
        "{stdout}"
    );
    let json = run_admin(&admin, &["exchanges", "-o", "json"])
        .await
        .success()
        .json();
    let exchanges = &json["nodes"][0]["exchanges"];
    assert_eq!(
        (exchanges[0]["age_ms"].as_u64(), exchanges[1]["age_ms"].as_u64()),
        (Some(5000), None)
    );
    // Repair a key's partition, and a partition by number, whose owner may be known only from the ring.
    let json = run_admin(&admin, &["repair", "cart", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(
        (json["partition"].as_u64(), json["asked"].as_str()),
        (Some(3), Some("n1"))
    );
    assert_eq!(
        (json["keys_pulled"].as_u64(), json["keys_pushed"].as_u64()),
        (Some(4), Some(5))
    );
    assert_eq!(
        run_admin(&admin, &["repair", "--key", "2", "-o", "json"])
            .await
            .success()
            .json()["partition"],
        3
    );
    let partial = run_admin(&admin, &["repair", "2"]).await;
    assert!(
        partial.code == 1 && partial.text().contains("n2: unreachable"),
        "{partial}"
    );
    let absent = run_admin(&admin, &["repair", "99"]).await;
    assert!(
        absent.code == 1 && absent.stderr.contains("0 to 7") && absent.stderr.contains("--key"),
        "{absent}"
    );
}

#[tokio::test]
async fn background_tasks_are_paused_and_resumed() {
    let admin = admin::start().await;
    let stdout = run_admin(&admin, &["tasks"]).await.success().text();
    assert!(
        has_line(&stdout, "exchange runs 7") && stdout.contains("2.5 ms"),
        "{stdout}"
    );
    let local = ring(1, 1, 1, 8).await;
    let admin = local.nodes()[0].addresses().admin.to_string();
    let json = run_admin(&admin, &["tasks", "pause", "exchange", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(json["nodes"][0]["tasks"][2]["paused"], true);
    assert!(has_line(
        &run_admin(&admin, &["tasks"]).await.success().text(),
        "exchange paused"
    ));
    let stdout = run_admin(&admin, &["tasks", "resume", "exchange"])
        .await
        .success()
        .text();
    assert!(has_line(&stdout, "exchange runs"), "{stdout}");
    for name in ["gc", "reap"] {
        let output = run_admin(&admin, &["tasks", "pause", name]).await.success();
        assert!(has_line(&output.text(), "gc paused"));
    }
    let unknown = run_admin(&admin, &["tasks", "pause", "sleep"]).await;
    assert!(
        unknown.code == 1 && unknown.stderr.contains("cannot pause \"sleep\""),
        "{unknown}"
    );
}

#[tokio::test]
async fn bucket_policies_are_updated_incrementally_and_listed() {
    let admin = admin::start().await;
    let arguments = [
        "bucket",
        "set",
        "sessions",
        "--conflict",
        "lww",
        "--ttl",
        "1h",
        "-n",
        "3",
        "-r",
        "2",
        "-w",
        "2",
    ];
    run_admin(&admin, &arguments).await.success();
    let json = run_admin(
        &admin,
        &[
            "bucket",
            "set",
            "sessions",
            "--read-repair",
            "blocking",
            "-o",
            "json",
        ],
    )
    .await
    .success()
    .json();
    let mut expected = serde_json::json!({
        "name": "sessions", "conflict": "lww", "read_repair": "blocking", "ttl_ms": 3_600_000, "replicas": 3,
        "read_quorum": 2, "write_quorum": 2, "version": 2, "unreached": ["n3"],
        "requests_per_second": 0, "storage_bytes": 0,
    });
    assert_eq!(json, expected);
    expected.as_object_mut().unwrap().remove("unreached");
    let set = run_admin(&admin, &["bucket", "set", "likes", "--conflict", "counter"])
        .await
        .success()
        .text();
    assert!(set.contains("not reached") && set.contains("n3"), "{set}");
    let stdout = run_admin(&admin, &["bucket", "list"]).await.success().text();
    assert!(
        has_line(&stdout, "sessions lww blocking 1h 3 2 2 2 5 0 2.0KiB"),
        "{stdout}"
    );
    assert!(
        has_line(&stdout, "likes counter async - - - - 1 0 0 0B"),
        "{stdout}"
    );
    assert!(
        has_line(&stdout, "default siblings async - - - - 0 3 1 2.0KiB"),
        "{stdout}"
    );
    assert!(
        stdout.contains("1 of 8 partitions are not counted") && stdout.contains("do not answer: n3"),
        "{stdout}"
    );
    let json = run_admin(&admin, &["bucket", "list", "--no-count", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(json["buckets"][0], expected);
    let json = run_admin(&admin, &["bucket", "list", "-o", "json"])
        .await
        .success()
        .json();
    for (name, count) in [("keys", 5), ("deleted", 0), ("bytes", 2048)] {
        expected[name] = count.into();
    }
    assert_eq!(json["buckets"][2], expected);
}

#[tokio::test]
async fn bucket_drop_shows_the_size_and_requires_confirmation() {
    let admin = admin::start().await;
    let cluster = Cluster::start(3).await;
    let put = ["put", "k", "v", "--bucket", "sessions"];
    run(&cluster, &put).await.success();
    let drop = |more: &'static [&str]| {
        let mut command = command(&cluster.addresses());
        command.env("DYNAMO_ADMIN", &admin);
        let arguments = [&["bucket", "drop", "sessions"], more].concat();
        async move { run_with(command, &arguments, b"").await }
    };
    let unconfirmed = drop(&[]).await;
    assert!(
        unconfirmed.code == 1
            && unconfirmed.stderr.contains("holds 5 keys, 2.0KiB")
            && unconfirmed.stderr.contains("--yes"),
        "{unconfirmed}"
    );
    let json = drop(&["--yes", "-o", "json"]).await.success().json();
    assert_eq!(
        (&json["deleted"], &json["waits_for"][0]),
        (&1.into(), &"n3".into())
    );
    let output = drop(&["--yes"]).await.success().text();
    assert!(
        output.contains("deleted 0 keys") && output.contains("do not answer: n3"),
        "{output}"
    );
    let remaining = run(&cluster, &["keys", "--bucket", "sessions"]).await.success();
    assert_eq!(remaining.text(), "");
}

#[tokio::test]
async fn delete_policy_reports_unreached_members() {
    let admin = admin::start().await;
    run_admin(&admin, &["bucket", "set", "old", "--conflict", "lww"])
        .await
        .success();
    let force = ["bucket", "delete-policy", "old", "--force"];
    let text = run_admin(&admin, &force).await.success().text();
    for part in ["deleted the policy", "not reached: n3", "until n3 is back"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(
        run_admin(&admin, &force)
            .await
            .success()
            .text()
            .contains("has no policy")
    );
}

#[tokio::test]
async fn locate_lists_primaries_and_hints() {
    let admin = admin::start().await;
    let stdout = run_admin(&admin, &["locate", "cart", "--ttl", "5"])
        .await
        .success()
        .text();
    assert!(has_line(&stdout, "n3 hint n2 00000000000000ab 1 no"), "{stdout}");
    assert!(stdout.contains("2 copies, 5 members asked"), "{stdout}");
    let json = run_admin(&admin, &["locate", "cart", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(
        (json["copies"][0]["role"].as_str(), json["asked"].as_u64()),
        (Some("primary"), Some(3))
    );
}

#[tokio::test]
async fn shell_completions_include_nested_commands() {
    let cluster = Cluster::start(1).await;
    let bash = run(&cluster, &["completion", "bash"]).await.success().text();
    for expected in [
        "update__subcmd__counter",
        "bucket",
        "exchanges",
        "locate",
        "--read-repair",
    ] {
        assert!(
            bash.contains(expected) || bash.contains(&expected.replace("__subcmd", "")),
            "{expected}"
        );
    }
}

#[tokio::test]
async fn forget_fails_unless_it_reaches_all_members() {
    let admin = admin::start().await;
    for (member, code, text) in [
        ("n2", 0, "no longer waits"),
        ("typo", 0, "Nothing was changed"),
        ("n3", 1, "n1: timed out"),
    ] {
        let result = run_admin(&admin, &["forget", member]).await;
        assert!(result.code == code && result.text().contains(text), "{result}");
    }
}

#[tokio::test]
async fn accept_loss_requires_confirmation() {
    let admin = admin::start().await;
    let rejected = run_admin(&admin, &["accept-loss"]).await;
    assert!(
        rejected.code == 64 && rejected.stderr.contains("--yes"),
        "{rejected}"
    );
    let stdout = run_admin(&admin, &["accept-loss", "--yes"])
        .await
        .success()
        .text();
    assert!(
        stdout.contains("1 partition no longer waits for lost data"),
        "{stdout}"
    );
    let json = run_admin(&admin, &["accept-loss", "5", "--yes", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(json["accepted"], serde_json::json!([]));
}

#[tokio::test]
async fn salvage_requires_confirmation_and_reports_unmerged_records() {
    let admin = admin::start().await;
    let dry_run = run_admin(&admin, &["salvage", "set-aside-1"])
        .await
        .success()
        .text();
    assert!(
        dry_run.contains("9 records can be read") && dry_run.contains("nothing was merged"),
        "{dry_run}"
    );
    let merged = run_admin(&admin, &["salvage", "set-aside-1", "--yes", "-o", "json"]).await;
    assert_eq!(merged.code, 1);
    let json = merged.json();
    assert_eq!((&json["merged"], &json["not_merged"]), (&8.into(), &1.into()));
    assert_eq!((&json["damaged"], &json["gaps"]), (&2.into(), &1.into()));
    let skipped = run_admin(&admin, &["salvage", "set-aside-3", "--yes"]).await;
    let text = skipped.text();
    assert!(
        skipped.code == 1 && text.contains(r#""key":"page""#) && !text.contains("again"),
        "{skipped}"
    );
    let unreadable = run_admin(&admin, &["salvage", "set-aside-4", "--yes"]).await;
    assert!(
        unreadable.code == 1 && unreadable.text().contains("9 of 9"),
        "{unreadable}"
    );
    let truncated = run_admin(&admin, &["salvage", "set-aside-2", "--yes"]).await;
    assert!(
        truncated.code != 0 && truncated.stderr.contains("after 5 records"),
        "{truncated}"
    );
    let unknown = run_admin(&admin, &["salvage", "nothing"]).await;
    assert!(
        unknown.code != 0 && unknown.stderr.contains("there are set-aside-1"),
        "{unknown}"
    );
}

#[tokio::test]
async fn new_cluster_and_moved_commands_activate_cloned_nodes() {
    let (first, other) = (admin::start().await, admin::start().await);
    let output = run_admin(&first, &["new-cluster"]).await.success().text();
    assert!(output.contains("now belongs to cluster 09090909-"), "{output}");
    let both = format!("{first},{other}");
    let output = run_admin(&both, &["new-cluster", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(output["nodes"].as_array().map(Vec::len), Some(2));
    let id = "07070707-0707-0707-0707-070707070707";
    let output = run_admin(&first, &["new-cluster", "--cluster-id", id])
        .await
        .success()
        .text();
    assert!(
        output.contains(&format!("already serves as its member in cluster {id}")),
        "{output}"
    );
    let output = run_admin(&first, &["confirm-move"]).await.success().text();
    assert!(output.contains("now serves as its member"), "{output}");
}
