//! Tracks the acknowledgements of one write, for counting them against the quorum.
//!
//! Every primary has a replica *position*, which either the primary or one of its fallbacks fills. A position
//! counts once, whichever node fills it.
//!
//! During a ring transition, the primaries of the next ring have positions too. A primary of the base ring
//! and the primaries that it is paired with form one *slot*. A slot counts once all its positions are filled.
//! So W acknowledgements come from W different nodes for W different primaries of every ring, and there are
//! never more than N acknowledgements.

use std::collections::{BTreeMap, BTreeSet};

use super::candidates::{Candidates, FallbackPool};
use super::{FailedReplica, FailureKind, ReplicaFailure};
use crate::{
    mutant,
    types::{MemberId, Zone},
};

/// The state of the write to one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteProgress {
    /// The write has not been sent to this node yet.
    Idle,
    /// The request has been sent. The node may or may not have the write.
    Waiting,
    Accepted {
        durable: bool,
    },
    Failed(ReplicaFailure),
}

/// The target nodes of one write, and their progress.
#[derive(Debug, Clone)]
pub(super) struct WriteTargets {
    nodes: BTreeMap<MemberId, WriteTarget>,
    /// The primaries that the write must reach: those of the current ring in preference order, followed by
    /// those of proposed rings.
    positions: Vec<MemberId>,
    /// Groups a write's primaries into slots, each of which counts as one replica, as (slot index, index in
    /// `positions`) pairs. When one proposed ring replaces another, a node can be paired with several
    /// primaries and so belong to several slots.
    slots: Vec<(usize, usize)>,
    /// The number of leading entries in `positions` that are primaries of the current ring, not of a proposed
    /// ring.
    base_count: usize,
    fallback_pool: FallbackPool,
    /// If true, fallbacks are preferably chosen from zones that the write does not reach yet.
    spread_zones: bool,
}

#[derive(Debug, Clone)]
struct WriteTarget {
    zone: Zone,
    /// The index in `positions` of this node, or of the primary for which it is a fallback.
    position: usize,
    progress: WriteProgress,
    /// The timeout or connection failure after which this primary was given one final attempt, if it was.
    rechecked_after: Option<ReplicaFailure>,
}

/// Acknowledgement counts of a write, either actual or best-case.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WriteTally {
    /// The number of replicas that have acknowledged the write. During a ring change, an old owner and its
    /// successor count as one replica (a slot).
    pub(super) acks: u32,
    /// The number of acknowledging replicas that are primaries rather than fallback nodes.
    pub(super) primaries: u32,
    /// The number of acknowledging replicas that have synced the write to disk.
    pub(super) durable: u32,
    /// The number of distinct zones of the nodes that have the write.
    pub(super) zones: u32,
}

/// The combined progress of a write on one primary and its fallbacks.
#[derive(Debug, Clone, Copy, Default)]
struct PositionProgress {
    /// The primary or a fallback has acknowledged the write.
    accepted: bool,
    /// The primary or a fallback has synced the write to disk.
    durable: bool,
    /// The primary has acknowledged the write.
    primary_accepted: bool,
    /// The primary or a fallback may still acknowledge the write.
    pending: bool,
    /// The primary may still acknowledge the write.
    primary_pending: bool,
    /// The write to the primary timed out or could not connect, and the final attempt has not been made yet.
    primary_unconfirmed: bool,
}

