//! Estimates the usual latency of a light flow.

/// A light request is never slow below this latency.
const SLOW_MIN_US: f64 = 1000.0;
/// A latency within this factor of the usual 99th percentile is not slow. Otherwise a flow's own outliers would
/// keep bulk loads at the lowest limit.
const TAIL_MARGIN: f64 = 1.5;
/// The step by which a higher latency raises the estimate of the 99th percentile. About 99 lower ones undo it.
const TAIL_STEP: f64 = 0.2;
/// A higher latency counts only after one to two of these periods. Its cause may be a bulk load on another
/// node that has not been reported yet.
const RISE_DELAY_MS: u64 = 5000;

/// A light flow's usual latency, smoothed like TCP's round-trip time (RFC 6298).
#[derive(Clone, Copy)]
pub(super) struct Baseline {
    mean_us: f64,
    deviation_us: f64,
    p99_us: f64,
    /// The threshold at `saved_ms`, and one period before.
    saved_us: [f64; 2],
    saved_ms: u64,
    /// Until this time, latencies beside a bulk load are ignored.
    pub(super) valid_until_ms: u64,
}

impl Baseline {
    pub(super) fn new(latency_us: f64, now_ms: u64) -> Self {
        Self {
            mean_us: latency_us,
            deviation_us: 0.0,
            // The estimate rises much faster than it falls, so it starts low.
            p99_us: SLOW_MIN_US / TAIL_MARGIN,
            saved_us: [f64::INFINITY; 2],
            saved_ms: now_ms,
            valid_until_ms: 0,
        }
    }

    pub(super) fn add(&mut self, latency_us: f64, now_ms: u64) {
        if now_ms >= self.saved_ms + RISE_DELAY_MS {
            (self.saved_us, self.saved_ms) = ([self.current_threshold_us(), self.saved_us[0]], now_ms);
        }
        // One outlier, such as a request at the start of a bulk load, must not raise the baseline much.
        let error_us = latency_us.min(4.0 * self.mean_us.max(SLOW_MIN_US)) - self.mean_us;
        self.mean_us += error_us / 16.0;
        self.deviation_us += (error_us.abs() - self.deviation_us) / 16.0;
        self.p99_us = if latency_us > self.p99_us {
            latency_us.min(self.p99_us * (1.0 + TAIL_STEP))
        } else {
            (self.p99_us * (1.0 - TAIL_STEP / 99.0)).max(SLOW_MIN_US / TAIL_MARGIN)
        };
    }

    /// Returns the latency above which a request is slower than usual.
    pub(super) fn slow_us(&self) -> f64 {
        self.saved_us
            .into_iter()
            .fold(self.current_threshold_us(), f64::min)
    }

    /// Returns true if all measurements are so recent that an unreported bulk load may have raised them.
    pub(super) fn is_provisional(&self) -> bool {
        self.saved_us[1].is_infinite()
    }

    fn current_threshold_us(&self) -> f64 {
        (self.mean_us + self.mean_us.max(4.0 * self.deviation_us)).max(TAIL_MARGIN * self.p99_us)
    }
}
