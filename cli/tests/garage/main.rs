//! Verifies the guarantees in `docs/backup.md` against Garage, with large data sets and faults. Each test
//! prints its measurements.
//!
//! `cargo test --test garage -- --test-threads 1 --nocapture`
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

use std::io::Write as _;

use dynamo_local::LocalRing;

use rings::ring_command;
use runner::run_with;

#[path = "../../../clients/rust/tests/loopback/support/mod.rs"]
mod support;

#[path = "../cli/rings.rs"]
mod rings;

#[path = "../cli/runner/mod.rs"]
mod runner;

mod server;

mod faults;

mod size;

/// Imports these keys, each with a distinct value. `extra_args` go to `dynamoctl import`, and default to
/// the fastest mode.
async fn import(ring: &LocalRing, keys: impl Iterator<Item = u64>, value: &str, extra_args: &[&str]) {
    let mut lines = Vec::new();
    for key in keys {
        writeln!(lines, r#"{{"key":"k{key}","value":"{value}{key:090}"}}"#).unwrap();
    }
    let mode = if extra_args.is_empty() {
        &["--merge"]
    } else {
        extra_args
    };
    let arguments = [&["import", "-", "--format", "ndjson"], mode].concat();
    run_with(ring_command(ring), &arguments, &lines).await.success();
}
