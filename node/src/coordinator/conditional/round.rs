//! Drives a [`Round`]: sends its requests for promises and votes, and feeds the responses back.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_core::{
    conditional::{Ballot, Observation, Preempted, Round, RoundEffect, RoundEvent, RoundFailure},
    coordinator::{FailureKind, ReplicaFailure},
    quorum::Quorum,
    types::MemberId,
    version::{KeyState, WriteId},
};
use dynamo_storage::DataKey;

use crate::{
    cluster::{ActiveRings, OperationGuard, regions::PendingNotification},
    coordinator::{
        Coordinator, UNKNOWN_ADDRESS, retry::receipt_reads::ReceiptReader, task_set::SmallTaskSet,
    },
    deadline::Deadline,
    failure::Reason,
    replica::LocalReplica,
    telemetry::timeline::{self, WaitCause},
};

/// A round in progress. When it is dropped, its outstanding requests continue in the background, so that slow
/// primaries also receive the proposal.
pub(super) struct RoundDriver<'a> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) rings: &'a Arc<ActiveRings>,
    pub(super) key: &'a DataKey,
    pub(super) ballot: Ballot,
    pub(super) machine: Round,
    /// Registers the round as in flight. Ring transitions wait until this guard is dropped.
    pub(super) operation: Arc<OperationGuard>,
    /// The timeout of each request to a peer.
    pub(super) timeout: Duration,
    pub(super) deadline: Deadline,
    pub(super) running: SmallTaskSet<RoundEvent>,
    pub(super) proposal: ProposalProgress,
}

/// The state of a round's proposal, as far as replication to other regions depends on it.
#[derive(Default)]
pub(super) struct ProposalProgress {
    notification: PendingNotification,
    is_sent: bool,
    /// True once a majority has voted for the proposal.
    is_chosen: bool,
    is_stored_locally: bool,
}

impl ProposalProgress {
    fn on_event(&mut self, me: &MemberId, event: &RoundEvent) {
        self.is_stored_locally |= matches!(event, RoundEvent::VoteDone(member, Ok(Ok(()))) if member == me);
    }
}

impl RoundDriver<'_> {
    /// Collects a majority of promises, with the key's record and the receipt of `write_id`.
    pub(super) async fn read(&mut self, write_id: Option<WriteId>) -> Result<Box<Observation>, RoundFailure> {
        let mut effect = self.machine.step(RoundEvent::Start);
        loop {
            match effect {
                Some(RoundEffect::Read(members)) => {
                    let reader = ReceiptReader::new(
                        self.coordinator,
                        self.rings,
                        self.key,
                        Some(self.ballot),
                        write_id,
                    );
                    for member in members {
                        let (reader, timeout) = (Arc::clone(&reader), self.timeout);
                        self.running.push(Box::pin(async move {
                            let result = reader.read(&member, timeout).await;
                            RoundEvent::ReadDone(member, result)
                        }));
                    }
                }
                Some(RoundEffect::Decide(observation)) => return Ok(observation),
                Some(RoundEffect::Failed(failure)) => return Err(failure),
                _ => {}
            }
            effect = Some(self.next_effect().await);
        }
    }

    /// Collects a majority of votes for `proposal`, which must also satisfy `quorum` if there is one.
    pub(super) async fn propose(
        &mut self,
        proposal: &KeyState,
        quorum: Option<Quorum>,
    ) -> Result<(), RoundFailure> {
        self.proposal.is_sent = true;
        self.proposal.notification = self.coordinator.cluster.regions.begin_write();
        let mut effect = self.machine.step(RoundEvent::Propose(quorum));
        loop {
            match effect {
                Some(RoundEffect::Vote(members)) => {
                    let encoded = proposal.encode();
                    for member in members {
                        self.request_vote(member, proposal, &encoded);
                    }
                }
                Some(RoundEffect::Chosen) => {
                    self.proposal.is_chosen = true;
                    return Ok(());
                }
                Some(RoundEffect::Failed(failure)) => return Err(failure),
                _ => {}
            }
            effect = Some(self.next_effect().await);
        }
    }

    async fn next_effect(&mut self) -> RoundEffect {
        let mut expired = pin!(self.deadline.reached());
        loop {
            // A response must not count after the deadline: recovery assumes that no request still relies on
            // a lost disk by then.
            let event = tokio::select! {
                biased;
                () = &mut expired => RoundEvent::DeadlineReached,
                Some(event) = self.running.next() => event,
            };
            self.proposal.on_event(self.rings.me(), &event);
            if let Some(effect) = self.machine.step(event) {
                return effect;
            }
        }
    }

    fn request_vote(&mut self, member: MemberId, proposal: &KeyState, encoded: &Bytes) {
        let (replica, key, round) = (
            Arc::clone(&self.coordinator.replica),
            self.key.clone(),
            self.ballot.round,
        );
        if member == *self.rings.me() {
            let proposal = proposal.clone();
            return self.running.push(Box::pin(async move {
                RoundEvent::VoteDone(member, vote_locally(&replica, &key, proposal, round).await)
            }));
        }
        let to = replica
            .cluster
            .membership
            .destination(&member)
            .map(|to| self.rings.stamp_header(to));
        let (encoded, timeout) = (encoded.clone(), self.timeout);
        self.running.push(Box::pin(async move {
            let result = match to {
                Some(to) => {
                    replica
                        .cluster
                        .peers
                        .vote(&to, &key, encoded, round, timeout)
                        .await
                }
                None => Err(UNKNOWN_ADDRESS),
            };
            RoundEvent::VoteDone(member, result)
        }));
    }
}

impl Drop for RoundDriver<'_> {
    fn drop(&mut self) {
        // Other regions pull from this node, so they are notified only once its own vote has finished. Any
        // other proposal may still take effect, and is left to anti-entropy.
        let (cluster, key) = (Arc::clone(&self.coordinator.cluster), self.key.clone());
        let notify_regions = move |proposal: ProposalProgress| {
            if proposal.is_chosen && proposal.is_stored_locally {
                cluster.regions.on_write_stored(proposal.notification, &key);
            }
        };
        let mut proposal = std::mem::take(&mut self.proposal);
        if self.running.is_empty() {
            return notify_regions(proposal);
        }
        let mut running = std::mem::replace(&mut self.running, SmallTaskSet::new());
        let (operation, me) = (Arc::clone(&self.operation), self.rings.me().clone());
        let timeout = self.timeout;
        tokio::spawn(async move {
            if proposal.is_sent {
                while let Some(event) = running.next().await {
                    proposal.on_event(&me, &event);
                }
            } else {
                // The local read has no timeout, so a hung disk would keep a task for every round.
                let reads = async { while running.next().await.is_some() {} };
                let _ = Box::pin(tokio::time::timeout(2 * timeout, reads)).await;
            }
            drop(operation);
            notify_regions(proposal);
        });
    }
}

async fn vote_locally(
    replica: &LocalReplica,
    key: &DataKey,
    proposal: KeyState,
    round: u32,
) -> Result<Result<(), Preempted>, ReplicaFailure> {
    let _wait = timeline::wait_for(WaitCause::Disk);
    replica.vote(key, proposal, round).await.map_err(|failure| {
        let (sent, kind) = match failure.reason {
            Reason::StaleRing => (false, FailureKind::StaleEpoch),
            Reason::DiskFull => (false, FailureKind::DiskFull),
            Reason::Overloaded => (false, FailureKind::Overloaded),
            _ => (true, FailureKind::Storage),
        };
        ReplicaFailure { sent, kind }
    })
}
