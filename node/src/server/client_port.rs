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
/// The time for which a replaced server keeps its connections. hyper drops a connection that has sent nothing yet,
/// which fails its first request (`disable_keep_alive` in hyper's `proto/h1/dispatch.rs`).
const FIRST_REQUEST_GRACE: Duration = Duration::from_millis(500);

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
        let (replaced, retired) = (closing.child_token(), closing.child_token());
        let (incoming, is_replaced) = (Arc::clone(&incoming), replaced.clone());
        // A replaced server must neither take a connection nor replace its successor's waker.
        let accepted = stream::poll_fn(move |context| {
            if is_replaced.is_cancelled() {
                Poll::Pending
            } else {
                incoming.lock().poll_next_unpin(context)
            }
        });
        let server = serve(accepted.boxed(), retired.clone());
        servers.push(retire_after_replacement(server, replaced.clone(), retired));
        while !replaced.is_cancelled() {
            tokio::select! {
                biased;
                () = closing.cancelled() => {}
                Some(result) = servers.next() => result?,
                () = tokio::time::sleep(clock::until_next_tick(ISOLATED_CONNECTION_AGE)) => {
                    if is_isolated() {
                        replaced.cancel();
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

/// Runs `server`, and cancels `retired` shortly after `replaced`.
async fn retire_after_replacement<F: Future>(
    server: F,
    replaced: CancellationToken,
    retired: CancellationToken,
) -> F::Output {
    let retire = async {
        replaced.cancelled().await;
        tokio::time::sleep(FIRST_REQUEST_GRACE).await;
        retired.cancel();
        std::future::pending().await
    };
    tokio::select! {
        biased;
        result = server => result,
        result = retire => result,
    }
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

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn isolated_node_closes_no_connection_that_it_has_just_accepted() {
        let incoming = stream::repeat(()).then(|()| sleep(Duration::from_millis(10)));
        // Ends the run with the age of the newest connection that the first server closes.
        let serve = |mut accepted: BoxStream<'static, ()>, retired: CancellationToken| async move {
            let mut accepted_at = Instant::now();
            while retired.run_until_cancelled(accepted.next()).await.is_some() {
                accepted_at = Instant::now();
            }
            Err(accepted_at.elapsed())
        };
        let age = run(incoming, CancellationToken::new(), || true, serve)
            .await
            .unwrap_err();
        assert!(age >= FIRST_REQUEST_GRACE, "{age:?}");
    }
}
