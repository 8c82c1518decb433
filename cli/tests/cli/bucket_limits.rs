//! Request rate limits and storage quotas, against real nodes.

use std::time::{Duration, Instant};

use dynamo_client::{Client, Context, Error, Outcome};
use dynamo_local::{
    LocalRing,
    certificates::{CertificateAuthority, host_params, replace_files},
};
use dynamo_test_cluster::http_get;
use dynamo_test_support::until;
use serde_json::json;

use crate::{
    admin,
    rings::{client, ctl, ring, ring_command, ring_with, sum_merkle_roots},
    runner::{RunOutput, has_line, run_admin, run_with},
};

async fn run(ring: &LocalRing, line: &str) -> RunOutput {
    ctl(ring, &line.split(' ').collect::<Vec<_>>()).await
}

/// Writes values of 1 KiB to new keys until the quota rejects one, and returns the number written.
async fn fill(client: &Client, prefix: &str) -> u32 {
    for number in 0..2000 {
        let (key, context) = (format!("{prefix}{number}"), Context::default());
        match client.put(key.as_str(), vec![b'x'; 1024], &context).await {
            Ok(_) => {}
            Err(Error::Refused { outcome, detail }) => {
                assert_eq!(detail.reason, "QUOTA_EXCEEDED");
                assert_eq!((outcome, detail.attempts), (Outcome::NotApplied, 1));
                return number;
            }
            Err(error) => panic!("{error}"),
        }
    }
    panic!("the quota rejected no write");
}

#[tokio::test]
async fn limits_are_set_listed_and_removed_with_the_policy() {
    let ring = ring(1, 1, 1, 8).await;
    let limits = async || {
        let json = run(&ring, "bucket list --no-count -o json")
            .await
            .success()
            .json();
        ["requests_per_second", "storage_bytes"].map(|name| json["buckets"][0][name].as_u64().unwrap())
    };
    run(&ring, "bucket set a --rate-limit 500").await.success();
    run(&ring, "bucket set a --storage-quota 2KiB").await.success();
    run(&ring, "bucket set a --ttl 1h").await.success();
    run(&ring, "bucket ensure a --conflict siblings").await.success();
    assert_eq!(limits().await, [500, 2048]);
    let table = run(&ring, "bucket list").await.success().text();
    assert!(
        has_line(&table, "a siblings async 1h - - - 2 0 0 0B 500/s 2.0KiB"),
        "{table}"
    );
    run(&ring, "bucket set a --rate-limit unlimited").await.success();
    assert_eq!(limits().await, [0, 2048]);
    run(&ring, "bucket delete-policy a").await.success();
    run(&ring, "bucket ensure a --conflict lww").await.success();
    assert_eq!(limits().await, [0, 0]);
}

#[tokio::test]
async fn rate_limited_count_is_retried_for_a_limited_time() {
    let list = async |bucket: &str| {
        let admin = admin::start().await;
        run_admin(&admin, &["bucket", "set", bucket, "--ttl", "1h"])
            .await
            .success();
        run_admin(&admin, &["bucket", "list"]).await
    };
    let table = list("busy-3").await.success().text();
    assert!(
        has_line(&table, "default siblings async - - - - 0 3 1 2.0KiB"),
        "{table}"
    );
    let output = list("busy-1000000").await;
    assert!(
        output.code != 0 && output.stderr.contains("exceeds its rate limit"),
        "{output}"
    );
}

#[tokio::test]
async fn full_bucket_accepts_only_reads_and_deletes_also_after_a_restart() {
    let mut ring = ring(1, 1, 1, 8).await;
    // Sizes are exact once the Merkle trees are built, for which this waits.
    sum_merkle_roots(&ring).await;
    run(&ring, "bucket set a --storage-quota 100KiB").await.success();
    // A record takes about 80 bytes more than its value.
    let written = fill(&client(&ring).await.with_bucket("a"), "k").await;
    assert!((85..100).contains(&written), "{written}");
    run(&ring, "-b other put k v").await.success();
    run(&ring, "-b a get k0").await.success();
    let table = run(&ring, "bucket list").await.success().text();
    assert!(has_line(&table, "bucket \"a\" has reached its quota"), "{table}");

    let stored_bytes = |ring: &LocalRing| {
        let metrics = http_get(ring.nodes()[0].addresses().http, "/metrics");
        let mut lines = metrics.lines();
        let line = lines.find(|line| line.starts_with("dynamo_bucket_stored_bytes{bucket=\"a\""));
        line.map(ToOwned::to_owned)
    };
    let before = stored_bytes(&ring);
    assert!(before.is_some());
    let member = ring.nodes()[0].member().to_owned();
    ring.stop(&member).await.unwrap();
    ring.start_nodes(&member).await.unwrap();
    until("the records are counted", async || stored_bytes(&ring) == before).await;
    let rejected = run(&ring, "-b a put new v").await;
    assert!(rejected.stderr.contains("--storage-quota"), "{rejected}");

    for number in 0..10 {
        run(&ring, &format!("-b a delete k{number} --force"))
            .await
            .success();
    }
    let written = fill(&client(&ring).await.with_bucket("a"), "again").await;
    assert!((8..=10).contains(&written), "{written}");
}

