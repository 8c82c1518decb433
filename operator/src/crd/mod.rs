//! The API: kind `DynamoCluster` of group `dynamo.rs`, version `v1alpha1`.
//!
//! Types only. What a field is when left out stands in [`defaults`], conditions in [`conditions`], the generated
//! `CustomResourceDefinition` in [`definition`]. A doc comment of a field is what `kubectl explain` prints.
#![allow(
    clippy::struct_field_names,
    reason = "they are named as the node's own settings"
)]
#![allow(
    unreachable_pub,
    reason = "the derive makes a public twin of each type inside a function"
)]

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use backup::Restore;
pub use cors::Cors;
pub use pods::{
    ClientService, HostAntiAffinity, ImagePullPolicy, Placement, ResourceAmounts, Resources, ServiceType,
    TaintEffect, Toleration, TolerationOperator,
};
pub use quantity::Quantity;
pub use security::{Ca, Grant, Security, Tls};
pub use status::{
    CertificateStatus, DynamoClusterStatus, NodeStatus, PlanStatus, PlannedMember, RingStatus,
    SecurityStatus, TransitionStatus, ZoneStatus,
};
pub use ui::{Ui, UiMode};

pub mod backup;
pub mod bucket;
pub mod conditions;
mod cors;
pub mod defaults;
pub mod definition;
mod pods;
pub mod quantity;
mod schemas;
mod security;
mod status;
mod ui;

