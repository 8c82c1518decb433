//! Watches: what is there, then each change, from one node after the other.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use dynamo_proto::v1::{self, watch_event::Event, watch_request::What};
use futures::Stream;
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;

use crate::{
    attempts::{Attempts, Verdict},
    background::take_up_credentials,
    client::Client,
    error::Error,
    nodes::Node,
    status::{Failed, Origin},
    types::{Context, Found},
};

/// Changes that wait for the caller; beyond that the node has to wait.
const WAITING_MAX: usize = 16;

/// A stream of changes, begun by [`Client::watch`] or [`Client::watch_prefix`]. It goes on at another node when its node fails, and
/// waits while none answers. It ends only with an error that no node can better, or when it is dropped.
#[derive(Debug)]
#[must_use = "a watch ends when it is dropped"]
pub struct Watch<T> {
    changes: mpsc::Receiver<Result<T, Error>>,
    heard: Arc<Mutex<Heard>>,
    _task: AbortOnDropHandle<()>,
}

/// What a watch of a prefix tells.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::large_enum_variant, reason = "the small one comes once")]
pub enum Change {
    /// A key as it is now.
    Key {
        /// Its whole name.
        key: Bytes,
        /// Absent if it was deleted or has expired.
        found: Found,
    },
    /// All keys that were there at the start have been told. It comes once.
    Ready,
}

/// How well a watch hears. With fewer replicas than all, a change may be told late.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Heard {
    /// Replicas whose changes arrive now; for a prefix, of the partition with the fewest. 0 while no node answers.
    pub followed: u32,
    /// N of the bucket; 0 until a node has said it.
    pub replicas: u32,
}

impl Client {
    /// Follows a key: first what is there, also if that is nothing, then each change, deletion and expiry. Changes that last are
    /// told, perhaps twice; of several in quick succession perhaps only the last.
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
        let what = What::Key(Bytes::copy_from_slice(key.as_ref()));
        Watch::start(self, what, move |change| {
            let first = std::mem::take(&mut first);
            match change {
                Change::Key { found, .. } => Some(found),
                Change::Ready => first.then(|| Found::absent(Context::none())),
            }
        })
    }

    /// Follows all keys that begin with `prefix`, which may be empty: first each key that is there, then [`Change::Ready`], then
    /// each change, as [`Client::watch`] does. Memory: the names of the keys.
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Watch<Change> {
        Watch::start(self, What::Prefix(Bytes::copy_from_slice(prefix.as_ref())), Some)
    }
}

impl<T: Send + 'static> Watch<T> {
    fn start(client: &Client, what: What, shown: impl FnMut(Change) -> Option<T> + Send + 'static) -> Self {
        let (caller, changes) = mpsc::channel(WAITING_MAX);
        let heard = Arc::default();
        let follower = Follower {
            client: client.clone(),
            what,
            told: Told::default(),
            heard: Arc::clone(&heard),
            shown,
            caller,
        };
        Self {
            changes,
            heard,
            _task: AbortOnDropHandle::new(client.shared.runtime.spawn(follower.run())),
        }
    }

    /// Waits for the next change; None after an error. No change is lost if the waiting is cancelled.
    pub async fn next(&mut self) -> Option<Result<T, Error>> {
        self.changes.recv().await
    }

    /// What the watch's node has said last. It stands still while many changes wait for the caller.
    pub fn heard(&self) -> Heard {
        *self.heard.lock()
    }
}

impl<T> Stream for Watch<T> {
    type Item = Result<T, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut std::task::Context<'_>) -> Poll<Option<Self::Item>> {
        self.changes.poll_recv(context)
    }
}

/// The pause after a node ran out of memory for watches. It doubles, because each attempt lists all watched keys.
const TOO_LARGE_PAUSE_MIN: Duration = Duration::from_millis(250);
const TOO_LARGE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The task behind a watch.
struct Follower<T, F> {
    client: Client,
    what: What,
    told: Told,
    heard: Arc<Mutex<Heard>>,
    /// What the caller gets of a change.
    shown: F,
    caller: mpsc::Sender<Result<T, Error>>,
}

impl<T, F: FnMut(Change) -> Option<T>> Follower<T, F> {
    async fn run(mut self) {
        let shared = Arc::clone(&self.client.shared);
        let hash = match &self.what {
            What::Key(key) => Some(self.client.hash(key)),
            What::Prefix(_) => None,
        };
        let mut attempts = Attempts::endless();
        // Nodes of releases without watches.
        let mut older = BTreeSet::new();
        let mut too_large_pause = TOO_LARGE_PAUSE_MIN;
        let mut node = shared.router.pick(hash, None, &attempts, shared.router.turn());
        let error = loop {
            self.told.begin();
            let Err(failed) = self.follow(&node).await;
            self.heard.lock().followed = 0;
            if self.told.is_current() {
                attempts = Attempts::endless();
                older.clear();
                too_large_pause = TOO_LARGE_PAUSE_MIN;
                // A node ends a stream when its token does, and the next token may be only a moment old.
                take_up_credentials(&shared).await;
            }
            let is_older = failed.code == Code::Unimplemented;
            older.extend(is_older.then_some(node.id));
            tracing::debug!(
                node = node.address,
                why = failed.message,
                "a watch has lost its node"
            );
            attempts.begin(node.id);
            let verdict = attempts.failed(failed, &node.address, rand::random());
            node = shared.router.pick(hash, None, &attempts, shared.router.turn());
            match verdict {
                Verdict::Retry(pause) => sleep(pause).await,
                Verdict::Fail(_) if is_older && !older.contains(&node.id) => {}
                // The watch has fitted before, so other clients' watches may be the cause.
                Verdict::Fail(error) if error.reason() == "WATCH_TOO_LARGE" && self.told.ready.is_some() => {
                    tracing::warn!(%error, "a node is out of memory for watches; the watch keeps trying");
                    sleep(too_large_pause).await;
                    too_large_pause = (too_large_pause * 2).min(TOO_LARGE_PAUSE_MAX);
                }
                Verdict::Fail(error) => break error,
            }
        };
        let _ = self.caller.send(Err(error)).await;
    }

