//! Checks that run when a coordinator assigns a dot to a write.

use dynamo_core::{
    bucket::Conflict,
    replica::NewVersion,
    version::{Content, Dot, KeyState, Stamp},
};
use dynamo_storage::writer::WriteIntent;

use crate::{
    NodeIx,
    clients::parse_write_number,
    keys::KeyIx,
    ledger::DotInfo,
    oracle::{Oracle, member},
};

/// Records the dot in the ledger, and checks I3 and I17.
pub fn on_dot_assigned(
    oracle: &mut Oracle,
    node: NodeIx,
    key: KeyIx,
    intent: &WriteIntent,
    write: &NewVersion,
) {
    let dot = write.dot;
    let number = match intent {
        WriteIntent::Siblings(update) | WriteIntent::Lww { update, .. } => match &update.content {
            Content::Value(value) if !update.is_delete() => parse_write_number(value),
            _ => update.op_id.and_then(|op_id| parse_write_number(&op_id)),
        },
        WriteIntent::Typed { update, .. } => update.op_id.and_then(|op_id| parse_write_number(&op_id)),
    };
    // A delete or an update that lost its operation id cannot be identified here. The check for I2 reports it
    // later.
    let Some(number) = number else { return };
    // A contested increment is applied outside the writer, and is reported even if the record already has it.
    if write.entry.is_none() && oracle.ledger.write(number).dots.contains(&dot) {
        return;
    }
    tracing::debug!("key {key}: write {number} is assigned dot {dot}");
    // I3: a dot is never assigned to two writes. Paper: §4.4; Riak calls the resulting bug "amnesia".
    if let Some(first) = oracle.ledger.keys[key].dots.get(&dot) {
        return oracle.report_violation(
            "I3",
            format!("dot {dot} of key {key} was assigned to both write {first} and write {number}"),
        );
    }
    oracle.ledger.record_dot(number, dot);
    if is_known_dead(oracle, node) {
        oracle.dead_member_dots.insert((key, dot), node);
    }
    if let Some(sibling) = write.delta.siblings().get(&dot)
        && oracle.keys.get(key).conflict != Conflict::Siblings
    {
        let supersedes = write.delta.seen().without(&std::iter::once(dot).collect());
        oracle.ledger.record_dot_info(
            key,
            dot,
            DotInfo {
                stamp: sibling.stamp,
                supersedes,
            },
        );
        if let WriteIntent::Lww { wall_ms, .. } = intent {
            check_supersedes_only_earlier(oracle, key, number, dot);
            check_not_hidden(oracle, &write.state, sibling.stamp, *wall_ms);
        }
    }
}

/// Returns true if the node is dead and no live node still writes to a ring that includes it.
fn is_known_dead(oracle: &Oracle, node: NodeIx) -> bool {
    let has_removed_member = |other: NodeIx| {
        let transition = oracle.nodes[other].transition();
        let contains_node = |ring: &std::sync::Arc<dynamo_core::ring::Ring>| {
            ring.members()
                .iter()
                .any(|entry| entry.id.as_str() == member(node))
        };
        transition.is_some_and(|transition| !transition.write_rings().any(contains_node))
    };
    oracle.nodes[node].is_dead
        && oracle
            .live_nodes(oracle.knobs.region_of(node))
            .all(has_removed_member)
}

/// I17: in an `lww` bucket, a write supersedes only versions that its client had seen, or that have an
/// earlier or implausible timestamp, and the other attempts of those writes. Paper: §4.4.
fn check_supersedes_only_earlier(oracle: &mut Oracle, key: KeyIx, number: u32, dot: Dot) {
    let dot_infos = &oracle.ledger.keys[key].dot_infos;
    let own_info = &dot_infos[&dot];
    let mut supersedable = oracle.ledger.write(number).past.clone();
    let older = |stamp: Stamp| stamp < own_info.stamp || !stamp.is_plausible(own_info.stamp.ms());
    for (older, info) in dot_infos.iter().filter(|(_, info)| older(info.stamp)) {
        supersedable.insert(*older);
        supersedable.union(&info.supersedes);
    }
    for (attempt, info) in dot_infos {
        if oracle.ledger.has_other_attempt_in(key, attempt, &supersedable) {
            supersedable.insert(*attempt);
            supersedable.union(&info.supersedes);
        }
    }
    if !supersedable.descends(&own_info.supersedes) {
        let message = format!(
            "{dot}, write {number}, supersedes later writes: {:?}",
            own_info.supersedes.without(&supersedable)
        );
        oracle.report_violation("I17", message);
    }
}

/// I17: a new write is not hidden by a version that its coordinator holds and whose timestamp is plausible.
fn check_not_hidden(oracle: &mut Oracle, state: &KeyState, own_stamp: Stamp, wall_ms: u64) {
    let mut siblings = state.siblings().iter();
    if let Some((dot, _)) =
        siblings.find(|(_, entry)| entry.stamp > own_stamp && entry.stamp.is_plausible(wall_ms))
    {
        oracle.report_violation(
            "I17",
            format!("a new write with timestamp {own_stamp:?} is hidden by {dot} on its coordinator"),
        );
    }
}
