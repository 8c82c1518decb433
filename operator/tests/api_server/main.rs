//! Tests the operator against a real kube-apiserver.
//!
//! Only etcd and kube-apiserver run. `dynamo-operator-sim` creates the StatefulSets' pods and provides fake
//! Dynamo nodes with persistent volumes. The operator runs under the chart's RBAC rules. Tests that need
//! thousands of runs are in `tests/simulated`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::large_futures,
    reason = "tests fail by panicking, and future sizes do not matter"
)]
#![allow(unreachable_pub, reason = "modules of one test binary")]

mod server;
mod world;

mod change;
mod crash;
mod install;
mod lifecycle;
mod package;
mod process;
mod quotas;
mod security;
mod services;
mod simulated;
mod specs;
mod template_edits;
