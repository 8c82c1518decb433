//! A TCP load balancer in front of a region's nodes, like the region's `LoadBalancer` Service on Kubernetes.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::{JoinHandle, JoinSet},
};

/// Delay after a failed `accept`, which would otherwise spin while the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Forwards each connection to the next backend that accepts it, round-robin. Dropping the forwarder closes
/// its port and its connections.
#[derive(Debug)]
pub(crate) struct Forwarder {
    address: SocketAddr,
    backends: Arc<[Backend]>,
    task: JoinHandle<()>,
}

#[derive(Debug)]
struct Backend {
    address: SocketAddr,
    is_paused: AtomicBool,
}

impl Forwarder {
    /// Listens on `address` and forwards connections in a background task.
    pub(crate) async fn start(
        address: SocketAddr,
        backends: impl IntoIterator<Item = SocketAddr>,
    ) -> io::Result<Self> {
        let backends = backends.into_iter().map(|address| Backend {
            address,
            is_paused: AtomicBool::new(false),
        });
        let backends: Arc<[Backend]> = backends.collect();
        let listener = TcpListener::bind(address).await?;
        Ok(Self {
            address: listener.local_addr()?,
            task: tokio::spawn(accept(listener, Arc::clone(&backends))),
            backends,
        })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Excludes a backend from new connections, or includes it again. The kernel still accepts connections
    /// for a paused process, so a connection attempt cannot detect the pause.
    pub(crate) fn set_paused(&self, index: usize, is_paused: bool) {
        self.backends[index].is_paused.store(is_paused, Ordering::Relaxed);
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, backends: Arc<[Backend]>) {
    let mut connections = JoinSet::new();
    for first in (0..backends.len()).cycle() {
        match listener.accept().await {
            Ok((client, _)) => drop(connections.spawn(forward(client, Arc::clone(&backends), first))),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
        while connections.try_join_next().is_some() {}
    }
}

/// Relays a connection, trying the backends from index `first`. Closes the connection if no backend accepts
/// it.
async fn forward(mut client: TcpStream, backends: Arc<[Backend]>, first: usize) -> io::Result<()> {
    for backend in backends[first..].iter().chain(&backends[..first]) {
        if !backend.is_paused.load(Ordering::Relaxed)
            && let Ok(mut server) = TcpStream::connect(backend.address).await
        {
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            return copy_bidirectional(&mut client, &mut server).await.map(drop);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpSocket,
    };

    use super::*;

    fn any_port() -> SocketAddr {
        (Ipv4Addr::LOCALHOST, 0).into()
    }

    /// Starts a server that sends `name` to each client.
    async fn start_backend(name: &'static str) -> SocketAddr {
        let listener = TcpListener::bind(any_port()).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                stream.write_all(name.as_bytes()).await.unwrap();
            }
        });
        address
    }

    /// Returns the concatenated responses of three successive connections.
    async fn responses(forwarder: &Forwarder) -> String {
        let mut text = String::new();
        for _ in 0..3 {
            let mut stream = TcpStream::connect(forwarder.address()).await.unwrap();
            stream.read_to_string(&mut text).await.unwrap();
        }
        text
    }

    #[tokio::test]
    async fn connections_rotate_and_skip_stopped_and_paused_backends() {
        // A bound socket that does not listen refuses connections.
        let stopped = TcpSocket::new_v4().unwrap();
        stopped.bind(any_port()).unwrap();
        let (a, b) = (start_backend("a").await, start_backend("b").await);
        let backends = [a, b, stopped.local_addr().unwrap()];
        let forwarder = Forwarder::start(any_port(), backends).await.unwrap();
        assert_eq!(responses(&forwarder).await, "aba");
        forwarder.set_paused(0, true);
        assert_eq!(responses(&forwarder).await, "bbb");
        forwarder.set_paused(1, true);
        assert_eq!(responses(&forwarder).await, "");
        forwarder.set_paused(0, false);
        assert_eq!(responses(&forwarder).await, "aaa");
    }
}
