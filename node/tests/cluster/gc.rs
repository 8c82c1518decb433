//! Tests of tombstone garbage collection: tombstones are removed once all members agree, and deleted values
//! never reappear. Also covers expiry and version vector truncation.

use std::time::Duration;

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::{admin, v1};
use tonic::Code;

use crate::harness::{Cluster, ClusterSpec, count, get, put, until, values};

/// Ten times the garbage collection grace period of these clusters.
const TEN_GRACE_PERIODS: Duration = Duration::from_secs(5);

fn put_to_all(key: &str, value: &str, context: &Bytes) -> v1::PutRequest {
    v1::PutRequest {
        w: count(3),
        ..put(key, value, context)
    }
}

async fn delete(cluster: &Cluster, node: usize, key: &str) {
    let request = v1::DeleteRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        force: true,
        ..v1::DeleteRequest::default()
    };
    cluster.kv(node).delete(request).await.unwrap();
}

/// Waits until no node has a record of `key`, asserting throughout that quorum reads return NOT_FOUND.
async fn wait_for_gc(cluster: &Cluster, key: &str) {
    until("the tombstone is gone everywhere", || async {
        let mut present = false;
        for index in cluster.running() {
            assert_read!(cluster.read(index, key).await, None, "key resurrected");
            present |= cluster.has_record(index, key).await;
        }
        !present
    })
    .await;
    for index in cluster.running() {
        assert_read!(cluster.read(index, key).await, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_missed_a_delete_does_not_resurrect_the_key() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    cluster
        .kv(0)
        .put(put_to_all("key", "value", &Bytes::new()))
        .await
        .unwrap();
    cluster.stop_node(2).await;
    delete(&cluster, 0, "key").await;
    // The test checks that nothing happens, so there is no condition to wait for.
    tokio::time::sleep(TEN_GRACE_PERIODS).await;
    for index in [0, 1] {
        assert!(
            cluster.has_record(index, "key").await,
            "no GC while a member is down"
        );
    }
    assert_eq!(cluster.metric_sum("dynamo_gc_removed_total", "").await, 0);
    cluster.start_node(2).await;
    wait_for_gc(&cluster, "key").await;
    until("the removal is counted", || async {
        cluster.metric_sum("dynamo_gc_removed_total", "").await == 1
    })
    .await;
    cluster.wait_ready().await;
    // A recreated key is independent of the deleted one.
    cluster
        .kv(1)
        .put(put_to_all("key", "anew", &Bytes::new()))
        .await
        .unwrap();
    for index in 0..3 {
        assert_read!(cluster.read(index, "key").await.unwrap(), ["anew"]);
    }
    cluster.wait_equal("", "key").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_value_disappears_without_repair_and_is_garbage_collected() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let request = v1::PutRequest {
        ttl_ms: 2000,
        ..put_to_all("key", "value", &Bytes::new())
    };
    // An exchange during the put could transfer the key to a replica that has not written it yet.
    for index in 0..3 {
        cluster.pause(index, "exchange", true).await;
    }
    cluster.kv(0).put(request).await.unwrap();
    for index in 0..3 {
        cluster.pause(index, "exchange", false).await;
    }
    let response = cluster.kv(1).get(get("key")).await.unwrap().into_inner();
    assert_read!(values(&response), ["value"]);
    assert!(response.versions[0].expires_at_ms > response.versions[0].written_at_ms);
    for index in 0..3 {
        until("the value expires", || async {
            cluster.read(index, "key").await.is_none()
        })
        .await;
    }
    wait_for_gc(&cluster, "key").await;
    assert_eq!(cluster.metric_sum("dynamo_exchange_keys_total", "").await, 0);
    assert_eq!(cluster.metric_sum("dynamo_read_repairs_total", "").await, 0);
    // A value written without a TTL does not expire.
    cluster
        .kv(2)
        .put(put("key", "stays", &Bytes::new()))
        .await
        .unwrap();
    assert_read!(cluster.read(0, "key").await.unwrap(), ["stays"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn version_vector_is_pruned_without_losing_values() {
    let mut cluster = Cluster::start(ClusterSpec {
        configure: |config| {
            crate::harness::fast(config);
            config.background.actors_max = 4;
        },
        ..ClusterSpec::new(3, 0)
    })
    .await;
    let mut context = Bytes::new();
    for incarnation in 0..5 {
        let reply = cluster
            .kv(2)
            .put(put_to_all("key", &format!("life-{incarnation}"), &context))
            .await
            .unwrap();
        context = reply.into_inner().context;
        let before = cluster.status(2).await.incarnation_generation;
        cluster.stop_node(2).await;
        cluster.start_wiped(2).await;
        until("peers report the previous incarnation", || async {
            cluster.status(2).await.incarnation_generation > before
        })
        .await;
        cluster.wait_ready().await;
    }
    until("all replicas are equal and have at most four actors", || async {
        let mut longest = 0;
        for index in 0..3 {
            assert_read!(cluster.read(index, "key").await.unwrap(), ["life-4"]);
            longest = longest.max(cluster.local(index, "key").await.state.unwrap().seen.len());
        }
        longest <= 4 && cluster.digests("", "key").await.len() == 1
    })
    .await;
    // The old context still supersedes what it saw.
    cluster
        .kv(0)
        .put(put_to_all("key", "last", &context))
        .await
        .unwrap();
    assert_read!(cluster.read(1, "key").await.unwrap(), ["last"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn put_survives_a_concurrent_delete() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let old = cluster.put_ok(0, put_to_all("key", "old", &Bytes::new())).await;
    cluster
        .kv(1)
        .put(put_to_all("key", "new", &old.context))
        .await
        .unwrap();
    let request = v1::DeleteRequest {
        key: "key".into(),
        context: old.context,
        ..v1::DeleteRequest::default()
    };
    cluster.kv(2).delete(request).await.unwrap();
    // The test checks that nothing happens, so there is no condition to wait for.
    tokio::time::sleep(TEN_GRACE_PERIODS / 2).await;
    let response = cluster.kv(0).get(get("key")).await.unwrap().into_inner();
    assert_read!(values(&response), ["new"]);
    assert!(
        response.deleted_concurrently,
        "the concurrent delete is reported while the value exists"
    );
    let missing = cluster.kv(0).get(get("other")).await.unwrap_err();
    assert_eq!(missing.code(), Code::NotFound);
}

/// Writes `keys` distinct keys that expire at once, in batches.
async fn put_expiring(cluster: &Cluster, bucket: &str, keys: std::ops::Range<u64>) {
    let requests: Vec<_> = keys
        .map(|key| v1::PutRequest {
            bucket: bucket.to_owned(),
            ttl_ms: 1,
            ..put(&key.to_string(), "session", &Bytes::new())
        })
        .collect();
    for batch in requests.chunks(100) {
        let request = v1::BatchPutRequest {
            requests: batch.to_vec(),
        };
        cluster.kv(0).batch_put(request).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_keys_are_collected_under_load_despite_background_throttling() {
    let cluster = Cluster::start(ClusterSpec {
        configure: |config| {
            crate::harness::fast(config);
            config.background.operations_per_s_min = Some(1);
            config.background.operations_per_s_max = Some(1);
        },
        ..ClusterSpec::new(3, 0)
    })
    .await;
    let written = std::sync::atomic::AtomicU64::new(0);
    // The throttle alone would need half an hour.
    until("2,000 expired keys are removed while writes continue", || async {
        let first = written.fetch_add(500, std::sync::atomic::Ordering::Relaxed);
        put_expiring(&cluster, "sessions", first..first + 500).await;
        cluster.metric_sum("dynamo_gc_removed_total", "").await >= 2000
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_metric_counts_records_blocked_by_a_stopped_member() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    cluster.stop_node(2).await;
    put_expiring(&cluster, "sessions", 0..60).await;
    // Each running node reports the partitions of which it is the first primary.
    let mut expected = 0;
    for key in 0..60 {
        let (primaries, _) = cluster
            .preference_list_in("sessions", key.to_string().as_bytes())
            .await;
        expected += u64::from(primaries[0] != Cluster::id(2));
    }
    let backlog = async |cluster: &Cluster| cluster.metric_sum("dynamo_gc_backlog_records", "").await;
    until("the backlog is reported", || async {
        backlog(&cluster).await == expected
    })
    .await;
    assert!(
        cluster
            .metric_sum("dynamo_gc_deferred_total", "unreachable")
            .await
            >= expected
    );
    cluster.start_node(2).await;
    until("the backlog is collected", || async {
        backlog(&cluster).await == 0 && cluster.metric_sum("dynamo_gc_removed_total", "").await >= 60
    })
    .await;
    cluster.pause(0, "reap", true).await;
    until("a paused collector shows as lag", || async {
        cluster.metric(0, "dynamo_gc_lag_seconds", "").await >= 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_with_one_replica_is_collected_without_anti_entropy() {
    let cluster = Cluster::start(ClusterSpec {
        configure: crate::harness::no_repair,
        ..ClusterSpec::new(3, 0)
    })
    .await;
    let bucket = admin::Bucket {
        name: "cache".to_owned(),
        replicas: 1,
        ..admin::Bucket::default()
    };
    cluster.set_bucket(bucket).await;
    put_expiring(&cluster, "cache", 0..50).await;
    until("all expired keys are removed", || async {
        cluster.metric_sum("dynamo_gc_removed_total", "").await >= 50
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_space_of_deleted_values_is_reclaimed_without_a_restart() {
    let cluster = Cluster::start(ClusterSpec::fast(1, 0).with_factor(1)).await;
    let disk_use = || -> u64 {
        let files = std::fs::read_dir(cluster.dir(0).join("data")).unwrap();
        files
            .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()))
            .sum()
    };
    // Not compressible.
    let value: Bytes = (0..500_000).map(|_| rand::random::<u8>()).collect();
    for key in 0..100 {
        let request = v1::PutRequest {
            value: value.clone(),
            ..put(&key.to_string(), "", &Bytes::new())
        };
        cluster.kv(0).put(request).await.unwrap();
    }
    assert!(disk_use() > 50_000_000);
    for key in 0..100 {
        delete(&cluster, 0, &key.to_string()).await;
    }
    until("the files have shrunk", || async { disk_use() < 5_000_000 }).await;
}

/// A stale delete in an `lww` bucket writes a tombstone with the lowest timestamp.
#[tokio::test(flavor = "multi_thread")]
async fn backdated_tombstones_are_collected_while_more_are_written() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let bucket = admin::Bucket {
        name: "sessions".to_owned(),
        conflict: admin::bucket::Conflict::Lww.into(),
        ..admin::Bucket::default()
    };
    cluster.set_bucket(bucket).await;
    let mut deletes = Vec::new();
    for key in ["first", "repeated"] {
        let request = v1::PutRequest {
            bucket: "sessions".to_owned(),
            ttl_ms: 1,
            ..put_to_all(key, "session", &Bytes::new())
        };
        deletes.push(v1::DeleteRequest {
            bucket: "sessions".to_owned(),
            key: key.into(),
            context: cluster.put_ok(0, request).await.context,
            ..v1::DeleteRequest::default()
        });
    }
    let removed = || cluster.metric_sum("dynamo_gc_removed_total", "");
    until("both sessions are collected", || async { removed().await == 2 }).await;
    cluster.kv(0).delete(deletes[0].clone()).await.unwrap();
    until("the first tombstone is collected", || async {
        cluster.kv(0).delete(deletes[1].clone()).await.unwrap();
        let first = cluster.local_in("sessions", 0, "first").await;
        !first.state.unwrap().present
    })
    .await;
}
