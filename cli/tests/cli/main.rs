//! Runs the `dynamoctl` binary as users and scripts do, against real nodes and scripted servers.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

#[path = "../../../clients/rust/tests/loopback/support/mod.rs"]
mod support;

mod addresses;

mod admin;

mod backup;

mod bootstrap;

mod bucket_limits;

mod bucket_restore;

mod clouds;

mod rings;

mod runner;

mod s3;

mod traces;

mod change;

mod commands;

mod conditional;

mod connections;

mod diagnostics;

mod expiry;

mod files;

mod isolated;
mod keys;

mod kubernetes;

mod live_migration;

mod migration;

mod maintenance;

mod quota_status;

mod regions;

mod repeated_records;

mod retention;

mod watch;

mod lock;
