//! Builds the node's status for administrators, and for other members, which display it to users.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    availability::PartitionSet,
    health::{Condition, Conditions, Use},
    types::MemberId,
};
use dynamo_proto::admin::{
    Availability, Comparisons, DataStatus, LastCompared, MemberCondition, MemberHealth, Pulls, QuotaUsage,
    StatusResponse, UnreachedMember, status_response::State,
};
use futures::future::join_all;

use super::{buckets, maintenance, quarantine};
use crate::{
    api::Api,
    cluster::{ActiveRings, peers::Destination},
    maintenance::regions,
    replica::{LocalReplica, availability::MemberStatusResult, cloned_volumes},
};

/// The timeout for status requests to other members. It is shorter than the one second that callers such as
/// the operator wait for this node's status.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_millis(600);

/// Returns the node's full status: the result of [`brief`], plus the cluster's availability, for which it
/// queries all members.
pub(crate) async fn full(api: &Api) -> StatusResponse {
    let (status, availability) = tokio::join!(brief(api), availability(api));
    StatusResponse {
        availability,
        ..status
    }
}

/// Returns the result of [`for_peers`], plus the quarantined stores on disk. Contacts no other member.
pub(crate) async fn brief(api: &Api) -> StatusResponse {
    let quarantined = quarantine::list_stores(&api.replica).await;
    let mut status = for_peers(api).await;
    if let Some(data) = &mut status.data {
        data.set_aside = quarantined;
    }
    status
}

/// Returns the status from which members compute the cluster's availability. Reads the disk, which may
/// block, only if a quarantined store could have the only copy of a key.
pub(crate) async fn for_peers(api: &Api) -> StatusResponse {
    api.maintenance.find_unsalvaged_store().await;
    local(api)
}

/// Returns the descriptions of the faults that the not-ready reason does not cover, and other warnings. None may
/// hide another, because peers of release 32d10815 derive the cluster's availability from them.
pub(crate) fn warnings(replica: &LocalReplica, conditions: Conditions) -> Vec<String> {
    let reported = conditions.blocker(Use::Ready);
    let faults = conditions
        .faults()
        .iter()
        .filter(|fault| Some(*fault) != reported);
    let faults = faults.map(|fault| replica.describe(fault));
    faults.chain(cloned_volumes::warning(replica)).collect()
}

fn health(replica: &LocalReplica, conditions: Conditions) -> MemberHealth {
    let to_proto = |condition: Condition| MemberCondition {
        name: condition.name().to_owned(),
        message: replica.describe(condition),
    };
    MemberHealth {
        conditions: conditions.iter().map(to_proto).collect(),
    }
}

/// Queries all members to determine which keys can currently be read and written. Returns `None` if this node
/// has no ring.
pub(crate) async fn availability(api: &Api) -> Option<Availability> {
    let rings = api.cluster.rings.active()?;
    let statuses = request_all(api, rings.layouts().members().cloned(), STATUS_TIMEOUT).await;
    Some(api.replica.availability(&rings, &statuses))
}

/// Returns the node's local status, without contacting other members.
fn local(api: &Api) -> StatusResponse {
    let membership = &api.cluster.membership;
    let (me, rings) = (membership.me(), api.cluster.rings.active());
    let away = membership.inactive_store();
    let state = match (&me, &rings) {
        _ if api.cluster.process.is_draining() => State::Draining,
        _ if away.is_some() => State::Joining,
        (None, _) => State::Unassigned,
        (Some(_), Some(rings)) if rings.is_in_base_ring() => State::Valid,
        (Some(_), _) => State::Joining,
    };
    let estimate = api.replica.size_estimate();
    let disk = api
        .replica
        .records
        .store
        .health()
        .ok()
        .and_then(|health| health.disk);
    let hints = maintenance::hints(&api.replica).owners;
    let incarnation = membership.incarnation();
    let [get_p99_us, put_p99_us] = api.maintenance.throttle.latencies();
    let conditions = api.replica.conditions();
    let mut response = StatusResponse {
        state: state.into(),
        cluster_id: membership
            .cluster_id()
            .map_or_default(|id| Bytes::copy_from_slice(&id.0)),
        incarnation_generation: incarnation.generation,
        incarnation_id: incarnation.id,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_s: api.cluster.process.uptime_s(),
        keys_estimate: estimate.keys,
        data_bytes: estimate.bytes,
        not_ready_reason: describe_blocker(&api.replica, conditions, Use::Ready),
        hints: hints.iter().map(|owner| owner.hints).sum(),
        partitions_suspect: api.replica.trust.partitions_suspect(),
        confirming: !conditions.permit(Use::Participate) || conditions.contains(Condition::AwaitingPeers),
        warning: warnings(&api.replica, conditions).join("; "),
        health: Some(health(&api.replica, conditions)),
        get_p99_us,
        put_p99_us,
        disk_free_bytes: disk.map(|disk| disk.free_bytes),
        disk_bytes: disk.map(|disk| disk.total_bytes),
        http_address: membership.http_address().to_owned(),
        hint_owners: hints,
        security: api.security.status(membership.client_address()),
        data: Some(data_status(&api.replica, rings.as_deref(), conditions)),
        requests: Some(api.metrics.requests.totals()),
        regions: regions::status::local(&api.replica),
        clock_ahead_ms: api.cluster.clock.error_ms().unwrap_or(0),
        upgrade_unfinished: rings.is_some() && !membership.is_upgrade_finished(),
        awaited_dead: (api.replica.awaited_dead_members().into_iter())
            .map(|(member, until_ms)| dynamo_proto::admin::AwaitedMember {
                member_id: member.to_string(),
                until_ms,
            })
            .collect(),
        backup_progress: api.maintenance.backup_progress.current(clock::monotonic_ms()),
        value_bytes_max: api.replica.config.limits.value_bytes_max as u64,
        formats_written: membership.formats().generation(),
        quota_warnings: buckets::quota_usage(api)
            .into_iter()
            .filter(QuotaUsage::is_nearly_full)
            .collect(),
        ..StatusResponse::default()
    };
    if let Some(me) = me {
        response.member_id = me.member.to_string();
        response.zone = me.zone.to_string();
    }
    if let Some(away) = away {
        response.cluster_id = Bytes::copy_from_slice(&away.cluster_id.0);
        response.member_id = away.member.to_string();
        response.zone = away.zone.to_string();
    }
    if let Some(rings) = rings {
        add_ring_status(&api.replica, &rings, &mut response);
    }
    response
}

