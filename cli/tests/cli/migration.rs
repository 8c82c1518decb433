//! Migration from other stores with a single command and without silent data loss.

use tonic::Code;

use crate::{
    rings::{ctl, ring, ring_command, ring_with},
    runner::{RunOutput, command, run, run_with},
    support::{Action, Cluster, closed_port, not_applied, partial},
};

async fn import_stdin(cluster: &Cluster, text: &[u8], extra_args: &[&str]) -> RunOutput {
    run_with(
        command(&cluster.addresses()),
        &[&["import", "-"], extra_args].concat(),
        text,
    )
    .await
}

async fn value(cluster: &Cluster, key: &str) -> String {
    run(cluster, &["get", key, "--raw"]).await.success().text()
}

#[tokio::test]
async fn redis_dump_is_imported_from_stdin_idempotently() {
    let cluster = Cluster::start(3).await;
    let dump = b"{\"db\":0,\"key\":\"greeting\",\"ttl\":-1,\"type\":\"string\",\"value\":\"hello\",\"size\":5}\n\
                 {\"db\":0,\"key\":\"session:1\",\"ttl\":3600,\"type\":\"string\",\"value\":\"alice\",\"size\":5}\n\
                 {\"db\":0,\"key\":\"old\",\"ttl\":-2,\"type\":\"none\",\"value\":\"\",\"size\":0}\n";
    for _ in 0..2 {
        let output = import_stdin(&cluster, dump, &[]).await.success();
        assert!(
            output.stderr.contains("1 keys had been deleted in Redis"),
            "{output}"
        );
        assert_eq!(value(&cluster, "greeting").await, "hello");
        assert_eq!(value(&cluster, "session:1").await, "alice");
    }
    let exported = run(&cluster, &["export"]).await.success().text();
    assert_eq!(exported.matches("expires_at_ms").count(), 1, "{exported}");
}

#[tokio::test]
async fn export_compresses_by_extension_and_import_rejects_truncated_files() {
    let cluster = Cluster::start(3).await;
    let dir = tempfile::tempdir().unwrap();
    import_stdin(
        &cluster,
        b"{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\n",
        &[],
    )
    .await
    .success();
    for (name, magic) in [("all.ndjson.gz", [0x1f, 0x8b]), ("all.csv.zst", [0x28, 0xb5])] {
        let path = dir.path().join(name);
        run(&cluster, &["export", path.to_str().unwrap()]).await.success();
        let bytes = std::fs::read(&path).unwrap();
        assert!(bytes.starts_with(&magic), "{name}");
        let output = run(&cluster, &["import", path.to_str().unwrap(), "--bucket", name])
            .await
            .success();
        assert!(output.text().contains("stored 2 records"), "{output}");
        let mut damaged = bytes.clone();
        *damaged.last_mut().unwrap() ^= 1;
        std::fs::write(&path, damaged).unwrap();
        let output = run(&cluster, &["import", path.to_str().unwrap(), "-b", "damaged"]).await;
        assert!(
            output.code == 1 && output.stderr.contains("cannot import anything"),
            "{output}"
        );
        assert_eq!(run(&cluster, &["export", "-b", "damaged"]).await.text(), "");
        // Read from stdin, without a file name, first complete and then truncated.
        let format = if name.contains("csv") { "csv" } else { "ndjson" };
        import_stdin(&cluster, &bytes, &["--format", format])
            .await
            .success();
        let truncated = import_stdin(&cluster, &bytes[..bytes.len() - 6], &["--format", format]).await;
        assert!(
            truncated.code == 1 && truncated.stderr.contains("cut off"),
            "{truncated}"
        );
    }
    import_stdin(&cluster, b"key:value\ncolon:1\n", &["--delimiter", ":"])
        .await
        .success();
    let other = import_stdin(&cluster, b"\xfd7zXZ\0\0\x04", &[]).await;
    assert!(other.code == 1 && other.stderr.contains("xz -dc"), "{other}");
}

#[tokio::test]
async fn csv_numbers_round_trip_through_a_counter_bucket() {
    let cluster = Cluster::start(1).await;
    let reject = |reason| Action::Fail(not_applied(Code::InvalidArgument, reason));
    // The bucket serves the read, but rejects plain values. The import then probes its type: a counter update
    // fails only on its context.
    cluster.nodes[0].script([
        Action::PutFirst("".into()),
        reject("INVALID_ARGUMENT"),
        reject("INVALID_ARGUMENT"),
        reject("INVALID_ARGUMENT"),
        reject("INVALID_CONTEXT"),
    ]);
    let csv = b"key,value\nhome,120\nabout,7.0\nbad,many\n";
    let extra_args = ["--format", "csv", "--route", "endpoint", "--continue-on-error"];
    let output = import_stdin(&cluster, csv, &extra_args).await;
    assert!(
        output.code == 1 && output.stderr.contains("the bucket holds counters"),
        "{output}"
    );
    let csv = run(&cluster, &["export", "--format", "csv"])
        .await
        .success()
        .text();
    let mut lines: Vec<&str> = csv.lines().skip(1).collect();
    lines.sort_unstable();
    assert_eq!(lines, ["about,7,,", "home,120,,"]);
}

