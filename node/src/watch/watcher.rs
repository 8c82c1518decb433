//! Produces the event stream of one client's watch, and decides when the watch ends.

use std::{pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::access::{Action, Right};
use dynamo_proto::v1::{self, watch_event::Event, watch_request};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, Sleep, sleep, sleep_until},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    Subscription, WatchTarget,
    slots::{WATCHERS_MAX, WatchSlot, WatchTenant},
    snapshot::{Cursor, DisplayRules, Entry, NextEvent},
    watch_again,
};
use crate::{
    config::KEY_BYTES_MAX,
    failure::{Failure, Reason},
    memory::{ByteCharge, SendBuffer, SendChunks, metrics::WatchLimit},
    messages::{convert, reply_size},
    net::ConnectionInfo,
    security::Requester,
    watch::Watches,
};

/// The interval of a watch's `Alive` heartbeat events, as documented in `kv.proto`. Authorization is
/// rechecked at the same interval.
const ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of heartbeats in a row at which a node must be cut off from its peers before it ends a watch.
const CUT_OFF_HEARTBEATS: u32 = 3;
/// The time that a client has to read the rest of an ended watch before its connection is closed.
const CLOSE_GRACE: Duration = Duration::from_secs(5);
/// The estimated memory of a watcher: its state, its task and its stream.
const WATCHER_BYTES: usize = 4 << 10;
/// Events above this size are encoded once for all watchers. Smaller events are sent in batches.
const SHARED_EVENT_BYTES: usize = 4 << 10;
/// A batch of small events is sent once it has this size.
const BATCH_BYTES: usize = 16 << 10;
/// How often a watcher whose next event does not fit the memory budget for unsent events tries again.
const BUDGET_RETRY: Duration = Duration::from_millis(50);

/// A wire format of events.
#[derive(Clone, Copy)]
pub(crate) struct EventEncoding {
    /// Identifies the format among the cached encodings of an event.
    pub(crate) name: &'static str,
    pub(crate) encode: fn(Event) -> Vec<u8>,
}

/// The response body of a watch, as encoded events that count against the memory budget until they are sent.
/// The last item is always the error that ended the watch.
pub(crate) type EncodedEvents = BoxStream<'static, Result<Bytes, Failure>>;

enum NextBuffer {
    Ready(Arc<SendBuffer>),
    /// The next event does not fit into the budget for events.
    OverBudget,
    UpToDate,
}

struct Watcher {
    connection: ConnectionInfo,
    encoding: EventEncoding,
    /// A semaphore with one permit, held by the buffer of events that is being sent to the client. A stalled
    /// client therefore pins only one buffer.
    in_flight: Arc<Semaphore>,
    _overhead: ByteCharge,
    watches: Arc<Watches>,
    requester: Requester,
    subscription: Subscription,
    /// The maximum size of the values in one event, in bytes.
    value_bytes_max: usize,
    /// Completes when the topic's snapshot is up to date. `cursor` is `None` until then.
    catching_up: oneshot::Receiver<Result<(), Failure>>,
    cursor: Option<Cursor>,
    alive: Pin<Box<Sleep>>,
    /// The number of heartbeats in a row at which this node was cut off from its peers.
    cut_off_heartbeats: u32,
    lifetime: WatchLifetime,
    _slot: WatchSlot,
}

/// The age limit of a watch, and the task that closes the connection if the client does not read to the end.
struct WatchLifetime {
    ends_at: Option<Instant>,
    _close_task: AbortOnDropHandle<()>,
}

impl WatchLifetime {
    fn start(watches: &Watches, connection: &ConnectionInfo) -> Self {
        // A connection past its maximum age stays open until its last stream ends, so watches must end too.
        // Jitter keeps watches that started together from ending together.
        let age_ms = watches.replica.config.limits.connection_age_s * 1000;
        let age = (age_ms > 0).then(|| Duration::from_millis(age_ms + clock::random_u64() % (age_ms / 5)));
        let clients_closing = watches.cluster.process.clients_closing();
        let connection_to_close = connection.clone();
        let close_task = tokio::spawn(async move {
            let max_age = sleep(age.map_or(Duration::MAX, |age| age + ALIVE_INTERVAL));
            clients_closing.run_until_cancelled(max_age).await;
            sleep(CLOSE_GRACE).await;
            connection_to_close.abort();
        });
        Self {
            ends_at: age.map(|age| Instant::now() + age),
            _close_task: AbortOnDropHandle::new(close_task),
        }
    }
}

