//! Decides whether two regions may exchange data, and which database a new region joins.

use std::collections::BTreeMap;

use super::{
    REGISTRATIONS_MAX, RegionName, RegionNames, RegionStage, Registration, heartbeat::BEATS_TOLERATED,
};
use crate::formats::{FORMATS_MIN, Formats};
use crate::mutant;
use crate::types::ClusterId;

/// The revision of the protocol between regions that this release supports. `region.proto` marks its fields.
pub const REGION_PROTOCOL: u32 = 1;

/// The identity and settings of a region, as one of its nodes knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionProfile {
    pub names: RegionNames,
    pub cluster: ClusterId,
    pub stage: RegionStage,
    pub registrations: BTreeMap<RegionName, Registration>,
    /// The replication factor, N.
    pub factor: u32,
    pub partitions: u32,
    /// The grace period of tombstone garbage collection.
    pub grace_ms: u64,
    pub formats: Formats,
    pub ring_epoch: u64,
    /// Equal digests imply equal bucket policies.
    pub policies_digest: u64,
    /// The node's [`REGION_PROTOCOL`].
    pub protocol: u32,
    /// The size limit of a value.
    pub value_bytes_max: u64,
    /// True if a majority of the region's members is [behind](Self::is_behind), and not just this node.
    pub is_rollback_confirmed: bool,
}

/// The states of the link to another region, from best to worst. `regions.proto` describes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkState {
    Linked,
    ClockSkew,
    Lagging,
    CatchingUp,
    RegionUnreachable,
    UpgradeUnfinished,
    RegionsDiffer,
    RolledBack,
    Unlinked,
    HasData,
}

/// The reason why a link is not healthy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct LinkProblem {
    pub state: LinkState,
    /// The cause and the remedy.
    pub message: String,
}

/// The next step of a region that has no database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinStep {
    Wait,
    /// All regions are new, and this one founds the database.
    Found,
    /// Request to be registered by this region.
    Join(RegionName),
}

impl LinkProblem {
    pub fn new(state: LinkState, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { state, message }
    }
}

impl RegionProfile {
    fn name(&self) -> &RegionName {
        self.names.own()
    }

    /// Checks that `other` has the same list and settings, which is a precondition of joining its database.
    pub fn check_settings(&self, other: &Self) -> Result<(), LinkProblem> {
        let (name, other_name) = (self.name(), other.name());
        let differ = |message| Err(LinkProblem::new(LinkState::RegionsDiffer, message));
        if name == other_name {
            return differ(format!(
                "both ends of the link are region {name}; check `region` in both clusters, and the addresses"
            ));
        }
        if self.names.all() != other.names.all() {
            return differ(format!(
                "region {name} lists the regions {}, but {other_name} lists {}; use the same list everywhere",
                self.names, other.names
            ));
        }
        let behind = if self.formats <= other.formats {
            self
        } else {
            other
        };
        if self.formats != other.formats {
            let remedy = if behind.formats.can_write(FORMATS_MIN) {
                "run `dynamoctl finish-upgrade --yes` there"
            } else {
                "stop all of its members, then start them with this release"
            };
            let message = format!(
                "the upgrade of region {} is not finished; {remedy}",
                behind.name()
            );
            return Err(LinkProblem::new(LinkState::UpgradeUnfinished, message));
        }
        let settings = [
            (
                "the replication factor",
                u64::from(self.factor),
                u64::from(other.factor),
            ),
            ("background.gcGraceMs", self.grace_ms, other.grace_ms),
        ];
        match settings.into_iter().find(|(_, own, others)| own != others) {
            Some((setting, own, others)) => differ(format!(
                "{setting} is {own} in region {name}, but {others} in {other_name}; use the same value everywhere"
            )),
            None => Ok(()),
        }
    }

    /// Returns true if `observer` has stored a much higher heartbeat counter of this region than this node
    /// has. Either the region was restored from snapshots, or the node has missed its peers' gossip.
    pub fn is_behind(&self, observer: &Self) -> bool {
        let [claimed, known] = [self, observer].map(|profile| profile.registrations.get(self.name()));
        claimed.zip(known).is_some_and(|(claimed, known)| {
            known.is_held_by(self.cluster) && claimed.heartbeat + BEATS_TOLERATED < known.heartbeat
        })
    }

