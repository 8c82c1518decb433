//! Warm-up. A system is warm once its cost per operation has stopped falling, whether a JIT compiler or a
//! cache caused the gain.

use std::sync::Arc;

use anyhow::Result;
use serde::Serialize;

use super::{
    drive::{Pace, StopCondition, drive},
    workload::Load,
};
use crate::{measure::Clocks, system::Target};

/// Operations per measurement window.
const WINDOW: u64 = 20_000;
/// Minimum number of windows: 200,000 operations.
const WINDOWS_MIN: usize = 10;
/// Maximum number of windows: 1,000,000 operations.
const WINDOWS_MAX: usize = 50;
/// Number of most recent windows that are compared with the earlier ones.
const WINDOWS_LAST: usize = 5;
/// Maximum relative cost reduction in the most recent windows for the system to count as warm.
const GAIN_MAX: f64 = 0.05;

/// Statistics of a warm-up.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct WarmUp {
    pub(crate) operations: u64,
    /// Server CPU time per operation in microseconds, for each window of 20,000 operations.
    pub(crate) us_per_operation: Vec<f64>,
    /// Whether the cost had stopped falling. Always false if the number of operations was fixed.
    pub(crate) settled: bool,
    pub(crate) failed: u64,
}

/// Returns true if more operations would barely reduce the cost. Compares minima, because noise only makes a
/// window more expensive. Uses several windows, because a slow improvement is small between adjacent windows.
fn is_settled(us_per_operation: &[f64]) -> bool {
    if us_per_operation.len() < WINDOWS_MIN {
        return false;
    }
    let (before, last) = us_per_operation.split_at(us_per_operation.len() - WINDOWS_LAST);
    let best = |windows: &[f64]| windows.iter().copied().fold(f64::INFINITY, f64::min);
    best(last) >= best(before) * (1.0 - GAIN_MAX)
}

/// Runs the load until the system is warm, or for `exactly` operations if set. `pids` are the system's
/// servers.
pub(crate) async fn warm_up(
    target: &Arc<dyn Target>,
    load: &Arc<Load>,
    tasks: u32,
    pids: &[u32],
    exactly: Option<u64>,
) -> Result<WarmUp> {
    let mut warm = WarmUp {
        operations: 0,
        us_per_operation: Vec::new(),
        settled: false,
        failed: 0,
    };
    let operations_max = exactly.unwrap_or(WINDOW * WINDOWS_MAX as u64);
    while warm.operations < operations_max && !warm.settled {
        let before = Clocks::read(pids, &[])?;
        let window = WINDOW.min(operations_max - warm.operations);
        let recorder = drive(
            target,
            load,
            Pace::Closed(tasks),
            StopCondition::Operations(window),
        )
        .await?;
        let cores = before.until(&Clocks::read(pids, &[])?);
        warm.operations += window;
        warm.failed += recorder.failed();
        warm.us_per_operation
            .push(cores.us_per_operation(0.0, recorder.succeeded().max(1)));
        warm.settled = exactly.is_none() && is_settled(&warm.us_per_operation);
    }
    Ok(warm)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of windows after which the series `cost` is settled.
    fn settled_after(cost: impl Fn(usize) -> f64) -> Option<usize> {
        let costs: Vec<f64> = (0..WINDOWS_MAX).map(cost).collect();
        (1..=WINDOWS_MAX).find(|&windows| is_settled(&costs[..windows]))
    }

    #[test]
    fn steady_cost_ends_warm_up_after_the_minimum_number_of_windows() {
        assert_eq!(settled_after(|_| 100.0), Some(WINDOWS_MIN));
        let noisy = |window: usize| 100.0 + [0.0, 30.0, 7.0][window % 3];
        assert_eq!(settled_after(noisy), Some(WINDOWS_MIN));
    }

    #[test]
    fn warm_up_continues_while_cost_is_slowly_falling() {
        // The cost falls by 3 % per window until the 30th, so adjacent windows never differ by 5 %.
        let falling = |window: usize| 400.0 * 0.97_f64.powf(window.min(30) as f64);
        let windows = settled_after(falling).unwrap();
        assert!((30..=36).contains(&windows), "{windows}");
        assert_eq!(settled_after(|window| 400.0 * 0.97_f64.powf(window as f64)), None);
    }

    #[test]
    fn outlier_window_does_not_extend_warm_up() {
        let disturbed = |window: usize| if window == 8 { 500.0 } else { 100.0 };
        assert_eq!(settled_after(disturbed), Some(WINDOWS_MIN));
    }
}
