#![allow(clippy::unwrap_used, reason = "tests")]

use dynamo_proto::peer::{
    Header, ReadRequest, ReadResponse, ReplicaRequests, ReplicaResponse,
    replica_request::Request as RequestBody, replica_response::Response as ResponseBody,
};
use futures::task::noop_waker;

use super::*;
use crate::PeerProtocol;

type ResponseReceiver = oneshot::Receiver<Result<ReplicaResponse, MuxError>>;

fn header(ring_epoch: u64) -> Arc<Header> {
    Arc::new(Header {
        ring_epoch,
        ..Header::default()
    })
}

fn read(key_bytes: usize) -> (String, RequestBody) {
    let read = ReadRequest {
        key: vec![7; key_bytes].into(),
        ..ReadRequest::default()
    };
    (String::new(), RequestBody::Read(read))
}

fn push(state: &mut MuxState<PeerProtocol>, ring_epoch: u64, key_bytes: usize) -> (u64, ResponseReceiver) {
    let (response_tx, response_rx) = oneshot::channel();
    let id = state
        .push(header(ring_epoch), read(key_bytes), response_tx)
        .unwrap();
    (id, response_rx)
}

fn ids(message: Option<ReplicaRequests>) -> Vec<u64> {
    let requests = message.unwrap().requests;
    requests.into_iter().map(|request| request.id).collect()
}

#[test]
fn message_batches_queued_requests_with_the_same_header_up_to_its_limits() {
    let mut state = MuxState::new();
    let _receivers: Vec<_> = (0..100).map(|_| push(&mut state, 1, 10)).collect();
    let _large = push(&mut state, 1, MESSAGE_BYTES_MAX);
    let _newer = push(&mut state, 2, 10);
    assert_eq!(ids(state.take_batch()).len(), MESSAGE_ITEMS_MAX);
    assert_eq!(ids(state.take_batch()), (64..100).collect::<Vec<u64>>());
    assert_eq!(
        ids(state.take_batch()),
        [100],
        "an oversized request is sent in its own message"
    );
    let newer = state.take_batch().unwrap();
    assert_eq!(newer.header.unwrap().ring_epoch, 2);
    assert!(state.take_batch().is_none());
    assert_eq!((state.queued_bytes, state.in_flight.len()), (0, 102));
}

#[test]
fn responses_are_matched_to_callers_in_any_order() {
    let mut state = MuxState::new();
    let (first, mut first_rx) = push(&mut state, 1, 10);
    let (second, mut second_rx) = push(&mut state, 1, 10);
    state.take_batch();
    let response = |id| ReplicaResponse {
        id,
        application_load: 0,
        response: Some(ResponseBody::Read(ReadResponse::default())),
    };
    state.on_response(response(second));
    assert!(first_rx.try_recv().is_err());
    assert_eq!(second_rx.try_recv().unwrap().unwrap().id, second);
    state.on_response(response(77));
    state.on_response(response(first));
    assert_eq!(first_rx.try_recv().unwrap().unwrap().id, first);
    assert!(state.in_flight.is_empty());
}

#[test]
fn request_cancelled_while_queued_is_never_sent() {
    let mut state = MuxState::new();
    let (first, _first) = push(&mut state, 1, 10);
    let (second, _second) = push(&mut state, 1, 10);
    state.cancel(first);
    assert_eq!(ids(state.take_batch()), [second]);
    state.cancel(second);
    assert_eq!((state.queued_bytes, state.in_flight.len()), (0, 0));
}

#[test]
fn stream_failure_distinguishes_sent_from_unsent_requests() {
    let mut state = MuxState::new();
    let (_, mut sent) = push(&mut state, 1, 10);
    state.take_batch();
    let (_, mut waiting) = push(&mut state, 1, 10);
    state.on_stream_ended(0, &Status::unavailable("gone"));
    assert!(matches!(sent.try_recv().unwrap(), Err(MuxError::Sent(_))));
    assert!(matches!(waiting.try_recv().unwrap(), Err(MuxError::Unsent(_))));
    assert_eq!((state.queued_bytes, state.is_running), (0, false));
}

#[test]
fn failed_stream_does_not_consume_requests_of_its_replacement() {
    let mux = Mux::<PeerProtocol>::new(Arc::default());
    let mut old = OutgoingRequests::new(Arc::clone(&mux.shared));
    mux.shared
        .state
        .lock()
        .on_stream_ended(0, &Status::unavailable("gone"));
    let mut new = OutgoingRequests::new(Arc::clone(&mux.shared));
    let (id, _receiver) = push(&mut mux.shared.state.lock(), 1, 10);
    let waker = noop_waker();
    let mut context = Context::from_waker(&waker);
    assert!(matches!(old.poll_next_unpin(&mut context), Poll::Ready(None)));
    let sent = new.poll_next_unpin(&mut context).map(ids);
    assert_eq!(sent, Poll::Ready(vec![id]));
    let sent = &mux.shared.traffic.requests_sent;
    assert_eq!((sent.messages(), sent.entries()), (1, 1));
}

#[test]
fn request_is_rejected_when_the_send_queue_is_full() {
    let mut state = MuxState::new();
    let receivers: Vec<_> = (0..QUEUED_MAX).map(|_| push(&mut state, 1, 10)).collect();
    let (response_tx, _) = oneshot::channel();
    let error = state.push(header(1), read(10), response_tx).unwrap_err();
    assert!(matches!(error, MuxError::QueueFull));
    assert_eq!(receivers.len(), state.queued.len());
}

#[test]
fn dropping_the_mux_ends_its_stream() {
    let mux = Mux::<PeerProtocol>::new(Arc::default());
    let mut outgoing = OutgoingRequests::new(Arc::clone(&mux.shared));
    let waker = noop_waker();
    let mut context = Context::from_waker(&waker);
    assert!(outgoing.poll_next_unpin(&mut context).is_pending());
    drop(mux);
    assert!(matches!(
        outgoing.poll_next_unpin(&mut context),
        Poll::Ready(None)
    ));
}

#[test]
fn stream_waits_for_more_requests_only_while_requests_are_concurrent() {
    let mux = Mux::<PeerProtocol>::new(Arc::default());
    let mut outgoing = OutgoingRequests::new(Arc::clone(&mux.shared));
    let mut context = Context::from_waker(Waker::noop());
    let mut push_and_poll = || {
        push(&mut mux.shared.state.lock(), 1, 10);
        outgoing.poll_next_unpin(&mut context).map(ids)
    };
    assert_eq!(push_and_poll(), Poll::Ready(vec![0]));
    assert_eq!(push_and_poll(), Poll::Pending);
    assert_eq!(push_and_poll(), Poll::Ready(vec![1, 2]));
    mux.shared.state.lock().in_flight.clear();
    assert_eq!(push_and_poll(), Poll::Pending, "the previous message was a batch");
}
