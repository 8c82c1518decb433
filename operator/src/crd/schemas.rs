//! Explicit schemas for bounded maps and for lists with item descriptions, which the derive cannot generate.

use schemars::{Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

/// Pattern of a valid Kubernetes label value.
pub(super) const LABEL_VALUE: &str = "^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$";
/// Pattern of a label, annotation or taint key. It allows upper case before the `/`, which Kubernetes accepts
/// only in annotations. If Kubernetes rejects such a key elsewhere, the status reports the error.
pub(super) const KEY: &str = "^([A-Za-z0-9]([-A-Za-z0-9]*[A-Za-z0-9])?([.][A-Za-z0-9]([-A-Za-z0-9]*[A-Za-z0-9])?)*/)?([A-Za-z0-9][-A-Za-z0-9_.]{0,61})?[A-Za-z0-9]$";

/// The CEL rule and its message for the settings of a Service, which Kubernetes would otherwise reject later.
pub(super) const LOAD_BALANCER_RULE: &str = "self.type == 'LoadBalancer' || (!has(self.loadBalancerClass) && (!has(self.loadBalancerSourceRanges) || size(self.loadBalancerSourceRanges) == 0))";
pub(super) const LOAD_BALANCER_MESSAGE: &str =
    "loadBalancerSourceRanges and loadBalancerClass need type: LoadBalancer";

/// A CPU amount above 0: a quantity string or any number, such as 0.5.
///
/// `x-kubernetes-int-or-string` rejects fractions, and a structural schema has no other union type. The field
/// is therefore untyped, which hides it from CEL rules. Each keyword below applies only to values of its own
/// type, so the schema under `not` matches no string, the numbers up to 0, and every value of another type.
pub(super) fn cpu(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "x-kubernetes-preserve-unknown-fields": true,
        "maxLength": 24,
        "pattern": super::quantity::PATTERN,
        "allOf": [{"pattern": "[1-9]"}],
        "minimum": 0.001,
        "maximum": 999_999_999_999_999_i64,
        "not": {"minLength": 1, "maxLength": 0, "maximum": 0},
    })
}

/// At most 32 labels.
pub(super) fn labels(_: &mut SchemaGenerator) -> Schema {
    map(&json!({
        "type": "string",
        "description": "Value of the label, up to 63 characters.",
        "maxLength": 63,
        "pattern": LABEL_VALUE,
    }))
}

/// At most 32 annotations.
pub(super) fn annotations(_: &mut SchemaGenerator) -> Schema {
    map(&json!({
        "type": "string",
        "description": "Value of the annotation, up to 1024 characters.",
        "maxLength": 1024,
    }))
}

/// Returns the schema of a map of at most 32 entries whose keys match [`KEY`].
fn map(values: &Value) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 32,
        "additionalProperties": values,
        "x-kubernetes-validations": [{
            "rule": format!("self.all(key, key.matches('{KEY}'))"),
            "message": "a key must be a name of 1 to 63 characters of A-Z, a-z, 0-9, '-', '_' and '.', which \
                 begins and ends with a letter or digit; it may be prefixed with a domain and '/', as in \
                 example.net/team",
        }],
    })
}

/// A partial pod template. Its contents are validated by Kubernetes, not by this schema.
pub(super) fn pod_template(_: &mut SchemaGenerator) -> Schema {
    let part = |description: &str, fields: u32| {
        json!({
            "type": "object",
            "description": description,
            "maxProperties": fields,
            "x-kubernetes-preserve-unknown-fields": true,
        })
    };
    json_schema!({
        "type": "object",
        "properties": {
            "metadata": part("Labels and annotations, as in a pod.", 2),
            "spec": part("Fields of the spec of a pod.", 64),
        },
    })
}

/// A copy of `spec.security`, which the API server has already validated in the spec.
pub(super) fn effective_security(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 16,
        "x-kubernetes-preserve-unknown-fields": true,
    })
}

/// At most 200 member IDs.
pub(super) fn member_ids(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": 200,
        "x-kubernetes-list-type": "atomic",
        "items": {"type": "string", "description": "Member ID, which is the name of the member's pod."},
    })
}

/// At most 100 host names.
pub(super) fn host_names(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": 100,
        "x-kubernetes-list-type": "atomic",
        "items": {
            "type": "string",
            "description": "A DNS name, such as dynamo.example.net.",
            "maxLength": 253,
            "pattern": "^[A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?$",
        },
    })
}

/// At most 64 address ranges in CIDR notation.
pub(super) fn address_ranges(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": 64,
        "x-kubernetes-list-type": "atomic",
        "items": {
            "type": "string",
            "description": "An IPv4 or IPv6 range in CIDR notation, such as 203.0.113.7/32.",
            "maxLength": 49,
            "format": "cidr",
        },
    })
}

/// At most 64 bucket patterns.
pub(super) fn buckets(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": 64,
        "x-kubernetes-list-type": "atomic",
        "items": {
            "type": "string",
            "description": "A bucket name, a prefix pattern such as team-*, or * for all buckets.",
            "maxLength": 64,
            "pattern": "^([a-z0-9-]{1,63}|[a-z0-9-]{0,63}[*])$",
        },
    })
}

/// 1 to 16 X25519 or post-quantum public keys of age, in Bech32. `dynamoctl` verifies their checksums.
/// <https://age-encryption.org/v1>
pub(super) fn age_recipients(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "minItems": 1,
        "maxItems": 16,
        "x-kubernetes-list-type": "set",
        "items": {
            "type": "string",
            "description": "An age public key, which starts with age1, as age-keygen -y prints it.",
            "maxLength": 1959,
            // A post-quantum key has 1952 characters after its prefix. Go limits a repetition to 1000.
            "pattern": "^age1([02-9ac-hj-np-z]{58}|pq1[02-9ac-hj-np-z]{1000}[02-9ac-hj-np-z]{952})$",
        },
    })
}

/// At most 16 warning messages.
pub(super) fn sentences(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": 16,
        "x-kubernetes-list-type": "atomic",
        "items": {"type": "string", "description": "A human-readable warning."},
    })
}
