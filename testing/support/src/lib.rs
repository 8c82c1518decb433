//! Wait helpers and port allocation for tests. This crate depends on no other crate of the workspace, so the
//! tests of every crate can use it. `dynamo-test-cluster` starts clusters.

#![allow(clippy::expect_used, clippy::panic, reason = "a panic fails the test")]

mod ports;

mod wait;

pub use ports::{free_address, reserve_ports};
pub use wait::{deadline, eventually, until, until_every, until_ok, within_deadline};
