//! The local replica's knowledge of earlier attempts of a write. The rules are in [`dynamo_core::retry`].

use std::{collections::HashSet, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{
    retry::{Attempt, Outages, RETRY_WINDOW_MS, ReceiptLookup, RetriedWrite, is_overdue},
    version::{KeyState, Receipt, Stamp, WriteId},
};
use dynamo_storage::{DataKey, writer::WriteError};
use parking_lot::Mutex;

use super::pending_increments::{PendingIncrement, PendingIncrements};
use crate::{cluster::ActiveRings, limit::Limit, replica::LocalReplica};

/// The number of lookups in one generation of [`RecentLookups`].
const LOOKUPS_PER_GENERATION: usize = 1 << 15;

/// The coordinator that looks up a receipt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Searcher {
    Local,
    Peer,
}

/// The in-memory state that complements the writer's receipt log.
pub(crate) struct RetryState {
    outages: Mutex<Outages>,
    lookups: Mutex<RecentLookups>,
    increments: PendingIncrements,
    /// The receipt log's count of early evictions at the last tick.
    evictions: Mutex<u64>,
}

/// Fingerprints of the writes that coordinators have recently searched for. A second search for a write
/// without a receipt shows that it is a retry, and that the first attempt may still be applied.
#[derive(Default)]
struct RecentLookups {
    current: HashSet<u64>,
    previous: HashSet<u64>,
    started_ms: u64,
}

impl RetryState {
    /// Creates the state of a starting process. `is_restart` is false if the store is new.
    pub(crate) fn new(is_restart: bool) -> Self {
        Self {
            outages: Mutex::new(Outages::new(clock::monotonic_ms(), is_restart)),
            lookups: Mutex::default(),
            increments: PendingIncrements::default(),
            evictions: Mutex::default(),
        }
    }

    /// Returns how to treat a write that has just arrived as `attempt`; see [`Outages::assess`].
    pub(crate) fn assess(&self, attempt: Attempt) -> Attempt {
        self.outages.lock().assess(attempt, clock::monotonic_ms())
    }

    /// See [`Outages::on_data_loss`].
    pub(super) fn on_data_loss(&self) {
        self.outages.lock().on_data_loss(clock::monotonic_ms());
    }

    /// See [`Outages::is_catching_up`].
    pub(crate) fn is_catching_up(&self) -> bool {
        self.outages.lock().is_catching_up(clock::monotonic_ms())
    }

    /// See [`Outages::has_restarted_recently`].
    pub(crate) fn has_restarted_recently(&self) -> bool {
        self.outages.lock().has_restarted_recently(clock::monotonic_ms())
    }

    /// See [`Outages::settled_at_ms`].
    pub(crate) fn settled_at_ms(&self) -> Option<u64> {
        self.outages.lock().settled_at_ms(clock::monotonic_ms())
    }

    /// Registers an attempt of an increment, and returns how to treat it. If the write was looked up before,
    /// even a first attempt has been overtaken by its retry.
    pub(crate) fn register_increment(
        &self,
        key: &DataKey,
        id: WriteId,
        attempt: Attempt,
    ) -> (PendingIncrement, Attempt) {
        // A lookup takes the same two steps in the opposite order, so at least one side notices the other.
        let pending = self.increments.register(fingerprint(key, id));
        let is_overtaken = !attempt.may_be_retry() && self.lookups.lock().contains(fingerprint(key, id));
        (
            pending,
            if is_overtaken {
                Attempt::PossibleRetry
            } else {
                attempt
            },
        )
    }
}

fn fingerprint(key: &DataKey, id: WriteId) -> u64 {
    key.hash().0 ^ id.0
}

impl RecentLookups {
    fn contains(&self, fingerprint: u64) -> bool {
        self.current.contains(&fingerprint) || self.previous.contains(&fingerprint)
    }

    /// Records a lookup. Returns true if there was an earlier one for the same write.
    fn insert(&mut self, fingerprint: u64, now_ms: u64) -> bool {
        if self.current.len() >= LOOKUPS_PER_GENERATION || now_ms > self.started_ms + RETRY_WINDOW_MS {
            (self.previous, self.started_ms) = (std::mem::take(&mut self.current), now_ms);
        }
        !self.current.insert(fingerprint) || self.previous.contains(&fingerprint)
    }
}

