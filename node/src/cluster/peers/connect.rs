//! Connections to other nodes, with or without TLS.

use std::{io, sync::Arc};

use dynamo_tls::nodes::PEER_NAME;
use futures::{FutureExt as _, future::BoxFuture};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{host::Host, security::Security};

pub(crate) type Connector =
    Arc<dyn Fn(&str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> + Send + Sync>;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// Returns a connector that dials through `host`, using TLS if the cluster's current security settings enable
/// it for outgoing connections.
pub(crate) fn connect_on(host: Arc<impl Host>, security: Arc<Security>) -> Connector {
    Arc::new(move |address| {
        let (connecting, tls) = (host.connect(address), security.client_config());
        let connected = async move {
            let stream = connecting.await?;
            Ok(match tls {
                None => Box::new(stream) as Box<dyn Socket>,
                Some(tls) => Box::new(dynamo_tls::connect(&tls, PEER_NAME, stream).await?),
            })
        };
        connected.boxed()
    })
}
