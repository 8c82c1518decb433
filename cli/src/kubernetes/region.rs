//! Reads a region's settings and its published Secret, and writes the copies of other regions' Secrets.

use std::{collections::BTreeMap, time::Duration};

use dynamo_tls::regions::{HOLDERS_ANNOTATION, ROTATION_ANNOTATION, ROTATION_COPIED, ROTATION_PENDING};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{
    Api, ResourceExt as _,
    api::{ObjectMeta, PostParams},
};
use serde::Deserialize;

use super::{object, server::Server};
use crate::failure::Failure;

const RBAC_HINT: &str = "to link regions you need these permissions in each cluster's namespace: get \
                         dynamoclusters, and get, create and update secrets";

/// The data of a region's Secret: its address, and the credentials for connecting to it.
pub(crate) type RegionSecret = BTreeMap<String, ByteString>;

/// A `DynamoCluster` that is a region.
pub(crate) struct RegionCluster {
    /// The value of `spec.region`.
    pub(crate) region: String,
    /// The value of `spec.regions`.
    pub(crate) regions: Vec<RegionEntry>,
    server: Server,
    context: Option<String>,
    namespace: String,
    name: String,
}

/// An entry of `spec.regions`.
#[derive(Deserialize)]
pub(crate) struct RegionEntry {
    pub(crate) name: String,
    pub(crate) address: Option<String>,
}

impl RegionCluster {
    /// Finds a cluster by `NAME` or `NAMESPACE/NAME`. Fails if the cluster has no regions.
    pub(crate) async fn find(
        cluster: &str,
        context: Option<&str>,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let mut server = Server::connect(context, timeout).await?;
        server.rbac_hint = RBAC_HINT;
        let (namespace, name) = server.namespace_and_name(cluster);
        let spec = object(&server, &namespace, &name).await?.data["spec"].take();
        let found = Self {
            region: spec["region"].as_str().unwrap_or_default().to_owned(),
            regions: Vec::deserialize(&spec["regions"]).unwrap_or_default(),
            context: context.map(ToOwned::to_owned),
            namespace,
            name,
            server,
        };
        if found.region.is_empty() {
            let failure = Failure::new(format!("cannot link {}", found.label()), "it is not a region");
            return Err(failure.hint("set spec.region and spec.regions in every DynamoCluster first"));
        }
        Ok(found)
    }

    /// Returns the cluster's name for messages, such as `prod/demo (context eu)`.
    pub(crate) fn label(&self) -> String {
        let context = self.context.as_ref().map(|name| format!(" (context {name})"));
        format!("{}/{}{}", self.namespace, self.name, context.unwrap_or_default())
    }

    /// Returns a kubectl command line for this cluster, such as `kubectl -n prod describe dync/demo`.
    pub(crate) fn kubectl(&self, verb: &str) -> String {
        let context = self.context.as_ref().map(|name| format!(" --context {name}"));
        let context = context.unwrap_or_default();
        format!("kubectl{context} -n {} {verb} dync/{}", self.namespace, self.name)
    }

    /// Returns this cluster's entry for `region`, if it lists that region.
    pub(crate) fn entry(&self, region: &str) -> Option<&RegionEntry> {
        self.regions.iter().find(|entry| entry.name == region)
    }

    /// Returns the name that the Secret of `region` has in this cluster's namespace.
    pub(crate) fn secret_name(&self, region: &str) -> String {
        format!("{}-region-{region}", self.name)
    }

    /// Reads the Secret that the operator publishes for this region. Returns `None` if it does not exist yet,
    /// or if the operator is about to replace its credentials because a region was removed.
    pub(crate) async fn read_published(&self) -> Result<Option<RegionSecret>, Failure> {
        let secret = self.read_secret(&self.secret_name(&self.region)).await?;
        let is_current = |secret: &Secret| {
            let holders = secret.annotations().get(HOLDERS_ANNOTATION);
            holders.is_none_or(|names| names.split_terminator(',').all(|name| self.entry(name).is_some()))
        };
        Ok(secret.filter(is_current).and_then(|secret| secret.data))
    }

    /// Creates or updates the copy of another region's Secret. Returns false if the copy was up to date.
    ///
    /// Only the data is copied. Kubernetes would garbage-collect a copy with the original's owner reference.
    pub(crate) async fn write_copy(&self, region: &str, data: &RegionSecret) -> Result<bool, Failure> {
        let name = self.secret_name(region);
        let attempted = format!("cannot write the Secret {name} of {}", self.label());
        let (secrets, params) = (self.secrets(), PostParams::default());
        let Some(mut copy) = self.read_secret(&name).await? else {
            let copy = Secret {
                metadata: ObjectMeta {
                    name: Some(name),
                    ..ObjectMeta::default()
                },
                data: Some(data.clone()),
                ..Secret::default()
            };
            self.server
                .request(attempted, secrets.create(&params, &copy))
                .await?;
            return Ok(true);
        };
        if copy.data.as_ref() == Some(data) {
            return Ok(false);
        }
        if let Some(owner) = copy.owner_references().first() {
            let cause = format!("it belongs to {} {}", owner.kind, owner.name);
            return Err(
                Failure::new(attempted, cause).hint("update the Secret through its owner, or delete it")
            );
        }
        let mut keys = copy.data.iter().flat_map(|data| data.keys());
        if let Some(key) = keys.find(|key| !data.contains_key(*key) && *key != "address") {
            let cause = format!("it has the key {key:?}, so it is not a copy of a region's Secret");
            return Err(Failure::new(attempted, cause).hint("rename or delete the Secret"));
        }
        copy.data = Some(data.clone());
        let replace = secrets.replace(&name, &params, &copy);
        self.server.request(attempted, replace).await?;
        Ok(true)
    }

    /// Records that all listed regions have a copy of `data`, so that the operator revokes this region's
    /// former credentials. Returns false if no revocation was waiting for the copies.
    pub(crate) async fn confirm_copies(&self, data: &RegionSecret) -> Result<bool, Failure> {
        let name = self.secret_name(&self.region);
        let is_pending = |secret: &Secret| {
            secret
                .annotations()
                .get(ROTATION_ANNOTATION)
                .is_some_and(|stage| stage == ROTATION_PENDING)
        };
        let Some(mut secret) = self.read_secret(&name).await?.filter(is_pending) else {
            return Ok(false);
        };
        let attempted = format!("cannot revoke the former credentials of {}", self.label());
        if secret.data.as_ref() != Some(data) {
            let cause = format!("the Secret {name} changed while it was being copied");
            return Err(Failure::new(attempted, cause).hint("run the command again"));
        }
        secret
            .annotations_mut()
            .insert(ROTATION_ANNOTATION.into(), ROTATION_COPIED.into());
        let (secrets, params) = (self.secrets(), PostParams::default());
        let replace = secrets.replace(&name, &params, &secret);
        self.server.request(attempted, replace).await?;
        Ok(true)
    }

    async fn read_secret(&self, name: &str) -> Result<Option<Secret>, Failure> {
        let attempted = format!("cannot read the Secret {name} of {}", self.label());
        self.server.request(attempted, self.secrets().get_opt(name)).await
    }

    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.server.client.clone(), &self.namespace)
    }
}
