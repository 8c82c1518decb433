//! The restore calls of earlier releases of `dynamoctl`, when they overlap or are interrupted.

use std::time::Duration;

use dynamo_proto::admin::{
    CallOffRequest, PauseTaskRequest, RestoreRequest, RestoredRequest, RestoringRequest, TakeInRequest,
    backup_client::BackupClient, restoring_response::Stage,
};
use dynamo_sim::host;
use tonic::{Code, Status, transport::Channel};

use super::harness::{Cluster, ClusterOptions, channel, run, wait_until};

const WRITE_MS: u64 = 40;

fn node() -> BackupClient<Channel> {
    BackupClient::new(channel(0, 7702))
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
fn finish_continues_after_a_disconnect_and_cannot_be_cancelled() {
    run(ClusterOptions::new(3), 5, |cluster| async move {
        prepare(&cluster).await;
        begin(1).await.unwrap();
        finish(1, false).await;
        cluster.stall_disk(0, 500);
        tokio::time::timeout(Duration::from_millis(100), finish(1, true))
            .await
            .unwrap_err();
        let rejection = node().call_off(CallOffRequest::default()).await.unwrap_err();
        assert!(rejection.message().contains("already committed"), "{rejection}");
        wait_until("the restore is over", || async {
            current_restore().await == (1, Stage::Over)
        })
        .await;
    });
}
