//! Tests of multi-region replication between clusters of real nodes, which reach each other over TLS through
//! load balancers. The simulator covers message loss and long outages.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dynamo_history::is_exhaustive;
use dynamo_proto::{
    admin::{ListBucketsRequest, PeersRequest, bucket::Conflict, region_link::State},
    v1::{self, typed_value, update_request::Operation, watch_request::What},
};
use futures::{StreamExt as _, stream};
use tokio::task::JoinSet;
use tonic::Code;

use self::site::{
    Site, configure, cut, heal, link, linked_pair, notifications_only, spec, wait_collected, wait_converged,
    wait_linked,
};
use crate::{
    conditional::{expect_rejected, expect_written, put_if, put_with_op_id, read, set_policy},
    harness::{get, put, reason_of, until, values},
    watches::Watch,
};

mod balancer;
mod failover;
mod misconfiguration;
mod security;
mod site;
mod traffic;

const BOTH: &[&str] = &["eu", "us"];

/// Returns `count`, or a fiftieth of it unless the tests are exhaustive.
fn scaled(count: usize) -> usize {
    if is_exhaustive() { count } else { count / 50 }
}

/// Increments the counter `post` of the bucket `likes` by 1, `count` times.
async fn increment(site: &Site, count: usize) {
    let clients: Vec<_> = site.running().into_iter().map(|index| site.kv(index)).collect();
    let increment = |number: usize| {
        let request = v1::UpdateRequest {
            bucket: "likes".into(),
            key: "post".into(),
            operation: Some(Operation::Increment(1)),
            ..v1::UpdateRequest::default()
        };
        let mut client = clients[number % clients.len()].clone();
        async move { drop(client.update(request).await.unwrap()) }
    };
    stream::iter(0..count).for_each_concurrent(8, increment).await;
}

