//! Imports into a bucket that the application already uses.

use std::{
    process::Stdio,
    time::{Duration, Instant},
};

use dynamo_client::{Context, Typed};
use dynamo_test_support::until_ok;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::{
    rings::{client, ctl, put, ring, ring_command, values},
    runner::{RunOutput, command, run, run_with},
    support::{Action, Cluster, status},
};

async fn import_stdin(cluster: &Cluster, text: &str, extra_args: &[&str]) -> RunOutput {
    let arguments = [&["import", "-"], extra_args].concat();
    run_with(command(&cluster.addresses()), &arguments, text.as_bytes()).await
}

fn fields(output: RunOutput, names: &[&str]) -> Value {
    let json = output.success().json();
    names.iter().map(|name| json[name].clone()).collect()
}

fn numbered(count: u32) -> String {
    let lines = (0..count).map(|key| format!("{{\"key\":\"k{key}\",\"value\":\"old\"}}\n"));
    lines.collect::<Vec<_>>().concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_keys_are_kept_and_counted_in_every_kind_of_bucket() {
    let ring = ring(1, 1, 1, 8).await;
    let client = client(&ring).await;
    let import = async |bucket: &str, records: Value| {
        let arguments = ["import", "-", "-b", bucket, "-o", "json"];
        let output = run_with(ring_command(&ring), &arguments, records.to_string().as_bytes()).await;
        fields(output, &["stored", "existing"])
    };
    let content = async |bucket: &str, key: &str| {
        let found = client.with_bucket(bucket).get(key).await.unwrap();
        (found.values().cloned().collect::<Vec<_>>(), found.typed)
    };
    for (bucket, live, old) in [
        ("siblings", json!("new"), json!("old")),
        ("lww", json!("new"), json!("old")),
        ("register", json!("new"), json!("old")),
        ("counter", json!(7), json!(3)),
        ("flag", json!(false), json!(true)),
        ("set", json!(["a"]), json!(["a", "removed"])),
        ("map", json!({ "n": 1 }), json!({ "n": 1, "removed": true })),
    ] {
        ctl(&ring, &["bucket", "set", bucket, "--conflict", bucket])
            .await
            .success();
        assert_eq!(
            import(bucket, json!([{ "key": "live", "value": live }])).await,
            json!([1, 0]),
            "{bucket}"
        );
        let before = content(bucket, "live").await;
        let dump = json!([{ "key": "live", "value": old }, { "key": "absent", "value": old }]);
        assert_eq!(import(bucket, dump).await, json!([1, 1]), "{bucket}");
        assert_eq!(content(bucket, "live").await, before, "{bucket}");
        assert_ne!(content(bucket, "absent").await, before, "{bucket}");
    }
    // A large set takes a conditional update and several unconditional updates.
    let members: Vec<u32> = (1000..1450).collect();
    import("set", json!([{ "key": "large", "value": members }])).await;
    assert_eq!(
        content("set", "large")
            .await
            .1
            .as_ref()
            .and_then(Typed::set)
            .map(<[_]>::len),
        Some(450)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn import_never_replaces_a_concurrent_write_in_an_lww_bucket() {
    const KEYS: u32 = 200;
    let ring = ring(1, 1, 1, 8).await;
    ctl(&ring, &["bucket", "set", "default", "--conflict", "lww"])
        .await
        .success();
    let repeats = (0..200).map(|value| format!("{{\"key\":\"repeated\",\"value\":{value}}}\n"));
    let dump = repeats.chain([numbered(KEYS)]).collect::<Vec<_>>().concat();
    let client = client(&ring).await;
    let writes = async {
        until_ok("the first record is stored", async || {
            client.get("repeated").await
        })
        .await;
        put(&client, "repeated", "new", &Context::none()).await;
        for key in (0..KEYS).rev() {
            put(&client, &format!("k{key}"), "new", &Context::none()).await;
        }
    };
    let (imported, ()) = tokio::join!(
        run_with(ring_command(&ring), &["import", "-"], dump.as_bytes()),
        writes
    );
    imported.success();
    assert_eq!(values(&client, "repeated").await, ["new"]);
    for key in 0..KEYS {
        assert_eq!(values(&client, &format!("k{key}")).await, ["new"], "k{key}");
    }
}

#[tokio::test]
async fn key_that_is_written_after_the_imports_read_is_kept() {
    let cluster = Cluster::start(1).await;
    run(&cluster, &["put", "k0", "new"]).await.success();
    cluster.nodes[0].script([Action::Fail(status(Code::NotFound, "KEY_NOT_FOUND", Vec::new()))]);
    let output = import_stdin(&cluster, &numbered(1), &["-o", "json"]).await;
    assert_eq!(fields(output, &["stored", "existing"]), json!([0, 1]));
    assert_eq!(
        run(&cluster, &["get", "k0", "--raw"]).await.success().text(),
        "new"
    );
}

#[tokio::test]
async fn late_first_sibling_of_an_interrupted_import_is_completed() {
    let cluster = Cluster::start(1).await;
    let provisional = r#"{"key":"k","value":"a","expires_at_ms":32503680000000}"#;
    import_stdin(&cluster, provisional, &[]).await.success();
    cluster.nodes[0].script([Action::Fail(status(Code::NotFound, "KEY_NOT_FOUND", Vec::new()))]);
    let siblings = r#"{"key":"k","value":"a","sibling":true}
{"key":"k","value":"b","sibling":true}"#;
    import_stdin(&cluster, siblings, &[]).await.success();
    assert_eq!(run(&cluster, &["export"]).await.success().text().trim(), siblings);
}

#[tokio::test]
async fn import_stops_at_a_node_that_rejects_conditional_writes_as_an_older_release() {
    for rejection in [
        Status::unimplemented(""),
        status(Code::FailedPrecondition, "OLDER_RELEASE", Vec::new()),
    ] {
        let cluster = Cluster::start(1).await;
        let absent = status(Code::NotFound, "KEY_NOT_FOUND", Vec::new());
        cluster.nodes[0].script([Action::Fail(absent), Action::Fail(rejection)]);
        let output = import_stdin(&cluster, &numbered(1), &["--continue-on-error"]).await;
        assert!(
            output.code == 1 && output.stderr.contains("stop all members"),
            "{output}"
        );
        assert_eq!(run(&cluster, &["get", "k0"]).await.code, 2);
    }
}

#[tokio::test]
async fn incremental_export_changes_existing_keys_only_with_overwrite() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let item = |id: &str, plan: &str| json!({ "id": { "S": id }, "plan": { "S": plan } });
    let change =
        |id: &str, image: Value| json!({ "Metadata": {}, "Keys": { "id": { "S": id } }, "NewImage": image });
    let full = ["a", "b", "live"].map(|id| json!({ "Item": item(id, "free") }));
    let changes = [
        change("a", Value::Null),
        change("b", item("b", "paid")),
        change("live", Value::Null),
    ];
    let [full, changes] = [("full.json", full), ("changes.json", changes)].map(|(name, lines)| {
        let path = dir.path().join(name);
        std::fs::write(&path, lines.map(|line| line.to_string()).join("\n")).unwrap();
        path.display().to_string()
    });
    let import = async |arguments: &[&str]| {
        let options = [
            "import",
            "--key-column",
            "id",
            "--value-column",
            "plan",
            "-o",
            "json",
        ];
        let output = run(&cluster, &[&options, arguments].concat()).await;
        assert_eq!(output.json()["files"][0]["format"], "DynamoDB export");
        fields(output, &["existing", "deleted", "not_deleted"])
    };
    let contents = async || {
        run(&cluster, &["export", "--format", "csv"])
            .await
            .success()
            .text()
    };
    run(&cluster, &["put", "live", "new"]).await.success();
    assert_eq!(import(&[&full]).await, json!([1, 0, 0]));
    assert_eq!(import(&[&full, &changes]).await, json!([0, 1, 1]));
    assert_eq!(
        contents().await,
        "key,value,key_b64,value_b64\nb,paid,,\nlive,new,,\n"
    );
    assert_eq!(import(&[&changes, "--overwrite"]).await, json!([0, 1, 0]));
    assert_eq!(contents().await, "key,value,key_b64,value_b64\nb,paid,,\n");
}

#[tokio::test]
async fn column_that_no_record_has_fails_before_anything_is_written() {
    let cluster = Cluster::start(1).await;
    // Only the last record has the column, beyond the first read from the pipe.
    let padding = "x".repeat(1000);
    let lines = (0..150).map(|id| json!({ "id": id, "padding": padding }));
    let lines = lines.chain([json!({ "id": "last", "ttl": 4_000_000_000_u64 })]);
    let text = lines.map(|line| line.to_string()).collect::<Vec<_>>().join("\n");
    for misspelt in [
        ["--expires-column", "TTL"].as_slice(),
        &["--value-column", "padding", "--value-column", "TTL"],
    ] {
        let output = import_stdin(&cluster, &text, &[&["--key-column", "id"], misspelt].concat()).await;
        assert!(
            output.code == 1 && output.stderr.contains("did you mean \"ttl\""),
            "{output}"
        );
    }
    assert_eq!(cluster.data_requests(), 0);
    let output = import_stdin(
        &cluster,
        &text,
        &["--key-column", "id", "--expires-column", "ttl"],
    )
    .await
    .success();
    assert!(output.text().starts_with("stored 151 records"), "{output}");
    assert!(
        output
            .stderr
            .starts_with("reading standard input as JSON objects\n  \"0\" = {"),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn later_record_does_not_extend_an_existing_set_that_equals_an_earlier_record() {
    let ring = ring(1, 1, 1, 8).await;
    ctl(&ring, &["bucket", "set", "roles", "--conflict", "set"])
        .await
        .success();
    let import = async |records: Value| {
        let arguments = ["import", "-", "-b", "roles"];
        run_with(ring_command(&ring), &arguments, records.to_string().as_bytes()).await
    };
    let earlier = json!({ "key": "k", "value": ["user"] });
    import(json!([earlier])).await.success();
    let output = import(json!([earlier, { "key": "k", "value": ["user", "admin"] }])).await;
    assert!(output.success().text().contains("1 keys already exist"));
    let found = client(&ring).await.with_bucket("roles").get("k").await.unwrap();
    assert_eq!(found.typed, Some(Typed::Set(vec!["user".into()])));
}

#[tokio::test(flavor = "multi_thread")]
async fn last_record_of_a_repeated_key_decides_a_rerun() {
    const EARLY_MS: u64 = 4_000_000_000_000;
    const LATE_MS: u64 = 4_100_000_000_000;
    let ring = ring(1, 1, 1, 8).await;
    ctl(&ring, &["bucket", "set", "default", "--conflict", "lww"])
        .await
        .success();
    let client = client(&ring).await;
    for (key, gap) in [("adjacent", 0), ("distant", 100)] {
        let import = async |records: &[(&str, u64)]| {
            let lines = records.iter().map(|(value, at_ms)| {
                json!({ "key": key, "value": value, "expires_at_ms": at_ms }).to_string() + "\n"
            });
            let text = lines.collect::<Vec<_>>().join(numbered(gap).as_str());
            let output = run_with(ring_command(&ring), &["import", "-"], text.as_bytes()).await;
            (output.code, client.get(key).await.unwrap().versions)
        };
        let records = [("a", LATE_MS), ("b", LATE_MS), ("a", EARLY_MS)];
        let (code, versions) = import(&records).await;
        assert_eq!((code, versions[0].expires_at_ms), (0, Some(EARLY_MS)), "{key}");
        assert_eq!(import(&records).await, (0, versions.clone()), "{key}");
        assert_eq!(import(&records[..2]).await, (0, versions), "{key}");
        let (code, versions) = import(&[("b", EARLY_MS), ("a", LATE_MS)]).await;
        assert_eq!((code, versions[0].expires_at_ms), (0, Some(LATE_MS)), "{key}");
    }
}

#[tokio::test]
async fn rate_limits_the_import() {
    let cluster = Cluster::start(1).await;
    let started_at = Instant::now();
    import_stdin(&cluster, &numbered(35), &["--rate", "100"])
        .await
        .success();
    assert!(started_at.elapsed() >= Duration::from_millis(300));
}

#[tokio::test]
async fn import_fails_without_retries_while_the_cluster_waits_for_a_region_link() {
    let cluster = Cluster::start(1).await;
    let details = status(Code::Unavailable, "NOT_READY", Vec::new())
        .details()
        .to_vec();
    let waiting = Status::with_details(
        Code::Unavailable,
        "waiting for `dynamoctl region link`",
        details.into(),
    );
    cluster.nodes[0].script((0..1000).map(|_| Action::Fail(waiting.clone())));
    for mode in ["--continue-on-error", "--merge", "--overwrite"] {
        let output = import_stdin(&cluster, &numbered(1), &[mode, "--timeout", "300ms"]).await;
        assert!(
            output.code == 1 && output.stderr.contains("region link"),
            "{output}"
        );
        assert!(!output.stderr.contains("retrying"), "{output}");
    }
}

#[tokio::test]
async fn exit_code_reports_the_result_when_both_output_pipes_are_closed() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("in.ndjson");
    for (text, code) in [(numbered(1), 0), (numbered(1) + "not json\n", 1)] {
        std::fs::write(&file, text).unwrap();
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut import = command(&cluster.addresses());
        import.arg("import").arg(&file).stdin(Stdio::null());
        import.stdout(writer.try_clone().unwrap()).stderr(writer);
        assert_eq!(import.status().await.unwrap().code(), Some(code));
    }
}
