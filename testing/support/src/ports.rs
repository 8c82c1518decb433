//! Loopback ports that no other test uses, even while no server listens on them.
//!
//! A port that the kernel assigns to a listener is free for any process once that listener closes. A test
//! that restarts a server could then lose the port, and a client could reach a server of another test.
//! Therefore a test process reserves blocks of ports until it exits. The reservation is a listener on the
//! block's last port.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    ops::Range,
    sync::{Mutex, PoisonError},
};

/// Above the ports that `dynamo-local` tries first, and below the kernel's ephemeral ports.
const PORTS: Range<u16> = 12_000..32_700;
const BLOCK_PORTS: u16 = 100;

/// Reserves `count` consecutive ports until this process exits, and returns the first, which is a multiple of
/// 100. Ports that end in 99 hold the reservation and are not usable.
pub fn reserve_ports(count: u16) -> u16 {
    let length = count.next_multiple_of(BLOCK_PORTS);
    let reserve = |first: u16| {
        let blocks = (first..first + length).step_by(BLOCK_PORTS.into());
        let locks: Vec<TcpListener> = blocks.map(lock_block).collect::<Option<_>>()?;
        locks.leak();
        Some(first)
    };
    let mut candidates = (PORTS.start..=PORTS.end - length).step_by(BLOCK_PORTS.into());
    let first = candidates.find_map(reserve);
    first.unwrap_or_else(|| panic!("cannot reserve {count} ports in {PORTS:?}; run fewer tests at once"))
}

/// Returns a new loopback address whose port is reserved until this process exits.
pub fn free_address() -> SocketAddr {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if let Some(port) = unused.next() {
            return (Ipv4Addr::LOCALHOST, port).into();
        }
        let first = reserve_ports(BLOCK_PORTS);
        *unused = first..first + BLOCK_PORTS - 1;
    }
}

/// Returns the listener that reserves a block, or `None` if any of the block's ports is in use.
fn lock_block(first: u16) -> Option<TcpListener> {
    let listen = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
    let last = first + BLOCK_PORTS - 1;
    let lock = listen(last)?;
    (first..last).all(|port| listen(port).is_some()).then_some(lock)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn concurrent_reservations_are_disjoint_and_usable() {
        let reserve = || {
            let first = reserve_ports(150);
            let block = (first..first + 150).filter(|port| port % 100 != 99);
            let single = (0..60).map(|_| free_address().port());
            block.chain(single).collect::<Vec<u16>>()
        };
        let threads = [(); 4].map(|()| std::thread::spawn(reserve));
        let ports = threads.map(|thread| thread.join().unwrap()).concat();
        assert_eq!(BTreeSet::from_iter(&ports).len(), ports.len());
        for port in ports {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        }
    }
}
