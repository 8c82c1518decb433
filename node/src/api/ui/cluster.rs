//! Builds the cluster overview from the statuses of all members, which are requested concurrently.

use std::{collections::BTreeMap, time::Duration};

use dynamo_core::{
    health::Conditions,
    ring::Placement,
    types::{MemberId, PartitionId},
};
use dynamo_proto::{
    admin::{BackupProgress, RegionsStatus, StatusResponse, status_response::State},
    quota, regions,
};

use super::json::{
    AvailabilityJson, BackupProgressJson, ClusterJson, ExchangesJson, MemberJson, MemberStatusJson, Number,
    RegionLinkJson, RegionsJson, RemovedRegionJson, RequestsJson, RingChange, RingJson, TransitionJson,
};
use crate::{
    api::{
        Api,
        admin::{ring_change, status},
    },
    cluster::{ActiveRings, Cluster},
};

/// The timeout of each member's status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Maps member ids to their indexes in the member list.
struct MemberIndexes(BTreeMap<String, usize>);

impl MemberIndexes {
    fn get(&self, member: &str) -> Option<usize> {
        self.0.get(member).copied()
    }

    fn get_all<'a>(&self, members: impl IntoIterator<Item = &'a String>) -> Vec<usize> {
        members
            .into_iter()
            .filter_map(|member| self.get(member))
            .collect()
    }
}

/// Requests the status of every known member and returns the overview.
pub(super) async fn collect(api: &Api) -> ClusterJson {
    let rings = api.cluster.rings.active();
    let mut members = known_members(&api.cluster, rings.as_deref());
    let mut statuses = status::request_all(api, members.keys().cloned(), STATUS_TIMEOUT).await;
    for (member, status) in members.values_mut().zip(statuses.values()) {
        match status {
            Ok(status) => {
                member.release.clone_from(&status.release);
                member.http.clone_from(&status.http_address);
            }
            Err(error) => member.error = Some(shorten_error(error)),
        }
    }
    let availability = rings
        .as_ref()
        .map(|rings| api.replica.availability(rings, &statuses));
    // Gossip keeps the entries of departed members forever.
    let layouts = rings.as_deref().map(ActiveRings::layouts);
    let is_listed = |member: &MemberId| layouts.is_some_and(|layouts| layouts.lists(member));
    members.retain(|id, member| is_listed(id) || member.error.is_none());
    statuses.retain(|member, _| members.contains_key(member));

    let indexes = MemberIndexes(members.keys().map(ToString::to_string).zip(0..).collect());
    let me = api.cluster.membership.me();
    let responses = statuses.values().flatten();
    let responses = responses.filter(|status| rings.is_none() || status.state() != State::Joining);
    let regions = regions::combine(responses.filter_map(|status| status.regions.as_ref()));
    let responses = statuses.values().flatten();
    let quotas = quota::combine(responses.flat_map(|status| &status.quota_warnings));
    let full_buckets = quotas.iter().filter(|usage| usage.is_full()).count();
    let backups = statuses.values().flatten().map(|status| &status.backup_progress);
    let backups = backups.max_by_key(|reports| reports.len()).into_iter().flatten();
    let backups = backups.map(progress_to_json).collect();
    let indexed_statuses = statuses.into_values().enumerate();
    ClusterJson {
        mode: super::mode(api),
        tls: api.security.is_enabled(),
        cluster: api.cluster.membership.cluster_id().map(|id| id.to_string()),
        seen_by: me.and_then(|me| indexes.get(me.member.as_str())),
        waits_for: rings.is_none().then(|| api.replica.not_ready_reason()).flatten(),
        availability: availability.map(|availability| AvailabilityJson {
            unreadable: availability.unreadable,
            unwritable: availability.unwritable,
            sentence: availability.sentence,
            command: availability.command,
        }),
        ring: rings
            .as_ref()
            .and_then(|rings| serving_ring(&api.cluster, rings, &indexes)),
        change: rings
            .as_ref()
            .and_then(|rings| ring_change(&api.cluster, rings, &indexes)),
        regions: regions.map(regions_to_json),
        full_buckets: (full_buckets > 0).then_some(full_buckets),
        backups,
        answers: indexed_statuses
            .filter_map(|(index, status)| Some(status_to_json(index, status.ok()?, &indexes)))
            .collect(),
        members: members.into_values().collect(),
    }
}

/// Returns the members of the current and next ring, and all other nodes in the gossip state.
fn known_members(cluster: &Cluster, rings: Option<&ActiveRings>) -> BTreeMap<MemberId, MemberJson> {
    let member = |id: &MemberId, zone: &str, release: String| MemberJson {
        id: id.to_string(),
        zone: zone.to_owned(),
        release,
        http: String::new(),
        error: None,
    };
    let mut members = BTreeMap::new();
    for entry in cluster.visible_entries() {
        let json = member(&entry.member, entry.zone.as_str(), entry.release);
        members.insert(entry.member, json);
    }
    let layouts = rings.map(ActiveRings::layouts);
    let placements = layouts
        .into_iter()
        .flat_map(|layouts| [Some(layouts.base()), layouts.next()]);
    for ring_member in placements
        .flatten()
        .flat_map(|placement| placement.ring().members())
    {
        members
            .entry(ring_member.id.clone())
            .or_insert_with(|| member(&ring_member.id, ring_member.zone.as_str(), String::new()));
    }
    members
}

