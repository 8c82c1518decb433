//! Serves the client port, and moves the clients of an isolated node to other nodes.
//!
//! Behind a load balancer, a client reaches another node only through a new connection. An isolated node therefore
//! closes its connections gracefully every few seconds. tonic can do that only for a whole server, so a new server
//! takes over the listener each time.

use std::{sync::Arc, task::Poll, time::Duration};

use dynamo_clock as clock;
use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream, FuturesUnordered},
};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

use super::server;

/// The interval at which an isolated node closes its connections.
const ISOLATED_CONNECTION_AGE: Duration = Duration::from_secs(3);

/// Runs servers until `closing` is cancelled and their connections have ended.
///
/// `serve` must accept the connections of its stream until its token is cancelled, and then close them gracefully.
///
/// # Errors
/// The first error of a server.
pub(super) async fn run<T: 'static, E, F: Future<Output = Result<(), E>>>(
    incoming: impl Stream<Item = T> + Send + 'static,
    closing: CancellationToken,
    is_isolated: impl Fn() -> bool,
    serve: impl Fn(BoxStream<'static, T>, CancellationToken) -> F,
) -> Result<(), E> {
    let incoming = Arc::new(Mutex::new(incoming.boxed()));
    let mut servers = FuturesUnordered::new();
    while !closing.is_cancelled() {
        let retired = closing.child_token();
        let (incoming, is_retired) = (Arc::clone(&incoming), retired.clone());
        // A retired server must neither take a connection nor replace its successor's waker.
        let accepted = stream::poll_fn(move |context| {
            if is_retired.is_cancelled() {
                Poll::Pending
            } else {
                incoming.lock().poll_next_unpin(context)
            }
        });
        servers.push(serve(accepted.boxed(), retired.clone()));
        while !retired.is_cancelled() {
            tokio::select! {
                biased;
                () = closing.cancelled() => {}
                Some(result) = servers.next() => result?,
                () = tokio::time::sleep(clock::until_next_tick(ISOLATED_CONNECTION_AGE)) => {
                    if is_isolated() {
                        retired.cancel();
                    }
                }
            }
        }
    }
    // Closes the port, so that new clients fail over at once.
    drop(incoming);
    while let Some(result) = servers.next().await {
        result?;
    }
    Ok(())
}

/// Returns a server builder with a maximum connection age of `age_s` seconds (0 disables it). gRPC libraries
/// resolve DNS names only after losing a connection, and would otherwise never discover a new node.
///
/// At that age, tonic has hyper close the connection gracefully. Open streams, including `Serve` streams, run
/// to completion because `max_connection_age_grace` is not set (`serve_connection` in tonic's
/// `transport/server/mod.rs`). Each start jitters the age by ±10%, so that clients that connected together do
/// not all disconnect together.
pub(super) fn server_with_max_age(age_s: u64) -> Server {
    if age_s == 0 {
        return server();
    }
    let (age_ms, tenth_ms) = (age_s * 1000, age_s * 100);
    let age_ms = age_ms - tenth_ms + clock::random_u64() % (2 * tenth_ms);
    server().max_connection_age(Duration::from_millis(age_ms))
}
