//! Keeps apart two nodes that run on copies of one volume. The node at home keeps the member's name, and a
//! copy speaks for no member. The core has the rules ([`dynamo_core::membership::copy_check`]); this module asks
//! which node is where. Paper: §4.8.1.

use std::{sync::Arc, time::Duration};

use dynamo_core::{
    membership::{Delta, Move, MoveVerdict, ProbeResult, copy_check::HOME_DELAY_MS},
    types::{ClusterId, Incarnation, MemberId},
};
use dynamo_proto::peer::Header;
use futures::future::join_all;

use crate::{
    clock,
    failure::{Failure, Reason, not_ready},
    membership::AwayStore,
    node::Node,
    policies,
    rollback::copies,
};

/// Until a node that may have moved asks again.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// Between two looks at where a member lived before.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// Other members that it asks at most.
const ASKED_MAX: usize = 16;

/// Completes once this node speaks for its member: at once where its store is at home.
pub(crate) async fn settle(node: &Arc<Node>) {
    let mut question: Option<Move> = None;
    while let Some(away) = node.membership.away() {
        if away.copy {
            node.membership.word().await;
            continue;
        }
        let question = question.get_or_insert_with(|| {
            tracing::info!(
                home = away.home,
                "the node has another address than its store knows; asking who is there"
            );
            Move::begin(&away.home, &away.here, away.alone, clock::monotonic_ms())
        });
        match asked(node, &away, question).await {
            MoveVerdict::Copy => found_copy(node, &away).await,
            MoveVerdict::Moved => match node.membership.arrive(&node.records.writer).await {
                Ok(()) => {
                    tracing::info!(home = away.home, here = away.here, "the member has moved here");
                    node.arrived();
                }
                Err(error) => tracing::warn!(error = error.message, "cannot keep that the member has moved"),
            },
            MoveVerdict::Open => {}
        }
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

/// Looks now and then whether somebody speaks for this member where it lived before: then one of the two has
/// a copy, which nobody could know as long as the other did not run.
pub(crate) async fn watch(node: &Arc<Node>) {
    loop {
        let membership = &node.membership;
        if let (Some(before), Some(me), Some(cluster)) =
            (membership.before(), membership.me(), membership.cluster_id())
        {
            let found = node.peers.find(&before, cluster, &me.member).await;
            let other = matches!(found, ProbeResult::Namesake(life) if life != membership.incarnation());
            node.trust.names.lives_twice(other.then(|| {
                format!(
                    "{} answers at {before}, too, where it was before: one of the two has a copy of its data. They are kept apart; \
                     `dynamoctl new-cluster` gives this one a cluster of its own",
                    me.member
                )
            }));
        }
        tokio::time::sleep(clock::until_next(WATCH_INTERVAL)).await;
    }
}

/// Asks its home, the other members where they were, and the seeds, all at once.
async fn asked(node: &Node, away: &AwayStore, question: &mut Move) -> MoveVerdict {
    let find = |address: &String| {
        let address = address.clone();
        async move { node.peers.find(&address, away.cluster, &away.member).await }
    };
    let home = find(&away.home);
    let known = join_all(away.others.iter().take(ASKED_MAX).map(find));
    let seeds = join_all(away.seeds.iter().take(ASKED_MAX).map(find));
    let (home, known, seeds) = futures::join!(home, known, seeds);
    question.judge(away.life, home, (&known, &seeds), clock::monotonic_ms())
}

async fn found_copy(node: &Node, away: &AwayStore) {
    tracing::error!(
        member = %away.member,
        cluster = %away.cluster,
        home = away.home,
        "this store is a copy: its member runs elsewhere. The node waits for `dynamoctl new-cluster`, or for `dynamoctl moved`"
    );
    if let Err(error) = node.membership.call_copy(&node.records.writer).await {
        tracing::warn!(error = error.message, "cannot keep that the store is a copy");
    }
}

/// Takes an administrator's word that the member has moved here. False if this node speaks for it already.
///
/// # Errors
/// FAILED_PRECONDITION if it still answers at home.
pub(crate) async fn take_place(node: &Node) -> Result<bool, Failure> {
    let Some(away) = node.membership.away() else {
        return Ok(false);
    };
    let found = node.peers.find(&away.home, away.cluster, &away.member).await;
    if matches!(found, ProbeResult::Namesake(life) if life != away.life) {
        let message = format!("{} answers at {}: stop that node first", away.member, away.home);
        return Err(Failure::new(Reason::Namesake, message));
    }
    node.membership.arrive(&node.records.writer).await?;
    tracing::warn!(
        home = away.home,
        here = away.here,
        "an administrator says that the member has moved here"
    );
    node.arrived();
    Ok(true)
}

/// Takes an administrator's word that the copies are a cluster of their own; by default of a name that is the
/// same for all. False if this node speaks for its member, and nobody else does.
///
/// # Errors
/// FAILED_PRECONDITION if it was asked for another cluster then; or if it cannot be kept.
pub(crate) async fn begin_cluster(
    node: &Node,
    asked: Option<ClusterId>,
    seeds: Vec<String>,
) -> Result<(ClusterId, bool), Failure> {
    let membership = &node.membership;
    // It has followed the other copies, perhaps; and nobody loses anything who asks an original for nothing
    // else.
    if let Some(known) = membership
        .cluster_id()
        .filter(|_| node.trust.names.warning().is_none())
    {
        if asked.is_some_and(|asked| asked != known) {
            let message = format!("this node speaks for its member in cluster {known}: it is no copy");
            return Err(Failure::new(Reason::AlreadyAssigned, message));
        }
        membership.add_seeds(&node.records.writer, seeds).await?;
        // The administrator who asked for this reads the status next.
        copies::heard(node).await;
        return Ok((known, false));
    }
    let speaks = membership.cluster_id().is_some();
    let cluster = membership
        .begin_cluster(&node.records.writer, asked, seeds)
        .await?;
    tracing::warn!(%cluster, "this copy belongs to a cluster of its own from now on");
    if speaks {
        node.process
            .end("the node begins anew, as a member of another cluster");
    } else {
        node.arrived();
        node.trust.copies.begin(policies::others(node));
    }
    Ok((cluster, true))
}

/// Takes up the name of the cluster that other copies of the same data have begun: one word is enough for all
/// that reach each other.
pub(crate) async fn follow(node: &Node, header: Option<&Header>) {
    let Some(away) = node.membership.away().filter(|away| away.copy) else {
        return;
    };
    let cluster = away.cluster.of_copies();
    if header.is_some_and(|header| header.cluster_id == cluster.0.as_slice())
        && let Err(error) = begin_cluster(node, Some(cluster), Vec::new()).await
    {
        tracing::warn!(
            error = error.message,
            "cannot follow the other copies into their cluster"
        );
    }
}

/// Refuses who speaks for a member that still answers where it is known to be, before anything that it says
/// is believed.
///
/// # Errors
/// FAILED_PRECONDITION.
pub(crate) async fn admit(node: &Node, header: &Header) -> Result<(), Failure> {
    let (Ok(member), Some(life)) = (MemberId::new(&header.member_id), header.incarnation) else {
        return Ok(());
    };
    let life = Incarnation {
        generation: life.generation,
        id: life.id,
    };
    let membership = &node.membership;
    let Some((cluster, known)) = membership.cluster_id().zip(membership.doubts(&member, life)) else {
        return Ok(());
    };
    let address = known.peer_address;
    match node.peers.find(&address, cluster, &member).await {
        ProbeResult::Silent if node.peers.reachable(&member) => {
            let message = format!("{member} may still run at {address}, which is slow to answer; ask again");
            Err(not_ready(&message))
        }
        ProbeResult::Namesake(other) if other != life => {
            if node.trust.names.refuses_first(life) {
                tracing::warn!(%member, %life, at = address, "refusing a copy: its member answers elsewhere");
            }
            let message = format!(
                "{member} runs at {address}; another node that goes by its name has a copy of its data"
            );
            Err(Failure::new(Reason::Namesake, message))
        }
        _ => Ok(()),
    }
}

/// Whether news come from those who go with another node of this one's name, which runs somewhere else.
pub(crate) async fn is_for_another(node: &Node, cluster: ClusterId, delta: &Delta) -> bool {
    let membership = &node.membership;
    let Some((me, address)) = membership.me().zip(membership.said_to_live(delta)) else {
        return false;
    };
    match node.peers.find(&address, cluster, &me.member).await {
        ProbeResult::Namesake(life) if life != membership.incarnation() => {
            node.trust
                .names
                .meets_namesake(format!("another node runs as {} at {address}", me.member));
            true
        }
        // It may be slow: these news come again.
        ProbeResult::Silent => {
            node.trust.names.is_silent_for(&address) < Duration::from_millis(HOME_DELAY_MS)
        }
        _ => false,
    }
}
