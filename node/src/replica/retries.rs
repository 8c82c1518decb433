//! The local replica's knowledge of earlier attempts of a write. The rules are in [`dynamo_core::retry`].

use std::{collections::HashSet, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{
    patch::RECORD_PATCHES,
    retry::{Attempt, Outages, RETRY_WINDOW_MS, ReceiptLookup},
    version::{KeyState, Receipt, WriteId},
};
use dynamo_storage::{DataKey, writer::WriteError};
use parking_lot::Mutex;

use crate::{limit::Limit, replica::LocalReplica};

/// The number of lookups in one generation of [`RecentLookups`].
const LOOKUPS_PER_GENERATION: usize = 1 << 15;

/// The in-memory state that complements the writer's receipt log.
pub(crate) struct RetryState {
    outages: Mutex<Outages>,
    lookups: Mutex<RecentLookups>,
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
            evictions: Mutex::default(),
        }
    }

    /// Returns how to treat a write that has just arrived as `attempt`; see [`Outages::assess`].
    pub(crate) fn assess(&self, attempt: Attempt) -> Attempt {
        self.outages.lock().assess(attempt, clock::monotonic_ms())
    }

    /// See [`Outages::is_catching_up`].
    pub(crate) fn is_catching_up(&self) -> bool {
        self.outages.lock().is_catching_up(clock::monotonic_ms())
    }
}

impl RecentLookups {
    /// Records a lookup. Returns true if there was an earlier one for the same write.
    fn insert(&mut self, fingerprint: u64, now_ms: u64) -> bool {
        if self.current.len() >= LOOKUPS_PER_GENERATION || now_ms > self.started_ms + RETRY_WINDOW_MS {
            (self.previous, self.started_ms) = (std::mem::take(&mut self.current), now_ms);
        }
        !self.current.insert(fingerprint) || self.previous.contains(&fingerprint)
    }
}

impl LocalReplica {
    /// Records that the process is running, and will call again within `next_in`. Also enables the store's
    /// patches once the upgrade is finished.
    pub(crate) fn on_tick(&self, next_in: Duration) {
        self.records.garbage.on_tick();
        if self.cluster.membership.formats().can_write(RECORD_PATCHES) {
            self.records.store.enable_patches();
        }
        let (retries, is_isolated) = (&self.records.retries, self.cluster.is_isolated());
        let next_in_ms = next_in.as_millis() as u64;
        retries
            .outages
            .lock()
            .on_tick(clock::monotonic_ms(), next_in_ms, is_isolated);
        let evictions = self.records.writer.receipts().evictions();
        if std::mem::replace(&mut *retries.evictions.lock(), evictions) < evictions {
            Limit::Receipts.record();
        }
    }

    /// Returns the logged receipt of a write.
    pub(crate) fn receipt(&self, key: &DataKey, id: WriteId) -> Option<Receipt> {
        self.records
            .writer
            .receipts()
            .get(key.hash(), id, clock::monotonic_ms())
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
    /// includes the write when this returns.
    ///
    /// # Errors
    /// If the writer is overloaded or has stopped.
    pub(super) async fn search_receipt(
        &self,
        key: &DataKey,
        id: WriteId,
    ) -> Result<ReceiptLookup, WriteError> {
        let now_ms = clock::monotonic_ms();
        if self.records.retries.assess(Attempt::First).may_be_retry() {
            // Writes from before the outage may still be in the writer's queue.
            self.records.writer.inspect(|_| ()).await?;
        }
        let mut lookup = self.records.writer.receipts().lookup(key.hash(), id, now_ms);
        lookup.was_looked_up = self
            .records
            .retries
            .lookups
            .lock()
            .insert(key.hash().0 ^ id.0, now_ms);
        if lookup.receipt.is_some() {
            // The writer logs a receipt before it commits the write.
            self.records.writer.inspect(|_| ()).await?;
        }
        Ok(lookup)
    }
}
