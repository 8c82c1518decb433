//! Pure: from what is wanted and what was observed to one safe next [`Step`], and why.
//!
//! A missing, failed or empty answer is never a reason to do anything that cannot be undone: it is a reason to wait.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use dynamo_core::ring::Placement;
use dynamo_proto::admin as pb;

use super::{
    build::Desired,
    change::{self, NextRing},
    layout,
    members::{MemberState, MemberView},
    names,
    observe::{Observed, Preview},
    roster::Roster,
    validate::ValidatedCluster,
};
use crate::crd::{DynamoCluster, conditions::shortened};

mod doubt;
mod futile;
mod guard;
mod resizes;
mod restarts;
mod steps;
mod volumes;

#[derive(Clone, Debug)]
pub struct Plan<'a> {
    /// At most one thing that disturbs nodes.
    pub step: Step,
    pub stance: Stance,
    /// Every planned member, in order.
    pub members: Vec<MemberView<'a>>,
    /// The ring, if it is this cluster's.
    pub ring: Option<Arc<Placement>>,
    /// What is to become of the ring.
    pub change: NextRing,
    /// What keeps the spec from being followed until a person does something, though all else goes on: a reason for programs,
    /// and a message for people.
    pub blocked: Option<(&'static str, String)>,
    /// All volumes have the size that the spec asks for.
    pub grown: bool,
    /// What only a person can fix, also while the cluster is paused: a reason for programs, and a message for
    /// people.
    pub urgent: Option<(&'static str, String)>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Nothing.
    Rest,
    /// Write the cluster's id and zones on the DynamoCluster. Nothing else exists before.
    Found,
    /// Mint the first ring.
    Bootstrap(Order<pb::BootstrapRequest>),
    /// Give nodes their identity.
    Join(Vec<Order<pb::JoinRequest>>),
    /// Evict a pod, to have it made again from the newest template.
    Restart { pod: PodVersion, why: String },
    /// Give a pod the CPU and memory that the spec asks for; if Kubernetes cannot do that in place, by a
    /// restart.
    Resize {
        pod: PodVersion,
        /// Hash of what it gets.
        hash: String,
        why: String,
    },
    /// Let pods start that waited for that.
    Open(Vec<PodVersion>),
    /// Propose a ring, to the first of these nodes that takes it.
    Commit {
        /// Members and addresses, the one that planned it first.
        nodes: Vec<(String, IpAddr)>,
        request: pb::CommitRequest,
        why: String,
    },
    /// Have all members go on without what may be lost, by the word of the first of these nodes that takes it.
    AcceptLoss {
        /// Members and addresses.
        nodes: Vec<(String, IpAddr)>,
        /// What may be lost.
        why: String,
    },
    /// Delete a claim and then its pod, to have both made again, empty.
    Replace(Replacement),
    /// Delete the StatefulSet of a zone that nothing is left in.
    RemoveZone {
        stateful_set: String,
        /// Which StatefulSet of this name.
        uid: String,
        /// Which version of it the decision was made upon.
        resource_version: String,
    },
}

/// The version of a pod that a decision was made upon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodVersion {
    pub name: String,
    /// Which pod of this name.
    pub uid: String,
    pub resource_version: String,
}

/// A member that is to begin empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    pub member: String,
    /// UID and version of its claim, if that is still to be deleted.
    pub claim: Option<(String, String)>,
    /// UID and version of its pod, if that is still to be deleted.
    pub pod: Option<(String, String)>,
    /// Its volume was lost, or never there; else it was evacuated.
    pub lost: bool,
    pub why: String,
}

/// A request to one node.
#[derive(Clone, Debug, PartialEq)]
pub struct Order<R> {
    pub member: String,
    pub zone: String,
    pub node: IpAddr,
    pub request: R,
}

