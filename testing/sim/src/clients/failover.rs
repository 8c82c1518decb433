//! The attempts of one call. Within the [fault model](crate::fault_model), a client tries one node after the
//! other until the call succeeds, like the client libraries.

use super::choose_node;
use crate::{NodeIx, RegionIx, host, keys::KeyIx, rng::Rng, world::World};

/// I44: within the fault model, a call succeeds in this time. It can wait for the timeout at each node of a zone.
pub(super) const CALL_MS_MAX: u64 = 10_000;
/// The time after which a client gives up a call that need not succeed. Shorter than the retry window.
const GIVE_UP_MS: u64 = 30_000;
const PAUSE_MS: u64 = 50;

#[derive(Clone)]
pub(super) struct Failover {
    began_ms: u64,
    tried: Vec<NodeIx>,
}

impl Failover {
    pub(super) fn begin() -> Self {
        Self {
            began_ms: host::now_ms(),
            tried: Vec::new(),
        }
    }

    pub(super) fn choose_node(
        &mut self,
        world: &World,
        rng: &mut Rng,
        region: RegionIx,
        key: KeyIx,
    ) -> NodeIx {
        if !world.knobs.is_within_fault_model || self.tried.len() == world.knobs.nodes {
            self.tried.clear();
        }
        loop {
            let node = choose_node(world, rng, region, key);
            if !self.tried.contains(&node) {
                self.tried.push(node);
                return node;
            }
        }
    }

    /// Returns true after a pause, unless the call has taken longer than `call_ms_max`.
    pub(super) async fn should_retry(&self, world: &World, key: KeyIx, call_ms_max: u64) -> bool {
        let elapsed_ms = host::now_ms() - self.began_ms;
        // With N = 2, the quorums tolerate no failure.
        if elapsed_ms > call_ms_max && !world.knobs.changes_replicas {
            let message = format!("a call for key {key} has not succeeded in {elapsed_ms} ms");
            world.oracle().report_violation("I44", message);
            return false;
        }
        host::sleep(PAUSE_MS).await;
        elapsed_ms < GIVE_UP_MS
    }
}
