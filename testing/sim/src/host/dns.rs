//! The computers' IP addresses, and the faults of name resolution.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    net::Ipv4Addr,
};

use super::{ComputerIx, net, with_scheduler};

#[derive(Default)]
pub(super) struct Dns {
    /// The computers whose lookups fail.
    failing: BTreeSet<ComputerIx>,
    /// For each computer that has moved, the number of its moves, and the time until which DNS is stale.
    moves: BTreeMap<ComputerIx, (u8, u64)>,
    /// The receivers of the packets for each computer's IP address, if another computer has taken it over.
    receivers: BTreeMap<ComputerIx, ComputerIx>,
}

impl Dns {
    pub(super) fn ip(&self, computer: ComputerIx) -> Ipv4Addr {
        let moves = self.moves.get(&computer).map_or(0, |(moves, _)| *moves);
        let [high, low] = (computer as u16).to_be_bytes();
        Ipv4Addr::new(10, moves, high, low)
    }
}

/// Makes the lookups of exactly these computers fail.
pub fn set_failing(computers: impl IntoIterator<Item = ComputerIx>) {
    let computers = computers.into_iter().collect();
    with_scheduler(|scheduler| scheduler.network.dns.failing = computers);
}

/// Gives a stopped computer a new IP address. For `stale_ms`, its name resolves to the previous address, which
/// drops packets.
pub fn change_ip(computer: ComputerIx, stale_ms: u64) {
    with_scheduler(|scheduler| {
        let (moves, stale_until_ms) = scheduler.network.dns.moves.entry(computer).or_default();
        (*moves, *stale_until_ms) = (*moves + 1, scheduler.now_ms + stale_ms);
    });
}

/// Delivers new connections to the IP address of `computer` to `receiver`.
pub fn redirect_ip(computer: ComputerIx, receiver: ComputerIx) {
    with_scheduler(|scheduler| scheduler.network.dns.receivers.insert(computer, receiver));
}

/// Returns the computer that receives the packets for a host name or an IP address, or `None` if they are dropped.
///
/// # Errors
/// If a name does not resolve.
pub fn route(host: &str) -> io::Result<Option<ComputerIx>> {
    let named = net::resolve(host);
    with_scheduler(|scheduler| {
        let dns = &scheduler.network.dns;
        if let Ok(ip) = host.parse::<Ipv4Addr>() {
            let [.., high, low] = ip.octets();
            let computer = usize::from(u16::from_be_bytes([high, low]));
            let receiver = dns.receivers.get(&computer).copied().unwrap_or(computer);
            return Ok((dns.ip(computer) == ip).then_some(receiver));
        }
        let computer = named
            .filter(|_| !dns.failing.contains(&scheduler.computer()))
            .ok_or(ErrorKind::NotFound)?;
        let stale_until_ms = dns.moves.get(&computer).map_or(0, |(_, until_ms)| *until_ms);
        Ok((scheduler.now_ms >= stale_until_ms).then_some(computer))
    })
}
