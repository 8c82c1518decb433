//! Records operation latencies and failures, and decides whether a run is valid.

use std::{collections::BTreeMap, time::Duration};

use hdrhistogram::Histogram;
use serde::Serialize;

use super::workload::{Operation, Outcome};

/// Longer latencies are clamped to this value.
const LATENCY_MAX: Duration = Duration::from_mins(1);
/// Significant digits of the histograms.
const DIGITS: u8 = 3;
/// Maximum p99 send delay. Beyond it, a run measures the load generator and its machine rather than the
/// servers.
const SLIP_P99_MAX: Duration = Duration::from_millis(2);
/// Minimum number of samples for a meaningful 99.9th percentile.
const P999_SAMPLES_MIN: u64 = 100_000;
/// Maximum number of distinct error messages that are counted separately.
const FAILURE_KINDS_MAX: usize = 8;
/// Percentiles of [`Latency::curve`].
const CURVE_PERCENTILES: [f64; 14] = [
    0.0, 10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.5, 99.9, 99.95, 99.99, 99.999, 100.0,
];

/// Latencies and failures of one task, or merged from all tasks.
#[derive(Debug, Clone)]
pub(crate) struct Recorder {
    pub(crate) reads: Histogram<u64>,
    pub(crate) writes: Histogram<u64>,
    /// Delay between the scheduled and the actual send time. Empty in a closed loop.
    pub(crate) slip: Histogram<u64>,
    pub(crate) missing: u64,
    pub(crate) failures: BTreeMap<String, u64>,
}

/// Summary of a latency histogram, in microseconds.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Latency {
    pub(crate) samples: u64,
    pub(crate) mean_us: f64,
    pub(crate) p50_us: f64,
    pub(crate) p90_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p999_us: f64,
    pub(crate) max_us: f64,
    /// Whether there are enough samples for the 99.9th percentile.
    pub(crate) p999_counts: bool,
    /// (percentile, microseconds) points for the JSON report.
    pub(crate) curve: Vec<(f64, f64)>,
}

impl Default for Recorder {
    fn default() -> Self {
        let histogram = || {
            let mut histogram = Histogram::new(DIGITS).unwrap_or_else(|_| unreachable_digits());
            histogram.auto(true);
            histogram
        };
        Self {
            reads: histogram(),
            writes: histogram(),
            slip: histogram(),
            missing: 0,
            failures: BTreeMap::new(),
        }
    }
}

impl Recorder {
    pub(crate) fn record(
        &mut self,
        operation: Operation,
        duration: Duration,
        result: &anyhow::Result<Outcome>,
    ) {
        match result {
            Ok(outcome) => {
                self.missing += u64::from(*outcome == Outcome::Missing);
                let histogram = match operation {
                    Operation::Read(_) => &mut self.reads,
                    _ => &mut self.writes,
                };
                record_duration(histogram, duration);
            }
            Err(error) => self.record_failure(format!("{error:#}")),
        }
    }

    pub(crate) fn record_send_delay(&mut self, delay: Duration) {
        record_duration(&mut self.slip, delay);
    }

    pub(crate) fn record_failure(&mut self, failure: String) {
        let is_tracked = self.failures.len() < FAILURE_KINDS_MAX || self.failures.contains_key(&failure);
        let failure = if is_tracked { failure } else { "others".to_owned() };
        *self.failures.entry(failure).or_default() += 1;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (target, source) in [
            (&mut self.reads, &other.reads),
            (&mut self.writes, &other.writes),
            (&mut self.slip, &other.slip),
        ] {
            // Cannot fail: the histograms resize automatically.
            let _ = target.add(source);
        }
        self.missing += other.missing;
        for (failure, count) in &other.failures {
            *self.failures.entry(failure.clone()).or_default() += count;
        }
    }

    pub(crate) fn succeeded(&self) -> u64 {
        self.reads.len() + self.writes.len()
    }

    pub(crate) fn failed(&self) -> u64 {
        self.failures.values().sum()
    }

    /// Returns the combined latency of reads and writes.
    pub(crate) fn latency(&self) -> Option<Latency> {
        let mut all = self.reads.clone();
        let _ = all.add(&self.writes);
        latency(&all)
    }

    /// Returns the reason why the run is invalid, if it is.
    pub(crate) fn invalid_reason(&self) -> Option<String> {
        let slip = Duration::from_nanos(self.slip.value_at_quantile(0.99));
        if slip > SLIP_P99_MAX {
            return Some(format!(
                "1 % of the operations were sent more than {:.1} ms late (limit: {} ms): the load generator cannot sustain \
                 this rate",
                slip.as_secs_f64() * 1e3,
                SLIP_P99_MAX.as_millis()
            ));
        }
        let (succeeded, failed) = (self.succeeded(), self.failed());
        if succeeded == 0 {
            return Some(format!("no operation succeeded, {failed} failed"));
        }
        // Failed operations are cheap for the servers, so many failures would inflate the result.
        (failed * 1000 > succeeded).then(|| format!("{failed} of {} operations failed", succeeded + failed))
    }
}

