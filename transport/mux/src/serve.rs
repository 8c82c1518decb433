//! The server side of a multiplexed stream: runs requests concurrently, batches their responses and applies
//! backpressure.

use std::{
    collections::VecDeque,
    fmt,
    future::{Future, poll_fn},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use futures::{Stream, StreamExt as _, future::BoxFuture};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::task::AbortHandle;
use tonic::Status;

use crate::{MESSAGE_BYTES_MAX, MESSAGE_ITEMS_MAX, Protocol, Traffic, running::RequestFutures};

/// The number of requests that a stream starts before it yields to other tasks, so that a client that sends
/// continuously cannot starve the node.
const POLL_BUDGET: usize = MESSAGE_ITEMS_MAX;

/// A handler for the requests of a stream.
pub trait MuxService: Send + 'static {
    /// The message types of the stream.
    type Protocol: Protocol;

    /// Starts handling all requests in a received batch, and returns their sizes and response futures.
    fn start_requests(
        &self,
        message: <Self::Protocol as Protocol>::Requests,
    ) -> Vec<StartedRequest<<Self::Protocol as Protocol>::Response>>;
}

/// A request that the server side of a multiplexed stream is handling: its size and its future response.
pub struct StartedRequest<R> {
    /// The size of the request, which counts towards the stream's backpressure limit while the request runs.
    pub bytes: usize,
    /// Resolves to the response, or to `None` if no response is to be sent.
    pub response: BoxFuture<'static, Option<R>>,
}

impl<R> Future for StartedRequest<R> {
    type Output = (usize, Option<R>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let bytes = self.bytes;
        self.response
            .as_mut()
            .poll(context)
            .map(|response| (bytes, response))
    }
}

impl<R> fmt::Debug for StartedRequest<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StartedRequest")
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

/// Backpressure limits. When either is reached, the stream is not read until responses have been sent.
#[derive(Debug, Clone, Copy)]
pub struct BackpressureLimits {
    /// The maximum number of running requests plus unsent responses.
    pub requests: usize,
    /// The maximum total size of running requests and unsent responses.
    pub bytes: usize,
}

/// Serves a stream until it ends or `shutdown` completes. Requests that were already read still receive a
/// response. Requests run in a spawned task, so they meet their deadlines even if the responses are not being
/// consumed.
pub fn serve<S: MuxService>(
    service: S,
    incoming: impl Stream<Item = Result<<S::Protocol as Protocol>::Requests, Status>> + Send + Unpin + 'static,
    shutdown: impl Future<Output = ()> + Send + 'static,
    limits: BackpressureLimits,
    traffic: Arc<Traffic>,
) -> ServerStream<S::Protocol> {
    let (work, responses) = work(service, incoming, shutdown, limits, traffic);
    let work = tokio::spawn(work).abort_handle();
    ServerStream { responses, work }
}

/// Returns the future that runs the requests, and the stream of their responses. A task that drives both must
/// poll the stream after the future, because the future does not wake its own task for a response.
pub(crate) fn work<S: MuxService>(
    service: S,
    incoming: impl Stream<Item = Result<<S::Protocol as Protocol>::Requests, Status>> + Unpin,
    shutdown: impl Future<Output = ()> + Send + 'static,
    limits: BackpressureLimits,
    traffic: Arc<Traffic>,
) -> (impl Future<Output = ()>, ResponseStream<S::Protocol>) {
    let ready = Arc::new(Mutex::new(ReadyResponses {
        responses: VecDeque::new(),
        bytes: 0,
        ended: false,
        worker_waker: None,
        waker: None,
    }));
    let mut work = StreamWorker {
        service,
        incoming,
        ended: false,
        shutdown: Box::pin(shutdown),
        limits,
        running: RequestFutures::new(),
        bytes: 0,
        ready: Arc::clone(&ready),
        traffic: Arc::clone(&traffic),
    };
    (
        poll_fn(move |context| work.poll(context)),
        ResponseStream { ready, traffic },
    )
}

/// The response stream returned by [`serve`]. Dropping it, for example on disconnect, cancels all running
/// requests.
pub struct ServerStream<P: Protocol> {
    responses: ResponseStream<P>,
    work: AbortHandle,
}

/// Yields batches of responses as they complete. Ends after the last response.
pub(crate) struct ResponseStream<P: Protocol> {
    ready: Arc<Mutex<ReadyResponses<P>>>,
    traffic: Arc<Traffic>,
}

/// The queue of unsent responses.
struct ReadyResponses<P: Protocol> {
    responses: VecDeque<(usize, P::Response)>,
    bytes: usize,
    /// True once no more responses will be queued.
    ended: bool,
    /// Wakes the request task when it is blocked by backpressure.
    worker_waker: Option<Waker>,
    /// Wakes the consumer of the responses.
    waker: Option<Waker>,
}

