//! Calls to the members of this cluster that advance the replication watermarks of regions. They bypass the
//! failure detector.

use dynamo_proto::peer::{
    RegionQueueRequest, RegionQueueResponse, RegionWatermarkRequest, RegionWatermarkResponse,
};

use super::{Destination, Peers, classify};

/// The timeout of these calls, in peer timeouts. A member that misses it can cost a pass of anti-entropy.
const TIMEOUT_FACTOR: u32 = 4;

impl Peers {
    /// Returns `None` if the call fails.
    pub(crate) async fn region_queue(
        &self,
        to: &Destination,
        mut request: RegionQueueRequest,
    ) -> Option<RegionQueueResponse> {
        let peer = self.peer(to).ok()?;
        request.header = Some(to.header());
        let call = self.send(&peer, to, self.call_timeout * TIMEOUT_FACTOR, |peer| async move {
            let response = peer.client.clone().region_queue(request).await;
            response.map_err(|status| classify(status, true))
        });
        Some(call.await.ok()?.into_inner())
    }

    /// Returns `None` if the call fails.
    pub(crate) async fn region_watermark(
        &self,
        to: &Destination,
        mut request: RegionWatermarkRequest,
    ) -> Option<RegionWatermarkResponse> {
        let peer = self.peer(to).ok()?;
        request.header = Some(to.header());
        let call = self.send(&peer, to, self.call_timeout * TIMEOUT_FACTOR, |peer| async move {
            let response = peer.client.clone().region_watermark(request).await;
            response.map_err(|status| classify(status, true))
        });
        Some(call.await.ok()?.into_inner())
    }
}
