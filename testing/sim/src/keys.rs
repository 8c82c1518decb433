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

const MIXED_KINDS: [Conflict; 8] = [
    Conflict::Siblings,
    Conflict::Lww,
    Conflict::Register,
    Conflict::Counter,
    Conflict::Counter,
    Conflict::Set,
    Conflict::Set,
    Conflict::Map,
];

/// In runs with leases, one in this many mixed keys is also a lease.
const MIXED_KEYS_PER_LEASE: usize = 4;

/// The model that a key's operations are checked against. Keys of all models share the same buckets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum KeyModel {
    /// Unconditional writes, whose dots are tracked in the [ledger](crate::ledger).
    Ledger,
    /// Conditional writes only, which must form a [linearizable history](crate::register).
    Register,
    /// Writes of every kind, which are checked by their [effects](crate::mixed_history).
    Mixed,
}

#[derive(Clone, Debug)]
pub struct KeyInfo {
    pub storage_key: DataKey,
    /// The conflict rule of the key's bucket. The bucket is named after the rule.
    pub conflict: Conflict,
    pub model: KeyModel,
    /// Clients also compete for this mixed key as a [lease](crate::clients::leases). All its values expire during
    /// the run.
    pub is_lease: bool,
}

/// All keys of a run, ordered by their model. The ledger's keys of the `siblings` bucket come first.
#[derive(Clone, Debug)]
pub struct SimulatedKeys(Vec<KeyInfo>);

impl SimulatedKeys {
    pub fn new(knobs: &Knobs) -> Self {
        let mut rng = Rng::new(knobs.seed, "keys");
        let first_register = knobs.keys + knobs.other_keys;
        let first_mixed = first_register + knobs.conditional_keys;
        let info = |key: KeyIx| {
            let (model, kinds): (_, &[Conflict]) = match key {
                _ if key >= first_mixed => (KeyModel::Mixed, &MIXED_KINDS),
                _ if key >= first_register => (KeyModel::Register, &[Conflict::Siblings, Conflict::Lww]),
                _ if key > knobs.keys => (KeyModel::Ledger, &OTHER_KINDS),
                _ if key == knobs.keys => (KeyModel::Ledger, &[Conflict::Lww]),
                _ => (KeyModel::Ledger, &[Conflict::Siblings]),
            };
            let conflict = kinds[if kinds.len() > 1 {
                rng.index(kinds.len())
            } else {
                0
            }];
            let bucket = format!("{conflict:?}").to_lowercase();
            let storage_key = DataKey::new(&bucket, key.to_string().as_bytes()).ok()?;
            Some(KeyInfo {
                storage_key,
                conflict,
                model,
                is_lease: knobs.leases
                    && key > first_mixed
                    && (key - first_mixed) % MIXED_KEYS_PER_LEASE == 1,
            })
        };
        Self((0..first_mixed + knobs.mixed_keys).filter_map(info).collect())
    }

    pub fn get(&self, key: KeyIx) -> &KeyInfo {
        &self.0[key]
    }

    pub fn find(&self, storage_key: &DataKey) -> Option<KeyIx> {
        let key: KeyIx = str::from_utf8(&storage_key.key()).ok()?.parse().ok()?;
        (self.0.get(key)?.storage_key == *storage_key).then_some(key)
    }

    pub fn with_model(&self, model: KeyModel) -> Range<KeyIx> {
        self.0.partition_point(|key| key.model < model)..self.0.partition_point(|key| key.model <= model)
    }

    pub fn all(&self) -> Range<KeyIx> {
        0..self.0.len()
    }
}
