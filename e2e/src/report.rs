//! The loader's output format, which the tests parse: one JSON object per line.

use serde::{Deserialize, Serialize};

/// One line of the loader's output.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Line {
    /// The steady load begins.
    Started {
        /// Start time, in Unix milliseconds.
        at_ms: u64,
    },
    /// Statistics for one second of the steady load.
    Second {
        /// End of the second, in Unix milliseconds.
        at_ms: u64,
        /// Operations that completed in this second.
        ops: u64,
        /// Operations that failed, included in `ops`.
        failures: u64,
        /// Highest latency in milliseconds, including retries.
        slowest_ms: u64,
    },
    /// An operation that failed after all its retries.
    Failure {
        /// Time of the failure, in Unix milliseconds.
        at_ms: u64,
        /// Duration of the operation, in milliseconds.
        took_ms: u64,
        /// The kind of operation, such as write, read or update.
        op: String,
        /// The operation's key.
        key: String,
        /// The client's error reason.
        reason: String,
        /// The client's error message.
        message: String,
    },
    /// The result of verifying the acknowledged writes.
    Verified {
        /// End of the verification, in Unix milliseconds.
        at_ms: u64,
        /// Values that were checked.
        checked: u64,
        /// Values that were not found.
        missing: u64,
        /// Keys that could not be read.
        unreadable: u64,
        /// A sample of the missing or unreadable keys.
        examples: Vec<String>,
    },
    /// Records were written and read back.
    Loaded {
        /// Acknowledged writes.
        written: u64,
        /// Writes that failed.
        failed: u64,
        /// Duration of the writes, in milliseconds.
        took_ms: u64,
    },
    /// The writers have stopped after the stop signal.
    Stopped {
        /// Stop time, in Unix milliseconds.
        at_ms: u64,
        /// Writes and increments that were acknowledged.
        acknowledged: u64,
        /// Operations with an unknown outcome.
        unknown: u64,
        /// Operations that were definitely not applied.
        not_applied: u64,
    },
    /// The result of checking the writers' history.
    Judged {
        /// Keys that were read.
        keys: u64,
        /// Counters that were read.
        counters: u64,
        /// Acknowledged puts that were checked.
        acknowledged: u64,
        /// Acknowledged values that are neither present nor superseded.
        lost: u64,
        /// Values that no writer wrote.
        invented: u64,
        /// Superseded values that are still present as siblings of their successors.
        ancestors: u64,
        /// Counters outside their expected bounds.
        miscounted: u64,
        /// Keys and counters that could not be read.
        unreadable: u64,
        /// A sample of the violations.
        examples: Vec<String>,
    },
    /// The end of the steady load.
    Done {
        /// Total number of operations.
        ops: u64,
        /// Acknowledged writes.
        acknowledged: u64,
        /// Failed operations.
        failures: u64,
    },
}

impl Line {
    /// Prints the line to stdout as JSON.
    pub fn print(&self) {
        match serde_json::to_string(self) {
            Ok(text) => println!("{text}"),
            Err(error) => eprintln!("cannot print {self:?}: {error}"),
        }
    }
}

/// Parses a loader's log, skipping lines that are not a [`Line`].
pub fn parse(log: &str) -> Vec<Line> {
    log.lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect()
}

/// Returns the current time in Unix milliseconds.
pub fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lines_are_parsed_from_log_with_unrelated_text() {
        let line = Line::Done {
            ops: 3,
            acknowledged: 2,
            failures: 1,
        };
        let text = serde_json::to_string(&line).unwrap();
        assert_eq!(text, r#"{"event":"done","ops":3,"acknowledged":2,"failures":1}"#);
        assert_eq!(parse(&format!("hello\n{text}\n{{}}\n")), [line]);
    }
}
