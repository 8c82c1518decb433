//! One channel and one local opinion per node address.
//!
//! Failure detection is purely local (paper: §4.8.3): a node that failed is put aside, and the background asks it every
//! second whether it answers again, so that requests do not pay for it twice.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use dynamo_core::types::ClusterId;
use dynamo_proto::v1::key_value_client::KeyValueClient;
use dynamo_tls::Credentials as Known;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tonic::transport::Endpoint;

use crate::{
    config::{Settings, check_address},
    credentials::Credentials,
    error::Error,
    hedge::Latencies,
    stub::{Calls, Link, NamesCluster, Says, Stub},
};

/// A node that has never answered is asked less and less often, down to this: it may not be reachable from here at all.
const PROBE_INTERVAL_STRANGER_MAX: Duration = Duration::from_secs(10);

/// Watches on one connection. A node takes 1,024 streams on each.
const WATCHES_MAX: u32 = 500;
/// What a node may send ahead to a watch whose caller takes nothing.
const WATCH_WINDOW_BYTES: u32 = 1 << 20;

/// All nodes that are known by address.
#[derive(Debug)]
pub(crate) struct Nodes {
    settings: Settings,
    by_address: RwLock<BTreeMap<String, Arc<Node>>>,
    /// Numbers nodes, and counts uses to find the channel that was used longest ago.
    ticks: AtomicU64,
    open: AtomicU64,
    cluster: NamesCluster,
}

/// One node.
#[derive(Debug)]
pub(crate) struct Node {
    /// Unique in this client.
    pub(crate) id: usize,
    /// host:port.
    pub(crate) address: String,
    endpoint: Endpoint,
    aside: AtomicBool,
    used: AtomicU64,
    /// Of its reads.
    pub(crate) latencies: Latencies,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    link: Option<Arc<Link>>,
    /// The connection that the next watch may share.
    watches: Weak<Calls>,
    last_heard: Option<Instant>,
    probe_due: Option<Instant>,
    probe_failures: u32,
}

