//! Makes a suspect store whole again, partition by partition, from the other primaries. Paper: §4.7.
//!
//! A suspect store was emptied, put back to an older state, or repaired. It takes writes. But it counts for
//! no read quorum, and is no source for other nodes, until it has pulled everything that it may have lost.

use std::sync::Arc;

use dynamo_core::{
    entropy::{ExchangeReport, Mode},
    recovery::Recovery,
    types::{MemberId, PartitionId},
};

use super::{Task, bulk, exchange};
use crate::{clock, durable, node::Node, rollback};

/// Runs the next exchange that is needed, if one can begin now. False: there is nothing to do, or nothing new came of it.
pub(crate) async fn step(node: &Arc<Node>) -> bool {
    if node.trust.recovery(|recovery| recovery.is_undecided()) == Some(true) {
        rollback::decide(node).await;
        return false;
    }
    let now_ms = clock::monotonic_ms();
    let reachable = |member: &MemberId| node.peers.reachable(member);
    if node
        .trust
        .recovery(|recovery| recovery.settle(now_ms, &reachable))
        == Some(true)
    {
        keep(node).await;
    }
    let next = node.trust.recovery(|recovery| {
        let next = recovery.next(now_ms, &reachable, clock::random_u64())?;
        Some((recovery.mode(next.0), next))
    });
    let Some(Some((mode, (partition, source)))) = next else {
        if is_whole(node) {
            keep(node).await;
        }
        return false;
    };
    // An older copy has most of it, and compares key by key what may have been deleted since.
    if node.trust.recovery(|recovery| recovery.older().is_none()) == Some(true) {
        bulk::copy_partition(node, Task::Recovery, partition, &source).await;
    }
    let report = exchange::run(node, Task::Recovery, partition, &source, mode).await;
    // Without one, this node's own tree is being made.
    let report = report.unwrap_or(ExchangeReport {
        not_ready: true,
        ..ExchangeReport::default()
    });
    // Reads count on every copy that calls itself whole: it gets at once what only this one has.
    if mode == Mode::PullFromAny && report.complete && report.keys_compared > 0 {
        exchange::run(node, Task::Recovery, partition, &source, Mode::Both).await;
    }
    // What was equal may have come by a write that is not synced yet.
    let synced = !report.merged || node.records.sync().await;
    let report = if synced { report } else { ExchangeReport::default() };
    let ended = node.trust.recovery(|recovery| {
        let is_news = recovery.is_news(partition, &source, &report);
        (is_news, recovery.ended(partition, &source, now_ms, &report))
    });
    let (is_news, counts) = ended.unwrap_or_default();
    if counts {
        keep(node).await;
    }
    is_news || counts
}

/// An administrator accepts that acknowledged writes may be lost: of these partitions, or of all. Gives those that did not answer reads.
pub(crate) async fn accept_loss(node: &Arc<Node>, partitions: &[u32], at_once: bool) -> Vec<u32> {
    let accept = |recovery: &mut Recovery| -> Vec<u32> {
        let asked: Vec<PartitionId> = if partitions.is_empty() {
            recovery.open().collect()
        } else {
            partitions.iter().copied().map(PartitionId).collect()
        };
        let accept = |partition: &PartitionId| {
            if at_once {
                recovery.accept_loss(*partition)
            } else {
                recovery.accept(*partition)
            }
        };
        let accepted = asked.into_iter().filter(accept);
        accepted.map(|partition| partition.0).collect()
    };
    let accepted = node.trust.recovery(accept).unwrap_or_default();
    if !accepted.is_empty() {
        tracing::error!(
            partitions = accepted.len(),
            "an administrator accepts that acknowledged writes may be lost"
        );
        node.trust.is_old(false);
        keep(node).await;
    }
    accepted
}

/// Nothing is missing any more, of what the next ring makes this node hold either; and nobody can have retired the base ring by the
/// word of the life before: then this node hears of it from one of them.
fn is_whole(node: &Node) -> bool {
    let pulled = node
        .rings
        .with_sync(|sync| sync.is_done().then(|| sync.ring()))
        .flatten();
    node.trust.recovery(|recovery| recovery.is_whole()) == Some(true)
        && node.membership.may_be_trusted(pulled)
}

/// Persists how far it has come; forgets the suspicion once everything is whole.
pub(crate) async fn keep(node: &Arc<Node>) {
    let whole = is_whole(node);
    let Some(progress) = node.trust.recovery(|recovery| recovery.encode()) else {
        return;
    };
    let batch = if whole {
        durable::trusted()
    } else {
        durable::suspect(&progress)
    };
    match node.records.writer.meta(batch, true).await {
        Ok(_) if whole => {
            node.trust.recovered();
            tracing::info!("the store is whole again");
        }
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "cannot keep how far the recovery has come"),
    }
}
