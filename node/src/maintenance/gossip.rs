//! Periodic gossip rounds and failure detector probes. Unlike the other tasks, they are not throttled. Paper:
//! §4.8.

use std::{sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{
    health::Use,
    membership::{Announcer, history::ANNOUNCE_INTERVAL_MS},
    mutant,
    trust::Trust,
};
use dynamo_storage::{metadata, read_store};
use futures::future::join_all;

use crate::{
    cluster::{Cluster, membership::GossipTarget},
    gossip::{copy_check, gossip_with, policies},
    maintenance::{Maintenance, clock_check, locations},
    replica::{LocalReplica, rollback},
};

/// Interval between gossip exchanges that this node initiates.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(1);
/// Shorter gossip interval. Used while the node waits for its first ring (the seeds may still be waiting
/// too), in its first rounds (so that peers soon mark it as up), and during a ring transition (which waits
/// for every member's steps).
const QUICK_INTERVAL: Duration = Duration::from_millis(200);
/// Number of rounds at `QUICK_INTERVAL` after startup or after receiving the first ring.
const QUICK_ROUNDS: u32 = 10;
/// Interval between attempts to remove former bucket policies.
const RETIRE_INTERVAL: Duration = Duration::from_secs(5);

/// Waits until this node may act as its member, and then gossips periodically, announces its address and
/// checks the peers' clocks.
pub(super) async fn gossip_loop(maintenance: Arc<Maintenance>) {
    match read_store(
        &maintenance.replica.records.store,
        "reading the store's snapshot timestamp",
        metadata::read_snapshot_time,
    )
    .await
    {
        Ok(time) => {
            maintenance
                .replica
                .trust
                .update(|trust| trust.set_snapshot_ms(time.as_of_ms));
            let floor_ms = time.confirmed_ms;
            mutant!("UnconfirmedTimeIsFloor", let floor_ms = time.as_of_ms);
            maintenance.cluster.clock.set_floor(floor_ms);
        }
        Err(error) => tracing::warn!(%error, "failed to read the store's snapshot timestamp"),
    }
    copy_check::wait_until_active(&maintenance.replica).await;
    tokio::join!(
        gossip_periodically(&maintenance),
        retire_policies_periodically(&maintenance.replica),
        clock_check::run(&maintenance.cluster),
        locations::run(&maintenance.cluster)
    );
}

async fn retire_policies_periodically(replica: &Arc<LocalReplica>) {
    loop {
        tokio::time::sleep(clock::until_next_tick(RETIRE_INTERVAL)).await;
        Box::pin(policies::retire_former(replica)).await;
    }
}

async fn gossip_periodically(maintenance: &Maintenance) {
    let mut announcer = Announcer::new(ANNOUNCE_INTERVAL_MS);
    let mut rounds = 0;
    loop {
        gossip_round(&maintenance.replica).await;
        maintenance.replica.trust.update(Trust::on_gossip_round_finished);
        // Random partner selection may take long to reach the one peer that can detect a rollback of this
        // store.
        if let Some(member) = rollback::first_pending_peer(&maintenance.replica)
            .filter(|member| maintenance.cluster.peers.is_reachable(member))
        {
            Box::pin(gossip_with(&maintenance.replica, GossipTarget::Member(member))).await;
        }
        // Announcing would overwrite the sync position that peers have recorded, so wait until it has
        // been checked.
        if maintenance.replica.permits(Use::Participate) {
            let writer = &maintenance.replica.records.writer;
            // A rolled-back store must still look old after another restart, or it would be merged.
            let is_current = maintenance.replica.permits(Use::TrustOldValues);
            mutant!("UnconfirmedStoreLooksCurrent", let is_current = true);
            let time = is_current.then(|| maintenance.cluster.clock.snapshot_time());
            maintenance
                .cluster
                .membership
                .announce_synced(writer, &mut announcer, time)
                .await;
        }
        if maintenance.cluster.membership.ring().is_some() && maintenance.replica.permits(Use::Participate) {
            rounds += 1;
        }
        let quick = rounds <= QUICK_ROUNDS || maintenance.cluster.is_in_transition();
        let pause = if quick {
            QUICK_INTERVAL
        } else if maintenance.is_idle() {
            // Align the wakeup with the other periodic tasks.
            clock::until_next_tick(GOSSIP_INTERVAL)
        } else {
            GOSSIP_INTERVAL
        };
        maintenance.cluster.wakeups.gossip_due(pause).await;
    }
}

/// Probes the members that the failure detector has marked as unreachable. Each iteration also reports that
/// the process is running and not paused.
pub(super) async fn probe_loop(maintenance: Arc<Maintenance>) {
    loop {
        let pause = clock::until_next_tick(maintenance.tick());
        maintenance.replica.on_tick(pause);
        probe_unreachable(&maintenance.cluster);
        tokio::time::sleep(pause).await;
    }
}

/// Runs one gossip exchange with a random peer or seed. A node that needs a response from every member
/// concurrently runs exchanges with some of those members.
async fn gossip_round(replica: &Arc<LocalReplica>) {
    let targets = replica
        .cluster
        .peers
        .with_detector(|detector| replica.cluster.membership.gossip_targets(detector));
    join_all(targets.into_iter().map(|target| gossip_with(replica, target))).await;
}

fn probe_unreachable(cluster: &Arc<Cluster>) {
    cluster.peers.set_unlisted(cluster.membership.unlisted_nodes());
    for member in cluster.peers.probes_due() {
        let Some(to) = cluster.membership.destination(&member) else {
            continue;
        };
        let cluster = Arc::clone(cluster);
        tokio::spawn(async move {
            if cluster.peers.probe(&to).await {
                cluster.wakeups.trigger_hint_delivery();
            }
        });
    }
}
