//! Coordinates puts and deletes. The coordinator is one of the first N reachable nodes in the key's
//! preference list; any other node forwards the write to one of them. Paper: §4.5, §4.6, §5, §6.4.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use dynamo_core::{
    coordinator::{
        Ack, FailureKind, PutCoordinator, PutEffect, PutEvent, ReplicaFailure, WriteFailure, WriteOutcome,
        WriteState,
    },
    crdt::{self, DataType, ValueView},
    membership::RingVersion,
    mutant,
    types::MemberId,
    version::{KeyState, Receipt, Seen},
};
use dynamo_proto::{peer::WriteResponse, v1};
use dynamo_storage::{
    DataKey,
    writer::{RecordSummary, WriteError},
};
use futures::future::BoxFuture;

use crate::{
    cluster::{
        ActiveRings, Cluster, OperationGuard, ServedBy,
        peers::{Destination, ReplicaWriteOptions},
        recheck::recheck,
        regions::PendingNotification,
    },
    config::DurabilityMode,
    coordinator::{
        UNKNOWN_ADDRESS, format_failed_replicas, offload, retry::increment_guard::IncrementGuard,
        task_set::SmallTaskSet,
    },
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
    messages::write::{Command, VersionedWrite, WriteEffect, reply_context},
    replica::LocalReplica,
};

/// A write that met its quorum.
#[derive(Debug)]
pub(crate) struct QuorumWrite {
    /// The causal context to return to the client.
    pub(crate) context: Seen,
    pub(crate) outcome: v1::WriteOutcome,
    pub(crate) served_by: ServedBy,
    /// The resulting CRDT value, if the client requested it and it is as fresh as the result of a get.
    pub(crate) value: Option<ResultingValue>,
}

/// The result of the steps that precede a write's replication.
#[derive(Default)]
pub(crate) struct PreparedAttempt {
    /// A write that already has its dot, and is replicated unchanged.
    pub(in crate::coordinator) preassigned: Option<Box<VersionedWrite>>,
    pub(in crate::coordinator) guard: Option<Box<IncrementGuard>>,
    /// The dots that were added to the client's context, and that the reply's context must not cover.
    pub(in crate::coordinator) overwritten: Option<Box<Seen>>,
    /// True if a primary that did not respond may hold another attempt of the put or delete.
    pub(in crate::coordinator) may_have_other_attempt: bool,
}

impl PreparedAttempt {
    pub(in crate::coordinator) fn preassigned(write: Option<VersionedWrite>) -> Self {
        Self {
            preassigned: write.map(Box::new),
            ..Self::default()
        }
    }
}

/// How long a write may continue after its reply, in peer call timeouts: one each for a failing primary, its
/// fallback, and the next fallback.
const FOLLOW_UP_TIMEOUT_FACTOR: u32 = 3;

/// An event that a running write waits for.
enum PutInput {
    /// The local writer has assigned the dot, so the delta can be sent to the other replicas.
    Prepared {
        context: Seen,
        delta: Bytes,
        receipt: Option<Receipt>,
        replaced: Option<RecordSummary>,
        value: Option<ResultingValue>,
        committed: PendingInput,
    },
    /// The local writer rejected the write with an error that is returned to the client.
    Rejected(Failure),
    /// A write to a peer has finished.
    Peer {
        member: MemberId,
        result: Result<Ack, ReplicaFailure>,
        /// True if the peer has confirmed that it has no writes that the delta lacks.
        is_complete: bool,
        /// The version of the newest ring under which the write was sent.
        sent_under: RingVersion,
        /// If the peer rejected the write because of an outdated ring, the newer rings to retry with.
        newer: Option<Arc<ActiveRings>>,
    },
    Event(PutEvent),
}

type PendingInput = BoxFuture<'static, PutInput>;

