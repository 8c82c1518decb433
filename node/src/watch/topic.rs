//! A topic (a watched key or prefix), and the task that keeps its snapshot up to date for all its watchers.

use std::{collections::BTreeMap, mem::take, sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    coordinator::GetResult,
    mutant,
    quorum::{QuorumOverrides, ReplicaCount},
    types::MemberId,
    version::{KeyState, Seen},
};
use dynamo_proto::peer::ChangedKey;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use super::{
    TICK, WatchTarget, Watches,
    feed::Feed,
    quota::TopicUsage,
    snapshot::{DisplayRules, TopicSnapshot},
};
use crate::{
    coordinator::read::{
        self,
        get::{self, Query, ReadFanout},
    },
    deadline::Deadline,
    failure::{Failure, not_ready},
    memory::{ByteCharge, metrics::WatchLimit},
    messages::convert,
};

/// The maximum number of concurrent key reads for one watched key or prefix.
const READS_MAX: usize = 32;
/// The estimated memory of a watched key that is queued to be read after a change, excluding the key's bytes.
const CHANGE_BYTES: usize = 400;
/// Limits each watched key or prefix to 1/64 of the node's budget for queued changes once that budget is half
/// full, so that one busy watch cannot crowd out the others.
const BACKLOG_SHARE_DIVISOR: usize = 64;
/// A watch's snapshot keeps deleted keys this long, unless memory is short, so that lagging watchers still
/// receive the delete.
const DELETED_RETENTION: Duration = Duration::from_secs(30);
/// After waking its watchers, a topic pauses this long per watcher. Changes during the pause are coalesced,
/// so that a hot key with many watchers leaves CPU time for writes.
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(500);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// After a watch has compared all its cached keys with the store, the next comparison waits for this multiple
/// of that comparison's duration.
const COMPARE_PAUSE_FACTOR: u32 = 4;

type Waiter = oneshot::Sender<Result<(), Failure>>;

pub(super) struct Topic {
    pub(super) target: WatchTarget,
    /// The creation order of this topic (a watched key or prefix): newer topics have higher numbers. Used to
    /// choose which topic to end when memory is short.
    pub(super) sequence: u64,
    pub(super) snapshot: Mutex<TopicSnapshot>,
    pub(super) usage: Mutex<TopicUsage>,
    /// Wakes the watchers. Once the topic has ended, holds the error that ended it.
    pub(super) updates: watch::Sender<Option<Failure>>,
    pending: Mutex<PendingChanges>,
    read_wakeup: Notify,
    compare_wakeup: Notify,
    notify_wakeup: Notify,
}

#[derive(Default)]
struct PendingChanges {
    /// For each changed key, the members that reported the change and the digest of each member's record.
    changed: BTreeMap<Bytes, BTreeMap<MemberId, u64>>,
    /// Counts the memory of the queued keys in `changed` against the node's budget for pending watch changes.
    charge: Option<ByteCharge>,
    /// True if change notifications may have been missed, so that all watched keys must be compared with the
    /// store.
    has_gap: bool,
    /// New watchers that are waiting for the snapshot to be up to date. Once any pending comparison of all
    /// keys with the store has finished, they move to `read_waiters` to wait for the queued reads.
    compare_waiters: Vec<Waiter>,
    read_waiters: Vec<Waiter>,
    /// Resumed watchers that are waiting for the queued reads, because a failed read leaves a gap. They then
    /// move to `strict_waiters`, where any gap is closed with a strict quorum.
    resume_waiters: Vec<Waiter>,
    strict_waiters: Vec<Waiter>,
}

/// The replicas that must respond to a read of a watched key.
#[derive(Clone, Copy)]
enum WatchQuorum {
    /// The bucket's read quorum, which may be sloppy.
    Bucket,
    /// At least N - W + 1 primaries, which overlap every write that was acknowledged without a fallback.
    Strict,
    AllPrimaries,
}

