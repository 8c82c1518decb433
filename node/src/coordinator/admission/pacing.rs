//! The rules by which background work yields to applications, without I/O or clocks.
//! `docs/adr/0037-fair-sharing.md` has the reasons.

use std::time::Duration;

use dynamo_proto::peer::ApplicationLoad;

/// The interval at which latencies are evaluated and the rate is adjusted.
const PERIOD_MS: u64 = 100;
/// A request is slow above this multiple of the usual latency, but never below [`SLOW_MIN_US`].
const SLOW_FACTOR: f64 = 3.0;
const SLOW_MIN_US: f64 = 1000.0;
/// Applications are delayed if more than one in this many requests is slow.
const SLOW_ONE_IN: u64 = 50;
/// The most that the usual latency rises in one period: by a third in a minute.
const USUAL_RISE_MAX: f64 = 0.0005;
/// The keys per second that a node always grants to background work.
const RATE_MIN: f64 = 200.0;
const RATE_GROWTH: f64 = 1.05;
/// A value counts as one more key for each multiple of this size.
const BYTES_PER_KEY: usize = 32 << 10;
/// After this time without a paced key, the rate starts again at its minimum.
const RATE_EXPIRY_MS: u64 = 5000;

/// Detects that the applications' reads, or their writes, are slower than usual.
#[derive(Default)]
pub(super) struct DelayDetector {
    /// Follows the mean latency quickly downwards and slowly upwards.
    usual_us: Option<f64>,
    period_end_ms: u64,
    requests: u64,
    slow_requests: u64,
    total_us: f64,
}

impl DelayDetector {
    /// Records a request. Returns `Delayed` if it ends a period with too many slow requests.
    pub(super) fn on_request(&mut self, latency: Duration, now_ms: u64) -> ApplicationLoad {
        let latency_us = latency.as_micros() as f64;
        let usual_us = self.usual_us.unwrap_or(latency_us).max(SLOW_MIN_US / SLOW_FACTOR);
        self.requests += 1;
        self.slow_requests += u64::from(latency_us > usual_us * SLOW_FACTOR);
        self.total_us += latency_us;
        if now_ms < self.period_end_ms {
            return ApplicationLoad::Normal;
        }
        let is_delayed = self.slow_requests * SLOW_ONE_IN > self.requests;
        let error_us = self.total_us / self.requests as f64 - usual_us;
        *self = Self {
            usual_us: Some(usual_us + (error_us / 4.0).min(usual_us * USUAL_RISE_MAX)),
            period_end_ms: now_ms + PERIOD_MS,
            ..Self::default()
        };
        if is_delayed {
            ApplicationLoad::Delayed
        } else {
            ApplicationLoad::Normal
        }
    }
}

/// The rate of one node's background work beside applications.
#[derive(Default)]
pub(super) struct BackgroundRate {
    keys_per_s: f64,
    period_start_ms: u64,
    /// The keys that have started in this period.
    keys: f64,
    was_delayed: bool,
}

impl BackgroundRate {
    /// Records the start of a key, and returns the pause before the next key. `now_ms` is monotonic, and
    /// `cluster_ms` is the time on which all nodes agree.
    pub(super) fn on_start(
        &mut self,
        value_bytes: usize,
        load: ApplicationLoad,
        now_ms: u64,
        cluster_ms: u64,
    ) -> Duration {
        let elapsed_ms = now_ms.saturating_sub(self.period_start_ms);
        self.was_delayed |= load == ApplicationLoad::Delayed;
        if elapsed_ms >= PERIOD_MS {
            let is_rate_used = 2.0 * self.keys >= self.keys_per_s * elapsed_ms as f64 / 1000.0;
            if elapsed_ms >= RATE_EXPIRY_MS {
                self.keys_per_s = RATE_MIN;
            } else if self.was_delayed {
                self.keys_per_s /= 2.0;
            } else if is_rate_used {
                self.keys_per_s *= RATE_GROWTH;
            }
            (self.period_start_ms, self.keys, self.was_delayed) = (now_ms, 0.0, false);
        }
        self.keys_per_s = self.keys_per_s.max(RATE_MIN);
        let keys = (1 + value_bytes / BYTES_PER_KEY) as f64;
        self.keys += keys;
        // All nodes slow down in the first second of each minute. Otherwise the latency beside a long import
        // would become the usual latency.
        let is_calibrating = cluster_ms % 60_000 < 1000;
        Duration::from_secs_f64(keys / if is_calibrating { RATE_MIN } else { self.keys_per_s })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn applications_are_delayed_if_more_than_two_percent_of_requests_are_slow() {
        for (slow, expected) in [(2, ApplicationLoad::Normal), (3, ApplicationLoad::Delayed)] {
            let mut detector = DelayDetector::default();
            detector.on_request(2 * MS, 0);
            for now_ms in 1..100 {
                detector.on_request(if now_ms <= slow { 7 * MS } else { 6 * MS }, now_ms);
            }
            assert_eq!(detector.on_request(2 * MS, 100), expected);
        }
    }

    #[test]
    fn latency_of_a_slow_minute_does_not_become_usual() {
        let mut detector = DelayDetector::default();
        detector.on_request(2 * MS, 0);
        for period in 1..=600 {
            assert_eq!(
                detector.on_request(9 * MS, period * PERIOD_MS),
                ApplicationLoad::Delayed
            );
        }
    }

    #[test]
    fn rate_grows_while_it_is_used_and_halves_down_to_its_minimum() {
        let mut rate = BackgroundRate::default();
        let mut start = |load, now_ms, cluster_ms| {
            (1.0 / rate.on_start(0, load, now_ms, cluster_ms).as_secs_f64()).round() as u64
        };
        let rates: Vec<_> = (0..=3000)
            .map(|now_ms| start(ApplicationLoad::Normal, now_ms, 1000))
            .collect();
        assert_eq!([rates[0], rates[100], rates[3000]], [200, 210, 864]);
        assert_eq!(start(ApplicationLoad::Normal, 3100, 1000), 864, "unused");
        assert_eq!(start(ApplicationLoad::Normal, 3101, 60_000), 200, "calibration");
        let rates = [3200, 3300, 3400].map(|now_ms| start(ApplicationLoad::Delayed, now_ms, 1000));
        assert_eq!(rates, [432, 216, 200]);
    }
}
