//! Checks that the generated CRDs match the committed copies, describe and bound every field, and have no
//! names that kubectl and Helm would parse as booleans.

use std::path::{Path, PathBuf};

use dynamo_operator::crd::{
    DynamoCluster, DynamoClusterSpec, Tls,
    backup::DynamoBackup,
    definition::{definitions, yaml},
};
use serde_json::{Value, json};

/// Names that YAML 1.1 reads as booleans, in lower case. kubectl and Helm read YAML 1.1.
const YAML_BOOLEANS: [&str; 8] = ["y", "n", "yes", "no", "on", "off", "true", "false"];

/// Returns the CRD of `DynamoCluster`.
fn cluster_crd() -> Value {
    definitions().unwrap().remove(0).1
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Returns the schema of each kind, with its file name.
fn schemas() -> Vec<(&'static str, Value)> {
    let schema = |crd: &Value| crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"].clone();
    let all = definitions().unwrap();
    all.iter().map(|(file, crd)| (*file, schema(crd))).collect()
}

/// Calls `visit` with the path and the schema of every field, list item and map value below `schema`.
fn walk(path: &str, schema: &Value, visit: &mut impl FnMut(&str, &Value)) {
    visit(path, schema);
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        walk(&format!("{path}.{name}"), field, visit);
    }
    for (suffix, key) in [("[]", "items"), ("{}", "additionalProperties")] {
        if schema[key].is_object() {
            walk(&format!("{path}{suffix}"), &schema[key], visit);
        }
    }
}

#[test]
fn committed_crds_match_generated_crds() {
    for (file, definition) in definitions().unwrap() {
        let generated = yaml(&definition).unwrap();
        for dir in ["crds", "charts/dynamo-operator/files/crds"] {
            let committed = std::fs::read_to_string(repository().join(dir).join(file)).unwrap_or_default();
            assert!(
                committed == generated,
                "{dir}/{file} differs from the generated CRD: run `cargo crds`"
            );
        }
    }
}

#[test]
fn every_field_is_described() {
    let mut undescribed = Vec::new();
    for (file, schema) in schemas() {
        walk("", &schema, &mut |path, schema| {
            let described = schema["description"].as_str().is_some_and(|text| text.len() > 10);
            // The API server describes these itself.
            if !described && !path.is_empty() && !path.starts_with(".metadata") {
                undescribed.push(format!("{file}{path}"));
            }
        });
    }
    assert!(undescribed.is_empty(), "without a description: {undescribed:?}");
}

/// Argo CD and Flux compare lists as a whole, so a defaulted field in a list item would show as permanent
/// drift.
#[test]
fn list_items_in_spec_have_no_defaults() {
    for (file, schema) in schemas() {
        walk(".spec", &schema["properties"]["spec"], &mut |path, schema| {
            let defaulted = !schema["default"].is_null();
            assert!(
                !(defaulted && path.contains("[]")),
                "{file}{path}: {}",
                schema["default"]
            );
        });
    }
}

#[test]
fn every_list_map_string_and_number_of_the_spec_is_bounded() {
    let mut unbounded = Vec::new();
    for (file, schema) in schemas() {
        walk(".spec", &schema["properties"]["spec"], &mut |path, schema| {
            let has = |key: &str| !schema[key].is_null();
            let bounded = match schema["type"].as_str() {
                Some("array") => has("maxItems") && has("x-kubernetes-list-type"),
                Some("object") => has("properties") || has("maxProperties"),
                Some("string") => has("maxLength") || has("enum"),
                Some("integer") => has("minimum") && has("maximum"),
                Some("boolean") => true,
                // Quantities: a string or an integer, or any number.
                _ => {
                    let number = has("x-kubernetes-int-or-string") || (has("minimum") && has("maximum"));
                    number && has("maxLength") && has("pattern")
                }
            };
            if !bounded {
                unbounded.push(format!("{file}{path}"));
            }
        });
    }
    assert!(unbounded.is_empty(), "without bounds: {unbounded:?}");
}

#[test]
fn every_validation_rule_has_descriptive_message() {
    let mut rules = 0;
    walk(
        ".spec",
        &schemas()[0].1["properties"]["spec"],
        &mut |path, schema| {
            for rule in schema["x-kubernetes-validations"]
                .as_array()
                .into_iter()
                .flatten()
            {
                rules += 1;
                let message = rule["message"].as_str().unwrap_or_default();
                assert!(message.len() > 30, "{path}: {rule}");
            }
        },
    );
    assert!(rules >= 20, "{rules} rules");
}

