//! Pure: the DynamoCluster and what was observed become a [`ValidatedCluster`], the only input of the steps after.
//!
//! The API server has refused bad specs by the rules of the CRD already. They are checked again, for the CRD that is
//! installed may be another release's.

use std::collections::BTreeMap;

use dynamo_core::{ring::MEMBERS_MAX, types::ClusterId};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Resource as _, ResourceExt as _};

use super::{
    backup::restore,
    certificates::{
        asked::asked,
        steps::{self, Present, Way},
    },
    change::named,
    layout::{self, LayoutError, ZoneLayout},
    names,
    observe::{Observed, StatefulSetFacts},
    rings::Rings,
};
use crate::crd::{DynamoCluster, DynamoClusterSpec, Grant};

/// A cluster that can be built.
#[derive(Clone, Debug)]
pub struct ValidatedCluster {
    pub name: String,
    pub namespace: String,
    /// What makes objects go with it.
    pub owner: OwnerReference,
    /// What it should be.
    pub spec: DynamoClusterSpec,
    /// Its id: decided, but not yet written down unless `founded`.
    pub cluster_id: ClusterId,
    /// Its zones: decided, but not yet written down unless `founded`.
    pub zones: Vec<ValidatedZone>,
    /// Id and zones are written on the DynamoCluster. Nothing is created before that.
    pub founded: bool,
    /// Members whose claims somebody has deleted. Their volumes go as soon as their pods do.
    pub terminating: Vec<String>,
    /// It is to have no pods now: not while they keep such volumes.
    pub stops: bool,
    /// R.
    pub read_quorum: u32,
    /// W.
    pub write_quorum: u32,
    pub image: String,
    /// The image that the operator brings, if another one and the spec names none.
    pub new_image: Option<String>,
    /// What its members say about rings.
    pub rings: Rings,
    /// Where it is between plaintext and TLS; `None` if it has nothing to do with TLS.
    pub way: Option<Way>,
    /// How far the backup is that it was founded for; `None` if there is none.
    pub restore: Option<restore::State>,
}

/// A zone that can be built.
#[derive(Clone, Debug)]
pub struct ValidatedZone {
    /// Its place in the layout, with the members that it shall have.
    pub layout: ZoneLayout,
    /// How many pods it has to have now: also those of members that have not left yet.
    pub pods: u32,
    /// Labels of the k8s nodes that its members may run on.
    pub node_selector: BTreeMap<String, String>,
    /// Hash of the template that its pods were made from.
    pub template_hash: Option<String>,
    /// The last `kubectl rollout restart` of its pods.
    pub restarted_at: Option<String>,
    /// Somebody repairs a volume of it: new pods wait until the operator lets them start.
    pub gated: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct PlannedMember<'a> {
    pub zone: &'a ValidatedZone,
    /// Its number in the zone's StatefulSet.
    pub ordinal: u32,
    /// The spec asks for it; else it is to leave.
    pub wanted: bool,
}

/// What the operator brings along.
#[derive(Clone, Debug)]
pub struct Defaults {
    /// Image of the nodes for clusters that name none and run none yet.
    pub image: String,
}

/// Why a cluster cannot be built.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValidateError {
    /// The spec breaks rules, all of them named.
    #[error("the spec is invalid: {}", .0.join("; "))]
    Spec(Vec<String>),
    /// There is no layout.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The annotation is no UUID.
    #[error(
        "annotation {annotation} is {0:?} but must be a UUID: restore the id that the volume claims have in the same annotation",
        annotation = names::CLUSTER_ID
    )]
    ClusterId(String),
    /// Left volumes belong to several clusters.
    #[error(
        "there are volumes of several earlier clusters of this name ({0}): set annotation {annotation} to the id of the one to take over, or delete the claims",
        annotation = names::CLUSTER_ID
    )]
    SeveralIds(String),
    /// Left volumes have other data than the backup.
    #[error(
        "spec.restore is for a new cluster, but there are volumes of an earlier one of this name ({0}): delete these claims to restore the backup, or remove spec.restore to go on with what is on them"
    )]
    Retained(String),
}

