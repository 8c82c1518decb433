//! Completes the writes that must read their key first, for its causal context or its expiry: overwrites,
//! forced deletes, and HTTP writes without a context.

use std::sync::Arc;

use dynamo_core::{mutant, retry::Attempt, version::Seen};
use dynamo_proto::v1::{self, field_update, update_request::Operation};

use super::ContextSource;
use crate::{
    cluster::ActiveRings,
    coordinator::{
        Coordinator, absent_context,
        read::{self, ReadPurpose},
        retry::{self, no_op},
    },
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::{
        convert,
        write::{ClientWrite, WriteReply, update_expiry},
    },
};

/// The result of the read before a write.
pub(super) enum PriorRead {
    /// The write is complete, and must be applied. Describes the read's quorum.
    Completed(Option<v1::ResponseInfo>),
    /// The key has no value to remove. Has the reply of an earlier attempt, or an empty reply.
    NothingToWrite(Box<WriteReply>),
}

pub(super) fn is_needed(write: &ClientWrite, source: ContextSource) -> bool {
    !matches!(source, ContextSource::Request)
        || matches!(write, ClientWrite::Delete(delete) if delete.force && delete.context.is_empty())
}

/// Reads the key of `write`, and gives the write the context that supersedes the current values.
///
/// # Errors
/// As a get. NOT_FOUND only for a forced delete.
pub(super) async fn complete(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    write: &mut ClientWrite,
    source: ContextSource,
    deadline: Deadline,
) -> Result<PriorRead, Failure> {
    let (purpose, r, pr) = match source {
        ContextSource::Request => (ReadPurpose::ForcedDelete, None, None),
        ContextSource::Read { r, pr } => (ReadPurpose::Overwrite, r, pr),
        ContextSource::Current { .. } => (ReadPurpose::Get, None, None),
    };
    let (bucket, bucket_version) = write.bucket().map_err(Failure::not_applied)?;
    let key = convert::record_key(bucket, write.key().1).map_err(Failure::not_applied)?;
    let get = v1::GetRequest {
        bucket: bucket.to_owned(),
        key: key.key(),
        bucket_version,
        r,
        pr,
        ..v1::GetRequest::default()
    };
    let mut result = read::read(coordinator, get, purpose, deadline).await;
    if purpose != ReadPurpose::ForcedDelete {
        result = read::not_found_to_empty(result);
    }
    if let (Err(failure), ClientWrite::Delete(delete)) = (&result, &*write)
        && let Some(absent) = &failure.not_found
        && write.attempt() != Attempt::First
        && let Some(reply) =
            Box::pin(retry::replay_delete(coordinator, rings, delete, absent, deadline)).await?
    {
        return Ok(PriorRead::NothingToWrite(Box::new(reply)));
    }
    let mut current = result.map_err(Failure::not_applied)?;
    match source {
        ContextSource::Read { .. } if current.typed.is_some() && current.versions.is_empty() => {
            let message = "the key holds a value of a data type (CRDT), which is written with Update; delete it \
                           before you put a plain value";
            return Err(Failure::new(Reason::WrongKind, message).not_applied());
        }
        ContextSource::Current { .. }
            if is_removal(write) && current.versions.is_empty() && current.typed.is_none() =>
        {
            let result = Box::pin(no_op::log_receipt(coordinator, write, deadline)).await;
            result.map_err(Failure::not_applied)?;
            return Ok(PriorRead::NothingToWrite(Box::default()));
        }
        ContextSource::Current { keeps_expiry: true } => keep_expiry(write, &current),
        _ => {}
    }
    if current.context.is_empty() && disables_flag(write) {
        current.context = absent_context(rings, key.hash(), Seen::new());
    }
    let context = match write {
        ClientWrite::Put(put) => &mut put.context,
        ClientWrite::Delete(delete) => {
            // In an `lww` bucket, this makes a logout win against a concurrent renewal.
            delete.force = true;
            &mut delete.context
        }
        ClientWrite::Update(update) => {
            set_fallback_expiry(coordinator, update, current.typed_expires_at_ms);
            &mut update.context
        }
    };
    *context = current.context;
    Ok(PriorRead::Completed(current.info))
}

/// Returns true if the write sets a flag to false. That needs a context even if the key has no record.
pub(crate) fn disables_flag(write: &ClientWrite) -> bool {
    matches!(write, ClientWrite::Update(update) if update.operation == Some(Operation::Flag(false)))
}

/// Returns true if the write has no effect on a key without a value.
fn is_removal(write: &ClientWrite) -> bool {
    match write {
        ClientWrite::Put(_) => false,
        ClientWrite::Delete(_) => true,
        ClientWrite::Update(update) => match &update.operation {
            Some(Operation::Set(set)) => set.add.is_empty(),
            Some(Operation::Map(map)) => {
                let mut fields = map.fields.iter();
                fields.all(|field| matches!(field.operation, Some(field_update::Operation::Remove(_))))
            }
            _ => false,
        },
    }
}

/// Makes an update that keeps the value's expiry fall back to `expires_at_ms`, the expiry that its read has
/// found (0 for none). The coordinator may have no value to take the expiry from: it has missed the value, has
/// it only in an undecided conditional write, or the value has just expired. A removal would then leave an empty
/// value that never expires.
fn set_fallback_expiry(coordinator: &Coordinator, update: &mut v1::UpdateRequest, expires_at_ms: u64) {
    mutant!("RemovalDropsExpiry", return);
    let (policy, now_ms) = (
        coordinator.cluster.bucket(&update.bucket),
        coordinator.cluster.clock.now_ms(),
    );
    // This excludes a bucket whose TTL was removed, where an initial TTL would keep an expiry that the TTL has set.
    if expires_at_ms != 0 && matches!(update_expiry(&policy, now_ms, update), Ok((None, true))) {
        update.initial_ttl_ms = expires_at_ms.saturating_sub(now_ms).max(1);
    }
}

/// Gives a put the latest expiry of the versions in `current`, or none if any has none.
pub(crate) fn keep_expiry(write: &mut ClientWrite, current: &v1::GetResponse) {
    if let ClientWrite::Put(put) = write {
        // 0 means "never", which is later than any time.
        let expiries = current.versions.iter().map(|version| version.expires_at_ms);
        put.expires_at_ms = expiries.max_by_key(|at_ms| (*at_ms == 0, *at_ms)).unwrap_or(0);
    }
}
