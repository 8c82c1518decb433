//! Finds deleted keys that come back with an older copy of the data: once all replicas have removed a key for good, nothing shows
//! that it was there.

use std::sync::Arc;

use dynamo_core::{
    listing::Position,
    recovery::{has_returned, lie_apart},
};
use dynamo_proto::peer::{Copy, TreeHashesResponse};

use crate::{clock, limit::Limit, node::Node, storage::DataKey};

/// The log names at most this many keys.
const NAMED_MAX: usize = 100;

/// The moment of a peer's data, if this node's are so much older that deleted keys can come back with them; and that of this
/// node's, if it is the other way round; else 0. Of two whole copies neither is older, unless they have just begun a cluster.
pub(super) fn moments(node: &Node, peer: &TreeHashesResponse) -> (u64, u64) {
    let grace_ms = node.config.background.reap_grace_ms;
    let newer = |older_ms, newer_ms| {
        if lie_apart(older_ms, newer_ms, grace_ms) {
            newer_ms
        } else {
            0
        }
    };
    let theirs_ms = peer.as_of_ms;
    let Some(older) = node.trust.recovery(|recovery| recovery.older()).flatten() else {
        let are_copies = node.trust.copies.have_begun() && theirs_ms > 0;
        return (
            0,
            if are_copies {
                newer(theirs_ms, node.trust.as_of_ms())
            } else {
                0
            },
        );
    };
    match peer.copy() {
        Copy::Whole | Copy::Uncompared if theirs_ms == 0 => (clock::wall_ms(), 0),
        Copy::Whole | Copy::Uncompared => (newer(older.as_of_ms, theirs_ms), 0),
        Copy::Older if theirs_ms > 0 => (newer(older.as_of_ms, theirs_ms), newer(theirs_ms, older.as_of_ms)),
        _ => (0, 0),
    }
}

/// Counts those of an older copy's keys that a newer one of that moment lacked, and names them.
pub(super) async fn count(node: &Arc<Node>, lacked: &[Position], newer_ms: u64) {
    if newer_ms == 0 {
        return;
    }
    if lacked.len() >= dynamo_core::entropy::exchange::ONLY_HERE_MAX {
        Limit::ReturnedKeys.record();
    }
    let grace_ms = node.config.background.reap_grace_ms;
    for position in lacked {
        let Ok(key) = DataKey::parse(position.as_bytes().clone()) else {
            continue;
        };
        let Ok(Some(state)) = node.records.load_unmarked(&key).await else {
            continue;
        };
        if !has_returned(&state, newer_ms, grace_ms) {
            continue;
        }
        match node.trust.returned(key.hash()) {
            Some(count) if count <= NAMED_MAX => tracing::warn!(
                key_hash = %key.hash(),
                bucket = key.bucket(),
                "a deleted key may have come back: only an older copy of the data has it"
            ),
            Some(count) if count == NAMED_MAX + 1 => {
                tracing::warn!("more deleted keys may have come back; the status counts them");
            }
            _ => {}
        }
    }
}
