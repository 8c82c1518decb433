//! The simulated network: TCP-like ordered byte streams with latency, packet loss and partitions.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use dynamo_core::types::digest_u64;
use dynamo_mux::link::PREFACE;
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::{Channel, Endpoint, Uri};

use super::dns::{self, Dns};
use super::rare::RarePath;
use super::{CLIENT, ComputerIx, HostEvent, Scheduler, sleep, with_scheduler};
use crate::rng::Rng;

/// Retransmission delay of a lost segment, as on Linux.
const RETRANSMIT_MS: u64 = 200;
/// Retransmission delay of a lost SYN.
pub const SYN_RETRANSMIT_MS: u64 = 1000;
/// Maximum latency between [`CLIENT`] and other computers, regardless of the network quality.
pub const CLIENT_DELAY_MS_MAX: u64 = 3;

/// The quality of all links between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NetworkQuality {
    /// Per-mille share of segments that must be retransmitted.
    pub loss: u64,
    /// Mean latency of a segment, in addition to a fixed 1 ms.
    pub delay_mean_us: u64,
    /// Maximum age of a segment. The connection is reset instead of delivering an older segment.
    pub segment_lifetime_ms: u64,
}

/// A fault on the link from one computer to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LinkFault {
    /// Holds all segments until the fault is removed.
    Hold,
    /// Holds all segments except replica traffic, so data flows but gossip does not.
    HoldGossip,
    /// Like `HoldGossip`, but only on connections that the sender opened.
    HoldOwnGossip,
    /// Holds only replica traffic.
    HoldReplicas,
    /// Drops segments. A connection that loses a segment never delivers again, as if a router had dropped its
    /// state.
    Cut,
    /// Adds this many milliseconds of latency.
    Slow(u64),
    /// Adds this per-mille share of segments that must be retransmitted.
    Lossy(u64),
    /// Limits the link to this many bytes per second. A segment's age counts from the end of its
    /// transmission.
    Narrow(u64),
    /// Refuses the connections that the sender opens, and cuts those that it has opened.
    Refuse,
}

enum Segment {
    Data(Vec<u8>),
    Fin,
    Reset,
}

/// One end of a connection, with the segments in flight to it. The two ends' indices differ only in the
/// lowest bit, which is set at the accepting end.
#[derive(Default)]
struct SocketState {
    computer: ComputerIx,
    open: bool,
    /// Segments in flight, each with its send time and arrival time.
    in_flight: VecDeque<(u64, u64, Segment)>,
    receive_buffer: VecDeque<u8>,
    fin: bool,
    reset: bool,
    /// The connection was cut, and no new segments reach this end.
    is_cut: bool,
    is_replica_traffic: bool,
    /// This end opened the connection through a load balancer.
    is_balanced: bool,
    /// The load balancer holds the segments to this end until this time, from which their age counts.
    held_until_ms: u64,
    reader: Option<Waker>,
}

#[derive(Default)]
struct Backlog {
    sockets: VecDeque<usize>,
    acceptor: Option<Waker>,
    /// Distinguishes this listener from an earlier process's listener on the same port.
    listener_id: u64,
}

pub(super) struct Network {
    pub(super) names: BTreeMap<String, ComputerIx>,
    pub(super) dns: Dns,
    /// The computers behind each load balancer, by its host name.
    load_balancers: BTreeMap<String, Vec<ComputerIx>>,
    quality: NetworkQuality,
    link_faults: Vec<(ComputerIx, ComputerIx, LinkFault)>,
    /// For each link with limited bandwidth, the microsecond until which it is transmitting.
    busy_until_us: BTreeMap<(ComputerIx, ComputerIx), u64>,
    sockets: Vec<SocketState>,
    listeners: BTreeMap<(ComputerIx, u16), Backlog>,
    listener_count: u64,
    rng: Rng,
    trace_hash: u64,
    segments: u64,
    bytes_sent: u64,
}

pub fn set_quality(quality: NetworkQuality) {
    with_scheduler(|scheduler| scheduler.network.quality = quality);
}

/// Adds a fault to one direction of a link. Faults stack, even identical ones.
pub fn add_link_fault(from: ComputerIx, to: ComputerIx, fault: LinkFault) {
    with_scheduler(|scheduler| scheduler.network.link_faults.push((from, to, fault)));
}

