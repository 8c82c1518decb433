//! The versioned object store. Every write creates a version, and the history is kept for watches and stale
//! reads.

use std::{collections::BTreeMap, sync::Arc};

use dynamo_operator::crd::DynamoCluster;
use serde_json::{Map, Value, json};

use super::{
    fields::{self, Owners},
    kinds::Kind,
    request::Labels,
};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Key {
    /// Returns true if the key has this kind and namespace. An empty `namespace` matches all.
    fn is_in_scope(&self, kind: Kind, namespace: &str) -> bool {
        self.kind == kind && (namespace.is_empty() || self.namespace == namespace)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) value: Arc<ObjectVersion>,
    pub(super) owners: Owners,
}

/// One version of an object, both parsed and serialized.
#[derive(Debug)]
pub(super) struct ObjectVersion {
    pub(super) json: Value,
    text: String,
}

/// An entry in the write history.
#[derive(Clone, Debug)]
struct Write {
    version: u64,
    key: Key,
    before: Option<Arc<ObjectVersion>>,
    after: Option<Arc<ObjectVersion>>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    pub(super) objects: BTreeMap<Key, Object>,
    /// The write history, oldest first. The last entry has the current `version`.
    history: Vec<Write>,
    version: u64,
    uids: u64,
    /// The keys that sign service account tokens.
    pub(super) token_keys: Vec<Value>,
    /// The quota `count/statefulsets.apps`.
    pub(super) stateful_set_quota: Option<usize>,
}

/// An API error response.
#[derive(Debug)]
pub struct ApiError {
    /// The HTTP status code.
    pub code: u16,
    reason: &'static str,
    message: String,
}

impl ApiError {
    pub(super) fn new(code: u16, reason: &'static str, message: String) -> Self {
        Self {
            code,
            reason,
            message,
        }
    }

    pub(super) fn not_found(key: &Key) -> Self {
        Self::new(
            404,
            "NotFound",
            format!("{} {:?} not found", key.kind.plural, key.name),
        )
    }

    fn conflict(key: &Key, reason: &str) -> Self {
        let message = format!(
            "Operation cannot be fulfilled on {} {:?}: {reason}",
            key.kind.plural, key.name
        );
        Self::new(409, "Conflict", message)
    }

    pub(super) fn status(&self) -> String {
        json!({
            "apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Failure",
            "reason": self.reason, "message": self.message, "code": self.code,
        })
        .to_string()
    }
}

/// A response body or an API error.
pub(super) type ApiResult = Result<String, ApiError>;

impl Store {
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Discards the write history, so that stale reads cannot return any earlier state.
    pub(super) fn clear_history(&mut self) {
        self.history.clear();
    }

    fn record_write(
        &mut self,
        key: Key,
        before: Option<Arc<ObjectVersion>>,
        after: Option<Arc<ObjectVersion>>,
    ) {
        self.history.push(Write {
            version: self.version,
            key,
            before,
            after,
        });
    }

    pub(super) fn get(&self, key: &Key, staleness: usize) -> ApiResult {
        let is_same_key = |change: &&Write| change.key == *key;
        let undone = self
            .history
            .iter()
            .rev()
            .filter(is_same_key)
            .take(staleness)
            .last();
        let existing = match undone {
            Some(change) => change.before.as_ref(),
            None => self.objects.get(key).map(|object| &object.value),
        };
        let text = existing.map(|stored| stored.text.clone());
        text.ok_or_else(|| ApiError::not_found(key))
    }

    pub(super) fn list(
        &self,
        kind: Kind,
        namespace: &str,
        labels: &Labels,
        fields: &Labels,
        staleness: usize,
    ) -> String {
        let in_scope = self
            .objects
            .iter()
            .filter(|(key, _)| key.is_in_scope(kind, namespace));
        let mut existing: BTreeMap<&Key, &Arc<ObjectVersion>> =
            in_scope.map(|(key, object)| (key, &object.value)).collect();
        let history = self.history.iter().rev();
        for change in history
            .filter(|change| change.key.is_in_scope(kind, namespace))
            .take(staleness)
        {
            match &change.before {
                Some(value) => existing.insert(&change.key, value),
                None => existing.remove(&change.key),
            };
        }
        let field_value = |object: &Value, field: &str| {
            let existing = object.pointer(&format!("/{}", field.replace('.', "/")));
            existing.and_then(Value::as_str).map(ToOwned::to_owned)
        };
        let matches_fields = |object: &Value| {
            let mut fields = fields.iter();
            fields.all(|(field, value)| field_value(object, field).as_ref() == Some(value))
        };
        let items = existing
            .into_values()
            .filter(|stored| has_labels(&stored.json, labels) && matches_fields(&stored.json));
        let items: Vec<&str> = items.map(|stored| stored.text.as_str()).collect();
        format!(
            r#"{{"apiVersion":"{}","kind":"{}List","metadata":{{"resourceVersion":"{}"}},"items":[{}]}}"#,
            kind.api_version,
            kind.name,
            self.version(),
            items.join(",")
        )
    }