/// What you want the cluster to be. A field that you leave out has its default.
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
        description = "Number of members that the spec asks for.",
        json_path = ".spec.members"
    ),
    printcolumn(
        name = "Status",
        type_ = "string",
        description = "Why the cluster is ready or not, in one word.",
        json_path = r#".status.conditions[?(@.type=="Ready")].reason"#
    ),
    printcolumn(
        name = "Epoch",
        type_ = "integer",
        description = "Epoch of the ring. It grows with every change of the ring.",
        json_path = ".status.ring.epoch"
    ),
    printcolumn(
        name = "Progress",
        type_ = "string",
        description = "How far a change of the ring has come. Empty if there is none.",
        json_path = ".status.transition.progress"
    ),
    printcolumn(
        name = "Version",
        type_ = "string",
        description = "Release of the nodes.",
        json_path = ".status.version"
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(
        name = "Factor",
        type_ = "integer",
        description = "N: number of replicas of every key.",
        json_path = ".spec.replication.factor",
        priority = "1"
    ),
    printcolumn(
        name = "Partitions",
        type_ = "integer",
        description = "Q: number of partitions of the ring.",
        json_path = ".spec.ring.partitions",
        priority = "1"
    ),
    printcolumn(
        name = "Quorum",
        type_ = "string",
        description = "Whether every partition has enough members that serve, so that all keys can be read and written.",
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
        description = "Why the cluster is ready or not, in a sentence.",
        json_path = r#".status.conditions[?(@.type=="Ready")].message"#,
        priority = "1"
    ),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$')").message(
        "metadata.name must be 1 to 40 characters of a-z, 0-9 and '-', starting with a letter and not ending with '-': the names of Services and pods begin with it"
    ),
    // status.volumeSize is what all volumes have had already. Until they have a new size, it can be taken
    // back.
    validation = Rule::new("quantity(string(self.spec.storage.size)).compareTo(quantity(string(oldSelf.spec.storage.size))) >= 0 || !has(self.status) || !has(self.status.volumeSize) || quantity(string(self.spec.storage.size)).compareTo(quantity(string(self.status.volumeSize))) >= 0").message(
        "storage.size cannot be less than status.volumeSize, which the volumes have already: a volume can only grow"
    ).field_path(".spec.storage.size")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.members >= self.replication.factor").message(
        "members must be at least replication.factor, because each replica of a key is on another member: raise members or lower replication.factor"
    ).field_path(".members"),
    validation = Rule::new("self.ring.partitions >= self.members").message(
        "ring.partitions must be at least members, because every member owns at least one partition: raise ring.partitions"
    ).field_path(".ring.partitions"),
    validation = Rule::new("!has(self.zones) || size(self.zones) <= self.members").message(
        "zones must not outnumber members, because every zone has at least one: raise members or name fewer zones"
    ).field_path(".zones"),
    validation = Rule::new("has(self.zones) || !has(oldSelf.zones)").message(
        "zones cannot be left out once they are named: change the list instead, and the data move to the zones in it"
    ).field_path(".zones"),
)]
pub struct DynamoClusterSpec {
    /// Number of members, that is storage nodes, in the ring: 1 to 100, and at least replication.factor.
    /// Default: 3. The operator spreads them evenly over the zones. A change takes effect at once. Members
    /// that you add get their share of the data. If you lower the number, the data move first, then the pods
    /// go. Their volumes stay.
    #[serde(default = "defaults::members")]
    #[schemars(range(min = 1, max = 100))]
    pub members: i32,
    /// The failure domains that members are spread over, 1 to 16 and no more than members. Each has its own
    /// StatefulSet. Default: the zones that the labels topology.kubernetes.io/zone of the k8s nodes show when
    /// the cluster is created. A change takes effect at once. The data move to the zones of the new list.
    /// After that, the pods of a removed zone go. You cannot remove the whole list again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 16), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub zones: Option<Vec<Zone>>,
    /// How many replicas every key has, and how many of them a request needs.
    #[serde(default)]
    pub replication: Replication,
    /// How the ring is divided into partitions.
    #[serde(default)]
    pub ring: Ring,
    /// When a change of the ring begins, and with it the move of data. Automatic (default): as soon as the
    /// spec asks for it. Manual: when approvedPlan is the hash that status.plan shows. A change takes effect
    /// at once. A change of the ring that has begun goes on.
    #[serde(default)]
    pub rebalance: Rebalance,
    /// The change of the ring that may begin, with rebalance: Manual. It is the hash in status.plan, 16
    /// hexadecimal digits. Default: none. A change takes effect at once. It approves this plan only: another
    /// plan has another hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(
        validation = Rule::new("self.matches('^[0-9a-f]{16}$')").message("approvedPlan must be the 16 hexadecimal digits that status.plan.hash shows")
    )]
    pub approved_plan: Option<String>,
    /// The volume of every member.
    #[serde(default)]
    pub storage: Storage,
    /// What a node does with a write before it accepts it.
    #[serde(default)]
    pub durability: Durability,
    /// Hints: writes that a node keeps for members that cannot be reached.
    #[serde(default)]
    pub hints: Hints,
    /// Anti-entropy: how often nodes compare their replicas in the background.
    #[serde(default)]
    pub anti_entropy: AntiEntropy,
    /// When nodes remove what is left of deleted keys from their disks.
    #[serde(default)]
    pub reaping: Reaping,
    /// Container image of the nodes, 1 to 512 characters, such as registry.example.net/dynamo-node:0.1.0.
    /// Default: the image that the operator brought when it created the cluster. A newer operator does not
    /// replace it: status.newImage then shows the image that it brings, and you set this field to upgrade. A
    /// change restarts the pods one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    #[x_kube(
        validation = Rule::new("self.matches('^[a-zA-Z0-9][a-zA-Z0-9._:/@-]*$')").message("image must be a reference such as registry.example.net/dynamo-node:0.1.0")
    )]
    pub image: Option<String>,
    /// When Kubernetes pulls the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_pull_policy: Option<ImagePullPolicy>,
    /// CPU and memory of every pod.
    #[serde(default)]
    pub resources: Resources,
    /// Which k8s nodes may run members.
    #[serde(default)]
    pub placement: Placement,
    /// Limits that every node keeps.
    #[serde(default)]
    pub limits: Limits,
    /// The least severe log lines that nodes write: trace, debug, info, warn or error. Default: info. A
    /// change restarts the pods one by one.
    #[serde(default)]
    pub log_level: LogLevel,
    /// The page that every node serves to browsers, at / of port 9700. Default: it shows no values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ui: Option<Ui>,
    /// Cross-origin resource sharing (CORS) for the HTTP API on port 7700. Default: nodes reject requests
    /// from pages of other origins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cors: Option<Cors>,
    /// TLS, certificates, and who may do what. Default: as it was before. The nodes of a new cluster speak no
    /// TLS, and everyone who reaches them may do everything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security: Option<Security>,
    /// The backup that a new cluster begins with. Clients get in once it is there. Default: none, and the
    /// cluster begins empty. It only counts when the DynamoCluster is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
    /// Whether the operator leaves the cluster alone. Default: false. true: it reports the status, but
    /// changes nothing. The nodes go on serving. A change takes effect at once.
    #[serde(default)]
    pub paused: bool,
    /// Whether the cluster runs without pods. Default: false. true: all pods stop, and the volumes stay. With
    /// false, the cluster starts again with its data. A change takes effect at once.
    #[serde(default)]
    pub stopped: bool,
    /// The Service that clients connect to. Its name is that of the cluster with -client.
    #[serde(default)]
    pub service: ClientService,
    /// Settings to merge into every pod: metadata and spec as in a pod, for what no other field sets, such as
    /// imagePullSecrets, priorityClassName, affinity, or further containers. Default: none. Lists whose items
    /// have names are merged by name, so that containers with the name node adds to the node's container.
    /// securityContext and other lists take the place of the operator's. The operator refuses changes of what
    /// it needs itself, and says so in the condition Stalled. A change restarts the pods one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schemas::pod_template")]
    pub pod_template: Option<serde_json::Value>,
    /// Annotations to add to every pod: at most 32, with values of up to 1024 characters. Default: none. If
    /// the operator sets the same annotation, its value counts. A change restarts the pods one by one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schemas::annotations")]
    pub pod_annotations: BTreeMap<String, String>,
    /// Labels to add to every pod: at most 32, with values of up to 63 characters. Default: none. If the
    /// operator sets the same label, its value counts. A change restarts the pods one by one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schemas::labels")]
    pub pod_labels: BTreeMap<String, String>,
}

