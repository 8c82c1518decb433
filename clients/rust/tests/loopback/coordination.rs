//! Client-coordinated reads, and the routing of the writes that follow them. Paper: §5, §6.4.

use std::time::Duration;

use crate::support::{self, Action, Cluster, SeenRequest as Request, eventually, rules, status};
use bytes::Bytes;
use dynamo_client::{Builder, Client, Context, Coordination, Error, ReadOptions, Replicas};
use dynamo_core::{
    types::{ClusterId, KeyHash},
    version::{self, Actor, Content, Dot, KeyState, Seen, Sibling, Stamp},
};
use dynamo_proto::v1;
use tonic::Code;

const ALL: ReadOptions = ReadOptions {
    r: Some(Replicas::All),
    pr: None,
    deadline: None,
};

fn builder(cluster: &Cluster) -> Builder {
    crate::clock::simulate();
    Client::builder()
        .endpoints(cluster.addresses())
        .coordination(Coordination::Client)
        .attempt_timeout(Duration::from_secs(20))
        .deadline(Duration::from_mins(1))
}

/// A client that knows the rules of the default bucket, so that its next reads need no other request.
async fn client(cluster: &Cluster) -> Client {
    let client = builder(cluster).connect().await.unwrap();
    assert!(client.get("unrelated").await.unwrap_err().is_not_found());
    client
}

/// Returns the state after one blind write at the given node.
fn write(node: u64, value: &str) -> KeyState {
    sibling(
        node,
        Content::Value(Bytes::copy_from_slice(value.as_bytes())),
        None,
    )
}

fn sibling(node: u64, content: Content, expires_at_ms: Option<u64>) -> KeyState {
    let actor = Actor {
        incarnation: node,
        epoch: 1,
    };
    let sibling = Sibling {
        stamp: Stamp::from_ms(1_700_000_000_000 + node),
        expires_at_ms,
        op_id: None,
        content,
        has_own_expiry: false,
    };
    KeyState::from_write(&Seen::new(), Dot { actor, counter: 1 }, sibling)
}

fn merged(states: &[&KeyState]) -> KeyState {
    let mut merged = states[0].clone();
    for state in &states[1..] {
        merged.merge(state);
    }
    merged
}

/// Gives every primary of the key this state.
fn set_on_primaries(cluster: &Cluster, key: &str, state: &KeyState) {
    for node in cluster.primaries(key) {
        cluster.nodes[node].set_replica(key, state);
    }
}

fn values(found: &dynamo_client::Found) -> Vec<String> {
    let mut values: Vec<_> = found
        .values()
        .map(|value| String::from_utf8_lossy(value).into_owned())
        .collect();
    values.sort();
    values
}

/// Returns how often all nodes together have received this request.
fn count_requests(cluster: &Cluster, request: &Request) -> usize {
    let all = cluster.nodes.iter().flat_map(support::FakeNode::seen);
    all.filter(|seen| seen == request).count()
}

/// Returns the number of gets of this key that nodes coordinated.
fn count_handed_over(cluster: &Cluster, key: &str) -> usize {
    count_requests(cluster, &Request::Get(key.to_owned()))
}

#[tokio::test]
async fn client_merges_replicas_and_returns_the_same_context_as_a_node() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    let (first, second) = (write(1, "potato"), write(2, "onion"));
    let both = merged(&[&first, &second]);
    cluster.nodes[0].set_replica("cart", &first);
    cluster.nodes[1].set_replica("cart", &second);
    cluster.nodes[2].set_replica("cart", &both);
    let found = client.get_with("cart", &ALL).await.unwrap();
    assert_eq!(values(&found), ["onion", "potato"]);
    let context = version::Context {
        seen: both.context_seen(),
    };
    let expected = context.encode(ClusterId([7; 16]), KeyHash::of("default", b"cart"));
    assert_eq!(found.context.as_bytes(), &expected);
    assert_eq!((found.info.coordinator.as_str(), found.info.hops), ("", 0));
    assert_eq!((found.info.acks, found.info.quorum), (3, [3, 3, 2, 0, 0, 0, 0]));
    assert_eq!(found.versions[0].written_at_ms, 1_700_000_000_001);
    for node in &cluster.nodes {
        let requests = node.seen().into_iter();
        assert_eq!(
            requests
                .filter(|seen| *seen == Request::ReplicaGet("cart".to_owned()))
                .count(),
            1
        );
    }
    assert_eq!(count_handed_over(&cluster, "cart"), 0);
    let stats = client.stats();
    assert_eq!((stats.coordinated, stats.handed_over), (2, 0));
}

