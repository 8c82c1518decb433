//! Tests of limits: invalid or oversized input returns a clear error and changes nothing.

use bytes::Bytes;
use dynamo_proto::v1;
use tonic::Code;

use crate::harness::{Cluster, ClusterSpec, count, get, put, reason_of, until, values};

#[tokio::test(flavor = "multi_thread")]
async fn oversized_keys_and_values_and_malformed_fields_are_rejected() {
    let cluster = Cluster::start(ClusterSpec {
        configure: |config| config.limits.value_bytes_max = 1000,
        ..ClusterSpec::new(3, 0)
    })
    .await;
    let mut kv = cluster.kv(0);
    let largest = v1::PutRequest {
        value: vec![1; 1000].into(),
        ..put("key", "", &Bytes::new())
    };
    kv.put(largest.clone()).await.unwrap();
    let oversize = v1::PutRequest {
        value: vec![1; 1001].into(),
        ..largest
    };
    for _ in 0..10_000 {
        let status = kv.put(oversize.clone()).await.unwrap_err();
        assert_eq!(
            reason_of(&status),
            (Code::InvalidArgument, "VALUE_TOO_LARGE".into())
        );
        assert!(status.message().contains("1001 bytes") && status.message().contains("at most 1000"));
    }
    let read = kv.get(get("key")).await.unwrap().into_inner();
    assert_eq!((read.versions.len(), read.versions[0].value.len()), (1, 1000));

    for length in [0, 4097] {
        let request = v1::GetRequest {
            key: vec![b'k'; length].into(),
            ..v1::GetRequest::default()
        };
        let status = kv.get(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().contains("1..=4096"), "{}", status.message());
    }
    let longest = v1::PutRequest {
        key: vec![b'k'; 4096].into(),
        ..put("", "value", &Bytes::new())
    };
    kv.put(longest).await.unwrap();
    let bucket = v1::GetRequest {
        bucket: "No Bucket".into(),
        ..get("key")
    };
    assert_eq!(kv.get(bucket).await.unwrap_err().code(), Code::InvalidArgument);
    let op_id = v1::PutRequest {
        op_id: vec![1; 15].into(),
        ..put("key", "value", &Bytes::new())
    };
    assert_eq!(kv.put(op_id).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn out_of_range_quorums_are_rejected_and_reply_reports_effective_quorum() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    let mut kv = cluster.kv(0);
    for bad in [0, 4] {
        let request = v1::PutRequest {
            w: count(bad),
            ..put("key", "value", &Bytes::new())
        };
        let status = kv.put(request).await.unwrap_err();
        assert_eq!(
            reason_of(&status),
            (Code::InvalidArgument, "INVALID_ARGUMENT".into())
        );
        let request = v1::GetRequest {
            r: count(bad),
            ..get("key")
        };
        assert_eq!(kv.get(request).await.unwrap_err().code(), Code::InvalidArgument);
    }
    let request = v1::PutRequest {
        w: count(3),
        dw: count(1),
        ..put("key", "value", &Bytes::new())
    };
    let reply = kv.put(request).await.unwrap().into_inner();
    let quorum = reply.info.unwrap().quorum.unwrap();
    assert_eq!((quorum.replicas, quorum.r, quorum.w, quorum.dw), (3, 2, 3, 1));
    assert_eq!(reply.outcome.unwrap().acks, 3);
    let level = Some(v1::Replicas {
        amount: Some(v1::replicas::Amount::Level(v1::replicas::Level::All.into())),
    });
    let reply = kv
        .get(v1::GetRequest {
            r: level,
            ..get("key")
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(reply.info.unwrap().acks, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn sibling_cap_rejects_a_blind_put_but_accepts_a_resolving_put() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    let mut kv = cluster.kv(0);
    for number in 0..100 {
        kv.put(put("key", &number.to_string(), &Bytes::new()))
            .await
            .unwrap();
    }
    // The coordinator has all siblings, because every put went through it.
    let status = kv.put(put("key", "one more", &Bytes::new())).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        (Code::ResourceExhausted, "TOO_MANY_SIBLINGS".into())
    );
    let read = kv.get(get("key")).await.unwrap().into_inner();
    assert_eq!(read.versions.len(), 100);
    kv.put(put("key", "resolved", &read.context)).await.unwrap();
    assert_eq!(kv.get(get("key")).await.unwrap().into_inner().versions.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_over_the_limit_are_closed_until_slots_are_released() {
    let cluster = Cluster::start(
        ClusterSpec {
            configure: |config| config.limits.connections_max = 16,
            ..ClusterSpec::new(1, 0)
        }
        .with_factor(1),
    )
    .await;
    let address = cluster.node(0).client;
    let mut connections = Vec::new();
    until("the port is full", || {
        connections.push(std::net::TcpStream::connect(address).unwrap());
        async { cluster.kv(0).get(get("key")).await.unwrap_err().code() != Code::NotFound }
    })
    .await;
    assert!(
        connections.len() <= 18,
        "{} connections were held",
        connections.len()
    );
    drop(connections);
    until("connections are accepted again", || async {
        cluster.kv(0).get(get("key")).await.unwrap_err().code() == Code::NotFound
    })
    .await;
}

/// Limits the reply to 4 MiB, the default message limit of gRPC libraries in other languages.
fn with_reply_limit(request: v1::GetRequest) -> v1::GetRequest {
    v1::GetRequest {
        reply_bytes_max: 4 << 20,
        ..request
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn siblings_exceeding_the_reply_size_limit_are_resolved_in_rounds() {
    let cluster = Cluster::start(ClusterSpec::new(3, 3)).await;
    let large = |number: u8| Bytes::from(vec![b'0' + number; 1 << 20]);
    for number in 0..5 {
        let put = v1::PutRequest {
            value: large(number),
            ..put("large", "", &Bytes::new())
        };
        cluster.put_ok(0, put).await;
    }
    let mut seen = std::collections::BTreeSet::new();
    loop {
        let response = cluster
            .kv(1)
            .get(with_reply_limit(get("large")))
            .await
            .unwrap()
            .into_inner();
        assert!(
            prost::Message::encoded_len(&response) < 4 << 20,
            "reply too large"
        );
        seen.extend(response.versions.iter().map(|version| version.value[0]));
        // The siblings omitted from the reply survive this put.
        cluster.put_ok(2, put("large", "~", &response.context)).await;
        if response.left_out == 0 {
            break;
        }
    }
    assert_eq!(seen, b"01234~".iter().copied().collect());
    let all = cluster.kv(0).get(get("large")).await.unwrap().into_inner();
    assert_eq!(values(&all), ["~"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_get_returns_as_many_keys_as_fit_the_reply_size_limit() {
    let cluster = Cluster::start(ClusterSpec::new(3, 3)).await;
    let keys: Vec<String> = (0..100).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        let put = v1::PutRequest {
            value: Bytes::from(vec![0; 100_000]),
            ..put(key, "", &Bytes::new())
        };
        cluster.put_ok(0, put).await;
    }
    let mut remaining = keys;
    while !remaining.is_empty() {
        let requests = remaining.iter().map(|key| with_reply_limit(get(key))).collect();
        let batch = v1::BatchGetRequest { requests };
        let reply = cluster.kv(1).batch_get(batch).await.unwrap().into_inner();
        assert!(prost::Message::encoded_len(&reply) < 4 << 20, "reply too large");
        let returned = reply
            .results
            .iter()
            .take_while(|result| matches!(result.result, Some(v1::get_result::Result::Response(_))));
        let returned = returned.count();
        assert!(returned > 0, "the batch made no progress");
        remaining.drain(..returned);
    }
}

/// Tests share the process-wide counters, so this test can check only that they grow.
#[tokio::test(flavor = "multi_thread")]
async fn rejections_are_counted_under_the_label_of_their_limit() {
    let cluster = Cluster::start(ClusterSpec::new(1, 0).with_factor(1)).await;
    let limit_hits = async |label: &str| {
        let label = format!("limit=\"{label}\"");
        cluster.metric(0, "dynamo_limit_reached_total", &label).await
    };
    let valid = put("key", "value", &Bytes::new());
    let modified = |change: fn(&mut v1::PutRequest)| {
        let mut request = valid.clone();
        change(&mut request);
        request
    };
    for (label, request) in [
        ("key_bytes", modified(|put| put.key = vec![b'k'; 4097].into())),
        ("bucket_name_bytes", modified(|put| put.bucket = "b".repeat(64))),
        (
            "value_bytes",
            modified(|put| put.value = vec![0; (1 << 20) + 1].into()),
        ),
        (
            "context_bytes",
            modified(|put| put.context = vec![0; (64 << 10) + 1].into()),
        ),
    ] {
        let before = limit_hits(label).await;
        let status = cluster.kv(0).put(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{label}");
        assert!(limit_hits(label).await > before, "{label}");
    }

    let policy = v1::EnsureBucketRequest {
        bucket: "visits".into(),
        conflict: v1::ensure_bucket_request::Conflict::Counter.into(),
        ttl_ms: 0,
    };
    cluster.kv(0).ensure_bucket(policy).await.unwrap();
    let before = limit_hits("op_ids").await;
    for number in 0..300_u128 {
        let increment = v1::UpdateRequest {
            bucket: "visits".into(),
            key: "home".into(),
            operation: Some(v1::update_request::Operation::Increment(1)),
            op_id: number.to_be_bytes().to_vec().into(),
            ..v1::UpdateRequest::default()
        };
        cluster.kv(0).update(increment).await.unwrap();
    }
    assert!(limit_hits("op_ids").await >= before + 300 - 256);
}
