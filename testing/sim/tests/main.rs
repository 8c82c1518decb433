//! Tests that run nodes on the simulated host. All are deterministic.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests")]

mod cluster;
mod requests;
mod scale;
