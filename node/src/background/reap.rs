//! Removes tombstones and shortens long histories, in two phases, when all members agree. Paper: §4.4
//! (truncation).
//!
//! From time to time the first primary of each partition reads the partition's records, and runs the core's
//! state machine for those that may be removed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use dynamo_core::{
    reap::{
        Opinion, ROUND_KEYS_MAX, ReapCoordinator, ReapEffect, ReapEvent, ReapMark, ReapParties, ReapProposal,
        ReapTarget, Round, removable,
    },
    types::{MemberId, PartitionId},
    version::KeyState,
};
use dynamo_proto::peer;
use futures::future::join_all;
use tokio::sync::mpsc;

use self::answers::ReapStep;
use super::Task;
use crate::{
    clock,
    node::{Node, RingsInUse},
    storage::{
        DataKey,
        keys::HashRange,
        look, records,
        writer::{Expected, Swap},
    },
};

pub(crate) mod answers;

/// A round takes at most this many times the time of one call.
const ROUND_CALLS: u32 = 20;
/// Records looked at in one go.
const PAGE_RECORDS: usize = 256;

/// Looks through a partition of which this node is the first primary, and removes what may go.
pub(crate) async fn partition(node: &Arc<Node>, in_use: &Arc<RingsInUse>, partition: PartitionId) {
    let mut after = None;
    loop {
        node.upkeep.wait_turn(Task::Reap, PAGE_RECORDS as u32, 0).await;
        let page = match node.page(partition, after.take(), PAGE_RECORDS).await {
            Ok(page) => page,
            Err(error) => {
                tracing::warn!(partition = partition.0, %error, "cannot look for tombstones");
                return;
            }
        };
        after = page.entries.last().map(|(key, _)| key.clone());
        let candidates = candidates(node, page.entries);
        if !candidates.is_empty() {
            round(node, in_use, partition, candidates).await;
        }
        if page.done || after.is_none() {
            return;
        }
    }
}

/// Drops the marks that stand no more, so that their records take part in exchanges again.
pub(super) async fn drop_stale(node: &Arc<Node>) {
    drop_marks(node, None, false).await;
}

/// Drops all marks, of a partition of the ring in use or of all records, durably. False if one may be left.
pub(crate) async fn unmark(node: &Arc<Node>, partition: Option<PartitionId>) -> bool {
    drop_marks(node, partition, true).await
}

async fn drop_marks(node: &Arc<Node>, partition: Option<PartitionId>, all: bool) -> bool {
    let Some(in_use) = node.rings.in_use() else {
        return false;
    };
    let ring = in_use.placement().ring();
    let hashes = partition.map_or(0..=u64::MAX, |partition| ring.range(partition));
    let mut range = HashRange::all(&hashes);
    let mut none_left = true;
    loop {
        let next = range.clone();
        let page = look(&node.records.store, "looking for marks", move |store| {
            records::marks(store, &next, PAGE_RECORDS)
        });
        let marks = match page.await {
            Ok(marks) => marks,
            Err(error) => {
                tracing::warn!(%error, "cannot look for marks of reaping");
                return false;
            }
        };
        let Some((last, _)) = marks.last() else {
            return none_left;
        };
        range = range.after(last);
        let dropped = marks
            .into_iter()
            .map(|(key, mark)| drop_mark(node, key, mark, all));
        none_left &= join_all(dropped).await.into_iter().all(|dropped| dropped);
    }
}

/// False if it could not be dropped, or still stands.
async fn drop_mark(node: &Arc<Node>, key: DataKey, mark: Bytes, all: bool) -> bool {
    let replica = match node.records.reap_replica(&key).await {
        Ok(replica) => replica,
        Err(error) => {
            tracing::warn!(key_hash = %key.hash(), %error, "cannot read a record that is marked");
            return false;
        }
    };
    let partition = node.rings.in_use().map(|in_use| in_use.partition_of(&key));
    let standing = node.standing(partition.unwrap_or(PartitionId(0)));
    let grace_ms = node.config.background.reap_grace_ms;
    // One that cannot be read stands for nothing.
    let is_stale = |mark: ReapMark| mark.is_stale(standing, replica.quiet_ms, grace_ms);
    if !all && !replica.mark.is_none_or(is_stale) {
        return false;
    }
    let Some(digest) = replica.digest else {
        // There is nothing that it could hide.
        return true;
    };
    let expected = Expected {
        digest,
        mark: Some(mark),
    };
    // Where something has arrived meanwhile, that has taken the mark away.
    let dropped = node.records.writer.swap(key, expected, Swap::Unmark, true).await;
    dropped.is_ok()
}

/// What may go of a page.
fn candidates(node: &Node, entries: Vec<(DataKey, KeyState)>) -> BTreeMap<Bytes, ReapCandidate> {
    let (wall_ms, retired) = (clock::wall_ms(), node.retired_actors());
    let actors_max = node.config.background.actors_max;
    let candidates = entries.into_iter().filter_map(|(key, state)| {
        let (target, replacement) = removable(&state, wall_ms, actors_max, &retired)?;
        let candidate = ReapCandidate {
            digest: state.digest(),
            target,
            replacement,
        };
        Some((key.as_bytes().clone(), candidate))
    });
    candidates.take(ROUND_KEYS_MAX).collect()
}

struct ReapCandidate {
    digest: u64,
    target: ReapTarget,
    /// What is left of the record, if its history is shortened.
    replacement: Option<KeyState>,
}

