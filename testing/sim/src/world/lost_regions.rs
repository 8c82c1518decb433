//! Replaces a lost region with a new cluster, or restores all volumes of a region from snapshots, while the
//! other faults continue.

use std::rc::Rc;

use dynamo_core::membership::View;
use dynamo_proto::admin::UnlinkRegionRequest;
use dynamo_storage::keys::meta;
use futures::future::join_all;
use tokio::sync::MutexGuard;

use super::{RunPhase, World, admin::admin, disaster_recovery::DOWNTIME_MS};
use crate::{
    RegionIx, host,
    oracle::{Oracle, computer, disks, regions::heartbeat_in},
    regions::REGION_NAMES,
    rng::Rng,
};

const POLL_MS: u64 = 100;
/// The number of heartbeats that a region may lose and still link again (ADR 33).
const HEARTBEATS_TOLERATED: u64 = 2;
/// Time for all nodes of a region to shut down cleanly.
const STOP_MS: u64 = 2500;
/// Longer than any response is on its way to a client.
const RESTART_MS: u64 = 100;

impl World {
    /// Destroys a region as soon as the database can survive that, and creates a new cluster with its name.
    /// With `unlinks`, the administrator first declares the region lost.
    pub(super) async fn replace_region(self: &Rc<Self>, region: RegionIx, unlinks: bool) {
        let is_possible =
            |oracle: &Oracle| oracle.can_lose_region(region) && !self.is_unlisting[region].get();
        let Some(_guard) = self.lock_policies_when(is_possible).await else {
            return self.skip_fault();
        };
        tracing::info!("LOSING region {}", REGION_NAMES[region]);
        self.oracle().lost_region = Some(region);
        self.oracle().on_region_lost(region);
        self.erase_region(region);
        host::sleep(DOWNTIME_MS).await;
        self.oracle().reload_region(region);
        if unlinks {
            self.unlink(region).await;
        }
        // Other faults can make a bootstrap fail. The administrator then starts again with empty volumes.
        loop {
            self.erase_region(region);
            self.oracle().replacements[region] += 1;
            self.list_all(region).await;
            match self.bootstrap(region).await {
                Ok(()) => break,
                Err(error) => tracing::info!("failed to replace the region: {error:#}"),
            }
        }
        self.oracle().lost_region = None;
        // Joining replaces the new cluster's bucket policies.
        while self.oracle().stage(region).database().is_none() {
            host::sleep(POLL_MS).await;
        }
        self.oracle().stats.regions_replaced += 1;
    }

    /// Declares a region lost. Tries random members of the other regions until one accepts the request.
    async fn unlink(&self, region: RegionIx) {
        let mut rng = Rng::new(self.knobs.seed ^ host::now_ms(), "unlink");
        loop {
            let (node, name) = (rng.index(self.knobs.nodes), REGION_NAMES[region].to_owned());
            let is_member = self.oracle().is_live_member(node);
            let request = UnlinkRegionRequest { region: name };
            if is_member
                && host::is_running(computer(node))
                && admin(node).unlink_region(request).await.is_ok()
            {
                return;
            }
            host::sleep(POLL_MS).await;
        }
    }

    /// Takes a snapshot of all volumes of a region, and restores it `age_ms` later. With `is_cold`, the nodes
    /// stop for the snapshot. The rollback is skipped unless it is recent enough for the region to link again.
    pub(super) async fn restore_recent_snapshot(
        self: &Rc<Self>,
        region: RegionIx,
        is_cold: bool,
        age_ms: u64,
    ) {
        let is_stable = |oracle: &Oracle| oracle.is_region_stable(region);
        let Some(_guard) = self.lock_policies_when(is_stable).await else {
            return self.skip_fault();
        };
        let nodes = self.knobs.nodes_of(region);
        let count_changes = |oracle: &Oracle| {
            let proposals = oracle.rings[region].proposals.len();
            (proposals, oracle.stats.data_losses, oracle.stats.dead)
        };
        let changes = count_changes(&self.oracle());
        let stops = join_all(
            nodes
                .clone()
                .filter(|_| is_cold)
                .map(|node| self.stop(node, STOP_MS)),
        );
        let take_snapshots = async {
            host::sleep(if is_cold { STOP_MS - POLL_MS } else { 0 }).await;
            let snapshots: Vec<_> = nodes.clone().map(|node| self.volume(node).snapshot()).collect();
            snapshots
        };
        let (_, snapshots) = futures::join!(stops, take_snapshots);
        self.wait_unless_healed(age_ms).await;

        let members: Vec<_> = self.oracle().live_members(region).collect();
        let views = members.iter().filter_map(|node| {
            let [data, _] = &snapshots[node - nodes.start];
            disks::decode_view(&disks::read_meta(data, meta::VIEW)?)
        });
        let is_recent = self.is_rollback_tolerated(region, &views.collect::<Vec<_>>());
        let is_unchanged = is_stable(&self.oracle()) && count_changes(&self.oracle()) == changes;
        if !is_recent || !is_unchanged || self.phase.get() != RunPhase::Safety {
            return self.skip_fault();
        }
        tracing::info!("ROLLING BACK region {}", REGION_NAMES[region]);
        for (node, snapshot) in nodes.clone().zip(&snapshots) {
            self.process(node).held_down = true;
            self.process(node).snapshots.clear();
            host::power_off(computer(node));
            self.volume(node).restore(snapshot);
            self.oracle().nodes[node].reload_view();
        }
        self.oracle().on_region_rolled_back(region);
        self.oracle().stats.regions_rolled_back += 1;
        host::sleep(RESTART_MS).await;
        self.oracle().reload_region(region);
        join_all(nodes.map(|node| self.restart_after(node, 1))).await;
    }

    /// Returns true if every majority of the members' `views` has a heartbeat that the other regions accept. Views
    /// from before the region's first link have none, because the region then collects tombstones alone.
    fn is_rollback_tolerated(&self, region: RegionIx, views: &[View]) -> bool {
        let mut heartbeats: Vec<u64> = views.iter().map(|view| heartbeat_in(view, region)).collect();
        heartbeats.sort_unstable();
        let oracle = self.oracle();
        let current_views = oracle.nodes.iter().filter_map(|node| node.view.as_ref());
        let latest = current_views.map(|view| heartbeat_in(view, region)).max();
        let restored = heartbeats.get(heartbeats.len() / 2);
        views.iter().all(|view| view.roster().is_linked())
            && restored.is_some_and(|restored| Some(restored + HEARTBEATS_TOLERATED) >= latest)
    }

    /// Takes the policy lock at a time when `condition` holds. Returns `None` if the fault phase ends first.
    pub(super) async fn lock_policies_when(
        &self,
        condition: impl Fn(&Oracle) -> bool,
    ) -> Option<MutexGuard<'_, ()>> {
        loop {
            let guard = self.policy_lock.lock().await;
            if self.phase.get() != RunPhase::Safety {
                return None;
            }
            if condition(&self.oracle()) {
                return Some(guard);
            }
            drop(guard);
            host::sleep(POLL_MS).await;
        }
    }
}
