//! Watch behaviour that the conformance vectors do not cover: ring routing, repeated failures and
//! connections.

use std::time::Duration;

use crate::support::{Action, Cluster, eventually, status};
use dynamo_client::{Change, Client, Context};
use futures::{FutureExt as _, future::join_all};
use tokio::time::timeout;
use tonic::Code;

async fn client(cluster: &Cluster) -> Client {
    let long_timeout = Duration::from_mins(1);
    let builder = Client::builder().endpoints(cluster.addresses());
    let builder = builder
        .watch_silence(long_timeout)
        .keepalive(long_timeout, long_timeout);
    let builder = builder.attempt_timeout(long_timeout).deadline(long_timeout);
    builder.connect().await.unwrap()
}

#[tokio::test]
async fn watch_fails_over_between_primaries_until_it_is_dropped() {
    let cluster = Cluster::start(5).await;
    let key = cluster.key_at(3);
    let mut watch = client(&cluster).await.watch(&key);
    let first = cluster.watcher().await;
    first.alive(2, 3).await;
    first.changed(key.as_bytes(), 1, &[b"on"]).await;
    first.ready().await;
    assert_eq!(watch.next().await.unwrap().unwrap().single().unwrap(), "on");
    assert_eq!((first.node, watch.coverage().followed), (3, 2));
    drop(first);

    let second = cluster.watcher().await;
    assert_eq!(second.node, cluster.primaries(&key)[1]);
    // Uses the type's released name.
    let coverage: dynamo_client::Heard = watch.heard();
    assert_eq!((coverage.followed, coverage.replicas), (0, 3));
    second.ready().await;
    assert!(watch.next().await.unwrap().unwrap().is_absent());
    drop(watch);
    eventually("the end of the stream", || second.events.is_closed()).await;
}

#[tokio::test]
async fn watch_fails_over_and_ends_after_a_permanent_error() {
    let cluster = Cluster::start(3).await;
    let key = cluster.key_at(0);
    let primaries = cluster.primaries(&key);
    for primary in &primaries[..2] {
        cluster.nodes[*primary].script([Action::Fail(status(Code::Unavailable, "NOT_READY", Vec::new()))]);
    }
    let mut watch = client(&cluster).await.watch(&key);
    let watcher = cluster.watcher().await;
    assert_eq!(watcher.node, primaries[2]);
    watcher
        .fail(status(Code::PermissionDenied, "NOT_GRANTED", Vec::new()))
        .await;
    assert_eq!(watch.next().await.unwrap().unwrap_err().reason(), "NOT_GRANTED");
    assert!(watch.next().await.is_none());
}

#[tokio::test]
async fn slow_consumer_applies_backpressure_only_to_its_own_watch() {
    const CHANGES: u64 = 200;
    let cluster = Cluster::start(1).await;
    let client = client(&cluster).await;
    let value = vec![7; 64 << 10];
    // Together, the changes exceed a connection's default flow-control window.
    let (mut watches, mut watchers) = (Vec::new(), Vec::new());
    for _ in 0..8 {
        watches.push(client.watch_prefix(""));
        watchers.push(cluster.watcher().await);
    }
    let mut senders: Vec<_> = watchers
        .iter()
        .map(|watcher| {
            Box::pin(async {
                for digest in 0..CHANGES {
                    watcher.changed(b"key", digest, &[&value]).await;
                }
            })
        })
        .collect();
    let unread = timeout(Duration::from_millis(500), join_all(&mut senders)).await;
    assert!(unread.is_err(), "the client buffered all the unread changes");

    client.put("other", "value", &Context::none()).await.unwrap();
    let receiving = async {
        for _ in 0..CHANGES {
            assert!(matches!(watches[0].next().await, Some(Ok(Change::Key { .. }))));
        }
    };
    let both = futures::future::join(&mut senders[0], receiving);
    timeout(Duration::from_mins(1), both).await.unwrap();
    assert!(watches[0].next().now_or_never().is_none());
}
