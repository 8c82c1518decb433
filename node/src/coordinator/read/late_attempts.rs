//! Hides the [late attempts](dynamo_core::retry::late_attempts) in the result of a read. A replica that has the
//! receipt of their retry drops them as soon as it receives them, but a read can merge the two records first.

use std::sync::Arc;

use dynamo_core::{
    conditional::Observation,
    coordinator::{GetOutcome, GetResult},
    mutant,
    quorum::Quorum,
    retry,
    version::{KeyState, Seen, Sibling, WriteId},
};
use dynamo_storage::DataKey;
use futures::future::join_all;

use super::get::Query;
use crate::{
    cluster::ActiveRings,
    coordinator::{Coordinator, retry::receipt_reads::ReceiptReader, task_set::SmallTaskSet},
    deadline::Deadline,
    failure::{Failure, Reason},
};

/// The number of a key's values that one get checks. Late attempts are the writes in flight when a fault
/// began.
const CHECKED_WRITES_MAX: usize = 16;

/// The differences between the records that a get has received.
#[derive(Default)]
pub(super) struct Divergence {
    first: Option<KeyState>,
    /// The writes that some of the records lack.
    unconfirmed: Seen,
}

impl Divergence {
    pub(super) fn on_response(&mut self, state: &KeyState) {
        let first = self.first.get_or_insert_with(|| state.clone());
        if first.seen() != state.seen() {
            self.unconfirmed.union(&first.seen().without(state.seen()));
            self.unconfirmed.union(&state.seen().without(first.seen()));
        }
    }

    /// Returns the writes that may be late attempts: a replica lacks their version, which has siblings.
    pub(super) fn unconfirmed_writes(&self, result: &GetResult) -> Vec<WriteId> {
        mutant!("GetReturnsLateAttempt", return Vec::new());
        match result {
            GetResult::Found(state) if state.siblings().len() > 1 => (state.siblings().iter())
                .filter(|(dot, _)| self.unconfirmed.contains(dot))
                .filter_map(|(_, sibling)| sibling.write_id())
                .take(CHECKED_WRITES_MAX)
                .collect(),
            _ => Vec::new(),
        }
    }
}

/// Supersedes those of `writes` in `outcome` that a primary would drop.
///
/// # Errors
/// If the primaries that have answered the get do not answer the search too.
pub(super) async fn hide(
    coordinator: &Coordinator,
    rings: &Arc<ActiveRings>,
    query: &Query,
    writes: Vec<WriteId>,
    outcome: &mut GetOutcome,
    deadline: Deadline,
) -> Result<(), Failure> {
    let primaries = outcome.acks.saturating_sub(outcome.fallbacks_counted);
    let result = &mut outcome.result;
    let GetResult::Found(state) = result else {
        return Ok(());
    };
    let search = LateSearch {
        coordinator,
        rings,
        key: &query.key,
        quorum: query.quorum,
        state,
        is_required: primaries >= query.quorum.not_found_quorum(),
    };
    let (late, mut merged) = search.run(writes, deadline).await?;
    if !late.is_empty() {
        retry::supersede_late_attempts(&mut merged, late);
        *result = if merged.is_deleted(query.now.expired_until_ms) {
            GetResult::Absent(Some(merged))
        } else {
            GetResult::Found(merged)
        };
    }
    Ok(())
}

/// Like [`hide`], for the read of a conditional operation. Merges no further records, because they were read
/// without its ballot.
///
/// # Errors
/// If too few primaries respond.
pub(in crate::coordinator) async fn hide_observed(
    coordinator: &Coordinator,
    rings: &Arc<ActiveRings>,
    key: &DataKey,
    quorum: Quorum,
    observation: &mut Observation,
    deadline: Deadline,
) -> Result<(), Failure> {
    mutant!("ConditionSeesLateAttempt", return Ok(()));
    let Some(state) = &mut observation.record else {
        return Ok(());
    };
    let writes = state.base().siblings().values().filter_map(Sibling::write_id);
    let writes = writes.take(CHECKED_WRITES_MAX).collect();
    let search = LateSearch {
        coordinator,
        rings,
        key,
        quorum,
        state,
        is_required: true,
    };
    let (late, _) = search.run(writes, deadline).await?;
    if !late.is_empty() {
        retry::supersede_late_attempts(state, late);
    }
    Ok(())
}

/// A search of the primaries' receipts for the late attempts in `state`.
struct LateSearch<'a> {
    coordinator: &'a Coordinator,
    rings: &'a Arc<ActiveRings>,
    key: &'a DataKey,
    quorum: Quorum,
    state: &'a KeyState,
    /// False for a read with a sloppy or small quorum, which may be stale anyway.
    is_required: bool,
}

impl LateSearch<'_> {
    /// Returns the late attempts of `writes`, and the state merged with the primaries' records.
    async fn run(&self, writes: Vec<WriteId>, mut deadline: Deadline) -> Result<(Seen, KeyState), Failure> {
        if !self.is_required {
            deadline = Deadline::after(deadline.remaining() / 2);
        }
        let results = join_all(writes.into_iter().map(|id| self.find(id, deadline))).await;
        mutant!("UncheckedAttemptIsReturned", let results = results.into_iter().flatten().map(Some).collect());
        if self.is_required && results.contains(&None) {
            let message = format!(
                "too few primaries responded in time to check the siblings of the key with hash {} for repeated \
                 writes; try again",
                self.key.hash()
            );
            return Err(Failure::new(Reason::QuorumNotMet, message));
        }
        let (mut late, mut merged) = (Seen::new(), self.state.clone());
        for (dots, records) in results.into_iter().flatten() {
            late.union(&dots);
            merged.merge(&records);
        }
        Ok((late, merged))
    }

    /// Returns the late attempts of the write `id`, and the merge of the primaries' records. Returns `None` unless
    /// enough primaries respond to prove that the key has no other value.
    async fn find(&self, id: WriteId, deadline: Deadline) -> Option<(Seen, KeyState)> {
        let Self {
            coordinator,
            rings,
            key,
            quorum,
            state,
            is_required,
        } = *self;
        let reader = ReceiptReader::new(coordinator, rings, key, None, Some(id));
        let timeout = coordinator.cluster.peers.call_timeout();
        let mut reads = SmallTaskSet::new();
        let partition = rings.read_partition_of(key).ok()?;
        let candidates = coordinator
            .cluster
            .read_candidates(rings, partition, Some(quorum.n));
        for primary in candidates.ok()?.primaries {
            let reader = Arc::clone(&reader);
            if primary.reachable || is_required {
                reads.push(Box::pin(
                    async move { reader.read(&primary.member, timeout).await },
                ));
            }
        }
        let (mut late, mut merged, mut responses) = (Seen::new(), KeyState::new(), 0);
        while responses < quorum.not_found_quorum() {
            let response = tokio::time::timeout(deadline.remaining(), reads.next())
                .await
                .ok()??;
            let Ok(Ok(promise)) = response else { continue };
            responses += u32::from(!promise.read.suspect);
            if let Some(stored) = &promise.read.state {
                let dot_of = |write, stamp| promise.lookup.dot_for(stamp).filter(|_| write == id);
                late.union(&retry::late_attempts(stored, state, dot_of));
                // The replica may have dropped the attempt since its first response.
                let attempts = state.siblings().iter().filter(|(dot, sibling)| {
                    stored.seen().contains(dot)
                        && !stored.siblings().contains_key(dot)
                        && sibling.write_id() == Some(id)
                });
                late.union(&attempts.map(|(dot, _)| *dot).collect());
                merged.merge(stored);
            }
        }
        Some((late, merged))
    }
}
