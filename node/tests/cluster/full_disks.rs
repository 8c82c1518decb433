//! Tests of damaged disks, and of disks that fill up with live data or that of an earlier membership.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::{
    admin::{Bucket, DeleteSetAsideRequest, ForgetRequest, RingTarget, SetAsideStore, bucket::Conflict},
    v1,
};
use tokio::sync::Mutex;
use tonic::{Code, Status};

use crate::harness::{Cluster, ClusterSpec, count, get, put, reason_of, until, values};

impl Cluster {
    /// Changes the ring to `members` and waits for the change to finish.
    async fn resize_to(&mut self, members: &[usize]) {
        let epoch = self.commit(0, &self.target(members)).await;
        self.wait_for_ring(epoch, members).await;
    }

    async fn quarantined(&self, index: usize) -> Vec<SetAsideStore> {
        self.status(index).await.data.unwrap().set_aside
    }
}

/// Returns the total size in bytes of all files under `directory`.
fn size(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).unwrap();
    let sizes = entries.map(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            size(&path)
        } else {
            // A log file may be deleted during the scan.
            fs::metadata(&path).map_or(0, |metadata| metadata.len())
        }
    });
    sizes.sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_leave_and_rejoin_does_not_accumulate_disk_usage() {
    let mut cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    let value = "x".repeat(50_000);
    for number in 0..40 {
        let key = format!("key-{number}");
        cluster.put_ok(0, put(&key, &value, &Bytes::new())).await;
    }
    let mut sizes = Vec::new();
    for _ in 0..10 {
        cluster.resize_to(&[0, 1, 2]).await;
        cluster.resize_to(&[0, 1, 2, 3]).await;
        assert_eq!(cluster.quarantined(3).await, [], "all data was handed off");
        sizes.push(size(cluster.dir(3)));
    }
    let (first, last) = (sizes[0], sizes[9]);
    assert!(last < first + first / 2, "{sizes:?}");
    for number in 0..40 {
        let stored = cluster.read(3, &format!("key-{number}")).await.unwrap();
        assert!(
            stored == [value.as_str()],
            "key-{number}: {} values",
            stored.len()
        );
    }
}