    /// Returns true if `newcomer`, which joined through another region, cannot hold keys whose tombstones
    /// this region has collected. The newcomer must have the current heartbeats. There must also be a third
    /// region without whose consent this region collects nothing, in one of two ways:
    ///
    /// - Both trust that region, and the newcomer trusts no region that this one has rejected.
    /// - The newcomer knows this region, and that region or its successor. A collection without the newcomer's
    ///   sponsor would have [advanced this region's heartbeat](super::HeartbeatLog).
    fn can_accept(&self, newcomer: &Self) -> bool {
        mutant!("NewcomerNeedsItsSponsor", return false);
        let registrations = newcomer.registrations.iter();
        let pairs: Vec<(&Registration, &Registration)> = registrations
            .filter_map(|(name, claimed)| Some((self.registrations.get(name)?, claimed)))
            .collect();
        let any = |holds: &dyn Fn(&Registration, &Registration) -> bool| {
            pairs.iter().any(|(known, claimed)| holds(known, claimed))
        };
        let is_outdated = any(&|known, claimed| {
            known.is_held_by(claimed.cluster) && claimed.heartbeat + BEATS_TOLERATED < known.heartbeat
        });
        let has_common_region =
            any(&|known, claimed| known.is_held_by(claimed.cluster) && known.cluster != self.cluster);
        let trusts_rejected_region = any(&|known, claimed| {
            !known.is_held_by(claimed.cluster)
                && known.generation >= claimed.generation
                && !claimed.is_unlinked
        });
        let knows_this_region = any(&|_, claimed| claimed.is_held_by(self.cluster));
        mutant!("ReplacedSponsorSplitsRegions", let knows_this_region = false);
        let waits_for_known_region = any(&|known, claimed| {
            !known.is_unlinked && known.cluster != self.cluster && known.generation <= claimed.generation
        });
        let has_contested_name =
            any(&|known, claimed| known.generation == claimed.generation && known.cluster != claimed.cluster);
        !is_outdated
            && ((has_common_region && !trusts_rejected_region)
                || (knows_this_region && waits_for_known_region && !has_contested_name))
    }

    /// Checks that this region recognizes `other` as the current, intact holder of its name.
    fn check_registration(&self, other: &Self) -> Result<(), LinkProblem> {
        let (name, other_name) = (self.name(), other.name());
        let claimed = other.registrations.get(other_name);
        let claimed = claimed.filter(|claimed| claimed.is_held_by(other.cluster));
        match (self.registrations.get(other_name), claimed) {
            (Some(known), Some(claimed)) if known.is_held_by(other.cluster) => {
                if !other.is_behind(self) {
                    return Ok(());
                }
                let is_confirmed = other.is_rollback_confirmed;
                mutant!("OneNodeProvesRollback", let is_confirmed = true);
                if !is_confirmed {
                    let message = format!(
                        "a node of region {other_name} has outdated state, and has not compared it with a \
                         majority of its members yet; start the other members of {other_name}"
                    );
                    return Err(LinkProblem::new(LinkState::RegionUnreachable, message));
                }
                let message = format!(
                    "region {other_name} has older data than {name} has seen there (heartbeat {} instead of {}), \
                     so it was restored from snapshots and may hold deleted keys; export any new data, then \
                     recreate {other_name} with empty volumes",
                    claimed.heartbeat, known.heartbeat
                );
                Err(LinkProblem::new(LinkState::RolledBack, message))
            }
            (Some(known), Some(claimed)) if known.generation >= claimed.generation => {
                let message = format!(
                    "region {name} has permanently unlinked cluster {} of region {other_name}, which was removed \
                     or replaced and may hold deleted keys; export its new data, then recreate it with empty \
                     volumes",
                    other.cluster
                );
                Err(LinkProblem::new(LinkState::Unlinked, message))
            }
            (_, Some(_)) if self.can_accept(other) => Ok(()),
            _ => {
                let message = format!(
                    "region {name} has no registration of cluster {} as region {other_name}, and cannot rule out \
                     that it holds deleted keys. Restore the link between {name} and the region that \
                     {other_name} joined through. A linked region cannot be renamed",
                    other.cluster
                );
                Err(LinkProblem::new(LinkState::RegionsDiffer, message))
            }
        }
    }

