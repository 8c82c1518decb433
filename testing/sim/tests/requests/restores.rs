//! Full restores that are interrupted, overlap, or lose a disk or a member. The tests run the driver of `dynamoctl`.

use std::{cell::Cell, time::Duration};

use dynamo_backup::{
    Record,
    restore::{CallError, MemberClient, Members, NoBackup, RestoreError, Restorer, Source},
};
use dynamo_core::restore::{MissingFile, RestoreGoal, RestoreOutcome, RestoreRefusal};
use dynamo_proto::admin::{
    AcceptLossRequest, Bucket, CommitRequest, Holder, HoldersRequest, HoldersResponse, ListBucketsRequest,
    RestoreRequest, RestoreStatus, RingTarget, SetBucketRequest, TargetMember, backup_client::BackupClient,
    restore_status::Phase,
};
use dynamo_proto::v1::{EnsureBucketRequest, GetRequest};
use dynamo_sim::{
    host,
    world::restores::{BUCKET, MemoryBackup, backup_record, fail_last_slice},
};
use prost::Message as _;
use tokio::sync::Notify;
use tonic::{Code, Status};

use super::harness::{Cluster, ClusterOptions, channel, count, id, run, wait_until};

const KEYS: u8 = 60;

struct Transport;

impl Members for Transport {
    type Credentials = fn(tonic::Request<()>) -> Result<tonic::Request<()>, Status>;

    async fn fetch_layout(&self) -> Option<HoldersResponse> {
        let layout = BackupClient::new(channel(0, 7702))
            .holders(HoldersRequest {})
            .await;
        layout.ok().map(tonic::Response::into_inner)
    }

    async fn call<T, F>(
        &self,
        holder: &Holder,
        send: impl FnOnce(MemberClient<Self>) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let index = holder.member_id.strip_prefix("node-").unwrap().parse().unwrap();
        let response = send(BackupClient::with_interceptor(channel(index, 7702), Ok)).await;
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| CallError::from_status(&status))
    }
}

async fn command(goal: &RestoreGoal, source: &impl Source) -> Result<RestoreOutcome, RestoreError> {
    let restorer = Restorer {
        members: &Transport,
        layout: &Transport.fetch_layout().await.unwrap(),
        retry_timeout: Duration::from_mins(1),
        notify: &|_| (),
    };
    Ok(Box::pin(restorer.run(goal, source, host::now_ms()))
        .await?
        .outcome)
}

/// Restores a backup whose values, and the TTL of whose bucket in hours, are `number`.
async fn restore_with(
    number: u8,
    on_read: impl AsyncFn(u32) -> Result<Vec<MissingFile>, RestoreError>,
) -> Result<RestoreOutcome, RestoreError> {
    let records = (0..KEYS).map(|key| backup_record(number, key).unwrap());
    let mut backup = MemoryBackup::new(number, records.collect(), async |slice, _: &[Record]| {
        on_read(slice).await
    });
    let bucket = Some(Bucket {
        name: BUCKET.to_owned(),
        ttl_ms: u64::from(number) * 3_600_000,
        ..Bucket::default()
    });
    backup
        .summary
        .buckets
        .push(SetBucketRequest { bucket, limits: None }.encode_to_vec().into());
    command(&backup.goal(), &backup).await
}

async fn restore(number: u8) -> Result<RestoreOutcome, RestoreError> {
    restore_with(number, async |_| Ok(Vec::new())).await
}

async fn interrupt_while_loading(number: u8) {
    let error = restore_with(number, async |slice| fail_last_slice(slice))
        .await
        .unwrap_err();
    assert_eq!(error.to_string(), "interrupted");
}

/// Interrupts the restore of backup 1 when node 1 has begun to merge.
async fn interrupt_while_merging(cluster: &Cluster) {
    cluster.slow_down_disk(1, 40);
    tokio::select! {
        result = restore(1) => panic!("{result:?}"),
        () = wait_for_phase(cluster, 1, Phase::Merging) => {}
    }
}

async fn status(cluster: &Cluster, index: usize) -> RestoreStatus {
    let status = cluster.status(index).await.unwrap_or_default();
    status.data.unwrap_or_default().restore.unwrap_or_default()
}

async fn wait_for_phase(cluster: &Cluster, index: usize, phase: Phase) {
    wait_until(phase.as_str_name(), || async {
        status(cluster, index).await.phase() == phase
    })
    .await;
}

