//! Watches: an initial snapshot and then each change, with failover between nodes.

use std::{collections::BTreeMap, convert::Infallible, pin::Pin, sync::Arc, task::Poll, time::Duration};

use bytes::Bytes;
use dynamo_proto::v1::{self, watch_event::Event, watch_request::What};
use futures::Stream;
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;

use crate::{
    attempts::{Attempts, RetryDecision},
    background::reload_credentials,
    client::Client,
    error::Error,
    nodes::Node,
    status::{AttemptFailure, Origin},
    types::{Context, Found},
};

/// The number of changes that are buffered for the caller. Beyond it, backpressure reaches the node.
const BUFFERED_CHANGES_MAX: usize = 16;

/// A stream of changes, created by [`Client::watch`] or [`Client::watch_prefix`]. It fails over when its node
/// fails, and keeps retrying while no node responds. It ends only with a permanent error, or when it is
/// dropped.
#[derive(Debug)]
#[must_use = "a watch ends when it is dropped"]
pub struct Watch<T> {
    changes: mpsc::Receiver<Result<T, Error>>,
    coverage: Arc<Mutex<Coverage>>,
    interruption: Arc<Mutex<Option<String>>>,
    _task: AbortOnDropHandle<()>,
}

/// An event of a prefix watch.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[expect(
    clippy::large_enum_variant,
    reason = "the small variant occurs once per watch"
)]
pub enum Change {
    /// A watched key's current state, from the initial snapshot or after a change.
    Key {
        /// The full key, including the prefix.
        key: Bytes,
        /// The key's current values. There are none if the key was deleted or has expired.
        found: Found,
    },
    /// Marks the end of the initial snapshot. Delivered once.
    Ready,
}

/// The replica coverage of a watch. If it follows fewer than all replicas, a change may be delivered late.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Coverage {
    /// The number of replicas that the watch receives changes from; for a prefix, the minimum over all
    /// partitions. 0 while no node responds.
    pub followed: u32,
    /// N, the bucket's replication factor. 0 until a node has reported it.
    pub replicas: u32,
}

/// The released name of [`Coverage`].
pub type Heard = Coverage;

impl Client {
    /// Watches a key. Delivers its current state, even if it is absent, and then each change, deletion and
    /// expiry. The latest value is delivered at least once; intermediate values may be skipped.
    ///
    /// ```no_run
    /// # async fn demo(client: dynamo_client::Client) -> Result<(), dynamo_client::Error> {
    /// let mut flags = client.watch("flags");
    /// while let Some(found) = flags.next().await {
    ///     println!("{:?}", found?.single());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn watch(&self, key: impl AsRef<[u8]>) -> Watch<Found> {
        let mut first = true;
        let target = What::Key(Bytes::copy_from_slice(key.as_ref()));
        Watch::start(self, target, move |change| {
            let first = std::mem::take(&mut first);
            match change {
                Change::Key { found, .. } => Some(found),
                Change::Ready => first.then(|| Found::absent(Context::none())),
            }
        })
    }

    /// Watches all keys that start with `prefix`, which may be empty. Delivers each existing key, then
    /// [`Change::Ready`], then each change, like [`Client::watch`]. Keeps all matching keys, without their
    /// values, in memory.
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Watch<Change> {
        Watch::start(self, What::Prefix(Bytes::copy_from_slice(prefix.as_ref())), Some)
    }
}

impl<T: Send + 'static> Watch<T> {
    fn start(
        client: &Client,
        target: What,
        convert: impl FnMut(Change) -> Option<T> + Send + 'static,
    ) -> Self {
        let (sender, changes) = mpsc::channel(BUFFERED_CHANGES_MAX);
        let coverage = Arc::default();
        let task = WatchTask {
            client: client.clone(),
            target,
            delivered: Delivered::default(),
            coverage: Arc::clone(&coverage),
            interruption: Arc::default(),
            convert,
            sender,
        };
        Self {
            changes,
            coverage,
            interruption: Arc::clone(&task.interruption),
            _task: AbortOnDropHandle::new(client.shared.runtime.spawn(task.run())),
        }
    }

    /// Waits for the next change. Returns `None` after an error. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<T, Error>> {
        self.changes.recv().await
    }

    /// Returns how many of the replicas the watch receives changes from, as of the node's last heartbeat. The
    /// result is not updated while the buffer of undelivered changes is full.
    pub fn coverage(&self) -> Coverage {
        *self.coverage.lock()
    }

    /// Returns the last error message from a node, until the watch has reconnected and is up to date again.
    /// Routine reconnects and connection failures have no such message.
    pub fn interruption(&self) -> Option<String> {
        self.interruption.lock().clone()
    }

    /// Calls [`Self::coverage`]. This is its released name.
    pub fn heard(&self) -> Coverage {
        self.coverage()
    }
}

