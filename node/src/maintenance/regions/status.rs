//! Builds this node's status of multi-region replication.

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    health::Use,
    mutant,
    regions::{LinkProblem, LinkState, RegionName, RegionStage, check_partitions, check_value_limits},
    types::PartitionId,
};
use dynamo_proto::admin::{PolicyConflict, RegionLink, RegionsStatus, RemovedRegion, region_link::State};

use super::{exchange::assigned_partitions, local_profile};
use crate::{
    cluster::regions::{LinkProgress, LocalRepair, RemoteRegion},
    messages::regions::{cluster_id_to_proto, link_state_to_proto},
    replica::LocalReplica,
};

/// The replication lag from which a link counts as lagging.
const LAGGING_MS: u64 = 10_000;
/// The difference between two regions' clocks from which it is reported.
const SKEWED_MS: u64 = 1000;

/// Returns the status, or `None` if the cluster is not a region and waits for no removed region.
pub(crate) fn local(replica: &LocalReplica) -> Option<RegionsStatus> {
    let cluster = &replica.cluster;
    let (settings, roster) = (cluster.regions.settings(), cluster.membership.roster.get());
    let stage = roster.as_ref().map_or_default(|roster| roster.stage);
    let removed: Vec<(&RegionName, &u64)> = roster.iter().flat_map(|roster| &roster.removed_ms).collect();
    if settings.is_none() && removed.is_empty() {
        return None;
    }
    let partitions = cluster
        .rings
        .active()
        .map_or_default(|rings| assigned_partitions(replica, &rings));
    let mut links: Vec<RegionLink> = cluster
        .regions
        .links()
        .iter()
        .map(|link| link_status(replica, link, &partitions))
        .collect();
    links.extend(
        removed
            .iter()
            .filter_map(|(name, _)| removed_but_running(replica, name)),
    );
    let to_removed = |(name, removed_ms): (&RegionName, &u64)| RemovedRegion {
        region: name.to_string(),
        remaining_ms: replica.config.regions.removal_ms.saturating_sub(*removed_ms),
    };
    let is_deciding = stage == RegionStage::Undecided && replica.permits(Use::Compare);
    let mut conflicts = cluster.membership.policy_conflicts();
    conflicts.retain(|(.., until_ms)| *until_ms > cluster.clock.now_ms());
    let to_conflict = |(bucket, setting, _): (String, &str, u64)| PolicyConflict {
        bucket,
        setting: setting.to_owned(),
    };
    Some(RegionsStatus {
        region: settings.map_or_default(|settings| settings.names.own().to_string()),
        database_id: stage.database().map_or_default(cluster_id_to_proto),
        rejects_reads: replica.check_region_complete().is_err(),
        links,
        removed: removed.into_iter().map(to_removed).collect(),
        has_data: is_deciding.then(|| replica.records.has_records_or_hints()),
        copied_partitions: Bytes::new(),
        policy_conflicts: conflicts.into_iter().map(to_conflict).collect(),
    })
}

