//! Checks that run when a store writes or removes a record or a hint.

use std::collections::BTreeSet;

use dynamo_core::bucket::Conflict;
use dynamo_core::crdt;
use dynamo_core::types::MemberId;
use dynamo_core::version::{Dot, KeyState, Seen, Sibling};

use super::format_state;
use crate::NodeIx;
use crate::host;
use crate::keys::KeyIx;
use crate::ledger::{NodeSet, WriteStatus};
use crate::oracle::{Oracle, parse_node_index};

type RecordCheck = fn(&Oracle, NodeIx, KeyIx, &KeyState) -> Option<String>;

/// Checks a record or hint that a node is about to store (I2, I5, I7, I19).
pub fn on_record_written(oracle: &mut Oracle, node: NodeIx, key: KeyIx, state: &KeyState) {
    let checks: [(&str, RecordCheck); 5] = [
        ("I2", find_unknown_value),
        ("I5", find_superseded_sibling),
        ("I5", find_excess_siblings),
        ("I7", find_resurrected_value),
        ("I19", find_dead_member_write),
    ];
    for (invariant, check) in checks {
        if let Some(message) = check(oracle, node, key, state) {
            let state = format_state(oracle, key, Some(state));
            oracle.report_violation(
                invariant,
                format!("n{node} stores {state} for key {key}: {message}"),
            );
        }
    }
    oracle.stats.siblings_max = oracle.stats.siblings_max.max(count_writes(oracle, key, state));
}

/// I16: a compaction, which rewrites all versions under their own dots, keeps the value.
pub fn check_compaction(oracle: &mut Oracle, key: KeyIx, before: &KeyState, after: &KeyState) {
    let is_rewritten = |(dot, new): (&Dot, &Sibling)| {
        before
            .siblings()
            .get(dot)
            .is_some_and(|old| old.stamp < new.stamp)
    };
    let is_compaction = !after.siblings().is_empty() && after.siblings().iter().all(is_rewritten);
    let Some(data_type) = oracle
        .keys
        .get(key)
        .conflict
        .data_type()
        .filter(|_| is_compaction)
    else {
        return;
    };
    oracle.stats.compacted += 1;
    oracle.ledger.keys[key]
        .checkpoints
        .extend(after.siblings().keys());
    // The versions that expire earlier are dropped only once they have expired.
    let expiry_ms = after
        .siblings()
        .values()
        .find_map(|sibling| sibling.expires_at_ms)
        .unwrap_or(u64::MAX);
    let [old, new] =
        [before, after].map(|state| crdt::resolve(data_type, state, expiry_ms.saturating_sub(1)).view());
    if old != new {
        oracle.report_violation(
            "I16",
            format!("a compaction changed key {key} from {old:?} to {new:?}"),
        );
    }
}

/// Accounts for a record whose values had all expired, and were dropped without a new write.
pub fn on_record_replaced(oracle: &mut Oracle, key: KeyIx, before: &KeyState, after: &KeyState) {
    let mut values = before
        .siblings()
        .values()
        .filter(|sibling| sibling.value().is_some());
    let is_dropped = if before.seen() == after.seen() {
        after.value_bytes() < before.value_bytes() && values.all(|sibling| sibling.expires_at_ms.is_some())
    } else {
        // One group commit can contain both the drop and a merge of concurrent versions.
        let is_gone = |dot| after.seen().contains(dot) && !after.siblings().contains_key(dot);
        values.next().is_some()
            && before.is_deleted(host::wall_ms().saturating_sub(oracle.knobs.grace_ms))
            && before
                .siblings()
                .keys()
                .all(|dot| is_gone(dot) && !oracle.ledger.true_past(key, after).contains(dot))
    };
    if is_dropped {
        oracle.stats.expired_values_dropped += 1;
        let expired = oracle.ledger.true_past(key, before);
        oracle.ledger.keys[key].expired.union(&expired);
    }
}

