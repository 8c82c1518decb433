//! Connections to other nodes, with or without TLS.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
};

use dynamo_core::membership::locations::DialOrder;
use dynamo_tls::{
    nodes::PEER_NAME,
    tcp::{NEXT_ATTEMPT_DELAY, first_success},
};
use futures::{FutureExt as _, future::BoxFuture};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{host::Host, security::Security};

pub(super) type Connecting = BoxFuture<'static, io::Result<Box<dyn Socket>>>;
/// A function of a `host:port`.
type OfAddress<F> = Arc<dyn Fn(&str) -> F + Send + Sync>;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// The host's connections and name resolution.
#[derive(Clone)]
pub(crate) struct Dialer {
    connect: OfAddress<Connecting>,
    resolve: OfAddress<BoxFuture<'static, io::Result<()>>>,
    own_ip: Arc<OnceLock<IpAddr>>,
}

impl Dialer {
    /// Creates a dialer that uses TLS whenever the security settings enable it for outgoing connections.
    /// `listen_ip` is the address of the peer port, which may be a wildcard.
    pub(crate) fn new<H: Host>(host: Arc<H>, security: Arc<Security>, listen_ip: IpAddr) -> Self {
        let own_ip = Arc::new(if listen_ip.is_unspecified() {
            OnceLock::new()
        } else {
            OnceLock::from(listen_ip)
        });
        let (resolver, source_ip) = (Arc::clone(&host), Arc::clone(&own_ip));
        let connect = move |address: &str| {
            let (connecting, tls) = (host.connect(address), security.client_config());
            let source_ip = Arc::clone(&source_ip);
            let connected = async move {
                let stream = connecting.await?;
                if let Some(ip) = H::local_ip(&stream).filter(|ip| !ip.is_loopback()) {
                    source_ip.get_or_init(|| ip);
                }
                Ok(match tls {
                    None => Box::new(stream) as Box<dyn Socket>,
                    Some(tls) => Box::new(dynamo_tls::connect(&tls, PEER_NAME, stream).await?),
                })
            };
            connected.boxed()
        };
        Self {
            connect: Arc::new(connect),
            resolve: Arc::new(move |address| resolver.resolve(address).boxed()),
            own_ip,
        }
    }

    /// Returns the IP address at which peers reach this node: that of the peer port, or else the source address
    /// of its first connection to a peer.
    pub(super) fn own_ip(&self) -> Option<IpAddr> {
        self.own_ip.get().copied()
    }

    /// Looks up the host of `address`.
    pub(crate) async fn resolve(&self, address: &str) -> io::Result<()> {
        (self.resolve)(address).await
    }

    /// Connects to `address`, or to the same port of `ip`. The second attempt starts if the first fails or is slow.
    pub(super) fn connect(&self, address: &str, ip: Option<(IpAddr, DialOrder)>) -> Connecting {
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let Some(((ip, order), port)) = ip.zip(port) else {
            return (self.connect)(address);
        };
        let mut addresses = [SocketAddr::new(ip, port).to_string(), address.to_owned()];
        if order == DialOrder::NameFirst {
            addresses.reverse();
        }
        let connect = Arc::clone(&self.connect);
        let attempts = addresses.into_iter().map(move |address| connect(&address));
        let connected = first_success(attempts, NEXT_ATTEMPT_DELAY);
        let to_io = |error: Option<io::Error>| error.unwrap_or_else(|| io::ErrorKind::NotFound.into());
        connected.map(move |result| result.map_err(to_io)).boxed()
    }
}
