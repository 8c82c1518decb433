//! Asks a peer how it is, for people who look at the cluster.

use std::time::Duration;

use dynamo_proto::{admin::StatusResponse, peer::SeeRequest};
use tonic::Code;

use super::{Destination, Peers, classify};

impl Peers {
    /// What a peer says of itself; nothing if its release does not know the question. The failure detector
    /// hears nothing of it: a node does the same whether somebody looks or not.
    ///
    /// # Errors
    /// Why there is no answer.
    pub(crate) async fn see(
        &self,
        to: &Destination,
        timeout: Duration,
    ) -> Result<Option<StatusResponse>, String> {
        let peer = self.peer(to).map_err(|status| status.message().to_owned())?;
        let request = SeeRequest {
            header: Some(to.header()),
        };
        let asked = self.ask(&peer, to, timeout, |peer| async move {
            let answer = peer.client.clone().see(request).await;
            answer.map_err(|status| classify(status, true))
        });
        match asked.await {
            Ok(answer) => Ok(answer.into_inner().status),
            Err(error) if error.status.code() == Code::Unimplemented => Ok(None),
            Err(error) => Err(error.status.message().to_owned()),
        }
    }
}
