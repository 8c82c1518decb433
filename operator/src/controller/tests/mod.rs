//! Tests of the reconciliation stages that perform no I/O. Every fixture goes through the real `validate`.

mod auto_expand;
mod change;
mod disruptions;
mod golden;
mod layout;
mod moves;
mod old_members;
mod plan;
mod regions;
mod rejections;
mod replica_safety;
mod status;
mod transition_fixture;
mod upgrades;

use std::{net::IpAddr, sync::Arc};

use dynamo_core::{
    formats::FORMATS,
    health::Conditions,
    ring::{Member, Placement, Ring},
    types::{ClusterId, MemberId, Zone},
};
use dynamo_proto::admin as pb;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::{
    budget::{Budget, budget},
    build::{Desired, build},
    model::{
        cluster::{Defaults, ValidatedCluster},
        objects::{ContainerStatus, K8sNode, PodInfo, StatefulSetInfo, template_annotation, template_hash},
        observed::{Observed, Preview},
    },
    names,
    plan::{Plan, ReconcileState, Step, plan},
    topology::Topology,
    validate::{ValidateError, validate},
};
use crate::{
    admin::{NodeReport, NodeState},
    crd::DynamoCluster,
};

const UID: &str = "7d9a1f0c-6e1b-4a55-9a53-0a2f6b0c1d2e";

fn defaults() -> Defaults {
    Defaults {
        image: "dynamo-node:test".into(),
        cluster_domain: None,
    }
}

fn cluster(spec: &Value) -> DynamoCluster {
    serde_json::from_value(json!({
        "apiVersion": "dynamo.rs/v1alpha1",
        "kind": "DynamoCluster",
        "metadata": {
            "name": "demo", "namespace": "shop", "uid": UID, "resourceVersion": "7", "generation": 4,
        },
        "spec": spec,
    }))
    .unwrap()
}

/// Returns one Kubernetes node per entry of `zones`. An empty name gives a node without a zone label.
fn k8s_nodes(zones: &[&str]) -> Vec<K8sNode> {
    let node = |(index, zone): (usize, &&str)| K8sNode {
        name: format!("worker-{index}"),
        labels: [(names::TOPOLOGY_ZONE, *zone), (names::HOSTNAME, "worker")]
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        ..K8sNode::default()
    };
    zones.iter().enumerate().map(node).collect()
}

/// A test fixture: a DynamoCluster and its observed state.
struct World {
    source: DynamoCluster,
    observed: Observed,
    preview: Option<Result<Preview, String>>,
}

impl World {
    /// Returns a new cluster. Only the Kubernetes nodes exist, in zones a, b and c.
    #[allow(clippy::needless_pass_by_value, reason = "takes the result of json! by value")]
    fn new(spec: Value) -> Self {
        let observed = Observed {
            k8s_nodes: Some(k8s_nodes(&["a", "b", "c"])),
            ..Observed::default()
        };
        Self {
            source: cluster(&spec),
            observed,
            preview: None,
        }
    }

    /// Returns a cluster whose id and zones are recorded in its annotations.
    fn initialized(spec: Value) -> Self {
        let mut world = Self::new(spec);
        world.initialize();
        world
    }

    fn initialize(&mut self) {
        let valid = self.validated().unwrap();
        let layout: Vec<_> = valid.zones.iter().map(|zone| &zone.layout).collect();
        let annotations = self.source.annotations_mut();
        annotations.insert(names::LAYOUT.into(), serde_json::to_string(&layout).unwrap());
        annotations.insert(names::CLUSTER_ID.into(), valid.cluster_id.to_string());
    }

    /// Returns a cluster with StatefulSets and running pods, in which every node is unassigned.
    fn started(spec: Value) -> Self {
        let mut world = Self::initialized(spec);
        let valid = world.validated().unwrap();
        let desired = build(&valid, &Budget::default()).unwrap();
        for (zone, set) in valid.zones.iter().zip(&desired.stateful_sets) {
            let info = StatefulSetInfo {
                zone: zone.layout.zone.clone(),
                members: zone.layout.members,
                weight: zone.layout.weight,
                cluster_id: Some(valid.cluster_id.to_string()),
                pvc_size: Some(valid.spec.storage.size.clone()),
                template_hash: template_hash(set),
                resources_hash: template_annotation(set, names::RESOURCES_HASH),
                current: true,
                ..StatefulSetInfo::default()
            };
            world.observed.stateful_sets.insert(set.name_any(), info);
        }
        world.run_missing_pods();
        world
    }

    /// Simulates Kubernetes: scales the StatefulSets as desired, and creates the missing pods with empty
    /// volumes.
    fn run_missing_pods(&mut self) {
        let valid = self.validated().unwrap();
        let desired_sets = self.desired().stateful_sets;
        let resources_hash = template_annotation(&desired_sets[0], names::RESOURCES_HASH);
        for zone in &valid.zones {
            let newest = self.observed.stateful_sets.values().next().cloned();
            let set = self
                .observed
                .stateful_sets
                .entry(zone.layout.stateful_set.clone());
            let set = set.or_insert_with(|| StatefulSetInfo {
                zone: zone.layout.zone.clone(),
                ..newest.unwrap_or_default()
            });
            set.members = zone.pods;
        }
        for member in valid.members() {
            if self.observed.pods.contains_key(&member.id()) {
                continue;
            }
            let index = self.observed.pods.len();
            let set = &self.observed.stateful_sets[&member.zone.layout.stateful_set];
            let zone = &member.zone.layout.zone;
            let mut hosts = self.observed.k8s_nodes.iter().flatten();
            let host = hosts.find(|node| node.labels.get(names::TOPOLOGY_ZONE) == Some(zone));
            let pod = PodInfo {
                uid: format!("uid-{index}"),
                resource_version: format!("{index}"),
                ip: Some(IpAddr::from([10, 0, 0, index as u8 + 1])),
                k8s_node: Some(host.map_or_else(|| "worker-0".into(), |node| node.name.clone())),
                container: ContainerStatus::Running,
                ready: true,
                template_hash: set.template_hash.clone(),
                resources_hash: resources_hash.clone(),
                ..PodInfo::default()
            };
            self.observed.pods.insert(member.id(), pod);
            self.set_report(&member.id(), Ok(unassigned()));
        }
    }