struct StreamWorker<S: MuxService, A> {
    service: S,
    incoming: A,
    /// True once the client has stopped sending or the service is shutting down.
    ended: bool,
    shutdown: Pin<Box<dyn Future<Output = ()> + Send>>,
    limits: BackpressureLimits,
    running: RequestFutures<StartedRequest<<S::Protocol as Protocol>::Response>>,
    /// The total size of the running requests.
    bytes: usize,
    ready: Arc<Mutex<ReadyResponses<S::Protocol>>>,
    traffic: Arc<Traffic>,
}

impl<S, A> StreamWorker<S, A>
where
    S: MuxService,
    A: Stream<Item = Result<<S::Protocol as Protocol>::Requests, Status>> + Unpin,
{
    /// Drives the requests. Returns `Ready` once the input has ended and all requests have completed.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut budget = POLL_BUDGET;
        loop {
            self.start_incoming(context, &mut budget);
            let idle = self.poll_running(context);
            if budget == 0 {
                context.waker().wake_by_ref();
                break;
            }
            // A completed request may have freed capacity for more requests.
            if idle || self.ended || !self.has_capacity(context) {
                break;
            }
        }
        let mut ready = self.ready.lock();
        ready.ended = self.ended && self.running.count() == 0;
        if ready.ended || !ready.responses.is_empty() {
            ready.wake_consumer(context);
        }
        if ready.ended {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn has_capacity(&self, context: &Context<'_>) -> bool {
        let mut ready = self.ready.lock();
        let has_capacity = self.running.count() + ready.responses.len() < self.limits.requests
            && self.bytes + ready.bytes < self.limits.bytes;
        if !has_capacity {
            ready.worker_waker = Some(context.waker().clone());
        }
        has_capacity
    }

    /// Starts received requests until a backpressure limit is reached or `budget` is spent. `budget` is the
    /// number of requests that may still start before the task yields, and is decremented for each.
    fn start_incoming(&mut self, context: &mut Context<'_>, budget: &mut usize) {
        if !self.ended && self.shutdown.as_mut().poll(context).is_ready() {
            self.ended = true;
        }
        while *budget > 0 && !self.ended && self.has_capacity(context) {
            match self.incoming.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(message))) => {
                    let received = &self.traffic.requests_received;
                    received.record(S::Protocol::count(&message));
                    for request in self.service.start_requests(message) {
                        *budget = budget.saturating_sub(1);
                        self.bytes += request.bytes;
                        self.running.push(request);
                    }
                }
                Poll::Ready(Some(Err(_)) | None) => self.ended = true,
                Poll::Pending => return,
            }
        }
    }

    /// Polls the running requests and queues their responses. Returns true if no request completed.
    fn poll_running(&mut self, context: &mut Context<'_>) -> bool {
        let mut idle = true;
        while let Some((bytes, response)) = self.running.poll_completed(context) {
            idle = false;
            self.bytes -= bytes;
            if let Some(response) = response {
                let bytes = response.encoded_len();
                let mut ready = self.ready.lock();
                ready.bytes += bytes;
                ready.responses.push_back((bytes, response));
            }
        }
        idle
    }
}

impl<P: Protocol> ReadyResponses<P> {
    fn wake_consumer(&mut self, context: &Context<'_>) {
        if let Some(waker) = self.waker.take_if(|waker| !waker.will_wake(context.waker())) {
            waker.wake();
        }
    }

    /// Takes as many queued responses as fit into one message.
    fn take_batch(&mut self, traffic: &Traffic) -> Option<P::Responses> {
        let (mut bytes, first) = self.responses.pop_front()?;
        let mut responses = Vec::with_capacity(MESSAGE_ITEMS_MAX.min(1 + self.responses.len()));
        responses.push(first);
        while responses.len() < MESSAGE_ITEMS_MAX
            && let Some((response_bytes, response)) = self
                .responses
                .pop_front_if(|(response_bytes, _)| bytes + *response_bytes <= MESSAGE_BYTES_MAX)
        {
            bytes += response_bytes;
            responses.push(response);
        }
        self.bytes -= bytes;
        if let Some(work) = self.worker_waker.take() {
            work.wake();
        }
        let entries = responses.len();
        let take_batch = P::join(responses);
        traffic
            .responses_sent
            .record_with_bytes(entries, take_batch.encoded_len());
        Some(take_batch)
    }
}

impl<P: Protocol> Stream for ResponseStream<P> {
    type Item = P::Responses;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<P::Responses>> {
        let mut ready = self.ready.lock();
        if let Some(message) = ready.take_batch(&self.traffic) {
            return Poll::Ready(Some(message));
        }
        if ready.ended {
            return Poll::Ready(None);
        }
        ready.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

impl<P: Protocol> Stream for ServerStream<P> {
    type Item = Result<P::Responses, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.responses
            .poll_next_unpin(context)
            .map(|responses| responses.map(Ok))
    }
}

impl<P: Protocol> Drop for ServerStream<P> {
    fn drop(&mut self) {
        self.work.abort();
    }
}

impl<P: Protocol> fmt::Debug for ServerStream<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ready = self.responses.ready.lock();
        f.debug_struct("ServerStream")
            .field("responses_ready", &ready.responses.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