/// A failure domain, such as a data centre or a rack.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Zone {
    /// Name of the zone, 1 to 63 characters. It must be set. Without nodeSelector, members run on the k8s
    /// nodes whose label topology.kubernetes.io/zone has this value. Another name is another zone: data move
    /// there.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(
        validation = Rule::new("self.matches('^[A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?$')").message("a zone's name must be 1 to 63 characters of A-Z, a-z, 0-9, '_', '.' and '-', beginning and ending with a letter or digit, because it is used as a label")
    )]
    pub name: String,
    /// Labels of the k8s nodes that may run members of the zone, at most 32. Default:
    /// topology.kubernetes.io/zone with the name of the zone. A change restarts the pods one by one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schemas::labels")]
    pub node_selector: BTreeMap<String, String>,
    /// Share of the ring of each member of the zone, relative to members of other zones, 1 to 100.
    /// Default: 1. A member of weight 2 owns twice as many partitions as one of weight 1. A change moves data
    /// at once.
    // No default in the schema: a list with fields that nobody wrote differs from its manifest for ever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100))]
    pub weight: Option<i32>,
}

/// N, R and W of the paper.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.readQuorum) || self.readQuorum <= self.factor").message(
        "replication.readQuorum must be 1 to replication.factor: there are no more replicas that could answer"
    ).field_path(".readQuorum"),
    validation = Rule::new("!has(self.writeQuorum) || self.writeQuorum <= self.factor").message(
        "replication.writeQuorum must be 1 to replication.factor: there are no more replicas that could accept a write"
    ).field_path(".writeQuorum"),
)]
pub struct Replication {
    /// N: how many members keep each key, 1 to 7 and at most members. Default: 3. It cannot be changed after
    /// creation.
    #[serde(default = "defaults::factor")]
    #[schemars(range(min = 1, max = 7))]
    #[x_kube(
        validation = Rule::new("self == oldSelf").message("replication.factor is immutable: create another cluster and import the data there")
    )]
    pub factor: i32,
    /// R: how many replicas must answer a get, 1 to factor. Default: a majority of factor. A bucket or a
    /// request can ask for another number. A change restarts the pods one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 7))]
    pub read_quorum: Option<i32>,
    /// W: how many replicas must accept a put, 1 to factor. Default: a majority of factor. A bucket or a
    /// request can ask for another number. A change restarts the pods one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 7))]
    pub write_quorum: Option<i32>,
    /// Whether a change of the ring may bring the replicas of a key into fewer zones. BestEffort (default):
    /// it may, if the members that you ask for leave no other way. Require: the operator refuses such a
    /// change. A change takes effect at once.
    #[serde(default)]
    pub zone_policy: ZonePolicy,
}

