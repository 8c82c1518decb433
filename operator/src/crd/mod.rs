//! The operator's API: kind `DynamoCluster` of group `dynamo.rs`, version `v1alpha1`.
//!
//! This module contains only types. Default values are in [`defaults`], conditions in [`conditions`], and the
//! generated `CustomResourceDefinition` in [`definition`]. Field doc comments become the descriptions that
//! `kubectl explain` prints.
#![allow(
    clippy::struct_field_names,
    reason = "the fields are named after the node's settings"
)]
#![allow(
    unreachable_pub,
    reason = "the derive generates a public copy of each type inside a function"
)]

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use auto_expand::AutoExpand;
pub use backup::Restore;
pub use cors::Cors;
pub use gc::{Reaping, TombstoneGc};
pub use pods::{
    ClientService, HostAntiAffinity, ImagePullPolicy, Placement, ResourceAmounts, Resources, ServiceType,
    TaintEffect, Toleration, TolerationOperator,
};
pub use quantity::Quantity;
pub use regions::{Region, RegionService};
pub use security::{Ca, Grant, Security, Tls};
pub use status::{
    CertificateStatus, DynamoClusterStatus, NodeStatus, PlanStatus, PlannedMember, ProgressStatus,
    RegionStatus, RingStatus, SecurityStatus, TransitionStatus, ZoneStatus,
};
pub use ui::{Ui, UiMode};

mod auto_expand;
pub mod backup;
pub mod bucket;
pub mod conditions;
mod cors;
pub mod defaults;
pub mod definition;
mod gc;
mod pods;
pub mod quantity;
mod regions;
mod schemas;
mod security;
mod status;
mod ui;

