//! Pure: how each planned member is, from its pod and from what its node said.

use dynamo_proto::admin as pb;

use super::{
    names,
    observe::{Container, Observed, PodFacts},
    validate::ValidatedCluster,
};
use crate::admin::{NodeReport, NodeState};

/// How a member is. Only `Valid` is a statement that it serves: that it lacks nothing, and that the others can do
/// without somebody else. Everything that is not known is not that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberState {
    /// It has no pod.
    Absent,
    /// Its container does not run.
    Pending,
    /// Its node did not answer, or its address answers for somebody else.
    Silent,
    /// Its node has no identity.
    Unassigned,
    /// Its node waits for a ring, or to be whole.
    Joining,
    /// The ring lists it, but it lacks something: data that it gets back from others, or it is not ready.
    Recovering,
    /// It serves all of its ranges, from a store that is whole.
    Valid,
    /// Its node or pod is stopping.
    Draining,
    /// Its volume belongs to another cluster.
    Foreign,
    /// Its volume has another zone.
    Misplaced,
}

impl MemberState {
    /// As status shows it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Absent => "Absent",
            Self::Pending => "Pending",
            Self::Silent => "Silent",
            Self::Unassigned => "Unassigned",
            Self::Joining => "Joining",
            Self::Recovering => "Recovering",
            Self::Valid => "Valid",
            Self::Draining => "Draining",
            Self::Foreign => "Foreign",
            Self::Misplaced => "Misplaced",
        }
    }
}

#[derive(Clone, Debug)]
pub struct MemberView<'a> {
    /// Its identity and its pod's name.
    pub id: String,
    pub zone: &'a str,
    pub stateful_set: &'a str,
    pub state: MemberState,
    /// Why it is not Valid.
    pub message: String,
    pub pod: Option<&'a PodFacts>,
    /// What its node said, if it is this member's and this cluster's, or unassigned.
    pub report: Option<&'a NodeReport>,
    /// The spec asks for it; else it is to leave.
    pub wanted: bool,
    /// The base ring lists it. Whether it has the data is another matter: see [`MemberState::Valid`].
    pub in_ring: bool,
    /// The base ring or a proposed one lists it.
    pub listed: bool,
}

impl MemberView<'_> {
    /// Epoch and hash of its ring, if it has one.
    pub fn ring(&self) -> Option<(u64, u64)> {
        self.report
            .filter(|report| report.ring_epoch > 0)
            .map(|report| (report.ring_epoch, report.ring_hash))
    }

    /// The cluster is not what it should be without it: it is wanted, or has not left yet.
    pub fn counts(&self) -> bool {
        self.wanted || self.listed
    }

    /// Its state in one word, for people.
    pub fn word(&self) -> &'static str {
        match self.state {
            MemberState::Valid | MemberState::Recovering if !self.wanted => "Leaving",
            MemberState::Joining if !self.wanted && self.listed => "Leaving",
            MemberState::Joining if !self.wanted => "Left",
            state => state.as_str(),
        }
    }

    /// `demo-a-0 (zone a)`.
    pub fn label(&self) -> String {
        if self.zone.is_empty() {
            self.id.clone()
        } else {
            format!("{} (zone {})", self.id, self.zone)
        }
    }
}

/// What the members say of the whole cluster: the worst of it. `None`: they are of a release that says nothing.
pub fn told<'a>(members: &[MemberView<'a>]) -> Option<&'a pb::Availability> {
    let listed = members.iter().filter(|member| member.in_ring);
    let words = listed.filter_map(|member| member.report?.availability.as_ref());
    let words = words.filter(|word| !word.sentence.is_empty());
    words.max_by_key(|word| {
        let unavailable = word.unreadable.max(word.unwritable);
        (unavailable, word.stuck, !word.command.is_empty(), word.degraded)
    })
}

/// Every planned member, in order.
pub fn members<'a>(cluster: &'a ValidatedCluster, observed: &'a Observed) -> Vec<MemberView<'a>> {
    cluster
        .members()
        .map(|planned| {
            let id = planned.id();
            let zone = planned.zone.layout.zone.as_str();
            let pod = observed.pods.get(&id);
            let (state, mut message, report) = state(cluster, observed, &id, zone);
            if let Some(host) = pod.and_then(|pod| unreachable(observed, pod)).filter(|_| state != MemberState::Valid) {
                message = format!(
                    "k8s node {host} does not answer. If it is off for good, delete it, or run kubectl taint nodes {host} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute, and Kubernetes starts the pod elsewhere. {message}"
                );
            }
            MemberView {
                stateful_set: &planned.zone.layout.stateful_set,
                wanted: planned.wanted,
                in_ring: in_ring(cluster, observed, &id),
                // While nobody says whom the ring lists, everybody may be.
                listed: cluster.rings.may_hold(&id),
                id,
                zone,
                state,
                message,
                pod,
                report,
            }
        })
        .collect()
}