/// Describes the condition that rules out `purpose`. Returns an empty string if none does.
fn describe_blocker(replica: &LocalReplica, conditions: Conditions, purpose: Use) -> String {
    let blocker = conditions.blocker(purpose);
    blocker.map_or_default(|condition| replica.describe(condition))
}

/// Returns the recovery status of this node's data, including its unreadable partitions.
fn data_status(replica: &LocalReplica, rings: Option<&ActiveRings>, conditions: Conditions) -> DataStatus {
    let gaps = replica.data_gaps();
    let compared = gaps.last_compared.into_iter();
    let unreadable = rings.map(|rings| replica.unreadable_partitions(rings));
    DataStatus {
        unreadable: to_bitmap(&unreadable.unwrap_or_else(|| gaps.unreadable.into_iter().collect())),
        stuck: to_bitmap(&gaps.stuck.into_iter().collect()),
        refuses_writes: describe_blocker(replica, conditions, Use::AddData),
        restore_id: replica.restore.backup_id(),
        restore: replica.restore.status(),
        remaining_ms: gaps.remaining_ms,
        last_compared: compared
            .map(|(member, at_ms)| LastCompared {
                member_id: member.to_string(),
                at_ms: at_ms.unwrap_or_default(),
            })
            .collect(),
        returned_keys: gaps.resurrected_keys,
        ..DataStatus::default()
    }
}

fn to_bitmap(partitions: &PartitionSet) -> Bytes {
    Bytes::copy_from_slice(partitions.as_bytes())
}

/// Fills in the status fields that require a ring.
fn add_ring_status(replica: &LocalReplica, rings: &ActiveRings, response: &mut StatusResponse) {
    let placement = rings.placement();
    response.ring_epoch = placement.ring().epoch();
    response.ring_hash = placement.ring().hash();
    if let Some(index) = placement.ring().index_of(rings.me()) {
        response.tokens = placement.tokens(index);
        response.partitions = placement.replica_partitions(index);
    }
    let others = placement
        .ring()
        .members()
        .iter()
        .filter(|member| member.id != *rings.me());
    let down = others.filter(|member| !replica.cluster.peers.is_reachable(&member.id));
    response.peers_down = down.map(|member| member.id.to_string()).collect();
    let all_members = rings.layouts().members();
    response.unreached = all_members
        .filter(|member| *member != rings.me())
        .filter_map(|member| {
            Some(UnreachedMember {
                member_id: member.to_string(),
                error: replica.cluster.peers.last_error(member)?,
            })
        })
        .collect();
    response.availability = Some(replica.rejected_requests(rings));
    response.exchanges = Some(exchange_status(replica));
    response.transition = rings.layouts().in_transition().then(|| {
        let (progress, remaining_ms) = replica.cluster.rings.pull_progress();
        let (pulled_bytes, pulled_bytes_per_s) = replica.cluster.rings.pulled_bytes_and_rate();
        Pulls {
            pulled_bytes,
            pulled_bytes_per_s,
            pulls: progress.partitions as u32,
            pulled: progress.done as u32,
            remaining_ms,
        }
    });
}

fn exchange_status(replica: &LocalReplica) -> Comparisons {
    let now_ms = clock::monotonic_ms();
    replica.with_schedule(|schedule| Comparisons {
        overdue: schedule.overdue_count(now_ms) as u32,
        // `None` sorts first, so the age is unknown if any pair has never been compared.
        oldest_ms: schedule
            .pairs()
            .map(|(_, _, last_ms)| last_ms)
            .min()
            .flatten()
            .map(|last_ms| now_ms.saturating_sub(last_ms)),
    })
}

/// Requests the status of each of `members` concurrently. A member that exceeds `timeout` yields an error.
pub(crate) async fn request_all(
    api: &Api,
    members: impl IntoIterator<Item = MemberId>,
    timeout: Duration,
) -> BTreeMap<MemberId, MemberStatusResult> {
    let requests = members.into_iter().map(|member| async move {
        let status = request_one(api, &member, timeout).await;
        (member, status)
    });
    join_all(requests).await.into_iter().collect()
}

async fn request_one(api: &Api, member: &MemberId, timeout: Duration) -> MemberStatusResult {
    if api.cluster.membership.me().is_some_and(|me| me.member == *member) {
        return Ok(for_peers(api).await);
    }
    let to = reachable_destination(api, member)?;
    api.cluster.peers.fetch_status(&to, timeout).await
}

/// Returns the destination of `member`, or its last error if it is known to be unreachable. Such a member
/// needs no request, because the failure detector already probes it.
pub(super) fn reachable_destination(api: &Api, member: &MemberId) -> Result<Destination, String> {
    if let Some(error) = api.cluster.peers.last_error(member) {
        return Err(error);
    }
    let to = api.cluster.membership.destination(member);
    to.ok_or_else(|| "its address is not known yet".to_owned())
}