impl Nodes {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            settings,
            by_address: RwLock::new(BTreeMap::new()),
            ticks: AtomicU64::new(0),
            open: AtomicU64::new(0),
            cluster: NamesCluster::default(),
        }
    }

    /// The cluster that all further requests are for; the first one that is told stays.
    pub(crate) fn name_cluster(&self, cluster: ClusterId) {
        self.cluster.is(cluster);
    }

    /// The node at an address, the same one every time.
    pub(crate) fn at(&self, address: &str) -> Result<Arc<Node>, Error> {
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
                aside: AtomicBool::new(false),
                used: AtomicU64::new(0),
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

    /// A stub for the node, over its one channel, which is opened now if it was not.
    pub(crate) fn stub(&self, node: &Node) -> Stub {
        node.used
            .store(self.ticks.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
        let (link, opened) = {
            let mut state = node.state.lock();
            let opened = state.link.is_none();
            let connect = || {
                let who = self.settings.credentials.as_ref().map(Credentials::now);
                let calls = self.connect(&node.endpoint, who.as_deref());
                Arc::new(Link::new(calls, self.settings.traces.clone()))
            };
            let link = state.link.get_or_insert_with(connect);
            (Arc::clone(link), opened)
        };
        if opened {
            let open = self.open.fetch_add(1, Ordering::Relaxed) + 1;
            if open > self.settings.channels_max as u64 {
                self.close_oldest(node.id);
            }
        }
        Stub::new(link)
    }

    /// A connection for one more watch, which lasts as long as its watches keep it. Requests have another one: watches would use up
    /// its streams, and those with slow callers its window.
    pub(crate) fn for_watch(&self, node: &Node) -> Arc<Calls> {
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
        let who = self.settings.credentials.as_ref().map(Credentials::now);
        let calls = Arc::new(self.connect(&endpoint, who.as_deref()));
        state.watches = Arc::downgrade(&calls);
        calls
    }

    /// The node takes no more requests on this connection, and is well: what is under way ends there.
    pub(crate) fn connect_again(&self, node: &Node) {
        self.close(node);
    }

    /// Uses new connections from now on; what is under way ends on the old ones.
    pub(crate) fn connect_anew(&self) {
        for node in self.by_address.read().values() {
            self.close(node);
        }
    }

    /// Those that are in use, each with a connection of its own for new credentials.
    pub(crate) fn in_use_as(&self, who: &Known) -> Vec<Calls> {
        let nodes = self.by_address.read();
        let in_use = nodes.values().filter(|node| node.state.lock().link.is_some());
        in_use
            .map(|node| self.connect(&node.endpoint, Some(who)))
            .collect()
    }

    fn connect(&self, endpoint: &Endpoint, who: Option<&Known>) -> Calls {
        let channel = endpoint.connect_with_connector_lazy(self.settings.dial(who));
        let authorization = who.and_then(Known::authorization);
        let says = Says {
            cluster: self.cluster.clone(),
            // It was checked when it was read.
            authorization: authorization.and_then(|said| said.try_into().ok()),
            traces: self.settings.traces.clone(),
        };
        KeyValueClient::with_interceptor(channel, says)
            .max_encoding_message_size(self.settings.send_bytes_max)
            .max_decoding_message_size(self.settings.receive_bytes_max)
    }

    /// The node did not answer a request that was begun at `started`, or said that it is not ready. Something heard
    /// from it since then is the fresher evidence.
    ///
    /// The channel is dropped too: over a healed split, a new connection is quicker than an old one's retransmission.
    pub(crate) fn failed(&self, node: &Node, started: Instant, why: &str) {
        let now = Instant::now();
        let mut state = node.state.lock();
        if state.last_heard.is_some_and(|heard| heard > started) {
            return;
        }
        if !node.aside.swap(true, Ordering::Relaxed) {
            tracing::warn!(node = node.address, why, "node is put aside");
            state.probe_due = Some(now + self.settings.probe_interval);
        }
        drop(state);
        self.close(node);
    }

    /// Nodes to probe now; each is due again after its interval.
    pub(crate) fn probes_due(&self) -> Vec<Arc<Node>> {
        let now = Instant::now();
        let nodes = self.by_address.read();
        let due = nodes.values().filter(|node| {
            if !node.is_aside() {
                return false;
            }
            let mut state = node.state.lock();
            if state.probe_due.is_some_and(|due| due > now) {
                return false;
            }
            let interval = self.settings.probe_interval;
            let interval = if state.last_heard.is_some() {
                interval
            } else {
                interval
                    .saturating_mul(1 << state.probe_failures.min(4))
                    .min(PROBE_INTERVAL_STRANGER_MAX.max(interval))
            };
            state.probe_failures = state.probe_failures.saturating_add(1);
            state.probe_due = Some(now + interval);
            true
        });
        due.cloned().collect()
    }

    /// Whether any node is put aside.
    pub(crate) fn any_aside(&self) -> bool {
        self.by_address.read().values().any(|node| node.is_aside())
    }

    fn close(&self, node: &Node) {
        let mut state = node.state.lock();
        state.watches = Weak::new();
        if state.link.take().is_some() {
            self.open.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn close_oldest(&self, except: usize) {
        let nodes = self.by_address.read();
        let open = nodes
            .values()
            .filter(|node| node.id != except && node.state.lock().link.is_some());
        if let Some(oldest) = open.min_by_key(|node| node.used.load(Ordering::Relaxed)) {
            self.close(oldest);
        }
    }
}

impl Node {
    /// Put aside: asked only if nobody else is left.
    pub(crate) fn is_aside(&self) -> bool {
        self.aside.load(Ordering::Relaxed)
    }

    /// The node answered, whatever it said.
    pub(crate) fn heard(&self) {
        let mut state = self.state.lock();
        state.last_heard = Some(Instant::now());
        state.probe_failures = 0;
        if self.aside.swap(false, Ordering::Relaxed) {
            tracing::info!(node = self.address, "node answers again");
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
    async fn a_node_is_put_aside_by_fresh_evidence_only_and_probed_each_second() {
        let nodes = nodes(8);
        let node = nodes.at("127.0.0.1:1").unwrap();
        let started = Instant::now();
        tokio::time::advance(Duration::from_millis(10)).await;
        node.heard();
        nodes.failed(&node, started, "slow request");
        assert!(!node.is_aside(), "an answer was heard after the request began");
        tokio::time::advance(Duration::from_millis(10)).await;
        nodes.failed(&node, Instant::now(), "timed out");
        assert!(node.is_aside());
        assert!(nodes.probes_due().is_empty());
        for _ in 0..20 {
            tokio::time::advance(Duration::from_secs(1)).await;
            assert_eq!(nodes.probes_due().len(), 1);
            assert!(nodes.probes_due().is_empty());
        }
        node.heard();
        assert!(!node.is_aside() && !nodes.any_aside());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_never_heard_of_is_probed_less_and_less() {
        let nodes = nodes(8);
        let node = nodes.at("127.0.0.1:1").unwrap();
        nodes.failed(&node, Instant::now(), "refused");
        let mut probes = 0;
        for _ in 0..60 {
            tokio::time::advance(Duration::from_secs(1)).await;
            probes += nodes.probes_due().len();
        }
        assert!((7..=10).contains(&probes), "{probes}");
    }

    #[tokio::test]
    async fn channels_are_bounded_and_reused() {
        let nodes = nodes(2);
        for port in 1..=5 {
            let node = nodes.at(&format!("127.0.0.1:{port}")).unwrap();
            nodes.stub(&node);
            nodes.stub(&node);
            assert!(Arc::ptr_eq(&node, &nodes.at(&node.address).unwrap()));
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
