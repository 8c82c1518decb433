//! Tombstone garbage collection and version vector truncation. Paper: §4.4 (truncation).
//!
//! The protocol and its safety argument are in [`dynamo_core::gc`]. `scan` finds candidates, this file runs
//! the rounds, `responder` is the replica's side of a round, and `marks` drops stale marks.
//! `expired` frees disk space while rounds cannot succeed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    gc::{
        GcCoordinator, GcEffect, GcEvent, GcParticipants, GcProposal, GcReport, GcRound, GcTarget, GcVote,
        NodeCondition,
    },
    mutant,
    types::{MemberId, PartitionId},
    version::KeyState,
};
use dynamo_proto::peer;
use dynamo_storage::{DataKey, ScanLimit, StoreError, gc_schedule::DueRanges, read_store};
use tokio::sync::mpsc;

use self::responder::GcStep;
use super::regions::{self, gc::GcRegions};
use crate::{cluster::ActiveRings, replica::LocalReplica};

pub(crate) mod responder;

mod expired;
mod marks;
mod scan;

pub(crate) use marks::unmark;
pub(super) use scan::run;

/// Timeout of a tombstone garbage collection round, as a multiple of the peer timeout.
const ROUND_TIMEOUT_FACTOR: u32 = 20;
/// Timeout of a round in which other regions take part.
const REGIONS_ROUND_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum record bytes that a scan reads at once.
const PAGE_BYTES: usize = 4 << 20;

/// Reads the next page of at most `entries` records from `due`.
async fn read_due(
    replica: &LocalReplica,
    due: &mut DueRanges,
    entries: usize,
) -> Result<Vec<(DataKey, KeyState)>, StoreError> {
    let limit = ScanLimit {
        entries,
        bytes: PAGE_BYTES,
    };
    let mut ranges = std::mem::take(due);
    let (page, rest) = read_store(&replica.records.store, "scanning for garbage", move |store| {
        let page = ranges.read_page(store, limit)?;
        Ok((page, ranges))
    })
    .await?;
    *due = rest;
    Ok(page)
}

fn node_condition(replica: &LocalReplica, key: &DataKey) -> NodeCondition {
    let partition = replica
        .cluster
        .rings
        .active()
        .map(|rings| rings.partition_of(key));
    replica.gc_condition(partition.unwrap_or(PartitionId(0)))
}

struct GcCandidate {
    digest: u64,
    target: GcTarget,
    /// The encoded new state, if the record is truncated or compacted instead of being removed.
    replacement: Option<Bytes>,
}

async fn run_round(
    replica: &Arc<LocalReplica>,
    rings: &Arc<ActiveRings>,
    regions: Arc<GcRegions>,
    partition: PartitionId,
    candidates: BTreeMap<Bytes, GcCandidate>,
) -> GcReport {
    // The candidates were chosen under this ring. If it has been replaced, every replica rejects the round.
    let round = GcRound {
        epoch: rings.placement().ring().epoch(),
        id: clock::random_u64(),
    };
    // The step `known` of a ring transition waits for the end of the round.
    let _operation = replica.cluster.rings.begin_operation(rings);
    let proposals = candidates.iter().map(|(position, candidate)| GcProposal {
        position: position.clone(),
        digest: candidate.digest,
        target: candidate.target,
    });
    let mut participants = GcParticipants::for_partition(rings.layouts(), partition, rings.me());
    participants.primaries.extend(regions.by_id.keys().cloned());
    mutant!("GcByTimeOnly", {
        participants.primaries.retain(|member| member == rings.me());
        participants.members.retain(|member| member == rings.me());
    });
    mutant!("GcSkipsUnreachableMembers", {
        let (peers, members) = (&replica.cluster.peers, &mut participants.members);
        members.retain(|member| member == rings.me() || peers.is_reachable(member));
    });
    let mut machine = GcCoordinator::new(round, participants, proposals.collect());
    let (event_sender, mut events) = mpsc::channel(64);
    let timeout = if regions.by_id.is_empty() {
        replica.cluster.peers.call_timeout() * ROUND_TIMEOUT_FACTOR
    } else {
        REGIONS_ROUND_TIMEOUT
    };
    let run = RunningRound {
        regions,
        replica: Arc::clone(replica),
        partition,
        round,
        candidates: Arc::new(candidates),
        events: event_sender,
    };
    let deadline = tokio::time::Instant::now() + timeout;
    let mut effects = machine.step(GcEvent::Start);
    loop {
        for effect in std::mem::take(&mut effects) {
            if let GcEffect::Done(report) = effect {
                tracing::debug!(
                    partition = partition.0,
                    ?report,
                    "garbage collection round finished"
                );
                replica.metrics.gc.on_round(&report);
                return report;
            }
            run.perform(effect);
        }
        let event = tokio::select! {
            event = events.recv() => event.unwrap_or(GcEvent::DeadlineReached),
            () = tokio::time::sleep_until(deadline) => GcEvent::DeadlineReached,
        };
        effects = machine.step(event);
    }
}

