//! Determines a cluster's zones and the number of members in each. Performs no I/O.
//!
//! Discovered zones are chosen once and persisted, so losing a Kubernetes node never changes them. Explicit
//! zones follow `spec.zones`. A zone that is removed from the spec stays in the layout until its members,
//! pods and StatefulSet are gone.

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt as _;

use super::{
    model::{
        cluster::ZoneLayout,
        objects::{K8sNode, StatefulSetInfo},
        observed::Observed,
        rings::Rings,
    },
    names,
};
use crate::crd::{DynamoCluster, TaintEffect, Toleration, TolerationOperator, defaults};

/// The desired zones of a cluster, each with its StatefulSet and member count, plus zones that are being
/// removed but are still in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The cluster's desired zones, followed by the zones that are being removed but are still in use.
    pub zones: Vec<ZoneLayout>,
    /// True if the DynamoCluster's layout annotation already lists exactly these zones and StatefulSets, so
    /// that the annotation needs no update.
    pub recorded: bool,
}

/// The reason why the zone layout cannot be determined.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// The layout annotation is malformed.
    #[error(
        "annotation {annotation} of the DynamoCluster is invalid ({reason}): restore it, or remove it so that \
         the operator rebuilds it from the StatefulSets",
        annotation = names::LAYOUT
    )]
    Annotation { reason: String },
    /// Zones have to be discovered, but the operator is not allowed to list Kubernetes nodes.
    #[error(
        "cannot discover zones, because the operator is not allowed to list Kubernetes nodes: list the \
         zones in spec.zones, or install the chart with rbac.nodes=true"
    )]
    Forbidden,
    /// No Kubernetes node is eligible to run a member.
    #[error("no Kubernetes node can run a member: {reason}")]
    NoNode {
        /// The reason why no Kubernetes node is eligible to run a member.
        reason: String,
    },
    /// The retained volumes of an earlier cluster with the same name do not match the spec.
    #[error(
        "volumes of an earlier cluster with this name exist. That cluster had {found}, but the spec \
         requests {wanted}. Match its layout to adopt the volumes, or delete the PVCs ({pvcs}) to start \
         with empty volumes"
    )]
    Volumes {
        /// The member count and zones of the earlier cluster whose volumes were retained, as text.
        found: String,
        /// The member count and zones that the spec requests, as text.
        wanted: String,
        /// The names of up to three of the retained PVCs, separated by commas.
        pvcs: String,
    },
}

/// Returns true if the layout annotation belongs to another DynamoCluster, because this object was created
/// from a copy of that cluster's manifest.
pub fn is_copied(cluster: &DynamoCluster) -> bool {
    let initialized_for = cluster.annotations().get(names::INITIALIZED_FOR);
    if let Some(uid) = initialized_for {
        return cluster.uid().as_ref() != Some(uid);
    }
    // Earlier releases did not record the UID, so compare the StatefulSet names instead.
    let zones = recorded(cluster).ok().flatten().unwrap_or_default();
    zones
        .iter()
        .any(|zone| zone.stateful_set != names::stateful_set(&cluster.name_any(), &zone.zone))
}

/// Determines the zones and distributes the desired members across them.
///
/// Existing zones come from the layout annotation, or else the StatefulSets, or else the retained volumes of
/// an earlier cluster with the same name. New zones come from the spec or from Kubernetes node labels.
///
/// # Errors
/// Fails if the annotation is malformed, the retained volumes do not match the spec, or zones cannot be
/// discovered.
pub fn layout(cluster: &DynamoCluster, observed: &Observed, rings: &Rings) -> Result<Layout, LayoutError> {
    let recorded = if is_copied(cluster) {
        None
    } else {
        recorded(cluster)?
    };
    let known = match &recorded {
        Some(zones) => zones.clone(),
        None if !observed.stateful_sets.is_empty() => zones_from_stateful_sets(observed),
        None => zones_from_pvcs(observed),
    };
    if recorded.is_none() && observed.stateful_sets.is_empty() && !known.is_empty() {
        check_retained_volumes(cluster, &known, observed)?;
    }
    let mut zones = desired(cluster, observed, &known)?;
    for zone in known {
        let desired = zones
            .iter()
            .any(|desired| desired.stateful_set == zone.stateful_set);
        if !desired && is_in_use(&zone, observed, rings) {
            zones.push(ZoneLayout {
                members: 0,
                leaving: true,
                ..zone
            });
        }
    }
    let names = |zones: &[ZoneLayout]| -> BTreeSet<(String, String)> {
        let name = |zone: &ZoneLayout| (zone.zone.clone(), zone.stateful_set.clone());
        zones.iter().map(name).collect()
    };
    Ok(Layout {
        recorded: recorded.is_some_and(|recorded| names(&recorded) == names(&zones)),
        zones,
    })
}

fn recorded(cluster: &DynamoCluster) -> Result<Option<Vec<ZoneLayout>>, LayoutError> {
    let Some(text) = cluster.annotations().get(names::LAYOUT) else {
        return Ok(None);
    };
    let invalid = |reason: String| LayoutError::Annotation { reason };
    let zones: Vec<ZoneLayout> = serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
    if zones.is_empty() {
        return Err(invalid("it lists no zone".into()));
    }
    Ok(Some(zones))
}