/// Where a cluster stands, with a reason for programs and a message for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stance {
    /// As it should be.
    Steady,
    /// On its way.
    Progressing(&'static str, String),
    /// Stuck until a person does something.
    Stalled(&'static str, String),
    /// As the spec says: hands off.
    Paused,
    /// As the spec says: no pods.
    Stopped,
}

impl Stance {
    /// Objects may be written: not while a person has to look first.
    pub fn writes_objects(&self) -> bool {
        matches!(self, Self::Steady | Self::Progressing(..) | Self::Stopped)
    }
}

pub fn plan<'a>(
    cluster: &ValidatedCluster,
    desired: &Desired,
    observed: &Observed,
    source: &DynamoCluster,
    roster: Roster<'a>,
    preview: Option<&Result<Preview, String>>,
) -> Plan<'a> {
    let Roster {
        members,
        ring,
        change,
    } = roster;
    let planner = Planner {
        cluster,
        desired,
        observed,
        source,
        members: &members,
        ring: ring.as_deref(),
        change: &change,
        preview,
    };
    let (step, stance) = planner.plan();
    let blocked = planner.blocked();
    let grown = planner.grown();
    let urgent = planner.urgent();
    Plan {
        step,
        stance,
        members,
        ring,
        change,
        blocked,
        grown,
        urgent,
    }
}

/// All that a person has to fix, as one: the reason of the first, and what each says. None hides another.
pub fn together(found: impl Iterator<Item = (&'static str, String)>) -> Option<(&'static str, String)> {
    let mut kinds: Vec<(&'static str, Vec<String>)> = Vec::new();
    for (reason, message) in found {
        match kinds.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, messages)) => messages.push(message),
            None => kinds.push((reason, vec![message])),
        }
    }
    let room = MESSAGE_BYTES_MAX / kinds.len().max(1);
    let texts = kinds.iter().map(|(_, messages)| {
        let text = change::named(messages.iter().map(String::as_str));
        shortened(text, room)
    });
    let text = texts.collect::<Vec<_>>().join(". Besides: ");
    Some((kinds.first()?.0, text))
}

/// Whom to ask for a change of the ring: members of it that answer, those that serve first.
pub fn proposers(members: &[MemberView<'_>]) -> Vec<(String, IpAddr)> {
    let mut able: Vec<&MemberView> = members
        .iter()
        .filter(|member| member.in_ring && member.report.is_some())
        .filter(|member| {
            let able = [MemberState::Valid, MemberState::Recovering, MemberState::Joining];
            able.contains(&member.state)
        })
        .collect();
    able.sort_by_key(|member| (member.state != MemberState::Valid, !member.wanted));
    able.iter()
        .filter_map(|member| Some((member.id.clone(), member.pod?.ip?)))
        .collect()
}

struct Planner<'a> {
    cluster: &'a ValidatedCluster,
    desired: &'a Desired,
    observed: &'a Observed,
    source: &'a DynamoCluster,
    members: &'a [MemberView<'a>],
    ring: Option<&'a Placement>,
    change: &'a NextRing,
    /// What a node says that the change would move, if one was asked.
    preview: Option<&'a Result<Preview, String>>,
}

/// A message names at most this many members.
const NAMED_MAX: usize = 5;
/// Bytes of a message, so that a condition holds it and a few words more.
const MESSAGE_BYTES_MAX: usize = 960;

