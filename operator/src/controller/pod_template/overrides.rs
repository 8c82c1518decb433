//! Validates the `podTemplate` overrides of clusters, backups and restores, and merges them into the
//! operator's pod template.

use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::{Map, Value};

use crate::controller::names;

/// Restrictions on the overrides for one kind of pod.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// Pod spec fields that cannot be overridden, each with the reason. The operator either depends on them
    /// or offers a dedicated field.
    pub forbidden: &'static [(&'static str, &'static str)],
    /// Name of the container that the operator generates in the pod: the Dynamo node or `dynamoctl`.
    pub container: &'static str,
    /// Fields of the generated container that the user's `podTemplate` may override.
    pub overridable: &'static [&'static str],
    /// List entries that the operator sets and the user's `podTemplate` must not, as (list, merge key,
    /// reserved values). An example is `("env", "name", ["POD_NAME"])`.
    pub reserved: &'static [(&'static str, &'static str, &'static [&'static str])],
}

/// Restrictions on a DynamoCluster's `podTemplate`, which overrides parts of the Dynamo nodes' pods.
pub const NODES: Rules = Rules {
    forbidden: &FORBIDDEN_FIELDS,
    container: names::CONTAINER,
    overridable: &["env", "envFrom", "volumeMounts", "securityContext"],
    reserved: &RESERVED_ENTRIES,
};

const FORBIDDEN_FIELDS: [(&str, &str); 9] = [
    ("hostname", "Kubernetes names the pods"),
    ("nodeName", "use zones or placement"),
    (
        "nodeSelector",
        "use placement.nodeSelector, or nodeSelector of a zone",
    ),
    ("restartPolicy", "Kubernetes restarts the containers"),
    ("schedulingGates", "nothing would remove the gates"),
    ("setHostnameAsFQDN", "Kubernetes names the pods"),
    ("subdomain", "Kubernetes names the pods"),
    (
        "terminationGracePeriodSeconds",
        "the operator derives it from the time that a node needs to shut down",
    ),
    ("tolerations", "use placement.tolerations"),
];
const RESERVED_ENTRIES: [(&str, &str, &[&str]); 3] = [
    (
        "env",
        "name",
        &[
            "POD_NAME",
            names::SECURITY_VARIABLE,
            names::REGION_LISTEN_VARIABLE,
        ],
    ),
    (
        "volumeMounts",
        "mountPath",
        &["/var/lib/dynamo", "/etc/dynamo", names::SECURITY_DIR],
    ),
    (
        "volumes",
        "name",
        &[names::PVC_TEMPLATE, "config", names::SECURITY_VOLUME],
    ),
];

/// Validates the user's `podTemplate` (`overrides`) and merges it into the operator's generated `template`.
///
/// # Errors
/// Returns a user-facing message if the overrides are not a valid pod template or violate `rules`.
pub fn apply_overrides(
    template: PodTemplateSpec,
    overrides: &Value,
    rules: &Rules,
) -> Result<PodTemplateSpec, String> {
    let invalid = |reason: String| format!("podTemplate cannot be used: {reason}");
    check(overrides, rules).map_err(invalid)?;
    let mut value = serde_json::to_value(template).map_err(|error| invalid(error.to_string()))?;
    merge(&mut value, overrides, "");
    serde_json::from_value(value).map_err(|error| invalid(error.to_string()))
}

fn check(overrides: &Value, rules: &Rules) -> Result<(), String> {
    let typed: PodTemplateSpec =
        serde_json::from_value(overrides.clone()).map_err(|error| error.to_string())?;
    let known = serde_json::to_value(typed).map_err(|error| error.to_string())?;
    if let Some(field) = find_unknown_field(&known, overrides) {
        return Err(format!("a pod has no field {field}"));
    }
    for kind in ["labels", "annotations"] {
        let reserved = |key: &&String| key.starts_with("dynamo.rs/") || key.starts_with("app.kubernetes.io/");
        if let Some(key) = fields(&overrides["metadata"][kind])
            .map(|(key, _)| key)
            .find(reserved)
        {
            return Err(format!("the operator sets metadata.{kind}.{key} itself"));
        }
    }
    let spec = &overrides["spec"];
    if let Some((field, reason)) = rules.forbidden.iter().find(|(field, _)| !spec[field].is_null()) {
        return Err(format!("spec.{field} cannot be set: {reason}"));
    }
    let container = items(&spec["containers"]).find(|container| container["name"] == rules.container);
    let container = container.unwrap_or(&Value::Null);
    let overridable = |field: &str| field == "name" || rules.overridable.contains(&field);
    if let Some((field, _)) = fields(container).find(|(field, _)| !overridable(field)) {
        return Err(format!(
            "{field} of the container {:?} cannot be set, only {}",
            rules.container,
            rules.overridable.join(", ")
        ));
    }
    for (list, key, reserved) in rules.reserved {
        let mut all = items(&spec[list]).chain(items(&container[list]));
        let conflict = all.find_map(|item| reserved.iter().find(|reserved| item[key] == **reserved));
        if let Some(conflict) = conflict {
            return Err(format!("the operator sets {conflict} in {list} itself"));
        }
    }
    Ok(())
}

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flat_map(Map::iter)
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the path of the first field of `input` that is missing from `known`. `known` is `input` after a
/// round trip through the typed API, which drops unknown fields.
fn find_unknown_field(known: &Value, input: &Value) -> Option<String> {
    let mut fields = fields(input).filter(|(_, value)| !value.is_null());
    let field = fields.find_map(|(name, value)| match known.get(name) {
        None => Some(name.clone()),
        Some(known) => find_unknown_field(known, value).map(|field| format!("{name}.{field}")),
    });
    field.or_else(|| {
        items(known)
            .zip(items(input))
            .find_map(|(known, input)| find_unknown_field(known, input))
    })
}

