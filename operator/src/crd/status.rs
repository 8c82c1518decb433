//! The status of a `DynamoCluster`.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Quantity, backup::RestoredBackup, schemas};

/// The state that the operator last observed.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DynamoClusterStatus {
    /// Generation of the spec that this status describes, or -1 before the operator has seen the object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Number of members that have a pod.
    #[serde(default)]
    pub members: i32,
    /// Number of members that serve requests.
    #[serde(default)]
    pub ready_members: i32,
    /// Label selector of the cluster's pods, for kubectl scale and autoscalers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Cluster ID, a UUID. Every member also stores it on its volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Version that the nodes run. A comma-separated list while they run different versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The last image with which all members were serving. The cluster keeps this image if spec.image is not
    /// set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The operator's default node image, if the members run a different image and spec.image is not set. To
    /// upgrade the cluster, set spec.image to this value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_image: Option<String>,
    /// Time at which the operator first observed the cluster, in UTC. The operator honors kubectl rollout
    /// restart from this time on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarts_since: Option<String>,
    /// The last storage.size that all members' volumes have reached. storage.size cannot be set below this
    /// value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_size: Option<Quantity>,
    /// The largest size that storage.autoExpand has given a volume. New volumes get at least this size, up to
    /// storage.autoExpand.maxSize. Absent if no volume was expanded automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expanded_volume_size: Option<Quantity>,
    /// Address for clients inside the Kubernetes cluster, as host:port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The ring that the members use. Absent until the cluster is bootstrapped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring: Option<RingStatus>,
    /// The ring transition in progress. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transition: Option<TransitionStatus>,
    /// The last progress while the cluster is reconciling, from which the deadline for Stalled counts. Absent
    /// otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressStatus>,
    /// The ring change that is awaiting approval, if rebalance is Manual. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanStatus>,
    /// Progress of the migration between plaintext and TLS, and the cluster's certificates. Absent if
    /// spec.security does not enable TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security: Option<SecurityStatus>,
    /// The backup that the cluster was restored from. Absent if the cluster started empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoredBackup>,
    /// Number of linked regions out of the listed regions, such as 2/2. This cluster's region counts once it
    /// serves reads. Absent for a cluster without regions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linked_regions: Option<String>,
    /// The state of replication with each other region.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub regions: Vec<RegionStatus>,
    /// Total number of hints that the members store for each other. Unresponsive members are not counted.
    #[serde(default)]
    pub hints: i64,
    /// Number of partition replicas that do not serve reads because they may be missing data, summed over the
    /// members that respond.
    #[serde(default)]
    pub suspect_partitions: i32,
    /// The zones of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub zones: Vec<ZoneStatus>,
    /// The members of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 200), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub nodes: Vec<NodeStatus>,
    /// Ready: the ring matches the spec, and every member is serving. Reconciling: the operator is making
    /// changes or waiting for them to complete. Stalled: the operator cannot proceed without manual
    /// intervention. QuorumAvailable: all keys can be read and written. RingBalanced: every member owns its
    /// share, and replicas are spread as evenly as the zones allow. ZonesSufficient: the members are in at
    /// least replication.factor zones; does not affect Ready. Secured: TLS and grants match
    /// spec.security, and no certificate expires soon. Restored: the backup in spec.restore has been
    /// restored. Linked: writes replicate to all other regions, and this region serves reads.
    /// ClocksSynchronized: no member's clock differs from the cluster's time; set only after one has.
    /// MembersHealthy: no member reports a fault, such as a full or stalled disk; set only after one has.
    /// DiskSpaceSufficient: every volume is below the threshold of storage.autoExpand, or is being expanded;
    /// set only with storage.autoExpand, and does not affect Ready.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
}

/// The ring that the members use.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RingStatus {
    /// Version of the ring. It starts at 1 and increases with each ring change.
    pub epoch: i64,
    /// Hash of the ring, 16 hexadecimal digits.
    pub hash: String,
    /// Number of partitions (Q).
    pub partitions: i32,
    /// Smallest number of partitions that any member owns.
    pub min_owned: i32,
    /// Largest number of partitions that any member owns.
    pub max_owned: i32,
}

/// Progress of the migration between plaintext and TLS, and the cluster's certificates.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SecurityStatus {
    /// Current step of the TLS rollout. accept: nodes accept TLS and plaintext, and use plaintext with each
    /// other. dial: nodes use TLS with each other, and then reject plaintext from other nodes. require: nodes
    /// reject all plaintext.
    pub step: String,
    /// The effective spec.security. Fields omitted from the spec keep the value recorded here, so that
    /// applying an old manifest does not weaken security.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schemas::effective_security")]
    pub asked: Option<serde_json::Value>,
    /// Members that have not yet loaded the latest certificates, grants and step.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schemas::member_ids")]
    pub waits_for: Vec<String>,
    /// Number of open plaintext connections, summed over the members that respond. It is updated only when it
    /// changes significantly.
    #[serde(default)]
    pub plaintext_connections: i64,
    /// Number of open TLS connections, counted and updated like plaintextConnections.
    #[serde(default)]
    pub tls_connections: i64,
    /// The certificates of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub certificates: Vec<CertificateStatus>,
}

/// A certificate.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CertificateStatus {
    /// Name of the Secret that contains the certificate, and its file name in that Secret.
    pub name: String,
    /// Expiry time of the certificate, in UTC.
    pub not_after: String,
}