    /// Returns the watch events for the writes after version `since`, up to and including `now`.
    pub(super) fn events(
        &self,
        kind: Kind,
        namespace: &str,
        labels: &Labels,
        since: u64,
        now: u64,
    ) -> Vec<Value> {
        let first = self.history.partition_point(|change| change.version <= since);
        let history = self.history[first..]
            .iter()
            .take_while(|change| change.version <= now);
        let event = |change: &Write| {
            let if_selected = |stored: &Option<Arc<ObjectVersion>>| {
                stored.clone().filter(|stored| has_labels(&stored.json, labels))
            };
            let (type_, mut object) = match (if_selected(&change.before), if_selected(&change.after)) {
                (None, Some(object)) => ("ADDED", object.json.clone()),
                (Some(_), Some(object)) => ("MODIFIED", object.json.clone()),
                (Some(object), None) => ("DELETED", object.json.clone()),
                (None, None) => return None,
            };
            object["metadata"]["resourceVersion"] = json!(change.version.to_string());
            Some(json!({"type": type_, "object": object}))
        };
        history
            .filter(|change| change.key.is_in_scope(kind, namespace))
            .filter_map(event)
            .collect()
    }

    pub(super) fn create(&mut self, kind: Kind, namespace: &str, mut object: Value) -> ApiResult {
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        let key = Key {
            kind,
            namespace: namespace.to_owned(),
            name,
        };
        if self.objects.contains_key(&key) {
            let message = format!("{} {:?} already exists", kind.plural, key.name);
            return Err(ApiError::new(409, "AlreadyExists", message));
        }
        if kind.has_status {
            remove_field(&mut object, "status");
        }
        Ok(self.put_new(key, object, Owners::new()))
    }

    /// Checks that the quota admits one more object of this kind.
    pub(super) fn check_quota(&self, kind: Kind) -> Result<(), ApiError> {
        let used = self.objects.keys().filter(|key| key.kind == kind).count();
        match self.stateful_set_quota {
            Some(hard) if kind.name == "StatefulSet" && used >= hard => {
                let name = "count/statefulsets.apps";
                let figures = format!("requested: {name}=1, used: {name}={used}, limited: {name}={hard}");
                Err(ApiError::new(
                    403,
                    "Forbidden",
                    format!("exceeded quota: objects, {figures}"),
                ))
            }
            _ => Ok(()),
        }
    }

    fn put_new(&mut self, key: Key, mut object: Value, owners: Owners) -> String {
        self.uids += 1;
        let metadata = &mut object["metadata"];
        if !key.namespace.is_empty() {
            metadata["namespace"] = json!(key.namespace);
        }
        metadata["uid"] = json!(format!("00000000-0000-4000-8000-{:012}", self.uids));
        metadata["creationTimestamp"] = json!(creation_timestamp(self.version));
        if key.kind.has_generation {
            metadata["generation"] = json!(1);
        }
        if key.kind.name == "PersistentVolumeClaim" {
            metadata["finalizers"] = json!(["kubernetes.io/pvc-protection"]);
        }
        self.put(key, object, owners)
    }

    /// Stores a new version, unless the object is unchanged.
    pub(super) fn put(&mut self, key: Key, mut object: Value, owners: Owners) -> String {
        object["apiVersion"] = json!(key.kind.api_version);
        object["kind"] = json!(key.kind.name);
        apply_defaults(key.kind, &mut object);
        let before = self.objects.get(&key).map(|object| object.value.clone());
        if let Some(before) = &before {
            if key.kind.has_generation && before.json["spec"] != object["spec"] {
                let generation = before.json["metadata"]["generation"].as_u64().unwrap();
                object["metadata"]["generation"] = json!(generation + 1);
            }
            if before.json == object {
                self.objects.get_mut(&key).unwrap().owners = owners;
                return before.text.clone();
            }
        }
        self.version += 1;
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
        let is_removed = is_finalized(&object);
        let text = object.to_string();
        let value = Arc::new(ObjectVersion {
            json: object,
            text: text.clone(),
        });
        let after = (!is_removed).then(|| value.clone());
        self.record_write(key.clone(), before, after);
        if is_removed {
            self.objects.remove(&key);
        } else {
            self.objects.insert(key, Object { value, owners });
        }
        text
    }