/// The member's disk may hold the only copy of writes that it alone acknowledged, so the data is kept for an
/// administrator to inspect.
#[tokio::test(flavor = "multi_thread")]
async fn forgotten_dead_member_quarantines_its_data_until_an_admin_deletes_it() {
    let mut cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    let key = cluster.key_with(|primaries, _| primaries.contains(&3)).await;
    cluster.put_ok(0, put(&key, "value", &Bytes::new())).await;
    cluster.stop_node(3).await;
    let target = RingTarget {
        dead: vec![Cluster::id(3)],
        ..cluster.target(&[0, 1, 2])
    };
    let epoch = cluster.commit(0, &target).await;
    cluster.wait_for_ring(epoch, &[0, 1, 2]).await;
    let member_id = Cluster::id(3);
    cluster
        .admin(0)
        .forget(ForgetRequest { member_id })
        .await
        .unwrap();
    cluster.start_node(3).await;
    let shared = Mutex::new(&mut cluster);
    until("the node has quarantined its store", || async {
        let mut cluster = shared.lock().await;
        cluster.restart_exited().await;
        !cluster.quarantined(3).await.is_empty()
    })
    .await;
    let stores = cluster.quarantined(3).await;
    assert_eq!(stores.len(), 1, "{stores:?}");
    assert!(stores[0].bytes > 0 && stores[0].at_ms > 0, "{stores:?}");
    assert!(stores[0].reason.contains("declared dead"), "{stores:?}");

    let delete = async |name: &str| {
        let name = name.to_owned();
        let deleted = cluster
            .admin(3)
            .delete_set_aside(DeleteSetAsideRequest { name })
            .await;
        deleted.map(|deleted| deleted.into_inner().deleted)
    };
    let unknown = delete("data").await.unwrap_err();
    assert_eq!(unknown.code(), Code::InvalidArgument);
    assert!(
        unknown
            .message()
            .contains("the quarantined stores are set-aside-1"),
        "{unknown}"
    );
    assert_eq!(delete("set-aside-1").await.unwrap(), stores);
    assert_eq!(cluster.quarantined(3).await, []);
    assert!(!cluster.dir(3).join("set-aside-1").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn status_warns_while_the_only_replica_is_quarantined() {
    let mut cluster = Cluster::start(ClusterSpec::fast(2, 0).with_factor(1)).await;
    cluster.stop_node(0).await;
    fs::write(cluster.dir(0).join("set-aside.request"), "corrupt").unwrap();
    cluster.start_node(0).await;
    until("the status of both nodes names the remedy", || async {
        let remedy = "on node-0, run `dynamoctl salvage set-aside-1 --yes`";
        let summary = cluster.status(1).await.availability.unwrap().sentence;
        summary.contains(remedy) && cluster.status(0).await.warning.contains(remedy)
    })
    .await;
    let request = DeleteSetAsideRequest::default();
    cluster.admin(0).delete_set_aside(request).await.unwrap();
    assert_eq!(cluster.status(0).await.warning, "");
}

/// The `free_bytes_min` setting of every node. A value above the actual free space simulates a full disk.
static FREE_BYTES_MIN: AtomicU64 = AtomicU64::new(0);

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_accept_deletes_and_reject_other_writes() {
    let mut cluster = Cluster::start(ClusterSpec {
        configure_node: |_, config| config.storage.free_bytes_min = Some(FREE_BYTES_MIN.load(Relaxed)),
        ..ClusterSpec::fast(3, 0)
    })
    .await;
    for key in ["one", "two", "three"] {
        cluster.put_ok(0, put(key, "value", &Bytes::new())).await;
    }
    let counters = Bucket {
        name: "counters".to_owned(),
        conflict: Conflict::Counter.into(),
        ..Bucket::default()
    };
    cluster.set_bucket(counters).await;
    let increment = v1::UpdateRequest {
        bucket: "counters".to_owned(),
        key: "visits".into(),
        operation: Some(v1::update_request::Operation::Increment(1)),
        w: count(3),
        ..v1::UpdateRequest::default()
    };
    cluster.kv(0).update(increment).await.unwrap();
    let free = cluster.status(0).await.disk_free_bytes.unwrap();
    FREE_BYTES_MIN.store(free / 8 * 10, Relaxed);
    for index in 0..3 {
        cluster.restart_node(index).await;
    }
    cluster.wait_ready().await;
    let is_full = |status: &Status| reason_of(status) == (Code::ResourceExhausted, "DISK_FULL".into());
    let delete = |key: &str| v1::DeleteRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        force: true,
        w: count(3),
        ..v1::DeleteRequest::default()
    };
    for (index, key) in ["one", "two", "three"].into_iter().enumerate() {
        let mut kv = cluster.kv(index);
        let error = kv.put(put("new", "value", &Bytes::new())).await.unwrap_err();
        assert!(is_full(&error), "{error}");
        let stored = kv.get(get(key)).await.unwrap().into_inner();
        assert_read!(values(&stored), ["value"]);
        let error = kv.put(put(key, "next", &stored.context)).await.unwrap_err();
        assert!(is_full(&error), "{error}");
        let not_found = kv.delete(delete("nothing")).await.unwrap_err();
        assert_eq!(not_found.code(), Code::NotFound, "no tombstone is written");
        kv.delete(delete(key)).await.unwrap();
        assert_eq!(cluster.read(index, key).await, None);
    }
    let reset = v1::DeleteRequest {
        bucket: "counters".to_owned(),
        ..delete("visits")
    };
    cluster.kv(0).delete(reset).await.unwrap();
    until("tombstones are garbage-collected", || async {
        for index in 0..3 {
            if cluster.has_record(index, "one").await {
                return false;
            }
        }
        true
    })
    .await;
}

/// The `free_bytes_min` setting of node 3.
static JOINER_FREE_BYTES_MIN: AtomicU64 = AtomicU64::new(u64::MAX / 2);

#[tokio::test(flavor = "multi_thread")]
async fn joining_member_reports_low_disk_space_and_joins_once_space_is_free() {
    let mut cluster = Cluster::start(
        ClusterSpec {
            configure_node: |index, config| {
                if index == 3 {
                    config.storage.free_bytes_min = Some(JOINER_FREE_BYTES_MIN.load(Relaxed));
                }
            },
            ..ClusterSpec::fast(4, 0)
        }
        .with_ring_size(3),
    )
    .await;
    for number in 0..40 {
        let key = format!("key-{number}");
        cluster.put_ok(0, put(&key, "value", &Bytes::new())).await;
    }
    let all = [0, 1, 2, 3];
    let epoch = cluster.commit(0, &cluster.target(&all)).await;
    until("the node reports low disk space", || async {
        let (_, body) = cluster.http(3, "/readyz").await;
        body.contains("joining") && body.contains("its disk has")
    })
    .await;
    JOINER_FREE_BYTES_MIN.store(0, Relaxed);
    cluster.restart_node(3).await;
    cluster.wait_for_ring(epoch, &all).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_a_partition_with_two_damaged_replicas() {
    const VALUE: &str = "the value to corrupt";
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    cluster.keep_ports = true;
    cluster.put_ok(0, put("key", VALUE, &Bytes::new())).await;
    cluster.wait_equal("", "key").await;
    for index in 0..2 {
        // A start flushes the write-ahead log to an SST file.
        cluster.stop_node(index).await;
        cluster.start_node(index).await;
        cluster.stop_node(index).await;
        for entry in fs::read_dir(cluster.dir(index).join("data")).unwrap() {
            let path = entry.unwrap().path();
            let mut bytes = fs::read(&path).unwrap_or_default();
            if let Some(offset) = bytes
                .windows(VALUE.len())
                .position(|part| part == VALUE.as_bytes())
            {
                bytes[offset] ^= 1;
                fs::write(path, bytes).unwrap();
            }
        }
    }
    cluster.start_node(0).await;
    cluster.start_node(1).await;
    until("the status reports the damage", || async {
        let status = cluster.status(0).await;
        status.warning.contains("unreadable blocks")
            && status.availability.is_some_and(|summary| {
                summary.unreadable == 1 && summary.sentence.contains("have unreadable disk blocks")
            })
    })
    .await;

    // A node that starts alone cannot confirm its clock.
    for index in 0..3 {
        cluster.stop_node(index).await;
    }
    cluster.start_node(0).await;
    until("the status has both warnings", || async {
        let warning = cluster.status(0).await.warning;
        warning.contains("unreadable blocks") && warning.contains("confirmed its clock")
    })
    .await;
}