impl WriteTargets {
    /// Selects the initial targets of a write. `me` always counts as reachable. If `me` is a fallback, it
    /// takes the position of an unreachable primary, or else shares the first primary's position. For
    /// `spread_zones`, see [`Quorum::zones`](crate::quorum::Quorum::zones).
    pub(super) fn new(candidates: Candidates, me: &MemberId, spread_zones: bool) -> Self {
        let Candidates {
            primaries,
            partners,
            fallbacks,
        } = candidates;
        let mut nodes = BTreeMap::new();
        let (mut positions, mut slots) = (Vec::new(), Vec::new());
        let base_count = primaries.len();
        for (slot, primary) in primaries.into_iter().enumerate().chain(partners) {
            let unreachable = WriteProgress::Failed(ReplicaFailure {
                sent: false,
                kind: FailureKind::Unreachable,
            });
            if let Some(node) = nodes.get(&primary.member) {
                let node: &WriteTarget = node;
                mutant!("PartnerCountsOnce", continue);
                slots.push((slot, node.position));
                continue;
            }
            let node = WriteTarget {
                zone: primary.zone,
                position: positions.len(),
                progress: if primary.reachable || primary.member == *me {
                    WriteProgress::Idle
                } else {
                    unreachable
                },
                rechecked_after: None,
            };
            slots.push((slot, positions.len()));
            nodes.insert(primary.member.clone(), node);
            positions.push(primary.member);
        }
        let local_zone = fallbacks
            .iter()
            .find(|fallback| fallback.member == *me)
            .map(|fallback| fallback.zone.clone());
        let fallback_pool = FallbackPool::new(fallbacks, |member| member == me || nodes.contains_key(member));
        let mut targets = Self {
            nodes,
            positions,
            slots,
            base_count,
            fallback_pool,
            spread_zones,
        };
        if !targets.nodes.contains_key(me) {
            targets.assign_local_node(me.clone(), local_zone.unwrap_or_default());
        }
        targets.assign_fallbacks();
        targets
    }

    /// Returns the state of the write to `member`, or `None` if `member` is not a target.
    pub(super) fn progress(&self, member: &MemberId) -> Option<WriteProgress> {
        self.nodes.get(member).map(|node| node.progress)
    }

    /// Records the state of the write to `member`. After a failure, assigns the next fallback node to each
    /// primary that has neither an acknowledgement nor a pending write.
    pub(super) fn set(&mut self, member: &MemberId, progress: WriteProgress) {
        if let Some(node) = self.nodes.get_mut(member) {
            node.progress = progress;
            if matches!(progress, WriteProgress::Failed(_)) {
                self.assign_fallbacks();
            }
        }
    }

    /// Schedules one final attempt for each primary that timed out or was unreachable, if primaries alone
    /// could then provide `needed` acknowledgements.
    pub(super) fn recheck(&mut self, needed: u32) {
        let is_possible = |position: &PositionProgress| {
            position.primary_accepted || position.primary_pending || position.primary_unconfirmed
        };
        if self.count_slots_where(&self.summary(), is_possible) < needed {
            return;
        }
        for member in &self.positions {
            if let Some(node) = self.nodes.get_mut(member)
                && let Some(failure) = node.unconfirmed_failure()
            {
                (node.progress, node.rechecked_after) = (WriteProgress::Idle, Some(failure));
            }
        }
    }

    /// Returns true if the write to `member` is a [recheck](Self::recheck): a final attempt after a timeout
    /// or connection failure.
    pub(super) fn is_rechecked(&self, member: &MemberId) -> bool {
        self.nodes
            .get(member)
            .is_some_and(|node| node.rechecked_after.is_some())
    }

    /// Marks the primaries that have not responded to the final attempt (recheck) of a write as failed.
    pub(super) fn abandon_rechecks(&mut self) {
        for node in self.nodes.values_mut() {
            if let Some(failure) = node.rechecked_after.filter(|_| is_pending(node.progress)) {
                let sent = failure.sent || node.progress == WriteProgress::Waiting;
                node.progress = WriteProgress::Failed(ReplicaFailure { sent, ..failure });
            }
        }
    }

    /// Returns the primary for which `member` is a fallback, or `None` if `member` is a primary.
    pub(super) fn hint_for(&self, member: &MemberId) -> Option<MemberId> {
        let node = self.nodes.get(member)?;
        let primary = self.positions.get(node.position)?;
        (primary != member).then(|| primary.clone())
    }

    /// Returns the targets that have not been sent the write yet, in preference order.
    pub(super) fn idle(&self) -> Vec<MemberId> {
        let mut idle: Vec<_> = self
            .nodes
            .iter()
            .filter(|(_, node)| node.progress == WriteProgress::Idle)
            .map(|(member, node)| (node.position, member.clone()))
            .collect();
        idle.sort();
        idle.into_iter().map(|(_, member)| member).collect()
    }

