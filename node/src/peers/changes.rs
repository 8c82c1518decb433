//! Asks a peer which keys have changed, for watches.

use std::time::Duration;

use dynamo_proto::peer::{ChangesRequest, ChangesResponse};

use super::{Destination, Peers, classify};

impl Peers {
    /// None if the peer does not answer, or its release does not know the question. The failure detector
    /// hears nothing of it: the answer is late on purpose.
    pub(crate) async fn changes(
        &self,
        to: &Destination,
        mut request: ChangesRequest,
    ) -> Option<ChangesResponse> {
        let peer = self.peer(to).ok()?;
        request.header = Some(to.header());
        let timeout = self.call_timeout + Duration::from_millis(request.wait_ms.into());
        let asked = self.ask(&peer, to, timeout, |peer| async move {
            let answer = peer.client.clone().changes(request).await;
            answer.map_err(|status| classify(status, true))
        });
        Some(asked.await.ok()?.into_inner())
    }
}
