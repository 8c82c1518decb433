//! Coordinates quorum reads. The node that receives a get coordinates it, and runs read repair on stale
//! replicas after the reply. Paper: §4.5, §4.6, §5.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{
    coordinator::{GetCoordinator, GetEffect, GetEvent, GetOutcome, GetResult, ReadRepair, ReplicaRead},
    quorum::Quorum,
    types::MemberId,
    version::KeyState,
};
use dynamo_storage::DataKey;

use super::late_attempts::{self, Divergence};
use crate::{
    cluster::{
        ActiveRings, ServedBy,
        clock::Now,
        peers::{KnownRecord, ReplicaWriteOptions},
        recheck::recheck,
    },
    coordinator::{Coordinator, UNKNOWN_ADDRESS, task_set::SmallTaskSet},
    deadline::Deadline,
    failure::Failure,
    telemetry::timeline::{self, WaitCause},
};

/// A validated get.
#[derive(Debug, Clone)]
pub(crate) struct Query {
    pub(crate) key: DataKey,
    pub(crate) quorum: Quorum,
    pub(crate) read_repair: ReadRepair,
    pub(crate) fanout: ReadFanout,
    /// The time at which the result holds. A value that was found may have expired since, but that does not
    /// prove the key's absence, which needs more primaries.
    pub(crate) now: Now,
}

/// The primaries that a get queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadFanout {
    /// Only as many as the quorum needs, provided that this node is a primary and has the record in memory.
    /// Further primaries are queried if one is slow or fails. Skipped primaries are
    /// [compared](crate::maintenance::read_repair) afterwards.
    Hedged,
    /// Like `Hedged`, without the comparison, because a write to all primaries follows.
    BeforeWrite,
    /// All primaries in parallel.
    All,
}

/// How long a get may continue after its reply, in peer call timeouts: one for the slowest response, and one
/// for read repair.
const FOLLOW_UP_TIMEOUT_FACTOR: u32 = 2;

/// Reads a key from its primaries, and from fallback nodes for primaries that fail, until the quorum is met
/// or can no longer be met. Late responses and read repair are handled in the background after the reply.
///
/// # Errors
/// UNAVAILABLE while this node must not coordinate reads, or if a value has expired only by this node's
/// unverified clock.
pub(crate) async fn read_quorum(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    mut query: Query,
    deadline: Deadline,
) -> Result<(GetOutcome, ServedBy), Failure> {
    query.quorum = coordinator.replica.widen(rings, query.key.bucket(), query.quorum);
    let (quorum, partition) = (query.quorum, rings.read_partition_of(&query.key)?);
    // Uses the quorum's N, because the bucket's policy may have changed since the query was built.
    let candidates = coordinator
        .cluster
        .read_candidates(rings, partition, Some(quorum.n))?;
    let mut read = RunningGet {
        primaries: candidates
            .primaries
            .iter()
            .map(|primary| primary.member.clone())
            .collect(),
        fastest: None,
        absent: BTreeSet::new(),
        divergence: Divergence::default(),
        machine: GetCoordinator::new(quorum, query.read_repair, candidates, query.now.expired_until_ms),
        coordinator: Arc::clone(coordinator),
        me: rings.me().clone(),
        rings: Arc::clone(rings),
        key: query.key.clone(),
        fanout: query.fanout,
        local_read: None,
        known: None,
        running: SmallTaskSet::new(),
        hedge_at: None,
        deadline,
    };
    read.read_local_cached();
    if query.fanout != ReadFanout::All {
        read.enable_hedging();
    }
    let mut outcome = read.run_until_reply().await;
    let unconfirmed = read.divergence.unconfirmed_writes(&outcome.result);
    let served_by = ServedBy {
        fastest: read.fastest.clone(),
        fallbacks_counted: outcome.fallbacks_counted,
        ..rings.served_by(&quorum, outcome.acks)
    };
    if outcome.fallbacks_counted > 0 && matches!(outcome.result, GetResult::Found(_)) {
        coordinator.metrics.record_sloppy_read();
    }
    if !read.machine.is_finished() {
        tokio::spawn(read.follow_up());
    }
    if !unconfirmed.is_empty() {
        let hide = late_attempts::hide(coordinator, rings, &query, unconfirmed, &mut outcome, deadline);
        Box::pin(hide).await?;
    }
    if let GetResult::Found(state) = &outcome.result {
        query.now.check_expiry(Some(state))?;
    }
    Ok((outcome, served_by))
}

