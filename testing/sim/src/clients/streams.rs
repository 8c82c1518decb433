//! Sends client requests over one `Serve` stream per node, as the client library does.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use dynamo_proto::v1::key_value_client::KeyValueClient;
use dynamo_proto::v1::{Request, Requests, request, response};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Endpoint;

use crate::NodeIx;
use crate::host::{self, net};
use crate::oracle::computer;

type Waiters = Rc<RefCell<BTreeMap<u64, oneshot::Sender<response::Response>>>>;

/// The reason a request got no response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoResponse {
    StreamClosed,
    TimedOut,
}

/// The fields of a request with which a node detects that another attempt may have overtaken it.
#[derive(Clone, Copy, Default)]
pub struct Timing {
    pub sent_at_ms: u64,
    pub hedge_after_ms: u64,
}

#[derive(Default)]
pub struct NodeStreams {
    open: RefCell<BTreeMap<NodeIx, (mpsc::UnboundedSender<Requests>, Waiters)>>,
    /// The nodes whose stream has delivered a response.
    ready: RefCell<BTreeSet<NodeIx>>,
    last_id: Cell<u64>,
    /// Whether all requests carry their send time.
    is_timed: bool,
}

impl NodeStreams {
    pub fn new(is_timed: bool) -> Self {
        Self {
            is_timed,
            ..Self::default()
        }
    }

    /// Returns true if the node has responded on its current stream.
    pub fn is_ready(&self, node: NodeIx) -> bool {
        let is_open = self
            .open
            .borrow()
            .get(&node)
            .is_some_and(|(requests, _)| !requests.is_closed());
        is_open && self.ready.borrow().contains(&node)
    }

    /// Sends a request with the timeout `timeout_ms`, and waits up to `wait_ms` for the response.
    pub async fn send(
        &self,
        node: NodeIx,
        body: request::Request,
        timeout_ms: u64,
        wait_ms: u64,
    ) -> Result<response::Response, NoResponse> {
        let timing = Timing {
            sent_at_ms: if self.is_timed { host::now_ms() } else { 0 },
            hedge_after_ms: 0,
        };
        self.send_timed(node, body, timing, timeout_ms, wait_ms).await
    }

    /// Like [`send`](Self::send), for a request that may have been delayed or may be hedged.
    pub async fn send_timed(
        &self,
        node: NodeIx,
        body: request::Request,
        timing: Timing,
        timeout_ms: u64,
        wait_ms: u64,
    ) -> Result<response::Response, NoResponse> {
        self.last_id.update(|id| id + 1);
        let request = Request {
            id: self.last_id.get(),
            timeout_ms: timeout_ms as u32,
            request: Some(body),
            traceparent: String::new(),
            sent_at_ms: timing.sent_at_ms,
            hedge_after_ms: timing.hedge_after_ms as u32,
        };
        let (response_tx, response_rx) = oneshot::channel();
        {
            let mut open = self.open.borrow_mut();
            open.retain(|_, (requests, _)| !requests.is_closed());
            let (requests, waiters) = open.entry(node).or_insert_with(|| {
                self.ready.borrow_mut().remove(&node);
                connect(node)
            });
            waiters.borrow_mut().insert(request.id, response_tx);
            let _ = requests.send(Requests {
                requests: vec![request],
            });
        }
        let Ok(response) = tokio::time::timeout(Duration::from_millis(wait_ms), response_rx).await else {
            // Drop the stream, so that the next request opens a new connection.
            self.open.borrow_mut().remove(&node);
            return Err(NoResponse::TimedOut);
        };
        let response = response.map_err(|_| NoResponse::StreamClosed)?;
        self.ready.borrow_mut().insert(node);
        Ok(response)
    }
}

fn connect(node: NodeIx) -> (mpsc::UnboundedSender<Requests>, Waiters) {
    let (requests, mut request_rx) = mpsc::unbounded_channel();
    let waiters = Waiters::default();
    let task_waiters = Rc::clone(&waiters);
    tokio::task::spawn_local(async move {
        // Tonic may keep the request stream alive after the call has ended. Forward through a second channel,
        // so that `queued` closes with this task.
        let (outbound_tx, outbound_rx) = mpsc::unbounded_channel();
        let is_open = &Cell::new(false);
        let send = async move {
            while let Some(message) = request_rx.recv().await {
                let _ = outbound_tx.send(message);
            }
            drop(outbound_tx);
            // A client that has given up on a connection attempt does not send its requests later.
            is_open.get().then_some(())?;
            std::future::pending().await
        };
        let receive = async {
            let channel = net::channel(computer(node), &Endpoint::from_static("http://node:7700"));
            let call = KeyValueClient::new(channel)
                .serve(UnboundedReceiverStream::new(outbound_rx))
                .await;
            let mut responses = call.ok()?.into_inner();
            is_open.set(true);
            loop {
                for response in responses.message().await.ok()??.responses {
                    let waiter = task_waiters.borrow_mut().remove(&response.id)?;
                    let _ = waiter.send(response.response?);
                }
            }
        };
        let _: Option<()> = tokio::select! { biased; result = send => result, result = receive => result };
        task_waiters.borrow_mut().clear();
    });
    (requests, waiters)
}