/// Stores a write locally and on the key's other replicas, and waits for its quorum. Replica writes that are
/// still in flight continue in the background after the reply, because a slow primary may still need a hint on
/// a fallback node.
///
/// # Errors
/// The failure's state reports whether the write may have been applied.
pub(crate) async fn replicate(
    replica: &Arc<LocalReplica>,
    rings: &Arc<ActiveRings>,
    command: Command,
    attempt: PreparedAttempt,
    deadline: Deadline,
) -> Result<QuorumWrite, Failure> {
    let (operation, rings) = &replica.cluster.rings.begin_operation(rings);
    let candidates = replica.cluster.put_candidates(rings, &command.key);
    let mut guard = FinishOnDrop(None);
    let write = guard.0.insert(RunningPut {
        machine: PutCoordinator::new(command.quorum, rings.me().clone(), candidates),
        replica: Arc::clone(replica),
        operation: Arc::clone(operation),
        rings: Arc::clone(rings),
        command,
        preassigned: attempt.preassigned,
        increment_guard: attempt.guard,
        prepared: None,
        receipt: None,
        replaced: None,
        value: None,
        confirmed_by: Vec::new(),
        may_have_other_attempt: attempt.may_have_other_attempt,
        notification: PendingNotification::default(),
        is_local_hint: false,
        running: SmallTaskSet::new(),
        deadline,
    });
    let mut effects = Vec::new();
    write.machine.step(PutEvent::Start, &mut effects);
    let outcome = write.run_until_reply(effects).await?;
    let served_by = ServedBy {
        fallbacks_counted: outcome.fallbacks_counted,
        ..rings.served_by(&write.command.quorum, outcome.acks)
    };
    let context = write.prepared.as_ref().map(|(context, _)| context.clone());
    replica.metrics.fallbacks_counted(outcome.fallbacks_counted);
    let is_fresh = write.confirmed_by.len() as u32 + 1 >= write.command.quorum.r;
    mutant!("UpdateReturnsLocalValue", let is_fresh = true);
    let value = write.value.take().filter(|_| is_fresh);
    finish(&write.command, context, outcome, served_by, value)
}

/// Moves the write to a task of its own when the request ends, whether by a reply or a cancellation. The
/// `Option` exists only so that `drop` can take the write.
struct FinishOnDrop(Option<RunningPut>);

impl Drop for FinishOnDrop {
    fn drop(&mut self) {
        if let Some(write) = self.0.take()
            && write.has_pending_work()
        {
            tokio::spawn(write.follow_up());
        }
    }
}

/// The state of a write in progress.
struct RunningPut {
    replica: Arc<LocalReplica>,
    command: Command,
    /// A write whose dot (version ID) was assigned in advance, by a conditional write or an earlier attempt.
    /// Taken when the local write starts.
    preassigned: Option<Box<VersionedWrite>>,
    increment_guard: Option<Box<IncrementGuard>>,
    machine: PutCoordinator,
    /// Registers the write as in flight. Ring transitions wait until this guard is dropped.
    operation: Arc<OperationGuard>,
    rings: Arc<ActiveRings>,
    /// The reply's context and the encoded delta, once the local replica has assigned the dot.
    prepared: Option<(Seen, Bytes)>,
    /// The receipt for the replicas to log, once the dot is known.
    receipt: Option<Receipt>,
    /// The local replica's previous record, if the write supersedes it completely.
    replaced: Option<RecordSummary>,
    /// The resulting CRDT value, if the client requested it and this node counts towards a read quorum.
    value: Option<ResultingValue>,
    /// The other primaries that have no writes beyond `value`.
    confirmed_by: Vec<MemberId>,
    may_have_other_attempt: bool,
    /// Registers the write for replication to other regions, from the time at which it has its dot.
    notification: PendingNotification,
    /// True if this node stores the write as a hint, which other regions cannot pull.
    is_local_hint: bool,
    /// The local write and the in-flight writes to peers.
    running: SmallTaskSet<PutInput>,
    deadline: Deadline,
}

impl RunningPut {
    fn has_pending_work(&self) -> bool {
        self.machine.is_waiting() || !self.running.is_empty()
    }

