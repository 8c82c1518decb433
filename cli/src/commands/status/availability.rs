//! Adds the cluster-wide availability to the brief statuses of all members.
//!
//! A node computes the availability by querying every member, so requesting it from every node would have
//! quadratic cost. Nodes that use the same ring and reach the same members share one node's result.

use dynamo_core::availability::{ReachabilityReport, group_by_reachability};
use dynamo_proto::{
    admin::{Availability, StatusResponse},
    brief,
};
use futures::{StreamExt as _, stream};

use crate::{
    commands::fan_out::{CONCURRENCY, NodeResult},
    failure::Failure,
};

/// Replaces each node's local estimate of the availability with the cluster-wide result. `full_status`
/// requests the full status from an admin address.
pub(super) async fn complete<F>(results: &mut [NodeResult<StatusResponse>], full_status: impl Fn(String) -> F)
where
    F: Future<Output = Result<StatusResponse, Failure>>,
{
    let groups = groups_without_availability(results);
    let representatives = groups.iter().map(|group| group[0]).collect();
    replace(results, representatives, &full_status).await;
    let mut remaining = Vec::new();
    for group in &groups {
        let shared = availability_of(&results[group[0]]).filter(|shared| brief::is_cluster_wide(shared));
        let Some(shared) = shared.cloned() else {
            remaining.extend(&group[1..]);
            continue;
        };
        for index in &group[1..] {
            if let Ok(status) = &mut results[*index].response {
                status.availability = Some(shared.clone());
            }
        }
    }
    replace(results, remaining, &full_status).await;
}

fn availability_of(result: &NodeResult<StatusResponse>) -> Option<&Availability> {
    result.response.as_ref().ok()?.availability.as_ref()
}

/// Groups the indexes of the nodes that reported only a local estimate of the availability. No group is
/// empty.
fn groups_without_availability(results: &[NodeResult<StatusResponse>]) -> Vec<Vec<usize>> {
    let responses = results.iter().enumerate();
    let (indexes, reports): (Vec<usize>, Vec<_>) = responses
        .filter_map(|(index, result)| {
            let status = result.response.as_ref().ok()?;
            let unreached = status.unreached.iter();
            let ring = (status.ring_epoch, status.ring_hash);
            let report = ReachabilityReport {
                member: &status.member_id,
                rings: (&status.cluster_id, ring, status.transition.is_some()),
                unreached: unreached.map(|member| member.member_id.as_str()).collect(),
            };
            Some((index, report))
        })
        .unzip();
    let is_estimate = |index: &usize| {
        availability_of(&results[*index]).is_some_and(|availability| !brief::is_cluster_wide(availability))
    };
    let groups = group_by_reachability(&reports).into_iter().map(|group| {
        let members = group.into_iter().map(|position| indexes[position]);
        members.filter(is_estimate).collect()
    });
    groups.filter(|group: &Vec<usize>| !group.is_empty()).collect()
}

/// Replaces the responses at `indexes` with the result of a request for the full status.
async fn replace<F>(
    results: &mut [NodeResult<StatusResponse>],
    indexes: Vec<usize>,
    full_status: impl Fn(String) -> F,
) where
    F: Future<Output = Result<StatusResponse, Failure>>,
{
    let calls = indexes
        .iter()
        .map(|index| full_status(results[*index].address.clone()));
    let calls: Vec<F> = calls.collect();
    let responses: Vec<_> = stream::iter(calls).buffered(CONCURRENCY).collect().await;
    for (index, response) in indexes.into_iter().zip(responses) {
        results[index].response = response;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use dynamo_proto::admin::UnreachedMember;

    use super::*;

    fn status(member: &str, sentence: &str) -> StatusResponse {
        StatusResponse {
            member_id: member.to_owned(),
            availability: Some(Availability {
                sentence: sentence.to_owned(),
                ..Availability::default()
            }),
            ..StatusResponse::default()
        }
    }

    /// Completes `statuses`, while requests to the member `failing` fail. Returns the members that received a
    /// request, and each member's summary sentence.
    async fn run(statuses: Vec<StatusResponse>, failing: &str) -> (Vec<String>, Vec<String>) {
        let results = statuses.into_iter().map(|status| NodeResult {
            member: status.member_id.clone(),
            address: status.member_id.clone(),
            response: Ok(status),
        });
        let mut results: Vec<_> = results.collect();
        let queried = RefCell::new(Vec::new());
        let full_status = |member: String| {
            queried.borrow_mut().push(member.clone());
            std::future::ready(if member == failing {
                Err(Failure::new("cannot read the status", "timed out"))
            } else {
                Ok(status(&member, &format!("from {member}")))
            })
        };
        complete(&mut results, full_status).await;
        let sentence =
            |result| availability_of(result).map_or("error".to_owned(), |all| all.sentence.clone());
        (queried.into_inner(), results.iter().map(sentence).collect())
    }

    #[tokio::test]
    async fn one_node_per_group_computes_the_availability() {
        let mut statuses: Vec<_> = (0..48).map(|number| status(&format!("n{number}"), "")).collect();
        statuses[7].unreached.push(UnreachedMember {
            member_id: "n3".to_owned(),
            error: "timed out".to_owned(),
        });
        statuses[9] = status("n9", "already cluster-wide");
        let (queried, sentences) = run(statuses, "").await;
        assert_eq!(queried, ["n0", "n7"]);
        let mut expected = vec!["from n0"; 48];
        (expected[7], expected[9]) = ("from n7", "already cluster-wide");
        assert_eq!(sentences, expected);
    }

    #[tokio::test]
    async fn other_nodes_are_queried_if_the_representative_fails() {
        let statuses = ["a", "b", "c"].map(|member| status(member, ""));
        let (_, sentences) = run(statuses.into(), "a").await;
        assert_eq!(sentences, ["error", "from b", "from c"]);
    }
}
