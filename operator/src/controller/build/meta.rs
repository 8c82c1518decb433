//! Metadata and hashes common to all generated objects.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{Resource, ResourceExt as _};
use serde::Serialize;

use crate::controller::{k8s::hash_of, model::cluster::ValidatedCluster, names};

/// Returns metadata for an object that is owned by the DynamoCluster and garbage collected with it.
pub(super) fn owned(cluster: &ValidatedCluster, name: String) -> ObjectMeta {
    owned_by(&cluster.namespace, &cluster.owner, name)
}

/// Like [`owned`], for a DynamoCluster that may be invalid.
pub(super) fn owned_by(namespace: &str, owner: &OwnerReference, name: String) -> ObjectMeta {
    ObjectMeta {
        name: Some(name),
        namespace: Some(namespace.to_owned()),
        labels: Some(names::labels(&owner.name)),
        owner_references: Some(vec![owner.clone()]),
        ..ObjectMeta::default()
    }
}

/// Annotates an object with the hash of its desired state, so that the later removal of a field is detected
/// as a change.
pub(super) fn annotate_hash<K: Resource + Serialize>(object: &mut K) -> Result<(), serde_json::Error> {
    let hash = hash_of(object)?;
    object.annotations_mut().insert(names::DESIRED_HASH.into(), hash);
    Ok(())
}

/// Returns `base` extended with `extra`, which takes precedence.
pub(super) fn extend<const N: usize>(
    mut base: BTreeMap<String, String>,
    extra: [(&str, String); N],
) -> BTreeMap<String, String> {
    base.extend(extra.map(|(key, value)| (key.to_owned(), value)));
    base
}
