//! Determines which ring change the spec requires, if any, and whether anything blocks it. Performs no I/O.
//!
//! The result is recomputed from the spec and the observed state on every pass, so a spec change during a
//! ring transition takes effect immediately.

use std::collections::BTreeSet;

use dynamo_core::health::{Condition, Conditions};
use dynamo_core::ring::Placement;
use dynamo_proto::admin as pb;

use super::{
    message::{format_bytes, format_list},
    model::{
        cluster::ValidatedCluster,
        members::{MemberState, MemberView},
        observed::{Observed, Preview},
        rings::Rings,
    },
    names,
};
use crate::crd::{Rebalance, ZonePolicy, conditions::truncate};

/// The operator's decision on whether the spec requires a ring change, and whether that change can be
/// proposed now.
#[derive(Clone, Debug, PartialEq)]
pub enum NextRing {
    /// No change: the ring matches the spec, or there is no ring yet.
    None,
    /// A change is needed, but has to wait. Holds a condition's reason and message.
    Wait(&'static str, String),
    /// A change is needed, but would be unsafe. No data moves until an administrator intervenes. Holds a
    /// condition's reason and message.
    Blocked(&'static str, String),
    /// Propose this ring, once a node has previewed the data movement.
    Propose(pb::RingTarget),
}

/// The time for which an evacuation waits for Kubernetes to schedule its temporary member, if it can do without.
const PLACEMENT_WAIT_S: i64 = 60;

/// Returns the ring change that the spec requires, or the reason why it cannot start.
pub fn change(
    cluster: &ValidatedCluster,
    observed: &Observed,
    members: &[MemberView<'_>],
    ring: Option<&Placement>,
) -> NextRing {
    let Some(ring) = ring else {
        return NextRing::None;
    };
    let planner = ChangePlanner {
        cluster,
        observed,
        members,
        ring,
    };
    planner.change()
}

/// Returns true if a transition is in progress, and `target` has the members of its proposed ring or its base ring.
/// Such a change needs no checks: they passed at its start, and reverting is always allowed.
pub fn is_started_or_reverted(rings: &Rings, target: &[pb::TargetMember]) -> bool {
    let ids: BTreeSet<&String> = target.iter().map(|member| &member.member_id).collect();
    let mut known = rings
        .newest()
        .into_iter()
        .chain(rings.base.as_ref().map(|base| &base.members));
    rings.change.is_some() && known.any(|members| members.iter().eq(ids.iter().copied()))
}

struct ChangePlanner<'a> {
    cluster: &'a ValidatedCluster,
    observed: &'a Observed,
    members: &'a [MemberView<'a>],
    ring: &'a Placement,
}

impl ChangePlanner<'_> {
    fn change(&self) -> NextRing {
        if let Some(waiting) = self.wait_for_dead_members() {
            return waiting;
        }
        let target = self.target();
        let base = self.base();
        let same_members = target.len() == base.len() && target.iter().all(|member| base.contains(member));
        let partitions = self.partitions(same_members);
        let changing = self.cluster.rings.change.is_some();
        if same_members && partitions == 0 && !changing {
            return NextRing::None;
        }
        if let Some(obstacle) = self.obstacle(&target) {
            return obstacle;
        }
        NextRing::Propose(pb::RingTarget {
            members: target,
            dead: Vec::new(),
            partitions,
        })
    }

    /// Returns the reason why the change cannot be proposed yet, if any. Checks transient causes first, then
    /// those that need manual intervention.
    fn obstacle(&self, target: &[pb::TargetMember]) -> Option<NextRing> {
        let rings = &self.cluster.rings;
        let Some(base) = rings.base.as_ref() else {
            let reason = self
                .observed
                .transitions
                .values()
                .find_map(|report| report.as_ref().err());
            let message = format!(
                "the ring has to change, but no member has reported whether a transition is in progress{}",
                reason.map_or_else(String::new, |reason| format!(" ({reason})"))
            );
            return Some(NextRing::Wait("RingUnknown", message));
        };
        if (base.epoch, base.hash) != self.ring.ring().version() {
            let message = "some members do not have the newest ring yet".to_owned();
            return Some(NextRing::Wait("RingSpreading", message));
        }
        if let Some(waiting) = self.wait_for_new_members(target) {
            return Some(waiting);
        }
        if is_started_or_reverted(rings, target) {
            return None;
        }
        self.check_zones(target)
            .or_else(|| self.wait_for_down_members(target))
    }

