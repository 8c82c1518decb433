//! Pod and Service settings of a `DynamoCluster`: scheduling, resources and user additions.
#![allow(
    unreachable_pub,
    reason = "the derive generates a public copy of each type inside a function"
)]

use std::collections::BTreeMap;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Quantity, defaults, schemas};

/// Pull policy of the node image: Always, IfNotPresent or Never, as in a pod. Default: the Kubernetes
/// default. A change causes a rolling restart.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImagePullPolicy {
    /// Pull at every container start.
    Always,
    /// Pull if the image is not on the Kubernetes node.
    IfNotPresent,
    /// Never pull.
    Never,
}

/// CPU and memory of each pod.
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
    /// Maximum resources of each pod, not less than its requests. Default: no limit. A change is applied like
    /// a change of requests, except that adding or lowering the memory limit causes a rolling restart. After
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

/// Scheduling constraints for the pods.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Placement {
    /// Whether two members may run on the same Kubernetes node. Preferred (default): only if no other
    /// Kubernetes node has capacity. Required: never; a pod stays pending until it has a Kubernetes node to
    /// itself. A change causes a rolling restart.
    #[serde(default)]
    pub host_anti_affinity: HostAntiAffinity,
    /// Tolerations of the pods, at most 32. Default: none. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), extend("x-kubernetes-list-type" = "atomic"))]
    pub tolerations: Vec<Toleration>,
    /// Labels that a Kubernetes node must have to run a member, at most 32. Default: none. The node selector
    /// of the member's zone also applies, and takes precedence if both set the same label. A change causes a
    /// rolling restart.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schemas::labels")]
    pub node_selector: BTreeMap<String, String>,
}

/// Whether two members may run on the same Kubernetes node.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostAntiAffinity {
    /// Never.
    Required,
    /// Soft pod anti-affinity: the scheduler prefers a separate Kubernetes node for each member, but may
    /// place several members on one Kubernetes node, for example if no other has capacity.
    #[default]
    Preferred,
}

/// A toleration, as in a pod.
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
        "tolerationSeconds needs effect NoExecute: no other effect evicts pods"
    ).field_path(".tolerationSeconds"),
)]
pub struct Toleration {
    /// Key of the taint, 1 to 316 characters. Default: all keys, which requires operator Exists. A change
    /// causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 316), regex(pattern = schemas::KEY))]
    pub key: Option<String>,
    /// How the value of the taint is compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operator: Option<TolerationOperator>,
    /// Value of the taint, up to 63 characters, for operator Equal. Default: the empty value. A change causes
    /// a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = schemas::LABEL_VALUE))]
    pub value: Option<String>,
    /// Effect of the taint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effect: Option<TaintEffect>,
    /// Seconds before a pod is evicted after the taint is added, 0 to 86400, for effect NoExecute. Default:
    /// the taint is tolerated forever. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 86400))]
    pub toleration_seconds: Option<i64>,
}

/// How the value of the taint is compared. Exists: any value matches. Equal (default): the taint's value must
/// equal the value field. A change causes a rolling restart.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TolerationOperator {
    /// Any value matches.
    Exists,
    /// Only the given value matches.
    Equal,
}

/// Effect of the taint: NoSchedule, PreferNoSchedule or NoExecute. Default: all effects. A change causes a
/// rolling restart.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaintEffect {
    /// New pods are not scheduled on the Kubernetes node.
    NoSchedule,
    /// The scheduler avoids the Kubernetes node if possible.
    PreferNoSchedule,
    /// Running pods are evicted too.
    NoExecute,
}

/// The Service that clients connect to.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new(schemas::LOAD_BALANCER_RULE).message(schemas::LOAD_BALANCER_MESSAGE))]
pub struct ClientService {
    /// Type of the Service. ClusterIP (default): reachable inside the Kubernetes cluster. NodePort: also on a
    /// port of each Kubernetes node. LoadBalancer: also through a cloud load balancer. Unless security is
    /// configured, nodes do not authenticate clients. A change takes effect immediately.
    #[serde(default, rename = "type")]
    pub type_: ServiceType,
    /// Annotations to add to the Service, such as load balancer settings: at most 32, with values of up to
    /// 1024 characters. Default: none. A change takes effect immediately.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schemas::annotations")]
    pub annotations: BTreeMap<String, String>,
    /// Client address ranges that the load balancer accepts, such as 203.0.113.0/24: at most 64. Only for the
    /// type LoadBalancer. Default: all addresses. A change takes effect immediately.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schemas::address_ranges")]
    pub load_balancer_source_ranges: Vec<String>,
    /// Load balancer implementation, such as service.k8s.aws/nlb. Only for the type LoadBalancer. Default:
    /// the cloud's default. Kubernetes rejects a change on an existing load balancer: delete the Service, and
    /// the operator recreates it, usually with another address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 317), regex(pattern = schemas::KEY))]
    pub load_balancer_class: Option<String>,
}

/// Type of a Service.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceType {
    /// Reachable inside the Kubernetes cluster.
    #[default]
    ClusterIP,
    /// Also reachable on a port of each Kubernetes node.
    NodePort,
    /// Also reachable through a load balancer.
    LoadBalancer,
}

impl ServiceType {
    /// Returns the spelling used by the Kubernetes API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ClusterIP => "ClusterIP",
            Self::NodePort => "NodePort",
            Self::LoadBalancer => "LoadBalancer",
        }
    }
}
