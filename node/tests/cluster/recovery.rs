//! Tests of lost and rolled-back volumes. The paper (§4.6) trusts a returning store; this implementation
//! verifies it.

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::v1;
use tonic::Code;

use crate::{
    harness::{Cluster, ClusterSpec, count, get, put, until, values},
    rebuilds::member_entry,
};

fn put_to_all(key: &str, value: &str, context: &Bytes) -> v1::PutRequest {
    v1::PutRequest {
        w: count(3),
        ..put(key, value, context)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_node_does_not_count_toward_read_quorum_until_recovered() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    for number in 0..100 {
        cluster
            .kv(0)
            .put(put_to_all(&format!("key-{number}"), "value", &Bytes::new()))
            .await
            .unwrap();
    }
    let before = cluster.status(2).await;
    cluster.stop_node(2).await;
    cluster.replace_volume(2, tempfile::tempdir().unwrap());
    cluster.start_node(2).await;
    cluster.pause(2, "recovery", true).await;
    cluster.join(2).await;
    until("the wiped node is suspect", || async {
        cluster.status(2).await.partitions_suspect == 16
    })
    .await;
    let after = cluster.status(2).await;
    assert_eq!(after.member_id, before.member_id);
    assert!(
        after.incarnation_generation > before.incarnation_generation,
        "a new incarnation"
    );
    let (code, body) = cluster.http(2, "/readyz").await;
    assert_eq!(code, 503);
    assert!(
        body.contains("suspect") && body.contains("16 partitions"),
        "{body}"
    );
    assert_eq!(cluster.metric(2, "dynamo_partitions_suspect", "").await, 16);
    let replica_get = v1::ReplicaGetRequest {
        key: "key-0".into(),
        ..v1::ReplicaGetRequest::default()
    };
    assert!(
        cluster
            .kv(2)
            .replica_get(replica_get)
            .await
            .unwrap()
            .into_inner()
            .suspect
    );
    // The suspect node coordinates reads, but its own store never counts as evidence that a key is absent.
    for number in 0..100 {
        let request = v1::GetRequest {
            r: count(1),
            ..get(&format!("key-{number}"))
        };
        let response = cluster.kv(2).get(request).await.unwrap().into_inner();
        assert_read!(values(&response), ["value"]);
    }
    cluster.stop_node(0).await;
    let status = cluster.kv(1).get(get("key-0")).await.unwrap_err();
    assert_eq!(
        status.code(),
        Code::Unavailable,
        "one intact replica is not a quorum: {status}"
    );
    let status = cluster.kv(1).get(get("nothing")).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "absence needs a quorum");
    // The node accepts writes long before it has recovered, as soon as a peer has checked its store.
    until("a write is accepted", || async {
        let result = cluster.kv(2).put(put("key-0", "meanwhile", &Bytes::new())).await;
        result.is_ok()
    })
    .await;
    cluster.start_node(0).await;
    cluster.pause(2, "recovery", false).await;
    until("the node has recovered", || async {
        cluster.http(2, "/readyz").await.0 == 200
    })
    .await;
    assert_eq!(cluster.status(2).await.partitions_suspect, 0);
    for number in 1..100 {
        assert_read!(cluster.local_values(2, &format!("key-{number}")).await, ["value"]);
    }
    assert_read!(cluster.local_values(2, "key-0").await, ["meanwhile", "value"]);
    // A recovered store stays trusted after a restart.
    cluster.restart_node(2).await;
    cluster.wait_ready().await;
    assert_eq!(cluster.status(2).await.partitions_suspect, 0);
    assert_eq!(cluster.status(2).await.incarnation_id, after.incarnation_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_resumes_after_a_restart() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    for number in 0..50 {
        cluster
            .kv(0)
            .put(put_to_all(&format!("key-{number}"), "value", &Bytes::new()))
            .await
            .unwrap();
    }
    cluster.stop_node(2).await;
    cluster.stop_node(1).await;
    cluster.start_wiped(2).await;
    // Node 0 alone is not enough, because node 1 may have writes that node 0 missed.
    until("the wiped node is suspect", || async {
        cluster.status(2).await.partitions_suspect == 16
    })
    .await;
    until("node 0 has been pulled from", || async {
        cluster.local_values(2, "key-49").await == ["value"]
    })
    .await;
    assert_eq!(cluster.http(2, "/readyz").await.0, 503);
    cluster.restart_node(2).await;
    assert_eq!(cluster.status(2).await.partitions_suspect, 16, "still");
    cluster.start_node(1).await;
    until("the node has recovered", || async {
        cluster.http(2, "/readyz").await.0 == 200
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blind_puts_before_and_after_coordinator_disk_loss_both_survive() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    cluster
        .kv(2)
        .put(put_to_all("key", "v1", &Bytes::new()))
        .await
        .unwrap();
    cluster.stop_node(2).await;
    cluster.start_wiped(2).await;
    until("the node accepts writes", || async {
        cluster
            .kv(2)
            .put(put("another", "value", &Bytes::new()))
            .await
            .is_ok()
    })
    .await;
    let reply = cluster.put_ok(2, put("key", "v2", &Bytes::new())).await;
    assert_eq!(reply.info.unwrap().coordinator, Cluster::id(2));
    for index in 0..3 {
        until("both values are everywhere", || async {
            cluster.local_values(index, "key").await == ["v1", "v2"]
        })
        .await;
    }
    cluster.wait_equal("", "key").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_volume_is_quarantined_and_resurrects_no_key() {
    check_rollback_is_quarantined(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_volume_is_quarantined_at_a_new_address() {
    check_rollback_is_quarantined(false).await;
}

async fn check_rollback_is_quarantined(keep_ports: bool) {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    cluster.keep_ports = keep_ports;
    for key in ["deleted", "kept"] {
        cluster
            .kv(0)
            .put(put_to_all(key, "value", &Bytes::new()))
            .await
            .unwrap();
    }
    cluster.stop_node(2).await;
    let old = cluster.snapshot(2);
    cluster.start_node(2).await;
    cluster.wait_ready().await;
    let request = v1::DeleteRequest {
        key: "deleted".into(),
        force: true,
        ..v1::DeleteRequest::default()
    };
    cluster.kv(1).delete(request).await.unwrap();
    until("the tombstone is gone everywhere", || async {
        let mut present = false;
        for index in 0..3 {
            present |= cluster.has_record(index, "deleted").await;
        }
        !present
    })
    .await;
    let announced = member_entry(&cluster, 2, 2).await.synced;
    let lost = cluster
        .kv(2)
        .put(put_to_all("lost", "value", &Bytes::new()))
        .await
        .unwrap();
    assert_eq!(lost.into_inner().outcome.unwrap().acks, 3);
    // A peer that knows no sync position after the snapshot would confirm the copy, which then serves its data
    // until the other peer responds. After a move, the peers know the new incarnation instead.
    for peer in [0, 1].into_iter().filter(|_| keep_ports) {
        until("the peer knows a later sync position", || async {
            member_entry(&cluster, peer, 2).await.synced > announced
        })
        .await;
    }
    let before = cluster.status(2).await;
    cluster.stop_node(2).await;

    cluster.replace_volume(2, old);
    cluster.start_node(2).await;
    cluster.wait_for_exit(2).await;
    cluster.start_node(2).await;
    assert!(
        cluster.dir(2).join("set-aside-1").is_dir(),
        "nothing is thrown away"
    );
    until("the node starts a new incarnation", || async {
        cluster.status(2).await.incarnation_generation > before.incarnation_generation
    })
    .await;
    assert_eq!(
        cluster.status(2).await.member_id,
        before.member_id,
        "the member id is unchanged"
    );
    until("the node has recovered", || async {
        for index in 0..3 {
            assert_read!(cluster.read(index, "deleted").await, None, "resurrected");
        }
        cluster.http(2, "/readyz").await.0 == 200
    })
    .await;
    for key in ["kept", "lost"] {
        assert_read!(cluster.local_values(2, key).await, ["value"]);
    }
    cluster.wait_equal_trees().await;
    for index in 0..3 {
        assert!(!cluster.has_record(index, "deleted").await);
        assert_read!(cluster.read(index, "deleted").await, None);
    }

    // Only an administrator's salvage request restores the data of the stale copy.
    let unknown = cluster.salvage(2, "../set-aside-1", false).await.unwrap_err();
    assert_eq!(unknown.code(), Code::InvalidArgument);
    assert!(unknown.message().contains("set-aside-1"), "{}", unknown.message());
    let dry_run = cluster.salvage(2, "set-aside-1", true).await.unwrap();
    // The copy may have received "lost" through anti-entropy before it was quarantined.
    let records = dry_run.records;
    assert!(matches!(records, 2 | 3), "{records}");
    assert_eq!((dry_run.merged, dry_run.percent), (0, 100));
    assert_read!(cluster.read(0, "deleted").await, None);
    let salvaged = cluster.salvage(2, "set-aside-1", false).await.unwrap();
    assert_eq!(
        (salvaged.records, salvaged.merged, salvaged.damaged),
        (records, records, 0)
    );
    for index in 0..3 {
        assert_read!(cluster.local_values(index, "deleted").await, ["value"]);
        assert_read!(
            cluster.local_values(index, "lost").await,
            ["value"],
            "salvage removes no data"
        );
    }
}

/// A write accepted before any peer has detected the rollback survives the store's quarantine, even if only
/// this node acknowledged it.
#[tokio::test(flavor = "multi_thread")]
async fn write_accepted_only_by_a_rolled_back_node_survives_quarantine() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    cluster.stop_node(2).await;
    let old = cluster.snapshot(2);
    cluster.start_node(2).await;
    // Peers remember one more start than the copy will have.
    cluster.restart_node(2).await;
    cluster.wait_ready().await;
    for peer in [0, 1] {
        until("peers have the latest start count", || async {
            member_entry(&cluster, peer, 2).await.starts == 3
        })
        .await;
    }
    // Without a garbage-collected key, the copy would be merged instead of quarantined.
    cluster.put_ok(0, put("deleted", "value", &Bytes::new())).await;
    crate::rebuilds::delete_and_wait_for_gc(&cluster, "deleted").await;
    for index in [2, 0, 1] {
        cluster.stop_node(index).await;
    }
    cluster.replace_volume(2, old);
    cluster.start_node(2).await;
    let single_copy = v1::PutRequest {
        w: count(1),
        ..put("alone", "value", &Bytes::new())
    };
    until("the node accepts a write with all peers down", || async {
        cluster.kv(2).put(single_copy.clone()).await.is_ok()
    })
    .await;
    cluster.start_node(0).await;
    cluster.start_node(1).await;
    cluster.wait_for_exit(2).await;
    cluster.start_node(2).await;
    until("all nodes have the write and no hints", || async {
        let mut is_done = true;
        for index in 0..3 {
            is_done &= cluster.local_values(index, "alone").await == ["value"];
            is_done &= cluster.hint_count(index).await == 0;
        }
        is_done
    })
    .await;
    assert!(cluster.dir(2).join("set-aside-1").is_dir(), "not quarantined");
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_an_unreadable_identity_rebuilds_without_a_join() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    let request = put_to_all("key", "value", &Bytes::new());
    cluster.kv(0).put(request).await.unwrap();
    // The first node was bootstrapped, and the last has joined.
    for index in [0, 2] {
        cluster.stop_node(index).await;
        std::fs::write(cluster.dir(index).join("data/CURRENT"), "MANIFEST-000999\n").unwrap();
        cluster.start_node(index).await;
        cluster.wait_ready().await;
        until("the member has its data again", || async {
            cluster.local_values(index, "key").await == ["value"]
        })
        .await;
        assert!(cluster.dir(index).join("set-aside-1").is_dir(), "not quarantined");
    }
}