/// The desired state of the cluster. Omitted fields take their defaults.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "dynamo.rs",
    version = "v1alpha1",
    kind = "DynamoCluster",
    namespaced,
    derive = "PartialEq",
    status = "DynamoClusterStatus",
    shortname = "dync",
    category = "all",
    category = "dynamo",
    doc = "A Dynamo cluster: storage nodes that form one ring, spread over zones (SOSP 2007).",
    scale(
        spec_replicas_path = ".spec.members",
        status_replicas_path = ".status.members",
        label_selector_path = ".status.selector"
    ),
    printcolumn(
        name = "Ready",
        type_ = "integer",
        description = "Number of members that serve requests.",
        json_path = ".status.readyMembers"
    ),
    printcolumn(
        name = "Members",
        type_ = "integer",
        description = "Desired number of members.",
        json_path = ".spec.members"
    ),
    printcolumn(
        name = "Status",
        type_ = "string",
        description = "Reason of the Ready condition.",
        json_path = r#".status.conditions[?(@.type=="Ready")].reason"#
    ),
    printcolumn(
        name = "Epoch",
        type_ = "integer",
        description = "Ring epoch, which increases with every ring change.",
        json_path = ".status.ring.epoch"
    ),
    printcolumn(
        name = "Progress",
        type_ = "string",
        description = "Progress of the current ring transition. Empty if there is none.",
        json_path = ".status.transition.progress"
    ),
    printcolumn(
        name = "Version",
        type_ = "string",
        description = "Version that the nodes run.",
        json_path = ".status.version"
    ),
    printcolumn(
        name = "Regions",
        type_ = "string",
        description = "Number of linked regions out of the listed regions. Empty without regions.",
        json_path = ".status.linkedRegions"
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(
        name = "Factor",
        type_ = "integer",
        description = "Replication factor (N): number of replicas of each key.",
        json_path = ".spec.replication.factor",
        priority = "1"
    ),
    printcolumn(
        name = "Partitions",
        type_ = "integer",
        description = "Number of ring partitions (Q).",
        json_path = ".spec.ring.partitions",
        priority = "1"
    ),
    printcolumn(
        name = "Quorum",
        type_ = "string",
        description = "Whether every partition has a quorum of serving members, so that all keys can be read and \
             written.",
        json_path = r#".status.conditions[?(@.type=="QuorumAvailable")].status"#,
        priority = "1"
    ),
    printcolumn(
        name = "Endpoint",
        type_ = "string",
        description = "Address that clients connect to.",
        json_path = ".status.endpoint",
        priority = "1"
    ),
    printcolumn(
        name = "Message",
        type_ = "string",
        description = "Message of the Ready condition.",
        json_path = r#".status.conditions[?(@.type=="Ready")].message"#,
        priority = "1"
    ),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$')").message(
        "metadata.name must be 1 to 40 characters of a-z, 0-9 and '-', starting with a letter and not \
         ending with '-': it is the prefix of Service and pod names"
    ),
    // status.volumeSize is the size that all volumes have already reached. A size increase can be reverted
    // until all volumes have been expanded.
    validation = Rule::new("quantity(string(self.spec.storage.size)).compareTo(quantity(string(oldSelf.spec.storage.size))) >= 0 || !has(self.status) || !has(self.status.volumeSize) || quantity(string(self.spec.storage.size)).compareTo(quantity(string(self.status.volumeSize))) >= 0").message(
        "storage.size cannot be less than status.volumeSize, the current size of the volumes: a volume can \
         only grow"
    ).field_path(".spec.storage.size")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.members >= self.replication.factor").message(
        "members must be at least replication.factor, because each replica of a key is on a different \
         member: raise members or lower replication.factor"
    ).field_path(".members"),
    validation = Rule::new("self.ring.partitions >= self.members").message(
        "ring.partitions must be at least members, because every member owns at least one partition: raise ring.partitions"
    ).field_path(".ring.partitions"),
    validation = Rule::new("!has(self.zones) || size(self.zones) <= self.members").message(
        "zones must not outnumber members, because every zone needs at least one member: raise members or \
         list fewer zones"
    ).field_path(".zones"),
    validation = Rule::new("has(self.zones) || !has(oldSelf.zones)").message(
        "zones cannot be removed once set: edit the list instead, and the data moves to the listed zones"
    ).field_path(".zones"),
    validation = Rule::new("has(self.region) == has(self.regions)").message(
        "region and regions must be set together: region is this cluster's name in the list regions"
    ).field_path(".region"),
    validation = Rule::new("!has(self.region) || !has(self.regions) || self.regions.exists(entry, entry.name == self.region)").message(
        "regions must include region, because it lists all regions, including this cluster's"
    ).field_path(".regions"),
    validation = Rule::new("!has(self.regions) || (has(self.security) && has(self.security.tls) && self.security.tls == 'Required')").message(
        "regions needs security.tls: Required, because regions authenticate each other with mutual TLS"
    ).field_path(".regions"),
    validation = Rule::new("!has(self.region) || !has(oldSelf.region) || self.region == oldSelf.region").message(
        "region cannot be changed, because the other regions know this cluster by that name: check that the \
         manifest is meant for this Kubernetes cluster"
    ).field_path(".region"),
    validation = Rule::new("!has(self.tombstoneGc) || !has(self.tombstoneGc.intervalSeconds) || self.reaping.intervalSeconds in [300, self.tombstoneGc.intervalSeconds]").message(
        "tombstoneGc.intervalSeconds and its alias reaping.intervalSeconds must not differ: remove the alias"
    ).field_path(".tombstoneGc.intervalSeconds"),
    validation = Rule::new("!has(self.tombstoneGc) || !has(self.tombstoneGc.graceSeconds) || self.reaping.graceSeconds in [600, self.tombstoneGc.graceSeconds]").message(
        "tombstoneGc.graceSeconds and its alias reaping.graceSeconds must not differ: remove the alias"
    ).field_path(".tombstoneGc.graceSeconds"),
)]
pub struct DynamoClusterSpec {
    /// Number of members (storage nodes) in the ring, 1 to 100 and at least replication.factor. Default: 3.
    /// The operator spreads members evenly across the zones. A change takes effect immediately. On scale-out,
    /// new members receive their share of the data. On scale-in, the data is moved first and the pods are
    /// removed afterwards; their volumes are retained.
    #[serde(default = "defaults::members")]
    #[schemars(range(min = 1, max = 100))]
    pub members: i32,
    /// The failure domains that members are spread across, 1 to 16 and at most members. Each zone has its own
    /// StatefulSet. Default: the values of the topology.kubernetes.io/zone label on the Kubernetes nodes when
    /// the cluster is created. A change takes effect immediately: the data moves to the listed zones, and
    /// then the pods of removed zones are deleted. Once set, the field cannot be removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 16), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub zones: Option<Vec<Zone>>,
    /// Replication factor and default read and write quorums.
    #[serde(default)]
    pub replication: Replication,
    /// Partitioning of the consistent hashing ring.
    #[serde(default)]
    pub ring: Ring,
    /// When a ring change, and the data movement that it causes, starts. Automatic (default): as soon as the
    /// spec requires it. Manual: when approvedPlan equals status.plan.hash. A change takes effect
    /// immediately. A ring change that has already started continues.
    #[serde(default)]
    pub rebalance: Rebalance,
    /// Approves a ring change if rebalance is Manual. Set it to status.plan.hash, 16 hexadecimal digits.
    /// Default: none. A change takes effect immediately. The approval covers only that plan, because a
    /// different plan has a different hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(
        validation = Rule::new("self.matches('^[0-9a-f]{16}$')").message("approvedPlan must be the 16 hexadecimal digits that status.plan.hash shows")
    )]
    pub approved_plan: Option<String>,
    /// Persistent volume settings for each member.
    #[serde(default)]
    pub storage: Storage,
    /// How a node persists a write before acknowledging it.
    #[serde(default)]
    pub durability: Durability,
    /// Hinted handoff. A hint is a write that a node stores for an unreachable member and delivers later.
    #[serde(default)]
    pub hints: Hints,
    /// Anti-entropy: how often nodes compare their replicas in the background.
    #[serde(default)]
    pub anti_entropy: AntiEntropy,
    /// Tombstone garbage collection: when nodes remove the records of deleted keys from disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tombstone_gc: Option<TombstoneGc>,
    /// Alias of tombstoneGc, for the fields that are not set there.
    #[serde(default)]
    pub reaping: Reaping,
    /// Container image of the nodes, 1 to 512 characters, such as registry.example.net/dynamo-node:0.1.0.
    /// Default: the operator's default node image when the cluster was created. Upgrading the operator does
    /// not upgrade the cluster: status.newImage then shows the new default image, and you set this field to
    /// upgrade. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    #[x_kube(
        validation = Rule::new("self.matches('^[a-zA-Z0-9][a-zA-Z0-9._:/@-]*$')").message("image must be a reference such as registry.example.net/dynamo-node:0.1.0")
    )]
    pub image: Option<String>,
    /// Pull policy of the node image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_pull_policy: Option<ImagePullPolicy>,
    /// CPU and memory of each pod.
    #[serde(default)]
    pub resources: Resources,
    /// Scheduling constraints for the pods.
    #[serde(default)]
    pub placement: Placement,
    /// Limits that each node enforces.
    #[serde(default)]
    pub limits: Limits,
    /// Minimum log level of the nodes: trace, debug, info, warn or error. Default: info. A change causes a
    /// rolling restart.
    #[serde(default)]
    pub log_level: LogLevel,
    /// The web UI, which every node serves at / on port 9700. Default: enabled, without showing stored
    /// values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ui: Option<Ui>,
    /// Cross-origin resource sharing (CORS) for the HTTP API on port 7700. Default: nodes reject requests
    /// from pages of other origins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cors: Option<Cors>,
    /// TLS, certificates and authorization. Default: the previous settings are kept. A new cluster uses no
    /// TLS, and every client that can reach it has full access.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security: Option<Security>,
    /// Name of this cluster's region, which regions must list: 1 to 30 characters of a-z, 0-9 and '-'.
    /// Default: none. It is set and removed together with regions, and cannot be changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 30))]
    pub region: Option<String>,
    /// All regions that replicate the database, including this cluster's, 1 to 5. Every region must list the
    /// same names, and needs security.tls: Required. Default: none; the cluster is independent. Adding or
    /// removing the field causes a rolling restart. A change to the list takes effect within three minutes,
    /// without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 5), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub regions: Option<Vec<Region>>,
    /// The Service that other regions connect to, on port 7704. It is named CLUSTER-region, where CLUSTER is
    /// the cluster's name, and exists only if regions is set. Default: a LoadBalancer without annotations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region_service: Option<RegionService>,
    /// The backup to restore into a new cluster. Clients are admitted once the restore has finished. Default:
    /// none; the cluster starts empty. A restore can be requested only when the DynamoCluster is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
    /// Pauses reconciliation. Default: false. If true, the operator still reports the status, renews
    /// certificates and updates the disruption budget, but makes no other changes. The nodes keep serving. A
    /// change takes effect immediately.
    #[serde(default)]
    pub paused: bool,
    /// Scales the cluster to zero pods. Default: false. If true, all pods stop and the volumes are retained.
    /// Set it to false to start the cluster again with its data. A change takes effect immediately.
    #[serde(default)]
    pub stopped: bool,
    /// The Service that clients connect to. It is named CLUSTER-client, where CLUSTER is the cluster's name.
    #[serde(default)]
    pub service: ClientService,
    /// Overrides to merge into every pod: metadata and spec as in a pod, for settings that no other field
    /// covers, such as imagePullSecrets, priorityClassName, affinity, or sidecar containers. Default: none.
    /// Lists of named items are merged by name, so a container named node extends the node's container.
    /// securityContext and other lists replace the operator's values. The operator rejects overrides of
    /// fields that it depends on, and reports them in the Stalled condition. A change causes a rolling
    /// restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schemas::pod_template")]
    pub pod_template: Option<serde_json::Value>,
    /// Annotations to add to every pod: at most 32, with values of up to 1024 characters. Default: none. The
    /// operator's own annotations take precedence. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schemas::annotations")]
    pub pod_annotations: BTreeMap<String, String>,
    /// Labels to add to every pod: at most 32, with values of up to 63 characters. Default: none. The
    /// operator's own labels take precedence. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schemas::labels")]
    pub pod_labels: BTreeMap<String, String>,
}