impl<T> Stream for Watch<T> {
    type Item = Result<T, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut std::task::Context<'_>) -> Poll<Option<Self::Item>> {
        self.changes.poll_recv(context)
    }
}

/// The initial backoff before a watch reconnects after a node ran out of memory for watches. It doubles,
/// because each attempt lists all watched keys.
const TOO_LARGE_BACKOFF_MIN: Duration = Duration::from_millis(250);
const TOO_LARGE_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The background task of a watch. It reads a node's event stream, fails over, and passes changes to the
/// caller.
struct WatchTask<T, F> {
    client: Client,
    target: What,
    delivered: Delivered,
    coverage: Arc<Mutex<Coverage>>,
    interruption: Arc<Mutex<Option<String>>>,
    /// Converts a change into the caller's item type, or drops it.
    convert: F,
    sender: mpsc::Sender<Result<T, Error>>,
}

impl<T, F: FnMut(Change) -> Option<T>> WatchTask<T, F> {
    async fn run(mut self) {
        let shared = Arc::clone(&self.client.shared);
        let hash = match &self.target {
            What::Key(key) => Some(self.client.hash(key)),
            What::Prefix(_) => None,
        };
        let mut attempts = Attempts::unlimited();
        let mut too_large_backoff = TOO_LARGE_BACKOFF_MIN;
        let mut node = shared
            .router
            .pick(hash, None, &attempts, shared.router.next_rotation());
        let error = loop {
            self.delivered.on_stream_start();
            let Err(failure) = self.read_stream(&node).await;
            self.coverage.lock().followed = 0;
            if !matches!(failure.reason.as_str(), "" | "WATCH_AGAIN") {
                *self.interruption.lock() = Some(failure.message.clone());
            }
            if self.delivered.is_current() {
                attempts = Attempts::unlimited();
                too_large_backoff = TOO_LARGE_BACKOFF_MIN;
                // A node ends a stream when its token expires, and the new token may have appeared only just
                // now.
                reload_credentials(&shared).await;
            }
            tracing::debug!(
                node = node.address,
                why = failure.message,
                "a watch lost its connection to a node"
            );
            attempts.begin(node.id);
            let decision = attempts.on_failure(failure, &node.address, rand::random());
            node = shared
                .router
                .pick(hash, None, &attempts, shared.router.next_rotation());
            match decision {
                RetryDecision::Retry(backoff) => sleep(backoff).await,
                // This watch fitted into memory before, so other clients' watches may be the cause.
                RetryDecision::Fail(error)
                    if error.reason() == "WATCH_TOO_LARGE" && self.delivered.ready.is_some() =>
                {
                    tracing::warn!(
                        %error,
                        "a node is out of memory for watches; the watch keeps trying, and changes are \
                         delayed until it reconnects"
                    );
                    sleep(too_large_backoff).await;
                    too_large_backoff = (too_large_backoff * 2).min(TOO_LARGE_BACKOFF_MAX);
                }
                RetryDecision::Fail(error) => {
                    if !shared.recover_from_denial(&mut attempts, &error).await {
                        break error;
                    }
                }
            }
        };
        let _ = self.sender.send(Err(error)).await;
    }

