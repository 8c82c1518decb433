//! Selects the gossip partner. Once a second the node picks a partner and exchanges views with it. Paper:
//! §4.8.1, §4.8.2.

use super::{FailureDetector, View};
use crate::{transition::Transition, types::MemberId};

/// On average, one in this many gossip rounds goes to a seed, so that groups of nodes that are unaware of
/// each other merge. With more than this many peers per seed, such rounds are rarer, so that each seed
/// receives about one of them per gossip interval, whatever the size of the cluster.
pub const SEED_ROUND_EVERY: u64 = 10;

/// Maximum number of additional partners in one gossip round of a member that lost its transition state.
/// Later rounds contact the remaining members.
pub const CATCH_UP_PARTNERS_MAX: usize = 16;

/// Selects gossip partners among the known members and the configured seeds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gossip {
    seeds: usize,
}

/// The node to exchange views with in one gossip round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GossipPartner {
    /// A member, at the peer address of its entry.
    Member(MemberId),
    /// A configured seed address, by index. Any node may be listening there, including this one.
    Seed(usize),
}

impl Gossip {
    /// Creates a gossip partner selector for `seeds` configured seed addresses.
    pub fn new(seeds: usize) -> Self {
        Self { seeds }
    }

    /// Returns the partner for the next gossip round: a random reachable peer. Returns a seed instead in one
    /// of [`SEED_ROUND_EVERY`] or more rounds, and whenever no peer is reachable.
    ///
    /// A member that [lost its transition state](crate::transition) prefers peers that have not responded to
    /// it yet. A node with no seeds and no reachable peer tries any peer. `random` must be 64 fresh random
    /// bits. Returns `None` if there are no peers and no seeds.
    pub fn next_target(&self, view: &View, detector: &FailureDetector, random: u64) -> Option<GossipPartner> {
        let me = &view.me().member;
        let others = || {
            view.members()
                .map(|entry| &entry.member)
                .filter(|member| *member != me)
        };
        let (seed_draw, pick) = (random >> 32, random & 0xffff_ffff);
        let reachable: Vec<&MemberId> = others().filter(|member| detector.is_reachable(member)).collect();
        let seed_round_every = SEED_ROUND_EVERY.max((reachable.len() / self.seeds.max(1)) as u64);
        if self.seeds > 0 && (reachable.is_empty() || seed_draw % seed_round_every == 0) {
            return Some(GossipPartner::Seed((pick % self.seeds as u64) as usize));
        }
        let awaited_members = reachable_awaited_members(view, detector);
        let candidates = if !awaited_members.is_empty() {
            awaited_members
        } else if reachable.is_empty() {
            others().collect()
        } else {
            reachable
        };
        let index = pick.checked_rem(candidates.len() as u64)? as usize;
        candidates
            .get(index)
            .map(|member| GossipPartner::Member((*member).clone()))
    }

    /// Returns the members to gossip with concurrently, in addition to the round's partner.
    ///
    /// A member that is new or [lost its transition state](crate::transition) needs a response from every
    /// member before a ring transition can finish. With one partner per round, that would take as many rounds
    /// as there are members. Returns no members if the regular rounds reach all remaining members soon.
    pub fn catch_up_partners(view: &View, detector: &FailureDetector) -> Vec<MemberId> {
        let mut awaited_members = reachable_awaited_members(view, detector);
        if awaited_members.len() <= CATCH_UP_PARTNERS_MAX / 2 {
            return Vec::new();
        }
        // Start after this member, so that the members of a new cluster do not all select the same partners.
        let start = awaited_members.partition_point(|member| **member < view.me().member);
        awaited_members.rotate_left(start);
        let partners = awaited_members.into_iter().take(CATCH_UP_PARTNERS_MAX);
        partners.cloned().collect()
    }
}

/// Returns the reachable members with a known address that have not responded since this member lost its
/// transition state, in ascending order.
fn reachable_awaited_members<'a>(view: &'a View, detector: &FailureDetector) -> Vec<&'a MemberId> {
    let mut members = view
        .transition()
        .map_or_else(Vec::new, Transition::awaited_members);
    members.retain(|member| view.get(member).is_some() && detector.is_reachable(member));
    members
}
