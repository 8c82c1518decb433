//! An in-memory mock cluster that serves `dynamo.v1.KeyValue` on loopback and follows a test's script.
//!
//! Versions are plain numbers, and a context lists the versions that it covers. There is no replication: all
//! mock nodes share one table.
#![allow(
    dead_code,
    missing_docs,
    unreachable_pub,
    reason = "each test binary uses only some helpers"
)]

mod crdt;

pub mod relay;

mod service;

mod watcher;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use dynamo_core::{
    ring::{Member, Placement, Ring, RingParts},
    types::{ClusterId, KeyHash, MemberId, Zone},
    version::KeyState,
};
use dynamo_proto::{
    CLUSTER_METADATA,
    v1::{self, key_value_server::KeyValueServer},
};
use dynamo_test_support::free_address;
use prost::Message as _;
use tokio::{
    net::TcpListener,
    sync::{oneshot, watch},
};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Code, Status, service::interceptor::InterceptedService};

pub use dynamo_test_support::eventually;
use service::Service;
pub use watcher::Watcher;

const PARTITIONS: u32 = 32;
/// The id of the mock cluster.
const CLUSTER: ClusterId = ClusterId([7; 16]);

/// A scripted reaction to one request.
pub enum Action {
    /// Fails with this status, without applying the request.
    Fail(Status),
    /// Applies the request, then fails with this status.
    ServeThenFail(Status),
    /// Applies the request and never responds.
    ServeAndHang,
    /// Waits until the sender is used or dropped, and then reacts with the action, or else serves the request.
    After(oneshot::Receiver<()>, Option<Box<Self>>),
    /// Never responds.
    Hang,
    /// Serves another client's blind put of this value just before it serves the put.
    PutFirst(Bytes),
}

/// A request that a node has received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SeenRequest {
    Get(String),
    Put {
        key: String,
        op_id: Vec<u8>,
        ttl_ms: u64,
        zones: Option<v1::Replicas>,
    },
    Update {
        key: String,
        op_id: Vec<u8>,
        context: String,
    },
    GetAndTouch(String),
    ReplicaGet(String),
    Delete(String),
    Watch,
    BatchGet(usize),
    BatchPut(usize),
    ListKeys {
        token: String,
    },
    GetRing {
        known_epoch: u64,
    },
}

/// A mock cluster with the nodes n0, n1, ... in the zones a, b, c, a, ...
pub struct Cluster {
    pub nodes: Vec<FakeNode>,
    pub state: Arc<State>,
}

pub struct FakeNode {
    pub member: String,
    pub address: String,
    inner: Arc<Inner>,
    stop: Option<oneshot::Sender<()>>,
}

/// The state that all nodes share.
pub struct State {
    id: ClusterId,
    pub data: Mutex<BTreeMap<(String, Bytes), Vec<Stored>>>,
    applied: Mutex<BTreeMap<Vec<u8>, u64>>,
    next: AtomicU64,
    ring: Mutex<Option<(Placement, Vec<String>)>>,
    /// The IP address that the ring reports for every member.
    pub ip_address: Mutex<String>,
    /// The epoch that responses report, regardless of the ring.
    pub reported_epoch: AtomicU64,
    /// The CRDT values.
    pub typed: Mutex<BTreeMap<(String, Bytes), Typed>>,
    updated: Mutex<BTreeSet<Vec<u8>>>,
    /// The read rules that nodes report for every bucket.
    pub rules: Mutex<Option<v1::ReadRules>>,
    /// The member that responses report as the fastest replica.
    pub fastest: Mutex<String>,
    /// If set, all values expire, each write one millisecond later than the previous one.
    pub expiring: AtomicBool,
    /// The `attempt` field of each `Put` and `UpdateIf`, in order of arrival.
    pub attempts: Mutex<Vec<Option<v1::Attempt>>>,
    /// Watches that have begun, and that the test has not taken yet.
    watchers: Mutex<VecDeque<Watcher>>,
}

