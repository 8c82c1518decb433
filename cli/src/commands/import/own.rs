//! Remembers the values that an import has stored, to distinguish them from the application's values. Later
//! records of the same import may change a key as long as it has only such values. A value of the input that
//! was already there is *adopted*: it comes from an interrupted import or from the application.

use std::{
    cell::RefCell,
    collections::HashSet,
    hash::{BuildHasher as _, RandomState},
};

use dynamo_client::{Found, Typed};

use crate::formats::typed::to_json;

/// Maximum number of values to remember, using about 150 MB. Later values count as the application's.
pub(super) const OWN_VALUES_MAX: usize = 14_000_000;

/// The origin of a value, which replaces the two lowest bits of its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Provenance {
    Written,
    Adopted,
    /// Adopted by a record that has an expiry.
    AdoptedExpiring,
}

/// Hashes of the keys and values that this import has stored or adopted.
#[derive(Debug, Default)]
pub(super) struct OwnValues {
    hasher: RandomState,
    hashes: RefCell<HashSet<u64>>,
}

impl OwnValues {
    /// Remembers a value. The first provenance of a value is permanent.
    pub(super) fn insert(&self, key: &[u8], value: &[u8], provenance: Provenance) {
        if !self.is_full() && !self.has(key, value) {
            self.hashes
                .borrow_mut()
                .insert(self.hash(key, value) | provenance as u64);
        }
    }

    pub(super) fn insert_typed(&self, key: &[u8], value: &Typed, provenance: Provenance) {
        self.insert(key, &encode(value), provenance);
    }

    pub(super) fn is_full(&self) -> bool {
        self.hashes.borrow().len() >= OWN_VALUES_MAX
    }

    pub(super) fn provenance(&self, key: &[u8], value: &[u8]) -> Option<Provenance> {
        let (hashes, hash) = (self.hashes.borrow(), self.hash(key, value));
        [
            Provenance::Written,
            Provenance::Adopted,
            Provenance::AdoptedExpiring,
        ]
        .into_iter()
        .find(|provenance| hashes.contains(&(hash | *provenance as u64)))
    }

    pub(super) fn typed_provenance(&self, key: &[u8], value: &Typed) -> Option<Provenance> {
        self.provenance(key, &encode(value))
    }

    pub(super) fn has(&self, key: &[u8], value: &[u8]) -> bool {
        self.provenance(key, value).is_some()
    }

    /// Returns true if this import has stored or adopted all values that a read of `key` has found.
    pub(super) fn has_all(&self, key: &[u8], found: &Found) -> bool {
        let has = |value: &[u8]| self.has(key, value);
        found.values().all(|value| has(value)) && found.typed.iter().all(|value| has(&encode(value)))
    }

    fn hash(&self, key: &[u8], value: &[u8]) -> u64 {
        self.hasher.hash_one((key, value)) << 2
    }
}

impl Provenance {
    pub(super) fn adopted(record_expiry_ms: Option<u64>) -> Self {
        record_expiry_ms.map_or(Self::Adopted, |_| Self::AdoptedExpiring)
    }

    /// Returns true if a later record with an adopted value shortens or removes its expiry. An import does
    /// neither to an existing key.
    pub(super) fn has_expiry_conflict(self, stored_ms: Option<u64>, record_ms: Option<u64>) -> bool {
        match record_ms {
            Some(at_ms) => self != Self::Written && stored_ms.is_none_or(|stored_ms| at_ms < stored_ms),
            None => self == Self::AdoptedExpiring && stored_ms.is_some(),
        }
    }
}

fn encode(value: &Typed) -> Vec<u8> {
    serde_json::Value::from(to_json(value)).to_string().into_bytes()
}