    pub(super) fn apply(&mut self, key: &Key, status: bool, manager: &str, desired: &Value) -> ApiResult {
        let mut desired = desired.clone();
        let Some(existing) = self.objects.get(key) else {
            if status {
                return Err(ApiError::not_found(key));
            }
            if !desired["metadata"]["uid"].is_null() || !desired["metadata"]["resourceVersion"].is_null() {
                return Err(ApiError::conflict(
                    key,
                    "a uid or resourceVersion was given, but the object does not exist",
                ));
            }
            remove_field(&mut desired, "status");
            let (mut object, mut owners) = (json!({"metadata": {"name": key.name}}), Owners::new());
            fields::apply(&mut object, &mut owners, manager, &desired);
            return Ok(self.put_new(key.clone(), object, owners));
        };
        check_preconditions(key, status, &existing.value.json, &desired["metadata"])?;
        restrict_to_subresource(key.kind, status, &mut desired);
        let (mut object, mut owners) = (existing.value.json.clone(), existing.owners.clone());
        fields::apply(&mut object, &mut owners, manager, &desired);
        Ok(self.put(key.clone(), object, owners))
    }

    /// Replaces an object with `desired`, keeping its status.
    pub(super) fn replace(&mut self, key: &Key, desired: &Value) -> ApiResult {
        let existing = self.objects.get(key).ok_or_else(|| ApiError::not_found(key))?;
        let live = &existing.value.json;
        check_preconditions(key, false, live, &desired["metadata"])?;
        let mut object = desired.clone();
        for field in ["uid", "creationTimestamp", "generation", "resourceVersion"] {
            object["metadata"][field] = live["metadata"][field].clone();
        }
        object["status"] = live["status"].clone();
        object
            .as_object_mut()
            .unwrap()
            .retain(|_, value| !value.is_null());
        object["metadata"]
            .as_object_mut()
            .unwrap()
            .retain(|_, value| !value.is_null());
        let mut owners = existing.owners.clone();
        fields::disown(&mut owners, live, &object);
        Ok(self.put(key.clone(), object, owners))
    }

    /// Serves the OIDC discovery document and the JWKS for service account tokens. Returns `None` for other
    /// paths.
    pub(super) fn serve_oidc(&self, path: &str) -> Option<String> {
        match path {
            "/.well-known/openid-configuration" => {
                Some(json!({"issuer": "https://kubernetes.default.svc"}).to_string())
            }
            "/openid/v1/jwks" => Some(json!({"keys": self.token_keys}).to_string()),
            _ => None,
        }
    }

    pub(super) fn merge(&mut self, key: &Key, status: bool, patch: &Value) -> ApiResult {
        let existing = self.objects.get(key).ok_or_else(|| ApiError::not_found(key))?;
        check_preconditions(key, status, &existing.value.json, &patch["metadata"])?;
        let mut patch = patch.clone();
        restrict_to_subresource(key.kind, status, &mut patch);
        let (mut object, mut owners) = (existing.value.json.clone(), existing.owners.clone());
        fields::merge(&mut object, &patch);
        for field in ["annotations", "labels"] {
            if object["metadata"][field].as_object().is_some_and(Map::is_empty) {
                remove_field(&mut object["metadata"], field);
            }
        }
        fields::disown(&mut owners, &existing.value.json, &object);
        Ok(self.put(key.clone(), object, owners))
    }

