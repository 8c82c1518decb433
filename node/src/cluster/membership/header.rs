//! Builds the header that identifies this node and its rings in messages to peers.

use bytes::Bytes;
use dynamo_core::{membership::View, transition::Transition, types::Incarnation};
use dynamo_proto::peer::Header;

use crate::messages::gossip::{incarnation_to_proto, ring_version_to_proto};

/// Returns the header for `recipient`. A node that no ring lists reports no base ring.
///
/// A peer accepts data from any sender with a later base ring than its own. A removed member still runs for a
/// moment after it has received such a ring, and its data may include keys that were deleted since.
pub(super) fn from_view(view: &View, incarnation: Incarnation, formats_read: u32, recipient: &str) -> Header {
    let (me, transition) = (&view.me().member, view.transition());
    Header {
        cluster_id: Bytes::copy_from_slice(&view.cluster_id().0),
        member_id: me.as_str().to_owned(),
        incarnation: Some(incarnation_to_proto(incarnation)),
        ring_epoch: transition
            .filter(|transition| transition.lists(me))
            .map_or(0, |transition| transition.base().epoch()),
        recipient: recipient.to_owned(),
        reads_epoch: transition
            .and_then(Transition::read_ring)
            .map_or(0, |ring| ring.epoch()),
        newest: transition.map(|transition| ring_version_to_proto(transition.newest())),
        formats_read,
        formats_written: view.formats().generation(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dynamo_core::{
        membership::MemberEntry,
        ring::{Ring, RingParts},
        transition::{FencingError, Layouts},
        types::ClusterId,
    };

    use super::*;
    use crate::cluster::membership::parse_member;

    fn view(me: &str, epoch: u64, members: &[&str]) -> View {
        let (cluster_id, member) = (ClusterId([7; 16]), |id: &&str| parse_member(id, "", 1).unwrap());
        let ring = Ring::bootstrap(cluster_id, members.iter().map(member).collect(), 16, 1).unwrap();
        let parts = RingParts {
            cluster_id,
            epoch,
            factor: 1,
            members: ring.members().to_vec(),
            owners: ring.owners().to_vec(),
        };
        let me = member(&me);
        let entry = MemberEntry {
            member: me.id,
            incarnation: Incarnation::first(1),
            version: 1,
            peer_address: "host:7701".into(),
            client_address: "host:7700".into(),
            admin_address: "host:7702".into(),
            zone: me.zone,
            release: String::new(),
            starts: 1,
            synced: 0,
        };
        View::new(cluster_id, entry, Some(Arc::new(Ring::new(parts).unwrap())))
    }

    #[test]
    fn later_ring_does_not_readmit_a_removed_member() {
        let receiver = view("lagging", 3, &["lagging", "leaving"]);
        let layouts = Layouts::from_transition(receiver.transition().unwrap(), None);
        let check = |sender| {
            let view = view(sender, 4, &["lagging", "new"]);
            let header = from_view(&view, view.me().incarnation, 0, "lagging");
            layouts.check_sender(&view.me().member, header.ring_epoch, header.reads_epoch)
        };
        assert_eq!(check("removed"), Err(FencingError::NotAMember));
        assert_eq!([check("new"), check("leaving")], [Ok(()), Ok(())]);
    }
}
