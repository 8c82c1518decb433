//! One client's watch: the events that it gets, and when it ends.

use std::{pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_core::access::{Action, Right};
use dynamo_proto::v1::{self, watch_event::Event, watch_request};
use futures::{Stream, stream};
use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    time::{Instant, Sleep, sleep, sleep_until},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    Subscription, WATCHERS_MAX, WatchTarget, again,
    picture::{Cursor, DisplayRules, NextEvent},
};
use crate::{
    clock,
    config::KEY_BYTES_MAX,
    failure::{Failure, Reason},
    messages::{convert, fit},
    net::ConnectionInfo,
    node::Node,
    security::Requester,
};

/// As `kv.proto` promises. Rights are checked again as often.
const ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// A client that has not read to the end of its watch within this time loses its connection.
const LAST_WORD_WAIT: Duration = Duration::from_secs(5);

struct Watcher {
    node: Arc<Node>,
    requester: Requester,
    joined: Subscription,
    /// Bytes for values in one event.
    room: usize,
    /// Until the picture is current; then there is a cursor.
    catching_up: oneshot::Receiver<Result<(), Failure>>,
    cursor: Option<Cursor>,
    alive: Pin<Box<Sleep>>,
    ends_at: Option<Instant>,
    _place: OwnedSemaphorePermit,
    _cut: AbortOnDropHandle<()>,
}

/// Begins a watch for somebody who may read the bucket. It takes none of the places for requests in flight.
///
/// # Errors
/// If the request is invalid, this node does not serve, or it has too many watches.
pub(crate) async fn open(
    node: &Arc<Node>,
    request: v1::WatchRequest,
    requester: Requester,
    line: ConnectionInfo,
) -> Result<impl Stream<Item = Result<v1::WatchEvent, Failure>> + Send + use<>, Failure> {
    let bucket = convert::bucket_name(&request.bucket)?;
    let what = match request.what {
        Some(watch_request::What::Key(key)) => WatchTarget::Key(convert::record_key(bucket, &key)?.key()),
        Some(watch_request::What::Prefix(prefix)) if prefix.len() <= KEY_BYTES_MAX => {
            WatchTarget::Prefix(Bytes::copy_from_slice(&prefix))
        }
        _ => {
            let message = format!("a watch needs a key, or a prefix of at most {KEY_BYTES_MAX} bytes");
            return Err(Failure::invalid(message));
        }
    };
    let lens = DisplayRules {
        cluster: node.reading()?.cluster_id(),
        bucket: bucket.to_owned(),
        conflict: node.bucket(bucket).conflict,
    };
    let place = Arc::clone(&node.watches.places)
        .try_acquire_owned()
        .map_err(|_| {
            let message = format!("{WATCHERS_MAX} watches are open here; try another node, or later");
            Failure::new(Reason::Overloaded, message)
        })?;
    let joined = node.watches.join(node, lens, &what)?;
    joined.feed.catch_up().await;
    // A connection that has reached its age waits for its last stream. Watches that began together end apart.
    let age_ms = node.config.limits.connection_age_s * 1000;
    let age = (age_ms > 0).then(|| Duration::from_millis(age_ms + clock::random_u64() % (age_ms / 5)));
    let clients_closing = node.process.clients_closing();
    let cut = tokio::spawn(async move {
        let aged = sleep(age.map_or(Duration::MAX, |age| age + ALIVE_INTERVAL));
        clients_closing.run_until_cancelled(aged).await;
        sleep(LAST_WORD_WAIT).await;
        line.cut();
    });
    let watcher = Watcher {
        node: Arc::clone(node),
        requester,
        room: fit::room(request.reply_bytes_max),
        catching_up: joined.topic.catch_up(),
        joined,
        cursor: None,
        alive: Box::pin(sleep_until(Instant::now())),
        ends_at: age.map(|age| Instant::now() + age),
        _place: place,
        _cut: AbortOnDropHandle::new(cut),
    };
    Ok(stream::try_unfold(Box::new(watcher), |mut watcher| async move {
        let event = Some(watcher.next().await?);
        Ok(Some((v1::WatchEvent { event }, watcher)))
    }))
}

impl Watcher {
    async fn next(&mut self) -> Result<Event, Failure> {
        loop {
            if self.alive.deadline() <= Instant::now() {
                return self.alive();
            }
            let next = self.cursor.as_mut().map(|cursor| {
                self.joined.told.mark_unchanged();
                self.joined.topic.picture.lock().next(cursor)
            });
            // After the look, since the picture of a topic that has ended is empty.
            if let Some(failure) = &*self.joined.told.borrow() {
                return Err(failure.clone());
            }
            match next {
                Some(NextEvent::Changed(entry)) => {
                    let lens = || self.joined.topic.picture.lock().lens.clone();
                    return Ok(Event::Changed(entry.changed(lens, self.room, clock::wall_ms())));
                }
                Some(NextEvent::Ready) => return Ok(Event::Ready(v1::Ready {})),
                Some(NextEvent::TooSlow) => {
                    return Err(again("this watch was read too slowly to learn of every delete"));
                }
                Some(NextEvent::Nothing) | None => {}
            }
            tokio::select! {
                () = &mut self.alive => {}
                _ = self.joined.told.changed() => {}
                caught_up = &mut self.catching_up, if self.cursor.is_none() => {
                    caught_up.unwrap_or_else(|_| Err(again("this watch has ended")))?;
                    self.cursor = Some(self.joined.topic.picture.lock().cursor());
                }
            }
        }
    }

    fn alive(&mut self) -> Result<Event, Failure> {
        let Subscription { feed, topic, .. } = &self.joined;
        let wish = Action::Bucket(Right::Read, &feed.bucket);
        let security = &self.node.security;
        security
            .check(&self.requester, wish)
            .map_err(|failure| match failure.reason {
                // The client may have a new token or certificate by now.
                Reason::InvalidToken | Reason::NoIdentity => again(&failure.message),
                _ => failure,
            })?;
        if self.ends_at.is_some_and(|at| at <= Instant::now()) {
            return Err(again("this watch has reached the age of a connection"));
        }
        let hearing = feed.hearing(&self.node, &topic.what)?;
        // All at the same moments: the events of one connection then leave together.
        self.alive
            .as_mut()
            .reset(Instant::now() + clock::until_next(ALIVE_INTERVAL));
        Ok(Event::Alive(v1::Alive {
            followed: hearing.followed,
            replicas: hearing.replicas,
        }))
    }
}
