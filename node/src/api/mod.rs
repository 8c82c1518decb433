//! The node's interfaces. Handlers decode a request, pass it to [`request`] or [`admin`], and encode the
//! response. They contain no protocol logic.

pub(crate) mod admin;
#[cfg(feature = "fault-hooks")]
pub(crate) mod faults;
pub(crate) mod grpc;
pub(crate) mod health;
pub(crate) mod http;
pub(crate) mod replica;
pub(crate) mod request;
mod ui;

use std::sync::Arc;

use dynamo_mux::Traffic;

use crate::{
    cluster::Cluster, config::Config, coordinator::Coordinator, faults::Faults, maintenance::Maintenance,
    replica::LocalReplica, security::Security, telemetry::metrics::Metrics, watch::Watches,
};

/// The components that request handlers delegate to.
pub(crate) struct Api {
    pub(crate) config: Arc<Config>,
    pub(crate) security: Arc<Security>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) faults: Faults,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) replica: Arc<LocalReplica>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) watches: Arc<Watches>,
    /// Traffic counters of the clients' multiplexed streams.
    pub(crate) client_traffic: Arc<Traffic>,
}
