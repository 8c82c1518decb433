//! Keeps the writes of a member that was declared dead and returns. The rule is in
//! [`dynamo_core::gc::DeadMembers`].
//!
//! ```text
//!   returned member ──pages of hints and records──▶ any member that awaits it ──▶ all primaries
//!                   ──end of the wait─────────────▶ any member that awaits it ──▶ all members
//! ```
//!
//! The returned member then erases its store. If no member awaits it, it quarantines its store instead.

use std::{sync::Arc, time::Duration};

use dynamo_core::{health::Use, mutant, types::MemberId, version::KeyState};
use dynamo_proto::{
    admin::{ForgetResponse, UnreachedMember},
    peer::{HandOffRequest, HandOffResponse, StoredState},
};
use dynamo_storage::{DataKey, ScanLimit, StoreError};
use futures::{StreamExt as _, future::join_all, stream};

use super::{Maintenance, RETRY_PAUSE, Task, hints::write_durably};
use crate::{
    cluster::Cluster,
    failure::{Failure, not_ready},
    replica::LocalReplica,
};

/// The size of one request. Its receiver writes all records concurrently.
const PAGE: ScanLimit = ScanLimit {
    entries: 128,
    bytes: 1 << 20,
};

/// The number of hash ranges that are sent concurrently.
const CONCURRENT_RANGES: usize = 8;

/// Waits until this node learns that it was removed without a handoff, hands off its data, and requests a
/// restart.
pub(super) async fn hand_off_after_removal(replica: Arc<LocalReplica>) {
    replica.dead.wait_for_handoff().await;
    let result = hand_off(&replica).await;
    match &result {
        Ok(()) => tracing::info!("handed off all records and hints of this removed member"),
        Err(error) => tracing::warn!(%error, "failed to hand off the records of this removed member"),
    }
    replica.leave(result.is_ok());
}

async fn hand_off(replica: &LocalReplica) -> anyhow::Result<()> {
    mutant!("DeadMemberDiscardsWrites", anyhow::bail!("mutant"));
    let (cluster, records) = (&*replica.cluster, &replica.records);
    let me = cluster
        .membership
        .me()
        .ok_or_else(|| anyhow::anyhow!("the node has no identity"))?
        .member;
    // A request that was admitted earlier can still store its write.
    tokio::time::sleep(Duration::from_millis(replica.config.background.recovery_delay_ms)).await;
    while cluster.rings.oldest_operation_ring().is_some() {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    let first = replica.dead.sent_ranges();
    replica.persist_handoff(first).await?;
    let mut sender = HandoffSender {
        cluster,
        me,
        receiver: None,
    };
    sender.send(Vec::new()).await?;
    for owner in records.hints.owners().into_keys() {
        let mut after = None;
        loop {
            let page = records.hints.scan(&owner, after.as_ref(), PAGE).await?;
            let hints = page.entries.into_iter().map(|hint| (hint.key, hint.state));
            sender.send(hints.collect()).await?;
            after = page.next;
            if after.is_none() {
                break;
            }
        }
    }
    let mut ranges = stream::iter(first..=u8::MAX)
        .map(|range| sender.clone().send_range(replica, range))
        .buffered(CONCURRENT_RANGES);
    let (mut sent_ranges, mut read_error) = (first, None);
    while let Some(result) = ranges.next().await {
        read_error = read_error.or(result?.err());
        if read_error.is_none() {
            sent_ranges = sent_ranges.saturating_add(1);
            replica.persist_handoff(sent_ranges).await?;
        }
    }
    drop(ranges);
    if let Some(error) = read_error {
        // The wait continues, and the quarantined store can be salvaged.
        return Err(error.into());
    }
    let end = HandOffRequest {
        member_id: sender.me.to_string(),
        is_final: true,
        ..HandOffRequest::default()
    };
    // A refusal means that the wait has ended, possibly by an earlier attempt whose response was lost.
    let _ = sender.send_request(&end).await;
    Ok(())
}

#[derive(Clone)]
struct HandoffSender<'a> {
    cluster: &'a Cluster,
    me: MemberId,
    /// The member that accepted the previous page.
    receiver: Option<MemberId>,
}

