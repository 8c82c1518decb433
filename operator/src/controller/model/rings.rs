//! Combines the members' reports into one view of the base ring, the proposed ring and their members.
//! Performs no I/O.
//!
//! A member is never considered removed because of a single report, a stale report or a missing report: see
//! [`Rings::settled`].

use std::collections::{BTreeMap, BTreeSet};

use dynamo_core::types::ClusterId;
use dynamo_proto::admin as pb;

use super::observed::Observed;

/// A ring's epoch, hash and member ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RingSummary {
    pub epoch: u64,
    pub hash: u64,
    pub members: BTreeSet<String>,
}

/// A ring's epoch and hash.
type Version = (u64, u64);

/// The members of each reported ring. Brief responses identify their rings only by version.
struct MemberLists<'a>(BTreeMap<Version, &'a [String]>);

impl<'a> MemberLists<'a> {
    fn new(observed: &'a Observed) -> Self {
        let lists = observed.transitions.values().flatten().flat_map(|report| {
            [
                (base_version(report), report.base_members.as_slice()),
                (next_version(report), report.next_members.as_slice()),
            ]
        });
        Self(lists.filter(|(_, members)| !members.is_empty()).collect())
    }

    /// Returns true if the members of the report's rings are known.
    fn covers(&self, report: &pb::TransitionResponse) -> bool {
        let is_known = |version| self.0.contains_key(&version);
        is_known(base_version(report)) && (report.next_epoch == 0 || is_known(next_version(report)))
    }

    fn members(&self, version: Version) -> impl Iterator<Item = String> {
        self.0.get(&version).copied().unwrap_or_default().iter().cloned()
    }

    fn summary(&self, (epoch, hash): Version) -> RingSummary {
        RingSummary {
            epoch,
            hash,
            members: self.members((epoch, hash)).collect(),
        }
    }
}

fn base_version(report: &pb::TransitionResponse) -> Version {
    (report.base_epoch, report.base_hash)
}

fn next_version(report: &pb::TransitionResponse) -> Version {
    (report.next_epoch, report.next_hash)
}

impl RingSummary {
    fn version(&self) -> Version {
        (self.epoch, self.hash)
    }
}

/// A ring transition in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RingChange {
    /// The proposed ring.
    pub ring: RingSummary,
    /// The step that the members must complete next in the ring transition: `known` (learn the new ring),
    /// `synced` (copy their new partitions) or `reading` (switch reads to the new ring).
    pub step: String,
    /// The members that have not completed the current step of the ring transition.
    pub waits_for: Vec<String>,
    /// The number of partitions that members have to copy for the ring transition, summed over the responding
    /// members.
    pub pulls: u64,
    /// The number of partitions that members have finished copying for the ring transition, summed over the
    /// responding members.
    pub pulled: u64,
    /// The bytes that the responding members have copied, and the total rate of those that are still copying.
    pub pulled_bytes: u64,
    pub pulled_bytes_per_s: u64,
    /// Estimated minutes, rounded up, until the slowest member has copied its partitions for the ring
    /// transition, at its rate so far. `None` if there is no estimate yet, or nothing is left to copy.
    pub minutes_left: Option<u64>,
}

/// The serving ring and any proposed ring, combined from the members' reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rings {
    /// The ring that serves requests (the base ring), in the newest version that any member reports. `None`
    /// if no member has reported one.
    pub base: Option<RingSummary>,
    /// The transition to the newest proposed ring, if there is one.
    pub change: Option<RingChange>,
    /// True if no ring transition can be in progress: a majority of the serving ring's members responded, and
    /// all of those report the same ring and no proposal.
    pub settled: bool,
    /// All members of any ring that a member of the base ring reported, including stale reports.
    listed: BTreeSet<String>,
    /// The dead members that a member of the base ring still waits for.
    awaited: BTreeSet<String>,
}

/// The steps of a ring transition, in order.
const STEPS: [&str; 3] = ["known", "synced", "reading"];

