//! The Secrets and the client ConfigMap that hold certificates.

use k8s_openapi::{
    ByteString,
    api::core::v1::{ConfigMap, Secret},
};

use super::meta;
use crate::controller::{
    certificates::renewal::SecretWrite,
    model::{cluster::ValidatedCluster, tls::StoredSecret},
    names,
};

/// Builds a Secret. If `existing` is given, the Secret carries its UID and resource version, so that the
/// write replaces only that observed version.
pub fn secret(cluster: &ValidatedCluster, write: &SecretWrite, existing: Option<&StoredSecret>) -> Secret {
    let mut metadata = meta::owned(cluster, write.name.clone());
    metadata.uid = existing.map(|existing| existing.uid.clone());
    metadata.resource_version = existing.map(|existing| existing.resource_version.clone());
    let mut annotations = existing.map_or_default(|existing| existing.annotations.clone());
    annotations.extend(write.annotations.clone());
    metadata.annotations = Some(annotations);
    let files = write.files.iter();
    Secret {
        metadata,
        data: Some(
            files
                .map(|(name, content)| (name.clone(), ByteString(content.clone())))
                .collect(),
        ),
        ..Secret::default()
    }
}

/// Builds the ConfigMap that client pods mount next to their token. It contains the trust bundle and the
/// cluster's endpoint.
pub fn client_config_map(cluster: &ValidatedCluster, trust_bundle: &str) -> ConfigMap {
    let endpoint = format!(
        "https://{}.{}.svc:7700",
        names::client_service(&cluster.name),
        cluster.namespace
    );
    let data = [("ca.crt", trust_bundle.to_owned()), ("endpoint", endpoint)];
    ConfigMap {
        metadata: meta::owned(cluster, names::client_config_map(&cluster.name)),
        data: Some(data.map(|(key, value)| (key.to_owned(), value)).into()),
        ..ConfigMap::default()
    }
}
