//! Selects the partners of gossip rounds from the membership view.

use dynamo_clock as clock;
use dynamo_core::membership::{FailureDetector, Gossip, GossipPartner};

use super::{GossipTarget, Membership};

impl Membership {
    /// Selects the partners for the next gossip round: usually one, and more while this node needs a response
    /// from every member. Returns none while the node is unassigned or knows no peer.
    pub(crate) fn gossip_targets(&self, detector: &FailureDetector) -> Vec<GossipTarget> {
        let state = self.state.lock();
        let Some(view) = state.view.as_ref() else {
            return Vec::new();
        };
        let mut members = Gossip::catch_up_partners(view, detector);
        let mut seed = None;
        match Gossip::new(state.seeds.len()).next_target(view, detector, clock::random_u64()) {
            Some(GossipPartner::Member(member)) if !members.contains(&member) => members.push(member),
            Some(GossipPartner::Seed(index)) => seed = state.seeds.get(index).cloned(),
            _ => {}
        }
        let members = members.into_iter().map(GossipTarget::Member);
        members.chain(seed.map(GossipTarget::Seed)).collect()
    }
}