    /// Describes what this region, which has no database, is waiting for.
    fn describe_wait(&self, other: &Self) -> String {
        let name = self.name();
        match other.registrations.get(name) {
            _ if self.stage == RegionStage::Undecided => {
                format!("region {name} is checking whether it has data, which needs all its members")
            }
            Some(holder) if !holder.is_unlinked && holder.cluster != self.cluster => format!(
                "the name {name} is held by cluster {}; the new cluster takes it over once that one has been \
                 silent for {} s, and all other listed regions have been linked",
                holder.cluster,
                self.grace_ms / 1000
            ),
            None if other.registrations.len() >= REGISTRATIONS_MAX => {
                format!("the database has used {REGISTRATIONS_MAX} region names; give {name} an earlier name")
            }
            _ if other.stage.database().is_some() => format!("region {name} is joining the database"),
            _ => format!("region {name} is new, and is waiting until all listed regions respond"),
        }
    }
}

/// Checks that two regions may exchange data. Both regions reach the same verdict.
pub fn check_link(local: &RegionProfile, remote: &RegionProfile) -> Result<(), LinkProblem> {
    local.check_settings(remote)?;
    match (local.stage.database(), remote.stage.database()) {
        (None, _) => Err(LinkProblem::new(
            LinkState::CatchingUp,
            local.describe_wait(remote),
        )),
        (_, None) => Err(LinkProblem::new(
            LinkState::CatchingUp,
            remote.describe_wait(local),
        )),
        (Some(own), Some(other)) if own != other => {
            let message = format!(
                "regions {} and {} both had data before they were linked; keep one, recreate the other with \
                 empty volumes, and import its export",
                local.name(),
                remote.name()
            );
            Err(LinkProblem::new(LinkState::HasData, message))
        }
        (Some(_), Some(_)) => {
            let verdicts = [local.check_registration(remote), remote.check_registration(local)];
            let problems = verdicts.into_iter().filter_map(Result::err);
            problems.max_by_key(|problem| problem.state).map_or(Ok(()), Err)
        }
    }
}

/// Checks that two regions can run anti-entropy and garbage collection, which work on partitions.
pub fn check_partitions(local: &RegionProfile, remote: &RegionProfile) -> Result<(), LinkProblem> {
    if local.partitions == remote.partitions {
        return Ok(());
    }
    let message = format!(
        "region {} has {} partitions, but {} has {}; new writes replicate, but anti-entropy and tombstone \
         garbage collection need the same number",
        local.name(),
        local.partitions,
        remote.name(),
        remote.partitions
    );
    Err(LinkProblem::new(LinkState::RegionsDiffer, message))
}

/// Checks that each region can store the other's values. Other records replicate even if that is not so.
pub fn check_value_limits(local: &RegionProfile, remote: &RegionProfile) -> Result<(), LinkProblem> {
    if local.value_bytes_max == remote.value_bytes_max {
        return Ok(());
    }
    let message = format!(
        "limits.valueBytesMax is {} in region {}, but {} in {}; larger values may not replicate, so use the same \
         value everywhere",
        local.value_bytes_max,
        local.name(),
        remote.value_bytes_max,
        remote.name()
    );
    Err(LinkProblem::new(LinkState::RegionsDiffer, message))
}

/// Returns the next step of the new region `local`. `remotes` are the regions that currently respond.
pub fn choose_join_step(local: &RegionProfile, remotes: &[&RegionProfile]) -> JoinStep {
    let can_join = local.stage == RegionStage::New && !local.names.is_alone();
    if !can_join || remotes.iter().any(|remote| local.check_settings(remote).is_err()) {
        return JoinStep::Wait;
    }
    let with_database = || remotes.iter().filter(|remote| remote.stage.database().is_some());
    let Some(first) = with_database().next() else {
        // A region that does not respond may have data.
        let are_all_new = remotes.len() == local.names.others().count()
            && remotes.iter().all(|remote| remote.stage == RegionStage::New);
        let is_first = local.names.all().first() == Some(local.name());
        return if are_all_new && is_first {
            JoinStep::Found
        } else {
            JoinStep::Wait
        };
    };
    if with_database().any(|remote| remote.stage.database() != first.stage.database()) {
        return JoinStep::Wait;
    }
    // A region that another region rejects may hold deleted keys.
    let is_rejected = |candidate: &RegionProfile| {
        let mut others = with_database().filter(|other| other.name() != candidate.name());
        others.any(|other| {
            let problem = other.check_registration(candidate).err();
            candidate.is_behind(other) || problem.is_some_and(|problem| problem.state == LinkState::Unlinked)
        })
    };
    let sponsor = with_database().find(|remote| !is_rejected(remote));
    sponsor.map_or(JoinStep::Wait, |sponsor| JoinStep::Join(sponsor.name().clone()))
}
