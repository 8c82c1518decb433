//! Prepares an unconditional CRDT update of a key that also gets conditional writes, or has expired.
//!
//! An update copies the value that it starts from. If that value came from a proposal which later loses, the
//! copy would keep the effect of a rejected write. The update therefore includes the key's latest conditional
//! write (its head) only after a linearizable get has shown that this write has taken effect.
//!
//! An update removes the contents of an expired value from all replicas. The coordinator therefore reads a
//! majority first, in case it has missed a renewal of the TTL.

use std::sync::Arc;

use dynamo_core::version::{KeyState, Seen};
use dynamo_proto::v1;

use crate::{
    cluster::ActiveRings,
    coordinator::{Arrival, Coordinator, conditional, retry},
    deadline::Deadline,
    failure::Failure,
    messages::{convert, write::Command},
};

/// The number of linearizable gets per update. Another one is needed only if a newer proposal has arrived.
const GETS_MAX: usize = 3;

/// Records in [`Command::chosen`] which conditional writes of the key have taken effect. If no majority responds,
/// the update excludes the latest conditional write, and becomes concurrent with it.
///
/// # Errors
/// UNAVAILABLE if this node's clock is unconfirmed and the stored value may have expired. Applying the update
/// would then risk discarding a live value, or keeping an expiry that has passed.
pub(super) async fn resolve(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    command: &mut Command,
    deadline: Deadline,
) -> Result<(), Failure> {
    let (replica, clock) = (&coordinator.replica, &coordinator.cluster.clock);
    // If the local record is unreadable, the write reports the error.
    if !clock.is_known() {
        let record = replica.records.load(&command.key).await.ok().flatten();
        clock
            .check_expiry(record.as_ref())
            .map_err(Failure::not_applied)?;
    }
    let now_ms = clock.expired_until_ms();
    let load = replica.records.load_if(&command.key, |stored| {
        KeyState::has_encoded_head(stored) || KeyState::has_encoded_expired_value(stored, now_ms)
    });
    let mut record = load.await;
    if let Some(record) = &mut record
        && record.has_expired_value(now_ms)
    {
        Box::pin(retry::merge_majority(
            coordinator,
            rings,
            command,
            record,
            deadline,
        ))
        .await;
    }
    let deadline = Deadline::after(deadline.remaining() / 3);
    for _ in 0..GETS_MAX {
        if record.is_none_or(|record| command.head_filter(replica).undecided(&record).is_none()) {
            break;
        }
        let Some(chosen) = Box::pin(read_chosen(coordinator, rings, command, deadline)).await else {
            break;
        };
        command.chosen.union(&chosen);
        record = replica.records.load_if_conditional(&command.key).await;
    }
    Ok(())
}

/// Returns the context of a linearizable get of the command's key.
async fn read_chosen(
    coordinator: &Arc<Coordinator>,
    rings: &ActiveRings,
    command: &Command,
    deadline: Deadline,
) -> Option<Seen> {
    let get = v1::GetRequest {
        bucket: command.key.bucket().to_owned(),
        key: command.key.key(),
        bucket_version: command.bucket_version,
        reply_bytes_max: u32::MAX,
        ..v1::GetRequest::default()
    };
    let current = conditional::get(
        coordinator,
        get,
        deadline,
        Arrival::default(),
        coordinator.admit().ok()?,
    )
    .await
    .ok()?;
    convert::context(&current.context, rings.context_scope(), command.key.hash()).ok()
}
