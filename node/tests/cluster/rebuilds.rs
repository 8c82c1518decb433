//! Tests in which several volumes are lost or rolled back before the first one has recovered.

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::{
    admin::{AcceptLossRequest, AcceptLossResponse, DataStatus, ExchangesRequest},
    peer::{GossipDigest, GossipRequest, GossipResponse, MemberEntry},
    v1,
};
use tempfile::TempDir;
use tokio::sync::Mutex;

use crate::harness::{Cluster, ClusterSpec, count, fast, get, no_repair, put, until};

fn data_status(status: &dynamo_proto::admin::StatusResponse) -> DataStatus {
    status.data.clone().unwrap()
}

fn count_partitions(bits: &[u8]) -> u32 {
    bits.iter().map(|byte| byte.count_ones()).sum()
}

fn put_with_w(key: &str, value: &str, w: u32) -> v1::PutRequest {
    v1::PutRequest {
        w: count(w),
        ..put(key, value, &Bytes::new())
    }
}

async fn accept_loss(cluster: &Cluster, node: usize) -> AcceptLossResponse {
    let request = AcceptLossRequest {
        everywhere: true,
        ..AcceptLossRequest::default()
    };
    cluster
        .admin(node)
        .accept_loss(request)
        .await
        .unwrap()
        .into_inner()
}

async fn wait_all_ready(cluster: &Cluster) {
    for index in cluster.running() {
        until("every node serves", || async {
            cluster.http(index, "/readyz").await.0 == 200
        })
        .await;
    }
}

/// Two of three volumes are wiped at once, and the third is intact. The cluster reports why recovery is
/// blocked. Accepting the loss on any one member recovers all keys, including writes that only the wiped
/// nodes have accepted since.
#[tokio::test(flavor = "multi_thread")]
async fn loss_of_two_volumes_is_reported_and_accept_loss_recovers_every_key() {
    for node in [0, 2] {
        let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
        for number in 0..60 {
            cluster
                .put_ok(0, put_with_w(&format!("key-{number}"), "value", 3))
                .await;
        }
        until("node 0 has completed all exchanges", || async {
            let exchanges = cluster.admin(0).exchanges(ExchangesRequest {}).await.unwrap();
            let exchanges = exchanges.into_inner().exchanges;
            exchanges.iter().all(|exchange| exchange.age_ms.is_some())
        })
        .await;
        for index in [1, 2] {
            cluster.stop_node(index).await;
        }
        let lost_ms = wall_ms();
        for index in [1, 2] {
            cluster.start_wiped(index).await;
        }
        for index in [1, 2] {
            until("the node reports that recovery is blocked", || async {
                let data = data_status(&cluster.status(index).await);
                count_partitions(&data.stuck) == 16 && count_partitions(&data.unreadable) == 16
            })
            .await;
        }
        until("node 0 reports its last exchange times", || async {
            let compared = data_status(&cluster.status(0).await).last_compared;
            compared.len() == 2 && compared.iter().all(|last| last.at_ms > 0)
        })
        .await;
        for last in data_status(&cluster.status(0).await).last_compared {
            assert!(
                last.at_ms <= lost_ms + 100 && last.at_ms + 60_000 > lost_ms,
                "{last:?}, lost at {lost_ms}"
            );
        }
        until("a wiped node accepts a write", || async {
            cluster.kv(1).put(put_with_w("since", "value", 2)).await.is_ok()
        })
        .await;
        let reply = accept_loss(&cluster, node).await;
        assert_eq!((reply.accepted.len(), reply.unreached.len()), (16, 0));
        wait_all_ready(&cluster).await;
        for index in 0..3 {
            for number in 0..60 {
                let value = cluster.read(index, &format!("key-{number}")).await;
                assert_read!(value.unwrap(), ["value"]);
            }
            assert_read!(cluster.read(index, "since").await.unwrap(), ["value"]);
        }
        assert!(
            accept_loss(&cluster, node).await.accepted.is_empty(),
            "no partition is still blocked"
        );
        until("no member is reported to have lost data", || async {
            let mut node = 0;
            for index in 0..3 {
                node += data_status(&cluster.status(index).await).last_compared.len();
            }
            node == 0
        })
        .await;
    }
}

