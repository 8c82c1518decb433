//! Finds out which node answers at an address, whichever it is.

use bytes::Bytes;
use dynamo_core::{
    formats::FORMATS,
    membership::ProbeResult,
    types::{ClusterId, Incarnation, MemberId},
};
use dynamo_proto::peer::{Header, Standing};

use super::{Peers, handshake};

impl Peers {
    /// Which node answers at an address, and whether it goes by the name of `whom`. Asked without a name, so
    /// that nobody asks back.
    pub(crate) async fn find(&self, address: &str, cluster: ClusterId, whom: &MemberId) -> ProbeResult {
        let Ok(mut client) = self.connect(address) else {
            return ProbeResult::Nobody;
        };
        let request = handshake(Header {
            cluster_id: Bytes::copy_from_slice(&cluster.0),
            // After an upgrade is finished, nodes refuse a caller that does not say which formats it reads.
            formats_read: FORMATS,
            ..Header::default()
        });
        // Somebody may wait for this before he answers a call himself.
        let answer = tokio::time::timeout(self.call_timeout / 2, client.handshake(request)).await;
        let answer = match answer {
            Err(_) => return ProbeResult::Silent,
            Ok(Err(_)) => return ProbeResult::Nobody,
            Ok(Ok(answer)) => answer.into_inner(),
        };
        let header = answer.header.as_ref();
        let life = header.and_then(|header| header.incarnation).unwrap_or_default();
        let named = header.is_some_and(|header| header.member_id == whom.as_str());
        match answer.standing() {
            Standing::Copy => ProbeResult::Copy,
            _ if named => ProbeResult::Namesake(Incarnation {
                generation: life.generation,
                id: life.id,
            }),
            standing => ProbeResult::Mate {
                moving: standing == Standing::Moving,
            },
        }
    }
}