/// Returns the desired zones with their member counts. Uses `spec.zones`, or else the `known` zones, or else
/// discovers them.
fn desired(
    cluster: &DynamoCluster,
    observed: &Observed,
    known: &[ZoneLayout],
) -> Result<Vec<ZoneLayout>, LayoutError> {
    let set = |zone: &str| {
        let known = known.iter().find(|known| known.zone == zone);
        known.map_or_else(
            || names::stateful_set(&cluster.name_any(), zone),
            |known| known.stateful_set.clone(),
        )
    };
    let zones: Vec<(String, u32)> = match &cluster.spec.zones {
        Some(zones) => zones
            .iter()
            .map(|zone| {
                let weight = zone.weight.unwrap_or(defaults::WEIGHT);
                (zone.name.clone(), u32::try_from(weight).unwrap_or(1))
            })
            .collect(),
        None if !known.is_empty() => known.iter().map(|zone| (zone.zone.clone(), 1)).collect(),
        None => {
            let nodes = observed.k8s_nodes.as_deref().ok_or(LayoutError::Forbidden)?;
            let zones = discover(cluster, nodes)?.into_iter();
            // If there are fewer members than zones, the last zones are unused.
            let members = usize::try_from(cluster.spec.members).unwrap_or(0);
            zones.take(members.max(1)).map(|zone| (zone, 1)).collect()
        }
    };
    let layout = zones.into_iter().map(|(zone, weight)| ZoneLayout {
        stateful_set: set(&zone),
        members: 0,
        temporary: 0,
        leaving: false,
        zone,
        weight,
    });
    let mut layout: Vec<_> = layout.collect();
    distribute_members(&mut layout, cluster.spec.members, observed);
    for zone in &mut layout {
        add_temporary_members(zone, observed);
    }
    Ok(layout)
}

/// Adds one member to the zone for each of its members that is being evacuated, so that the zone keeps its replicas
/// and its capacity. The member leaves again once the evacuated pod has been recreated.
fn add_temporary_members(zone: &mut ZoneLayout, observed: &Observed) {
    let mut ordinal = 0;
    while ordinal < zone.members {
        let pod = observed.pods.get(&names::member_id(&zone.stateful_set, ordinal));
        if pod.is_some_and(|pod| pod.evacuate && !pod.deleting) {
            (zone.members, zone.temporary) = (zone.members + 1, zone.temporary + 1);
        }
        ordinal += 1;
    }
}

/// Distributes members across zones as evenly as possible. The remainder goes first to zones that already
/// have an extra member, then to the first zones, so that reordering the zone list moves no data.
fn distribute_members(zones: &mut [ZoneLayout], members: i32, observed: &Observed) {
    let members = u32::try_from(members).unwrap_or(0);
    let count = u32::try_from(zones.len()).unwrap_or(1).max(1);
    let each = members / count;
    let mut order: Vec<&mut ZoneLayout> = zones.iter_mut().collect();
    order.sort_by_key(|zone| {
        let set = observed.stateful_sets.get(&zone.stateful_set);
        let recorded = set.and_then(|set| set.permanent_members);
        recorded.unwrap_or_else(|| observed.pod_count(&zone.stateful_set)) <= each
    });
    for (zone, index) in order.into_iter().zip(0..) {
        zone.members = each + u32::from(index < members % count);
    }
}

/// Returns true if the zone still has a StatefulSet, a pod or a ring member, or if the members' reports do
/// not rule that out.
fn is_in_use(zone: &ZoneLayout, observed: &Observed, rings: &Rings) -> bool {
    let is_in_zone = |member: &String| names::ordinal(&zone.stateful_set, member).is_some();
    observed.stateful_sets.contains_key(&zone.stateful_set)
        || observed.pods.keys().any(is_in_zone)
        || rings.listed().any(is_in_zone)
        || !rings.settled
}

fn zones_from_stateful_sets(observed: &Observed) -> Vec<ZoneLayout> {
    let zone = |(name, set): (&String, &StatefulSetInfo)| ZoneLayout {
        zone: set.zone.clone(),
        stateful_set: name.clone(),
        members: set.members,
        temporary: 0,
        weight: set.weight,
        leaving: false,
    };
    let mut zones: Vec<ZoneLayout> = observed.stateful_sets.iter().map(zone).collect();
    // Use the same order as zone discovery, in which the first zones get the extra members.
    zones.sort_by(|a, b| a.zone.cmp(&b.zone));
    zones
}

