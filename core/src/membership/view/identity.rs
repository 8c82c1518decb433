//! Handles two nodes that use the same member ID: detects the conflict, so that peers can decide which node
//! to accept, and lets a copied volume form a new cluster.

use super::View;
use crate::membership::past_incarnations::is_conflicting_incarnation;
use crate::membership::{Delta, MemberEntry, ViewDigest};
use crate::types::{ClusterId, Incarnation, MemberId};

impl View {
    /// Returns true if a peer's gossip digest lists a different incarnation of this member whose generation
    /// is the same or later, meaning that another process has used this member ID.
    pub(super) fn has_conflict_in(&self, digest: &ViewDigest) -> bool {
        let local = self.me().incarnation;
        let mut members = digest.members.iter();
        members.any(|entry| entry.member == self.me && is_conflicting_incarnation(local, entry.incarnation))
    }

    /// Checks a message from `member` in incarnation `incarnation` for an identity conflict. Returns the
    /// known entry if `incarnation` differs from the known incarnation and is not of an earlier generation,
    /// since two nodes may then be using one member ID.
    ///
    /// The caller must reject the message if the known incarnation, or a third one, still responds at the
    /// entry's address.
    pub fn conflicting_entry(&self, member: &MemberId, incarnation: Incarnation) -> Option<&MemberEntry> {
        let known = self.entries.get(member).filter(|_| *member != self.me)?;
        is_conflicting_incarnation(known.incarnation, incarnation).then_some(known)
    }

    /// Returns the known entry of `member` if it is of another incarnation, and a ring after `ring_epoch`, the
    /// sender's base ring, has removed the member. If that incarnation responds, it has replaced the sender.
    pub fn replacing_entry(
        &self,
        member: &MemberId,
        incarnation: Incarnation,
        ring_epoch: u64,
    ) -> Option<&MemberEntry> {
        let known = self.entries.get(member).filter(|_| *member != self.me)?;
        let was_removed = || {
            self.log()
                .any(|ring| ring.epoch > ring_epoch && ring.members.binary_search(member).is_err())
        };
        (known.incarnation.id != incarnation.id && ring_epoch > 0 && was_removed()).then_some(known)
    }

    /// Returns the peer address of a conflicting incarnation of this member in `delta`, if it differs from
    /// this node's address.
    ///
    /// If that incarnation responds at the address, the caller must reject the delta, because it comes from
    /// peers of the other node.
    pub fn conflicting_address<'a>(&self, delta: &'a Delta) -> Option<&'a str> {
        let me = self.me();
        let mut members = delta.members.iter();
        let other = members.find(|entry| {
            entry.member == self.me
                && is_conflicting_incarnation(me.incarnation, entry.incarnation)
                && entry.peer_address != me.peer_address
        })?;
        (delta.cluster == self.cluster).then_some(&other.peer_address)
    }

    /// Returns the view for a copy of this member's store that forms a new cluster with the other copies. The
    /// view keeps the original's ring and policies, and drops the entries of all other members.
    #[must_use]
    pub fn for_new_cluster(&self, cluster: ClusterId) -> Self {
        let transition = self
            .transition
            .as_ref()
            .map(|transition| transition.with_cluster_id(cluster));
        let mut view = Self {
            transition,
            policies: self.policies.without_region_state(),
            ..Self::new(cluster, self.me().clone(), None)
        };
        view.log_base_ring();
        view
    }
}
