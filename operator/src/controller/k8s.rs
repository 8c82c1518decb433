//! Helpers for Kubernetes objects, events and API errors that all controllers use.

use std::{collections::BTreeMap, fmt::Debug};

use dynamo_core::types::digest_u64;
use jiff::Timestamp;
use k8s_openapi::{NamespaceResourceScope, api::core::v1::Event};
use kube::{Api, Client, Resource, ResourceExt as _, api::ListParams};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::model::objects::controller_uid;
use crate::crd::quantity;

/// An API server error that occurred while observing a cluster.
#[derive(Debug, thiserror::Error)]
#[error("cannot list {resource}: {source}")]
pub struct ObserveError {
    pub resource: &'static str,
    pub source: Box<kube::Error>,
}

pub async fn list<K>(
    client: &Client,
    namespace: &str,
    labels: &str,
    resource: &'static str,
) -> Result<Vec<K>, ObserveError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug,
{
    let api = Api::<K>::namespaced(client.clone(), namespace);
    let list = api.list(&ListParams::default().labels(labels)).await;
    Ok(list
        .map_err(|source| ObserveError {
            resource,
            source: Box::new(source),
        })?
        .items)
}

/// Returns the events about the object with this UID, or `None` if listing them failed.
pub async fn list_events(client: &Client, namespace: &str, uid: &str) -> Option<Vec<Event>> {
    let params = ListParams::default().fields(&format!("involvedObject.uid={uid}"));
    let events = Api::<Event>::namespaced(client.clone(), namespace);
    Some(events.list(&params).await.ok()?.items)
}

/// Returns the error from a controller's latest pod creation event, if that event is a failure. For the pods
/// of Jobs, see `createPods` in
/// <https://github.com/kubernetes/kubernetes/blob/master/pkg/controller/controller_utils.go>
pub fn pod_creation_error<'a>(events: impl Iterator<Item = &'a Event>) -> Option<String> {
    let is_creation = |event: &&Event| {
        let reason = event.reason.as_deref();
        reason.is_some_and(|reason| reason.ends_with("Create"))
    };
    let last = events.filter(is_creation).max_by_key(|event| last_seen(event))?;
    if last.reason.as_deref() != Some("FailedCreate") {
        return None;
    }
    let message = last.message.clone().unwrap_or_default();
    let prefixes = ["failed error: ", "Error creating: "];
    let cause = prefixes.iter().find_map(|prefix| message.split_once(prefix));
    Some(cause.map_or(message.as_str(), |(_, cause)| cause).to_owned())
}

pub fn last_seen(event: &Event) -> Option<Timestamp> {
    let seen = event.last_timestamp.as_ref().map(|time| time.0);
    seen.or_else(|| event.event_time.as_ref().map(|time| time.0))
}

/// Returns true if the API server rejected the request permanently: the object is invalid, or a policy, a
/// quota or RBAC forbids it. Conflicts, throttling and server errors are transient.
/// <https://github.com/kubernetes/community/blob/master/contributors/devel/sig-architecture/api-conventions.md#http-status-codes>
pub fn is_permanent_rejection(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if matches!(status.code, 400 | 403 | 405 | 413 | 422))
}

/// Describes a conflict with an existing Kubernetes object of the same name, and its remedy. `owner` is that
/// object's controller, if it has one. `owner_kind` is the kind of the custom resource that needs the name.
pub fn name_conflict_message(owner: Option<&str>, owner_kind: &str) -> String {
    match owner {
        Some(owner) => {
            format!("an object of this name belongs to {owner}. Give this {owner_kind} another name")
        }
        None => format!(
            "an object of this name exists and does not belong to this {owner_kind}; delete it if it is unused, \
             or give the {owner_kind} another name"
        ),
    }
}

/// Returns true if the object's controller has the UID `owner`, or if the object has no controller and has all
/// of `labels`. Velero and non-cascading deletions remove owner references.
pub fn can_manage<K: Resource>(object: &K, owner: &str, labels: &BTreeMap<String, String>) -> bool {
    match controller_uid(object) {
        Some(uid) => uid == owner,
        None => labels
            .iter()
            .all(|(key, value)| object.labels().get(key) == Some(value)),
    }
}

/// Returns the kind and name of an object's controller.
pub fn owner_of<K: Resource>(object: &K) -> Option<String> {
    let mut owners = object.meta().owner_references.iter().flatten();
    let owner = owners.find(|owner| owner.controller == Some(true))?;
    Some(format!("{} {}", owner.kind, owner.name))
}

/// Returns true if `live` contains all fields of `desired`. `live` may have more, such as defaults and fields
/// of other managers. Fields removed from `desired` since the last write are detected through the hash
/// annotation. Selectors must be equal, because an added term removes pods from a Service or a disruption
/// budget.
pub fn contains_desired(live: &Value, desired: &Value) -> bool {
    let selector = &desired["spec"]["selector"];
    (selector.is_null() || live["spec"]["selector"] == *selector) && contains_fields(live, desired)
}

fn contains_fields(live: &Value, desired: &Value) -> bool {
    match (live, desired) {
        (Value::Object(live), Value::Object(desired)) => desired
            .iter()
            .all(|(key, value)| live.get(key).is_some_and(|live| contains_fields(live, value))),
        (Value::Array(live), Value::Array(desired)) => {
            live.len() == desired.len()
                && live
                    .iter()
                    .zip(desired)
                    .all(|(live, desired)| contains_fields(live, desired))
        }
        // The API server canonicalizes quantities.
        (Value::String(live), Value::String(desired)) => {
            live == desired
                || quantity::milli(live).is_some_and(|live| Some(live) == quantity::milli(desired))
        }
        _ => live == desired,
    }
}

/// Returns a hash of `value` as 16 hexadecimal digits.
///
/// # Errors
/// Fails if `value` cannot be serialized as JSON.
pub fn hash_of(value: &impl Serialize) -> Result<String, serde_json::Error> {
    // Convert to `Value` first, because its maps are sorted.
    let bytes = serde_json::to_vec(&serde_json::to_value(value)?)?;
    Ok(format!("{:016x}", digest_u64(&bytes)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn live_object_with_narrower_selector_is_outdated() {
        let desired = json!({"spec": {"selector": {"app": "demo"}}});
        let live = json!({"spec": {"selector": {"app": "demo", "zone": "a"}}});
        assert!(contains_desired(&desired, &desired));
        assert!(!contains_desired(&live, &desired));
    }

    #[test]
    fn live_object_is_up_to_date_only_if_all_desired_fields_match() {
        let live = json!({"spec": {"cpu": "500m", "list": [{"a": 1, "default": true}], "extra": 1}});
        let check = |desired: Value| contains_desired(&live, &desired);
        assert!(check(json!({"spec": {"cpu": "0.5", "list": [{"a": 1}]}})));
        assert!(!check(json!({"spec": {"cpu": "501m"}})));
        assert!(!check(json!({"spec": {"list": [{"a": 1}, {"a": 2}]}})));
        assert!(!check(json!({"spec": {"list": []}})));
        assert!(!check(json!({"spec": {"missing": null}})));
    }
}