/// A CRDT value and its last update.
#[derive(Debug, Clone, Default)]
pub struct Typed {
    value: v1::TypedValue,
    version: u64,
    expires_at_ms: u64,
}

/// The base expiry of values if `State::expiring` is set, in Unix milliseconds.
pub const EXPIRY_MS: u64 = 4_000_000_000_000;

#[derive(Debug, Clone)]
pub struct Stored {
    version: u64,
    value: Option<Bytes>,
    expires_at_ms: u64,
}

struct Inner {
    member: String,
    state: Arc<State>,
    seen: Mutex<Vec<SeenRequest>>,
    script: Mutex<VecDeque<Action>>,
    replica_script: Mutex<VecDeque<Action>>,
    frozen: AtomicBool,
    removed: AtomicBool,
    /// Encoded key states for `ReplicaGet`, separate from the shared table.
    copies: Mutex<BTreeMap<Bytes, Bytes>>,
    suspect: AtomicBool,
    behind: AtomicBool,
    foreign: AtomicBool,
    /// `Serve` is UNIMPLEMENTED.
    without_streams: AtomicBool,
    /// The requests that have arrived on streams.
    streamed: Mutex<Vec<v1::Request>>,
    /// The number of streams that clients have opened, including rejected ones.
    streams: AtomicUsize,
    stopped: watch::Sender<bool>,
}

impl Cluster {
    /// Starts nodes with a ring of factor 3 (or fewer) that lists them all.
    pub async fn start(nodes: usize) -> Self {
        Self::start_with_id(nodes, CLUSTER).await
    }

    /// Like [`Cluster::start`], for a second cluster.
    pub async fn start_with_id(nodes: usize, id: ClusterId) -> Self {
        let state = Arc::new(State {
            id,
            data: Mutex::default(),
            applied: Mutex::default(),
            next: AtomicU64::new(1),
            ring: Mutex::default(),
            ip_address: Mutex::default(),
            reported_epoch: AtomicU64::new(1),
            typed: Mutex::default(),
            updated: Mutex::default(),
            rules: Mutex::new(Some(rules(3, 2, 2))),
            fastest: Mutex::default(),
            expiring: AtomicBool::new(false),
            attempts: Mutex::default(),
            watchers: Mutex::default(),
        });
        let mut started = Vec::new();
        for index in 0..nodes {
            started.push(FakeNode::start(format!("n{index}"), Arc::clone(&state)).await);
        }
        let cluster = Self {
            nodes: started,
            state,
        };
        let ring = Self::ring_of(nodes);
        cluster.set_ring(&with_cluster_id(&ring, ring.epoch(), id), &cluster.addresses());
        cluster
    }

    /// Returns a ring of the members n0, n1, ... in three zones.
    pub fn ring_of(nodes: usize) -> Ring {
        let members = (0..nodes)
            .map(|index| Member {
                id: MemberId::new(format!("n{index}")).unwrap(),
                zone: Zone::new(["a", "b", "c"][index % 3]).unwrap(),
                weight: 1,
            })
            .collect();
        Ring::bootstrap(CLUSTER, members, PARTITIONS, nodes.min(3) as u32).unwrap()
    }

    pub fn set_ring(&self, ring: &Ring, addresses: &[String]) {
        self.state.reported_epoch.store(ring.epoch(), Ordering::SeqCst);
        *self.state.ring.lock().unwrap() = Some((Placement::new(Arc::new(ring.clone())), addresses.to_vec()));
    }

    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// Returns the primaries of a key in the default bucket, in preference order.
    pub fn primaries(&self, key: &str) -> Vec<usize> {
        self.state.primaries("default", key.as_bytes())
    }

    /// Returns a key whose first primary is this node.
    pub fn key_at(&self, node: usize) -> String {
        (0..10_000)
            .map(|index| format!("key-{index}"))
            .find(|key| self.primaries(key)[0] == node)
            .unwrap()
    }

