//! Tracks the responses to one get, their merged record, and the progress of read repair.

use std::collections::BTreeMap;

use super::candidates::{Candidates, FallbackPool};
use super::{FailedReplica, FailureKind, ReplicaFailure, ReplicaRead};
use crate::membership::detector::PeerLatency;
use crate::retry;
use crate::types::{MemberId, Zone};
use crate::version::{KeyState, Seen};

/// The minimum time that a hedged get waits before it reads additional replicas, in microseconds. Shorter
/// delays are dominated by timer and scheduler jitter.
const HEDGE_DELAY_US_MIN: u64 = 1000;

/// The target nodes of one get, and their responses.
#[derive(Debug, Clone)]
pub(super) struct ReadTargets {
    nodes: BTreeMap<MemberId, ReadTarget>,
    /// The primaries in preference order.
    primaries: Vec<MemberId>,
    fallback_pool: FallbackPool,
    /// The merge of all records received so far. `None` if no replica has returned a record.
    merged: Option<KeyState>,
    /// A counter that is incremented whenever a replica's response changes the get's merged record. Used to
    /// tell which replicas need read repair.
    version: u32,
}

#[derive(Debug, Clone)]
struct ReadTarget {
    zone: Zone,
    /// The index in `primaries` of this node, or of the primary for which it is a fallback.
    position: usize,
    is_primary: bool,
    progress: ReadProgress,
    /// The last `version` of `merged` that this node is known to hold in full. `None` if its record has never
    /// equalled `merged`.
    known_version: Option<u32>,
    repair: Repair,
    /// The timeout or connection failure after which this primary was given one final attempt, if it was.
    rechecked_after: Option<FailureKind>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadProgress {
    /// A primary that is read only if another primary is slow, fails or is suspect.
    Deferred,
    /// The read request to this replica is ready to be sent.
    Idle,
    Waiting,
    Responded {
        present: bool,
        suspect: bool,
    },
    Failed(FailureKind),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repair {
    None,
    /// A read repair was sent with this version of the get's merged record, and has not completed.
    Sent(u32),
    Failed,
}

/// Response counts of a get, excluding replicas that may have lost writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ReadTally {
    /// Primaries that have responded.
    pub(super) primaries: u32,
    /// Primaries that have returned a record.
    pub(super) primaries_present: u32,
    /// Primaries that have not responded yet.
    pub(super) primaries_pending: u32,
    /// Primaries that are running, but rejected the read because of load or because they use a newer ring.
    pub(super) primaries_rejecting: u32,
    /// Fallbacks that have returned a record.
    pub(super) fallbacks_present: u32,
    /// Fallbacks that have responded without a record.
    pub(super) fallbacks_empty: u32,
    /// Fallbacks that have not responded yet.
    pub(super) fallbacks_pending: u32,
}

impl ReadTargets {
    pub(super) fn new(candidates: Candidates) -> Self {
        let Candidates {
            primaries, fallbacks, ..
        } = candidates;
        let mut nodes = BTreeMap::new();
        let mut order = Vec::with_capacity(primaries.len());
        for primary in primaries {
            if nodes.contains_key(&primary.member) {
                continue;
            }
            let progress = if primary.reachable {
                ReadProgress::Idle
            } else {
                ReadProgress::Failed(FailureKind::Unreachable)
            };
            nodes.insert(
                primary.member.clone(),
                ReadTarget::primary(primary.zone, order.len(), progress),
            );
            order.push(primary.member);
        }
        let fallback_pool = FallbackPool::new(fallbacks, |member| nodes.contains_key(member));
        let mut reads = Self {
            nodes,
            primaries: order,
            fallback_pool,
            merged: None,
            version: 0,
        };
        reads.assign_fallbacks();
        reads
    }

