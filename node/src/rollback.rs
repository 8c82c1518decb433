//! What a node does once peers have told what they remember of its member. The rules are the core's
//! ([`dynamo_core::trust`], [`dynamo_core::recovery`]).

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use dynamo_core::{
    recovery::{CopyCondition, OlderStoreFate, Recovery},
    trust::DataLoss,
    types::{Incarnation, MemberId},
};
use dynamo_proto::peer::{Copy, TreeHashesRequest};
use futures::future::join_all;

use crate::{
    background::{hints, recovery},
    clock, durable,
    node::Node,
};

pub(crate) mod copies;

pub(crate) mod kept;

/// A peer has answered, and has told all that it remembers of this member. If its word counts, the store is compared from now on. A
/// node that waits for its ring cannot tell.
pub(crate) async fn heard_from_peer(node: &Node, peer: &MemberId, peer_is_forgetful: bool) {
    if node.rings.in_use().is_none() {
        return;
    }
    let counts = node.trust.counts(peer_is_forgetful);
    let is_news = node.trust.heard_from(peer);
    let last = not_heard_from(node).is_none();
    let completes = is_news && last && node.trust.is_compared();
    if !(counts || completes) {
        return;
    }
    // A peer that has not spoken yet may remember more than this one.
    let batch = if last {
        durable::confirmed()
    } else {
        kept::compared()
    };
    match node.records.writer.meta(batch, true).await {
        Ok(_) => node.trust.compared(),
        Err(error) => tracing::warn!(%error, "cannot keep that a peer has confirmed the store"),
    }
}

/// A member that shares partitions with this one, and has not told since this start what it remembers.
pub(crate) fn not_heard_from(node: &Node) -> Option<MemberId> {
    let in_use = node.rings.in_use()?;
    let dead = in_use.layouts().dead();
    node.upkeep.with_schedule(|schedule| {
        let others = schedule.peers().filter(|member| !dead.contains(*member));
        node.trust.not_heard_from(others)
    })
}

/// What this node's store is worth to one that was put back to an older state.
pub(crate) fn copy(node: &Node) -> Copy {
    let older = node.trust.recovery(|recovery| recovery.older());
    match older {
        Some(Some(older)) if !older.partial => Copy::Older,
        Some(_) => Copy::Emptied,
        None if node.trust.waits() || not_heard_from(node).is_some() => Copy::Uncompared,
        None => Copy::Whole,
    }
}

/// Of which moment this node's data are for a copy that compares its own with them; 0: not known, or of the present.
pub(crate) fn as_of_ms(node: &Node) -> u64 {
    match node.trust.recovery(|recovery| recovery.older()) {
        Some(older) => older.map_or(0, |older| older.as_of_ms),
        None if node.trust.has_removed() => 0,
        None => node.trust.as_of_ms(),
    }
}

/// This node is about to agree that deleted keys are removed for good. Its disk has to show that to an older copy that still
/// holds them. False if it cannot.
pub(crate) async fn removes(node: &Node) -> bool {
    node.trust.removes();
    let kept = node
        .records
        .writer
        .meta(kept::as_of(clock::wall_ms()), true)
        .await;
    kept.inspect_err(|error| tracing::warn!(%error, "cannot keep of which moment the data are"))
        .is_ok()
}

/// Peers remember a life of this member that its disk does not, or more of it. A node whose volume was emptied goes on as
/// another incarnation, and gets back what it lost. Otherwise the volume was put back in time: its store is suspect, and gives
/// way or is merged.
pub(crate) async fn exposed(node: &Node, remembered: Incarnation) {
    match node.trust.exposed(node.membership.incarnation(), remembered) {
        DataLoss::Emptied => {
            // First: once the next life has begun, nobody finds this out again.
            if !node.trust.is_suspect_anywhere() {
                let (now_ms, delay_ms) = times(node);
                begin_recovery(node, Recovery::begin(now_ms, delay_ms)).await;
                tracing::warn!("the store lost writes; getting them back from the other primaries");
            }
            node.membership.supersede(&node.records.writer, remembered).await;
        }
        DataLoss::Old => {
            let older = node.trust.recovery(|recovery| recovery.older());
            if older.flatten().is_some() {
                // It is known already; this peer had not heard.
                let undecided = node.trust.recovery(|recovery| recovery.is_undecided());
                node.trust.is_old(undecided == Some(true));
            } else {
                let (now_ms, delay_ms) = times(node);
                let (as_of_ms, partial) = (node.trust.as_of_ms(), older.is_some());
                begin_recovery(node, Recovery::of_older(as_of_ms, partial, now_ms, delay_ms)).await;
                tracing::warn!(
                    %remembered,
                    as_of = kept::moment(as_of_ms),
                    "peers remember more of this member than its disk does: the volume was put back to an older state. Asking \
                     whether the other copies are whole"
                );
            }
            node.membership
                .begin_life(&node.records.writer, remembered, true)
                .await;
        }
    }
}

