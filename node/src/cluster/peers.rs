//! RPC client for other members. Each member has one channel, which starts with a handshake, and every call
//! has a timeout.
//!
//! Addresses can be reused, so the node verifies the responder's identity. Every message names its recipient,
//! and the handshake negotiates the protocol and format versions. Call results feed the local failure
//! detector, whose state is not gossiped.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::{
    coordinator::{FailureKind, ReplicaFailure},
    membership::{FailureDetector, NoResponse},
    mutant,
    types::MemberId,
};
use dynamo_mux::{
    Mux, PeerProtocol, Traffic,
    link::{Link, LinkConfig},
};
use dynamo_proto::peer::{
    self, CoordinateRequest, CoordinateResponse, GossipRequest, GossipResponse, Header, ScanRequest,
    ScanResponse, peer_client::PeerClient, replica_request::Request as RequestKind,
    replica_response::Response as ResponseKind,
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tonic::{
    Response, Status,
    transport::{Channel, Endpoint},
};
use tower::service_fn;

pub(crate) use self::load::RecentLoad;
use crate::{
    config::Config,
    faults::Faults,
    telemetry::{
        timeline::{self, WaitCause},
        traces,
    },
};
use errors::{classify, classify_mux_error, classify_rejection, error_message};

mod changes;

mod connect;

mod errors;

mod handshake;

mod identify;

mod load;

mod locations;

mod patches;

mod regions;

mod replicas;

mod status;

pub(crate) use connect::{Dialer, Socket};
pub(crate) use errors::CallError;
pub(crate) use handshake::are_formats_compatible;
pub(crate) use identify::ClusterProbe;
pub(crate) use locations::LocationCache;
pub(crate) use replicas::{KnownRecord, ReplicaWriteOptions};

/// The oldest and newest peer protocol versions that this release supports.
pub(crate) const PROTOCOL_VERSIONS: (u32, u32) = (1, 1);

/// Timeout of a bulk call, as a multiple of the peer timeout.
const BULK_TIMEOUT_FACTOR: u32 = 4;
/// A connection is considered dead after this many peer timeouts without a response.
const IDLE_TIMEOUT_FACTOR: u32 = 2;

/// Connections to the other members, and the failure detector that tracks their reachability.
pub(crate) struct Peers {
    /// The state of the applications on the peers, from their responses as replicas.
    pub(crate) load: RecentLoad,
    pub(crate) dialer: Dialer,
    pub(crate) locations: Arc<LocationCache>,
    channels: Mutex<BTreeMap<MemberId, Arc<Peer>>>,
    detector: Mutex<FailureDetector>,
    bases: Mutex<super::patch_bases::PatchBases<patches::BaseKey>>,
    faults: Faults,
    traffic: Arc<Traffic>,
    call_timeout: Duration,
    message_bytes_max: usize,
}

type Dial = Arc<dyn Fn() -> connect::Connecting + Send + Sync>;

struct Peer {
    address: Arc<str>,
    /// Opens a connection to the member's current location.
    dial: Dial,
    client: PeerClient<Channel>,
    mux: Mux<PeerProtocol>,
    handshake_done: AtomicBool,
    /// The member's generation in the gossip view when this channel was created.
    gossiped_generation: u32,
    /// The member's generation in this channel's first successful handshake.
    handshake_generation: OnceLock<u32>,
}

impl Peer {
    /// Returns true if the member has moved or started a newer incarnation. A replaced process can keep
    /// running, and keep its connections, after its DNS name has passed to its replacement.
    fn is_outdated(&self, to: &Destination) -> bool {
        let is_older = |generation: &u32| self.gossiped_generation.max(*generation) < to.generation;
        self.address != to.address || self.handshake_generation.get().is_some_and(is_older)
    }
}

impl Peers {
    pub(crate) fn new(config: &Config, faults: Faults, dialer: Dialer) -> Self {
        Self {
            load: RecentLoad::default(),
            dialer,
            locations: Arc::default(),
            channels: Mutex::default(),
            bases: Mutex::default(),
            faults,
            traffic: Arc::default(),
            detector: Mutex::new(FailureDetector::new(config.limits.peer_timeout_ms)),
            call_timeout: Duration::from_millis(config.limits.peer_timeout_ms),
            message_bytes_max: config.peer_message_bytes_max(),
        }
    }

    /// Returns the limits for both ends of a replica connection.
    pub(crate) fn link_limits(&self) -> LinkConfig {
        LinkConfig {
            message_bytes_max: self.message_bytes_max,
            response_timeout: self.call_timeout * IDLE_TIMEOUT_FACTOR,
        }
    }

    /// Returns the traffic counters of the multiplexed streams to and from peers.
    pub(crate) fn traffic(&self) -> &Arc<Traffic> {
        &self.traffic
    }

    pub(crate) fn is_reachable(&self, member: &MemberId) -> bool {
        self.detector.lock().is_reachable(member)
    }

    pub(crate) fn last_error(&self, member: &MemberId) -> Option<String> {
        self.detector.lock().last_error(member).map(ToOwned::to_owned)
    }

    /// See [`FailureDetector::set_unlisted`].
    pub(crate) fn set_unlisted(&self, nodes: BTreeSet<MemberId>) {
        self.detector.lock().set_unlisted(nodes);
    }

    pub(crate) fn probes_due(&self) -> Vec<MemberId> {
        self.detector.lock().probes_due(clock::monotonic_ms())
    }

    /// Reports evidence to the failure detector that `members` are running, received directly or through
    /// gossip.
    pub(crate) fn on_peer_activity<'a>(&self, members: impl IntoIterator<Item = &'a MemberId>) {
        let (mut detector, now_ms) = (self.detector.lock(), clock::monotonic_ms());
        for member in members {
            detector.on_peer_activity(member, now_ms);
        }
    }

    /// See [`FailureDetector::verify`].
    pub(crate) fn verify(&self, member: &MemberId) -> bool {
        self.detector.lock().verify(member)
    }

    /// Reports a request from `member` to the failure detector.
    pub(crate) fn on_request(&self, member: &MemberId) {
        self.detector.lock().on_request(member, clock::monotonic_ms());
    }

    /// Reports to the failure detector that reads from `members` are taking longer than usual.
    pub(crate) fn on_late_reads<'a>(&self, members: impl Iterator<Item = &'a MemberId>) {
        let mut detector = self.detector.lock();
        for member in members {
            detector.on_late_read(member);
        }
    }

    /// Runs `read` with the failure detector locked.
    pub(crate) fn with_detector<T>(&self, read: impl FnOnce(&FailureDetector) -> T) -> T {
        read(&self.detector.lock())
    }

    /// Makes future calls use new connections. In-flight calls finish on the old connections.
    pub(crate) fn reset_connections(&self) {
        self.channels.lock().clear();
    }

    /// Returns the timeout of an ordinary peer call.
    pub(crate) fn call_timeout(&self) -> Duration {
        self.call_timeout
    }

    /// Runs a call that transfers or scans many records, with the longer bulk timeout.
    async fn bulk_call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        to: &Destination,
        request: impl FnOnce(PeerClient<Channel>) -> F,
    ) -> Result<T, CallError> {
        self.call(to, self.call_timeout * BULK_TIMEOUT_FACTOR, request)
            .await
    }

    pub(crate) async fn scan(
        &self,
        to: &Destination,
        request: ScanRequest,
    ) -> Result<ScanResponse, ReplicaFailure> {
        Ok(self
            .bulk_call(to, |mut client| async move { client.scan(request).await })
            .await?)
    }

    pub(crate) async fn count(
        &self,
        to: &Destination,
        request: peer::CountRequest,
    ) -> Result<peer::CountResponse, CallError> {
        self.bulk_call(to, |mut client| async move { client.count(request).await })
            .await
    }

    pub(crate) async fn tree_hashes(
        &self,
        to: &Destination,
        request: peer::TreeHashesRequest,
    ) -> Result<peer::TreeHashesResponse, CallError> {
        self.call(to, self.call_timeout, |mut client| async move {
            client.tree_hashes(request).await
        })
        .await
    }

    pub(crate) async fn compare(
        &self,
        to: &Destination,
        request: peer::CompareRequest,
    ) -> Result<peer::CompareResponse, CallError> {
        self.call(to, self.call_timeout, |mut client| async move {
            client.compare(request).await
        })
        .await
    }

    pub(crate) async fn tree_keys(
        &self,
        to: &Destination,
        request: peer::TreeKeysRequest,
    ) -> Result<peer::TreeKeysResponse, CallError> {
        self.bulk_call(to, |mut client| async move { client.tree_keys(request).await })
            .await
    }

    pub(crate) async fn fetch(
        &self,
        to: &Destination,
        request: peer::FetchRequest,
    ) -> Result<peer::FetchResponse, CallError> {
        self.bulk_call(to, |mut client| async move { client.fetch(request).await })
            .await
    }

    pub(crate) async fn page(
        &self,
        to: &Destination,
        request: peer::PageRequest,
    ) -> Result<peer::PageResponse, CallError> {
        self.bulk_call(to, |mut client| async move { client.page(request).await })
            .await
    }

    pub(crate) async fn store(
        &self,
        to: &Destination,
        request: peer::StoreRequest,
    ) -> Result<peer::StoreResponse, CallError> {
        self.bulk_call(to, |mut client| async move { client.store(request).await })
            .await
    }

    pub(crate) async fn hand_off(
        &self,
        to: &Destination,
        request: peer::HandOffRequest,
    ) -> Result<peer::HandOffResponse, CallError> {
        self.bulk_call(to, |mut client| async move { client.hand_off(request).await })
            .await
    }

    pub(crate) async fn gc(
        &self,
        to: &Destination,
        request: peer::ReapRequest,
    ) -> Result<peer::ReapResponse, CallError> {
        self.bulk_call(to, |mut client| async move { client.reap(request).await })
            .await
    }

    pub(crate) async fn locate(
        &self,
        to: &Destination,
        request: peer::LocateRequest,
        timeout: Duration,
    ) -> Result<peer::LocateResponse, CallError> {
        self.call(
            to,
            timeout,
            |mut client| async move { client.locate(request).await },
        )
        .await
    }

    pub(crate) async fn forward_write(
        &self,
        to: &Destination,
        request: CoordinateRequest,
        timeout: Duration,
    ) -> Result<CoordinateResponse, CallError> {
        let send = |traceparent| {
            let request = CoordinateRequest {
                traceparent,
                ..request
            };
            self.call(to, timeout, |mut client| async move {
                client.coordinate(request).await
            })
        };
        traces::in_client_span("coordinate", &to.member, send, error_message).await
    }

    pub(crate) async fn gossip(
        &self,
        to: &Destination,
        request: GossipRequest,
    ) -> Result<GossipResponse, CallError> {
        self.call(to, self.call_timeout, |mut client| async move {
            client.gossip(request).await
        })
        .await
    }

    /// Sends a gossip message to a seed address, whose member ID is not known yet.
    pub(crate) async fn gossip_seed(
        &self,
        address: &str,
        request: GossipRequest,
    ) -> Result<GossipResponse, Status> {
        let mut client = self.connect(address)?;
        match tokio::time::timeout(self.call_timeout, client.gossip(request)).await {
            Ok(response) => response.map(Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded("gossip with the seed timed out")),
        }
    }

    /// Probes an unreachable or unresponsive peer and reports the result to the failure detector. Uses a new
    /// connection, because the existing one may be dead, and a longer timeout, so that a slow peer is not
    /// mistaken for a failed one. Returns true if the peer was unreachable and has now responded.
    pub(crate) async fn probe(&self, to: &Destination) -> bool {
        self.probe_within(to, self.call_timeout * BULK_TIMEOUT_FACTOR)
            .await
    }

    /// Probes a peer on a new connection for at most `timeout`, and reports the result to the failure
    /// detector. Returns true if the peer was unreachable and has now responded.
    pub(super) async fn probe_within(&self, to: &Destination, timeout: Duration) -> bool {
        self.channels.lock().remove(&to.member);
        let was_reachable = self.is_reachable(&to.member);
        let result = self.call(to, timeout, |_| async { Ok(Response::new(())) }).await;
        if result.is_err() {
            self.locations.on_probe_failed(&to.member);
        }
        let is_back = result.is_ok() && !was_reachable;
        if is_back {
            tracing::info!(peer = %to.member, "peer is reachable again");
        }
        is_back
    }

    async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        to: &Destination,
        timeout: Duration,
        request: impl FnOnce(PeerClient<Channel>) -> F,
    ) -> Result<T, CallError> {
        self.call_and_record(to, timeout, |peer| {
            let response = request(peer.client.clone());
            async {
                let response = response.await.map_err(|status| classify(status, true))?;
                Ok(response.into_inner())
            }
        })
        .await
    }

    /// Sends a replica read or write on the peer's multiplexed stream, batched with concurrent requests.
    fn replica_call<'a>(
        &'a self,
        to: &'a Destination,
        timeout: Duration,
        request: RequestKind,
    ) -> impl Future<Output = Result<ResponseKind, CallError>> {
        let name = match &request {
            RequestKind::Read(_) => "replica read",
            RequestKind::Write(_) => "replica write",
        };
        // Boxed, because each of the nested futures would otherwise hold its own copy of the request.
        let send = |traceparent| self.send_on_mux(to, timeout, Box::new((traceparent, request)));
        traces::in_client_span(name, &to.member, send, error_message)
    }

    fn send_on_mux(
        &self,
        to: &Destination,
        timeout: Duration,
        body: Box<(String, RequestKind)>,
    ) -> impl Future<Output = Result<ResponseKind, CallError>> {
        let header = Arc::clone(&to.header);
        self.call_and_record(to, timeout, move |peer| async move {
            let open = |outgoing| {
                let (connecting, limits) = ((peer.dial)(), self.link_limits());
                let connecting = tokio::time::timeout(self.call_timeout, connecting);
                async move {
                    let connection = connecting.await.map_err(io::Error::from).flatten();
                    let connection = connection.map_err(|error| {
                        Status::unavailable(format!("failed to open the replica connection: {error}"))
                    })?;
                    Ok(Link::new(connection, outgoing, limits))
                }
            };
            let response = peer
                .mux
                .request(header, *body, open)
                .await
                .map_err(classify_mux_error)?;
            self.load
                .report(response.application_load(), clock::monotonic_ms());
            match response.response {
                Some(ResponseKind::Refusal(rejection)) => Err(classify_rejection(&rejection)),
                Some(response) => Ok(response),
                None => Err(classify(Status::internal("the peer's response is empty"), true)),
            }
        })
    }

    /// Calls a peer and reports the result to the failure detector.
    async fn call_and_record<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        to: &Destination,
        timeout: Duration,
        request: impl FnOnce(Arc<Peer>) -> F,
    ) -> Result<T, CallError> {
        let started_ms = clock::monotonic_ms();
        let peer = self.peer(to).map_err(|status| classify(status, false))?;
        let wait = timeline::wait_for(WaitCause::Member(&to.member));
        let outcome = self.send(&peer, to, timeout, request).await;
        if let Some(wait) = wait.filter(|_| outcome.is_err()) {
            wait.fail();
        }
        self.record_result(&to.member, &peer, started_ms, outcome.as_ref().err());
        outcome
    }

    /// Calls a peer within `timeout`, after a handshake if the channel needs one. Does not update the failure
    /// detector.
    async fn send<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        peer: &Arc<Peer>,
        to: &Destination,
        timeout: Duration,
        request: impl FnOnce(Arc<Peer>) -> F,
    ) -> Result<T, CallError> {
        let call = async {
            if !peer.handshake_done.load(Ordering::Relaxed) {
                // Boxed, so that it does not enlarge the future of every call.
                Box::pin(self.perform_handshake(peer, &to.header))
                    .await
                    .map_err(|status| classify(status, false))?;
                peer.handshake_done.store(true, Ordering::Relaxed);
            }
            self.faults.before_request(&to.member).await;
            request(Arc::clone(peer)).await
        };
        tokio::time::timeout(timeout, call).await.unwrap_or_else(|_| {
            Err(CallError {
                sent: true,
                kind: FailureKind::TimedOut,
                responded: false,
                status: Status::deadline_exceeded(format!("no response within {} ms", timeout.as_millis())),
            })
        })
    }

    /// Reports a call result to the failure detector. A peer that rejects a call as overloaded counts as
    /// alive.
    fn record_result(&self, member: &MemberId, peer: &Peer, started_ms: u64, error: Option<&CallError>) {
        let now_ms = clock::monotonic_ms();
        match error {
            // The local queue was full, so the request was never sent.
            Some(CallError {
                responded: false,
                kind: FailureKind::Overloaded,
                ..
            }) => {}
            Some(CallError {
                responded: false,
                status,
                kind,
                ..
            }) => {
                let cause = if *kind == FailureKind::TimedOut {
                    NoResponse::TimedOut
                } else {
                    peer.handshake_done.store(false, Ordering::Relaxed);
                    NoResponse::Refused
                };
                let was_reachable = self.is_reachable(member);
                let (times, reason) = ((started_ms, now_ms), status.message().to_owned());
                self.detector.lock().on_failure(member, cause, times, reason);
                if was_reachable && !self.is_reachable(member) {
                    tracing::warn!(peer = %member, error = status.message(), "peer is unreachable; skipping it");
                }
            }
            _ => self.detector.lock().on_response(member, started_ms, now_ms),
        }
    }

    fn peer(&self, to: &Destination) -> Result<Arc<Peer>, Status> {
        let mut channels = self.channels.lock();
        if let Some(peer) = channels.get(&to.member)
            && !peer.is_outdated(to)
        {
            return Ok(Arc::clone(peer));
        }
        let (dialer, locations) = (self.dialer.clone(), Arc::clone(&self.locations));
        let (member, address, generation) = (to.member.clone(), Arc::clone(&to.address), to.generation);
        let dial: Dial =
            Arc::new(move || dialer.connect(&address, locations.get(&member, &address, generation)));
        let peer = Arc::new(Peer {
            address: Arc::clone(&to.address),
            client: self.client(&to.address, self.call_timeout, Arc::clone(&dial))?,
            dial,
            mux: Mux::new(Arc::clone(&self.traffic)),
            handshake_done: AtomicBool::new(false),
            gossiped_generation: to.generation,
            handshake_generation: OnceLock::new(),
        });
        channels.insert(to.member.clone(), Arc::clone(&peer));
        Ok(peer)
    }

    fn connect(&self, address: &str) -> Result<PeerClient<Channel>, Status> {
        self.connect_within(address, self.call_timeout)
    }

    fn connect_within(&self, address: &str, timeout: Duration) -> Result<PeerClient<Channel>, Status> {
        let (dialer, target) = (self.dialer.clone(), address.to_owned());
        self.client(address, timeout, Arc::new(move || dialer.connect(&target, None)))
    }

    fn client(&self, address: &str, timeout: Duration, dial: Dial) -> Result<PeerClient<Channel>, Status> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| Status::unavailable(format!("invalid address {address:?}: {error}")))?;
        // tonic 0.14 reports only the connector's errors as `ConnectError`, which proves that a request was not
        // sent. Its own `connect_timeout` wraps the connector (`Endpoint::connect_with_connector_lazy`).
        mutant!("ConnectTimeoutCountsAsSent", let endpoint = endpoint.connect_timeout(timeout / 2));
        let connector = service_fn(move |_| {
            let connecting = tokio::time::timeout(timeout, dial());
            async { io::Result::Ok(TokioIo::new(connecting.await??)) }
        });
        Ok(PeerClient::new(endpoint.connect_with_connector_lazy(connector))
            .max_decoding_message_size(self.message_bytes_max)
            .max_encoding_message_size(self.message_bytes_max))
    }
}

/// The address and message header for calls to one member.
#[derive(Debug, Clone)]
pub(crate) struct Destination {
    pub(crate) member: MemberId,
    pub(crate) address: Arc<str>,
    /// The generation of the member's incarnation in the gossip view.
    pub(crate) generation: u32,
    /// The header of every message to this member.
    pub(crate) header: Arc<Header>,
}

impl Destination {
    /// Returns an owned copy of the header.
    pub(crate) fn header(&self) -> Header {
        Header::clone(&self.header)
    }
}
