//! Import and export: data round-trips unchanged, and a failed export preserves the existing file.

use std::{
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use serde_json::Value;
use tempfile::TempDir;
use tonic::{Code, Status};

use crate::{
    runner::{RunOutput, command, run, run_with},
    support::{Action, Cluster, EXPIRY_MS, eventually, not_applied, partial},
};

const VALID_EXPORT: &str = "{\"key\":\"yesterday\",\"value\":\"1\"}\n";

/// A temporary directory with one valid export file.
struct ExportDir(TempDir);

impl ExportDir {
    fn new() -> Self {
        let dir = Self(tempfile::tempdir().unwrap());
        std::fs::write(dir.path_of("good.ndjson"), VALID_EXPORT).unwrap();
        dir
    }

    fn path_of(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        std::fs::read_to_string(self.path_of(name)).unwrap()
    }

    fn names(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.0.path()).unwrap();
        let mut names: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    async fn export(&self, cluster: &Cluster, name: &str, extra_args: &[&str]) -> RunOutput {
        let path = self.path_of(name);
        run(
            cluster,
            &[&["export", path.to_str().unwrap()], extra_args].concat(),
        )
        .await
    }
}

async fn import_stdin(cluster: &Cluster, format: &str, text: &str, extra_args: &[&str]) -> RunOutput {
    let arguments = [&["import", "-", "--format", format], extra_args].concat();
    run_with(command(&cluster.addresses()), &arguments, text.as_bytes()).await
}

async fn export_text(cluster: &Cluster, extra_args: &[&str]) -> String {
    run(cluster, &[&["export"], extra_args].concat())
        .await
        .success()
        .text()
}

fn lines(records: &[(&str, &str)]) -> String {
    records.iter().fold(String::new(), |text, (key, value)| {
        text + &format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n")
    })
}

#[tokio::test]
async fn a_failed_export_leaves_the_file_as_it_was() {
    let cluster = Cluster::start(3).await;
    let dir = ExportDir::new();
    import_stdin(&cluster, "ndjson", &lines(&[("a", "1"), ("b", "2")]), &[])
        .await
        .success();
    let failing_listing = || (0..200).map(|_| Action::ServeThenFail(partial(0)));
    let failing_reads = || (0..200).map(|_| Action::Fail(not_applied(Code::Internal, "STORAGE")));
    let scripts: [&dyn Fn() -> Vec<Action>; 2] = [&|| failing_listing().collect(), &|| {
        // Listing the keys succeeds, but every read fails.
        std::iter::once(Action::PutFirst("".into()))
            .chain(failing_reads())
            .collect()
    }];
    for script in scripts {
        let node = &cluster.nodes[0];
        node.script(script());
        let single_node = command(std::slice::from_ref(&node.address));
        let path = dir.path_of("good.ndjson");
        let arguments = [
            "export",
            path.to_str().unwrap(),
            "--route",
            "endpoint",
            "--timeout",
            "500ms",
        ];
        let failed = run_with(single_node, &arguments, b"").await;
        assert_eq!(failed.code, 1, "{failed}");
        assert_eq!(
            (dir.text("good.ndjson"), dir.names()),
            (VALID_EXPORT.to_owned(), vec!["good.ndjson".to_owned()])
        );
        node.clear_script();
    }
    // A mistyped bucket name, a prefix without matches, and a missing directory.
    let mistyped = dir
        .export(&cluster, "good.ndjson", &["--bucket", "defualt"])
        .await;
    assert!(
        mistyped.code == 1 && mistyped.stderr.contains("\"defualt\" holds no key"),
        "{mistyped}"
    );
    let prefix = dir.export(&cluster, "good.ndjson", &["--prefix", "x"]).await;
    assert!(
        prefix.code == 1 && prefix.stderr.contains("begins with \"x\""),
        "{prefix}"
    );
    assert_eq!(dir.text("good.ndjson"), VALID_EXPORT);
    assert_eq!(dir.export(&cluster, "none/f.ndjson", &[]).await.code, 1);
    // An empty export to a new file succeeds, with a warning.
    let new = dir
        .export(&cluster, "new.ndjson", &["--bucket", "defualt"])
        .await
        .success();
    assert!(
        new.stderr.contains("holds no key") && dir.text("new.ndjson").is_empty(),
        "{new}"
    );
    // A successful export replaces the file and preserves its permissions.
    let mode = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(dir.path_of("good.ndjson"), mode).unwrap();
    dir.export(&cluster, "good.ndjson", &[]).await.success();
    assert_eq!(dir.text("good.ndjson"), lines(&[("a", "1"), ("b", "2")]));
    let permissions = std::fs::metadata(dir.path_of("good.ndjson"))
        .unwrap()
        .permissions();
    assert_eq!(permissions.mode() & 0o777, 0o600);
}

#[tokio::test]
async fn partial_export_does_not_overwrite_an_existing_file() {
    let cluster = Cluster::start(1).await;
    let dir = ExportDir::new();
    import_stdin(&cluster, "ndjson", &lines(&[("a", "1")]), &[])
        .await
        .success();
    cluster.nodes[0].script([
        Action::PutFirst("".into()),
        Action::Fail(not_applied(Code::Internal, "STORAGE")),
    ]);
    let incomplete = dir
        .export(&cluster, "good.ndjson", &["--continue-on-error"])
        .await;
    assert!(
        incomplete.code == 1 && incomplete.stderr.contains("good.ndjson.incomplete"),
        "{incomplete}"
    );
    assert_eq!(dir.text("good.ndjson"), VALID_EXPORT);
}

#[tokio::test]
async fn an_interrupted_export_leaves_nothing_behind() {
    let cluster = Cluster::start(1).await;
    let dir = ExportDir::new();
    import_stdin(&cluster, "ndjson", &lines(&[("a", "1")]), &[])
        .await
        .success();
    cluster.nodes[0].script([Action::PutFirst("".into()), Action::Hang]);
    let path = dir.path_of("good.ndjson");
    let mut export = command(&cluster.addresses());
    let export = export
        .args(["export", path.to_str().unwrap(), "--timeout", "10m"])
        .spawn()
        .unwrap();
    eventually("the export has begun", || dir.names().len() == 2).await;
    let id = export.id().unwrap().to_string();
    assert!(
        std::process::Command::new("kill")
            .args(["-INT", &id])
            .status()
            .unwrap()
            .success()
    );
    let output = export.wait_with_output().await.unwrap();
    assert_eq!(output.status.code(), Some(130));
    assert_eq!(
        (dir.text("good.ndjson"), dir.names()),
        (VALID_EXPORT.to_owned(), vec!["good.ndjson".to_owned()])
    );
}

#[tokio::test]
async fn export_writes_to_stdout_for_dash_and_device_paths() {
    let cluster = Cluster::start(3).await;
    import_stdin(&cluster, "ndjson", VALID_EXPORT, &[])
        .await
        .success();
    for name in ["-", "/dev/stdout", "/dev/fd/1"] {
        let output = run(&cluster, &["export", name]).await.success();
        assert_eq!(output.text(), VALID_EXPORT, "{name}");
        assert!(output.stderr.contains("exported 1 records of 1 keys"), "{output}");
    }
    let json = run(&cluster, &["export", "-o", "json"]).await.success();
    let report: Value = serde_json::from_str(&json.stderr).unwrap();
    assert_eq!(report["records"], 1);
}

#[tokio::test]
async fn expiry_and_siblings_round_trip_and_reimport_is_idempotent() {
    let cluster = Cluster::start(3).await;
    let text = format!(
        "{{\"key\":\"a\",\"value\":\"1\",\"expires_at_ms\":{EXPIRY_MS}}}\n\
         {{\"key\":\"b\",\"value\":\"1\",\"sibling\":true}}\n\
         {{\"key\":\"b\",\"value\":\"2\",\"expires_at_ms\":{EXPIRY_MS},\"sibling\":true}}\n\
         {{\"key\":\"c\",\"value\":\"3\"}}\n"
    );
    for extra_args in [[].as_slice(), &[], &["--overwrite"], &["--overwrite"]] {
        import_stdin(&cluster, "ndjson", &text, extra_args)
            .await
            .success();
        assert_eq!(export_text(&cluster, &[]).await, text, "{extra_args:?}");
    }
    // A value that has expired since the export is not resurrected.
    let old = "{\"key\":\"old\",\"value\":\"1\",\"expires_at_ms\":1}\n";
    let output = import_stdin(&cluster, "ndjson", old, &["-o", "json"])
        .await
        .success();
    assert_eq!(
        (
            output.json()["stored"].as_u64(),
            output.json()["expired"].as_u64()
        ),
        (Some(0), Some(1))
    );
    assert_eq!(export_text(&cluster, &[]).await, text);
    // CSV cannot represent expiry times, so the export warns.
    let csv = run(&cluster, &["export", "--format", "csv"]).await.success();
    assert!(
        csv.stderr.contains("2 values expire") && csv.stderr.contains(".ndjson"),
        "{csv}"
    );
}

#[tokio::test]
async fn reimport_renews_the_bucket_ttl() {
    let cluster = Cluster::start(3).await;
    cluster.state.expiring.store(true, Ordering::SeqCst);
    let text = lines(&[("a", "1"), ("b", "2")]);
    let expiry = || async {
        let text = export_text(&cluster, &[]).await;
        let records = text
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        records
            .map(|record| record["expires_at_ms"].as_u64().unwrap())
            .collect::<Vec<_>>()
    };
    import_stdin(&cluster, "ndjson", &text, &[]).await.success();
    let first = expiry().await;
    import_stdin(&cluster, "ndjson", &text, &[]).await.success();
    let second = expiry().await;
    assert_eq!((first.len(), second.len()), (2, 2), "no siblings");
    assert!(
        first.iter().zip(&second).all(|(first, second)| second > first),
        "{first:?} {second:?}"
    );
    // Renewing does not overwrite another client's value.
    run(&cluster, &["put", "a", "other"]).await.success();
    import_stdin(&cluster, "ndjson", &text, &[]).await.success();
    assert_eq!(expiry().await.len(), 3);
}

#[tokio::test]
async fn imported_crdts_keep_their_expiry_unless_the_file_has_a_later_one() {
    let cluster = Cluster::start(3).await;
    cluster.state.expiring.store(true, Ordering::SeqCst);
    let typed = [
        r#"{"type":"counter","value":3}"#,
        r#"{"type":"flag","value":true}"#,
        r#"{"type":"flag","value":false}"#,
        r#"{"type":"register","value":"carpe"}"#,
        r#"{"type":"set","members":[{"value":"a"}]}"#,
        r#"{"type":"set","members":[]}"#,
        r#"{"type":"map","fields":[{"name":"n","type":"counter","value":3}]}"#,
    ];
    let file = |expiry_field: &str| -> String {
        let lines = typed.iter().enumerate();
        let lines =
            lines.map(|(key, typed)| format!("{{\"key\":\"{key}\",{expiry_field}\"typed\":{typed}}}\n"));
        lines.collect::<Vec<_>>().concat()
    };
    let import_stdin = async |expiry_field: &str| {
        import_stdin(&cluster, "ndjson", &file(expiry_field), &[])
            .await
            .success();
        let text = export_text(&cluster, &[]).await;
        let lines = text
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines
            .map(|mut line| (line["expires_at_ms"].take().as_u64(), line))
            .unzip()
    };
    let (first, values): (Vec<_>, Vec<_>) = import_stdin("").await;
    assert!(
        first.len() == typed.len() && first.iter().all(Option::is_some),
        "{values:?}"
    );
    let (second, same): (Vec<_>, Vec<_>) = import_stdin("").await;
    assert_eq!(second, first);
    assert_eq!(same, values);
    for _ in 0..2 {
        let (expiries, same): (Vec<_>, Vec<_>) = import_stdin("\"expires_at_ms\":4100000000000,").await;
        assert_eq!(
            (expiries, same),
            (vec![Some(4_100_000_000_000); typed.len()], values.clone())
        );
    }
    // Expired values stay expired.
    let (expiries, _): (Vec<_>, Vec<_>) = import_stdin("\"expires_at_ms\":1,").await;
    assert_eq!(expiries, vec![Some(4_100_000_000_000); typed.len()]);
}

#[tokio::test]
async fn crdts_round_trip_and_reimport_is_idempotent() {
    let cluster = Cluster::start(3).await;
    let update = |line: &'static str| {
        let cluster = &cluster;
        async move { run(cluster, &line.split(' ').collect::<Vec<_>>()).await.success() }
    };
    update("update counter home +9007199254740993 --bucket all").await;
    update("update set tags --add new --add old --bucket all").await;
    update("update flag dark enable --bucket all").await;
    update("update flag light enable --bucket all").await;
    update("update flag light disable --bucket all").await;
    update("update register motto carpe --bucket all").await;
    update("update map user visits --increment 3 --bucket all").await;
    update("update map user tags --add new --bucket all").await;
    let text = export_text(&cluster, &["--bucket", "all"]).await;
    assert_eq!(text.lines().count(), 6, "{text}");
    assert!(text.contains("\"value_text\":\"9007199254740993\""), "{text}");
    for _ in 0..2 {
        import_stdin(&cluster, "ndjson", &text, &["--bucket", "copy"])
            .await
            .success();
        assert_eq!(export_text(&cluster, &["--bucket", "copy"]).await, text);
    }
    // Existing values are replaced only with --overwrite.
    update("update counter home +1 --bucket copy").await;
    let kept = import_stdin(&cluster, "ndjson", &text, &["--bucket", "copy", "-o", "json"])
        .await
        .success();
    assert_eq!(kept.json()["existing"], 1);
    let rejected = import_stdin(&cluster, "ndjson", &text, &["--bucket", "copy", "--merge"]).await;
    assert!(
        rejected.code == 1 && rejected.stderr.contains("--overwrite"),
        "{rejected}"
    );
    import_stdin(&cluster, "ndjson", &text, &["--bucket", "copy", "--overwrite"])
        .await
        .success();
    assert_eq!(export_text(&cluster, &["--bucket", "copy"]).await, text);
    let csv = run(&cluster, &["export", "--bucket", "all", "--format", "csv"]).await;
    assert!(csv.code == 1 && csv.stderr.contains("ndjson"), "{csv}");
}

