//! What nodes do with connections, deadlines and stops, on the simulated host. No test on loopback can wait for an hour;
//! here an hour of silence costs nothing.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

mod harness;

mod cancellation;

mod deadlines;

mod drain;

mod limits;

mod reconnect;

mod sloppy;
