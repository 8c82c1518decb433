//! Validates a DynamoCluster and combines it with the observed state into a [`ValidatedCluster`], on which
//! all later stages operate. Performs no I/O.
//!
//! The API server already enforces the CRD's validation rules. They are checked again here because the
//! installed CRD may belong to another release.

use std::collections::BTreeMap;

use dynamo_core::{mutant, regions::RegionNames, ring::MEMBERS_MAX, types::ClusterId};
use kube::{Resource as _, ResourceExt as _};

use super::{
    certificates::{
        migration::{self, ObservedTls},
        settings::effective_security,
    },
    layout::{self, LayoutError},
    message::format_list,
    model::{
        cluster::{Defaults, RestoreState, ValidatedCluster, ValidatedZone, ZoneLayout},
        endpoints::Exclusion,
        observed::Observed,
        regions::parse_address,
        restarts,
        rings::Rings,
        volumes,
    },
    names, restore_state,
};
use crate::crd::{DynamoCluster, DynamoClusterSpec, Grant, Quantity, Tls};

/// The reason why a cluster failed validation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValidateError {
    /// The spec is invalid. Lists every violated rule.
    #[error("the spec is invalid: {}", .0.join("; "))]
    Spec(Vec<String>),
    /// The zone layout cannot be determined.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The cluster id annotation is not a UUID.
    #[error(
        "annotation {annotation} is {0:?} but must be a UUID: restore the id from the same annotation on \
         the cluster's PVCs",
        annotation = names::CLUSTER_ID
    )]
    ClusterId(String),
    /// The retained volumes belong to several earlier clusters.
    #[error(
        "volumes of several earlier clusters with this name exist ({0}): set annotation {annotation} to \
         the id of the cluster to adopt, or delete the PVCs",
        annotation = names::CLUSTER_ID
    )]
    SeveralIds(String),
    /// `spec.restore` is set, but retained volumes hold data that does not come from the backup.
    #[error(
        "spec.restore requires a new cluster, but volumes of an earlier cluster with this name exist \
         ({0}): delete these PVCs to restore the backup, or remove spec.restore to keep their data"
    )]
    Retained(String),
    /// The garbage collector has yet to delete a PVC of an earlier cluster with `whenDeleted: Delete`.
    #[error("waiting for Kubernetes to delete PVC {0}, which belongs to a deleted DynamoCluster")]
    AwaitingDeletion(String),
}

/// Validates a cluster and resolves its id, zones, image and TLS migration step.
///
/// # Errors
/// Fails if the spec or an annotation is invalid, the zones cannot be determined, or retained volumes
/// conflict with the spec. The operator then makes no changes.
pub fn validate(
    cluster: &DynamoCluster,
    observed: &Observed,
    defaults: &Defaults,
) -> Result<ValidatedCluster, ValidateError> {
    let spec = &cluster.spec;
    let spec_violations = spec_violations(spec);
    if !spec_violations.is_empty() {
        return Err(ValidateError::Spec(spec_violations));
    }
    if let Some(pvc) = pvc_awaiting_deletion(cluster, observed) {
        return Err(ValidateError::AwaitingDeletion(pvc.clone()));
    }
    let retained = restore_state::blocking_pvcs(cluster, observed);
    if !retained.is_empty() {
        return Err(ValidateError::Retained(format_list(
            retained.iter().map(String::as_str),
        )));
    }
    let cluster_id = cluster_id(cluster, observed);
    let rings = cluster_id
        .as_ref()
        .map_or_else(|_| Rings::default(), |id| Rings::of(observed, *id));
    let layout = layout::layout(cluster, observed, &rings)?;
    let image = image(cluster, observed, defaults);
    let newer = spec.image.is_none() && image != defaults.image;
    let majority = spec.replication.factor / 2 + 1;
    let quorum = |quorum: Option<i32>| u32::try_from(quorum.unwrap_or(majority)).unwrap_or(1);
    let terminating = observed
        .members_with_deleted_pvc()
        .filter(|member| rings.may_hold_data(member));
    let terminating: Vec<String> = terminating.map(ToOwned::to_owned).collect();
    mutant!("DeletedPvcsIgnored", let terminating = Vec::new());
    let cluster_id = cluster_id?;
    let mut valid = ValidatedCluster {
        name: cluster.name_any(),
        namespace: cluster.namespace().unwrap_or_default(),
        cluster_domain: defaults.cluster_domain.clone(),
        owner: cluster.controller_owner_ref(&()).unwrap_or_default(),
        cluster_id,
        zones: layout
            .zones
            .into_iter()
            .map(|zone| validated_zone(cluster, observed, &rings, zone))
            .collect(),
        initialized: layout.recorded
            && !layout::is_copied(cluster)
            && cluster.annotations().contains_key(names::CLUSTER_ID),
        should_stop: spec.stopped && terminating.is_empty() && (!spec.paused || observed.is_scaled_to_zero()),
        deleted_pvc_members: terminating,
        read_quorum: quorum(spec.replication.read_quorum),
        write_quorum: quorum(spec.replication.write_quorum),
        image,
        new_image: newer.then(|| defaults.image.clone()),
        spec: DynamoClusterSpec {
            security: effective_security(cluster, observed.secrets.as_ref())
                .map(|requested| requested.security),
            ..spec.clone()
        },
        exclusion: Exclusion::of(observed, &rings),
        rings,
        tls_migration: None,
        restore: restore_state::state(cluster),
        expanded_volume_size: expanded_volume_size(cluster, observed, cluster_id),
    };
    let tls_state = ObservedTls::from_observed(cluster, &valid, observed);
    // A paused cluster stays at its current TLS step, but its certificates still expire and need renewal.
    let goal = match &tls_state.written {
        _ if !spec.paused => migration::goal(&valid.spec),
        written => written.as_ref().map(|written| written.step),
    };
    valid.tls_migration = migration::next(goal, &tls_state);
    grant_backup_rights(&mut valid, observed.backup_account);
    Ok(valid)
}

