//! Single-key requests to one node share a multiplexed stream.

use crate::support::{self, Cluster, SeenRequest};
use dynamo_client::{Client, Context};
use futures::future::join_all;

async fn client(cluster: &Cluster) -> Client {
    crate::clock::simulate();
    let builder = Client::builder().endpoints(cluster.addresses());
    builder.connect().await.unwrap()
}

fn puts(cluster: &Cluster) -> usize {
    let seen = cluster.nodes.iter().flat_map(support::FakeNode::seen);
    seen.filter(|seen| matches!(seen, SeenRequest::Put { .. }))
        .count()
}

#[tokio::test]
async fn many_requests_to_a_node_share_one_stream() {
    let cluster = Cluster::start(1).await;
    let client = client(&cluster).await;
    let keys: Vec<String> = (0..200).map(|key| format!("key-{key}")).collect();
    let put = |key: &String| {
        let (client, key) = (client.clone(), key.clone());
        async move { client.put(&key, key.clone(), &Context::none()).await }
    };
    for written in join_all(keys.iter().map(put)).await {
        written.unwrap();
    }
    for key in &keys {
        let found = client.get(key).await.unwrap();
        assert_eq!(found.values().next().unwrap(), key.as_bytes());
    }
    assert_eq!((cluster.nodes[0].streams(), puts(&cluster)), (1, 200));
}

#[tokio::test]
async fn large_put_uses_a_unary_call() {
    let cluster = Cluster::start(1).await;
    let client = client(&cluster).await;
    let value = vec![7; 100_000];
    client
        .put("large", value.clone(), &Context::none())
        .await
        .unwrap();
    assert_eq!((cluster.nodes[0].streams(), puts(&cluster)), (0, 1));
    let found = client.get("large").await.unwrap();
    assert_eq!(found.values().next().unwrap(), &value);
    assert_eq!(cluster.nodes[0].streams(), 1);
}

#[tokio::test]
async fn client_falls_back_to_unary_calls_behind_a_proxy_without_streams() {
    let cluster = Cluster::start(1).await;
    cluster.nodes[0].without_streams();
    let client = client(&cluster).await;
    for round in 0..10 {
        let key = format!("key-{round}");
        client.put(&key, "value", &Context::none()).await.unwrap();
        client.get(&key).await.unwrap();
    }
    assert_eq!((cluster.nodes[0].streams(), puts(&cluster)), (1, 10));
}
