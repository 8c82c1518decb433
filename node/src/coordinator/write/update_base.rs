//! Determines the value that an unconditional CRDT update starts from.
//!
//! An update copies the value that it starts from. If that value came from a proposal which later loses, the
//! copy would keep the effect of a rejected write. The update therefore includes the key's latest conditional
//! write (its head) only after a linearizable get has shown that this write has taken effect.
//!
//! The update also takes the expiry from that value. The coordinator reads the other primaries first if the value has
//! expired, in case they have renewed it, and if it may have missed the write that set the expiry.

use std::sync::Arc;

use dynamo_core::{
    crdt::Renewals,
    mutant,
    regions::Roster,
    version::{KeyState, Seen},
};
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

/// Sets [`Command::base`]. If no majority responds, the update excludes the latest conditional write, and becomes concurrent with it.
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
    let (replica, now) = (&coordinator.replica, coordinator.cluster.clock.now());
    let now_ms = now.expired_until_ms;
    command.base.as_of_ms = Some(now_ms);
    let may_lose_expiry = command.keeps_expiry
        && (command.expires_at_ms.is_none() || command.ttl_removed_ms > 0 || command.has_own_expiry)
        && replica.may_have_missed_writes(rings, &command.key);
    mutant!("RestartLosesExpiry", let may_lose_expiry = false);
    // If the local record is unreadable, the write reports the error.
    let load = replica.records.load_if(&command.key, |stored| {
        may_lose_expiry
            || !now.is_exact()
            || KeyState::has_encoded_head(stored)
            || KeyState::is_encoded_expired(stored, now_ms)
    });
    let mut record = load.await;
    now.check_expiry(record.as_ref()).map_err(Failure::not_applied)?;
    if may_lose_expiry || record.as_ref().is_some_and(|record| record.is_expired(now_ms)) {
        let record = record.get_or_insert_default();
        let has_all = Box::pin(retry::merge_majority(
            coordinator,
            rings,
            command,
            record,
            deadline,
        ))
        .await;
        now.check_expiry(Some(record)).map_err(Failure::not_applied)?;
        if has_all && !coordinator.cluster.membership.roster.satisfies(Roster::is_linked) {
            command.base.renewals = Renewals::Known;
        } else if coordinator.cluster.is_any_absent(rings) {
            command.base.renewals = Renewals::Unreachable;
        }
    }
    let deadline = Deadline::after(deadline.remaining() / 3);
    for _ in 0..GETS_MAX {
        if record.is_none_or(|record| command.head_filter(replica).undecided(&record).is_none()) {
            break;
        }
        let Some(chosen) = Box::pin(read_chosen(coordinator, rings, command, deadline)).await else {
            break;
        };
        command.base.chosen.union(&chosen);
        record = replica.records.load_if_conditional(&command.key).await;
    }
    Ok(())
}

/// Keeps the write from copying a stored expiry that it [replaces](Command::replaces_expiry). A put then has no
/// expiry, and a CRDT update stores its own, which is infinite after a TTL's removal.
pub(super) async fn resolve_expiry(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    command: &mut Command,
    deadline: Deadline,
) {
    let replica = &coordinator.replica;
    let mut record = replica.records.load_if(&command.key, |_| true).await;
    if replica.may_have_missed_writes(rings, &command.key) {
        retry::merge_majority(
            coordinator,
            rings,
            command,
            record.get_or_insert_default(),
            deadline,
        )
        .await;
    }
    if command.replaces_expiry(record.as_ref(), command.as_of_ms(replica)) {
        command.keeps_expiry = false;
        command
            .expires_at_ms
            .take_if(|_| command.change.content().is_some());
    }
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