/// Merges like a Kubernetes strategic merge patch, except that a security context is replaced as a whole,
/// because some platforms require an empty one.
/// <https://kubernetes.io/docs/tasks/manage-kubernetes-objects/update-api-object-kubectl-patch/>
fn merge(base: &mut Value, overrides: &Value, field: &str) {
    let key = match field {
        "containers" | "initContainers" | "volumes" | "env" | "imagePullSecrets" => Some("name"),
        "volumeMounts" => Some("mountPath"),
        _ => None,
    };
    match (base, overrides, key) {
        (Value::Object(base), Value::Object(overrides), _) if field != "securityContext" => {
            for (name, value) in overrides {
                merge(base.entry(name.clone()).or_insert(Value::Null), value, name);
            }
        }
        (Value::Array(base), Value::Array(overrides), Some(key)) => {
            for item in overrides {
                match base.iter_mut().find(|known| known[key] == item[key]) {
                    // A variable cannot have both `value` and `valueFrom`.
                    Some(known) if field == "env" => known.clone_from(item),
                    Some(known) => merge(known, item, ""),
                    None => base.push(item.clone()),
                }
            }
        }
        // Append, so that the backup's credentials Secret is kept.
        (Value::Array(base), Value::Array(overrides), None) if field == "envFrom" => {
            base.extend(overrides.iter().cloned());
        }
        (base, overrides, _) => *base = overrides.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn template() -> PodTemplateSpec {
        serde_json::from_value(json!({"metadata": {"labels": {"a": "1"}}, "spec": {
            "containers": [{"name": "node", "image": "x", "env": [{"name": "POD_NAME", "value": "y"}]}],
            "securityContext": {"runAsUser": 1, "fsGroup": 1},
            "affinity": {"podAntiAffinity": {}},
        }}))
        .unwrap()
    }

    #[test]
    fn pod_template_overrides_are_merged_by_name() {
        let overrides = json!({"metadata": {"labels": {"b": "2"}}, "spec": {
            "priorityClassName": "high",
            "imagePullSecrets": [{"name": "pull"}],
            "affinity": {"nodeAffinity": {}},
            "securityContext": {"runAsNonRoot": true},
            "containers": [
                {"name": "node", "env": [{"name": "RUST_BACKTRACE", "value": "1"}]},
                {"name": "proxy", "image": "proxy:1"},
            ],
        }});
        let merged = serde_json::to_value(apply_overrides(template(), &overrides, &NODES).unwrap()).unwrap();
        let expected = json!({"metadata": {"labels": {"a": "1", "b": "2"}}, "spec": {
            "priorityClassName": "high",
            "imagePullSecrets": [{"name": "pull"}],
            "affinity": {"podAntiAffinity": {}, "nodeAffinity": {}},
            "securityContext": {"runAsNonRoot": true},
            "containers": [
                {"name": "node", "image": "x", "env": [
                    {"name": "POD_NAME", "value": "y"}, {"name": "RUST_BACKTRACE", "value": "1"},
                ]},
                {"name": "proxy", "image": "proxy:1"},
            ],
        }});
        assert_eq!(merged, expected);
    }

    #[test]
    fn overrides_of_reserved_or_unknown_fields_are_rejected() {
        let node =
            |field: &str, value: Value| json!({"spec": {"containers": [{"name": "node", field: value}]}});
        for (overrides, part) in [
            (
                json!({"spec": {"priorityClasName": "high"}}),
                "no field spec.priorityClasName",
            ),
            (
                json!({"spec": {"volumes": [{"name": "x", "emptyDirs": {}}]}}),
                "emptyDirs",
            ),
            (json!({"spec": {"priorityClassName": 5}}), "invalid type"),
            (
                json!({"spec": {"nodeSelector": {"a": "b"}}}),
                "use placement.nodeSelector",
            ),
            (
                json!({"spec": {"volumes": [{"name": "data"}]}}),
                "sets data in volumes itself",
            ),
            (
                json!({"metadata": {"labels": {"dynamo.rs/zone": "x"}}}),
                "dynamo.rs/zone",
            ),
            (node("image", json!("x")), "image of the container \"node\""),
            (node("env", json!([{"name": "POD_NAME"}])), "POD_NAME in env"),
            (
                node("volumeMounts", json!([{"name": "x", "mountPath": "/etc/dynamo"}])),
                "/etc/dynamo",
            ),
        ] {
            let reason = apply_overrides(template(), &overrides, &NODES).unwrap_err();
            assert!(reason.contains(part), "{overrides}: {reason}");
        }
    }
}
