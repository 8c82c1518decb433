//! Queues background work, and starts its keys at the rate that [`pacing`](super::pacing) sets.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::anti_entropy::record_hash;
use dynamo_proto::peer::ApplicationLoad;
use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as FifoMutex, OwnedMutexGuard},
    time::{Instant, sleep_until, timeout},
};

use super::{
    Demand, DemandKind,
    pacing::{BackgroundRate, DelayDetector},
};
use crate::{
    cluster::{Cluster, peers::RecentLoad},
    failure::{Failure, Reason},
    limit::Limit,
    telemetry::timeline::{TimedWait, Timeline, WaitCause},
};

/// The number of queues, to which buckets are assigned by hash.
const BUCKET_QUEUES: usize = 64;
/// Background work that starts after [`IDLE_MS`] is paced for this long in any case, so that the first responses
/// of replicas can report their applications.
const WARM_UP_MS: u64 = 50;
const IDLE_MS: u64 = 1000;
/// The lateness of a timer that the following keys make up for.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// A write counts as this many keys, because it costs several times as much as a read. Otherwise the rate that an
/// import's reads have reached would be too high for its writes.
const KEYS_PER_WRITE: usize = 5;
/// A value counts as one more key for each multiple of this size.
const BYTES_PER_KEY: usize = 32 << 10;
/// The number of listed keys that count as one key.
const LISTED_PER_KEY: usize = 16;
/// The longest pause between the pages of a listing, which is well below the clients' timeouts.
const PAGE_PAUSE_MAX: Duration = Duration::from_millis(250);

/// The background work that waits on one node, and the application latencies that it yields to.
pub(crate) struct BackgroundQueue {
    cluster: Arc<Cluster>,
    is_enabled: bool,
    local_load: RecentLoad,
    /// For reads and for writes.
    detectors: [Mutex<DelayDetector>; 2],
    /// The keys that applications have completed since background work last started one.
    application_keys: AtomicUsize,
    /// Only the first request of each bucket reserves start times, so that buckets take turns.
    buckets: [Arc<FifoMutex<()>>; BUCKET_QUEUES],
    schedule: Mutex<KeySchedule>,
    idle_from_ms: AtomicU64,
    warm_from_ms: AtomicU64,
}

struct KeySchedule {
    rate: BackgroundRate,
    next_start: Instant,
}

/// The exclusive right of a request or a batch to start keys of its bucket, until its last key has started.
pub(super) struct BackgroundTurn(FifoMutex<Option<ActiveTurn>>);

struct ActiveTurn {
    _bucket: OwnedMutexGuard<()>,
    keys_left: usize,
    /// The pause at which all keys start within half of the request's remaining time.
    pause_max: Duration,
}

/// Measures the latency of an application's request until it is dropped.
pub(super) struct LatencySample<'a> {
    queue: &'a BackgroundQueue,
    is_write: bool,
    started: Instant,
}

impl BackgroundQueue {
    pub(super) fn new(cluster: Arc<Cluster>, is_enabled: bool) -> Self {
        Self {
            cluster,
            is_enabled,
            local_load: RecentLoad::default(),
            detectors: Default::default(),
            application_keys: AtomicUsize::new(0),
            buckets: std::array::from_fn(|_| Arc::default()),
            schedule: Mutex::new(KeySchedule {
                rate: BackgroundRate::default(),
                next_start: Instant::now(),
            }),
            idle_from_ms: AtomicU64::new(0),
            warm_from_ms: AtomicU64::new(0),
        }
    }

    /// Returns the state of the applications that send their requests to this node.
    pub(crate) fn local_load(&self) -> ApplicationLoad {
        self.local_load.get(clock::monotonic_ms())
    }

    /// Returns the worst state of the applications on this node and on the replicas that it uses.
    fn load(&self) -> ApplicationLoad {
        self.local_load()
            .max(self.cluster.peers.load.get(clock::monotonic_ms()))
    }

