//! Histograms of client latencies.

/// Length of the sliding window over which the p99 latency of client requests is computed.
pub const WINDOW_MS: u64 = 60_000;
const SLOTS: usize = 12;
const SLOT_MS: u64 = WINDOW_MS / SLOTS as u64;
/// Histogram buckets per doubling of the latency.
const PER_OCTAVE: u32 = 4;
const BUCKETS: usize = 128;

/// The number of requests in each latency bucket.
#[derive(Debug, Clone, Copy)]
pub(super) struct Histogram([u32; BUCKETS]);

impl Default for Histogram {
    fn default() -> Self {
        Self([0; BUCKETS])
    }
}

impl Histogram {
    pub(super) fn add(&mut self, latency_us: u64) {
        let count = &mut self.0[bucket(latency_us)];
        *count = count.saturating_add(1);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (count, other) in self.0.iter_mut().zip(other.0) {
            *count = count.saturating_add(other);
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.0.iter().copied().map(u64::from).sum()
    }

    /// Returns the p99 latency in microseconds, rounded up by at most 25%, or 0 if there are no samples.
    pub(super) fn p99_us(&self) -> u64 {
        let (tail_count, mut cumulative) = (self.count() / 100, 0);
        let bucket = self.0.iter().rposition(|count| {
            cumulative += u64::from(*count);
            cumulative > tail_count
        });
        bucket.map_or(0, bucket_upper_bound_us)
    }
}

/// A latency histogram over a one-minute sliding window, made of time slots that expire one at a time.
#[derive(Debug, Default)]
pub struct LatencyWindow {
    /// The start time and the samples of each slot.
    slots: [(u64, Histogram); SLOTS],
}

impl LatencyWindow {
    /// Records the latency of a request.
    pub fn add(&mut self, latency_us: u64, now_ms: u64) {
        self.slot(now_ms).add(latency_us);
    }

    pub(super) fn slot(&mut self, now_ms: u64) -> &mut Histogram {
        let start_ms = now_ms / SLOT_MS * SLOT_MS;
        let slot = &mut self.slots[(now_ms / SLOT_MS) as usize % SLOTS];
        if slot.0 != start_ms {
            *slot = (start_ms, Histogram::default());
        }
        &mut slot.1
    }

    /// Discards samples older than a minute. Call this before [`p99_us`](Self::p99_us).
    pub fn expire(&mut self, now_ms: u64) {
        for (start_ms, samples) in &mut self.slots {
            if *start_ms + WINDOW_MS <= now_ms {
                *samples = Histogram::default();
            }
        }
    }

    pub(super) fn total(&self) -> Histogram {
        let mut total = Histogram::default();
        self.slots.iter().for_each(|(_, samples)| total.merge(samples));
        total
    }

    /// Returns the p99 latency in microseconds, rounded up by at most 25%, or 0 if there are no samples.
    pub fn p99_us(&self) -> u64 {
        self.total().p99_us()
    }
}

/// Returns the histogram bucket for a latency. There are four buckets per power of two.
pub(super) fn bucket(latency_us: u64) -> usize {
    let latency_us = latency_us.max(1);
    let octave = latency_us.ilog2();
    let sub_bucket = ((u128::from(latency_us) * u128::from(PER_OCTAVE)) >> octave) as u32 - PER_OCTAVE;
    ((octave * PER_OCTAVE + sub_bucket) as usize).min(BUCKETS - 1)
}

/// Returns the upper bound of a histogram bucket, in microseconds.
pub(super) fn bucket_upper_bound_us(bucket: usize) -> u64 {
    let (octave, sub_bucket) = (bucket as u32 / PER_OCTAVE, bucket as u32 % PER_OCTAVE);
    let quarters = u64::from(PER_OCTAVE + sub_bucket + 1);
    ((quarters << octave) / u64::from(PER_OCTAVE)).max(1)
}