/// Removes one matching link fault, and delivers the segments that it held.
pub fn remove_link_fault(from: ComputerIx, to: ComputerIx, fault: LinkFault) {
    with_scheduler(|scheduler| {
        let link_faults = &mut scheduler.network.link_faults;
        if let Some(index) = link_faults.iter().position(|entry| *entry == (from, to, fault)) {
            link_faults.remove(index);
        }
        scheduler.retransmit();
    });
}

/// Resolves a host name to a computer.
pub fn resolve(name: &str) -> Option<ComputerIx> {
    with_scheduler(|scheduler| scheduler.network.names.get(name).copied())
}

/// Points a host name to another computer, and resets the previous computer's connections to other nodes.
pub fn redirect(name: &str, to: ComputerIx) {
    with_scheduler(|scheduler| {
        let previous = scheduler.network.names.insert(name.to_owned(), to);
        for socket in 0..scheduler.network.sockets.len() {
            let (local, remote) = scheduler.network.ends(socket);
            if Some(local) == previous && remote != CLIENT && scheduler.network.sockets[socket].open {
                scheduler.reset(socket);
            }
        }
    });
}

/// Adds a load balancer with the host name `name`. It passes each new connection to a random running computer
/// among `backends`.
pub fn add_load_balancer(name: &str, backends: Vec<ComputerIx>) {
    with_scheduler(|scheduler| scheduler.network.load_balancers.insert(name.to_owned(), backends));
}

/// Makes the load balancers hold the responses on a computer's open connections for `ms`. Unlike the network,
/// a proxy delivers them regardless of their age. Returns the number of connections.
pub fn delay_responses(computer: ComputerIx, ms: u64) -> u64 {
    with_scheduler(|scheduler| {
        let (until_ms, mut count) = (scheduler.now_ms + ms, 0);
        for socket in 0..scheduler.network.sockets.len() {
            let state = &mut scheduler.network.sockets[socket];
            if state.computer == computer && state.open && state.is_balanced {
                state.held_until_ms = state.held_until_ms.max(until_ms);
                scheduler.schedule(until_ms, HostEvent::Arrival(socket));
                count += 1;
            }
        }
        count
    })
}

/// Returns the number of a computer's open connections.
pub fn connection_count(computer: ComputerIx) -> usize {
    with_scheduler(|scheduler| {
        let sockets = scheduler.network.sockets.iter();
        sockets
            .filter(|entry| entry.open && entry.computer == computer)
            .count()
    })
}

/// Returns a hash of all segments delivered so far, including their times and bytes, and the number of
/// segments.
pub fn trace_hash() -> (u64, u64) {
    with_scheduler(|scheduler| (scheduler.network.trace_hash, scheduler.network.segments))
}

/// Returns the number of bytes that all computers have written to their sockets so far.
pub fn bytes_sent() -> u64 {
    with_scheduler(|scheduler| scheduler.network.bytes_sent)
}

/// Connects to an address of the form `name:port`.
pub async fn connect(address: String) -> io::Result<SimulatedSocket> {
    let (name, port) = address.rsplit_once(':').ok_or(ErrorKind::InvalidInput)?;
    let port = port.parse().map_err(|_| ErrorKind::InvalidInput)?;
    let Some(backend) = with_scheduler(|scheduler| scheduler.choose_backend(name)) else {
        return match dns::route(name)? {
            Some(computer) => connect_to(computer, port).await,
            None => std::future::pending().await,
        };
    };
    let socket = connect_to(backend, port).await?;
    with_scheduler(|scheduler| scheduler.network.sockets[socket.0].is_balanced = true);
    Ok(socket)
}

pub async fn connect_to(to: ComputerIx, port: u16) -> io::Result<SimulatedSocket> {
    let from = with_scheduler(|scheduler| scheduler.computer());
    loop {
        sleep(with_scheduler(|scheduler| {
            scheduler.delay_ms(from, to) + scheduler.delay_ms(to, from)
        }))
        .await;
        match with_scheduler(|scheduler| scheduler.open(from, to, port)) {
            Some(result) => return result.map(SimulatedSocket),
            None if with_scheduler(|scheduler| {
                scheduler.network.has_fault_either_way(from, to, LinkFault::Hold)
            }) => {}
            None => sleep(SYN_RETRANSMIT_MS).await,
        }
    }
}