/// Summarizes a histogram. Returns `None` if it is empty.
pub(crate) fn latency(histogram: &Histogram<u64>) -> Option<Latency> {
    if histogram.is_empty() {
        return None;
    }
    let at = |percentile: f64| histogram.value_at_percentile(percentile) as f64 / 1e3;
    Some(Latency {
        samples: histogram.len(),
        mean_us: histogram.mean() / 1e3,
        p50_us: at(50.0),
        p90_us: at(90.0),
        p99_us: at(99.0),
        p999_us: at(99.9),
        max_us: histogram.max() as f64 / 1e3,
        p999_counts: histogram.len() >= P999_SAMPLES_MIN,
        curve: CURVE_PERCENTILES
            .map(|percentile| (percentile, at(percentile)))
            .to_vec(),
    })
}

/// Records a duration, clamped to [`LATENCY_MAX`] so that the histogram can always resize to hold it.
fn record_duration(histogram: &mut Histogram<u64>, duration: Duration) {
    let _ = histogram.record(duration.min(LATENCY_MAX).as_nanos() as u64);
}

fn unreachable_digits() -> Histogram<u64> {
    unreachable!("3 digits are between 0 and 5")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorded(latencies_us: impl IntoIterator<Item = u64>) -> Recorder {
        let mut recorder = Recorder::default();
        for us in latencies_us {
            recorder.record(Operation::Read(0), Duration::from_micros(us), &Ok(Outcome::Done));
        }
        recorder
    }

    #[test]
    fn percentiles_keep_three_digits() {
        let latency = recorded(1..=10_000).latency().unwrap();
        let expected = [
            (latency.p50_us, 5_000.0),
            (latency.p90_us, 9_000.0),
            (latency.p99_us, 9_900.0),
            (latency.p999_us, 9_990.0),
            (latency.max_us, 10_000.0),
            (latency.mean_us, 5_000.5),
        ];
        for (actual, expected) in expected {
            assert!((actual / expected - 1.0).abs() < 1e-3, "{actual} for {expected}");
        }
        assert!(!latency.p999_counts, "10,000 samples are too few");
        assert!(recorded([]).latency().is_none());
    }

    #[test]
    fn run_with_large_scheduling_lag_is_invalid() {
        let with_send_delays = |late_of_a_thousand: u64, late: Duration| {
            let mut recorder = recorded([100]);
            for number in 0..1000 {
                recorder.record_send_delay(if number < late_of_a_thousand {
                    late
                } else {
                    Duration::from_micros(80)
                });
            }
            recorder.invalid_reason()
        };
        assert_eq!(with_send_delays(9, Duration::from_millis(50)), None);
        assert_eq!(with_send_delays(1000, Duration::from_micros(1900)), None);
        let reason = with_send_delays(20, Duration::from_millis(50)).unwrap();
        assert!(reason.contains("50.0 ms late"), "{reason}");
    }

    #[test]
    fn run_with_too_many_failures_is_invalid() {
        let mut recorder = recorded(std::iter::repeat_n(100, 5000));
        for _ in 0..5 {
            recorder.record_failure("refused".to_owned());
        }
        assert_eq!(recorder.invalid_reason(), None);
        recorder.record_failure("timed out".to_owned());
        assert_eq!(recorder.invalid_reason().unwrap(), "6 of 5006 operations failed");
        assert_eq!(recorder.failures["refused"], 5);
        assert!(recorded([]).invalid_reason().is_some());
    }

    #[test]
    fn excess_failure_kinds_are_grouped_as_others() {
        let mut recorder = Recorder::default();
        for number in 0..100 {
            recorder.record_failure(format!("failure {number}"));
        }
        assert_eq!(recorder.failures.len(), FAILURE_KINDS_MAX + 1);
        assert_eq!(recorder.failures["others"], 100 - FAILURE_KINDS_MAX as u64);
    }

    #[test]
    fn merging_recorders_sums_their_samples() {
        let mut all = recorded([10, 20]);
        let mut other = recorded([30]);
        other.record(Operation::Write(0), Duration::from_micros(40), &Ok(Outcome::Done));
        other.record(
            Operation::Read(0),
            Duration::from_micros(50),
            &Ok(Outcome::Missing),
        );
        all.merge(&other);
        assert_eq!((all.succeeded(), all.reads.len(), all.missing), (5, 4, 1));
        assert!((all.latency().unwrap().max_us - 50.0).abs() < 0.1);
    }
}