#[tokio::test]
async fn no_request_is_forwarded_while_the_ring_is_current() {
    let cluster = Cluster::start(6).await;
    let client = client(&cluster).await;
    for index in 0..200 {
        let key = format!("key-{index}");
        set_on_primaries(&cluster, &key, &write(1, "v"));
        let found = client.get(&key).await.unwrap();
        let written = client.put(&key, "w", &Context::none()).await.unwrap();
        assert_eq!((found.info.hops, written.info.hops), (0, 0), "{key}");
    }
    let stats = client.stats();
    assert_eq!((stats.served, stats.forwarded), (200, 0), "{stats:?}");
    assert_eq!((stats.coordinated, stats.handed_over), (201, 0), "{stats:?}");
}

#[tokio::test]
async fn write_after_a_read_goes_to_the_fastest_replica() {
    let cluster = Cluster::start(6).await;
    *cluster.state.rules.lock().unwrap() = Some(rules(3, 1, 3));
    let client = client(&cluster).await;
    let key = cluster.key_at(0);
    set_on_primaries(&cluster, &key, &write(1, "v"));
    let [first, second, third] = cluster.primaries(&key)[..] else {
        panic!("three primaries")
    };
    for unresponsive in [first, second] {
        cluster.nodes[unresponsive].script_replica([Action::Hang]);
    }
    let found = client.get(&key).await.unwrap();
    assert_eq!(found.info.fastest, format!("n{third}"));
    let written = client.put(&key, "w", &found.context).await;
    // The mock node cannot parse real contexts; only the recipient matters here.
    assert!(written.is_err());
    assert!(
        cluster.nodes[third]
            .seen()
            .iter()
            .any(|seen| matches!(seen, Request::Put { .. }))
    );
    let written = client.put(&key, "w", &Context::none()).await.unwrap();
    assert_eq!(written.info.coordinator, format!("n{third}"));
    // Keys that were not read go to their first primary.
    let other = cluster.key_at(1);
    let written = client.put(&other, "w", &Context::none()).await.unwrap();
    assert_eq!(written.info.coordinator, "n1");
    let stats = client.stats();
    assert_eq!(
        (stats.writes_after_read, stats.writes_at_fastest),
        (1, 1),
        "{stats:?}"
    );
}

#[tokio::test]
async fn coordinator_reports_the_fastest_replica() {
    let cluster = Cluster::start(6).await;
    let builder = builder(&cluster).coordination(Coordination::Server);
    let client = builder.connect().await.unwrap();
    let key = cluster.key_at(2);
    let second = cluster.primaries(&key)[1];
    client.put(&key, "v", &Context::none()).await.unwrap();
    *cluster.state.fastest.lock().unwrap() = format!("n{second}");
    let found = client.get(&key).await.unwrap();
    assert_eq!(found.info.coordinator, "n2");
    let written = client.put(&key, "w", &found.context).await.unwrap();
    assert_eq!(written.info.coordinator, format!("n{second}"));
    // A member that is no longer a primary is not preferred.
    let non_primary = (0..6)
        .find(|node| !cluster.primaries(&key).contains(node))
        .unwrap();
    *cluster.state.fastest.lock().unwrap() = format!("n{non_primary}");
    client.get(&key).await.unwrap();
    let written = client.put(&key, "x", &written.context).await.unwrap();
    assert_eq!(written.info.coordinator, "n2");
}

