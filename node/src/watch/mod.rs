//! Watches on keys and prefixes. `docs/watches.md` documents their guarantees.
//!
//! ```text
//!   on every member                 on the node that serves the watch
//!
//!   writers ─▶ journal ◀─ polls ─── feed (one per bucket): collects changed keys
//!                                     ▼
//!              replica ◀─ reads ─── topic (one per key or prefix) ─▶ snapshot ◀─ watcher (one per client)
//! ```
//!
//! A snapshot holds a topic's keys and values in memory, and is shared by its watchers. While there are no
//! watches, no task runs and writes are not journaled.

mod feed;

mod journal;

mod snapshot;

mod quota;

mod scan;

mod slots;

mod topic;

mod watcher;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use dynamo_core::watch::TopicQuota;
use dynamo_proto::peer::{ChangesRequest, ChangesResponse};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use self::{
    feed::{Feed, RunningFeed},
    slots::WatchSlots,
    snapshot::DisplayRules,
    topic::{Topic, TopicUpdater},
};
use crate::{
    cluster::Cluster,
    coordinator::Coordinator,
    failure::{Failure, Reason, not_ready},
    memory::{ByteCounter, SendPool, metrics::WatchLimit},
    replica::LocalReplica,
    security::Security,
};

pub(crate) use self::journal::Journal;

pub(crate) use self::watcher::{EncodedEvents, EventEncoding, open};

/// The maximum number of watched buckets per node. Each keeps a long poll open to every member.
const BUCKETS_MAX: usize = 256;
/// The number of further buckets that are available to [each tenant's first watches](slots).
const BUCKETS_HEADROOM: usize = 64;
/// The estimated fixed memory of a topic (a watched key or prefix): its task and state, without its cached
/// keys and values.
const TOPIC_BYTES: usize = 6 << 10;
/// The lower and upper bound of the concurrency limit for the key reads of all watches on a node. The limit
/// itself depends on the memory budget.
const READS_MIN: usize = 8;
const READS_MAX: usize = 128;
/// The maximum number of concurrent key listings for prefix watches, across all buckets. Further listings
/// wait.
const LISTINGS_MAX: usize = 8;
/// The interval at which the tasks that serve watches check for changes of the ring and the bucket policy,
/// and for expired values.
const TICK: Duration = Duration::from_secs(1);

#[derive(Clone)]
enum WatchTarget {
    Key(Bytes),
    Prefix(Bytes),
}

impl WatchTarget {
    fn name(&self) -> &Bytes {
        let (Self::Key(name) | Self::Prefix(name)) = self;
        name
    }
}

/// The watches that this node serves, and its change journal, which the feeds of all nodes poll.
pub(crate) struct Watches {
    journal: Arc<Journal>,
    coordinator: Arc<Coordinator>,
    replica: Arc<LocalReplica>,
    cluster: Arc<Cluster>,
    security: Arc<Security>,
    feeds: Mutex<BTreeMap<String, RunningFeed>>,
    slots: WatchSlots,
    reads: Semaphore,
    listings: Semaphore,
    quota: TopicQuota,
    /// The bytes in use for cached watched keys and values, plus the fixed overhead of each watch.
    values: ByteCounter,
    /// The part of `values` by which topics have grown into the reserve.
    growth: ByteCounter,
    /// The memory budget for encoded watch events that clients have not read yet.
    events: Arc<SendPool>,
    /// The bytes in use for watched keys that have changed and whose new values are not fetched yet.
    backlog: ByteCounter,
    backlog_max: usize,
    next_topic: AtomicU64,
}

/// One client's handle to a topic (a watched key or prefix), which all its watchers share. The topic ends
/// when its last subscription is dropped.
struct Subscription {
    feed: Arc<Feed>,
    topic: Arc<Topic>,
    updates: watch::Receiver<Option<Failure>>,
}

impl Watches {
    pub(crate) fn new(coordinator: Arc<Coordinator>, security: Arc<Security>, journal: Arc<Journal>) -> Self {
        let (budget, value_bytes_max) = (
            coordinator.memory.budget,
            coordinator.config.limits.value_bytes_max,
        );
        let reads = (budget.watch_values / value_bytes_max.max(1)).clamp(READS_MIN, READS_MAX);
        Self {
            journal,
            feeds: Mutex::default(),
            slots: WatchSlots::default(),
            reads: Semaphore::new(reads),
            listings: Semaphore::new(LISTINGS_MAX),
            quota: TopicQuota::new(budget.watch_values),
            values: ByteCounter::default(),
            growth: ByteCounter::default(),
            events: SendPool::new(budget.watch_events, coordinator.memory.metrics.evictions.clone()),
            backlog: ByteCounter::default(),
            backlog_max: budget.watch_backlog,
            next_topic: AtomicU64::new(0),
            cluster: Arc::clone(&coordinator.cluster),
            replica: Arc::clone(&coordinator.replica),
            coordinator,
            security,
        }
    }