fn wall_ms() -> u64 {
    let elapsed = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    elapsed.unwrap().as_millis() as u64
}

/// A permanently lost member cannot be notified of the accepted loss, and recovery does not wait for it.
#[tokio::test(flavor = "multi_thread")]
async fn accept_loss_reports_unreachable_members_without_waiting_for_them() {
    let mut cluster = Cluster::start(ClusterSpec {
        configure: |config| {
            fast(config);
            config.limits.peer_timeout_ms = 500;
        },
        ..ClusterSpec::new(3, 3)
    })
    .await;
    cluster.put_ok(0, put_with_w("key", "value", 3)).await;
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    cluster.start_wiped(2).await;
    until("the wiped node is suspect", || async {
        cluster.status(2).await.partitions_suspect == 16
    })
    .await;
    let reply = accept_loss(&cluster, 0).await;
    assert_eq!(reply.accepted.len(), 16);
    assert_eq!(reply.unreached[0].member_id, Cluster::id(1));
    wait_all_ready(&cluster).await;
    assert_read!(cluster.local_values(2, "key").await, ["value"]);
}

/// Returns the gossip response of `observer` to an empty digest.
async fn gossip(cluster: &Cluster, observer: usize) -> GossipResponse {
    let (mut peer, header) = cluster.peer(observer, 0);
    let request = GossipRequest {
        header: Some(header),
        digest: Some(GossipDigest::default()),
        ..GossipRequest::default()
    };
    peer.gossip(request).await.unwrap().into_inner()
}

/// Waits until the nodes of a new cluster have synced the confirmation of their stores, which takes three
/// seconds. An idle node syncs nothing afterwards.
pub(crate) async fn wait_until_confirmed(cluster: &Cluster) {
    for index in cluster.running() {
        until("the store is confirmed", || async {
            !gossip(cluster, index).await.fresh
        })
        .await;
    }
}

/// Returns the entry that `observer` has for `member`.
pub(crate) async fn member_entry(cluster: &Cluster, observer: usize, member: usize) -> MemberEntry {
    let mut entries = gossip(cluster, observer).await.delta.unwrap().members.into_iter();
    entries
        .find(|entry| entry.member_id == Cluster::id(member))
        .unwrap_or_default()
}

/// Returns the start count of `member`, as known to `observer`.
async fn start_count(cluster: &Cluster, observer: usize, member: usize) -> u64 {
    member_entry(cluster, observer, member).await.starts
}

/// An incarnation that began while another member was down continues after a clean stop, although that member
/// has not yet checked it.
#[tokio::test(flavor = "multi_thread")]
async fn store_not_yet_confirmed_by_every_peer_is_not_treated_as_rolled_back() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    cluster.stop_node(2).await;
    // Restarting at a different address starts a new incarnation.
    cluster.keep_ports = false;
    cluster.restart_node(1).await;
    cluster.wait_ready().await;
    let value = member_entry(&cluster, 0, 1).await.synced;
    cluster.put_ok(0, put("key", "value", &Bytes::new())).await;
    until("node 1 gossips a later sync position", || async {
        member_entry(&cluster, 0, 1).await.synced > value
    })
    .await;
    cluster.keep_ports = true;
    cluster.restart_node(1).await;
    cluster.wait_ready().await;
    assert_read!(cluster.read(1, "key").await.unwrap(), ["value"]);
}

/// Copies a node's volume, then starts the node twice more. Peers remember the higher start count, so the
/// copy is detected as stale however recent it is.
async fn take_stale_snapshot(cluster: &mut Cluster, index: usize) -> TempDir {
    let before = start_count(cluster, index, index).await;
    cluster.stop_node(index).await;
    let copy = cluster.snapshot(index);
    cluster.start_node(index).await;
    cluster.restart_node(index).await;
    cluster.wait_ready().await;
    let cluster = &*cluster;
    for other in (0..3).filter(|other| *other != index) {
        until("peers have the latest start count", || async {
            start_count(cluster, other, index).await >= before + 2
        })
        .await;
    }
    copy
}

