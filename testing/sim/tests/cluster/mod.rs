//! Simulator runs with fixed seeds and scripted fault plans. Every run checks all invariants: no acknowledged
//! write is lost, all replicas converge, and no hint remains.

mod conditional_plans;
mod plans;
mod region_plans;

#[allow(dead_code, reason = "shared with the mutation tests")]
mod support;
mod watermarks;

mod clones;

mod combinations;
mod conditional;

mod linearizability;

mod members;

mod mixed_histories;
mod operations;

mod quorums;

mod regions;

mod scenarios;

mod seeds;
