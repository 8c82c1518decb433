//! One channel and one health state per node address.
//!
//! Failure detection is local (paper: §4.8.3). A node that fails is marked down, and a background task probes
//! it every second, so that later requests do not wait for it.

use std::{
    collections::BTreeMap,
    mem,
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use dynamo_core::types::ClusterId;
use dynamo_proto::v1::key_value_client::KeyValueClient;
use dynamo_tls::Credentials as Identity;
use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};
use tonic::transport::{Channel, Endpoint};

use crate::{
    config::{Settings, check_address},
    credentials::Credentials,
    error::Error,
    hedge::Latencies,
    link::Link,
    location::{Location, Report},
    status::{AttemptFailure, Origin},
    stub::{ClusterHeader, GrpcClient, RequestMetadata, Stub},
};

/// The maximum probe interval for a node that has never responded. Such a node may be unreachable from this
/// network, so its probes back off.
const PROBE_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The maximum number of watches per connection. A node accepts 1,024 streams on each.
const WATCHES_MAX: u32 = 500;
/// The flow-control window of a watch: how much a node may send while the caller is not reading.
const WATCH_WINDOW_BYTES: u32 = 1 << 20;

/// All nodes that are known by address.
#[derive(Debug)]
pub(crate) struct Nodes {
    settings: Settings,
    by_address: RwLock<BTreeMap<String, Arc<Node>>>,
    /// A counter that assigns node ids and orders channel uses for LRU eviction.
    ticks: AtomicU64,
    open: AtomicU64,
    cluster: ClusterHeader,
    /// The epoch of the client's ring, or 0.
    ring_epoch: AtomicU64,
    /// Notified when a node of another cluster rejects a request.
    pub(crate) foreign_rejections: Arc<Notify>,
}

/// The client's state for one node address: its connection, health and read latencies.
#[derive(Debug)]
pub(crate) struct Node {
    /// A number that identifies the node within this client. It is not the ring's member id.
    pub(crate) id: usize,
    /// The `host:port` address of the node's client port.
    pub(crate) address: String,
    endpoint: Endpoint,
    down: AtomicBool,
    /// The number of the node's requests that are overdue.
    overdue: AtomicU32,
    last_used: AtomicU64,
    /// The latencies of the node's reads.
    pub(crate) latencies: Latencies,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    link: Option<Arc<Link>>,
    /// The time of the node's last response since `link` was opened.
    link_responded_at: Option<Instant>,
    /// The connection that the next watch may share.
    watches: Weak<GrpcClient>,
    last_response: Option<Instant>,
    probe_due: Option<Instant>,
    probe_failures: u32,
    location: Location,
    /// The last IP address that a ring has reported for the node.
    report: Option<Report>,
    /// Whether `report` has changed since the last probe. The node is then probed at once, even if it is up.
    has_moved: bool,
}

/// The time limits of one attempt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// The attempt's timeout: `full_timeout`, or less if the operation's deadline is near.
    pub(crate) timeout: Duration,
    pub(crate) full_timeout: Duration,
    /// The time after which the unanswered attempt makes its node overdue. `None` means never.
    pub(crate) overdue_after: Option<Duration>,
}

/// Counts one overdue request of a node until it is dropped.
struct OverdueGuard<'a>(&'a Node);

impl<'a> OverdueGuard<'a> {
    fn new(node: &'a Node) -> Self {
        node.overdue.fetch_add(1, Ordering::Relaxed);
        Self(node)
    }
}

