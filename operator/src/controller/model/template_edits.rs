//! Finds the fields that users have added directly to a StatefulSet's pod template. Server-side apply keeps
//! such fields. They are reported instead of removed, because the pods may depend on them.
//!
//! `managedFields` distinguishes them from API defaults and from the changes of mutating webhooks.
//! <https://kubernetes.io/docs/reference/using-api/server-side-apply/#field-management>

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::StatefulSet;
use serde_json::{Map, Value, json};

use crate::controller::names;

/// The direct edits of a StatefulSet's pod template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TemplateEdits {
    template: Value,
    /// The template's fields that each editor manages, in the `FieldsV1` format.
    field_sets: Vec<Value>,
}

impl From<&StatefulSet> for TemplateEdits {
    fn from(set: &StatefulSet) -> Self {
        let entries = set.metadata.managed_fields.iter().flatten();
        let field_sets = entries
            .filter(|entry| entry.manager.as_deref() != Some(names::FIELD_MANAGER))
            .filter_map(|entry| entry.fields_v1.as_ref()?.0.get("f:spec"))
            // The manager of the selector wrote the whole object with its defaults, as in a restore.
            .filter(|spec| spec.get("f:selector").is_none())
            .filter_map(|spec| spec.get("f:template").cloned());
        Self {
            template: template_of(set),
            field_sets: field_sets.collect(),
        }
    }
}

impl TemplateEdits {
    /// Returns the paths of the edited fields that the template of `desired` lacks.
    pub fn added_fields(&self, desired: &StatefulSet) -> BTreeSet<String> {
        let mut paths = BTreeSet::new();
        for fields in &self.field_sets {
            collect_added(fields, &self.template, &template_of(desired), "", &mut paths);
        }
        // Tools request restarts through annotations, and Stakater Reloader also through variables.
        paths.retain(|path| !path.starts_with(".metadata.annotations") && !path.contains(".env[STAKATER_"));
        paths
    }
}

fn template_of(set: &StatefulSet) -> Value {
    json!(set.spec.as_ref().map(|spec| &spec.template))
}

fn collect_added(fields: &Value, live: &Value, desired: &Value, path: &str, paths: &mut BTreeSet<String>) {
    let Some(fields) = fields.as_object().filter(|fields| !fields.is_empty()) else {
        // An atomic map, such as `nodeSelector`, is managed as a whole.
        let keys = live.as_object().into_iter().flat_map(Map::keys);
        let added = keys.filter(|key| desired.get(key.as_str()).is_none());
        paths.extend(added.map(|key| format!("{path}.{key}")));
        return;
    };
    for (key, children) in fields {
        let Some(live) = select(live, key) else { continue };
        let path = match key.strip_prefix("f:") {
            Some(name) => format!("{path}.{name}"),
            None => format!("{path}[{}]", live["name"].as_str().unwrap_or(key)),
        };
        if let Some(desired) = select(desired, key) {
            collect_added(children, live, desired, &path, paths);
        } else {
            paths.insert(path);
        }
    }
}

/// Returns the field (`f:NAME`) or list item (`k:KEYS`) of `parent` that a `FieldsV1` key refers to.
fn select<'a>(parent: &'a Value, key: &str) -> Option<&'a Value> {
    if let Some(name) = key.strip_prefix("f:") {
        return parent.get(name);
    }
    let keys: Map<String, Value> = serde_json::from_str(key.strip_prefix("k:")?).ok()?;
    // An item can omit a key that has a default, such as a port's protocol.
    parent.as_array()?.iter().find(|item| {
        keys.iter()
            .all(|(name, value)| item.get(name).is_none_or(|found| found == value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stateful_set(pod: &Value, fields: &Value) -> StatefulSet {
        let set = json!({
            "metadata": {"managedFields": [{"manager": "other", "fieldsV1": {"f:spec": fields}}]},
            "spec": {"selector": {}, "template": {"spec": pod}},
        });
        serde_json::from_value(set).unwrap()
    }

    #[test]
    fn only_fields_that_an_editor_added_are_reported() {
        let desired = json!({"containers": [{"name": "node", "image": "a", "env": []}]});
        let desired = stateful_set(&desired, &Value::Null);
        let env = json!([{"name": "ADDED"}, {"name": "INJECTED"}, {"name": "STAKATER_A_SECRET"}]);
        let live =
            json!({"dnsPolicy": "ClusterFirst", "containers": [{"name": "node", "image": "a", "env": env}]});
        let env = json!({r#"k:{"name":"ADDED"}"#: {".": {}}, r#"k:{"name":"STAKATER_A_SECRET"}"#: {".": {}}});
        let containers = json!({r#"k:{"name":"node"}"#: {"f:image": {}, "f:env": env}});
        let mut fields = json!({"f:template": {"f:spec": {"f:containers": containers}}});
        let added =
            |fields: &Value| json!(TemplateEdits::from(&stateful_set(&live, fields)).added_fields(&desired));
        assert_eq!(added(&fields), json!([".spec.containers[node].env[ADDED]"]));
        fields["f:selector"] = json!({});
        assert_eq!(added(&fields), json!([]), "a restored copy is not an edit");
    }
}
