//! Selects the partners of gossip rounds from the membership view, and finds the nodes that no ring lists.

use std::collections::BTreeSet;

use dynamo_clock as clock;
use dynamo_core::{
    membership::{FailureDetector, Gossip, GossipPartner},
    types::MemberId,
};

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

    /// Returns the other known nodes that no current ring lists.
    pub(crate) fn unlisted_nodes(&self) -> BTreeSet<MemberId> {
        let state = self.state.lock();
        let Some(view) = state.view.as_ref() else {
            return BTreeSet::new();
        };
        view.unlisted_nodes().cloned().collect()
    }

    /// Returns the [unlisted nodes](Self::unlisted_nodes) that were members of an earlier ring.
    pub(crate) fn removed_members(&self) -> BTreeSet<MemberId> {
        let mut nodes = self.unlisted_nodes();
        let state = self.state.lock();
        nodes.retain(|node| state.view.as_ref().is_some_and(|view| view.has_been_member(node)));
        nodes
    }
}
