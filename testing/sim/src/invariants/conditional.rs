//! Checks of the keys that are written conditionally.

use std::sync::Arc;

use dynamo_core::ring::Placement;
use dynamo_core::transition::Transition;
use dynamo_core::version::KeyState;

use super::{leases, linearizability, mixed};
use crate::NodeIx;
use crate::clients::{mixed::LONG_TTL_MS, parse_write_number};
use crate::keys::KeyIx;
use crate::oracle::Oracle;
use crate::register::ConditionalOutcome;

/// Returns true if the guarantees apply to a response for `key` that arrives now. They end permanently once a
/// node may have voted from a rolled-back store, or the key's region is lost or rolled back.
pub fn is_guaranteed(oracle: &mut Oracle, key: KeyIx) -> bool {
    if oracle.may_have_read_stale_store() {
        oracle.end_all_histories();
    }
    !oracle.ended_histories.contains(&key)
}

/// Returns true if a write of `key` needs more than a majority of its primaries, and one of them is recovering
/// and so does not vote. During a ring transition, the primaries of every ring that receives writes count.
pub fn lacks_voters(oracle: &Oracle, key: KeyIx) -> bool {
    let (knobs, region) = (&oracle.knobs, oracle.home_region(key));
    let is_recovering = |node: &NodeIx| !oracle.nodes[*node].is_dead && !oracle.nodes[*node].is_intact();
    if knobs.w <= knobs.n / 2 + 1 || !knobs.nodes_of(region).any(|node| is_recovering(&node)) {
        return false;
    }
    let transitions = oracle
        .live_nodes(region)
        .filter_map(|node| oracle.nodes[node].transition());
    let mut rings = transitions.flat_map(Transition::write_rings);
    rings.any(|ring| {
        let primaries = oracle.primaries_in(&Placement::new(Arc::clone(ring)), key);
        primaries.iter().any(is_recovering)
    })
}

/// Checks I27 to I29 on the histories so far.
pub fn check_histories(oracle: &mut Oracle) {
    let mut registers = oracle.registers.iter();
    let violation = registers.find_map(|(key, history)| Some((*key, linearizability::check(history).err()?)));
    if let Some((key, (invariant, message))) = violation {
        oracle.report_violation(invariant, format!("key {key}: {message}"));
    }
}

/// Checks I33 to I36 on the histories of the mixed keys. Call this when no client is running.
pub fn check_mixed_histories(oracle: &mut Oracle) {
    let histories = oracle.mixed.iter();
    let mut histories = histories.filter(|(key, _)| !oracle.ended_histories.contains(key));
    let violation = histories.find_map(|(key, history)| {
        let conditions = mixed::Conditions {
            conflict: oracle.keys.get(*key).conflict,
            has_fresh_reads: oracle.knobs.has_overlapping_quorums(),
            may_expire_early: oracle.keys.get(*key).is_lease && !leases::has_reliable_time(oracle),
        };
        Some((*key, mixed::check(history, conditions).err()?))
    });
    let may_have_expired = oracle.knobs.long_ttls && oracle.majority_skew_ms > LONG_TTL_MS / 4;
    if let Some((key, (invariant, message))) =
        violation.filter(|(key, _)| !may_have_expired && is_guaranteed(oracle, *key))
    {
        let conflict = oracle.keys.get(key).conflict;
        oracle.report_violation(invariant, format!("key {key} ({conflict:?}): {message}"));
    }
}

/// I29: no node stores a value that was never written or that was reported as not applied. A rejected write
/// may be stored, as a proposal that lost.
pub fn on_record_change(oracle: &mut Oracle, node: NodeIx, key: KeyIx, state: Option<&KeyState>) {
    let Some(state) = state else {
        tracing::debug!("key {key}: no record");
        let primaries = oracle.primaries(oracle.knobs.region_of(node), key);
        oracle.stats.garbage_collected += u64::from(primaries.contains(&node));
        return;
    };
    let values = state.siblings().values().filter_map(|sibling| sibling.value());
    let numbers: Vec<u32> = values
        .map(|value| parse_write_number(value).unwrap_or(u32::MAX))
        .collect();
    let revision = state.head(0).map(|head| head.revision);
    tracing::debug!("key {key}: writes {numbers:?} at {revision:?}");
    let writes = &oracle.register(key).writes;
    let is_invalid = |number: &u32| {
        let write = writes.get(*number as usize);
        write.is_none_or(|write| write.is_delete || write.outcome == ConditionalOutcome::NotApplied)
    };
    if let Some(number) = numbers.into_iter().find(is_invalid) {
        let message =
            format!("n{node} stores write {number} of key {key}, which is unknown or was not applied");
        oracle.report_violation("I29", message);
    }
}