impl LocalReplica {
    /// Records that the process is running, and will call again within `next_in`.
    pub(crate) fn on_tick(&self, next_in: Duration) {
        self.records.garbage.on_tick();
        let (retries, is_isolated) = (&self.records.retries, self.cluster.is_isolated());
        let next_in_ms = next_in.as_millis() as u64;
        retries
            .outages
            .lock()
            .on_tick(clock::monotonic_ms(), next_in_ms, is_isolated);
        self.update_dead_members(is_isolated);
        let evictions = self.records.writer.receipts().evictions();
        if std::mem::replace(&mut *retries.evictions.lock(), evictions) < evictions {
            Limit::Receipts.record();
        }
    }

    /// Returns true if a write that was delayed by `delay` must be rejected; see [`is_overdue`].
    pub(crate) fn is_overdue(&self, delay: Duration) -> bool {
        is_overdue(delay.as_millis() as u64, || {
            self.records
                .writer
                .receipts()
                .evicted_age_ms(clock::monotonic_ms())
        })
    }

    /// Returns the logged receipt of a write.
    pub(crate) fn receipt(&self, key: &DataKey, id: WriteId) -> Option<Receipt> {
        self.records
            .writer
            .receipts()
            .get(key.hash(), id, clock::monotonic_ms())
    }

    /// Remembers the first attempt of the write that this replica has received beyond the retry window. The
    /// next sync makes that durable.
    pub(crate) fn remember_retry(&self, key: &DataKey, receipt: Receipt) {
        let (writer, at_ms) = (&self.records.writer, self.cluster.clock.now_ms());
        let batch = {
            let mut receipts = writer.receipts();
            // A late attempt also takes itself for a retry, and must not replace the attempt that counts.
            let known = receipts.lookup(key.hash(), receipt.id, clock::monotonic_ms());
            let Some(dot) = known.dot_for(Stamp::from_ms(at_ms)).or(receipt.dot) else {
                return;
            };
            receipts.add_retried(key.hash(), receipt.id, RetriedWrite { dot, at_ms })
        };
        // A writer that rejects the batch also rejects the write.
        drop(writer.submit_meta(batch, false));
    }

    /// Returns true if this node was down, paused or cut off, and has not compared the key's partition with
    /// all other primaries since.
    pub(crate) fn may_have_missed_writes(&self, rings: &ActiveRings, key: &DataKey) -> bool {
        let Some(ended_ms) = self.records.retries.outages.lock().ended_ms() else {
            return false;
        };
        let partition = rings.partition_of(key);
        let mut others = rings
            .primaries_of(partition)
            .filter(|member| *member != rings.me());
        self.with_schedule(|schedule| {
            others.any(|member| schedule.last_ms(partition, member) < Some(ended_ms))
        })
    }

    /// Returns true if the receipt log or the local record shows that an attempt of the write was applied, or
    /// still may be.
    pub(crate) async fn has_seen_write(&self, key: &DataKey, id: WriteId) -> bool {
        if self.receipt(key, id).is_some() {
            return true;
        }
        let record = self.records.load(key).await.ok().flatten();
        let mut heads = record.iter().flat_map(KeyState::heads);
        heads.any(|head| head.receipt(id).is_some())
    }

    /// Looks up the receipt of an unconditional write for a coordinator's search. If there is one, the record
    /// includes the write when this returns. Otherwise, after a peer's lookup, this node applies no attempt of
    /// an increment that it has already received.
    ///
    /// # Errors
    /// If the writer is overloaded or has stopped.
    pub(super) async fn search_receipt(
        &self,
        key: &DataKey,
        id: WriteId,
        searcher: Searcher,
    ) -> Result<ReceiptLookup, WriteError> {
        let (retries, now_ms) = (&self.records.retries, clock::monotonic_ms());
        let was_looked_up = retries.lookups.lock().insert(fingerprint(key, id), now_ms);
        if searcher == Searcher::Peer {
            retries.increments.cancel_or_wait(fingerprint(key, id)).await;
        }
        if retries.assess(Attempt::First).may_be_retry() {
            // Writes from before the outage may still be in the writer's queue.
            self.records.writer.inspect(|_| ()).await?;
        }
        let lookup = ReceiptLookup {
            was_looked_up,
            ..self.records.writer.receipts().lookup(key.hash(), id, now_ms)
        };
        if lookup.receipt.is_some() {
            // The writer logs a receipt before it commits the write.
            self.records.writer.inspect(|_| ()).await?;
        }
        Ok(lookup)
    }
}
