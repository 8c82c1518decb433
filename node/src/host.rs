//! Abstracts the node's environment: sockets and stores. [`Machine`] is the real implementation. Tests may
//! use a simulated host.

use std::{
    future::Future,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use anyhow::Context as _;
use axum::serve::{Listener, ListenerExt as _, TapIo};
use dynamo_core::formats::FormatRange;
use dynamo_storage::{
    RocksStore, Store,
    buffered::BufferedStore,
    directory,
    quarantine::{self, StoreKind},
    rocks::RocksOptions,
};
use dynamo_tls::regions::RegionList;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};

use crate::{
    config::{Config, DurabilityMode},
    memory::{self, MemoryBudget, MemoryLimit},
};

pub(crate) mod limits;

/// The length of the listen backlog.
const BACKLOG: u32 = 1024;
/// Unsent bytes that the kernel buffers for an accepted connection. By default a client that stops reading
/// pins up to 4 MiB, which counts against the cgroup: `tcp_notsent_lowat` and `tcp_wmem` in
/// <https://docs.kernel.org/networking/ip-sysctl.html>.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 64 << 10;
/// The maximum number of open SST files, enough for a terabyte. A read from a file that is not open must be
/// offloaded to another thread.
const OPEN_TABLES_MAX: usize = 16_384;

/// The provider of a node's sockets and stores.
pub trait Host: Send + Sync + 'static {
    /// A listening socket.
    type Listener: Listener<Addr = SocketAddr>;

    /// Listens on an address.
    fn listen(&self, address: SocketAddr) -> impl Future<Output = io::Result<Self::Listener>> + Send;

    /// Connects to `name:port` or `address:port`.
    fn connect(
        &self,
        address: &str,
    ) -> impl Future<Output = io::Result<<Self::Listener as Listener>::Io>> + Send + 'static;

    /// Returns the local address of an outgoing connection, if it is known.
    fn local_ip(_connection: &<Self::Listener as Listener>::Io) -> Option<IpAddr> {
        None
    }

    /// Checks that the name in `name:port` resolves.
    fn resolve(&self, address: &str) -> impl Future<Output = io::Result<()>> + Send + 'static {
        let address = address.to_owned();
        async move { lookup_host(address).await.map(drop) }
    }

    /// Opens the node's data store and hint store.
    fn open(&self, config: &Config) -> impl Future<Output = anyhow::Result<Stores>> + Send;

    /// Returns the memory limit of the process in bytes, from which the node derives its budget.
    fn memory_limit(&self) -> Option<usize> {
        None
    }

    /// Returns the format generations at which the node runs. A simulated host can override them to emulate
    /// another release.
    fn formats(&self) -> FormatRange {
        FormatRange::CURRENT
    }

    /// Returns the region list of a node without a security directory, which is polled while the node has a
    /// region port. Only a simulated host may override this, because the regions then use plaintext.
    fn regions(&self) -> Option<RegionList> {
        None
    }
}

/// A node's two stores.
pub struct Stores {
    /// The records for which this node is a primary.
    pub data: Arc<dyn Store>,
    /// The hints that this node stores for other nodes (hinted handoff).
    pub hints: Arc<dyn Store>,
}

/// The real host, with TCP sockets and RocksDB.
pub struct Machine;

impl Host for Machine {
    type Listener = TapIo<TcpListener, fn(&mut TcpStream)>;

    async fn listen(&self, address: SocketAddr) -> io::Result<Self::Listener> {
        let listener = match address {
            SocketAddr::V6(wildcard) if wildcard.ip().is_unspecified() => match listen_dual_stack(address) {
                Ok(listener) => listener,
                Err(error) => {
                    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, wildcard.port())).await?;
                    tracing::info!(%error, port = wildcard.port(), "listening for IPv4 only");
                    listener
                }
            },
            _ => TcpListener::bind(address).await?,
        };
        Ok(listener.tap_io(configure_accepted as fn(&mut TcpStream)))
    }

    fn connect(&self, address: &str) -> impl Future<Output = io::Result<TcpStream>> + Send + 'static {
        let address = address.to_owned();
        async move {
            let mut stream = dynamo_tls::tcp::connect(&address).await?;
            disable_nagle(&mut stream);
            Ok(stream)
        }
    }

    fn local_ip(connection: &TcpStream) -> Option<IpAddr> {
        Some(connection.local_addr().ok()?.ip().to_canonical())
    }

    async fn open(&self, config: &Config) -> anyhow::Result<Stores> {
        let budget = MemoryBudget::new(MemoryLimit::new(self.memory_limit()), config);
        let config = config.clone();
        tokio::task::spawn_blocking(move || open(&config, &budget)).await?
    }

    fn memory_limit(&self) -> Option<usize> {
        memory::cgroup_limit()
    }
}

