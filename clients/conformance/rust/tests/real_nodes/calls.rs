//! The client calls whose result depends on the nodes: expiry, CRDT handles, bulk writes and bursts.

use std::time::Duration;

use dynamo_client::{
    Conflict, Context, MapUpdate, MapValue, Quorums, ReadOptions, Replicas, ResolveOptions, WriteOptions,
};
use futures::{TryStreamExt as _, future::join_all};

use crate::{Cluster, expiry};

const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

#[tokio::test(flavor = "multi_thread")]
async fn updates_keep_the_expiry_unless_they_restart_it() {
    let cluster = Cluster::start().await;
    let initial = |ttl| ResolveOptions {
        initial_ttl: Some(ttl),
        ..ResolveOptions::default()
    };
    for (name, conflict) in [("carts", Conflict::Siblings), ("cache", Conflict::LastWriteWins)] {
        let bucket = cluster.bucket(name, conflict).await;
        bucket.resolve_with("key", &initial(HOUR), |_| "a").await.unwrap();
        let first = expiry(&bucket, "key").await.unwrap();
        bucket.resolve_with("key", &initial(DAY), |_| "b").await.unwrap();
        let found = bucket.resolve_and_find("key", |_| "c").await.unwrap();
        bucket
            .touch_with("key", &found, &WriteOptions::default())
            .await
            .unwrap();
        assert_eq!(expiry(&bucket, "key").await, Some(first), "{name}");
        let restart = ResolveOptions {
            ttl: Some(DAY),
            ..ResolveOptions::default()
        };
        bucket.resolve_with("key", &restart, |_| "d").await.unwrap();
        assert!(expiry(&bucket, "key").await.unwrap() > first, "{name}");
    }

    let limits = cluster.bucket("limits", Conflict::Counter).await;
    limits.counter("key").initial_ttl(HOUR).add(1).await.unwrap();
    let first = expiry(&limits, "key").await.unwrap();
    limits.counter("key").initial_ttl(DAY).add(1).await.unwrap();
    limits.counter("key").add(1).await.unwrap();
    assert_eq!(expiry(&limits, "key").await, Some(first));
    limits.counter("key").ttl(DAY).add(1).await.unwrap();
    assert!(expiry(&limits, "key").await.unwrap() > first);
    limits
        .update("limits", "key")
        .until(0)
        .increment(1)
        .await
        .unwrap();
    assert_eq!(expiry(&limits, "key").await, None);

    // A different TTL is not an error, and the bucket keeps its own.
    limits.ensure_bucket(Conflict::Counter, Some(HOUR)).await.unwrap();
    limits.counter("other").add(1).await.unwrap();
    assert_eq!(expiry(&limits, "other").await, None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn get_and_touch_writes_only_beyond_its_tolerance() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let options = WriteOptions {
        ttl: Some(HOUR),
        ..WriteOptions::default()
    };
    client.put("key", "old", &Context::none()).await.unwrap();
    client.overwrite("key", "alice", &options).await.unwrap();
    let first = expiry(client, "key").await.unwrap();
    for (ttl, should_renew) in [(HOUR, false), (DAY, true)] {
        let found = client
            .get_and_touch_with_tolerance("key", ttl, 0.5)
            .await
            .unwrap();
        assert_eq!(found.single().unwrap(), "alice");
        assert_eq!(expiry(client, "key").await.unwrap() > first, should_renew);
    }
    client.delete_many(["key"]).await.unwrap();
    let found = client
        .get_and_touch_with_tolerance("key", DAY, 0.5)
        .await
        .unwrap();
    assert!(found.is_absent());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn handles_write_read_and_remove_every_data_type() {
    let cluster = Cluster::start().await;
    let switches = cluster.bucket("switches", Conflict::Flag).await;
    switches.flag("key").disable().await.unwrap();
    switches.flag("key").enable().await.unwrap();
    assert!(switches.flag("key").get().await.unwrap());
    switches.flag("key").disable().await.unwrap();
    assert!(!switches.flag("key").get().await.unwrap());

    let names = cluster.bucket("names", Conflict::Register).await;
    assert_eq!(names.register("key").get().await.unwrap(), None);
    names.register("key").set("alice").await.unwrap();
    assert_eq!(names.register("key").get().await.unwrap().unwrap(), "alice");
    let error = names.counter("key").get().await.unwrap_err();
    assert!(
        error.to_string().contains("holds a register, not a counter"),
        "{error}"
    );

    let tags = cluster.bucket("tags", Conflict::Set).await;
    tags.set("key").add(["a", "b"]).await.unwrap();
    tags.set("key").remove(["a"]).await.unwrap();
    assert_eq!(tags.set("key").members().await.unwrap(), ["b"]);

    let baskets = cluster.bucket("baskets", Conflict::Map).await;
    let changes = MapUpdate::new()
        .remove("absent")
        .increment("milk", 2)
        .register("milk", "whole")
        .add_members("tags", ["a", "b"]);
    baskets.map("key").update(changes).await.unwrap();
    let changes = MapUpdate::new().remove_members("tags", ["a"]).flag("gift", true);
    baskets.map("key").update(changes).await.unwrap();
    for _ in 0..2 {
        baskets
            .map("key")
            .op_id([7; 16])
            .increment("milk", 1)
            .await
            .unwrap();
    }
    let mut expected = MapValue::default();
    expected.sets.insert("tags".into(), vec!["b".into()]);
    expected.flags.insert("gift".into(), true);
    let without_milk = expected.clone();
    expected.counters.insert("milk".into(), 3);
    expected.registers.insert("milk".into(), "whole".into());
    assert_eq!(baskets.map("key").get().await.unwrap(), expected);
    baskets.map("key").remove("milk").await.unwrap();
    assert_eq!(baskets.map("key").get().await.unwrap(), without_milk);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn put_many_replaces_values_and_delete_many_removes_them() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let keys: Vec<String> = (0..250).map(|index| format!("key-{index}")).collect();
    // Together, the old values exceed the size of one BatchGet response.
    let large = keys[..24].iter().map(|key| (key, vec![7_u8; 256 << 10]));
    client.put_many(large, None).await.unwrap();
    let duplicate = [(&keys[0], "overridden".to_owned())];
    let items = duplicate
        .into_iter()
        .chain(keys.iter().map(|key| (key, key.clone())));
    client.put_many(items, Some(HOUR)).await.unwrap();
    for (key, found) in keys
        .iter()
        .zip(client.batch_find(&keys, &ReadOptions::default()).await)
    {
        let found = found.unwrap();
        assert_eq!(found.single().unwrap(), key.as_bytes());
        assert!(found.versions[0].expires_at_ms.is_some());
    }
    let to_delete = keys[1..].iter().map(String::as_str).chain(["absent"]);
    client.delete_many(to_delete).await.unwrap();
    let remaining: Vec<_> = client.list_keys("").try_collect().await.unwrap();
    assert_eq!(remaining, ["key-0"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_of_5000_puts_succeeds() {
    let cluster = Cluster::start().await;
    let context = Context::none();
    let puts = (0..5000).map(|index| cluster.client.put(format!("key-{index}"), "value", &context));
    for result in join_all(puts).await {
        result.unwrap();
    }
    let keys: Vec<_> = cluster.client.list_keys("").try_collect().await.unwrap();
    assert_eq!(keys.len(), 5000);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ping_needs_the_read_quorum_of_its_client() {
    let mut cluster = Cluster::start().await;
    let all_replicas = cluster.client.with_quorums(Quorums {
        r: Some(Replicas::All),
        ..Quorums::default()
    });
    all_replicas.ping().await.unwrap();
    let member = cluster.ring.nodes()[2].member().to_owned();
    cluster.ring.kill(&member).await.unwrap();
    cluster.client.ping().await.unwrap();
    assert_eq!(all_replicas.ping().await.unwrap_err().reason(), "QUORUM_NOT_MET");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn denial_is_final_only_with_freshly_read_credentials() {
    let _exclusive = dynamo_test_cluster::lock_exclusive().await;
    let ring = dynamo_test_cluster::ProcessCluster::start_with(1, 1, |settings| settings.tls = true).await;
    for call in ["get", "batch", "watch"] {
        let directory = ring.scratch_dir().join(call);
        std::fs::create_dir(&directory).unwrap();
        let copy =
            |name| std::fs::copy(ring.credentials().unwrap().join(name), directory.join(name)).unwrap();
        copy("ca.crt");
        let timeout = dynamo_test_support::deadline();
        let builder = dynamo_client::Client::builder()
            .endpoints(ring.endpoints())
            .credentials(&directory);
        // This interval also applies to the periodic reload of the credentials.
        let builder = builder.probe_interval(Duration::from_hours(1));
        let client = builder
            .deadline(timeout)
            .attempt_timeout(timeout / 4)
            .build()
            .unwrap();
        let read = async || match call {
            "get" => client.find("a").await,
            "batch" => client.batch_find(["a"], &ReadOptions::default()).await.remove(0),
            _ => client.watch("a").next().await.unwrap(),
        };
        assert_eq!(read().await.unwrap_err().reason(), "NO_IDENTITY", "{call}");
        copy("tls.crt");
        copy("tls.key");
        assert!(read().await.unwrap().is_absent(), "{call}");
    }
}