impl Rings {
    /// Combines the observed transition states of the cluster's members.
    pub fn of(observed: &Observed, cluster: ClusterId) -> Self {
        let report = transition_reports(observed, cluster);
        let lists = MemberLists::new(observed);
        let newest = report.values().map(|report| base_version(report)).max();
        // A ring with unknown members could list any member, which is the same as having no reports.
        let Some(base) = newest.filter(|_| report.values().all(|report| lists.covers(report))) else {
            return Self::default();
        };
        let base = lists.summary(base);
        // Ignore members that have left the ring, because their view stopped updating when they left.
        let base_reports: Vec<&pb::TransitionResponse> = report
            .iter()
            .filter(|(member, _)| base.members.contains(**member))
            .map(|(_, report)| *report)
            .collect();
        let agrees = |report: &&pb::TransitionResponse| {
            base_version(report) == base.version() && report.next_epoch == 0
        };
        let mut listed = base.members.clone();
        let mut versions = BTreeSet::new();
        for report in &base_reports {
            versions.extend([base_version(report), next_version(report)]);
            listed.extend(report.kept_members.iter().cloned());
        }
        listed.extend(versions.into_iter().flat_map(|version| lists.members(version)));
        let reports = base
            .members
            .iter()
            .filter_map(|member| observed.reports.get(member)?.as_ref().ok());
        Self {
            awaited: reports
                .flat_map(|report| report.awaited_dead.iter().cloned())
                .collect(),
            settled: base_reports.len() > base.members.len() / 2 && base_reports.iter().all(agrees),
            change: change(&report, &base, &lists),
            listed,
            base: Some(base),
        }
    }

    /// Returns true if any reported ring lists the member.
    pub fn lists(&self, member: &str) -> bool {
        let proposed = self.change.as_ref().map(|change| &change.ring.members);
        self.listed.contains(member) || proposed.is_some_and(|members| members.contains(member))
    }

    /// Returns true if the member was declared dead, and may still return with acknowledged writes.
    pub fn awaits(&self, member: &str) -> bool {
        self.awaited.contains(member)
    }

    /// Returns true if the cluster [awaits](Self::awaits) the member, and no new node has taken its place in the ring.
    pub fn is_dead(&self, member: &str) -> bool {
        self.awaits(member) && self.newest().is_some_and(|members| !members.contains(member))
    }

    /// Returns true if removing the member could lose data: a ring lists it, or no ring was reported.
    pub fn may_hold_data(&self, member: &str) -> bool {
        self.base.is_none() || self.lists(member)
    }

    /// Returns the members of all reported rings. May contain duplicates.
    pub fn listed(&self) -> impl Iterator<Item = &String> {
        let proposed = self.change.iter().flat_map(|change| &change.ring.members);
        self.listed.iter().chain(proposed)
    }

    /// Returns true if the ring that currently serves requests (the base ring) lists the member.
    pub fn in_base(&self, member: &str) -> bool {
        self.base
            .as_ref()
            .is_some_and(|base| base.members.contains(member))
    }

    /// Returns true if the member has definitely left: a majority of the ring's members has confirmed that no
    /// ring lists the member and that no ring is proposed.
    pub fn is_released(&self, member: &str) -> bool {
        self.settled && !self.lists(member)
    }

    /// Returns the members of the proposed ring, or of the base ring if there is no proposal.
    pub fn newest(&self) -> Option<&BTreeSet<String>> {
        let proposed = self.change.as_ref().map(|change| &change.ring);
        proposed.or(self.base.as_ref()).map(|ring| &ring.members)
    }
}