/// Starts a watch. The caller must have checked read permission on the bucket. A watch does not count against
/// the limit of requests in flight.
///
/// # Errors
/// If the request is invalid, this node is not ready, or it has too many watches.
pub(crate) async fn open(
    watches: &Arc<Watches>,
    request: v1::WatchRequest,
    requester: Requester,
    connection: ConnectionInfo,
    encoding: EventEncoding,
) -> Result<EncodedEvents, Failure> {
    let bucket = convert::bucket_name(&request.bucket)?;
    let target = match request.what {
        Some(watch_request::What::Key(key)) => WatchTarget::Key(convert::record_key(bucket, &key)?.key()),
        Some(watch_request::What::Prefix(prefix)) if prefix.len() <= KEY_BYTES_MAX => {
            WatchTarget::Prefix(Bytes::copy_from_slice(&prefix))
        }
        _ => {
            let message = format!("a watch needs a key, or a prefix of at most {KEY_BYTES_MAX} bytes");
            return Err(Failure::invalid(message));
        }
    };
    let rules = DisplayRules {
        scope: watches.replica.rings_for_read()?.context_scope(),
        bucket: bucket.to_owned(),
        conflict: watches.cluster.bucket(bucket).conflict,
    };
    let caller = watches.security.caller(&requester);
    let tenant = caller.map_or_else(|| WatchTenant::Bucket(bucket.to_owned()), WatchTenant::Caller);
    let slot = watches.slots.acquire(tenant).ok_or_else(|| {
        watches
            .coordinator
            .memory
            .metrics
            .on_watch_limit(WatchLimit::Watches);
        let message = format!(
            "cannot start the watch: this node's limit of {WATCHERS_MAX} watches is reached; retry later \
                 or at another node"
        );
        Failure::new(Reason::Overloaded, message)
    })?;
    let overhead = watches.charge_overhead(WATCHER_BYTES, slot.has_headroom)?;
    let subscription = watches.subscribe(rules, &target, slot.has_headroom)?;
    subscription.feed.catch_up().await;
    let lifetime = WatchLifetime::start(watches, &connection);
    let watcher = Watcher {
        connection,
        encoding,
        in_flight: Arc::new(Semaphore::new(1)),
        _overhead: overhead,
        watches: Arc::clone(watches),
        requester,
        value_bytes_max: reply_size::value_capacity(request.reply_bytes_max),
        catching_up: subscription.topic.catch_up(request.resume),
        subscription,
        cursor: None,
        alive: Box::pin(sleep_until(Instant::now())),
        cut_off_heartbeats: 0,
        lifetime,
        _slot: slot,
    };
    let buffers = stream::try_unfold(Box::new(watcher), |mut watcher| async move {
        let chunks = watcher.next().await?;
        Ok::<_, Failure>(Some((stream::iter(chunks).map(Ok::<_, Failure>), watcher)))
    });
    Ok(buffers.try_flatten().boxed())
}

impl Watcher {
    /// Returns the next encoded events to send to the watch's client. Waits until the previous events have
    /// been written and a change or a heartbeat is due. An error ends the watch.
    async fn next(&mut self) -> Result<SendChunks, Failure> {
        let permit = Arc::clone(&self.in_flight).acquire_owned().await.ok();
        let buffer = loop {
            if self.alive.deadline() <= Instant::now() {
                let alive = self.alive()?;
                break self.buffer((self.encoding.encode)(alive));
            }
            let is_over_budget = match self.next_buffer()? {
                NextBuffer::Ready(buffer) => break buffer,
                NextBuffer::OverBudget => true,
                NextBuffer::UpToDate => false,
            };
            if is_over_budget {
                sleep(BUDGET_RETRY).await;
                continue;
            }
            tokio::select! {
                () = &mut self.alive => {}
                _ = self.subscription.updates.changed() => {}
                caught_up = &mut self.catching_up, if self.cursor.is_none() => {
                    self.check_topic()?;
                    caught_up.unwrap_or_else(|_| Err(watch_again("this watch has ended")))?;
                    self.cursor = Some(self.subscription.topic.snapshot.lock().cursor());
                }
            }
        };
        Ok(self.watches.events.send(&self.connection, buffer, permit))
    }