/// Waits until every node is ready and can read `keys`. Restarts nodes that shut themselves down, as a
/// supervisor would.
async fn wait_until_serving(cluster: Cluster, keys: &[&str]) -> Cluster {
    let cluster = Mutex::new(cluster);
    until("every node serves all keys", || async {
        let mut cluster = cluster.lock().await;
        cluster.restart_exited().await;
        let mut ready = true;
        for index in 0..3 {
            ready = ready && cluster.http(index, "/readyz").await.0 == 200;
            for key in keys {
                ready = ready && cluster.kv(index).get(get(key)).await.is_ok();
            }
        }
        ready
    })
    .await;
    cluster.into_inner()
}

/// Returns a cluster and copies of its three volumes, each taken at a different time. Some writes are on only
/// one or two of the copies, and one write is on none.
async fn staggered_snapshots() -> (Cluster, Vec<TempDir>) {
    let mut cluster = Cluster::start(ClusterSpec {
        configure: no_repair,
        ..ClusterSpec::new(3, 3)
    })
    .await;
    cluster.put_ok(0, put_with_w("on all", "value", 3)).await;
    cluster.stop_node(2).await;
    cluster.put_ok(0, put_with_w("on 0 and 1", "value", 2)).await;
    cluster.start_node(2).await;
    cluster.wait_ready().await;
    let mut copies = vec![take_stale_snapshot(&mut cluster, 0).await];
    cluster.put_ok(0, put_with_w("on 1 and 2", "value", 3)).await;
    copies.push(take_stale_snapshot(&mut cluster, 1).await);
    cluster.stop_node(1).await;
    cluster.put_ok(0, put_with_w("on 2", "value", 2)).await;
    cluster.start_node(1).await;
    cluster.wait_ready().await;
    copies.push(take_stale_snapshot(&mut cluster, 2).await);
    cluster.put_ok(0, put_with_w("on none", "value", 3)).await;
    for index in 0..3 {
        cluster.stop_node(index).await;
    }
    (cluster, copies)
}

/// All volumes are rolled back, each to a different time. The cluster recovers without an administrator, in
/// any start order.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_restored_from_staggered_snapshots_recovers_unattended() {
    for (order, keep_ports) in [([0, 1, 2], true), ([2, 1, 0], true), ([1, 0, 2], false)] {
        let (mut cluster, copies) = staggered_snapshots().await;
        for (index, copy) in copies.into_iter().enumerate() {
            cluster.replace_volume(index, copy);
        }
        cluster.keep_ports = keep_ports;
        cluster.start_node(order[0]).await;
        cluster.start_node(order[1]).await;
        if keep_ports {
            until("the first two nodes are connected", || async {
                let mut connected = true;
                for index in &order[..2] {
                    connected &= cluster.status(*index).await.peers_down.len() == 1;
                }
                connected
            })
            .await;
            // Restart a node midway through the recovery.
            cluster.restart_node(order[0]).await;
        }
        cluster.start_node(order[2]).await;
        let cluster = wait_until_serving(cluster, &["on all", "on 0 and 1", "on 1 and 2", "on 2"]).await;
        assert_read!(cluster.read(2, "on none").await, None);
    }
}

/// Only the oldest copy is detected as stale, because the other two are too close in time. One write exists
/// only on the oldest copy.
#[tokio::test(flavor = "multi_thread")]
async fn older_snapshot_is_merged_when_it_cannot_resurrect_deleted_keys() {
    let spec = ClusterSpec {
        configure: |config| {
            no_repair(config);
            config.background.gc_grace_ms = 600_000;
        },
        ..ClusterSpec::new(3, 3)
    };
    let run = async |clean: bool, oldest_at: usize| {
        let mut cluster = Cluster::start(spec.clone()).await;
        until("the store is no longer fresh", || async {
            clean || !gossip(&cluster, 0).await.fresh
        })
        .await;
        for index in [1, 2] {
            cluster.stop_node(index).await;
        }
        cluster.put_ok(0, put_with_w("on 0", "value", 1)).await;
        let running = cluster.snapshot(0);
        for index in [1, 2] {
            cluster.start_node(index).await;
        }
        let stopped = take_stale_snapshot(&mut cluster, 0).await;
        for index in 0..3 {
            cluster.stop_node(index).await;
        }
        let mut volumes = vec![cluster.snapshot(1), cluster.snapshot(2)];
        volumes.insert(oldest_at, if clean { stopped } else { running });
        let restored = wait_until_serving(Cluster::on_volumes(spec.clone(), volumes).await, &[]).await;
        // The stale copy may serve briefly before it learns of its later starts.
        until("every copy has the write", || async {
            let mut everywhere = true;
            for index in 0..3 {
                everywhere &= restored.has_record(index, "on 0").await;
            }
            everywhere
        })
        .await;
        assert_read!(restored.read(1, "on 0").await.unwrap(), ["value"]);
        assert_eq!(data_status(&restored.status(oldest_at).await).returned_keys, 0);
    };
    tokio::join!(run(true, 0), run(false, 2));
}

