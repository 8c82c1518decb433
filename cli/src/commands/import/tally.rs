//! Counts the outcomes of an import, and reports them.

use std::{collections::HashSet, fmt::Write as _, process::ExitCode, time::Duration};

use bytes::Bytes;
use dynamo_core::types::KeyHash;
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::{input::FileBatch, provenance::Deferral, store::Outcome};
use crate::{
    cli::Import,
    failure::Failure,
    formats::{Content, Record},
    output::Output,
    values,
};

/// Maximum number of errors printed individually; the rest are only counted.
const ERRORS_PRINTED_MAX: u64 = 20;
/// Maximum number of distinct keys to remember for a count, using about 80 MB.
const KEYS_COUNTED_MAX: usize = 4 << 20;

/// A count of distinct keys. Beyond `KEYS_COUNTED_MAX`, a repeated key can be counted twice.
#[derive(Debug, Default)]
struct KeyCount {
    hashes: HashSet<u64>,
    count: u64,
}

impl KeyCount {
    fn add(&mut self, key: &[u8]) {
        let hash = KeyHash::of("", key).0;
        let is_new = if self.is_exact() {
            self.hashes.insert(hash)
        } else {
            !self.hashes.contains(&hash)
        };
        self.count += u64::from(is_new);
    }

    /// Returns true if the key was counted.
    fn remove(&mut self, key: &[u8]) -> bool {
        let is_counted = self.count > 0 && self.hashes.remove(&KeyHash::of("", key).0);
        self.count -= u64::from(is_counted);
        is_counted
    }

    fn is_exact(&self) -> bool {
        self.hashes.len() <= KEYS_COUNTED_MAX
    }
}

/// Running totals of an import.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The name and format of each file that was read.
    files: Vec<Value>,
    pub(super) stored: u64,
    stored_keys: KeyCount,
    existing_keys: KeyCount,
    /// Kept keys that have their latest record, but lack an earlier one.
    partial_keys: KeyCount,
    pub(super) last_partial_key: Option<Bytes>,
    deleted: u64,
    /// Number of deletions that were not applied to an existing key.
    not_deleted: u64,
    pub(super) expired: u64,
    /// The latest expiry time among the expired records. It is shown so that the user can spot a wrong time
    /// unit.
    expired_at_ms: u64,
    failed: u64,
    malformed: u64,
    /// The first error for which retries were exhausted.
    exhausted: Option<Failure>,
    /// The error that ends the import, even with `--continue-on-error`.
    pub(super) fatal: Option<Failure>,
    /// True if no error stopped the import before the end of its input.
    pub(super) has_input_ended: bool,
}

impl Tally {
    pub(super) fn has_errors(&self) -> bool {
        self.failed + self.malformed > 0
    }

    pub(super) fn has_kept_keys(&self) -> bool {
        self.existing_keys.count + self.not_deleted > 0
    }

    /// Counts the keys that lack only earlier records as existing, for a bucket that keeps those as siblings.
    pub(super) fn count_partial_keys(&mut self) {
        self.existing_keys.count += self.partial_keys.count;
    }

    fn count_existing(&mut self, key: &[u8]) {
        self.partial_keys.remove(key);
        self.existing_keys.add(key);
    }

    /// Revises the count of the record's key. Must be called in input order.
    fn reclassify_key(&mut self, record: &Record, outcome: &Outcome) {
        let key = &record.key;
        match outcome {
            Outcome::Deferred(Deferral::Ambiguous) => self.count_existing(key),
            Outcome::Stored | Outcome::Deleted | Outcome::Deferred(Deferral::Renewal) => {
                let was_counted = self.existing_keys.remove(key) || self.partial_keys.remove(key);
                if was_counted && matches!(&record.content, Content::Plain(plain) if !plain.is_update) {
                    self.partial_keys.add(key);
                    self.last_partial_key = Some(key.clone());
                }
            }
            _ => {}
        }
    }