/// Returns the transition states of this cluster's members, by member id. Ignores responses from nodes whose
/// identity does not match their pod.
fn transition_reports(observed: &Observed, cluster: ClusterId) -> BTreeMap<&str, &pb::TransitionResponse> {
    let is_own_member = |pod: &String| {
        let response = observed
            .reports
            .get(pod)
            .and_then(|response| response.as_ref().ok());
        response.is_some_and(|report| report.cluster_id == Some(cluster) && report.member_id == *pod)
    };
    let transition = observed
        .transitions
        .iter()
        .filter_map(|(pod, transition)| Some((pod, transition.as_ref().ok()?)));
    transition
        .filter(|(pod, transition)| is_own_member(pod) && transition.base_epoch > 0)
        .map(|(pod, transition)| (pod.as_str(), transition))
        .collect()
}

/// Merges the reports about the newest proposed ring. Progress is monotonic, so the most advanced step is the
/// current one, and a member has completed the step if any report no longer lists it as pending.
fn change(
    report: &BTreeMap<&str, &pb::TransitionResponse>,
    base: &RingSummary,
    lists: &MemberLists<'_>,
) -> Option<RingChange> {
    let proposed = report.values().filter(|report| report.next_epoch > base.epoch);
    let ring = lists.summary(proposed.map(|report| next_version(report)).max()?);
    let current_reports: Vec<_> = report
        .values()
        .filter(|report| next_version(report) == ring.version())
        .collect();
    let rank = |step: &str| STEPS.iter().position(|known| *known == step);
    let step = current_reports
        .iter()
        .map(|report| report.step.as_str())
        .max_by_key(|step| rank(step))?;
    let mut waits = current_reports
        .iter()
        .filter(|report| report.step == step)
        .map(|report| report.waits_for.iter().cloned().collect::<BTreeSet<_>>());
    let first = waits.next().unwrap_or_default();
    let waits_for = waits.fold(first, |all, more| all.intersection(&more).cloned().collect());
    let copying = current_reports
        .iter()
        .filter(|report| report.pulled < report.pulls);
    Some(RingChange {
        pulled_bytes: current_reports
            .iter()
            .map(|report| report.pulled_bytes)
            .fold(0, u64::saturating_add),
        pulled_bytes_per_s: copying
            .clone()
            .map(|report| report.pulled_bytes_per_s)
            .fold(0, u64::saturating_add),
        step: step.to_owned(),
        waits_for: waits_for.into_iter().collect(),
        pulls: current_reports.iter().map(|report| u64::from(report.pulls)).sum(),
        pulled: current_reports
            .iter()
            .map(|report| u64::from(report.pulled))
            .sum(),
        minutes_left: minutes_left(copying.map(|report| report.remaining_ms)),
        ring,
    })
}