    /// Returns true while a response is outstanding.
    pub(super) fn is_waiting(&self) -> bool {
        self.nodes
            .values()
            .any(|node| node.progress == WriteProgress::Waiting)
    }

    /// Returns true if some node has the write, or may still store it even if nothing more is sent.
    pub(super) fn may_be_stored(&self) -> bool {
        self.nodes.values().any(|node| match node.progress {
            _ if node.rechecked_after.is_some_and(|failure| failure.sent) => true,
            WriteProgress::Idle => false,
            WriteProgress::Waiting | WriteProgress::Accepted { .. } => true,
            WriteProgress::Failed(failure) => failure.sent,
        })
    }

    pub(super) fn has_failures(&self) -> bool {
        let mut nodes = self.nodes.values();
        nodes.any(|node| matches!(node.progress, WriteProgress::Failed(_)))
    }

    pub(super) fn failed(&self) -> Vec<FailedReplica> {
        let mut failed = Vec::new();
        for (member, node) in &self.nodes {
            if let WriteProgress::Failed(failure) = node.progress {
                failed.push(FailedReplica {
                    member: member.clone(),
                    kind: failure.kind,
                });
            }
        }
        failed
    }

    /// Returns the tally of the acknowledgements received so far.
    pub(super) fn tally(&self) -> WriteTally {
        let positions = self.summary();
        WriteTally {
            acks: self.count_slots_where(&positions, |position| position.accepted),
            primaries: self.count_slots_where(&positions, |position| position.primary_accepted),
            durable: self.count_slots_where(&positions, |position| position.durable),
            zones: self.zones_where(is_accepted).len() as u32,
        }
    }

    /// Returns the write's acknowledgement counts, leaving out fallback nodes.
    pub(super) fn tally_of_primaries(&self) -> WriteTally {
        let mut primaries = self.clone();
        primaries
            .nodes
            .retain(|member, _| self.positions.contains(member));
        primaries.tally()
    }

    /// Returns the tally that results if every node that has not failed acknowledges and syncs the write.
    /// This alone defines whether the write can still succeed.
    pub(super) fn best_case(&self) -> WriteTally {
        let positions = self.summary();
        // Any pending write may still fail and be replaced by a fallback in another zone. Each pending write
        // therefore adds at most one of the remaining zones.
        let accepted = self.zones_where(is_accepted);
        let mut pending_zones = self.zones_where(is_pending);
        let pending_count = positions.iter().filter(|position| position.pending).count();
        if positions
            .iter()
            .any(|position| position.pending && !position.accepted)
        {
            pending_zones.extend(self.fallback_pool.zones());
        }
        let new_zones = pending_zones.difference(&accepted).count();
        WriteTally {
            acks: self.count_slots_where(&positions, |position| position.accepted || position.pending),
            primaries: self.count_slots_where(&positions, |position| {
                position.primary_accepted || position.primary_pending
            }),
            durable: self.count_slots_where(&positions, |position| position.durable || position.pending),
            zones: (accepted.len() + new_zones.min(pending_count)) as u32,
        }
    }

    fn assign_local_node(&mut self, me: MemberId, zone: Zone) {
        let failed = |node: &&WriteTarget| matches!(node.progress, WriteProgress::Failed(_));
        let unreachable = || self.nodes.values().filter(failed);
        let in_local_zone = unreachable().filter(|node| node.zone == zone);
        let position = in_local_zone.map(|node| node.position).min();
        let position = position.or_else(|| unreachable().map(|node| node.position).min());
        if self.positions.is_empty() {
            self.positions.push(me.clone());
            self.slots.push((0, 0));
            self.base_count = 1;
        }
        let node = WriteTarget {
            zone,
            position: position.unwrap_or(0),
            progress: WriteProgress::Idle,
            rechecked_after: None,
        };
        self.nodes.insert(me, node);
    }