impl HandoffSender<'_> {
    /// Sends the records whose key hashes start with the byte `range`. The inner error is a failed read.
    async fn send_range(
        mut self,
        replica: &LocalReplica,
        range: u8,
    ) -> anyhow::Result<Result<(), StoreError>> {
        let first = u64::from(range) << 56;
        let (hashes, mut after) = (first..=first | u64::MAX >> 8, None);
        loop {
            let page = match replica.records.page(&hashes, after.as_ref(), PAGE.entries).await {
                Ok(page) => page,
                Err(error) => return Ok(Err(error)),
            };
            if let Some((last, _)) = page.entries.last() {
                after = Some(last.clone());
                self.send(page.entries).await?;
            }
            if page.done {
                return Ok(Ok(()));
            }
        }
    }

    /// Sends records to a member that awaits this one, and retries until their primaries have them.
    ///
    /// # Errors
    /// If most members, including all that respond, do not await this one.
    async fn send(&mut self, records: Vec<(DataKey, KeyState)>) -> anyhow::Result<()> {
        let to_proto = |(key, state): (DataKey, KeyState)| StoredState {
            position: key.as_bytes().clone(),
            state: state.encode(),
        };
        let mut request = HandOffRequest {
            member_id: self.me.to_string(),
            ..HandOffRequest::default()
        };
        let mut bytes = 0;
        for state in records.into_iter().map(to_proto) {
            if bytes > 0 && bytes + state.state.len() > PAGE.bytes {
                self.send_request(&request).await?;
                (request.states, bytes) = (Vec::new(), 0);
            }
            bytes += state.state.len();
            request.states.push(state);
        }
        self.send_request(&request).await
    }

    async fn send_request(&mut self, request: &HandOffRequest) -> anyhow::Result<()> {
        loop {
            let mut members = Vec::from_iter(self.cluster.other_members());
            members.sort_by_key(|member| {
                (
                    !self.cluster.peers.is_reachable(member),
                    Some(member) != self.receiver.as_ref(),
                )
            });
            let mut refusals = 0;
            for member in &members {
                match call(self.cluster, member, request.clone()).await {
                    Ok(true) => {
                        self.receiver = Some(member.clone());
                        return Ok(());
                    }
                    Ok(false) => refusals += 1,
                    Err(error) => tracing::debug!(%member, error, "a member did not accept the handoff"),
                }
            }
            anyhow::ensure!(
                refusals <= members.len() / 2,
                "the other members do not wait for it"
            );
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// Returns true if `member` awaits the dead member of `request`, and has done as requested.
async fn call(cluster: &Cluster, member: &MemberId, mut request: HandOffRequest) -> Result<bool, String> {
    let to = cluster
        .membership
        .destination(member)
        .ok_or("its address is not known")?;
    request.header = Some(to.header());
    match cluster.peers.hand_off(&to, request).await {
        Ok(response) => Ok(response.was_awaited),
        // Earlier releases wait for no dead member.
        Err(error) if error.status.code() == tonic::Code::Unimplemented => Ok(false),
        Err(error) => Err(error.status.message().to_owned()),
    }
}

/// Ends the other members' wait for `dead`.
async fn release(cluster: &Cluster, dead: &MemberId) -> ForgetResponse {
    let request = HandOffRequest {
        member_id: dead.to_string(),
        is_final: true,
        ..HandOffRequest::default()
    };
    let members = cluster.other_members();
    let results = join_all(
        members
            .iter()
            .map(|member| call(cluster, member, request.clone())),
    )
    .await;
    let mut response = ForgetResponse::default();
    for (member, result) in members.iter().zip(results) {
        match result {
            Ok(was_awaited) => response.was_awaited |= was_awaited,
            Err(error) => response.unreached.push(UnreachedMember {
                member_id: member.to_string(),
                error,
            }),
        }
    }
    response
}

/// Ends the wait of all members for `dead`, on an administrator's request.
pub(crate) async fn forget(replica: &LocalReplica, dead: &MemberId) -> ForgetResponse {
    let was_awaited = replica.is_awaiting_dead_member(dead);
    replica.release_dead_member(dead);
    let mut response = release(&replica.cluster, dead).await;
    response.was_awaited |= was_awaited;
    response
}

/// Serves a request of a returned member, or of an administrator's node.
///
/// # Errors
/// UNAVAILABLE if a primary has not stored its records.
pub(crate) async fn accept(
    maintenance: &Maintenance,
    request: HandOffRequest,
) -> Result<HandOffResponse, Failure> {
    let replica = &maintenance.replica;
    let is_from_dead = (request.header.as_ref()).is_some_and(|header| header.member_id == request.member_id);
    let dead = MemberId::new(request.member_id).map_err(|error| Failure::invalid(error.to_string()))?;
    let bytes: usize = request.states.iter().map(|record| record.state.len()).sum();
    if bytes > 0 {
        // Before the check, because garbage collection resumes a grace period after the wait has ended.
        maintenance
            .throttle
            .acquire(Task::Hints, request.states.len() as u32, bytes as u64)
            .await;
    }
    // The list on a rolled-back disk may be outdated.
    replica.check(Use::KeepStore)?;
    let (_operation, rings) = &replica
        .cluster
        .rings
        .begin_operation(&replica.cluster.serving_rings()?);
    if !replica.is_awaiting_dead_member(&dead) {
        return Ok(HandOffResponse { was_awaited: false });
    }
    let store = async |record: StoredState| {
        let key = DataKey::parse(record.position).map_err(|error| Failure::invalid(error.to_string()))?;
        let state = KeyState::decode(record.state).map_err(|error| Failure::invalid(error.to_string()))?;
        let layouts = rings.layouts();
        let slots = layouts.slots(key.hash(), layouts.base().ring().factor());
        let mut targets: Vec<_> = slots.into_iter().flat_map(|slot| slot.members).collect();
        targets.retain(|member| !layouts.dead().contains(member));
        let is_stored = write_durably(maintenance, rings, Task::Hints, &targets, &key, &state).await;
        is_stored
            .then_some(())
            .ok_or_else(|| not_ready("a primary has not stored a dead member's record"))
    };
    let results = join_all(request.states.into_iter().map(store)).await;
    if !results.is_empty() {
        // Other regions must pull the records before their watermarks advance.
        replica.cluster.regions.add_gap();
    }
    results.into_iter().collect::<Result<(), _>>()?;
    if request.is_final {
        replica.release_dead_member(&dead);
    }
    // The dead member may not know the current members.
    if request.is_final && is_from_dead {
        let replica = Arc::clone(replica);
        tokio::spawn(async move {
            for member in release(&replica.cluster, &dead).await.unreached {
                tracing::warn!(
                    member.member_id,
                    member.error,
                    %dead,
                    "a member still waits for a dead member that has handed off its records; run `dynamoctl forget`"
                );
            }
        });
    }
    Ok(HandOffResponse { was_awaited: true })
}