impl DynamoClusterSpec {
    /// Returns the listed regions other than this cluster's.
    pub fn other_regions(&self) -> impl Iterator<Item = &Region> {
        let regions = self.regions.iter().flatten();
        regions.filter(|region| Some(&region.name) != self.region.as_ref())
    }
}

/// A failure domain, such as a data centre or a rack.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Zone {
    /// Name of the zone, 1 to 63 characters. Required. Without nodeSelector, members run on the Kubernetes
    /// nodes whose topology.kubernetes.io/zone label has this value. Renaming a zone creates a new zone and
    /// moves the data there.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(
        validation = Rule::new("self.matches('^[A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?$')").message("a zone's name must be 1 to 63 characters of A-Z, a-z, 0-9, '_', '.' and '-', beginning and ending with a letter or digit, because it is used as a label")
    )]
    pub name: String,
    /// Labels that a Kubernetes node must have to run members of this zone, at most 32. Default:
    /// topology.kubernetes.io/zone set to the zone's name. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schemas::labels")]
    pub node_selector: BTreeMap<String, String>,
    /// Relative share of the ring that each member of this zone owns, 1 to 100. Default: 1. A member of
    /// weight 2 owns twice as many partitions as a member of weight 1. A change starts a rebalance
    /// immediately.
    // No schema default: GitOps tools compare lists as a whole, so a defaulted field in a list item would
    // permanently differ from the manifest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100))]
    pub weight: Option<i32>,
}