/// The state of replication with another region.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RegionStatus {
    /// Name of the other region.
    pub name: String,
    /// Worst state that a member reports for the link. Linked: writes replicate within seconds. ClockSkew:
    /// writes replicate, but the regions' clocks differ. Lagging: writes arrive faster than the region pulls
    /// them. CatchingUp: anti-entropy has not finished since the link came up. RegionUnreachable: the region
    /// does not respond, or its Secret is missing. UpgradeUnfinished: a region has not finished its upgrade.
    /// RegionsDiffer: the regions' lists or settings differ. RolledBack: a region was restored from old
    /// volume snapshots. Unlinked: a region was permanently removed or replaced. HasData: both clusters had
    /// data before they were linked. Removed: the region is no longer listed. Unknown: members have not
    /// reported the link yet.
    pub state: String,
    /// Cause and remedy if the state is not Linked.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Address of the region, as host:port. Absent if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// Replication lag: this cluster has all writes that the region acknowledged more than this many seconds
    /// ago. 0 if that is less than 5 seconds. It is updated only when it doubles or halves. Absent while the
    /// lag is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_seconds: Option<i64>,
    /// Number of partitions that anti-entropy has yet to compare to catch up with the region.
    #[serde(default)]
    pub partitions_left: i32,
    /// Time by which all members had last completed anti-entropy with the region, in UTC and accurate to a
    /// minute. Absent before the first exchange.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_exchange: Option<String>,
}

/// A ring transition in progress.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TransitionStatus {
    /// Epoch of the new ring.
    pub epoch: i64,
    /// Current step of the transition. known: all members must learn the new ring. synced: the new ring's
    /// members must receive their data. reading: all members must switch reads to the new ring.
    pub step: String,
    /// Members that have not completed this step yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schemas::member_ids")]
    pub waits_for: Vec<String>,
    /// Number of partitions that members must copy from other members, summed over the members that respond.
    pub pulls: i64,
    /// Number of partitions copied so far, out of pulls.
    pub pulled: i64,
    /// The current step and, during synced, the number of partitions copied, such as synced 12/40.
    pub progress: String,
    /// Time at which the operator first observed the transition, in UTC.
    pub since: String,
}

/// A ring change that is awaiting approval.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlanStatus {
    /// Epoch that the new ring would have.
    pub epoch: i64,
    /// Hash that the new ring would have. Set spec.approvedPlan to this value to start the change.
    pub hash: String,
    /// Number of partitions (Q) that the new ring would have.
    pub partitions: i32,
    /// Number of partition replicas that would move to another member.
    pub moves: i64,
    /// Minimum number of moves that any ring with the same shares would require.
    pub minimum_moves: i64,
    /// Estimated number of bytes that would move.
    pub bytes: i64,
    /// Number of partitions whose replicas are currently not spread across the zones as evenly as possible.
    pub zone_violations_before: i64,
    /// Number of partitions whose replicas would not be spread across the zones as evenly as possible after
    /// the change.
    pub zone_violations_after: i64,
    /// The members before and after the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 200), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub members: Vec<PlannedMember>,
    /// Warnings to review before approving the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schemas::sentences")]
    pub warnings: Vec<String>,
}

/// A member in a plan.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlannedMember {
    /// Member ID, which is the name of the member's pod.
    pub name: String,
    /// Number of partitions that the member owns now. 0 for a new member.
    pub owned_before: i32,
    /// Number of partitions that the member would own. 0 for a leaving member.
    pub owned_after: i32,
    /// Number of partition replicas that the member would copy from other members.
    pub gets: i32,
}

/// A zone and its StatefulSet.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ZoneStatus {
    /// Name of the zone. "-" for a cluster without zones.
    pub name: String,
    /// Name of the StatefulSet that runs the zone's members.
    pub stateful_set: String,
    /// Desired number of members in the zone.
    pub members: i32,
    /// Number of members in the zone that serve requests.
    pub ready_members: i32,
}

/// The last observed state of a member.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// Member ID, which is the name of the member's pod.
    pub name: String,
    /// Zone of the member. Empty for a cluster without zones.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The Kubernetes node that the member's pod runs on, or last ran on.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub k8s_node: String,
    /// State of the member. Valid: it serves requests and has all of its data. Recovering: it is recovering
    /// missing data from the other members, or is not ready. Absent: it has no pod. Pending: its container is
    /// not running. Silent: it does not respond. Unassigned: its volume is empty. Joining: it is waiting for
    /// a ring. Draining: it is shutting down. Foreign: its volume belongs to another cluster. Misplaced: its
    /// volume belongs to another zone. Leaving: it was removed from the spec but is still in the ring. Left:
    /// it is no longer in any ring.
    pub state: String,
    /// Number of partitions that the member owns.
    #[serde(default)]
    pub owned: i32,
    /// Explanation if the state is not Valid.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// The last progress of a reconciling cluster.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressStatus {
    /// Opaque hash of the work that is done.
    pub state: String,
    /// Time at which the state last changed, in UTC.
    pub since: String,
}

impl ProgressStatus {
    /// Returns the seconds since the last progress.
    pub fn waited_s(&self, now: Timestamp) -> i64 {
        let since = self.since.parse().unwrap_or(now);
        now.duration_since(since).as_secs()
    }
}
