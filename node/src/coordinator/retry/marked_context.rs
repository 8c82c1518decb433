//! Adds [markers](WriteMarkers) to the context of a get with a sloppy quorum, and resolves them for a write.

use std::sync::Arc;

use bytes::Bytes;
use dynamo_core::{
    mutant,
    retry::{self, Attempt},
    version::{Context, ContextScope, KeyState, WriteMarkers},
};
use dynamo_storage::DataKey;

use crate::{
    cluster::ActiveRings,
    coordinator::Coordinator,
    deadline::Deadline,
    failure::Failure,
    messages::{convert, write::ClientWrite},
};

/// Returns `context`, which a get has made from `state`, with the markers of its writes.
pub(in crate::coordinator) fn mark(
    context: &Bytes,
    state: &KeyState,
    scope: ContextScope,
    key: &DataKey,
) -> Result<Bytes, Failure> {
    let seen = convert::context(context, scope, key.hash())?;
    let markers = retry::mark_writes(state, &seen);
    Ok(Context { seen }.encode_marked(&markers, scope, key.hash()))
}

/// Replaces the markers in the context of `write` by the dots that a majority has for those writes.
///
/// # Errors
/// If the key or the context is invalid.
pub(in crate::coordinator) async fn resolve(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    write: ClientWrite,
    deadline: Deadline,
) -> Result<ClientWrite, Failure> {
    mutant!("SloppyContextMissesRetry", return Ok(write));
    let key = convert::record_key(write.bucket()?.0, write.key().1)?;
    let scope = rings.context_scope();
    let markers = WriteMarkers::decode(write.context(), scope, key.hash());
    if markers.is_empty() {
        return Ok(write);
    }
    let mut seen = convert::context(write.context(), scope, key.hash())?;
    let (_, state) = super::search(coordinator, rings, &key, None, Attempt::First, false, deadline).await;
    retry::cover_marked_writes(&state, &markers, &mut seen);
    Ok(write.with_context(Context { seen }.encode(scope, key.hash())))
}