impl Topic {
    pub(super) fn new(
        watches: &Watches,
        target: WatchTarget,
        rules: DisplayRules,
        sequence: u64,
        has_headroom: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            target,
            sequence,
            usage: Mutex::new(TopicUsage::new(watches, has_headroom)),
            snapshot: Mutex::new(TopicSnapshot::new(rules)),
            updates: watch::Sender::new(None),
            pending: Mutex::new(PendingChanges {
                has_gap: true,
                ..PendingChanges::default()
            }),
            read_wakeup: Notify::new(),
            compare_wakeup: Notify::new(),
            notify_wakeup: Notify::new(),
        })
    }

    /// Queues a watched key that `member` reported as changed, so that its new value is read. If the queue's
    /// memory budget is full, schedules a comparison of all watched keys with the store instead.
    pub(super) fn on_change(&self, watches: &Watches, member: &MemberId, change: &ChangedKey) {
        let Watches {
            backlog, backlog_max, ..
        } = watches;
        let pending = &mut *self.pending.lock();
        if !pending.changed.contains_key(&change.key) {
            let charge = pending.charge.get_or_insert_with(|| backlog.charge(0));
            let is_large = charge.bytes() > backlog_max / BACKLOG_SHARE_DIVISOR;
            if backlog.get() > if is_large { backlog_max / 2 } else { *backlog_max } {
                if !std::mem::replace(&mut pending.has_gap, true) {
                    watches
                        .coordinator
                        .memory
                        .metrics
                        .on_watch_limit(WatchLimit::Backlog);
                }
                return;
            }
            charge.resize(charge.bytes() + change.key.len() + CHANGE_BYTES);
        }
        // A slice would keep the member's whole response alive.
        let members = pending
            .changed
            .entry(Bytes::copy_from_slice(&change.key))
            .or_default();
        members.insert(member.clone(), change.digest);
        self.read_wakeup.notify_one();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.updates.borrow().is_some()
    }

    /// Frees the cached values and queued changes of a topic (a watched key or prefix) that has ended, and
    /// stops its task. Stalled watchers may keep the topic itself alive.
    pub(super) fn clear(&self, watches: &Watches) {
        let mut snapshot = self.snapshot.lock();
        *snapshot = TopicSnapshot::new(snapshot.rules.clone());
        watches.resize(self, 0);
        drop(snapshot);
        let pending = &mut *self.pending.lock();
        (pending.changed, pending.charge) = (BTreeMap::new(), None);
        self.notify_wakeup.notify_one();
    }

    pub(super) fn on_gap(&self) {
        mutant!("WatchIgnoresGaps", return);
        self.pending.lock().has_gap = true;
    }

    /// Returns a receiver that completes once the watch's cached values include every change that members
    /// have reported so far. If `is_resumed`, the values are also at least as new as a strict quorum read.
    pub(super) fn catch_up(&self, is_resumed: bool) -> oneshot::Receiver<Result<(), Failure>> {
        let (waiter, receiver) = oneshot::channel();
        if is_resumed {
            self.pending.lock().resume_waiters.push(waiter);
            self.read_wakeup.notify_one();
        } else {
            self.pending.lock().compare_waiters.push(waiter);
            self.compare_wakeup.notify_one();
        }
        receiver
    }
}

/// The task that keeps the cached values of one watched key or prefix up to date, and wakes its watchers.
pub(super) struct TopicUpdater {
    pub(super) watches: Arc<Watches>,
    pub(super) feed: Arc<Feed>,
    pub(super) topic: Arc<Topic>,
    pub(super) _overhead: ByteCharge,
}

/// The watched keys whose cached record has a write that a quorum read did not return, each with the dots
/// that the read lacked. The write may not have been replicated yet, or may have been lost.
type UnconfirmedKeys = BTreeMap<Bytes, Seen>;

impl TopicUpdater {
    /// Keeps the watched values up to date until the last watcher is gone or the topic is ended by an error
    /// or a shutdown.
    pub(super) async fn run(self) {
        let (watches, clients_closing) = (&self.watches, self.watches.cluster.process.clients_closing());
        let unwatched = async {
            loop {
                self.topic.updates.closed().await;
                if watches.end_topic(&self.feed, &self.topic, None) {
                    return;
                }
            }
        };
        tokio::select! {
            () = unwatched => {}
            () = self.read_changes() => {}
            () = self.compare_when_due() => {}
            () = self.notify_watchers() => {}
            () = clients_closing.cancelled() => {
                watches.end_topic(&self.feed, &self.topic, Some(not_ready("it is shutting down or leaving the ring")));
            }
        }
    }

    /// Modifies the snapshot, then enforces the node's memory budget for snapshots.
    fn update_snapshot<T>(&self, change: impl FnOnce(&mut TopicSnapshot) -> T) -> T {
        let (watches, topic) = (&self.watches, &self.topic);
        let mut snapshot = topic.snapshot.lock();
        let (bytes, last) = (snapshot.bytes, snapshot.last_sequence);
        let result = change(&mut snapshot);
        if snapshot.last_sequence != last {
            topic.notify_wakeup.notify_one();
        }
        if topic.has_ended() {
            drop(snapshot);
            topic.clear(watches);
        } else if watches.resize(topic, snapshot.bytes) && snapshot.bytes > bytes {
            snapshot.purge_deleted(last);
            watches.resize(topic, snapshot.bytes);
            drop(snapshot);
            watches.enforce_quota(&self.feed, topic);
        }
        result
    }

