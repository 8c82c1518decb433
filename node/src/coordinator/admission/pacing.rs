//! The rules by which background work yields to applications, without I/O or clocks.
//! `docs/adr/0037-fair-sharing.md` has the reasons.

use std::time::Duration;

use dynamo_proto::peer::ApplicationLoad;

/// The interval at which latencies are evaluated and the rate is adjusted.
const PERIOD_MS: u64 = 100;
/// Requests come from an application once this many have followed each other within [`STREAK_GAP_MS`].
const STREAK_REQUESTS: u64 = 3;
const STREAK_GAP_MS: u64 = 1000;
/// A request is slow above this multiple of the usual tail latency, but never below [`SLOW_MIN_US`].
const SLOW_FACTOR: f64 = 2.0;
const SLOW_MIN_US: f64 = 2000.0;
/// Applications are delayed if more than one in this many requests is slow. A period is judged as if it had at
/// least [`PERIOD_REQUESTS`], so that single outliers do not count.
const SLOW_ONE_IN: u64 = 20;
const PERIOD_REQUESTS: u64 = 40;
/// The minimum duration and size of a sample. Fewer than one in [`SAMPLE_REQUESTS`] exceed its tail latency.
const SAMPLE_MS: u64 = 1000;
const SAMPLE_REQUESTS: u64 = 32;
/// The most that the usual latency rises with one sample: by a third in a minute.
const USUAL_RISE_MAX: f64 = 1.005;
/// The keys per second that a node always grants to background work.
const RATE_MIN: f64 = 200.0;
/// The keys that a node grants to background work for each key of its applications, however delayed they are.
/// Applications that saturate the node keep three fifths of it.
const KEYS_PER_APPLICATION_KEY: f64 = 2.0 / 3.0;
const RATE_GROWTH: f64 = 1.05;
/// After this time without a paced key, the rate starts again at its minimum.
const RATE_EXPIRY_MS: u64 = 5000;

/// The usual tail latency, which follows the samples quickly downwards and slowly upwards.
#[derive(Default)]
struct UsualLatency {
    tail_us: Option<f64>,
    sample_start_ms: u64,
    requests: u64,
    /// The sample's requests, by the binary logarithm of their latency in microseconds.
    histogram: [u64; 32],
}

impl UsualLatency {
    fn record(&mut self, latency: Duration, now_ms: u64) {
        self.histogram[latency.as_micros().max(1).ilog2().min(31) as usize] += 1;
        self.requests += 1;
        if self.requests < SAMPLE_REQUESTS || now_ms < self.sample_start_ms + SAMPLE_MS {
            return;
        }
        let mut slower = 0_u64;
        let tail = self.histogram.iter().rposition(|count| {
            slower += *count;
            slower * SAMPLE_REQUESTS >= self.requests
        });
        let sample_us = (2_u64 << tail.unwrap_or(0)) as f64;
        let usual_us = self.tail_us.unwrap_or(sample_us);
        let tail_us = (usual_us * sample_us).sqrt().min(usual_us * USUAL_RISE_MAX);
        *self = Self {
            tail_us: Some(tail_us.max(SLOW_MIN_US / SLOW_FACTOR)),
            sample_start_ms: now_ms,
            ..Self::default()
        };
    }

    fn is_slow(&self, latency: Duration) -> bool {
        self.tail_us
            .is_some_and(|tail_us| latency.as_micros() as f64 > tail_us * SLOW_FACTOR)
    }
}

/// Detects that the applications' reads, or their writes, are slower than usual.
#[derive(Default)]
pub(super) struct DelayDetector {
    usual: UsualLatency,
    streak: u64,
    last_end_ms: u64,
    period_end_ms: u64,
    requests: u64,
    slow_requests: u64,
}

impl DelayDetector {
    /// Records a request. Returns `Delayed` if it ends a period with too many slow requests, and `Unspecified`
    /// for an occasional request, such as a health check or a manual command.
    pub(super) fn on_request(&mut self, latency: Duration, now_ms: u64) -> ApplicationLoad {
        if now_ms >= self.last_end_ms + STREAK_GAP_MS + latency.as_millis() as u64 {
            self.streak = 0;
        }
        self.streak += 1;
        self.last_end_ms = now_ms;
        if self.streak < STREAK_REQUESTS {
            return ApplicationLoad::Unspecified;
        }
        self.requests += 1;
        self.slow_requests += u64::from(self.usual.is_slow(latency));
        self.usual.record(latency, now_ms);
        let is_delayed = self.slow_requests * SLOW_ONE_IN > self.requests.max(PERIOD_REQUESTS);
        if now_ms >= self.period_end_ms && (is_delayed || self.requests >= PERIOD_REQUESTS) {
            (self.period_end_ms, self.requests, self.slow_requests) = (now_ms + PERIOD_MS, 0, 0);
            if is_delayed {
                return ApplicationLoad::Delayed;
            }
        }
        ApplicationLoad::Normal
    }
}

