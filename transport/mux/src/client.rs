//! The client side of a multiplexed stream: queues and batches requests, and matches responses to them by id.

use std::{
    collections::{HashMap, VecDeque},
    fmt,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use foldhash::fast::FixedState;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::Status;

use crate::{MESSAGE_BYTES_MAX, MESSAGE_ITEMS_MAX, Protocol, Traffic};

/// The maximum number of unsent requests. Further requests fail immediately.
const QUEUED_MAX: usize = 4096;
/// The maximum total size of unsent requests. A single request may exceed it if the queue is empty.
const QUEUED_BYTES_MAX: usize = 64 << 20;

/// A multiplexed request stream. It is opened on demand, reopened after a failure, and closed on drop.
pub struct Mux<P: Protocol> {
    shared: Arc<MuxShared<P>>,
}

/// The reason why a request received no response.
#[derive(Debug, Clone)]
pub enum MuxError {
    /// The request was not sent, because the stream's queue of unsent requests is full.
    QueueFull,
    /// The stream failed with this status before the request was sent.
    Unsent(Status),
    /// The stream failed after the request was sent, so the request may have been executed.
    Sent(Status),
}

struct MuxShared<P: Protocol> {
    state: Mutex<MuxState<P>>,
    traffic: Arc<Traffic>,
}

struct MuxState<P: Protocol> {
    next_id: u64,
    queued: VecDeque<QueuedRequest<P>>,
    queued_bytes: usize,
    /// The sent requests by ID. They fail in iteration order when a stream ends, so the simulator needs a fixed
    /// seed: foldhash derives its default seed from memory addresses (`gen_per_hasher_seed`).
    in_flight: HashMap<u64, ResponseSender<P>, FixedState>,
    /// True while a task is driving the stream.
    is_running: bool,
    /// The number of streams that have ended, which identifies the current stream after a reconnect. A stream
    /// with an earlier number sends no more requests.
    generation: u64,
    /// True once the [`Mux`] has been dropped.
    closed: bool,
    /// Wakes the task that sends queued requests.
    waker: Option<Waker>,
}

type ResponseSender<P> = oneshot::Sender<Result<<P as Protocol>::Response, MuxError>>;

struct QueuedRequest<P: Protocol> {
    id: u64,
    group: P::Group,
    request: P::Request,
    bytes: usize,
    response_tx: ResponseSender<P>,
}

impl<P: Protocol> Mux<P> {
    /// Creates a multiplexer without opening its stream. Its messages are counted in `traffic`.
    pub fn new(traffic: Arc<Traffic>) -> Self {
        let state = Mutex::new(MuxState::new());
        Self {
            shared: Arc::new(MuxShared { state, traffic }),
        }
    }

    /// Sends a request and waits for its response. Only requests with an equal `group` are batched into one
    /// message. Dropping the future cancels the request if it has not been sent yet. If no stream is open,
    /// calls `open`, which must open one and return its responses.
    ///
    /// # Errors
    /// See [`MuxError`].
    pub async fn request<F, A>(
        &self,
        group: P::Group,
        body: P::Body,
        open: impl FnOnce(OutgoingRequests<P>) -> F,
    ) -> Result<P::Response, MuxError>
    where
        F: Future<Output = Result<A, Status>> + Send + 'static,
        A: Stream<Item = Result<P::Responses, Status>> + Send + Unpin + 'static,
    {
        let (response_tx, response_rx) = oneshot::channel();
        let (id, is_running) = {
            let mut state = self.shared.state.lock();
            let id = state.push(group, body, response_tx)?;
            (id, std::mem::replace(&mut state.is_running, true))
        };
        if !is_running {
            let outgoing = OutgoingRequests::new(Arc::clone(&self.shared));
            let generation = outgoing.generation;
            tokio::spawn(run_stream(generation, open(outgoing), Arc::clone(&self.shared)));
        }
        let _guard = WaitGuard {
            shared: &self.shared,
            id,
        };
        response_rx
            .await
            .unwrap_or_else(|_| Err(MuxError::Sent(stream_ended_status())))
    }
}

impl<P: Protocol> Drop for Mux<P> {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.closed = true;
        state.wake();
    }
}

impl<P: Protocol> fmt::Debug for Mux<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.shared.state.lock();
        f.debug_struct("Mux")
            .field("waiting", &state.queued.len())
            .field("sent", &state.in_flight.len())
            .finish_non_exhaustive()
    }
}

/// Removes a request from the multiplexer when its caller stops waiting.
struct WaitGuard<'a, P: Protocol> {
    shared: &'a MuxShared<P>,
    id: u64,
}

impl<P: Protocol> Drop for WaitGuard<'_, P> {
    fn drop(&mut self) {
        self.shared.state.lock().cancel(self.id);
    }
}

impl<P: Protocol> MuxState<P> {
    fn new() -> Self {
        Self {
            next_id: 0,
            queued: VecDeque::new(),
            queued_bytes: 0,
            in_flight: HashMap::default(),
            is_running: false,
            generation: 0,
            closed: false,
            waker: None,
        }
    }

