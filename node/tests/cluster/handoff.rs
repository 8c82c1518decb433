//! Tests of sloppy quorums and hinted handoff (§4.6), including node and zone outages.

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::v1::{self, write_outcome::State};
use tonic::Code;

use crate::harness::{Cluster, ClusterSpec, count, detail, get, put, reason_of, until, values};

#[tokio::test(flavor = "multi_thread")]
async fn hint_survives_holder_restart_and_is_delivered_when_primary_returns() {
    let mut cluster = Cluster::start(ClusterSpec::fast(5, 0)).await;
    let key = cluster.key_with(|primaries, _| primaries[0] != 0).await;
    let (primaries, fallbacks) = cluster.placement(&key).await;
    let (owner, holder) = (primaries[0], fallbacks[0]);
    cluster.stop_node(owner).await;
    let outcome = cluster
        .put_ok(primaries[1], put(&key, "value", &Bytes::new()))
        .await
        .outcome
        .unwrap();
    assert_eq!(outcome.state(), State::Applied);
    // The write may be sent to the fallback after the reply.
    until("the first fallback keeps one hint", || async {
        cluster.hint_count(holder).await == 1
    })
    .await;
    let hints = cluster.hints(holder).await;
    assert_eq!(hints.owners[0].member_id, Cluster::id(owner));
    assert!(hints.bytes > 0 && hints.bytes < hints.bytes_max);
    assert!(
        !cluster.has_record(holder, &key).await,
        "a hint is not a local record"
    );
    cluster.restart_node(holder).await;
    assert_eq!(cluster.hint_count(holder).await, 1, "hints are durable");

    cluster.start_node(owner).await;
    until("the owner has the value", || async {
        cluster.local_values(owner, &key).await == ["value"]
    })
    .await;
    until("the hint is gone", || async {
        cluster.hint_count(holder).await == 0
    })
    .await;
    assert!(!cluster.has_record(holder, &key).await);
    until("the delivery is counted", || async {
        cluster.metric(holder, "dynamo_hints_delivered_total", "").await == 1
    })
    .await;
    cluster.wait_equal("", &key).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fallback_with_exhausted_hint_budget_declines_and_next_fallback_is_used() {
    let mut cluster = Cluster::start(ClusterSpec {
        configure_node: |index, config| {
            if index == 4 {
                config.hints.bytes_max = 0;
            }
        },
        ..ClusterSpec::fast(5, 0)
    })
    .await;
    let key = cluster
        .key_with(|primaries, fallbacks| fallbacks[0] == 4 && primaries[0] != 0 && fallbacks[1] != 0)
        .await;
    let (primaries, fallbacks) = cluster.placement(&key).await;
    cluster.stop_node(primaries[0]).await;
    let request = v1::PutRequest {
        w: count(3),
        ..put(&key, "value", &Bytes::new())
    };
    let outcome = cluster.kv(primaries[1]).put(request.clone()).await.unwrap();
    let outcome = outcome.into_inner().outcome.unwrap();
    assert_eq!(
        (outcome.acks, outcome.primaries, outcome.fallbacks_counted),
        (3, 2, 1)
    );
    assert_eq!(cluster.hint_count(4).await, 0);
    assert_eq!(cluster.hints(4).await.declined, 1);
    assert_eq!(cluster.metric(4, "dynamo_hints_declined", "").await, 1);
    assert_eq!(cluster.hint_count(fallbacks[1]).await, 1);

    // With no fallback left that accepts hints, only W = 3 fails. The error reports a partial write.
    cluster.stop_node(fallbacks[1]).await;
    cluster.wait_down(primaries[1], fallbacks[1]).await;
    let status = cluster.kv(primaries[1]).put(request).await.unwrap_err();
    assert_eq!(reason_of(&status), (Code::Unavailable, "QUORUM_NOT_MET".into()));
    let outcome: v1::WriteOutcome = detail(&status, "dynamo.v1.WriteOutcome").unwrap();
    assert_eq!(outcome.state(), State::Partial);
    let default_quorum = put(&key, "value", &Bytes::new());
    let outcome = cluster
        .put_ok(primaries[1], default_quorum)
        .await
        .outcome
        .unwrap();
    assert_eq!((outcome.acks, outcome.fallbacks_counted), (2, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn w_2_succeeds_and_pw_2_fails_with_two_of_three_primaries_down() {
    let mut cluster = Cluster::start(ClusterSpec::fast(5, 0)).await;
    let key = cluster
        .key_with(|primaries, _| !primaries[..2].contains(&0))
        .await;
    let (primaries, fallbacks) = cluster.placement(&key).await;
    for stopped in &primaries[..2] {
        cluster.stop_node(*stopped).await;
    }
    // A fallback receives the put and forwards it to the remaining primary.
    let reply = cluster
        .put_ok(fallbacks[0], put(&key, "value", &Bytes::new()))
        .await;
    let (outcome, info) = (reply.outcome.unwrap(), reply.info.unwrap());
    assert_eq!(
        (info.coordinator, info.hops),
        (Cluster::id(primaries[2]), 1),
        "the remaining primary coordinates"
    );
    // Fallbacks count only once the stopped primaries have been rechecked. By then, any two or all three of the
    // coordinator and the fallbacks may have acknowledged the write.
    assert!((2..=3).contains(&outcome.acks), "{outcome:?}");
    assert_eq!(outcome.acks, outcome.primaries + outcome.fallbacks_counted);
    assert!(outcome.fallbacks_counted >= 1, "{outcome:?}");
    assert_eq!(info.fallbacks_counted, outcome.fallbacks_counted);
    assert_read!(
        cluster.read(fallbacks[1], &key).await.unwrap(),
        ["value"],
        "readable at R = 2"
    );

    let strict = v1::PutRequest {
        pw: count(2),
        ..put(&key, "never counted", &Bytes::new())
    };
    let status = cluster.kv(primaries[2]).put(strict).await.unwrap_err();
    assert_eq!(reason_of(&status), (Code::Unavailable, "QUORUM_NOT_MET".into()));
    let outcome: v1::WriteOutcome = detail(&status, "dynamo.v1.WriteOutcome").unwrap();
    assert!(
        matches!(outcome.state(), State::NotApplied | State::Partial),
        "{outcome:?}"
    );
    let strict = v1::GetRequest {
        pr: count(2),
        ..get(&key)
    };
    assert_eq!(
        cluster.kv(primaries[2]).get(strict).await.unwrap_err().code(),
        Code::Unavailable
    );

    for stopped in &primaries[..2] {
        cluster.start_node(*stopped).await;
    }
    for fallback in fallbacks {
        until("all hints are delivered", || async {
            cluster.hint_count(fallback).await == 0
        })
        .await;
    }
    cluster.wait_equal("", &key).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fallbacks_coordinate_and_store_writes_when_all_primaries_are_down() {
    let mut cluster = Cluster::start(ClusterSpec::fast(6, 0)).await;
    let key = cluster.key_with(|primaries, _| !primaries.contains(&0)).await;
    let (primaries, fallbacks) = cluster.placement(&key).await;
    for stopped in &primaries {
        cluster.stop_node(*stopped).await;
    }
    for stopped in &primaries {
        cluster.wait_down(fallbacks[2], *stopped).await;
    }
    let reply = cluster
        .put_ok(fallbacks[2], put(&key, "value", &Bytes::new()))
        .await;
    let outcome = reply.outcome.unwrap();
    assert_eq!(
        (outcome.state(), outcome.primaries),
        (State::Applied, 0),
        "{outcome:?}"
    );
    assert_eq!(outcome.acks, outcome.fallbacks_counted);
    // A fallback that holds the first write recognizes its successor by the context, without any primary.
    let next = put(&key, "next", &reply.context);
    cluster.kv(fallbacks[2]).put(next).await.unwrap();
    for stopped in &primaries {
        cluster.start_node(*stopped).await;
    }
    for primary in &primaries {
        until("every primary has the last value alone", || async {
            cluster.local_values(*primary, &key).await == ["next"]
        })
        .await;
    }
    for fallback in &fallbacks {
        until("all hints are delivered", || async {
            cluster.hint_count(*fallback).await == 0
        })
        .await;
        assert!(!cluster.has_record(*fallback, &key).await);
    }
    cluster.wait_equal("", &key).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zone_quorum_counts_the_zones_of_fallbacks() {
    let mut cluster = Cluster::start(ClusterSpec::fast(6, 3)).await;
    let key = cluster
        .key_with(|primaries, _| !primaries[1..].contains(&0))
        .await;
    let (primaries, fallbacks) = cluster.placement(&key).await;
    let zones = |zones| v1::PutRequest {
        w: count(zones),
        zones: count(zones),
        ..put(&key, "value", &Bytes::new())
    };
    for stopped in &primaries[1..] {
        cluster.stop_node(*stopped).await;
    }
    // The other nodes in those zones act as fallbacks.
    let outcome = cluster.put_ok(primaries[0], zones(3)).await.outcome.unwrap();
    assert_eq!(
        (outcome.zones, outcome.primaries, outcome.fallbacks_counted),
        (3, 1, 2)
    );
    let zone = |index: usize| cluster.zone(index);
    let others: Vec<usize> = fallbacks
        .into_iter()
        .filter(|index| zone(*index) != zone(primaries[0]))
        .collect();
    // Stop the fallbacks outside the coordinator's zone.
    for stopped in &others {
        cluster.stop_node(*stopped).await;
    }
    for stopped in &others {
        cluster.wait_down(primaries[0], *stopped).await;
    }
    let status = cluster.kv(primaries[0]).put(zones(2)).await.unwrap_err();
    assert_eq!(reason_of(&status), (Code::Unavailable, "QUORUM_NOT_MET".into()));
    let one_zone = v1::PutRequest {
        zones: count(1),
        ..put(&key, "value", &Bytes::new())
    };
    let outcome = cluster.put_ok(primaries[0], one_zone).await.outcome.unwrap();
    assert_eq!((outcome.acks, outcome.zones), (2, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn w_1_write_on_the_only_live_node_survives_a_full_restart() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    for stopped in [1, 2] {
        cluster.stop_node(stopped).await;
    }
    let request = v1::PutRequest {
        w: count(1),
        dw: count(1),
        ..put("key", "value", &Bytes::new())
    };
    let outcome = cluster.put_ok(0, request).await.outcome.unwrap();
    assert_eq!((outcome.acks, outcome.durable), (1, 1));
    cluster.stop_node(0).await;
    for index in [2, 0, 1] {
        cluster.start_node(index).await;
    }
    cluster.wait_ready().await;
    for index in 0..3 {
        until("anti-entropy replicates the value", || async {
            cluster.local_values(index, "key").await == ["value"]
        })
        .await;
    }
    assert_read!(
        values(&cluster.kv(1).get(get("key")).await.unwrap().into_inner()),
        ["value"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_during_zone_outage_and_replicas_converge_afterwards() {
    let mut cluster = Cluster::start(ClusterSpec::fast(6, 3)).await;
    let write = async |cluster: &Cluster, at: usize, round: usize| {
        for number in 0..30 {
            let key = format!("key-{number}");
            let context = match cluster.kv(at).get(get(&key)).await {
                Ok(response) => response.into_inner().context,
                Err(status) => {
                    assert_eq!((status.code(), round), (Code::NotFound, 0), "{status}");
                    Bytes::new()
                }
            };
            cluster
                .kv(at)
                .put(put(&key, &format!("round-{round}"), &context))
                .await
                .unwrap();
        }
    };
    write(&cluster, 0, 0).await;
    for stopped in [1, 4] {
        cluster.stop_node(stopped).await;
    }
    write(&cluster, 2, 1).await;
    write(&cluster, 3, 2).await;
    let mut hints = 0;
    for index in cluster.running() {
        hints += cluster.hint_count(index).await;
    }
    assert!(hints > 0, "fallbacks store hints for the zone");
    for restarted in [4, 1] {
        cluster.start_node(restarted).await;
    }
    write(&cluster, 5, 3).await;
    for index in cluster.running() {
        until("hints drain", || async { cluster.hint_count(index).await == 0 }).await;
    }
    for number in 0..30 {
        let key = format!("key-{number}");
        cluster.wait_equal("", &key).await;
        assert_read!(cluster.read(1, &key).await.unwrap(), ["round-3"]);
    }
}