    /// Waits for the next watch that begins at any node.
    pub async fn watcher(&self) -> Watcher {
        let watchers = &self.state.watchers;
        eventually("a watch", || !watchers.lock().unwrap().is_empty()).await;
        watchers.lock().unwrap().pop_front().unwrap()
    }

    /// Returns the number of requests, other than `GetRing`, that all nodes have received.
    pub fn data_requests(&self) -> usize {
        self.nodes.iter().map(|node| node.data_requests().len()).sum()
    }
}

impl FakeNode {
    async fn start(member: String, state: Arc<State>) -> Self {
        // A reserved port keeps refusing connections after the node has stopped.
        let listener = TcpListener::bind(free_address()).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let inner = Arc::new(Inner {
            member: member.clone(),
            state,
            seen: Mutex::default(),
            script: Mutex::default(),
            replica_script: Mutex::default(),
            frozen: AtomicBool::new(false),
            removed: AtomicBool::new(false),
            copies: Mutex::default(),
            suspect: AtomicBool::new(false),
            behind: AtomicBool::new(false),
            foreign: AtomicBool::new(false),
            without_streams: AtomicBool::new(false),
            streamed: Mutex::default(),
            streams: AtomicUsize::new(0),
            stopped: watch::Sender::new(false),
        });
        let (stop, stopped) = oneshot::channel::<()>();
        let service = KeyValueServer::from_arc(Arc::new(Service(Arc::clone(&inner))))
            .max_decoding_message_size(8 << 20);
        let check_cluster = {
            let inner = Arc::clone(&inner);
            move |request: tonic::Request<()>| match request.metadata().get(CLUSTER_METADATA) {
                Some(id)
                    if inner.foreign.load(Ordering::SeqCst) || id != inner.state.id.to_string().as_str() =>
                {
                    Err(status(Code::FailedPrecondition, "FOREIGN_CLUSTER", Vec::new()))
                }
                _ => Ok(request),
            }
        };
        let service = InterceptedService::new(service, check_cluster);
        tokio::spawn(async move {
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming_shutdown(TcpListenerStream::new(listener), async {
                    let _ = stopped.await;
                })
                .await
                .unwrap();
        });
        Self {
            member,
            address,
            inner,
            stop: Some(stop),
        }
    }

    /// Scripts the next `ReplicaGet` requests, one entry per request.
    pub fn script_replica(&self, actions: impl IntoIterator<Item = Action>) {
        self.inner.replica_script.lock().unwrap().extend(actions);
    }

    /// Scripts the next data requests other than `ReplicaGet`, one entry per request.
    pub fn script(&self, actions: impl IntoIterator<Item = Action>) {
        self.inner.script.lock().unwrap().extend(actions);
    }

    /// Discards the remaining script.
    pub fn clear_script(&self) {
        self.inner.script.lock().unwrap().clear();
    }

    /// Rejects `GetRing` without `with_primaries`, like a node that the ring no longer lists.
    pub fn remove_from_ring(&self) {
        self.inner.removed.store(true, Ordering::SeqCst);
    }

    /// Stops or resumes responding to requests.
    pub fn freeze(&self, frozen: bool) {
        self.inner.frozen.store(frozen, Ordering::SeqCst);
    }

    /// Sets this node's replica of a key, which only `ReplicaGet` returns.
    pub fn set_replica(&self, key: &str, state: &KeyState) {
        let key = Bytes::copy_from_slice(key.as_bytes());
        self.inner.copies.lock().unwrap().insert(key, state.encode());
    }

    /// Makes the node report that its store may have lost writes.
    pub fn suspect(&self, suspect: bool) {
        self.inner.suspect.store(suspect, Ordering::SeqCst);
    }

