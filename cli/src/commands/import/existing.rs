//! Decides how a command that keeps existing keys treats a key that exists. No I/O.

use dynamo_client::Found;
use dynamo_core::bucket::NO_EXPIRY_MS;

use super::typed::{
    canonical,
    combine::{convert, data_type_of},
};
use crate::formats::{Content, Plain};

/// The relation between the stored values of a key and its desired values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    /// The key has only values that a change in the input has superseded, so the change applies.
    Outdated,
    /// The key has other values, which the application may have written.
    Different,
}

/// Compares the plain values that a read has `found` with the `desired` values.
pub(super) fn compare(found: &Found, desired: &[&Plain], superseded: &[Content]) -> Comparison {
    let is_stored = |plain: &&Plain| found.values().any(|value| *value == plain.value);
    let is_desired = |value| desired.iter().any(|plain| plain.value == value);
    if desired.iter().all(is_stored) && found.values().all(is_desired) {
        Comparison::Equal
    } else if has_only(found, superseded) {
        Comparison::Outdated
    } else {
        Comparison::Different
    }
}

/// Returns true if each value of an existing key is one of `contents`.
pub(super) fn has_only(found: &Found, contents: &[Content]) -> bool {
    let has_plain = |value| {
        let mut all = contents.iter();
        all.any(|content| matches!(content, Content::Plain(plain) if plain.value == value))
    };
    let has_typed = |stored| {
        let (data_type, stored) = (data_type_of(stored), canonical(stored));
        let mut all = contents
            .iter()
            .filter_map(|content| convert(content, data_type).ok());
        all.any(|value| canonical(&value) == stored)
    };
    !found.is_absent() && found.values().all(has_plain) && found.typed.iter().all(has_typed)
}

/// Returns true if a record has a later expiry than its stored copy, or has none and so restarts the TTL.
pub(super) fn extends_expiry(stored_ms: Option<u64>, record_ms: Option<u64>) -> bool {
    stored_ms.is_some_and(|stored_ms| record_ms.is_none_or(|at_ms| at_ms > stored_ms))
}

/// Returns the expiry with which to write a kept value again. `offered_ms` comes from the record or from a
/// restarted TTL.
pub(super) fn extended_expiry_ms(stored_ms: Option<u64>, offered_ms: Option<u64>) -> Option<u64> {
    offered_ms
        .map(|at_ms| at_ms.max(stored_ms.unwrap_or(NO_EXPIRY_MS)))
        .or(stored_ms)
}

/// Compares a stored expiry with a record's. Nodes report [`NO_EXPIRY_MS`] as no expiry.
pub(super) fn is_same_expiry(stored_ms: Option<u64>, record_ms: Option<u64>) -> bool {
    stored_ms.unwrap_or(NO_EXPIRY_MS) == record_ms.unwrap_or(NO_EXPIRY_MS)
}
