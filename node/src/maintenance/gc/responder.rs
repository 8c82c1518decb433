//! The replica side of tombstone garbage collection: votes on the steps of a round, and marks and removes
//! records.

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    gc::{self, GcProposal, GcRejection, GcReplicaState, GcRound, GcTarget, GcVote, ROUND_KEYS_MAX, Removal},
    mutant,
    types::PartitionId,
    version::KeyState,
};
use dynamo_proto::peer::{
    ReapClear, ReapKey, ReapKeys, ReapOpinion, ReapRequest, ReapResponse, reap_request,
};
use dynamo_storage::{
    DataKey,
    writer::{Swap, SwapCondition},
};

use crate::{
    failure::Failure,
    replica::{LocalReplica, rollback},
};

/// A step of a garbage collection round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GcStep {
    Agree,
    Clear,
    Prepare,
    Commit,
}

/// Builds the peer request for one step of a garbage collection round. The caller sets the header.
pub(crate) fn build_request(
    partition: PartitionId,
    round: GcRound,
    step: GcStep,
    keys: Vec<ReapKey>,
) -> ReapRequest {
    let keys = ReapKeys { keys };
    ReapRequest {
        header: None,
        partition: partition.0,
        epoch: round.epoch,
        round: round.id,
        regions_digest: 0,
        step: Some(match step {
            GcStep::Agree => reap_request::Step::Agree(keys),
            GcStep::Clear => reap_request::Step::Clear(ReapClear {}),
            GcStep::Prepare => reap_request::Step::Prepare(keys),
            GcStep::Commit => reap_request::Step::Commit(keys),
        }),
    }
}

/// Executes one step of a tombstone garbage collection round and returns this node's votes.
///
/// # Errors
/// INVALID_ARGUMENT for a malformed request. A storage failure instead yields an empty vote, which stops the
/// round.
pub(crate) async fn serve(replica: &LocalReplica, request: ReapRequest) -> Result<ReapResponse, Failure> {
    let round = GcRound {
        epoch: request.epoch,
        id: request.round,
    };
    let partition = PartitionId(request.partition);
    let rejection = check_regions(replica, request.regions_digest).err();
    let (step, keys) = match request.step {
        Some(reap_request::Step::Agree(keys)) => (GcStep::Agree, keys.keys),
        Some(reap_request::Step::Prepare(keys)) => (GcStep::Prepare, keys.keys),
        Some(reap_request::Step::Commit(keys)) => (GcStep::Commit, keys.keys),
        Some(reap_request::Step::Clear(_)) => {
            let Some(rejection) = rejection else {
                return clear(replica, round, partition).await;
            };
            return Ok(ReapResponse {
                clear: rejection_to_proto(rejection).into(),
                ..ReapResponse::default()
            });
        }
        None => return Err(Failure::invalid("the garbage collection request has no step")),
    };
    if keys.len() > ROUND_KEYS_MAX {
        return Err(Failure::invalid(format!(
            "invalid garbage collection request: a round has at most {ROUND_KEYS_MAX} keys"
        )));
    }
    // The `known` step of a ring transition must wait for marks that are being written under earlier rings.
    let _operation = replica
        .cluster
        .rings
        .active()
        .map(|rings| replica.cluster.rings.begin_operation(&rings));
    let votes = match rejection.filter(|_| step != GcStep::Commit) {
        Some(rejection) => vec![GcVote::Rejects(rejection); keys.len()],
        None => vote_on_keys(replica, round, step, keys).await,
    };
    Ok(ReapResponse {
        opinions: votes.into_iter().map(|vote| vote_to_proto(vote).into()).collect(),
        ..ReapResponse::default()
    })
}

