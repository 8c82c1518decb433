//! Real node processes in network namespaces: they are killed, paused, cut off from each other, and lose
//! their disks. They have fault hooks (feature `faults`) for what the operating system cannot do.
//!
//! The tests' names begin with the number of a scenario. `node/sim/tests/runs/scenarios.rs` lists them
//! and runs them in the simulator. The tests need root, and the programs `ip`, `iptables`, `nsenter` and
//! `unshare`.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

mod network;

#[path = "../../local/tests/support/mod.rs"]
mod support;

mod world;

mod splits;

mod crashes;

mod disks;

mod hints;

mod identity;

mod load;
