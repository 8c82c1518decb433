//! Computes `status.regions` and the `Linked` condition, which report on multi-region replication. Performs
//! no I/O.
//!
//! The state of a link never affects the plan or the `Ready` condition, so a cluster scales and restarts
//! while other regions are down.

use dynamo_proto::{
    admin::{self as pb, region_link::State},
    regions::{combine, state_name},
};
use dynamo_tls::regions::{ROTATION_ANNOTATION, ROTATION_PENDING};
use jiff::Timestamp;

use super::{ClusterEvent, count, dampen, normal, set_condition, time, warning};
use crate::{
    controller::{
        message::format_list,
        model::{
            cluster::{RestoreState, ValidatedCluster},
            members::MemberView,
            observed::Observed,
            regions::{CREDENTIALS, RegionObjects},
        },
        names,
    },
    crd::{
        DynamoCluster, DynamoClusterStatus, Region, RegionStatus,
        conditions::{self, ConditionStatus, ConditionUpdate, find, truncate},
    },
};

/// The reason of the `QuorumAvailable` condition while a new region rejects reads.
pub(super) const NEW_REGION: &str = "NewRegion";
/// The message that explains why a new region rejects reads.
pub(super) const REJECTS_READS: &str = "this new region accepts blind writes, but rejects reads until it has copied the data of the other regions";

/// A replication lag below this many seconds is normal, and is shown as 0.
const NORMAL_LAG_S: u64 = 5;
/// `lastExchange` is updated only if it moves by more than this many seconds.
const EXCHANGE_PRECISION_S: u64 = 60;
/// The state of a region that is no longer listed, but still blocks tombstone garbage collection.
const REMOVED: &str = "Removed";
/// The link states that need an administrator.
const NEEDS_ACTION: [State; 5] = [
    State::UpgradeUnfinished,
    State::RegionsDiffer,
    State::RolledBack,
    State::Unlinked,
    State::HasData,
];

/// Returns true if a member rejects reads because the cluster is a new region.
pub(super) fn rejects_reads(members: &[MemberView<'_>]) -> bool {
    reports(members).any(|report| report.rejects_reads)
}

/// Returns the region status of each ring member that reports one.
fn reports<'a>(members: &[MemberView<'a>]) -> impl Iterator<Item = &'a pb::RegionsStatus> {
    let in_ring = members.iter().filter(|member| member.in_ring);
    in_ring.filter_map(|member| member.report?.regions.as_ref())
}

/// Adds `status.regions`, `status.linkedRegions` and the `Linked` condition to the status of a cluster with
/// regions. A cluster whose regions were removed keeps only `status.regions`, until they are unlinked.
pub fn add_regions_status(
    source: &DynamoCluster,
    cluster: &ValidatedCluster,
    observed: &Observed,
    members: &[MemberView<'_>],
    status: &mut DynamoClusterStatus,
) {
    let no_objects = RegionObjects::default();
    let objects = observed.secrets.as_ref().map_or(&no_objects, |all| &all.regions);
    let combined = combine(reports(members));
    let serves_reads = combined.as_ref().is_some_and(|all| !all.rejects_reads);
    let combined = combined.unwrap_or_default();
    let mut links: Vec<pb::RegionLink> = cluster
        .spec
        .other_regions()
        .map(|region| listed_link(cluster, objects, members, &combined, region))
        .collect();
    let linked = links.iter().filter(|link| is_replicating(link.state())).count();
    let listed = links.len();
    let is_listed = |name: &str| cluster.spec.other_regions().any(|region| region.name == name);
    let unlisted = combined.links.iter().filter(|link| !is_listed(&link.region));
    links.extend(unlisted.cloned());

    let old = source.status.clone().unwrap_or_default();
    let old_entry = |name: &str| old.regions.iter().find(|entry| entry.name == name);
    for link in &links {
        let entry = link_status(link, old_entry(&link.region), observed.at);
        status.regions.push(entry);
    }
    for removed in &combined.removed {
        if links.iter().all(|link| link.region != removed.region) {
            let entry = removed_status(removed, old_entry(&removed.region), observed.at);
            status.regions.push(entry);
        }
    }
    status.regions.truncate(32);
    if cluster.spec.regions.is_none() {
        return;
    }
    status.linked_regions = Some(format!("{}/{}", linked + usize::from(serves_reads), listed + 1));
    let mut update = linked_condition(cluster, &links, &status.regions, &combined);
    if update.truth != ConditionStatus::True && objects.own_address(cluster).is_none() {
        update.message = format!(
            "{}. This region has no address yet: wait for the load balancer of Service {}, or set its \
             address in spec.regions",
            update.message,
            names::region_service(&cluster.name)
        );
    }
    if listed > 0 && rotation_stage(cluster, observed) == Some(ROTATION_PENDING) {
        update.message.push_str(
            ". The credentials of a removed region are still valid: run dynamoctl region link for all \
             listed regions",
        );
    }
    set_condition(source, status, update, observed.at);
}

fn rotation_stage<'a>(cluster: &ValidatedCluster, observed: &'a Observed) -> Option<&'a str> {
    let published = names::region_secret(&cluster.name, cluster.spec.region.as_ref()?);
    observed
        .secrets
        .as_ref()?
        .annotation(&published, ROTATION_ANNOTATION)
}