/// Returns a PVC that a new cluster must not adopt, because its only owner is an earlier DynamoCluster.
fn pvc_awaiting_deletion<'a>(cluster: &DynamoCluster, observed: &'a Observed) -> Option<&'a String> {
    let (name, _) = observed.pvcs.iter().find(|(_, pvc)| {
        let [owner] = pvc.owners.as_slice() else {
            return false;
        };
        owner.kind == DynamoCluster::kind(&()) && Some(&owner.uid) != cluster.metadata.uid.as_ref()
    })?;
    restore_state::is_new(cluster).then_some(name)
}

/// Returns the largest size that automatic expansion has given a volume of this cluster. The status preserves
/// the size when that volume is lost.
fn expanded_volume_size(cluster: &DynamoCluster, observed: &Observed, id: ClusterId) -> Option<Quantity> {
    let id = Some(id.to_string());
    let status = cluster.status.as_ref().filter(|status| status.cluster_id == id);
    let pvcs = observed.pvcs.values().filter(|pvc| pvc.cluster_id == id);
    volumes::largest_auto_expanded_size(
        pvcs,
        status.and_then(|status| status.expanded_volume_size.as_ref()),
    )
}

/// Grants admin rights to the service account of the backup and restore Jobs, in addition to the spec's
/// grants, if that account exists (`has_account`) or a restore is pending.
fn grant_backup_rights(cluster: &mut ValidatedCluster, has_account: bool) {
    let needed = has_account || cluster.restore == Some(RestoreState::Pending);
    let security = cluster.spec.security.as_mut().filter(|_| needed);
    if let Some(security) = security {
        security.grants.get_or_insert_default().push(Grant {
            service_account: Some(names::backup_account(&cluster.name)),
            admin: vec!["*".into()],
            ..Grant::default()
        });
    }
}

/// Returns the node image. In order of preference, that is:
///
/// 1. `spec.image`,
/// 2. the last image that all members served with, so that removing a bad `spec.image` rolls back to it,
/// 3. the image of the existing StatefulSets or pods,
/// 4. the operator's default.
///
/// Upgrading the operator therefore never changes the image of an existing cluster.
fn image(cluster: &DynamoCluster, observed: &Observed, defaults: &Defaults) -> String {
    let served = cluster.status.as_ref().and_then(|status| status.image.as_ref());
    let sets = observed
        .stateful_sets
        .values()
        .filter_map(|set| set.image.as_ref());
    let pods = observed.pods.values().filter_map(|pod| pod.image.as_ref());
    let image = cluster.spec.image.as_ref().or(served);
    image
        .or_else(|| sets.chain(pods).next())
        .unwrap_or(&defaults.image)
        .clone()
}