    async fn run_until_reply(&mut self, mut effects: Vec<PutEffect>) -> Result<WriteOutcome, Failure> {
        let mut expired = pin!(self.deadline.reached());
        loop {
            while !effects.is_empty() {
                if let Some(outcome) = self.execute_effects(&mut effects) {
                    return Ok(outcome);
                }
            }
            let input = tokio::select! {
                Some(input) = self.running.next() => input,
                () = &mut expired => PutInput::Event(PutEvent::DeadlineReached),
            };
            self.on_input(input, &mut effects)?;
        }
    }

    /// Completes the in-flight replica writes after the reply or a cancellation, and uses fallback nodes for
    /// primaries that fail during that time. Runs for at most [`FOLLOW_UP_TIMEOUT_FACTOR`] peer timeouts.
    async fn follow_up(mut self) {
        let deadline = Deadline::after(self.replica.cluster.peers.call_timeout() * FOLLOW_UP_TIMEOUT_FACTOR);
        let mut expired = pin!(deadline.reached());
        let mut effects = Vec::new();
        loop {
            // The last response may have been a failure, whose fallback write has not been sent yet.
            while !effects.is_empty() {
                self.execute_effects(&mut effects);
            }
            let input = tokio::select! {
                input = self.running.next() => input,
                () = &mut expired => None,
            };
            let Some(input) = input else { return };
            // The local writer rejected the write, so there is nothing to follow up.
            if self.on_input(input, &mut effects).is_err() {
                return;
            }
        }
    }

    /// Feeds an event to the state machine. Fails if the local writer rejected the write.
    fn on_input(&mut self, input: PutInput, effects: &mut Vec<PutEffect>) -> Result<(), Failure> {
        let event = match input {
            PutInput::Prepared {
                context,
                delta,
                receipt,
                replaced,
                value,
                committed,
            } => {
                self.prepared = Some((context, delta));
                self.notification = self.replica.cluster.regions.begin_write();
                (self.receipt, self.replaced, self.value) = (receipt, replaced, value);
                if let Some(receipt) = receipt.filter(|_| self.may_have_other_attempt) {
                    self.replica.remember_retry(&self.command.key, receipt);
                }
                self.running.push(committed);
                PutEvent::LocalPrepared
            }
            PutInput::Rejected(failure) => return Err(failure.not_applied()),
            PutInput::Peer {
                member,
                result,
                is_complete,
                sent_under,
                newer,
            } => {
                if sent_under != self.rings.newest()
                    || newer.is_some_and(|newer| self.resend(&newer, effects))
                {
                    return Ok(());
                }
                if is_complete && !self.confirmed_by.contains(&member) {
                    self.confirmed_by.push(member.clone());
                }
                PutEvent::PeerDone { member, result }
            }
            PutInput::Event(event) => {
                if matches!(event, PutEvent::LocalDone(_)) {
                    self.increment_guard.take_if(|guard| guard.on_local_done());
                }
                if matches!(event, PutEvent::LocalDone(Ok(_))) && !self.is_local_hint {
                    let notification = std::mem::take(&mut self.notification);
                    self.replica
                        .cluster
                        .regions
                        .on_write_stored(notification, &self.command.key);
                }
                event
            }
        };
        self.machine.step(event, effects);
        Ok(())
    }

    /// Resends the write under newer rings, with the same dot. Returns false if that is not possible.
    fn resend(&mut self, newer: &Arc<ActiveRings>, effects: &mut Vec<PutEffect>) -> bool {
        let (operation, newer) = self.replica.cluster.rings.begin_operation(newer);
        let candidates = self.replica.cluster.put_candidates(&newer, &self.command.key);
        let is_resent = newer.has_same_base_ring(&self.rings) && self.machine.resend(candidates, effects);
        if is_resent {
            (self.operation, self.rings) = (operation, newer);
        }
        is_resent
    }