/// Checks that a round includes all regions that this node knows, and that a later rollback of this region to
/// a state before the round's tombstones would be detected.
fn check_regions(replica: &LocalReplica, regions_digest: u64) -> Result<(), GcRejection> {
    let roster = replica.cluster.membership.roster.get();
    if roster.as_ref().map_or(0, |roster| roster.digest()) != regions_digest {
        return Err(GcRejection::OtherEpoch);
    }
    mutant!("GcIgnoresRegions", return Ok(()));
    let Some(roster) = roster.filter(|roster| roster.is_linked()) else {
        return Ok(());
    };
    if roster.stage.is_incomplete() {
        return Err(GcRejection::Suspect);
    }
    let heartbeats = replica.cluster.regions.heartbeats.lock();
    let grace_ms = replica.config.background.gc_grace_ms;
    let is_steady = heartbeats.is_steady(regions_digest, clock::monotonic_ms(), grace_ms);
    is_steady.then_some(()).ok_or(GcRejection::NotQuiet)
}

async fn clear(
    replica: &LocalReplica,
    round: GcRound,
    partition: PartitionId,
) -> Result<ReapResponse, Failure> {
    let vote = match replica.foreign_data(partition).await {
        Ok(foreign_data) => match gc::clear(replica.gc_condition(partition), round, foreign_data) {
            Ok(()) if rollback::record_gc_agreement(replica).await => ReapOpinion::Yes,
            Ok(()) => ReapOpinion::Unspecified,
            Err(rejection) => rejection_to_proto(rejection),
        },
        Err(error) => {
            tracing::warn!(partition = partition.0, %error, "failed to check for hints and stray records");
            ReapOpinion::Unspecified
        }
    };
    Ok(ReapResponse {
        clear: vote.into(),
        ..ReapResponse::default()
    })
}

/// Returns this node's vote on each key in one step of a garbage collection round, after one batched read and
/// at most one batched, synced write that marks or removes records.
async fn vote_on_keys(
    replica: &LocalReplica,
    round: GcRound,
    step: GcStep,
    requested: Vec<ReapKey>,
) -> Vec<GcVote> {
    let mut votes = vec![GcVote::Rejects(GcRejection::NoResponse); requested.len()];
    let keys = requested.iter().map(|key| DataKey::parse(key.position.clone()));
    let Ok(keys) = keys.collect::<Result<Vec<_>, _>>() else {
        return votes;
    };
    let Ok(replicas) = replica
        .records
        .load_gc_states(keys.clone(), replica.cluster.clock.expired_until_ms())
        .await
    else {
        return votes;
    };
    let (mut swaps, mut swap_indexes) = (Vec::new(), Vec::new());
    for (index, ((key, request), record)) in keys.into_iter().zip(requested).zip(replicas).enumerate() {
        match record {
            Ok(record) => {
                let (vote, swap) = decide(replica, round, step, &key, request, &record);
                votes[index] = vote;
                if let Some((expected, swap)) = swap {
                    swaps.push((key.into(), expected, swap));
                    swap_indexes.push(index);
                }
            }
            Err(error) => {
                tracing::warn!(key_hash = %key.hash(), %error, "failed to read a record for garbage collection");
            }
        }
    }
    if swaps.is_empty() {
        return votes;
    }
    // Marks and removals are synced in every durability mode.
    let results = replica.records.writer.swap_all(swaps, true).await;
    if let Err(error) = &results {
        tracing::warn!(%error, "failed to mark or remove records for garbage collection");
    }
    for (position, index) in swap_indexes.into_iter().enumerate() {
        match results.as_ref().map(|results| &results[position]) {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => votes[index] = GcVote::Rejects(GcRejection::Differs),
            Ok(Err(_)) | Err(_) => votes[index] = GcVote::Rejects(GcRejection::NoResponse),
        }
    }
    votes
}

