//! The state of the regions on their disks, and the writes that the loss or rollback of a region forfeits.

use dynamo_core::{
    membership::View,
    regions::{RegionName, RegionStage},
    version::Seen,
};

use super::Oracle;
use crate::{NodeIx, RegionIx, ledger::WriteStatus, regions::REGION_NAMES};

/// Returns the heartbeat counter of `region` that a view has stored.
pub fn heartbeat_in(view: &View, region: RegionIx) -> u64 {
    let name = RegionName::new(REGION_NAMES[region]).ok();
    let registration = name.and_then(|name| view.roster().registrations.remove(&name));
    registration.map_or(0, |registration| registration.heartbeat)
}

impl Oracle {
    /// Returns the live members of the region's serving ring.
    pub fn live_members(&self, region: RegionIx) -> impl Iterator<Item = NodeIx> {
        self.knobs
            .nodes_of(region)
            .filter(|node| self.is_live_member(*node))
    }

    fn member_views(&self, region: RegionIx) -> impl Iterator<Item = &View> {
        self.live_members(region)
            .filter_map(|node| self.nodes[node].view.as_ref())
    }

    /// Returns the earliest stage that a member of the region has stored.
    pub fn stage(&self, region: RegionIx) -> RegionStage {
        let stages = self.member_views(region).map(|view| view.roster().stage);
        let progress = |stage: &RegionStage| (stage.database().is_some(), !stage.is_incomplete());
        stages.min_by_key(progress).unwrap_or_default()
    }

    /// Returns true if all members of the region have stored that it has all data of the database.
    pub fn is_complete(&self, region: RegionIx) -> bool {
        matches!(self.stage(region), RegionStage::Complete(_))
    }

    /// Returns true if the members of all regions have the same bucket policies.
    pub fn have_equal_policies(&self) -> bool {
        let views = self
            .accepted_regions()
            .flat_map(|region| self.member_views(region));
        let mut digests = views.map(View::buckets_digest);
        let first = digests.next();
        digests.all(|digest| Some(digest) == first)
    }

    /// Returns true if the database survives the loss of `region`, and no policy change is lost with it.
    pub fn can_lose_region(&self, region: RegionIx) -> bool {
        self.stage(region).database().is_some()
            && self.other_regions(region).any(|other| self.is_complete(other))
            && self.have_equal_policies()
    }

    /// Returns true if the region is complete, and no node of it is recovering, dead or rebalancing.
    pub fn is_region_stable(&self, region: RegionIx) -> bool {
        let serving = self.serving(region).map(|serving| serving.ring().version());
        let mut nodes = self.nodes[self.knobs.nodes_of(region)].iter();
        self.is_complete(region)
            && nodes.all(|node| {
                let is_settled = node.transition().is_some_and(|transition| {
                    transition.next().is_none() && Some(transition.base().version()) == serving
                });
                is_settled && node.is_intact() && !node.is_dead && !node.has_corruption()
            })
    }

    /// Accounts for the loss of `region`. An acknowledged write that a write quorum of another region has
    /// must survive, and counts as a write of that region from now on. If all other regions have the write,
    /// the successor of `region` must not serve reads without it.
    pub fn on_region_lost(&mut self, region: RegionIx) {
        let others: Vec<RegionIx> = self.other_regions(region).collect();
        self.forfeit_region(region, |oracle, number| {
            let has_write = |other: &&RegionIx| {
                oracle.ledger.write(number).status == WriteStatus::Acked
                    && oracle.is_on_write_quorum(**other, number)
            };
            let holders: Vec<RegionIx> = others.iter().filter(has_write).copied().collect();
            for unchecked in &mut oracle.lag.unchecked {
                unchecked.retain(|(other, _)| *other != number);
            }
            if holders.len() < others.len() {
                oracle.ledger.forfeit(number, holders.is_empty());
            }
            if let Some(holder) = holders.first() {
                oracle.ledger.writes[number as usize].region = *holder;
                oracle.stats.writes_of_lost_regions += 1;
            }
        });
    }

    /// Accounts for the rollback of all disks of `region`: only the writes that a write quorum of the
    /// snapshots has must survive.
    pub fn on_region_rolled_back(&mut self, region: RegionIx) {
        self.forfeit_region(region, |oracle, number| {
            if !oracle.is_on_write_quorum(region, number) {
                oracle.ledger.forfeit(number, true);
            }
        });
    }

    /// Calls `account` for each write of `region`, whose nodes count as lost in the meantime. Ends the
    /// histories of the keys whose conditional writes go to the region.
    fn forfeit_region(&mut self, region: RegionIx, account: impl Fn(&mut Self, u32)) {
        let nodes = self.knobs.nodes_of(region);
        nodes.clone().for_each(|node| self.ledger.set_lost(node, true));
        for number in 0..self.ledger.writes.len() as u32 {
            if self.ledger.write(number).region == region {
                account(self, number);
            }
        }
        nodes.for_each(|node| self.ledger.set_lost(node, false));
        let keys = self.keys.all().filter(|key| self.home_region(*key) == region);
        self.ended_histories.extend(keys.collect::<Vec<_>>());
    }

    /// Resets the ledger's dots of each node of the region to the contents of its replaced disk, so that later
    /// watermarks are checked against the new disks.
    pub fn reload_region(&mut self, region: RegionIx) {
        for node in self.knobs.nodes_of(region) {
            for key in self.keys.all() {
                let seen = self.record(node, key).map(|record| record.seen().clone());
                let mut synced = Seen::new();
                for state in self.stored_states(node, key) {
                    synced.union(state.seen());
                }
                self.ledger.keys[key].reset_node(node, seen.unwrap_or_default(), synced);
            }
        }
        self.lag.recheck_all(region);
    }

    /// Returns true if W intact primaries of `region` have synced the write, or a write that superseded it.
    fn is_on_write_quorum(&self, region: RegionIx, number: u32) -> bool {
        let key = self.ledger.write(number).key;
        let has_write = |node: &NodeIx| {
            let accounted = self.ledger.accounted_dots(key, &self.record(*node, key));
            !self.nodes[*node].is_dead
                && !self.nodes[*node].is_rolled_back
                && self.ledger.is_covered_by(number, &accounted)
        };
        let holder_count = self.primaries(region, key).into_iter().filter(has_write).count();
        (holder_count as u32).min(self.ledger.copies_in(region, number)) >= self.knobs.w
    }

    fn other_regions(&self, region: RegionIx) -> impl Iterator<Item = RegionIx> + use<> {
        (0..self.knobs.region_count()).filter(move |other| *other != region)
    }
}
