//! Conditional deletes, linearizable reads, `modify`, fencing tokens, and the op ids of imports.

use dynamo_local::LocalRing;
use futures::future::join_all;
use serde_json::Value;

use crate::{
    rings::{client, ctl, ring, ring_command, values},
    runner::{RunOutput, run_with},
};

const INCREMENT: &str = "{ n = $1 } END { print n + 1 }";

async fn run(ring: &LocalRing, line: &str) -> RunOutput {
    ctl(ring, &line.split(' ').collect::<Vec<_>>()).await
}

async fn json(ring: &LocalRing, line: &str) -> Value {
    run(ring, &format!("-o json {line}")).await.success().json()
}

fn token(result: &Value) -> u64 {
    result["fencing_token"].as_u64().unwrap()
}

/// Returns the flags that make a write conditional on `result`.
fn if_unchanged(result: &Value) -> String {
    format!("--if-unchanged --context={}", result["context"].as_str().unwrap())
}

#[tokio::test]
async fn conditional_commands_print_fencing_tokens_and_report_conflicts() {
    let ring = ring(1, 1, 1, 8).await;
    assert_eq!(run(&ring, "get lease --linearizable").await.code, 2);
    let first = json(&ring, "put lease alice --if-absent").await;
    let second = json(&ring, &format!("put lease bob {}", if_unchanged(&first))).await;
    assert!(0 < token(&first) && token(&first) < token(&second));
    let read = run(&ring, "get lease --linearizable").await.success();
    assert!(
        read.text()
            .contains(&format!("\nfencing token: {}\ncontext: ", token(&second))),
        "{read}"
    );
    let inspected = run(&ring, "inspect lease").await.success();
    let dot = format!(":{} 3 bytes", token(&second));
    assert!(
        inspected.text().contains("conditional.") && inspected.text().contains(&dot),
        "{inspected}"
    );

    let stale = run(&ring, &format!("delete lease {} -o json", if_unchanged(&first))).await;
    assert_eq!(stale.code, 4, "{stale}");
    assert_eq!(stale.json()["versions"][0]["value"], "bob");
    assert_eq!(token(&stale.json()), token(&second));
    let delete = format!("delete lease {}", if_unchanged(&second));
    assert!(token(&json(&ring, &delete).await) > token(&second));
    assert_eq!(run(&ring, &delete).await.code, 4);
    assert_eq!(run(&ring, "get lease --linearizable").await.code, 2);

    let unconditional = run(&ring, "put other x").await.success();
    assert!(!unconditional.text().contains("fencing"), "{unconditional}");
    assert_eq!(token(&json(&ring, "get other").await), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_modifications_count_exactly() {
    let ring = ring(3, 3, 3, 8).await;
    let mut results = join_all((0..8).map(|_| increment(&ring, "n"))).await;
    results.sort_by_key(token);
    for (index, result) in results.iter().enumerate() {
        assert_eq!(result["value"], format!("{}\n", index + 1), "{results:?}");
    }
    assert_eq!(
        run(&ring, "get n --linearizable --raw").await.success().text(),
        "8\n"
    );
}

#[tokio::test]
async fn modify_pipes_bytes_without_a_shell_and_keeps_the_expiry() {
    let ring = ring(1, 1, 1, 8).await;
    let raw = async || run(&ring, "get k --raw").await.success().stdout;
    let expiry = async || {
        json(&ring, "get k").await["versions"][0]["expires_at_ms"]
            .as_u64()
            .unwrap()
    };
    // The value is larger than a pipe's buffer, and is not text.
    let value: Vec<u8> = (0..=255).cycle().take(512 << 10).collect();
    let put = ["put", "k", "-", "--if-absent", "--ttl", "1h"];
    run_with(ring_command(&ring), &put, &value).await.success();
    let original = expiry().await;
    run(&ring, "modify k -- cat").await.success();
    assert!(raw().await == value);
    // This command does not read its input.
    let modified = run(&ring, "modify k --initial-ttl 9h -- echo $HOME;*")
        .await
        .success();
    assert!(
        modified.text().starts_with("modified\nfencing token: "),
        "{modified}"
    );
    assert_eq!((raw().await, expiry().await), (b"$HOME;*\n".to_vec(), original));
    run(&ring, "modify k --ttl 9h -- true").await.success();
    assert!(raw().await.is_empty() && expiry().await > original);
}

#[tokio::test]
async fn modify_writes_nothing_if_the_command_fails_or_the_key_has_siblings() {
    let ring = ring(1, 1, 1, 8).await;
    let before = json(&ring, "put k old --if-absent").await;
    let failures: [(&[&str], &str); 5] = [
        (&["sh", "-c", "echo new; echo broken >&2; exit 4"], "broken"),
        (&["sh", "-c", "echo new; kill -9 $$"], "sh failed (signal: 9"),
        (&["no-such-command"], "cannot run no-such-command"),
        (&["yes"], "the output of yes has more than"),
        (&["head", "-c", "2000000", "/dev/zero"], "cannot modify"),
    ];
    for (command, message) in failures {
        let failed = ctl(&ring, &[&["modify", "k", "--"], command].concat()).await;
        assert!(failed.code == 1 && failed.stderr.contains(message), "{failed}");
    }
    assert_eq!(token(&json(&ring, "get k --linearizable").await), token(&before));

    run(&ring, "put k other").await.success();
    assert_eq!(run(&ring, "modify k -- echo new").await.code, 3);
    assert_eq!(values(&client(&ring).await, "k").await, ["old", "other"]);
}

/// Increments a number with `modify`, and returns the command's JSON output.
async fn increment(ring: &LocalRing, key: &str) -> Value {
    let arguments = [
        "modify",
        key,
        "-o",
        "json",
        "--timeout",
        "1m",
        "--",
        "awk",
        INCREMENT,
    ];
    ctl(ring, &arguments).await.success().json()
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_writes_continue_with_greater_tokens_after_a_restore() {
    let mut old = ring(3, 3, 3, 8).await;
    // Restarts raise the tokens beyond those with which a new cluster starts.
    for _ in 0..2 {
        increment(&old, "count").await;
        increment(&old, "released").await;
        old.stop("all").await.unwrap();
        old.start_nodes("all").await.unwrap();
        old.ready().await.unwrap();
    }
    let counted = increment(&old, "count").await;
    let held = increment(&old, "released").await;
    let released = json(&old, &format!("delete released {}", if_unchanged(&held))).await;
    let destination = tempfile::tempdir().unwrap();
    let location = destination.path().to_str().unwrap();
    let latest = format!("{location}/latest");
    ctl(&old, &["backup", "create", location]).await.success();
    ctl(&old, &["backup", "verify", &latest]).await.success();
    old.kill("all").await.unwrap();

    let new = ring(3, 1, 3, 16).await;
    ctl(&new, &["backup", "restore", &latest]).await.success();
    let restored = json(&new, "get count --linearizable").await;
    assert_eq!(restored["versions"][0]["value"], "3\n");
    assert_eq!(token(&restored), token(&counted));
    let next = increment(&new, "count").await;
    assert!(
        next["value"] == "4\n" && token(&next) > token(&counted),
        "{next} after {counted}"
    );
    let acquired = json(&new, "put released x --if-absent").await;
    assert!(token(&acquired) > token(&released), "{acquired} after {released}");
    assert!(token(&json(&new, "put fresh x --if-absent").await) > 0);

    let into = [
        "backup", "restore", &latest, "--only", "default", "--into", "copy",
    ];
    ctl(&new, &into).await.success();
    let copy = json(&new, "export -b copy").await;
    assert_eq!((&copy["key"], &copy["value"]), (&"count".into(), &"3\n".into()));
}

/// Nodes skip a write whose op id they have seen recently, and an import derives op ids from its records.
#[tokio::test]
async fn import_stores_a_record_again_after_it_was_deleted_or_replaced() {
    let ring = ring(1, 1, 1, 8).await;
    let import = async |bucket: &str, values: &[&str]| {
        let csv = format!("key,value\nk,{}\n", values.join("\nk,"));
        let arguments = ["import", "-", "--format", "csv", "--merge", "-b", bucket];
        run_with(ring_command(&ring), &arguments, csv.as_bytes())
            .await
            .success();
    };
    let client = client(&ring).await;
    for _ in 0..3 {
        import("default", &["a"]).await;
        import("default", &["a"]).await;
        assert_eq!(values(&client, "k").await, ["a"]);
        run(&ring, "delete k --force").await.success();
    }
    run(&ring, "bucket set lww --conflict lww").await.success();
    run(&ring, "bucket set expiring --conflict lww --ttl 1h")
        .await
        .success();
    for bucket in ["lww", "expiring"] {
        for lines in [&["a", "b", "a"][..], &["b"], &["a"], &["b", "a", "b"]] {
            import(bucket, lines).await;
            let stored = values(&client.with_bucket(bucket), "k").await;
            assert_eq!(stored, lines[lines.len() - 1..], "{bucket}: {lines:?}");
        }
    }
}
