//! Request routing: to replicas, around unresponsive nodes, and after ring changes.

use std::{sync::Arc, time::Duration};

use crate::support::{self, Action, Cluster, SeenRequest, eventually, with_cluster_id, with_epoch};
use dynamo_client::{Builder, Client, Context};
use dynamo_core::{
    ring::{Member, Ring},
    types::{ClusterId, KeyHash, MemberId, Zone},
};
use tokio::{runtime::Handle, time::Instant};

const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(400);

/// For tests without unresponsive nodes: a loaded machine must not cause retries or hedging.
fn long_timeout_builder(cluster: &Cluster) -> Builder {
    builder(cluster)
        .hedge_percent(0)
        .attempt_timeout(Duration::from_secs(20))
        .deadline(Duration::from_mins(1))
}

fn builder(cluster: &Cluster) -> Builder {
    crate::clock::simulate();
    Client::builder()
        .endpoint(&cluster.nodes[0].address)
        .attempt_timeout(ATTEMPT_TIMEOUT)
        .deadline(Duration::from_secs(10))
        .probe_interval(Duration::from_millis(50))
}

#[tokio::test]
async fn requests_go_to_the_first_primary_without_a_hop() {
    let cluster = Cluster::start(6).await;
    let client = long_timeout_builder(&cluster).connect().await.unwrap();
    for index in 0..100 {
        let key = format!("key-{index}");
        let written = client.put(&key, "v", &Context::none()).await.unwrap();
        assert_eq!(written.info.hops, 0);
        assert_eq!(
            written.info.coordinator,
            format!("n{}", cluster.primaries(&key)[0])
        );
        client.get(&key).await.unwrap();
    }
    assert_eq!(cluster.data_requests(), 200);
    assert!(cluster.nodes.iter().all(|node| !node.data_requests().is_empty()));
}

#[tokio::test]
async fn write_goes_to_the_first_fallback_when_all_primaries_are_down() {
    crate::clock::simulate();
    let cluster = Cluster::start(6).await;
    let key = cluster.key_at(0);
    let ring = Cluster::ring_of(6);
    let partition = ring.partition_of(KeyHash::of("default", key.as_bytes()));
    let list = ring.preference_list(partition);
    let mut addresses = cluster.addresses();
    for primary in list.primaries {
        addresses[primary] = support::closed_port();
    }
    cluster.set_ring(&ring, &addresses);
    let first = list.fallbacks[0];
    let builder = Client::builder().endpoint(&cluster.nodes[first].address);
    let client = builder
        .attempt_timeout(Duration::from_secs(20))
        .deadline(Duration::from_mins(1))
        .connect()
        .await
        .unwrap();
    for _ in 0..5 {
        client.put(&key, "v", &Context::none()).await.unwrap();
    }
    assert_eq!(cluster.nodes[first].data_requests().len(), 5);
    assert_eq!(cluster.data_requests(), 5);
}

#[tokio::test]
async fn local_zone_is_preferred() {
    let cluster = Cluster::start(6).await;
    let client = long_timeout_builder(&cluster).zone("b").connect().await.unwrap();
    for index in 0..50 {
        client
            .put(format!("key-{index}"), "v", &Context::none())
            .await
            .unwrap();
    }
    let requests_at = |index: usize| cluster.nodes[index].data_requests().len();
    assert_eq!(requests_at(1) + requests_at(4), 50);
}

#[tokio::test]
async fn without_a_ring_only_endpoints_are_used() {
    let cluster = Cluster::start(3).await;
    let client = long_timeout_builder(&cluster)
        .ring_aware(false)
        .connect()
        .await
        .unwrap();
    for index in 0..20 {
        client
            .put(format!("key-{index}"), "v", &Context::none())
            .await
            .unwrap();
    }
    assert!(client.ring().is_none());
    assert_eq!(cluster.nodes[0].data_requests().len(), 20);
}

#[tokio::test]
async fn response_with_a_newer_epoch_triggers_a_ring_refresh() {
    let cluster = Cluster::start(4).await;
    let three = Cluster::ring_of(3);
    cluster.set_ring(&three, &cluster.addresses()[..3]);
    let client = long_timeout_builder(&cluster)
        .ring_refresh_interval(Duration::from_hours(1))
        .connect()
        .await
        .unwrap();
    assert_eq!(client.ring().unwrap().epoch(), 1);
    let four = with_epoch(&Cluster::ring_of(4), 2);
    cluster.set_ring(&four, &cluster.addresses());
    client.put("k", "v", &Context::none()).await.unwrap();
    eventually("the new ring", || client.ring().unwrap().epoch() == 2).await;
    let key = cluster.key_at(3);
    client.put(&key, "v", &Context::none()).await.unwrap();
    assert_eq!(cluster.nodes[3].data_requests().len(), 1);
    // The client then sends its epoch, so that the ring is not sent again.
    client.refresh_ring().await.unwrap();
    let requests = cluster.nodes.iter().flat_map(support::FakeNode::seen);
    assert!(
        requests
            .into_iter()
            .any(|seen| seen == SeenRequest::GetRing { known_epoch: 2 })
    );
}

