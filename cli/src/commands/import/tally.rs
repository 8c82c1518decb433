//! Counts the input and the outcomes of an import, and reports them.

use std::{fmt::Write as _, process::ExitCode, time::Duration};

use serde_json::{Value, json};

use super::{
    prepare::REFUSED,
    reduce::{LinePosition, RecordCounts},
    store::Outcome,
};
use crate::{cli::Import, commands::progress::Progress, failure::Failure, output::Output, values};

/// Maximum number of errors printed individually; the rest are only counted.
const ERRORS_PRINTED_MAX: u64 = 20;

/// Running totals of an import.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The name and format of each file that was read and is not empty.
    files: Vec<Value>,
    /// The descriptions of the first records.
    pub(super) preview: Vec<String>,
    pub(super) input_records: u64,
    pub(super) input_keys: u64,
    pub(super) malformed: u64,
    /// True if an error has prevented reading a file to its end.
    pub(super) is_input_incomplete: bool,
    /// The option that must select the dialect of an ambiguous file.
    pub(super) required_option: Option<&'static str>,
    expired: u64,
    /// The latest expiry time among the expired records. It is shown so that the user can spot a wrong time
    /// unit.
    expired_at_ms: u64,
    /// Number of keys that have an outcome.
    finished_keys: u64,
    /// Number of unexpired records of the `stored_keys`.
    stored: u64,
    /// Number of the `stored` records that have an expiry.
    expiring: u64,
    stored_keys: u64,
    existing_keys: u64,
    deleted: u64,
    /// Number of deletions that were not applied to an existing key.
    not_deleted: u64,
    /// Number of records of the keys that could not be written.
    pub(super) failed: u64,
    /// The first error for which retries were exhausted.
    exhausted: Option<Failure>,
    /// The error that ends the import, even with `--continue-on-error`.
    pub(super) fatal: Option<Failure>,
}

/// Returns the name of a record's file, unless the import has only one.
fn file_name(import: &Import, position: LinePosition) -> Option<String> {
    (import.files.len() > 1).then(|| import.files[position.file].display().to_string())
}

pub(super) fn describe_position(import: &Import, position: LinePosition) -> String {
    crate::output::describe_line(file_name(import, position).as_deref(), position.line)
}

impl Tally {
    pub(super) fn add_file(&mut self, path: &str, format: &str) {
        self.files.push(json!({ "file": path, "format": format }));
    }

    pub(super) fn has_files(&self) -> bool {
        !self.files.is_empty()
    }

    pub(super) fn add_malformed(
        &mut self,
        import: &Import,
        position: LinePosition,
        reason: &str,
        progress: &Progress,
    ) {
        self.print_error(import, position, &Failure::plain(reason), progress);
        self.malformed += 1;
    }

    /// Returns true if nothing may be written. `--continue-on-error` skips malformed lines, but cannot select a
    /// dialect.
    pub(super) fn is_refused(&self, import: &Import) -> bool {
        self.required_option.is_some() || self.malformed > 0 && !import.continue_on_error
    }

    /// Counts a key of the input.
    pub(super) fn add_key(&mut self, counts: &RecordCounts) {
        self.input_keys += 1;
        self.expired += counts.expired;
        self.expired_at_ms = self.expired_at_ms.max(counts.expired_at_ms);
    }

    /// Counts the outcome of a key, and prints its error.
    pub(super) fn count(
        &mut self,
        import: &Import,
        counts: &RecordCounts,
        outcome: Outcome,
        progress: &Progress,
    ) {
        self.finished_keys += 1;
        match outcome {
            Outcome::Stored | Outcome::Unchanged => {
                self.stored += counts.live;
                self.expiring += counts.expiring;
                self.stored_keys += 1;
                return;
            }
            Outcome::Existing => return self.existing_keys += 1,
            Outcome::Deleted => return self.deleted += 1,
            Outcome::NotDeleted => return self.not_deleted += 1,
            Outcome::Absent => return,
            Outcome::Rejected(failure) => self.print_error(import, counts.last, &failure, progress),
            Outcome::RetriesExhausted(failure) => self.exhausted = self.exhausted.take().or(Some(failure)),
            Outcome::Aborted(failure) => self.fatal = self.fatal.take().or(Some(failure)),
        }
        self.failed += counts.live.max(1);
    }

    fn print_error(&self, import: &Import, position: LinePosition, failure: &Failure, progress: &Progress) {
        if self.failed + self.malformed < ERRORS_PRINTED_MAX || self.required_option.is_some() {
            let file = file_name(import, position);
            progress.suspend(|output| output.failure_in_line(file.as_deref(), position.line, failure));
        }
    }

