//! Advances the cluster's roster: determines whether a cluster that has become a region has data, joins or
//! founds a database, increments the heartbeat, and unlinks removed regions.
//!
//! Only the first reachable member does this, to avoid duplicate work. Two members may both consider themselves
//! first; gossip merges their changes.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use dynamo_clock as clock;
use dynamo_core::{
    health::Condition,
    regions::{JoinStep, RegionProfile, RegionStage, Roster, choose_join_step},
};
use dynamo_proto::admin::RegionsStatus;
use futures::future::join_all;

use super::{handshake, local_profile, poll_interval, status};
use crate::{failure::Failure, gossip::policies, maintenance::Maintenance, replica::LocalReplica};

/// The time since a region's removal is persisted in this many steps. It is measured by monotonic clocks, so a
/// wrong wall clock cannot unlink a region.
const REMOVAL_STEPS: u64 = 144;

pub(super) async fn run(maintenance: Arc<Maintenance>) {
    let replica = &maintenance.replica;
    let mut counted_ms = clock::monotonic_ms();
    loop {
        tokio::time::sleep(poll_interval(replica)).await;
        // A node without data serves no request until it knows that the cluster has some.
        if replica.has(Condition::UndecidedRegion) && has_data(replica).await == Some(true) {
            replica.cluster.regions.has_data.store(true, Relaxed);
        }
        let now_ms = clock::monotonic_ms();
        if !is_first_reachable(replica) {
            counted_ms = now_ms;
            continue;
        }
        let before = replica.cluster.membership.roster.get();
        let is_step_due = now_ms - counted_ms >= replica.config.regions.removal_ms / REMOVAL_STEPS;
        let is_counting = before
            .as_ref()
            .is_some_and(|roster| !roster.removed_ms.is_empty());
        let elapsed_ms = if is_step_due { now_ms - counted_ms } else { 0 };
        if is_step_due || !is_counting {
            counted_ms = now_ms;
        }
        if let Err(failure) = advance(replica, elapsed_ms).await {
            tracing::warn!(error = failure.message, "failed to update the region state");
        }
        let after = replica.cluster.membership.roster.get();
        if after != before {
            log_changes(before.as_deref(), after.as_deref());
            policies::announce(replica).await;
        }
    }
}

pub(super) fn is_first_reachable(replica: &LocalReplica) -> bool {
    let cluster = &replica.cluster;
    let Ok(rings) = replica.confirmed_rings() else {
        return false;
    };
    let mut members = rings.placement().ring().members().iter().map(|member| &member.id);
    let first = members.find(|member| *member == rings.me() || cluster.peers.is_reachable(member));
    first == Some(rings.me()) && !cluster.is_isolated()
}

/// Takes the next steps. `elapsed_ms` is added to the time for which removed regions have been missing.
async fn advance(replica: &Arc<LocalReplica>, elapsed_ms: u64) -> Result<(), Failure> {
    let (membership, regions, writer) = (
        &replica.cluster.membership,
        &replica.cluster.regions,
        &replica.records.writer,
    );
    if let Some(local) = local_profile(replica)
        .ok()
        .filter(|local| !local.names.is_alone())
    {
        match local.stage {
            RegionStage::Undecided => {
                if let Some(has_data) = has_data(replica).await {
                    membership
                        .update_roster(writer, |roster| roster.decide(has_data))
                        .await?;
                }
            }
            RegionStage::New => join_or_found(replica, &local).await?,
            RegionStage::Copying(_) if regions.has_copied.load(Relaxed) => {
                membership.update_roster(writer, Roster::on_copied).await?;
            }
            RegionStage::Copying(_) | RegionStage::Complete(_) => {}
        }
    }
    let settings = regions.settings();
    let names = settings.as_ref().map(|settings| &settings.names);
    let grace_ms = replica.config.background.gc_grace_ms;
    let is_beat_due = regions.heartbeats.lock().is_due(clock::monotonic_ms(), grace_ms);
    let remotes: Vec<_> = regions
        .links()
        .iter()
        .filter_map(|link| link.profile_if_up())
        .collect();
    let remotes: Vec<&RegionProfile> = remotes.iter().map(Arc::as_ref).collect();
    let update = |roster: &mut Roster| {
        roster.apply_list(names, elapsed_ms, replica.config.regions.removal_ms);
        if let Some(names) = names.filter(|_| is_beat_due) {
            roster.beat(names.own(), &remotes);
        }
    };
    membership.update_roster(writer, update).await.map(drop)
}

async fn join_or_found(replica: &Arc<LocalReplica>, local: &RegionProfile) -> Result<(), Failure> {
    let regions = &replica.cluster.regions;
    let remotes: Vec<_> = regions
        .links()
        .iter()
        .filter_map(|link| link.progress.lock().remote.clone())
        .collect();
    let remotes: Vec<&RegionProfile> = remotes.iter().map(Arc::as_ref).collect();
    match choose_join_step(local, &remotes) {
        JoinStep::Wait => {}
        JoinStep::Found => {
            let membership = &replica.cluster.membership;
            membership
                .update_roster(&replica.records.writer, Roster::found_database)
                .await?;
        }
        JoinStep::Join(name) => {
            let sponsor = remotes.iter().find(|remote| *remote.names.own() == name);
            if let Some((link, sponsor)) = regions.link(&name).zip(sponsor) {
                handshake::join(replica, &link, sponsor).await;
            }
        }
    }
    Ok(())
}

/// Returns whether any member stores data, or `None` if that depends on members that cannot report it.
async fn has_data(replica: &LocalReplica) -> Option<bool> {
    let statuses = member_statuses(replica).await;
    let reports: Vec<Option<bool>> = statuses.iter().map(|status| status.as_ref()?.has_data).collect();
    if reports.contains(&Some(true)) {
        return Some(true);
    }
    (!reports.contains(&None)).then_some(false)
}

/// Returns the region status of every member, or `None` for a member that does not report it.
async fn member_statuses(replica: &LocalReplica) -> Vec<Option<RegionsStatus>> {
    let cluster = &replica.cluster;
    let requests = cluster.other_members().into_iter().map(|member| async move {
        let to = cluster
            .membership
            .destination(&member)
            .filter(|_| cluster.peers.is_reachable(&member))?;
        cluster
            .peers
            .fetch_status(&to, cluster.peers.call_timeout())
            .await
            .ok()?
            .regions
    });
    let mut statuses = join_all(requests).await;
    statuses.push(status::local(replica));
    statuses
}

fn log_changes(before: Option<&Roster>, after: Option<&Roster>) {
    let Some(after) = after else { return };
    if before.map(|roster| roster.stage) != Some(after.stage) {
        tracing::info!(stage = ?after.stage, "the region has reached a new stage");
    }
    for (name, _) in before.into_iter().flat_map(Roster::linked) {
        if after
            .registrations
            .get(name)
            .is_some_and(|registration| registration.is_unlinked)
        {
            tracing::warn!(region = %name, "permanently unlinked a region that was removed from the list");
        }
    }
}
