//! The handshake that starts each channel. It verifies the responder's identity and versions, and exchanges the
//! members' [locations](dynamo_core::membership::locations).

use dynamo_core::{formats::Formats, version::STATE_FORMAT_VERSION};
use dynamo_proto::peer::{HandshakeRequest, HandshakeResponse, Header, Standing};
use tonic::Status;

use super::{CallError, Destination, PROTOCOL_VERSIONS, Peer, Peers};

pub(super) fn handshake_request(header: Header) -> HandshakeRequest {
    HandshakeRequest {
        header: Some(header),
        protocol_version_min: PROTOCOL_VERSIONS.0,
        protocol_version_max: PROTOCOL_VERSIONS.1,
        state_format_version: STATE_FORMAT_VERSION.into(),
        release: env!("CARGO_PKG_VERSION").to_owned(),
        ..HandshakeRequest::default()
    }
}

impl Peers {
    /// Runs a handshake to fetch the peer's current identity, even if that identity has changed.
    pub(crate) async fn handshake(&self, to: &Destination) -> Result<HandshakeResponse, CallError> {
        let request = self.handshake_with_location(&to.header);
        self.call(to, self.call_timeout, |mut client| async move {
            client.handshake(request).await
        })
        .await
    }

    fn handshake_with_location(&self, header: &Header) -> HandshakeRequest {
        HandshakeRequest {
            location: self.locations.own(),
            ..handshake_request(header.clone())
        }
    }

    pub(super) async fn perform_handshake(&self, peer: &Peer, header: &Header) -> Result<(), Status> {
        let request = self.handshake_with_location(header);
        let response = peer.client.clone().handshake(request).await?.into_inner();
        if response.standing() != Standing::Speaks {
            return Err(Status::unavailable(
                "peer handshake failed: the peer is not active as its member: its store is a copy or has moved \
             to a new address",
            ));
        }
        let peer_header = response.header.unwrap_or_default();
        if peer_header.cluster_id != header.cluster_id || peer_header.member_id != header.recipient {
            return Err(Status::unavailable(format!(
                "peer handshake failed: member {} is at {} where {} was expected",
                peer_header.member_id, peer.address, header.recipient
            )));
        }
        if !are_formats_compatible(header, &peer_header) {
            return Err(Status::unavailable(
                "the peer's release is incompatible with this node's: the upgrade of the cluster is finished, \
             so the node with the older release must be upgraded",
            ));
        }
        let (min, max) = PROTOCOL_VERSIONS;
        if !(min..=max).contains(&response.protocol_version) {
            return Err(Status::unavailable(format!(
                "the peer uses unsupported protocol version {}",
                response.protocol_version
            )));
        }
        let generation = peer_header.incarnation.unwrap_or_default().generation;
        peer.handshake_generation.get_or_init(|| generation);
        self.learn_locations(response.locations);
        Ok(())
    }
}

/// Returns true if each of the two nodes can read the formats that the other may write.
pub(crate) fn are_formats_compatible(first: &Header, second: &Header) -> bool {
    let can_read = |first: &Header, second: &Header| {
        Formats::finished(second.formats_written).admits(first.formats_read)
    };
    can_read(first, second) && can_read(second, first)
}
