//! Reports the bytes, the rate and the remaining time of a backup or restore, from its finished slices.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use indicatif::HumanDuration;

use crate::{commands::progress::Progress, output::Output, values};

/// The slices that a phase has finished, and their size.
#[derive(Clone, Copy)]
pub(super) struct SlicesDone {
    pub(super) phase: &'static str,
    pub(super) slices: u64,
    pub(super) bytes: u64,
}

pub(super) struct SliceProgress {
    progress: Progress,
    slices: u64,
    /// The first update of the current phase. The rate excludes the work of an earlier command that it resumes.
    first: Cell<Option<(Instant, SlicesDone)>>,
    last: Cell<Option<SlicesDone>>,
}

impl SliceProgress {
    pub(super) fn new(output: Output, slices: u64) -> Self {
        Self {
            progress: Progress::new(output, Some(slices)),
            slices,
            first: Cell::new(None),
            last: Cell::new(None),
        }
    }

    /// Starts a `phase` whose slices are counted with [`add_slice`](Self::add_slice).
    pub(super) fn start(output: Output, phase: &'static str, slices: u64) -> Self {
        let progress = Self::new(output, slices);
        progress.update(SlicesDone {
            phase,
            slices: 0,
            bytes: 0,
        });
        progress
    }

    /// Counts a finished slice of this size.
    pub(super) fn add_slice(&self, bytes: u64) {
        if let Some(mut done) = self.last.get() {
            (done.slices, done.bytes) = (done.slices + 1, done.bytes + bytes);
            self.update(done);
        }
    }

    pub(super) fn update(&self, done: SlicesDone) {
        let now = Instant::now();
        let first = self.first.get().filter(|(_, first)| first.phase == done.phase);
        let (started_at, first) = first.unwrap_or((now, done));
        self.first.set(Some((started_at, first)));
        self.last.set(Some(done));
        self.progress
            .update(done.slices, describe(first, done, self.slices, now - started_at));
    }

    pub(super) fn finish(&self) {
        self.progress.finish();
    }
}

fn describe(first: SlicesDone, done: SlicesDone, slices: u64, elapsed: Duration) -> String {
    let percent = done.slices * 100 / slices.max(1);
    let line = format!("{}: {percent}%, {}", done.phase, values::size(done.bytes));
    if done.slices <= first.slices || elapsed.is_zero() {
        return line;
    }
    let rate = done.bytes.saturating_sub(first.bytes) as f64 / elapsed.as_secs_f64();
    let remaining = slices.saturating_sub(done.slices) as f64 / (done.slices - first.slices) as f64;
    let (rate, remaining) = (
        values::size(rate as u64),
        HumanDuration(elapsed.mul_f64(remaining)),
    );
    format!("{line} at {rate}/s, about {remaining} remaining")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_and_remaining_time_exclude_resumed_work() {
        let done = |slices: u64| SlicesDone {
            phase: "loading",
            slices,
            bytes: slices * 60_000_000,
        };
        let describe = |slices, minutes| describe(done(100), done(slices), 200, Duration::from_mins(minutes));
        let size = values::size;
        assert_eq!(describe(100, 0), format!("loading: 50%, {}", size(6_000_000_000)));
        let (bytes, rate) = (size(7_200_000_000), size(10_000_000));
        assert_eq!(
            describe(120, 2),
            format!("loading: 60%, {bytes} at {rate}/s, about 8 minutes remaining")
        );
    }
}