fn spec_violations(spec: &DynamoClusterSpec) -> Vec<String> {
    let mut violations = Vec::new();
    let mut rule = |is_met: bool, text: String| {
        if !is_met {
            violations.push(text);
        }
    };
    let factor = spec.replication.factor;
    rule(
        (1..=7).contains(&factor),
        format!("replication.factor is {factor} but must be 1 to 7"),
    );
    let members_max = i32::try_from(MEMBERS_MAX).unwrap_or(i32::MAX).min(100);
    rule(
        (factor..=members_max).contains(&spec.members),
        format!(
            "spec.members is {} but must be at least replication.factor ({factor}) and at most {members_max}",
            spec.members
        ),
    );
    for (name, quorum) in [
        ("readQuorum", spec.replication.read_quorum),
        ("writeQuorum", spec.replication.write_quorum),
    ] {
        if let Some(quorum) = quorum {
            rule(
                (1..=factor).contains(&quorum),
                format!("replication.{name} is {quorum} but must be 1 to replication.factor ({factor})"),
            );
        }
    }
    let partitions = spec.ring.partitions;
    rule(
        (8..=16384).contains(&partitions) && partitions.count_ones() == 1 && partitions >= spec.members,
        format!(
            "ring.partitions is {partitions} but must be a power of two, 8 to 16384, and at least members"
        ),
    );
    rule(
        spec.storage
            .size
            .compare(&"64Mi".into())
            .is_some_and(std::cmp::Ordering::is_ge),
        format!(
            "storage.size is {:?} but must be a quantity of at least 64Mi",
            spec.storage.size.0
        ),
    );
    if let Some(auto_expand) = &spec.storage.auto_expand {
        let (size, maximum) = (&spec.storage.size, &auto_expand.max_size);
        rule(
            maximum.compare(size).is_some_and(std::cmp::Ordering::is_ge),
            format!(
                "storage.autoExpand.maxSize is {:?} but must be at least storage.size ({})",
                maximum.0, size.0
            ),
        );
    }
    // The API server cannot check this rule: see `schemas::cpu`.
    if let (Some(limit), Some(request)) = (&spec.resources.limits.cpu, &spec.resources.requests.cpu) {
        rule(
            limit.compare(request).is_none_or(std::cmp::Ordering::is_ge),
            format!(
                "resources.limits.cpu is {} but must be at least resources.requests.cpu ({}): raise the limit or lower the request",
                limit.0, request.0
            ),
        );
    }
    let zones = spec.zones.as_deref().unwrap_or_default();
    let names: std::collections::BTreeSet<&str> = zones.iter().map(|zone| zone.name.as_str()).collect();
    rule(
        names.len() == zones.len(),
        "zones must have distinct names".into(),
    );
    rule(
        zones.len() <= usize::try_from(spec.members).unwrap_or(0),
        format!(
            "there are {} zones, but zones must not outnumber members ({})",
            zones.len(),
            spec.members
        ),
    );
    if let Some(security) = &spec.security {
        rule(
            security.ca.overlap_s().is_some(),
            format!(
                "security.ca.overlap is {:?} but must be 10s to 8760h, such as 168h",
                security.ca.overlap
            ),
        );
    }
    violations.extend(region_violations(spec));
    violations
}

fn region_violations(spec: &DynamoClusterSpec) -> Vec<String> {
    let (own, regions) = match (&spec.region, &spec.regions) {
        (None, None) => return Vec::new(),
        (Some(own), Some(regions)) => (own, regions),
        _ => return vec!["region and regions must be set together".into()],
    };
    let mut violations = Vec::new();
    if let Err(error) = RegionNames::new(own, regions.iter().map(|region| region.name.as_str())) {
        violations.push(format!("regions cannot be used: {error}"));
    }
    if spec.security.as_ref().and_then(|security| security.tls) != Some(Tls::Required) {
        violations.push("regions needs security.tls: Required".into());
    }
    for region in regions {
        let address = region.address.as_ref();
        if let Some(address) = address.filter(|address| parse_address(address).is_none()) {
            violations.push(format!(
                "the address of region {} is {address:?} but must be a DNS name or an IP address with an \
                 optional port, such as db.example.net:7704",
                region.name
            ));
        }
    }
    violations
}