/// Replication factor and quorums (N, R and W in the Dynamo paper).
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.readQuorum) || self.readQuorum <= self.factor").message(
        "replication.readQuorum must be 1 to replication.factor: a quorum cannot exceed the number of \
         replicas"
    ).field_path(".readQuorum"),
    validation = Rule::new("!has(self.writeQuorum) || self.writeQuorum <= self.factor").message(
        "replication.writeQuorum must be 1 to replication.factor: a quorum cannot exceed the number of \
         replicas"
    ).field_path(".writeQuorum"),
)]
pub struct Replication {
    /// Replication factor (N): the number of members that store each key, 1 to 7 and at most members.
    /// Default: 3. Immutable after creation.
    #[serde(default = "defaults::factor")]
    #[schemars(range(min = 1, max = 7))]
    #[x_kube(
        validation = Rule::new("self == oldSelf").message("replication.factor is immutable: create another cluster and import the data there")
    )]
    pub factor: i32,
    /// Read quorum (R): the number of replicas that must respond to a get, 1 to factor. Default: a majority
    /// of factor. A bucket or a request can override it. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 7))]
    pub read_quorum: Option<i32>,
    /// Write quorum (W): the number of replicas that must acknowledge a put, 1 to factor. Default: a majority
    /// of factor. A bucket or a request can override it. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 7))]
    pub write_quorum: Option<i32>,
    /// Whether a ring change may reduce the number of zones that a key's replicas span. BestEffort (default):
    /// allowed if the requested members leave no alternative. Require: the operator rejects such a ring
    /// change. A change takes effect immediately.
    #[serde(default)]
    pub zone_policy: ZonePolicy,
}

/// Whether a ring change may reduce the number of zones that a key's replicas span.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ZonePolicy {
    /// Allowed if the requested members leave no alternative.
    #[default]
    BestEffort,
    /// The operator rejects such a ring change.
    Require,
}

/// When a ring change starts.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rebalance {
    /// As soon as the spec requires it.
    #[default]
    Automatic,
    /// After its plan is approved.
    Manual,
}

