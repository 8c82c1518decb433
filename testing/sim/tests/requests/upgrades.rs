//! Upgrades between releases, which the current code emulates with other format generations.

use bytes::Bytes;
use dynamo_core::{
    formats::{FORMATS_MIN, FormatRange},
    version::KeyState,
};
use dynamo_node::{OutdatedMembers, ReleaseTooOld};
use dynamo_proto::{
    admin::{Bucket, FinishUpgradeRequest, FinishUpgradeResponse, SetBucketRequest},
    v1::{PutRequest, ReplicaGetRequest},
};
use dynamo_sim::host::{self, net};
use dynamo_storage::Store;
use tonic::{Code, Status};

use super::harness::{Cluster, ClusterOptions, World, computer, get, id, put, reason_of, values, wait_until};

const fn release(oldest: u32, newest: u32) -> FormatRange {
    FormatRange {
        oldest: FORMATS_MIN + oldest,
        newest: FORMATS_MIN + newest,
    }
}

const FIRST: FormatRange = release(0, 0);
const SECOND: FormatRange = release(0, 1);
const THIRD: FormatRange = release(1, 1);

/// Runs `scenario` on unassigned nodes of `releases`.
fn check(releases: &'static [FormatRange], scenario: impl AsyncFnOnce(&Cluster) + 'static) {
    let mut world = World::new(ClusterOptions::new(releases.len()), 1);
    world.client("user", async move |cluster| {
        for (index, release) in releases.iter().enumerate() {
            restart(&cluster, index, *release).await;
        }
        scenario(&cluster).await;
    });
    world.run();
}

async fn restart(cluster: &Cluster, index: usize, release: FormatRange) {
    cluster.kill(index);
    cluster.volume(index).install_release(release);
    cluster.start(index);
    wait_until("the node responds", || async {
        cluster.status(index).await.is_ok()
    })
    .await;
}

async fn generation(cluster: &Cluster, index: usize) -> u32 {
    cluster.status(index).await.unwrap().formats_written - FORMATS_MIN
}

pub(super) async fn finish(cluster: &Cluster, dry_run: bool) -> Result<FinishUpgradeResponse, Status> {
    let response = cluster
        .admin(0)
        .finish_upgrade(FinishUpgradeRequest { dry_run })
        .await;
    response.map(tonic::Response::into_inner)
}

fn assert_older_release(status: &Status, member: &str) {
    assert_eq!(
        reason_of(status),
        (Code::FailedPrecondition, "OLDER_RELEASE".into())
    );
    assert!(status.message().contains(member), "{status}");
}

#[test]
fn own_expiries_are_marked_only_after_the_upgrade_is_finished() {
    check(&[SECOND; 3], async |cluster| {
        cluster.bootstrap().await;
        for ttl_ms in [60_000, 0] {
            let bucket = Some(Bucket {
                name: "default".into(),
                ttl_ms,
                ..Bucket::default()
            });
            cluster
                .admin(0)
                .set_bucket(SetBucketRequest { bucket, limits: None })
                .await
                .unwrap();
        }
        let is_marked = async |key: &str| {
            let write = PutRequest {
                ttl_ms: 60_000,
                ..put(key, "value", 3)
            };
            let read = ReplicaGetRequest {
                bucket: write.bucket.clone(),
                key: write.key.clone(),
                ring_epoch: cluster.status(1).await.unwrap().ring_epoch,
                ..ReplicaGetRequest::default()
            };
            cluster.kv(0).put(write).await.unwrap();
            let response = cluster.kv(1).replica_get(read).await.unwrap().into_inner();
            KeyState::decode(response.state.unwrap())
                .unwrap()
                .has_own_expiry()
        };
        assert!(!is_marked("before").await);
        finish(cluster, false).await.unwrap();
        assert!(is_marked("after").await);
    });
}