/// Returns the values of all keys, read with the quorum `r`.
async fn read_all(cluster: &Cluster, index: usize, r: u32) -> Result<Vec<u8>, Code> {
    let (mut values, mut node) = (Vec::new(), cluster.kv(index));
    for key in 0..KEYS {
        let request = GetRequest {
            bucket: BUCKET.to_owned(),
            key: vec![key].into(),
            r: count(r),
            ..GetRequest::default()
        };
        match node.get(request).await {
            Ok(response) => values.extend(
                response
                    .into_inner()
                    .versions
                    .into_iter()
                    .flat_map(|version| version.value),
            ),
            Err(status) if status.code() == Code::NotFound => {}
            Err(status) => return Err(status.code()),
        }
    }
    Ok(values)
}

async fn ttl_hours(cluster: &Cluster, index: usize) -> Option<u64> {
    let listing = cluster
        .admin(index)
        .list_buckets(ListBucketsRequest {})
        .await
        .unwrap();
    listing
        .into_inner()
        .buckets
        .first()
        .map(|bucket| bucket.ttl_ms / 3_600_000)
}

/// Asserts that each of the first three nodes has exactly the backup's records and policy.
async fn assert_restored(cluster: &Cluster, number: u8) {
    for index in 0..3 {
        let status = || async { cluster.status(index).await.unwrap() };
        assert_eq!(status().await.keys_estimate, u64::from(KEYS));
        wait_until("the node is ready", || async {
            status().await.not_ready_reason.is_empty()
        })
        .await;
        assert_eq!(ttl_hours(cluster, index).await, Some(number.into()));
    }
    assert_eq!(read_all(cluster, 0, 3).await, Ok(vec![number; KEYS.into()]));
}

#[test]
fn cancelled_and_replaced_restores_leave_neither_records_nor_policies() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        interrupt_while_loading(1).await;
        assert_eq!(
            ttl_hours(&cluster, 0).await,
            Some(1),
            "writes use the staged policy"
        );
        let outcome = command(&RestoreGoal::Cancel, &NoBackup).await;
        assert!(matches!(outcome, Ok(RestoreOutcome::Cancelled(_))), "{outcome:?}");
        assert_eq!(ttl_hours(&cluster, 0).await, None);
        assert_eq!(read_all(&cluster, 0, 3).await, Ok(Vec::new()));
        interrupt_while_loading(2).await;
        restore(3).await.unwrap();
        assert_restored(&cluster, 3).await;
    });
}

#[test]
fn suspended_command_cannot_complete_a_later_restore_of_its_backup() {
    run(ClusterOptions::new(3), 2, |cluster| async move {
        let (suspended, resumed) = (Notify::new(), Notify::new());
        let first = restore_with(1, async |slice| {
            if slice == 15 {
                suspended.notify_one();
                resumed.notified().await;
            }
            Ok(Vec::new())
        });
        let (result, ()) = tokio::join!(first, async {
            suspended.notified().await;
            command(&RestoreGoal::Cancel, &NoBackup).await.unwrap();
            interrupt_while_loading(1).await;
            resumed.notify_one();
        });
        assert!(
            matches!(result, Err(RestoreError::Refused(RestoreRefusal::Superseded))),
            "{result:?}"
        );
        assert_eq!(read_all(&cluster, 0, 1).await, Err(Code::Unavailable));
    });
}

#[test]
fn lost_disks_and_accepted_loss_do_not_open_half_a_restore() {
    for wiped in [&[2][..], &[1, 2]] {
        run(ClusterOptions::new(3), 3, move |cluster| async move {
            cluster.wait_settled().await;
            interrupt_while_loading(1).await;
            for index in wiped {
                cluster.wipe(*index).await;
            }
            wait_for_phase(&cluster, 2, Phase::Loading).await;
            cluster
                .admin(2)
                .accept_loss(AcceptLossRequest::default())
                .await
                .unwrap();
            for index in [0, 2] {
                assert_eq!(read_all(&cluster, index, 1).await, Err(Code::Unavailable));
            }
            assert_eq!(cluster.status(0).await.unwrap().availability.unwrap().command, "");
            restore(1).await.unwrap();
            assert_restored(&cluster, 1).await;
        });
    }
}

#[test]
fn restore_finishes_after_a_member_is_declared_dead() {
    for (is_committed, wiped) in [(false, 0..0), (true, 0..0), (false, 1..3)] {
        run(ClusterOptions::new(4), 4, move |cluster| async move {
            cluster.wait_settled().await;
            if is_committed {
                interrupt_while_merging(&cluster).await;
            } else {
                interrupt_while_loading(1).await;
            }
            for index in wiped {
                cluster.wipe(index).await;
                wait_for_phase(&cluster, index, Phase::Loading).await;
            }
            cluster.kill(3);
            let members = (0..3).map(|index| TargetMember {
                member_id: id(index),
                ..TargetMember::default()
            });
            let target = Some(RingTarget {
                members: members.collect(),
                dead: vec![id(3)],
                ..RingTarget::default()
            });
            let change = CommitRequest {
                target,
                expected_epoch: 1,
                ..CommitRequest::default()
            };
            cluster.admin(0).commit(change).await.unwrap();
            restore(1).await.unwrap();
            assert_restored(&cluster, 1).await;
        });
    }
}

