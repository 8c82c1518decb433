//! The connection to another region's load balancer.

use std::{error::Error, io, sync::Arc, time::Duration};

use dynamo_proto::peer::{RegionRequest, RegionResponse, region_client::RegionClient};
use dynamo_tls::{find_rejection, regions::SERVER_NAME};
use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};
use tower::service_fn;

use crate::{cluster::peers::Socket, host::Host, security::RegionEndpoint};

/// Timeout of a call to another region.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// HTTP/2 flow-control window of one response. A whole page of records fits, so that it takes one round trip.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 * STREAM_WINDOW_BYTES;

pub(super) type RegionDialer =
    Arc<dyn Fn(&RegionEndpoint) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> + Send + Sync>;

pub(super) fn dial_on(host: Arc<impl Host>) -> RegionDialer {
    Arc::new(move |endpoint| {
        let (connecting, tls) = (host.connect(&endpoint.address), endpoint.tls.clone());
        let connected = async move {
            let stream = connecting.await?;
            Ok(match tls {
                None => Box::new(stream) as Box<dyn Socket>,
                Some(tls) => Box::new(dynamo_tls::connect(&tls, SERVER_NAME, stream).await?),
            })
        };
        connected.boxed()
    })
}

/// One lazily opened channel to a region. Handshakes keep it busy enough for load balancers that drop idle
/// connections.
pub(crate) struct RegionConnection {
    dialer: RegionDialer,
    endpoint: Mutex<Result<RegionEndpoint, String>>,
    channel: Mutex<Option<Arc<Channel>>>,
}

impl RegionConnection {
    pub(super) fn new(dialer: RegionDialer) -> Self {
        Self {
            dialer,
            endpoint: Mutex::new(Err("its address is not known yet".to_owned())),
            channel: Mutex::default(),
        }
    }

    /// Makes future calls use a new connection to `endpoint`.
    pub(super) fn set_endpoint(&self, endpoint: Result<RegionEndpoint, String>) {
        let mut channel = self.channel.lock();
        (*channel, *self.endpoint.lock()) = (None, endpoint);
    }

    /// Returns the region's address, or an empty string if it is unknown or unusable.
    pub(crate) fn address(&self) -> String {
        let endpoint = self.endpoint.lock();
        endpoint
            .as_ref()
            .map_or_else(|_| String::new(), |endpoint| endpoint.address.clone())
    }

    /// Sends one request. After a failure, the next call opens a new connection, which the load balancer may
    /// route to another node. The error describes the cause.
    pub(crate) async fn call(
        &self,
        request: RegionRequest,
        message_bytes_max: usize,
    ) -> Result<RegionResponse, String> {
        let channel = self.channel()?;
        let mut client =
            RegionClient::new(Channel::clone(&channel)).max_decoding_message_size(message_bytes_max);
        let cause = match tokio::time::timeout(CALL_TIMEOUT, client.call(request)).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => describe(&status),
            Err(_) => format!("no response within {} s", CALL_TIMEOUT.as_secs()),
        };
        self.channel
            .lock()
            .take_if(|current| Arc::ptr_eq(current, &channel));
        Err(format!("{}: {cause}", self.address()))
    }

    fn channel(&self) -> Result<Arc<Channel>, String> {
        let mut channel = self.channel.lock();
        if let Some(channel) = &*channel {
            return Ok(Arc::clone(channel));
        }
        let (dialer, endpoint) = (Arc::clone(&self.dialer), self.endpoint.lock().clone()?);
        // The dialer ignores this URI.
        let opened = Endpoint::from_static("http://region")
            .connect_timeout(CONNECT_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .connect_with_connector_lazy(service_fn(move |_| dialer(&endpoint).map_ok(TokioIo::new)));
        Ok(Arc::clone(channel.insert(Arc::new(opened))))
    }
}

/// Returns the root cause of a failed call.
fn describe(status: &Status) -> String {
    if let Some(rejection) = find_rejection(status) {
        return format!("{rejection}; copy the region's credentials again with `dynamoctl region link`");
    }
    let sources = std::iter::successors(status.source(), |error| (*error).source());
    sources
        .last()
        .map_or_else(|| status.message().to_owned(), ToString::to_string)
}
