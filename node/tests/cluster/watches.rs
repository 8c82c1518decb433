//! Tests of watches: event delivery across restarts, network partitions and ring changes, and resource usage.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Shutdown, SocketAddr},
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::serve::Listener as _;
use bytes::Bytes;
use dynamo_node::{Config, Host, Machine, Stores};
use dynamo_proto::{
    admin::{Bucket, bucket::Conflict},
    v1::{
        self,
        key_value_client::KeyValueClient,
        watch_event::Event,
        watch_request::What::{self, Key, Prefix},
    },
};
use futures::{FutureExt as _, StreamExt as _, future::join_all, stream};
use parking_lot::Mutex;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout_at},
};
use tonic::{Code, IntoRequest, Status, Streaming, transport::Channel};

use crate::harness::{
    Cluster, ClusterSpec, deadline, fast, get, no_repair, put, reason_of, until, until_ok, values,
};

/// A watch stream and the state built from its events.
pub(crate) struct Watch {
    events: Streaming<v1::WatchEvent>,
    /// The keys that have a value.
    pub(crate) entries: BTreeMap<String, v1::Changed>,
    /// Each change after `Ready`, as `key=values`.
    changes: Vec<String>,
    alive: Option<v1::Alive>,
    ready: bool,
}

pub(crate) fn request(target: What) -> v1::WatchRequest {
    v1::WatchRequest {
        what: Some(target),
        ..v1::WatchRequest::default()
    }
}

impl Watch {
    /// Opens a watch and waits for its `Ready` event.
    pub(crate) async fn open(
        mut kv: KeyValueClient<Channel>,
        request: impl IntoRequest<v1::WatchRequest>,
    ) -> Result<Self, Status> {
        let mut watch = Self {
            events: kv.watch(request).await?.into_inner(),
            entries: BTreeMap::new(),
            changes: Vec::new(),
            alive: None,
            ready: false,
        };
        watch.until(|watch| watch.ready).await?;
        Ok(watch)
    }

    pub(crate) async fn open_at(cluster: &Cluster, index: usize, target: What) -> Self {
        Self::open(cluster.kv(index), request(target)).await.unwrap()
    }

    pub(crate) async fn until(&mut self, condition: impl Fn(&Self) -> bool) -> Result<(), Status> {
        let expiry = Instant::now() + deadline();
        while !condition(self) {
            let event = timeout_at(expiry, self.events.message()).await;
            let event =
                event.unwrap_or_else(|_| panic!("timed out after {:?}, {:?}", self.changes, self.alive));
            match event?.unwrap().event.unwrap() {
                Event::Alive(alive) => self.alive = Some(alive),
                Event::Ready(_) => assert!(self.alive.is_some() && !std::mem::replace(&mut self.ready, true)),
                Event::Changed(changed) => {
                    let key = String::from_utf8(changed.key.to_vec()).unwrap();
                    let response = changed.found.as_ref().unwrap();
                    if self.ready {
                        self.changes.push(format!("{key}={}", values(response).join("+")));
                    }
                    if response.versions.is_empty() && response.left_out == 0 {
                        self.entries.remove(&key);
                    } else {
                        self.entries.insert(key, changed);
                    }
                }
            }
        }
        Ok(())
    }

    fn render(&self) -> String {
        let show = |(key, changed): (&String, &v1::Changed)| {
            format!("{key}={}", values(changed.found.as_ref().unwrap()).join("+"))
        };
        self.entries.iter().map(show).collect::<Vec<_>>().join(" ")
    }

    async fn wait_for_state(&mut self, expected: &str) {
        self.until(|watch| watch.render() == expected).await.unwrap();
    }

    async fn wait_for_followed(&mut self, followed: u32) {
        let alive = Some(v1::Alive {
            followed,
            replicas: 3,
        });
        self.until(|watch| watch.alive == alive).await.unwrap();
    }

    pub(crate) async fn wait_for_end(mut self) -> (Code, String) {
        reason_of(&self.until(|_| false).await.unwrap_err())
    }
}

const NO_CONTEXT: Bytes = Bytes::new();