impl ValidatedCluster {
    /// Every member that has to have a pod, in the order of zones and ordinals.
    pub fn members(&self) -> impl Iterator<Item = PlannedMember<'_>> {
        self.zones.iter().flat_map(|zone| {
            (0..zone.pods).map(move |ordinal| PlannedMember {
                zone,
                ordinal,
                wanted: ordinal < zone.layout.members,
            })
        })
    }

    /// How many valid primaries a partition needs to serve both gets and puts.
    pub fn quorum_needed(&self) -> u32 {
        self.read_quorum.max(self.write_quorum)
    }

    /// Zones are those of the k8s nodes' labels, and not named by the spec.
    pub fn zones_discovered(&self) -> bool {
        self.spec.zones.is_none()
    }

    /// host:port of a member's peer service.
    pub fn peer_address(&self, member_id: &str) -> String {
        format!("{}:7701", names::host(&self.name, &self.namespace, member_id))
    }
}

impl PlannedMember<'_> {
    /// Its identity, which is its pod's name.
    pub fn id(&self) -> String {
        names::member_id(&self.zone.layout.stateful_set, self.ordinal)
    }
}

/// Checks a cluster.
///
/// # Errors
/// If nothing can be built from it. Nothing is changed then.
pub fn validate(
    cluster: &DynamoCluster,
    observed: &Observed,
    defaults: &Defaults,
) -> Result<ValidatedCluster, ValidateError> {
    let spec = &cluster.spec;
    let faults = faults(spec);
    if !faults.is_empty() {
        return Err(ValidateError::Spec(faults));
    }
    let retained = restore::in_the_way(cluster, observed);
    if !retained.is_empty() {
        return Err(ValidateError::Retained(named(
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
    let terminating = observed.terminating().filter(|member| rings.may_hold(member));
    let terminating: Vec<String> = terminating.map(ToOwned::to_owned).collect();
    let mut valid = ValidatedCluster {
        name: cluster.name_any(),
        namespace: cluster.namespace().unwrap_or_default(),
        owner: cluster.controller_owner_ref(&()).unwrap_or_default(),
        cluster_id: cluster_id?,
        zones: layout
            .zones
            .into_iter()
            .map(|zone| validated_zone(cluster, observed, &rings, zone))
            .collect(),
        founded: layout.remembered
            && !layout::copied(cluster)
            && cluster.annotations().contains_key(names::CLUSTER_ID),
        stops: spec.stopped && terminating.is_empty(),
        terminating,
        read_quorum: quorum(spec.replication.read_quorum),
        write_quorum: quorum(spec.replication.write_quorum),
        image,
        new_image: newer.then(|| defaults.image.clone()),
        spec: DynamoClusterSpec {
            security: asked(cluster, observed.vault.as_ref()).map(|asked| asked.security),
            ..spec.clone()
        },
        rings,
        way: None,
        restore: restore::state(cluster),
    };
    let present = Present::of(cluster, &valid, observed);
    // A paused cluster stays at its step. Its certificates end all the same.
    let goal = match &present.written {
        _ if !spec.paused => steps::goal(&valid.spec),
        written => written.as_ref().map(|written| written.step),
    };
    valid.way = steps::next(goal, &present);
    grant_backup_rights(&mut valid, observed.backup_account);
    Ok(valid)
}

/// The Jobs that make and restore backups get the rights of administrators, in addition to the spec's grants.
fn grant_backup_rights(cluster: &mut ValidatedCluster, has_account: bool) {
    let needed = has_account || cluster.restore == Some(restore::State::Pending);
    let security = cluster.spec.security.as_mut().filter(|_| needed);
    if let Some(security) = security {
        security.grants.get_or_insert_default().push(Grant {
            service_account: Some(names::backup_account(&cluster.name)),
            admin: vec!["*".into()],
            ..Grant::default()
        });
    }
}

/// The spec's; else the last that the whole cluster has served with, so that taking back a bad one leads
/// there; else that of the pods. An operator with a newer one changes nothing.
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

fn faults(spec: &DynamoClusterSpec) -> Vec<String> {
    let mut faults = Vec::new();
    let mut rule = |holds: bool, text: String| {
        if !holds {
            faults.push(text);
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
            "members is {} but must be at least replication.factor ({factor}) and at most {members_max}",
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
        "zones must have distinct names: each name stands in the list once".into(),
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
    faults
}

/// Written down; else that of the StatefulSets; else that of volumes left by an earlier cluster of the same name; else
/// the DynamoCluster's own UID, upon which two operators agree without a word.
fn cluster_id(cluster: &DynamoCluster, observed: &Observed) -> Result<ClusterId, ValidateError> {
    let carried = |id: &&String| {
        observed
            .claims
            .values()
            .any(|claim| claim.cluster_id.as_ref() == Some(id))
    };
    let written = cluster.annotations().get(names::CLUSTER_ID);
    if let Some(text) = written.filter(|id| !layout::copied(cluster) || carried(id)) {
        return names::parse_cluster_id(text).ok_or_else(|| ValidateError::ClusterId(text.clone()));
    }
    let of_sets = observed
        .stateful_sets
        .values()
        .filter_map(|set| set.cluster_id.as_deref());
    let of_claims = observed
        .claims
        .values()
        .filter(|claim| !claim.deleting && !claim.pending);
    let of_claims = of_claims.filter_map(|claim| claim.cluster_id.as_deref());
    for mut ids in [of_sets.collect::<Vec<_>>(), of_claims.collect()] {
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

/// When somebody asked for a restart of a StatefulSet's pods. An earlier operator did not heed that: what was
/// asked of it restarts nobody now.
fn restarted_at(cluster: &DynamoCluster, set: &StatefulSetFacts) -> Option<String> {
    let since: Timestamp = cluster.status.as_ref()?.restarts_since.as_ref()?.parse().ok()?;
    let asked = set.restarted_at.as_ref()?;
    let at: Timestamp = asked.parse().ok()?;
    (at > since).then(|| asked.clone())
}

fn validated_zone(
    cluster: &DynamoCluster,
    observed: &Observed,
    rings: &Rings,
    layout: ZoneLayout,
) -> ValidatedZone {
    let spec = &cluster.spec;
    let named = spec.zones.iter().flatten().find(|zone| zone.name == layout.zone);
    let own = match named {
        Some(zone) if !zone.node_selector.is_empty() => zone.node_selector.clone(),
        _ if layout.zone.is_empty() => BTreeMap::new(),
        _ => [(names::TOPOLOGY_ZONE.to_owned(), layout.zone.clone())].into(),
    };
    let mut node_selector = spec.placement.node_selector.clone();
    node_selector.extend(own);
    let set = observed.stateful_sets.get(&layout.stateful_set);
    // What the spec said of a zone that it no longer names, the StatefulSet still knows.
    if let Some(set) = set.filter(|_| layout.leaving) {
        node_selector.clone_from(&set.node_selector);
    }
    // While a StatefulSet is recreated, its pods know.
    let pods = observed.pods.iter();
    let mut pods = pods.filter(|(pod, _)| names::ordinal(&layout.stateful_set, pod).is_some());
    let restarted_at = set.and_then(|set| restarted_at(cluster, set));
    let template_hash = match set {
        // They restart anyway, so they may be made in the newest way.
        Some(_) if restarted_at.is_some() => None,
        Some(set) => set.template_hash.clone(),
        None => pods.find_map(|(_, pod)| pod.template_hash.clone()),
    };
    let mut repaired = observed.claims.iter().filter(|(_, claim)| claim.repair);
    let prefix = names::claim("");
    let own = |claim: &str| names::ordinal(&layout.stateful_set, claim.strip_prefix(&prefix)?);
    ValidatedZone {
        gated: repaired.any(|(claim, _)| own(claim).is_some()),
        pods: self::pods(observed, rings, &layout),
        layout,
        node_selector,
        template_hash,
        restarted_at,
    }
}

/// How many pods a zone has to have: those that are wanted, and all up to the last that may not go yet. A StatefulSet ends
/// its highest ones first.
fn pods(observed: &Observed, rings: &Rings, zone: &ZoneLayout) -> u32 {
    let listed = rings
        .listed()
        .filter_map(|member| Some(names::ordinal(&zone.stateful_set, member)? + 1));
    let there = observed.pods_of(&zone.stateful_set);
    let there = listed.fold(there, u32::max);
    let stays = |ordinal: &u32| !may_go(observed, rings, &names::member_id(&zone.stateful_set, *ordinal));
    let last = (zone.members..there).rev().find(stays);
    last.map_or(zone.members, |last| last + 1)
}

/// A member may go when no ring lists it, by the word of those that stay, and it keeps nothing for others.
pub fn may_go(observed: &Observed, rings: &Rings, member: &str) -> bool {
    let report = observed
        .answers
        .get(member)
        .and_then(|answer| answer.as_ref().ok());
    let keeps = report.is_some_and(|report| report.member_id == member && report.hints > 0);
    rings.released(member) && !keeps
}
