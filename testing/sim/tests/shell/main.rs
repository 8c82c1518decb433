//! Tests of connections, deadlines and shutdown on the simulated host, where long timeouts take no real time.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

mod harness;

mod cancellation;

mod deadlines;

mod drain;

mod hedging;

mod limits;

mod reconnect;

mod sloppy;
