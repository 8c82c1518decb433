//! Connects to admin ports that drop packets. Linux drops a SYN if the listener's accept queue is full.
#![cfg(target_os = "linux")]

use std::time::{Duration, Instant};

use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::{admin, runner::run_admin};

/// Returns an address that drops connection attempts while the returned sockets exist.
async fn unresponsive_address() -> (String, (TcpListener, TcpStream)) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let listener = socket.listen(0).unwrap();
    let address = listener.local_addr().unwrap();
    let queued = TcpStream::connect(address).await.unwrap();
    (address.to_string(), (listener, queued))
}

#[tokio::test]
async fn connecting_may_take_the_whole_timeout() {
    let (address, _sockets) = unresponsive_address().await;
    let started = Instant::now();
    let output = run_admin(&address, &["members", "--timeout=3s"]).await;
    assert!(started.elapsed() >= Duration::from_secs(3), "{output}");
    assert!(
        output.code == 1 && output.stderr.contains("cannot reach the admin port"),
        "{output}"
    );
}

#[tokio::test]
async fn next_address_is_tried_before_the_first_times_out() {
    let (address, _sockets) = unresponsive_address().await;
    let addresses = format!("{address},{}", admin::start().await);
    let started = Instant::now();
    run_admin(&addresses, &["members", "--timeout=10s"])
        .await
        .success();
    assert!(started.elapsed() < Duration::from_secs(10));
}
