//! Pure: the objects of a cluster, one builder each.

mod config_map;
mod meta;
mod overrides;
mod pdb;
pub mod restricted;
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
    budget::Budget, certificates::renewal::Renewal, facts::template_annotation, names,
    validate::ValidatedCluster,
};

pub use meta::hash_of;
pub use overrides::{JOBS, merged};
pub use secrets::{client_config_map, secret};

/// Seconds that a node gives requests in flight after SIGTERM.
pub const SHUTDOWN_GRACE_S: i64 = 20;
/// Seconds that a node has after SIGTERM until the kubelet kills it: time to drain, to flush and to close.
pub const TERMINATION_GRACE_S: i64 = SHUTDOWN_GRACE_S + 25;
/// Seconds between the word that a pod goes and SIGTERM: until then, Services have stopped sending clients
/// there.
/// <https://kubernetes.io/docs/concepts/containers/container-lifecycle-hooks/#hook-handler-implementations>
pub const PAUSE_S: i64 = 5;

/// How pods are made. A recipe never changes: pods that were made by it would all restart with the next
/// operator. Nor do the golden files of its release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recipe {
    /// That of the first operators.
    First,
    /// With a pause before SIGTERM, and with CPU and memory that may change without a restart.
    Second,
}

impl Recipe {
    const OLDER: [Self; 1] = [Self::First];
    const NEWEST: Self = Self::Second;
}

/// Every object of a cluster. `apply` takes it apart without `..`, so a kind that nobody writes does not compile.
#[derive(Clone, Debug)]
pub struct Desired {
    /// Identity of the pods, with no rights and no token.
    pub service_account: ServiceAccount,
    /// The nodes' configuration file.
    pub config_map: ConfigMap,
    /// Names of the pods, ready or not.
    pub nodes_service: Service,
    /// The ready pods, for clients.
    pub client_service: Service,
    /// Which pods may be evicted.
    pub pdb: PodDisruptionBudget,
    /// The pods, one StatefulSet per zone; without zones that nothing is left in but the StatefulSet.
    pub stateful_sets: Vec<StatefulSet>,
    /// Why the pods cannot be what the user wants. Their templates are to stay as they are then.
    pub fault: Option<String>,
    /// The Secrets of a cluster with TLS. They are left to chance, so [`build`] leaves them out.
    pub renewal: Option<Renewal>,
}

/// Why objects could not be built.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The nodes' configuration.
    #[error("cannot write the nodes' configuration as YAML: {0}")]
    Config(#[from] serde_yaml::Error),
    #[error("cannot write an object as JSON: {0}")]
    Json(#[from] serde_json::Error),
}

/// Builds every object.
///
/// # Errors
/// If one cannot be serialised, which no valid cluster causes.
pub fn build(cluster: &ValidatedCluster, budget: &Budget) -> Result<Desired, BuildError> {
    let config = config_map::config(cluster)?;
    let zones = cluster.zones.iter();
    let stateful_sets = zones
        .filter(|zone| !(zone.layout.leaving && zone.pods == 0))
        .map(|zone| stateful_set::stateful_set(cluster, zone, &config));
    let (stateful_sets, faults): (Vec<_>, Vec<_>) =
        stateful_sets.collect::<Result<Vec<_>, _>>()?.into_iter().unzip();
    // Nodes that were made by the first recipe may be of a release that listens on IPv4 alone.
    let both_families = stateful_sets
        .iter()
        .all(|set| template_annotation(set, names::RESOURCES_HASH).is_some());
    let desired = Desired {
        service_account: service_account::service_account(cluster),
        config_map: config_map::config_map(cluster, &config),
        nodes_service: services::nodes(cluster, both_families),
        client_service: services::client(cluster, both_families),
        pdb: pdb::pdb(cluster, budget),
        stateful_sets,
        fault: faults.into_iter().flatten().next(),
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
            pdb,
            stateful_sets,
            fault: _,
            renewal: _,
        } = &mut self;
        meta::annotate_hash(service_account)?;
        meta::annotate_hash(config_map)?;
        meta::annotate_hash(nodes_service)?;
        meta::annotate_hash(client_service)?;
        meta::annotate_hash(pdb)?;
        stateful_sets.iter_mut().try_for_each(meta::annotate_hash)?;
        Ok(self)
    }
}
