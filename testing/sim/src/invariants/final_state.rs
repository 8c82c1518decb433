//! Checks for the end of a run, after all faults have ended and the clients have stopped.

use dynamo_core::{
    anti_entropy::{MerkleTree, TreeShape, record_hash},
    types::PartitionId,
    version::KeyState,
};
use dynamo_storage::{DataKey, KeySpace, keys::meta, quarantine::StoreKind};

use super::format_state;
use crate::{NodeIx, RegionIx, ledger::WriteStatus, oracle::Oracle};

/// Returns the first reason why a region's cluster has not converged, with the invariant that is violated if
/// it persists. I8: no hints remain (§4.6). I10: all nodes serve the same ring (§4.8.1). I13: all stores have
/// recovered and all replicas are equal (§4.7).
pub fn find_non_convergence(oracle: &Oracle, region: RegionIx) -> Option<(&'static str, String)> {
    let serving = oracle.serving(region)?.ring();
    for node in oracle.knobs.nodes_of(region) {
        let node_state = &oracle.nodes[node];
        let transition = node_state.transition();
        if transition.is_none_or(|transition| {
            transition.next().is_some() || transition.base().version() != serving.version()
        }) {
            let pending = transition.map(|transition| {
                (
                    transition.base().epoch(),
                    transition.pending_step(),
                    transition.awaited_members(),
                )
            });
            return Some((
                "I10",
                format!("n{node} has not completed the ring transition: {pending:?}"),
            ));
        } else if !node_state.entries(StoreKind::Hints).is_empty() {
            return Some(("I8", format!("n{node} has undelivered hints")));
        } else if oracle.is_ring_member(node)
            && (node_state.has_meta(meta::SUSPECT) || node_state.undetected_since_ms.is_some())
        {
            return Some(("I13", format!("the store of n{node} has not recovered")));
        } else if node_state.has_corruption() {
            return Some(("I13", format!("n{node} has a corrupt record")));
        }
    }
    oracle.keys.all().find_map(|key| {
        let primaries = oracle.primaries(region, key);
        let first = oracle.record(primaries[0], key);
        if let Some(other) = primaries.iter().find(|node| oracle.record(**node, key) != first) {
            return Some((
                "I13",
                format!("n{} and n{other} differ on key {key}", primaries[0]),
            ));
        }
        let mut strays = oracle
            .knobs
            .nodes_of(region)
            .filter(|node| !primaries.contains(node));
        let stray = strays.find(|node| oracle.record(*node, key).is_some())?;
        (oracle.replicas == oracle.replicas_max)
            .then(|| ("I13", format!("n{stray} has a stray copy of key {key}")))
    })
}

/// I1: a region's final siblings include every write that any region acknowledged, or a write that actually
/// superseded it. Paper: §2.3, §4.4 ("an update is never lost").
pub fn check_acknowledged_writes_survive(oracle: &mut Oracle, region: RegionIx) {
    for key in oracle.keys.all() {
        let state = oracle
            .primaries(region, key)
            .first()
            .and_then(|node| oracle.record(*node, key));
        let accounted = oracle.ledger.accounted_dots(key, &state);
        let entry = &oracle.ledger.keys[key];
        let lost = entry.writes.iter().find(|number| {
            let acked = oracle.ledger.write(**number).status == WriteStatus::Acked;
            acked
                && !oracle.ledger.may_be_lost(**number)
                && !oracle.ledger.is_covered_by(**number, &accounted)
        });
        if let Some(number) = lost {
            let state = format_state(oracle, key, state.as_ref());
            oracle.report_violation(
                "I1",
                format!(
                    "write {number} of key {key} was acknowledged and is lost; the final state is {state}"
                ),
            );
        }
    }
}

/// I13: returns the expected root of a node's Merkle tree for a partition, computed from the stored records.
/// Paper: §4.7.
pub fn expected_merkle_root(oracle: &Oracle, node: NodeIx, partition: PartitionId) -> Option<u64> {
    let ring = oracle.serving(oracle.knobs.region_of(node))?.ring();
    let node_state = &oracle.nodes[node];
    let mut tree = MerkleTree::new(TreeShape::for_partitions(ring.partitions()));
    for (storage_key, value) in node_state.entries(StoreKind::Data) {
        let hash = DataKey::parse(storage_key.clone()).ok()?.hash();
        let has_gc_mark = node_state
            .read_stored(StoreKind::Data, KeySpace::Marks, &storage_key)
            .is_some();
        if ring.partition_of(hash) == partition && !has_gc_mark {
            tree.update(
                hash,
                None,
                Some(record_hash(&storage_key, &KeyState::decode(value).ok()?.encode())),
            );
        }
    }
    Some(tree.root())
}