    /// Encodes one large event or a batch of small events, and advances the cursor past them.
    fn next_buffer(&mut self) -> Result<NextBuffer, Failure> {
        let mut batch = Vec::new();
        let stop = loop {
            self.subscription.updates.mark_unchanged();
            let mut cursor = self.cursor.clone();
            let next = cursor
                .as_mut()
                .map(|cursor| self.subscription.topic.snapshot.lock().next(cursor));
            // Check after reading the snapshot, because the snapshot of an ended topic is empty.
            self.check_topic()?;
            let event = match next {
                Some(NextEvent::Changed(entry)) => {
                    let bytes = entry.event_bytes(self.value_bytes_max);
                    if bytes > SHARED_EVENT_BYTES
                        && batch.is_empty()
                        && let Some(buffer) = self.shared_event(&entry, bytes)
                    {
                        self.cursor = cursor;
                        return Ok(NextBuffer::Ready(buffer));
                    }
                    if bytes > SHARED_EVENT_BYTES || !self.watches.events.admit(batch.len() + bytes) {
                        break NextBuffer::OverBudget;
                    }
                    self.changed_event(&entry)
                }
                Some(NextEvent::Ready) => Event::Ready(v1::Ready {}),
                Some(NextEvent::TooSlow) => {
                    self.watches
                        .coordinator
                        .memory
                        .metrics
                        .on_watch_limit(WatchLimit::Lag);
                    return Err(watch_again(
                        "the client read this watch too slowly and would miss a delete",
                    ));
                }
                Some(NextEvent::UpToDate) | None => break NextBuffer::UpToDate,
            };
            self.cursor = cursor;
            batch.append(&mut (self.encoding.encode)(event));
            if batch.len() >= BATCH_BYTES {
                break NextBuffer::UpToDate;
            }
        };
        Ok(if batch.is_empty() {
            stop
        } else {
            NextBuffer::Ready(self.buffer(batch))
        })
    }

    /// Fails with the error that ended the watched topic, or returns `Ok` while the topic is still active.
    fn check_topic(&self) -> Result<(), Failure> {
        self.subscription.updates.borrow().clone().map_or(Ok(()), Err)
    }

    /// Returns the encoded event for `entry`, in a buffer shared with other watchers. `bytes` is its
    /// approximate size. Returns `None` if it is not encoded yet and does not fit the memory budget for
    /// unsent events.
    fn shared_event(&self, entry: &Entry, bytes: usize) -> Option<Arc<SendBuffer>> {
        entry.shared_event((self.encoding.name, bytes), || {
            let is_admitted = self.watches.events.admit(bytes);
            is_admitted.then(|| self.buffer((self.encoding.encode)(self.changed_event(entry))))
        })
    }

    fn changed_event(&self, entry: &Entry) -> Event {
        let rules = || self.subscription.topic.snapshot.lock().rules.clone();
        Event::Changed(entry.to_event(
            rules,
            self.value_bytes_max,
            self.watches.cluster.clock.expired_until_ms(),
        ))
    }

    fn buffer(&self, mut encoded: Vec<u8>) -> Arc<SendBuffer> {
        encoded.shrink_to_fit();
        self.watches.events.buffer(encoded.into())
    }

    fn alive(&mut self) -> Result<Event, Failure> {
        let Subscription { feed, topic, .. } = &self.subscription;
        let action = Action::Bucket(Right::Read, &feed.bucket);
        let security = &self.watches.security;
        security
            .check(&self.requester, action)
            .map_err(|failure| match failure.reason {
                // The client may have a new token or certificate by now.
                Reason::InvalidToken | Reason::NoIdentity => watch_again(&failure.message),
                _ => failure,
            })?;
        let coverage = feed.coverage(&self.watches.replica, &topic.target)?;
        // Every acknowledged write is then on other nodes, and this watch would miss it.
        let is_cut_off = !coverage.is_sufficient && !coverage.has_write_quorum;
        self.cut_off_heartbeats = if is_cut_off {
            self.cut_off_heartbeats + 1
        } else {
            0
        };
        if self.cut_off_heartbeats >= CUT_OFF_HEARTBEATS {
            return Err(watch_again(
                "this node cannot reach enough members to receive all changes",
            ));
        }
        if self.lifetime.ends_at.is_some_and(|at| at <= Instant::now()) {
            if coverage.is_sufficient || !coverage.has_write_quorum {
                return Err(watch_again("this watch has reached the maximum connection age"));
            }
            // Writes still succeed here, but too few primaries are reachable to resume the watch.
            self.lifetime = WatchLifetime::start(&self.watches, &self.connection);
        }
        // Align the timers of all watchers, so that the events of one connection are sent together.
        self.alive
            .as_mut()
            .reset(Instant::now() + clock::until_next_tick(ALIVE_INTERVAL));
        Ok(Event::Alive(v1::Alive {
            followed: coverage.followed,
            replicas: coverage.replicas,
        }))
    }
}
