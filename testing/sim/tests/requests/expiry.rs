//! Expiry at replicas that have missed a write.

use dynamo_proto::{
    admin::{Bucket, SetBucketRequest, bucket::Conflict},
    v1::{GetRequest, PutIfRequest, PutRequest, UpdateRequest, update_request::Operation},
};
use dynamo_sim::host::{
    self,
    net::LinkFault::{Cut, Slow},
};

use super::{
    harness::{ClusterOptions, World, add_link_fault, count, get, id, put, remove_link_fault, run, values},
    upgrades,
};

const WITHOUT_REPAIR: ClusterOptions = ClusterOptions {
    nodes: 3,
    configure: |config| {
        config.hints.bytes_max = 0;
        config.background.exchange_interval_ms = 3_600_000;
    },
};

/// One primary is enough to return a value with R = 1, but not to report that the key is absent. The get
/// returns the value as of its start.
#[test]
fn value_that_expires_during_a_get_does_not_hide_a_sibling() {
    let options = ClusterOptions {
        nodes: 4,
        ..WITHOUT_REPAIR
    };
    run(options, 1, |cluster| async move {
        let key = cluster.find_key(|nodes| !nodes.contains(&3)).await;
        cluster.wait_settled().await;
        let expiring = PutRequest {
            ttl_ms: 20_000,
            ..put(&key, "old", 3)
        };
        let expires_ms = host::now_ms() + expiring.ttl_ms;
        cluster.kv(0).put(expiring).await.unwrap();
        cluster.kill(0);
        cluster.kv(1).put(put(&key, "new", 2)).await.unwrap();
        cluster.start(0);
        cluster.wait_healthy().await;

        host::sleep(expires_ms - 50 - host::now_ms()).await;
        for (node, latency_ms) in [(0, 60), (1, 120), (2, 120)] {
            add_link_fault(id(3), id(node), Slow(latency_ms));
        }
        let request = GetRequest {
            r: count(1),
            ..get(&key)
        };
        let response = cluster.kv(3).get(request).await.unwrap();
        assert_eq!(values(response.get_ref()), ["old"]);
    });
}

#[test]
fn update_at_a_replica_that_missed_a_renewal_keeps_the_value() {
    run(WITHOUT_REPAIR, 1, |cluster| async move {
        let send = async |node: usize, request: &str| {
            let response = cluster.http(node, 7700, request).await;
            assert!(response.starts_with("HTTP/1.1 20"), "{request}: {response}");
            response
        };
        send(1, "PUT /v1/visits?conflict=counter").await;
        cluster.wait_settled().await;
        send(1, "POST /v1/visits/home?add=1000&ttl=15s&w=all").await;
        cluster.kill(2);
        send(1, "POST /v1/visits/home?add=10&ttl=1h").await;
        send(1, "POST /v1/visits/shop?add=100&ttl=2m").await;
        host::sleep(20_000).await;
        cluster.start(2);
        cluster.wait_settled().await;

        send(2, "POST /v1/visits/home?add=1&ttl=1h").await;
        let found = send(1, "GET /v1/visits/home?r=all").await;
        assert!(found.lines().any(|line| line == "1011"), "{found}");

        // This update renews the concurrent one that the replica has missed.
        send(2, "POST /v1/visits/shop?add=10&ttl=1h").await;
        host::sleep(100_000).await;
        let found = send(1, "GET /v1/visits/shop?r=all").await;
        assert!(found.lines().any(|line| line == "110"), "{found}");
    });
}