    /// Executes the pending effects, which may queue new effects. Returns the outcome if one of the effects
    /// is the reply.
    fn execute_effects(&mut self, effects: &mut Vec<PutEffect>) -> Option<WriteOutcome> {
        let mut outcome = None;
        for effect in std::mem::take(effects) {
            match effect {
                PutEffect::WriteLocal { hint_for } => self.write_local(hint_for),
                PutEffect::Send { member, hint_for } => self.send(member, hint_for, effects),
                PutEffect::Recheck { member } => self.recheck(member, effects),
                PutEffect::Reply(reply) => {
                    self.increment_guard.take_if(|guard| guard.on_decided());
                    outcome = Some(reply);
                }
            }
        }
        outcome
    }

    fn send(&mut self, member: MemberId, hint_for: Option<MemberId>, effects: &mut Vec<PutEffect>) {
        mutant!(
            "HintCountedTwice",
            if hint_for.is_some() {
                let result = Ok(Ack { durable: true });
                return self.machine.step(PutEvent::PeerDone { member, result }, effects);
            }
        );
        if let (Some(to), Some((_, delta))) = (
            self.replica.cluster.membership.destination(&member),
            &self.prepared,
        ) {
            let delta = delta.clone();
            // Stamp the request with the rings that this write uses: a member that pulls data for a newer
            // ring must be able to detect that the write was not routed by that ring.
            self.write_to(self.rings.stamp_header(to), delta, hint_for);
            return;
        }
        let result = Err(UNKNOWN_ADDRESS);
        self.machine.step(PutEvent::PeerDone { member, result }, effects);
    }

    fn recheck(&mut self, member: MemberId, effects: &mut Vec<PutEffect>) {
        let (Some(to), Some((_, delta))) = (
            self.replica.cluster.membership.destination(&member),
            &self.prepared,
        ) else {
            let result = Err(UNKNOWN_ADDRESS);
            return self.machine.step(PutEvent::PeerDone { member, result }, effects);
        };
        let (to, delta, remaining) = (
            self.rings.stamp_header(to),
            delta.clone(),
            self.deadline.remaining(),
        );
        let (key, options) = (self.command.key.clone(), self.write_options(None));
        let (replica, rings) = (Arc::clone(&self.replica), Arc::clone(&self.rings));
        self.running.push(Box::pin(async move {
            let write = |timeout| {
                replica
                    .cluster
                    .peers
                    .write_within(&to, &key, delta.clone(), options.clone(), timeout)
            };
            let result = recheck(&replica.cluster, &to, remaining, write).await;
            peer_result(&replica.cluster, &rings, member, result).await
        }));
    }

    /// Starts the local write: the writer assigns the dot, then commits. The dot may be replicated before the
    /// commit, because a node that loses the dot in a crash restarts with a new incarnation.
    fn write_local(&mut self, hint_for: Option<MemberId>) {
        self.is_local_hint = hint_for.is_some();
        if let Some(preassigned) = self.preassigned.take() {
            self.write_preassigned(*preassigned, hint_for);
            return;
        }
        let (intent, write_id) = (self.command.intent(&self.replica), self.command.write_id());
        let is_typed = matches!(self.command.change, WriteEffect::Typed(..));
        let has_op_id = self.command.op_id.is_some();
        let returned = self.returned_value();
        let client_context = self.command.context.clone().unwrap_or_default();
        let (key, sync) = (self.command.key.clone(), self.command.quorum.dw > 0);
        // Wait at most half of the remaining time for earlier updates of the key. The other half is for
        // computing and replicating the write.
        let (replica, wait) = (Arc::clone(&self.replica), self.deadline.remaining() / 2);
        self.running.push(Box::pin(async move {
            let write = match replica
                .prepare(&key, intent, write_id, hint_for, sync, wait)
                .await
            {
                Ok(write) => write,
                Err(error) => return local_result(&key, Err(error)),
            };
            let prepared = &write.prepared;
            if is_typed && has_op_id && prepared.dot.counter > crdt::OP_IDS_MAX as u64 {
                Limit::OpIds.record();
            }
            let mut context = reply_context(&client_context, prepared.dot, &prepared.delta, is_typed);
            mutant!(
                "MergedContextReply",
                if let Ok(Some(stored)) = replica.records.load(&key).await {
                    context.union(stored.seen());
                }
            );
            let (delta, receipt, replaced) = (prepared.delta.encode(), prepared.receipt, prepared.replaced);
            let value = resulting_value(&replica, &key, returned, &prepared.delta).await;
            let committed = Box::pin(async move {
                let committed = replica.commit(&key, write).await;
                let ack = committed.map(|committed| Ack {
                    durable: committed.durable,
                });
                local_result(&key, ack)
            });
            PutInput::Prepared {
                context,
                delta,
                receipt,
                replaced,
                value,
                committed,
            }
        }));
    }