    /// Enables hedging for a get: holds back the reads of all but `needed` primaries, and returns the hedging
    /// delay in microseconds. Returns `None` if all primaries are needed, a primary is unreachable, or
    /// `latency` has no latency estimate for a primary.
    ///
    /// `me` needs no request and is never held back. The other primaries are chosen in preference order,
    /// which spreads the load evenly, except that significantly slower or stalled primaries come last.
    pub(super) fn defer_reads(
        &mut self,
        me: Option<&MemberId>,
        needed: usize,
        latency: impl Fn(&MemberId) -> Option<PeerLatency>,
    ) -> Option<u64> {
        if self.nodes.len() <= needed
            || self
                .nodes
                .values()
                .any(|node| node.progress != ReadProgress::Idle)
        {
            return None;
        }
        let others = self.primaries.iter().filter(|member| Some(*member) != me);
        let mut others = others
            .map(|member| Some((member, latency(member)?)))
            .collect::<Option<Vec<_>>>()?;
        let fastest_us = others.iter().map(|(_, latency)| latency.mean_us).min()?;
        others.sort_by_key(|(_, latency)| {
            latency.is_late || latency.mean_us > 2 * fastest_us + HEDGE_DELAY_US_MIN
        });
        let initial_count = needed.saturating_sub(self.primaries.len() - others.len());
        let (initial, deferred) = others.split_at(initial_count);
        for (member, _) in deferred {
            if let Some(node) = self.nodes.get_mut(*member) {
                node.progress = ReadProgress::Deferred;
            }
        }
        let hedge_delay_us = initial.iter().map(|(_, latency)| latency.late_us).max();
        Some(hedge_delay_us.unwrap_or_default().max(HEDGE_DELAY_US_MIN))
    }

    /// Returns true if a hedged get is still holding back the read of a primary.
    pub(super) fn has_deferred_reads(&self) -> bool {
        self.nodes
            .values()
            .any(|node| node.progress == ReadProgress::Deferred)
    }

    /// Makes the reads that a hedged get has held back ready to be sent.
    pub(super) fn release_deferred(&mut self) {
        for node in self.nodes.values_mut() {
            if node.progress == ReadProgress::Deferred {
                node.progress = ReadProgress::Idle;
            }
        }
    }

    /// Schedules one final attempt for each primary that timed out or was unreachable, which does not prove
    /// that it is down.
    pub(super) fn recheck(&mut self) {
        for member in &self.primaries {
            if let Some(node) = self.nodes.get_mut(member)
                && let ReadProgress::Failed(kind) = node.progress
                && kind.is_inconclusive()
                && node.rechecked_after.is_none()
            {
                (node.progress, node.rechecked_after) = (ReadProgress::Idle, Some(kind));
            }
        }
    }

    /// Returns true if the request to `member` is a [recheck](Self::recheck): a final attempt after a timeout
    /// or connection failure.
    pub(super) fn is_rechecked(&self, member: &MemberId) -> bool {
        self.nodes
            .get(member)
            .is_some_and(|node| node.rechecked_after.is_some())
    }

    /// Returns the members whose responses are outstanding.
    pub(super) fn pending_members(&self) -> impl Iterator<Item = &MemberId> {
        let waiting = self
            .nodes
            .iter()
            .filter(|(_, node)| node.progress == ReadProgress::Waiting);
        waiting.map(|(member, _)| member)
    }

    /// Returns true if the response of `member` is outstanding.
    pub(super) fn is_waiting_for(&self, member: &MemberId) -> bool {
        self.nodes
            .get(member)
            .is_some_and(|node| node.progress == ReadProgress::Waiting)
    }

    /// Returns the nodes to read now, in preference order, each with a flag that is true for a fallback. Each
    /// request is returned once. Held-back primaries are included if a node has failed or is suspect, or if
    /// no other response is outstanding.
    pub(super) fn take_ready(&mut self) -> Vec<(MemberId, bool)> {
        let mut states = self.nodes.values().map(|node| node.progress);
        let has_pending = states
            .clone()
            .any(|progress| matches!(progress, ReadProgress::Idle | ReadProgress::Waiting));
        if !has_pending || states.any(ReadProgress::is_unusable) {
            self.release_deferred();
        }
        let mut ready = Vec::new();
        for (member, node) in &mut self.nodes {
            if node.progress == ReadProgress::Idle {
                node.progress = ReadProgress::Waiting;
                ready.push((node.position, member.clone()));
            }
        }
        ready.sort();
        ready
            .into_iter()
            .map(|(position, member)| {
                let fallback = self.primaries.get(position) != Some(&member);
                (member, fallback)
            })
            .collect()
    }