    /// Makes the node use an older ring, in which it is not a primary of any key.
    pub fn behind(&self, behind: bool) {
        self.inner.behind.store(behind, Ordering::SeqCst);
    }

    /// Makes the node act as a member of another cluster.
    pub fn foreign(&self, foreign: bool) {
        self.inner.foreign.store(foreign, Ordering::SeqCst);
    }

    /// Makes the node act as if it were behind a proxy that passes only unary calls.
    pub fn without_streams(&self) {
        self.inner.without_streams.store(true, Ordering::SeqCst);
    }

    /// Returns the number of streams that clients have opened, including rejected ones.
    pub fn streams(&self) -> usize {
        self.inner.streams.load(Ordering::SeqCst)
    }

    /// Returns the requests that have arrived on streams, including handshakes.
    pub fn streamed(&self) -> Vec<v1::Request> {
        self.inner.streamed.lock().unwrap().clone()
    }

    /// Closes the port.
    pub fn stop(&mut self) {
        self.inner.stopped.send_replace(true);
        drop(self.stop.take());
    }

    pub fn seen(&self) -> Vec<SeenRequest> {
        self.inner.seen.lock().unwrap().clone()
    }

    pub fn data_requests(&self) -> Vec<SeenRequest> {
        self.seen()
            .into_iter()
            .filter(|seen| !matches!(seen, SeenRequest::GetRing { .. }))
            .collect()
    }

    pub fn op_ids(&self) -> Vec<Vec<u8>> {
        let seen = self.seen().into_iter();
        seen.filter_map(|seen| match seen {
            SeenRequest::Put { op_id, .. } | SeenRequest::Update { op_id, .. } => Some(op_id),
            _ => None,
        })
        .collect()
    }
}

/// Returns a copy of the ring with another epoch.
pub fn with_epoch(ring: &Ring, epoch: u64) -> Ring {
    with_cluster_id(ring, epoch, ring.cluster_id())
}

/// Returns a copy of the ring with another epoch and cluster id.
pub fn with_cluster_id(ring: &Ring, epoch: u64, cluster_id: ClusterId) -> Ring {
    Ring::new(RingParts {
        cluster_id,
        epoch,
        factor: ring.factor(),
        members: ring.members().to_vec(),
        owners: ring.owners().to_vec(),
    })
    .unwrap()
}