    /// Starts the local write of a delta that already has its dot. The dot is sent to other replicas only
    /// after the local commit.
    fn write_preassigned(&mut self, write: VersionedWrite, hint_for: Option<MemberId>) {
        let VersionedWrite { dot, delta, context } = write;
        let receipt = self.command.write_id().map(|id| Receipt { id, dot: Some(dot) });
        let (key, replica) = (self.command.key.clone(), Arc::clone(&self.replica));
        let returned = self.returned_value();
        let sync = self.command.quorum.dw > 0 || replica.config.durability.mode == DurabilityMode::OneOfN;
        self.running.push(Box::pin(async move {
            let committed = replica
                .apply(&key, delta.clone(), receipt, None, hint_for, sync)
                .await;
            let ack = committed.map(|committed| Ack {
                durable: committed.durable,
            });
            if ack.is_err() {
                return local_result(&key, ack);
            }
            PutInput::Prepared {
                context,
                value: resulting_value(&replica, &key, returned, &delta).await,
                delta: delta.encode(),
                receipt,
                replaced: None,
                committed: Box::pin(async move { local_result(&key, ack) }),
            }
        }));
    }

    /// Returns the type of the value to return and the time at which to evaluate it. Returns `None` if the
    /// reply has no value, or needs a get because the replicas of this write do not form a read quorum.
    fn returned_value(&self) -> Option<(DataType, u64)> {
        let data_type = self.command.reply_type()?;
        let is_readable = !self.is_local_hint
            && !self.rings.layouts().in_transition()
            && self.replica.has_complete_record(&self.rings, &self.command.key);
        is_readable.then(|| (data_type, self.command.as_of_ms(&self.replica)))
    }

    fn write_options(&self, hint_for: Option<MemberId>) -> ReplicaWriteOptions {
        ReplicaWriteOptions {
            may_have_other_attempt: self.may_have_other_attempt,
            checks_completeness: self.value.is_some() && hint_for.is_none(),
            sync: self.command.quorum.dw > 0,
            hint_for,
            receipt: self.receipt,
            replaced: self.replaced,
        }
    }

    /// Starts to send the write's encoded `delta` to a peer. With `hint_for`, the peer stores it as a hint
    /// for that member.
    fn write_to(&mut self, to: Destination, delta: Bytes, hint_for: Option<MemberId>) {
        let (key, options) = (self.command.key.clone(), self.write_options(hint_for));
        let (replica, rings) = (Arc::clone(&self.replica), Arc::clone(&self.rings));
        self.running.push(Box::pin(async move {
            let peers = &replica.cluster.peers;
            let result = peers
                .write_within(&to, &key, delta, options, peers.call_timeout())
                .await;
            peer_result(&replica.cluster, &rings, to.member, result).await
        }));
    }
}

/// Converts the result of a replica write that was routed by `rings` into an input for the running put. If
/// the peer rejected those rings as outdated, first waits for newer ones.
async fn peer_result(
    cluster: &Cluster,
    rings: &ActiveRings,
    member: MemberId,
    result: Result<WriteResponse, ReplicaFailure>,
) -> PutInput {
    PutInput::Peer {
        newer: cluster.wait_for_newer_rings(rings, &result).await,
        member,
        is_complete: result.as_ref().is_ok_and(|response| response.is_complete),
        result: result.map(|WriteResponse { durable, .. }| Ack { durable }),
        sent_under: rings.newest(),
    }
}

/// A CRDT's value after an update, and its expiry in Unix milliseconds, which is 0 if it never expires.
type ResultingValue = (ValueView, u64);

