//! Links the regions, injects the faults between them, and runs the scripted clients of their plans.

use std::rc::Rc;

use anyhow::bail;
use dynamo_proto::admin::{RegionsStatus, StatusRequest, region_link::State};
use futures::future::join_all;
use tokio::task::spawn_local;

use super::World;
use super::admin::admin;
use crate::clients::SimulatedClient;
use crate::host::net::{self, LinkFault};
use crate::invariants::{regions::count_live_keys, watermarks};
use crate::nemesis::Fault;
use crate::oracle::{Oracle, computer};
use crate::regions::{REGION_NAMES, RegionKnobs, region_list};
use crate::report::RegionResults;
use crate::rng::Rng;
use crate::{NodeIx, RegionIx, host};

/// Time within which two new clusters must be linked.
const LINK_MS: u64 = 30_000;
const POLL_MS: u64 = 200;
/// Time between two nodes' updates of their region list. Kubelets update mounted Secrets independently.
const LIST_UPDATE_GAP_MS: u64 = 100;

impl World {
    /// Bootstraps a cluster in each region, and links the regions now or after `link_after_ms`.
    pub(super) async fn bootstrap_regions(self: &Rc<Self>, regions: RegionKnobs) -> anyhow::Result<()> {
        for (region, name) in REGION_NAMES.into_iter().enumerate().take(regions.count) {
            net::add_load_balancer(name, self.knobs.nodes_of(region).map(computer).collect());
            for node in self.knobs.nodes_of(region) {
                if region > 0 || regions.link_after_ms.is_none() {
                    self.volume(node)
                        .set_regions(region_list(region, 0..regions.count));
                }
                for remote in (0..self.knobs.nodes).filter(|remote| self.knobs.region_of(*remote) != region) {
                    let faults = [
                        LinkFault::Slow(regions.latency_ms),
                        LinkFault::Lossy(regions.loss),
                    ];
                    for fault in faults.into_iter().chain(regions.bandwidth.map(LinkFault::Narrow)) {
                        net::add_link_fault(computer(node), computer(remote), fault);
                    }
                }
            }
        }
        for region in 0..regions.count {
            self.bootstrap(region).await?;
        }
        spawn_local(Rc::clone(self).check_watermarks());
        if let Some(ms) = regions.link_after_ms {
            let world = Rc::clone(self);
            spawn_local(async move {
                host::sleep(ms).await;
                tracing::info!("LINKING");
                world.list_all(0).await;
            });
        } else if let Some(reason) = self.await_link().await {
            bail!("linking timed out: {reason}");
        }
        Ok(())
    }

    /// Links new, empty regions to a first region that has been restored from a backup.
    pub(super) async fn link_restored_region(self: &Rc<Self>) -> anyhow::Result<()> {
        for region in 1..self.knobs.region_count() {
            self.list_all(region).await;
            self.bootstrap(region).await?;
        }
        self.list_all(0).await;
        match self.await_link().await {
            Some(reason) => bail!("linking timed out after the restore: {reason}"),
            None => Ok(()),
        }
    }

    /// Waits up to [`LINK_MS`] until all members report a working link. Returns the reason if one does not.
    async fn await_link(&self) -> Option<String> {
        let deadline_ms = host::now_ms() + LINK_MS;
        loop {
            let reason = self.find_broken_link().await?;
            if host::now_ms() > deadline_ms {
                return Some(reason);
            }
            self.equalize_partitions().await;
            host::sleep(POLL_MS).await;
        }
    }

    /// Waits for a region that was linked or replaced during the faults to copy the database, and for all regions
    /// to receive the reset conflict rule. Returns false if a region may still reject requests.
    pub(super) async fn await_serving_regions(&self) -> bool {
        let Some(regions) = self.knobs.regions else {
            return true;
        };
        let is_late = regions.link_after_ms.is_some() || regions.loses_regions;
        if is_late && self.await_link().await.is_some() {
            return false;
        }
        let deadline_ms = host::now_ms() + LINK_MS;
        while self.oracle().changed_rule.is_some() && !self.oracle().have_equal_policies() {
            if host::now_ms() > deadline_ms {
                return false;
            }
            host::sleep(POLL_MS).await;
        }
        true
    }

