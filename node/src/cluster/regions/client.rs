//! The connections to another region's load balancer.

use std::{
    error::Error,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::regions::FETCHES_MAX;
use dynamo_proto::peer::{RegionRequest, RegionResponse, region_client::RegionClient};
use dynamo_tls::{find_rejection, regions::SERVER_NAME};
use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::io::InspectReader;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};
use tower::service_fn;

use crate::{cluster::peers::Socket, host::Host, security::RegionEndpoint};

/// A call fails if its connection receives nothing for this long. A control call also fails if it takes this
/// long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// While calls are waiting, a silent connection sends a ping after this long. The reply counts as progress.
const PING_INTERVAL: Duration = Duration::from_secs(3);
/// Effectively unlimited: the reply to a ping can wait behind megabytes of records, and [`STALL_TIMEOUT`]
/// detects a dead connection.
const PING_TIMEOUT: Duration = Duration::from_hours(1);
/// Timeout of connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// HTTP/2 flow-control window of one response. A page of records fits, so that it takes one round trip.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
const CONNECTION_WINDOW_BYTES: u32 = FETCHES_MAX as u32 * (2 << 20);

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

/// Selects the connection and the timeout of a call.
#[derive(Clone, Copy)]
pub(crate) enum CallKind {
    /// A small call that must not wait behind records.
    Control,
    /// A call that may take up to this long, while its connection receives data.
    Bulk(Duration),
}

struct OpenChannel {
    channel: Channel,
    /// The monotonic time at which the connection last received data.
    received_ms: Arc<AtomicU64>,
}

/// The two lazily opened channels to a region.
pub(crate) struct RegionConnection {
    dialer: RegionDialer,
    endpoint: Mutex<Result<RegionEndpoint, String>>,
    control: Mutex<Option<Arc<OpenChannel>>>,
    bulk: Mutex<Option<Arc<OpenChannel>>>,
}

impl RegionConnection {
    pub(super) fn new(dialer: RegionDialer) -> Self {
        Self {
            dialer,
            endpoint: Mutex::new(Err("its address is not known yet".to_owned())),
            control: Mutex::default(),
            bulk: Mutex::default(),
        }
    }

    /// Makes future calls use new connections to `endpoint`.
    pub(super) fn set_endpoint(&self, endpoint: Result<RegionEndpoint, String>) {
        let (mut control, mut bulk) = (self.control.lock(), self.bulk.lock());
        (*control, *bulk, *self.endpoint.lock()) = (None, None, endpoint);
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
        kind: CallKind,
        message_bytes_max: usize,
    ) -> Result<RegionResponse, String> {
        let (slot, duration_max) = match kind {
            CallKind::Control => (&self.control, STALL_TIMEOUT),
            CallKind::Bulk(duration_max) => (&self.bulk, duration_max.max(STALL_TIMEOUT)),
        };
        let open = self.open(slot)?;
        let mut client = RegionClient::new(open.channel.clone()).max_decoding_message_size(message_bytes_max);
        let cause = tokio::select! {
            biased;
            result = client.call(request) => match result {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => describe(&status),
            },
            () = open.stalled() => format!("no response within {} s", STALL_TIMEOUT.as_secs()),
            () = sleep(duration_max) => format!("no response within {} s", duration_max.as_secs()),
        };
        slot.lock().take_if(|current| Arc::ptr_eq(current, &open));
        Err(format!("{}: {cause}", self.address()))
    }

    fn open(&self, slot: &Mutex<Option<Arc<OpenChannel>>>) -> Result<Arc<OpenChannel>, String> {
        let mut slot = slot.lock();
        if let Some(open) = &*slot {
            return Ok(Arc::clone(open));
        }
        let (dialer, endpoint) = (Arc::clone(&self.dialer), self.endpoint.lock().clone()?);
        let received_ms = Arc::new(AtomicU64::new(0));
        let shared_ms = Arc::clone(&received_ms);
        let connect = move |_| {
            let received_ms = Arc::clone(&shared_ms);
            let on_read = move |_: &[u8]| received_ms.store(clock::monotonic_ms(), Relaxed);
            dialer(&endpoint).map_ok(|socket| TokioIo::new(InspectReader::new(socket, on_read)))
        };
        // The dialer ignores this URI.
        let channel = Endpoint::from_static("http://region")
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .connect_with_connector_lazy(service_fn(connect));
        Ok(Arc::clone(
            slot.insert(Arc::new(OpenChannel { channel, received_ms })),
        ))
    }
}

impl OpenChannel {
    /// Returns once the connection has received nothing for [`STALL_TIMEOUT`], counted from now at the
    /// earliest.
    async fn stalled(&self) {
        let mut remaining = STALL_TIMEOUT;
        while !remaining.is_zero() {
            sleep(remaining).await;
            let silence_ms = clock::monotonic_ms().saturating_sub(self.received_ms.load(Relaxed));
            remaining = STALL_TIMEOUT.saturating_sub(Duration::from_millis(silence_ms));
        }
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
