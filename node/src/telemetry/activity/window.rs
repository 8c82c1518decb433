//! The requests of one period.

use std::{collections::BTreeMap, hash::Hash};

use bytes::Bytes;
use datasketches::frequencies::{ErrorType, FrequentItemsSketch};
use dynamo_core::{bucket::BUCKETS_MAX, types::KeyHash};
use dynamo_proto::admin::{BucketActivity, ClientActivity, ErrorRate, KeyActivity, TopResponse};

use super::{FinishedRequest, OTHER_BUCKETS, largest::LargestKeys};

/// The slots of a sketch. A count is too low by at most 3.5 / slots of all requests, which is 0.34 %
/// (`FrequentItemsSketch::epsilon_for_max_map_size` in the `datasketches` crate).
const SKETCH_SLOTS: usize = 1024;
/// The length after which a tracked key is cut off.
const KEY_PREFIX_BYTES: usize = 256;

/// A key as `dynamoctl top` shows it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct TrackedKey {
    hash: u64,
    bucket: String,
    prefix: Bytes,
}

#[derive(Default)]
pub(super) struct ActivityWindow {
    buckets: BTreeMap<String, BucketTotals>,
    clients: Sketch<String>,
    keys: Sketch<TrackedKey>,
    large_keys: LargestKeys,
    sibling_keys: LargestKeys,
}

#[derive(Default)]
struct BucketTotals {
    requests: u64,
    writes: u64,
    /// The number of failed requests, by reason.
    errors: BTreeMap<&'static str, u64>,
    bytes: u64,
    latency_us: u64,
    queue_us: u64,
}

/// The most frequent items of a stream.
struct Sketch<T>(FrequentItemsSketch<T>);

impl<T: Eq + Hash> Default for Sketch<T> {
    #[expect(clippy::expect_used, reason = "the size is a valid constant")]
    fn default() -> Self {
        Self(FrequentItemsSketch::new(SKETCH_SLOTS).expect("the number of slots is a power of two"))
    }
}

impl<T: Eq + Hash + Clone> Sketch<T> {
    /// Returns the items with their lowest possible rate, so that no item of a uniform load looks frequent.
    fn rates(&self, seconds: f64) -> impl Iterator<Item = (T, f64)> {
        let rows = self.0.frequent_items(ErrorType::NoFalseNegatives).into_iter();
        rows.map(move |row| (row.item().clone(), row.lower_bound() as f64 / seconds))
    }
}

impl TrackedKey {
    pub(super) fn new(bucket: &str, key: &[u8]) -> Self {
        Self {
            hash: KeyHash::of(bucket, key).0,
            bucket: bucket.to_owned(),
            // A copy, because the key may share its buffer with the request's value.
            prefix: Bytes::copy_from_slice(&key[..key.len().min(KEY_PREFIX_BYTES)]),
        }
    }

    fn to_proto(&self) -> KeyActivity {
        KeyActivity {
            bucket: self.bucket.clone(),
            key: Some(self.prefix.clone()),
            key_hash: self.hash,
            ..KeyActivity::default()
        }
    }
}

impl BucketTotals {
    fn add(&mut self, request: &FinishedRequest<'_>) {
        self.requests += 1;
        self.writes += u64::from(request.is_write);
        if request.has_failed {
            *self.errors.entry(request.result).or_default() += 1;
        }
        self.bytes += request.request_bytes + request.response_bytes;
        self.latency_us += request.latency.as_micros() as u64;
        self.queue_us += request.queue_time.as_micros() as u64;
    }

    fn error_rates(&self, seconds: f64) -> Vec<ErrorRate> {
        let rates = self.errors.iter().map(|(reason, count)| ErrorRate {
            reason: (*reason).to_owned(),
            requests_per_second: *count as f64 / seconds,
        });
        rates.collect()
    }
}

impl ActivityWindow {
    /// Updates the statistics that are exact.
    pub(super) fn count(&mut self, request: &FinishedRequest<'_>) {
        if let Some(totals) = self.buckets.get_mut(request.bucket) {
            totals.add(request);
        } else {
            let has_slot = self.buckets.len() < BUCKETS_MAX;
            let name = if has_slot { request.bucket } else { OTHER_BUCKETS };
            self.buckets.entry(name.to_owned()).or_default().add(request);
        }
        // The value of a failed write may never have been stored.
        if request.key.is_empty() || request.has_failed {
            return;
        }
        let bytes = request.request_bytes.max(request.response_bytes);
        self.large_keys.offer(request.bucket, request.key, bytes);
        if request.siblings > 1 {
            self.sibling_keys
                .offer(request.bucket, request.key, request.siblings);
        }
    }

    /// Updates the sketches with a request that stands for `weight` requests.
    pub(super) fn sample(&mut self, request: &FinishedRequest<'_>, client: String, weight: u64) {
        self.clients.0.update_with_weight(client, weight);
        if !request.key.is_empty() {
            let key = TrackedKey::new(request.bucket, request.key);
            self.keys.0.update_with_weight(key, weight);
        }
    }

    pub(super) fn requests(&self) -> u64 {
        self.buckets.values().map(|totals| totals.requests).sum()
    }

    /// Returns unsorted lists, with the rates at which the requests would have arrived over `seconds`.
    pub(super) fn top(&self, seconds: f64) -> TopResponse {
        let buckets = self.buckets.iter().map(|(bucket, totals)| BucketActivity {
            bucket: bucket.clone(),
            requests_per_second: totals.requests as f64 / seconds,
            writes_per_second: totals.writes as f64 / seconds,
            errors_per_second: totals.errors.values().sum::<u64>() as f64 / seconds,
            errors: totals.error_rates(seconds),
            bytes_per_second: totals.bytes as f64 / seconds,
            latency_mean_us: totals.latency_us / totals.requests,
            queue_mean_us: totals.queue_us / totals.requests,
        });
        let clients = self.clients.rates(seconds).map(|(client, rate)| ClientActivity {
            client,
            requests_per_second: rate,
        });
        let hot_keys = self.keys.rates(seconds).map(|(key, rate)| KeyActivity {
            requests_per_second: rate,
            ..key.to_proto()
        });
        let large_keys = self.large_keys.iter().map(|(bytes, key)| KeyActivity {
            value_bytes: *bytes,
            ..key.to_proto()
        });
        let sibling_keys = self.sibling_keys.iter().map(|(siblings, key)| KeyActivity {
            siblings: *siblings as u32,
            ..key.to_proto()
        });
        TopResponse {
            buckets: buckets.collect(),
            clients: clients.collect(),
            hot_keys: hot_keys.collect(),
            large_keys: large_keys.collect(),
            sibling_keys: sibling_keys.collect(),
            ..TopResponse::default()
        }
    }
}