/// The state of a get in progress.
struct RunningGet {
    coordinator: Arc<Coordinator>,
    me: MemberId,
    rings: Arc<ActiveRings>,
    key: DataKey,
    fanout: ReadFanout,
    primaries: Vec<MemberId>,
    /// The first primary that responded with a record.
    fastest: Option<MemberId>,
    /// The members that reported no record for the key.
    absent: BTreeSet<MemberId>,
    divergence: Divergence,
    machine: GetCoordinator,
    /// The result of reading the local replica from memory, until the get's state machine consumes it.
    local_read: Option<ReplicaRead>,
    /// The local record and its digest, so that replicas with an identical record need not send it.
    known: Option<KnownRecord>,
    /// In-flight reads and read repairs.
    running: SmallTaskSet<GetEvent>,
    /// The hedging deadline: if the queried primaries have not responded by then, the skipped primaries are
    /// queried too. `None` if the get is not hedged, or if its own deadline is earlier.
    hedge_at: Option<Deadline>,
    deadline: Deadline,
}

impl RunningGet {
    async fn run_until_reply(&mut self) -> GetOutcome {
        let mut effects = Vec::new();
        self.machine.step(GetEvent::Start, &mut effects);
        loop {
            while !effects.is_empty() {
                if let Some(outcome) = self.execute_effects(&mut effects) {
                    return outcome;
                }
            }
            // One timer serves both deadlines, because registering a timer takes the runtime's timer lock.
            let hedge_at = self.hedge_at.filter(|_| self.machine.has_deferred_reads());
            let event = tokio::select! {
                // A response that has already arrived must not trigger a hedge.
                biased;
                Some(event) = self.running.next() => event,
                () = hedge_at.unwrap_or(self.deadline).reached() => match hedge_at {
                    Some(_) => self.on_hedge_deadline(),
                    None => GetEvent::DeadlineReached,
                },
            };
            self.record_response(&event);
            self.machine.step(event, &mut effects);
        }
    }

    fn on_hedge_deadline(&self) -> GetEvent {
        self.coordinator.metrics.record_hedged_read();
        self.coordinator
            .cluster
            .peers
            .on_late_reads(self.machine.pending_members());
        GetEvent::HedgeDelayElapsed
    }

    fn record_response(&mut self, event: &GetEvent) {
        let GetEvent::ReplicaDone {
            member,
            result: Ok(read),
        } = event
        else {
            return;
        };
        let Some(state) = &read.state else {
            self.absent.insert(member.clone());
            return;
        };
        self.divergence.on_response(state);
        if self.fastest.is_none() && self.primaries.contains(member) {
            self.fastest = Some(member.clone());
        }
    }

    /// Collects late responses after the reply, and runs read repair on stale replicas.
    async fn follow_up(mut self) {
        let deadline =
            Deadline::after(self.coordinator.cluster.peers.call_timeout() * FOLLOW_UP_TIMEOUT_FACTOR);
        let mut expired = pin!(deadline.reached());
        let mut effects = Vec::new();
        while !self.machine.is_finished() {
            let event = tokio::select! {
                Some(event) = self.running.next() => event,
                () = &mut expired => GetEvent::DeadlineReached,
            };
            let is_last = matches!(event, GetEvent::DeadlineReached);
            self.record_response(&event);
            self.machine.step(event, &mut effects);
            while !effects.is_empty() {
                self.execute_effects(&mut effects);
            }
            if is_last {
                return;
            }
        }
    }

    /// Executes the pending effects, which may queue new effects. Returns the outcome if one of the effects
    /// is the reply.
    fn execute_effects(&mut self, effects: &mut Vec<GetEffect>) -> Option<GetOutcome> {
        let mut outcome = None;
        for _ in 0..effects.len() {
            match effects.remove(0) {
                GetEffect::Read { member, .. } if member == self.me => self.read_local(effects),
                GetEffect::Read { member, fallback } => self.read_remote(member, fallback),
                GetEffect::Recheck { member } => self.recheck(member),
                // A missing record reads the same as a tombstone. The tombstone may be undergoing garbage
                // collection, so do not restore it.
                GetEffect::Repair { member, state }
                    if self.absent.contains(&member)
                        && state.is_collectable(self.coordinator.cluster.clock.expired_until_ms()) =>
                {
                    let result = Ok(());
                    self.machine
                        .step(GetEvent::RepairDone { member, result }, effects);
                }
                GetEffect::Repair { member, state } => self.repair(member, &state),
                GetEffect::Reply(reply) => outcome = Some(reply),
                GetEffect::Skipped { .. } if self.fanout == ReadFanout::BeforeWrite => {}
                GetEffect::Skipped { member } => self.coordinator.skipped_reads.record(member, &self.key),
            }
        }
        outcome
    }