/// I2: no value appears that was never written or that was reported as not applied. Paper: §4.4.
fn find_unknown_value(oracle: &Oracle, _: NodeIx, key: KeyIx, state: &KeyState) -> Option<String> {
    state
        .siblings()
        .iter()
        .find_map(|(dot, sibling)| match oracle.ledger.write_for_dot(key, dot) {
            None => Some(format!("no write was assigned dot {dot}")),
            // An expired value of an `lww` bucket may have become a tombstone.
            Some(_)
                if sibling.value().is_none()
                    && sibling.expires_at_ms.is_some()
                    && oracle.keys.get(key).conflict == Conflict::Lww =>
            {
                None
            }
            Some(write) if write.operation.is_none() && write.value.as_ref() != sibling.value() => {
                Some(format!("dot {dot} belongs to a different value"))
            }
            Some(write) if write.status == WriteStatus::NotApplied => {
                Some(format!("{dot} was reported as not applied"))
            }
            Some(_) => None,
        })
}

/// I5: siblings are concurrent, meaning that no sibling's writer had seen another sibling. Paper: §4.4.
fn find_superseded_sibling(oracle: &Oracle, _: NodeIx, key: KeyIx, state: &KeyState) -> Option<String> {
    // In an `lww` bucket, the deduplicated retry of a blind write need not supersede the same versions as the
    // first attempt. Both versions then coexist briefly, but the winner is the same.
    let uses_dot_info = oracle.keys.get(key).conflict != Conflict::Lww;
    let mut superseded = Seen::new();
    for dot in state.siblings().keys() {
        if let Some(write) = oracle
            .ledger
            .write_for_dot(key, dot)
            .filter(|write| write.operation.is_none())
        {
            superseded.union(&write.past);
        }
        if let Some(info) = oracle.ledger.keys[key]
            .dot_infos
            .get(dot)
            .filter(|_| uses_dot_info)
        {
            superseded.union(&info.supersedes);
        }
    }
    let dot = state.siblings().keys().find(|dot| superseded.contains(dot))?;
    Some(format!("the writer of a sibling had seen {dot}"))
}

fn count_writes(oracle: &Oracle, key: KeyIx, state: &KeyState) -> u64 {
    let dots = &oracle.ledger.keys[key].dots;
    let writes: BTreeSet<_> = state.siblings().keys().filter_map(|dot| dots.get(dot)).collect();
    writes.len() as u64
}

/// I5: if clients read their own writes, a record has at most one sibling per client, plus abandoned and
/// blind writes. Across regions, clients do not read their own writes.
fn find_excess_siblings(oracle: &Oracle, _: NodeIx, key: KeyIx, state: &KeyState) -> Option<String> {
    let entry = &oracle.ledger.keys[key];
    let siblings_max = oracle.knobs.clients as u64 + entry.extra_siblings;
    let is_bounded = oracle.knobs.strict
        && oracle.knobs.regions.is_none()
        && oracle.knobs.has_overlapping_quorums()
        && oracle.keys.get(key).conflict == Conflict::Siblings
        && entry.unguaranteed.is_empty();
    (is_bounded && count_writes(oracle, key, state) > siblings_max)
        .then(|| format!("more siblings than the {siblings_max} concurrent writers"))
}

/// I7: a deleted and garbage-collected value is never resurrected. A tombstone may reappear, because it hides
/// only what it hid before. Dead members are exempt, because they exchange data until they learn that they
/// are dead, and so are rolled-back stores and rejected regions, which still have their old data.
fn find_resurrected_value(oracle: &Oracle, node: NodeIx, key: KeyIx, state: &KeyState) -> Option<String> {
    let collected = &oracle.ledger.keys[key].collected;
    let mut values = state
        .siblings()
        .iter()
        .filter(|(_, sibling)| sibling.value().is_some() && sibling.expires_at_ms.is_none());
    let (dot, _) = values.find(|(dot, _)| collected.contains(dot))?;
    let is_exempt = oracle.nodes[node].is_dead
        || oracle.nodes[node].is_rolled_back
        || oracle.rejected_region == Some(oracle.knobs.region_of(node));
    (!is_exempt).then(|| format!("{dot} was resurrected after garbage collection"))
}

