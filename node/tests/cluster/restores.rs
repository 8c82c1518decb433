//! Tests of restoring a full backup under failures. The test plays the role of an earlier release of
//! `dynamoctl`.

use bytes::Bytes;
use dynamo_core::{
    listing::Position,
    version::{Actor, Content, Dot, KeyState, Seen, Sibling, Stamp},
};
use dynamo_proto::admin::{
    BootstrapRequest, CallOffRequest, RestoreRequest, RestoreResponse, RestoredRequest, RestoringRequest,
    StoredRecord, TakeInRequest, backup_client::BackupClient, restoring_response::Stage,
};
use tonic::{Code, Status, transport::Channel};

use crate::harness::{Cluster, ClusterSpec, channel, get, put, until, until_ok};

const RESTORE_ID: u64 = 41;
const KEYS: u32 = 300;

fn backup(cluster: &Cluster, index: usize) -> BackupClient<Channel> {
    BackupClient::new(channel(cluster.node(index).admin, None))
}

/// Returns a backup record, as written by a node of the original cluster.
fn backup_record(key: u32) -> StoredRecord {
    record_with_own_expiry(key, None)
}

fn record_with_own_expiry(key: u32, expires_at_ms: Option<u64>) -> StoredRecord {
    let actor = Actor {
        incarnation: 0xdead,
        epoch: 1,
    };
    let sibling = Sibling {
        stamp: Stamp(1),
        expires_at_ms,
        op_id: None,
        content: Content::Value("old".into()),
        has_own_expiry: expires_at_ms.is_some(),
    };
    let name = format!("key-{key}");
    StoredRecord {
        position: Position::new("default", name.as_bytes())
            .unwrap()
            .as_bytes()
            .clone(),
        state: KeyState::from_write(&Seen::new(), Dot { actor, counter: 1 }, sibling).encode(),
    }
}

async fn begin_restore(cluster: &Cluster, index: usize, joins: bool) -> Result<RestoreResponse, Status> {
    let request = RestoreRequest {
        restore_id: RESTORE_ID,
        backup: "/backups/41-dead".into(),
        joins,
        ..RestoreRequest::default()
    };
    let response = backup(cluster, index).restore(request).await;
    response.map(tonic::Response::into_inner)
}

/// Restores `keys` to node `index`. With three nodes, each node holds every key.
async fn ingest(cluster: &Cluster, index: usize, keys: std::ops::Range<u32>) -> Result<(), Status> {
    let request = TakeInRequest {
        restore_id: RESTORE_ID,
        records: keys.map(backup_record).collect(),
    };
    backup(cluster, index).take_in(request).await.map(drop)
}

async fn finish_restore(cluster: &Cluster) {
    for everywhere in [false, true] {
        for index in 0..3 {
            let request = RestoredRequest {
                restore_id: RESTORE_ID,
                everywhere,
                ..RestoredRequest::default()
            };
            backup(cluster, index).restored(request).await.unwrap();
        }
    }
}

async fn cancel_restore(cluster: &Cluster, index: usize, everywhere: bool) -> u64 {
    let request = CallOffRequest { everywhere };
    let response = backup(cluster, index)
        .call_off(request)
        .await
        .unwrap()
        .into_inner();
    response.records
}

async fn stage(cluster: &Cluster, index: usize) -> Stage {
    let response = backup(cluster, index)
        .restoring(RestoringRequest {})
        .await
        .unwrap();
    response.into_inner().stage()
}

/// Writes `key` with retries, because a newly started node that is being restored rejects writes for a few
/// seconds.
async fn write(cluster: &Cluster, key: &str) {
    until_ok("a write is accepted", || {
        let mut node = cluster.kv(0);
        async move { node.put(put(key, "new", &Bytes::new())).await }
    })
    .await;
}

