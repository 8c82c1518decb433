//! Steps of restores that overlap or are interrupted. The tests play the role of `dynamoctl`.

use std::{cell::Cell, time::Duration};

use dynamo_backup::restore::{CallError, MemberClient, Members, RestoreStart, Restorer};
use dynamo_proto::admin::{
    CallOffRequest, Holder, HoldersRequest, HoldersResponse, PauseTaskRequest, RestoreRequest,
    RestoredRequest, RestoringRequest, TakeInRequest, backup_client::BackupClient, restoring_response::Stage,
};
use dynamo_proto::v1::GetRequest;
use dynamo_sim::{
    host,
    world::restores::{BUCKET, backup_record},
};
use tonic::{Code, Status, transport::Channel};

use super::harness::{Cluster, ClusterOptions, channel, run};

const WRITE_MS: u64 = 40;

fn node() -> BackupClient<Channel> {
    member(0)
}

fn member(index: usize) -> BackupClient<Channel> {
    BackupClient::new(channel(index, 7702))
}

async fn prepare(cluster: &Cluster) {
    cluster.wait_settled().await;
    cluster.slow_down_disk(0, WRITE_MS);
}

async fn begin(restore_id: u64) -> Result<(), Status> {
    let request = RestoreRequest {
        restore_id,
        ..RestoreRequest::default()
    };
    node().restore(request).await.map(drop)
}

async fn finish(restore_id: u64, everywhere: bool) {
    let request = RestoredRequest {
        restore_id,
        everywhere,
        accept_loss: false,
    };
    node().restored(request).await.unwrap();
}

async fn cancel() {
    for everywhere in [false, true] {
        node().call_off(CallOffRequest { everywhere }).await.unwrap();
    }
}

async fn current_restore() -> (u64, Stage) {
    let status = node().restoring(RestoringRequest {}).await.unwrap().into_inner();
    (status.restore_id, status.stage())
}

async fn set_paused(cluster: &Cluster, paused: bool) {
    let name = "backup".to_owned();
    let request = PauseTaskRequest { name, paused };
    cluster.admin(0).pause_task(request).await.unwrap();
}

#[test]
fn restore_that_directly_follows_a_cancellation_stays_in_progress() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        prepare(&cluster).await;
        for id in 1..=50 {
            begin(id).await.unwrap();
            // Shifts each cancellation relative to the ticks of the background recovery.
            host::sleep(2 * WRITE_MS + 7 * id).await;
            assert_eq!(current_restore().await, (id, Stage::Filling));
            cancel().await;
        }
    });
}

#[test]
fn only_one_of_two_concurrent_restores_begins() {
    run(ClusterOptions::new(3), 2, |cluster| async move {
        prepare(&cluster).await;
        let (winner, rejection) = match tokio::join!(begin(1), begin(2)) {
            (Ok(()), Err(rejection)) => (1, rejection),
            (Err(rejection), Ok(())) => (2, rejection),
            results => panic!("{results:?}"),
        };
        assert_eq!(rejection.message(), "another backup is being restored here");
        assert_eq!(current_restore().await, (winner, Stage::Filling));
    });
}

#[test]
fn cancellation_waits_for_a_restore_that_is_beginning() {
    run(ClusterOptions::new(3), 3, |cluster| async move {
        prepare(&cluster).await;
        cluster.stall_disk(0, 500);
        let (begun, ()) = tokio::join!(begin(1), async {
            host::sleep(100).await;
            cancel().await;
        });
        begun.unwrap();
        assert_eq!(current_restore().await, (0, Stage::Unspecified));
        assert_eq!(cluster.status(0).await.unwrap().not_ready_reason, "");
    });
}

#[test]
fn throttled_records_are_rejected_after_their_restore_has_ended() {
    run(ClusterOptions::new(3), 4, |cluster| async move {
        prepare(&cluster).await;
        begin(1).await.unwrap();
        set_paused(&cluster, true).await;
        let records = TakeInRequest {
            restore_id: 1,
            records: Vec::new(),
        };
        let (late, ()) = tokio::join!(async { node().take_in(records).await }, async {
            host::sleep(100).await;
            finish(1, false).await;
            finish(1, true).await;
            set_paused(&cluster, false).await;
        });
        assert_eq!(late.unwrap_err().code(), Code::FailedPrecondition);
    });
}

#[test]
fn restore_that_is_cancelled_after_an_interrupted_finish_is_not_reported_as_complete() {
    run(ClusterOptions::new(3), 5, |cluster| async move {
        prepare(&cluster).await;
        begin(1).await.unwrap();
        finish(1, false).await;
        cluster.stall_disk(0, 500);
        tokio::time::timeout(Duration::from_millis(100), finish(1, true))
            .await
            .unwrap_err();
        cancel().await;
        assert_eq!(current_restore().await, (0, Stage::Unspecified));
    });
}

struct Transport;