#[tokio::test]
async fn ring_is_refreshed_from_removed_members() {
    let cluster = Cluster::start(3).await;
    let ring = Cluster::ring_of(3);
    cluster.set_ring(&ring, &cluster.addresses());
    let client = long_timeout_builder(&cluster).connect().await.unwrap();
    for node in &cluster.nodes {
        node.remove_from_ring();
    }
    cluster.set_ring(&with_epoch(&ring, 2), &cluster.addresses());
    client.refresh_ring().await.unwrap();
    assert_eq!(client.ring().unwrap().epoch(), 2);
}

#[tokio::test]
async fn older_and_foreign_rings_are_rejected() {
    let cluster = Cluster::start(3).await;
    let ring = Cluster::ring_of(3);
    cluster.set_ring(&with_epoch(&ring, 5), &cluster.addresses());
    let client = long_timeout_builder(&cluster)
        .ring_refresh_interval(Duration::from_hours(1))
        .connect()
        .await
        .unwrap();
    let foreign = with_cluster_id(&ring, 9, ClusterId([9; 16]));
    for other in [with_epoch(&ring, 4), foreign] {
        cluster.set_ring(&other, &cluster.addresses());
        client.refresh_ring().await.unwrap();
        let current = client.ring().unwrap();
        assert_eq!((current.epoch(), current.cluster_id()), (5, ClusterId([7; 16])));
    }
}

/// Another cluster has taken over a member's address, and must not receive its data.
#[tokio::test]
async fn node_of_another_cluster_receives_no_data_requests() {
    let cluster = Cluster::start(3).await;
    let client = long_timeout_builder(&cluster).connect().await.unwrap();
    cluster.nodes[1].foreign(true);
    let key = cluster.key_at(1);
    client.put(&key, "v", &Context::none()).await.unwrap();
    assert_eq!(client.get(&key).await.unwrap().single().unwrap(), "v");
    assert_eq!(cluster.nodes[1].data_requests(), []);
    cluster.nodes[1].foreign(false);
    // The probe's response may not have reached the client yet.
    let start = Instant::now();
    while cluster.nodes[1].data_requests().is_empty() {
        assert!(
            start.elapsed() < Duration::from_secs(20),
            "the member receives no more requests"
        );
        client.get(&key).await.unwrap();
    }
    assert_eq!(cluster.nodes[1].data_requests().len(), 1);
}