#[tokio::test]
async fn limits_apply_to_the_cluster_although_each_node_has_only_a_share() {
    let ring = ring(3, 1, 1, 64).await;
    // Sizes are exact once the Merkle trees are built, for which this waits.
    sum_merkle_roots(&ring).await;
    run(&ring, "bucket set a --storage-quota 512KiB").await.success();
    let client = client(&ring).await;
    // The quota is reached at 475 records. Without extrapolation, a node would reach it at 1,400.
    let written = fill(&client.with_bucket("a"), "k").await;
    assert!((430..650).contains(&written), "{written}");

    run(&ring, "bucket set slow --rate-limit 30").await.success();
    let (slow, started) = (client.with_bucket("slow"), Instant::now());
    for number in 0..120 {
        let (key, context) = (number.to_string(), Context::default());
        slow.put(key.as_str(), "v", &context).await.unwrap();
    }
    // The first 30 requests are a burst. The others are delayed, and none fails.
    assert!(
        started.elapsed() >= Duration::from_millis(2900),
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test]
async fn tenant_lists_and_drops_only_its_own_bucket_also_over_quota() {
    let security = tempfile::tempdir().unwrap();
    let security_dir = security.path().join("nodes");
    let peers = CertificateAuthority::new("peers").unwrap();
    let node = peers
        .sign(&host_params(&["localhost", "127.0.0.1"]).unwrap())
        .unwrap();
    let grant = |step: &str, bucket: &str| {
        let grants = json!([{"everyone": true, "read": [bucket], "write": [bucket], "admin": [bucket]}]);
        let policy =
            json!({"step": step, "audience": "test", "namespace": "test", "grants": grants}).to_string();
        let files = [
            ("security.json", policy.as_str()),
            ("tls.crt", node.certificate.as_str()),
            ("tls.key", node.key.as_str()),
            ("ca.crt", peers.pem()),
        ];
        replace_files(&security_dir, &files).unwrap();
    };
    grant("accept", "*");
    let options = vec!["--security-dir".to_owned(), security_dir.display().to_string()];
    let ring = ring_with(1, 1, 1, 8, |settings| settings.options = options).await;
    for bucket in ["a", "other"] {
        run(&ring, &format!("-b {bucket} put k v")).await.success();
        run(&ring, &format!("bucket set {bucket} --storage-quota 1B"))
            .await
            .success();
    }
    run(&ring, "-b a-new put k v").await.success();
    // A node lists its buckets once the Merkle trees are built, for which this waits.
    sum_merkle_roots(&ring).await;
    grant("guard", "a*");
    until("the caller is only a tenant", async || {
        run(&ring, "-b other get k").await.code != 0
    })
    .await;

    let listed = run(&ring, "bucket list -o json").await.success().json();
    assert_eq!(listed["buckets"].as_array().unwrap().len(), 2, "{listed}");
    assert_eq!(listed["buckets"][1]["name"], "a-new", "{listed}");
    assert_eq!(listed["buckets"][1]["keys"], 1, "{listed}");
    assert_eq!(listed["buckets"][0]["keys"], 1, "{listed}");
    let endpoint = ring.endpoints().remove(0);
    let line = format!("--endpoint {endpoint} bucket list --no-count -o json");
    assert_eq!(
        run(&ring, &line).await.success().json()["buckets"][0]["name"],
        "a"
    );

    let dropped = run(&ring, "bucket drop a --yes -o json").await.success().json();
    assert_eq!(dropped["deleted"], 1);
    assert_eq!(run(&ring, "bucket drop other --yes").await.code, 1);
}

#[tokio::test]
async fn import_export_and_drop_wait_for_an_application() {
    let ring = ring(1, 1, 1, 8).await;
    let queue_seconds = || -> f64 {
        let metrics = http_get(ring.nodes()[0].addresses().http, "/metrics");
        let mut lines = metrics.lines();
        let line = lines.find(|line| line.starts_with("dynamo_bucket_queue_seconds_total{bucket=\"a\""));
        line.map_or(0.0, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
    };
    let client = client(&ring).await;
    let application = async { while matches!(client.get("absent").await, Err(Error::NotFound { .. })) {} };
    let records = (0..100).map(|key| format!("{{\"key\": \"k{key}\", \"value\": \"v\"}}\n"));
    let records = records.collect::<Vec<_>>().concat();
    let commands = async {
        for (line, input) in [
            ("-b a import --format ndjson --merge -", records.as_str()),
            ("-b a export -", ""),
            ("bucket drop a --yes", ""),
        ] {
            let (before, arguments) = (queue_seconds(), line.split(' ').collect::<Vec<_>>());
            run_with(ring_command(&ring), &arguments, input.as_bytes())
                .await
                .success();
            until(line, async || queue_seconds() > before + 0.1).await;
        }
    };
    tokio::select! {
        () = application => panic!("a get of the application has failed"),
        () = commands => {}
    }
}