/// Returns the read rules of a bucket with this quorum and no policy.
pub fn rules(replicas: u32, r: u32, w: u32) -> v1::ReadRules {
    v1::ReadRules {
        quorum: Some(v1::EffectiveQuorum {
            replicas,
            r,
            w,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns the address of a port that accepts connections and never responds.
pub async fn black_hole() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut sockets = Vec::new();
        while let Ok((socket, _)) = listener.accept().await {
            sockets.push(socket);
        }
    });
    address
}

/// Returns the address of a port that refuses connections. The port stays bound, so no other test gets it.
pub fn closed_port() -> String {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    std::mem::forget(socket);
    address
}

/// Returns a status in the format that nodes use.
pub fn status(code: Code, reason: &str, details: Vec<(&str, Vec<u8>)>) -> Status {
    let info = tonic_types::pb::ErrorInfo {
        reason: reason.to_owned(),
        domain: "dynamo.rs".to_owned(),
        ..Default::default()
    };
    let mut all = vec![prost_types::Any {
        type_url: "type.googleapis.com/google.rpc.ErrorInfo".to_owned(),
        value: info.encode_to_vec(),
    }];
    all.extend(details.into_iter().map(|(name, value)| prost_types::Any {
        type_url: format!("type.googleapis.com/{name}"),
        value,
    }));
    let message = format!("scripted {reason}");
    let rich = tonic_types::pb::Status {
        code: code as i32,
        message: message.clone(),
        details: all,
    };
    Status::with_details(code, message, rich.encode_to_vec().into())
}

/// Returns the status of a partially applied write.
pub fn partial(acks: u32) -> Status {
    let outcome = v1::WriteOutcome {
        state: v1::write_outcome::State::Partial.into(),
        acks,
        primaries: acks,
        durable: acks,
        ..Default::default()
    };
    status(
        Code::Unavailable,
        "QUORUM_NOT_MET",
        vec![("dynamo.v1.WriteOutcome", outcome.encode_to_vec())],
    )
}

/// Returns the status of a write that was not applied.
pub fn not_applied(code: Code, reason: &str) -> Status {
    let outcome = v1::WriteOutcome {
        state: v1::write_outcome::State::NotApplied.into(),
        ..Default::default()
    };
    status(
        code,
        reason,
        vec![("dynamo.v1.WriteOutcome", outcome.encode_to_vec())],
    )
}

impl State {
    fn primaries(&self, bucket: &str, key: &[u8]) -> Vec<usize> {
        let ring = self.ring.lock().unwrap();
        let Some((placement, _)) = &*ring else {
            return Vec::new();
        };
        placement
            .primaries_of(KeyHash::of(bucket, key))
            .iter()
            .map(|index| usize::from(*index))
            .collect()
    }

    fn context(versions: impl IntoIterator<Item = u64>) -> Bytes {
        let versions: Vec<_> = versions.into_iter().map(|version| version.to_string()).collect();
        format!("ctx:{}", versions.join(",")).into()
    }

    fn seen(context: &[u8]) -> Result<Vec<u64>, Status> {
        if context.is_empty() {
            return Ok(Vec::new());
        }
        let invalid = || status(Code::InvalidArgument, "INVALID_CONTEXT", Vec::new());
        let text = std::str::from_utf8(context).map_err(|_| invalid())?;
        let list = text.strip_prefix("ctx:").ok_or_else(invalid)?;
        list.split(',')
            .map(|version| version.parse().map_err(|_| invalid()))
            .collect()
    }

    /// Returns a write's expiry: the request's, or else the bucket's.
    fn expiry(&self, requested_ms: u64, version: u64) -> u64 {
        match requested_ms {
            0 if self.expiring.load(Ordering::SeqCst) => EXPIRY_MS + version,
            requested_ms => requested_ms,
        }
    }

    fn write(
        &self,
        storage_key: (String, Bytes),
        context: &[u8],
        value: Option<Bytes>,
        op_id: &[u8],
        expires_at_ms: u64,
    ) -> Result<Bytes, Status> {
        let mut seen = Self::seen(context)?;
        let mut applied = self.applied.lock().unwrap();
        let applied_version = (!op_id.is_empty()).then(|| applied.get(op_id).copied()).flatten();
        let version = applied_version.unwrap_or_else(|| self.next.fetch_add(1, Ordering::SeqCst));
        if applied_version.is_none() {
            applied.insert(op_id.to_vec(), version);
            let mut data = self.data.lock().unwrap();
            let stored = data.entry(storage_key).or_default();
            stored.retain(|stored| !seen.contains(&stored.version));
            stored.push(Stored {
                version,
                value,
                expires_at_ms: self.expiry(expires_at_ms, version),
            });
        }
        seen.push(version);
        Ok(Self::context(seen))
    }
}

/// Encodes a ring as nodes send it.
pub fn encode(ring: &Ring, addresses: &[String]) -> v1::Ring {
    let members = ring
        .members()
        .iter()
        .zip(addresses)
        .map(|(member, address)| v1::RingMember {
            member_id: member.id.to_string(),
            zone: member.zone.to_string(),
            weight: member.weight,
            client_address: address.clone(),
            ip_address: String::new(),
        });
    v1::Ring {
        cluster_id: Bytes::copy_from_slice(&ring.cluster_id().0),
        epoch: ring.epoch(),
        hash: ring.hash(),
        factor: ring.factor(),
        members: members.collect(),
        owners: ring.owners().iter().map(|owner| u32::from(*owner)).collect(),
    }
}
