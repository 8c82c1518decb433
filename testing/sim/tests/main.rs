//! Tests that run nodes on the simulated host. All are deterministic.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests")]

mod runs;
mod scale;
mod shell;
