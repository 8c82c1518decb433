//! Checks of listings (I25) and watches (I26) of the `siblings` bucket.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_core::version::Seen;

use super::responses::find_missed_write;
use crate::RegionIx;
use crate::keys::KeyIx;
use crate::oracle::Oracle;

/// The keys that a listing or a watch reports as having a value, each with its causal context.
pub type LiveKeys = BTreeMap<KeyIx, Seen>;

/// The writes that were acknowledged without a fallback before a listing or a watch began, for each key in
/// its scope.
pub type GuaranteedWrites = BTreeMap<KeyIx, Seen>;

/// Returns true if the run's settings and faults allow no stale read. A rolled-back store that was trusted
/// (ADR 6) can affect a watch for as long as the node caches its response.
fn is_guaranteed(oracle: &Oracle) -> bool {
    oracle.knobs.has_overlapping_quorums()
        && oracle.stale_reads_until_ms == 0
        && !oracle.may_have_read_stale_store()
}

/// Checks a complete listing, or a watch at `Ready`: it misses no acknowledged write and shows no deleted
/// key. Returns a description of the first violation.
pub fn check_snapshot(oracle: &Oracle, live: &LiveKeys, guaranteed: &GuaranteedWrites) -> Option<String> {
    if let Some(key) = live.keys().find(|key| !guaranteed.contains_key(key)) {
        return Some(format!("key {key} is outside the requested range"));
    }
    if !is_guaranteed(oracle) {
        return None;
    }
    guaranteed.iter().find_map(|(key, guaranteed)| {
        let Some(context) = live.get(key) else {
            let (_, number) = find_missed_write(oracle, *key, &removable_writes(oracle, *key), guaranteed)?;
            return Some(format!(
                "key {key} is missing, although write {number} was acknowledged before"
            ));
        };
        if let Some((_, number)) = find_missed_write(oracle, *key, context, guaranteed) {
            return Some(format!(
                "key {key} lacks write {number}, which was acknowledged before"
            ));
        }
        let ledger = &oracle.ledger;
        let frontier = ledger.frontier(*key, context);
        let mut writes = frontier.iter().filter_map(|dot| ledger.write_for_dot(*key, dot));
        (!writes.any(|write| write.value.is_some())).then(|| format!("deleted key {key} was returned"))
    })
}

/// Returns the writes after which a key may have no value: deletes and expiring writes, whether
/// acknowledged or not, and everything that they supersede.
fn removable_writes(oracle: &Oracle, key: KeyIx) -> Seen {
    let mut removable_writes = Seen::new();
    for (dot, number) in &oracle.ledger.keys[key].dots {
        let write = oracle.ledger.write(*number);
        if write.value.is_none() || write.expires {
            oracle.ledger.add_with_past(key, *dot, &mut removable_writes);
        }
    }
    removable_writes
}

/// Checks a `Changed` event that shows the values of `writes`: none of them was superseded by an acknowledged
/// write that the same watch has delivered before. `delivered` is the union of the earlier events' contexts.
pub fn check_order(
    oracle: &Oracle,
    region: RegionIx,
    key: KeyIx,
    writes: &BTreeSet<u32>,
    delivered: &Seen,
) -> Option<String> {
    let (ledger, entry) = (&oracle.ledger, &oracle.ledger.keys[key]);
    let mut superseded = Seen::new();
    for (dot, number) in &entry.dots {
        if delivered.contains(dot) && entry.guaranteed[region].contains(dot) {
            superseded.union(&ledger.write(*number).past);
        }
    }
    // A retry can give a superseded write a new dot, which is then a legitimate sibling.
    let is_superseded = |number: &&u32| {
        ledger
            .write(**number)
            .dots
            .iter()
            .all(|dot| superseded.contains(dot))
    };
    let number = writes
        .iter()
        .find(is_superseded)
        .filter(|_| is_guaranteed(oracle))?;
    Some(format!("key {key} regresses to superseded write {number}"))
}

/// Checks a watch after the replicas have converged: the last event of each key shows the stored values.
/// Expiring values are ignored, because their visibility depends on each node's clock.
pub fn check_convergence(
    oracle: &Oracle,
    region: RegionIx,
    visible_writes: &BTreeMap<KeyIx, BTreeSet<u32>>,
) -> Option<String> {
    let ledger = &oracle.ledger;
    let is_permanent = |number: &u32| ledger.write(*number).value.is_some() && !ledger.write(*number).expires;
    (0..oracle.knobs.keys).find_map(|key| {
        let record = oracle
            .record(*oracle.primaries(region, key).first()?, key)
            .unwrap_or_default();
        let stored = record
            .siblings()
            .keys()
            .filter_map(|dot| ledger.keys[key].dots.get(dot));
        let stored: BTreeSet<u32> = stored.copied().filter(is_permanent).collect();
        let visible_writes: BTreeSet<u32> = visible_writes
            .get(&key)
            .into_iter()
            .flatten()
            .copied()
            .filter(is_permanent)
            .collect();
        (visible_writes != stored)
            .then(|| format!("key {key} shows the writes {visible_writes:?}, but {stored:?} are stored"))
    })
}
