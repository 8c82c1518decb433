//! Tests of silently lost records, and of hints delivered after garbage collection.

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::v1;

use crate::{
    drop_key,
    harness::{Cluster, ClusterSpec, count, put, until},
};

#[tokio::test(flavor = "multi_thread")]
async fn anti_entropy_restores_silently_dropped_records_with_minimal_transfer() {
    let cluster = Cluster::start(ClusterSpec {
        configure: |config| {
            crate::harness::fast(config);
            config.hints.bytes_max = 0;
        },
        ..ClusterSpec::new(3, 0)
    })
    .await;
    for batch in 0..20 {
        let requests =
            (0..100).map(|number| put(&format!("key-{}", batch * 100 + number), "value", &Bytes::new()));
        let request = v1::BatchPutRequest {
            requests: requests.collect(),
        };
        cluster.kv(0).batch_put(request).await.unwrap();
    }
    cluster.wait_equal_trees().await;
    // An exchange counts its keys when it ends.
    cluster.wait_for_running_exchanges().await;
    let before = cluster.metric_sum("dynamo_exchange_keys_total", "").await;
    for number in 0..60 {
        assert!(drop_key(&cluster, number % 3, &format!("key-{}", number * 33)).await);
    }
    cluster.wait_equal_trees().await;
    for number in 0..60 {
        let key = format!("key-{}", number * 33);
        assert_read!(cluster.local_values(number % 3, &key).await, ["value"]);
    }
    cluster.wait_for_running_exchanges().await;
    let transferred = cluster.metric_sum("dynamo_exchange_keys_total", "").await - before;
    assert!((60..=63).contains(&transferred), "{transferred}");
}

#[tokio::test(flavor = "multi_thread")]
async fn key_recreated_after_forced_tombstone_removal_survives_a_late_hint() {
    let mut cluster = Cluster::start(ClusterSpec::fast(5, 0)).await;
    let key = cluster.key_with(|primaries, _| primaries[0] != 0).await;
    let (primaries, fallbacks) = cluster.placement(&key).await;
    for fallback in &fallbacks {
        cluster.pause(*fallback, "hints", true).await;
    }
    cluster.stop_node(primaries[0]).await;
    let put_to_all = |value: &str| v1::PutRequest {
        w: count(3),
        ..put(&key, value, &Bytes::new())
    };
    cluster.kv(primaries[1]).put(put_to_all("old")).await.unwrap();
    assert_eq!(cluster.hint_count(fallbacks[0]).await, 1);
    cluster.start_node(primaries[0]).await;
    cluster.wait_ready().await;
    // Drop everything but the hint, as if the key had been deleted and garbage-collected without checking for
    // hints.
    until("no primary holds it", || async {
        let mut present = false;
        for primary in &primaries {
            drop_key(&cluster, *primary, &key).await;
            present |= cluster.has_record(*primary, &key).await;
        }
        !present
    })
    .await;
    cluster.kv(primaries[1]).put(put_to_all("anew")).await.unwrap();
    for fallback in &fallbacks {
        cluster.pause(*fallback, "hints", false).await;
    }
    until("the hint is delivered", || async {
        cluster.hint_count(fallbacks[0]).await == 0
    })
    .await;
    cluster.wait_equal("", &key).await;
    for primary in primaries {
        // The old value reappears as a sibling, but never replaces the new one.
        assert_read!(cluster.local_values(primary, &key).await, ["anew", "old"]);
    }
}
