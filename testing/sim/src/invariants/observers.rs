//! Checks of listings (I25) and watches (I26).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamo_core::bucket::Conflict;
use dynamo_core::crdt::ValueView;
use dynamo_core::version::{KeyState, Seen};
use dynamo_core::visibility::visible_record;
use dynamo_proto::v1::GetResponse;

use super::responses::{find_missed_write, has_returned};
use crate::keys::{KeyIx, KeyModel};
use crate::oracle::Oracle;
use crate::{RegionIx, operations};

/// The keys that a listing or a watch reports as having a value, each with its causal context.
pub type LiveKeys = BTreeMap<KeyIx, Seen>;

/// The writes that were acknowledged without a fallback before a listing or a watch began, for each key in
/// its scope.
pub type GuaranteedWrites = BTreeMap<KeyIx, Seen>;

/// The values of a key that never expire. The visibility of other values depends on the time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PermanentValues {
    plain: BTreeSet<Bytes>,
    typed: Option<ValueView>,
}

impl PermanentValues {
    pub fn from_response(response: GetResponse) -> Self {
        let plain = response
            .versions
            .into_iter()
            .filter(|version| version.expires_at_ms == 0);
        let typed = response.typed.filter(|_| response.typed_expires_at_ms == 0);
        Self {
            plain: plain.map(|version| version.value).collect(),
            typed: typed.and_then(operations::from_proto),
        }
    }

    fn from_record(conflict: Conflict, record: &KeyState) -> Self {
        let Some(visible) = visible_record(conflict, record, 1) else {
            return Self::default();
        };
        let plain = visible
            .plain
            .iter()
            .filter(|(_, sibling)| sibling.expires_at_ms.is_none());
        Self {
            plain: plain
                .filter_map(|(_, sibling)| sibling.value().cloned())
                .collect(),
            typed: visible.typed.filter(|_| visible.typed_expires_at_ms.is_none()),
        }
    }
}

/// Returns true if the run's settings and faults allow no stale read. A rolled-back store that was trusted
/// (ADR 6) can affect a watch for as long as the node caches its response.
fn is_guaranteed(oracle: &Oracle) -> bool {
    oracle.knobs.has_overlapping_quorums()
        && oracle.stale_reads_until_ms == 0
        && !oracle.may_have_read_stale_store()
}

/// Checks a complete listing, or a watch at `Ready`: it misses no acknowledged write and shows no deleted
/// key. Returns a description of the first violation. A watch delivers a write as soon as one replica has it,
/// so only a listing `hides_late_attempts`.
pub fn check_snapshot(
    oracle: &Oracle,
    live: &LiveKeys,
    guaranteed: &GuaranteedWrites,
    hides_late_attempts: bool,
) -> Option<String> {
    if let Some(key) = live.keys().find(|key| !guaranteed.contains_key(key)) {
        return Some(format!("key {key} is outside the requested range"));
    }
    if !is_guaranteed(oracle) {
        return None;
    }
    let mut tracked = guaranteed
        .iter()
        .filter(|(key, _)| oracle.keys.get(**key).model == KeyModel::Ledger);
    tracked.find_map(|(key, guaranteed)| {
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
        let numbers = frontier.iter().map(|dot| ledger.keys[*key].dots[dot]);
        let numbers = numbers.filter(|number| {
            !hides_late_attempts
                || ledger.write(*number).operation.is_some()
                || !has_returned(oracle, *key, *number, guaranteed)
        });
        let mut writes = numbers.map(|number| ledger.write(number));
        (!writes.any(|write| write.value.is_some() || write.operation.is_some()))
            .then(|| format!("deleted key {key} was returned"))
    })
}

/// Returns the writes after which a key may have no value: deletes and expiring writes, whether
/// acknowledged or not, and everything that they supersede. In an `lww` bucket, a delete can also hide
/// concurrent writes.
fn removable_writes(oracle: &Oracle, key: KeyIx) -> Seen {
    let mut removable_writes = Seen::new();
    for (dot, number) in &oracle.ledger.keys[key].dots {
        let write = oracle.ledger.write(*number);
        if (write.value.is_none() && write.operation.is_none()) || write.expires {
            if oracle.keys.get(key).conflict == Conflict::Lww {
                return oracle.ledger.keys[key].dots.keys().copied().collect();
            }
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
    (oracle.keys.get(key).model == KeyModel::Ledger).then_some(())?;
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

/// Checks a watch of `bucket` after the replicas have converged: the last event of each key shows the stored
/// values.
pub fn check_convergence(
    oracle: &Oracle,
    region: RegionIx,
    bucket: &str,
    shown: &BTreeMap<KeyIx, PermanentValues>,
) -> Option<String> {
    let mut keys = oracle
        .keys
        .all()
        .filter(|key| oracle.keys.get(*key).storage_key.bucket() == bucket);
    keys.find_map(|key| {
        let record = oracle.record(*oracle.primaries(region, key).first()?, key);
        let stored = PermanentValues::from_record(oracle.keys.get(key).conflict, &record.unwrap_or_default());
        let shown = shown.get(&key).cloned().unwrap_or_default();
        (shown != stored).then(|| format!("key {key} shows {shown:?}, but {stored:?} is stored"))
    })
}