    /// Describes the records that were not stored, for the end of the summary line.
    fn describe_rest(&self) -> String {
        let mut text = String::new();
        let expired = format!(
            "records had expired already, the last one at {}",
            values::show_time(self.expired_at_ms)
        );
        for (count, description) in [
            (
                self.existing_keys,
                "keys already exist with other values and were kept (--overwrite replaces them)",
            ),
            (self.deleted, "keys were deleted"),
            (
                self.not_deleted,
                "keys that are deleted in the input still exist (--overwrite deletes them)",
            ),
            (self.expired, &expired),
        ] {
            if count > 0 {
                let _ = write!(text, "; {count} {description}");
            }
        }
        text
    }

    fn refusal(&self) -> Failure {
        if let Some(option) = self.required_option {
            return Failure::new(REFUSED, "the dialect of the input is ambiguous")
                .hint(format!("nothing was written; select the dialect with {option}"));
        }
        let failure = Failure::new(REFUSED, format!("{} lines are malformed", self.malformed));
        failure.hint(if self.is_input_incomplete {
            "nothing was written; correct the input, which cannot be read beyond the error"
        } else {
            "nothing was written; correct the input, or pass --continue-on-error to skip such lines"
        })
    }

    /// Prints the summary of `--dry-run`. Fails if a line is malformed.
    pub(super) fn report_dry_run(self, output: Output) -> Result<ExitCode, Failure> {
        let json = json!({
            "records": self.input_records, "keys": self.input_keys, "expired": self.expired,
            "malformed": self.malformed, "files": self.files, "preview": self.preview,
        });
        if self.malformed > 0 {
            output.print(&json, |_| String::new())?;
            return Err(self.refusal());
        }
        output.print(&json, |_| {
            let (records, keys, rest) = (self.input_records, self.input_keys, self.describe_rest());
            format!("read {records} records of {keys} keys, and wrote nothing{rest}")
        })?;
        Ok(ExitCode::SUCCESS)
    }

    /// Prints the summary. Fails unless all records were imported.
    pub(super) fn report(
        self,
        import: &Import,
        elapsed: Duration,
        output: Output,
    ) -> Result<ExitCode, Failure> {
        let seconds = elapsed.as_secs_f64();
        let per_second = (self.stored as f64 / seconds.max(0.001)).round();
        let has_errors = self.failed + self.malformed > 0;
        let has_tried_all = !has_errors || import.continue_on_error && self.exhausted.is_none();
        let json = json!({
            "stored": self.stored, "keys": self.stored_keys, "existing": self.existing_keys,
            "deleted": self.deleted, "not_deleted": self.not_deleted, "expired": self.expired,
            "expiring": self.expiring, "failed": self.failed, "malformed": self.malformed,
            "complete": has_tried_all && !self.is_input_incomplete && self.fatal.is_none(), "files": self.files,
            "seconds": (seconds * 1000.0).round() / 1000.0, "per_second": per_second,
        });
        output.print(&json, |_| {
            let (stored, keys, rest) = (self.stored, self.stored_keys, self.describe_rest());
            format!("stored {stored} records of {keys} keys in {seconds:.1} s ({per_second} a second){rest}")
        })?;
        if self.expiring > 0 {
            output.note(&format!(
                "{} stored records expire at their time in the input. Unless the bucket has a TTL, updates keep that \
                 expiry, even while a value is in use. To store the values permanently, remove their expiry from the \
                 input, and import it with --overwrite",
                self.expiring
            ));
        }
        if self.is_refused(import) {
            return Err(self.refusal());
        }
        if let Some(failure) = self.fatal {
            return Err(failure);
        }
        if !has_errors {
            return Ok(ExitCode::SUCCESS);
        }
        let attempted = match import.files.as_slice() {
            [file] => format!("cannot import all records of {}", file.display()),
            files => format!("cannot import all records of the {} files", files.len()),
        };
        if let Some(reason) = self.exhausted {
            let cause = format!(
                "the cluster could not store {} records for too long: {}",
                self.failed,
                reason.line()
            );
            return Err(Failure::new(attempted, cause).hint(
                "once `dynamoctl status` reports that every key can be read and written, import the same file \
                 again: records that are already stored are not duplicated",
            ));
        }
        let cause = format!(
            "{} lines are malformed, {} records were not stored",
            self.malformed, self.failed
        );
        let failure = Failure::new(attempted, cause);
        Err(if self.finished_keys == self.input_keys {
            failure
        } else {
            failure.hint(
                "the import stopped at the first error: correct it and import the file again (records that are \
                 stored already are not stored twice), or pass --continue-on-error",
            )
        })
    }
}
