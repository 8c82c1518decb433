//! Port allocation. A ring uses one block of ports below the kernel's ephemeral range, and the same block at
//! every start.

use std::{
    fs::{File, OpenOptions},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    path::PathBuf,
};

/// Port stride between nodes. Node 1 starts at the base and node 2 at base + 10, which is easy to remember.
const PORTS_PER_NODE: u16 = 10;
/// Ports that each node uses: client, peer, admin and HTTP.
pub(crate) const PORTS_USED: u16 = 4;
/// Ports that each node of a region reserves. The fifth is its region port. The first node's sixth is the
/// region's load balancer.
pub(crate) const PORTS_USED_IN_REGION: u16 = 6;
/// Alignment of automatically chosen blocks, and the number of ports that one lock file reserves.
const PORTS_PER_LOCK: u16 = 100;
/// The base port that is tried first.
const BASE_FIRST: u16 = 7700;
/// Highest usable port. Linux's ephemeral ports start at 32768, where a restarted node could find its port
/// taken by an outgoing connection.
const PORT_LAST: u16 = 32767;

/// The four addresses of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// The address of the node's gRPC API for clients.
    pub client: SocketAddr,
    /// The address of the node's gRPC API for other nodes.
    pub peer: SocketAddr,
    /// The address of the node's gRPC admin API.
    pub admin: SocketAddr,
    /// The address of the node's HTTP server for probes and metrics.
    pub http: SocketAddr,
}

/// A block of ports, reserved against other local rings until this value is dropped.
#[derive(Debug)]
pub(crate) struct PortBlock {
    base: u16,
    last: u16,
    _locks: Vec<File>,
}

/// The command that shows which process listens on a port, up to the `:PORT` at its end.
const FIND_LISTENER: &str = if cfg!(target_os = "linux") {
    "ss -ltnp sport = "
} else {
    "lsof -i "
};

/// An error in reserving a block of ports.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    /// Another process is listening on one of the ports.
    #[error(
        "port {port} of {member} is taken; find the process with `{FIND_LISTENER}:{port}` and stop it, \
         or pass {remedy}"
    )]
    Taken {
        /// The port that another process is already using.
        port: u16,
        /// The member that needs the port.
        member: String,
        /// A hint on how to choose other ports.
        remedy: &'static str,
    },
    /// Another ring has reserved the block.
    #[error("ports from {base} are reserved by another running local ring; stop it, or pass {remedy}")]
    Reserved {
        /// The block's first port.
        base: u16,
        /// A hint on how to choose other ports.
        remedy: &'static str,
    },
    /// The block does not fit into the usable port range.
    #[error(
        "ports from {base} are out of range: {nodes} nodes need {count} ports, and the highest allowed is \
         {PORT_LAST}"
    )]
    OutOfRange {
        /// The block's first port.
        base: u16,
        /// The number of nodes.
        nodes: u32,
        /// The number of consecutive ports that the ring needs.
        count: u32,
    },
    /// No block of this size is free.
    #[error(
        "cannot start the local ring: there is no block of {0} free ports between {BASE_FIRST} and \
         {PORT_LAST}; stop other local rings, or use fewer nodes"
    )]
    NoneFree(u32),
}

impl Addresses {
    /// Returns the address of the node's region port, on which it listens only if its ring is a region.
    pub(crate) fn region(self) -> SocketAddr {
        (self.http.ip(), self.http.port() + 1).into()
    }

    /// Returns listen addresses for all interfaces; a node treats `[::]` as including IPv4. The peer address
    /// is unchanged, because all peers are on this machine.
    pub(crate) fn exposed(self) -> Self {
        let wildcard = |address: SocketAddr| (Ipv6Addr::UNSPECIFIED, address.port()).into();
        Self {
            client: wildcard(self.client),
            peer: self.peer,
            admin: wildcard(self.admin),
            http: wildcard(self.http),
        }
    }
}

impl PortBlock {
    /// Reserves the first block whose ports are all free. `used` is the number of ports per node.
    pub(crate) fn find(nodes: u32, used: u16) -> Result<Self, PortError> {
        let mut base = BASE_FIRST;
        while let Ok(()) = check_range(base, nodes, used) {
            if let Ok(block) = Self::reserve(base, nodes, used, "") {
                return Ok(block);
            }
            base += PORTS_PER_LOCK;
        }
        Err(PortError::NoneFree(count(nodes, used)))
    }

    /// Reserves `used` ports for each of `nodes` nodes, starting at `base`. `remedy` is the advice on
    /// choosing other ports that error messages include.
    pub(crate) fn reserve(base: u16, nodes: u32, used: u16, remedy: &'static str) -> Result<Self, PortError> {
        check_range(base, nodes, used)?;
        let last = base + (count(nodes, used) - 1) as u16;
        let mut locks = Vec::new();
        for cell in base / PORTS_PER_LOCK..=last / PORTS_PER_LOCK {
            match lock(cell) {
                Ok(lock) => locks.extend(lock),
                Err(LockHeld) => return Err(PortError::Reserved { base, remedy }),
            }
        }
        for index in 0..nodes {
            for offset in 0..used {
                let port = base + index as u16 * PORTS_PER_NODE + offset;
                if TcpListener::bind(loopback(port)).is_err() {
                    let member = format!("node-{}", index + 1);
                    return Err(PortError::Taken { port, member, remedy });
                }
            }
        }
        Ok(Self {
            base,
            last,
            _locks: locks,
        })
    }