/// Returns a gRPC channel to the computer `to`. Uses the port of `endpoint` and ignores its host name.
pub fn channel(to: ComputerIx, endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| async move {
        connect_to(to, uri.port_u16().unwrap_or_default())
            .await
            .map(TokioIo::new)
    }))
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            names: BTreeMap::new(),
            dns: Dns::default(),
            load_balancers: BTreeMap::new(),
            quality: NetworkQuality {
                loss: 0,
                delay_mean_us: 1000,
                segment_lifetime_ms: u64::MAX,
            },
            link_faults: Vec::new(),
            busy_until_us: BTreeMap::new(),
            sockets: Vec::new(),
            listeners: BTreeMap::new(),
            listener_count: 0,
            rng: Rng::new(seed, "network"),
            trace_hash: 0,
            segments: 0,
            bytes_sent: 0,
        }
    }

    /// Returns the computers at the local and the remote end of a socket.
    fn ends(&self, socket: usize) -> (ComputerIx, ComputerIx) {
        (self.sockets[socket].computer, self.sockets[socket ^ 1].computer)
    }

    fn faults_between(&self, from: ComputerIx, to: ComputerIx) -> impl Iterator<Item = LinkFault> {
        let matching = self
            .link_faults
            .iter()
            .filter(move |entry| (entry.0, entry.1) == (from, to));
        matching.map(|(.., fault)| *fault)
    }

    /// Queues `bytes` on a link, and returns the time at which they have been transmitted.
    fn transmit(&mut self, from: ComputerIx, to: ComputerIx, bytes: usize, now_ms: u64) -> u64 {
        let bandwidth = self.faults_between(from, to).find_map(|fault| match fault {
            LinkFault::Narrow(bandwidth) => Some(bandwidth),
            _ => None,
        });
        let Some(bandwidth) = bandwidth else { return now_ms };
        let busy_until_us = self.busy_until_us.entry((from, to)).or_default();
        *busy_until_us = (*busy_until_us).max(now_ms * 1000) + bytes as u64 * 1_000_000 / bandwidth;
        *busy_until_us / 1000
    }

    /// Returns true if the link has the fault in either direction.
    fn has_fault_either_way(&self, first: ComputerIx, second: ComputerIx, fault: LinkFault) -> bool {
        self.has_fault(first, second, fault) || self.has_fault(second, first, fault)
    }

    fn has_fault(&self, from: ComputerIx, to: ComputerIx, fault: LinkFault) -> bool {
        self.faults_between(from, to).any(|entry| entry == fault)
    }
}

impl Scheduler {
    fn delay_ms(&mut self, from: ComputerIx, to: ComputerIx) -> u64 {
        let network = &mut self.network;
        if from == CLIENT || to == CLIENT {
            return network.rng.between(1, CLIENT_DELAY_MS_MAX);
        }
        let (mut ms, mut loss) = (1, network.quality.loss);
        for fault in network.faults_between(from, to) {
            match fault {
                LinkFault::Slow(by_ms) => ms += by_ms,
                LinkFault::Lossy(per_mille) => loss += per_mille,
                _ => {}
            }
        }
        ms += network.rng.exponential(network.quality.delay_mean_us) / 1000;
        while network.rng.per_mille(loss) {
            ms += RETRANSMIT_MS;
        }
        ms + 600 * u64::from(self.rare.should_take(RarePath::LateSegment))
    }

    /// Returns a random backend of the load balancer `name`, a running one if there is any. Returns `None` if
    /// `name` is not a load balancer.
    fn choose_backend(&mut self, name: &str) -> Option<ComputerIx> {
        let backends = self.network.load_balancers.get(name)?;
        let mut running = backends.clone();
        running.retain(|computer| self.computers[*computer].is_running);
        let candidates = if running.is_empty() { backends } else { &running };
        Some(candidates[self.network.rng.index(candidates.len())])
    }

