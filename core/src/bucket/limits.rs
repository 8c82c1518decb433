//! The rules of a bucket's request rate limit and storage quota.
//!
//! Both limits apply to the whole cluster, but each node enforces them from local information alone. A node
//! admits its share of the rate ([`TokenBucket`]), and extrapolates the bucket's size from its own records
//! ([`StoredSize`]).

use std::time::Duration;

use bytes::Bytes;

use crate::wire::{Reader, put_varint};

/// A bucket that has been idle may send the requests of this many seconds at once.
const BURST_SECONDS: f64 = 1.0;
/// The longest time for which a request waits for its bucket's rate limit.
pub const RATE_DELAY_MAX: Duration = Duration::from_secs(1);
/// Maximum number of one bucket's requests that wait for the rate limit on one node.
pub const RATE_WAITERS_MAX: u32 = 1024;
/// The number of standard errors that is subtracted from the estimate of a bucket's size.
const STANDARD_ERRORS: f64 = 2.0;

/// The limits of one bucket. The default value limits nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BucketLimits {
    /// Client requests per second across the cluster; 0 means unlimited.
    pub requests_per_second: u64,
    /// The size of one replica of the bucket's records, from which writes are rejected; 0 means unlimited.
    pub storage_bytes: u64,
}

impl BucketLimits {
    pub fn is_unlimited(self) -> bool {
        self == Self::default()
    }

    /// Encodes the limits as two varints, or as nothing if there is no limit.
    pub(crate) fn encode(self) -> Bytes {
        let mut out = Vec::new();
        if !self.is_unlimited() {
            put_varint(&mut out, self.requests_per_second);
            put_varint(&mut out, self.storage_bytes);
        }
        out.into()
    }

    /// Decodes the limits. A missing field is unlimited, and fields that a newer release appends are ignored.
    pub(crate) fn decode(bytes: Bytes) -> Self {
        let mut reader = Reader::new(bytes);
        Self {
            requests_per_second: reader.varint().unwrap_or(0),
            storage_bytes: reader.varint().unwrap_or(0),
        }
    }
}

/// A token bucket that can go into debt, so that excess requests are delayed in order of arrival. A new token
/// bucket is full.
#[derive(Debug, Clone, Copy, Default)]
pub struct TokenBucket {
    /// The tokens that were taken and are not refilled yet.
    taken: f64,
    updated_at: Duration,
}

impl TokenBucket {
    /// Takes a token, and returns the time for which the request must wait. `rate` is the positive number of
    /// tokens per second, and `now` is the time since any fixed instant.
    ///
    /// Returns `None` and takes no token if the wait would exceed `delay_max` or [`RATE_DELAY_MAX`], or if
    /// [`RATE_WAITERS_MAX`] requests are waiting.
    pub fn take(&mut self, rate: f64, now: Duration, delay_max: Duration) -> Option<Duration> {
        let capacity = (rate * BURST_SECONDS).max(1.0);
        let refilled = now.saturating_sub(self.updated_at).as_secs_f64() * rate;
        // The cap cancels the debt from a previous, higher rate.
        self.taken = (self.taken - refilled).clamp(0.0, capacity + rate * RATE_DELAY_MAX.as_secs_f64());
        self.updated_at = self.updated_at.max(now);
        let debt = (self.taken + 1.0 - capacity).max(0.0);
        let delay_s = debt / rate;
        if delay_s > delay_max.min(RATE_DELAY_MAX).as_secs_f64() || debt > f64::from(RATE_WAITERS_MAX) {
            return None;
        }
        self.taken += 1.0;
        Duration::try_from_secs_f64(delay_s).ok()
    }
}

/// The size of one bucket's records on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoredSize {
    bytes: u64,
    /// The sum of the squares of the records' sizes, which determines the error of an extrapolation.
    squares: u128,
}

impl StoredSize {
    pub fn bytes(self) -> u64 {
        self.bytes
    }

    /// Appends the encoding to `out`: the bytes as a varint, and the sum of squares in 16 bytes.
    pub fn encode(self, out: &mut Vec<u8>) {
        put_varint(out, self.bytes);
        out.extend(self.squares.to_be_bytes());
    }

    /// Reverses [`encode`](Self::encode).
    ///
    /// # Errors
    /// If the input is truncated.
    pub fn decode(reader: &mut Reader) -> Result<Self, crate::wire::DecodeError> {
        Ok(Self {
            bytes: reader.varint()?,
            squares: u128::from_be_bytes(reader.array()?),
        })
    }

