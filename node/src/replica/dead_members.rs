//! Shares and persists the [wait for dead members](DeadMembers), and whether this node is such a member.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::SeqCst};

use dynamo_core::{gc::DeadMembers, transition::Layouts, types::MemberId};
use dynamo_storage::{Batch, KeySpace, Store, format, keys::meta, writer::WriteError};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::LocalReplica;

const RECORD_FORMAT: u8 = 1;
/// The time within which the failure detector notices all unreachable peers.
pub(super) const DETECTION_S: u64 = 10;

pub(crate) struct DeadMemberState {
    members: Mutex<DeadMembers>,
    /// True once this node has learned of its removal. It then takes part in no ring until it has an empty
    /// store.
    is_handing_off: AtomicBool,
    /// The number of hash ranges, of 256, that the handoff has finished.
    sent_ranges: AtomicU8,
    removed: Notify,
}

impl DeadMemberState {
    /// Loads the state. An unreadable list counts as empty, so that the node accepts no dead member's
    /// records.
    pub(super) fn load(store: &dyn Store) -> Self {
        let read = |key| {
            let value = store.get(KeySpace::Meta, key).ok()??;
            Some(
                format::open(RECORD_FORMAT, key, &value, String::new)
                    .ok()?
                    .payload,
            )
        };
        let members = read(meta::DEAD_MEMBERS).and_then(|payload| DeadMembers::decode(payload).ok());
        let handoff = read(meta::HANDING_OFF);
        Self {
            members: Mutex::new(members.unwrap_or_default()),
            is_handing_off: AtomicBool::new(handoff.is_some()),
            sent_ranges: AtomicU8::new(handoff.and_then(|payload| payload.first().copied()).unwrap_or(0)),
            removed: Notify::new(),
        }
    }

    pub(crate) fn is_handing_off(&self) -> bool {
        self.is_handing_off.load(SeqCst)
    }

    /// Returns the first byte of the lowest key hash that has not been handed off.
    pub(crate) fn sent_ranges(&self) -> u8 {
        self.sent_ranges.load(SeqCst)
    }

    pub(super) fn start_handoff(&self) {
        self.is_handing_off.store(true, SeqCst);
        self.removed.notify_one();
    }

    /// Returns once this node must hand off its records.
    pub(crate) async fn wait_for_handoff(&self) {
        while !self.is_handing_off() {
            self.removed.notified().await;
        }
    }

    pub(crate) fn blocks_collection(&self) -> bool {
        self.members.lock().blocks_collection()
    }
}

impl LocalReplica {
    /// Returns the dead members whose records this node accepts, each with the end of its wait in Unix
    /// milliseconds.
    pub(crate) fn awaited_dead_members(&self) -> Vec<(MemberId, u64)> {
        let (members, now_ms) = (self.dead.members.lock(), self.cluster.clock.now_ms());
        members
            .awaited(now_ms)
            .map(|(member, until_ms)| (member.clone(), until_ms))
            .collect()
    }

    pub(crate) fn is_awaiting_dead_member(&self, member: &MemberId) -> bool {
        self.dead
            .members
            .lock()
            .is_awaited(member, self.cluster.clock.now_ms())
    }

    pub(crate) fn release_dead_member(&self, member: &MemberId) {
        self.change_dead_members(|members, now_ms| members.release(member, now_ms));
    }

    /// Persists that this node hands off its records, and the [progress](DeadMemberState::sent_ranges). Also
    /// waits for all earlier writes.
    ///
    /// # Errors
    /// If the store fails.
    pub(crate) async fn persist_handoff(&self, sent_ranges: u8) -> Result<(), WriteError> {
        self.dead.sent_ranges.store(sent_ranges, SeqCst);
        let batch = Batch::of_sealed(RECORD_FORMAT, meta::HANDING_OFF, &[sent_ranges]);
        self.records.writer.write_meta(batch, true).await?;
        self.records.writer.inspect(|_| ()).await
    }

    /// Persists that the next empty store must not inherit this member's identity.
    pub(super) async fn persist_replacement(&self) -> Result<(), WriteError> {
        let batch = Batch::of_sealed(RECORD_FORMAT, meta::REPLACED, &[]);
        self.records.writer.write_meta(batch, true).await?;
        self.update_identity_copy().await;
        Ok(())
    }

    pub(super) fn await_dead_members(&self, before: Option<&Layouts>, layouts: &Layouts) {
        let wait_ms = self.config.background.dead_member_wait_ms;
        self.change_dead_members(|members, now_ms| members.on_rings(before, layouts, now_ms + wait_ms));
    }

    /// Ends the waits that are over, and tracks the duration of this node's isolation.
    pub(super) fn update_dead_members(&self, is_isolated: bool) {
        let is_detected = is_isolated || self.cluster.process.uptime_s() >= DETECTION_S;
        // A transition still lists its dead members, whose waits would start again.
        let has_stable_ring = self.cluster.rings.active().is_some() && !self.cluster.is_in_transition();
        self.change_dead_members(|members, now_ms| {
            if is_detected {
                // The peers may have declared this node dead before it noticed the isolation.
                members.set_isolated(is_isolated, now_ms.saturating_sub(DETECTION_S * 1000));
            }
            if has_stable_ring {
                members.remove_ended(
                    self.cluster.clock.expired_until_ms(),
                    self.config.background.gc_grace_ms,
                );
            }
        });
    }

    pub(super) fn is_isolated_for_too_long(&self) -> bool {
        let wait_ms = self.config.background.dead_member_wait_ms;
        let members = self.dead.members.lock();
        members.may_be_abandoned(self.cluster.clock.now_ms(), wait_ms) && self.cluster.is_isolated()
    }

    /// Applies `change` at the current time, and persists the result in the background. A removal is durable
    /// before the node next agrees to garbage collection, which syncs the store.
    fn change_dead_members(&self, change: impl FnOnce(&mut DeadMembers, u64)) {
        let mut members = self.dead.members.lock();
        let mut changed = members.clone();
        change(&mut changed, self.cluster.clock.now_ms());
        if changed == *members {
            return;
        }
        let batch = Batch::of_sealed(RECORD_FORMAT, meta::DEAD_MEMBERS, &changed.encode());
        // Submitted under the lock, so that an older list never overwrites a newer one.
        if let Err(error) = self.records.writer.submit_meta(batch, true) {
            tracing::warn!(%error, "failed to persist the list of dead members");
        }
        *members = changed;
    }
}
