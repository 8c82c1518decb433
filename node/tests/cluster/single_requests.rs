//! Tests of the calls that save a client a round trip: `Overwrite`, `GetAndTouch`, and the ring's primaries.

use bytes::Bytes;
use dynamo_proto::{
    admin::{self, PreferenceListRequest, bucket::Conflict},
    v1::{self, update_request::Operation},
};
use sha2::{Digest as _, Sha256};
use tonic::Code;

use crate::harness::{Cluster, ClusterSpec, count, get, put, reason_of, until, values};

const HOUR_MS: u64 = 3_600_000;

fn overwrite(put: v1::PutRequest) -> v1::OverwriteRequest {
    v1::OverwriteRequest {
        put: Some(put),
        ..v1::OverwriteRequest::default()
    }
}

fn touch(get: v1::GetRequest, ttl_ms: u64, tolerance_ms: u64) -> v1::GetAndTouchRequest {
    v1::GetAndTouchRequest {
        get: Some(get),
        ttl_ms,
        tolerance_ms,
        ..v1::GetAndTouchRequest::default()
    }
}

async fn read(cluster: &Cluster) -> v1::GetResponse {
    cluster.kv(0).get(get("key")).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn overwrite_replaces_all_siblings_at_any_node_and_counts_once() {
    let cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    let blind = |value: &str| put("key", value, &Bytes::new());
    let with_op_id = |node: usize| v1::PutRequest {
        op_id: vec![node as u8; 16].into(),
        attempt: Some(v1::Attempt::default()),
        w: count(3),
        ..blind(&node.to_string())
    };
    // One of the four nodes is not a primary. The first overwrite finds no key.
    for node in 0..4 {
        cluster
            .kv(node)
            .overwrite(overwrite(with_op_id(node)))
            .await
            .unwrap();
        assert_eq!(values(&read(&cluster).await), [node.to_string()]);
        cluster.kv(node).put(blind("sibling")).await.unwrap();
    }
    for node in 0..4 {
        cluster
            .kv(node)
            .overwrite(overwrite(with_op_id(0)))
            .await
            .unwrap();
        assert_eq!(values(&read(&cluster).await), ["3", "sibling"]);
    }
    let written = cluster.kv(1).overwrite(overwrite(blind("last"))).await.unwrap();
    let next = put("key", "next", &written.into_inner().context);
    let status = cluster
        .kv(2)
        .overwrite(overwrite(next.clone()))
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    cluster.kv(2).put(next).await.unwrap();
    assert_eq!(values(&read(&cluster).await), ["next"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn touch_writes_only_outside_its_tolerance_and_revives_nothing() {
    let cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    let touch = async |node: usize, ttl_ms, tolerance_ms| {
        let response = cluster
            .kv(node)
            .get_and_touch(touch(get("key"), ttl_ms, tolerance_ms))
            .await;
        response.map(tonic::Response::into_inner)
    };
    assert_eq!(touch(0, HOUR_MS, 0).await.unwrap().versions, []);
    let first = v1::PutRequest {
        w: count(3),
        ..put("key", "value", &Bytes::new())
    };
    cluster.kv(0).put(first).await.unwrap();
    for node in 0..4 {
        let ttl_ms = HOUR_MS * (4 - node as u64);
        let before = read(&cluster).await;
        let renewed = touch(node, ttl_ms, HOUR_MS / 2).await.unwrap();
        let after = read(&cluster).await;
        assert_eq!(values(&renewed), ["value"]);
        assert_ne!(after.context, before.context);
        assert_eq!(renewed.versions[0].expires_at_ms, after.versions[0].expires_at_ms);
        let remaining_ms = after.versions[0].expires_at_ms - after.versions[0].written_at_ms;
        assert!(remaining_ms.abs_diff(ttl_ms) < 60_000, "{remaining_ms}");
        let skipped = touch(node, ttl_ms, HOUR_MS / 2).await.unwrap();
        assert_eq!(skipped.versions, after.versions);
        assert_eq!(read(&cluster).await.context, after.context);
    }
    for (ttl_ms, tolerance_ms) in [(0, 0), (5, 5)] {
        assert_eq!(
            touch(0, ttl_ms, tolerance_ms).await.unwrap_err().code(),
            Code::InvalidArgument
        );
    }
    let logout = v1::DeleteRequest {
        key: "key".into(),
        force: true,
        ..v1::DeleteRequest::default()
    };
    cluster.kv(1).delete(logout).await.unwrap();
    assert_eq!(touch(2, HOUR_MS, 0).await.unwrap().versions, []);
    assert_eq!(
        cluster.kv(3).get(get("key")).await.unwrap_err().code(),
        Code::NotFound
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn overwrite_and_touch_reject_a_crdt_also_after_its_bucket_has_changed() {
    let cluster = Cluster::start(ClusterSpec::fast(1, 1).with_factor(1)).await;
    let bucket = |conflict: Conflict| admin::Bucket {
        name: "default".into(),
        conflict: conflict.into(),
        ..admin::Bucket::default()
    };
    cluster.set_bucket(bucket(Conflict::Counter)).await;
    let increment = v1::UpdateRequest {
        key: "key".into(),
        operation: Some(Operation::Increment(1)),
        ..v1::UpdateRequest::default()
    };
    cluster.kv(0).update(increment).await.unwrap();
    for conflict in [Conflict::Counter, Conflict::Siblings] {
        cluster.set_bucket(bucket(conflict)).await;
        let overwritten = cluster
            .kv(0)
            .overwrite(overwrite(put("key", "value", &Bytes::new())))
            .await;
        assert_eq!(reason_of(&overwritten.unwrap_err()).1, "WRONG_KIND");
        let touched = cluster.kv(0).get_and_touch(touch(get("key"), HOUR_MS, 0)).await;
        assert_eq!(reason_of(&touched.unwrap_err()).1, "WRONG_KIND");
        assert!(read(&cluster).await.typed.is_some());
    }
}

/// Follows the description in `kv.proto`, as a client library does.
#[tokio::test(flavor = "multi_thread")]
async fn ring_lists_the_primaries_of_each_partition() {
    let cluster = Cluster::start(ClusterSpec::fast(4, 2)).await;
    let request = v1::GetRingRequest {
        known_epoch: 0,
        with_primaries: true,
    };
    let response = cluster.kv(0).get_ring(request).await.unwrap().into_inner();
    let ring = response.ring.unwrap();
    assert_eq!(response.cluster_id, ring.cluster_id);
    for key in (10..40).map(|number| number.to_string()) {
        let digest = Sha256::digest([b"\0\0\0\x07default\0\0\0\x02", key.as_bytes()].concat());
        let position = u32::from_be_bytes(digest[..4].try_into().unwrap());
        let partition = (position >> (32 - ring.owners.len().ilog2())) as usize;
        let listed = response
            .primaries
            .chunks(ring.factor as usize)
            .nth(partition)
            .unwrap();
        let listed: Vec<_> = listed
            .iter()
            .map(|index| &ring.members[*index as usize].member_id)
            .collect();
        let request = PreferenceListRequest {
            bucket: String::new(),
            key: key.into(),
        };
        let entries = cluster
            .admin(0)
            .preference_list(request)
            .await
            .unwrap()
            .into_inner()
            .entries;
        let primaries = entries.iter().filter(|entry| entry.primary);
        assert_eq!(
            listed,
            primaries.map(|entry| &entry.member_id).collect::<Vec<_>>()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_outside_the_ring_returns_routes_but_fails_pings() {
    let cluster = Cluster::start(ClusterSpec::fast(4, 0).with_ring_size(3)).await;
    let request = v1::GetRingRequest {
        known_epoch: 0,
        with_primaries: true,
    };
    let routes = async |node| {
        let response = cluster.kv(node).get_ring(request).await.ok()?.into_inner();
        let members = response.ring?.members.into_iter();
        let addresses: Vec<_> = members.map(|member| member.client_address).collect();
        Some((response.epoch, addresses, response.primaries))
    };
    until("the node returns the members' routes", || async {
        let actual = routes(3).await;
        actual.is_some() && actual == routes(0).await
    })
    .await;
    let ping = cluster.kv(3).get_ring(v1::GetRingRequest::default()).await;
    assert_eq!(ping.unwrap_err().code(), Code::Unavailable);
}
