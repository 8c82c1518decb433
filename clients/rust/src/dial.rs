//! Connects to the first address of a host name that accepts.
//!
//! A headless Service has one address per pod, and some may be unresponsive. hyper-util tries them in
//! sequence and divides the timeout among them: 10 of 500 ms each for 50 pods (`ConnectingTcpRemote` in its
//! `client/legacy/connect/http.rs`). Here, attempts overlap, as in Happy Eyeballs (RFC 8305).

use std::{
    fmt, io,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use dynamo_tls::{rustls::ClientConfig, tcp::connect_first, tokio_rustls::client::TlsStream};
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, lookup_host},
    time::{Instant, timeout_at},
};
use tokio_util::either::Either;
use tonic::{codegen::Service, transport::Uri};

/// How long to wait for a node to accept or reject the client's certificate. Only some proxies stay silent
/// that long.
const CERTIFICATE_VERDICT_TIMEOUT: Duration = Duration::from_millis(250);
/// The time that must remain of the connect timeout after waiting for the certificate verdict.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(5);

/// The connector that opens the client's connections to nodes: directly or through a tunnel, with optional
/// TLS.
#[derive(Debug, Clone)]
pub struct Dial {
    /// The total timeout for name resolution, all connection attempts and the TLS handshake.
    pub timeout: Duration,
    /// The TLS configuration for connections to nodes. `None` selects plaintext.
    pub tls: Option<Arc<ClientConfig>>,
    /// The tunnel through which nodes are reached. `None` if their addresses are directly reachable.
    pub tunnel: Option<Arc<dyn Tunnel>>,
}

/// A route to nodes whose addresses are not directly reachable. TLS runs through the tunnel, end to end.
pub trait Tunnel: fmt::Debug + Send + Sync {
    /// Opens a connection to a port of the node with this name or address.
    fn open(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<Box<dyn Connection>>>;
}

/// A connection that a [`Tunnel`] has opened.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

type Stream = Either<TcpStream, Box<dyn Connection>>;

impl Service<Uri> for Dial {
    type Response = TokioIo<Either<Stream, TlsStream<Stream>>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Self {
            timeout: connect_timeout,
            tls,
            tunnel,
        } = self.clone();
        Box::pin(async move {
            let deadline = Instant::now() + connect_timeout;
            let name = uri.authority().map_or_default(ToString::to_string);
            let connecting = async {
                let stream = if let Some(tunnel) = tunnel {
                    let port = uri.port_u16().unwrap_or_default();
                    Either::Right(tunnel.open(uri.host().unwrap_or_default(), port).await?)
                } else {
                    let stream = connect_first(resolve(&uri).await?, TcpStream::connect).await?;
                    stream.set_nodelay(true)?;
                    Either::Left(stream)
                };
                Ok::<_, io::Error>(match tls {
                    None => Either::Left(stream),
                    Some(tls) => {
                        // The zone of an IPv6 address is not a part of the name in the certificate.
                        let host = bare_host(&uri).split('%').next().unwrap_or_default();
                        // Stay within the remaining time, so that a slow network does not fail the
                        // connection.
                        let verdict_timeout = deadline.saturating_duration_since(Instant::now());
                        let verdict_timeout =
                            CERTIFICATE_VERDICT_TIMEOUT.min(verdict_timeout.saturating_sub(TIMEOUT_MARGIN));
                        Either::Right(
                            dynamo_tls::connect_and_await_acceptance(&tls, host, stream, verdict_timeout)
                                .await?,
                        )
                    }
                })
            };
            let stream = timeout_at(deadline, connecting).await.map_err(|_| {
                let message = format!("connecting to the node at {name} timed out after {connect_timeout:?}");
                io::Error::new(io::ErrorKind::TimedOut, message)
            })??;
            Ok(TokioIo::new(stream))
        })
    }
}

/// Returns the host of a URI, without the brackets of an IPv6 address.
fn bare_host(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// Resolves the host of a URI, which can also be an IPv6 address with a zone, such as `[fe80::1%eth0]`.
async fn resolve(uri: &Uri) -> io::Result<impl Iterator<Item = SocketAddr> + use<>> {
    lookup_host((bare_host(uri).to_owned(), uri.port_u16().unwrap_or_default())).await
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use dynamo_tls::tcp::NEXT_ATTEMPT_DELAY;
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Returns as many addresses as a large headless Service has.
    fn pods() -> impl Iterator<Item = SocketAddr> {
        (0..50).map(|pod| SocketAddr::from(([10, 0, 0, pod], 7700)))
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn ipv6_addresses_resolve_with_their_zone() {
        for (host, expected) in [("[::1]", "[::1]:7700"), ("[fe80::1%lo]", "[fe80::1%1]:7700")] {
            let uri = format!("http://{host}:7700").parse().unwrap();
            let addresses: Vec<_> = resolve(&uri).await.unwrap().collect();
            assert_eq!(addresses, [expected.parse::<SocketAddr>().unwrap()]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_address_is_reached_among_many_unresponsive_addresses() {
        let slow = pods().nth(1).unwrap();
        let connecting = connect_first(pods(), move |address: SocketAddr| async move {
            if address != slow {
                pending::<()>().await;
            }
            sleep(Duration::from_millis(200)).await;
            Ok(address)
        });
        let connected = timeout(Duration::from_millis(500), connecting).await;
        assert_eq!(connected.unwrap().unwrap(), slow);
    }

    #[tokio::test(start_paused = true)]
    async fn refused_connections_cause_no_delay() {
        let last = pods().last().unwrap();
        let start = Instant::now();
        let connect = move |address: SocketAddr| async move {
            let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
            (address == last).then_some(address).ok_or_else(refused)
        };
        assert_eq!(connect_first(pods(), connect).await.unwrap(), last);
        let refused = connect_first(pods().take(3), connect).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        assert!(start.elapsed() < NEXT_ATTEMPT_DELAY, "{:?}", start.elapsed());
    }
}