#[tokio::test]
async fn a_suspect_replica_is_merged_but_does_not_count() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    cluster.nodes[0].set_replica("k", &write(1, "a"));
    cluster.nodes[1].set_replica("k", &write(2, "b"));
    cluster.nodes[2].set_replica("k", &write(3, "c"));
    cluster.nodes[1].suspect(true);
    let found = client.get("k").await.unwrap();
    assert!(found.info.acks == 2 && found.info.fastest != "n1", "{found:?}");
    let values = values(&found);
    assert!(
        values.contains(&"a".to_owned()) && values.contains(&"c".to_owned()),
        "{values:?}"
    );
    assert_eq!(count_handed_over(&cluster, "k"), 0);
    // With two of three replicas suspect, neither the client nor a node reaches a quorum.
    cluster.nodes[2].suspect(true);
    let short = ReadOptions {
        deadline: Some(Duration::from_millis(300)),
        ..ReadOptions::default()
    };
    for node in &cluster.nodes {
        node.script((0..40).map(|_| Action::Fail(status(Code::Unavailable, "QUORUM_NOT_MET", Vec::new()))));
    }
    let error = client.get_with("k", &short).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    assert_eq!(error.reason(), "QUORUM_NOT_MET");
    assert!(count_handed_over(&cluster, "k") > 0);
}

#[tokio::test]
async fn read_uses_a_fallback_for_an_unreachable_primary() {
    let cluster = Cluster::start(4).await;
    let key = cluster.key_at(0);
    let primaries = cluster.primaries(&key);
    let mut addresses = cluster.addresses();
    addresses[primaries[2]] = support::closed_port();
    cluster.set_ring(&Cluster::ring_of(4), &addresses);
    let client = client(&cluster).await;
    let fallback = (0..4).find(|node| !primaries.contains(node)).unwrap();
    let (old, new) = (write(1, "old"), write(2, "new"));
    for node in &primaries[..2] {
        cluster.nodes[*node].set_replica(&key, &old);
    }
    cluster.nodes[fallback].set_replica(&key, &new);
    let found = client.get_with(&key, &ALL).await.unwrap();
    assert_eq!(values(&found), ["new", "old"]);
    assert_eq!((found.info.acks, found.info.fallbacks_counted), (3, 1));
    assert_eq!(count_handed_over(&cluster, &key), 0);
}

/// Returns a client that has cached the bucket's read rules and refreshes its ring only on demand.
async fn stale_client(cluster: &Cluster) -> Client {
    let client = builder(cluster)
        .ring_refresh_interval(Duration::from_hours(1))
        .connect()
        .await
        .unwrap();
    client.put("k", "by the nodes", &Context::none()).await.unwrap();
    assert!(client.get("unrelated").await.unwrap_err().is_not_found());
    client
}

#[tokio::test]
async fn stale_client_still_succeeds_and_refreshes_its_ring() {
    let cluster = Cluster::start(4).await;
    cluster.set_ring(&Cluster::ring_of(3), &cluster.addresses()[..3]);
    let client = stale_client(&cluster).await;
    let four = support::with_epoch(&Cluster::ring_of(4), 2);
    cluster.set_ring(&four, &cluster.addresses());
    let found = client.get("k").await.unwrap();
    assert_eq!(
        (values(&found), count_handed_over(&cluster, "k")),
        (vec!["by the nodes".to_owned()], 1)
    );
    eventually("the new ring", || client.ring().unwrap().epoch() == 2).await;
    set_on_primaries(&cluster, "k", &write(1, "by the client"));
    let found = client.get("k").await.unwrap();
    assert_eq!(values(&found), ["by the client"]);
    assert_eq!((found.info.ring_epoch, count_handed_over(&cluster, "k")), (2, 1));
}

#[tokio::test]
async fn node_with_an_older_ring_does_not_count_as_a_primary() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    set_on_primaries(&cluster, "k", &write(1, "v"));
    cluster.nodes[0].behind(true);
    let found = client.get("k").await.unwrap();
    assert_eq!((found.info.acks, count_handed_over(&cluster, "k")), (2, 0));
    assert_ne!(found.info.fastest, "n0");
    // All three replicas are needed, and only two respond as primaries.
    client.get_with("k", &ALL).await.ok();
    assert_eq!(count_handed_over(&cluster, "k"), 1);
}

