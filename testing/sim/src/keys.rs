//! The keys of a run. The set is fixed at the start, and the simulator identifies each key by its index.

use std::ops::Range;

use dynamo_core::bucket::Conflict;
use dynamo_storage::DataKey;

use crate::{Knobs, rng::Rng};

/// Index into [`SimulatedKeys`].
pub type KeyIx = usize;

const OTHER_KINDS: [Conflict; 7] = [
    Conflict::Lww,
    Conflict::Lww,
    Conflict::Counter,
    Conflict::Set,
    Conflict::Map,
    Conflict::Flag,
    Conflict::Register,
];

#[derive(Clone, Debug)]
pub struct KeyInfo {
    pub storage_key: DataKey,
    /// The conflict rule of the key's bucket. The bucket is named after the rule.
    pub conflict: Conflict,
    /// The key is written only conditionally. It has a [history](crate::register) instead of ledger entries.
    pub is_conditional: bool,
}

/// All keys of a run: first those of the `siblings` bucket, then those of the other buckets, then the
/// conditionally written keys.
#[derive(Clone, Debug)]
pub struct SimulatedKeys(Vec<KeyInfo>);

impl SimulatedKeys {
    pub fn new(knobs: &Knobs) -> Self {
        let mut rng = Rng::new(knobs.seed, "keys");
        let info = |key: KeyIx| {
            let is_conditional = key >= knobs.keys + knobs.other_keys;
            let conflict = match key.checked_sub(knobs.keys) {
                Some(_) if is_conditional => [Conflict::Siblings, Conflict::Lww][rng.index(2)],
                None => Conflict::Siblings,
                Some(0) => Conflict::Lww,
                Some(_) => OTHER_KINDS[rng.index(OTHER_KINDS.len())],
            };
            let prefix = if is_conditional { "conditional-" } else { "" };
            let bucket = format!("{prefix}{conflict:?}").to_lowercase();
            let storage_key = DataKey::new(&bucket, key.to_string().as_bytes()).ok()?;
            Some(KeyInfo {
                storage_key,
                conflict,
                is_conditional,
            })
        };
        let count = knobs.keys + knobs.other_keys + knobs.conditional_keys;
        Self((0..count).filter_map(info).collect())
    }

    pub fn get(&self, key: KeyIx) -> &KeyInfo {
        &self.0[key]
    }

    pub fn find(&self, storage_key: &DataKey) -> Option<KeyIx> {
        let key: KeyIx = str::from_utf8(&storage_key.key()).ok()?.parse().ok()?;
        (self.0.get(key)?.storage_key == *storage_key).then_some(key)
    }

    /// Returns the keys that are written only conditionally.
    pub fn conditional(&self) -> Range<KeyIx> {
        self.0.partition_point(|key| !key.is_conditional)..self.0.len()
    }

    pub fn all(&self) -> Range<KeyIx> {
        0..self.0.len()
    }
}