#[test]
fn committed_restore_survives_a_crash_and_is_neither_cancelled_nor_replaced() {
    for replaces in [false, true] {
        run(ClusterOptions::new(3), 5, move |cluster| async move {
            interrupt_while_merging(&cluster).await;
            cluster.kill(1);
            cluster.start(1);
            let outcome = if replaces {
                restore(2).await
            } else {
                command(&RestoreGoal::Cancel, &NoBackup).await
            };
            assert!(
                matches!(outcome, Ok(RestoreOutcome::AlreadyCommitted(_))),
                "{outcome:?}"
            );
            assert_eq!(status(&cluster, 0).await.missing_files, 0);
            assert_restored(&cluster, 1).await;
        });
    }
}

#[test]
fn missing_files_stay_in_the_result_after_a_disk_loss() {
    run(ClusterOptions::new(3), 6, |cluster| async move {
        cluster.wait_settled().await;
        let missing = vec![MissingFile {
            file: "files/a".to_owned(),
            records: 4,
            reason: String::new(),
        }];
        restore_with(1, async |slice| {
            Ok(if slice == 0 { missing.clone() } else { Vec::new() })
        })
        .await
        .unwrap();
        cluster.wipe(2).await;
        wait_for_phase(&cluster, 2, Phase::Restored).await;
        assert_eq!(status(&cluster, 2).await.missing_records, 4);
        match restore(1).await.unwrap() {
            RestoreOutcome::AlreadyRestored(restore) => assert_eq!(restore.missing, missing),
            outcome => panic!("{outcome:?}"),
        }
    });
}

#[test]
fn resumed_restore_reads_only_the_unfinished_and_damaged_slices() {
    run(ClusterOptions::new(3), 7, |cluster| async move {
        let damaged = async |slice| {
            if slice == 0 {
                Ok(vec![MissingFile::default()])
            } else {
                fail_last_slice(slice)
            }
        };
        restore_with(1, damaged).await.unwrap_err();
        let reads = Cell::new(0);
        let counted = async |_| {
            reads.update(|reads| reads + 1);
            Ok(Vec::new())
        };
        restore_with(1, counted).await.unwrap();
        // Up to four slices were in flight.
        assert!((2..=5).contains(&reads.get()), "{reads:?}");
        assert_eq!(status(&cluster, 0).await.missing_files, 0);
        assert_restored(&cluster, 1).await;
    });
}

#[test]
fn restore_that_an_earlier_dynamoctl_began_is_taken_over() {
    run(ClusterOptions::new(3), 8, |cluster| async move {
        let request = RestoreRequest {
            restore_id: 1,
            ..RestoreRequest::default()
        };
        let mut node = BackupClient::new(channel(1, 7702));
        node.restore(request.clone()).await.unwrap();
        interrupt_while_loading(1).await;
        assert!(
            node.restore(request)
                .await
                .unwrap_err()
                .message()
                .contains("newer release")
        );
        restore(1).await.unwrap();
        assert_restored(&cluster, 1).await;
    });
}

/// The snapshot is so early that the peers cannot detect the rollback.
#[test]
fn disk_rolled_back_to_the_load_serves_no_reads_without_the_backup() {
    let options = ClusterOptions {
        nodes: 3,
        configure: |config| config.background.exchange_interval_ms = 3_600_000,
    };
    run(options, 9, |cluster| async move {
        interrupt_while_loading(1).await;
        let snapshot = cluster.volume(1).snapshot();
        restore(1).await.unwrap();
        cluster.kill(1);
        cluster.volume(1).restore(&snapshot);
        cluster.start(1);
        cluster.wait_healthy().await;
        assert_restored(&cluster, 1).await;
    });
}

#[test]
fn policy_that_an_application_has_ensured_survives_a_cancellation() {
    run(ClusterOptions::new(3), 10, |cluster| async move {
        interrupt_while_loading(1).await;
        for (ttl_ms, expected) in [(0, Some(Code::Unavailable)), (3_600_000, None)] {
            let request = EnsureBucketRequest {
                bucket: BUCKET.to_owned(),
                ttl_ms,
                ..EnsureBucketRequest::default()
            };
            let error = cluster.kv(0).ensure_bucket(request).await.err();
            assert_eq!(error.map(|status| status.code()), expected);
        }
        command(&RestoreGoal::Cancel, &NoBackup).await.unwrap();
        assert_eq!(ttl_hours(&cluster, 2).await, Some(1));
    });
}
