//! Checks requests of peers. A peer is served if its message is meant for this node, and if both use rings
//! that fit together.

use bytes::Bytes;
use dynamo_core::{
    formats::Formats,
    membership,
    transition::Fenced,
    types::{Incarnation, MemberId},
};
use dynamo_proto::peer::{Header, RingVersion, Standing};

use crate::{
    failure::{Failure, Reason, not_ready},
    messages::gossip::{incarnation_to_proto, ring_version_from_proto},
    node::{Node, RingsInUse},
};

/// Whose rings say where a request goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RoutedBy {
    Sender,
    /// A forwarded write. Its sender may be behind without harm.
    Receiver,
}

/// Whether messages about data are served that have this header: a node that stops or waits for its ring serves none, and
/// nobody is served who has no part in the rings or goes by one that was retired: its old data must not come back, and what
/// it writes must not be lost.
pub(crate) fn data(node: &Node, header: Option<&Header>, routed: RoutedBy) -> Result<(), Failure> {
    check(node, header)?;
    if node.awaits_ring() {
        // It is well, and learns soon of the ring that the sender knows.
        node.upkeep.catch_up();
        let message = "this node has joined, and has not heard yet of a ring that lists it";
        return Err(Failure::new(Reason::StaleRing, message));
    }
    let in_use = node.serving()?;
    header.map_or(Ok(()), |header| admit(node, &in_use, header, routed))
}

/// Checks who speaks, and that it is meant for this node. Gives the header of the answer.
pub(crate) fn check(node: &Node, header: Option<&Header>) -> Result<Header, Failure> {
    let membership = &node.membership;
    let mine = membership
        .header("")
        .ok_or_else(|| not_ready(&membership.not_ready_reason()))?;
    let theirs = header.ok_or_else(|| Failure::invalid("a message between nodes must have a header"))?;
    if theirs.cluster_id != mine.cluster_id {
        return Err(Failure::new(
            Reason::ForeignCluster,
            format!(
                "{} belongs to another cluster than {}",
                theirs.member_id, mine.member_id
            ),
        ));
    }
    if !theirs.recipient.is_empty() && theirs.recipient != mine.member_id {
        return Err(Failure::new(
            Reason::WrongRecipient,
            format!("this is {}, not {}", mine.member_id, theirs.recipient),
        ));
    }
    if !understand(theirs, &mine) {
        let mut releases = [theirs, &mine];
        releases.sort_by_key(|header| header.formats_read);
        let [older, newer] = releases.map(|header| &header.member_id);
        let message =
            format!("{older} runs an older release than {newer}, and the upgrade of the cluster is finished");
        return Err(Failure::new(Reason::UnsupportedProtocol, message));
    }
    Ok(mine)
}

/// As [`check`], for a peer that only wants to know which node this is: a node that speaks for nobody says
/// whose data it has.
pub(crate) fn greeted(node: &Node, header: Option<&Header>) -> Result<(Header, Standing), Failure> {
    let Some(away) = node.membership.away() else {
        return Ok((check(node, header)?, Standing::Speaks));
    };
    let mine = Header {
        cluster_id: Bytes::copy_from_slice(&away.cluster.0),
        member_id: away.member.to_string(),
        incarnation: Some(incarnation_to_proto(away.life)),
        ..Header::default()
    };
    if header.is_some_and(|header| header.cluster_id == mine.cluster_id) {
        let standing = if away.copy {
            Standing::Copy
        } else {
            Standing::Moving
        };
        return Ok((mine, standing));
    }
    Err(not_ready(&away.why()))
}

/// Whether each of two nodes can read what the other may write.
pub(crate) fn understand(one: &Header, other: &Header) -> bool {
    let reads =
        |one: &Header, other: &Header| Formats::finished(other.formats_written).admits(one.formats_read);
    reads(one, other) && reads(other, one)
}

/// Whether a message about data is taken from its sender.
fn admit(node: &Node, in_use: &RingsInUse, header: &Header, routed: RoutedBy) -> Result<(), Failure> {
    let member = MemberId::new(&header.member_id).map_err(|error| Failure::invalid(error.to_string()))?;
    let (base, reads) = (header.ring_epoch, header.reads_epoch);
    let life = header.incarnation.map(|life| Incarnation {
        generation: life.generation,
        id: life.id,
    });
    let known = node.membership.entry(&member);
    if let (Some(life), Some(known)) = (life, known)
        && known.incarnation.generation > life.generation
    {
        let message = format!("this life of {member} ({life}) is over: it has begun another one");
        return Err(Failure::new(Reason::NotAMember, message));
    }
    let newest = newest_of(header);
    if newest > in_use.newest() {
        node.upkeep.catch_up();
    }
    if routed == RoutedBy::Sender && in_use.layouts().is_behind(newest) {
        let message = format!("{member} has not heard yet of ring {}", in_use.newest().epoch);
        return Err(Failure::new(Reason::StaleRing, message));
    }
    in_use.layouts().admits(&member, base, reads).map_err(|fenced| {
        let reason = match fenced {
            Fenced::NotAMember => Reason::NotAMember,
            Fenced::Retired => Reason::StaleRing,
        };
        Failure::new(reason, format!("{member} is refused: {fenced}"))
    })
}

/// The newest ring that a sender knows.
fn newest_of(header: &Header) -> membership::RingVersion {
    ring_version_from_proto(header.newest.unwrap_or(RingVersion {
        epoch: header.ring_epoch,
        hash: u64::MAX,
    }))
}

/// A write to a node that is to join, and has not heard yet of the ring that lists it: it is taken, for it is going to be
/// one of the key's primaries. So nobody has to wait until the news of a ring are everywhere.
pub(crate) fn is_early(node: &Node, header: Option<&Header>) -> bool {
    // Asked of every message, and nearly always no.
    if !node.awaits_ring() {
        return false;
    }
    let Some(header) = header.filter(|header| check(node, Some(*header)).is_ok()) else {
        return false;
    };
    let sender = MemberId::new(&header.member_id);
    sender.is_ok_and(|sender| node.takes_early_write(&sender, header.ring_epoch, newest_of(header)))
}