impl Planner<'_> {
    fn plan(&self) -> (Step, Stance) {
        let (step, stance) = self.next();
        match (self.claims_terminating(), stance) {
            (Some(claims), Stance::Steady) => (step, Stance::Progressing("ClaimsTerminating", claims)),
            (Some(claims), Stance::Progressing(_, message)) => {
                let message = shortened(format!("{claims}. Now: {message}"), 1000);
                (step, Stance::Progressing("ClaimsTerminating", message))
            }
            (_, stance) => (step, stance),
        }
    }

    fn next(&self) -> (Step, Stance) {
        if self.cluster.spec.paused {
            return (Step::Rest, Stance::Paused);
        }
        if !self.cluster.founded {
            let message = "the operator writes the cluster's id and zones on the DynamoCluster".to_owned();
            return (Step::Found, Stance::Progressing("Founding", message));
        }
        if self.cluster.stops {
            return (Step::Rest, self.stopped());
        }
        if let Some(stalled) = self.foreign().or_else(|| self.ring_mismatch()) {
            return (Step::Rest, stalled);
        }
        let repair = || self.repair()?.ok();
        if let Some(step) = self.renew().or_else(|| self.open()).or_else(repair) {
            return step;
        }
        let live_ring = self.members.iter().any(|member| member.ring().is_some());
        let known_ring = self
            .source
            .status
            .as_ref()
            .is_some_and(|status| status.ring.is_some());
        match (live_ring, known_ring) {
            (false, false) => self.bootstrap(),
            (false, true) => self.without_ring(),
            (true, _) => self
                .join()
                .or_else(|| self.restart_stopped())
                .or_else(|| self.accept_loss())
                .or_else(|| self.replace())
                .or_else(|| self.commit())
                .or_else(|| self.remove_zone())
                .or_else(|| self.restart())
                .unwrap_or_else(|| self.rest()),
        }
    }

    fn stopped(&self) -> Stance {
        let pods: Vec<&str> = self.observed.pods.keys().map(String::as_str).collect();
        if pods.is_empty() {
            return Stance::Stopped;
        }
        let message = format!(
            "the pods are stopping: {}. Their volumes stay",
            change::named(pods.into_iter())
        );
        Stance::Progressing("Stopping", message)
    }

    fn in_state(&self, state: MemberState) -> impl Iterator<Item = &MemberView<'_>> {
        self.members.iter().filter(move |member| member.state == state)
    }

    fn foreign(&self) -> Option<Stance> {
        let foreign = self.in_state(MemberState::Foreign).next()?;
        let message = format!(
            "{}: {}, but this cluster is {}. The operator changes nothing. To use the data on that volume, set annotation {} to its id on a new DynamoCluster. To start with an empty volume, delete claim {} and pod {}",
            foreign.label(),
            foreign.message,
            self.cluster.cluster_id,
            names::CLUSTER_ID,
            names::claim(&foreign.id),
            foreign.id
        );
        Some(Stance::Stalled("ForeignVolume", message))
    }

    fn ring_mismatch(&self) -> Option<Stance> {
        let ring = self.ring?.ring();
        let known = |id: &str| {
            let mut zones = self.cluster.zones.iter();
            zones.any(|zone| names::ordinal(&zone.layout.stateful_set, id).is_some())
        };
        let listed = ring.members().iter().map(|member| member.id.as_str());
        let unknown: Vec<&str> = listed.filter(|id| !known(id)).collect();
        if unknown.is_empty() {
            return None;
        }
        let message = format!(
            "the ring lists members of zones that this DynamoCluster does not know ({}). The operator changes nothing. Restore annotation {} as it was, or remove it: the operator then rebuilds it from the StatefulSets",
            unknown.join(", "),
            names::LAYOUT
        );
        Some(Stance::Stalled("RingMismatch", shortened(message, 900)))
    }

    /// No ring anywhere, and none was ever seen: the first one is minted, once every member's node runs, answers, and
    /// says itself that it has none.
    fn bootstrap(&self) -> (Step, Stance) {
        if let Some(restart) = self.restart_stopped() {
            return restart;
        }
        let ringless = |member: &&MemberView| {
            matches!(member.state, MemberState::Unassigned | MemberState::Joining) && member.report.is_some()
        };
        if self.members.iter().filter(ringless).count() < self.members.len() {
            return (Step::Rest, self.waiting());
        }
        let first = self
            .in_state(MemberState::Unassigned)
            .filter(|member| member.wanted)
            .find_map(|member| Some((member, member.pod?.ip?)));
        let Some((first, node)) = first else {
            let message = "every member has joined this cluster, but none has a ring: the one that had it lost its volume. Delete the claim and the pod of one member, and the operator creates the ring again".into();
            return (Step::Rest, Stance::Stalled("RingLost", message));
        };
        let spec = &self.cluster.spec;
        let order = Order {
            member: first.id.clone(),
            zone: first.zone.into(),
            node,
            request: pb::BootstrapRequest {
                cluster_id: self.cluster.cluster_id.0.to_vec().into(),
                member_id: first.id.clone(),
                members: self
                    .cluster
                    .members()
                    .filter(|member| member.wanted)
                    .map(|member| self.pb_member(member))
                    .collect(),
                partitions: u32::try_from(spec.ring.partitions).unwrap_or(0),
                factor: u32::try_from(spec.replication.factor).unwrap_or(0),
                ..pb::BootstrapRequest::default()
            },
        };
        let message = format!("{} creates the first ring", first.label());
        (
            Step::Bootstrap(order),
            Stance::Progressing("Bootstrapping", message),
        )
    }

    fn pb_member(&self, planned: super::validate::PlannedMember<'_>) -> pb::Member {
        let id = planned.id();
        pb::Member {
            peer_address: self.cluster.peer_address(&id),
            member_id: id,
            zone: planned.zone.layout.zone.clone(),
            weight: planned.zone.layout.weight,
        }
    }

    /// There was a ring, and now nobody tells it. Unless everybody positively says to be empty, that is silence.
    fn without_ring(&self) -> (Step, Stance) {
        if let Some(restart) = self.restart_stopped() {
            return restart;
        }
        if self.in_state(MemberState::Unassigned).count() == self.members.len() {
            let message = "the cluster had a ring, but every volume is empty now. The operator changes nothing, because a new ring would hide the loss. Restore the volumes. Or delete the DynamoCluster and its claims, and create it again with empty volumes".into();
            return (Step::Rest, Stance::Stalled("VolumesLost", message));
        }
        (Step::Rest, self.waiting())
    }

    /// Unassigned nodes beside a ring: new ones, and those whose volume was lost. They get the identity that the ring
    /// lists.
    fn join(&self) -> Option<(Step, Stance)> {
        let unassigned: Vec<&MemberView> = self
            .in_state(MemberState::Unassigned)
            .filter(|member| member.counts())
            .collect();
        if unassigned.is_empty() {
            return None;
        }
        let mut orders = Vec::new();
        let mut held = Vec::new();
        for member in unassigned {
            match (self.zone_confirmed(member), member.pod.and_then(|pod| pod.ip)) {
                (Ok(()), Some(node)) => orders.push(self.join_order(member, node)),
                (Err(why), _) => held.push(why),
                (Ok(()), None) => {}
            }
        }
        if orders.is_empty() {
            return Some((Step::Rest, Stance::Progressing("ZoneMismatch", held.join("; "))));
        }
        let named: Vec<&str> = orders
            .iter()
            .map(|order| order.member.as_str())
            .take(NAMED_MAX)
            .collect();
        let message = format!(
            "members that are joining the cluster, {} in all: {}",
            orders.len(),
            named.join(", ")
        );
        Some((Step::Join(orders), Stance::Progressing("Joining", message)))
    }

    fn join_order(&self, member: &MemberView, node: IpAddr) -> Order<pb::JoinRequest> {
        let weight = self.cluster.members().find(|planned| planned.id() == member.id);
        let others = self
            .members
            .iter()
            .filter(|other| other.id != member.id && other.ring().is_some());
        Order {
            member: member.id.clone(),
            zone: member.zone.into(),
            node,
            request: pb::JoinRequest {
                cluster_id: self.cluster.cluster_id.0.to_vec().into(),
                member_id: member.id.clone(),
                zone: member.zone.into(),
                weight: weight.map_or(1, |planned| planned.zone.layout.weight),
                seeds: others
                    .take(16)
                    .map(|other| self.cluster.peer_address(&other.id))
                    .collect(),
            },
        }
    }

    /// With discovered zones, the label of the k8s node a pod runs on must be its zone before the node learns
    /// it: a zone on disk is permanent.
    fn zone_confirmed(&self, member: &MemberView) -> Result<(), String> {
        if !self.cluster.zones_discovered() || member.zone.is_empty() {
            return Ok(());
        }
        let name = member
            .pod
            .and_then(|pod| pod.k8s_node.as_deref())
            .unwrap_or_default();
        let node = self
            .observed
            .k8s_nodes
            .iter()
            .flatten()
            .find(|node| node.name == name);
        match node.map(|node| node.labels.get(names::TOPOLOGY_ZONE).map_or("", String::as_str)) {
            Some(zone) if zone == member.zone => Ok(()),
            Some(zone) => Err(format!(
                "{} runs on k8s node {name}, but the label {} of that k8s node is {zone:?} now: restore the label, or delete the pod",
                member.label(),
                names::TOPOLOGY_ZONE
            )),
            None => Err(format!(
                "{} runs on k8s node {name:?}, and the operator cannot read the zone of that k8s node",
                member.label()
            )),
        }
    }

    fn rest(&self) -> (Step, Stance) {
        if let Some(stance) = self.changing() {
            return (Step::Rest, stance);
        }
        let counted = || self.members.iter().filter(|member| member.counts());
        // New members wait for a change that something keeps from being proposed, which is said elsewhere.
        let comes = |member: &MemberView| member.state == MemberState::Joining && !member.listed;
        let valid = counted()
            .all(|member| member.state == MemberState::Valid || comes(member) || self.evacuated(member));
        let rings: BTreeSet<_> = counted()
            .filter(|member| member.in_ring)
            .map(MemberView::ring)
            .collect();
        let outdated = self.members.iter().any(|member| self.outdated(member).is_some());
        let outdated = outdated || self.templates_change();
        let stance = match (valid, rings.len() <= 1, outdated) {
            (false, ..) => self.waiting(),
            (true, false, _) => Stance::Progressing(
                "RingSpreading",
                "some members do not have the newest ring yet".into(),
            ),
            (true, true, true) => Stance::Progressing("RollingRestart", self.held_restart()),
            (true, true, false) => self.resizing().unwrap_or_else(|| self.leftovers()),
        };
        (Step::Rest, stance)
    }

    /// Whom is waited for, worst first.
    fn waiting(&self) -> Stance {
        let mut waited: Vec<&MemberView> = self
            .members
            .iter()
            .filter(|member| member.counts() && member.state != MemberState::Valid)
            .collect();
        waited.sort_by_key(|member| member.state);
        let message = shortened(format!("waiting for {}", futile::said_once(&waited)), 900);
        let Some(worst) = waited.first() else {
            return Stance::Progressing("WaitingForPods", message);
        };
        if let Some(empty) = self.empty_zone(worst) {
            return Stance::Progressing("ZoneEmpty", format!("{empty}; {message}"));
        }
        let reason = match worst.state {
            MemberState::Absent | MemberState::Pending | MemberState::Draining => "WaitingForPods",
            _ => "MembersNotValid",
        };
        Stance::Progressing(reason, message)
    }

    fn empty_zone(&self, member: &MemberView) -> Option<String> {
        let pending = matches!(member.state, MemberState::Absent | MemberState::Pending);
        let unscheduled = member.pod.is_none_or(|pod| pod.k8s_node.is_none());
        let zone = self
            .cluster
            .zones
            .iter()
            .find(|zone| zone.layout.zone == member.zone)?;
        let nodes = layout::eligible(self.source, self.observed.k8s_nodes.as_deref()?);
        let fits = |node: &&super::observe::K8sNode| {
            zone.node_selector
                .iter()
                .all(|(key, value)| node.labels.get(key) == Some(value))
        };
        let empty = pending && unscheduled && !member.zone.is_empty() && !nodes.iter().any(fits);
        empty.then(|| format!("no k8s node of zone {} can run a member now", member.zone))
    }
}
