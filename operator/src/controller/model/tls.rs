//! A cluster's TLS Secrets, token signing keys and TLS migration state.

use std::{collections::BTreeMap, fmt};

use dynamo_tls::{
    files::Files,
    nodes::{self, Policy, TlsStep},
};
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use serde_json::Value;

use super::regions::RegionObjects;
use crate::{controller::names, crd::Grant};

/// A Secret as read from the API server.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoredSecret {
    /// The Secret's UID.
    pub uid: String,
    pub resource_version: String,
    pub annotations: BTreeMap<String, String>,
    /// The Secret's data.
    pub files: Files,
}

/// Omits the file contents so that private keys are never logged.
impl fmt::Debug for StoredSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let files: Vec<&String> = self.files.keys().collect();
        f.debug_struct("Stored")
            .field("annotations", &self.annotations)
            .field("files", &files)
            .finish_non_exhaustive()
    }
}

/// The observed Secrets and other security state of a cluster.
#[derive(Clone, Debug, Default)]
pub struct TlsSecrets {
    /// Secrets that the operator created for this DynamoCluster, or that the cluster adopts, by name.
    pub owned: BTreeMap<String, StoredSecret>,
    /// Secrets that the operator created for another DynamoCluster of the same name, which was deleted or
    /// from which this one was copied.
    pub foreign: BTreeMap<String, StoredSecret>,
    /// The user's Secrets that the spec references, if they exist.
    pub user_provided: BTreeMap<String, StoredSecret>,
    /// The other regions' Secrets, and the address of this region's load balancer.
    pub regions: RegionObjects,
    /// The API server's token issuer and signing keys, if available.
    pub tokens: Option<TokenKeySet>,
    /// Whether the NetworkPolicy that an earlier operator release created can be deleted, or `None` if it
    /// does not exist. `Some(false)` means that it must stay: without it, the user's own policies would block
    /// ports that it opens, possibly for clients or the operator.
    pub legacy_policy: Option<bool>,
}

impl TlsSecrets {
    /// Returns an annotation of one of the operator's Secrets.
    pub fn annotation(&self, secret: &str, key: &str) -> Option<&str> {
        self.owned.get(secret)?.annotations.get(key).map(String::as_str)
    }

    /// Returns the revision and TLS step of the nodes' Secret.
    pub fn written_state(&self, cluster: &str) -> Option<WrittenTlsState> {
        let stored = self.owned.get(&names::nodes_secret(cluster))?;
        let previous_step = stored.annotations.get(names::PREVIOUS_STEP);
        Some(WrittenTlsState {
            revision: nodes::revision(&stored.files),
            step: self.policy(cluster)?.step,
            previous_step: previous_step.and_then(|name| TlsStep::from_name(name)),
        })
    }

    /// Returns the security policy, including the grants, from the nodes' Secret.
    pub fn policy(&self, cluster: &str) -> Option<Policy> {
        nodes::policy(&self.owned.get(&names::nodes_secret(cluster))?.files).ok()
    }
}

/// Converts a grant from the nodes' format back to the spec's.
pub fn to_spec_grant(grant: nodes::Grant) -> Grant {
    Grant {
        service_account: grant.service_account,
        certificate: grant.certificate,
        everyone: grant.everyone.then_some(true),
        read: grant.read,
        write: grant.write,
        admin: grant.admin,
    }
}

impl From<&Secret> for StoredSecret {
    fn from(secret: &Secret) -> Self {
        let files = secret.data.clone().unwrap_or_default();
        Self {
            uid: secret.uid().unwrap_or_default(),
            resource_version: secret.resource_version().unwrap_or_default(),
            annotations: secret.annotations().clone(),
            files: files
                .into_iter()
                .map(|(name, content)| (name, content.0))
                .collect(),
        }
    }
}

/// The issuer of Kubernetes ServiceAccount tokens, and the public keys with which nodes verify those tokens.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TokenKeySet {
    /// The issuer, as in the tokens' `iss` claim.
    pub issuer: String,
    /// The public keys that verify ServiceAccount tokens, as a JSON Web Key Set.
    pub keys: Value,
    /// Time at which the token signing keys were fetched from the API server, in Unix seconds, or 0 if never.
    pub read_s: u64,
}

/// The state of the migration between plaintext and TLS that the operator last wrote to the nodes' Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrittenTlsState {
    /// The content hash of the nodes' Secret, which a node reports once it has loaded the Secret. Every TLS
    /// migration step is written with a unique revision.
    pub revision: String,
    /// The TLS migration step that the nodes' Secret instructs all members to be at.
    pub step: TlsStep,
    /// The previous TLS migration step, at which members that have not loaded the current Secret may still
    /// be.
    pub previous_step: Option<TlsStep>,
}

/// The state of the migration between plaintext and TLS that the operator applies in this reconciliation
/// pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsMigration {
    /// The TLS migration step that the nodes should be at.
    pub step: TlsStep,
    /// The previous TLS migration step, at which some members may still be. `None` once all members have
    /// moved on.
    pub previous_step: Option<TlsStep>,
    /// Whether new pods mount the certificate directory.
    pub mount: bool,
    /// True if every member has loaded the current version of the nodes' Secret, or no member is running.
    pub propagated: bool,
}
