//! Queries all nodes of a cluster with a number of requests that is linear in the number of members.
//!
//! A full status makes a node query all other members, and a full transition state lists all members. Every
//! node is therefore sent a request for a [brief response](dynamo_proto::brief), and only one node of each
//! group with equal state is sent a request for the full response.

use std::{collections::BTreeMap, net::IpAddr};

use dynamo_core::availability::{ReachabilityReport, group_by_reachability};
use dynamo_proto::{admin as pb, brief};
use futures::future::join_all;

use crate::admin::{Admin, AdminError, BriefReport, NodeReport};

type StatusResult = Result<NodeReport, AdminError>;
type TransitionResult = Result<pb::TransitionResponse, AdminError>;

/// Returns the status of each of `nodes`, in the same order, including the cluster-wide availability.
///
/// Nodes that use the same ring and reach the same members share one node's availability. While recovery is
/// stuck, every node computes its own, because accepting data loss requires the agreement of all members.
pub async fn statuses<A: Admin>(admin: &A, nodes: &[IpAddr]) -> Vec<StatusResult> {
    let briefs = join_all(nodes.iter().map(|ip| admin.brief_status(*ip))).await;
    let groups = groups_without_availability(&briefs);
    let mut reports: Vec<StatusResult> = briefs.into_iter().map(|brief| Ok(brief?.report)).collect();
    let representatives = groups.iter().map(|group| group[0]).collect();
    replace(&mut reports, representatives, |index| admin.status(nodes[index])).await;
    let is_stuck = reports
        .iter()
        .filter_map(cluster_wide)
        .any(|availability| availability.stuck > 0);
    let mut remaining = Vec::new();
    for group in &groups {
        let Some(availability) = cluster_wide(&reports[group[0]]).filter(|_| !is_stuck).cloned() else {
            remaining.extend(&group[1..]);
            continue;
        };
        for index in &group[1..] {
            if let Ok(report) = &mut reports[*index] {
                report.availability = Some(availability.clone());
            }
        }
    }
    replace(&mut reports, remaining, |index| admin.status(nodes[index])).await;
    reports
}

fn cluster_wide(report: &StatusResult) -> Option<&pb::Availability> {
    let availability = report.as_ref().ok()?.availability.as_ref();
    availability.filter(|availability| brief::is_cluster_wide(availability))
}

/// Groups the indexes of the nodes that reported only a local estimate of the availability. The nodes of a
/// group compute the same cluster-wide availability. No group is empty.
fn groups_without_availability(briefs: &[Result<BriefReport, AdminError>]) -> Vec<Vec<usize>> {
    let responses = briefs.iter().enumerate();
    let responses: Vec<(usize, &BriefReport)> = responses
        .filter_map(|(index, brief)| Some((index, brief.as_ref().ok()?)))
        .collect();
    let reports = responses.iter().map(|(_, brief)| {
        let report = &brief.report;
        let cluster = report.cluster_id.map(|id| id.0);
        ReachabilityReport {
            member: &report.member_id,
            rings: (
                cluster,
                report.ring_epoch,
                report.ring_hash,
                brief.is_in_transition,
            ),
            unreached: report.unreached.iter().map(String::as_str).collect(),
        }
    });
    let has_estimate = |(_, brief): &(usize, &BriefReport)| brief.report.availability.is_some();
    let groups = group_by_reachability(&reports.collect::<Vec<_>>()).into_iter();
    let groups = groups.map(|group| {
        let members = group.into_iter().map(|position| responses[position]);
        members.filter(has_estimate).map(|(index, _)| index).collect()
    });
    groups.filter(|group: &Vec<usize>| !group.is_empty()).collect()
}

/// Returns the ring transition state of each of `nodes`, in the same order. A response may omit the members
/// of its rings only if another response lists the members of the same rings.
pub async fn transitions<A: Admin>(admin: &A, nodes: &[IpAddr]) -> Vec<TransitionResult> {
    let mut responses = join_all(nodes.iter().map(|ip| admin.brief_transition(*ip))).await;
    let full = |index: usize| admin.transition(nodes[index]);
    let groups = groups_without_members(&responses);
    replace(
        &mut responses,
        groups.iter().map(|group| group[0]).collect(),
        full,
    )
    .await;
    // A representative may have failed, or moved on to another ring.
    let remaining = groups_without_members(&responses).concat();
    replace(&mut responses, remaining, full).await;
    responses
}

/// Groups the indexes of the responses by their rings, and returns the groups in which no response lists the
/// rings' members.
fn groups_without_members(responses: &[TransitionResult]) -> Vec<Vec<usize>> {
    let mut groups: BTreeMap<[u64; 4], (bool, Vec<usize>)> = BTreeMap::new();
    for (index, response) in responses.iter().enumerate() {
        if let Ok(state) = response
            && state.base_epoch > 0
        {
            let rings = [
                state.base_epoch,
                state.base_hash,
                state.next_epoch,
                state.next_hash,
            ];
            let (has_members, group) = groups.entry(rings).or_default();
            *has_members |= !state.base_members.is_empty();
            group.push(index);
        }
    }
    let groups = groups.into_values();
    groups
        .filter_map(|(has_members, group)| (!has_members).then_some(group))
        .collect()
}

/// Calls `request` concurrently for each of `indexes`, and stores the results at those indexes.
async fn replace<F: Future>(results: &mut [F::Output], indexes: Vec<usize>, request: impl Fn(usize) -> F) {
    let responses = join_all(indexes.iter().copied().map(request)).await;
    for (index, response) in indexes.into_iter().zip(responses) {
        results[index] = response;
    }
}