async fn round(
    node: &Arc<Node>,
    in_use: &Arc<RingsInUse>,
    partition: PartitionId,
    candidates: BTreeMap<Bytes, ReapCandidate>,
) {
    // The step `known` of a change of the ring waits for the end of the round.
    let (_operation, in_use) = &node.rings.begin(in_use);
    let round = Round {
        epoch: in_use.placement().ring().epoch(),
        id: clock::random_u64(),
    };
    let proposals = candidates.iter().map(|(position, candidate)| ReapProposal {
        position: position.clone(),
        digest: candidate.digest,
        target: candidate.target,
    });
    let mut machine = ReapCoordinator::new(
        round,
        ReapParties::of(in_use.layouts(), partition, in_use.me()),
        proposals.collect(),
    );
    let (events_in, mut events) = mpsc::channel(64);
    let run = RunningRound {
        node: Arc::clone(node),
        partition,
        round,
        candidates: Arc::new(candidates),
        events: events_in,
    };
    let deadline = tokio::time::Instant::now() + node.peers.call_timeout() * ROUND_CALLS;
    let mut effects = machine.step(ReapEvent::Start);
    loop {
        for effect in std::mem::take(&mut effects) {
            if let ReapEffect::Done(report) = effect {
                tracing::debug!(partition = partition.0, ?report, "a round of reaping has ended");
                node.metrics.reaped(&report);
                return;
            }
            run.perform(effect);
        }
        let event = tokio::select! {
            event = events.recv() => event.unwrap_or(ReapEvent::DeadlineReached),
            () = tokio::time::sleep_until(deadline) => ReapEvent::DeadlineReached,
        };
        effects = machine.step(event);
    }
}

struct RunningRound {
    node: Arc<Node>,
    partition: PartitionId,
    round: Round,
    candidates: Arc<BTreeMap<Bytes, ReapCandidate>>,
    events: mpsc::Sender<ReapEvent>,
}

impl RunningRound {
    fn perform(&self, effect: ReapEffect) {
        match effect {
            ReapEffect::Agree { member, proposals } => self.ask(member, ReapStep::Agree, proposals),
            ReapEffect::Prepare { member, proposals } => self.ask(member, ReapStep::Prepare, proposals),
            ReapEffect::Commit { member, proposals } => self.ask(member, ReapStep::Commit, proposals),
            ReapEffect::Clear { member } => self.ask(member, ReapStep::Clear, Vec::new()),
            ReapEffect::Done(_) => {}
        }
    }

    /// Puts a question to a member, this one included; no answer is an empty one.
    fn ask(&self, member: MemberId, step: ReapStep, proposals: Vec<ReapProposal>) {
        let positions: Vec<Bytes> = proposals
            .iter()
            .map(|proposal| proposal.position.clone())
            .collect();
        let request = answers::request(self.partition, self.round, step, self.keys(step, proposals));
        let (node, events) = (Arc::clone(&self.node), self.events.clone());
        tokio::spawn(async move {
            let answer = answer(&node, &member, request).await.unwrap_or_default();
            let _ = events.send(event(member, step, &positions, &answer)).await;
        });
    }

    fn keys(&self, step: ReapStep, proposals: Vec<ReapProposal>) -> Vec<peer::ReapKey> {
        let state_of = |position: &Bytes| {
            let replacement = self.candidates.get(position)?.replacement.as_ref()?;
            (step == ReapStep::Commit).then(|| replacement.encode())
        };
        let key = |proposal: ReapProposal| peer::ReapKey {
            state: state_of(&proposal.position).unwrap_or_default(),
            position: proposal.position,
            digest: proposal.digest,
            truncated: match proposal.target {
                ReapTarget::Absent => None,
                ReapTarget::Truncated(digest) => Some(digest),
            },
        };
        proposals.into_iter().map(key).collect()
    }
}

async fn answer(
    node: &Arc<Node>,
    member: &MemberId,
    mut request: peer::ReapRequest,
) -> Option<peer::ReapResponse> {
    if node.membership.me().is_some_and(|me| me.member == *member) {
        return answers::serve(node, request).await.ok();
    }
    let to = node.membership.to(member)?;
    request.header = Some(to.header());
    tokio::time::timeout(Duration::from_secs(10), node.peers.reap(&to, request))
        .await
        .ok()?
        .ok()
}

fn event(member: MemberId, step: ReapStep, positions: &[Bytes], answer: &peer::ReapResponse) -> ReapEvent {
    let opinions = || -> BTreeMap<Bytes, Opinion> {
        let heard = answer.opinions().map(answers::opinion);
        positions.iter().cloned().zip(heard).collect()
    };
    match step {
        ReapStep::Agree => ReapEvent::Agreed {
            member,
            opinions: opinions(),
        },
        ReapStep::Prepare => ReapEvent::Prepared {
            member,
            opinions: opinions(),
        },
        ReapStep::Clear => ReapEvent::Cleared {
            member,
            result: match answers::opinion(answer.clear()) {
                Opinion::Refuses(refusal) => Err(refusal),
                Opinion::Holds { .. } | Opinion::AtTarget => Ok(()),
            },
        },
        ReapStep::Commit => {
            let done = |(_, opinion): &(Bytes, Opinion)| !matches!(opinion, Opinion::Refuses(_));
            let positions: BTreeSet<Bytes> =
                opinions().into_iter().filter(done).map(|(key, _)| key).collect();
            ReapEvent::Committed { member, positions }
        }
    }
}
