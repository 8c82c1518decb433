//! Prepares the writes of a last-write-wins bucket that must lose against some of the coordinator's versions.
//! An ordinary write there supersedes all of them.

use dynamo_core::{
    mutant, replica,
    version::{Content, KeyState, Seen, Stamp},
};

use crate::{
    messages::write::{Command, WriteEffect},
    replica::LocalReplica,
};

/// Turns a delete into a backdated tombstone, which loses against any write made after the values that the
/// client read; see [`replica::plan_lww_delete`]. Returns the dots that it added to the client's context.
pub(super) async fn prepare_delete(replica: &LocalReplica, command: &mut Command) -> Seen {
    let stored = load(replica, command).await;
    let now_ms = replica.cluster.clock.now_ms();
    let context = command.context.get_or_insert_default();
    let (overwritten, stamp) = replica::plan_lww_delete(stored.as_ref(), context, now_ms);
    context.union(&overwritten);
    command.change = WriteEffect::Stamped(Content::Tombstone, stamp);
    // Garbage collection needs the real time of the delete, which the backdated stamp does not show.
    command.expires_at_ms = Some(now_ms);
    overwritten
}

/// The local record and the time before a put searches for its other attempts. An attempt that the search
/// misses may be acknowledged during the search, and a version that arrives then may be its successor.
pub(in crate::coordinator) struct SearchStart {
    stored: KeyState,
    stamp: Stamp,
}

impl SearchStart {
    /// Returns `None` unless the command puts a value into a last-write-wins bucket.
    pub(in crate::coordinator) async fn record(replica: &LocalReplica, command: &Command) -> Option<Self> {
        mutant!("SearchHidesLaterPut", return None);
        if !matches!(command.change, WriteEffect::Lww(Content::Value(_))) {
            return None;
        }
        let stored = load(replica, command).await.unwrap_or_default();
        let stamp = replica::advance_past_siblings(&stored, replica.stamp());
        Some(Self { stored, stamp })
    }

    /// If versions have arrived since the start, orders the put as of the start, and returns the dots that it
    /// added to the client's context.
    pub(in crate::coordinator) async fn backdate(
        self,
        replica: &LocalReplica,
        command: &mut Command,
    ) -> Option<Seen> {
        let (before, current) = (self.stored.seen(), load(replica, command).await?);
        if before.descends(current.seen()) {
            return None;
        }
        command.change = WriteEffect::Stamped(command.change.content()?.clone(), self.stamp);
        let context = command.context.get_or_insert_default();
        let overwritten = before.without(context);
        context.union(&overwritten);
        Some(overwritten)
    }
}

/// Returns the local record. If it is unreadable, the write itself reports the error.
async fn load(replica: &LocalReplica, command: &Command) -> Option<KeyState> {
    replica.records.load(&command.key).await.ok().flatten()
}
