//! A validated DynamoCluster, on which all stages after validation operate.

use std::{cmp, collections::BTreeMap};

use dynamo_core::types::ClusterId;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde::{Deserialize, Serialize};

use super::{
    endpoints::Exclusion,
    objects::{PodInfo, RestartRequests},
    rings::Rings,
    tls::TlsMigration,
};
use crate::{
    controller::names,
    crd::{DynamoClusterSpec, Quantity},
};

/// A cluster that has passed validation, with its defaults and layout resolved.
#[derive(Clone, Debug)]
pub struct ValidatedCluster {
    pub name: String,
    pub namespace: String,
    /// A copy of [`Defaults::cluster_domain`].
    pub cluster_domain: Option<String>,
    /// Owner reference for the cluster's objects, so that Kubernetes deletes them with the DynamoCluster.
    pub owner: OwnerReference,
    /// The DynamoCluster's spec, with `security` replaced by the effective security settings.
    pub spec: DynamoClusterSpec,
    /// The cluster id. Until `initialized` is true, the id may not be recorded in the DynamoCluster's
    /// annotations.
    pub cluster_id: ClusterId,
    /// The cluster's zones. Until `initialized` is true, they may not be recorded in the DynamoCluster's
    /// annotations.
    pub zones: Vec<ValidatedZone>,
    /// True if the id and zones are recorded in the DynamoCluster's annotations. No object is created before
    /// then.
    pub initialized: bool,
    /// Members whose PVCs have been deleted. Kubernetes deletes their volumes as soon as their pods
    /// terminate.
    pub deleted_pvc_members: Vec<String>,
    /// True if the cluster must be scaled to zero pods now: `spec.stopped` is set and `deleted_pvc_members`
    /// is empty. A paused cluster must also have been scaled to zero already.
    pub should_stop: bool,
    /// The read quorum, R.
    pub read_quorum: u32,
    /// The write quorum, W.
    pub write_quorum: u32,
    pub image: String,
    /// The image that the cluster could upgrade to: the operator's default node image, if the spec sets no
    /// image and the cluster runs a different one.
    pub new_image: Option<String>,
    /// The serving ring and any proposed ring, combined from the members' reports.
    pub rings: Rings,
    /// The pods that the Services must not select.
    pub exclusion: Exclusion,
    /// The state of the migration between plaintext and TLS, or `None` if the cluster does not use TLS.
    pub tls_migration: Option<TlsMigration>,
    /// The state of the initial restore, or `None` if the cluster was not created from a backup.
    pub restore: Option<RestoreState>,
    /// The largest size that automatic expansion has given a volume, which may no longer exist.
    pub expanded_volume_size: Option<Quantity>,
}

/// A zone of a [`ValidatedCluster`].
#[derive(Clone, Debug)]
pub struct ValidatedZone {
    /// The zone's entry in the layout, including its desired member count.
    pub layout: ZoneLayout,
    /// The number of pods that the zone needs now, including those of members that have not finished leaving.
    pub pods: u32,
    /// Labels of the Kubernetes nodes that the zone's members may run on.
    pub node_selector: BTreeMap<String, String>,
    /// Hash of the template that the zone's pods were created from.
    pub template_hash: Option<String>,
    /// The `kubectl rollout restart` requests of the zone's StatefulSet, including completed ones.
    pub restarts: RestartRequests,
    /// True if a volume in the zone is under repair. New pods then get a scheduling gate, which the operator
    /// removes.
    pub gated: bool,
}

/// A member that needs a pod, because the spec includes it or because it has not finished leaving.
#[derive(Clone, Copy, Debug)]
pub struct PlannedMember<'a> {
    pub zone: &'a ValidatedZone,
    /// The member's ordinal in the zone's StatefulSet.
    pub ordinal: u32,
    /// True if the spec includes the member, false if the member is to leave.
    pub wanted: bool,
}

/// Operator-wide defaults for clusters.
#[derive(Clone, Debug)]
pub struct Defaults {
    /// Node image for clusters that do not set `spec.image` and do not run an image yet.
    pub image: String,
    /// The DNS domain of the Kubernetes cluster, such as `cluster.local`, if the operator could detect it.
    pub cluster_domain: Option<String>,
}