    /// Records a replica's response to a get. If `replace` is set, a failed or suspect primary gets its next
    /// fallback, unless other primaries are still held back: those are tried first.
    pub(super) fn record_response(
        &mut self,
        member: &MemberId,
        result: Result<ReplicaRead, ReplicaFailure>,
        replace: bool,
    ) {
        let (progress, known_version) = match result {
            Ok(ReplicaRead { state, suspect }) => {
                let present = state.is_some();
                (ReadProgress::Responded { present, suspect }, self.merge(state))
            }
            Err(failure) => (ReadProgress::Failed(failure.kind), None),
        };
        if let Some(node) = self.nodes.get_mut(member) {
            (node.progress, node.known_version) = (progress, known_version);
        }
        if replace && !self.has_deferred_reads() {
            self.assign_fallbacks();
        }
    }

    /// Removes the targets that have not been sent a request, so that no further reads are sent. Returns the
    /// primaries that were held back.
    pub(super) fn cancel_unsent(&mut self) -> Vec<MemberId> {
        let mut deferred = Vec::new();
        self.nodes.retain(|member, node| {
            if node.progress == ReadProgress::Deferred {
                deferred.push(member.clone());
            }
            !matches!(node.progress, ReadProgress::Idle | ReadProgress::Deferred)
        });
        deferred
    }

    /// Returns the merge of all records received so far.
    pub(super) fn merged(&self) -> Option<&KeyState> {
        self.merged.as_ref()
    }

    /// Returns the get's counts of received and outstanding responses, for primaries and fallback nodes.
    pub(super) fn tally(&self) -> ReadTally {
        let mut tally = ReadTally::default();
        for node in self.nodes.values() {
            let primary = node.is_primary;
            match node.progress {
                ReadProgress::Deferred | ReadProgress::Idle | ReadProgress::Waiting if primary => {
                    tally.primaries_pending += 1;
                }
                ReadProgress::Deferred | ReadProgress::Idle | ReadProgress::Waiting => {
                    tally.fallbacks_pending += 1;
                }
                ReadProgress::Failed(FailureKind::Overloaded | FailureKind::StaleEpoch) if primary => {
                    tally.primaries_rejecting += 1;
                }
                ReadProgress::Responded { suspect: true, .. } | ReadProgress::Failed(_) => {}
                ReadProgress::Responded { present, .. } if primary => {
                    tally.primaries += 1;
                    tally.primaries_present += u32::from(present);
                }
                ReadProgress::Responded { present: true, .. } => tally.fallbacks_present += 1,
                ReadProgress::Responded { .. } => tally.fallbacks_empty += 1,
            }
        }
        tally
    }

    /// Returns the replicas that failed or are suspect, with the cause.
    pub(super) fn failed(&self) -> Vec<FailedReplica> {
        let mut failed = Vec::new();
        for (member, node) in &self.nodes {
            let kind = match (node.progress, node.rechecked_after) {
                (ReadProgress::Failed(kind), _)
                | (ReadProgress::Idle | ReadProgress::Waiting, Some(kind)) => kind,
                (ReadProgress::Responded { suspect: true, .. }, _) => FailureKind::Suspect,
                _ => continue,
            };
            failed.push(FailedReplica {
                member: member.clone(),
                kind,
            });
        }
        failed
    }

    /// Returns the number of primaries that are known to hold the complete merged record.
    pub(super) fn up_to_date_count(&self) -> u32 {
        self.count_primaries(|node| node.known_version == Some(self.version))
    }

    /// Returns the number of primaries that hold the complete merged record or can still be repaired.
    pub(super) fn repairable_count(&self) -> u32 {
        self.count_primaries(|node| match node.progress {
            ReadProgress::Deferred | ReadProgress::Idle | ReadProgress::Waiting => true,
            ReadProgress::Responded { .. } => {
                node.known_version == Some(self.version) || node.repair != Repair::Failed
            }
            ReadProgress::Failed(_) => false,
        })
    }

