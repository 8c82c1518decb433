//! Checks for the end of a run with regions, after each region has converged internally.

use dynamo_core::version::KeyState;

use super::format_state;
use crate::RegionIx;
use crate::keys::KeyIx;
use crate::oracle::Oracle;
use crate::regions::REGION_NAMES;

/// Returns the first reason why the regions have not converged, with the invariant that is violated if it
/// persists. Returns `None` in a run without regions.
pub fn find_non_convergence(oracle: &Oracle) -> Option<(&'static str, String)> {
    oracle.knobs.regions?;
    if oracle.rejected_region.is_none() && !oracle.have_equal_policies() {
        return Some(("I42", "the bucket policies differ".to_owned()));
    }
    let difference = oracle.keys.all().find_map(|key| find_difference(oracle, key));
    difference.map(|message| ("I31", message)).or_else(|| {
        let tombstone = oracle.keys.all().find_map(|key| find_tombstone(oracle, key));
        tombstone.map(|message| ("I32", message))
    })
}

/// I31: the regions' records of a key are equal byte for byte.
fn find_difference(oracle: &Oracle, key: KeyIx) -> Option<String> {
    let first = record_in(oracle, 0, key);
    let encode = |state: &Option<KeyState>| state.as_ref().map(KeyState::encode);
    let mut others = (1..oracle.knobs.region_count()).map(|region| record_in(oracle, region, key));
    let second = others.find(|other| oracle.rejected_region.is_none() && encode(other) != encode(&first))?;
    let [first, second] = [first, second].map(|state| format_state(oracle, key, state.as_ref()));
    Some(format!("the regions differ on key {key}: {first} and {second}"))
}

/// I32: every region garbage collects the record of a deleted key. Expired values are ignored, because their
/// expiry depends on each node's clock.
fn find_tombstone(oracle: &Oracle, key: KeyIx) -> Option<String> {
    oracle.accepted_regions().find_map(|region| {
        let state = record_in(oracle, region, key).filter(|state| !has_value(state))?;
        let state = format_state(oracle, key, Some(&state));
        Some(format!(
            "{} has not garbage collected {state} of key {key}",
            REGION_NAMES[region]
        ))
    })
}

/// Returns the number of keys of the `siblings` bucket that have a value on any node of the region.
pub fn count_live_keys(oracle: &Oracle, region: RegionIx) -> usize {
    let is_live = |key: &KeyIx| {
        let mut records = oracle
            .knobs
            .nodes_of(region)
            .filter_map(|node| oracle.record(node, *key));
        records.any(|state| has_value(&state))
    };
    (0..oracle.knobs.keys).filter(is_live).count()
}

fn record_in(oracle: &Oracle, region: RegionIx, key: KeyIx) -> Option<KeyState> {
    oracle.record(*oracle.primaries(region, key).first()?, key)
}

fn has_value(state: &KeyState) -> bool {
    state.siblings().values().any(|sibling| sibling.value().is_some())
}
