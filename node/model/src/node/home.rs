//! Two nodes that go by one name, as `node/src/copy_check.rs` keeps them apart.

use dynamo_core::membership::{Delta, ProbeResult};
use dynamo_core::types::Incarnation;

use super::Live;
use crate::messages::NodeIx;

impl Live<'_> {
    /// False if a member speaks in another life than the one that answers where it is known to be.
    pub fn admits(&self, from: NodeIx, life: Incarnation) -> bool {
        let Some(member) = self.sh.members.get(from) else {
            return true;
        };
        let Some(known) = self.p.view.doubts(member, life) else {
            return true;
        };
        let found = self.sh.find(&known.peer_address, from);
        !matches!(found, ProbeResult::Namesake(other) if other != life)
    }

    /// Whether news come from those who go with another node of this one's name.
    pub fn is_for_another(&mut self, delta: &Delta) -> bool {
        let Some(address) = self.p.view.said_to_live(delta) else {
            return false;
        };
        let found = self.sh.find(address, self.me);
        let another = matches!(found, ProbeResult::Namesake(life) if life != self.p.incarnation);
        self.p.doubled |= another;
        another
    }

    /// Others go with another node of this one's name, and none has spoken with this one.
    pub fn is_doubled(&self) -> bool {
        self.p.doubled && !self.p.trust.is_compared()
    }
}