impl Members for Transport {
    type Credentials = fn(tonic::Request<()>) -> Result<tonic::Request<()>, Status>;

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

/// A transport to node 0 that loses its first call.
#[derive(Default)]
struct LossyTransport {
    has_lost_call: Cell<bool>,
}

impl Members for LossyTransport {
    type Credentials = fn(tonic::Request<()>) -> Result<tonic::Request<()>, Status>;

    async fn call<T, F>(&self, _: &Holder, send: impl FnOnce(MemberClient<Self>) -> F) -> Result<T, CallError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        if !self.has_lost_call.replace(true) {
            return Err(CallError::from_status(&Status::unavailable("lost")));
        }
        let response = send(BackupClient::with_interceptor(channel(0, 7702), Ok)).await;
        Ok(response.unwrap().into_inner())
    }
}

#[test]
fn lost_status_call_does_not_cancel_the_restore_that_is_resumed() {
    run(ClusterOptions::new(3), 6, |cluster| async move {
        prepare(&cluster).await;
        begin(1).await.unwrap();
        let restorer = Restorer {
            members: &LossyTransport::default(),
            layout: &HoldersResponse {
                holders: vec![Holder::default()],
                ..HoldersResponse::default()
            },
            retry_timeout: Duration::from_secs(2),
            notify: &|_| (),
        };
        restorer.begin(1, "backup", true).await.unwrap();
        assert_eq!(current_restore().await, (1, Stage::Filling));
    });
}

/// The key that the backups of these tests contain. Its value is the number of the backup.
const KEY: u8 = b'k';

async fn layout(cluster: &Cluster) -> HoldersResponse {
    cluster.wait_settled().await;
    node().holders(HoldersRequest {}).await.unwrap().into_inner()
}

/// Begins the restore of backup 1 on all members, and sends its record.
async fn load_first_backup(layout: &HoldersResponse) -> Restorer<'_, Transport> {
    let restorer = Restorer {
        members: &Transport,
        layout,
        retry_timeout: Duration::from_secs(10),
        notify: &|_| (),
    };
    restorer.begin(1, "first", false).await.unwrap();
    restorer
        .send_records(1, vec![backup_record(1, KEY).unwrap()])
        .await
        .unwrap();
    restorer
}

async fn read_values(cluster: &Cluster, index: usize) -> Vec<Vec<u8>> {
    let request = GetRequest {
        bucket: BUCKET.to_owned(),
        key: vec![KEY].into(),
        ..GetRequest::default()
    };
    let versions = cluster
        .kv(index)
        .get(request)
        .await
        .unwrap()
        .into_inner()
        .versions;
    versions.into_iter().map(|version| version.value.into()).collect()
}

/// Moves each member from `Filling` to its stage of restore 1.
async fn advance_to(stages: [Stage; 3]) {
    for (index, stage) in stages.into_iter().enumerate() {
        let mut request = RestoredRequest {
            restore_id: 1,
            ..RestoredRequest::default()
        };
        if stage != Stage::Filling {
            member(index).restored(request).await.unwrap();
        }
        if stage == Stage::Over {
            request.everywhere = true;
            member(index).restored(request).await.unwrap();
        } else if stage == Stage::CalledOff {
            member(index).call_off(CallOffRequest::default()).await.unwrap();
        }
    }
}

#[test]
fn restore_that_a_member_has_completed_is_neither_cancelled_nor_replaced() {
    use Stage::{CalledOff, Filled, Filling, Over, Unspecified};
    for (before, message, after) in [
        ([Over, Filled, Filling], "no data was removed", [Over; 3]),
        ([Over; 3], "no data was removed", [Over; 3]),
        (
            [Over, CalledOff, Filled],
            "may be missing",
            [Over, Unspecified, Over],
        ),
    ] {
        for replaces in [false, true] {
            run(ClusterOptions::new(3), 7, move |cluster| async move {
                let layout = layout(&cluster).await;
                let restorer = load_first_backup(&layout).await;
                advance_to(before).await;
                let error = if replaces {
                    restorer.begin(2, "second", true).await.unwrap_err()
                } else {
                    restorer.cancel().await.unwrap_err()
                };
                assert!(error.to_string().contains(message), "{before:?}: {error}");
                for (index, expected) in after.into_iter().enumerate() {
                    let state = member(index).restoring(RestoringRequest {}).await.unwrap();
                    assert_eq!(state.into_inner().stage(), expected, "{before:?}");
                    assert_eq!(read_values(&cluster, index).await, [[1]]);
                }
            });
        }
    }
}

#[test]
fn repeated_restore_finishes_on_the_only_member_that_is_still_filling() {
    run(ClusterOptions::new(3), 9, |cluster| async move {
        let layout = layout(&cluster).await;
        let restorer = load_first_backup(&layout).await;
        advance_to([Stage::Filling, Stage::Over, Stage::Over]).await;
        let start = restorer.begin(1, "first", false).await.unwrap();
        assert_eq!(start, RestoreStart::Finishing);
        restorer.finish(1, start).await.unwrap();
        assert_eq!(current_restore().await, (1, Stage::Over));
    });
}