#[tokio::test]
async fn counter_bucket_is_detected_after_an_attempt_that_may_have_been_applied() {
    let cluster = Cluster::start(1).await;
    let reject = |reason| Action::Fail(not_applied(Code::InvalidArgument, reason));
    cluster.nodes[0].script([
        Action::PutFirst("".into()),
        Action::Fail(partial(1)),
        reject("INVALID_ARGUMENT"),
        reject("INVALID_CONTEXT"),
    ]);
    let extra_args = ["--format", "csv", "--route", "endpoint"];
    import_stdin(&cluster, b"key,value\nhome,120\n", &extra_args)
        .await
        .success();
    let csv = run(&cluster, &["export", "--format", "csv"]).await.success();
    assert_eq!(csv.text().lines().nth(1), Some("home,120,,"));
}

#[tokio::test]
async fn expiry_in_seconds_is_accepted_and_ambiguous_values_are_rejected() {
    let cluster = Cluster::start(1).await;
    let csv = b"key,value,expires_at_ms\ns,1,4000000000\nnever,1,0\n";
    import_stdin(&cluster, csv, &["--format", "csv"]).await.success();
    let exported = run(&cluster, &["export"]).await.success().text();
    assert!(exported.contains("\"expires_at_ms\":4000000000000"), "{exported}");
    assert_eq!(value(&cluster, "never").await, "1");
    let csv = b"key,value,expires_at_ms\nt,1,3600\n";
    let output = import_stdin(&cluster, csv, &["--format", "csv"]).await;
    assert!(output.code == 1 && output.stderr.contains("unit"), "{output}");
}

#[tokio::test]
async fn unmatched_prefix_fails_an_export_and_is_noted_by_a_listing() {
    let cluster = Cluster::start(1).await;
    import_stdin(&cluster, b"{\"key\":\"a\",\"value\":\"1\"}\n", &[])
        .await
        .success();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new.ndjson");
    let output = run(&cluster, &["export", path.to_str().unwrap(), "--prefix", "cart:"]).await;
    assert!(
        output.code == 1 && output.stderr.contains("\"cart:\"") && !path.exists(),
        "{output}"
    );
    let output = run(&cluster, &["keys", "--prefix", "cart:"]).await.success();
    assert!(
        output.text().is_empty() && output.stderr.contains("\"cart:\""),
        "{output}"
    );
}

#[tokio::test]
async fn refused_input_and_dry_run_write_nothing() {
    let cluster = Cluster::start(1).await;
    let item =
        |pk: &str, sk: u8| format!("{{\"Item\":{{\"pk\":{{\"S\":\"{pk}\"}},\"sk\":{{\"N\":\"{sk}\"}}}}}}\n");
    let items = [
        item("ann", 1),
        item("bob", 1),
        item("google:7", 1),
        item("ann", 2),
    ]
    .concat();
    let both = "--key-column pk --key-column sk";
    for (text, options, cause) in [
        (items.as_str(), both, "line 3: a part of the key"),
        (
            &items,
            "--key-column pk",
            "line 4: the key \"ann\" belongs to several",
        ),
        (&items, "--key-column pk --dry-run", "line 4"),
        ("\n", "--format ndjson", "the input is empty"),
    ] {
        let options: Vec<&str> = options.split(' ').collect();
        let refused = import_stdin(&cluster, text.as_bytes(), &options).await;
        assert!(refused.code == 1 && refused.stderr.contains(cause), "{refused}");
    }
    let options = format!("{both} --key-separator # --dry-run");
    let shown = import_stdin(
        &cluster,
        items.as_bytes(),
        &options.split(' ').collect::<Vec<_>>(),
    )
    .await
    .success();
    assert_eq!(shown.text(), "read 4 records of 4 keys, and wrote nothing\n");
    assert_eq!(
        shown.stderr,
        "reading standard input as DynamoDB export\n  \"ann#1\" = {}\n  \"bob#1\" = {}\n  \"google:7#1\" = {}\n"
    );
    for (text, format) in [("[]", "ndjson"), ("key,value\n", "csv")] {
        let warned = import_stdin(&cluster, text.as_bytes(), &["--format", format])
            .await
            .success();
        assert!(warned.stderr.contains("nothing is imported"), "{warned}");
    }
    assert_eq!(cluster.data_requests(), 0);
    let keys_only = br#"{"kvs":[{"key":"YQ==","mod_revision":2}]}"#;
    let warned = import_stdin(&cluster, keys_only, &[]).await.success();
    assert!(warned.stderr.contains("all values are empty"), "{warned}");
}