/// Overwrites `key` using `context`, and updates `context` from the reply.
async fn write(cluster: &Cluster, node: usize, key: &str, value: &str, context: &mut Bytes) {
    let written = until_ok("a put", || async {
        cluster.kv(node).put(put(key, value, context)).await
    });
    *context = written.await.into_inner().context;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_delivers_initial_values_then_changes_deletes_and_expiry() {
    let cluster = Cluster::start(ClusterSpec::new(4, 0)).await;
    let mut context = cluster.put_ok(0, put("flag/a", "1", &NO_CONTEXT)).await.context;
    cluster.put_ok(0, put("other", "x", &NO_CONTEXT)).await;
    let mut prefix_watch = Watch::open_at(&cluster, 1, Prefix("flag/".into())).await;
    let mut key_watch = Watch::open_at(&cluster, 2, Key("flag/a".into())).await;
    assert_eq!([prefix_watch.render(), key_watch.render()], ["flag/a=1"; 2]);
    assert_eq!(
        prefix_watch.entries, key_watch.entries,
        "every node gives the same digest"
    );
    assert_eq!(prefix_watch.alive.unwrap().followed, 3);

    write(&cluster, 3, "flag/a", "2", &mut context).await;
    let late = Watch::open_at(&cluster, 1, Prefix("flag/".into())).await;
    assert_eq!(
        late.render(),
        "flag/a=2",
        "a later watcher sees acknowledged writes"
    );
    prefix_watch.wait_for_state("flag/a=2").await;
    cluster.put_ok(0, put("flag/a", "3", &NO_CONTEXT)).await;
    prefix_watch.wait_for_state("flag/a=2+3").await;
    let response = prefix_watch.entries["flag/a"].found.clone().unwrap();
    let fetched = cluster.kv(0).get(get("flag/a")).await.unwrap().into_inner();
    assert_eq!(
        response,
        v1::GetResponse {
            info: None,
            ..fetched
        }
    );
    let delete = v1::DeleteRequest {
        key: "flag/a".into(),
        context: response.context,
        ..v1::DeleteRequest::default()
    };
    cluster.kv(0).delete(delete).await.unwrap();
    prefix_watch.wait_for_state("").await;
    let brief = v1::PutRequest {
        ttl_ms: 2000,
        ..put("flag/ab", "brief", &NO_CONTEXT)
    };
    cluster.put_ok(0, brief).await;
    prefix_watch.wait_for_state("flag/ab=brief").await;
    prefix_watch.wait_for_state("").await;
    assert_eq!(cluster.read(0, "flag/ab").await, None, "expiry reported early");
    let expected = ["flag/a=2", "flag/a=2+3", "flag/a=", "flag/ab=brief", "flag/ab="];
    assert_eq!(prefix_watch.changes, expected);
    cluster.put_ok(0, put("flag/a", "4", &NO_CONTEXT)).await;
    key_watch.wait_for_state("flag/a=4").await;
    assert!(
        key_watch
            .changes
            .iter()
            .all(|change| change.starts_with("flag/a="))
    );

    drop((prefix_watch, key_watch, late));
    until("closed watches release their memory", || async {
        cluster.metric_sum("dynamo_watches", "").await + cluster.metric_sum("dynamo_watches_bytes", "").await
            == 0
    })
    .await;
    for invalid in [
        v1::WatchRequest::default(),
        request(Key(Bytes::new())),
        request(Prefix(vec![0; 4097].into())),
    ] {
        let error = cluster.kv(0).watch(invalid).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_continues_across_node_restarts_and_ring_transitions() {
    let mut cluster = Cluster::start(ClusterSpec::fast(5, 0).with_ring_size(3)).await;
    let mut watch = Watch::open_at(&cluster, 0, Prefix(Bytes::new())).await;
    let mut context = Bytes::new();
    cluster.stop_node(1).await;
    watch.wait_for_followed(2).await;
    write(&cluster, 2, "a", "1", &mut context).await;
    watch.wait_for_state("a=1").await;
    cluster.start_node(1).await;
    watch.wait_for_followed(3).await;

    let members = [0, 2, 3, 4];
    let epoch = cluster.commit(0, &cluster.target(&members)).await;
    write(&cluster, 2, "a", "2", &mut context).await;
    let leaving = Watch::open_at(&cluster, 2, Key("a".into())).await;
    cluster.wait_for_ring(epoch, &members).await;
    // The watching node is not a replica of some of these keys.
    for number in 0..20 {
        write(&cluster, 3, &format!("b{number}"), "x", &mut Bytes::new()).await;
    }
    watch.until(|watch| watch.entries.len() == 21).await.unwrap();
    assert_eq!(watch.changes[..2], ["a=1", "a=2"]);
    assert_eq!(watch.changes.len(), 22, "duplicate or missing events");
    cluster.stop_node(2).await;
    assert_eq!(
        leaving.wait_for_end().await,
        (Code::Unavailable, "NOT_READY".to_owned())
    );
}

/// A host whose connections to other nodes the test can cut.
struct PartitionableHost {
    /// The ports that the node listens on. The second is the peer port.
    ports: Arc<Mutex<Vec<u16>>>,
}

/// The peer ports on one side of the network partition, and all connections between nodes with the peer ports
/// of both ends.
type Network = (BTreeSet<u16>, Vec<([u16; 2], std::net::TcpStream)>);

fn network() -> &'static Mutex<Network> {
    static NETWORK: OnceLock<Mutex<Network>> = OnceLock::new();
    NETWORK.get_or_init(Mutex::default)
}

impl Host for PartitionableHost {
    type Listener = <Machine as Host>::Listener;

    async fn listen(&self, address: SocketAddr) -> io::Result<Self::Listener> {
        let listener = Machine.listen(address).await?;
        self.ports.lock().push(listener.local_addr()?.port());
        Ok(listener)
    }

    fn connect(&self, address: &str) -> impl Future<Output = io::Result<TcpStream>> + Send + 'static {
        let (from, connecting) = (self.ports.lock()[1], Machine.connect(address));
        async move {
            let stream = connecting.await?.into_std()?;
            let ends = [from, stream.peer_addr()?.port()];
            let (isolated, connections) = &mut *network().lock();
            if isolated.contains(&ends[0]) != isolated.contains(&ends[1]) {
                return Err(io::ErrorKind::HostUnreachable.into());
            }
            connections.push((ends, stream.try_clone()?));
            TcpStream::from_std(stream)
        }
    }

    async fn open(&self, config: &Config) -> anyhow::Result<Stores> {
        Machine.open(config).await
    }
}

/// Partitions the network between `side` and all other nodes. An empty `side` heals the partition.
fn netsplit(cluster: &Cluster, side: &[usize]) {
    let (isolated, connections) = &mut *network().lock();
    *isolated = side
        .iter()
        .map(|index| cluster.node(*index).peer.port())
        .collect();
    for ([from, to], stream) in connections {
        if isolated.contains(from) != isolated.contains(to) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_watches_see_local_changes_and_converge_after_healing() {
    let spec = ClusterSpec {
        start: |config| {
            dynamo_node::start_on(
                PartitionableHost {
                    ports: Arc::default(),
                },
                config,
            )
            .boxed()
        },
        ..ClusterSpec::fast(5, 0)
    };
    let cluster = Cluster::start(spec).await;
    let key = "key".to_owned();
    let (primaries, fallbacks) = cluster.placement(&key).await;
    let mut minority = Watch::open_at(&cluster, fallbacks[0], Key(key.clone().into())).await;
    let mut majority = Watch::open_at(&cluster, primaries[0], Prefix("key".into())).await;
    netsplit(&cluster, &fallbacks);
    minority.wait_for_followed(0).await;
    // No primary is on this side, so the write is stored as hints.
    let hinted = v1::PutRequest {
        op_id: vec![1; 16].into(),
        ..put(&key, "few", &NO_CONTEXT)
    };
    until_ok("a put", || async {
        cluster.kv(fallbacks[1]).put(hinted.clone()).await
    })
    .await;
    write(&cluster, primaries[1], &key, "many", &mut Bytes::new()).await;
    minority.wait_for_state(&format!("{key}=few")).await;
    majority.wait_for_state(&format!("{key}=many")).await;
    let error = Watch::open(cluster.kv(fallbacks[0]), request(Prefix("k".into()))).await;
    assert_eq!(
        error.err().unwrap().code(),
        Code::Unavailable,
        "a new watch needs a read quorum"
    );
    netsplit(&cluster, &[]);
    for watch in [&mut minority, &mut majority] {
        watch.wait_for_state(&format!("{key}=few+many")).await;
        watch.wait_for_followed(3).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_retracts_a_write_lost_with_its_only_replica() {
    let spec = ClusterSpec {
        configure: no_repair,
        ..ClusterSpec::new(3, 0)
    };
    let mut cluster = Cluster::start(spec.with_factor(1)).await;
    let key = cluster.key_with(|primaries, _| primaries[0] == 1).await;
    let mut watch = Watch::open_at(&cluster, 0, Prefix(Bytes::new())).await;
    cluster.put_ok(0, put(&key, "x", &NO_CONTEXT)).await;
    watch.wait_for_state(&format!("{key}=x")).await;
    cluster.stop_node(1).await;
    cluster.start_wiped(1).await;
    watch.wait_for_state("").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_lists_its_keys_again_when_the_conflict_rule_changes() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    crate::conditional::set_policy(&cluster, "default", Conflict::Lww).await;
    let _watch = Watch::open_at(&cluster, 0, Prefix(Bytes::new())).await;
    let scans = || cluster.metric_sum("dynamo_listing_scans_total", "");
    let before = scans().await;
    crate::conditional::set_policy(&cluster, "default", Conflict::Siblings).await;
    until("a second listing", || async { scans().await > before }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_watch_needs_a_strict_quorum_but_new_watch_does_not() {
    let spec = ClusterSpec {
        configure: no_repair,
        ..ClusterSpec::new(3, 0)
    };
    let mut cluster = Cluster::start(spec).await;
    let policy = Bucket {
        name: "default".into(),
        read_quorum: 1,
        ..Bucket::default()
    };
    cluster.set_bucket(policy).await;
    let mut context = cluster.put_ok(2, put("a", "old", &NO_CONTEXT)).await.context;
    cluster.stop_node(2).await;
    write(&cluster, 0, "a", "new", &mut context).await;
    cluster.stop_node(0).await;
    cluster.stop_node(1).await;
    cluster.start_node(2).await;
    let open = || Watch::open(cluster.kv(2), request(Key("a".into())));
    let stale = until_ok("a new watch", open).await;
    assert_eq!(stale.render(), "a=old");
    let resumed = [Prefix(Bytes::new()), Key("a".into())].map(|target| v1::WatchRequest {
        resume: true,
        ..request(target)
    });
    for request in &resumed {
        let error = Watch::open(cluster.kv(2), request.clone()).await.err();
        assert_eq!(error.unwrap().code(), Code::Unavailable);
    }
    cluster.start_node(1).await;
    for request in &resumed {
        let open = || Watch::open(cluster.kv(2), request.clone());
        assert_eq!(until_ok("a resumed watch", open).await.render(), "a=new");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_outlives_the_connection_age_until_it_can_be_resumed() {
    let spec = ClusterSpec {
        configure: |config| config.limits.connection_age_s = 1,
        ..ClusterSpec::new(3, 0)
    };
    let mut cluster = Cluster::start(spec).await;
    let policy = Bucket {
        name: "default".into(),
        write_quorum: 1,
        ..Bucket::default()
    };
    cluster.set_bucket(policy).await;
    cluster.stop_node(2).await;
    let mut context = NO_CONTEXT;
    write(&cluster, 0, "a", "1", &mut context).await;
    let open = || Watch::open(cluster.kv(0), request(Key("a".into())));
    let mut watch = until_ok("a watch", open).await;
    // Six heartbeats outlast the age limit and the grace period before the connection is closed.
    for _ in 0..6 {
        watch.alive = None;
        watch.wait_for_followed(2).await;
    }
    write(&cluster, 0, "a", "2", &mut context).await;
    watch.wait_for_state("a=2").await;
    cluster.start_node(2).await;
    assert_eq!(watch.wait_for_end().await.1, "WATCH_AGAIN");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_on_an_isolated_node_ends_without_an_age_limit() {
    let spec = ClusterSpec {
        configure: |config| config.limits.connection_age_s = 0,
        ..ClusterSpec::new(3, 0)
    };
    let mut cluster = Cluster::start(spec).await;
    // With R = 1, the watch can start after the peers have stopped.
    let policy = Bucket {
        name: "default".into(),
        read_quorum: 1,
        ..Bucket::default()
    };
    cluster.set_bucket(policy).await;
    write(&cluster, 0, "a", "1", &mut Bytes::new()).await;
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    let open = || Watch::open(cluster.kv(0), request(Key("a".into())));
    let watch = until_ok("a watch", open).await;
    assert_eq!(watch.alive.unwrap().followed, 1);
    assert_eq!(watch.wait_for_end().await.1, "WATCH_AGAIN");
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_share_reads_and_do_not_use_request_slots() {
    let spec = ClusterSpec {
        configure: |config| {
            fast(config);
            config.limits.requests_in_flight_max = 4;
        },
        ..ClusterSpec::new(3, 0)
    };
    let cluster = Cluster::start(spec).await;
    let mut context = cluster.put_ok(0, put("flag", "0", &NO_CONTEXT)).await.context;
    let kv = cluster.kv(0);
    let open = |_| async {
        Watch::open(kv.clone(), request(Prefix("f".into())))
            .await
            .unwrap()
    };
    let mut watches = join_all((0..1000).map(open)).await;
    assert_eq!(cluster.metric(0, "dynamo_watches", "").await, 1000);
    for value in 1..=5 {
        context = cluster
            .put_ok(0, put("flag", &value.to_string(), &context))
            .await
            .context;
        let expected = format!("flag={value}");
        join_all(watches.iter_mut().map(|watch| watch.wait_for_state(&expected))).await;
    }
    let reads = cluster.metric_sum("dynamo_watch_reads_total", "").await;
    assert!(
        (6..=10).contains(&reads),
        "{reads} reads for one key and five changes"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_watcher_skips_intermediate_values_and_does_not_block_shutdown() {
    let spec = ClusterSpec {
        configure: |config| config.shutdown_grace_s = 60,
        ..ClusterSpec::new(1, 0).with_factor(1)
    };
    let mut cluster = Cluster::start(spec).await;
    let mut slow = Watch::open_at(&cluster, 0, Key("big".into())).await;
    let _stuck = Watch::open_at(&cluster, 0, Key("big".into())).await;
    let small = v1::WatchRequest {
        reply_bytes_max: 1000,
        ..request(Key("big".into()))
    };
    let mut small = Watch::open(cluster.kv(0), small).await.unwrap();
    let mut context = Bytes::new();
    for count in 1..=20 {
        write(&cluster, 0, "big", &"x".repeat(500_000), &mut context).await;
        small.until(|watch| watch.changes.len() == count).await.unwrap();
    }
    assert_eq!(small.entries["big"].found.as_ref().unwrap().left_out, 1);
    // The latest value, and one unread event for each of the two stalled watchers.
    assert!(cluster.metric(0, "dynamo_watches_bytes", "").await < 1_600_000);
    write(&cluster, 0, "big", "last", &mut context).await;
    slow.wait_for_state("big=last").await;
    assert!(slow.changes.len() < 15, "{}", slow.changes.len());
    let start_time = Instant::now();
    cluster.stop_node(0).await;
    assert!(start_time.elapsed() < Duration::from_secs(40));
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_are_limited_by_connection_age_and_memory_budget() {
    let spec = ClusterSpec {
        configure: |config| config.limits.connection_age_s = 1,
        ..ClusterSpec::new(1, 0).with_factor(1)
    };
    let cluster = Cluster::start(spec).await;
    let aged = Watch::open_at(&cluster, 0, Key("a".into())).await;
    assert_eq!(
        aged.wait_for_end().await,
        (Code::Unavailable, "WATCH_AGAIN".to_owned())
    );

    let cluster = Cluster::start(ClusterSpec::new(1, 0).with_factor(1)).await;
    // Each watched prefix has its own snapshot, so 10 MB of values is enough to exhaust the memory budget.
    let (name, value) = ("k".repeat(20), "x".repeat(1_000_000));
    for number in 0..10 {
        cluster
            .put_ok(0, put(&format!("{name}{number}"), &value, &NO_CONTEXT))
            .await;
    }
    let mut open = Vec::new();
    let error = loop {
        let prefix = v1::WatchRequest {
            reply_bytes_max: 1000,
            ..request(Prefix(name[..open.len()].to_owned().into()))
        };
        match Watch::open(cluster.kv(0), prefix).await {
            Ok(watch) => open.push(watch),
            Err(error) => break error,
        }
    };
    assert_eq!(
        reason_of(&error),
        (Code::ResourceExhausted, "WATCH_TOO_LARGE".to_owned())
    );
    assert_eq!(open.len(), 13);
    Watch::open_at(&cluster, 0, Key(format!("{name}0").into())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_watches_that_start_together_share_their_scans() {
    const USERS: u64 = 200;
    let spec = ClusterSpec {
        partitions: 256,
        ..ClusterSpec::new(3, 0)
    };
    let cluster = &Cluster::start(spec).await;
    let write = |user| async move {
        cluster
            .put_ok(0, put(&format!("user{user}/a"), "x", &NO_CONTEXT))
            .await;
    };
    stream::iter(0..USERS).for_each_concurrent(4, write).await;
    let kv = &cluster.kv(0);
    let open = |prefix: String| async {
        Watch::open(kv.clone(), request(Prefix(prefix.into())))
            .await
            .unwrap()
    };
    let prefixes = (0..USERS).map(|user| format!("user{user}/"));
    let mut watches = join_all(prefixes.chain(["user19".to_owned()]).map(open)).await;
    assert_eq!(
        watches.pop().unwrap().entries.len(),
        11,
        "a prefix that covers others"
    );
    for (user, watch) in watches.iter().enumerate() {
        assert_eq!(watch.render(), format!("user{user}/a=x"));
    }
    // Without sharing, each watch takes two scans.
    let scans = cluster.metric_sum("dynamo_listing_scans_total", "").await;
    assert!((2..USERS).contains(&scans), "{scans} scans");
}