/// Deletes `key` and waits until its tombstone has been garbage-collected on all nodes.
pub(crate) async fn delete_and_wait_for_gc(cluster: &Cluster, key: &str) {
    let request = v1::DeleteRequest {
        key: key.to_owned().into(),
        force: true,
        ..v1::DeleteRequest::default()
    };
    cluster.kv(1).delete(request).await.unwrap();
    until("the tombstone is gone everywhere", || async {
        let mut present = false;
        for index in 0..3 {
            present |= cluster.has_record(index, key).await;
        }
        !present
    })
    .await;
}

/// Returns a cluster that has garbage-collected the key `deleted`, and a copy of node 0's volume that still
/// has the key.
pub(crate) async fn snapshot_before_gc() -> (Cluster, TempDir) {
    let mut cluster = Cluster::start(ClusterSpec {
        configure: no_repair,
        ..ClusterSpec::new(3, 3)
    })
    .await;
    // A node persists its snapshot timestamp with this announcement. Until then the age of a copy is unknown.
    until("node 0 has announced its sync position", || async {
        member_entry(&cluster, 1, 0).await.synced > 0
    })
    .await;
    for key in ["deleted", "kept"] {
        cluster.put_ok(0, put_with_w(key, "value", 3)).await;
    }
    let copy = take_stale_snapshot(&mut cluster, 0).await;
    delete_and_wait_for_gc(&cluster, "deleted").await;
    (cluster, copy)
}

/// The other nodes detect the rollback from their persisted state alone.
#[tokio::test(flavor = "multi_thread")]
async fn volume_rolled_back_during_full_shutdown_resurrects_no_key() {
    let (mut cluster, copy) = snapshot_before_gc().await;
    for index in 0..3 {
        cluster.stop_node(index).await;
    }
    cluster.replace_volume(0, copy);
    for index in [1, 2, 0] {
        cluster.start_node(index).await;
    }
    cluster.wait_for_exit(0).await;
    cluster.start_node(0).await;
    let cluster = wait_until_serving(cluster, &["kept"]).await;
    assert_read!(cluster.read(0, "deleted").await, None);
}

/// Merging the oldest copy with the others resurrects a deleted key, and the node status reports this.
#[tokio::test(flavor = "multi_thread")]
async fn key_resurrected_by_an_older_snapshot_is_counted() {
    let (mut cluster, copy) = snapshot_before_gc().await;
    let mut copies = vec![copy];
    for index in [1, 2] {
        copies.push(take_stale_snapshot(&mut cluster, index).await);
    }
    for index in 0..3 {
        cluster.stop_node(index).await;
    }
    for (index, copy) in copies.into_iter().enumerate() {
        cluster.replace_volume(index, copy);
        cluster.start_node(index).await;
    }
    let cluster = wait_until_serving(cluster, &["kept"]).await;
    // The key is counted by whichever of the two older copies exchanged with the newest one first.
    let (first, second) = (cluster.status(0).await, cluster.status(1).await);
    assert_eq!(
        data_status(&first)
            .returned_keys
            .max(data_status(&second).returned_keys),
        1
    );
    assert_eq!(data_status(&cluster.status(2).await).returned_keys, 0);
    assert_read!(cluster.read(1, "kept").await, Some(vec!["value".to_owned()]));
}
