//! Reports the bytes, the rate and the remaining time of a backup or restore, from its finished slices.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use dynamo_backup::restore::Members as _;
use dynamo_proto::admin::{BackupProgress, ReportProgressRequest};
use futures::future::join_all;
use indicatif::HumanDuration;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, Stub};
use crate::{commands::progress::Progress, output::Output, values};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the delay that an unresponsive member causes for the next report. A node shows a report for 15 seconds.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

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
        self.progress.update(
            done.slices,
            describe(&measure(first, done, self.slices, now - started_at)),
        );
    }

    pub(super) fn finish(&self) {
        self.progress.finish();
    }

    /// Runs `work`, and meanwhile reports the progress to all members, which show it in their status as the phase
    /// followed by `object`. A member that fails or is too old for the report is ignored.
    pub(super) async fn report_during<T>(
        &self,
        cluster: &Cluster<'_>,
        object: &str,
        work: impl Future<Output = T>,
    ) -> T {
        let (command_id, has_reported) = (rand::random(), Cell::new(false));
        let report = async |progress: Option<BackupProgress>| {
            let (layout, request) = (cluster.layout(), &ReportProgressRequest { command_id, progress });
            let send = |mut stub: Stub| async move { stub.report_progress(request.clone()).await };
            join_all(layout.holders.iter().map(|holder| cluster.call(holder, send))).await;
        };
        let report_periodically = async {
            loop {
                sleep(REPORT_INTERVAL).await;
                if let Some(((started_at, first), done)) = self.first.get().zip(self.last.get()) {
                    let mut progress = measure(first, done, self.slices, started_at.elapsed());
                    progress.activity = format!("{} {object}", done.phase);
                    has_reported.set(true);
                    let _ = timeout(REPORT_TIMEOUT, report(Some(progress))).await;
                }
            }
        };
        let result = tokio::select! {
            result = work => result,
            never = Box::pin(report_periodically) => never,
        };
        if has_reported.get() {
            let _ = timeout(REPORT_INTERVAL, Box::pin(report(None))).await;
        }
        result
    }
}

fn measure(first: SlicesDone, done: SlicesDone, slices: u64, elapsed: Duration) -> BackupProgress {
    let mut progress = BackupProgress {
        activity: done.phase.to_owned(),
        percent: (done.slices * 100 / slices.max(1)) as u32,
        bytes: done.bytes,
        ..BackupProgress::default()
    };
    if done.slices > first.slices && !elapsed.is_zero() {
        let rate = done.bytes.saturating_sub(first.bytes) as f64 / elapsed.as_secs_f64();
        let remaining = slices.saturating_sub(done.slices) as f64 / (done.slices - first.slices) as f64;
        progress.bytes_per_s = Some(rate as u64);
        progress.remaining_ms = Some(elapsed.mul_f64(remaining).as_millis() as u64);
    }
    progress
}

/// Formats the progress as one line, for the command itself and for `status`.
pub(in crate::commands) fn describe(progress: &BackupProgress) -> String {
    let line = format!(
        "{}: {}%, {}",
        progress.activity,
        progress.percent,
        values::size(progress.bytes)
    );
    let Some((rate, remaining_ms)) = progress.bytes_per_s.zip(progress.remaining_ms) else {
        return line;
    };
    let (rate, remaining) = (
        values::size(rate),
        HumanDuration(Duration::from_millis(remaining_ms)),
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
        let describe = |slices, minutes| {
            describe(&measure(
                done(100),
                done(slices),
                200,
                Duration::from_mins(minutes),
            ))
        };
        let size = values::size;
        assert_eq!(describe(100, 0), format!("loading: 50%, {}", size(6_000_000_000)));
        let (bytes, rate) = (size(7_200_000_000), size(10_000_000));
        assert_eq!(
            describe(120, 2),
            format!("loading: 60%, {bytes} at {rate}/s, about 8 minutes remaining")
        );
    }
}