/// Returns the value that a CRDT update has produced, if the reply includes it. The delta holds the whole
/// value.
async fn resulting_value(
    replica: &LocalReplica,
    key: &DataKey,
    returned: Option<(DataType, u64)>,
    delta: &KeyState,
) -> Option<ResultingValue> {
    let ((data_type, now_ms), cost, delta) = (returned?, delta.value_bytes(), delta.clone());
    let expiries = delta
        .live(now_ms)
        .into_iter()
        .map(|(_, sibling)| sibling.finite_expiry_ms());
    let expires_at_ms = expiries.max_by_key(|at_ms| at_ms.unwrap_or(u64::MAX)).flatten();
    let view = move || {
        (
            crdt::resolve(data_type, &delta, now_ms).view(),
            expires_at_ms.unwrap_or(0),
        )
    };
    offload::decode(&replica.records, key, cost, view).await.ok()
}

fn local_result(key: &DataKey, result: Result<Ack, WriteError>) -> PutInput {
    let error = match result {
        Ok(ack) => return PutInput::Event(PutEvent::LocalDone(Ok(ack))),
        Err(error) => error,
    };
    let reject = |reason, cause: String| {
        let message = format!(
            "the put of the key with hash {} was rejected: {cause}",
            key.hash()
        );
        PutInput::Rejected(Failure::new(reason, message))
    };
    match error {
        WriteError::Refused(cause) => reject(Reason::TooManySiblings, cause.to_string()),
        WriteError::TypedRefused(cause) => reject(Reason::from(&cause), cause.to_string()),
        WriteError::Overloaded => reject(
            Reason::Overloaded,
            "this node's write queue is full; try another node".to_owned(),
        ),
        WriteError::KeyBusy => reject(Reason::Overloaded, error.to_string()),
        WriteError::DiskFull { .. } | WriteError::SizeLimitReached => {
            reject(Reason::DiskFull, error.to_string())
        }
        error => {
            tracing::warn!(key_hash = %key.hash(), %error, "the local write failed");
            PutInput::Event(PutEvent::LocalDone(Err(ReplicaFailure {
                sent: matches!(error, WriteError::Storage(_)),
                kind: FailureKind::Storage,
            })))
        }
    }
}

fn finish(
    command: &Command,
    context: Option<Seen>,
    outcome: WriteOutcome,
    served_by: ServedBy,
    value: Option<ResultingValue>,
) -> Result<QuorumWrite, Failure> {
    let reported = v1::WriteOutcome {
        state: v1::write_outcome::State::Applied.into(),
        acks: outcome.acks,
        primaries: outcome.primaries,
        durable: outcome.durable,
        fallbacks_counted: outcome.fallbacks_counted,
        zones: outcome.zones,
    };
    match (outcome.failure, context) {
        (None, Some(context)) => Ok(QuorumWrite {
            context,
            outcome: reported,
            served_by,
            value,
        }),
        (failure, _) => Err(write_failure(command, failure.as_ref(), outcome.state).with_acks(reported)),
    }
}

fn write_failure(command: &Command, failure: Option<&WriteFailure>, state: WriteState) -> Failure {
    let reason = match failure {
        Some(WriteFailure::TimedOut { .. }) => Reason::WriteTimedOut,
        _ => Reason::QuorumNotMet,
    };
    let cause = match failure {
        Some(cause @ (WriteFailure::TimedOut { failed, .. } | WriteFailure::QuorumNotMet { failed, .. })) => {
            format!("{cause}{}", format_failed_replicas(failed))
        }
        Some(cause) => cause.to_string(),
        None => "the write ended before it was assigned a version".to_owned(),
    };
    let advice = match state {
        WriteState::NotApplied => "nothing was sent or stored: it is safe to retry",
        _ => "some replicas may have stored the write: retry with the same op id",
    };
    let hash = command.key.hash();
    let message = format!("failed to write the key with hash {hash}: {cause}; {advice}");
    Failure::new(reason, message).with_state(state)
}