/// By the word of the members; or by the ring itself, while none of them tells where changes stand, as those of a release that
/// knows of none.
fn in_ring(cluster: &ValidatedCluster, observed: &Observed, id: &str) -> bool {
    if cluster.rings.base.is_some() {
        return cluster.rings.in_base(id);
    }
    let ring = observed.ring.as_ref().map(|placement| placement.ring());
    ring.is_some_and(|ring| ring.members().iter().any(|member| member.id.as_str() == id))
}

/// The k8s node of a pod, if the control plane hears of it no more. Kubernetes does not end the pod then, nor
/// free its volume, until somebody says that nothing runs there.
/// <https://kubernetes.io/docs/concepts/cluster-administration/node-shutdown/#non-graceful-node-shutdown>
fn unreachable<'a>(observed: &Observed, pod: &'a PodFacts) -> Option<&'a str> {
    let name = pod.k8s_node.as_deref()?;
    let mut nodes = observed.k8s_nodes.iter().flatten();
    let node = nodes.find(|node| node.name == name)?;
    node.taints
        .iter()
        .any(|(key, ..)| key == names::UNREACHABLE)
        .then_some(name)
}

type Found<'a> = (MemberState, String, Option<&'a NodeReport>);

fn state<'a>(cluster: &ValidatedCluster, observed: &'a Observed, id: &str, zone: &str) -> Found<'a> {
    let Some(pod) = observed.pods.get(id) else {
        let why = match observed.refused.get(id) {
            Some(why) => format!("Kubernetes does not create its pod: {why}"),
            None => "it has no pod yet".into(),
        };
        return (MemberState::Absent, why, None);
    };
    if pod.gated {
        let why = format!(
            "it is out for repair, and claim {} is free. Remove annotation {} from the claim to bring it back",
            names::claim(id),
            names::REPAIR
        );
        return (MemberState::Pending, why, None);
    }
    if let Container::Stopped(why) = &pod.container {
        return (
            MemberState::Pending,
            format!("its container does not run: {why}"),
            None,
        );
    }
    match observed.answers.get(id) {
        None => (MemberState::Pending, "its pod has no address yet".into(), None),
        Some(Err(why)) => (MemberState::Silent, why.clone(), None),
        Some(Ok(report)) => said(cluster, pod, report, id, zone),
    }
}

fn said<'a>(
    cluster: &ValidatedCluster,
    pod: &PodFacts,
    report: &'a NodeReport,
    id: &str,
    zone: &str,
) -> Found<'a> {
    let Some(found) = report.cluster_id else {
        return (
            MemberState::Unassigned,
            "its volume is empty".into(),
            Some(report),
        );
    };
    if found != cluster.cluster_id {
        return (
            MemberState::Foreign,
            format!("its volume belongs to cluster {found}"),
            None,
        );
    }
    if report.member_id != id {
        return (
            MemberState::Silent,
            format!("another member answers at its address: {}", report.member_id),
            None,
        );
    }
    if report.zone != zone {
        let why = format!(
            "its volume belongs to zone {:?}, but its StatefulSet to zone {zone:?}",
            report.zone
        );
        return (MemberState::Misplaced, why, None);
    }
    let why = || match report.not_ready_reason.as_str() {
        "" => "it is not ready".to_owned(),
        why => why.to_owned(),
    };
    match report.state {
        _ if pod.deleting => (
            MemberState::Draining,
            "its pod is being deleted".into(),
            Some(report),
        ),
        NodeState::Valid => match lacks(cluster, pod, report) {
            Some(why) => (MemberState::Recovering, why, Some(report)),
            None => (MemberState::Valid, String::new(), Some(report)),
        },
        NodeState::Draining => (MemberState::Draining, "it is shutting down".into(), Some(report)),
        NodeState::Joining | NodeState::Unassigned => (MemberState::Joining, why(), Some(report)),
    }
}

/// What a member lacks that the ring lists; none if it serves all that it has to. A node calls itself valid as soon as the ring
/// lists it, whatever its store has.
fn lacks(cluster: &ValidatedCluster, pod: &PodFacts, report: &NodeReport) -> Option<String> {
    let (suspect, why) = (report.partitions_suspect, report.not_ready_reason.as_str());
    // A leaving member lets its clients go first, and has all of its data until the next ring serves.
    let change = cluster.rings.change.as_ref();
    let leaves = change.is_some_and(|change| !change.ring.members.contains(&report.member_id));
    match (suspect, why) {
        (0, _) if leaves => None,
        (0, "") => (!pod.ready).then(|| "its pod is not ready yet".to_owned()),
        (_, "") => Some(format!(
            "{suspect} partitions are still to be got back from other members"
        )),
        (_, why) => Some(why.to_owned()),
    }
}
