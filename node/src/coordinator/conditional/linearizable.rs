//! Coordinates a conditional operation: runs rounds under the key's lock until one succeeds.

use std::{sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{
    conditional::{
        self, AfterRound, Ballot, Observation, Preempted, RING_PAUSE_MS, Round, RoundFailure, RoundRetries,
    },
    coordinator::{FailedReplica, WriteState},
    quorum::Quorum,
    regions::Roster,
    retry::Attempt,
};
use tokio::time::{Instant, sleep};

use super::{
    CheckedRequest, Origin,
    plan::{Planner, RoundPlan},
    round::{ProposalProgress, RoundDriver},
};
use crate::{
    cluster::{ActiveRings, OperationGuard},
    coordinator::{
        Coordinator, format_failed_replicas, key_locks::timeout_failure, offload, read::late_attempts,
        task_set::SmallTaskSet,
    },
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::conditional::ConditionalReply,
};

/// Executes a conditional operation on this node.
///
/// # Errors
/// The failure's state reports whether a write may have been applied.
pub(super) async fn run_rounds(
    coordinator: &Arc<Coordinator>,
    checked: &Arc<CheckedRequest>,
    attempt: Attempt,
    origin: Origin,
    deadline: Deadline,
) -> Result<ConditionalReply, Failure> {
    let mut operation = RunningOperation {
        coordinator,
        checked,
        origin,
        deadline,
        started: Instant::now(),
        round_started: Instant::now(),
        backoff_ms: None,
        retries: RoundRetries::new(attempt),
    };
    let _key_lock = coordinator.key_locks.acquire(&checked.key, deadline).await?;
    loop {
        match operation.run_round().await {
            Ok(Some(reply)) => return Ok(reply),
            Ok(None) => {}
            Err(failure) => {
                let rounds = operation.retries.attempts().state();
                return Err(match failure.state {
                    Some(_) => failure.after(rounds),
                    // Only a proposal can store the write, and `retries` has recorded every failed one.
                    None => failure.with_state(rounds),
                });
            }
        }
    }
}

struct RunningOperation<'a> {
    coordinator: &'a Arc<Coordinator>,
    checked: &'a Arc<CheckedRequest>,
    origin: Origin,
    deadline: Deadline,
    started: Instant,
    round_started: Instant,
    /// The pause before the next round. A failed round is dropped first, so that its requests continue.
    backoff_ms: Option<u64>,
    retries: RoundRetries,
}

impl<'a> RunningOperation<'a> {
    /// Runs one round. Returns `None` if the operation must start over.
    async fn run_round(&mut self) -> Result<Option<ConditionalReply>, Failure> {
        if let Some(backoff_ms) = self.backoff_ms.take() {
            sleep(Duration::from_millis(backoff_ms)).await;
        }
        let (coordinator, checked) = (self.coordinator, self.checked);
        let (replica, key, policy) = (&coordinator.replica, &checked.key, &checked.policy);
        let partition = *replica.rings_for_read()?.partition_range_of(key).start();
        let ballot = self.acquire_ballot(partition).await?;
        self.round_started = Instant::now();
        let (operation, rings) = coordinator
            .cluster
            .rings
            .begin_operation(&replica.rings_for_read()?);
        rings.read_placement()?;
        let (read_quorum, write_quorum) = checked.quorums(&self.coordinator.replica, &rings)?;
        let mut round = self.start_round(&rings, operation, ballot, &read_quorum)?;
        let stamp = conditional::stamp(policy.conflict, replica.stamp());
        let mut observation = match self.observe(&mut round, partition).await {
            Ok(observation) => observation,
            Err(failure) => return self.on_failure(partition, ballot, failure).await.map(|()| None),
        };
        if observation.may_have_late_attempt() {
            let quorum = replica.widen(&rings, key.bucket(), rings.quorum_of(policy)?);
            let hide = late_attempts::hide_observed(
                coordinator,
                &rings,
                key,
                quorum,
                &mut observation,
                self.deadline,
            );
            Box::pin(hide).await?;
        }
        coordinator
            .cluster
            .clock
            .now()
            .check_expiry(observation.record.as_ref())?;

        let cost = offload::decode_cost(policy, observation.record.as_ref());
        let planner = Planner {
            coordinator: Arc::clone(coordinator),
            checked: Arc::clone(checked),
            rings: Arc::clone(&rings),
            served_by: rings.served_by(&read_quorum, round.machine.acks().0),
            attempt: self
                .retries
                .attempts()
                .next(self.started.elapsed().as_millis() as u64),
            partition,
            ballot,
            stamp,
            now_ms: coordinator.cluster.clock.expired_until_ms(),
            observation,
        };
        let plan = offload::decode(&replica.records, key, cost, move || planner.plan()).await;
        let Some(mut plan) = plan.flatten()? else {
            return Ok(None);
        };
        match self
            .execute_plan(&mut round, partition, &mut plan, write_quorum)
            .await
        {
            Ok(()) => Ok(plan.reply),
            Err(failure) => self.on_failure(partition, ballot, failure).await.map(|()| None),
        }
    }

