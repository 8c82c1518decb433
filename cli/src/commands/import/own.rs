//! Remembers the values that an import has stored, to distinguish them from the application's values. Later
//! records of the same import may change a key as long as it has only such values. A value that was already
//! there counts as stored, so that an interrupted import can be repeated.

use std::{
    cell::RefCell,
    collections::HashSet,
    hash::{BuildHasher as _, RandomState},
};

use dynamo_client::{Found, Typed};

use crate::formats::typed::to_json;

/// Maximum number of values to remember, using about 150 MB. Later values count as the application's.
pub(super) const OWN_VALUES_MAX: usize = 14_000_000;

/// Hashes of the keys and values that this import has stored.
#[derive(Debug, Default)]
pub(super) struct OwnValues {
    hasher: RandomState,
    hashes: RefCell<HashSet<u64>>,
}

impl OwnValues {
    pub(super) fn insert(&self, key: &[u8], value: &[u8]) {
        if !self.is_full() {
            self.hashes
                .borrow_mut()
                .insert(self.hasher.hash_one((key, value)));
        }
    }

    pub(super) fn insert_typed(&self, key: &[u8], value: &Typed) {
        self.insert(key, &encode(value));
    }

    pub(super) fn is_full(&self) -> bool {
        self.hashes.borrow().len() >= OWN_VALUES_MAX
    }

    pub(super) fn has(&self, key: &[u8], value: &[u8]) -> bool {
        self.hashes.borrow().contains(&self.hasher.hash_one((key, value)))
    }

    /// Returns true if this import has stored all values that a read of `key` has found.
    pub(super) fn has_all(&self, key: &[u8], found: &Found) -> bool {
        let has = |value: &[u8]| self.has(key, value);
        found.values().all(|value| has(value)) && found.typed.iter().all(|value| has(&encode(value)))
    }
}

fn encode(value: &Typed) -> Vec<u8> {
    serde_json::Value::from(to_json(value)).to_string().into_bytes()
}
