//! The binary as users and scripts run it, against servers on loopback that do as a test tells them.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

#[path = "../../../tests/loopback/support/mod.rs"]
mod support;

mod admin;

mod backup;

mod clouds;

mod rings;

mod runner;

mod s3;

mod traces;

mod change;

mod commands;

mod expiry;

mod files;

mod keys;

mod kubernetes;

mod moving;

mod upkeep;

mod watch;
