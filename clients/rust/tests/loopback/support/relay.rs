//! A load balancer whose backend a test can switch.

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
};

/// Starts a TCP relay, and returns its address and its target. A new target closes the connections.
pub async fn start_relay(target: &str) -> (String, watch::Sender<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, targets) = watch::channel(target.to_owned());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut targets = targets.clone();
            let target = targets.borrow_and_update().clone();
            tokio::spawn(async move {
                let mut node = TcpStream::connect(target).await.unwrap();
                tokio::select! {
                    biased;
                    _ = targets.changed() => {}
                    _ = copy_bidirectional(&mut client, &mut node) => {}
                }
            });
        }
    });
    (address, sender)
}