    /// Wakes the watchers after changes, and applies TTL expiry to the snapshot. Returns when the topic has
    /// ended.
    async fn notify_watchers(&self) {
        let (mut notified_sequence, mut last_purge) = (0, (Instant::now(), 0));
        while !self.topic.has_ended() {
            let conflict = self.watches.cluster.bucket(&self.feed.bucket).conflict;
            if self.topic.snapshot.lock().rules.conflict != conflict {
                // The new rule can reveal values of keys that the snapshot has purged as deleted.
                self.topic.on_gap();
            }
            let (last, expiry_ms) = self.update_snapshot(|snapshot| {
                snapshot.refresh(conflict, self.watches.cluster.clock.expired_until_ms());
                if last_purge.0.elapsed() >= DELETED_RETENTION {
                    snapshot.purge_deleted(last_purge.1);
                    last_purge = (Instant::now(), snapshot.last_sequence);
                }
                (snapshot.last_sequence, snapshot.next_expiry())
            });
            if std::mem::replace(&mut notified_sequence, last) != last {
                self.topic.updates.send_modify(|_| ());
                sleep(PAUSE_MAX.min(PAUSE_PER_WATCHER * self.topic.updates.receiver_count() as u32)).await;
            }
            let expires_in = expiry_ms.map(|at_ms| {
                Duration::from_millis(at_ms.saturating_sub(self.watches.cluster.clock.expired_until_ms()))
            });
            let wait = expires_in.unwrap_or(TICK).min(clock::until_next_tick(TICK));
            let _ = timeout(wait, self.topic.notify_wakeup.notified()).await;
        }
    }

    async fn read_changes(&self) {
        loop {
            self.topic.read_wakeup.notified().await;
            let (changed, _charge, waiters, resumed) = {
                let pending = &mut *self.topic.pending.lock();
                (
                    take(&mut pending.changed),
                    pending.charge.take(),
                    take(&mut pending.read_waiters),
                    take(&mut pending.resume_waiters),
                )
            };
            let read = |(key, members)| async move {
                if self.read_change(key, members).await.is_none() {
                    self.topic.on_gap();
                }
            };
            stream::iter(changed).for_each_concurrent(READS_MAX, read).await;
            if !resumed.is_empty() {
                self.topic.pending.lock().strict_waiters.extend(resumed);
                self.topic.compare_wakeup.notify_one();
            }
            for waiter in waiters {
                self.topic.usage.lock().establish();
                let _ = waiter.send(Ok(()));
            }
        }
    }

    /// Reads a key from the members that reported its change, because other replicas may not have the change
    /// yet, and a quorum may be unavailable during a network partition. Returns `None` if any of these reads
    /// fails.
    async fn read_change(&self, key: Bytes, members: BTreeMap<MemberId, u64>) -> Option<()> {
        let current = || self.topic.snapshot.lock().get(&key);
        let has_digest = |digest: &u64| current().is_some_and(|entry| entry.record_digest == *digest);
        let deleted = current().filter(|entry| !entry.has_value());
        let is_concurrent_with_delete = |read: &KeyState| {
            let cached = deleted.as_ref().map(|entry| entry.state());
            cached.is_some_and(|cached| {
                !cached.seen().descends(read.seen()) && !read.seen().descends(cached.seen())
            })
        };
        // Do a quorum read first, because a lagging replica may have just received a value that was deleted
        // long ago.
        let mut quorum_read = None;
        if !members.values().all(has_digest) && !current().is_some_and(|entry| entry.has_value()) {
            let quorum = if self.has_coverage() {
                WatchQuorum::Strict
            } else {
                WatchQuorum::Bucket
            };
            quorum_read = self.read_quorum(&key, quorum).await.ok();
        }
        if let Some(state) = &quorum_read {
            self.merge_quorum_read(&key, state);
        }
        let mut outcome = Some(());
        for (member, _) in members.iter().filter(|(_, digest)| !has_digest(digest)) {
            match self.read_from(member, &key).await {
                Some(state) => {
                    let is_confirmed = self.update_snapshot(|snapshot| {
                        let now_ms = self.watches.cluster.clock.expired_until_ms();
                        snapshot.advance(&key, &state, quorum_read.as_ref(), now_ms)
                    });
                    // If the replicas have collected the cached tombstone, only a comparison removes it.
                    if !is_confirmed && is_concurrent_with_delete(&state) {
                        self.topic.on_gap();
                    }
                }
                None => outcome = None,
            }
        }
        outcome
    }