#[test]
fn no_name_or_value_is_a_boolean_to_yaml_1_1() {
    fn check(path: &str, text: &str) {
        assert!(
            !YAML_BOOLEANS.contains(&text.to_ascii_lowercase().as_str()),
            "{path}: {text:?}"
        );
    }
    for (_, schema) in schemas() {
        walk("", &schema, &mut |path, schema| {
            for name in schema["properties"]
                .as_object()
                .into_iter()
                .flatten()
                .map(|(name, _)| name)
            {
                check(path, name);
            }
            for value in schema["enum"].as_array().into_iter().flatten() {
                check(path, value.as_str().unwrap());
            }
            if let Some(default) = schema["default"].as_str() {
                check(path, default);
            }
        });
    }
    let values =
        std::fs::read_to_string(repository().join("charts/dynamo-operator/values.schema.json")).unwrap();
    walk(
        "values",
        &serde_json::from_str(&values).unwrap(),
        &mut |path, schema| {
            for name in schema["properties"]
                .as_object()
                .into_iter()
                .flatten()
                .map(|(name, _)| name)
            {
                check(path, name);
            }
            for value in schema["enum"].as_array().into_iter().flatten() {
                check(path, value.as_str().unwrap());
            }
        },
    );
    let definition = cluster_crd();
    for column in definition["spec"]["versions"][0]["additionalPrinterColumns"]
        .as_array()
        .unwrap()
    {
        check("columns", column["name"].as_str().unwrap());
    }
}

#[test]
fn crd_has_expected_names_scale_subresource_and_columns() {
    let definition = cluster_crd();
    let version = &definition["spec"]["versions"][0];
    assert_eq!(definition["metadata"]["name"], "dynamoclusters.dynamo.rs");
    assert_eq!(definition["spec"]["names"]["shortNames"], json!(["dync"]));
    assert_eq!(
        definition["spec"]["names"]["categories"],
        json!(["all", "dynamo"])
    );
    assert_eq!(
        version["subresources"]["scale"],
        json!({
            "specReplicasPath": ".spec.members",
            "statusReplicasPath": ".status.members",
            "labelSelectorPath": ".status.selector",
        })
    );
    let columns = version["additionalPrinterColumns"].as_array().unwrap();
    let narrow: Vec<&str> = columns
        .iter()
        .filter(|column| column["priority"].is_null())
        .map(|column| column["name"].as_str().unwrap())
        .collect();
    assert_eq!(
        narrow,
        [
            "Ready", "Members", "Status", "Epoch", "Progress", "Version", "Regions", "Age"
        ]
    );
}

#[test]
fn tombstone_gc_falls_back_to_its_alias_for_each_field() {
    let spec = json!({"tombstoneGc": {"graceSeconds": 90}, "reaping": {"intervalSeconds": 30}});
    let spec: DynamoClusterSpec = serde_json::from_value(spec).unwrap();
    assert_eq!(spec.gc_interval_and_grace_seconds(), (30, 90));
}

#[test]
fn the_sample_is_ten_lines_and_the_smallest_spec_is_empty() {
    let sample = std::fs::read_to_string(repository().join("operator/samples/dynamocluster.yaml")).unwrap();
    assert!(sample.lines().count() <= 10, "{} lines", sample.lines().count());
    let mut sample: DynamoCluster = serde_yaml::from_str(&sample).unwrap();
    let empty: DynamoCluster = serde_json::from_value(json!({
        "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster", "metadata": {"name": "demo"}, "spec": {},
    }))
    .unwrap();
    let security = sample.spec.security.clone().unwrap();
    assert_eq!(security.tls, Some(Tls::Required));
    assert!(
        security
            .grants
            .unwrap()
            .iter()
            .all(|grant| grant.everyone.is_none())
    );
    sample.spec.security = None;
    assert_eq!(
        sample.spec, empty.spec,
        "apart from security, the sample must contain only default values"
    );
    assert_eq!(empty.spec.members, 3);
    let backup = std::fs::read_to_string(repository().join("operator/samples/dynamobackup.yaml")).unwrap();
    let backup: DynamoBackup = serde_yaml::from_str(&backup).unwrap();
    assert_eq!(backup.spec.keep, Some(14));
}
