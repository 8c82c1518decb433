//! Multi-region replication settings of a `DynamoCluster`.
#![allow(
    unreachable_pub,
    reason = "the derive generates a public copy of each type inside a function"
)]

use std::collections::BTreeMap;

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::{ServiceType, defaults, schemas};

/// A region: one of the clusters that replicate the same database.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Region {
    /// Name of the region, 1 to 30 characters of a-z, 0-9 and '-'. Required.
    #[schemars(length(min = 1, max = 30), regex(pattern = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))]
    pub name: String,
    /// Address at which the other regions reach this region's Service: a DNS name or an IP address, with an
    /// optional port, such as db-us.example.net:7704. The default port is 7704. Default: the address in the
    /// region's Secret, which is that of its load balancer. A change takes effect within three minutes,
    /// without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 260), regex(pattern = r"^\s*[-A-Za-z0-9.:\[\]]+\s*$"))]
    pub address: Option<String>,
}

/// The Service that other regions connect to.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new(schemas::LOAD_BALANCER_RULE).message(schemas::LOAD_BALANCER_MESSAGE))]
pub struct RegionService {
    /// Type of the Service. LoadBalancer (default): reachable through a cloud load balancer. ClusterIP:
    /// reachable inside the Kubernetes cluster. NodePort: reachable on a port of each Kubernetes node, whose
    /// address you must set in regions. A change takes effect immediately.
    #[serde(default = "defaults::region_service_type", rename = "type")]
    pub type_: ServiceType,
    /// Annotations to add to the Service, such as load balancer settings: at most 32, with values of up to
    /// 1024 characters. Default: none. A change reaches the Service immediately, but may make the cloud
    /// replace the load balancer and its address.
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
