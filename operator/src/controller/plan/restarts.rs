//! Pods that are otherwise than the spec asks: made again one by one, or resized.

use std::{cmp::Ordering, collections::BTreeSet};

use k8s_openapi::api::apps::v1::StatefulSet;

use super::{MemberView, Planner, PodVersion, Stance, Step};
use crate::{
    controller::{
        facts::template_annotation,
        members::MemberState,
        names,
        observe::{Container, PodFacts, StatefulSetFacts, template_hash},
        resize::ResizeStage,
    },
    crd::conditions::shortened,
    ring,
};

/// What a pod lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outdated {
    /// What only a new pod has.
    Template,
    /// CPU and memory, with their hash: a running pod can get them.
    Resources(String),
    /// Another volume: somebody has deleted the claim of the one that it has.
    Volume,
}

/// Seconds that hints may keep the next pod from its restart, after the last one is ready. Some are for
/// members that stay away, and under load there are always some.
const HINTS_PATIENCE_S: i64 = 300;

impl Planner<'_> {
    /// Outdated pods that run, one at a time, while all others are valid; and not while the ring changes,
    /// which would have to wait for each of them.
    pub(super) fn restart(&self) -> Option<(Step, Stance)> {
        if self.cluster.rings.change.is_some() {
            return None;
        }
        let outdated: Vec<(&MemberView, Outdated)> = self
            .members
            .iter()
            .filter(|member| member.in_ring)
            .filter_map(|member| Some((member, self.due(member)?)))
            .collect();
        // What a member lacks may be just what its new pod brings: it goes first, and costs nothing that is there.
        let recovers = |(member, _): &&(&MemberView, Outdated)| member.state == MemberState::Recovering;
        let (next, lacks) = outdated.iter().find(recovers).or(outdated.first())?;
        if !self.others_valid(next) || self.undelivered().is_some() {
            return None;
        }
        // With R or W equal to N no restart keeps the quorum: then it is announced instead.
        let needed = self.cluster.quorum_needed();
        let lost = self
            .ring
            .map(|ring| ring::partitions_without_quorum(ring, needed, |id| id != next.id))?;
        let cost = match lost {
            0 => "every partition keeps its quorum".to_owned(),
            lost if needed == self.ring.map_or(0, |ring| ring.ring().factor()) => {
                format!(
                    "{lost} partitions lose their quorum until the pod is back, because a request needs all replicas"
                )
            }
            _ => return None,
        };
        let (version, label) = (version(next)?, next.label());
        if *lacks == Outdated::Volume {
            let why = format!(
                "{label} restarts and gets an empty volume, because somebody has deleted its claim {}. Its data come back from the other members. Volumes still to replace: {}",
                names::claim(&next.id),
                self.cluster.terminating.len()
            );
            let step = Step::Restart {
                pod: version,
                why: why.clone(),
            };
            return Some((step, Stance::Progressing("ClaimsTerminating", why)));
        }
        let Outdated::Resources(hash) = lacks else {
            let why = format!("pods still to restart: {}; {cost}", outdated.len());
            return restart_step(next, &why);
        };
        let mut message =
            format!("{label} gets the CPU and memory of the spec, without a restart if Kubernetes can");
        let wanted = self.cluster.spec.resources.limits.memory.as_ref();
        let limits = wanted.zip(next.pod?.memory_limit.as_ref());
        if limits.is_some_and(|(wanted, actual)| wanted.compare(actual) == Some(Ordering::Greater)) {
            message += ". The page cache uses the higher memory limit at once, the node's memory budget after its next restart";
        }
        let step = Step::Resize {
            pod: version,
            hash: hash.clone(),
            why: message.clone(),
        };
        Some((step, Stance::Progressing("RollingRestart", message)))
    }

    /// A pod whose volume somebody wants to repair ends, if every partition keeps its quorum without it. It
    /// comes back to a gate.
    /// <https://kubernetes.io/docs/concepts/scheduling-eviction/pod-scheduling-readiness/>
    /// Or what it waits for.
    pub(super) fn repair(&self) -> Option<Result<(Step, Stance), Stance>> {
        let member = self.members.iter().find(|member| {
            let gated = self.observed.stateful_sets.get(member.stateful_set);
            let gated = gated.is_some_and(|set| set.gated && set.current);
            gated && self.repaired(member) && member.pod.is_some_and(|pod| !pod.gated && !pod.deleting)
        })?;
        self.ring?;
        let label = member.label();
        // One that only the operator does not hear may serve clients and other members.
        let runs = matches!(member.state, MemberState::Valid | MemberState::Recovering)
            || member.pod.is_some_and(|pod| pod.ready);
        if let Some(why) = self.needed(member).filter(|_| runs || self.terminating(member)) {
            let why = shortened(format!("{label} cannot be repaired now: {why}"), 900);
            return Some(Err(Stance::Progressing("RepairWaits", why)));
        }
        let why = format!("{label} stops for the repair of its volume");
        let step = Step::Restart {
            pod: version(member)?,
            why: why.clone(),
        };
        Some(Ok((step, Stance::Progressing("Repairing", why))))
    }

    /// Pods that wait at a gate for no reason: their volumes are not, or no more, under repair.
    pub(super) fn open(&self) -> Option<(Step, Stance)> {
        let gated = self
            .members
            .iter()
            .filter(|member| member.pod.is_some_and(|pod| pod.gated));
        let ready = gated.filter(|member| !self.repaired(member));
        let pods: Vec<PodVersion> = ready.filter_map(version).collect();
        let first = pods.first()?;
        let why = format!("{} and {} more may start", first.name, pods.len() - 1);
        Some((Step::Open(pods), Stance::Progressing("WaitingForPods", why)))
    }

    fn repaired(&self, member: &MemberView) -> bool {
        let claim = self.observed.claims.get(&names::claim(&member.id));
        claim.is_some_and(|claim| claim.repair)
    }

    /// A pod whose container does not run, by the word of Kubernetes, loses nothing by being made again; and
    /// a bad image is never left otherwise.
    pub(super) fn restart_stopped(&self) -> Option<(Step, Stance)> {
        let stopped = |member: &&MemberView| {
            let stopped = |pod: &PodFacts| !pod.gated && matches!(pod.container, Container::Stopped(_));
            member.pod.is_some_and(stopped)
        };
        let next = self
            .members
            .iter()
            .filter(stopped)
            // With its pod would go what is on its volume.
            .filter(|member| !self.terminating(member) || self.may_be_emptied(member))
            .find(|member| {
                let another_volume = self.ring.is_some() && self.terminating(member);
                another_volume || self.outdated(member).is_some()
            })?;
        restart_step(next, "its container does not run")
    }

    /// Why the next pod waits for its restart.
    pub(super) fn held_restart(&self) -> String {
        match self.undelivered() {
            Some(hints) => format!(
                "the next pod restarts after the other members have delivered {hints} hints, or after {HINTS_PATIENCE_S} s"
            ),
            None => "the operator waits until it can restart the next pod safely".into(),
        }
    }

    /// Hints that members took for the pod that restarted last, as far as they are worth waiting for.
    fn undelivered(&self) -> Option<u64> {
        let hints: u64 = self
            .members
            .iter()
            .filter_map(|member| member.report)
            .fold(0, |sum, report| sum.saturating_add(report.hints));
        let pods = self.members.iter().filter_map(|member| member.pod?.ready_since);
        let waited = self.observed.at.duration_since(pods.max()?).as_secs();
        (hints > 0 && waited < HINTS_PATIENCE_S).then_some(hints)
    }

    /// What a new pod is to bring. One that keeps a volume whose claim is deleted brings an empty one in any case.
    fn due(&self, member: &MemberView) -> Option<Outdated> {
        if self.terminating(member) {
            return self.may_be_emptied(member).then_some(Outdated::Volume);
        }
        self.outdated(member)
    }

    fn may_be_emptied(&self, member: &MemberView) -> bool {
        let status = self.source.status.as_ref();
        let never_served = self.ring.is_none() && status.is_none_or(|status| status.ring.is_none());
        never_served || (self.left_to_people().is_none() && self.needed(member).is_none())
    }

    /// Compares the pod with its StatefulSet's template. Returns `None` while that template is itself out of
    /// date, because a replacement pod would be outdated too.
    pub(super) fn outdated(&self, member: &MemberView) -> Option<Outdated> {
        let pod = member.pod.filter(|pod| !pod.deleting)?;
        let set = self.observed.stateful_sets.get(member.stateful_set)?;
        let mut sets = self.desired.stateful_sets.iter();
        let wanted = sets.find(|set| set.metadata.name.as_deref() == Some(member.stateful_set))?;
        let hash = template_hash(wanted)?;
        if !has_template(set, wanted) {
            return None;
        }
        let mut zones = self.cluster.zones.iter();
        let zone = zones.find(|zone| zone.layout.stateful_set == member.stateful_set)?;
        let asked = zone.restarted_at.is_some() && zone.restarted_at != pod.restarted_at;
        // Another Kubernetes node may be large enough for the replacement.
        let resize = pod.resize.as_ref();
        let is_infeasible = resize.is_some_and(|resize| resize.stage == ResizeStage::Infeasible);
        if asked || is_infeasible || pod.template_hash.as_ref() != Some(&hash) {
            return Some(Outdated::Template);
        }
        let resources = template_annotation(wanted, names::RESOURCES_HASH)?;
        if pod.resources_hash.as_ref() == Some(&resources) {
            None
        } else if self.is_memory_limit_lowered(pod) {
            Some(Outdated::Template)
        } else {
            Some(Outdated::Resources(resources))
        }
    }

    /// Returns true if the spec lowers the pod's memory limit or sets its first one. That needs a restart: a
    /// node derives its memory budget from the limit at startup, and the kubelet does not apply a limit below
    /// the current usage, which includes the page cache.
    fn is_memory_limit_lowered(&self, pod: &PodFacts) -> bool {
        let wanted = self.cluster.spec.resources.limits.memory.as_ref();
        wanted.is_some_and(|wanted| {
            let order = pod
                .memory_limit
                .as_ref()
                .and_then(|actual| wanted.compare(actual));
            order.is_none_or(Ordering::is_lt)
        })
    }

    /// StatefulSets are being written from which pods will then be recreated.
    pub(super) fn templates_change(&self) -> bool {
        self.desired.fault.is_none()
            && self.desired.stateful_sets.iter().any(|wanted| {
                let name = wanted.metadata.name.as_deref().unwrap_or_default();
                let found = self.observed.stateful_sets.get(name);
                found.is_some_and(|found| !has_template(found, wanted))
            })
    }

    /// The members that the ring lists, except this one, which at least answers. Members that are still to
    /// join block nothing.
    fn others_valid(&self, next: &MemberView) -> bool {
        let listed = || self.members.iter().filter(|member| member.in_ring);
        let rings: BTreeSet<Option<(u64, u64)>> = listed().map(MemberView::ring).collect();
        let ready = |member: &MemberView| match member.state {
            MemberState::Valid => true,
            MemberState::Recovering => member.id == next.id,
            _ => false,
        };
        rings.len() == 1 && listed().all(ready)
    }
}

/// Returns true if the StatefulSet controller creates pods from the template of `wanted`.
fn has_template(set: &StatefulSetFacts, wanted: &StatefulSet) -> bool {
    set.current
        && set.template_hash == template_hash(wanted)
        && set.resources_hash == template_annotation(wanted, names::RESOURCES_HASH)
}

fn restart_step(member: &MemberView, why: &str) -> Option<(Step, Stance)> {
    let message = format!(
        "{} restarts with the newest image and configuration: {why}",
        member.label()
    );
    let step = Step::Restart {
        pod: version(member)?,
        why: message.clone(),
    };
    Some((step, Stance::Progressing("RollingRestart", message)))
}

fn version(member: &MemberView) -> Option<PodVersion> {
    let pod = member.pod?;
    Some(PodVersion {
        name: member.id.clone(),
        uid: pod.uid.clone(),
        resource_version: pod.resource_version.clone(),
    })
}
