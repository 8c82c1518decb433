//! Validates a page of a bulk copy, and compares it with the local records.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeInclusive},
};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use dynamo_core::{anti_entropy::has_changes_for, version::KeyState};
use dynamo_proto::peer::StoredState;
use dynamo_storage::{
    DataKey, KeySpace, ScanLimit, Store, checkpoint::RecordEffect, keys::HashRange, observer::GarbageTracker,
    run::OVERLAP_MAX,
};

/// The local records in a page's key range from which the copy is left to anti-entropy.
const LOCAL_MAX: ScanLimit = ScanLimit {
    entries: OVERLAP_MAX.entries / 2,
    bytes: OVERLAP_MAX.bytes / 2,
};

/// A page's records, by the way in which they are stored.
#[derive(Default)]
pub(super) struct SortedPage {
    /// The keys and encoded states of the records that this node lacks, in key order.
    pub(super) absent: Vec<(Bytes, Bytes)>,
    pub(super) effects: Vec<RecordEffect>,
    pub(super) absent_bytes: u64,
    /// The records that change a local record.
    pub(super) merges: Vec<(DataKey, KeyState)>,
    pub(super) merge_bytes: u64,
    /// The number and size of the local records in the page's key range.
    pub(super) local_records: usize,
    pub(super) local_bytes: usize,
}

impl SortedPage {
    /// Moves the absent records to the merges.
    pub(super) fn merge_absent(&mut self) -> anyhow::Result<()> {
        for (key, state) in self.absent.drain(..) {
            self.merges.push(parse_record(key, state)?);
        }
        self.merge_bytes += std::mem::take(&mut self.absent_bytes);
        self.effects.clear();
        Ok(())
    }
}

/// Sorts out the `states` that follow the position `after` in the partition with the given `hashes`. Returns `None`
/// if this node has most of them. Blocks on disk I/O.
///
/// # Errors
/// If a record does not decode, is out of order or is outside the partition, or if the store cannot be read.
pub(super) fn sort_out(
    store: &dyn Store,
    garbage: &GarbageTracker,
    hashes: &RangeInclusive<u64>,
    mut after: Bytes,
    states: Vec<StoredState>,
) -> anyhow::Result<Option<SortedPage>> {
    let Some(last) = states.last().map(|state| state.position.clone()) else {
        return Ok(Some(SortedPage::default()));
    };
    let mut range = HashRange::all(hashes);
    if !after.is_empty() {
        range = range.after(&DataKey::parse(after.clone())?);
    }
    let local = store.scan(
        KeySpace::Data,
        (range.as_range().0, Bound::Included(&last)),
        LOCAL_MAX,
    )?;
    if !local.done {
        return Ok(None);
    }
    let mut page = SortedPage {
        local_records: local.entries.len(),
        local_bytes: local
            .entries
            .iter()
            .map(|(key, state)| key.len() + state.len())
            .sum(),
        ..SortedPage::default()
    };
    let (mut local, mut known_bytes): (BTreeMap<Bytes, Bytes>, u64) =
        (local.entries.into_iter().collect(), 0);
    for StoredState { position, state } in states {
        let (key, decoded) = parse_record(position.clone(), state.clone())?;
        ensure!(
            hashes.contains(&key.hash().0) && position > after,
            "the peer sent a record that is out of order or outside the partition"
        );
        after.clone_from(&position);
        let bytes = (position.len() + state.len()) as u64;
        match local.remove(&position) {
            None => {
                let effect =
                    RecordEffect::of_insertion(garbage, (&position, &state), &decoded, page.effects.last());
                page.effects.push(effect);
                page.absent.push((position, state));
                page.absent_bytes += bytes;
            }
            Some(own)
                if own != state
                    && KeyState::decode(own.clone()).is_ok_and(|own| has_changes_for(&decoded, &own)) =>
            {
                page.merges.push((key, decoded));
                page.merge_bytes += bytes;
            }
            Some(_) => known_bytes += bytes,
        }
    }
    Ok((known_bytes <= 3 * (page.absent_bytes + page.merge_bytes)).then_some(page))
}

fn parse_record(position: Bytes, state: Bytes) -> anyhow::Result<(DataKey, KeyState)> {
    let key = DataKey::parse(position).context("failed to parse a storage key")?;
    let state = KeyState::decode(state).context("failed to decode a record")?;
    Ok((key, state))
}