#[tokio::test]
async fn last_line_of_a_duplicate_key_wins_with_overwrite() {
    let cluster = Cluster::start(3).await;
    // Repeat keys both on adjacent lines and far apart, in different batches.
    let numbers: Vec<_> = (0..900)
        .map(|number| (format!("k{}", number % 250), number.to_string()))
        .collect();
    let text = numbers
        .iter()
        .fold("key,value\n".to_owned(), |text, (key, value)| {
            text + &format!("{key},{value}\n{key},{value}.\n")
        });
    let output = import_stdin(&cluster, "csv", &text, &["--overwrite"])
        .await
        .success();
    assert!(
        output.text().starts_with("stored 1800 records of 250 keys in "),
        "{output}"
    );
    let text = export_text(&cluster, &[]).await;
    assert_eq!(text.lines().count(), 250);
    for (key, value) in &numbers[650..] {
        assert!(text.contains(&lines(&[(key, &format!("{value}."))])), "{key}");
    }
}

#[tokio::test]
async fn stderr_is_json_when_json_output_is_selected() {
    let cluster = Cluster::start(1).await;
    let text = format!(
        "{}not json\n{}",
        lines(&[("a", "1")]),
        lines(&[("", "1"), ("b\u{1b}", "2")])
    );
    for extra_args in [["-o", "json"].as_slice(), &["-o", "json", "--continue-on-error"]] {
        let output = import_stdin(&cluster, "ndjson", &text, extra_args).await;
        assert_eq!(output.code, 1, "{output}");
        let report: Vec<Value> = output
            .stderr
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(report[0]["line"], 2, "{output}");
    }
    // Escape sequences from the file must not reach the terminal.
    let output = import_stdin(
        &cluster,
        "ndjson",
        "{\"\u{1b}[31m\":1}\n{\"\\u001b[31m\":1}\n",
        &["--continue-on-error"],
    )
    .await;
    assert!(!output.stderr.contains('\u{1b}'), "{output}");
}