    /// Assigns the next fallback node to every primary that, together with its earlier fallbacks, has neither
    /// an acknowledgement nor a pending write. Fallbacks in the primary's own zone are assigned first.
    fn assign_fallbacks(&mut self) {
        let summary = self.summary();
        let empty = |position: &usize| !summary[*position].accepted && !summary[*position].pending;
        let mut empty: Vec<usize> = (0..summary.len()).filter(empty).collect();
        for same_zone in [true, false] {
            empty.retain(|position| !self.assign_fallback(*position, same_zone));
        }
    }

    fn assign_fallback(&mut self, position: usize, same_zone: bool) -> bool {
        let Some(primary) = self
            .positions
            .get(position)
            .and_then(|member| self.nodes.get(member))
        else {
            return false;
        };
        let zone = primary.zone.clone();
        let fallback = if same_zone {
            self.fallback_pool.next_in(&zone)
        } else {
            let nodes = self.nodes.values();
            let reached_zones: BTreeSet<Zone> = nodes
                .filter(|node| is_accepted(node.progress) || is_pending(node.progress))
                .map(|node| node.zone.clone())
                .collect();
            let spread_zones = self.spread_zones;
            self.fallback_pool
                .next(&zone, |zone| spread_zones && !reached_zones.contains(zone))
        };
        let Some(fallback) = fallback else {
            return false;
        };
        let node = WriteTarget {
            zone: fallback.zone,
            position,
            progress: WriteProgress::Idle,
            rechecked_after: None,
        };
        self.nodes.insert(fallback.member, node);
        true
    }

    fn summary(&self) -> Vec<PositionProgress> {
        let mut positions = vec![PositionProgress::default(); self.positions.len()];
        for (member, node) in &self.nodes {
            if let Some(position) = positions.get_mut(node.position) {
                let is_primary = self.positions.get(node.position) == Some(member);
                let (accepted, pending) = (is_accepted(node.progress), is_pending(node.progress));
                position.accepted |= accepted;
                position.durable |= node.progress == WriteProgress::Accepted { durable: true };
                position.primary_accepted |= is_primary && accepted;
                position.pending |= pending;
                position.primary_pending |= is_primary && pending;
                position.primary_unconfirmed |= is_primary && node.unconfirmed_failure().is_some();
            }
        }
        positions
    }

    /// Returns the number of a write's logical replicas (slots) whose primaries all satisfy `predicate`. A
    /// slot has several primaries only during a ring change.
    fn count_slots_where(
        &self,
        positions: &[PositionProgress],
        predicate: impl Fn(&PositionProgress) -> bool,
    ) -> u32 {
        let slots = self.slots.iter().max().map_or(0, |(last, _)| last + 1);
        let members_of_slot = |slot: usize| {
            let pairs = self
                .slots
                .iter()
                .filter(move |(members_of_slot, _)| *members_of_slot == slot);
            pairs.filter_map(|(_, position)| positions.get(*position))
        };
        let is_filled =
            |slot: &usize| members_of_slot(*slot).next().is_some() && members_of_slot(*slot).all(&predicate);
        (0..slots).filter(is_filled).count() as u32
    }

    /// Returns the zones of the nodes whose progress satisfies `predicate`. Only the base ring's positions
    /// count, because the next ring spreads replicas across zones by the same rule.
    fn zones_where(&self, predicate: impl Fn(WriteProgress) -> bool) -> BTreeSet<&Zone> {
        let nodes = self.nodes.values();
        let nodes = nodes.filter(|node| node.position < self.base_count && predicate(node.progress));
        nodes.map(|node| &node.zone).collect()
    }
}

impl WriteTarget {
    /// Returns the node's failure if it was a timeout or connection failure and no final attempt has been
    /// made yet.
    fn unconfirmed_failure(&self) -> Option<ReplicaFailure> {
        let WriteProgress::Failed(failure) = self.progress else {
            return None;
        };
        (failure.kind.is_inconclusive() && self.rechecked_after.is_none()).then_some(failure)
    }
}

fn is_accepted(progress: WriteProgress) -> bool {
    matches!(progress, WriteProgress::Accepted { .. })
}

fn is_pending(progress: WriteProgress) -> bool {
    matches!(progress, WriteProgress::Idle | WriteProgress::Waiting)
}