    /// Selects the voters and the timeout of a round. A forwarded operation fails if too few voters are
    /// reachable, so that its sender can try another coordinator.
    fn start_round<'r>(
        &mut self,
        rings: &'r Arc<ActiveRings>,
        operation: Arc<OperationGuard>,
        ballot: Ballot,
        read_quorum: &Quorum,
    ) -> Result<RoundDriver<'r>, Failure>
    where
        'a: 'r,
    {
        let (coordinator, key) = (self.coordinator, &self.checked.key);
        let machine = Round::new(
            ballot,
            self.checked.voters(&coordinator.replica, rings)?,
            read_quorum.r,
        )
        .in_region(coordinator.cluster.head_region());
        let has_quorum = machine.has_reachable_quorum();
        if !has_quorum && self.origin == Origin::Peer {
            return Err(self.failure(Reason::QuorumNotMet, &[]));
        }
        let is_last = self.retries.on_round_started(has_quorum);
        let peer_timeout = coordinator.cluster.peers.call_timeout();
        Ok(RoundDriver {
            coordinator,
            rings,
            key,
            ballot,
            machine,
            operation,
            timeout: if is_last {
                peer_timeout.max(self.deadline.remaining())
            } else {
                peer_timeout
            },
            deadline: self.deadline,
            running: SmallTaskSet::new(),
            proposal: ProposalProgress::default(),
        })
    }

    /// Reads the key from a majority, and fails if its revision is higher than the ballot has proposed.
    async fn observe(
        &self,
        round: &mut RoundDriver<'_>,
        partition: u64,
    ) -> Result<Box<Observation>, RoundFailure> {
        let write_id = self.checked.write.as_ref().map(|write| write.id);
        let mut observation = round.read(write_id).await?;
        let ballots = self.coordinator.conditional.ballots.lock();
        ballots
            .review(partition, &mut observation, clock::monotonic_ms())
            .map_err(|Preempted(round)| RoundFailure::Preempted(round))?;
        Ok(observation)
    }

    /// Collects the votes for the plan's proposal, if it has one, and adds their count to the plan's reply.
    async fn execute_plan(
        &mut self,
        round: &mut RoundDriver<'_>,
        partition: u64,
        plan: &mut RoundPlan,
        write_quorum: Quorum,
    ) -> Result<(), RoundFailure> {
        let is_write = matches!(plan.reply, Some(ConditionalReply::Written(_)));
        if let Some(proposal) = &plan.proposal
            && let Err(failure) = round.propose(proposal, is_write.then_some(write_quorum)).await
        {
            let may_be_stored = round.machine.may_be_stored();
            if is_write {
                self.retries
                    .on_write_proposal_failed(may_be_stored, plan.is_replay);
            }
            if may_be_stored && !matches!(failure, RoundFailure::Preempted(_)) {
                let mut ballots = self.coordinator.conditional.ballots.lock();
                ballots.abandon(partition, round.ballot);
            }
            return Err(failure);
        }
        if let Some(ConditionalReply::Written(reply)) = &mut plan.reply {
            let (acks, zones) = round.machine.acks();
            reply.report_votes(acks, zones, &write_quorum);
        }
        Ok(())
    }

    async fn acquire_ballot(&self, partition: u64) -> Result<Ballot, Failure> {
        let (coordinator, key) = (self.coordinator, &self.checked.key);
        let promised_round = || {
            // A region that was restored from snapshots has forgotten promises whose votes other regions
            // still hold.
            let cluster = &coordinator.cluster;
            let is_region =
                cluster.regions.has_links() || cluster.membership.roster.satisfies(Roster::is_linked);
            let floor = if is_region {
                conditional::round_at(cluster.clock.now_ms())
            } else {
                0
            };
            coordinator
                .replica
                .records
                .promises
                .lock()
                .round(key.hash())
                .max(floor)
        };
        loop {
            if self.deadline.remaining().is_zero() {
                return Err(timeout_failure(key));
            }
            let (ballots, now_ms) = (&coordinator.conditional.ballots, clock::monotonic_ms());
            let acquired = ballots
                .lock()
                .acquire(partition, promised_round, now_ms, clock::random_u64);
            match acquired {
                Ok(ballot) => return Ok(ballot),
                Err(pause_ms) => sleep(Duration::from_millis(pause_ms).min(self.deadline.remaining())).await,
            }
        }
    }

    /// Prepares the next round after a failed one, or returns the failure of the operation.
    async fn on_failure(
        &mut self,
        partition: u64,
        ballot: Ballot,
        failure: RoundFailure,
    ) -> Result<(), Failure> {
        let round_ms = self.round_started.elapsed().as_millis() as u64;
        let key_hash = self.checked.key.hash();
        tracing::debug!(%key_hash, ballot.round, round_ms, ?failure, "conditional round failed");
        let mut patience = self.deadline.remaining();
        if self.origin == Origin::Peer {
            // A node whose disk hangs cannot adopt a new ring, so the sender needs time for another coordinator.
            let peer_timeout = self.coordinator.cluster.peers.call_timeout();
            patience = patience.min(peer_timeout.saturating_sub(self.started.elapsed()));
        }
        match self.retries.on_round_failed(failure, patience.as_millis() as u64) {
            AfterRound::Retry => {}
            AfterRound::RaiseBallot(round) => {
                let (now_ms, random) = (clock::monotonic_ms(), clock::random_u64());
                let mut ballots = self.coordinator.conditional.ballots.lock();
                ballots.on_preempted(partition, ballot, round, now_ms, random);
                let remaining_ms = self.deadline.remaining().as_millis() as u64;
                self.backoff_ms = self.retries.on_round_preempted(round_ms, remaining_ms, random);
            }
            AfterRound::UpdateRing => {
                self.coordinator.cluster.wakeups.trigger_gossip();
                sleep(Duration::from_millis(RING_PAUSE_MS)).await;
            }
            AfterRound::Unavailable(failed) => return Err(self.failure(Reason::QuorumNotMet, &failed)),
            AfterRound::Recovering(failed) => {
                let mut failure = self.failure(Reason::QuorumNotMet, &failed);
                failure.is_final = true;
                return Err(failure);
            }
            AfterRound::TimedOut(failed) => return Err(self.failure(Reason::WriteTimedOut, &failed)),
        }
        Ok(())
    }

    fn failure(&self, reason: Reason, failed: &[FailedReplica]) -> Failure {
        let (operation, advice) = match (&self.checked.write, self.retries.attempts().state()) {
            (None, _) => ("linearizable get", "try again"),
            (Some(_), WriteState::NotApplied) => {
                ("conditional write", "this attempt wrote nothing: try again")
            }
            (Some(_), _) => (
                "conditional write",
                "it may still take effect: retry with the same op id",
            ),
        };
        let message = format!(
            "the {operation} of the key with hash {} needs a majority of the key's primaries, or more if its \
             quorum settings say so, but too few responded{}; {advice}",
            self.checked.key.hash(),
            format_failed_replicas(failed)
        );
        Failure::new(reason, message)
    }
}
