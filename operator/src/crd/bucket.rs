//! The `DynamoBucket` kind, which declares a bucket policy.
#![allow(
    unreachable_pub,
    reason = "the derive generates a public copy of each type inside a function"
)]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Quantity;

/// The desired bucket policy. An omitted field keeps its current value in the cluster.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "dynamo.rs",
    version = "v1alpha1",
    kind = "DynamoBucket",
    namespaced,
    derive = "PartialEq",
    status = "DynamoBucketStatus",
    shortname = "dynb",
    category = "dynamo",
    doc = "The policy of a bucket in a DynamoCluster. The operator applies it when this object changes. \
         Deleting this object keeps the bucket's keys and policy.",
    printcolumn(
        name = "Cluster",
        type_ = "string",
        description = "The DynamoCluster that contains the bucket.",
        json_path = ".spec.cluster"
    ),
    printcolumn(
        name = "Ready",
        type_ = "string",
        description = "Whether the policy is in effect.",
        json_path = r#".status.conditions[?(@.type=="Ready")].status"#
    ),
    printcolumn(
        name = "Status",
        type_ = "string",
        description = "Reason of the Ready condition.",
        json_path = r#".status.conditions[?(@.type=="Ready")].reason"#
    ),
    printcolumn(
        name = "Quota",
        type_ = "string",
        description = "Reason of the WithinQuota condition. Empty without a storage quota.",
        json_path = r#".status.conditions[?(@.type=="WithinQuota")].reason"#
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("has(self.spec.bucket) || self.metadata.name.matches('^[a-z0-9-]{1,63}$')").message(
        "metadata.name is the name of the bucket unless spec.bucket is set: use 1 to 63 characters of a-z, 0-9 and '-'"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct DynamoBucketSpec {
    /// Name of the DynamoCluster that contains the bucket, 1 to 40 characters. Required. The DynamoCluster
    /// must be in the same namespace. A change takes effect immediately.
    #[schemars(length(min = 1, max = 40))]
    pub cluster: String,
    /// Name of the bucket, 1 to 63 characters of a-z, 0-9 and '-'. Default: the name of this object. A change
    /// takes effect immediately, and leaves the previous bucket unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[a-z0-9-]+$"))]
    pub bucket: Option<String>,
    /// Conflict resolution for concurrent writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<Conflict>,
    /// When read repair updates stale replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_repair: Option<ReadRepair>,
    /// Time to live (TTL) of values in seconds, 0 to 3162240000 (100 years). 0: values never expire. Default:
    /// unchanged. A change applies to later writes; stored values keep their expiry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 3_162_240_000_i64))]
    pub ttl_seconds: Option<i64>,
    /// Replication factor (N) of the bucket, 0 to 7 and at most the cluster's replication.factor. 0: use the
    /// cluster's factor. Default: unchanged. A change takes effect immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 7))]
    pub replicas: Option<i32>,
    /// Read quorum (R): the number of replicas that must respond to a get, 0 to 7. 0: use the cluster's
    /// setting. Default: unchanged. A change takes effect immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 7))]
    pub read_quorum: Option<i32>,
    /// Write quorum (W): the number of replicas that must acknowledge a put, 0 to 7. 0: use the cluster's
    /// setting. Default: unchanged. A change takes effect immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 7))]
    pub write_quorum: Option<i32>,
    /// Request rate limit and storage quota of the bucket. Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<BucketLimits>,
    /// Whether the operator reverts external changes to these fields. Default: false; an external change
    /// stays in effect until this object changes. true: the operator reapplies this policy within a minute. A
    /// change takes effect immediately.
    #[serde(default)]
    pub enforce: bool,
}

/// Request rate limit and storage quota of a bucket.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BucketLimits {
    /// Client requests per second across the cluster, 0 to 1000000000. Each key of a batch counts as one
    /// request. 0: unlimited. Default: unchanged. A change takes effect immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 1_000_000_000))]
    pub requests_per_second: Option<i64>,
    /// Storage quota in bytes, such as 10Gi: the size of one replica of the bucket's records, before
    /// compression. A bucket over its quota rejects puts and updates, and accepts deletes. 0: unlimited.
    /// Default: unchanged. A change takes effect immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<Quantity>,
}

/// Conflict resolution for concurrent writes. siblings: all values are kept, and the client resolves them.
/// lww: last write wins. counter, set, map, flag, register: values are CRDTs, which merge automatically.
/// Default: unchanged. A change applies to subsequent writes.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Conflict {
    /// All concurrent values are kept.
    Siblings,
    /// Last write wins.
    Lww,
    /// A counter CRDT.
    Counter,
    /// A set of byte strings.
    Set,
    /// A map from field names to CRDTs.
    Map,
    /// A boolean flag.
    Flag,
    /// A single byte string.
    Register,
}

/// When read repair updates stale replicas. async: after the get has responded. blocking: before the get
/// responds. never: read repair is off, and stale replicas are left to anti-entropy. Default: unchanged. A
/// change takes effect immediately.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ReadRepair {
    /// After the response.
    Async,
    /// Before the response.
    Blocking,
    /// Read repair is off.
    Never,
}

/// The state that the operator last observed.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DynamoBucketStatus {
    /// Generation of the spec that the operator last applied to the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// ID of the cluster to which the spec was applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Ready: the bucket policy in the cluster matches the spec. WithinQuota: the bucket is below its storage
    /// quota, and accepts writes; set only with a quota, and does not affect Ready.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
}
