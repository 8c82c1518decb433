//! Tests of the bytes that replication puts on the link, and of the changes that regions make during an
//! outage.

use bytes::Bytes;
use dynamo_core::types::digest_u64;
use dynamo_proto::{
    admin::{Bucket, ListBucketsRequest, bucket::Conflict, region_link::State},
    v1::{self, update_request::Operation},
};

use super::{
    BOTH,
    balancer::LinkShape,
    counter, increment,
    site::{
        Site, configure, cut, heal, link, long_grace, notifications_only, single_node, single_node_pair,
        wait_converged,
    },
};
use crate::{
    conditional::{deletion, read, set_policy},
    harness::{put, until},
};

#[tokio::test(flavor = "multi_thread")]
async fn values_are_compressed_and_updates_of_a_large_set_travel_as_patches() {
    let (eu, us) = single_node_pair(notifications_only).await;
    let received = || us.balancer(&eu).response_bytes();
    let before = received();
    eu.put_ok(0, put("text", &"a".repeat(500_000), &Bytes::new()))
        .await;
    us.wait_until_current().await;
    assert!(received() - before < 100_000, "{}", received() - before);

    set_policy(&eu, "followers", Conflict::Set).await;
    let add = async |numbers: std::ops::Range<u64>| {
        let member = |number: u64| Bytes::copy_from_slice(&digest_u64(&number.to_be_bytes()).to_be_bytes());
        let request = v1::UpdateRequest {
            bucket: "followers".into(),
            key: "star".into(),
            operation: Some(Operation::Set(v1::SetUpdate {
                add: numbers.map(member).collect(),
                ..v1::SetUpdate::default()
            })),
            ..v1::UpdateRequest::default()
        };
        eu.kv(0).update(request).await.unwrap();
    };
    for batch in 0..30 {
        add(batch * 1000..(batch + 1) * 1000).await;
    }
    us.wait_until_current().await;
    let before = received();
    for number in 30_000..30_005 {
        add(number..number + 1).await;
        wait_converged(&eu, &us).await;
    }
    // The members alone have 240,000 incompressible bytes.
    assert!(received() - before < 120_000, "{}", received() - before);
}

#[tokio::test(flavor = "multi_thread")]
async fn value_that_takes_longer_than_the_stall_timeout_crosses_a_slow_link_once() {
    const VALUE_BYTES: usize = 960_000;
    let (eu, us) = single_node_pair(long_grace).await;
    us.balancer(&eu).set_shape(LinkShape {
        bytes_per_s: Some(VALUE_BYTES as u32 / 12),
        ..LinkShape::default()
    });
    let mut request = put("file", "", &Bytes::new());
    let words = (0..VALUE_BYTES / 8).map(|index| digest_u64(&index.to_be_bytes()));
    request.value = words.flat_map(u64::to_be_bytes).collect();
    eu.put_ok(0, request).await;
    us.wait_until_current().await;
    assert!(us.has_record(0, "file").await);
    let received = us.balancer(&eu).response_bytes();
    assert!(received < VALUE_BYTES * 3 / 2, "{received}");
}

#[tokio::test(flavor = "multi_thread")]
async fn different_value_limits_are_reported_and_block_no_record() {
    let strict = single_node(|config| {
        notifications_only(config);
        config.limits.value_bytes_max = 1 << 10;
    });
    let generous = single_node(|config| {
        notifications_only(config);
        config.limits.value_bytes_max = 2 << 20;
    });
    let (mut eu, mut us) = tokio::join!(Site::start("eu", BOTH, generous), Site::start("us", BOTH, strict));
    link(&mut eu, &mut us, BOTH).await;
    let link = us.wait_for("eu", State::RegionsDiffer).await;
    assert!(link.message.contains("valueBytesMax"), "{link:?}");
    eu.put_ok(0, put("large", &"v".repeat(2 << 20), &Bytes::new()))
        .await;
    eu.load("small", 20).await;
    us.wait_until_current().await;
    assert_eq!(us.keys().await.len(), 21);
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_of_a_busy_counter_during_an_outage_removes_what_the_deleter_saw() {
    let (eu, us) = single_node_pair(notifications_only).await;
    set_policy(&eu, "likes", Conflict::Counter).await;
    increment(&eu, 10).await;
    us.wait_until_current().await;
    until("the policy has arrived", || async {
        !policies(&us).await.is_empty()
    })
    .await;
    cut(&eu, &us);
    let context = read(&us, "likes", "post").await.context;
    us.kv(0)
        .delete(deletion("likes", "post", &context))
        .await
        .unwrap();
    eu.wait_for("us", State::RegionUnreachable).await;
    increment(&eu, 300).await;
    heal(&eu, &us);
    wait_converged(&eu, &us).await;
    assert_eq!((counter(&eu).await, counter(&us).await), (300, 300));
}

async fn policies(site: &Site) -> Vec<Bucket> {
    let response = site.admin(0).list_buckets(ListBucketsRequest::default()).await;
    response.unwrap().into_inner().buckets
}

#[tokio::test(flavor = "multi_thread")]
async fn later_policy_change_wins_against_more_earlier_ones_and_the_conflict_is_reported() {
    let (eu, us) = single_node_pair(configure).await;
    let with_ttl = |ttl_ms| Bucket {
        name: "orders".into(),
        ttl_ms,
        ..Bucket::default()
    };
    cut(&eu, &us);
    for ttl_ms in [1000, 2000, 3000] {
        eu.set_bucket(with_ttl(ttl_ms)).await;
    }
    us.wait_for("eu", State::RegionUnreachable).await;
    us.set_bucket(with_ttl(9000)).await;
    heal(&eu, &us);
    for site in [&eu, &us] {
        until("the conflict is reported", || async {
            !site.regions().await.policy_conflicts.is_empty()
        })
        .await;
        assert_eq!(site.regions().await.policy_conflicts[0].setting, "ttl");
        assert_eq!(policies(site).await[0].ttl_ms, 9000);
    }
}