    /// Counts the outcomes of a batch, and prints its errors and the format of a new file.
    pub(super) fn add(
        &mut self,
        import: &Import,
        batch: &FileBatch,
        outcomes: Vec<Outcome>,
        bar: &ProgressBar,
        output: Output,
    ) {
        let FileBatch { file, format, batch } = batch;
        let path = import.files[*file].display().to_string();
        if let Some(format) = format {
            self.files.push(json!({ "file": path, "format": format }));
            if !output.is_json() {
                let name = if path == "-" { "standard input" } else { &path };
                bar.suspend(|| output.note(&format!("reading {name} as {format}")));
            }
        }
        for ((line, record), outcome) in batch.records.iter().zip(outcomes) {
            self.reclassify_key(record, &outcome);
            self.count(import, (*file, *line), record, outcome, bar, output);
        }
        for (line, reason) in &batch.malformed {
            self.malformed += 1;
            self.print_error(import, (*file, *line), &Failure::plain(reason), bar, output);
        }
    }

    /// Counts the outcome of a record, unless it is deferred. `position` is its file's index and its line.
    pub(super) fn count(
        &mut self,
        import: &Import,
        position: (usize, u64),
        record: &Record,
        outcome: Outcome,
        bar: &ProgressBar,
        output: Output,
    ) {
        match outcome {
            Outcome::Stored => {
                self.stored += 1;
                self.stored_keys.add(&record.key);
            }
            Outcome::Existing => self.count_existing(&record.key),
            Outcome::Deleted => self.deleted += 1,
            Outcome::NotDeleted => self.not_deleted += 1,
            Outcome::AlreadyAbsent | Outcome::Deferred(_) => {}
            Outcome::Expired => {
                self.expired += 1;
                self.expired_at_ms = self.expired_at_ms.max(record.expires_at_ms().unwrap_or(0));
            }
            Outcome::Rejected(failure) => {
                self.failed += 1;
                self.print_error(import, position, &failure, bar, output);
            }
            Outcome::RetriesExhausted(failure) => {
                self.failed += 1;
                self.exhausted.get_or_insert(failure);
            }
            Outcome::Aborted(failure) => {
                self.failed += 1;
                self.fatal.get_or_insert(failure);
            }
        }
    }

    fn print_error(
        &self,
        import: &Import,
        (file, line): (usize, u64),
        failure: &Failure,
        bar: &ProgressBar,
        output: Output,
    ) {
        if self.failed + self.malformed <= ERRORS_PRINTED_MAX {
            let path = (import.files.len() > 1).then(|| import.files[file].display().to_string());
            bar.suspend(|| output.failure_in_line(path.as_deref(), line, failure));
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
                self.existing_keys.count,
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

    /// Prints the summary. Fails unless all records were imported.
    pub(super) fn report(
        self,
        import: &Import,
        elapsed: Duration,
        output: Output,
    ) -> Result<ExitCode, Failure> {
        let seconds = elapsed.as_secs_f64();
        let per_second = (self.stored as f64 / seconds.max(0.001)).round();
        let keys = self.stored_keys.is_exact().then_some(self.stored_keys.count);
        let has_read_all = !self.has_errors() || import.continue_on_error && self.exhausted.is_none();
        let json = json!({
            "stored": self.stored, "keys": keys, "existing": self.existing_keys.count, "deleted": self.deleted,
            "not_deleted": self.not_deleted, "expired": self.expired, "failed": self.failed,
            "malformed": self.malformed, "complete": has_read_all && self.fatal.is_none(), "files": self.files,
            "seconds": (seconds * 1000.0).round() / 1000.0, "per_second": per_second,
        });
        output.print(&json, |_| {
            let keys = keys.map_or_else(String::new, |keys| format!(" of {keys} keys"));
            let (stored, rest) = (self.stored, self.describe_rest());
            format!("stored {stored} records{keys} in {seconds:.1} s ({per_second} a second){rest}")
        })?;
        if let Some(failure) = self.fatal {
            return Err(failure);
        }
        if !self.has_errors() {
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
        Err(if import.continue_on_error || self.has_input_ended {
            failure
        } else {
            failure.hint(
            "the import stopped at the first error: correct it and import the file again (records that are stored already are \
             not stored twice), or pass --continue-on-error",
        )
        })
    }
}