    pub(crate) fn base(&self) -> u16 {
        self.base
    }

    /// Returns the lowest base port whose block shares no lock file with this block.
    pub(crate) fn next_base(&self) -> u16 {
        (self.last + 1).next_multiple_of(PORTS_PER_LOCK)
    }

    /// Returns the address of a region's load balancer.
    pub(crate) fn forwarder_address(&self) -> SocketAddr {
        loopback(self.base + PORTS_USED_IN_REGION - 1)
    }

    /// Returns the addresses of the node with this zero-based index.
    pub(crate) fn addresses(&self, index: usize, ip: Ipv4Addr) -> Addresses {
        let first = self.base + index as u16 * PORTS_PER_NODE;
        Addresses {
            client: (ip, first).into(),
            peer: (ip, first + 1).into(),
            admin: (ip, first + 2).into(),
            http: (ip, first + 3).into(),
        }
    }
}

/// The error when another local ring holds the lock file for a range of ports.
struct LockHeld;

/// Locks a cell of 100 ports, so that no other ring chooses them between our check and the nodes' `bind`.
/// The lock file is in the shared temporary directory, and the lock is released when the process exits.
/// Returns `None` if locking is unavailable; only `bind` then detects conflicts.
fn lock(cell: u16) -> Result<Option<File>, LockHeld> {
    let path: PathBuf =
        std::env::temp_dir().join(format!("dynamo-local-ports-{}.lock", cell * PORTS_PER_LOCK));
    let Ok(file) = OpenOptions::new().create(true).append(true).open(path) else {
        return Ok(None);
    };
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(std::fs::TryLockError::WouldBlock) => Err(LockHeld),
        Err(std::fs::TryLockError::Error(_)) => Ok(None),
    }
}

fn count(nodes: u32, used: u16) -> u32 {
    nodes.saturating_sub(1) * u32::from(PORTS_PER_NODE) + u32::from(used)
}

fn check_range(base: u16, nodes: u32, used: u16) -> Result<(), PortError> {
    let count = count(nodes, used);
    let last = u32::from(base) + count - 1;
    if base == 0 || last > u32::from(PORT_LAST) {
        return Err(PortError::OutOfRange { base, nodes, count });
    }
    Ok(())
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `check` on a free block. Retries with a new block if another ring on this machine takes the ports
    /// concurrently.
    fn with_free_block(check: impl Fn(PortBlock) -> Result<(), PortError>) {
        for _ in 0..100 {
            match check(PortBlock::find(12, PORTS_USED).unwrap()) {
                Ok(()) => return,
                Err(PortError::Reserved { .. } | PortError::Taken { .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
        panic!("other rings took 100 port blocks in a row");
    }

    #[test]
    fn two_rings_never_share_ports() {
        let first = PortBlock::find(12, PORTS_USED).unwrap();
        let second = PortBlock::find(12, PORTS_USED).unwrap();
        // 12 nodes take 114 ports, so the blocks are two cells apart at least.
        assert!(
            first.base().abs_diff(second.base()) >= 2 * PORTS_PER_LOCK,
            "{first:?} {second:?}"
        );
        assert_eq!(first.next_base(), first.base() + 2 * PORTS_PER_LOCK);
        let error = PortBlock::reserve(first.base() + PORTS_PER_LOCK, 1, PORTS_USED, "PORT=...").unwrap_err();
        assert!(matches!(error, PortError::Reserved { .. }), "{error}");
    }

    #[test]
    fn released_port_block_can_be_reserved_again() {
        with_free_block(|block| {
            let base = block.base();
            drop(block);
            PortBlock::reserve(base, 12, PORTS_USED, "PORT=...").map(|again| assert_eq!(again.base(), base))
        });
    }

    #[test]
    fn error_names_the_port_in_use() {
        with_free_block(|block| {
            let base = block.base();
            let taken = base + PORTS_PER_NODE + 2;
            drop(block);
            let _listener =
                TcpListener::bind(loopback(taken)).map_err(|_| PortError::Reserved { base, remedy: "" })?;
            let Err(error @ PortError::Taken { port, .. }) =
                PortBlock::reserve(base, 3, PORTS_USED, "PORT=9000")
            else {
                return Err(PortError::Reserved { base, remedy: "" });
            };
            if port != taken {
                return Err(error);
            }
            let error = error.to_string();
            assert!(
                error.starts_with(&format!("port {taken} of node-2 is taken")),
                "{error}"
            );
            assert!(error.ends_with("or pass PORT=9000"), "{error}");
            Ok(())
        });
    }

    #[test]
    fn blocks_end_below_the_ephemeral_ports() {
        assert!(check_range(32764, 1, PORTS_USED).is_ok());
        assert!(matches!(
            check_range(32764, 2, PORTS_USED),
            Err(PortError::OutOfRange { .. })
        ));
        assert!(matches!(
            check_range(65535, 1, PORTS_USED),
            Err(PortError::OutOfRange { .. })
        ));
        assert!(matches!(
            check_range(0, 1, PORTS_USED),
            Err(PortError::OutOfRange { .. })
        ));
    }
}