#[test]
fn update_of_an_expired_copy_in_a_cut_off_zone_keeps_the_renewed_contents() {
    let mut world = World::new(ClusterOptions::new(6), 1);
    world.client("user", async |cluster| {
        let send = async |node: usize, request: String| {
            let response = cluster.http(node, 7700, &request).await;
            assert!(response.starts_with("HTTP/1.1 20"), "{request}: {response}");
            response.lines().last().unwrap().to_owned()
        };
        (0..6).for_each(|node| cluster.set_zone(node, format!("zone-{}", node % 3)));
        cluster.bootstrap().await;
        send(0, "PUT /v1/visits?conflict=counter".into()).await;
        send(0, "PUT /v1/carts?conflict=set".into()).await;
        cluster.wait_settled().await;
        let update = async |node: usize, amount: u32, item: &str, ttl: &str| {
            for key in 0..6 {
                send(node, format!("POST /v1/visits/{key}?add={amount}&ttl={ttl}")).await;
                send(node, format!("POST /v1/carts/{key}?add={item}&ttl={ttl}")).await;
            }
        };
        // The cut-off zone coordinates the first write, so that its actor has contents in both values.
        update(2, 1000, "milk", "20s").await;
        let links = || {
            [2, 5]
                .into_iter()
                .flat_map(|node| [0, 1, 3, 4].map(|other| (id(node), id(other))))
        };
        links().for_each(|(node, other)| add_link_fault(node, other, Cut));
        host::sleep(8000).await;
        update(0, 10, "eggs", "1h").await;
        // Long enough for the replicas to drop the bytes of an expired plain value.
        host::sleep(150_000).await;
        update(2, 1, "tea", "1h").await;
        links().for_each(|(node, other)| remove_link_fault(node, other, Cut));
        cluster.wait_settled().await;
        for key in 0..6 {
            assert_eq!(send(0, format!("GET /v1/visits/{key}?r=all")).await, "1011");
            assert_eq!(
                send(0, format!("GET /v1/carts/{key}?r=all")).await,
                r#"["eggs","milk","tea"]"#
            );
        }
    });
    world.run();
}

#[test]
fn update_at_a_replica_that_missed_the_value_keeps_the_expiry() {
    run(WITHOUT_REPAIR, 1, |cluster| async move {
        let send = async |node: usize, request: &str| cluster.http(node, 7700, request).await;
        send(1, "PUT /v1/carts?conflict=set").await;
        cluster.wait_settled().await;
        cluster.kill(2);
        send(1, "POST /v1/carts/alice?add=milk&ttl=1m").await;
        host::sleep(5000).await;
        cluster.start(2);
        cluster.wait_healthy().await;
        let added = send(2, "POST /v1/carts/alice?add=eggs").await;
        assert!(added.contains(r#"["eggs","milk"]"#), "{added}");
        host::sleep(60_000).await;
        let found = send(1, "GET /v1/carts/alice?r=all").await;
        assert!(found.starts_with("HTTP/1.1 404"), "{found}");
    });
}

#[test]
fn keeping_the_expiry_of_an_expired_value_starts_the_ttl_of_the_bucket() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        let send = async |request: String| cluster.http(0, 7700, &request).await;
        for (bucket, write) in [
            ("lww", "PUT /v1/lww/key?ttl=keep"),
            ("set", "POST /v1/set/key?add=milk"),
        ] {
            send(format!("PUT /v1/{bucket}?conflict={bucket}&ttl=5s")).await;
            for _ in 0..2 {
                send(write.into()).await;
                for status in ["HTTP/1.1 200", "HTTP/1.1 404"] {
                    let found = send(format!("GET /v1/{bucket}/key")).await;
                    assert!(found.starts_with(status), "{found}");
                    host::sleep(5100).await;
                }
            }
        }
    });
}

