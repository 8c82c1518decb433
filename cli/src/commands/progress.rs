//! Shows the progress of a long command: as a bar on a terminal, and otherwise as periodic lines for a log.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use indicatif::ProgressBar;
use serde_json::json;

use crate::output::Output;

const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The progress of one phase. Dropping it removes its bar.
pub(super) struct Progress {
    bar: ProgressBar,
    output: Output,
    logged_at: Cell<Instant>,
}

impl Progress {
    /// Starts a phase that ends at the position `total`, if that is known.
    pub(super) fn new(output: Output, total: Option<u64>) -> Self {
        let template = total.map_or("{spinner} {wide_msg}", |_| "{bar:30} {wide_msg}");
        Self {
            bar: output.progress(total, template),
            output,
            logged_at: Cell::new(Instant::now()),
        }
    }

    pub(super) fn update(&self, position: u64, line: String) {
        if self.bar.is_hidden() && self.logged_at.get().elapsed() >= LOG_INTERVAL {
            self.logged_at.set(Instant::now());
            // The operator copies the field `progress` from the log of a Job to its status.
            let json = json!({ "note": line, "progress": line });
            self.output.print_stderr(&json, &line);
        }
        self.bar.set_position(position);
        self.bar.set_message(line);
    }

    /// Hides the bar while `print` writes to standard error.
    pub(super) fn suspend(&self, print: impl FnOnce(Output)) {
        self.bar.suspend(|| print(self.output));
    }

    pub(super) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.finish();
    }
}