/// Whether a change of the ring may bring the replicas of a key into fewer zones.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ZonePolicy {
    /// It may, if the members that the spec asks for leave no other way.
    #[default]
    BestEffort,
    /// The operator refuses such a change.
    Require,
}

/// When a change of the ring begins.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rebalance {
    /// As soon as the spec asks for it.
    #[default]
    Automatic,
    /// Once its plan is approved.
    Manual,
}

/// How the ring is divided into partitions.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ring {
    /// Q: number of equal partitions of the hash space. A power of two, 8 to 16384, and at least members.
    /// Default: 256. You can double it, once at a time, but not lower it. Each partition is then cut in two,
    /// and no data move. A change takes effect at once; if you change the members as well, after that.
    #[serde(default = "defaults::partitions")]
    #[schemars(range(min = 8, max = 16384))]
    #[x_kube(
        validation = Rule::new("self in [8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192, 16384]").message("ring.partitions must be a power of two: 8, 16, 32, ... 16384"),
        validation = Rule::new("self == oldSelf || self == oldSelf * 2").message("ring.partitions can be doubled, once at a time, and not be lowered: set it to twice what it is now")
    )]
    pub partitions: i32,
}

/// The volume of every member.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    /// Size of each member's volume in bytes, such as 100Gi; at least 64Mi. Default: 1Gi. You can raise it,
    /// if the storage class lets volumes grow. You can lower it again until all volumes have grown. A change
    /// takes effect at once.
    #[serde(default = "defaults::size")]
    #[x_kube(
        validation = Rule::new("isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Mi')) >= 0").message("storage.size must be a quantity of at least 64Mi, such as 100Gi")
    )]
    pub size: Quantity,
    /// StorageClass of the volumes, 1 to 253 characters. Default: the default class of Kubernetes. A change
    /// counts for new volumes. Volumes that have data keep their class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub storage_class_name: Option<String>,
    /// What happens to the volumes when the DynamoCluster is deleted. Retain (default): they stay, and a
    /// DynamoCluster of the same name, members and zones takes them over. Delete: they are deleted too, with
    /// all data. A change takes effect at once, but not for volumes of members that left before.
    #[serde(default)]
    pub when_deleted: WhenDeleted,
    /// What happens to a member whose volume is lost. Replace (default): it gets an empty volume, and its
    /// data back from the other members. Keep: it waits until you delete its claim and its pod. A change
    /// takes effect at once.
    #[serde(default)]
    pub when_lost: WhenLost,
    /// Seconds that the pod of a lost volume must have found no k8s node before the volume is replaced, 10
    /// to 86400. Default: 300. Until then the missing k8s node can come back under its name. A change takes
    /// effect at once.
    #[serde(default = "defaults::lost_after_seconds")]
    #[schemars(range(min = 10, max = 86_400))]
    pub lost_after_seconds: i32,
    /// What happens after several volumes with replicas of the same keys were lost at once, so that a write
    /// that was accepted may be on none of those that are left. Wait (default): these keys cannot be read
    /// until you have seen what may be missing, and typed the command in the condition Stalled. Continue: the
    /// operator goes on by itself, with all that the replicas together still have, and an event says what may
    /// be missing. A change takes effect at once.
    #[serde(default)]
    pub when_several_lost: WhenSeveralLost,
}

/// What happens after several volumes with replicas of the same keys were lost at once.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenSeveralLost {
    /// The keys wait for a person.
    #[default]
    Wait,
    /// The operator goes on with what is left.
    Continue,
}

/// What happens to a member whose volume is lost.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenLost {
    /// It gets an empty volume, and its data back from the other members.
    #[default]
    Replace,
    /// It waits until a person deletes its claim and its pod.
    Keep,
}

/// What happens to the volumes when the DynamoCluster is deleted.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenDeleted {
    /// They stay, and a DynamoCluster of the same name takes them over.
    #[default]
    Retain,
    /// They are deleted too, with all data.
    Delete,
}

