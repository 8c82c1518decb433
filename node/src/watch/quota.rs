//! Keeps the watched keys and values within the memory budget. The rules are in [`dynamo_core::watch`].

use std::sync::Arc;

use dynamo_core::watch::{TopicQuota, TopicSize, eviction_victim};

use super::{Watches, feed::Feed, topic::Topic, watch_again};
use crate::{
    failure::{Failure, Reason},
    memory::{ByteCharge, metrics::WatchLimit},
};

/// The memory used by the cached keys and values of one watched key or prefix.
pub(super) struct TopicUsage {
    charge: ByteCharge,
    growth: ByteCharge,
    size: TopicSize,
}

impl TopicUsage {
    pub(super) fn new(watches: &Watches, has_headroom: bool) -> Self {
        Self {
            charge: watches.values.charge(0),
            growth: watches.growth.charge(0),
            size: TopicSize::new(has_headroom),
        }
    }

    /// Marks the watched key or prefix as fully loaded. From now on it is evicted for lack of memory only if
    /// its own values grow, not to make room for other watches.
    pub(super) fn establish(&mut self) {
        self.size.establish();
    }
}

impl Watches {
    /// Counts the fixed memory of a new watcher, or of a newly watched key or prefix, against the watch
    /// memory budget until the result is dropped.
    ///
    /// # Errors
    /// `OVERLOADED` if the budget for new watches is spent.
    pub(super) fn charge_overhead(&self, bytes: usize, has_headroom: bool) -> Result<ByteCharge, Failure> {
        let charge = self.values.charge(bytes);
        if self.fits(TopicSize::new(has_headroom)) {
            return Ok(charge);
        }
        self.coordinator.memory.metrics.on_watch_limit(WatchLimit::Memory);
        let message = format!(
            "cannot start the watch: other watches fill this node's budget of {} MiB; retry later or at \
             another node",
            self.quota.bytes() >> 20
        );
        Err(Failure::new(Reason::Overloaded, message))
    }

    /// Records that the cached values of a watched key or prefix now take `bytes`. Returns true if that
    /// topic, or all watches together, exceed their memory limit.
    pub(super) fn resize(&self, topic: &Topic, bytes: usize) -> bool {
        let mut usage = topic.usage.lock();
        usage.charge.resize(bytes);
        let total = self.values.get();
        usage.size.resize(bytes, total, self.quota);
        let size = usage.size;
        usage.growth.resize(size.excess());
        total > self.quota.bytes() || !self.fits(size)
    }

    fn fits(&self, size: TopicSize) -> bool {
        let total = size.competing_bytes(self.values.get(), self.growth.get(), self.quota);
        size.fits(total, self.quota)
    }

    /// Ends topics (watched keys or prefixes) until the watches fit their memory budget again, after `topic`
    /// has grown. The caller must not hold the lock on any topic's `snapshot`.
    pub(super) fn enforce_quota(&self, feed: &Feed, topic: &Topic) {
        let size = topic.usage.lock().size;
        if !self.fits(size) {
            let limit = if size.is_established() {
                WatchLimit::Growth
            } else {
                WatchLimit::Memory
            };
            self.coordinator.memory.metrics.on_watch_limit(limit);
            self.end_topic(feed, topic, Some(too_large(self.quota, size.bytes())));
        }
        while self.values.get() > self.quota.bytes() {
            let mut topics = Vec::new();
            for (feed, _) in self.feeds.lock().values() {
                let pair = |topic: &Arc<Topic>| (Arc::clone(feed), Arc::clone(topic));
                topics.extend(feed.topics.lock().iter().map(pair));
            }
            topics.sort_by_key(|(_, topic)| topic.sequence);
            let sizes: Vec<_> = topics.iter().map(|(_, topic)| topic.usage.lock().size).collect();
            let Some((feed, topic)) = eviction_victim(&sizes, self.quota).map(|index| &topics[index]) else {
                return;
            };
            self.coordinator.memory.metrics.on_watch_limit(WatchLimit::Growth);
            let reason = "the watched values have grown while this node's memory for watches is full";
            self.end_topic(feed, topic, Some(watch_again(reason)));
        }
    }
}

/// Returns the `WATCH_TOO_LARGE` error for a watch that needs at least `bytes` and does not fit the node's
/// memory budget for watches.
pub(super) fn too_large(quota: TopicQuota, bytes: usize) -> Failure {
    let message = format!(
        "the watch needs at least {} KiB, which with the other watches on this node exceeds the limit of {} \
         MiB; watch a longer prefix, use another node, or raise the node's memory limit",
        bytes >> 10,
        quota.admission_limit(bytes) >> 20
    );
    Failure::new(Reason::WatchTooLarge, message)
}
