//! Whether the copies of one partition are alike, in words; and a comparison now, where the page may change things.

use std::sync::Arc;

use dynamo_core::types::{MemberId, PartitionId};
use dynamo_proto::peer::{TreeHashesRequest, TreeHashesResponse};
use futures::future::join_all;

use crate::{
    admin::upkeep,
    background::exchange::answers,
    clock,
    failure::Failure,
    node::{Node, RingsInUse},
};

/// Compares the roots of the hash trees of all primaries.
///
/// # Errors
/// UNAVAILABLE while this node does not serve; INVALID_ARGUMENT if there is no such partition.
pub(super) async fn compare(node: &Arc<Node>, partition: u32) -> Result<String, Failure> {
    let in_use = node.serving()?;
    let partition = upkeep::partition_of(&in_use, partition)?;
    let members: Vec<&MemberId> = in_use.primaries_of(partition).collect();
    let roots = join_all(
        members
            .iter()
            .map(|member| root(node, &in_use, member, partition)),
    )
    .await;
    let silent = members.iter().zip(&roots).filter(|(_, root)| root.is_none());
    let silent: Vec<&str> = silent.map(|(member, _)| member.as_str()).collect();
    let mut known = roots.iter().flatten();
    let first = known.next();
    let mut words = vec![if silent.len() + 1 >= members.len() {
        "There are no two hash trees to compare.".to_owned()
    } else if known.all(|root| Some(root) == first) {
        "The hash trees of its copies are equal.".to_owned()
    } else {
        "The hash trees of its copies differ, as they do for a moment after a write.".to_owned()
    }];
    if !silent.is_empty() {
        words.push(format!("No tree from {}.", silent.join(", ")));
    }
    if let Some(age_ms) = compared(node, partition) {
        words.push(format!("They were last compared {} s ago.", age_ms / 1000));
    }
    Ok(words.join(" "))
}

/// None if the member does not answer, or is rebuilding its tree.
async fn root(
    node: &Arc<Node>,
    in_use: &RingsInUse,
    member: &MemberId,
    partition: PartitionId,
) -> Option<u64> {
    let mut request = TreeHashesRequest {
        partition: partition.0,
        nodes: vec![0],
        ..TreeHashesRequest::default()
    };
    let answer: TreeHashesResponse = if member == in_use.me() {
        answers::tree_hashes(node, &request).ok()?
    } else {
        let to = node.membership.to(member)?;
        request.header = Some(to.header());
        node.peers.tree_hashes(&to, request).await.ok()?
    };
    answer.hashes.first().copied()
}

/// How long ago this node compared its copy with the one that it has not compared for longest.
fn compared(node: &Node, partition: PartitionId) -> Option<u64> {
    let now_ms = clock::monotonic_ms();
    node.upkeep.with_schedule(|schedule| {
        let of_it = schedule.pairs().filter(|(_, of, _)| *of == partition);
        let ages = of_it.map(|(_, _, last_ms)| last_ms.map(|last_ms| now_ms - last_ms));
        ages.max().flatten()
    })
}

/// Does what `dynamoctl repair` does.
///
/// # Errors
/// INVALID_ARGUMENT if this node has no copy of the partition, and as [`compare`].
pub(super) async fn repair(node: &Arc<Node>, partition: u32) -> Result<String, Failure> {
    let done = upkeep::repair(node, &*node.serving()?, partition).await?;
    let brought = done.keys_pulled + done.keys_pushed;
    let compared = format!(
        "Compared with {} other copies: {brought} keys were brought up to date.",
        done.exchanged.len()
    );
    let failed = done
        .failed
        .iter()
        .map(|failed| format!("Not compared with {failed}."));
    Ok(std::iter::once(compared)
        .chain(failed)
        .collect::<Vec<_>>()
        .join(" "))
}
