//! Combines the activity of several periods or nodes.

use std::collections::{BTreeMap, btree_map::Entry};

use dynamo_proto::admin::{BucketActivity, KeyActivity, TopResponse};

/// Adds up the rates of `parts`, and returns the `limit` largest entries of each list.
pub(crate) fn merge(parts: impl IntoIterator<Item = TopResponse>, limit: usize) -> TopResponse {
    let mut all = TopResponse::default();
    for part in parts {
        all.nodes.extend(part.nodes);
        all.buckets.extend(part.buckets);
        all.clients.extend(part.clients);
        all.hot_keys.extend(part.hot_keys);
        all.large_keys.extend(part.large_keys);
        all.sibling_keys.extend(part.sibling_keys);
    }
    let buckets = combine(all.buckets, |entry| entry.bucket.clone(), add_bucket);
    let clients = combine(
        all.clients,
        |entry| entry.client.clone(),
        |sum, entry| sum.requests_per_second += entry.requests_per_second,
    );
    let keys = |entries| combine(entries, |entry: &KeyActivity| entry.key_hash, add_key);
    TopResponse {
        nodes: all.nodes,
        missing: Vec::new(),
        buckets: largest(buckets, limit, |entry| entry.requests_per_second),
        clients: largest(clients, limit, |entry| entry.requests_per_second),
        hot_keys: largest(keys(all.hot_keys), limit, |entry| entry.requests_per_second),
        large_keys: largest(keys(all.large_keys), limit, |entry| entry.value_bytes as f64),
        sibling_keys: largest(keys(all.sibling_keys), limit, |entry| entry.siblings.into()),
    }
}

/// Folds the entries that have the same ID into one.
fn combine<T, I: Ord>(entries: Vec<T>, id: impl Fn(&T) -> I, add: impl Fn(&mut T, &T)) -> Vec<T> {
    let mut sums = BTreeMap::new();
    for entry in entries {
        match sums.entry(id(&entry)) {
            Entry::Occupied(mut sum) => add(sum.get_mut(), &entry),
            Entry::Vacant(slot) => drop(slot.insert(entry)),
        }
    }
    sums.into_values().collect()
}

fn largest<T>(mut entries: Vec<T>, limit: usize, measure: impl Fn(&T) -> f64) -> Vec<T> {
    entries.sort_by(|a, b| measure(b).total_cmp(&measure(a)));
    entries.truncate(limit);
    entries
}

fn add_bucket(sum: &mut BucketActivity, entry: &BucketActivity) {
    sum.requests_per_second += entry.requests_per_second;
    sum.writes_per_second += entry.writes_per_second;
    sum.errors_per_second += entry.errors_per_second;
    sum.errors = combine(
        [sum.errors.as_slice(), entry.errors.as_slice()].concat(),
        |error| error.reason.clone(),
        |total, error| total.requests_per_second += error.requests_per_second,
    );
    sum.bytes_per_second += entry.bytes_per_second;
    let share = entry.requests_per_second / sum.requests_per_second;
    let mean = |sum: u64, entry: u64| (sum as f64 * (1.0 - share) + entry as f64 * share).round() as u64;
    sum.latency_mean_us = mean(sum.latency_mean_us, entry.latency_mean_us);
    sum.queue_mean_us = mean(sum.queue_mean_us, entry.queue_mean_us);
}

fn add_key(sum: &mut KeyActivity, entry: &KeyActivity) {
    sum.requests_per_second += entry.requests_per_second;
    sum.value_bytes = sum.value_bytes.max(entry.value_bytes);
    sum.siblings = sum.siblings.max(entry.siblings);
}
