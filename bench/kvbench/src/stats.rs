//! Computes confidence intervals from measured ratios.

use serde::Serialize;

use crate::rng::Rng;

const RESAMPLES: usize = 10_000;
/// A fixed seed, so that the same ratios always give the same interval.
const SEED: u64 = 0x6b76_6265_6e63_6801;

/// A median with its 95 % confidence interval.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Interval {
    pub(crate) low: f64,
    pub(crate) median: f64,
    pub(crate) high: f64,
}

/// Returns the median, or `None` if `values` is empty.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let upper = *sorted.get(sorted.len() / 2)?;
    let lower = sorted[(sorted.len() - 1) / 2];
    Some(f64::midpoint(lower, upper))
}

/// Returns the percentile bootstrap interval (Efron 1979) of the median, or `None` if `ratios` is empty.
pub(crate) fn bootstrap(ratios: &[f64]) -> Option<Interval> {
    let median_of_all = median(ratios)?;
    let mut rng = Rng::new(SEED);
    let mut medians: Vec<f64> = (0..RESAMPLES)
        .filter_map(|_| {
            let sample: Vec<f64> = (0..ratios.len())
                .map(|_| ratios[rng.below(ratios.len() as u64) as usize])
                .collect();
            median(&sample)
        })
        .collect();
    medians.sort_by(f64::total_cmp);
    Some(Interval {
        low: medians[RESAMPLES / 40],
        median: median_of_all,
        high: medians[RESAMPLES - 1 - RESAMPLES / 40],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_even_and_empty_samples() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), Some(2.5));
        assert_eq!(median(&[]), None);
    }

    #[test]
    fn bootstrap_interval_contains_the_median_and_is_deterministic() {
        let ratios = [3.9, 4.1, 4.0, 4.3, 3.7];
        let interval = bootstrap(&ratios).unwrap();
        assert_eq!(Some(interval), bootstrap(&ratios));
        assert!((interval.median - 4.0).abs() < 1e-9);
        // With five samples the interval spans all of them: the probability of drawing the smallest at least
        // 3 times out of 5 is 5.8 %.
        assert!(
            (interval.low - 3.7).abs() < 1e-9 && (interval.high - 4.3).abs() < 1e-9,
            "{interval:?}"
        );
        assert_eq!(bootstrap(&[]), None);
    }

    /// Checks the interval's coverage against a known median, with 15 draws from a uniform distribution
    /// around 10.
    #[test]
    fn bootstrap_interval_has_its_nominal_coverage() {
        let mut rng = Rng::new(5);
        let covered = (0..200).filter(|_| {
            let sample: Vec<f64> = (0..15).map(|_| 9.0 + 2.0 * rng.unit()).collect();
            bootstrap(&sample).is_some_and(|interval| interval.low <= 10.0 && 10.0 <= interval.high)
        });
        let covered = covered.count();
        assert!((180..=200).contains(&covered), "{covered} of 200");
    }
}