impl ValidatedCluster {
    /// Returns every member that needs a pod, ordered by zone and ordinal.
    pub fn members(&self) -> impl Iterator<Item = PlannedMember<'_>> {
        self.zones.iter().flat_map(|zone| {
            (0..zone.pods).map(move |ordinal| PlannedMember {
                zone,
                ordinal,
                wanted: ordinal < zone.layout.members,
            })
        })
    }

    /// Returns the zone of the StatefulSet with this name.
    pub fn zone_of(&self, stateful_set: &str) -> Option<&ValidatedZone> {
        self.zones
            .iter()
            .find(|zone| zone.layout.stateful_set == stateful_set)
    }

    /// Returns the size of a new or replacement volume: `storage.size`, or the size to which other volumes
    /// were expanded automatically, up to `storage.autoExpand.maxSize`.
    pub fn new_volume_size(&self) -> &Quantity {
        let storage = &self.spec.storage;
        let by_value = |size: &&Quantity| size.milli();
        let expanded = self.expanded_volume_size.as_ref().unwrap_or(&storage.size);
        let maximum = storage
            .auto_expand
            .as_ref()
            .map_or(expanded, |auto| &auto.max_size);
        // Of equal sizes, `max_by_key` returns the second, which keeps the user's notation.
        cmp::max_by_key(
            cmp::min_by_key(expanded, maximum, by_value),
            &storage.size,
            by_value,
        )
    }

    /// Returns true if the cluster id comes from an earlier DynamoCluster, through its volumes or annotations.
    /// A new cluster's id is its UID.
    pub fn is_adopted(&self) -> bool {
        names::parse_cluster_id(&self.owner.uid) != Some(self.cluster_id)
    }

    /// Describes how to recreate the cluster with empty volumes and a new id. The steps keep its CA and its
    /// backup ServiceAccount.
    pub fn recreation_steps(&self) -> String {
        let (namespace, name) = (&self.namespace, &self.name);
        format!(
            "run `kubectl -n {namespace} delete dync {name} --cascade=orphan` and `kubectl -n {namespace} \
             delete sts,pvc -l app.kubernetes.io/name=dynamo,app.kubernetes.io/instance={name}`, and create \
             the DynamoCluster again without annotation {}",
            names::CLUSTER_ID
        )
    }

    /// Returns the number of valid primaries that a partition needs to serve both reads and writes.
    pub fn quorum_needed(&self) -> u32 {
        self.read_quorum.max(self.write_quorum)
    }

    /// Returns true if the zones are discovered from Kubernetes node labels instead of listed in the spec.
    pub fn zones_discovered(&self) -> bool {
        self.spec.zones.is_none()
    }

    /// Returns the `host:port` of a member's peer service.
    pub fn peer_address(&self, member_id: &str) -> String {
        format!("{}:7701", names::host(&self.name, &self.namespace, member_id))
    }
}

impl ValidatedZone {
    /// Returns true if this pod of the zone predates a `kubectl rollout restart`.
    pub fn is_restart_pending(&self, pod: &PodInfo) -> bool {
        pod.restart_requested || pod.pending_restart(&self.restarts).is_some()
    }
}

impl PlannedMember<'_> {
    /// Returns true if the member is wanted only while another member of its zone is evacuated.
    pub fn is_temporary(&self) -> bool {
        self.wanted && self.ordinal >= self.zone.layout.permanent()
    }

    /// Returns the member id, which is also the pod's name.
    pub fn id(&self) -> String {
        names::member_id(&self.zone.layout.stateful_set, self.ordinal)
    }
}

/// One zone of a cluster and its StatefulSet. Persisted as JSON in the layout annotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ZoneLayout {
    /// The zone's name. Empty for the single implicit zone of a cluster without zones.
    pub zone: String,
    /// The name of the zone's StatefulSet.
    pub stateful_set: String,
    /// The desired number of members, including the temporary ones.
    #[serde(skip)]
    pub members: u32,
    /// The number of members that the zone has only while others are evacuated. They have the highest ordinals.
    #[serde(skip)]
    pub temporary: u32,
    /// The ring weight of each member in the zone. A member's share of the partitions is proportional to its
    /// weight.
    #[serde(skip)]
    pub weight: u32,
    /// True if the zone is to be removed once its members have left the ring.
    #[serde(skip)]
    pub leaving: bool,
}

impl ZoneLayout {
    /// Returns the zone's share of `spec.members`.
    pub fn permanent(&self) -> u32 {
        self.members - self.temporary
    }
}

/// The restore state of a cluster that was created with `spec.restore`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreState {
    /// Clients are blocked until the restore finishes or all members have cancelled it.
    Pending,
    /// The restore has finished and is never repeated.
    Done,
}
