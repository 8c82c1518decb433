#![allow(clippy::unwrap_used, reason = "tests")]

use std::future::{pending, poll_fn};

use dynamo_proto::peer::{
    Header, ReadRequest, ReadResponse, ReplicaRequests, ReplicaResponse,
    replica_request::Request as RequestBody, replica_response::Response as ResponseBody,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    task::JoinHandle,
};

use super::*;
use crate::{Mux, MuxError, PeerProtocol, StartedRequest};

const CONFIG: LinkConfig = LinkConfig {
    message_bytes_max: 1 << 20,
    response_timeout: Duration::from_secs(2),
};
/// Smaller than the large test messages, so that they take several writes.
const PIPE_BYTES: usize = 1000;

/// Responds to each read with its key. Never responds to the key `SILENT`.
struct Echo;

const SILENT: &[u8] = b"silent";

impl MuxService for Echo {
    type Protocol = PeerProtocol;

    fn start_requests(&self, message: ReplicaRequests) -> Vec<StartedRequest<ReplicaResponse>> {
        let begin = |request: dynamo_proto::peer::ReplicaRequest| StartedRequest {
            bytes: request.encoded_len(),
            response: Box::pin(async move {
                let Some(RequestBody::Read(read)) = request.request else {
                    return None;
                };
                if read.key == SILENT {
                    pending::<()>().await;
                }
                let response = ReadResponse {
                    state: Some(read.key),
                    ..ReadResponse::default()
                };
                Some(ReplicaResponse {
                    application_load: 0,
                    id: request.id,
                    response: Some(ResponseBody::Read(response)),
                })
            }),
        };
        message.requests.into_iter().map(begin).collect()
    }
}

/// Returns a connection to an `Echo` server, and the server's task.
fn spawn_server() -> (DuplexStream, JoinHandle<()>) {
    let (client_end, mut connection) = duplex(PIPE_BYTES);
    let server = tokio::spawn(async move {
        let mut preface = PREFACE;
        connection.read_exact(&mut preface).await.unwrap();
        assert_eq!(preface, PREFACE);
        serve(Echo, connection, pending(), CONFIG, Arc::default()).await;
    });
    (client_end, server)
}

async fn read_key(
    mux: &Mux<PeerProtocol>,
    key: impl Into<Vec<u8>>,
    connection: DuplexStream,
) -> Result<Vec<u8>, MuxError> {
    let read = ReadRequest {
        key: key.into().into(),
        ..ReadRequest::default()
    };
    let open = |outgoing| async move { Ok(Link::new(connection, outgoing, CONFIG)) };
    let response = mux
        .request(
            Arc::new(Header::default()),
            (String::new(), RequestBody::Read(read)),
            open,
        )
        .await?;
    match response.response {
        Some(ResponseBody::Read(ReadResponse { state: Some(key), .. })) => Ok(key.into()),
        other => panic!("{other:?}"),
    }
}

/// Returns a closed connection, for requests that must reuse an open link.
fn closed_connection() -> DuplexStream {
    duplex(1).0
}

#[tokio::test]
async fn requests_share_a_connection_and_messages_may_exceed_its_buffer() {
    let (client_end, server) = spawn_server();
    let mux = Mux::new(Arc::default());
    assert_eq!(read_key(&mux, "first", client_end).await.unwrap(), b"first");
    let keys: Vec<_> = (0..100).map(|index| vec![index; 1 << index.min(15)]).collect();
    let responses = futures::future::join_all(
        keys.iter()
            .map(|key| read_key(&mux, key.clone(), closed_connection())),
    )
    .await;
    for (response, key) in responses.into_iter().zip(keys) {
        assert_eq!(response.unwrap(), key);
    }
    drop(mux);
    server.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn unresponsive_link_is_closed_and_the_next_request_reconnects() {
    let start = Instant::now();
    let (client_end, server) = spawn_server();
    let mux = Mux::new(Arc::default());
    let Err(MuxError::Sent(status)) = read_key(&mux, SILENT, client_end).await else {
        panic!("expected the error for a sent request")
    };
    assert!(status.message().contains("no response for 2000 ms"), "{status}");
    assert_eq!(start.elapsed().as_secs(), 2);
    // The server cancels the abandoned request and exits.
    server.await.unwrap();
    assert_eq!(read_key(&mux, "again", spawn_server().0).await.unwrap(), b"again");
}

#[tokio::test(start_paused = true)]
async fn idle_link_is_closed_and_reopened_transparently() {
    let (client_end, server) = spawn_server();
    let mux = Mux::new(Arc::default());
    read_key(&mux, "first", client_end).await.unwrap();
    let start = Instant::now();
    sleep(CLIENT_IDLE_TIMEOUT * 9 / 10).await;
    read_key(&mux, "in time", closed_connection()).await.unwrap();
    server.await.unwrap();
    // The link checks for idleness every two seconds.
    assert_eq!(start.elapsed(), CLIENT_IDLE_TIMEOUT * 2);
    assert_eq!(read_key(&mux, "again", spawn_server().0).await.unwrap(), b"again");
}

#[tokio::test(start_paused = true)]
async fn server_closes_an_abandoned_link_after_a_timeout() {
    let (client_end, server_end) = duplex(PIPE_BYTES);
    let start = Instant::now();
    serve(Echo, server_end, pending(), CONFIG, Arc::default()).await;
    assert_eq!(start.elapsed(), SERVER_IDLE_TIMEOUT);
    drop(client_end);
}

#[tokio::test]
async fn oversized_message_closes_the_link_without_being_read() {
    let (mut client_end, server_end) = duplex(PIPE_BYTES);
    let server = tokio::spawn(serve(Echo, server_end, pending(), CONFIG, Arc::default()));
    client_end.write_u32(u32::MAX).await.unwrap();
    assert_eq!(client_end.read(&mut [0]).await.unwrap(), 0);
    server.await.unwrap();
}

/// On a multi-threaded runtime, a task that wakes itself also wakes another thread.
#[tokio::test(start_paused = true)]
async fn server_task_is_polled_once_for_a_single_request() {
    let (client_end, mut connection) = duplex(PIPE_BYTES);
    let polls = Arc::new(parking_lot::Mutex::new(0));
    let server_polls = Arc::clone(&polls);
    tokio::spawn(async move {
        connection.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        let mut server = pin!(serve(Echo, connection, pending(), CONFIG, Arc::default()));
        poll_fn(|context| {
            *server_polls.lock() += 1;
            server.as_mut().poll(context)
        })
        .await;
    });
    let mux = Mux::new(Arc::default());
    read_key(&mux, "first", client_end).await.unwrap();
    for key in [b"second", SILENT] {
        *polls.lock() = 0;
        let read = read_key(&mux, key, closed_connection());
        let result = tokio::time::timeout(Duration::from_millis(1), read).await;
        assert_eq!((result.is_ok(), *polls.lock()), (key != SILENT, 1));
    }
}