/// The rate of one node's background work beside applications.
#[derive(Default)]
pub(super) struct BackgroundRate {
    keys_per_s: f64,
    period_start_ms: u64,
    /// The keys that have started in this period.
    keys: f64,
    application_keys: usize,
    was_delayed: bool,
}

impl BackgroundRate {
    /// Records the keys that applications have completed on this node since the last call.
    pub(super) fn on_application_keys(&mut self, keys: usize) {
        self.application_keys += keys;
    }

    /// Records the start of `keys`, and returns the pause before the next key. `now_ms` is monotonic, and
    /// `cluster_ms` is the time on which all nodes agree.
    pub(super) fn on_start(
        &mut self,
        keys: usize,
        load: ApplicationLoad,
        now_ms: u64,
        cluster_ms: u64,
    ) -> Duration {
        let elapsed_ms = now_ms.saturating_sub(self.period_start_ms);
        self.was_delayed |= load == ApplicationLoad::Delayed;
        if elapsed_ms >= PERIOD_MS {
            let is_rate_used = 2.0 * self.keys >= self.keys_per_s * elapsed_ms as f64 / 1000.0;
            let share = self.application_keys as f64 * KEYS_PER_APPLICATION_KEY * 1000.0 / elapsed_ms as f64;
            let keys_per_s = if elapsed_ms >= RATE_EXPIRY_MS {
                RATE_MIN
            } else if self.was_delayed {
                share.max(self.keys_per_s / 2.0)
            } else {
                share.max(self.keys_per_s * if is_rate_used { RATE_GROWTH } else { 1.0 })
            };
            *self = Self {
                keys_per_s,
                period_start_ms: now_ms,
                ..Self::default()
            };
        }
        self.keys_per_s = self.keys_per_s.max(RATE_MIN);
        let keys = keys as f64;
        self.keys += keys;
        // All nodes slow down for the first two seconds of each minute. Otherwise the latency beside a long import
        // would become the usual latency.
        let is_calibrating = cluster_ms % 60_000 < 2 * SAMPLE_MS;
        Duration::from_secs_f64(keys / if is_calibrating { RATE_MIN } else { self.keys_per_s })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Sends 40 requests per second for a minute, and returns the numbers of those that report a delay.
    fn delays(latency_ms: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut detector = DelayDetector::default();
        let is_delayed = |number: &u64| {
            let latency = Duration::from_millis(latency_ms(*number));
            detector.on_request(latency, *number * 25) == ApplicationLoad::Delayed
        };
        (0..2400).filter(is_delayed).collect()
    }

    #[test]
    fn occasional_requests_are_no_application() {
        let mut detector = DelayDetector::default();
        for now_ms in [0, 5, 2000, 4000, 4005] {
            assert_eq!(detector.on_request(MS, now_ms), ApplicationLoad::Unspecified);
        }
        assert_eq!(detector.on_request(MS, 4010), ApplicationLoad::Normal);
    }

    #[test]
    fn usual_variation_and_single_outliers_are_no_delay() {
        let noisy = delays(|number| match (number % 50, number % 5) {
            (49, _) => 200,
            (_, 0) => 12,
            _ => 1,
        });
        assert_eq!(noisy.len(), 0);
    }

    #[test]
    fn third_slow_request_is_a_delay_and_a_slow_minute_does_not_become_usual() {
        let expected: Vec<u64> = (102..2400).step_by(4).collect();
        assert_eq!(delays(|number| if number < 100 { 2 } else { 6 }), expected);
    }

    #[test]
    fn rate_grows_while_it_is_used_and_halves_down_to_its_minimum() {
        let mut rate = BackgroundRate::default();
        let mut start = |load, now_ms, cluster_ms| {
            (1.0 / rate.on_start(1, load, now_ms, cluster_ms).as_secs_f64()).round() as u64
        };
        let rates: Vec<_> = (0..=3000)
            .map(|now_ms| start(ApplicationLoad::Normal, now_ms, 2000))
            .collect();
        assert_eq!([rates[0], rates[100], rates[3000]], [200, 210, 864]);
        assert_eq!(start(ApplicationLoad::Normal, 3100, 2000), 864, "unused");
        assert_eq!(start(ApplicationLoad::Normal, 3101, 60_000), 200, "calibration");
        let rates = [3200, 3300, 3400].map(|now_ms| start(ApplicationLoad::Delayed, now_ms, 2000));
        assert_eq!(rates, [432, 216, 200]);
    }

    #[test]
    fn delayed_applications_leave_a_share_of_their_own_rate() {
        let mut rate = BackgroundRate::default();
        let mut now_ms = 0;
        let rates = [600, 600, 600, 300, 3, 3, 3, 3].map(|application_keys| {
            now_ms += PERIOD_MS;
            rate.on_application_keys(application_keys);
            let pause = rate.on_start(1, ApplicationLoad::Delayed, now_ms, 2000);
            (1.0 / pause.as_secs_f64()).round() as u64
        });
        assert_eq!(rates, [4000, 4000, 4000, 2000, 1000, 500, 250, 200]);
    }
}