/// Returns the ring that serves reads until all members have switched to the next ring.
fn serving_ring(cluster: &Cluster, rings: &ActiveRings, indexes: &MemberIndexes) -> Option<RingJson> {
    let placement = rings.placement();
    let quorum = rings.quorum_of(&cluster.bucket("")).ok()?;
    Some(RingJson {
        epoch: placement.ring().epoch(),
        factor: placement.ring().factor(),
        read: quorum.r,
        write: quorum.w,
        primaries: primaries(placement, indexes),
    })
}

/// Returns the ring transition in progress, if any.
fn ring_change(cluster: &Cluster, rings: &ActiveRings, indexes: &MemberIndexes) -> Option<RingChange> {
    let next = rings.layouts().next()?;
    let transition = ring_change::transition(cluster).ok()?;
    let missing_in = |others: &[String], members: &[String]| {
        let missing = members.iter().filter(|member| !others.contains(member));
        indexes.get_all(missing)
    };
    Some(RingChange {
        epoch: next.ring().epoch(),
        waits_for: indexes.get_all(&transition.waits_for),
        joins: missing_in(&transition.base_members, &transition.next_members),
        leaves: missing_in(&transition.next_members, &transition.base_members),
        primaries: primaries(next, indexes),
        step: transition.step,
    })
}

/// Returns the N primaries of each partition, in partition order, as one flat list of indexes into the web
/// UI's member list.
fn primaries(placement: &Placement, indexes: &MemberIndexes) -> Vec<usize> {
    let members = placement.ring().members().iter();
    let members: Vec<usize> = members
        .map(|member| indexes.get(member.id.as_str()).unwrap_or_default())
        .collect();
    (0..placement.ring().partitions())
        .flat_map(|partition| placement.primaries(PartitionId(partition)))
        .map(|primary| members[usize::from(*primary)])
        .collect()
}

fn progress_to_json(progress: &BackupProgress) -> BackupProgressJson {
    BackupProgressJson {
        activity: progress.activity.clone(),
        percent: progress.percent,
        bytes: Number(progress.bytes),
        bytes_per_s: progress.bytes_per_s.map(Number),
        remaining_ms: progress.remaining_ms,
    }
}

fn regions_to_json(status: RegionsStatus) -> RegionsJson {
    let links = status.links.into_iter().map(|link| RegionLinkJson {
        state: regions::state_name(link.state()),
        region: link.region,
        address: link.address,
        message: link.message,
        lag_ms: link.replicated_until_ms.and(Some(link.lag_ms)),
        queued_keys: link.queued_keys,
        partitions_left: link.partitions_left,
        exchange_age_ms: link.exchange_age_ms,
    });
    let removed = status.removed.into_iter().map(|removed| RemovedRegionJson {
        region: removed.region,
        remaining_ms: removed.remaining_ms,
    });
    RegionsJson {
        region: status.region,
        rejects_reads: status.rejects_reads,
        links: links.collect(),
        removed: removed.collect(),
    }
}

fn status_to_json(index: usize, status: StatusResponse, indexes: &MemberIndexes) -> MemberStatusJson {
    let state = match status.state() {
        State::Valid => "valid",
        State::Joining => "joining",
        State::Draining => "draining",
        State::Unassigned | State::Unspecified => "unassigned",
    };
    let unreached = status.unreached.iter();
    let hints = status.hint_owners.iter();
    MemberStatusJson {
        seen_by: index,
        state,
        is_down: Conditions::from_names(dynamo_proto::health::names(&status)).is_down(),
        ring_epoch: status.ring_epoch,
        uptime_s: status.uptime_s,
        partitions_suspect: status.partitions_suspect,
        unreached: unreached
            .filter_map(|peer| Some((indexes.get(&peer.member_id)?, shorten_error(&peer.error))))
            .collect(),
        hints: hints
            .filter_map(|owner| {
                let target = indexes.get(&owner.member_id)?;
                Some((target, Number(owner.hints), Number(owner.bytes)))
            })
            .collect(),
        keys_estimate: Number(status.keys_estimate),
        data_bytes: Number(status.data_bytes),
        disk_free_bytes: status.disk_free_bytes.map(Number),
        disk_bytes: status.disk_bytes.map(Number),
        get_p99_us: status.get_p99_us,
        put_p99_us: status.put_p99_us,
        exchanges: status.exchanges.map(|exchanges| ExchangesJson {
            overdue: exchanges.overdue,
            oldest_ms: exchanges.oldest_ms,
        }),
        transition: status.transition.map(|progress| TransitionJson {
            pulls: progress.pulls,
            pulled: progress.pulled,
            pulled_bytes: Number(progress.pulled_bytes),
            pulled_bytes_per_s: Number(progress.pulled_bytes_per_s),
            remaining_ms: progress.remaining_ms,
        }),
        requests: status.requests.map(|totals| RequestsJson {
            uptime_ms: totals.uptime_ms,
            total: Number(totals.total),
            errors: (totals.errors.into_iter())
                .map(|error| (error.reason, Number(error.count)))
                .collect(),
            latency: (totals.latency.into_iter())
                .map(|bucket| (bucket.upper_us, Number(bucket.count)))
                .collect(),
        }),
        not_ready_reason: status.not_ready_reason,
        warning: status.warning,
    }
}

/// Removes the OS error number and lowercases "Connection", so that the error can be part of a sentence.
pub(super) fn shorten_error(error: &str) -> String {
    let text = error.split(" (os error").next().unwrap_or_default();
    text.replacen("Connection", "connection", 1)
}