#[tokio::test]
async fn import_survives_an_outage_and_aborts_without_progress() {
    let cluster = Cluster::start(1).await;
    let text: String = (0..500)
        .map(|number| lines(&[(&format!("k{number}"), "v")]))
        .collect();
    let short_timeout = ["--timeout", "400ms", "--route", "endpoint"];
    // The outage outlasts the retries of any single batch.
    let outage = || (0..60).map(|_| Action::Fail(partial(0)));
    let overload = (0..60).map(|_| Action::Fail(not_applied(Code::ResourceExhausted, "OVERLOADED")));
    cluster.nodes[0].script(outage().chain(overload));
    let output = import_stdin(&cluster, "ndjson", &text, &short_timeout)
        .await
        .success();
    assert!(
        output.text().starts_with("stored 500 records of 500 keys"),
        "{output}"
    );
    assert!(output.stderr.contains("retrying at a lower rate"), "{output}");
    assert_eq!(export_text(&cluster, &[]).await.lines().count(), 500);

    let cluster = Cluster::start(1).await;
    cluster.nodes[0].script((0..100_000).map(|_| Action::Fail(Status::unavailable("away"))));
    let start = Instant::now();
    let extra_args = [short_timeout.as_slice(), &["--give-up-after", "1s", "-o", "json"]].concat();
    let output = import_stdin(&cluster, "ndjson", &text, &extra_args).await;
    assert!(
        output.code == 1 && start.elapsed() >= Duration::from_secs(1),
        "{output}"
    );
    let report: Value = serde_json::from_str(output.stderr.lines().last().unwrap()).unwrap();
    assert!(
        report["hint"]
            .as_str()
            .unwrap()
            .contains("import the same file again"),
        "{output}"
    );
    assert_eq!(
        (
            output.json()["stored"].as_u64(),
            output.json()["complete"].as_bool()
        ),
        (Some(0), Some(false))
    );
}