/// Returns the cluster id. In order of preference, that is the id in the DynamoCluster's annotation, on the
/// StatefulSets, or on the retained PVCs of an earlier cluster with the same name. A new cluster uses the
/// DynamoCluster's UID, so that two operator instances choose the same id without coordination.
fn cluster_id(cluster: &DynamoCluster, observed: &Observed) -> Result<ClusterId, ValidateError> {
    let is_on_pvc = |id: &&String| {
        observed
            .pvcs
            .values()
            .any(|pvc| !pvc.deleting && pvc.cluster_id.as_ref() == Some(id))
    };
    let written = cluster.annotations().get(names::CLUSTER_ID);
    if let Some(text) = written.filter(|id| !layout::is_copied(cluster) || is_on_pvc(id)) {
        return names::parse_cluster_id(text).ok_or_else(|| ValidateError::ClusterId(text.clone()));
    }
    let stateful_set_ids = observed
        .stateful_sets
        .values()
        .filter_map(|set| set.cluster_id.as_deref());
    let pvc_ids = observed.pvcs.values().filter(|pvc| !pvc.deleting && !pvc.pending);
    let pvc_ids = pvc_ids.filter_map(|pvc| pvc.cluster_id.as_deref());
    for mut ids in [stateful_set_ids.collect::<Vec<_>>(), pvc_ids.collect()] {
        ids.sort_unstable();
        ids.dedup();
        match ids.as_slice() {
            [] => {}
            [id] => {
                return names::parse_cluster_id(id).ok_or_else(|| ValidateError::ClusterId((*id).into()));
            }
            several => return Err(ValidateError::SeveralIds(several.join(", "))),
        }
    }
    let uid = cluster.uid().unwrap_or_default();
    names::parse_cluster_id(&uid).ok_or(ValidateError::ClusterId(uid))
}

fn validated_zone(
    cluster: &DynamoCluster,
    observed: &Observed,
    rings: &Rings,
    layout: ZoneLayout,
) -> ValidatedZone {
    let spec = &cluster.spec;
    let listed_zone = spec.zones.iter().flatten().find(|zone| zone.name == layout.zone);
    let zone_selector = match listed_zone {
        Some(zone) if !zone.node_selector.is_empty() => zone.node_selector.clone(),
        _ if layout.zone.is_empty() => BTreeMap::new(),
        _ => [(names::TOPOLOGY_ZONE.to_owned(), layout.zone.clone())].into(),
    };
    let mut node_selector = spec.placement.node_selector.clone();
    node_selector.extend(zone_selector);
    let set = observed.stateful_sets.get(&layout.stateful_set);
    // The spec no longer lists this zone, so keep the node selector of its StatefulSet.
    if let Some(set) = set.filter(|_| layout.leaving) {
        node_selector.clone_from(&set.node_selector);
    }
    // While a StatefulSet is being recreated, take the template hash from its pods.
    let pods = observed.pods.iter();
    let mut pods = pods.filter(|(pod, _)| names::ordinal(&layout.stateful_set, pod).is_some());
    let restarts = restarts::requests(cluster, observed, &layout.stateful_set);
    let template_hash = match set {
        // The pods restart anyway, so they can switch to the latest template.
        Some(_) if !restarts.is_empty() => None,
        Some(set) => set.template_hash.clone(),
        None => pods.find_map(|(_, pod)| pod.template_hash.clone().filter(|_| !pod.restart_requested)),
    };
    let mut under_repair = observed.pvcs.iter().filter(|(_, pvc)| pvc.repair);
    let prefix = names::pvc("");
    let zone_selector = |pvc: &str| names::ordinal(&layout.stateful_set, pvc.strip_prefix(&prefix)?);
    ValidatedZone {
        gated: under_repair.any(|(pvc, _)| zone_selector(pvc).is_some()),
        pods: self::pods(observed, rings, &layout),
        layout,
        node_selector,
        template_hash,
        restarts,
    }
}

/// Returns the number of pods that a zone needs: the desired members, plus all ordinals up to the highest one
/// that cannot be removed yet. A StatefulSet removes its highest ordinals first.
fn pods(observed: &Observed, rings: &Rings, zone: &ZoneLayout) -> u32 {
    let listed = rings
        .listed()
        .filter_map(|member| Some(names::ordinal(&zone.stateful_set, member)? + 1));
    let existing = observed.pod_count(&zone.stateful_set);
    let existing = listed.fold(existing, u32::max);
    let stays =
        |ordinal: &u32| !can_remove_pod(observed, rings, &names::member_id(&zone.stateful_set, *ordinal));
    let last = (zone.members..existing).rev().find(stays);
    last.map_or(zone.members, |last| last + 1)
}

/// Returns true if the member's pod can be removed: the remaining members confirm that no ring lists the
/// member and that they expect no writes from it, and it reports no undelivered hints.
pub fn can_remove_pod(observed: &Observed, rings: &Rings, member: &str) -> bool {
    let report = observed
        .reports
        .get(member)
        .and_then(|response| response.as_ref().ok());
    let has_hints = report.is_some_and(|report| report.member_id == member && report.hints > 0);
    rings.is_released(member) && !rings.awaits(member) && !has_hints
}
