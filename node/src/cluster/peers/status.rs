//! Fetches a peer's status and diagnostics. These calls bypass the failure detector.

use std::{sync::Arc, time::Duration};

use dynamo_proto::{
    admin::StatusResponse,
    peer::{DiagnoseRequest, DiagnoseResponse, SeeRequest},
};
use tonic::{Response, Status};

use super::{Destination, Peer, Peers, classify};

impl Peers {
    /// Fetches a peer's status.
    pub(crate) async fn fetch_status(
        &self,
        to: &Destination,
        timeout: Duration,
    ) -> Result<StatusResponse, String> {
        let header = Some(to.header());
        let call = |peer: Arc<Peer>| async move { peer.client.clone().see(SeeRequest { header }).await };
        let response = self.inspect(to, timeout, call).await?;
        response
            .status
            .ok_or_else(|| "its response has no status".to_owned())
    }

    /// Fetches a peer's activity or slow requests.
    pub(crate) async fn diagnose(
        &self,
        to: &Destination,
        mut request: DiagnoseRequest,
        timeout: Duration,
    ) -> Result<DiagnoseResponse, String> {
        request.header = Some(to.header());
        let call = |peer: Arc<Peer>| async move { peer.client.clone().diagnose(request).await };
        self.inspect(to, timeout, call).await
    }

    /// Makes a call that bypasses the failure detector, so that viewing a peer does not change the node's
    /// behavior.
    async fn inspect<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        to: &Destination,
        timeout: Duration,
        call: impl FnOnce(Arc<Peer>) -> F,
    ) -> Result<T, String> {
        let peer = self.peer(to).map_err(|status| status.message().to_owned())?;
        let call = |peer| async move { call(peer).await.map_err(|status| classify(status, true)) };
        match self.send(&peer, to, timeout, call).await {
            Ok(response) => Ok(response.into_inner()),
            Err(error) => Err(error.status.message().to_owned()),
        }
    }
}
