//! Generates the `CustomResourceDefinition`s, as JSON and as the YAML committed in `crds/`.

use kube::CustomResourceExt as _;
use serde_json::{Value, json};

use super::{DynamoCluster, backup::DynamoBackup, bucket::DynamoBucket};

/// A failure to serialize a CRD.
#[derive(Debug, thiserror::Error)]
pub enum DefinitionError {
    /// JSON serialization failed.
    #[error("cannot serialize the CustomResourceDefinition as JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// YAML serialization failed.
    #[error("cannot serialize the CustomResourceDefinition as YAML: {0}")]
    Yaml(#[from] serde_yaml::Error),
}

/// Returns all CRDs, each with its file name in `crds/`.
pub fn definitions() -> Result<Vec<(&'static str, Value)>, DefinitionError> {
    let mut crds = vec![
        ("dynamoclusters.yaml", serde_json::to_value(DynamoCluster::crd())?),
        ("dynamobuckets.yaml", serde_json::to_value(DynamoBucket::crd())?),
        ("dynamobackups.yaml", serde_json::to_value(DynamoBackup::crd())?),
    ];
    for (_, crd) in &mut crds {
        normalize(crd);
        default_status(crd);
    }
    Ok(crds)
}

/// Renders a CRD as the contents of its file in `crds/`.
pub fn yaml(definition: &Value) -> Result<String, DefinitionError> {
    let yaml = serde_yaml::to_string(definition)?;
    Ok(format!(
        "# Generated from operator/src/crd by `cargo crds`. Do not edit.\n{yaml}"
    ))
}

/// Gives a new object a status whose `observedGeneration` matches no generation. kstatus, with which Helm and
/// Flux wait, considers an object without a status ready.
/// <https://github.com/kubernetes-sigs/cli-utils/blob/master/pkg/kstatus/README.md>
fn default_status(crd: &mut Value) {
    for version in crd["spec"]["versions"].as_array_mut().into_iter().flatten() {
        let status = &mut version["schema"]["openAPIV3Schema"]["properties"]["status"];
        status["default"] = json!({"observedGeneration": -1});
    }
}

/// Normalizes a generated schema.
///
/// Removes `nullable` so that the API server prunes an explicit `null`, which would otherwise satisfy
/// `has(..)` in CEL rules. Removes unsigned integer formats, which are not part of OpenAPI and cause
/// warnings.
fn normalize(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.remove("nullable");
            if map
                .get("format")
                .and_then(Value::as_str)
                .is_some_and(|format| format.starts_with("uint"))
            {
                map.remove("format");
            }
            for (key, value) in map.iter_mut() {
                match value {
                    // Join the lines of the doc comment so that kubectl explain shows one paragraph.
                    Value::String(text) if key == "description" => *text = text.replace('\n', " "),
                    // The generator emits integer bounds as floats.
                    Value::Number(number) => {
                        if let Some(integer) = number.as_f64().filter(|number| number.fract() == 0.0) {
                            *value = Value::from(integer as i64);
                        }
                    }
                    _ => normalize(value),
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(normalize),
        _ => {}
    }
}