    /// Returns the size of the records of both buckets.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            squares: self.squares + other.squares,
        }
    }

    /// Reverses a [merge](Self::merge) with `part`.
    #[must_use]
    pub fn without(self, part: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(part.bytes),
            squares: self.squares.saturating_sub(part.squares),
        }
    }

    /// Accounts for a record whose size changes from `old` to `new` bytes. An absent record has size 0.
    pub fn replace(&mut self, old: u64, new: u64) {
        self.bytes = self.bytes.saturating_sub(old) + new;
        self.squares = self.squares.saturating_sub(u128::from(old).pow(2)) + u128::from(new).pow(2);
    }

    /// Estimates the size of one replica of the whole bucket, given that the node stores `share` (0 to 1) of
    /// all partitions.
    ///
    /// The node's records are a random sample of the bucket, so the result is the lower end of a confidence
    /// interval. A few large records that happen to be on this node therefore do not exhaust the quota. The
    /// result is exact if `share` is 1, and never less than the local size.
    pub fn estimate_bucket_bytes(self, share: f64) -> u64 {
        if share <= 0.0 || share >= 1.0 {
            return self.bytes;
        }
        let error = ((1.0 - share) * self.squares as f64).sqrt();
        let estimate = (self.bytes as f64 - STANDARD_ERRORS * error) / share;
        self.bytes.max(estimate as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::KeyHash;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn limits_have_a_stable_encoding() {
        let limits = BucketLimits {
            requests_per_second: 5,
            storage_bytes: 300,
        };
        assert_eq!(limits.encode()[..], [5, 0xac, 2]);
        assert_eq!(BucketLimits::decode(vec![5, 0xac, 2, 9].into()), limits);
        assert!(BucketLimits::default().encode().is_empty());
        assert!(BucketLimits::decode(Bytes::new()).is_unlimited());
    }

    #[test]
    fn excess_requests_are_delayed_and_then_rejected() {
        let mut tokens = TokenBucket::default();
        let delays: Vec<_> = (0..10).map(|_| tokens.take(4.0, ms(0), ms(5000))).collect();
        let admitted = [0, 0, 0, 0, 250, 500, 750, 1000].map(|delay| Some(ms(delay)));
        assert_eq!((&delays[..8], &delays[8..]), (&admitted[..], &[None; 2][..]));
        assert_eq!(tokens.take(4.0, ms(500), ms(700)), None, "the deadline is nearer");
        assert_eq!(tokens.take(4.0, ms(500), ms(750)), Some(ms(750)));
    }

    #[test]
    fn sustained_load_is_admitted_at_the_rate() {
        for rate in [0.25, 10.0, 300.0] {
            let mut tokens = TokenBucket::default();
            let admitted = (0..100_000).filter_map(|now| tokens.take(rate, ms(now), ms(0)));
            let expected = rate * 100.0 + rate.max(1.0);
            assert!((admitted.count() as f64 - expected).abs() <= 2.0, "{rate}");
        }
    }

    #[test]
    fn waiting_requests_are_bounded_and_a_lower_rate_cancels_their_debt() {
        let mut tokens = TokenBucket::default();
        let delays = std::iter::from_fn(|| tokens.take(10_000.0, ms(0), ms(1000)));
        assert_eq!(
            delays.filter(|delay| !delay.is_zero()).count(),
            RATE_WAITERS_MAX as usize
        );
        assert_eq!(tokens.take(1.0, ms(0), ms(1000)), None);
        assert_eq!(tokens.take(1.0, ms(2000), ms(1000)), Some(ms(0)));
    }

    #[test]
    fn single_large_record_is_not_extrapolated() {
        let mut size = StoredSize::default();
        size.replace(0, 1 << 20);
        for share in [0.0, 0.01, 0.3, 0.75, 0.99, 1.0] {
            assert_eq!(size.estimate_bucket_bytes(share), 1 << 20, "{share}");
        }
        size.replace(1 << 20, 0);
        assert_eq!(size, StoredSize::default());
    }

    /// Checks the accuracy that `docs/data.md` states.
    #[test]
    fn estimate_is_rarely_too_high_and_improves_with_the_number_of_keys() {
        for (keys, share, excess_percent) in [(100_u64, 0.3, 36), (10_000, 0.3, 3), (10_000, 0.03, 12)] {
            let estimate = |bucket: u32| {
                let mut size = StoredSize::default();
                let hashes = (0..keys).map(|key| KeyHash::of(&bucket.to_string(), &key.to_be_bytes()));
                for _ in hashes.filter(|hash| (hash.0 as f64) < share * u64::MAX as f64) {
                    size.replace(0, 1000);
                }
                size.estimate_bucket_bytes(share)
            };
            let mut estimates: Vec<u64> = (0..40).map(estimate).collect();
            estimates.sort_unstable();
            assert!(estimates[35] < keys * 1000, "{estimates:?}");
            let shortfall_percent = 100 - estimates[20] / (keys * 10);
            assert!(shortfall_percent <= excess_percent * 3 / 2, "{estimates:?}");
        }
    }
}