    /// Compares all keys of the topic with the store: initially, after a journal gap, and periodically while
    /// the feed follows too few replicas to see every write.
    async fn compare_when_due(&self) {
        let topic = &self.topic;
        let (mut unconfirmed, mut unconfirmed_since) = (UnconfirmedKeys::new(), Instant::now());
        // Wait long enough for hinted handoff, because a quorum read does not see hints.
        let confirm_delay =
            Duration::from_millis(3 * self.watches.replica.config.background.hints_interval_ms);
        topic.compare_wakeup.notified().await;
        loop {
            let started = Instant::now();
            let has_coverage = self.has_coverage();
            let (has_gap, mut waiters, mut resumed) = {
                let mut pending = topic.pending.lock();
                (
                    take(&mut pending.has_gap),
                    take(&mut pending.compare_waiters),
                    take(&mut pending.strict_waiters),
                )
            };
            // Only a key's snapshot can come from a sloppy quorum. New watchers may still start from it.
            if !resumed.is_empty()
                && let WatchTarget::Key(key) = &topic.target
                && let Err(failure) = Box::pin(self.get(key, WatchQuorum::Strict)).await
            {
                for waiter in take(&mut resumed) {
                    let _ = waiter.send(Err(failure.clone()));
                }
            }
            waiters.extend(resumed);
            let result = if has_gap || !has_coverage {
                Box::pin(self.compare()).await
            } else {
                Ok(UnconfirmedKeys::new())
            };
            match result {
                Ok(new_keys) => {
                    for (key, missing) in new_keys {
                        if unconfirmed.insert(key, missing.clone()) != Some(missing) {
                            unconfirmed_since = Instant::now();
                        }
                    }
                    if !waiters.is_empty() {
                        topic.pending.lock().read_waiters.extend(waiters);
                        topic.read_wakeup.notify_one();
                    }
                }
                Err(failure) => {
                    topic.on_gap();
                    for waiter in waiters {
                        let _ = waiter.send(Err(failure.clone()));
                    }
                }
            }
            if unconfirmed_since.elapsed() >= confirm_delay {
                Box::pin(self.resolve_unconfirmed(&mut unconfirmed)).await;
                unconfirmed_since = Instant::now();
            }
            let pause = started.elapsed() * COMPARE_PAUSE_FACTOR + clock::until_next_tick(TICK);
            let _ = timeout(pause, topic.compare_wakeup.notified()).await;
        }
    }

    fn has_coverage(&self) -> bool {
        let coverage = self.feed.coverage(&self.watches.replica, &self.topic.target);
        coverage.is_ok_and(|coverage| coverage.is_sufficient)
    }

    async fn compare(&self) -> Result<UnconfirmedKeys, Failure> {
        match &self.topic.target {
            WatchTarget::Key(key) => {
                // Without the tombstone in the snapshot, a stale read would bring the deleted value back.
                let is_purged = {
                    let snapshot = self.topic.snapshot.lock();
                    snapshot.last_sequence > 0 && snapshot.get(key).is_none()
                };
                let quorum = if is_purged {
                    WatchQuorum::Strict
                } else {
                    WatchQuorum::Bucket
                };
                self.get_all(vec![key.clone()], quorum).await
            }
            WatchTarget::Prefix(prefix) => {
                let stale = self.feed.scans.stale_keys(prefix, &self.topic).await?;
                self.get_all(stale.keys, WatchQuorum::Strict).await
            }
        }
    }

    async fn get_all(&self, keys: Vec<Bytes>, quorum: WatchQuorum) -> Result<UnconfirmedKeys, Failure> {
        let gets = stream::iter(keys).map(|key| async move {
            let missing = self.get(&key, quorum).await?;
            Ok::<_, Failure>(missing.map(|missing| (Bytes::copy_from_slice(&key), missing)))
        });
        let unconfirmed: Vec<_> = gets.buffer_unordered(READS_MAX).try_collect().await?;
        Ok(unconfirmed.into_iter().flatten().collect())
    }