    /// Returns a cluster whose members are all valid and have the same ring.
    fn serving(spec: Value) -> Self {
        let mut world = Self::started(spec);
        let valid = world.validated().unwrap();
        let ring = ring_of(&valid);
        for member in valid.members() {
            let report = valid_report(&valid, &ring, &member.id(), &member.zone.layout.zone);
            world.set_report(&member.id(), Ok(report));
        }
        world.set_base_ring(ring);
        world
    }

    /// Makes all members report `ring` as the base ring.
    fn set_base_ring(&mut self, ring: Ring) {
        let reported = pb::TransitionResponse {
            base_epoch: ring.epoch(),
            base_hash: ring.hash(),
            base_members: ring.members().iter().map(|m| m.id.as_str().to_owned()).collect(),
            ..pb::TransitionResponse::default()
        };
        let pods = self.observed.pods.keys();
        self.observed.transitions = pods.map(|pod| (pod.clone(), Ok(reported.clone()))).collect();
        self.observed.ring = Some(Arc::new(Placement::new(Arc::new(ring))));
    }

    fn set_report(&mut self, member: &str, response: Result<NodeReport, &str>) {
        self.observed
            .reports
            .insert(member.into(), response.map_err(ToOwned::to_owned));
    }

    fn report(&mut self, member: &str, change: impl FnOnce(&mut NodeReport)) {
        change(self.observed.reports.get_mut(member).unwrap().as_mut().unwrap());
    }

    fn pod(&mut self, member: &str, change: impl FnOnce(&mut PodInfo)) {
        change(self.observed.pods.get_mut(member).unwrap());
    }

    /// Makes the member's node unreachable, while Kubernetes still reports its pod as running.
    fn make_unreachable(&mut self, member: &str) {
        self.set_report(member, Err("nothing within 1000 ms"));
    }

    fn validated(&self) -> Result<ValidatedCluster, ValidateError> {
        validate(&self.source, &self.observed, &defaults())
    }

    fn desired(&self) -> Desired {
        build(&self.validated().unwrap(), &self.budget()).unwrap()
    }

    fn budget(&self) -> Budget {
        let valid = self.validated().unwrap();
        let topology = Topology::new(&valid, &self.observed);
        budget(
            &valid,
            &self.observed,
            &topology.members,
            topology.ring.as_deref(),
        )
    }

    fn full_plan<'a>(&'a self, valid: &'a ValidatedCluster) -> Plan<'a> {
        let (topology, preview) = (Topology::new(valid, &self.observed), self.preview.as_ref());
        plan(
            valid,
            &self.desired(),
            &self.observed,
            &self.source,
            topology,
            preview,
        )
    }

    fn plan(&self) -> (Step, ReconcileState) {
        let valid = self.validated().unwrap();
        let plan = self.full_plan(&valid);
        (plan.step, plan.state)
    }
}

fn ring_of(cluster: &ValidatedCluster) -> Ring {
    let members = cluster.members().map(|member| Member {
        id: MemberId::new(member.id()).unwrap(),
        zone: Zone::new(member.zone.layout.zone.clone()).unwrap(),
        weight: member.zone.layout.weight,
    });
    let spec = &cluster.spec;
    Ring::bootstrap(
        cluster.cluster_id,
        members.collect(),
        u32::try_from(spec.ring.partitions).unwrap(),
        u32::try_from(spec.replication.factor).unwrap(),
    )
    .unwrap()
}

pub(super) fn unassigned() -> NodeReport {
    NodeReport {
        state: NodeState::Unassigned,
        cluster_id: None,
        member_id: String::new(),
        zone: String::new(),
        ring_epoch: 0,
        ring_hash: 0,
        release: "0.1.0".into(),
        formats_written: FORMATS,
        not_ready_reason: "unassigned".into(),
        hints: 0,
        awaited_dead: Vec::new(),
        partitions_suspect: 0,
        conditions: Conditions::NONE,
        unreached: Vec::new(),
        data_bytes: 0,
        disk: None,
        security: None,
        availability: None,
        regions: None,
        restore: None,
    }
}

fn valid_report(cluster: &ValidatedCluster, ring: &Ring, id: &str, zone: &str) -> NodeReport {
    NodeReport {
        state: NodeState::Valid,
        cluster_id: Some(cluster.cluster_id),
        member_id: id.into(),
        zone: zone.into(),
        ring_epoch: ring.epoch(),
        ring_hash: ring.hash(),
        not_ready_reason: String::new(),
        ..unassigned()
    }
}

fn foreign_cluster_id() -> ClusterId {
    ClusterId([0xee; 16])
}