    /// One stream, until it fails. The time that the caller takes is no silence of the node.
    async fn follow(&mut self, node: &Node) -> Result<Infallible, Failed> {
        let shared = Arc::clone(&self.client.shared);
        let silence = shared.settings.watch_silence;
        let request = v1::WatchRequest {
            bucket: self.client.bucket().to_owned(),
            what: Some(self.what.clone()),
            reply_bytes_max: u32::try_from(shared.settings.receive_bytes_max).unwrap_or(u32::MAX),
        };
        let connection = shared.router.nodes.for_watch(node);
        let mut calls = (*connection).clone();
        let opened = async { Ok(calls.watch(request).await?.into_inner()) };
        let mut events = shared.attempt(node, silence, silence, opened).await?;
        loop {
            let event = async { Ok(events.message().await?) };
            let Some(event) = shared.attempt(node, silence, silence, event).await? else {
                let message = "the node has ended the watch".to_owned();
                return Err(Failed::local(Origin::Transport, Code::Unavailable, message));
            };
            match event.event {
                Some(Event::Alive(v1::Alive { followed, replicas })) => {
                    *self.heard.lock() = Heard { followed, replicas };
                }
                Some(Event::Changed(changed)) => self.changed(changed).await?,
                Some(Event::Ready(_)) => {
                    for change in self.told.ready() {
                        self.tell(change).await;
                    }
                }
                None => {}
            }
        }
    }

    async fn changed(&mut self, changed: v1::Changed) -> Result<(), Failed> {
        let v1::Changed { key, found, digest } = changed;
        if self.told.confirm(&key, digest) {
            return Ok(());
        }
        let found: Found = match found.unwrap_or_default() {
            found if found.left_out == 0 => found.into(),
            _ => self.client.find(&key).await.map_err(|error| unread(&error))?,
        };
        if self.told.note(&key, (!found.is_absent()).then_some(digest)) {
            self.tell(Change::Key { key, found }).await;
        }
        Ok(())
    }

    async fn tell(&mut self, change: Change) {
        if let Some(shown) = (self.shown)(change) {
            // A watch that is dropped ends this task.
            let _ = self.caller.send(Ok(shown)).await;
        }
    }
}

/// A key of the stream could not be read. If that may pass, the next stream tells the key again.
fn unread(error: &Error) -> Failed {
    let code = match error {
        Error::Unavailable { .. } => Code::Unavailable,
        _ => error.detail().map_or(Code::Unavailable, |detail| detail.code),
    };
    Failed {
        reason: error.reason().to_owned(),
        ..Failed::local(Origin::Node, code, error.to_string())
    }
}

/// The keys that the caller believes to be there, so that a new stream tells only what differs.
#[derive(Debug, Default)]
struct Told {
    /// The digest of each, and the stream that has named it last.
    keys: BTreeMap<Bytes, (u64, u64)>,
    stream: u64,
    /// The last stream that has named all keys.
    ready: Option<u64>,
}

impl Told {
    fn begin(&mut self) {
        self.stream += 1;
    }

    /// Whether this stream has come as far as `Ready`.
    fn is_current(&self) -> bool {
        self.ready == Some(self.stream)
    }

    /// Whether the caller has these versions of the key already.
    fn confirm(&mut self, key: &[u8], digest: u64) -> bool {
        match self.keys.get_mut(key) {
            Some((known, stream)) if *known == digest => {
                *stream = self.stream;
                true
            }
            _ => false,
        }
    }

    /// Takes a key's new digest, or that it is absent. Returns whether that is news.
    fn note(&mut self, key: &[u8], digest: Option<u64>) -> bool {
        let Some(digest) = digest else {
            return self.keys.remove(key).is_some();
        };
        // A copy, or the name would keep the whole message in memory.
        self.keys
            .insert(Bytes::copy_from_slice(key), (digest, self.stream));
        true
    }

    /// The stream has named all that is there: the other keys are gone.
    fn ready(&mut self) -> impl Iterator<Item = Change> + use<> {
        let current = self.stream;
        let gone = self.keys.extract_if(.., |_, (_, stream)| *stream != current);
        let gone: Vec<Bytes> = gone.map(|(key, _)| key).collect();
        let first = self.ready.replace(current).is_none();
        let absent = |key| Change::Key {
            key,
            found: Found::absent(Context::none()),
        };
        gone.into_iter().map(absent).chain(first.then_some(Change::Ready))
    }
}