    fn push(
        &mut self,
        group: P::Group,
        body: P::Body,
        response_tx: ResponseSender<P>,
    ) -> Result<u64, MuxError> {
        let id = self.next_id;
        let request = P::request(id, body);
        let bytes = request.encoded_len();
        let is_full = self.queued.len() >= QUEUED_MAX
            || (!self.queued.is_empty() && self.queued_bytes + bytes > QUEUED_BYTES_MAX);
        if is_full {
            return Err(MuxError::QueueFull);
        }
        self.next_id += 1;
        self.queued_bytes += bytes;
        self.queued.push_back(QueuedRequest {
            id,
            group,
            request,
            bytes,
            response_tx,
        });
        self.wake();
        Ok(id)
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn cancel(&mut self, id: u64) {
        if self.in_flight.remove(&id).is_none()
            && let Ok(index) = self.queued.binary_search_by_key(&id, |queued| queued.id)
            && let Some(queued) = self.queued.remove(index)
        {
            self.queued_bytes -= queued.bytes;
        }
    }

    /// Takes as many consecutive queued requests of the same group as fit into one message.
    fn take_batch(&mut self) -> Option<P::Requests> {
        let first = self.queued.pop_front()?;
        let (group, mut bytes) = (first.group, first.bytes);
        let mut requests = Vec::with_capacity(MESSAGE_ITEMS_MAX.min(1 + self.queued.len()));
        requests.push(first.request);
        self.queued_bytes -= first.bytes;
        self.in_flight.insert(first.id, first.response_tx);
        while requests.len() < MESSAGE_ITEMS_MAX
            && let Some(next) = self
                .queued
                .pop_front_if(|next| bytes + next.bytes <= MESSAGE_BYTES_MAX && next.group == group)
        {
            bytes += next.bytes;
            self.queued_bytes -= next.bytes;
            self.in_flight.insert(next.id, next.response_tx);
            requests.push(next.request);
        }
        Some(P::requests(group, requests))
    }

    fn on_response(&mut self, response: P::Response) {
        if let Some(waiter) = self.in_flight.remove(&P::id(&response)) {
            // The caller may have stopped waiting.
            let _ = waiter.send(Ok(response));
        }
    }

    /// Fails all pending requests after a stream has ended. Sent requests may have been executed. Does
    /// nothing if `generation` is not the current one.
    fn on_stream_ended(&mut self, generation: u64, status: &Status) {
        if self.generation != generation {
            return;
        }
        self.is_running = false;
        self.generation += 1;
        self.wake();
        self.queued_bytes = 0;
        for queued in std::mem::take(&mut self.queued) {
            let _ = queued.response_tx.send(Err(MuxError::Unsent(status.clone())));
        }
        for waiter in std::mem::take(&mut self.in_flight).into_values() {
            let _ = waiter.send(Err(MuxError::Sent(status.clone())));
        }
    }
}

/// Dispatches responses to their callers until the stream ends.
async fn run_stream<P: Protocol, A: Stream<Item = Result<P::Responses, Status>> + Unpin>(
    generation: u64,
    opening: impl Future<Output = Result<A, Status>>,
    shared: Arc<MuxShared<P>>,
) {
    let status = match opening.await {
        Ok(mut incoming) => loop {
            match incoming.next().await {
                Some(Ok(responses)) => {
                    let responses = P::split(responses);
                    shared.traffic.responses_received.record(responses.len());
                    let mut state = shared.state.lock();
                    for response in responses {
                        state.on_response(response);
                    }
                }
                Some(Err(status)) => break status,
                None => break stream_ended_status(),
            }
        },
        Err(status) => status,
    };
    shared.state.lock().on_stream_ended(generation, &status);
}

fn stream_ended_status() -> Status {
    Status::unavailable("the node has ended the stream")
}

/// The stream of outgoing messages, which the connection polls whenever it is writable.
pub struct OutgoingRequests<P: Protocol> {
    shared: Arc<MuxShared<P>>,
    /// The generation of this stream: the number of streams that ended before it.
    generation: u64,
    /// True if the previous message had several requests.
    was_batched: bool,
    /// True if the stream has already yielded to the scheduler before sending the next batch. Yielding once
    /// lets other runnable tasks add their requests to the batch. It also wakes an idle worker thread
    /// (`schedule_local` in tokio's `multi_thread/worker.rs`), so a stream without concurrent requests does
    /// not yield.
    yielded: bool,
}

impl<P: Protocol> OutgoingRequests<P> {
    fn new(shared: Arc<MuxShared<P>>) -> Self {
        let generation = shared.state.lock().generation;
        Self {
            generation,
            shared,
            was_batched: false,
            yielded: false,
        }
    }

    /// Ends the stream if no request is pending, and returns true if it did. The next request opens a new
    /// stream.
    pub(crate) fn close_if_idle(&self) -> bool {
        let mut state = self.shared.state.lock();
        let is_idle =
            state.generation == self.generation && state.queued.is_empty() && state.in_flight.is_empty();
        if is_idle {
            state.is_running = false;
            state.generation += 1;
        }
        is_idle
    }
}

impl<P: Protocol> fmt::Debug for OutgoingRequests<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutgoingRequests")
            .field("stream", &self.generation)
            .finish_non_exhaustive()
    }
}

impl<P: Protocol> Stream for OutgoingRequests<P> {
    type Item = P::Requests;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<P::Requests>> {
        let yielded = std::mem::replace(&mut self.yielded, false);
        let mut state = self.shared.state.lock();
        if state.closed || state.generation != self.generation {
            return Poll::Ready(None);
        }
        if state.queued.is_empty() {
            state.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        let is_busy = self.was_batched || state.queued.len() + state.in_flight.len() > 1;
        if is_busy && !yielded && state.queued.len() < MESSAGE_ITEMS_MAX {
            drop(state);
            self.yielded = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let message = state.take_batch();
        drop(state);
        if let Some(message) = &message {
            self.was_batched = P::count(message) > 1;
            let sent = &self.shared.traffic.requests_sent;
            sent.record_with_bytes(P::count(message), message.encoded_len());
        }
        Poll::Ready(message)
    }
}

#[cfg(test)]
mod tests;