/// An empty value without an expiry would make the key exist permanently, and so block a lease.
#[test]
fn removal_at_a_replica_that_missed_the_value_expires_with_the_value() {
    run(WITHOUT_REPAIR, 1, |cluster| async move {
        let send = async |node: usize, request: &str| cluster.http(node, 7700, request).await;
        let policy = send(1, "PUT /v1/carts?conflict=set").await;
        assert!(policy.starts_with("HTTP/1.1 204"), "{policy}");
        cluster.wait_settled().await;
        for peer in [1, 2] {
            add_link_fault(id(0), id(peer), Cut);
        }
        let added = send(1, "POST /v1/carts/alice?add=milk&add=eggs&ttl=30s").await;
        assert!(added.starts_with("HTTP/1.1 200"), "{added}");
        // The write to node 0 times out.
        host::sleep(10_000).await;
        for peer in [1, 2] {
            remove_link_fault(id(0), id(peer), Cut);
        }
        cluster.wait_healthy().await;

        let removed = send(0, "POST /v1/carts/alice?remove=milk").await;
        assert!(removed.starts_with("HTTP/1.1 200"), "{removed}");
        let before_expiry = send(1, "GET /v1/carts/alice?r=all").await;
        assert!(before_expiry.contains(r#"["eggs"]"#), "{before_expiry}");
        host::sleep(21_000).await;
        let after_expiry = send(1, "GET /v1/carts/alice?r=all").await;
        assert!(after_expiry.starts_with("HTTP/1.1 404"), "{after_expiry}");
    });
}

/// One of the nodes is not a primary, and forwards the removal after its read. The value expires in between.
#[test]
fn removal_that_overlaps_the_expiry_leaves_no_value() {
    run(ClusterOptions::new(4), 1, |cluster| async move {
        let send = async |node: usize, request: &str| cluster.http(node, 7700, request).await;
        let policy = send(0, "PUT /v1/carts?conflict=set").await;
        assert!(policy.starts_with("HTTP/1.1 204"), "{policy}");
        cluster.wait_settled().await;
        for node in 0..4 {
            (0..node).for_each(|peer| add_link_fault(id(node), id(peer), Slow(40)));
        }
        for node in 0..4 {
            for delay_ms in (800..1000).step_by(25) {
                let removal_ms = host::now_ms() + delay_ms;
                let added = send(node, "POST /v1/carts/alice?add=milk&ttl=1s").await;
                assert!(added.starts_with("HTTP/1.1 200"), "{added}");
                host::sleep(removal_ms - host::now_ms()).await;
                let removed = send(node, "POST /v1/carts/alice?remove=milk").await;
                assert!(removed.starts_with("HTTP/1.1 20"), "{removed}");
                host::sleep(400).await;
                let found = send(node, "GET /v1/carts/alice?r=all").await;
                assert!(
                    found.starts_with("HTTP/1.1 404"),
                    "node {node}, {delay_ms} ms: {found}"
                );
            }
        }
    });
}

#[test]
fn values_in_use_stop_expiring_when_their_bucket_loses_its_ttl() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        let set_ttl = async |ttl_ms: u64| {
            for (name, conflict) in [("default", Conflict::Lww), ("carts", Conflict::Set)] {
                let bucket = Some(Bucket {
                    name: name.into(),
                    conflict: conflict.into(),
                    ttl_ms,
                    ..Bucket::default()
                });
                let request = SetBucketRequest { bucket, limits: None };
                let stored = cluster.admin(0).set_bucket(request).await.unwrap().into_inner();
                assert_eq!(stored.bucket.unwrap().ttl_ms, ttl_ms);
            }
        };
        // Creates values that expire in 30 s, updates them after the `changes`, and returns which outlive that.
        let outlive_expiry = async |key: &str, changes: &[u64]| {
            let (add, conditional_key) = (format!("POST /v1/carts/{key}?add=milk"), format!("{key}-if"));
            cluster.http(1, 7700, &format!("{add}&ttl=30s")).await;
            let (default_expires_at_ms, mut updates) = (host::now_ms() + 30_000, Vec::new());
            for key in [key, &conditional_key] {
                let create = PutRequest {
                    ttl_ms: 30_000,
                    ..put(key, "old", 3)
                };
                let context = cluster.kv(2).put(create).await.unwrap().into_inner().context;
                updates.push(PutRequest {
                    context,
                    default_expires_at_ms,
                    ..put(key, "new", 2)
                });
            }
            for ttl_ms in changes {
                set_ttl(*ttl_ms).await;
            }
            cluster.http(1, 7700, &add).await;
            cluster
                .kv(2)
                .put_if(PutIfRequest { put: updates.pop() })
                .await
                .unwrap();
            // A client that merges siblings passes the expiry of its first read again.
            let update = updates.remove(0);
            let context = cluster
                .kv(2)
                .put(update.clone())
                .await
                .unwrap()
                .into_inner()
                .context;
            cluster.kv(2).put(PutRequest { context, ..update }).await.unwrap();
            host::sleep(31_000).await;
            let cart = cluster.http(1, 7700, &format!("GET /v1/carts/{key}")).await;
            let exists = async |key: &str| cluster.kv(0).get(get(key)).await.is_ok();
            [
                cart.starts_with("HTTP/1.1 200"),
                exists(key).await,
                exists(&conditional_key).await,
            ]
        };
        // Before and after the upgrade to marked expiries is finished.
        for (first, second) in [("a", "b"), ("c", "d")] {
            set_ttl(30_000).await;
            assert_eq!(outlive_expiry(first, &[1000, 0, 0]).await, [true; 3], "{first}");
            set_ttl(3_600_000).await;
            set_ttl(0).await;
            assert_eq!(outlive_expiry(second, &[0]).await, [false; 3], "{second}");
            upgrades::finish(&cluster, false).await.unwrap();
        }
    });
}

