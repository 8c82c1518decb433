//! `--closed best`: finds the concurrency with the most operations per second of server CPU time. Higher
//! concurrency improves batching but adds queueing.

use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::{
    load::drive::Pace,
    testbed::{RunResult, TestBed, log_progress},
};

/// Number of concurrency levels: 1, 2, 4, ..., 256.
const STEPS: u32 = 9;

/// Measures every concurrency level.
pub(crate) async fn steps(
    bed: &TestBed,
    duration: Duration,
    bystanders: &[u32],
) -> Result<Vec<(u32, RunResult)>> {
    let mut steps = Vec::new();
    for tasks in (0..STEPS).map(|power| 1 << power) {
        let result = bed.measure(Pace::Closed(tasks), duration, bystanders).await?;
        log_progress(&format!(
            "{}: {tasks} in flight: {:.0} ops/CPU-s",
            bed.kind, result.operations_per_cpu_s
        ));
        steps.push((tasks, result));
    }
    Ok(steps)
}

/// Returns the index of the valid step with the most operations per CPU second.
pub(crate) fn best(steps: &[(u32, RunResult)]) -> Result<usize> {
    let valid = steps
        .iter()
        .enumerate()
        .filter(|(_, (_, result))| result.void.is_none());
    let best = valid.max_by(|(_, (_, left)), (_, (_, right))| {
        left.operations_per_cpu_s.total_cmp(&right.operations_per_cpu_s)
    });
    best.map(|(index, _)| index)
        .context("no concurrency level produced a valid run")
}
