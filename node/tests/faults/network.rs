//! Tests of cut and slow links, and of operation during a network partition.

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::{fault::PeerFault, v1};
use tonic::Code;

use crate::{
    cut,
    harness::{Cluster, ClusterSpec, count, get, put, until, values},
    heal, peer_faults, set_faults,
};

#[tokio::test(flavor = "multi_thread")]
async fn one_way_link_failure_affects_only_the_node_that_cannot_send() {
    let cluster = Cluster::start(ClusterSpec {
        configure: |config| {
            crate::harness::fast(config);
            config.limits.peer_timeout_ms = 500;
        },
        ..ClusterSpec::fast(5, 0)
    })
    .await;
    let key = cluster.key_with(|_, _| true).await;
    let (primaries, _) = cluster.placement(&key).await;
    let [a, b, c] = primaries[..] else {
        panic!("three primaries")
    };
    let epoch = cluster.status(a).await.ring_epoch;
    set_faults(&cluster, a, peer_faults([b], &cut())).await;
    // Even before the cut is detected, the request fails over to a fallback.
    let put_to_all = |value: &str, context: &Bytes| v1::PutRequest {
        w: count(3),
        ..put(&key, value, context)
    };
    let reply = cluster.put_ok(a, put_to_all("first", &Bytes::new())).await;
    let outcome = reply.outcome.unwrap();
    assert_eq!(
        (outcome.primaries, outcome.fallbacks_counted),
        (2, 1),
        "A uses a fallback"
    );
    cluster.wait_down(a, b).await;
    let reply = cluster.put_ok(c, put_to_all("second", &reply.context)).await;
    let outcome = reply.outcome.unwrap();
    assert_eq!(
        (outcome.primaries, outcome.fallbacks_counted),
        (3, 0),
        "C still uses B"
    );
    let reply = cluster.put_ok(b, put_to_all("third", &reply.context)).await;
    assert_eq!(reply.outcome.unwrap().primaries, 3, "and B reaches A");
    for index in [b, c] {
        assert_eq!(cluster.status(index).await.peers_down, [] as [String; 0]);
    }
    for index in 0..5 {
        assert_eq!(
            cluster.status(index).await.ring_epoch,
            epoch,
            "the ring is unchanged"
        );
    }
    heal(&cluster).await;
    cluster.wait_ready().await;
    for index in cluster.running() {
        until("hints drain", || async { cluster.hint_count(index).await == 0 }).await;
    }
    cluster.wait_equal("", &key).await;
    assert_read!(cluster.read(a, &key).await.unwrap(), ["third"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_node_is_neither_waited_for_nor_marked_down() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    // Longer than the peer timeout, and shorter than the timeout of a probe.
    let delayed = PeerFault {
        delay_ms: 2400,
        ..PeerFault::default()
    };
    set_faults(&cluster, 0, peer_faults([2], &delayed)).await;
    set_faults(&cluster, 1, peer_faults([2], &delayed)).await;
    for number in 0..20 {
        let key = format!("key-{number}");
        // The deadline is shorter than one call to the slow node, so no request can have waited for that
        // node.
        let with_deadline = |request: v1::PutRequest| {
            let mut request = tonic::Request::new(request);
            request.set_timeout(std::time::Duration::from_millis(1800));
            request
        };
        let request = with_deadline(put(&key, "value", &Bytes::new()));
        let reply = cluster.put_ok(number % 2, request).await;
        assert!(reply.outcome.unwrap().acks >= 2);
        let response = cluster.kv(number % 2).get(get(&key)).await.unwrap().into_inner();
        assert_read!(values(&response), ["value"]);
        assert_ne!(response.info.unwrap().fastest, Cluster::id(2));
    }
    for index in [0, 1] {
        assert_eq!(
            cluster.status(index).await.peers_down,
            [] as [String; 0],
            "slow is not down"
        );
    }
    heal(&cluster).await;
    for number in 0..20 {
        cluster.wait_equal("", &format!("key-{number}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_of_a_network_partition_accept_writes_and_converge() {
    let cluster = Cluster::start(ClusterSpec {
        configure: |config| {
            crate::harness::fast(config);
            config.limits.peer_timeout_ms = 300;
        },
        ..ClusterSpec::fast(5, 0)
    })
    .await;
    let halves = [vec![0, 1], vec![2, 3, 4]];
    for (half, other) in [(0, 1), (1, 0)] {
        for index in &halves[half] {
            set_faults(&cluster, *index, peer_faults(halves[other].clone(), &cut())).await;
        }
    }
    // Both sides detect the network partition while these writes run.
    let mut acknowledged = 0;
    for number in 0..12 {
        for half in &halves {
            let index = half[number % half.len()];
            let request = v1::PutRequest {
                w: count(1),
                ..put(
                    &format!("key-{number}"),
                    &format!("from-{}", half[0]),
                    &Bytes::new(),
                )
            };
            until("a write at W = 1 is accepted", || async {
                match cluster.kv(index).put(request.clone()).await {
                    Ok(_) => true,
                    // The put was forwarded across the cut before the cut was detected. The retry writes the
                    // same value.
                    Err(status) => {
                        assert!(
                            matches!(status.code(), Code::DeadlineExceeded | Code::Unavailable),
                            "{status}"
                        );
                        false
                    }
                }
            })
            .await;
            acknowledged += 1;
        }
    }
    assert_eq!(acknowledged, 24);
    heal(&cluster).await;
    cluster.wait_ready().await;
    for number in 0..12 {
        let key = format!("key-{number}");
        let (primaries, _) = cluster.placement(&key).await;
        for primary in primaries {
            until("both halves' values are on every primary", || async {
                let mut values = cluster.local_values(primary, &key).await;
                values.dedup();
                values == ["from-0", "from-2"]
            })
            .await;
        }
        cluster.wait_equal("", &key).await;
    }
    for index in cluster.running() {
        until("hints drain", || async { cluster.hint_count(index).await == 0 }).await;
    }
}
