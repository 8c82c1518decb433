//! Identifies the node at an address, without assuming which member it is.

use std::time::Duration;

use bytes::Bytes;
use dynamo_core::{
    membership::ProbeResult,
    mutant,
    types::{ClusterId, Incarnation, MemberId},
};
use dynamo_proto::peer::{HandshakeRequest, Header, Standing};
use tonic::Status;

use super::{Peers, handshake::handshake_request};
use crate::failure::{self, Reason};

/// The result of [`Peers::probe_cluster`].
pub(crate) enum ClusterProbe {
    Member {
        /// The peer address of a reachable member that has the joining node's ID.
        existing_address: Option<String>,
    },
    Foreign,
    /// The node cannot be checked, for this cause.
    TlsMismatch(String),
}

/// Returns a handshake without a sender ID, which cannot trigger a probe in return.
fn probe_request(cluster_id: ClusterId) -> HandshakeRequest {
    // Nodes reject a caller that cannot read their formats. A probe reads only the response's header.
    let formats_read = u32::MAX;
    mutant!("ProbeOmitsFormats", let formats_read = 0);
    handshake_request(Header {
        cluster_id: Bytes::copy_from_slice(&cluster_id.0),
        formats_read,
        ..Header::default()
    })
}

/// Returns the cause if a call has failed because one end rejects the other's certificate or its use of plaintext.
fn tls_mismatch(status: &Status) -> Option<String> {
    match failure::reason_of(status) {
        Some(Reason::TlsRequired | Reason::NoIdentity) => Some(status.message().to_owned()),
        _ => dynamo_tls::find_rejection(status).map(|rejection| rejection.to_string()),
    }
}

impl Peers {
    /// Returns the newest format generation that the node at `address` allows: that of its last finished upgrade
    /// if it has a ring, and otherwise the newest that it can read. Returns `None` if no node responds, or if
    /// `cluster` is given and the node does not act as one of its members.
    ///
    /// # Errors
    /// The cause, if a node runs there but the two nodes' TLS settings do not match.
    pub(crate) async fn probe_formats(
        &self,
        address: &str,
        cluster: Option<ClusterId>,
        timeout: Duration,
    ) -> Result<Option<u32>, String> {
        let Ok(mut client) = self.connect_within(address, timeout) else {
            return Ok(None);
        };
        let request = cluster.map_or_default(probe_request);
        let Ok(result) = tokio::time::timeout(timeout, client.handshake(request)).await else {
            return Ok(None);
        };
        match result {
            Ok(response) => {
                let response = response.into_inner();
                let is_active = response.standing() == Standing::Speaks;
                let header = response.header.unwrap_or_default();
                Ok(is_active.then(|| {
                    header
                        .newest
                        .map_or(header.formats_read, |_| header.formats_written)
                }))
            }
            Err(status) => {
                if let Some(cause) = tls_mismatch(&status) {
                    return Err(cause);
                }
                // Releases before generation 5 reject a handshake without a header.
                let is_rejected = matches!(
                    failure::reason_of(&status),
                    Some(Reason::NotReady | Reason::InvalidArgument)
                );
                Ok((cluster.is_none() && is_rejected).then_some(0))
            }
        }
    }

    /// Checks whether the node at `address` belongs to the cluster `cluster_id`, and whether it knows a member with
    /// the ID `joining`. Returns `None` if the node does not respond or belongs to no cluster.
    pub(crate) async fn probe_cluster(
        &self,
        address: &str,
        cluster_id: ClusterId,
        joining: Option<&MemberId>,
    ) -> Option<ClusterProbe> {
        let mut client = self.connect_within(address, self.call_timeout).ok()?;
        let handshake = client.handshake(HandshakeRequest {
            joining_member_id: joining.map_or_default(MemberId::to_string),
            ..probe_request(cluster_id)
        });
        match tokio::time::timeout(self.call_timeout, handshake).await.ok()? {
            Ok(response) => Some(ClusterProbe::Member {
                existing_address: Some(response.into_inner().existing_member_address)
                    .filter(|address| !address.is_empty()),
            }),
            Err(status) if failure::reason_of(&status) == Some(Reason::ForeignCluster) => {
                Some(ClusterProbe::Foreign)
            }
            Err(status) => tls_mismatch(&status).map(ClusterProbe::TlsMismatch),
        }
    }

    /// Probes `address` and reports whether the node there uses the ID `member`.
    pub(crate) async fn identify(
        &self,
        address: &str,
        cluster_id: ClusterId,
        member: &MemberId,
    ) -> ProbeResult {
        let Ok(mut client) = self.connect(address) else {
            return ProbeResult::NoMember;
        };
        let request = probe_request(cluster_id);
        // Use half the timeout, because the caller may be serving a peer's call that has the full timeout.
        let response = tokio::time::timeout(self.call_timeout / 2, client.handshake(request)).await;
        let response = match response {
            Err(_) => return ProbeResult::TimedOut,
            Ok(Err(_)) => return ProbeResult::NoMember,
            Ok(Ok(response)) => response.into_inner(),
        };
        let header = response.header.as_ref();
        let incarnation = header.and_then(|header| header.incarnation).unwrap_or_default();
        let is_same_member = header.is_some_and(|header| header.member_id == member.as_str());
        match response.standing() {
            Standing::Copy => ProbeResult::Copy,
            _ if is_same_member => ProbeResult::SameMemberId(Incarnation {
                generation: incarnation.generation,
                id: incarnation.id,
            }),
            standing => ProbeResult::OtherMember {
                moving: standing == Standing::Moving,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use dynamo_tls::rustls::{self, InvalidMessage};

    use super::*;
    use crate::failure::Failure;

    #[test]
    fn tls_mismatch_shows_a_running_node_but_a_refused_connection_does_not() {
        let response = |reason| Status::from(Failure::new(reason, "cause"));
        let broken = |error: io::Error| Status::from_error(Box::new(error));
        let not_tls = rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType);
        assert_eq!(tls_mismatch(&response(Reason::TlsRequired)).unwrap(), "cause");
        assert!(tls_mismatch(&broken(io::Error::new(io::ErrorKind::InvalidData, not_tls))).is_some());
        assert_eq!(tls_mismatch(&response(Reason::ForeignCluster)), None);
        assert_eq!(
            tls_mismatch(&broken(io::ErrorKind::ConnectionRefused.into())),
            None
        );
    }
}