    pub(super) fn delete(&mut self, key: &Key, options: &Value) -> ApiResult {
        let existing = self.objects.get(key).ok_or_else(|| ApiError::not_found(key))?;
        let preconditions = &options["preconditions"];
        check_version(key, &existing.value.json, preconditions)?;
        if !is_same_uid(&existing.value.json, preconditions) {
            return Err(ApiError::conflict(key, "the uid does not match"));
        }
        if !options["dryRun"].is_null() {
            return Ok(existing.value.text.clone());
        }
        let mut object = existing.value.json.clone();
        // A scheduled pod terminates gracefully before it is removed.
        let graceful = key.kind.name == "Pod"
            && !object["spec"]["nodeName"].is_null()
            && options["gracePeriodSeconds"].as_u64() != Some(0);
        if options["propagationPolicy"] == "Orphan" {
            // The garbage collector removes this finalizer once it has orphaned the object's dependents.
            object["metadata"]["finalizers"] = json!(["orphan"]);
        }
        let has_finalizers = object["metadata"]["finalizers"]
            .as_array()
            .is_some_and(|list| !list.is_empty());
        if graceful || has_finalizers {
            object["metadata"]["deletionTimestamp"] = json!("2020-01-01T00:00:00Z");
            object["metadata"]["deletionGracePeriodSeconds"] = json!(if graceful { 30 } else { 0 });
            let owners = existing.owners.clone();
            return Ok(self.put(key.clone(), object, owners));
        }
        let before = Some(existing.value.clone());
        self.objects.remove(key);
        self.version += 1;
        self.record_write(key.clone(), before, None);
        Ok(json!({"apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Success"}).to_string())
    }
}

/// Returns a creation timestamp that advances by one second per write.
fn creation_timestamp(version: u64) -> String {
    let since = jiff::Timestamp::constant(1_577_836_800, 0);
    let seconds = jiff::SignedDuration::from_secs(i64::try_from(version).unwrap());
    (since + seconds).to_string()
}

/// Returns true if the object is being deleted and has neither finalizers nor a grace period left.
fn is_finalized(object: &Value) -> bool {
    let metadata = &object["metadata"];
    let has_finalizers = metadata["finalizers"]
        .as_array()
        .is_some_and(|list| !list.is_empty());
    let graceful = metadata["deletionGracePeriodSeconds"].as_u64() != Some(0);
    !metadata["deletionTimestamp"].is_null() && !has_finalizers && !graceful
}

/// Returns true if the object has every label of the selector.
fn has_labels(object: &Value, labels: &Labels) -> bool {
    let object_labels = &object["metadata"]["labels"];
    labels
        .iter()
        .all(|(key, value)| object_labels[key].as_str() == Some(value))
}

/// Checks the write's `resourceVersion` precondition, if it has one.
fn check_version(key: &Key, existing: &Value, expected: &Value) -> Result<(), ApiError> {
    let (live, expected) = (
        &existing["metadata"]["resourceVersion"],
        &expected["resourceVersion"],
    );
    if expected.is_null() || expected == live {
        return Ok(());
    }
    Err(ApiError::conflict(key, &format!("the resourceVersion is {live}")))
}

/// Returns true if the write has no `uid` or the object's `uid`.
fn is_same_uid(existing: &Value, preconditions: &Value) -> bool {
    preconditions["uid"].is_null() || preconditions["uid"] == existing["metadata"]["uid"]
}

/// Checks the write's `resourceVersion` and `uid` preconditions. Status writes ignore the `uid`.
fn check_preconditions(
    key: &Key,
    status: bool,
    existing: &Value,
    preconditions: &Value,
) -> Result<(), ApiError> {
    check_version(key, existing, preconditions)?;
    if status || is_same_uid(existing, preconditions) {
        return Ok(());
    }
    let message = format!("{} {:?}: metadata.uid: field is immutable", key.kind, key.name);
    Err(ApiError::new(422, "Invalid", message))
}

/// Restricts a write to its subresource: a status write changes only the status, and other writes leave it
/// unchanged.
fn restrict_to_subresource(kind: Kind, status: bool, written: &mut Value) {
    if let Some(metadata) = written.get_mut("metadata").and_then(Value::as_object_mut) {
        for field in ["uid", "resourceVersion"] {
            metadata.remove(field);
        }
    }
    if status {
        *written = json!({"status": written["status"]});
    } else if kind.has_status {
        remove_field(written, "status");
    }
}

fn remove_field(object: &mut Value, field: &str) {
    object.as_object_mut().unwrap().remove(field);
}

/// Applies the CRD's defaults, using those of the Rust types. A test checks that the two are equal.
fn apply_defaults(kind: Kind, object: &mut Value) {
    if kind.api_version.starts_with("dynamo.rs/") && object["status"].is_null() {
        object["status"] = json!({"observedGeneration": -1});
    }
    if kind.name == "DynamoCluster" {
        let typed: DynamoCluster = serde_json::from_value(object.clone()).unwrap();
        object["spec"] = serde_json::to_value(&typed.spec).unwrap();
    }
}