/// Returns the time until all members have copied their partitions for a ring transition: the longest of
/// their estimates, rounded up to minutes. Returns `None` if any member has no estimate, because that member
/// may be the slowest.
fn minutes_left(remaining_ms: impl Iterator<Item = Option<u64>>) -> Option<u64> {
    let all: Option<Vec<u64>> = remaining_ms.collect();
    all?.into_iter().max().map(|slowest| slowest.div_ceil(60_000))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{NodeReport, NodeState};

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn names(members: &[&str]) -> Vec<String> {
        members.iter().map(|member| (*member).to_owned()).collect()
    }

    fn transition(base: (u64, &[&str]), next: Option<(u64, &[&str])>) -> pb::TransitionResponse {
        let (next_epoch, next_members) = next.unwrap_or((0, &[]));
        pb::TransitionResponse {
            base_epoch: base.0,
            base_members: names(base.1),
            next_epoch,
            next_members: names(next_members),
            step: if next_epoch > 0 { "known" } else { "" }.into(),
            ..pb::TransitionResponse::default()
        }
    }

    fn rings(transition_reports: &[(&str, pb::TransitionResponse)]) -> Rings {
        let mut observed = Observed::default();
        for (member, response) in transition_reports {
            let report = NodeReport {
                state: NodeState::Valid,
                cluster_id: Some(CLUSTER),
                member_id: (*member).into(),
                ring_epoch: response.base_epoch,
                release: String::new(),
                not_ready_reason: String::new(),
                ..crate::controller::tests::unassigned()
            };
            observed.reports.insert((*member).into(), Ok(report));
            observed
                .transitions
                .insert((*member).into(), Ok(response.clone()));
        }
        Rings::of(&observed, CLUSTER)
    }

    const THREE: &[&str] = &["a", "b", "c"];
    const FOUR: &[&str] = &["a", "b", "c", "d"];

    #[test]
    fn member_is_released_only_when_majority_agrees() {
        let without_d = || transition((2, THREE), None);
        assert!(rings(&[("a", without_d()), ("b", without_d())]).is_released("d"));
        assert!(!rings(&[("a", without_d()), ("b", without_d())]).is_released("c"));
        assert!(!rings(&[("a", without_d())]).is_released("d"), "one of three");
        assert!(!rings(&[]).is_released("d"), "no reports");
        // The leaving member's own report does not count.
        assert!(!rings(&[("a", without_d()), ("d", without_d())]).is_released("d"));
        // A stale report, or a proposal that adds the member back, prevents its release.
        let stale = transition((1, FOUR), Some((2, THREE)));
        assert!(!rings(&[("a", without_d()), ("b", without_d()), ("c", stale)]).is_released("d"));
        let re_added = transition((2, THREE), Some((3, FOUR)));
        let changed = rings(&[("a", without_d()), ("b", without_d()), ("c", re_added)]);
        assert!(!changed.is_released("d") && changed.lists("d") && !changed.in_base("d"));
        // So does a report that the member may hold the last replica of a dead member's data.
        let mut retaining = without_d();
        retaining.kept_members = names(&["d"]);
        assert!(!rings(&[("a", without_d()), ("b", retaining)]).is_released("d"));
        // A stale report from a member that is not in the base ring does not prevent the release.
        let stale_non_member = transition((1, FOUR), None);
        assert!(rings(&[("a", without_d()), ("b", without_d()), ("d", stale_non_member)]).is_released("d"));
    }

    #[test]
    fn brief_reports_count_like_full_reports_of_the_same_rings() {
        let brief = |full: &pb::TransitionResponse| pb::TransitionResponse {
            base_members: Vec::new(),
            next_members: Vec::new(),
            ..full.clone()
        };
        let current = transition((2, THREE), None);
        let stale = transition((1, FOUR), Some((2, THREE)));
        assert!(rings(&[("a", current.clone()), ("b", brief(&current))]).is_released("d"));
        // Only a node outside the base ring lists the members of the ring that member c reports.
        let with = |c| rings(&[("a", current.clone()), ("c", c), ("d", stale.clone())]);
        assert_eq!(with(brief(&stale)), with(stale.clone()));
        assert!(with(brief(&stale)).lists("d"));
        // No report lists the members of the newest ring.
        let unknown = rings(&[("a", brief(&current)), ("b", brief(&current))]);
        assert!(unknown.may_hold_data("d") && !unknown.is_released("d"));
    }

    #[test]
    fn transition_progress_is_aggregated_across_members() {
        let at = |step: &str, waits: &[&str], pulls: u32, pulled: u32| pb::TransitionResponse {
            step: step.into(),
            waits_for: names(waits),
            pulls,
            pulled,
            remaining_ms: Some(61_000),
            ..transition((1, THREE), Some((2, FOUR)))
        };
        let rings = rings(&[
            ("a", at("known", &["a", "b"], 0, 0)),
            ("b", at("synced", &["c", "d"], 4, 1)),
            ("c", at("synced", &["b", "d"], 6, 6)),
        ]);
        let change = rings.change.unwrap();
        assert_eq!(
            (change.step.as_str(), change.waits_for),
            ("synced", names(&["d"]))
        );
        assert_eq!((change.pulls, change.pulled, change.ring.epoch), (10, 7, 2));
        assert_eq!(change.minutes_left, Some(2));
        assert_eq!(minutes_left([Some(5), None].into_iter()), None);
        assert_eq!(minutes_left([].into_iter()), None);
        assert!(!rings.settled);
    }
}