#[tokio::test]
async fn lack_of_temporary_space_is_reported_before_the_first_write() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let import = async |records: usize| {
        let rows = (0..records).map(|key| format!("{key},{}\n", "x".repeat(500_000)));
        let text = format!("key,value\n{}", rows.collect::<Vec<_>>().concat());
        let mut command = command(&cluster.addresses());
        command.env("TMPDIR", dir.path().join("absent"));
        run_with(command, &["import", "-", "--format", "csv"], text.as_bytes()).await
    };
    let refused = import(18).await;
    assert!(
        refused.code == 1 && refused.stderr.contains("TMPDIR"),
        "{refused}"
    );
    assert_eq!(cluster.data_requests(), 0);
    // A small input is sorted in memory.
    import(1).await.success();
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_value_is_refused_before_the_first_write_and_by_a_dry_run() {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, "limits: {valueBytesMax: 8000000}").unwrap();
    let option = format!("--config={}", config.path().display());
    let (usual, raised) = tokio::join!(
        ring(1, 1, 1, 8),
        ring_with(1, 1, 1, 8, |settings| settings.options.push(option))
    );
    let text = format!("key,value\na,v\nb,{}\n", "x".repeat(2_000_000));
    let dry_run = ["import", "-", "--format", "csv", "--dry-run"];
    for arguments in [&dry_run[..], &dry_run[..4]] {
        let refused = run_with(ring_command(&usual), arguments, text.as_bytes()).await;
        let cause = "line 3: a value has 2000000 bytes, but the cluster accepts at most 1048576";
        assert!(refused.code == 1 && refused.stderr.contains(cause), "{refused}");
        let accepted = run_with(ring_command(&raised), arguments, text.as_bytes())
            .await
            .success();
        assert!(!accepted.stderr.contains("warning"), "{accepted}");
    }
    assert_eq!(ctl(&usual, &["get", "a"]).await.code, 2);
    let offline = command(&[closed_port()]);
    let warned = run_with(offline, &dry_run, text.as_bytes()).await.success();
    assert!(
        warned
            .stderr
            .contains("warning: line 3: a value has 2000000 bytes"),
        "{warned}"
    );
}

#[tokio::test]
async fn ambiguous_file_is_refused_even_with_continue_on_error() {
    let cluster = Cluster::start(1).await;
    for text in [
        "id,note\n1,\n2,\"\"\n3,x\n",
        "id,value\n1,\n2,\"\"\n3,x\n",
        "id|note\n1|x\n2|\"quoted\"\n3|x\n",
        "id|note\n1|x\n2|\"open\n3|x\n",
        "id,note\n1,a\\nb\n2,\"a\\\"b\"\n3,x\n",
    ] {
        for option in ["--overwrite", "--continue-on-error", "--dry-run"] {
            let arguments = ["--format", "csv", "--key-column", "id", option];
            let output = import_stdin(&cluster, text.as_bytes(), &arguments).await;
            assert!(
                output.code == 1
                    && output.stderr.contains("select the dialect with --from")
                    && !output.stderr.contains("--continue-on-error"),
                "{text}: {output}"
            );
        }
    }
    assert_eq!(cluster.data_requests(), 0);
}

#[tokio::test]
async fn continue_on_error_reports_the_unread_rest_of_a_file() {
    let cluster = Cluster::start(1).await;
    let arguments = ["--format", "csv", "--continue-on-error", "-o", "json"];
    let output = import_stdin(&cluster, b"key,value\na,1\nb,\"open\nc,3\n", &arguments).await;
    assert!(
        output.code == 1 && output.stderr.contains("beyond line 3") && output.json()["complete"] == false,
        "{output}"
    );
    assert_eq!(value(&cluster, "a").await, "1");
}

#[tokio::test]
async fn null_value_of_a_tab_separated_dump_is_left_out() {
    let cluster = Cluster::start(1).await;
    let arguments = ["--from", "tsv", "--backslash-escapes"];
    let output = import_stdin(&cluster, b"key\tvalue\nnull\t\\N\nempty\t\n", &arguments).await;
    assert!(output.success().stderr.contains("1 rows were left out"));
    assert_eq!(run(&cluster, &["get", "null"]).await.code, 2);
    assert_eq!(value(&cluster, "empty").await, "");
}
