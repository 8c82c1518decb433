//! Connects to the first address of a host name that accepts.
//!
//! `TcpStream::connect` tries a name's addresses one after another, so an address that drops packets hides
//! the others until the caller's timeout expires. Here, attempts overlap, as in Happy Eyeballs (RFC 8305).

use std::{io, net::SocketAddr, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};

/// The delay before the next address is tried in parallel: the minimum that RFC 8305 recommends.
pub const NEXT_ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// Connects to `name:port` or `address:port`. The caller must apply a timeout.
///
/// # Errors
/// If the name cannot be resolved, or all its addresses fail.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    let addresses = alternate_families(lookup_host(address).await?.collect());
    connect_first(addresses, TcpStream::connect).await
}

/// Reorders addresses so that IPv6 and IPv4 alternate, because a broken network usually affects all addresses
/// of one family. The resolver's first choice stays first.
fn alternate_families(mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let others: Vec<_> = addresses
        .extract_if(.., |address| address.is_ipv6() != prefers_ipv6)
        .collect();
    for (index, other) in others.into_iter().enumerate() {
        addresses.insert((2 * index + 1).min(addresses.len()), other);
    }
    addresses
}

/// Starts one attempt after another, and returns the first connection that succeeds.
///
/// # Errors
/// The first error, if all attempts fail.
pub async fn connect_first<C, F: Future<Output = io::Result<C>>>(
    addresses: impl IntoIterator<Item = SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<C> {
    let result = first_success(addresses.into_iter().map(connect), NEXT_ATTEMPT_DELAY).await;
    result.map_err(|error| error.unwrap_or_else(|| io::ErrorKind::NotFound.into()))
}

/// Returns the result of the first attempt that succeeds. The next attempt starts when one fails, or after
/// `delay`.
///
/// # Errors
/// The first error if all attempts fail, or `None` if there is no attempt.
pub async fn first_success<T, E>(
    mut attempts: impl Iterator<Item: Future<Output = Result<T, E>>>,
    delay: Duration,
) -> Result<T, Option<E>> {
    let (mut running, mut first_error) = (FuturesUnordered::new(), None);
    loop {
        running.extend(attempts.next());
        match timeout(delay, running.next()).await {
            Ok(Some(Ok(result))) => return Ok(result),
            Ok(Some(Err(error))) => first_error = first_error.or(Some(error)),
            Ok(None) => return Err(first_error),
            // No attempt has finished yet.
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use tokio::time::Instant;

    use super::*;

    fn ipv4(host: u8) -> SocketAddr {
        ([192, 0, 2, host], 7704).into()
    }

    fn ipv6(host: u16) -> SocketAddr {
        (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host), 7704).into()
    }

    #[tokio::test(start_paused = true)]
    async fn unrouted_ipv6_addresses_delay_the_connection_by_one_attempt() {
        let addresses = alternate_families(vec![ipv6(1), ipv6(2), ipv6(3), ipv4(1), ipv4(2)]);
        assert_eq!(addresses, [ipv6(1), ipv4(1), ipv6(2), ipv4(2), ipv6(3)]);
        let start = Instant::now();
        let connected = connect_first(addresses, |address| async move {
            if address.is_ipv6() {
                std::future::pending::<()>().await;
            }
            Ok(address)
        });
        assert_eq!(connected.await.unwrap(), ipv4(1));
        assert_eq!(start.elapsed(), NEXT_ATTEMPT_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn refused_connections_fail_without_delay() {
        let start = Instant::now();
        let refuse = |_| async { io::Result::<()>::Err(io::ErrorKind::ConnectionRefused.into()) };
        let error = connect_first(vec![ipv4(1), ipv4(2)], refuse).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(start.elapsed(), Duration::ZERO);
    }
}