#[tokio::test]
async fn import_detects_the_format_from_file_name_and_content() {
    let cluster = Cluster::start(3).await;
    let dir = ExportDir::new();
    let import = |name: &'static str, bytes: Vec<u8>, extra_args: &'static [&'static str]| {
        let (path, cluster) = (dir.path_of(name), &cluster);
        async move {
            std::fs::write(&path, bytes).unwrap();
            let bucket = Path::new(name).file_stem().unwrap().to_str().unwrap();
            let arguments = [
                &["import", path.to_str().unwrap(), "--bucket", bucket],
                extra_args,
            ]
            .concat();
            run(cluster, &arguments).await.success();
            export_text(cluster, &["--bucket", bucket]).await
        }
    };
    let csv = "Kunden;\r\nKEY;VALUE\r\na;Müller, Zürich\r\nb;\r\n;\r\n";
    let expected = lines(&[("a", "Müller, Zürich"), ("b", "")]);
    let utf16 = format!("\u{feff}{csv}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    assert_eq!(import("utf16.csv", utf16, &[]).await, expected);
    let latin = csv.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect();
    assert_eq!(
        import("latin.CSV", latin, &["--encoding", "windows-1252"]).await,
        expected
    );
    let array = format!("[{}]", expected.trim().replace('\n', ",\n"));
    assert_eq!(import("array.json", array.into_bytes(), &[]).await, expected);
}