    pub(crate) fn watchers(&self) -> usize {
        self.slots.used()
    }

    pub(crate) fn buckets(&self) -> usize {
        self.feeds.lock().len()
    }

    /// Returns the memory held for this node's watches. The journal is left out: it serves all nodes.
    pub(crate) fn bytes(&self) -> usize {
        self.values.get() + self.events.used() + self.backlog.get()
    }

    /// Returns the bytes that watches use of each of their memory budgets, with the budget's label in
    /// metrics.
    pub(crate) fn usage(&self) -> [(&'static str, usize); 4] {
        [
            ("watch_values", self.values.get()),
            ("watch_events", self.events.used()),
            ("watch_journal", self.journal.bytes()),
            ("watch_backlog", self.backlog.get()),
        ]
    }

    fn subscribe(
        self: &Arc<Self>,
        rules: DisplayRules,
        target: &WatchTarget,
        has_headroom: bool,
    ) -> Result<Subscription, Failure> {
        let mut feeds = self.feeds.lock();
        let buckets_max = BUCKETS_MAX + usize::from(has_headroom) * BUCKETS_HEADROOM;
        if feeds.len() >= buckets_max && !feeds.contains_key(&rules.bucket) {
            self.coordinator
                .memory
                .metrics
                .on_watch_limit(WatchLimit::Buckets);
            let message = format!(
                "cannot start the watch: this node's limit of {buckets_max} watched buckets is reached; \
                 retry later or at another node"
            );
            return Err(Failure::new(Reason::Overloaded, message));
        }
        // The charge is released if the topic already exists.
        let overhead = self.charge_overhead(TOPIC_BYTES + target.name().len(), has_headroom)?;
        let (feed, _) = feeds
            .entry(rules.bucket.clone())
            .or_insert_with(|| Feed::start(self, &rules.bucket));
        let mut topics = feed.topics.lock();
        let (map, name) = topics.map_for(target);
        let topic = map.entry(name.clone()).or_insert_with(|| {
            let sequence = self.next_topic.fetch_add(1, Relaxed);
            let topic = Topic::new(self, target.clone(), rules, sequence, has_headroom);
            let updater = TopicUpdater {
                watches: Arc::clone(self),
                feed: Arc::clone(feed),
                topic: Arc::clone(&topic),
                _overhead: overhead,
            };
            tokio::spawn(updater.run());
            topic
        });
        Ok(Subscription {
            feed: Arc::clone(feed),
            topic: Arc::clone(topic),
            updates: topic.updates.subscribe(),
        })
    }

    /// Ends a topic (a watched key or prefix), frees its cached values, and fails its watchers with `cause`.
    /// If `cause` is `None`, the topic ends only if it has no watchers. The bucket's feed stops polling with
    /// its last topic. Returns true if the topic has ended.
    fn end_topic(&self, feed: &Feed, topic: &Topic, cause: Option<Failure>) -> bool {
        let mut feeds = self.feeds.lock();
        if topic.has_ended() {
            return true;
        }
        if cause.is_none() && topic.updates.receiver_count() > 0 {
            return false;
        }
        topic.updates.send_replace(Some(
            cause.unwrap_or_else(|| watch_again("the key or prefix is no longer watched")),
        ));
        let mut topics = feed.topics.lock();
        let (map, name) = topics.map_for(&topic.target);
        map.remove(name);
        if topics.is_empty() {
            feeds.remove(&feed.bucket);
        }
        drop((topics, feeds));
        topic.clear(self);
        true
    }
}

/// Returns the keys that changed on this node since the request's cursor, to a member that serves watches.
/// Waits up to `wait_ms` if there are none (a long poll).
pub(crate) async fn changes(watches: &Watches, request: ChangesRequest) -> Result<ChangesResponse, Failure> {
    let shutdown = watches.cluster.process.stopping();
    let changes = shutdown.run_until_cancelled(watches.journal.changes(request));
    changes.await.ok_or_else(|| not_ready("it is shutting down"))
}

fn watch_again(cause: &str) -> Failure {
    Failure::new(Reason::WatchAgain, format!("{cause}; watch again, at any node"))
}