#[test]
fn store_is_not_raised_while_an_outdated_member_runs() {
    // The second release can read the newer formats, but its upgrade is unfinished.
    for releases in [&[FIRST; 3], &[SECOND; 3]] {
        check(releases, async |cluster| {
            cluster.bootstrap().await;
            cluster.kill(1);
            cluster.kill(2);
            let volume = cluster.volume(2);
            let sequences = || volume.stores().map(Store::sequence);
            let before = sequences();
            volume.install_release(THIRD);
            let error = cluster.fail_to_start(2).await;
            let message = error.downcast::<OutdatedMembers>().unwrap().to_string();
            assert!(
                message.contains("upgrade: node-0:7701. ") && message.contains("stop all members"),
                "{message}"
            );
            assert_eq!(sequences(), before);

            restart(cluster, 1, FIRST).await;
            restart(cluster, 2, FIRST).await;
            cluster.wait_healthy().await;
            assert_eq!(generation(cluster, 0).await, 0);
        });
    }
}

#[test]
fn full_stop_raises_the_stores_durably_and_keeps_their_data() {
    check(&[FIRST; 3], async |cluster| {
        cluster.bootstrap().await;
        cluster.kv(0).put(put("key", "value", 3)).await.unwrap();
        (0..3).for_each(|index| cluster.kill(index));

        restart(cluster, 0, THIRD).await;
        cluster.kill(0);
        cluster.volume(0).data.lose_power();
        cluster.volume(0).install_release(FIRST);
        assert!(cluster.fail_to_start(0).await.is::<ReleaseTooOld>());

        for index in 0..3 {
            restart(cluster, index, THIRD).await;
        }
        cluster.wait_healthy().await;
        for index in 0..3 {
            assert_eq!(generation(cluster, index).await, 1);
            let response = cluster.kv(index).get_linearizable(get("key")).await.unwrap();
            assert_eq!(values(response.get_ref()), ["value"]);
        }
    });
}

#[test]
fn new_node_neither_bootstraps_with_nor_joins_outdated_members() {
    check(&[THIRD, FIRST, FIRST, THIRD], async |cluster| {
        let status = cluster
            .admin(0)
            .bootstrap(cluster.bootstrap_request(3))
            .await
            .unwrap_err();
        assert_older_release(&status, "node-1:7701, node-2:7701");
        assert_eq!(cluster.status(0).await.unwrap().cluster_id, Bytes::new());

        restart(cluster, 0, SECOND).await;
        let mut request = cluster.bootstrap_request(3);
        request.upgrade_finished_if_current = true;
        cluster.admin(0).bootstrap(request).await.unwrap();
        assert!(cluster.status(0).await.unwrap().upgrade_unfinished);

        let status = cluster.admin(3).join(cluster.join_request(3)).await.unwrap_err();
        assert_older_release(&status, "node-0:7701");
        assert_eq!(cluster.status(3).await.unwrap().cluster_id, Bytes::new());
        assert_eq!(generation(cluster, 0).await, 0);
    });
}

#[test]
fn upgrade_is_finished_only_while_every_member_runs_the_new_release() {
    check(&[SECOND, SECOND, FIRST], async |cluster| {
        cluster.bootstrap().await;
        assert_older_release(
            &finish(cluster, false).await.unwrap_err(),
            "node-2 runs an older release",
        );
        cluster.kill(2);
        assert_older_release(
            &finish(cluster, false).await.unwrap_err(),
            "node-2 did not respond",
        );

        restart(cluster, 2, SECOND).await;
        cluster.wait_healthy().await;
        assert!(!finish(cluster, true).await.unwrap().was_finished);
        assert_eq!(generation(cluster, 0).await, 0);
        let finished = finish(cluster, false).await.unwrap();
        assert!(!finished.was_finished && finished.unreached.is_empty());
        assert!(finish(cluster, false).await.unwrap().was_finished);

        // The next upgrade is a rolling one.
        restart(cluster, 1, THIRD).await;
        cluster.wait_healthy().await;
    });
}

#[test]
fn node_refuses_connections_while_it_probes_a_frozen_member() {
    check(&[FIRST; 3], async |cluster| {
        cluster.bootstrap().await;
        cluster.kill(1);
        cluster.kill(2);
        host::pause(computer(id(0)), 60_000);
        cluster.volume(2).install_release(THIRD);
        cluster.start(2);
        // The probe takes three seconds.
        host::sleep(1000).await;
        assert!(net::connect_to(computer(id(2)), 7700).await.is_err());
        wait_until("the node responds", || async { cluster.status(2).await.is_ok() }).await;
    });
}
