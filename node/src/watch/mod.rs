//! Watches. `docs/watches.md` says what they promise.
//!
//! ```text
//!   on every member                on the node that a client watches at
//!
//!   writers ─▶ journal ◀─ asks ─── feed, one for each bucket: which keys have changed?
//!                                    ▼
//!              replica ◀─ reads ── topic, one for each key or prefix ─▶ picture ◀─ watcher, one for each client
//! ```
//!
//! Nothing here runs, and writes note nothing, while nobody watches.

mod feed;

mod journal;

mod picture;

mod topic;

mod watcher;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use dynamo_proto::peer::{ChangesRequest, ChangesResponse};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

pub(crate) use self::watcher::open;
use self::{
    feed::{Feed, RunningFeed},
    journal::Journal,
    picture::DisplayRules,
    topic::{Topic, TopicUpdater},
};
use crate::{
    failure::{Failure, Reason, not_ready},
    node::Node,
    storage::writer::Follower,
};

/// Watches on one node.
const WATCHERS_MAX: usize = 10_000;
/// Buckets that are watched at one node. Each keeps a call open to every member.
const BUCKETS_MAX: usize = 256;
/// Of all pictures together.
const BYTES_MAX: usize = 192 << 20;
/// A picture larger than this leaves [`RESERVED_BYTES`] to the small ones.
const SMALL_BYTES: usize = 2 << 20;
const RESERVED_BYTES: usize = 64 << 20;
/// Reads and listings that all topics have under way.
const READS_MAX: usize = 128;
const LISTINGS_MAX: usize = 8;
/// How often feeds and topics look at the ring, the policy and the clock.
const TICK: Duration = Duration::from_secs(1);

#[derive(Clone)]
enum WatchTarget {
    Key(Bytes),
    Prefix(Bytes),
}

/// The watches of one node, and what it notes for those of others.
pub(crate) struct Watches {
    journal: Arc<Journal>,
    feeds: Mutex<BTreeMap<String, RunningFeed>>,
    places: Arc<Semaphore>,
    reads: Semaphore,
    listings: Semaphore,
    bytes: AtomicUsize,
}

/// Keeps a topic alive.
struct Subscription {
    feed: Arc<Feed>,
    topic: Arc<Topic>,
    told: watch::Receiver<Option<Failure>>,
}

impl Watches {
    pub(crate) fn new() -> Self {
        Self {
            journal: Arc::default(),
            feeds: Mutex::default(),
            places: Arc::new(Semaphore::new(WATCHERS_MAX)),
            reads: Semaphore::new(READS_MAX),
            listings: Semaphore::new(LISTINGS_MAX),
            bytes: AtomicUsize::new(0),
        }
    }

    /// For the writers of data and of hints.
    pub(crate) fn follower(&self) -> Arc<dyn Follower> {
        Arc::clone(&self.journal) as _
    }

    pub(crate) fn watchers(&self) -> usize {
        WATCHERS_MAX - self.places.available_permits()
    }

    /// Of all pictures.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    fn join(
        &self,
        node: &Arc<Node>,
        lens: DisplayRules,
        what: &WatchTarget,
    ) -> Result<Subscription, Failure> {
        let mut feeds = self.feeds.lock();
        if feeds.len() >= BUCKETS_MAX && !feeds.contains_key(&lens.bucket) {
            let message = format!("{BUCKETS_MAX} buckets are watched here; try another node, or later");
            return Err(Failure::new(Reason::Overloaded, message));
        }
        let (feed, _) = feeds
            .entry(lens.bucket.clone())
            .or_insert_with(|| Feed::start(node, &lens.bucket));
        let mut topics = feed.topics.lock();
        let (like, name) = topics.like(what);
        let topic = like.entry(name.clone()).or_insert_with(|| {
            let topic = Topic::new(what.clone(), lens);
            let keeper = TopicUpdater {
                node: Arc::clone(node),
                feed: Arc::clone(feed),
                topic: Arc::clone(&topic),
            };
            tokio::spawn(keeper.run());
            topic
        });
        Ok(Subscription {
            feed: Arc::clone(feed),
            topic: Arc::clone(topic),
            told: topic.told.subscribe(),
        })
    }

    /// Ends a topic, and its feed if it was the last. Without a reason only if nobody watches it. True if it
    /// has ended.
    fn end(&self, feed: &Feed, topic: &Topic, why: Option<Failure>) -> bool {
        let mut feeds = self.feeds.lock();
        if topic.told.borrow().is_some() {
            return true;
        }
        if why.is_none() && topic.told.receiver_count() > 0 {
            return false;
        }
        topic
            .told
            .send_replace(Some(why.unwrap_or_else(|| again("nobody watches this"))));
        let mut topics = feed.topics.lock();
        let (like, name) = topics.like(&topic.what);
        like.remove(name);
        if topics.is_empty() {
            feeds.remove(&feed.bucket);
        }
        true
    }

    /// A picture has changed its size.
    fn resize(&self, before: usize, now: usize) {
        self.bytes.fetch_add(now.wrapping_sub(before), Relaxed);
    }

    /// Whether a picture of the given size, which is counted already, may stay.
    fn has_room(&self, bytes: usize) -> Result<(), Failure> {
        let most = BYTES_MAX - if bytes > SMALL_BYTES { RESERVED_BYTES } else { 0 };
        if self.bytes() <= most {
            return Ok(());
        }
        let message = format!(
            "the keys and values that are watched at this node take more than {} MiB; watch a longer prefix",
            most >> 20
        );
        Err(Failure::new(Reason::WatchTooLarge, message))
    }
}

/// Serves the feed of a member.
pub(crate) async fn changes(node: &Node, request: ChangesRequest) -> Result<ChangesResponse, Failure> {
    let stops = node.process.stopping();
    let changes = stops.run_until_cancelled(node.watches.journal.changes(request));
    changes.await.ok_or_else(|| not_ready("it stops"))
}

fn again(why: &str) -> Failure {
    Failure::new(Reason::WatchAgain, format!("{why}; watch again, at any node"))
}