/// What a node does with a write before it accepts it.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Durability {
    /// every (default): the node syncs the write to disk. oneOfN: the node that coordinates the write syncs
    /// it, the others do as with interval. interval: the node writes it to its log, and syncs the log every
    /// intervalMs. buffered: the node keeps it in memory, and writes and syncs it every intervalMs. Accepted
    /// writes of the last interval are lost if writeQuorum replicas lose power together (interval), or are
    /// killed together (buffered). A change restarts the pods one by one.
    #[serde(default)]
    pub mode: DurabilityMode,
    /// Milliseconds between two syncs, 1 to 60000, in all modes but every. Default: 1000. A change restarts
    /// the pods one by one.
    #[serde(default = "defaults::interval_ms")]
    #[schemars(range(min = 1, max = 60000))]
    pub interval_ms: i32,
}

/// What a node does with a write before it accepts it.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DurabilityMode {
    /// It syncs it to disk.
    #[default]
    Every,
    /// It writes it to the write-ahead log.
    Interval,
    /// The node that coordinates the write syncs it to disk, the others write it to the write-ahead log.
    OneOfN,
    /// It keeps it in memory.
    Buffered,
}

/// Writes that a node keeps for members that cannot be reached. Paper: §4.6.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hints {
    /// Bytes of hints that each node keeps at most, 0 to 1099511627776 (1 TiB). Default: 1073741824 (1 GiB).
    /// A node declines what is beyond, and anti-entropy copies these writes later. 0: nodes keep no hints. A
    /// change restarts the pods one by one.
    #[serde(default = "defaults::hints_bytes_max")]
    #[schemars(range(min = 0, max = 1_099_511_627_776_i64))]
    pub bytes_max: i64,
    /// Seconds between two looks for hints that can be delivered, 1 to 3600. Default: 10. A member that
    /// answers again gets its hints at once. A change restarts the pods one by one.
    #[serde(default = "defaults::hints_interval_seconds")]
    #[schemars(range(min = 1, max = 3600))]
    pub interval_seconds: i32,
}

/// How often nodes compare their replicas in the background. Paper: §4.7.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AntiEntropy {
    /// Seconds in which a node compares each of its partitions with one other replica, 1 to 86400.
    /// Default: 60. After factor - 1 intervals it has compared them with all replicas. A change restarts the
    /// pods one by one.
    #[serde(default = "defaults::anti_entropy_interval_seconds")]
    #[schemars(range(min = 1, max = 86_400))]
    pub interval_seconds: i32,
}

/// When nodes remove what is left of deleted keys from their disks.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Reaping {
    /// Seconds between two looks for tombstones that can go, 1 to 86400. Default: 300. A tombstone is the
    /// record that a key was deleted. A change restarts the pods one by one.
    #[serde(default = "defaults::reaping_interval_seconds")]
    #[schemars(range(min = 1, max = 86_400))]
    pub interval_seconds: i32,
    /// Seconds that a tombstone must be unchanged on all its replicas before it goes, 1 to 2592000 (30 days).
    /// Default: 600. No request, pause of a process or message under way may last as long: use less than 60
    /// in tests only. A change restarts the pods one by one.
    #[serde(default = "defaults::reaping_grace_seconds")]
    #[schemars(range(min = 1, max = 2_592_000))]
    pub grace_seconds: i32,
}

/// Limits that every node keeps.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Limits {
    /// Bytes of a value at most, 1 to 16777216 (16 MiB). Default: 1048576 (1 MiB). A change restarts the pods
    /// one by one.
    #[serde(default = "defaults::value_bytes_max")]
    #[schemars(range(min = 1, max = 16_777_216))]
    pub value_bytes_max: i32,
    /// Open connections at most, on each port of a node, 1 to 100000. Default: 4096. The node refuses more. A
    /// change restarts the pods one by one.
    #[serde(default = "defaults::connections_max")]
    #[schemars(range(min = 1, max = 100_000))]
    pub connections_max: i32,
    /// Client requests that a node serves at the same time, 1 to 100000. Default: 1024. It refuses more with
    /// RESOURCE_EXHAUSTED. It lowers the number by itself while requests take too long. A change restarts the
    /// pods one by one.
    #[serde(default = "defaults::requests_in_flight_max")]
    #[schemars(range(min = 1, max = 100_000))]
    pub requests_in_flight_max: i32,
}

/// The least severe log lines that nodes write.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LogLevel {
    /// Every line.
    Trace,
    /// What helps developers.
    Debug,
    /// What helps administrators.
    #[default]
    Info,
    /// What should not happen.
    Warn,
    /// What failed.
    Error,
}
