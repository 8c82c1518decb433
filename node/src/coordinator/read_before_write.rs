//! Reads the causal context of the writes that supersede all current values of their key: overwrites and forced
//! deletes.

use std::sync::Arc;

use dynamo_core::retry::Attempt;
use dynamo_proto::v1;

use super::{Coordinator, read, retry};
use crate::{
    cluster::ActiveRings,
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::write::WriteReply,
};

/// Sets the context with which `put` supersedes all plain values of its key.
pub(super) async fn overwrite(
    coordinator: &Arc<Coordinator>,
    put: &mut v1::PutRequest,
    r: Option<v1::Replicas>,
    pr: Option<v1::Replicas>,
    deadline: Deadline,
) -> Result<(), Failure> {
    let get = v1::GetRequest {
        bucket: put.bucket.clone(),
        key: put.key.clone(),
        bucket_version: put.bucket_version,
        r,
        pr,
        ..v1::GetRequest::default()
    };
    let current = read::read_overwritten(coordinator, get, deadline).await;
    let current = current.map_err(Failure::not_applied)?;
    if current.typed.is_some() && current.versions.is_empty() {
        let message = "the key holds a value of a data type (CRDT), which is written with Update; delete it \
                       before you put a plain value";
        return Err(Failure::new(Reason::WrongKind, message).not_applied());
    }
    put.context = current.context;
    Ok(())
}

/// Sets the context with which `delete` removes all values of its key. Returns a reply instead if an earlier
/// attempt of the delete has already removed them.
pub(super) async fn forced_delete(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    delete: &mut v1::DeleteRequest,
    attempt: Attempt,
    deadline: Deadline,
) -> Result<Option<WriteReply>, Failure> {
    let failure = match read::read_context(coordinator, delete, deadline).await {
        Ok(context) => {
            delete.context = context;
            return Ok(None);
        }
        Err(failure) => failure,
    };
    if let Some(absent) = &failure.not_found
        && attempt != Attempt::First
        && let Some(reply) =
            Box::pin(retry::replay_delete(coordinator, rings, delete, absent, deadline)).await?
    {
        return Ok(Some(reply));
    }
    Err(failure.not_applied())
}