#[test]
fn removal_of_a_ttl_includes_the_writes_of_members_that_were_cut_off() {
    for restarts in [false, true] {
        run(ClusterOptions::new(6), 1, move |cluster| async move {
            upgrades::finish(&cluster, false).await.unwrap();
            let set_ttl = async |name: &str, ttl_ms: u64| {
                let bucket = Some(Bucket {
                    name: name.into(),
                    conflict: Conflict::Set.into(),
                    ttl_ms,
                    ..Bucket::default()
                });
                let request = SetBucketRequest { bucket, limits: None };
                cluster.admin(0).set_bucket(request).await.unwrap();
            };
            let send = async |node: usize, request: &str| {
                let response = cluster.http(node, 7700, request).await;
                response.starts_with("HTTP/1.1 2")
            };
            let (zone, others) = ([4, 5], [0, 1, 2, 3]);
            let links = || {
                zone.iter()
                    .flat_map(|node| others.iter().map(|other| (id(*node), id(*other))))
            };
            for name in ["carts", "idle"] {
                set_ttl(name, 90_000).await;
            }
            assert!(send(0, "POST /v1/carts/old?add=tea&w=3").await);
            links().for_each(|(node, other)| add_link_fault(node, other, Cut));
            for name in ["carts", "idle"] {
                set_ttl(name, 0).await;
            }
            host::sleep(10_000).await;
            for name in ["carts", "idle"] {
                assert!(send(0, &format!("POST /v1/{name}/bob?add=tea&ttl=90s")).await);
            }
            for key in ["alice", "old", "new"] {
                assert!(send(5, &format!("POST /v1/carts/{key}?add=milk")).await);
            }
            // These keys are updated on both sides, and never again.
            for key in ["old", "new"] {
                assert!(send(0, &format!("POST /v1/carts/{key}?add=tea")).await);
            }
            host::sleep(12_000).await;
            if restarts {
                for node in zone {
                    cluster.kill(node);
                    cluster.start(node);
                }
            }
            links().for_each(|(node, other)| remove_link_fault(node, other, Cut));
            cluster.wait_healthy().await;
            host::sleep(20_000).await;

            assert!(send(0, "POST /v1/carts/alice?add=tea").await);
            for name in ["carts", "idle"] {
                assert!(send(0, &format!("POST /v1/{name}/bob?add=milk")).await);
            }
            host::sleep(90_000).await;
            for key in ["alice", "old", "new"] {
                let cart = cluster.http(0, 7700, &format!("GET /v1/carts/{key}")).await;
                assert!(cart.contains(r#"["milk","tea"]"#), "{key}: {cart}");
                assert!(!cart.to_lowercase().contains("expires"), "{key}: {cart}");
            }
            for name in ["carts", "idle"] {
                let cart = cluster.http(0, 7700, &format!("GET /v1/{name}/bob")).await;
                assert!(
                    cart.starts_with("HTTP/1.1 404"),
                    "the value in {name} has lost its own TTL: {cart}"
                );
            }
        });
    }
}

/// Without the stored value, the update would create the counter, whose initial TTL would then be its own.
#[test]
fn initial_ttl_at_a_replica_that_missed_the_value_keeps_a_removed_ttl_removable() {
    run(WITHOUT_REPAIR, 1, |cluster| async move {
        upgrades::finish(&cluster, false).await.unwrap();
        let set_ttl = async |ttl_ms: u64| {
            let bucket = Some(Bucket {
                name: "visits".into(),
                conflict: Conflict::Counter.into(),
                ttl_ms,
                ..Bucket::default()
            });
            let request = SetBucketRequest { bucket, limits: None };
            cluster.admin(1).set_bucket(request).await.unwrap();
        };
        let increment = |initial_ttl_ms: u64| UpdateRequest {
            bucket: "visits".into(),
            key: "home".into(),
            operation: Some(Operation::Increment(1)),
            initial_ttl_ms,
            keep_expiry: true,
            return_value: true,
            ..UpdateRequest::default()
        };
        set_ttl(3_600_000).await;
        cluster.wait_settled().await;
        cluster.kill(2);
        cluster.kv(1).update(increment(0)).await.unwrap();
        set_ttl(0).await;
        cluster.start(2);
        cluster.wait_settled().await;

        let kept = cluster.kv(2).update(increment(60_000)).await.unwrap();
        let expires_in_ms = kept.get_ref().expires_in_ms;
        assert!(expires_in_ms > 3_000_000, "{expires_in_ms}");
        cluster.kv(1).update(increment(0)).await.unwrap();
        let found = cluster.http(1, 7700, "GET /v1/visits/home?r=all").await;
        assert!(found.lines().any(|line| line == "3"), "{found}");
        assert!(!found.to_lowercase().contains("expires"), "{found}");
    });
}

/// A refund just after the end of a rate limiter's window creates the counter without an expiry.
#[test]
fn window_starts_in_a_counter_that_has_no_expiry() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        upgrades::finish(&cluster, false).await.unwrap();
        // The second bucket's TTL is removed, so its updates store an infinite expiry.
        for (bucket, ttl_removed_ms) in [("limits", 0), ("removed", u64::MAX)] {
            let policy = Some(Bucket {
                name: bucket.into(),
                conflict: Conflict::Counter.into(),
                ttl_removed_ms,
                ..Bucket::default()
            });
            let request = SetBucketRequest {
                bucket: policy,
                limits: None,
            };
            cluster.admin(0).set_bucket(request).await.unwrap();
            let expires_in_ms = async |initial_ttl_ms: u64, must_expire: bool| {
                let request = UpdateRequest {
                    bucket: bucket.into(),
                    key: "alice".into(),
                    operation: Some(Operation::Increment(1)),
                    initial_ttl_ms,
                    must_expire,
                    keep_expiry: true,
                    return_value: true,
                    ..UpdateRequest::default()
                };
                cluster
                    .kv(0)
                    .update(request)
                    .await
                    .unwrap()
                    .get_ref()
                    .expires_in_ms
            };
            assert_eq!(expires_in_ms(0, false).await, 0, "{bucket}");
            assert_eq!(expires_in_ms(60_000, false).await, 0, "{bucket}");
            for expected_s in [60, 40] {
                let remaining_ms = expires_in_ms(60_000, true).await;
                assert_eq!(remaining_ms.div_ceil(1000), expected_s, "{bucket}");
                host::sleep(20_000).await;
            }
        }
    });
}
