//! Clients that list and watch the buckets through the public gRPC API.
//!
//! One client alternates between listings and short watches. Another keeps a watch of one whole bucket open
//! through all faults, and reopens it only when it ends. With regions, the two clients use different regions.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use dynamo_core::version::Seen;
use dynamo_proto::v1::key_value_client::KeyValueClient;
use dynamo_proto::v1::watch_event::Event;
use dynamo_proto::v1::watch_request::What;
use dynamo_proto::v1::{Changed, ListKeysRequest, WatchRequest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use super::{decode_context, parse_write_number};
use crate::host::net;
use crate::invariants::expiry::{self, ExpiringValues};
use crate::invariants::observers::{self, GuaranteedWrites, LiveKeys, PermanentValues};
use crate::keys::{KeyIx, KeyModel};
use crate::oracle::computer;
use crate::rng::Rng;
use crate::world::{RunPhase, World};
use crate::{NodeIx, RegionIx, host};

/// The idle time after which `kv.proto` advises a client to reopen its watch at another node.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(6);
/// The time after which a listing or a short watch is abandoned.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time within which the long watch must show the final state, once the replicas have converged.
const CONVERGENCE_MS: u64 = 30_000;
const PAUSE_MS: u64 = 200;

/// The values that a watch currently shows, by key. `None` until the watch is `Ready`.
type WatchView = RefCell<Option<BTreeMap<KeyIx, PermanentValues>>>;

pub struct Observers {
    world: Rc<World>,
    /// The region and the bucket of the long watch.
    region: RegionIx,
    bucket: String,
    view: Rc<WatchView>,
    long_watch: JoinHandle<()>,
}

impl Observers {
    pub fn start(world: &Rc<World>) -> Self {
        let view = Rc::<WatchView>::default();
        let region = world.knobs.seed as usize % world.knobs.region_count();
        spawn_local(Observer::new(world, world.knobs.next_region(region), "snapshots").take_snapshots());
        let mut watcher = Observer::new(world, region, "long watch");
        watcher.choose_bucket();
        Self {
            world: Rc::clone(world),
            region,
            bucket: watcher.bucket.clone(),
            long_watch: spawn_local(watcher.run_long_watch(Rc::clone(&view))),
            view,
        }
    }

    /// I26: waits until the long watch shows the final state. Call this after the replicas have converged.
    pub async fn finish(self) {
        let deadline_ms = host::now_ms() + CONVERGENCE_MS;
        while let Some(difference) = self.difference() {
            if host::now_ms() > deadline_ms {
                let message = format!("a watch does not converge: {difference}");
                self.world.oracle().report_violation("I26", message);
                break;
            }
            host::sleep(PAUSE_MS).await;
        }
        self.long_watch.abort();
    }

    fn difference(&self) -> Option<String> {
        match &*self.view.borrow() {
            Some(shown) => {
                observers::check_convergence(&self.world.oracle(), self.region, &self.bucket, shown)
            }
            None => Some("no watch is ready".to_owned()),
        }
    }
}

struct Observer {
    world: Rc<World>,
    region: RegionIx,
    bucket: String,
    rng: Rng,
}

impl Observer {
    fn new(world: &Rc<World>, region: RegionIx, name: &str) -> Self {
        Self {
            world: Rc::clone(world),
            region,
            bucket: String::new(),
            rng: Rng::new(world.knobs.seed, name),
        }
    }

    /// Switches to the bucket of a random key, and returns that key. Prefers the ledger's keys, whose
    /// checks are the strictest.
    fn choose_bucket(&mut self) -> Bytes {
        let keys = &self.world.oracle().keys;
        let other_keys = self.world.knobs.keys..keys.with_model(KeyModel::Ledger).end;
        let candidates = match self.rng.index(3) {
            0 => keys.all(),
            1 if !other_keys.is_empty() => other_keys,
            _ => keys.with_model(KeyModel::Ledger),
        };
        let storage_key = &keys
            .get(candidates.start + self.rng.index(candidates.len()))
            .storage_key;
        storage_key.bucket().clone_into(&mut self.bucket);
        storage_key.key()
    }

    fn random_node(&mut self) -> NodeIx {
        let nodes = self.world.knobs.nodes_of(self.region);
        nodes.start + self.rng.index(nodes.len())
    }

    async fn take_snapshots(mut self) {
        while self.world.phase.get() != RunPhase::Quiet {
            host::sleep(1 + self.rng.exponential(PAUSE_MS)).await;
            let node = self.random_node();
            let key = self.choose_bucket();
            let prefix = key.slice(..self.rng.index(2));
            let scope = match self.rng.index(4) {
                0 => What::Key(key),
                1 => What::Prefix(prefix),
                _ => {
                    let _ = timeout(SNAPSHOT_TIMEOUT, self.list(node, prefix)).await;
                    continue;
                }
            };
            let _ = timeout(SNAPSHOT_TIMEOUT, self.watch(node, scope, None)).await;
        }
    }

    async fn run_long_watch(mut self, view: Rc<WatchView>) {
        loop {
            let node = self.random_node();
            self.watch(node, What::Prefix(Bytes::new()), Some(&view)).await;
            view.take();
            host::sleep(PAUSE_MS).await;
        }
    }

    /// I25: lists the keys with `prefix`. After a failure, resumes from the last page token at another node.
    async fn list(&mut self, mut node: NodeIx, prefix: Bytes) {
        let guaranteed = self.guaranteed_writes(&What::Prefix(prefix.clone()));
        let mut request = ListKeysRequest {
            bucket: self.bucket.clone(),
            prefix,
            page_size: [2, 0][self.rng.index(2)],
            with_contexts: true,
            ..ListKeysRequest::default()
        };
        let mut live = LiveKeys::new();
        while self.read_pages(node, &mut request, &mut live).await.is_none() {
            host::sleep(PAUSE_MS).await;
            node = self.random_node();
        }
        let oracle = &mut self.world.oracle();
        oracle.stats.listings += 1;
        if let Some(message) = observers::check_snapshot(oracle, &live, &guaranteed, true) {
            oracle.report_violation("I25", format!("a listing at n{node}: {message}"));
        }
    }

    /// Adds pages to `live` and advances the request's page token. Returns `None` if the stream fails.
    async fn read_pages(
        &self,
        node: NodeIx,
        request: &mut ListKeysRequest,
        live: &mut LiveKeys,
    ) -> Option<()> {
        let mut pages = connect(node).list_keys(request.clone()).await.ok()?.into_inner();
        loop {
            let page = pages.message().await.ok()??;
            for (name, context) in page.keys.iter().zip(&page.contexts) {
                let (key, context) = self.decode(name, context)?;
                if live.insert(key, context).is_some() {
                    let message = format!("a listing at n{node} returns key {key} twice");
                    self.world.oracle().report_violation("I25", message);
                }
            }
            if page.next_page_token.is_empty() {
                return Some(());
            }
            request.page_token = page.next_page_token;
        }
    }

    /// I26: runs one watch. With a `view`, keeps the view current until the watch ends; otherwise returns at
    /// `Ready`.
    async fn watch(&self, node: NodeIx, scope: What, view: Option<&WatchView>) -> Option<()> {
        let (guaranteed, began_ms) = (self.guaranteed_writes(&scope), host::now_ms());
        let request = WatchRequest {
            bucket: self.bucket.clone(),
            what: Some(scope),
            ..WatchRequest::default()
        };
        let result = timeout(WATCH_IDLE_TIMEOUT, connect(node).watch(request)).await;
        let mut events = result.ok()?.ok()?.into_inner();
        let (mut live, mut delivered) = (LiveKeys::new(), BTreeMap::<KeyIx, Seen>::new());
        let (mut shown, mut expiring, mut is_ready) = (BTreeMap::new(), ExpiringValues::default(), false);
        loop {
            let violation = match timeout(WATCH_IDLE_TIMEOUT, events.message())
                .await
                .ok()?
                .ok()??
                .event?
            {
                Event::Alive(_) => {
                    // A node that has reached no peer since its start does not know the cluster's time.
                    if is_ready && self.world.knobs.r > 1 && self.world.has_run_since(node, began_ms) {
                        self.report_wrong_expiry(node, expiring.find_late());
                    }
                    continue;
                }
                Event::Changed(Changed {
                    key, found: response, ..
                }) => {
                    let response = response?;
                    let (key, context) = self.decode(&key, &response.context)?;
                    let writes = response
                        .versions
                        .iter()
                        .filter_map(|version| parse_write_number(&version.value));
                    let (writes, delivered) = (writes.collect(), delivered.entry(key).or_default());
                    tracing::debug!("a watch at n{node} shows key {key}: {writes:?}");
                    let expiries_ms = expiring.on_change(&self.world.oracle(), key, &context, &response);
                    self.report_wrong_expiry(node, expiry::find_early(key, &expiries_ms));
                    let oracle = &mut self.world.oracle();
                    oracle.stats.watch_events += 1;
                    oracle.stats.watched_expiries += expiries_ms.len() as u64;
                    let violation = observers::check_order(oracle, self.region, key, &writes, delivered);
                    delivered.union(&context);
                    if response.versions.is_empty() && response.typed.is_none() {
                        live.remove(&key);
                    } else {
                        live.insert(key, context);
                    }
                    shown.insert(key, PermanentValues::from_response(response));
                    violation
                }
                Event::Ready(_) => {
                    is_ready = true;
                    self.world.oracle().stats.watches += 1;
                    observers::check_snapshot(&self.world.oracle(), &live, &guaranteed, false)
                }
            };
            if let Some(message) = violation
                && !self.may_have_read_sloppily(node, began_ms).await
            {
                self.world
                    .oracle()
                    .report_violation("I26", format!("a watch at n{node}: {message}"));
            }
            if is_ready {
                view?.replace(Some(shown.clone()));
            }
        }
    }

    /// I43: a watch reports an expiry on time.
    fn report_wrong_expiry(&self, node: NodeIx, violation: Option<String>) {
        let oracle = &mut self.world.oracle();
        if let Some(message) = violation.filter(|_| expiry::is_guaranteed(oracle, node)) {
            oracle.report_violation("I43", format!("a watch at n{node}: {message}"));
        }
    }

    /// Returns true if one of the node's reads may have counted a fallback. Watch events do not carry that
    /// information, so this scrapes the node's metrics. Always false in a rolling outage (I24).
    async fn may_have_read_sloppily(&self, node: NodeIx, since_ms: u64) -> bool {
        if self.world.oracle().is_rolling_outage {
            return false;
        }
        let scrape = async {
            let mut stream = net::connect_to(computer(node), 9700).await.ok()?;
            let request = b"GET /metrics HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n";
            stream.write_all(request).await.ok()?;
            let mut text = String::new();
            stream.read_to_string(&mut text).await.ok()?;
            let mut series = text
                .lines()
                .filter(|line| line.starts_with("dynamo_sloppy_reads_total"));
            Some(series.any(|line| !line.ends_with(" 0")))
        };
        let has_sloppy_reads = timeout(SNAPSHOT_TIMEOUT, scrape).await.ok().flatten();
        has_sloppy_reads != Some(false) || !self.world.has_run_since(node, since_ms)
    }

    fn guaranteed_writes(&self, scope: &What) -> GuaranteedWrites {
        let oracle = self.world.oracle();
        let is_in_scope = |key: &KeyIx| match scope {
            What::Key(name) => key.to_string().as_bytes() == name,
            What::Prefix(prefix) => key.to_string().as_bytes().starts_with(prefix),
        };
        let is_in_bucket = |key: &KeyIx| oracle.keys.get(*key).storage_key.bucket() == self.bucket;
        let keys = oracle.keys.all().filter(is_in_bucket).filter(is_in_scope);
        keys.map(|key| (key, oracle.ledger.keys[key].guaranteed[self.region].clone()))
            .collect()
    }

    fn decode(&self, name: &[u8], context: &Bytes) -> Option<(KeyIx, Seen)> {
        let key = str::from_utf8(name).ok()?.parse().ok()?;
        Some((key, decode_context(&self.world.oracle(), key, context)))
    }
}

fn connect(node: NodeIx) -> KeyValueClient<Channel> {
    KeyValueClient::new(net::channel(
        computer(node),
        &Endpoint::from_static("http://node:7700"),
    ))
}