/// A member loses its disk between two runs of the restore command.
#[tokio::test(flavor = "multi_thread")]
async fn member_wiped_during_restore_rejoins_it_and_recovers_client_writes() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    for index in 0..3 {
        begin_restore(&cluster, index, false).await.unwrap();
        ingest(&cluster, index, 0..KEYS / 2).await.unwrap();
    }
    // With W = 2, each write may be on only one surviving node.
    for key in 0..50 {
        write(&cluster, &format!("new-{key}")).await;
    }
    cluster.stop_node(2).await;
    cluster.start_wiped(2).await;
    until("the wiped member is suspect", || async {
        cluster.status(2).await.partitions_suspect == 16
    })
    .await;
    assert_eq!(
        begin_restore(&cluster, 2, false).await.unwrap_err().code(),
        Code::FailedPrecondition
    );
    until_ok("the member rejoins the restore", || {
        begin_restore(&cluster, 2, true)
    })
    .await;
    for index in 0..3 {
        let retry = begin_restore(&cluster, index, true).await.unwrap();
        assert_eq!((retry.again, retry.lost), (true, index == 2));
        ingest(&cluster, index, 0..KEYS).await.unwrap();
    }
    let status = cluster.kv(0).get(get("key-0")).await.unwrap_err();
    assert_eq!(
        status.code(),
        Code::Unavailable,
        "the restore is incomplete: {status}"
    );
    finish_restore(&cluster).await;
    for key in 0..KEYS {
        let values = cluster.read(key as usize % 3, &format!("key-{key}")).await;
        assert_eq!(values, Some(vec!["old".to_owned()]), "key-{key}");
    }
    until("all stores are trusted again", || async {
        let suspect = [
            cluster.status(0).await,
            cluster.status(1).await,
            cluster.status(2).await,
        ];
        suspect.iter().all(|status| status.partitions_suspect == 0)
    })
    .await;
    for key in 0..50 {
        assert!(cluster.has_record(2, &format!("new-{key}")).await, "new-{key}");
    }
    assert_eq!(stage(&cluster, 2).await, Stage::Over);
}

/// One node is restarted during the cancellation.
#[tokio::test(flavor = "multi_thread")]
async fn cancelled_restore_leaves_only_client_writes() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    for index in 0..3 {
        begin_restore(&cluster, index, false).await.unwrap();
        ingest(&cluster, index, 0..KEYS).await.unwrap();
    }
    for key in ["new", "key-7"] {
        write(&cluster, key).await;
    }
    assert_eq!(cancel_restore(&cluster, 0, false).await, u64::from(KEYS));
    cluster.restart_node(0).await;
    assert_eq!(stage(&cluster, 0).await, Stage::CalledOff);
    let late = ingest(&cluster, 0, 0..1).await.unwrap_err();
    assert_eq!(late.code(), Code::FailedPrecondition, "{late}");
    let retry = begin_restore(&cluster, 0, true).await.unwrap_err();
    assert!(retry.message().contains("cancel-restore"), "{retry}");
    let status = cluster.kv(0).get(get("key-0")).await.unwrap_err();
    assert_eq!(
        status.code(),
        Code::Unavailable,
        "the other nodes are still restoring: {status}"
    );
    for everywhere in [false, true] {
        for index in 0..3 {
            cancel_restore(&cluster, index, everywhere).await;
        }
    }
    let other = begin_restore(&cluster, 0, false).await.unwrap_err();
    assert!(other.message().contains("already holds data"), "{other}");
    for (key, expected) in [("new", Some("new")), ("key-7", Some("new")), ("key-8", None)] {
        for index in 0..3 {
            let expected = expected.map(|value| vec![value.to_owned()]);
            assert_eq!(cluster.read(index, key).await, expected, "{key}");
        }
    }
    until("all nodes are ready", || async {
        let mut ready = true;
        for index in 0..3 {
            ready &= cluster.http(index, "/readyz").await.0 == 200;
        }
        ready
    })
    .await;
    assert_eq!(
        cancel_restore(&cluster, 0, false).await,
        0,
        "nothing left to cancel"
    );
    assert_eq!(stage(&cluster, 0).await, Stage::Unspecified);
}

#[tokio::test(flavor = "multi_thread")]
async fn records_of_a_newer_format_are_restored_only_after_the_upgrade_is_finished() {
    let cluster = Cluster::unassigned(ClusterSpec::fast(3, 0)).await;
    let request = BootstrapRequest {
        upgrade_finished: false,
        ..cluster.bootstrap_request()
    };
    cluster.form(request).await;
    cluster.wait_ready().await;
    begin_restore(&cluster, 0, false).await.unwrap();
    let take_in = async || {
        let request = TakeInRequest {
            restore_id: RESTORE_ID,
            records: vec![record_with_own_expiry(0, Some(4_000_000_000_000))],
        };
        backup(&cluster, 0).take_in(request).await
    };
    let status = take_in().await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("dynamoctl finish-upgrade"), "{status}");
    crate::upgrade::finish(&cluster, 0, false).await.unwrap();
    take_in().await.unwrap();
}