#[tokio::test]
async fn replica_that_rejects_the_clients_ring_triggers_a_refresh() {
    let cluster = Cluster::start(3).await;
    let client = stale_client(&cluster).await;
    let rings = || {
        let all = cluster.nodes.iter().flat_map(support::FakeNode::seen);
        all.filter(|seen| matches!(seen, Request::GetRing { .. })).count()
    };
    // One from `connect`, and one when the background task starts.
    eventually("the first refreshes", || rings() == 2).await;
    let five = support::with_epoch(&Cluster::ring_of(3), 5);
    cluster.set_ring(&five, &cluster.addresses());
    cluster
        .state
        .reported_epoch
        .store(0, std::sync::atomic::Ordering::SeqCst);
    for node in &cluster.nodes {
        node.script_replica([Action::Fail(status(
            Code::FailedPrecondition,
            "STALE_EPOCH",
            Vec::new(),
        ))]);
    }
    let found = client.get("k").await.unwrap();
    assert_eq!(values(&found), ["by the nodes"]);
    eventually("the new ring", || client.ring().unwrap().epoch() == 5).await;
}

#[tokio::test]
async fn absent_keys_deletes_and_expired_values_are_not_found() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    let Err(Error::NotFound { context }) = client.get("never").await else {
        panic!("absent")
    };
    assert!(context.is_none());
    let tombstone = sibling(1, Content::Tombstone, None);
    let expired = sibling(1, Content::Value("v".into()), Some(1_700_000_000_000));
    for (key, state) in [("deleted", tombstone), ("expired", expired)] {
        set_on_primaries(&cluster, key, &state);
        let Err(Error::NotFound { context }) = client.get(key).await else {
            panic!("{key}")
        };
        let seen = state.context_seen();
        let expected = version::Context { seen };
        let expected = expected.encode_absent(ClusterId([7; 16]), KeyHash::of("default", key.as_bytes()));
        assert_eq!(context.as_bytes(), &expected, "{key}");
    }
    let unexpired = sibling(1, Content::Value("v".into()), Some(u64::MAX));
    set_on_primaries(&cluster, "living", &unexpired);
    let found = client.get("living").await.unwrap();
    assert_eq!(found.versions[0].expires_at_ms, Some(u64::MAX));
}

#[tokio::test]
async fn client_applies_bucket_read_rules_and_detects_changes() {
    let cluster = Cluster::start(3).await;
    let lww = v1::ReadRules {
        last_write_wins: true,
        version: 1,
        ..rules(3, 2, 2)
    };
    *cluster.state.rules.lock().unwrap() = Some(lww);
    let client = client(&cluster).await;
    let (older, newer) = (write(1, "older"), write(2, "newer"));
    set_on_primaries(&cluster, "k", &merged(&[&older, &newer]));
    assert_eq!(values(&client.get("k").await.unwrap()), ["newer"]);
    let deleted = merged(&[&older, &sibling(3, Content::Tombstone, None)]);
    set_on_primaries(&cluster, "gone", &deleted);
    assert!(client.get("gone").await.unwrap_err().is_not_found());
    // A value that wins against a concurrent delete is flagged, as in a node's reply.
    set_on_primaries(&cluster, "back", &merged(&[&deleted, &write(4, "renewed")]));
    assert!(client.get("back").await.unwrap().deleted_concurrently);
    // A newer version allows only nodes to coordinate. This read is handed over, and later ones go directly
    // to a node.
    *cluster.state.rules.lock().unwrap() = Some(v1::ReadRules {
        nodes_only: true,
        version: 2,
        ..lww
    });
    let was_read = |key: &str| {
        let mut all = cluster.nodes.iter().flat_map(support::FakeNode::seen);
        all.any(|seen| seen == Request::ReplicaGet(key.to_owned()))
    };
    assert!(was_read("k"));
    for expected in 1..=2 {
        client.get("k").await.ok();
        assert_eq!(count_handed_over(&cluster, "k"), expected);
    }
    client.get("other").await.ok();
    assert!(!was_read("other"));
    // After a ring refresh, the rules are fetched again.
    *cluster.state.rules.lock().unwrap() = Some(v1::ReadRules { version: 3, ..lww });
    client.refresh_ring().await.unwrap();
    assert_eq!(values(&client.get("k").await.unwrap()), ["newer"]);
}