/// Listens on all IPv6 and IPv4 addresses, regardless of `net.ipv6.bindv6only`.
fn listen_dual_stack(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    socket.set_reuseaddr(true)?;
    set_ipv6_v6only(&socket, false)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Returns the address at which local clients can reach a listener. Maps `[::]` to `0.0.0.0`, because some
/// clients support only IPv4, and `[::]` is unreachable if no interface has an IPv6 address.
pub(crate) fn local_connect_address(listener: &impl Listener<Addr = SocketAddr>) -> io::Result<SocketAddr> {
    Ok(match listener.local_addr()? {
        SocketAddr::V6(wildcard) if wildcard.ip().is_unspecified() => {
            (Ipv4Addr::UNSPECIFIED, wildcard.port()).into()
        }
        address => address,
    })
}

fn configure_accepted(stream: &mut TcpStream) {
    disable_nagle(stream);
    #[cfg(target_os = "linux")]
    if let Err(error) = socket2::SockRef::from(&*stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
        tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
    }
}

/// Disables Nagle's algorithm, so that small messages do not wait for earlier ones to be acknowledged.
fn disable_nagle(stream: &mut TcpStream) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot set TCP_NODELAY");
    }
}

fn open(config: &Config, budget: &MemoryBudget) -> anyhow::Result<Stores> {
    directory::create_private(&config.data_dir)
        .with_context(|| format!("cannot create the data directory {}", config.data_dir.display()))?;
    Ok(Stores {
        data: open_store(config, budget, StoreKind::Data)?,
        hints: open_store(config, budget, StoreKind::Hints)?,
    })
}

fn open_store(config: &Config, budget: &MemoryBudget, part: StoreKind) -> anyhow::Result<Arc<dyn Store>> {
    let common = RocksOptions {
        open_files_max: i32::try_from(limits::descriptor_share().min(OPEN_TABLES_MAX))?,
        ..RocksOptions::default()
    };
    let options = match part {
        StoreKind::Data => RocksOptions {
            record_cache_bytes: budget.caches / 4 * 3,
            block_cache_bytes: budget.caches / 4,
            write_buffer_bytes: budget.write_buffers,
            ..common
        },
        StoreKind::Hints => RocksOptions {
            record_cache_bytes: budget.hint_caches / 2,
            block_cache_bytes: budget.hint_caches / 2,
            write_buffer_bytes: budget.hint_write_buffers,
            ..common
        },
    };
    let (store, quarantined) = quarantine::open(&config.data_dir, part, options)?;
    if let Some(quarantined) = quarantined {
        tracing::error!(
            ?part,
            path = %quarantined.path.display(),
            because = quarantined.reason,
            carried = ?quarantined.carried_records,
            "the store was quarantined (set aside); continuing with an empty store"
        );
    }
    Ok(buffer_if_configured(store, config, budget))
}

fn buffer_if_configured(store: RocksStore, config: &Config, budget: &MemoryBudget) -> Arc<dyn Store> {
    match config.durability.mode {
        DurabilityMode::Buffered => Arc::new(BufferedStore::new(store, budget.durability_buffer)),
        _ => Arc::new(store),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv6Addr, UdpSocket};

    use super::*;
    use crate::config::ListenConfig;

    #[tokio::test]
    async fn default_listener_accepts_ipv4_and_ipv6_when_available() {
        let mut address = ListenConfig::default().client;
        address.set_port(0);
        let listener = Machine.listen(address).await.unwrap();
        let local_address = local_connect_address(&listener).unwrap();
        assert_eq!(local_address.ip(), Ipv4Addr::UNSPECIFIED);
        TcpStream::connect(local_address).await.unwrap();
        TcpStream::connect((Ipv4Addr::LOCALHOST, local_address.port()))
            .await
            .unwrap();
        if UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() {
            TcpStream::connect((Ipv6Addr::LOCALHOST, local_address.port()))
                .await
                .unwrap();
        }
    }

    #[tokio::test]
    async fn configured_listen_address_is_used_unchanged() {
        for configured in ["127.0.0.1:0", "0.0.0.0:0"] {
            let address: SocketAddr = configured.parse().unwrap();
            let listener = Machine.listen(address).await.unwrap();
            assert_eq!(listener.local_addr().unwrap().ip(), address.ip());
            assert_eq!(local_connect_address(&listener).unwrap().ip(), address.ip());
        }
    }
}
