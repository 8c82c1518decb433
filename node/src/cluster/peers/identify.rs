//! Identifies the node at an address, without assuming which member it is.

use std::time::Duration;

use bytes::Bytes;
use dynamo_core::{
    membership::ProbeResult,
    mutant,
    types::{ClusterId, Incarnation, MemberId},
};
use dynamo_proto::peer::{HandshakeRequest, Header, Standing};

use super::{Peers, handshake_request};
use crate::failure::{self, Reason};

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

impl Peers {
    /// Returns the newest format generation that the node at `address` allows: that of its last finished upgrade
    /// if it has a ring, and otherwise the newest that it can read. Returns `None` if no node responds, or if
    /// `cluster` is given and the node does not act as one of its members.
    pub(crate) async fn probe_formats(
        &self,
        address: &str,
        cluster: Option<ClusterId>,
        timeout: Duration,
    ) -> Option<u32> {
        let mut client = self.connect_within(address, timeout).ok()?;
        let request = cluster.map(probe_request).unwrap_or_default();
        match tokio::time::timeout(timeout, client.handshake(request))
            .await
            .ok()?
        {
            Ok(response) => {
                let response = response.into_inner();
                let is_active = response.standing() == Standing::Speaks;
                let header = response.header.unwrap_or_default();
                is_active.then(|| {
                    header
                        .newest
                        .map_or(header.formats_read, |_| header.formats_written)
                })
            }
            // Releases before generation 5 reject a handshake without a header.
            Err(status) => {
                let reason = Reason::parse(&failure::reason_name(&status)?);
                let is_rejected = matches!(reason, Some(Reason::NotReady | Reason::InvalidArgument));
                (cluster.is_none() && is_rejected).then_some(0)
            }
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
