//! Runs of the simulator: fixed seeds, and scripted plans of faults. Every run ends with all invariants checked: nothing
//! acknowledged is lost, all replicas are equal, and no hint is left.
#![allow(clippy::unwrap_used, reason = "tests")]

mod plans;

#[allow(dead_code, reason = "shared with the mistakes")]
mod support;

mod copies;

mod members;

mod people;

mod quorums;

mod scenarios;

mod seeds;
