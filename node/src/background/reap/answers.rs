//! The peer's side of the removal of tombstones: answers the questions of a round, and removes.

use std::sync::Arc;

use bytes::Bytes;
use dynamo_core::{
    reap::{self, Opinion, ROUND_KEYS_MAX, ReapProposal, ReapRefusal, ReapTarget, Removal, Round},
    types::PartitionId,
    version::KeyState,
};
use dynamo_proto::peer::{
    ReapClear, ReapKey, ReapKeys, ReapOpinion, ReapRequest, ReapResponse, reap_request,
};

use crate::{
    failure::Failure,
    node::Node,
    rollback,
    storage::{
        DataKey,
        writer::{Expected, Swap},
    },
};

/// Which question of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReapStep {
    Agree,
    Clear,
    Prepare,
    Commit,
}

/// A question; its header is the caller's to set.
pub(crate) fn request(
    partition: PartitionId,
    round: Round,
    step: ReapStep,
    keys: Vec<ReapKey>,
) -> ReapRequest {
    let keys = ReapKeys { keys };
    ReapRequest {
        header: None,
        partition: partition.0,
        epoch: round.epoch,
        round: round.id,
        step: Some(match step {
            ReapStep::Agree => reap_request::Step::Agree(keys),
            ReapStep::Clear => reap_request::Step::Clear(ReapClear {}),
            ReapStep::Prepare => reap_request::Step::Prepare(keys),
            ReapStep::Commit => reap_request::Step::Commit(keys),
        }),
    }
}

/// Answers a question of a round, and does what it asks for.
///
/// # Errors
/// INVALID_ARGUMENT for what no node asks; a store that fails is an empty answer, which stops the round.
pub(crate) async fn serve(node: &Arc<Node>, request: ReapRequest) -> Result<ReapResponse, Failure> {
    let round = Round {
        epoch: request.epoch,
        id: request.round,
    };
    let partition = PartitionId(request.partition);
    let (step, keys) = match request.step {
        Some(reap_request::Step::Agree(keys)) => (ReapStep::Agree, keys.keys),
        Some(reap_request::Step::Prepare(keys)) => (ReapStep::Prepare, keys.keys),
        Some(reap_request::Step::Commit(keys)) => (ReapStep::Commit, keys.keys),
        Some(reap_request::Step::Clear(_)) => return clear(node, round, partition).await,
        None => return Err(Failure::invalid("a question of a round is missing")),
    };
    if keys.len() > ROUND_KEYS_MAX {
        return Err(Failure::invalid(format!(
            "a round has at most {ROUND_KEYS_MAX} keys"
        )));
    }
    // The step `known` of a change of the ring waits for what is marked by the rings before it.
    let _operation = node.rings.in_use().map(|in_use| node.rings.begin(&in_use));
    let mut response = ReapResponse::default();
    let answers = keys.into_iter().map(|key| answer_key(node, round, step, key));
    for opinion in futures::future::join_all(answers).await {
        response.opinions.push(opinion_to_proto(opinion).into());
    }
    Ok(response)
}

async fn clear(node: &Arc<Node>, round: Round, partition: PartitionId) -> Result<ReapResponse, Failure> {
    let opinion = match node.holdings(partition).await {
        Ok(holdings) => match reap::clear(node.standing(partition), round, holdings) {
            Ok(()) if rollback::removes(node).await => ReapOpinion::Yes,
            Ok(()) => ReapOpinion::Unspecified,
            Err(refusal) => refusal_to_proto(refusal),
        },
        Err(error) => {
            tracing::warn!(partition = partition.0, %error, "cannot tell whether there are hints or strays");
            ReapOpinion::Unspecified
        }
    };
    Ok(ReapResponse {
        clear: opinion.into(),
        ..ReapResponse::default()
    })
}