    /// Reads the key with a quorum, and [merges](Self::merge_quorum_read) the result.
    async fn get(&self, key: &[u8], quorum: WatchQuorum) -> Result<Option<Seen>, Failure> {
        let state = self.read_quorum(key, quorum).await?;
        Ok(self.merge_quorum_read(key, &state))
    }

    /// Merges the result of a quorum read into the watch's snapshot. If the snapshot's record then differs from
    /// the read, returns the dots that the read lacked.
    fn merge_quorum_read(&self, key: &[u8], state: &KeyState) -> Option<Seen> {
        self.update_snapshot(|snapshot| {
            let now_ms = self.watches.cluster.clock.expired_until_ms();
            let is_confirmed = snapshot.advance(key, state, Some(state), now_ms);
            let entry = snapshot.get(key).filter(|_| !is_confirmed)?;
            Some(entry.state().seen().without(state.seen()))
        })
    }

    /// Reads each `unconfirmed` key from all primaries, and resets the snapshot to the result if the missing
    /// writes have not arrived. Watchers may have seen a write that was then lost with the disk of the only
    /// replica that had it.
    async fn resolve_unconfirmed(&self, unconfirmed: &mut UnconfirmedKeys) {
        let digest =
            |snapshot: &TopicSnapshot, key: &[u8]| snapshot.get(key).map(|entry| entry.record_digest);
        for (key, missing) in take(unconfirmed) {
            let before = digest(&self.topic.snapshot.lock(), &key);
            let read = self.read_quorum(&key, WatchQuorum::AllPrimaries).await;
            let is_resolved = read.is_ok_and(|state| {
                if !missing.is_empty() && state.seen().descends(&missing) {
                    return true;
                }
                self.update_snapshot(|snapshot| {
                    // A write that the snapshot has received during the read must not be undone.
                    let is_unchanged = digest(snapshot, &key) == before;
                    mutant!("WatchKeepsLostWrite", return is_unchanged);
                    if is_unchanged {
                        snapshot.retract(&key, &state, self.watches.cluster.clock.expired_until_ms());
                    }
                    is_unchanged
                })
            });
            if !is_resolved {
                unconfirmed.insert(key, missing);
            }
        }
    }

    async fn read_quorum(&self, key: &[u8], required: WatchQuorum) -> Result<KeyState, Failure> {
        let watches = &self.watches;
        let _permit = watches.reads.acquire().await;
        watches.replica.metrics.record_watch_read();
        let (rings, policy) = (
            watches.replica.rings_for_read()?,
            watches.cluster.bucket(&self.feed.bucket),
        );
        let key = convert::record_key(&self.feed.bucket, key)?;
        let quorum = rings.quorum_of(&policy)?;
        let (r, pr) = match required {
            WatchQuorum::Bucket => (None, None),
            WatchQuorum::Strict => (
                Some(ReplicaCount::Count(quorum.not_found_quorum())),
                Some(ReplicaCount::Count(quorum.pr.max(quorum.n - quorum.w + 1))),
            ),
            WatchQuorum::AllPrimaries => (Some(ReplicaCount::All), Some(ReplicaCount::All)),
        };
        let overrides = QuorumOverrides {
            r,
            pr,
            ..QuorumOverrides::default()
        };
        let query = Query {
            quorum: convert::quorum(&quorum, &overrides)?,
            read_repair: policy.read_repair,
            key: key.clone(),
            fanout: ReadFanout::Hedged,
            now: watches.replica.cluster.clock.now(),
        };
        let deadline = Deadline::from_timeout(None, watches.replica.config.limits.request_timeout_ms);
        match get::read_quorum(&watches.coordinator, &rings, query, deadline)
            .await?
            .0
            .result
        {
            GetResult::Found(state) => Ok(state),
            GetResult::Absent(state) => Ok(state.unwrap_or_default()),
            unavailable @ GetResult::Unavailable { .. } => Err(read::unavailable(&key, unavailable)),
        }
    }

    async fn read_from(&self, member: &MemberId, key: &[u8]) -> Option<KeyState> {
        let watches = &self.watches;
        let _permit = watches.reads.acquire().await;
        watches.replica.metrics.record_watch_read();
        let key = convert::record_key(&self.feed.bucket, key).ok()?;
        let read = if watches.cluster.rings.active()?.me() == member {
            watches.replica.read_local(&key).await
        } else {
            let peer = watches
                .cluster
                .membership
                .destination(member)
                .filter(|_| watches.cluster.peers.is_reachable(member))?;
            watches.cluster.peers.read(&peer, &key, true, None).await
        };
        Some(read.ok()?.state.unwrap_or_default())
    }
}
