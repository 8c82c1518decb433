//! Shows the progress of a backup or restore: as a bar on a terminal, and otherwise as periodic lines for a log.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use indicatif::{HumanDuration, ProgressBar};

use crate::{output::Output, values};

const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The slices that a phase has finished, and their size.
#[derive(Clone, Copy)]
pub(super) struct SlicesDone {
    pub(super) phase: &'static str,
    pub(super) slices: u64,
    pub(super) bytes: u64,
}

pub(super) struct SliceProgress {
    bar: ProgressBar,
    output: Output,
    slices: u64,
    /// The first update of the current phase. The rate excludes the work of an earlier command that it resumes.
    first: Cell<Option<(Instant, SlicesDone)>>,
    logged_at: Cell<Instant>,
}

impl SliceProgress {
    pub(super) fn new(output: Output, slices: u64) -> Self {
        Self {
            bar: output.progress(Some(slices), "{bar:30} {wide_msg}"),
            output,
            slices,
            first: Cell::new(None),
            logged_at: Cell::new(Instant::now()),
        }
    }

    pub(super) fn update(&self, done: SlicesDone) {
        let now = Instant::now();
        let first = self.first.get().filter(|(_, first)| first.phase == done.phase);
        let (started_at, first) = first.unwrap_or((now, done));
        self.first.set(Some((started_at, first)));
        let line = describe(first, done, self.slices, now - started_at);
        if self.bar.is_hidden() && now - self.logged_at.get() >= LOG_INTERVAL {
            self.logged_at.set(now);
            self.output.note(&line);
        }
        self.bar.set_position(done.slices);
        self.bar.set_message(line);
    }

    pub(super) fn finish(&self) {
        self.bar.finish_and_clear();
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