fn link_status(replica: &LocalReplica, link: &RemoteRegion, partitions: &[PartitionId]) -> RegionLink {
    // In this order, so that a pause between the readings can only make the watermark older.
    let (wall_ms, now_ms) = (replica.cluster.clock.now_ms(), clock::monotonic_ms());
    let mut status = RegionLink {
        region: link.name.to_string(),
        address: link.client.address(),
        state: State::Linked.into(),
        ..RegionLink::default()
    };
    {
        let queue = link.queue.lock();
        (status.outgoing_lag_ms, status.queued_keys) = (queue.lag_ms(now_ms), queue.unacknowledged() as u64);
    }
    let local = local_profile(replica).ok();
    let progress = link.progress.lock();
    let up_since_ms = *progress.up_since_ms.as_ref().unwrap_or(&u64::MAX);
    let watermark_ms = progress.watermark_ms;
    mutant!("OwnHandshakeMeansCurrent", let watermark_ms = watermark_ms.max(progress.up_since_ms.is_ok().then_some(now_ms)));
    status.lag_ms = now_ms.saturating_sub(watermark_ms.unwrap_or(link.listed_ms));
    status.replicated_until_ms = watermark_ms.map(|_| wall_ms.saturating_sub(status.lag_ms));
    status.uncovered_members.clone_from(&progress.uncovered_members);
    if progress.up_since_ms.is_ok() {
        status.obstacle.clone_from(&progress.obstacle);
    }
    let left = partitions.iter().filter(|partition| {
        let is_unrepaired = |repair: &LocalRepair| !repair.finished.contains(*partition);
        progress.repair.as_ref().is_some_and(is_unrepaired)
            || !progress.has_exchanged_since(**partition, up_since_ms)
    });
    status.partitions_left = left.count() as u32;
    // `None` sorts first, so the age is unknown if any partition has never been compared.
    let oldest_ms = partitions
        .iter()
        .map(|partition| progress.exchanged_ms.get(partition))
        .min();
    status.exchange_age_ms = oldest_ms
        .flatten()
        .map(|oldest_ms| now_ms.saturating_sub(*oldest_ms));
    let mismatch = local.as_ref().zip(progress.remote.as_deref());
    let mismatch = mismatch.and_then(|(local, remote)| {
        check_partitions(local, remote)
            .and(check_value_limits(local, remote))
            .err()
    });
    let is_copying = local.is_some_and(|local| local.stage.is_incomplete());
    let problem = progress.up_since_ms.clone().err().or(mismatch);
    if let Some(problem) = problem.or_else(|| degradation(&status, &progress, is_copying)) {
        (status.state, status.message) = (link_state_to_proto(problem.state).into(), problem.message);
    }
    status
}

/// Returns the problem of a link that is up, if it has one.
fn degradation(status: &RegionLink, progress: &LinkProgress, is_copying: bool) -> Option<LinkProblem> {
    let name = &status.region;
    let obstacle = match progress.obstacle.as_str() {
        "" => String::new(),
        obstacle => format!("; {obstacle}"),
    };
    let is_lagging = status.lag_ms >= LAGGING_MS;
    // A write that was acknowledged during an outage must not be missing once the link is reported as
    // healthy.
    let is_catching_up = progress.watermark_ms < progress.up_since_ms.as_ref().ok().copied();
    let (state, message) = if is_copying {
        (
            LinkState::CatchingUp,
            format!("this region is copying the database, and rejects reads until it has all data{obstacle}"),
        )
    } else if progress
        .remote
        .as_ref()
        .is_some_and(|remote| remote.stage.is_incomplete())
    {
        (
            LinkState::CatchingUp,
            format!("region {name} is copying the database"),
        )
    } else if is_catching_up || (is_lagging && progress.repair.is_some()) {
        (
            LinkState::CatchingUp,
            format!("this region is pulling the writes that it has missed from region {name}{obstacle}"),
        )
    } else if is_lagging {
        (
            LinkState::Lagging,
            format!("this region may lack recent writes of region {name}{obstacle}"),
        )
    } else if status.outgoing_lag_ms >= LAGGING_MS {
        (
            LinkState::Lagging,
            format!(
                "region {name} pulls writes more slowly than they arrive; check the bandwidth, and its load"
            ),
        )
    } else if progress.skew_ms > SKEWED_MS {
        let message = format!(
            "the clocks of this region and {name} are more than a second apart, which affects last-write-wins and expiry"
        );
        (LinkState::ClockSkew, message)
    } else {
        return None;
    };
    Some(LinkProblem::new(state, message))
}

/// Returns the status of a removed region that still sends requests, and was probably removed by mistake.
fn removed_but_running(replica: &LocalReplica, name: &RegionName) -> Option<RegionLink> {
    let recent_ms = 3 * replica.config.background.region_handshake_interval().as_millis() as u64;
    let is_running = replica.cluster.regions.activity_age_ms(name)? <= recent_ms;
    (is_running && replica.cluster.regions.link(name).is_none()).then(|| RegionLink {
        region: name.to_string(),
        state: State::RegionsDiffer.into(),
        message: format!(
            "region {name} was removed from this region's list, but still lists this region; add it again before \
             it is permanently unlinked, or change its list too"
        ),
        ..RegionLink::default()
    })
}
