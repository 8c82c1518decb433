//! A ring-aware client whose endpoint leads to another cluster. The conformance vectors cover the client
//! without a ring.

use std::time::Duration;

use dynamo_client::{Client, Context};
use dynamo_core::types::ClusterId;

use crate::support::{Cluster, eventually, relay::start_relay};

const OTHER: ClusterId = ClusterId([9; 16]);

async fn connect(endpoint: &str) -> Client {
    let builder = Client::builder()
        .endpoint(endpoint)
        .hedge_percent(0)
        .attempt_timeout(Duration::from_secs(20))
        .deadline(Duration::from_mins(1));
    builder.connect().await.unwrap()
}

#[tokio::test]
async fn client_follows_its_endpoint_while_the_former_cluster_runs() {
    let (former, next) = (Cluster::start(3).await, Cluster::start_with_id(1, OTHER).await);
    let (endpoint, target) = start_relay(&former.nodes[0].address).await;
    let client = connect(&endpoint).await;
    client.put("k", "v", &Context::none()).await.unwrap();
    assert_eq!(client.status().members, ["n0", "n1", "n2"]);
    target.send_replace(next.nodes[0].address.clone());
    eventually("the new ring", || client.status().members == ["n0"]).await;
    client.put("k", "v", &Context::none()).await.unwrap();
    assert_eq!((former.data_requests(), next.data_requests()), (1, 1));
    assert_eq!(client.status().cluster, Some(OTHER.to_string()));
    assert_eq!(client.status().connected, ["n0"]);
}

#[tokio::test]
async fn client_stays_if_its_only_endpoint_is_the_reused_address_of_a_member() {
    let (own, other) = (Cluster::start(3).await, Cluster::start_with_id(1, OTHER).await);
    let (endpoint, target) = start_relay(&own.nodes[0].address).await;
    let mut addresses = own.addresses();
    addresses[0].clone_from(&endpoint);
    own.set_ring(&Cluster::ring_of(3), &addresses);
    let client = connect(&endpoint).await;
    let cluster = client.status().cluster;
    target.send_replace(other.nodes[0].address.clone());
    // A survey sends eight requests to the address as an endpoint, and one as a member.
    eventually("a second survey", || other.nodes[0].seen().len() > 10).await;
    client.put(own.key_at(0), "v", &Context::none()).await.unwrap();
    assert_eq!((own.data_requests(), other.data_requests()), (1, 0));
    assert_eq!(client.status().cluster, cluster);
}