    pub(super) fn sample(&self, is_write: bool) -> LatencySample<'_> {
        LatencySample {
            queue: self,
            is_write,
            started: Instant::now(),
        }
    }

    /// Records that background work is present, and returns true if it must be paced.
    pub(super) fn is_paced(&self) -> bool {
        let now_ms = clock::monotonic_ms();
        if now_ms >= self.idle_from_ms.swap(now_ms + IDLE_MS, Relaxed) {
            self.warm_from_ms.store(now_ms + WARM_UP_MS, Relaxed);
        }
        self.is_enabled
            && (now_ms < self.warm_from_ms.load(Relaxed) || self.load() != ApplicationLoad::Unspecified)
    }

    /// Waits until a single request may start. Fails like [`Self::take_turn`].
    pub(super) async fn wait(&self, demand: &Demand<'_>, timeline: &Timeline) -> Result<(), Failure> {
        let _wait = self.begin_wait(timeline);
        let turn = self.take_turn(demand, 1).await?;
        self.pace(&turn, demand, timeline).await;
        Ok(())
    }

    /// Waits until the bucket's earlier background work has started.
    ///
    /// # Errors
    /// OVERLOADED after half of the remaining time, so that the client backs off instead of timing out.
    pub(super) async fn take_turn(
        &self,
        demand: &Demand<'_>,
        keys: usize,
    ) -> Result<BackgroundTurn, Failure> {
        let queue = &self.buckets[record_hash(demand.bucket.as_bytes(), &[]) as usize % BUCKET_QUEUES];
        let Ok(bucket) = timeout(demand.deadline.remaining() / 2, Arc::clone(queue).lock_owned()).await
        else {
            let message = "background request rejected: background work is slowed down while applications use \
                           the cluster; retry later with less concurrency";
            return Err(Failure::new(Reason::Overloaded, message)
                .at_limit(Limit::BackgroundWait)
                .not_applied());
        };
        Ok(BackgroundTurn(FifoMutex::new((keys > 0).then(|| ActiveTurn {
            _bucket: bucket,
            keys_left: keys,
            pause_max: demand.deadline.remaining() / 2 / keys as u32,
        }))))
    }

    /// Waits until the next key of `turn` may start.
    pub(super) async fn pace(&self, turn: &BackgroundTurn, demand: &Demand<'_>, timeline: &Timeline) {
        let _wait = self.begin_wait(timeline);
        let mut state = turn.0.lock().await;
        let Some(active) = state.as_mut() else { return };
        if self.is_paced() {
            let is_read = matches!(demand.kind, DemandKind::Read | DemandKind::Watch);
            let keys = weight(!is_read) + demand.value_bytes / BYTES_PER_KEY;
            self.wait_for_start(keys, active.pause_max).await;
        }
        active.keys_left -= 1;
        if active.keys_left == 0 {
            *state = None;
        }
    }

    /// Pauses a listing after a page of `keys`. A listing takes no turn, so that it is never rejected.
    pub(crate) async fn pace_listing(&self, keys: usize) {
        if self.is_enabled && self.load() != ApplicationLoad::Unspecified {
            self.wait_for_start(1 + keys / LISTED_PER_KEY, PAGE_PAUSE_MAX)
                .await;
        }
    }

    /// Reserves the next start time for `keys`, and waits for it, for at most `pause_max`.
    async fn wait_for_start(&self, keys: usize, pause_max: Duration) {
        let now = Instant::now();
        let start = {
            let (now_ms, cluster_ms) = (clock::monotonic_ms(), self.cluster.clock.now_ms());
            let earliest = now.checked_sub(TIMER_SLACK).unwrap_or(now);
            let mut schedule = self.schedule.lock();
            let start = schedule.next_start.clamp(earliest, now + pause_max);
            let application_keys = self.application_keys.swap(0, Relaxed);
            schedule.rate.on_application_keys(application_keys);
            let pause = schedule.rate.on_start(keys, self.load(), now_ms, cluster_ms);
            schedule.next_start = start + pause.min(pause_max);
            start
        };
        if start > now {
            sleep_until(start).await;
        }
    }

    /// Counts a wait as queue time if applications cause it, and not just the warm-up.
    fn begin_wait(&self, timeline: &Timeline) -> Option<TimedWait> {
        (self.load() != ApplicationLoad::Unspecified).then(|| timeline.begin(WaitCause::Queue))?
    }
}

impl Drop for LatencySample<'_> {
    fn drop(&mut self) {
        let (detector, now_ms) = (
            &self.queue.detectors[usize::from(self.is_write)],
            clock::monotonic_ms(),
        );
        let load = detector.lock().on_request(self.started.elapsed(), now_ms);
        self.queue.local_load.report(load, now_ms);
        self.queue
            .application_keys
            .fetch_add(weight(self.is_write), Relaxed);
    }
}

/// Returns the number of keys that a request for one key counts as.
fn weight(is_write: bool) -> usize {
    if is_write { KEYS_PER_WRITE } else { 1 }
}
