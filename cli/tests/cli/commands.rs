//! Runs the `dynamoctl` binary against an in-memory cluster.

use crate::admin;
use std::{path::Path, process::Stdio};

use crate::runner::{RunOutput, command, run, run_with};
use crate::support::{self, Action, Cluster, not_applied, partial};
use dynamo_proto::admin::Availability;
use serde_json::{Value, json};
use tokio::process::Command;
use tonic::{Code, Status};

#[tokio::test]
async fn key_is_put_read_with_siblings_resolved_and_deleted() {
    let cluster = Cluster::start(3).await;
    run(&cluster, &["put", "cart", "potato"]).await.success();
    run(&cluster, &["put", "cart", "onion"]).await.success();
    let stdout = run(&cluster, &["get", "cart"]).await.success().text();
    assert!(
        stdout.contains("potato") && stdout.contains("onion") && stdout.contains("2 siblings"),
        "{stdout}"
    );
    let token = stdout
        .lines()
        .last()
        .unwrap()
        .strip_prefix("context: ")
        .unwrap()
        .to_owned();
    // --raw requires a single value.
    let raw = run(&cluster, &["get", "cart", "--raw"]).await;
    assert_eq!((raw.code, raw.stdout.len()), (3, 0), "{raw}");
    run(&cluster, &["put", "cart", "both", "--context", &token])
        .await
        .success();
    assert_eq!(
        run(&cluster, &["get", "cart", "--raw"]).await.success().stdout,
        b"both"
    );
    let json = run(&cluster, &["get", "cart", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(json["versions"].as_array().unwrap().len(), 1);
    assert_eq!(
        (json["key"].as_str(), json["versions"][0]["value"].as_str()),
        (Some("cart"), Some("both"))
    );
    let token = json["context"].as_str().unwrap();
    run(&cluster, &["delete", "cart", "--context", token])
        .await
        .success();
    let absent = run(&cluster, &["get", "cart"]).await;
    assert_eq!(absent.code, 2, "{absent}");
    assert!(
        absent
            .stderr
            .contains("cannot get \"cart\": the key is not found"),
        "{absent}"
    );
    assert!(
        absent.stderr.contains("--context"),
        "the tombstone's context is offered: {absent}"
    );
    assert_eq!(run(&cluster, &["get", "never", "--raw"]).await.code, 2);
    run(&cluster, &["delete", "never", "--force"]).await.success();
}

#[tokio::test]
async fn binary_keys_and_values_from_files_and_standard_input() {
    let cluster = Cluster::start(3).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("value");
    let value: Vec<u8> = (0..=255).collect();
    std::fs::write(&file, &value).unwrap();
    let path = file.to_str().unwrap();
    run(&cluster, &["put", "--hex", "00ff", "--value-file", path])
        .await
        .success();
    assert_eq!(
        run(&cluster, &["get", "--hex", "00FF", "--raw"])
            .await
            .success()
            .stdout,
        value
    );
    let json = run(&cluster, &["get", "--hex", "00ff", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(json["key_b64"], "AP8=");
    for arguments in [
        ["put", "piped", "-"].as_slice(),
        &["put", "piped2", "--value-file", "-"],
    ] {
        run_with(command(&cluster.addresses()), arguments, b"from\nstdin")
            .await
            .success();
        assert_eq!(
            run(&cluster, &["get", arguments[1], "--raw"])
                .await
                .success()
                .stdout,
            b"from\nstdin"
        );
    }
    let missing = run(&cluster, &["put", "k", "--value-file", "/nonexistent/file"]).await;
    assert_eq!(missing.code, 1);
    assert!(missing.stderr.contains("/nonexistent/file"), "{missing}");
}

#[tokio::test]
async fn errors_report_the_failed_operation_and_a_remedy() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let failures = [
        (
            not_applied(Code::InvalidArgument, "INVALID_CONTEXT"),
            "get the key again",
        ),
        (
            not_applied(Code::ResourceExhausted, "TOO_MANY_SIBLINGS"),
            "put the result with --context",
        ),
        (Status::internal("broken"), "may be there"),
    ];
    for (failure, advice) in failures {
        node.script([Action::Fail(failure)]);
        let output = run(&cluster, &["put", "k", "v"]).await;
        assert_eq!(output.code, 1);
        assert!(
            output.stderr.starts_with("error: cannot put \"k\": ") && output.stderr.contains(advice),
            "{output}"
        );
    }
    node.script((0..40).map(|_| Action::Fail(partial(1))));
    let output = run(&cluster, &["put", "k", "v", "--timeout", "2s", "-o", "json"]).await;
    let error: Value = serde_json::from_str(&output.stderr).unwrap();
    assert_eq!(
        (error["outcome"].as_str(), error["reason"].as_str()),
        (Some("partial"), Some("QUORUM_NOT_MET"))
    );
    // The endpoint refuses connections.
    let unreachable = command(&[support::closed_port()]);
    let output = run_with(unreachable, &["get", "k", "--timeout", "2s"], b"").await;
    assert!(
        output.code == 1 && output.stderr.contains("refused") && output.stderr.contains("--endpoint"),
        "{output}"
    );
    let output = run(&cluster, &["put", "k", "v", "--context", "!"]).await;
    assert!(
        output.code == 1 && output.stderr.contains("cannot read the context"),
        "{output}"
    );
}

#[tokio::test]
async fn usage_errors_help_and_version() {
    let cluster = Cluster::start(1).await;
    for usage in [
        ["put"].as_slice(),
        &["nonsense"],
        &["get", "k", "--timeout", "soon"],
        &[],
    ] {
        let output = run(&cluster, usage).await;
        assert_eq!((output.code, output.stdout.len()), (64, 0), "{output}");
    }
    assert!(
        run(&cluster, &["--version"])
            .await
            .success()
            .text()
            .starts_with("dynamoctl 0.")
    );
    let help = run(&cluster, &["import", "--help"]).await.success().text();
    assert!(help.contains("Examples:") && help.contains("key_b64"), "{help}");
    let completion = run(&cluster, &["completion", "bash"]).await.success().text();
    assert!(completion.contains("preference-list") && completion.contains("dynamoctl"));
}

#[tokio::test]
async fn help_shows_kubectl_usage_when_run_as_a_plugin() {
    let directory = tempfile::tempdir().unwrap();
    let plugin = directory.path().join("kubectl-dynamo");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_dynamoctl"), &plugin).unwrap();
    let output = run_with(Command::new(plugin), &["get", "--help"], b"")
        .await
        .success();
    assert!(output.text().contains("Usage: kubectl dynamo get"), "{output}");
}

fn ndjson(count: usize) -> String {
    (0..count).fold(String::new(), |text, index| {
        text + &format!("{{\"key\":\"key-{index:05}\",\"value\":\"value {index}\"}}\n")
    })
}

async fn import(cluster: &Cluster, file: &Path, text: &str, extra_args: &[&str]) -> RunOutput {
    std::fs::write(file, text).unwrap();
    let arguments = [&["import", file.to_str().unwrap()], extra_args].concat();
    run(cluster, &arguments).await
}

#[tokio::test]
async fn import_and_export_round_trip() {
    let cluster = Cluster::start(3).await;
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name);
    let mut text = ndjson(1500);
    text.push_str("{\"key\":\"quoted \\\"k\\\"\",\"value\":\"a,b\\n\\\"c\\\"\"}\n");
    text.push_str("{\"key\":\"sibling\",\"value\":\"one\",\"sibling\":true}\n");
    text.push_str("{\"key\":\"sibling\",\"value\":\"two\",\"sibling\":true}\n");
    text.push_str("{\"key_b64\":\"AP8=\",\"value_b64\":\"3q2+7w==\"}\n");
    let output = import(&cluster, &file("in.ndjson"), &text, &["-o", "json"])
        .await
        .success();
    assert_eq!(output.json()["stored"], 1504);
    // Repeating the import adds nothing.
    import(&cluster, &file("in.ndjson"), &text, &[]).await.success();
    let sorted = |text: &str| {
        let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    let exported = run(&cluster, &["export"]).await.success();
    assert!(sorted(&exported.text()) == sorted(&text), "{exported}");
    assert!(
        exported.stderr.contains("1504 records of 1503 keys"),
        "{}",
        exported.stderr
    );
    // Round-trip through CSV and another bucket.
    let csv = file("out.csv");
    run(&cluster, &["export", csv.to_str().unwrap()]).await.success();
    run(
        &cluster,
        &[
            "import",
            csv.to_str().unwrap(),
            "--bucket",
            "copy",
            "--concurrency",
            "3",
        ],
    )
    .await
    .success();
    let copy = run(&cluster, &["export", "--bucket", "copy"]).await.success();
    assert!(copy.text() == exported.text(), "{copy}");
    let subset = run(
        &cluster,
        &["export", "-", "--prefix", "key-0000", "--format", "csv"],
    )
    .await
    .success();
    assert_eq!(subset.text().lines().count(), 11);
}

#[tokio::test]
async fn import_reports_invalid_and_rejected_lines() {
    let cluster = Cluster::start(3).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("in.ndjson");
    let text = format!(
        "{}not json\n{{\"key\":\"\",\"value\":\"v\"}}\n{{\"key\":\"last\",\"value\":\"v\"}}\n",
        ndjson(3)
    );
    let stopped = import(&cluster, &file, &text, &[]).await;
    assert_eq!(stopped.code, 1, "{stopped}");
    assert!(
        stopped.stderr.contains("line 4: ") && stopped.stderr.contains("--continue-on-error"),
        "{stopped}"
    );
    assert_eq!(cluster.data_requests(), 0);
    let all = import(&cluster, &file, &text, &["--continue-on-error", "-o", "json"]).await;
    assert_eq!(all.code, 1);
    let json = all.json();
    assert_eq!(
        (json["stored"].as_u64(), json["malformed"].as_u64()),
        (Some(4), Some(2)),
        "{all}"
    );
    assert!(all.stderr.contains("line 5: the key is empty"), "{all}");
    assert_eq!(
        run(&cluster, &["get", "last", "--raw"]).await.success().stdout,
        b"v"
    );
    // A rejected put is reported with its line number. The rest of the batch is stored.
    for node in &cluster.nodes {
        node.script([Action::Fail(not_applied(Code::PermissionDenied, "NO_GRANT"))]);
    }
    let rejected = import(&cluster, &file, &ndjson(2), &["--route", "endpoint"]).await;
    assert!(
        rejected.code == 1 && rejected.stderr.contains("line 1: cannot put \"key-00000\""),
        "{rejected}"
    );
    let unknown = import(&cluster, &directory.path().join("in.txt"), "", &[]).await;
    assert!(
        unknown.code == 1 && unknown.stderr.contains("--format"),
        "{unknown}"
    );
}

#[tokio::test]
async fn import_overwrite_supersedes_and_standard_input_is_read() {
    let cluster = Cluster::start(3).await;
    let line = |value: &str| format!("{{\"key\":\"k\",\"value\":\"{value}\"}}\n");
    for value in ["one", "two"] {
        let arguments = ["import", "-", "--format", "ndjson", "--merge"];
        run_with(command(&cluster.addresses()), &arguments, line(value).as_bytes())
            .await
            .success();
    }
    assert_eq!(run(&cluster, &["get", "k", "--raw"]).await.code, 3);
    let arguments = ["import", "-", "--format", "ndjson", "--overwrite"];
    run_with(
        command(&cluster.addresses()),
        &arguments,
        line("three").as_bytes(),
    )
    .await
    .success();
    assert_eq!(
        run(&cluster, &["get", "k", "--raw"]).await.success().stdout,
        b"three"
    );
}

#[tokio::test]
async fn export_exits_successfully_on_a_broken_pipe() {
    let cluster = Cluster::start(3).await;
    let directory = tempfile::tempdir().unwrap();
    import(&cluster, &directory.path().join("in.ndjson"), &ndjson(5000), &[])
        .await
        .success();
    let mut child = command(&cluster.addresses())
        .arg("export")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().await.unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
}

#[tokio::test]
async fn bench_lite_reports_operation_counts() {
    let cluster = Cluster::start(3).await;
    let arguments = [
        "bench-lite",
        "--operations",
        "500",
        "--tasks",
        "4",
        "--keys",
        "20",
        "-o",
        "json",
    ];
    let json = run(&cluster, &arguments).await.success().json();
    let counts: u64 = (0..2)
        .map(|index| json["operations"][index]["count"].as_u64().unwrap())
        .sum();
    assert_eq!(counts, 500, "{json}");
    assert!(json["operations"][0]["p999_us"].as_u64().unwrap() > 0);
    assert_eq!(json["errors"].as_array().unwrap().len(), 0, "{json}");
    // Puts pass their contexts, so no siblings accumulate.
    let record = run(&cluster, &["get", "bench-lite-0", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(record["versions"].as_array().unwrap().len(), 1);
    let stdout = run(
        &cluster,
        &["bench-lite", "--duration", "200ms", "--put-percent", "0"],
    )
    .await
    .success()
    .text();
    assert!(
        stdout.contains("P99.9")
            && stdout
                .lines()
                .any(|line| line.starts_with("put") && line.contains(" 0 "))
    );
}

#[tokio::test]
async fn ring_members_preference_list_status_and_inspect_show_cluster_state() {
    let admin = admin::start().await;
    let run = |arguments: &'static [&'static str]| {
        let mut command = command(&["127.0.0.1:1".to_owned()]);
        command.env("DYNAMO_ADMIN", &admin);
        run_with(command, arguments, b"")
    };
    let ring = run(&["ring"]).await.success().text();
    assert_eq!(
        ring.lines().next(),
        Some("MEMBER ZONE WEIGHT TOKENS PARTITIONS ADDRESS"),
        "{ring}"
    );
    assert!(ring.contains("8 partitions, 2 replicas of every key"), "{ring}");
    let all = run(&["ring", "--partitions"]).await.success().text();
    assert!(all.contains("e000000000000000"), "{all}");
    let json = run(&["ring", "-o", "json"]).await.success().json();
    assert_eq!(
        (json["epoch"].as_u64(), json["partitions"].as_u64()),
        (Some(3), Some(8))
    );
    assert_eq!(json["members"][1]["tokens"], 4);
    let members = run(&["members"]).await.success().text();
    assert!(
        members
            .lines()
            .any(|line| line.starts_with("n2") && line.contains("refused")),
        "{members}"
    );
    let list = run(&["preference-list", "cart", "-o", "json"])
        .await
        .success()
        .json();
    assert_eq!(
        (
            list["entries"][0]["member_id"].as_str(),
            list["key_hash"].as_str().unwrap().len()
        ),
        (Some("n1"), 16)
    );
    let status = run(&["status"]).await.success().text();
    assert_eq!(
        status.lines().next(),
        Some("every key can be read and written now")
    );
    assert!(
        status.ends_with("n1 keeps an older copy of its data: 5.0MiB\n"),
        "{status}"
    );
    assert!(
        status
            .lines()
            .any(|line| line.starts_with("n1") && line.contains("valid")),
        "{status}"
    );
    // n2 is unreachable, which the output and the exit code report. n1 relays the status of n3.
    let all = run(&["status", "--all", "-o", "json"]).await;
    assert_eq!(all.code, 1);
    let json = all.json();
    assert_eq!(
        (json["ready"].as_bool(), json["nodes"].as_array().unwrap().len()),
        (Some(false), 3)
    );
    assert_eq!(json["available"], true);
    assert_eq!(
        (&json["nodes"][1]["state"], &json["nodes"][2]["state"]),
        (&json!(null), &json!("valid"))
    );
    let inspect = run(&["inspect", "cart"]).await.success().text();
    assert!(
        inspect.ends_with("replicas differ: a read shows the newest of what a quorum holds\n"),
        "{inspect}"
    );
}

/// Templates set a variable to the empty string when they have no value for it.
#[tokio::test]
async fn empty_environment_variables_are_ignored() {
    let admin = admin::start().await;
    let mut command = command(&["127.0.0.1:1".to_owned()]);
    for name in ["DYNAMO_BUCKET", "DYNAMO_CLUSTER", "DYNAMO_CREDENTIALS"] {
        command.env(name, "");
    }
    command.env("DYNAMO_ADMIN", &admin);
    run_with(command, &["status"], b"").await.success();
}

/// Scripts that wait for a cluster rely on the exit code.
#[tokio::test]
async fn status_reports_key_availability_first_and_in_its_exit_code() {
    let data_lost = Availability {
        partitions: 8,
        unreadable: 8,
        stuck: 8,
        sentence: "no key can be read now: a and b have lost data".into(),
        command: "dynamoctl accept-loss --yes".into(),
        ..Default::default()
    };
    let unwritable = Availability {
        partitions: 8,
        unwritable: 2,
        sentence: "some keys cannot be written now".into(),
        ..Default::default()
    };
    let available = Availability {
        partitions: 8,
        sentence: "every key can be read and written now".into(),
        ..Default::default()
    };
    let first_lines: [(_, _, &[&str]); 3] = [
        (
            data_lost,
            1,
            &[
                "no key can be read now: a and b have lost data",
                "next: dynamoctl accept-loss --yes",
            ],
        ),
        (unwritable, 1, &["some keys cannot be written now"]),
        (available, 0, &["every key can be read and written now"]),
    ];
    for (availability, code, lines) in first_lines {
        let admin = admin::start_with(availability.clone()).await;
        let mut run = command(&["127.0.0.1:1".to_owned()]);
        run.env("DYNAMO_ADMIN", &admin);
        let output = run_with(run, &["status"], b"").await;
        assert_eq!(output.code, code, "{output}");
        let text = output.text();
        assert_eq!(text.lines().take(lines.len()).collect::<Vec<_>>(), lines);
        let mut run = command(&["127.0.0.1:1".to_owned()]);
        run.env("DYNAMO_ADMIN", &admin);
        let json = run_with(run, &["status", "-o", "json"], b"").await.json();
        assert_eq!(
            (json["ready"].as_bool(), json["available"].as_bool()),
            (Some(code == 0), Some(code == 0))
        );
        assert_eq!([&json["summary"], &json["sentence"]], [lines[0]; 2]);
        assert_eq!(
            json["nodes"][0]["availability"]["unreadable"],
            availability.unreadable
        );
    }
}

#[tokio::test]
async fn unreachable_admin_address_error_names_the_flag() {
    let mut unreachable = command(&["127.0.0.1:1".to_owned()]);
    unreachable.env("DYNAMO_ADMIN", support::closed_port());
    let output = run_with(unreachable, &["ring"], b"").await;
    assert!(output.code == 1 && output.stderr.contains("--admin"), "{output}");
}
