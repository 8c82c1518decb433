//! Detects background errors of the stores, and a disk that stays hung.

use std::time::Duration;

use dynamo_clock as clock;
use dynamo_core::health::Use;
use dynamo_storage::{Store, read_store};
use futures::future::join_all;
use tokio::time::Instant;

use crate::{cluster::Cluster, maintenance::Maintenance};

/// Interval between store health checks, as a multiple of the background tasks' polling interval.
const HEALTH_TICKS: u32 = 4;

/// The time for which the disk must stay stalled before the node exits. Long enough for the alert to name the
/// cause, and for a network volume to fail over.
const HUNG_AFTER: Duration = Duration::from_mins(2);

/// The interval at which a node with a stalled disk queries all of its peers.
const PEER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until the node must exit because of its storage, and returns the reason.
pub(crate) async fn wait_for_failure(maintenance: &Maintenance) -> String {
    tokio::select! {
        biased;
        reason = wait_for_background_error(maintenance) => reason,
        () = wait_for_hung_disk(maintenance) => {
            format!("the disk has been stalled for {} s; check or replace the volume", HUNG_AFTER.as_secs())
        }
    }
}

/// Waits until the disk has been stalled for [`HUNG_AFTER`] while most members could write. During an outage of
/// shared storage, restarts would only delay the recovery, so the time starts again.
async fn wait_for_hung_disk(maintenance: &Maintenance) {
    let mut since = None;
    loop {
        tokio::time::sleep(clock::until_next_tick(maintenance.tick() * HEALTH_TICKS)).await;
        if maintenance.replica.permits(Use::Write) {
            since = None;
            continue;
        }
        tokio::time::sleep(PEER_CHECK_INTERVAL).await;
        if maintenance.replica.permits(Use::Write) || !can_majority_write(&maintenance.cluster).await {
            since = None;
        } else if since.get_or_insert_with(Instant::now).elapsed() >= HUNG_AFTER {
            return;
        }
    }
}

/// Returns true if the other members that respond and can write are a majority of all members.
async fn can_majority_write(cluster: &Cluster) -> bool {
    let others = cluster.other_members();
    let responses = join_all(others.iter().map(|member| cluster.conditions_of(member))).await;
    let writable = responses
        .into_iter()
        .flatten()
        .filter(|conditions| conditions.permit(Use::Write));
    2 * writable.count() > others.len() + 1
}

/// Waits until a store reports a background error, such as a failed compaction, and returns a description.
async fn wait_for_background_error(maintenance: &Maintenance) -> String {
    loop {
        tokio::time::sleep(clock::until_next_tick(maintenance.tick() * HEALTH_TICKS)).await;
        let data = read_store(
            &maintenance.replica.records.store,
            "checking the store's health",
            Store::health,
        );
        for health in [data.await, maintenance.replica.records.hints.health().await] {
            match health {
                Ok(health) if health.has_failed() => {
                    return format!(
                        "the store reported {} background errors",
                        health.background_errors
                    );
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "failed to check the store's health"),
            }
        }
    }
}
