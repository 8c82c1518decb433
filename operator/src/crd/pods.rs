//! What a `DynamoCluster` says about its pods and Services: where they run, what they may use, what users add
//! to them.
#![allow(
    unreachable_pub,
    reason = "the derive makes a public twin of each type inside a function"
)]

use std::collections::BTreeMap;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Quantity, defaults, schemas};

/// When Kubernetes pulls the image: Always, IfNotPresent or Never, as in a pod. Default: what Kubernetes does
/// with a pod that does not say. A change restarts the pods one by one.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImagePullPolicy {
    /// At each start.
    Always,
    /// If the k8s node does not have it.
    IfNotPresent,
    /// Never.
    Never,
}

/// CPU and memory of every pod.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.limits.memory) || !has(self.requests.memory) || quantity(string(self.limits.memory)).compareTo(quantity(string(self.requests.memory))) >= 0").message(
        "resources.limits.memory must be at least resources.requests.memory: raise the limit or lower the request"
    ).field_path(".limits"),
)]
pub struct Resources {
    /// Resources that the scheduler reserves for each pod. Default: cpu 100m and memory 128Mi. If you set only
    /// one of them, the other has no default. A change is applied to one pod at a time: in place on Kubernetes
    /// 1.33 and later, otherwise by a restart.
    #[serde(default = "defaults::requests")]
    pub requests: ResourceAmounts,
    /// Maximum resources of each pod, not less than its requests. Default: no limit. A change is applied like a
    /// change of requests, except that adding or lowering the memory limit restarts the pods one by one. After
    /// the memory limit is raised in place, a node's memory budget grows at its next restart.
    #[serde(default)]
    pub limits: ResourceAmounts,
}

/// Amounts of CPU and memory.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.memory) || (isQuantity(string(self.memory)) && quantity(string(self.memory)).isGreaterThan(quantity('0')))").message(
        "memory must be a quantity above 0, such as 512Mi"
    ).field_path(".memory"),
)]
pub struct ResourceAmounts {
    /// CPU cores, more than 0, such as 500m, 0.5 or 2. For the default, and for when a change takes effect, see
    /// requests and limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schemas::cpu")]
    pub cpu: Option<Quantity>,
    /// Bytes of memory, more than 0, such as 512Mi. For the default, and for when a change takes effect, see
    /// requests and limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Quantity>,
}

/// Which k8s nodes may run members.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Placement {
    /// Whether two members may run on one k8s node. Preferred (default): only if there is no other room.
    /// Required: never; a member waits until it has a k8s node of its own. A change restarts the pods one by
    /// one.
    #[serde(default)]
    pub host_anti_affinity: HostAntiAffinity,
    /// Taints of k8s nodes that members tolerate, at most 32. Default: none. A change restarts the pods one
    /// by one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), extend("x-kubernetes-list-type" = "atomic"))]
    pub tolerations: Vec<Toleration>,
    /// Labels that a k8s node must have to run a member, at most 32. Default: none. The labels of the
    /// member's zone are asked for as well, and count if both name the same label. A change restarts the pods
    /// one by one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schemas::labels")]
    pub node_selector: BTreeMap<String, String>,
}

/// Whether two members may run on one k8s node.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostAntiAffinity {
    /// Never.
    Required,
    /// If there is no other room.
    #[default]
    Preferred,
}

/// A taint that members tolerate, as in a pod.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.key) || (has(self.operator) && self.operator == 'Exists')").message(
        "a toleration without a key must have operator Exists: it then tolerates every taint"
    ).field_path(".key"),
    validation = Rule::new("!has(self.operator) || self.operator != 'Exists' || !has(self.value)").message(
        "a toleration with operator Exists takes no value: leave value out"
    ).field_path(".value"),
    validation = Rule::new("!has(self.tolerationSeconds) || (has(self.effect) && self.effect == 'NoExecute')").message(
        "tolerationSeconds needs effect NoExecute: only that one evicts"
    ).field_path(".tolerationSeconds"),
)]
pub struct Toleration {
    /// Key of the taint, 1 to 316 characters. Default: every key, which needs operator Exists. A change
    /// restarts the pods one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 316), regex(pattern = schemas::KEY))]
    pub key: Option<String>,
    /// How the value of the taint is compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operator: Option<TolerationOperator>,
    /// Value of the taint, up to 63 characters, for operator Equal. Default: the empty value. A change
    /// restarts the pods one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = schemas::LABEL_VALUE))]
    pub value: Option<String>,
    /// Effect of the taint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effect: Option<TaintEffect>,
    /// Seconds that a member stays after the taint was added, 0 to 86400, for effect NoExecute. Default: for
    /// ever. A change restarts the pods one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 86400))]
    pub toleration_seconds: Option<i64>,
}

/// How the value of the taint is compared. Exists: any value fits. Equal (default): only the one that the
/// field value names. A change restarts the pods one by one.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TolerationOperator {
    /// Any value.
    Exists,
    /// The value given.
    Equal,
}

/// Effect of the taint: NoSchedule, PreferNoSchedule or NoExecute. Default: every effect. A change restarts
/// the pods one by one.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaintEffect {
    /// New pods stay away.
    NoSchedule,
    /// New pods go elsewhere if they can.
    PreferNoSchedule,
    /// Running pods are evicted too.
    NoExecute,
}

/// The Service that clients connect to.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientService {
    /// From where clients reach the Service. ClusterIP (default): from the Kubernetes cluster. NodePort: also
    /// by a port of each k8s node. LoadBalancer: also by a load balancer of the cloud. Nodes do not ask who
    /// is calling. A change takes effect at once.
    #[serde(default, rename = "type")]
    pub type_: ServiceType,
    /// Annotations to add to the Service, such as those that a load balancer reads: at most 32, with values
    /// of up to 1024 characters. Default: none. A change takes effect at once.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schemas::annotations")]
    pub annotations: BTreeMap<String, String>,
}

/// From where clients reach a Service.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceType {
    /// From the Kubernetes cluster.
    #[default]
    ClusterIP,
    /// Also by a port of each k8s node.
    NodePort,
    /// Also by a load balancer.
    LoadBalancer,
}

impl ServiceType {
    /// As Kubernetes spells it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ClusterIP => "ClusterIP",
            Self::NodePort => "NodePort",
            Self::LoadBalancer => "LoadBalancer",
        }
    }
}
