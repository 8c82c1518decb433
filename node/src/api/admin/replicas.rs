//! Reads individual replicas of a key for inspection, without merging or read repair.

use dynamo_core::{types::MemberId, version::KeyState};
use dynamo_proto::admin::{ActorCounter, ReplicaState, SiblingInfo};
use dynamo_storage::DataKey;

use crate::{cluster::ActiveRings, replica::LocalReplica};

/// Returns one primary's replica of the key for the `Inspect` call. A failure is reported in the `error`
/// field.
pub(crate) async fn inspect(
    replica: &LocalReplica,
    rings: &ActiveRings,
    key: &DataKey,
    member: MemberId,
) -> ReplicaState {
    match replica.read_from_member(rings, key, &member, false).await {
        Ok(state) => replica_state(member.to_string(), state.as_ref()),
        Err(error) => ReplicaState {
            member_id: member.to_string(),
            error,
            ..ReplicaState::default()
        },
    }
}

/// Describes a member's record of a key for administrators: its version vector and siblings, without the
/// values. `state` is `None` if the member has no record.
pub(crate) fn replica_state(member_id: String, state: Option<&KeyState>) -> ReplicaState {
    let Some(state) = state else {
        return ReplicaState {
            member_id,
            ..ReplicaState::default()
        };
    };
    let seen = state.seen().entries().map(|entry| ActorCounter {
        incarnation_id: entry.actor.incarnation,
        epoch: entry.actor.epoch,
        counter: entry.counter,
        // A run of counters may be long, so report only its first and last counter.
        beyond: entry
            .beyond
            .iter()
            .flat_map(|run| [run.first, run.last])
            .collect(),
    });
    let siblings = state.siblings().iter().map(|(dot, sibling)| SiblingInfo {
        incarnation_id: dot.actor.incarnation,
        epoch: dot.actor.epoch,
        counter: dot.counter,
        tombstone: sibling.is_tombstone(),
        value_bytes: sibling.value().map_or(0, |value| value.len() as u64),
        written_at_ms: sibling.stamp.ms(),
    });
    ReplicaState {
        member_id,
        error: String::new(),
        present: true,
        digest: state.digest(),
        seen: seen.collect(),
        siblings: siblings.collect(),
    }
}
