//! Tests of wrong region lists, replaced regions, and clusters that must not be linked.

use bytes::Bytes;
use dynamo_core::formats::FORMATS_MIN;
use dynamo_proto::admin::{RestoreRequest, backup_client::BackupClient, region_link::State};
use futures::FutureExt as _;
use tonic::{Code, Status};

use super::{
    BOTH,
    site::{
        Site, configure, link, linked_pair, single_node, spec, wait_collected, wait_converged, wait_linked,
    },
};
use crate::{
    harness::{ClusterSpec, channel, put, reason_of, until, until_ok},
    upgrade::{Release, finish},
};

async fn begin_restore(site: &Site) -> Result<(), Status> {
    let request = RestoreRequest {
        restore_id: 1,
        ..RestoreRequest::default()
    };
    let mut backup = BackupClient::new(channel(site.node(0).admin, Some(&site.path("user"))));
    backup.restore(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn region_removed_from_one_list_changes_nothing_there_until_it_is_added_again() {
    let (eu, us) = linked_pair(configure).await;
    eu.load("key", 100).await;
    wait_converged(&eu, &us).await;
    eu.set_list(&["eu"]).await;
    let link = us.wait_for("eu", State::RegionsDiffer).await;
    assert!(
        link.message.contains("[eu, us]") && link.message.contains("[eu]"),
        "{link:?}"
    );
    eu.wait_for("us", State::RegionsDiffer).await;
    us.delete("key", 100).await;
    us.wait_graces(2).await;
    assert_eq!(eu.keys().await.len(), 100);
    assert_eq!(eu.regions().await.removed[0].region, "us");

    // A round of garbage collection that reaches only some replicas makes them pull the tombstones again.
    let pause_collection = async |is_paused| {
        for site in [&eu, &us] {
            for index in site.running() {
                site.pause(index, "reap", is_paused).await;
            }
        }
    };
    pause_collection(true).await;
    let pulled_before = us.pulled_records().await;
    eu.set_list(BOTH).await;
    wait_converged(&eu, &us).await;
    assert_eq!(
        us.pulled_records().await,
        pulled_before,
        "nothing is copied again"
    );
    pause_collection(false).await;
    for site in [&eu, &us] {
        wait_collected(site, "key", 100).await;
    }
    assert_eq!(eu.regions().await.removed, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_region_that_can_return_blocks_the_deletion_of_a_policy() {
    use dynamo_proto::admin::{Bucket, DeleteBucketPolicyRequest};
    let (eu, mut us) = linked_pair(configure).await;
    let name = "visits".to_owned();
    eu.set_bucket(Bucket {
        name: name.clone(),
        ..Bucket::default()
    })
    .await;
    us.stop_all().await;
    eu.set_list(&["eu"]).await;
    until("us is removed and silent", || async {
        let status = eu.regions().await;
        status.links.is_empty() && !status.removed.is_empty()
    })
    .await;
    let request = DeleteBucketPolicyRequest { name, force: false };
    let status = eu.admin(0).delete_bucket_policy(request).await.unwrap_err();
    assert!(status.message().contains("has keys in region us"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_region_is_removed_and_stays_unlinked_when_it_returns() {
    let (mut eu, mut us) = linked_pair(|config| {
        configure(config);
        config.regions.removal_ms = 3000;
    })
    .await;
    eu.load("key", 20).await;
    wait_converged(&eu, &us).await;
    us.stop_all().await;
    eu.set_list(&["eu"]).await;
    assert_eq!(
        eu.regions()
            .await
            .links
            .iter()
            .find(|link| link.state() == State::RegionUnreachable),
        None
    );
    eu.delete("key", 20).await;
    wait_collected(&eu, "key", 20).await;

    us.start_all().await;
    link(&mut eu, &mut us, BOTH).await;
    eu.wait_for("us", State::Unlinked).await;
    us.wait_for("eu", State::Unlinked).await;
    us.put_ok(0, put("key-0", "again", &Bytes::new())).await;
    eu.wait_graces(1).await;
    assert_eq!((eu.keys().await.len(), us.keys().await.len()), (0, 20));
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_takes_over_a_name_only_after_its_holder_has_stopped() {
    let (mut eu, mut old) = linked_pair(configure).await;
    eu.load("key", 100).await;
    let mut new = Site::start("us", BOTH, spec(3, configure)).await;
    new.route_to(&eu).await;
    new.set_list(BOTH).await;
    eu.wait_graces(2).await;
    let waiting = new.wait_for("eu", State::CatchingUp).await;
    assert!(waiting.message.contains("is held by cluster"), "{waiting:?}");
    wait_linked(&eu, &old).await;

    old.stop_all().await;
    link(&mut eu, &mut new, BOTH).await;
    wait_linked(&eu, &new).await;
    assert_eq!(new.keys().await.len(), 100);

    old.start_all().await;
    old.put_ok(0, put("late", "value", &Bytes::new())).await;
    old.wait_for("eu", State::Unlinked).await;
    wait_linked(&eu, &new).await;
    assert_eq!(eu.read(0, "late").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_that_both_have_data_exchange_nothing() {
    let start = |name, names| Site::start(name, names, single_node(configure));
    let (mut eu, mut us, mut restored) = tokio::join!(start("eu", &[]), start("us", &[]), start("us", BOTH));
    eu.load("eu", 10).await;
    us.load("us", 5).await;
    link(&mut eu, &mut us, BOTH).await;
    us.wait_for("eu", State::HasData).await;
    eu.wait_for("us", State::HasData).await;
    eu.load("later", 1).await;

    // A cluster counts as having data from the start of a restore.
    begin_restore(&restored).await.unwrap();
    link(&mut eu, &mut restored, BOTH).await;
    restored.wait_for("eu", State::HasData).await;
    assert_eq!((eu.keys().await.len(), us.keys().await.len()), (11, 5));
    assert_eq!(restored.pulled_records().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_empty_clusters_link_and_then_reject_a_restore() {
    let start = |name| Site::start(name, &[], single_node(configure));
    let (mut eu, mut us) = tokio::join!(start("eu"), start("us"));
    link(&mut eu, &mut us, BOTH).await;
    wait_linked(&eu, &us).await;
    let status = begin_restore(&us).await.unwrap_err();
    assert!(status.message().contains("linked to other regions"), "{status}");

    // Without the list, each cluster continues alone with its data.
    eu.load("key", 10).await;
    wait_converged(&eu, &us).await;
    tokio::join!(eu.set_list(&[]), us.set_list(&[]));
    us.load("alone", 1).await;
    assert_eq!((eu.keys().await.len(), us.keys().await.len()), (10, 11));
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_that_first_list_only_themselves_serve_reads_and_can_be_linked_later() {
    let start = |name, names| Site::start(name, names, single_node(configure));
    let (mut eu, mut us) = tokio::join!(start("eu", &["eu"]), start("us", &["us"]));
    us.load("key", 10).await;
    assert_eq!(us.read(0, "key-0").await.unwrap(), ["key-0"]);
    us.wait_graces(1).await;
    link(&mut eu, &mut us, BOTH).await;
    wait_linked(&eu, &us).await;
    assert_eq!(eu.keys().await.len(), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn region_of_an_older_release_is_linked_after_a_full_stop() {
    let older = ClusterSpec {
        start: |config| dynamo_node::start_on(Release(FORMATS_MIN - 1, FORMATS_MIN - 1), config).boxed(),
        ..single_node(configure)
    };
    let (mut eu, mut us) = tokio::join!(
        Site::start("eu", &[], single_node(configure)),
        Site::start("us", &[], older)
    );
    eu.load("key", 10).await;
    link(&mut eu, &mut us, BOTH).await;
    eu.wait_for("us", State::UpgradeUnfinished).await;

    us.spec.start = eu.spec.start;
    us.restart_node(0).await;
    eu.route_to(&us).await;
    // The full stop raises the region only to the previous release's generation.
    until_ok("the upgrade is finished", async || finish(&us, 0, false).await).await;
    wait_linked(&eu, &us).await;
    assert_eq!(us.keys().await.len(), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn finishing_an_upgrade_needs_every_region() {
    let upgraded = ClusterSpec {
        start: |config| dynamo_node::start_on(Release(FORMATS_MIN, FORMATS_MIN + 1), config).boxed(),
        ..single_node(configure)
    };
    let previous = ClusterSpec {
        start: |config| dynamo_node::start_on(Release(FORMATS_MIN, FORMATS_MIN), config).boxed(),
        ..single_node(configure)
    };
    let (mut eu, mut us) = tokio::join!(
        Site::unassigned("eu", &[], upgraded),
        Site::unassigned("us", &[], previous)
    );
    tokio::join!(eu.bootstrap(false), us.bootstrap(false));
    eu.load("key", 10).await;
    link(&mut eu, &mut us, BOTH).await;
    wait_linked(&eu, &us).await;
    let status = finish(&eu, 0, false).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        (Code::FailedPrecondition, "OLDER_RELEASE".into())
    );
    assert!(
        status
            .message()
            .contains("region us does not consent: node-0 runs an older release"),
        "{status}"
    );

    us.spec.start = eu.spec.start;
    us.restart_node(0).await;
    eu.route_to(&us).await;
    until("eu finishes its upgrade", || async {
        finish(&eu, 0, false).await.is_ok()
    })
    .await;
    eu.wait_for("us", State::UpgradeUnfinished).await;
    finish(&us, 0, false).await.unwrap();
    wait_linked(&eu, &us).await;
    assert_eq!(us.keys().await.len(), 10);
}
