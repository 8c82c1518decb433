//! Support library for the end-to-end tests on a real Kubernetes cluster.
//!
//! The tests themselves are in `tests/kubernetes` and `tests/soak`. Modules in reading order:
//!
//! - [`command`] runs external commands, and [`wait`] waits for conditions.
//! - [`cluster`] is the Kubernetes cluster under test. [`install`] installs the operator, [`forward`]
//!   forwards a pod's port, [`image`] builds images, and [`diagnostics`] saves diagnostics after a failure.
//! - [`records`] provides real test data, and [`report`] defines the output of the load generator (the
//!   loader).
//! - [`stats`] counts the loader's operations, [`signal`] stops the loader, and [`worker_pool`] paces it.
//! - [`workload`], [`history`] and [`plain_grpc`] are the loader's workloads, and [`loader`] runs them in
//!   the cluster.
//! - [`lab`] is a second DynamoCluster, and [`faults`] injects faults into it.

pub mod command;
pub mod wait;

pub mod cluster;

pub mod install;

pub mod forward;

pub mod image;

pub mod diagnostics;

pub mod records;

pub mod report;

pub mod stats;

pub mod signal;

pub mod worker_pool;

pub mod workload;

pub mod history;

pub mod plain_grpc;

pub mod loader;

pub mod lab;

pub mod faults;
