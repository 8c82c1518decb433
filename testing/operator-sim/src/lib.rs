//! An in-memory simulation of Kubernetes and Dynamo nodes for operator tests. It is single-threaded,
//! advances only in explicit steps, and does thousands of runs per minute.
//!
//! Modules in reading order:
//!
//! - [`api_server`] serves a `kube::Client` like the real API server, for the requests of the operator and
//!   [`kubelet`].
//! - [`kubelet`] simulates how Kubernetes runs StatefulSets, and [`volumes`] their storage backend.
//! - [`nodes`], [`rings`], [`recovery`] and [`tls`] are fake Dynamo nodes with persistent volumes.
//! - [`faults`] injects faults into the operator's calls.
//! - [`world`] combines all of these in one namespace.
//!
//! Everything except [`api_server`] also works against a real API server. The operator's tests use both.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::unimplemented,
    clippy::large_futures,
    reason = "test-only code: a panic is a test failure"
)]

pub mod api_server;

mod budgets;
pub mod kubelet;
mod resize;
pub mod volumes;

pub mod nodes;
pub mod recovery;
pub mod rings;
pub mod tls;

pub mod faults;

pub mod world;

mod invariants;
mod velero;