    /// Returns the members of the target ring: all desired members except those that are evacuated or dead.
    ///
    /// An evacuation continues without its temporary member if Kubernetes has no place for the pod, and the other
    /// members keep all replicas and zones.
    fn target(&self) -> Vec<pb::TargetMember> {
        let factor = usize::try_from(self.cluster.spec.replication.factor).unwrap_or(0);
        let stays = |member: &&MemberView| {
            member.wanted && !member.is_evacuating() && !self.cluster.rings.is_dead(&member.id)
        };
        let all: Vec<&MemberView> = self.members.iter().filter(stays).collect();
        let (unplaced, placed): (Vec<&MemberView>, Vec<&MemberView>) =
            all.iter().partition(|member| self.is_unplaced_temporary(member));
        let keeps_zone = |member: &&MemberView| placed.iter().any(|other| other.zone == member.zone);
        let target = if placed.len() >= factor && unplaced.iter().all(keeps_zone) {
            placed
        } else {
            all
        };
        let to_target = |member: &MemberView| pb::TargetMember {
            member_id: member.id.clone(),
            zone: member.zone.to_owned(),
            weight: self.weight(&member.id),
            replaces: String::new(),
        };
        target.into_iter().map(to_target).collect()
    }

    /// Returns `NextRing::Wait` while the spec includes a dead member, whose addition could not complete.
    fn wait_for_dead_members(&self) -> Option<NextRing> {
        let mut wanted = self.members.iter().filter(|member| member.wanted);
        let dead = wanted.find(|member| self.cluster.rings.is_dead(&member.id) && !member.listed)?;
        let (id, namespace, name) = (&dead.id, &self.cluster.namespace, &self.cluster.name);
        let message = format!(
            "{} was declared dead, and rejoins after it has handed off its writes. If it cannot return, replace it: \
             kubectl -n {namespace} delete --wait=false pvc/{} pod/{id}; when its new pod runs: dynamoctl --cluster \
             {namespace}/{name} forget {id}",
            dead.label(),
            names::pvc(id),
        );
        (self.cluster.rings.change.is_none()).then_some(NextRing::Wait("WaitingForPods", message))
    }

    fn is_unplaced_temporary(&self, member: &MemberView) -> bool {
        let is_overdue = |since| self.observed.at.duration_since(since).as_secs() >= PLACEMENT_WAIT_S;
        let is_unschedulable = member
            .pod
            .and_then(|pod| pod.unscheduled_since)
            .is_some_and(is_overdue);
        let is_rejected = self.observed.pod_creation_errors.contains_key(&member.id);
        member.temporary
            && !member.listed
            && (is_rejected || (is_unschedulable && !self.observed.is_scaling_up))
    }

    fn weight(&self, member: &str) -> u32 {
        let mut planned = self.cluster.members();
        planned
            .find(|planned| planned.id() == member)
            .map_or(1, |planned| planned.zone.layout.weight)
    }

    fn base(&self) -> Vec<pb::TargetMember> {
        let members = self.ring.ring().members().iter();
        members
            .map(|member| pb::TargetMember {
                member_id: member.id.as_str().into(),
                zone: member.zone.as_str().into(),
                weight: member.weight,
                replaces: String::new(),
            })
            .collect()
    }

    /// Returns the partition count (Q) for the next ring, or 0 to keep the current count. If the spec
    /// requests more partitions, Q is doubled once per transition, and only if the membership does not change
    /// (`same_members`).
    fn partitions(&self, same_members: bool) -> u32 {
        let now = self.ring.ring().partitions();
        let wanted = u32::try_from(self.cluster.spec.ring.partitions).unwrap_or(0);
        if same_members && wanted >= now * 2 {
            now * 2
        } else {
            0
        }
    }

    /// Returns `NextRing::Wait` until all new members of `target` are running and have joined, because a
    /// single ring transition moves less data than several.
    fn wait_for_new_members(&self, target: &[pb::TargetMember]) -> Option<NextRing> {
        // A former member with an empty volume cannot vote until all members have responded to it.
        let do_all_respond = self
            .members
            .iter()
            .all(|member| !member.listed || member.report.is_some());
        let is_about_to_recover = |conditions: Conditions| {
            do_all_respond
                && conditions.contains(Condition::Recovering)
                && !conditions.contains(Condition::RolledBack)
        };
        let ready = |member: &MemberView| {
            let ready = [MemberState::Joining, MemberState::Recovering, MemberState::Valid];
            ready.contains(&member.state)
                && member
                    .report
                    .is_some_and(|report| !is_about_to_recover(report.conditions))
        };
        let missing: Vec<String> = self
            .members
            .iter()
            .filter(|member| target.iter().any(|wanted| wanted.member_id == member.id))
            .filter(|member| !member.listed && !ready(member))
            .map(|member| format!("{}: {}", member.label(), member.message))
            .collect();
        if missing.is_empty() {
            return None;
        }
        let message = format!(
            "the ring changes after all new members have joined; waiting for {}",
            format_list(missing.iter().map(String::as_str))
        );
        Some(NextRing::Wait("WaitingForPods", truncate(message, 900)))
    }