struct RunningRound {
    regions: Arc<GcRegions>,
    replica: Arc<LocalReplica>,
    partition: PartitionId,
    round: GcRound,
    candidates: Arc<BTreeMap<Bytes, GcCandidate>>,
    events: mpsc::Sender<GcEvent>,
}

impl RunningRound {
    fn perform(&self, effect: GcEffect) {
        match effect {
            GcEffect::Agree { member, proposals } => self.send_step(member, GcStep::Agree, proposals),
            GcEffect::Prepare { member, proposals } => self.send_step(member, GcStep::Prepare, proposals),
            GcEffect::Commit { member, proposals } => self.send_step(member, GcStep::Commit, proposals),
            GcEffect::Clear { member } => self.send_step(member, GcStep::Clear, Vec::new()),
            GcEffect::Done(_) => {}
        }
    }

    /// Sends one step of the garbage collection round to a member, which may be this node, or to a region. A
    /// failed call is treated as an empty response.
    fn send_step(&self, member: MemberId, step: GcStep, proposals: Vec<GcProposal>) {
        let positions: Vec<Bytes> = proposals
            .iter()
            .map(|proposal| proposal.position.clone())
            .collect();
        let request = peer::ReapRequest {
            regions_digest: self.regions.digest,
            ..responder::build_request(self.partition, self.round, step, self.keys(step, proposals))
        };
        let region = self.regions.by_id.get(&member).cloned();
        let (replica, events) = (Arc::clone(&self.replica), self.events.clone());
        tokio::spawn(async move {
            let response = match region {
                Some((link, epoch)) => regions::gc::request(&replica, &link, epoch, request).await,
                None => call_member(&replica, &member, request).await,
            };
            let response = response.unwrap_or_default();
            let _ = events
                .send(response_to_event(member, step, &positions, &response))
                .await;
        });
    }

    fn keys(&self, step: GcStep, proposals: Vec<GcProposal>) -> Vec<peer::ReapKey> {
        let state_of = |position: &Bytes| {
            let replacement = self.candidates.get(position)?.replacement.as_ref()?;
            (step == GcStep::Commit).then(|| replacement.clone())
        };
        let key = |proposal: GcProposal| peer::ReapKey {
            state: state_of(&proposal.position).unwrap_or_default(),
            position: proposal.position,
            digest: proposal.digest,
            truncated: match proposal.target {
                GcTarget::Absent => None,
                GcTarget::Truncated(digest) => Some(digest),
            },
        };
        proposals.into_iter().map(key).collect()
    }
}

pub(super) async fn call_member(
    replica: &LocalReplica,
    member: &MemberId,
    mut request: peer::ReapRequest,
) -> Option<peer::ReapResponse> {
    if replica
        .cluster
        .membership
        .me()
        .is_some_and(|me| me.member == *member)
    {
        return responder::serve(replica, request).await.ok();
    }
    let to = replica.cluster.membership.destination(member)?;
    request.header = Some(to.header());
    tokio::time::timeout(Duration::from_secs(10), replica.cluster.peers.gc(&to, request))
        .await
        .ok()?
        .ok()
}

fn response_to_event(
    member: MemberId,
    step: GcStep,
    positions: &[Bytes],
    response: &peer::ReapResponse,
) -> GcEvent {
    let votes = || -> BTreeMap<Bytes, GcVote> {
        let received = response.opinions().map(responder::vote_from_proto);
        positions.iter().cloned().zip(received).collect()
    };
    match step {
        GcStep::Agree => GcEvent::Agreed {
            member,
            votes: votes(),
        },
        GcStep::Prepare => GcEvent::Prepared {
            member,
            votes: votes(),
        },
        GcStep::Clear => GcEvent::Cleared {
            member,
            result: match responder::vote_from_proto(response.clear()) {
                GcVote::Rejects(rejection) => Err(rejection),
                GcVote::Agrees { .. } | GcVote::AtTarget => Ok(()),
            },
        },
        GcStep::Commit => {
            let is_committed = |(_, vote): &(Bytes, GcVote)| !matches!(vote, GcVote::Rejects(_));
            let positions: BTreeSet<Bytes> = votes()
                .into_iter()
                .filter(is_committed)
                .map(|(key, _)| key)
                .collect();
            GcEvent::Committed { member, positions }
        }
    }
}