/// Partitioning of the consistent hashing ring.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ring {
    /// Number of equal partitions of the hash space (Q). A power of two, 8 to 16384, and at least members.
    /// Default: 256. It can be doubled, one step per update, but never lowered. Doubling splits each
    /// partition in two and moves no data. A change takes effect immediately, or after a simultaneous change
    /// of members has finished.
    #[serde(default = "defaults::partitions")]
    #[schemars(range(min = 8, max = 16384))]
    #[x_kube(
        validation = Rule::new("self in [8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192, 16384]").message("ring.partitions must be a power of two: 8, 16, 32, ... 16384"),
        validation = Rule::new("self == oldSelf || self == oldSelf * 2").message("ring.partitions can be doubled, one step per update, but cannot be lowered: set it to twice \
             its current value")
    )]
    pub partitions: i32,
}

/// Persistent volume settings for each member.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.autoExpand) || quantity(string(self.autoExpand.maxSize)).compareTo(quantity(string(self.size))) >= 0").message(
        "storage.autoExpand.maxSize must be at least storage.size: raise maxSize"
    ).field_path(".autoExpand.maxSize"),
)]
pub struct Storage {
    /// Size of each member's volume in bytes, such as 100Gi; at least 64Mi. Default: 1Gi. It can be increased
    /// if the storage class allows volume expansion. An increase can be reverted until all volumes have been
    /// expanded. A change takes effect immediately.
    #[serde(default = "defaults::size")]
    #[x_kube(
        validation = Rule::new("isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0").message("storage.size must be a quantity of at least 64Mi, such as 100Gi")
    )]
    pub size: Quantity,
    /// Expands each member's volume before it fills. The storage class must allow volume expansion. The
    /// operator never changes size, which is then the minimum. Default: none; volumes are expanded only when
    /// size is raised. A change takes effect immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_expand: Option<AutoExpand>,
    /// StorageClass of the volumes, 1 to 253 characters. Default: the Kubernetes cluster's default class. A
    /// change applies to new volumes. Volumes that contain data keep their class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub storage_class_name: Option<String>,
    /// Retention policy for the volumes when the DynamoCluster is deleted. Retain (default): the volumes are
    /// kept, and a new DynamoCluster with the same name, members and zones adopts them. Delete: the volumes
    /// and all data are deleted. A change also applies to the volumes of members that have left, and waits
    /// while the cluster is paused or stalled.
    #[serde(default)]
    pub when_deleted: WhenDeleted,
    /// Policy for a member whose volume is lost. Replace (default): the member gets an empty volume and
    /// recovers its data from the other members. Keep: the member waits until you delete its
    /// PersistentVolumeClaim and its pod. A change takes effect immediately.
    #[serde(default)]
    pub when_lost: WhenLost,
    /// Seconds that a pod with a lost volume must be unschedulable before the volume is replaced, 10 to
    /// 86400. Default: 300. During this time the missing Kubernetes node can rejoin under the same name. A
    /// change takes effect immediately.
    #[serde(default = "defaults::lost_after_seconds")]
    #[schemars(range(min = 10, max = 86_400))]
    pub lost_after_seconds: i32,
    /// Policy for the simultaneous loss of several volumes that held replicas of the same keys, after which
    /// an acknowledged write may be missing from all remaining replicas. Wait (default): these keys are
    /// unreadable until you have reviewed the possible data loss and run the command shown in the Stalled
    /// condition. Continue: the operator accepts the loss automatically, continues with the merged data of
    /// the remaining replicas, and reports the possible loss in an event. A change takes effect immediately.
    #[serde(default)]
    pub when_several_lost: WhenSeveralLost,
}

/// Policy for the simultaneous loss of several volumes that held replicas of the same keys.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenSeveralLost {
    /// The keys stay unreadable until an administrator accepts the loss.
    #[default]
    Wait,
    /// The operator accepts the loss and continues with the remaining data.
    Continue,
}

/// Policy for a member whose volume is lost.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenLost {
    /// The member gets an empty volume and recovers its data from the other members.
    #[default]
    Replace,
    /// The member waits until an administrator deletes its PersistentVolumeClaim and its pod.
    Keep,
}

/// Retention policy for the volumes when the DynamoCluster is deleted.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenDeleted {
    /// The volumes are kept, and a new DynamoCluster with the same name adopts them.
    #[default]
    Retain,
    /// The volumes and all data are deleted.
    Delete,
}