#[tokio::test]
async fn unresponsive_node_costs_one_attempt_and_is_skipped_until_it_responds() {
    let cluster = Cluster::start(3).await;
    let client = builder(&cluster).connect().await.unwrap();
    cluster.nodes[1].freeze(true);
    for index in 0..60 {
        client
            .put(format!("key-{index}"), "v", &Context::none())
            .await
            .unwrap();
    }
    assert_eq!(cluster.nodes[1].data_requests().len(), 1);
    // The background task keeps probing the node, and requests return to it once it responds.
    let probes = || cluster.nodes[1].seen().len() - cluster.nodes[1].data_requests().len();
    let before = probes();
    eventually("a probe", || probes() > before + 1).await;
    cluster.nodes[1].freeze(false);
    let key = cluster.key_at(1);
    let start = Instant::now();
    while cluster.nodes[1].data_requests().len() == 1 {
        assert!(
            start.elapsed() < Duration::from_secs(20),
            "the node is not used again"
        );
        client.get(&key).await.ok();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_port_that_accepts_and_never_answers_costs_one_attempt() {
    let cluster = Cluster::start(3).await;
    let mut addresses = cluster.addresses();
    addresses[2] = support::black_hole().await;
    cluster.set_ring(&Cluster::ring_of(3), &addresses);
    let client = builder(&cluster).connect().await.unwrap();
    let start = Instant::now();
    for index in 0..60 {
        client
            .put(format!("key-{index}"), "v", &Context::none())
            .await
            .unwrap();
    }
    let elapsed = start.elapsed();
    // About 20 of the 60 keys have the black hole as their first primary: 8 s if each put timed out.
    assert!(
        elapsed >= ATTEMPT_TIMEOUT && elapsed < ATTEMPT_TIMEOUT * 8,
        "{elapsed:?}"
    );
}

#[tokio::test]
async fn no_operation_fails_while_one_zone_of_three_is_a_black_hole() {
    crate::clock::simulate();
    let cluster = Arc::new(Cluster::start(6).await);
    let client = Client::builder()
        .endpoints(cluster.addresses())
        .probe_interval(Duration::from_millis(50))
        .connect()
        .await
        .unwrap();
    let load = |client: Client| async move {
        let tasks = (0..8).map(|task| {
            let client = client.clone();
            tokio::spawn(async move {
                for index in 0..50 {
                    let key = format!("key-{task}-{index}");
                    client.put(&key, "v", &Context::none()).await.unwrap();
                    client.get(&key).await.unwrap();
                }
            })
        });
        futures::future::try_join_all(tasks).await.unwrap();
    };
    load(client.clone()).await;
    for index in [2, 5] {
        cluster.nodes[index].freeze(true);
    }
    load(client.clone()).await;
    for index in [2, 5] {
        cluster.nodes[index].freeze(false);
    }
    load(client).await;
}

#[tokio::test]
async fn stopped_node_causes_immediate_failover() {
    let mut cluster = Cluster::start(3).await;
    let client = long_timeout_builder(&cluster).connect().await.unwrap();
    let key = cluster.key_at(2);
    client.put(&key, "v", &Context::none()).await.unwrap();
    cluster.nodes[2].stop();
    let start = Instant::now();
    for _ in 0..20 {
        client.get(&key).await.unwrap();
    }
    assert!(start.elapsed() < Duration::from_secs(2));
}

#[tokio::test]
async fn unresponsive_endpoints_are_skipped() {
    crate::clock::simulate();
    let cluster = Cluster::start(3).await;
    let client = Client::builder()
        .endpoint(support::closed_port())
        .endpoint(support::black_hole().await)
        .endpoint(&cluster.nodes[0].address)
        .attempt_timeout(ATTEMPT_TIMEOUT)
        .connect()
        .await
        .unwrap();
    client.put("k", "v", &Context::none()).await.unwrap();
}

#[tokio::test]
async fn endpoint_is_used_if_members_are_unreachable() {
    // As behind a port-forward: the ring names addresses of another network, or none yet.
    let cluster = Cluster::start(3).await;
    let addresses = [
        support::closed_port(),
        String::new(),
        "no such address".to_owned(),
    ];
    cluster.set_ring(&Cluster::ring_of(3), &addresses);
    let client = long_timeout_builder(&cluster).connect().await.unwrap();
    for index in 0..20 {
        client
            .put(format!("key-{index}"), "v", &Context::none())
            .await
            .unwrap();
    }
    assert_eq!(cluster.nodes[0].data_requests().len(), 20);
    // Addresses that become known without a new epoch are learnt.
    cluster.set_ring(&Cluster::ring_of(3), &cluster.addresses());
    client.refresh_ring().await.unwrap();
    let key = cluster.key_at(1);
    client.get(&key).await.ok();
    assert_eq!(cluster.nodes[1].data_requests().len(), 1);
}

#[tokio::test]
async fn hung_request_is_retried_at_the_only_node() {
    let cluster = Cluster::start(1).await;
    let members = vec![Member {
        id: MemberId::new("n0").unwrap(),
        zone: Zone::default(),
        weight: 1,
    }];
    let ring = Ring::bootstrap(ClusterId([7; 16]), members, 8, 1).unwrap();
    cluster.set_ring(&ring, &cluster.addresses());
    let client = builder(&cluster).connect().await.unwrap();
    cluster.nodes[0].script([Action::Hang]);
    // The only node is retried even if it is marked down, and the operation succeeds within its deadline.
    client.put("k", "v", &Context::none()).await.unwrap();
    assert_eq!(cluster.data_requests(), 2);
}

#[tokio::test]
async fn dropping_the_last_handle_ends_the_background_work() {
    crate::clock::simulate();
    let cluster = Cluster::start(3).await;
    let tasks = || Handle::current().metrics().num_alive_tasks();
    let without_client = tasks();
    // Avoid a stream, which would stay open for the responses that this node never sends.
    cluster.nodes[1].without_streams();
    cluster.nodes[1].freeze(true);
    let client = builder(&cluster).connect().await.unwrap();
    let key = cluster.key_at(1);
    client.put(&key, "v", &Context::none()).await.unwrap();
    let copy = client.with_bucket("other");
    drop(client);
    let probes = || cluster.nodes[1].seen().len();
    let before = probes();
    eventually("a probe by the clone", || probes() > before).await;
    drop(copy);
    eventually("the client's tasks and connections end", || {
        tasks() == without_client
    })
    .await;
}