    /// Reads the local record if it is in memory. Runs before the other replicas are queried, so that they
    /// need not send an identical record.
    fn read_local_cached(&mut self) {
        if !self.primaries.contains(&self.me) {
            return;
        }
        let Some((read, digest)) = self.coordinator.replica.read_cached(&self.key) else {
            return;
        };
        self.known = digest
            .zip(read.state.clone())
            .filter(|_| !read.suspect)
            .map(|(digest, state)| KnownRecord { digest, state });
        self.local_read = Some(read);
    }

    /// Limits the initial reads to as many primaries as the quorum needs. Applies only if the local record is
    /// in memory and trusted, the ring is not in transition, and the queue of background comparisons is not
    /// full.
    fn enable_hedging(&mut self) {
        let can_hedge = self.known.is_some()
            && !self.rings.layouts().in_transition()
            && self.coordinator.skipped_reads.has_capacity();
        if !can_hedge {
            return;
        }
        let now_ms = clock::monotonic_ms();
        let hedge_delay_us = self.coordinator.cluster.peers.with_detector(|detector| {
            self.machine
                .enable_hedging(Some(&self.me), |member| detector.latency(member, now_ms))
        });
        self.hedge_at = hedge_delay_us
            .map(|delay_us| Deadline::after(Duration::from_micros(delay_us)))
            .filter(|hedge_at| *hedge_at < self.deadline);
    }

    fn read_local(&mut self, effects: &mut Vec<GetEffect>) {
        let member = self.me.clone();
        let Some(read) = self.local_read.take() else {
            let (coordinator, key) = (Arc::clone(&self.coordinator), self.key.clone());
            self.running.push(Box::pin(async move {
                let _wait = timeline::wait_for(WaitCause::Disk);
                let result = coordinator.replica.read_local(&key).await;
                GetEvent::ReplicaDone { member, result }
            }));
            return;
        };
        let result = Ok(read);
        let event = GetEvent::ReplicaDone { member, result };
        self.record_response(&event);
        self.machine.step(event, effects);
    }

    fn read_remote(&mut self, member: MemberId, fallback: bool) {
        let (coordinator, key, known) = (
            Arc::clone(&self.coordinator),
            self.key.clone(),
            self.known.clone(),
        );
        // Start with the get's rings, and retry with newer rings only if they read from the same members.
        let mut rings = Arc::clone(&self.rings);
        self.running.push(Box::pin(async move {
            loop {
                let result = match coordinator.cluster.membership.destination(&member) {
                    Some(to) => {
                        let to = rings.stamp_header(to);
                        coordinator
                            .cluster
                            .peers
                            .read(&to, &key, fallback, known.as_ref())
                            .await
                    }
                    None => Err(UNKNOWN_ADDRESS),
                };
                match coordinator.cluster.wait_for_newer_rings(&rings, &result).await {
                    Some(newer) if newer.has_same_read_ring(&rings) => rings = newer,
                    _ => return GetEvent::ReplicaDone { member, result },
                }
            }
        }));
    }

    fn recheck(&mut self, member: MemberId) {
        let to = self.coordinator.cluster.membership.destination(&member);
        let to = to.map(|to| self.rings.stamp_header(to));
        let (coordinator, key, remaining) = (
            Arc::clone(&self.coordinator),
            self.key.clone(),
            self.deadline.remaining(),
        );
        self.running.push(Box::pin(async move {
            let result = match &to {
                Some(to) => {
                    let read = |timeout| {
                        coordinator
                            .cluster
                            .peers
                            .read_within(to, &key, false, None, timeout)
                    };
                    recheck(&coordinator.cluster, to, remaining, read).await
                }
                None => Err(UNKNOWN_ADDRESS),
            };
            GetEvent::ReplicaDone { member, result }
        }));
    }

    fn repair(&mut self, member: MemberId, state: &KeyState) {
        let to = self.coordinator.cluster.membership.destination(&member);
        let (coordinator, key) = (Arc::clone(&self.coordinator), self.key.clone());
        let (is_local, state) = (member == self.me, state.clone());
        self.running.push(Box::pin(async move {
            let result = if is_local {
                coordinator.replica.repair(key, state, false).await
            } else if let Some(to) = to {
                let write = coordinator.cluster.peers.write(
                    &to,
                    &key,
                    state.encode(),
                    ReplicaWriteOptions::default(),
                );
                write.await
            } else {
                Err(UNKNOWN_ADDRESS)
            };
            let result = result.map(drop);
            if result.is_ok() {
                coordinator.metrics.record_read_repair();
            }
            GetEvent::RepairDone { member, result }
        }));
    }
}