/// Derives the zones from existing PVCs. Ignores PVCs that are being deleted or were never bound, and those
/// of members that have left the ring, whose data is obsolete.
fn zones_from_pvcs(observed: &Observed) -> Vec<ZoneLayout> {
    let mut zones = BTreeMap::<String, ZoneLayout>::new();
    let pvcs = observed
        .pvcs
        .iter()
        .filter(|(_, pvc)| !pvc.deleting && !pvc.left && !pvc.pending);
    for (name, pvc) in pvcs {
        let Some(set) = &pvc.stateful_set else { continue };
        let ordinal = name
            .strip_prefix(&names::pvc(""))
            .and_then(|member| names::ordinal(set, member));
        let Some(ordinal) = ordinal else { continue };
        let zone = zones.entry(pvc.zone.clone()).or_insert_with(|| ZoneLayout {
            zone: pvc.zone.clone(),
            stateful_set: set.clone(),
            members: 0,
            temporary: 0,
            weight: 1,
            leaving: false,
        });
        zone.members = zone.members.max(ordinal + 1);
    }
    zones.into_values().collect()
}

/// Checks that the spec has the same member count and zones as the retained volumes, which is required to
/// adopt them.
fn check_retained_volumes(
    cluster: &DynamoCluster,
    found: &[ZoneLayout],
    observed: &Observed,
) -> Result<(), LayoutError> {
    let count: u32 = found.iter().map(|zone| zone.members).sum();
    let zones: BTreeSet<&str> = found.iter().map(|zone| zone.zone.as_str()).collect();
    let desired: Option<BTreeSet<&str>> = cluster
        .spec
        .zones
        .as_ref()
        .map(|zones| zones.iter().map(|zone| zone.name.as_str()).collect());
    if i64::from(count) == i64::from(cluster.spec.members) && desired.as_ref().is_none_or(|w| *w == zones) {
        return Ok(());
    }
    let describe = |members: i64, zones: Option<&BTreeSet<&str>>| match zones {
        Some(zones) if zones.iter().any(|zone| !zone.is_empty()) => {
            let names: Vec<&str> = zones.iter().copied().collect();
            format!("{members} members in zones {}", names.join(", "))
        }
        _ => format!("{members} members"),
    };
    Err(LayoutError::Volumes {
        found: describe(i64::from(count), Some(&zones)),
        wanted: describe(i64::from(cluster.spec.members), desired.as_ref()),
        pvcs: observed
            .pvcs
            .keys()
            .take(3)
            .cloned()
            .collect::<Vec<_>>()
            .join(", "),
    })
}

/// Returns the sorted zone labels of the eligible Kubernetes nodes, or a single empty zone if no node has the
/// label.
fn discover(cluster: &DynamoCluster, nodes: &[K8sNode]) -> Result<Vec<String>, LayoutError> {
    let eligible = eligible(cluster, nodes);
    if eligible.is_empty() {
        let reason = format!(
            "all {} Kubernetes nodes are cordoned, have a taint that placement.tolerations does not \
             tolerate, or do not match placement.nodeSelector. If an autoscaler creates the nodes on demand, \
             list the zones in spec.zones, so that the operator creates the pods first",
            nodes.len()
        );
        return Err(LayoutError::NoNode { reason });
    }
    let zones: BTreeSet<&String> = eligible
        .iter()
        .filter_map(|node| node.labels.get(names::TOPOLOGY_ZONE))
        .collect();
    let zones: Vec<String> = zones
        .into_iter()
        .filter(|zone| !zone.is_empty())
        .cloned()
        .collect();
    Ok(if zones.is_empty() {
        vec![String::new()]
    } else {
        zones
    })
}

/// Returns the Kubernetes nodes that are eligible to run a member. Readiness is ignored, so that a zone still
/// counts while its nodes reboot. Control plane nodes are returned only if no other node is eligible.
pub fn eligible<'a>(cluster: &DynamoCluster, nodes: &'a [K8sNode]) -> Vec<&'a K8sNode> {
    let placement = &cluster.spec.placement;
    let is_eligible = |node: &&K8sNode| {
        let tolerated = |(key, value, effect): &(String, String, String)| {
            is_transient_taint(key)
                || placement
                    .tolerations
                    .iter()
                    .any(|t| tolerates(t, key, value, effect))
        };
        let selected = node.matches(&placement.node_selector);
        !node.cordoned && selected && node.taints.iter().all(tolerated)
    };
    let control_plane = |node: &K8sNode| node.labels.contains_key("node-role.kubernetes.io/control-plane");
    let (control, workers): (Vec<_>, Vec<_>) = nodes
        .iter()
        .filter(is_eligible)
        .partition(|node| control_plane(node));
    if workers.is_empty() { control } else { workers }
}

/// Returns true for transient taints, which Kubernetes itself adds to an unhealthy node and later removes.
fn is_transient_taint(key: &str) -> bool {
    key.starts_with("node.kubernetes.io/") && key != "node.kubernetes.io/unschedulable"
}

fn tolerates(toleration: &Toleration, key: &str, value: &str, effect: &str) -> bool {
    let effect_fits = toleration.effect.is_none_or(|tolerated| {
        effect
            == match tolerated {
                TaintEffect::NoSchedule => "NoSchedule",
                TaintEffect::PreferNoSchedule => "PreferNoSchedule",
                TaintEffect::NoExecute => "NoExecute",
            }
    });
    let value_fits = toleration.operator == Some(TolerationOperator::Exists)
        || toleration.value.as_deref().unwrap_or_default() == value;
    effect_fits && value_fits && toleration.key.as_deref().is_none_or(|tolerated| tolerated == key)
}