/// Returns the value of the counter that [`increment`] changes.
async fn counter(site: &Site) -> i64 {
    match read(site, "likes", "post").await.typed.unwrap().value {
        Some(typed_value::Value::Counter(value)) => value,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_region_accepts_writes_but_serves_reads_only_after_copying_all_data() {
    let (mut eu, mut us) = tokio::join!(
        Site::start("eu", &[], spec(3, notifications_only)),
        Site::start("us", BOTH, spec(3, notifications_only))
    );
    let count = scaled(100_000);
    eu.load("key", count).await;
    let early = us.put_ok(0, put("early", "first", &Bytes::new())).await;
    let unreachable = us.wait_for("eu", State::RegionUnreachable).await;
    assert!(
        unreachable.message.contains("dynamoctl region link"),
        "{unreachable:?}"
    );
    let status = us.kv(1).get(get("early")).await.unwrap_err();
    assert!(status.message().contains("dynamoctl region link"), "{status}");
    assert_eq!(reason_of(&status), (Code::Unavailable, "NOT_READY".into()));

    let sentence = us.status(1).await.availability.unwrap().sentence;
    assert!(sentence.starts_with("no key can be read until"), "{sentence}");

    let started = Instant::now();
    link(&mut eu, &mut us, BOTH).await;
    assert_eq!(eu.read(0, "key-0").await.unwrap(), ["key-0"]);
    // The first listing that succeeds is complete.
    assert_eq!(us.keys().await.len(), count + 1);
    wait_linked(&eu, &us).await;
    println!("linked with {count} keys after {:?}", started.elapsed());
    wait_converged(&eu, &us).await;
    assert_eq!(us.pulled_records().await, count as u64);

    // A context from before the link stays valid.
    us.put_ok(2, put("early", "second", &early.context)).await;
    eu.wait_for_values("early", &["second"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_writes_in_a_new_region_do_not_mark_its_members_unreachable() {
    let us = Site::start("us", BOTH, spec(3, notifications_only)).await;
    us.put_ok(0, put("early", "first", &Bytes::new())).await;
    for key in 0..10 {
        let create = put(&format!("lease-{key}"), "holder", &Bytes::new());
        let status = put_if(&us, 0, create).await.unwrap_err();
        assert_eq!(reason_of(&status), (Code::Unavailable, "NOT_READY".into()));
        let peers = us
            .admin(0)
            .peers(PeersRequest {})
            .await
            .unwrap()
            .into_inner()
            .peers;
        assert!(
            peers.len() == 3 && peers.iter().all(|peer| peer.reachable),
            "{peers:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_reach_gets_and_watches_in_the_other_region_and_contexts_are_valid_there() {
    let (eu, us) = linked_pair(notifications_only).await;
    let mut watch = Watch::open_at(&us, 1, What::Key("cart".into())).await;
    let started = Instant::now();
    let written = eu.put_ok(0, put("cart", "milk", &Bytes::new())).await;
    watch
        .until(|watch| watch.entries.contains_key("cart"))
        .await
        .unwrap();
    us.wait_for_values("cart", &["milk"]).await;
    // Only the soak has the machine to itself.
    assert!(
        !is_exhaustive() || started.elapsed() < Duration::from_secs(2),
        "{:?}",
        started.elapsed()
    );

    us.put_ok(2, put("cart", "tea", &written.context)).await;
    eu.wait_for_values("cart", &["tea"]).await;
    wait_converged(&eu, &us).await;
    assert_eq!(
        (eu.pulled_records().await, us.pulled_records().await),
        (1, 1),
        "pulled writes are not sent back"
    );
}

/// Puts 1 KiB values in `eu` at a fixed rate, and cuts the link while the puts continue.
#[tokio::test(flavor = "multi_thread")]
async fn loss_of_a_distant_region_loses_only_its_last_seconds_of_writes() {
    let (eu, us) = linked_pair(notifications_only).await;
    for balancer in [eu.balancer(&us), us.balancer(&eu)] {
        balancer.set_shape(balancer::LinkShape {
            delay: Duration::from_millis(100),
            bytes_per_s: None,
        });
    }
    eu.put_ok(0, put("connected", "yes", &Bytes::new())).await;
    us.wait_for_values("connected", &["yes"]).await;

    let per_second = scaled(1000);
    let (clients, value) = ([0, 1, 2].map(|index| eu.kv(index)), "v".repeat(1024));
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / per_second as u32);
    let mut puts = JoinSet::new();
    for number in 0..10 * per_second {
        ticks.tick().await;
        let (request, mut client) = (
            put(&number.to_string(), &value, &Bytes::new()),
            clients[number % 3].clone(),
        );
        puts.spawn(async move {
            let key = request.key.clone();
            client.put(request).await.ok().map(|_| (key, Instant::now()))
        });
    }
    cut(&eu, &us);
    let cut_at = Instant::now();

    let mut acknowledged: Vec<_> = puts.join_all().await.into_iter().flatten().collect();
    acknowledged.retain(|(_, at)| *at <= cut_at);
    assert!(acknowledged.len() > 5 * per_second, "{}", acknowledged.len());
    let replicated: BTreeSet<Bytes> = us.keys().await.into_iter().collect();
    let lost = acknowledged.iter().filter(|(key, _)| !replicated.contains(key));
    let ages: Vec<Duration> = lost.map(|(_, at)| cut_at - *at).collect();
    let oldest = ages.iter().max().copied().unwrap_or_default();
    println!(
        "lost {} of {} writes, the oldest {oldest:?} old",
        ages.len(),
        acknowledged.len()
    );
    assert!(oldest < Duration::from_secs(5), "{oldest:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_and_siblings_from_both_sides_of_a_cut_merge() {
    let (eu, us) = linked_pair(configure).await;
    set_policy(&eu, "likes", Conflict::Counter).await;
    for index in 0..3 {
        until("the policy reaches the other region", || async {
            let buckets = us
                .admin(index)
                .list_buckets(ListBucketsRequest::default())
                .await
                .unwrap();
            !buckets.into_inner().buckets.is_empty()
        })
        .await;
    }
    cut(&eu, &us);
    for site in [&eu, &us] {
        increment(site, 1000).await;
        site.put_ok(0, put("cart", site.name, &Bytes::new())).await;
    }
    assert!(eu.wait_for("us", State::RegionUnreachable).await.queued_keys >= 2);
    heal(&eu, &us);
    wait_converged(&eu, &us).await;
    for site in [&eu, &us] {
        assert_eq!(counter(site).await, 2000);
        assert_eq!(site.read(1, "cart").await.unwrap(), ["eu", "us"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_conditional_writes_in_two_regions_become_siblings() {
    let (eu, us) = linked_pair(notifications_only).await;
    cut(&eu, &us);
    // Equal revisions in the first round, and a higher revision in `eu` after that.
    let create = |value| put_with_op_id("", "lease", value, &Bytes::new());
    let first = expect_written(put_if(&eu, 0, create("eu-1")).await.unwrap());
    expect_written(put_if(&us, 0, create("us-1")).await.unwrap());
    expect_written(
        put_if(&eu, 0, put_with_op_id("", "lease", "eu-2", &first.context))
            .await
            .unwrap(),
    );
    heal(&eu, &us);
    wait_converged(&eu, &us).await;
    for site in [&eu, &us] {
        let current = expect_rejected(put_if(site, 1, create("late")).await.unwrap());
        assert_eq!(values(&current), ["eu-2", "us-1"]);
    }

    let context = read(&eu, "", "lease").await.context;
    expect_written(
        put_if(&us, 2, put_with_op_id("", "lease", "us-2", &context))
            .await
            .unwrap(),
    );
    eu.wait_for_values("lease", &["us-2"]).await;
    expect_rejected(
        put_if(&eu, 0, put_with_op_id("", "lease", "stale", &context))
            .await
            .unwrap(),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn region_scales_and_rebuilds_a_disk_while_the_other_is_down() {
    let (mut eu, mut us) = tokio::join!(
        Site::start("eu", BOTH, spec(3, configure)),
        Site::start("us", BOTH, spec(5, configure).with_ring_size(3))
    );
    link(&mut eu, &mut us, BOTH).await;
    us.load("before", 100).await;
    until("eu has the data", || async { eu.keys().await.len() == 100 }).await;
    eu.balancer(&us).cut();
    eu.load("unsent", 100).await;
    eu.stop_all().await;

    let all = [0, 1, 2, 3, 4];
    let epoch = us.commit(0, &us.target(&all)).await;
    us.load("scaling", 300).await;
    us.wait_for_ring(epoch, &all).await;
    us.stop_node(4).await;
    us.replace_volume(4, tempfile::tempdir().unwrap());
    us.start_node(4).await;
    us.join(4).await;
    us.load("rebuilding", 300).await;
    us.wait_for_ring(epoch, &all).await;

    eu.start_all().await;
    us.route_to(&eu).await;
    eu.route_to(&us).await;
    eu.balancer(&us).heal();
    wait_linked(&eu, &us).await;
    wait_converged(&eu, &us).await;
    assert_eq!((eu.keys().await.len(), us.keys().await.len()), (800, 800));
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_deleted_during_a_cut_never_return_and_a_rolled_back_region_is_rejected() {
    let (mut eu, mut us) = linked_pair(configure).await;
    let count = scaled(10_000);
    eu.load("key", count).await;
    wait_converged(&eu, &us).await;
    us.stop_all().await;
    let snapshots = [0, 1, 2].map(|index| us.snapshot(index));
    us.start_all().await;
    eu.route_to(&us).await;
    wait_linked(&eu, &us).await;

    cut(&eu, &us);
    eu.delete("key", count).await;
    eu.wait_graces(3).await;
    assert_eq!(
        eu.metric_sum("dynamo_gc_removed_total", "").await,
        0,
        "us has not consented"
    );
    assert_eq!(eu.metric_sum("dynamo_gc_backlog_records", "").await, count as u64);
    heal(&eu, &us);
    for site in [&eu, &us] {
        wait_collected(site, "key", count).await;
    }

    us.stop_all().await;
    for (index, snapshot) in snapshots.into_iter().enumerate() {
        us.replace_volume(index, snapshot);
    }
    us.start_all().await;
    eu.route_to(&us).await;
    us.put_ok(0, put("key-0", "again", &Bytes::new())).await;
    eu.wait_for("us", State::RolledBack).await;
    us.wait_for("eu", State::RolledBack).await;
    // The counter of `us` does not catch up.
    eu.wait_graces(2).await;
    eu.wait_for("us", State::RolledBack).await;
    assert_eq!((eu.keys().await.len(), us.keys().await.len()), (0, count));
}

#[tokio::test(flavor = "multi_thread")]
async fn third_region_relays_around_a_cut_and_each_value_is_pulled_once() {
    const ALL: &[&str] = &["ap", "eu", "us"];
    let start = |name| Site::start(name, ALL, spec(3, configure));
    let (mut ap, mut eu, mut us) = tokio::join!(start("ap"), start("eu"), start("us"));
    ap.route_to(&us).await;
    us.route_to(&ap).await;
    link(&mut ap, &mut eu, ALL).await;
    link(&mut eu, &mut us, ALL).await;
    for (first, second) in [(&ap, &eu), (&eu, &us), (&ap, &us)] {
        wait_linked(first, second).await;
    }
    cut(&eu, &ap);
    // Anti-entropy and a notification may race for the same record, so only notifications reach `us`.
    for index in 0..3 {
        us.pause(index, "exchange", true).await;
    }
    eu.load("key", 200).await;
    wait_converged(&eu, &ap).await;
    wait_converged(&eu, &us).await;
    until("the queued notifications are old", || async {
        eu.wait_for("ap", State::RegionUnreachable).await.outgoing_lag_ms > 5000
    })
    .await;
    heal(&eu, &ap);
    until("the queued notifications are delivered", || async {
        eu.wait_for("ap", State::Linked).await.queued_keys == 0
    })
    .await;
    let pulled = (
        ap.pulled_records().await,
        eu.pulled_records().await,
        us.pulled_records().await,
    );
    assert_eq!(pulled, (200, 0, 200));
}
