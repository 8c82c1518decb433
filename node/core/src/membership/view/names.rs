//! Two nodes may use one member's name. This decides which of them the others believe, and what happens to a
//! copy.

use super::View;
use crate::membership::displaced::is_another_life;
use crate::membership::{Delta, MemberEntry, ViewDigest};
use crate::types::{ClusterId, Incarnation, MemberId};

impl View {
    /// Whether another node knows of another life of this member than its own, no earlier one.
    pub(super) fn is_exposed_by(&self, digest: &ViewDigest) -> bool {
        let mine = self.me().incarnation;
        let mut members = digest.members.iter();
        members.any(|entry| entry.member == self.me && is_another_life(mine, entry.incarnation))
    }

    /// Whom a message seems to come from that speaks for a member in another life than the known one, no
    /// earlier: two nodes may go by one name. If the known life, or yet another one, still answers at the
    /// address of this entry, the message is refused.
    pub fn doubts(&self, member: &MemberId, life: Incarnation) -> Option<&MemberEntry> {
        let known = self.entries.get(member).filter(|_| *member != self.me)?;
        is_another_life(known.incarnation, life).then_some(known)
    }

    /// Where this member is said to live in another life, if that is somewhere else. Answers it there, the
    /// delta is not for this node: it comes from those who go with the other one.
    pub fn said_to_live<'a>(&self, delta: &'a Delta) -> Option<&'a str> {
        let me = self.me();
        let mut members = delta.members.iter();
        let other = members.find(|entry| {
            entry.member == self.me
                && is_another_life(me.incarnation, entry.incarnation)
                && entry.peer_address != me.peer_address
        })?;
        (delta.cluster == self.cluster).then_some(&other.peer_address)
    }

    /// The same knowledge for a copy of this member's data that begins a cluster of its own with the other
    /// copies: its ring and policies are those of the original, and nobody is known but by that.
    #[must_use]
    pub fn of_new_cluster(&self, cluster: ClusterId) -> Self {
        let transition = self
            .transition
            .as_ref()
            .map(|transition| transition.of_cluster(cluster));
        let mut view = Self {
            transition,
            policies: self.policies.clone(),
            ..Self::new(cluster, self.me().clone(), None)
        };
        view.log_base();
        view
    }
}