    /// Opens a connection. Returns `None` if the connection attempt gets no response.
    fn open(&mut self, from: ComputerIx, to: ComputerIx, port: u16) -> Option<io::Result<usize>> {
        let network = &mut self.network;
        if network.has_fault_either_way(from, to, LinkFault::Cut)
            || network.has_fault_either_way(from, to, LinkFault::Hold)
            || self.computers[to].is_powered_off
        {
            return None;
        }
        let is_refused = network.has_fault(from, to, LinkFault::Refuse);
        let backlog = network.listeners.get_mut(&(to, port));
        let Some(backlog) = backlog.filter(|_| self.computers[from].is_running && !is_refused) else {
            return Some(Err(ErrorKind::ConnectionRefused.into()));
        };
        let socket = network.sockets.len();
        network.sockets.extend([from, to].map(|computer| SocketState {
            computer,
            open: true,
            ..SocketState::default()
        }));
        backlog.sockets.push_back(socket + 1);
        self.computers[to].wakers.extend(backlog.acceptor.take());
        self.schedule(0, HostEvent::Wake(to));
        Some(Ok(socket))
    }

    /// Sends a segment to `socket` from its other end.
    fn send(&mut self, socket: usize, segment: Segment) {
        let (to, from) = self.network.ends(socket);
        let length = if let Segment::Data(bytes) = &segment {
            bytes.len()
        } else {
            0
        };
        let now_ms = self.network.transmit(from, to, length, self.now_ms);
        let (opener, acceptor) = self.network.ends(socket & !1);
        let cut = self.network.has_fault(from, to, LinkFault::Cut)
            || self.network.has_fault(opener, acceptor, LinkFault::Refuse);
        let state = &mut self.network.sockets[socket];
        state.is_cut |= cut;
        if state.is_cut {
            return;
        }
        if let (Some((sent_ms, _, Segment::Data(last))), Segment::Data(more)) =
            (state.in_flight.back_mut(), &segment)
            && *sent_ms == now_ms
        {
            return last.extend_from_slice(more);
        }
        let previous_arrival_ms = state.in_flight.back().map_or(0, |(_, at_ms, _)| *at_ms);
        let at_ms = previous_arrival_ms.max(now_ms + self.delay_ms(from, to));
        let in_flight = &mut self.network.sockets[socket].in_flight;
        in_flight.push_back((now_ms, at_ms, segment));
        self.schedule(at_ms, HostEvent::Arrival(socket));
    }

    fn reset(&mut self, socket: usize) {
        self.send(socket, Segment::Reset);
        self.send(socket ^ 1, Segment::Reset);
    }

    /// Delivers the segments that are due at a socket. Returns the socket's computer if a task is waiting to
    /// read.
    pub(super) fn deliver(&mut self, socket: usize) -> Option<ComputerIx> {
        let (now_ms, network) = (self.now_ms, &mut self.network);
        let (to, from) = network.ends(socket);
        let hold_fault = if network.sockets[socket].is_replica_traffic {
            LinkFault::HoldReplicas
        } else {
            LinkFault::HoldGossip
        };
        let is_held = network.has_fault(from, to, LinkFault::Hold) || network.has_fault(from, to, hold_fault);
        let is_to_acceptor = hold_fault == LinkFault::HoldGossip && socket & 1 == 1;
        let is_held = is_held || (is_to_acceptor && network.has_fault(from, to, LinkFault::HoldOwnGossip));
        if is_held || now_ms < network.sockets[socket].held_until_ms || self.computers[to].is_powered_off {
            return None;
        }
        let state = &mut network.sockets[socket];
        let mut sends_reset = false;
        while let Some((sent_ms, _, segment)) = state.in_flight.pop_front_if(|(_, at_ms, _)| *at_ms <= now_ms)
        {
            let too_old = now_ms - sent_ms.max(state.held_until_ms) > network.quality.segment_lifetime_ms;
            match segment {
                _ if state.reset => {}
                Segment::Data(_) if !state.open || too_old => (state.reset, sends_reset) = (true, true),
                Segment::Data(bytes) => {
                    let parts = [network.trace_hash, now_ms, socket as u64, digest_u64(&bytes)];
                    network.trace_hash = digest_u64(parts.map(u64::to_le_bytes).as_flattened());
                    network.segments += 1;
                    state.receive_buffer.extend(&bytes);
                }
                Segment::Fin => state.fin = true,
                Segment::Reset => state.reset = true,
            }
        }
        let reader = state.reader.take().filter(|_| state.open);
        if sends_reset {
            self.send(socket ^ 1, Segment::Reset);
        }
        self.computers[to].wakers.push(reader?);
        Some(to)
    }

    /// Retries the delivery of all held segments.
    pub(super) fn retransmit(&mut self) {
        for socket in 0..self.network.sockets.len() {
            if !self.network.sockets[socket].in_flight.is_empty() {
                self.schedule(0, HostEvent::Arrival(socket));
            }
        }
    }