    fn check_zones(&self, target: &[pb::TargetMember]) -> Option<NextRing> {
        let zones = |zones: BTreeSet<&str>| zones.into_iter().filter(|zone| !zone.is_empty()).count();
        let ring = self.ring.ring();
        let now = zones(ring.members().iter().map(|member| member.zone.as_str()).collect());
        let zones_after = zones(target.iter().map(|member| member.zone.as_str()).collect());
        let factor = ring.factor() as usize;
        let require = self.cluster.spec.replication.zone_policy == ZonePolicy::Require;
        (require && zones_after < now.min(factor)).then(|| {
            let message = format!(
                "the remaining members are in {zones_after} zones, but {} are needed to keep the current zone \
                 spread of each key's {factor} replicas. No data is moved. Keep members in more zones, or \
                 set spec.replication.zonePolicy to BestEffort",
                now.min(factor)
            );
            NextRing::Blocked("ScaleDownBlocked", message)
        })
    }

    /// Delays a new transition while a ring member is down, because the transition would only wait for that
    /// member while every write goes to both rings. A recovering member does not delay joins, but does delay
    /// the removal of any other member.
    fn wait_for_down_members(&self, target: &[pb::TargetMember]) -> Option<NextRing> {
        if self.cluster.rings.change.is_some() {
            return None;
        }
        let leaves = |id: &str| target.iter().all(|member| member.member_id != id);
        let delays_change = |member: &&MemberView| match member.state {
            MemberState::Valid => false,
            MemberState::Recovering => {
                let mut listed = self.members.iter().filter(|other| other.in_ring);
                listed.any(|other| other.id != member.id && leaves(&other.id))
            }
            _ => true,
        };
        let down: Vec<String> = self
            .members
            .iter()
            .filter(|member| member.in_ring)
            .filter(delays_change)
            .map(|member| format!("{}: {}", member.label(), member.message))
            .collect();
        if down.is_empty() {
            return None;
        }
        let mut leaving = self
            .members
            .iter()
            .filter(|member| member.in_ring && !member.wanted);
        let remedy = if leaving.any(|member| member.report.is_none()) {
            format!(
                " (only if a leaving member can never run again, run dynamoctl --cluster {}/{} change commit \
                 --dead MEMBER, with --add for each new member)",
                self.cluster.namespace, self.cluster.name
            )
        } else {
            String::new()
        };
        let message = format!(
            "the ring changes after all of its members are serving again{remedy}; waiting for {}",
            format_list(down.iter().map(String::as_str))
        );
        Some(NextRing::Wait("MembersNotValid", truncate(message, 900)))
    }
}

/// Returns the reason and message if a previewed change must not be proposed, because it would worsen a
/// required zone spread or lacks manual approval.
pub fn rejection_reason(cluster: &ValidatedCluster, preview: &Preview) -> Option<(&'static str, String)> {
    let plan = &preview.plan;
    let (before, after) = (plan.zone_violations_before, plan.zone_violations_after);
    let in_progress = cluster.rings.change.is_some();
    if cluster.spec.replication.zone_policy == ZonePolicy::Require && after > before && !in_progress {
        let message = format!(
            "{after} partitions would have replicas that are unevenly spread across zones, up from \
             {before}. No data is moved. Choose a different member count or other zones, or set \
             spec.replication.zonePolicy to BestEffort"
        );
        return Some(("ScaleDownBlocked", message));
    }
    let hash = plan_hash(plan);
    if cluster.spec.rebalance == Rebalance::Manual && cluster.spec.approved_plan.as_ref() != Some(&hash) {
        let message = format!(
            "{}. spec.rebalance is Manual, so no data is moved until spec.approvedPlan is {hash:?}: \
             kubectl -n {} patch dync/{} --type merge -p '{{\"spec\":{{\"approvedPlan\":\"{hash}\"}}}}'",
            summary(plan),
            cluster.namespace,
            cluster.name
        );
        return Some(("WaitingForApproval", message));
    }
    None
}

/// Returns the hash of the planned ring in hexadecimal. An administrator approves the plan by setting
/// `spec.approvedPlan` to this value.
pub fn plan_hash(plan: &pb::PlanResponse) -> String {
    let hash = plan.ring.as_ref().map_or(0, |ring| ring.hash);
    format!("{hash:016x}")
}

/// Summarizes a plan's member counts and data movement in one sentence.
pub fn summary(plan: &pb::PlanResponse) -> String {
    let epoch = plan.ring.as_ref().map_or(0, |ring| ring.epoch);
    let count = |weight_of: fn(&pb::MemberChange) -> u32| {
        plan.members.iter().filter(|member| weight_of(member) > 0).count()
    };
    format!(
        "the planned ring {epoch} has {} members instead of {}; {} partition replicas move (the minimum is \
         {}), about {}",
        count(|member| member.weight_after),
        count(|member| member.weight_before),
        plan.moves,
        plan.moves_min,
        format_bytes(plan.bytes)
    )
}