    /// I31: returns a description of a member that does not report a working link. Returns `None` without
    /// regions, or if a region must be rejected.
    pub(super) async fn find_broken_link(&self) -> Option<String> {
        if self.knobs.regions.is_none() || self.oracle().rejected_region.is_some() {
            return None;
        }
        if let Some(region) = self.oracle().lost_region {
            return Some(format!("region {} has not been replaced", REGION_NAMES[region]));
        }
        let links = join_all((0..self.knobs.region_count()).map(|region| self.worst_link(region))).await;
        let mut links = links.into_iter().flatten();
        let (state, node, message) =
            links.find(|(state, ..)| !matches!(state, State::Linked | State::ClockSkew))?;
        Some(format!("n{node} reports {state:?}: {message}"))
    }

    pub(super) async fn record_link_state(&self, region: RegionIx) {
        if let Some((state, node, message)) = self.worst_link(region).await {
            tracing::info!("n{node} reports {state:?}: {message}");
            self.link_states.borrow_mut().push((region, format!("{state:?}")));
        }
    }

    /// Returns the worst link state that a member of the region reports, with the member and its message.
    async fn worst_link(&self, region: RegionIx) -> Option<(State, NodeIx, String)> {
        let members = self
            .knobs
            .nodes_of(region)
            .filter(|node| self.oracle().is_ring_member(*node));
        let links = join_all(members.map(|node| fetch_link(node, self.knobs.region_count() - 1))).await;
        // A missing report is worse than any state.
        links
            .into_iter()
            .max_by_key(|(state, ..)| (*state == State::Unspecified, *state))
    }

    /// Applies a fault for `ms` to the links from `source` to the other regions, or between all regions if
    /// `source` is `None`.
    pub(super) async fn apply_region_fault(&self, fault: LinkFault, source: Option<RegionIx>, ms: u64) {
        let is_affected = |from, to| {
            let from = self.knobs.region_of(from);
            from != self.knobs.region_of(to) && source.is_none_or(|source| source == from)
        };
        self.apply_link_fault(fault, ms, is_affected).await;
    }

    pub(super) async fn cut_region_pair(&self, region: RegionIx, ms: u64) {
        let pair = [region, self.knobs.next_region(region)];
        let is_affected = |from, to| {
            let [from, to] = [from, to].map(|node| self.knobs.region_of(node));
            pair == [from, to] || pair == [to, from]
        };
        self.apply_link_fault(LinkFault::Cut, ms, is_affected).await;
    }

    /// Kills `first` for `ms`. Just before it starts, kills the rest of its region for longer than `first`
    /// waits for a peer.
    pub(super) async fn restart_region_staggered(self: &Rc<Self>, first: NodeIx, ms: u64) {
        const HEAD_START_MS: u64 = 5000;
        let restart = |node| async move {
            let (delay_ms, down_ms) = if node == first {
                (0, ms + 1)
            } else {
                (ms, HEAD_START_MS)
            };
            let phase = self.phase.get();
            self.wait_unless_healed(delay_ms).await;
            if self.phase.get() == phase {
                Box::pin(self.inject(Fault::Kill(node, down_ms))).await;
            }
        };
        join_all(self.knobs.nodes_of(self.knobs.region_of(first)).map(restart)).await;
    }

    /// In half of the seeds with regions, cuts the link until the next phase. Each region must keep serving
    /// its clients.
    pub(super) fn isolate_regions(self: &Rc<Self>) {
        if self.knobs.regions.is_some() && Rng::new(self.knobs.seed, "isolated regions").coin() {
            let world = Rc::clone(self);
            spawn_local(async move { Box::pin(world.inject(Fault::CutRegions(u64::MAX))).await });
        }
    }

