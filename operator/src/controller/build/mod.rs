//! Builds the desired Kubernetes objects of a cluster, with one builder per kind. No I/O.

mod config_map;
mod meta;
mod pdb;
mod secrets;
mod service_account;
mod services;
mod stateful_set;

use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{ConfigMap, Service, ServiceAccount},
    policy::v1::PodDisruptionBudget,
};

use super::{
    budget::Budget,
    certificates::renewal::Renewal,
    model::{cluster::ValidatedCluster, objects::template_annotation},
    names,
};

pub use pdb::pdb;
pub use secrets::{client_config_map, secret};

/// Seconds that a node allows in-flight requests to finish after SIGTERM.
pub const SHUTDOWN_GRACE_S: i64 = 20;
/// Seconds between SIGTERM and the kubelet's SIGKILL, for the node to drain, flush and close its store.
pub const TERMINATION_GRACE_S: i64 = SHUTDOWN_GRACE_S + 25;
/// Duration of the preStop sleep in seconds. It delays SIGTERM until Services have stopped routing clients to
/// the pod.
/// <https://kubernetes.io/docs/concepts/containers/container-lifecycle-hooks/#hook-handler-implementations>
pub const PRE_STOP_SLEEP_S: i64 = 5;

/// A version of the generated pod template. Never change an existing version or the golden files of its
/// release: an operator upgrade would restart all pods created from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TemplateVersion {
    /// The pod template of the first operator releases, without a preStop sleep or in-place resizes.
    First,
    /// The pod template that adds a preStop sleep, and allows CPU and memory to be resized without a restart.
    Second,
}

impl TemplateVersion {
    const OLDER: [Self; 1] = [Self::First];
    const NEWEST: Self = Self::Second;
}

/// The desired objects of a cluster. `apply` destructures it without `..`, so a new field that `apply` does
/// not handle is a compile error.
#[derive(Clone, Debug)]
pub struct Desired {
    /// The pods' ServiceAccount, without permissions or a token.
    pub service_account: ServiceAccount,
    /// The nodes' configuration file.
    pub config_map: ConfigMap,
    /// The headless Service, which gives every pod a DNS name whether or not it is ready.
    pub nodes_service: Service,
    /// The Service for clients, which routes to ready pods.
    pub client_service: Service,
    /// The Service for other regions, if the cluster has regions.
    pub region_service: Option<Service>,
    /// The disruption budget that limits evictions.
    pub pdb: PodDisruptionBudget,
    /// One StatefulSet per zone, except for removed zones that need no more pods.
    pub stateful_sets: Vec<StatefulSet>,
    /// The reason that the user's `podTemplate` was rejected. If set, the existing pod templates must stay
    /// unchanged.
    pub template_error: Option<String>,
    /// The changes to the certificate Secrets of a cluster with TLS. [`build`] leaves this empty, because key
    /// generation is not deterministic. The caller sets it.
    pub renewal: Option<Renewal>,
}

/// A failure to build the desired objects.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The nodes' configuration cannot be serialized.
    #[error("cannot write the nodes' configuration as YAML: {0}")]
    Config(#[from] serde_yaml::Error),
    #[error("cannot write an object as JSON: {0}")]
    Json(#[from] serde_json::Error),
}

/// Builds the Kubernetes objects that a cluster should have: its ServiceAccount, ConfigMap, Services,
/// PodDisruptionBudget and StatefulSets.
///
/// # Errors
/// Fails if an object cannot be serialized, which does not happen for a valid cluster.
pub fn build(cluster: &ValidatedCluster, budget: &Budget) -> Result<Desired, BuildError> {
    let config = config_map::config(cluster)?;
    let zones = cluster.zones.iter();
    let stateful_sets = zones
        .filter(|zone| !(zone.layout.leaving && zone.pods == 0))
        .map(|zone| stateful_set::stateful_set(cluster, zone, &config));
    let (stateful_sets, template_errors): (Vec<_>, Vec<_>) =
        stateful_sets.collect::<Result<Vec<_>, _>>()?.into_iter().unzip();
    // Pods created from the first template version may run a release that listens only on IPv4.
    let dual_stack = stateful_sets
        .iter()
        .all(|set| template_annotation(set, names::RESOURCES_HASH).is_some());
    let desired = Desired {
        service_account: service_account::service_account(cluster),
        config_map: config_map::config_map(cluster, &config),
        nodes_service: services::nodes(cluster, dual_stack),
        client_service: services::client(cluster, dual_stack),
        region_service: services::region(cluster, dual_stack),
        pdb: pdb(&cluster.namespace, &cluster.owner, budget)?,
        stateful_sets,
        template_error: template_errors.into_iter().flatten().next(),
        renewal: None,
    };
    desired.with_hashes()
}

impl Desired {
    fn with_hashes(mut self) -> Result<Self, BuildError> {
        let Self {
            service_account,
            config_map,
            nodes_service,
            client_service,
            region_service,
            pdb: _,
            stateful_sets,
            template_error: _,
            renewal: _,
        } = &mut self;
        meta::annotate_hash(service_account)?;
        meta::annotate_hash(config_map)?;
        meta::annotate_hash(nodes_service)?;
        meta::annotate_hash(client_service)?;
        region_service.iter_mut().try_for_each(meta::annotate_hash)?;
        stateful_sets.iter_mut().try_for_each(meta::annotate_hash)?;
        Ok(self)
    }
}