fn times(node: &Node) -> (u64, u64) {
    (clock::monotonic_ms(), node.config.background.recovery_delay_ms)
}

async fn begin_recovery(node: &Node, recovery: Recovery) {
    node.trust.recovers(recovery);
    if let Some(in_use) = node.rings.in_use() {
        node.place_recovery(in_use.layouts(), in_use.me());
        node.rings.sync_again(in_use.layouts(), in_use.me());
    }
    let progress = node.trust.recovery(|recovery| recovery.encode());
    let progress = durable::suspect(&progress.unwrap_or_default());
    if let Err(error) = node.records.writer.meta(progress, true).await {
        tracing::error!(%error, "cannot keep that the store is suspect");
    }
}

/// Decides whether a store that was put back to an older state is set aside, which ends the process, or merged with the others.
pub(crate) async fn decide(node: &Arc<Node>) {
    let others = node.trust.recovery(|recovery| recovery.others());
    let standings = others.unwrap_or_default().into_iter().map(|member| async {
        let standing = standing(node, &member).await;
        (member, standing)
    });
    let standings: BTreeMap<_, _> = join_all(standings).await.into_iter().collect();
    let asked = node.trust.asked_by_older().load(Relaxed);
    let grace_ms = node.config.background.reap_grace_ms;
    match node
        .trust
        .recovery(|recovery| recovery.fate(&standings, asked, grace_ms))
    {
        Some(OlderStoreFate::SetAside) => {
            hints::give_up_old(node).await;
            node.set_data_aside("peers remember more of this member than its disk does, and have all data");
        }
        Some(OlderStoreFate::Merge) => {
            let older = node.trust.recovery(|recovery| {
                recovery.merges();
                recovery.older()
            });
            node.trust.is_old(false);
            recovery::keep(node).await;
            tracing::warn!(
                as_of = kept::moment(older.flatten().map_or(0, |older| older.as_of_ms)),
                "the older copy is merged with the others. If their volumes were put back as well, writes that were acknowledged \
                 after that moment may be missing"
            );
        }
        Some(OlderStoreFate::Open) | None => {}
    }
}

/// How a member stands, by any partition that it shares with this one.
async fn standing(node: &Node, member: &MemberId) -> CopyCondition {
    let shared = node.upkeep.with_schedule(|schedule| {
        let mut pairs = schedule.pairs();
        pairs
            .find(|(other, ..)| *other == member)
            .map(|(_, partition, _)| partition)
    });
    let Some((partition, to)) = shared.zip(node.membership.to(member)) else {
        return CopyCondition::Silent;
    };
    let root = TreeHashesRequest {
        header: Some(to.header()),
        partition: partition.0,
        ..TreeHashesRequest::default()
    };
    let Ok(answer) = node.peers.tree_hashes(&to, root).await else {
        return CopyCondition::Silent;
    };
    let whole = |compared| CopyCondition::Whole {
        compared,
        as_of_ms: answer.as_of_ms,
    };
    match answer.copy() {
        // An older release: it would have set its store aside at once.
        Copy::Unspecified if answer.suspect => CopyCondition::Emptied,
        Copy::Unspecified | Copy::Whole => whole(true),
        Copy::Uncompared => whole(false),
        Copy::Older => CopyCondition::Older,
        Copy::Emptied => CopyCondition::Emptied,
    }
}
