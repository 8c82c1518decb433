//! Request rate limits and storage quotas, against real nodes.

use std::time::{Duration, Instant};

use dynamo_client::{Client, Context, Error, Outcome};
use dynamo_local::LocalRing;
use dynamo_test_cluster::http_get;
use dynamo_test_support::until;

use crate::{
    admin,
    rings::{client, ctl, ring, sum_merkle_roots},
    runner::{RunOutput, has_line, run_admin},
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
async fn older_node_is_not_sent_limits_that_it_would_ignore() {
    let admin = admin::start().await;
    let output = run_admin(&admin, &["bucket", "set", "a", "--rate-limit", "5"]).await;
    assert!(
        output.code != 0 && output.stderr.contains("nothing was changed"),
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