async fn answer_key(node: &Arc<Node>, round: Round, step: ReapStep, asked: ReapKey) -> Opinion {
    let silent = Opinion::Refuses(ReapRefusal::Silent);
    let Ok(key) = DataKey::parse(asked.position.clone()) else {
        return silent;
    };
    let proposal = ReapProposal {
        position: asked.position,
        digest: asked.digest,
        target: asked.truncated.map_or(ReapTarget::Absent, ReapTarget::Truncated),
    };
    let replica = match node.records.reap_replica(&key).await {
        Ok(replica) => replica,
        Err(error) => {
            tracing::warn!(key_hash = %key.hash(), %error, "cannot read a record that is to be removed");
            return silent;
        }
    };
    let partition = node.rings.in_use().map(|in_use| in_use.partition_of(&key));
    let standing = node.standing(partition.unwrap_or(PartitionId(0)));
    let grace_ms = node.config.background.reap_grace_ms;
    match step {
        ReapStep::Agree | ReapStep::Clear => reap::agree(standing, round, &proposal, &replica, grace_ms),
        ReapStep::Prepare => {
            let (opinion, mark) = reap::prepare(standing, round, &proposal, &replica, grace_ms);
            let Some(mark) = mark else { return opinion };
            let expected = Expected {
                digest: mark.digest,
                mark: None,
            };
            swapped(node, key, expected, Swap::Mark(mark.encode()), opinion).await
        }
        ReapStep::Commit => match reap::commit(round, &replica) {
            Ok(removal) => {
                let Some(mark) = replica.mark else { return silent };
                let expected = Expected {
                    digest: mark.digest,
                    mark: Some(mark.encode()),
                };
                let Some(swap) = swap_of(removal, asked.state) else {
                    return Opinion::Refuses(ReapRefusal::Differs);
                };
                swapped(node, key, expected, swap, Opinion::Holds { marked: false }).await
            }
            Err(refusal) => Opinion::Refuses(refusal),
        },
    }
}

fn swap_of(removal: Removal, state: Bytes) -> Option<Swap> {
    match removal {
        Removal::Delete => Some(Swap::Delete),
        Removal::Replace(digest) => {
            let state = KeyState::decode(state).ok()?;
            (state.digest() == digest).then_some(Swap::Replace(state))
        }
    }
}

/// Durable when it returns, in every mode of durability.
async fn swapped(node: &Arc<Node>, key: DataKey, expected: Expected, swap: Swap, done: Opinion) -> Opinion {
    match node.records.writer.swap(key, expected, swap, true).await {
        Ok(Some(_)) => done,
        Ok(None) => Opinion::Refuses(ReapRefusal::Differs),
        Err(error) => {
            tracing::warn!(%error, "cannot mark or remove a record");
            Opinion::Refuses(ReapRefusal::Silent)
        }
    }
}

/// What an answer on the wire means.
pub(crate) fn opinion(opinion: ReapOpinion) -> Opinion {
    Opinion::Refuses(match opinion {
        ReapOpinion::Yes => return Opinion::Holds { marked: false },
        ReapOpinion::Marked => return Opinion::Holds { marked: true },
        ReapOpinion::AtTarget => return Opinion::AtTarget,
        ReapOpinion::Unspecified => ReapRefusal::Silent,
        ReapOpinion::OtherEpoch => ReapRefusal::OtherEpoch,
        ReapOpinion::Transition => ReapRefusal::Transition,
        ReapOpinion::Suspect => ReapRefusal::Suspect,
        ReapOpinion::Differs => ReapRefusal::Differs,
        ReapOpinion::NotQuiet => ReapRefusal::NotQuiet,
        ReapOpinion::NotClear => ReapRefusal::NotClear,
        ReapOpinion::NotMarked => ReapRefusal::NotMarked,
    })
}

fn opinion_to_proto(opinion: Opinion) -> ReapOpinion {
    match opinion {
        Opinion::Holds { marked: false } => ReapOpinion::Yes,
        Opinion::Holds { marked: true } => ReapOpinion::Marked,
        Opinion::AtTarget => ReapOpinion::AtTarget,
        Opinion::Refuses(refusal) => refusal_to_proto(refusal),
    }
}

fn refusal_to_proto(refusal: ReapRefusal) -> ReapOpinion {
    match refusal {
        ReapRefusal::OtherEpoch => ReapOpinion::OtherEpoch,
        ReapRefusal::Transition => ReapOpinion::Transition,
        ReapRefusal::Suspect => ReapOpinion::Suspect,
        ReapRefusal::Differs => ReapOpinion::Differs,
        ReapRefusal::NotQuiet => ReapOpinion::NotQuiet,
        ReapRefusal::NotClear => ReapOpinion::NotClear,
        ReapRefusal::NotMarked => ReapOpinion::NotMarked,
        ReapRefusal::Silent => ReapOpinion::Unspecified,
    }
}
