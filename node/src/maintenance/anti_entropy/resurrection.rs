//! Detects deleted keys that an older copy of the data resurrects. Once all replicas have garbage-collected a
//! tombstone, no trace of the deletion remains.

use dynamo_core::{
    listing::Position,
    mutant,
    recovery::{is_resurrected, may_resurrect_keys},
    trust::Trust,
};
use dynamo_proto::peer::{Copy, TreeHashesResponse};
use dynamo_storage::DataKey;

use crate::{limit::Limit, replica::LocalReplica};

/// Maximum number of resurrected keys to log individually.
const LOGGED_KEYS_MAX: usize = 100;

/// Returns the times of the peer's and the local data (their snapshot timestamps), in Unix milliseconds. Each
/// is 0 unless the other side's data is older by enough to resurrect deleted keys. Two intact replicas are
/// never treated as differing in age, unless they are clones that have just formed a new cluster.
pub(super) fn newer_snapshot_times(replica: &LocalReplica, peer: &TreeHashesResponse) -> (u64, u64) {
    let grace_ms = replica.config.background.gc_grace_ms;
    let newer = |older_ms, newer_ms| {
        if may_resurrect_keys(older_ms, newer_ms, grace_ms) {
            newer_ms
        } else {
            0
        }
    };
    let peer_ms = peer.as_of_ms;
    let Some(rolled_back) = replica
        .trust
        .with_recovery(|recovery| recovery.rollback())
        .flatten()
    else {
        let are_clones = replica.trust.cloned_volumes.has_formed_cluster() && peer_ms > 0;
        return (
            0,
            if are_clones {
                newer(peer_ms, replica.trust.read(Trust::snapshot_ms))
            } else {
                0
            },
        );
    };
    match peer.copy() {
        Copy::Whole | Copy::Uncompared if peer_ms == 0 => (replica.cluster.clock.now_ms(), 0),
        Copy::Whole | Copy::Uncompared => (newer(rolled_back.as_of_ms, peer_ms), 0),
        Copy::Older if peer_ms > 0 => (
            newer(rolled_back.as_of_ms, peer_ms),
            newer(peer_ms, rolled_back.as_of_ms),
        ),
        _ => (0, 0),
    }
}

/// Counts and logs the deleted keys that may have reappeared. `missing` are the keys that an older copy of
/// the data has and a newer copy lacks. `newer_ms` is the newer copy's time in Unix milliseconds; 0 disables
/// the check.
pub(super) async fn report_resurrected(replica: &LocalReplica, missing: &[Position], newer_ms: u64) {
    if newer_ms == 0 {
        return;
    }
    if missing.len() >= dynamo_core::anti_entropy::exchange::LOCAL_ONLY_KEYS_MAX {
        Limit::ReturnedKeys.record();
    }
    let grace_ms = replica.config.background.gc_grace_ms;
    for position in missing {
        let Ok(key) = DataKey::parse(position.as_bytes().clone()) else {
            continue;
        };
        let Ok(Some(state)) = replica.records.load_unmarked(&key).await else {
            continue;
        };
        mutant!("ResurrectedKeysNotReported", continue);
        if !is_resurrected(&state, newer_ms, grace_ms) {
            continue;
        }
        match replica.trust.record_resurrected_key(key.hash()) {
            Some(count) if count <= LOGGED_KEYS_MAX => tracing::warn!(
                key_hash = %key.hash(),
                bucket = key.bucket(),
                "a deleted key may have reappeared: only an older copy of the data has it"
            ),
            Some(count) if count == LOGGED_KEYS_MAX + 1 => {
                tracing::warn!("more deleted keys may have reappeared; see the node status for the count");
            }
            _ => {}
        }
    }
}