    /// Reads one stream until it fails. Time spent waiting for the caller does not count as silence of the
    /// node.
    async fn read_stream(&mut self, node: &Node) -> Result<Infallible, AttemptFailure> {
        let shared = Arc::clone(&self.client.shared);
        let idle_timeout = shared.settings.watch_silence;
        let request = v1::WatchRequest {
            bucket: self.client.bucket().to_owned(),
            what: Some(self.target.clone()),
            reply_bytes_max: u32::try_from(shared.settings.receive_bytes_max).unwrap_or(u32::MAX),
            resume: self.delivered.ready.is_some() || !self.delivered.keys.is_empty(),
        };
        let mut cluster = shared.router.cluster();
        let connection = shared.router.nodes.watch_connection(node);
        let mut calls = (*connection).clone();
        let opened = async { Ok(calls.watch(request).await?.into_inner()) };
        let mut events = shared.attempt(node, idle_timeout, idle_timeout, opened).await?;
        loop {
            let event = async { Ok(events.message().await?) };
            let Some(event) = shared.attempt(node, idle_timeout, idle_timeout, event).await? else {
                let message = "the node has ended the watch".to_owned();
                return Err(AttemptFailure::local(
                    Origin::Transport,
                    Code::Unavailable,
                    message,
                ));
            };
            let previous = std::mem::replace(&mut cluster, shared.router.cluster());
            if previous.is_some() && previous != cluster {
                let message = "the client has moved to another cluster".to_owned();
                return Err(AttemptFailure::local(
                    Origin::Transport,
                    Code::Unavailable,
                    message,
                ));
            }
            match event.event {
                Some(Event::Alive(v1::Alive { followed, replicas })) => {
                    *self.coverage.lock() = Coverage { followed, replicas };
                }
                Some(Event::Changed(changed)) => self.changed(changed).await?,
                Some(Event::Ready(_)) => {
                    *self.interruption.lock() = None;
                    for change in self.delivered.ready() {
                        self.deliver(change).await;
                    }
                }
                None => {}
            }
        }
    }

    async fn changed(&mut self, changed: v1::Changed) -> Result<(), AttemptFailure> {
        let v1::Changed { key, found, digest } = changed;
        if self.delivered.confirm(&key, digest) {
            return Ok(());
        }
        let found: Found = match found.unwrap_or_default() {
            found if found.left_out == 0 => found.into(),
            _ => self
                .client
                .find(&key)
                .await
                .map_err(|error| read_failure(&error))?,
        };
        if self
            .delivered
            .record(&key, (!found.is_absent()).then_some(digest))
        {
            self.deliver(Change::Key { key, found }).await;
        }
        Ok(())
    }

    async fn deliver(&mut self, change: Change) {
        if let Some(item) = (self.convert)(change) {
            // Dropping the watch aborts this task.
            let _ = self.sender.send(Ok(item)).await;
        }
    }
}

/// Converts the failure to read a changed key. If it is retryable, the next stream sends the key again.
fn read_failure(error: &Error) -> AttemptFailure {
    let code = match error {
        Error::Unavailable { .. } => Code::Unavailable,
        _ => error.detail().map_or(Code::Unavailable, |detail| detail.code),
    };
    AttemptFailure {
        reason: error.reason().to_owned(),
        ..AttemptFailure::local(Origin::Node, code, error.to_string())
    }
}

/// The existing keys that a watch has delivered to its caller, so that only differences are delivered after a
/// reconnect.
#[derive(Debug, Default)]
struct Delivered {
    /// Each key's digest, and the number of the last stream that sent it.
    keys: BTreeMap<Bytes, (u64, u64)>,
    stream: u64,
    /// The number of the last stream that completed its snapshot.
    ready: Option<u64>,
}

impl Delivered {
    fn on_stream_start(&mut self) {
        self.stream += 1;
    }

    /// Returns true if the watch's current stream has finished sending its initial snapshot.
    fn is_current(&self) -> bool {
        self.ready == Some(self.stream)
    }

    /// Returns true if the watch has already delivered the key with this digest of its versions, and then
    /// notes that the current stream has sent the key too.
    fn confirm(&mut self, key: &[u8], digest: u64) -> bool {
        match self.keys.get_mut(key) {
            Some((delivered_digest, stream)) if *delivered_digest == digest => {
                *stream = self.stream;
                true
            }
            _ => false,
        }
    }

    /// Records a key's new digest, or `None` if it is absent. Returns true if the change must be delivered.
    fn record(&mut self, key: &[u8], digest: Option<u64>) -> bool {
        let Some(digest) = digest else {
            return self.keys.remove(key).is_some();
        };
        // Copy the key, because a slice would keep the whole message in memory.
        self.keys
            .insert(Bytes::copy_from_slice(key), (digest, self.stream));
        true
    }

    /// Handles the end of a watch stream's initial snapshot. Returns a deletion for each previously delivered
    /// key that the snapshot lacks, followed by `Change::Ready` for the first snapshot.
    fn ready(&mut self) -> impl Iterator<Item = Change> + use<> {
        let current = self.stream;
        let deleted = self.keys.extract_if(.., |_, (_, stream)| *stream != current);
        let deleted: Vec<Bytes> = deleted.map(|(key, _)| key).collect();
        let first = self.ready.replace(current).is_none();
        let absent = |key| Change::Key {
            key,
            found: Found::absent(Context::none()),
        };
        deleted
            .into_iter()
            .map(absent)
            .chain(first.then_some(Change::Ready))
    }
}
