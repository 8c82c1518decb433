//! Tests of N, R and W quorums while nodes are down (§4.5).

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::{
    admin::{Bucket, bucket::Conflict},
    v1::{self, write_outcome::State},
};
use tonic::Code;

use crate::harness::{Cluster, ClusterSpec, count, detail, get, index_of, no_repair, put, reason_of, values};

#[tokio::test(flavor = "multi_thread")]
async fn quorums_are_met_during_zone_outage_and_write_to_all_reports_outcome() {
    let mut cluster = Cluster::start(ClusterSpec::new(6, 3)).await;
    let none = Bytes::new();
    for number in 0..30 {
        cluster
            .kv(0)
            .put(put(&format!("key-{number}"), "before", &none))
            .await
            .unwrap();
    }
    for stopped in [2, 5] {
        cluster.stop_node(stopped).await;
    }
    for number in 0..30 {
        let key = format!("key-{number}");
        let read = cluster.kv(number % 2).get(get(&key)).await.unwrap().into_inner();
        assert_read!(values(&read), ["before"]);
        let reply = cluster
            .put_ok(3 + number % 2, put(&key, "after", &read.context))
            .await;
        // The quorum may include a fallback for the primary in the failed zone.
        let outcome = reply.outcome.unwrap();
        assert!(outcome.acks >= 2 && outcome.primaries >= 1, "{outcome:?}");
        assert_read!(
            values(&cluster.kv(0).get(get(&key)).await.unwrap().into_inner()),
            ["after"]
        );
    }
    for observer in [0, 1, 3, 4] {
        for stopped in [2, 5] {
            cluster.wait_down(observer, stopped).await;
        }
    }
    // Fallbacks can replace a failed zone but do not count towards `pw`, so the put fails before anything is
    // sent.
    let request = v1::PutRequest {
        pw: count(3),
        ..put("key-0", "never", &none)
    };
    let status = cluster.kv(0).put(request).await.unwrap_err();
    assert_eq!(reason_of(&status), (Code::Unavailable, "QUORUM_NOT_MET".into()));
    let outcome: v1::WriteOutcome = detail(&status, "dynamo.v1.WriteOutcome").unwrap();
    assert_eq!((outcome.state(), outcome.acks), (State::NotApplied, 0));
    assert_read!(
        values(&cluster.kv(0).get(get("key-0")).await.unwrap().into_inner()),
        ["after"]
    );
    let request = v1::GetRequest {
        pr: count(3),
        ..get("key-0")
    };
    assert_eq!(
        cluster.kv(0).get(request).await.unwrap_err().code(),
        Code::Unavailable
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn not_found_requires_confirmation_from_enough_primaries() {
    let mut cluster = Cluster::start(ClusterSpec::new(3, 3)).await;
    for stopped in [1, 2] {
        cluster.stop_node(stopped).await;
    }
    let with_r_1 = v1::GetRequest {
        r: count(1),
        ..get("nothing")
    };
    let status = cluster.kv(0).get(with_r_1).await.unwrap_err();
    assert_eq!(
        status.code(),
        Code::Unavailable,
        "one empty replica of three proves nothing: {}",
        status.message()
    );
    let request = v1::PutRequest {
        w: count(1),
        ..put("key", "value", &Bytes::new())
    };
    let reply = cluster.put_ok(0, request).await;
    assert_eq!(reply.outcome.unwrap().acks, 1);
    let with_r_1 = v1::GetRequest {
        r: count(1),
        ..get("key")
    };
    assert_read!(
        values(&cluster.kv(0).get(with_r_1).await.unwrap().into_inner()),
        ["value"]
    );
    let status = cluster
        .kv(0)
        .put(put("key", "value", &Bytes::new()))
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    let trailer = |status: &tonic::Status, name| {
        status
            .metadata()
            .get(name)
            .map(|value| value.to_str().unwrap().to_owned())
    };
    assert_eq!(trailer(&status, "dynamo-reason").unwrap(), "QUORUM_NOT_MET");
    let outcome: v1::WriteOutcome = detail(&status, "dynamo.v1.WriteOutcome").unwrap();
    let with_op_id = v1::PutRequest {
        op_id: vec![7; 16].into(),
        ..put("key", "value", &Bytes::new())
    };
    let op_id_status = cluster.kv(0).put(with_op_id).await.unwrap_err();
    // Retrying a write without an op id could apply it twice.
    let pushback = (outcome.state() == State::Partial).then(|| "-1".to_owned());
    assert_eq!(trailer(&status, "grpc-retry-pushback-ms"), pushback);
    assert_eq!(trailer(&op_id_status, "grpc-retry-pushback-ms"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn write_outcome_counts_primary_and_durable_acks_for_pw_and_dw() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    let request = v1::PutRequest {
        pw: count(3),
        dw: count(3),
        ..put("key", "value", &Bytes::new())
    };
    let outcome = cluster.put_ok(0, request).await.outcome.unwrap();
    assert_eq!(
        (outcome.state(), outcome.primaries, outcome.durable),
        (State::Applied, 3, 3)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn interval_mode_reports_durable_acks_only_when_dw_is_requested() {
    let cluster = Cluster::start(ClusterSpec {
        configure: |config| {
            config.durability.mode = dynamo_node::config::DurabilityMode::Interval;
            config.durability.interval_ms = 60_000;
        },
        ..ClusterSpec::new(3, 0)
    })
    .await;
    crate::rebuilds::wait_until_confirmed(&cluster).await;
    let outcome = cluster
        .put_ok(0, put("key", "value", &Bytes::new()))
        .await
        .outcome
        .unwrap();
    assert!(outcome.acks >= 2 && outcome.durable == 0, "{outcome:?}");
    let request = v1::PutRequest {
        dw: count(2),
        ..put("key", "value", &Bytes::new())
    };
    let outcome = cluster.put_ok(0, request).await.outcome.unwrap();
    assert!(outcome.durable >= 2, "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarding_skips_a_primary_that_is_down() {
    let mut cluster = Cluster::start(ClusterSpec::new(6, 3)).await;
    let key = (0..).map(|number| format!("key-{number}")).next().unwrap();
    let (primaries, fallbacks) = cluster.preference_list(key.as_bytes()).await;
    cluster.stop_node(index_of(&primaries[0])).await;
    let receiver = index_of(&fallbacks[0]);
    for _ in 0..3 {
        let info = cluster
            .put_ok(receiver, put(&key, "value", &Bytes::new()))
            .await
            .info
            .unwrap();
        assert_eq!((info.coordinator.as_str(), info.hops), (primaries[1].as_str(), 1));
    }
}

/// Sets a bucket's N, R and W. Callers choose R + W > N.
async fn set_quorums(cluster: &Cluster, bucket: &str, (n, r, w): (u32, u32, u32)) {
    cluster
        .set_bucket(Bucket {
            name: bucket.into(),
            replicas: n,
            read_quorum: r,
            write_quorum: w,
            conflict: Conflict::Lww.into(),
            ..Bucket::default()
        })
        .await;
}

async fn write_all(cluster: &Cluster, bucket: &str, value: &str) {
    for number in 0..KEYS {
        let request = v1::PutRequest {
            bucket: bucket.into(),
            ..put(&format!("key-{number}"), value, &Bytes::new())
        };
        cluster.put_ok(number % 4, request).await;
    }
}

/// Reads each key once, through a different node than the one that received its put, and asserts its value.
async fn read_all(cluster: &Cluster, bucket: &str, value: &str) {
    for number in 0..KEYS {
        let request = v1::GetRequest {
            bucket: bucket.into(),
            ..get(&format!("key-{number}"))
        };
        let response = cluster.kv((number + 1) % 4).get(request).await;
        let response = response.unwrap_or_else(|status| panic!("{bucket}, key-{number}: {status}"));
        assert_eq!(values(&response.into_inner()), [value], "{bucket}, key-{number}");
    }
}

const KEYS: usize = 24;

/// Hints and anti-entropy are disabled, so only requests repair replicas.
#[tokio::test(flavor = "multi_thread")]
async fn read_and_write_quorums_overlap_immediately_after_n_r_w_change() {
    let mut cluster = Cluster::start(ClusterSpec {
        configure: no_repair,
        ..ClusterSpec::new(4, 0)
    })
    .await;
    for (bucket, quorums) in [
        ("raised", &[(1, 1, 1), (3, 2, 2)][..]),
        ("all-by-one", &[(3, 3, 1), (3, 2, 2)]),
        ("twice", &[(1, 1, 1), (2, 1, 2), (3, 2, 2)]),
        (
            "to-and-fro",
            &[(3, 2, 2), (1, 1, 1), (3, 1, 3), (2, 2, 1), (3, 2, 2)],
        ),
    ] {
        for quorums in quorums {
            set_quorums(&cluster, bucket, *quorums).await;
            write_all(&cluster, bucket, &format!("{quorums:?}")).await;
        }
        // Read with different quorum settings than the last write used.
        set_quorums(&cluster, bucket, (3, 1, 3)).await;
        read_all(&cluster, bucket, &format!("{:?}", quorums.last().unwrap())).await;
    }
    set_quorums(&cluster, "restarted", (1, 1, 1)).await;
    write_all(&cluster, "restarted", "before").await;
    set_quorums(&cluster, "restarted", (3, 2, 2)).await;
    for node in 0..4 {
        cluster.restart_node(node).await;
    }
    cluster.wait_ready().await;
    read_all(&cluster, "restarted", "before").await;
}