#[tokio::test]
async fn reads_are_handed_over_if_nodes_report_no_rules() {
    let cluster = Cluster::start(3).await;
    *cluster.state.rules.lock().unwrap() = None;
    let client = builder(&cluster).connect().await.unwrap();
    client.put("k", "v", &Context::none()).await.unwrap();
    assert_eq!(values(&client.get("k").await.unwrap()), ["v"]);
    assert_eq!((client.stats().coordinated, client.stats().handed_over), (0, 1));
}

#[tokio::test]
async fn read_times_out_when_replicas_are_unresponsive() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    for node in &cluster.nodes[..2] {
        node.script_replica([Action::Hang]);
    }
    let options = ReadOptions {
        deadline: Some(Duration::from_millis(200)),
        ..ReadOptions::default()
    };
    let error = client.get_with("k", &options).await.unwrap_err();
    let Error::DeadlineExceeded { detail, .. } = &error else {
        panic!("{error:?}")
    };
    assert_eq!(detail.reason, "READ_TIMED_OUT");
    assert!(detail.message.contains("1 of 2"), "{detail}");
}

#[tokio::test]
async fn read_with_an_impossible_quorum_is_rejected_by_a_node() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    let options = ReadOptions {
        r: Some(Replicas::Count(9)),
        ..ReadOptions::default()
    };
    for node in &cluster.nodes {
        node.script([Action::Fail(status(
            Code::InvalidArgument,
            "INVALID_ARGUMENT",
            Vec::new(),
        ))]);
    }
    let error = client.get_with("k", &options).await.unwrap_err();
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error:?}");
}

/// Once latencies are known, a read goes to R replicas, and to another one only if a replica is late or
/// fails.
#[tokio::test]
async fn read_contacts_only_r_replicas_unless_one_is_late_or_fails() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    set_on_primaries(&cluster, "cart", &write(1, "potato"));
    for _ in 0..200 {
        assert_eq!(values(&client.get("cart").await.unwrap()), ["potato"]);
    }
    // The first reads go to all three replicas, and on a loaded machine some responses are late.
    let replica_reads = count_requests(&cluster, &Request::ReplicaGet("cart".to_owned()));
    assert!(
        (400..=580).contains(&replica_reads),
        "{replica_reads} reads of replicas"
    );

    // Neither a hanging nor a failing replica keeps the read from its quorum.
    let first = cluster.primaries("cart")[0];
    let failure = status(Code::Internal, "STORAGE", Vec::new());
    for action in [Action::Hang, Action::Fail(failure)] {
        cluster.nodes[first].script_replica([action]);
        assert_eq!(values(&client.get("cart").await.unwrap()), ["potato"]);
    }
    assert_eq!(count_handed_over(&cluster, "cart"), 0);
}

/// A replica that delays reads is soon ranked last, although no read waited for its response.
#[tokio::test]
async fn repeatedly_slow_replica_is_ranked_last() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    set_on_primaries(&cluster, "cart", &write(1, "potato"));
    for _ in 0..100 {
        client.get("cart").await.unwrap();
    }
    let replica_reads = |node: &support::FakeNode| {
        let read = Request::ReplicaGet("cart".to_owned());
        node.seen().iter().filter(|seen| **seen == read).count()
    };
    let most_used = cluster
        .nodes
        .iter()
        .max_by_key(|node| replica_reads(node))
        .unwrap();
    let before = replica_reads(most_used);
    most_used.script_replica((0..400).map(|_| Action::Hang));
    for _ in 0..400 {
        assert_eq!(values(&client.get("cart").await.unwrap()), ["potato"]);
    }
    let wasted_reads = replica_reads(most_used) - before;
    assert!(
        wasted_reads < 200,
        "{wasted_reads} of 400 reads went to the hanging replica"
    );
}