fn is_replicating(state: State) -> bool {
    matches!(state, State::Linked | State::ClockSkew)
}

/// Returns the link with a listed region: the members' combined report, unless the operator knows of a worse
/// problem. The state is unspecified while it is unknown.
fn listed_link(
    cluster: &ValidatedCluster,
    objects: &RegionObjects,
    members: &[MemberView<'_>],
    combined: &pb::RegionsStatus,
    region: &Region,
) -> pb::RegionLink {
    let is_this_link = |link: &pb::RegionLink| link.region == region.name;
    let reported = combined.links.iter().find(|link| is_this_link(link));
    let mut link = pb::RegionLink {
        region: region.name.clone(),
        address: objects.address(region).unwrap_or_default(),
        ..reported.cloned().unwrap_or_default()
    };
    let lacks_link = |member: &&MemberView| {
        member.report.filter(|_| member.in_ring).is_some_and(|report| {
            let mut links = report.regions.iter().flat_map(|regions| &regions.links);
            !links.any(is_this_link)
        })
    };
    let pending = format_list(members.iter().filter(lacks_link).map(|member| member.id.as_str()));
    let (state, message) = match copy_problem(cluster, objects, region) {
        _ if NEEDS_ACTION.contains(&link.state()) => return link,
        Some(problem) => (State::RegionUnreachable, problem),
        None if !pending.is_empty() && (reported.is_none() || is_replicating(link.state())) => (
            State::Unspecified,
            format!(
                "members have not loaded the region list yet: {pending}. If this lasts more than three \
                 minutes, check that spec.image supports regions"
            ),
        ),
        None if reported.is_none() => (State::Unspecified, "no member of the ring responds".into()),
        None => return link,
    };
    link.set_state(state);
    link.message = message;
    link
}

/// Returns the cause and the remedy if the copy of a region's Secret is missing or incomplete.
fn copy_problem(cluster: &ValidatedCluster, objects: &RegionObjects, region: &Region) -> Option<String> {
    let cause = if !objects.copies.contains_key(&region.name) {
        "does not exist".to_owned()
    } else if objects.credentials(&region.name).is_none() {
        format!("must have the keys {}", CREDENTIALS.join(", "))
    } else if objects.address(region).is_none() {
        "has no valid address, and spec.regions sets none".to_owned()
    } else {
        return None;
    };
    Some(format!(
        "Secret {} {cause}. To copy it from that region, run dynamoctl region link --cluster {}/{} \
         --kube-context THIS_CONTEXT --kube-context OTHER_CONTEXT",
        names::region_secret(&cluster.name, &region.name),
        cluster.namespace,
        cluster.name
    ))
}

/// Returns the status entry of a link. Returns `old` unless the link has changed significantly, because the
/// figures change with every poll, and each change would cause a status write.
fn link_status(link: &pb::RegionLink, old: Option<&RegionStatus>, now: Timestamp) -> RegionStatus {
    let lag_s = Some(link.lag_ms / 1000).filter(|lag_s| *lag_s >= NORMAL_LAG_S);
    let old_exchange = old.and_then(|old| old.last_exchange.clone());
    let exchange_s = link
        .exchange_age_ms
        .map(|age_ms| now.as_second().saturating_sub_unsigned(age_ms / 1000));
    let has_moved = |exchange_s: &i64| {
        let old = old_exchange
            .as_ref()
            .and_then(|old| old.parse::<Timestamp>().ok());
        old.is_none_or(|old| old.as_second().abs_diff(*exchange_s) > EXCHANGE_PRECISION_S)
    };
    let entry = RegionStatus {
        name: link.region.clone(),
        state: state_name(link.state()).into(),
        message: truncate(link.message.clone(), 512),
        address: link.address.clone(),
        lag_seconds: link
            .replicated_until_ms
            .map(|_| dampen(lag_s.unwrap_or(0), old.and_then(|old| old.lag_seconds))),
        partitions_left: count(link.partitions_left as usize),
        last_exchange: exchange_s.filter(has_moved).map(time).or(old_exchange),
    };
    // These messages quote settings instead of measurements.
    if NEEDS_ACTION.contains(&link.state()) {
        return entry;
    }
    unless_only_figures_differ(entry, old)
}

fn removed_status(removed: &pb::RemovedRegion, old: Option<&RegionStatus>, now: Timestamp) -> RegionStatus {
    let until_s = now
        .as_second()
        .saturating_add_unsigned(removed.remaining_ms / 1000);
    let entry = RegionStatus {
        name: removed.region.clone(),
        state: REMOVED.into(),
        message: format!(
            "the region is no longer listed. Until {}, it can be added again and blocks tombstone garbage \
             collection. It is then unlinked permanently",
            time(until_s)
        ),
        ..RegionStatus::default()
    };
    unless_only_figures_differ(entry, old)
}

/// Returns `old` if it differs from `new` only in the numbers of its message, and otherwise `new`.
fn unless_only_figures_differ(new: RegionStatus, old: Option<&RegionStatus>) -> RegionStatus {
    let without_figures = |entry: &RegionStatus| RegionStatus {
        message: entry
            .message
            .replace(|c: char| c.is_ascii_digit() || c == '.', ""),
        ..entry.clone()
    };
    match old {
        Some(old) if without_figures(old) == without_figures(&new) => old.clone(),
        _ => new,
    }
}

/// Returns the `Linked` condition, whose reason is the worst state of any link. `entries` starts with the
/// status entries of `links`.
fn linked_condition(
    cluster: &ValidatedCluster,
    links: &[pb::RegionLink],
    entries: &[RegionStatus],
    combined: &pb::RegionsStatus,
) -> ConditionUpdate {
    use ConditionStatus::{False, True, Unknown};
    let update =
        |truth, reason, message: String| ConditionUpdate::new(conditions::LINKED, truth, reason, message);
    if cluster.restore == Some(RestoreState::Pending) {
        let message = "the cluster connects to the other regions once the restore is complete";
        return update(False, "Restoring", message.into());
    }
    let mut problems: Vec<_> = links.iter().zip(entries).collect();
    problems.retain(|(link, _)| link.state() != State::Linked);
    problems.sort_by_key(|(link, _)| std::cmp::Reverse(link.state()));
    let worst = problems.first().map_or(State::Linked, |(link, _)| link.state());
    let is_unknown =
        combined.region.is_empty() || links.iter().any(|link| link.state() == State::Unspecified);
    let details = problems
        .iter()
        .map(|(_, entry)| format!("region {}: {}", entry.name, entry.message.trim_end_matches('.')));
    let rejection = combined.rejects_reads.then(|| REJECTS_READS.to_owned());
    let details = rejection
        .into_iter()
        .chain(details)
        .collect::<Vec<_>>()
        .join("; ");
    let details_or = |default: &str| {
        if details.is_empty() {
            default.to_owned()
        } else {
            details.clone()
        }
    };
    if worst > State::ClockSkew {
        update(False, state_name(worst), details)
    } else if combined.rejects_reads {
        update(False, state_name(State::CatchingUp), details)
    } else if is_unknown {
        let message = details_or("no member has loaded the region list yet");
        update(Unknown, "NotObserved", message)
    } else if links.is_empty() {
        update(True, state_name(worst), "no other region is listed".into())
    } else {
        let message = details_or("writes replicate to all other regions");
        update(True, state_name(worst), message)
    }
}

/// Returns an event when the `Linked` condition becomes true, when a link that was up goes down, and when a
/// link starts to need an administrator.
pub(super) fn link_event(old: &DynamoClusterStatus, new: &DynamoClusterStatus) -> Option<ClusterEvent> {
    let condition = find(&new.conditions, conditions::LINKED)?;
    let before = find(&old.conditions, conditions::LINKED);
    let was_linked = conditions::is_true(&old.conditions, conditions::LINKED);
    if condition.status == "True" {
        return (!was_linked).then(|| normal(state_name(State::Linked), &condition.message));
    }
    let outage = was_linked.then_some(State::RegionUnreachable);
    let mut reasons = NEEDS_ACTION.into_iter().chain(outage).map(state_name);
    let reason = reasons.find(|reason| *reason == condition.reason)?;
    let is_new = before.is_none_or(|before| before.reason != reason);
    is_new.then(|| warning(reason, &condition.message))
}
