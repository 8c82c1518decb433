//! Tests that a region reports `Linked` only while it has the other regions' writes, and of the loss of a
//! region.

use bytes::Bytes;
use dynamo_node::Config;
use dynamo_proto::admin::{Bucket, UnlinkRegionRequest, bucket::Conflict, region_link::State};
use futures::future::join_all;

use super::{
    BOTH, counter, increment,
    site::{
        Site, configure, cut, heal, link, linked_pair, long_grace, notifications_only, single_node_pair,
        spec, wait_collected, wait_converged, wait_linked,
    },
};
use crate::{
    conditional::{expect_written, put_if, put_with_op_id},
    harness::{Cluster, put, until},
};

fn without_hints(config: &mut Config) {
    notifications_only(config);
    config.hints.bytes_max = 0;
}

/// Returns the number of the region's running nodes that store `key`.
async fn count_copies(site: &Site, key: &str) -> usize {
    let copies = join_all(
        site.running()
            .into_iter()
            .map(|index| site.has_record(index, key)),
    )
    .await;
    copies.into_iter().filter(|has_record| *has_record).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn new_region_has_the_writes_that_one_source_replica_missed() {
    let (mut eu, mut us) = tokio::join!(
        Site::start("eu", &[], spec(3, without_hints)),
        Site::start("us", BOTH, spec(3, without_hints))
    );
    eu.stop_node(0).await;
    eu.load("key", 100).await;
    for index in [1, 2] {
        eu.pause(index, "exchange", true).await;
    }
    eu.start_node(0).await;
    eu.pause(0, "exchange", true).await;
    link(&mut eu, &mut us, BOTH).await;
    // The first listing that succeeds is complete.
    assert_eq!(us.keys().await.len(), 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn returning_region_is_linked_only_once_a_write_quorum_has_the_missed_writes() {
    let (mut eu, mut us) = linked_pair(without_hints).await;
    eu.stop_all().await;
    us.load("key", 30).await;
    eu.start_node(0).await;
    us.route_to(&eu).await;
    until("the first node has pulled the keys", || {
        eu.has_record(0, "key-29")
    })
    .await;
    assert_ne!(eu.regions().await.links[0].state(), State::Linked);
    for index in [1, 2] {
        eu.start_node(index).await;
    }
    eu.wait_for("us", State::Linked).await;
    for number in 0..30 {
        assert!(count_copies(&eu, &format!("key-{number}")).await >= 2, "{number}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watermark_passes_writes_whose_notifications_cannot_be_sent_and_stops_without_a_link() {
    let (mut eu, mut us) = linked_pair(notifications_only).await;
    eu.balancer(&us).cut();
    eu.load("one-way", 10).await;
    us.wait_until_current().await;
    assert_eq!(us.keys().await.len(), 10);
    assert_eq!(us.regions().await.links[0].uncovered_members.as_deref(), Some(""));

    eu.load("lost-queue", 10).await;
    eu.stop_node(1).await;
    us.route_to(&eu).await;
    us.wait_until_current().await;
    assert_eq!(us.keys().await.len(), 20);
    assert_eq!(
        us.regions().await.links[0].uncovered_members,
        Some(Cluster::id(1))
    );

    us.balancer(&eu).cut();
    let watermark = us
        .wait_for("eu", State::RegionUnreachable)
        .await
        .replicated_until_ms;
    assert!(watermark.is_some());
    until("the lag grows although no write is queued", || async {
        us.regions().await.links[0].lag_ms > 1500
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watermark_covers_salvaged_records() {
    let (mut eu, mut us) = single_node_pair(long_grace).await;
    cut(&eu, &us);
    us.stop_all().await;
    let without_key = us.snapshot(0);
    us.start_all().await;
    us.load("key", 1).await;
    us.stop_all().await;
    let with_key = us.snapshot(0);
    us.replace_volume(0, without_key);
    std::fs::rename(with_key.path().join("data"), us.dir(0).join("set-aside-1")).unwrap();
    us.start_all().await;
    eu.route_to(&us).await;
    heal(&eu, &us);
    eu.wait_until_current().await;
    assert!(!eu.has_record(0, "key-0").await);

    assert_eq!(us.salvage(0, "set-aside-1", false).await.unwrap().merged, 1);
    eu.wait_until_current().await;
    assert!(eu.has_record(0, "key-0").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn region_restored_from_a_recent_snapshot_reuses_no_dot_and_no_ballot() {
    // With the default grace period, the heartbeat does not expose the rollback.
    let (mut eu, mut us) = single_node_pair(long_grace).await;
    us.set_bucket(Bucket {
        name: "likes".into(),
        conflict: Conflict::Counter.into(),
        ..Bucket::default()
    })
    .await;
    let acquire = async |site: &Site, value| {
        let written = put_if(site, 0, put_with_op_id("", "lease", value, &Bytes::new())).await;
        expect_written(written.unwrap());
    };
    increment(&us, 1).await;
    us.stop_all().await;
    let snapshot = us.snapshot(0);
    us.start_all().await;
    eu.route_to(&us).await;
    increment(&us, 5).await;
    acquire(&us, "old").await;
    eu.wait_until_current().await;

    cut(&eu, &us);
    us.stop_all().await;
    us.replace_volume(0, snapshot);
    us.start_all().await;
    increment(&us, 3).await;
    acquire(&us, "new").await;
    eu.route_to(&us).await;
    heal(&eu, &us);
    wait_converged(&eu, &us).await;
    assert_eq!((counter(&eu).await, counter(&us).await), (9, 9));
    assert_eq!(eu.read(0, "lease").await.unwrap(), ["new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_node_that_starts_first_is_not_taken_for_a_rolled_back_region() {
    let (mut eu, mut us) = linked_pair(configure).await;
    us.stop_node(0).await;
    eu.route_to(&us).await;
    eu.wait_graces(1).await;
    us.stop_all().await;
    us.start_node(0).await;
    eu.route_to(&us).await;
    for site in [&us, &eu] {
        until("the outdated node is rejected", || async {
            let link = site.regions().await.links.remove(0);
            assert!(link.state() < State::RolledBack, "{link:?}");
            link.message.contains("has outdated state")
        })
        .await;
    }
    for index in [1, 2] {
        us.start_node(index).await;
    }
    wait_linked(&eu, &us).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_values_shrink_during_an_outage_and_tombstones_go_once_the_region_is_declared_lost() {
    let (eu, mut us) = single_node_pair(configure).await;
    let unlink = async |region: &str| {
        let region = region.to_owned();
        eu.admin(0).unlink_region(UnlinkRegionRequest { region }).await
    };
    for (region, cause) in [("us", "is running"), ("eu", "never been linked"), ("", "name")] {
        let status = unlink(region).await.unwrap_err();
        assert!(status.message().contains(cause), "{status}");
    }
    us.stop_all().await;
    let mut expiring = put("key-0", "session", &Bytes::new());
    expiring.ttl_ms = 100;
    eu.put_ok(0, expiring).await;
    until("the value is dropped", || async {
        eu.local_values(0, "key-0").await.is_empty()
    })
    .await;
    assert!(eu.has_record(0, "key-0").await, "us has not consented");

    assert!(!unlink("us").await.unwrap().into_inner().was_unlinked);
    wait_collected(&eu, "key", 1).await;
    assert!(unlink("us").await.unwrap().into_inner().was_unlinked);
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_double_their_partitions_one_after_the_other_and_lose_no_write() {
    let (mut eu, mut us) = single_node_pair(notifications_only).await;
    for (site, prefix) in [(&mut eu, "first"), (&mut us, "second")] {
        let mut target = site.target(&[0]);
        target.partitions = 2 * site.spec.partitions;
        let epoch = site.commit(0, &target).await;
        site.load(prefix, 20).await;
        site.wait_for_ring(epoch, &[0]).await;
        if prefix == "first" {
            site.wait_for("us", State::RegionsDiffer).await;
        }
    }
    for site in [&eu, &us] {
        site.wait_until_current().await;
        assert_eq!(site.keys().await.len(), 40);
    }
}