/// How a node persists a write before acknowledging it.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Durability {
    /// Durability mode. every (default): the node syncs each write to disk. oneOfN: the coordinator syncs the
    /// write, and the other replicas behave as with interval. interval: the node appends the write to its
    /// write-ahead log, and syncs the log every intervalMs. buffered: the node buffers the write in memory,
    /// and flushes and syncs the buffer every intervalMs. Writes acknowledged during the last interval are
    /// lost if writeQuorum replicas lose power simultaneously (interval), or are killed simultaneously
    /// (buffered). A change causes a rolling restart.
    #[serde(default)]
    pub mode: DurabilityMode,
    /// Sync interval in milliseconds, 1 to 60000. Ignored if mode is every. Default: 1000. A change causes a
    /// rolling restart.
    #[serde(default = "defaults::interval_ms")]
    #[schemars(range(min = 1, max = 60000))]
    pub interval_ms: i32,
}

/// How a node persists a write before acknowledging it.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DurabilityMode {
    /// The node syncs the write to disk.
    #[default]
    Every,
    /// The node appends the write to the write-ahead log.
    Interval,
    /// The coordinator syncs the write to disk; the other replicas append it to the write-ahead log.
    OneOfN,
    /// The node buffers the write in memory.
    Buffered,
}

/// Hinted handoff: writes that a node stores for unreachable members (Dynamo paper, §4.6).
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hints {
    /// Maximum bytes of hints per node, 0 to 1099511627776 (1 TiB). Default: 1073741824 (1 GiB). A node
    /// rejects hints beyond this limit, and anti-entropy replicates those writes later. 0 disables hints. A
    /// change causes a rolling restart.
    #[serde(default = "defaults::hints_bytes_max")]
    #[schemars(range(min = 0, max = 1_099_511_627_776_i64))]
    pub bytes_max: i64,
    /// Seconds between scans for deliverable hints, 1 to 3600. Default: 10. A member that becomes reachable
    /// again receives its hints immediately. A change causes a rolling restart.
    #[serde(default = "defaults::hints_interval_seconds")]
    #[schemars(range(min = 1, max = 3600))]
    pub interval_seconds: i32,
}

/// Anti-entropy: how often nodes compare their replicas in the background (Dynamo paper, §4.7).
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AntiEntropy {
    /// Length of an anti-entropy round in seconds, 1 to 86400. Default: 60. In each round, a node compares
    /// each of its partitions with one other replica, so it covers all replicas in factor - 1 rounds. A
    /// change causes a rolling restart.
    #[serde(default = "defaults::anti_entropy_interval_seconds")]
    #[schemars(range(min = 1, max = 86_400))]
    pub interval_seconds: i32,
}

/// Limits that each node enforces.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Limits {
    /// Maximum size of a value in bytes, 1 to 16777216 (16 MiB). Default: 1048576 (1 MiB). A change causes a
    /// rolling restart.
    #[serde(default = "defaults::value_bytes_max")]
    #[schemars(range(min = 1, max = 16_777_216))]
    pub value_bytes_max: i32,
    /// Maximum number of open connections on each port of a node, 1 to 100000. Default: 4096. The node
    /// rejects additional connections. A change causes a rolling restart.
    #[serde(default = "defaults::connections_max")]
    #[schemars(range(min = 1, max = 100_000))]
    pub connections_max: i32,
    /// Maximum number of concurrent client requests per node, 1 to 100000. Default: 1024. The node rejects
    /// additional requests with RESOURCE_EXHAUSTED, and lowers the limit automatically while latency is too
    /// high. A change causes a rolling restart.
    #[serde(default = "defaults::requests_in_flight_max")]
    #[schemars(range(min = 1, max = 100_000))]
    pub requests_in_flight_max: i32,
    /// Whether background work, such as an import, yields to applications. Default: true. A change causes a
    /// rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fair_sharing: Option<bool>,
    /// Latency in milliseconds from which a request is logged as slow, 1 to 3600000. Default: 100. A change
    /// causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 3_600_000))]
    pub slow_request_ms: Option<i32>,
    /// Maximum bytes per second that each member transfers in the background, for rebuilds, scaling, backups,
    /// restores, hints and anti-entropy; at least 65536. Default: no limit, so that this work takes the capacity that
    /// clients leave. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 65_536, max = 1_099_511_627_776_i64))]
    pub background_bytes_per_second: Option<i64>,
}

/// Minimum log level of the nodes.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LogLevel {
    /// All messages.
    Trace,
    /// Diagnostics for developers.
    Debug,
    /// Operational events for administrators.
    #[default]
    Info,
    /// Unexpected conditions.
    Warn,
    /// Failures.
    Error,
}