/// Returns this node's vote on one key in a garbage collection step, and the change (marking or removing the
/// record), if any, that must be durable before the vote is sent.
fn decide(
    replica: &LocalReplica,
    round: GcRound,
    step: GcStep,
    key: &DataKey,
    request: ReapKey,
    record: &GcReplicaState,
) -> (GcVote, Option<(SwapCondition, Swap)>) {
    let proposal = GcProposal {
        position: request.position,
        digest: request.digest,
        target: request.truncated.map_or(GcTarget::Absent, GcTarget::Truncated),
    };
    let condition = super::node_condition(replica, key);
    let grace_ms = replica.config.background.gc_grace_ms;
    match step {
        GcStep::Agree | GcStep::Clear => (gc::agree(condition, round, &proposal, record, grace_ms), None),
        GcStep::Prepare => {
            let (vote, mark) = gc::prepare(condition, round, &proposal, record, grace_ms);
            let swap = mark.map(|mark| {
                let expected = SwapCondition {
                    digest: mark.digest,
                    mark: None,
                };
                (expected, Swap::Mark(mark.encode()))
            });
            (vote, swap)
        }
        GcStep::Commit => {
            let swap = gc::commit(round, record).and_then(|removal| {
                let mark = record.mark.ok_or(GcRejection::NotMarked)?;
                let expected = SwapCondition {
                    digest: mark.digest,
                    mark: Some(mark.encode()),
                };
                Ok((
                    expected,
                    removal_swap(removal, request.state).ok_or(GcRejection::Differs)?,
                ))
            });
            match swap {
                Ok(swap) => (GcVote::Agrees { marked: false }, Some(swap)),
                Err(rejection) => (GcVote::Rejects(rejection), None),
            }
        }
    }
}

fn removal_swap(removal: Removal, state: Bytes) -> Option<Swap> {
    match removal {
        Removal::Delete => Some(Swap::Delete),
        Removal::Replace(digest) => {
            let state = KeyState::decode(state).ok()?;
            (state.digest() == digest).then_some(Swap::Replace(state))
        }
    }
}

/// Converts a garbage collection vote from its protobuf form.
pub(crate) fn vote_from_proto(vote: ReapOpinion) -> GcVote {
    GcVote::Rejects(match vote {
        ReapOpinion::Yes => return GcVote::Agrees { marked: false },
        ReapOpinion::Marked => return GcVote::Agrees { marked: true },
        ReapOpinion::AtTarget => return GcVote::AtTarget,
        ReapOpinion::Unspecified => GcRejection::NoResponse,
        ReapOpinion::OtherEpoch => GcRejection::OtherEpoch,
        ReapOpinion::Transition => GcRejection::Transition,
        ReapOpinion::Suspect => GcRejection::Suspect,
        ReapOpinion::Differs => GcRejection::Differs,
        ReapOpinion::NotQuiet => GcRejection::NotQuiet,
        ReapOpinion::NotClear => GcRejection::NotClear,
        ReapOpinion::NotMarked => GcRejection::NotMarked,
    })
}

pub(crate) fn vote_to_proto(vote: GcVote) -> ReapOpinion {
    match vote {
        GcVote::Agrees { marked: false } => ReapOpinion::Yes,
        GcVote::Agrees { marked: true } => ReapOpinion::Marked,
        GcVote::AtTarget => ReapOpinion::AtTarget,
        GcVote::Rejects(rejection) => rejection_to_proto(rejection),
    }
}

fn rejection_to_proto(rejection: GcRejection) -> ReapOpinion {
    match rejection {
        GcRejection::OtherEpoch => ReapOpinion::OtherEpoch,
        GcRejection::Transition => ReapOpinion::Transition,
        GcRejection::Suspect => ReapOpinion::Suspect,
        GcRejection::Differs => ReapOpinion::Differs,
        GcRejection::NotQuiet => ReapOpinion::NotQuiet,
        GcRejection::NotClear => ReapOpinion::NotClear,
        GcRejection::NotMarked => ReapOpinion::NotMarked,
        GcRejection::NoResponse => ReapOpinion::Unspecified,
    }
}
