//! Cross-origin requests from browsers.
#![allow(
    unreachable_pub,
    reason = "the derive generates a public copy of each type inside a function"
)]

use kube::KubeSchema;
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// Cross-origin resource sharing (CORS) for the HTTP API on port 7700.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cors {
    /// The origins whose pages may use the HTTP API, at most 100, without wildcards. Default: none. Unless
    /// security is configured, these pages can read and write every bucket. A change restarts the pods one by
    /// one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "origins")]
    pub allowed_origins: Vec<String>,
}

/// The pattern must not accept an origin that nodes reject, because they would fail to start.
fn origins(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": 100,
        "x-kubernetes-list-type": "atomic",
        "items": {
            "type": "string",
            "description": "An origin without a path or a trailing slash, such as https://app.example.net.",
            "maxLength": 300,
            "pattern": r"^[a-z][a-z0-9+.-]*://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:]+\])(:[0-9]{1,5})?$",
        },
    })
}
