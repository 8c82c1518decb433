//! Validates peer requests. A request is served only if it is addressed to this node and the rings of sender
//! and receiver are compatible.

use std::sync::Arc;

use bytes::Bytes;
use dynamo_core::{
    membership, mutant,
    transition::FencingError,
    types::{Incarnation, MemberId},
};
use dynamo_proto::peer::{Header, RingVersion, Standing};

use crate::{
    cluster::{ActiveRings, Cluster, membership::Membership, peers::are_formats_compatible},
    failure::{Failure, Reason, not_ready},
    messages::gossip::{incarnation_to_proto, ring_version_from_proto},
};

/// The node whose rings determine the routing of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RoutedBy {
    Sender,
    /// The receiver routes the request by its own rings, as for a forwarded write, so the sender's ring may
    /// safely be outdated.
    Receiver,
}

/// Validates the header of a data request. Rejects all requests while this node is stopping or has no ring.
/// Also rejects a sender that no ring lists or that uses a retired ring: its stale data must not reappear,
/// and its writes must not be lost.
pub(crate) fn check_data_request(
    cluster: &Cluster,
    header: Option<&Header>,
    routed_by: RoutedBy,
) -> Result<(), Failure> {
    check_addressing(&cluster.membership, header)?;
    if cluster.is_awaiting_ring() {
        // This node is healthy and will soon receive the sender's ring by gossip.
        cluster.wakeups.trigger_gossip();
        let message = "this node has joined but has not yet received a ring that lists it";
        return Err(Failure::new(Reason::StaleRing, message));
    }
    let rings = cluster.serving_rings()?;
    header.map_or(Ok(()), |header| check_sender(cluster, &rings, header, routed_by))
}

/// Checks the cluster ID, recipient and format compatibility of a request. Returns the header for the
/// response.
pub(crate) fn check_header(membership: &Membership, header: Option<&Header>) -> Result<Header, Failure> {
    check_addressing(membership, header).map(Arc::unwrap_or_clone)
}

/// Like [`check_header`], without copying the header.
fn check_addressing(membership: &Membership, header: Option<&Header>) -> Result<Arc<Header>, Failure> {
    let local = membership
        .own_header()
        .ok_or_else(|| not_ready(&membership.not_ready_reason()))?;
    let remote = header.ok_or_else(|| Failure::invalid("a message between nodes must have a header"))?;
    let is_foreign = remote.cluster_id != local.cluster_id;
    mutant!("AddressIsIdentity", let is_foreign = false);
    if is_foreign {
        return Err(Failure::new(
            Reason::ForeignCluster,
            format!(
                "{} belongs to a different cluster than {}",
                remote.member_id, local.member_id
            ),
        ));
    }
    let is_misdirected = !remote.recipient.is_empty() && remote.recipient != local.member_id;
    mutant!("AddressIsIdentity", let is_misdirected = false);
    if is_misdirected {
        return Err(Failure::new(
            Reason::WrongRecipient,
            format!(
                "wrong recipient: this node is {}, not {}",
                local.member_id, remote.recipient
            ),
        ));
    }
    if !are_formats_compatible(remote, &local) {
        let mut releases = [remote, &*local];
        releases.sort_by_key(|header| header.formats_read);
        let [older, newer] = releases.map(|header| &header.member_id);
        let message = format!(
            "{older} runs an older release than {newer}, and the upgrade of the cluster is finished; \
             upgrade {older} so that the two can communicate"
        );
        return Err(Failure::new(Reason::UnsupportedProtocol, message));
    }
    Ok(local)
}

/// Like [`check_header`], but for a handshake. A node that does not yet act as its member still responds,
/// and reports which member's data it holds.
pub(crate) fn check_handshake(
    membership: &Membership,
    header: Option<&Header>,
) -> Result<(Header, Standing), Failure> {
    let Some(inactive) = membership.inactive_store() else {
        return Ok((check_header(membership, header)?, Standing::Speaks));
    };
    let local = Header {
        cluster_id: Bytes::copy_from_slice(&inactive.cluster_id.0),
        member_id: inactive.member.to_string(),
        incarnation: Some(incarnation_to_proto(inactive.incarnation)),
        ..Header::default()
    };
    if header.is_some_and(|header| header.cluster_id == local.cluster_id) {
        let standing = if inactive.is_copy {
            Standing::Copy
        } else {
            Standing::Moving
        };
        return Ok((local, standing));
    }
    Err(not_ready(&inactive.not_ready_reason()))
}

/// Rejects a data request from a superseded incarnation, a non-member, or a sender with an outdated ring.
fn check_sender(
    cluster: &Cluster,
    rings: &ActiveRings,
    header: &Header,
    routed_by: RoutedBy,
) -> Result<(), Failure> {
    let member = MemberId::new(&header.member_id).map_err(|error| Failure::invalid(error.to_string()))?;
    let (base_epoch, read_epoch) = (header.ring_epoch, header.reads_epoch);
    mutant!("RemovedMemberAdmitted", return Ok(()));
    mutant!("AddressIsIdentity", return Ok(()));
    let incarnation = header.incarnation.map(|incarnation| Incarnation {
        generation: incarnation.generation,
        id: incarnation.id,
    });
    if let Some(incarnation) = incarnation
        && let Some(current) = cluster.membership.incarnation_of(&member)
        && current.generation > incarnation.generation
    {
        let message = format!(
            "request rejected: its sender, incarnation {incarnation} of {member}, has been superseded by a \
             newer one"
        );
        return Err(Failure::new(Reason::NotAMember, message));
    }
    let newest = newest_ring_of(header);
    if newest > rings.newest() {
        cluster.wakeups.trigger_gossip();
    }
    if routed_by == RoutedBy::Sender && rings.layouts().is_behind(newest) {
        let message = format!(
            "request rejected: its sender {member} has not yet received ring {}",
            rings.newest().epoch
        );
        return Err(Failure::new(Reason::StaleRing, message));
    }
    rings
        .layouts()
        .check_sender(&member, base_epoch, read_epoch)
        .map_err(|error| {
            let reason = match error {
                FencingError::NotAMember => Reason::NotAMember,
                FencingError::Retired => Reason::StaleRing,
            };
            Failure::new(reason, format!("request from {member} rejected: {error}"))
        })
}

/// Returns the newest ring version known to the sender.
fn newest_ring_of(header: &Header) -> membership::RingVersion {
    ring_version_from_proto(header.newest.unwrap_or(RingVersion {
        epoch: header.ring_epoch,
        hash: u64::MAX,
    }))
}

/// Returns true if a joining node should accept a write although it has not yet received the ring that lists
/// it. The node is about to become one of the key's primaries, and accepting early means that writes need not
/// wait for the ring to propagate.
pub(crate) fn try_accept_early_write(cluster: &Cluster, header: Option<&Header>) -> bool {
    // Fast path: this runs for every message and is almost always false.
    if !cluster.is_awaiting_ring() {
        return false;
    }
    let Some(header) = header.filter(|header| check_header(&cluster.membership, Some(*header)).is_ok())
    else {
        return false;
    };
    let sender = MemberId::new(&header.member_id);
    sender.is_ok_and(|sender| {
        cluster.try_accept_early_write(&sender, header.ring_epoch, newest_ring_of(header))
    })
}