    /// Returns the primaries to repair now, in preference order: those that responded with a stale or missing
    /// record. Fallbacks are never repaired, because they store only hints.
    pub(super) fn start_repairs(&mut self) -> Vec<MemberId> {
        let mut repairs = Vec::new();
        for member in &self.primaries {
            if let Some(node) = self.nodes.get_mut(member)
                && matches!(node.progress, ReadProgress::Responded { .. })
                && node.known_version != Some(self.version)
                && node.repair == Repair::None
            {
                node.repair = Repair::Sent(self.version);
                repairs.push(member.clone());
            }
        }
        repairs
    }

    /// Records the result of a read repair on `member`. A failed repair is not retried.
    pub(super) fn on_repair_done(&mut self, member: &MemberId, succeeded: bool) {
        if let Some(node) = self.nodes.get_mut(member)
            && let Repair::Sent(version) = node.repair
        {
            if succeeded {
                // The node is up to date only if the merged record has not changed since the repair was sent.
                node.known_version = Some(version);
                node.repair = Repair::None;
            } else {
                node.repair = Repair::Failed;
            }
        }
    }

    /// Returns true while a read repair is in progress.
    pub(super) fn is_repairing(&self) -> bool {
        let mut nodes = self.nodes.values();
        nodes.any(|node| matches!(node.repair, Repair::Sent(_)))
    }

    /// Merges a replica's response into the get's merged record. Returns the current version of the merged
    /// record if the node's record equals it, and `None` if the node is stale.
    fn merge(&mut self, state: Option<KeyState>) -> Option<u32> {
        match (&mut self.merged, state) {
            (None, None) => {}
            (Some(_), None) => return None,
            (merged @ None, state) => {
                *merged = state;
                self.version += 1;
            }
            (Some(merged), Some(state)) if *merged != state => {
                if merged.merge(&state) {
                    // As a replica does when it merges the two records.
                    retry::supersede_late_attempts(merged, Seen::new());
                    self.version += 1;
                }
                if *merged != state {
                    return None;
                }
            }
            _ => {}
        }
        Some(self.version)
    }

    /// Assigns the next fallback to every failed or suspect primary that has no usable fallback. Fallbacks in
    /// the primary's own zone are assigned first.
    fn assign_fallbacks(&mut self) {
        if !self.nodes.values().any(|node| node.progress.is_unusable()) {
            return;
        }
        let mut covered = vec![false; self.primaries.len()];
        for node in self.nodes.values() {
            if let Some(covered) = covered.get_mut(node.position) {
                *covered |= !node.progress.is_unusable();
            }
        }
        let mut empty: Vec<usize> = (0..covered.len())
            .filter(|position| !covered[*position])
            .collect();
        for same_zone in [true, false] {
            empty.retain(|position| !self.assign_fallback(*position, same_zone));
        }
    }

    fn assign_fallback(&mut self, position: usize, same_zone: bool) -> bool {
        let primary = self.primaries.get(position);
        let Some(primary) = primary.and_then(|member| self.nodes.get(member)) else {
            return false;
        };
        let fallback = if same_zone {
            self.fallback_pool.next_in(&primary.zone)
        } else {
            self.fallback_pool.next(&primary.zone, |_| false)
        };
        let Some(fallback) = fallback else {
            return false;
        };
        self.nodes
            .insert(fallback.member, ReadTarget::fallback(fallback.zone, position));
        true
    }

    fn count_primaries(&self, predicate: impl Fn(&ReadTarget) -> bool) -> u32 {
        let primaries = self.nodes.values().filter(|node| node.is_primary);
        primaries.filter(|node| predicate(node)).count() as u32
    }
}

impl ReadProgress {
    /// Returns true if the node failed or is suspect, so that it does not count towards a quorum.
    fn is_unusable(self) -> bool {
        matches!(self, Self::Failed(_) | Self::Responded { suspect: true, .. })
    }
}

impl ReadTarget {
    fn fallback(zone: Zone, position: usize) -> Self {
        Self {
            is_primary: false,
            ..Self::primary(zone, position, ReadProgress::Idle)
        }
    }

    fn primary(zone: Zone, position: usize, progress: ReadProgress) -> Self {
        Self {
            zone,
            position,
            is_primary: true,
            progress,
            known_version: None,
            repair: Repair::None,
            rechecked_after: None,
        }
    }
}
