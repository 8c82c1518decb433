//! The controllers for DynamoCluster ([`reconcile`](mod@reconcile)), DynamoBackup ([`backup`]) and
//! DynamoBucket ([`buckets`]) objects.
//!
//! The modules are declared in layers, lowest first. Each imports only from the modules before it.

// Shared data and helpers.
pub mod names;

pub mod message;

pub mod model;

pub mod k8s;

pub mod survey;

pub mod cache;

pub mod context;

// Logic that several stages or controllers use.
pub mod layout;

pub mod restore_state;

pub mod certificates;

pub mod pod_template;

pub mod jobs;

// The stages of a DynamoCluster pass, in order.
pub mod observe;

pub mod validate;

pub mod ring_change;

pub mod capacity;

pub mod topology;

pub mod disruption;

pub mod budget;

pub mod build;

pub mod plan;

pub mod apply;

pub mod status;

pub mod restore;

pub mod pause;

// The controllers.
pub mod reconcile;

pub mod backup;

pub mod buckets;

#[cfg(test)]
mod tests;

pub use context::Context;
pub use reconcile::{ReconcileError, reconcile};
