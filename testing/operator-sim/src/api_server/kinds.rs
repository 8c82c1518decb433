//! The resource kinds that the simulated API server supports.

use std::fmt::{self, Display};

/// A resource kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Kind {
    pub(super) api_version: &'static str,
    pub(super) name: &'static str,
    /// The resource name in URL paths.
    pub(super) plural: &'static str,
    /// Whether spec changes increment `metadata.generation`.
    pub(super) has_generation: bool,
    /// Whether the kind has a `/status` subresource.
    pub(super) has_status: bool,
}

const fn kind(api_version: &'static str, name: &'static str, plural: &'static str) -> Kind {
    Kind {
        api_version,
        name,
        plural,
        has_generation: false,
        has_status: false,
    }
}

const fn with_status(mut kind: Kind, has_generation: bool) -> Kind {
    kind.has_status = true;
    kind.has_generation = has_generation;
    kind
}

const KINDS: [Kind; 20] = [
    kind("v1", "Namespace", "namespaces"),
    kind("v1", "Node", "nodes"),
    kind("v1", "PersistentVolume", "persistentvolumes"),
    with_status(kind("v1", "Pod", "pods"), false),
    with_status(
        kind("v1", "PersistentVolumeClaim", "persistentvolumeclaims"),
        false,
    ),
    kind("v1", "Service", "services"),
    kind("v1", "ConfigMap", "configmaps"),
    kind("v1", "Secret", "secrets"),
    kind("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies"),
    kind("v1", "ServiceAccount", "serviceaccounts"),
    with_status(kind("apps/v1", "StatefulSet", "statefulsets"), true),
    with_status(
        kind("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets"),
        true,
    ),
    kind("apps/v1", "ControllerRevision", "controllerrevisions"),
    kind("v1", "Event", "events"),
    kind("events.k8s.io/v1", "Event", "events"),
    with_status(
        kind("dynamo.rs/v1alpha1", "DynamoCluster", "dynamoclusters"),
        true,
    ),
    with_status(kind("dynamo.rs/v1alpha1", "DynamoBucket", "dynamobuckets"), true),
    with_status(kind("dynamo.rs/v1alpha1", "DynamoBackup", "dynamobackups"), true),
    with_status(kind("batch/v1", "Job", "jobs"), true),
    with_status(kind("batch/v1", "CronJob", "cronjobs"), true),
];

impl Kind {
    /// Looks up a kind. Panics if the simulation does not support it.
    pub(super) fn lookup(api_version: &str, plural: &str) -> Self {
        let supported = KINDS
            .into_iter()
            .find(|kind| (kind.api_version, kind.plural) == (api_version, plural));
        supported.unwrap_or_else(|| unimplemented!("{plural} of {api_version}"))
    }
}

impl Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