    /// Removes the other regions from the list of `region` for `ms`. If that exceeds `removal_ms`, the next
    /// region must be rejected afterwards.
    pub(super) async fn unlist_other_region(&self, region: RegionIx, ms: u64) {
        // A cluster that has not joined the database yet would start its own.
        if !self.oracle().is_complete(region) || self.is_unlisting[region].replace(true) {
            return self.skip_fault();
        }
        if self.knobs.regions.is_some_and(|regions| ms > regions.removal_ms) {
            self.oracle().rejected_region = Some(self.knobs.next_region(region));
        }
        self.update_lists(region, &[region]).await;
        self.wait_unless_healed(ms).await;
        self.list_all(region).await;
        self.is_unlisting[region].set(false);
    }

    pub(super) async fn list_all(&self, region: RegionIx) {
        self.update_lists(region, &(0..self.knobs.region_count()).collect::<Vec<_>>())
            .await;
    }

    /// I40, I41: checks the links that a random node reports, until the run ends.
    async fn check_watermarks(self: Rc<Self>) {
        let mut rng = Rng::new(self.knobs.seed, "watermarks");
        loop {
            host::sleep(POLL_MS).await;
            let (world, node, requested_ms) = (Rc::clone(&self), rng.index(self.knobs.nodes), host::now_ms());
            spawn_local(async move {
                for link in &fetch_regions(node).await.links {
                    watermarks::check_link(&mut world.oracle(), node, link, requested_ms);
                }
            });
        }
    }

    async fn update_lists(&self, region: RegionIx, listed: &[RegionIx]) {
        for node in self.knobs.nodes_of(region) {
            self.volume(node)
                .set_regions(region_list(region, listed.iter().copied()));
            host::sleep(LIST_UPDATE_GAP_MS).await;
        }
    }

    /// Puts the first `count` keys at a fixed rate, regardless of the latency of earlier puts.
    pub(super) async fn put_keys(self: &Rc<Self>, region: RegionIx, per_s: u64, count: usize) {
        let began_ms = host::now_ms();
        for key in 0..count {
            let wait_ms = (began_ms + key as u64 * 1000 / per_s).saturating_sub(host::now_ms());
            if wait_ms > 0 {
                host::sleep(wait_ms).await;
            }
            spawn_local(SimulatedClient::new(Rc::clone(self), key).put(key, region));
        }
    }

    pub(super) async fn delete_keys(self: &Rc<Self>, read_region: RegionIx, write_region: RegionIx) {
        let delete = |key| SimulatedClient::new(Rc::clone(self), key).delete(key, read_region, write_region);
        join_all((0..self.knobs.keys).map(delete)).await;
    }

    pub(super) fn region_results(&self, oracle: &Oracle) -> RegionResults {
        RegionResults {
            link_states: self.link_states.take(),
            live_keys: (0..self.knobs.region_count())
                .map(|region| count_live_keys(oracle, region))
                .collect(),
            lag: oracle.lag.summary(),
        }
    }
}

async fn fetch_regions(node: NodeIx) -> RegionsStatus {
    let response = admin(node).status(StatusRequest {}).await;
    let status = response.ok().and_then(|response| response.into_inner().regions);
    status.unwrap_or_default()
}

/// Returns the state of a node's worst link, with the node and its message. The state is `Unspecified` if the
/// node reports fewer than `count` links, and at least `CatchingUp` while the node rejects reads.
async fn fetch_link(node: NodeIx, count: usize) -> (State, NodeIx, String) {
    let status = fetch_regions(node).await;
    match status
        .links
        .iter()
        .max_by_key(|link| link.state)
        .filter(|_| status.links.len() >= count)
    {
        None => (State::Unspecified, node, "no link".to_owned()),
        Some(link) if status.rejects_reads => {
            (link.state().max(State::CatchingUp), node, link.message.clone())
        }
        Some(link) => (link.state(), node, link.message.clone()),
    }
}
