//! A member's name and IP address. Mock nodes listen on 127.0.0.1, so `::1` stands for a wrong address.

use std::time::Duration;

use dynamo_client::{Builder, Client, Context};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    time::{Instant, sleep},
};

use crate::support::{Cluster, FakeNode, eventually, relay::start_relay};

fn builder(endpoint: &str) -> Builder {
    crate::clock::simulate();
    Client::builder().endpoint(endpoint)
}

/// Returns the node's address with another host.
fn wrong_address(node: &FakeNode) -> String {
    node.address.replace("127.0.0.1", "[::1]")
}

/// Makes the first node advertise a wrong address.
fn advertise_stale_name(cluster: &Cluster) {
    let mut addresses = cluster.addresses();
    addresses[0] = wrong_address(&cluster.nodes[0]);
    cluster.set_ring(&Cluster::ring_of(addresses.len()), &addresses);
}

fn report_ip(cluster: &Cluster, ip: &str) {
    ip.clone_into(&mut cluster.state.ip_address.lock().unwrap());
}

/// Makes the first node's wrong address lead to the second node.
async fn reuse_wrong_address(cluster: &Cluster) {
    let listener = TcpListener::bind(wrong_address(&cluster.nodes[0])).await.unwrap();
    let target = cluster.nodes[1].address.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut node = TcpStream::connect(&target).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut node).await });
        }
    });
}

/// Writes until the first node receives a write, which must take less than 4 s. No write may fail.
async fn reach_first_node(cluster: &Cluster, client: &Client) {
    let (key, node, start) = (cluster.key_at(0), &cluster.nodes[0], Instant::now());
    let requests = node.data_requests().len();
    while node.data_requests().len() == requests {
        assert!(start.elapsed() < Duration::from_secs(4));
        client.put(&key, "v", &Context::none()).await.unwrap();
        // Paces the writes, so that the simulated clock advances.
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn failed_member_is_reached_at_a_new_ip_address_in_the_same_ring() {
    let cluster = Cluster::start(3).await;
    advertise_stale_name(&cluster);
    report_ip(&cluster, "::1");
    let client = builder(&cluster.nodes[1].address).connect().await.unwrap();
    let key = cluster.key_at(0);
    client.put(&key, "v", &Context::none()).await.unwrap();
    // Lets the first background refresh end, which must not see the new address.
    sleep(Duration::from_millis(100)).await;
    report_ip(&cluster, "127.0.0.1");
    reach_first_node(&cluster, &client).await;
}

#[tokio::test]
async fn new_ip_address_replaces_a_name_that_leads_to_another_member() {
    let cluster = Cluster::start(3).await;
    advertise_stale_name(&cluster);
    reuse_wrong_address(&cluster).await;
    report_ip(&cluster, "::1");
    let builder = builder(&cluster.nodes[1].address).ring_refresh_interval(Duration::from_secs(1));
    let client = builder.connect().await.unwrap();
    // Lets the first background refresh end, which must not see the new address.
    sleep(Duration::from_millis(100)).await;
    report_ip(&cluster, "127.0.0.1");
    reach_first_node(&cluster, &client).await;
}

#[tokio::test]
async fn ip_address_that_leads_to_another_member_gets_no_requests() {
    let cluster = Cluster::start(3).await;
    reuse_wrong_address(&cluster).await;
    report_ip(&cluster, "::1");
    let client = builder(&cluster.nodes[2].address).connect().await.unwrap();
    let (key, node) = (cluster.key_at(0), &cluster.nodes[0]);
    node.freeze(true);
    client.put(&key, "v", &Context::none()).await.unwrap();
    let probes = cluster.nodes[1].seen().len();
    eventually("a probe", || cluster.nodes[1].seen().len() > probes).await;
    // Leaves time for the probe's result, and for a second probe.
    sleep(Duration::from_secs(2)).await;
    node.freeze(false);
    reach_first_node(&cluster, &client).await;
}

#[tokio::test]
async fn call_falls_back_to_the_endpoint_if_all_members_are_silent() {
    let cluster = Cluster::start(6).await;
    let (mut listeners, mut addresses) = (Vec::new(), Vec::new());
    for _ in &cluster.nodes {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        addresses.push(listener.local_addr().unwrap().to_string());
        listeners.push(listener);
    }
    cluster.set_ring(&Cluster::ring_of(6), &addresses);
    let (endpoint, _target) = start_relay(&cluster.nodes[0].address).await;
    let client = builder(&endpoint).connect().await.unwrap();
    client.put("key", "v", &Context::none()).await.unwrap();
}