    fn close(&mut self, socket: usize, silently: bool) {
        let state = &mut self.network.sockets[socket];
        state.receive_buffer = VecDeque::new();
        if std::mem::take(&mut state.open) && !silently {
            self.send(socket ^ 1, Segment::Fin);
        }
    }

    pub(super) fn close_all(&mut self, computer: ComputerIx, silently: bool) {
        self.network.listeners.retain(|(owner, _), _| *owner != computer);
        for socket in 0..self.network.sockets.len() {
            if self.network.sockets[socket].computer == computer {
                self.close(socket, silently);
            }
        }
    }
}

/// One end of a connection. Its buffers are unbounded, so writes never block.
pub struct SimulatedSocket(usize);

impl AsyncRead for SimulatedSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        with_scheduler(|scheduler| {
            let state = &mut scheduler.network.sockets[self.0];
            if !state.receive_buffer.is_empty() {
                let bytes_max = if scheduler.rare.should_take(RarePath::ShortRead) {
                    3
                } else {
                    usize::MAX
                };
                let (bytes, _) = state.receive_buffer.as_slices();
                let count = bytes.len().min(buffer.remaining()).min(bytes_max);
                buffer.put_slice(&bytes[..count]);
                state.receive_buffer.drain(..count);
            } else if state.reset && !state.fin {
                return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
            } else if !state.fin {
                state.reader = Some(context.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for SimulatedSocket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        with_scheduler(|scheduler| {
            let sockets = &mut scheduler.network.sockets;
            if sockets[self.0].reset || !sockets[self.0].open {
                return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
            }
            if bytes.starts_with(&PREFACE) {
                sockets[self.0].is_replica_traffic = true;
                sockets[self.0 ^ 1].is_replica_traffic = true;
            }
            if scheduler.rare.should_take(RarePath::Reset) {
                scheduler.reset(self.0);
            }
            scheduler.network.bytes_sent += bytes.len() as u64;
            scheduler.send(self.0 ^ 1, Segment::Data(bytes.to_vec()));
            Poll::Ready(Ok(bytes.len()))
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_scheduler(|scheduler| {
            if scheduler.network.sockets[self.0].open {
                scheduler.send(self.0 ^ 1, Segment::Fin);
            }
        });
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimulatedSocket {
    fn drop(&mut self) {
        with_scheduler(|scheduler| scheduler.close(self.0, false));
    }
}

pub struct SimulatedListener {
    address_key: (ComputerIx, u16),
    listener_id: u64,
}

impl SimulatedListener {
    /// Listens on `port` on the calling process's computer.
    pub fn bind(port: u16) -> Self {
        with_scheduler(|scheduler| {
            let address_key = (scheduler.computer(), port);
            let network = &mut scheduler.network;
            network.listener_count += 1;
            let listener_id = network.listener_count;
            network.listeners.entry(address_key).or_default().listener_id = listener_id;
            Self {
                address_key,
                listener_id,
            }
        })
    }
}

impl axum::serve::Listener for SimulatedListener {
    type Io = SimulatedSocket;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (SimulatedSocket, SocketAddr) {
        std::future::poll_fn(|context| {
            with_scheduler(|scheduler| {
                let network = &mut scheduler.network;
                let Some(backlog) = network.listeners.get_mut(&self.address_key) else {
                    return Poll::Pending;
                };
                let Some(socket) = backlog.sockets.pop_front() else {
                    backlog.acceptor = Some(context.waker().clone());
                    return Poll::Pending;
                };
                let from = (network.dns.ip(network.ends(socket).1), socket as u16).into();
                Poll::Ready((SimulatedSocket(socket), from))
            })
        })
        .await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        let (computer, port) = self.address_key;
        Ok((
            with_scheduler(|scheduler| scheduler.network.dns.ip(computer)),
            port,
        )
            .into())
    }
}

impl Drop for SimulatedListener {
    fn drop(&mut self) {
        with_scheduler(|scheduler| {
            let listeners = &mut scheduler.network.listeners;
            if listeners
                .get(&self.address_key)
                .is_some_and(|backlog| backlog.listener_id == self.listener_id)
            {
                for socket in listeners.remove(&self.address_key).unwrap_or_default().sockets {
                    scheduler.close(socket, false);
                }
            }
        });
    }
}
