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

/// The bit of a hash that marks an adopted value.
const ADOPTED: u64 = 1;

/// Hashes of the keys and values that this import has stored or adopted.
#[derive(Debug, Default)]
pub(super) struct OwnValues {
    hasher: RandomState,
    hashes: RefCell<HashSet<u64>>,
}

impl OwnValues {
    pub(super) fn insert(&self, key: &[u8], value: &[u8]) {
        self.add(key, value, 0);
    }

    pub(super) fn adopt(&self, key: &[u8], value: &[u8]) {
        self.add(key, value, ADOPTED);
    }

    fn add(&self, key: &[u8], value: &[u8], mark: u64) {
        if !self.is_full() && !self.has(key, value) {
            self.hashes.borrow_mut().insert(self.hash(key, value) | mark);
        }
    }

    fn hash(&self, key: &[u8], value: &[u8]) -> u64 {
        self.hasher.hash_one((key, value)) & !ADOPTED
    }

    pub(super) fn insert_typed(&self, key: &[u8], value: &Typed) {
        self.insert(key, &encode(value));
    }

    pub(super) fn is_full(&self) -> bool {
        self.hashes.borrow().len() >= OWN_VALUES_MAX
    }

    pub(super) fn has(&self, key: &[u8], value: &[u8]) -> bool {
        self.hashes.borrow().contains(&self.hash(key, value)) || self.is_adopted(key, value)
    }

    pub(super) fn is_adopted(&self, key: &[u8], value: &[u8]) -> bool {
        self.hashes.borrow().contains(&(self.hash(key, value) | ADOPTED))
    }

    /// Returns true if this import has stored or adopted all values that a read of `key` has found.
    pub(super) fn has_all(&self, key: &[u8], found: &Found) -> bool {
        let has = |value: &[u8]| self.has(key, value);
        found.values().all(|value| has(value)) && found.typed.iter().all(|value| has(&encode(value)))
    }
}

fn encode(value: &Typed) -> Vec<u8> {
    serde_json::Value::from(to_json(value)).to_string().into_bytes()
}
