//! Hinted handoff: delivers stored hints to their owners. Paper: §4.6.
//!
//! A hint is removed only after the owner has acknowledged that the write is on its disk, and only if the
//! hint has not changed since it was read. Delivery runs periodically, at startup, and as soon as a member
//! becomes reachable again.

use std::sync::Arc;

use dynamo_core::{health::Use, mutant, types::MemberId, version::KeyState};
use dynamo_storage::{DataKey, ScanLimit, hints::Hint};
use futures::future::join_all;

use super::Task;
use crate::{
    cluster::{ActiveRings, membership::Membership, peers::ReplicaWriteOptions},
    maintenance::Maintenance,
    replica::{LocalReplica, Records},
};

/// Limit on the hints that are delivered concurrently.
const PAGE: ScanLimit = ScanLimit {
    entries: 64,
    bytes: 4 << 20,
};

/// Delivers all hints whose owners are reachable. Returns false if such an owner did not accept all its
/// hints.
pub(crate) async fn deliver(maintenance: &Maintenance) -> bool {
    let Some(rings) = maintenance.cluster.rings.active() else {
        let replica = &maintenance.replica;
        if !replica.records.hints.is_empty()
            && is_unlisted(&replica.cluster.membership)
            && !replica.dead.is_handing_off()
        {
            // Tombstone garbage collection does not consult a node outside the ring. If the node rejoined,
            // its hints would resurrect deleted keys.
            tracing::warn!("no ring lists this node; discarding its hints");
            discard(&maintenance.replica.records, None).await;
        }
        return true;
    };
    let may_be_quarantined = !maintenance.replica.permits(Use::KeepStore);
    mutant!("RemovedMemberAdmitted", let may_be_quarantined = false);
    if may_be_quarantined {
        // The hints of a rolled-back volume may hold records that have since been garbage-collected.
        return true;
    }
    let mut all_delivered = true;
    for owner in maintenance.replica.records.hints.owners().into_keys() {
        // The hints of a dead or removed owner go to the key's other primaries. A leaving member cannot wait for
        // the removal of a dead owner, because that ring transition waits for its hints.
        let is_dead = rings.layouts().dead().contains(&owner);
        mutant!("HintsWaitForDeadOwner", let is_dead = false);
        if is_dead || !rings.layouts().lists(&owner) || maintenance.cluster.peers.is_reachable(&owner) {
            all_delivered &= deliver_to(maintenance, &rings, &owner).await;
        }
    }
    all_delivered
}

/// Discards the hints of a rolled-back volume, which could resurrect deleted keys. Keeps those under this
/// node's own member ID, which hold the writes that it has accepted since it started.
pub(crate) async fn discard_rolled_back(replica: &LocalReplica) {
    if let Some(rings) = replica.cluster.rings.active() {
        discard(&replica.records, Some(rings.me())).await;
    }
}

fn is_unlisted(membership: &Membership) -> bool {
    let known = membership.transition().zip(membership.me());
    known.is_some_and(|(transition, me)| !transition.lists(&me.member))
}

async fn discard(records: &Records, except: Option<&MemberId>) {
    let owners = records.hints.owners().into_keys();
    for owner in owners.filter(|owner| Some(owner) != except) {
        while let Ok(page) = records.hints.scan(&owner, None, PAGE).await {
            let mut should_stop = page.entries.is_empty() && page.damaged.is_empty();
            for key in &page.damaged {
                should_stop |= records.hints.remove_corrupt(&owner, key).await.is_err();
            }
            for Hint { key, digest, .. } in &page.entries {
                should_stop |= records.hints.remove_if(&owner, key, *digest).await.is_err();
            }
            if should_stop {
                break;
            }
        }
    }
}

async fn deliver_to(maintenance: &Maintenance, rings: &Arc<ActiveRings>, owner: &MemberId) -> bool {
    let mut after = None;
    loop {
        let page = match maintenance
            .replica
            .records
            .hints
            .scan(owner, after.as_ref(), PAGE)
            .await
        {
            Ok(page) => page,
            Err(error) => {
                tracing::warn!(%owner, %error, "cannot read hints");
                return false;
            }
        };
        for key in &page.damaged {
            tracing::error!(%owner, key_hash = %key.hash(), "discarding a damaged hint; anti-entropy will repair the owner");
            if let Err(error) = maintenance.replica.records.hints.remove_corrupt(owner, key).await {
                tracing::warn!(%owner, %error, "cannot remove a damaged hint");
            }
        }
        let deliveries = page
            .entries
            .into_iter()
            .map(|hint| deliver_hint(maintenance, rings, owner, hint));
        // After a failure, retry this owner later instead of failing on every remaining hint.
        if join_all(deliveries).await.contains(&false) {
            return false;
        }
        after = page.next;
        if after.is_none() {
            return true;
        }
    }
}

/// Delivers one hint to its owner, or to the key's primaries if the owner is no longer one of them. Returns
/// true if the hint was removed.
async fn deliver_hint(
    maintenance: &Maintenance,
    rings: &Arc<ActiveRings>,
    owner: &MemberId,
    hint: Hint,
) -> bool {
    let Hint { key, state, digest } = hint;
    // Before the operation begins, so that a paused task does not block a ring transition.
    maintenance
        .throttle
        .acquire(Task::Hints, 1, state.encode().len() as u64)
        .await;
    let (_operation, rings) = &maintenance.cluster.rings.begin_operation(rings);
    let replicas = maintenance.cluster.bucket(key.bucket()).n;
    let targets = rings.layouts().hint_targets(owner, key.hash(), replicas);
    mutant!("HintDeletedEarly", {
        let hints = &maintenance.replica.records.hints;
        let _ = hints.remove_if(owner, &key, digest).await;
    });
    if !write_durably(maintenance, rings, Task::Hints, &targets, &key, &state).await {
        return false;
    }
    match maintenance
        .replica
        .records
        .hints
        .remove_if(owner, &key, digest)
        .await
    {
        // A hint that has changed in the meantime is delivered in the next pass.
        Ok(removed) => {
            if removed {
                maintenance.metrics.record_hint_delivered();
            }
            removed
        }
        Err(error) => {
            tracing::warn!(%owner, %error, "cannot remove a delivered hint; it will be delivered again");
            false
        }
    }
}

/// Writes a state durably to all `targets`. Returns true if all acknowledged it. The caller throttles.
pub(super) async fn write_durably(
    maintenance: &Maintenance,
    rings: &ActiveRings,
    task: Task,
    targets: &[MemberId],
    key: &DataKey,
    state: &KeyState,
) -> bool {
    let bytes = state.encode();
    for target in targets {
        if target == rings.me() {
            if maintenance
                .replica
                .repair(key.clone(), state.clone(), true)
                .await
                .is_err()
            {
                return false;
            }
            continue;
        }
        let Some(to) = maintenance.cluster.membership.destination(target) else {
            return false;
        };
        if !maintenance.cluster.peers.is_reachable(target) {
            return false;
        }
        let replication = ReplicaWriteOptions {
            sync: true,
            ..ReplicaWriteOptions::default()
        };
        match maintenance
            .cluster
            .peers
            .write(&to, key, bytes.clone(), replication)
            .await
        {
            Ok(ack) if ack.durable => {}
            Ok(_) => {
                tracing::warn!(
                    peer = %target, task = task.name(),
                    "a peer acknowledged a record without syncing it to disk; the record does not count as \
                     delivered"
                );
                return false;
            }
            Err(_) => return false,
        }
    }
    true
}