impl Drop for OverdueGuard<'_> {
    fn drop(&mut self) {
        self.0.overdue.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Nodes {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            settings,
            by_address: RwLock::new(BTreeMap::new()),
            ticks: AtomicU64::new(0),
            open: AtomicU64::new(0),
            cluster: ClusterHeader::default(),
            ring_epoch: AtomicU64::new(0),
            foreign_rejections: Arc::new(Notify::new()),
        }
    }

    /// Sets the epoch for handshakes, and the cluster id that all further requests carry.
    pub(crate) fn set_ring(&self, cluster: ClusterId, epoch: u64) {
        self.cluster.set(cluster);
        self.ring_epoch.store(epoch, Ordering::Relaxed);
    }

    /// Returns the node for an address, and creates it on first use.
    pub(crate) fn get_or_create(&self, address: &str) -> Result<Arc<Node>, Error> {
        let address = check_address(address)?;
        if let Some(node) = self.by_address.read().get(address) {
            return Ok(Arc::clone(node));
        }
        let endpoint = self.settings.endpoint(address)?;
        let mut nodes = self.by_address.write();
        let node = nodes.entry(address.to_owned()).or_insert_with(|| {
            Arc::new(Node {
                id: self.ticks.fetch_add(1, Ordering::Relaxed) as usize,
                address: address.to_owned(),
                endpoint,
                down: AtomicBool::new(false),
                overdue: AtomicU32::new(0),
                last_used: AtomicU64::new(0),
                latencies: Latencies::default(),
                state: Mutex::new(State::default()),
            })
        });
        Ok(Arc::clone(node))
    }

    /// Forgets nodes that are neither endpoints nor members any more.
    pub(crate) fn retain(&self, keep: impl Fn(&Node) -> bool) {
        let mut nodes = self.by_address.write();
        nodes.retain(|_, node| {
            let keep = keep(node);
            if !keep {
                self.close(node);
            }
            keep
        });
    }

    /// Returns a handle for sending requests to the node, and opens the node's gRPC channel if necessary.
    pub(crate) fn stub(&self, node: &Node) -> Stub {
        node.last_used
            .store(self.ticks.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
        let (link, is_over_limit) = {
            let mut state = node.state.lock();
            let is_new = state.link.is_none();
            let State { link, location, .. } = &mut *state;
            let connect = || {
                let calls = self.connection_to(node, location);
                let epoch = self
                    .settings
                    .ring_aware
                    .then(|| self.ring_epoch.load(Ordering::Relaxed));
                Arc::new(Link::new(calls, self.settings.traces.clone(), epoch))
            };
            let link = link.get_or_insert_with(connect);
            // Count the channel while the lock is held, so that `close` cannot subtract it first.
            let is_over_limit =
                is_new && self.open.fetch_add(1, Ordering::Relaxed) >= self.settings.channels_max as u64;
            (Arc::clone(link), is_over_limit)
        };
        if is_over_limit {
            self.close_least_recently_used(node.id);
        }
        Stub::new(link)
    }

    /// Starts a handshake in the background if the node is up and has no ready stream. Never evicts another
    /// node's connection.
    pub(crate) fn prepare_stream(&self, node: &Node) {
        if node.is_down() || node.is_ready() {
            return;
        }
        let has_link = node.state.lock().link.is_some();
        if has_link || self.open.load(Ordering::Relaxed) < self.settings.channels_max as u64 {
            self.stub(node).link.start_handshake();
        }
    }

    /// Runs one request to one node, and updates the node's health from the result.
    pub(crate) async fn attempt<T>(
        &self,
        node: &Node,
        limits: Limits,
        request: impl Future<Output = Result<T, AttemptFailure>>,
    ) -> Result<T, AttemptFailure> {
        let (started, mut request) = (Instant::now(), pin!(request));
        let first_wait = limits.overdue_after.unwrap_or(Duration::MAX).min(limits.timeout);
        let mut result = timeout_at(started + first_wait, &mut request).await;
        if result.is_err() && first_wait < limits.timeout {
            let _overdue = OverdueGuard::new(node);
            result = timeout_at(started + limits.timeout, request).await;
        }
        let failure = match result {
            Ok(Ok(reply)) => {
                node.on_response();
                return Ok(reply);
            }
            Ok(Err(failure)) => failure,
            Err(_) => {
                AttemptFailure::timed_out(format!("no response within {} ms", limits.timeout.as_millis()))
            }
        };
        if failure.is_foreign_cluster() {
            self.foreign_rejections.notify_one();
        }
        match failure.origin {
            Origin::Node if failure.is_wrong_node() => self.mark_down(node, started, &failure.message),
            Origin::Node => node.on_response(),
            // An attempt that the deadline cut short does not count against the node.
            Origin::TimedOut if limits.timeout < limits.full_timeout / 2 => {}
            Origin::Unsent => self.reconnect(node),
            Origin::Connect | Origin::Transport | Origin::TimedOut => {
                // One broken connection is no evidence against the others.
                if failure.origin == Origin::TimedOut || self.has_down_node() {
                    self.reconnect_silent(node, started);
                }
                self.mark_down(node, started, &failure.message);
            }
        }
        Err(failure)
    }

    /// Returns a connection for a new watch, which stays open while watches hold it. Requests use a separate
    /// connection, because watches would exhaust its streams, and slow consumers its flow-control window.
    pub(crate) fn watch_connection(&self, node: &Node) -> Arc<GrpcClient> {
        let mut state = node.state.lock();
        if state.watches.strong_count() < WATCHES_MAX as usize
            && let Some(calls) = state.watches.upgrade()
        {
            return calls;
        }
        let endpoint = node
            .endpoint
            .clone()
            .initial_stream_window_size(WATCH_WINDOW_BYTES)
            .initial_connection_window_size(WATCHES_MAX * WATCH_WINDOW_BYTES);
        let identity = self.settings.credentials.as_ref().map(Credentials::current);
        let calls = Arc::new(self.connect(&endpoint, &state.location, identity.as_deref()));
        state.watches = Arc::downgrade(&calls);
        calls
    }

    /// Replaces the connection of a healthy node that accepts no more requests on it. Requests in flight
    /// finish on the old connection.
    pub(crate) fn reconnect(&self, node: &Node) {
        self.close(node);
    }

    /// Replaces all connections. Requests in flight finish on the old ones.
    pub(crate) fn reconnect_all(&self) {
        for node in self.by_address.read().values() {
            self.close(node);
        }
    }

    /// Replaces every connection that has been silent since `started`, if the connection of `node`, whose
    /// request got no response, is one of them. Requests in flight finish on the old connections.
    ///
    /// A NAT gateway drops all idle connections together, and trying them in turn would outlast the call.
    pub(crate) fn reconnect_silent(&self, node: &Node, started: Instant) {
        if !node.is_silent_since(started) {
            return;
        }
        for other in self.by_address.read().values() {
            if other.is_silent_since(started) {
                self.close(other);
            }
        }
    }

    /// Returns a separate connection with the given credentials to each node that is in use.
    pub(crate) fn connections_with(&self, identity: &Identity) -> Vec<GrpcClient> {
        let nodes = self.by_address.read();
        let in_use = nodes.values().filter(|node| node.state.lock().link.is_some());
        in_use
            .map(|node| self.connect(&node.endpoint, &node.location(), Some(identity)))
            .collect()
    }

    /// Returns a new connection whose requests name no cluster, so that any cluster responds to them.
    /// Returns `None` if the address is invalid.
    pub(crate) fn unbound_connection(&self, address: &str, connect_timeout: Duration) -> Option<GrpcClient> {
        let endpoint = self.settings.endpoint(check_address(address).ok()?).ok()?;
        let identity = self.settings.credentials.as_ref().map(Credentials::current);
        let mut dial = self.settings.dial(identity.as_deref());
        dial.timeout = connect_timeout;
        let channel = endpoint.connect_with_connector_lazy(dial);
        Some(self.wrap_channel(channel, identity.as_deref(), ClusterHeader::default()))
    }

    /// Returns a new connection to the node at a location.
    pub(crate) fn connection_to(&self, node: &Node, location: &Location) -> GrpcClient {
        let identity = self.settings.credentials.as_ref().map(Credentials::current);
        self.connect(&node.endpoint, location, identity.as_deref())
    }

    /// Sends the node's further requests to a location.
    pub(crate) fn relocate(&self, node: &Node, location: &Location) {
        let previous = mem::replace(&mut node.state.lock().location.ip, location.ip);
        if previous != location.ip {
            self.close(node);
        }
    }

    /// Stores the IP address that a ring reports for the node. A tunnel reaches nodes only by name.
    pub(crate) fn on_report(&self, node: &Node, report: Report) {
        if self.settings.tunnel.is_none() {
            let mut state = node.state.lock();
            state.has_moved |= state
                .report
                .as_ref()
                .map_or(node.is_down(), |known| *known != report);
            state.report = Some(report);
        }
    }

    fn connect(&self, endpoint: &Endpoint, location: &Location, identity: Option<&Identity>) -> GrpcClient {
        let mut dial = self.settings.dial(identity);
        dial.tunnel.get_or_insert_with(|| Arc::new(location.clone()));
        let channel = endpoint.connect_with_connector_lazy(dial);
        self.wrap_channel(channel, identity, self.cluster.clone())
    }

    fn wrap_channel(
        &self,
        channel: Channel,
        identity: Option<&Identity>,
        cluster: ClusterHeader,
    ) -> GrpcClient {
        let authorization = identity.and_then(Identity::authorization);
        let metadata = RequestMetadata {
            cluster,
            // The value was validated when it was loaded.
            authorization: authorization.and_then(|token| token.try_into().ok()),
            traces: self.settings.traces.clone(),
            is_background: self.settings.is_background,
        };
        KeyValueClient::with_interceptor(channel, metadata)
            .max_encoding_message_size(self.settings.send_bytes_max)
            .max_decoding_message_size(self.settings.receive_bytes_max)
    }

    /// Marks a node down after a request that began at `started` failed or found the node not ready, unless
    /// the node has responded since then.
    ///
    /// Also drops the channel: after a network partition heals, a new connection is faster than the old one's
    /// retransmission.
    pub(crate) fn mark_down(&self, node: &Node, started: Instant, why: &str) {
        let now = Instant::now();
        let mut state = node.state.lock();
        if state
            .last_response
            .is_some_and(|responded_at| responded_at > started)
        {
            return;
        }
        if !node.down.swap(true, Ordering::Relaxed) {
            tracing::warn!(node = node.address, why, "node is marked down");
            state.probe_due = Some(now + self.settings.probe_interval);
        }
        drop(state);
        self.close(node);
    }

    /// Returns the nodes that are due for a health probe, and schedules their next probes.
    pub(crate) fn probes_due(&self) -> Vec<Arc<Node>> {
        let now = Instant::now();
        let nodes = self.by_address.read();
        let due = nodes.values().filter(|node| {
            let mut state = node.state.lock();
            if mem::take(&mut state.has_moved) {
                state.probe_failures = 0;
            } else if !node.is_down() || state.probe_due.is_some_and(|due| due > now) {
                return false;
            }
            let interval = self.settings.probe_interval;
            let interval = if state.last_response.is_some() {
                interval
            } else {
                interval
                    .saturating_mul(1 << state.probe_failures.min(4))
                    .min(PROBE_BACKOFF_MAX.max(interval))
            };
            state.probe_failures = state.probe_failures.saturating_add(1);
            state.probe_due = Some(now + interval);
            true
        });
        due.cloned().collect()
    }

    /// Returns true if any node is marked down.
    pub(crate) fn has_down_node(&self) -> bool {
        self.by_address.read().values().any(|node| node.is_down())
    }

    fn close(&self, node: &Node) {
        let mut state = node.state.lock();
        state.watches = Weak::new();
        state.link_responded_at = None;
        if state.link.take().is_some() {
            self.open.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn close_least_recently_used(&self, except: usize) {
        let nodes = self.by_address.read();
        let open = nodes
            .values()
            .filter(|node| node.id != except && node.state.lock().link.is_some());
        if let Some(oldest) = open.min_by_key(|node| node.last_used.load(Ordering::Relaxed)) {
            self.close(oldest);
        }
    }
}

impl Node {
    /// Returns the destination of the node's connections.
    pub(crate) fn location(&self) -> Location {
        self.state.lock().location.clone()
    }

    /// Returns the last IP address that a ring has reported for the node.
    pub(crate) fn report(&self) -> Option<Report> {
        self.state.lock().report.clone()
    }

    /// Returns true if the node is marked down. Such a node is used only as a last resort.
    pub(crate) fn is_down(&self) -> bool {
        self.down.load(Ordering::Relaxed)
    }

    /// Returns true while one of the node's requests is overdue.
    pub(crate) fn is_overdue(&self) -> bool {
        self.overdue.load(Ordering::Relaxed) > 0
    }

    /// Returns true if the node has a stream whose handshake has succeeded.
    pub(crate) fn is_ready(&self) -> bool {
        self.state.lock().link.as_deref().is_some_and(Link::is_ready)
    }

    /// Returns true if the node has responded on its current connection.
    pub(crate) fn is_connected(&self) -> bool {
        let has_responded = self.state.lock().link_responded_at.is_some();
        has_responded || self.is_ready()
    }

    /// Returns true if the node's connection has worked before `since`, but has delivered no response after
    /// that time.
    fn is_silent_since(&self, since: Instant) -> bool {
        let responded_at = self.state.lock().link_responded_at;
        responded_at.is_some_and(|responded_at| responded_at <= since)
    }

    /// Records a response of any kind, which marks the node up.
    pub(crate) fn on_response(&self) {
        let mut state = self.state.lock();
        state.last_response = Some(Instant::now());
        state.link_responded_at = state.last_response.filter(|_| state.link.is_some());
        state.probe_failures = 0;
        if self.down.swap(false, Ordering::Relaxed) {
            tracing::info!(node = self.address, "node is up again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Builder;

    fn nodes(channels_max: usize) -> Nodes {
        Nodes::new(Builder::default().channels_max(channels_max).settings)
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_marked_down_only_by_a_recent_failure_and_probed_each_second() {
        let nodes = nodes(8);
        let node = nodes.get_or_create("127.0.0.1:1").unwrap();
        let started = Instant::now();
        tokio::time::advance(Duration::from_millis(10)).await;
        node.on_response();
        nodes.mark_down(&node, started, "slow request");
        assert!(!node.is_down(), "a response arrived after the request began");
        tokio::time::advance(Duration::from_millis(10)).await;
        nodes.mark_down(&node, Instant::now(), "timed out");
        assert!(node.is_down());
        assert!(nodes.probes_due().is_empty());
        for _ in 0..20 {
            tokio::time::advance(Duration::from_secs(1)).await;
            assert_eq!(nodes.probes_due().len(), 1);
            assert!(nodes.probes_due().is_empty());
        }
        node.on_response();
        assert!(!node.is_down() && !nodes.has_down_node());
    }

    #[tokio::test(start_paused = true)]
    async fn probes_of_a_node_that_never_responded_back_off() {
        let nodes = nodes(8);
        let node = nodes.get_or_create("127.0.0.1:1").unwrap();
        nodes.mark_down(&node, Instant::now(), "refused");
        let mut probes = 0;
        for _ in 0..60 {
            tokio::time::advance(Duration::from_secs(1)).await;
            probes += nodes.probes_due().len();
        }
        assert!((7..=10).contains(&probes), "{probes}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_silent_connections_are_replaced_together() {
        let nodes = nodes(8);
        let all = [1, 2, 3, 4].map(|port| nodes.get_or_create(&format!("127.0.0.1:{port}")).unwrap());
        let [failed, idle, busy, connecting] = &all;
        let open = || all.each_ref().map(|node| node.state.lock().link.is_some());
        for node in &all {
            nodes.stub(node);
        }
        for node in [failed, idle, busy] {
            node.on_response();
        }
        let started = Instant::now();
        tokio::time::advance(Duration::from_millis(10)).await;
        busy.on_response();
        for node in [connecting, busy] {
            nodes.reconnect_silent(node, started);
            assert_eq!(open(), [true; 4]);
        }
        nodes.reconnect_silent(failed, started);
        assert_eq!(open(), [false, false, true, true]);
    }

    #[tokio::test]
    async fn concurrent_open_and_close_keep_the_channel_count_in_range() {
        let nodes = nodes(8);
        let node = nodes.get_or_create("127.0.0.1:1").unwrap();
        let runtime = tokio::runtime::Handle::current();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let _runtime = runtime.enter();
                    for _ in 0..5_000 {
                        nodes.stub(&node);
                        nodes.close(&node);
                        let open = nodes.open.load(Ordering::Relaxed);
                        assert!(open <= 1, "{open} channels are open to one node");
                    }
                });
            }
        });
        assert_eq!(nodes.open.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn channels_are_bounded_and_reused() {
        let nodes = nodes(2);
        for port in 1..=5 {
            let node = nodes.get_or_create(&format!("127.0.0.1:{port}")).unwrap();
            nodes.stub(&node);
            nodes.stub(&node);
            assert!(Arc::ptr_eq(&node, &nodes.get_or_create(&node.address).unwrap()));
        }
        let open = |nodes: &Nodes| {
            nodes
                .by_address
                .read()
                .values()
                .filter(|node| node.state.lock().link.is_some())
                .count()
        };
        assert_eq!((open(&nodes), nodes.open.load(Ordering::Relaxed)), (2, 2));
        nodes.retain(|node| node.address.ends_with('5'));
        assert_eq!((open(&nodes), nodes.open.load(Ordering::Relaxed)), (1, 1));
    }
}
