//! Reaches a node while DNS is stale or down. `clients/conformance/routing.md` has the rules.

use std::{
    io, iter,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use dynamo_tls::tcp::connect_first;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};

use crate::dial::{Connection, Tunnel};

/// How long a connection waits for a DNS lookup, if an earlier lookup has succeeded.
const LOOKUP_WAIT: Duration = Duration::from_millis(200);

/// A member's id and IP address, from a ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) member_id: String,
    pub(crate) ip: IpAddr,
}

/// The destination of a node's TCP connections. It affects neither the port nor the TLS server name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Location {
    /// The IP address that replaces the node's name. `None` selects the name.
    pub(crate) ip: Option<IpAddr>,
    /// The result of the last successful lookup of the name. Clones share it.
    resolved: Arc<Mutex<Vec<SocketAddr>>>,
}

impl Location {
    /// Returns the distinct locations at which a probe searches for a member: this location, the reported IP
    /// address, and the name.
    pub(crate) fn candidates(&self, reported: IpAddr) -> impl Iterator<Item = Self> {
        let others = [Some(reported), None].into_iter().filter(|ip| *ip != self.ip);
        iter::once(self.ip)
            .chain(others)
            .map(|ip| Self { ip, ..self.clone() })
    }

    /// Returns the result of `lookup`, or the previous result if `lookup` fails or is slow. A slow lookup
    /// continues in the background, and later connections use its result.
    async fn resolve(
        &self,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let resolved = Arc::clone(&self.resolved);
        let is_first = resolved.lock().is_empty();
        let lookup = tokio::spawn(async move { lookup.await.map(|addresses| *resolved.lock() = addresses) });
        if is_first {
            lookup.await??;
        } else {
            let _ = timeout(LOOKUP_WAIT, lookup).await;
        }
        Ok(self.resolved.lock().clone())
    }
}

impl Tunnel for Location {
    fn open(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let (location, host) = (self.clone(), host.trim_matches(['[', ']']).to_owned());
        Box::pin(async move {
            let lookup = async move { Ok(lookup_host((host, port)).await?.collect()) };
            let addresses = match location.ip {
                Some(ip) => vec![SocketAddr::new(ip, port)],
                None => location.resolve(lookup).await?,
            };
            let stream = connect_first(addresses, TcpStream::connect).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Connection>)
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_or_slow_lookup_returns_the_previous_addresses() {
        let [old, new] = [1, 2].map(|host| vec![SocketAddr::from(([127, 0, 0, host], 7700))]);
        let fail = || async { Err(io::ErrorKind::NotFound.into()) };
        let slow = |addresses| async {
            sleep(5 * LOOKUP_WAIT).await;
            Ok(addresses)
        };
        let location = Location::default();
        location.resolve(fail()).await.unwrap_err();
        assert_eq!(location.resolve(slow(old.clone())).await.unwrap(), old);
        assert_eq!(location.resolve(fail()).await.unwrap(), old);
        let start = Instant::now();
        assert_eq!(location.resolve(slow(new.clone())).await.unwrap(), old);
        assert_eq!(start.elapsed(), LOOKUP_WAIT);
        sleep(5 * LOOKUP_WAIT).await;
        assert_eq!(location.resolve(fail()).await.unwrap(), new);
    }
}