/// I19: a node that knows that a member is dead accepts that member's data only in a handoff. Paper: §4.8.1.
fn find_dead_member_write(oracle: &Oracle, node: NodeIx, key: KeyIx, state: &KeyState) -> Option<String> {
    let dot = state
        .siblings()
        .keys()
        .find(|dot| oracle.dead_member_dots.contains_key(&(key, **dot)))?;
    (!oracle.nodes[node].is_dead).then(|| format!("{dot} was written by a member already known to be dead"))
}

/// I9: a hint is deleted only after its owner has synced it or, if the ring changes, another node has. Paper:
/// §4.6; Riak's handoff lost data by trusting writes that were only in the receiver's memory.
pub fn on_hint_deleted(oracle: &mut Oracle, node: NodeIx, owner: &MemberId, key: KeyIx, hint: &KeyState) {
    oracle.stats.hints_delivered += 1;
    let Some(owner) =
        parse_node_index(owner.as_str()).filter(|owner| *owner != node && !oracle.nodes[node].is_rolled_back)
    else {
        return;
    };
    let region = oracle.knobs.region_of(node);
    let is_ring_stable =
        oracle.rings[region].proposals.is_empty() && oracle.nodes.len() == oracle.knobs.nodes;
    let receivers: NodeSet = if is_ring_stable { 1 << owner } else { !(1 << node) };
    let mut dots = hint.siblings().keys();
    let missing = dots.find(|dot| oracle.ledger.holders_in(region, key, dot) & receivers == 0);
    if let Some(dot) = missing.filter(|_| is_ring_stable || oracle.record(node, key).is_none()) {
        oracle.report_violation(
            "I9",
            format!("n{node} deleted its hint for key {key} before n{owner} synced {dot}"),
        );
    }
}

/// Checks the removal of a record. Either the node is no longer a primary of the key, or the record was
/// garbage collected.
pub fn on_record_removed(oracle: &mut Oracle, node: NodeIx, key: KeyIx, state: &KeyState) {
    let Some(base) = &oracle.nodes[node].base else {
        return;
    };
    let owners = oracle.primaries_in(base, key);
    if !owners.contains(&node) {
        return on_record_released(oracle, node, &owners, key, state);
    }
    oracle.stats.garbage_collected += 1;
    oracle.stats.collected_by_region[oracle.knobs.region_of(node)] += 1;
    if state
        .siblings()
        .values()
        .any(|sibling| sibling.value().is_some() && sibling.expires_at_ms.is_none())
    {
        let state = format_state(oracle, key, Some(state));
        oracle.report_violation(
            "I1",
            format!("n{node} garbage collected {state} of key {key}, which has a live value"),
        );
    }
    let collected = oracle.ledger.true_past(key, state);
    let entry = &mut oracle.ledger.keys[key];
    entry.collected.union(&collected);
    // The record no longer has siblings for its dropped values.
    let dropped = entry.expired.without(&entry.expired.without(state.seen()));
    entry.collected.union(&dropped);
}

/// I9: a former holder erases a record only after every owner has synced it. Versions that the node merely
/// pulled from an owner during the handoff are exempt.
fn on_record_released(oracle: &mut Oracle, node: NodeIx, owners: &[NodeIx], key: KeyIx, state: &KeyState) {
    oracle.stats.released += 1;
    // With durability `interval`, an owner's matching copy may legitimately be unsynced.
    if oracle.knobs.sync_interval_ms.is_some() {
        return;
    }
    let entry = &oracle.ledger.keys[key];
    let transit_dots = oracle.nodes[node]
        .transit_dots
        .get(&oracle.keys.get(key).storage_key.hash());
    let missing = state
        .siblings()
        .keys()
        .filter(|dot| {
            !entry.collected.contains(dot)
                && !transit_dots.is_some_and(|transit_dots| transit_dots.contains(dot))
        })
        .find_map(|dot| {
            let lacks = |owner: &&NodeIx| entry.holders(dot) >> **owner & 1 == 0;
            Some((*owners.iter().find(lacks)?, *dot))
        });
    if let Some((owner, dot)) = missing {
        oracle.report_violation(
            "I9",
            format!("former holder n{node} erased key {key} before n{owner} synced {dot}"),
        );
    }
}
