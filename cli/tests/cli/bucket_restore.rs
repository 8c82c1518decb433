//! Expiry, limits and resumption in `backup restore --only`, against a real node.

use std::time::{Duration, Instant};

use dynamo_client::{Context, WriteOptions};
use dynamo_test_cluster::ProcessCluster;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    rings::{client, ctl, put, ring, ring_command, ring_with, values},
    runner::{RunOutput, run_with},
};

/// A node and a backup destination.
struct Fixture {
    ring: ProcessCluster,
    dir: TempDir,
}

impl Fixture {
    async fn start() -> Self {
        Self {
            ring: ring(1, 1, 1, 8).await,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Runs a command line in which `DIR` is the backup destination.
    async fn try_run(&self, line: &str) -> RunOutput {
        let line = line.replace("DIR", self.dir.path().to_str().unwrap());
        ctl(&self.ring, &line.split(' ').collect::<Vec<_>>()).await
    }

    async fn run(&self, line: &str) -> RunOutput {
        self.try_run(line).await.success()
    }

    async fn import(&self, bucket: &str, records: &[Value]) {
        let arguments = ["import", "-", "--format", "ndjson", "-b", bucket];
        let input = json!(records).to_string();
        run_with(ring_command(&self.ring), &arguments, input.as_bytes())
            .await
            .success();
    }

    async fn export(&self, bucket: &str) -> Vec<String> {
        let text = self.run(&format!("export -b {bucket}")).await.text();
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }
}

#[tokio::test]
async fn values_keep_their_expiry_or_none_in_every_kind_of_bucket_with_a_ttl() {
    let fixture = Fixture::start().await;
    let kinds = [
        ("siblings", vec![json!("a"), json!("b"), json!("c")]),
        ("lww", vec![json!("a")]),
        ("counter", vec![json!(7)]),
        ("flag", vec![json!(false)]),
        ("register", vec![json!("a")]),
        ("set", vec![json!([])]),
        ("map", vec![json!({ "n": 1 })]),
    ];
    for (kind, values) in &kinds {
        fixture
            .run(&format!("bucket set {kind} --conflict {kind} --ttl 1h"))
            .await;
        let records = [("permanent", 0), ("expiring", 4_000_000_000_000_u64)]
            .into_iter()
            .flat_map(|(key, at_ms)| {
                values
                    .iter()
                    .map(move |value| json!({ "key": key, "value": value, "expires_at_ms": at_ms }))
            });
        fixture.import(kind, &records.collect::<Vec<_>>()).await;
    }
    fixture.run("backup create DIR").await;
    for (kind, values) in kinds {
        let original = fixture.export(kind).await;
        let permanent = original.iter().filter(|line| !line.contains("expires_at_ms"));
        assert_eq!(permanent.count(), values.len(), "{original:?}");
        for (into, option) in [(format!("{kind}-a"), ""), (format!("{kind}-b"), " --replace")] {
            fixture
                .run(&format!(
                    "backup restore DIR/1 --only {kind} --into {into}{option}"
                ))
                .await;
            assert_eq!(fixture.export(&into).await, original, "{into}");
        }
    }
}

#[tokio::test]
async fn values_from_before_a_policy_change_do_not_stop_the_restore() {
    let fixture = Fixture::start().await;
    for line in [
        "put old 5",
        "put both 5",
        "put taken 5 -b copy",
        "bucket set default --conflict counter",
        "bucket set copy --conflict counter",
        "update counter both +70",
        "update counter taken +1",
        "backup create DIR",
    ] {
        fixture.run(line).await;
    }
    let result = fixture
        .try_run("backup restore DIR/1 --only default --into copy --replace")
        .await;
    assert_eq!(result.code, 1, "{result}");
    assert!(result.stderr.contains("cannot restore 2 keys"), "{result}");
    let both: Value = serde_json::from_str(&fixture.export("copy").await[0]).unwrap();
    assert_eq!(both["typed"]["value"], 70);
}

#[tokio::test]
async fn unfinished_set_or_map_is_completed_and_any_other_is_left_unchanged() {
    let fixture = Fixture::start().await;
    for kind in ["set", "map"] {
        let record = |key: &str, entries: usize| {
            // Entries are restored in the order of their hashes.
            let mut names: Vec<_> = (0..450).map(|number| format!("{number:04}")).collect();
            names.sort_by_key(|name| dynamo_core::types::digest_u64(name.as_bytes()));
            let names = names.into_iter().take(entries);
            let fields = [json!(1), json!(true), json!("text"), json!(["a"])]
                .into_iter()
                .cycle();
            let value: Value = match kind {
                "set" => names.collect(),
                _ => names.zip(fields).collect(),
            };
            json!({ "key": key, "value": value })
        };
        for (suffix, unfinished, edited) in [("", 450, 450), ("-copy", 150, 449), ("-expected", 450, 449)] {
            let bucket = format!("{kind}{suffix}");
            fixture
                .run(&format!("bucket set {bucket} --conflict {kind}"))
                .await;
            fixture
                .import(
                    &bucket,
                    &[record("unfinished", unfinished), record("edited", edited)],
                )
                .await;
        }
        fixture.run("backup create DIR").await;
        let restore = format!("backup restore DIR/latest --only {kind} --into {kind}-copy -o json");
        let result = fixture.run(&restore).await.json();
        assert_eq!([&result["restored"], &result["existing"]], [1, 1], "{kind}");
        assert_eq!(
            fixture.export(&format!("{kind}-copy")).await,
            fixture.export(&format!("{kind}-expected")).await
        );
    }
}

#[tokio::test]
async fn unfinished_siblings_are_completed_but_a_resolved_conflict_is_not() {
    const PROVISIONAL_EXPIRY_MS: u64 = 32_503_680_000_000;
    let fixture = Fixture::start().await;
    let (client, none) = (client(&fixture.ring).await, Context::none());
    for value in ["a", "b", "c"] {
        put(&client, "unfinished", value, &none).await;
        put(&client, "resolved", value, &none).await;
    }
    fixture.run("backup create DIR").await;
    let (copy, options) = (client.with_bucket("copy"), WriteOptions::default());
    let first = copy.put_if_until("unfinished", "c", &none, &options, Some(PROVISIONAL_EXPIRY_MS));
    first.await.unwrap();
    put(&copy, "unfinished", "a", &none).await;
    put(&copy, "resolved", "c", &none).await;

    fixture
        .run("backup restore DIR/1 --only default --into copy")
        .await;
    assert_eq!(values(&copy, "unfinished").await, ["a", "b", "c"]);
    assert_eq!(values(&copy, "resolved").await, ["c"]);
    assert!(!fixture.export("copy").await.concat().contains("expires_at_ms"));
}

#[tokio::test]
async fn new_bucket_gets_its_limits_after_its_keys_even_in_a_second_run() {
    let fixture = Fixture::start().await;
    let limits = async || {
        let listing = fixture.run("bucket list --no-count -o json").await.json();
        let mut buckets = listing["buckets"].as_array().unwrap().iter();
        let copy = buckets.find(|bucket| bucket["name"] == "copy").unwrap();
        ["requests_per_second", "storage_bytes"].map(|name| copy[name].as_u64().unwrap())
    };
    let records: Vec<Value> = (0..50).map(|key| json!({ "key": key, "value": "v" })).collect();
    fixture.import("tenant", &records).await;
    fixture
        .run("bucket set tenant --rate-limit 1 --storage-quota 2B")
        .await;
    fixture.run("backup create DIR").await;

    let restore = "backup restore DIR/1 --only tenant --into copy -o json";
    // This run fails after it has created the policy.
    assert_eq!(fixture.try_run(&format!("{restore} --prefix typo")).await.code, 1);
    assert_eq!(fixture.run(restore).await.json()["restored"], 50);
    assert_eq!(limits().await, [1, 2]);

    fixture
        .run("bucket set copy --rate-limit unlimited --storage-quota unlimited")
        .await;
    let repeated = fixture.run(restore).await;
    assert!(
        repeated
            .stderr
            .contains("bucket set copy --rate-limit 1 --storage-quota 2B"),
        "{repeated}"
    );
    assert_eq!(limits().await, [0, 0]);

    // An administrator sets a rate limit while the bucket has its provisional quota.
    fixture
        .run("bucket set copy --rate-limit 7000 --storage-quota 9007199254740991B")
        .await;
    fixture.run(restore).await;
    assert_eq!(limits().await, [7000, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_stays_within_the_cap_on_background_work() {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, "background: {bytesPerSMax: 65536}").unwrap();
    let option = format!("--config={}", config.path().display());
    let (mut fixture, capped) = tokio::join!(
        Fixture::start(),
        ring_with(1, 1, 1, 8, |settings| settings.options.push(option))
    );
    let records = (0..100).map(|key| json!({ "key": key.to_string(), "value": "v".repeat(4096) }));
    fixture.import("big", &records.collect::<Vec<_>>()).await;
    fixture.run("backup create DIR").await;
    fixture.ring = capped;
    let started_at = Instant::now();
    fixture.run("backup restore DIR/1 --only big").await;
    // 400 KiB take 6.25 s, less the time of the last batch.
    assert!(started_at.elapsed() > Duration::from_millis(5500));
    assert_eq!(fixture.export("big").await.len(), 100);
}

#[tokio::test]
async fn replace_is_ordered_with_the_conditional_writes_of_a_key() {
    let fixture = Fixture::start().await;
    let client = client(&fixture.ring).await;
    let first = client.put_if("stock", "100", &Context::none()).await.unwrap();
    put(&client, "plain", "100", &Context::none()).await;
    fixture.run("backup create DIR").await;
    let second = client.put_if("stock", "99", &first.context).await.unwrap();
    fixture
        .run("backup restore DIR/latest --only default --replace")
        .await;
    assert_eq!(values(&client, "stock").await, ["100"]);
    let token = async |key| client.get_linearizable(key).await.unwrap().fencing_token();
    assert!(token("stock").await > second.fencing_token());
    assert_eq!(token("plain").await, 0);
}

#[tokio::test]
async fn removing_the_ttl_of_a_bucket_warns_that_its_values_still_expire() {
    let fixture = Fixture::start().await;
    for (ttl, is_warned) in [
        ("never", false),
        ("1h", false),
        ("never", true),
        ("36500d", false),
    ] {
        let output = fixture.run(&format!("bucket set carts --ttl {ttl}")).await;
        assert_eq!(output.stderr.contains("still expires"), is_warned, "{output}");
    }
}
