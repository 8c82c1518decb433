//! Creates a key with several siblings so that an interruption can be detected.
//!
//! A key with only some of its siblings is either unfinished, or the application has resolved its conflict. To
//! distinguish the two, the first sibling is created with a provisional expiry, and gets its own expiry once the
//! other siblings are stored.

use dynamo_client::{Context, PutEntry, Value, WriteOptions};
use dynamo_core::bucket::NO_EXPIRY_MS;

use super::store::{Loader, Outcome, Put, failed};
use crate::formats::Plain;

/// The provisional expiry of a value that does not expire: the year 3000, in Unix milliseconds.
const DISTANT_EXPIRY_MS: u64 = 32_503_680_000_000;

pub(super) fn provisional_expiry_ms(first: &Plain) -> u64 {
    match first.expires_at_ms {
        None | Some(NO_EXPIRY_MS) => DISTANT_EXPIRY_MS,
        Some(at_ms) => at_ms + 1,
    }
}

/// Returns true if `stored` has the provisional first sibling of `records`, and no value of the application.
pub(super) fn is_unfinished(stored: &[Value], records: &[&Plain]) -> bool {
    let [first, _, ..] = records else {
        return false;
    };
    let is_provisional = |stored: &Value| {
        stored.value == first.value && stored.expires_at_ms == Some(provisional_expiry_ms(first))
    };
    let is_record = |stored: &Value| records.iter().any(|record| record.value == stored.value);
    stored.iter().any(is_provisional) && stored.iter().all(is_record)
}

impl Loader<'_> {
    /// Replaces the provisional sibling of each key whose other values were all stored. Each key is given with
    /// its first value and the context of the provisional write.
    pub(super) async fn finish_siblings(&self, mut keys: Vec<(Put<'_>, Context)>, outcomes: &mut [Outcome]) {
        keys.retain(|(first, _)| matches!(outcomes[first.index], Outcome::Stored));
        let entries = keys.iter().map(|(first, context)| {
            let Put { key, plain, .. } = *first;
            let entry = PutEntry {
                key: key.clone(),
                value: plain.value.clone(),
                context: context.clone(),
                op_id: Some(rand::random()),
            };
            (entry, plain.expires_at_ms)
        });
        let (entries, options): (Vec<_>, _) = (entries.collect(), WriteOptions::default());
        let write = async |entries| self.client.batch_put_until(entries, &options).await;
        let results = self.throttle.retry(&entries, self.on_retry, write).await;
        for ((first, _), result) in keys.iter().zip(results) {
            if let Err(error) = result {
                outcomes[first.index] = failed(first.key, &error);
            }
        }
    }
}
