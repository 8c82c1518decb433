//! The expected contents of a fixture. No check depends on the current date.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use dynamo_client::{Client, Context, Error, Quorums, Replicas, Typed};
use dynamo_local::LocalRing;
use dynamo_proto::admin::{
    Bucket, ListBucketsRequest,
    bucket::{Conflict, ReadRepair},
};
use dynamo_test_support::deadline;
use futures::TryStreamExt as _;

use super::{
    admin,
    fixtures::{Fixture, Source},
    local_get, preference_list, primaries,
};

const HOUR_MS: u64 = 3_600_000;
/// A fencing token is the round of a ballot, followed by a sequence number of this many bits.
const SEQUENCE_BITS: u32 = 16;
/// The first byte of an encoded data type that has checkpoints.
const CHECKPOINTS_VERSION: u8 = 2;

/// Checks that the ring has all data of the fixture, and then that it accepts writes.
pub(super) async fn check(ring: &LocalRing, fixture: &Fixture, source: Source) {
    // Every primary must be able to read its copy.
    let quorums = Quorums {
        r: Some(Replicas::All),
        pr: Some(Replicas::All),
        ..Quorums::default()
    };
    let builder = Client::builder().endpoints(ring.endpoints());
    let kv = builder.deadline(deadline()).connect().await.unwrap();
    let reader = kv.with_quorums(quorums);

    check_policies(ring, fixture, source).await;
    check_plain_values(&reader, fixture, source).await;
    check_expiry(&reader, fixture).await;
    check_data_types(&reader, source).await;
    if let Some(token) = fixture.fencing_token {
        check_large_set(&reader).await;
        check_promise(ring, &kv, token).await;
        check_conditional_key(&kv, token).await;
    }
    if fixture.has_generation_5_data {
        check_compacted_values(ring, &reader).await;
    }
    // Old stores are raised only to the previous release's generation. A backup is restored into a new cluster.
    let generation = match source {
        Source::Stores => 5,
        Source::Backup => 6,
    };
    for node in ring.nodes() {
        let status = ring.status(node.member()).await.unwrap();
        assert_eq!(status.formats_written, generation, "{}", node.member());
    }
    check_linearizable_write(&kv).await;
}

async fn check_policies(ring: &LocalRing, fixture: &Fixture, source: Source) {
    let policy = |name: &str, conflict: Conflict| Bucket {
        name: name.to_owned(),
        conflict: conflict.into(),
        read_repair: ReadRepair::Async.into(),
        ..Bucket::default()
    };
    let mut policies = vec![
        policy("carts", Conflict::Set),
        policy("flags", Conflict::Flag),
        policy("mottos", Conflict::Register),
        policy("sessions", Conflict::Lww),
        Bucket {
            ttl_ms: HOUR_MS,
            ..policy("shortlived", Conflict::Siblings)
        },
        policy("users", Conflict::Map),
        policy("visits", Conflict::Counter),
    ];
    if !fixture.limits_in.is_empty() {
        policies.push(policy("tenant", Conflict::Siblings));
    }
    if fixture.has_generation_5_data {
        // The policy of `retired` was deleted.
        policies.push(Bucket {
            replicas: 2,
            read_quorum: 1,
            write_quorum: 2,
            read_repair: ReadRepair::Blocking.into(),
            ..policy("orders", Conflict::Siblings)
        });
    }
    policies.sort_by(|a, b| a.name.cmp(&b.name));
    let limits = fixture.limits_in.contains(&source);
    let limits = Vec::from_iter(limits.then_some(("tenant", 2000, 50 << 30)));

    for node in ring.nodes() {
        let mut admin = admin(ring, node.member()).await;
        let mut listed = admin
            .list_buckets(ListBucketsRequest {})
            .await
            .unwrap()
            .into_inner();
        for bucket in &mut listed.buckets {
            bucket.version = 0;
        }
        assert_eq!(listed.buckets, policies, "{}", node.member());
        let listed_limits: Vec<_> = listed
            .limits
            .iter()
            .map(|limits| {
                (
                    limits.bucket.as_str(),
                    limits.requests_per_second,
                    limits.storage_bytes,
                )
            })
            .collect();
        assert_eq!(listed_limits, limits, "{}", node.member());
    }
}

async fn check_plain_values(kv: &Client, fixture: &Fixture, source: Source) {
    let last = match source {
        Source::Stores => 220,
        Source::Backup => 200,
    };
    let mut keys = vec![Bytes::from("cart")];
    for number in 1..=last {
        let key = format!("k{number}");
        assert_eq!(values(kv, "default", &key).await, [format!("value {number}")]);
        keys.push(key.into());
    }
    assert_eq!(values(kv, "default", "cart").await, ["onion", "potato"]);
    assert_eq!(values(kv, "sessions", "password").await, ["new"]);
    assert!(kv.find("gone").await.unwrap().is_absent());
    if fixture.has_generation_5_data {
        keys.push("lasting".into());
    }

    let mut listed: Vec<Bytes> = kv.list_keys("").try_collect().await.unwrap();
    listed.sort();
    keys.sort();
    assert_eq!(listed, keys);
}

async fn check_expiry(kv: &Client, fixture: &Fixture) {
    let expiry = SystemTime::UNIX_EPOCH + Duration::from_millis(fixture.brief_expires_at_ms);
    let before = SystemTime::now();
    let found = kv.with_bucket("shortlived").find("brief").await.unwrap();
    if found.is_absent() {
        assert!(SystemTime::now() >= expiry, "the value expired early");
    } else {
        assert!(before <= expiry, "the value did not expire");
        assert_eq!(found.single().unwrap(), "for an hour");
        assert_eq!(found.expires_at_ms(), Some(fixture.brief_expires_at_ms));
    }
    if fixture.has_generation_5_data {
        let found = kv.get("lasting").await.unwrap();
        assert_eq!(found.single().unwrap(), "for a century");
        let expires_at_ms = found.versions[0].written_at_ms + 36_500 * 24 * HOUR_MS;
        assert_eq!(found.expires_at_ms(), Some(expires_at_ms));
    }
}

async fn check_data_types(kv: &Client, source: Source) {
    let visits = match source {
        Source::Stores => 10,
        Source::Backup => 6,
    };
    assert_eq!(typed(kv, "visits", "home").await, Typed::Counter(visits));
    assert_eq!(typed(kv, "carts", "alice").await, set(&["onion", "potato"]));
    assert_eq!(typed(kv, "flags", "dark").await, Typed::Flag(true));
    assert_eq!(
        typed(kv, "mottos", "m").await,
        Typed::Register("carpe diem".into())
    );
    let fields = vec![("visits".into(), Typed::Counter(5))];
    assert_eq!(typed(kv, "users", "u1").await, Typed::Map(fields));

    kv.update("visits", "home").increment(1).await.unwrap();
    assert_eq!(typed(kv, "visits", "home").await, Typed::Counter(visits + 1));
    let cart = kv.with_bucket("carts").set("alice");
    cart.remove(["onion"]).await.unwrap();
    assert_eq!(typed(kv, "carts", "alice").await, set(&["potato"]));
}

async fn check_large_set(kv: &Client) {
    let batches = (1..=10).flat_map(|batch| (1..=800).map(move |number| format!("member-{batch}-{number}")));
    let patches = (1..=30).map(|number| format!("member-late-{number}"));
    let members: BTreeSet<Bytes> = batches.chain(patches).map(Bytes::from).collect();
    let is_equal = typed(kv, "carts", "large").await == Typed::Set(members.into_iter().collect());
    assert!(is_equal, "the large set has other members");
}

/// Checks that the partition of the conditional key rejects the round of `token`. A new key has no record, so
/// only the promise can raise the round of its first write. Must precede all other conditional operations.
async fn check_promise(ring: &LocalRing, kv: &Client, token: u64) {
    let partition = preference_list(ring, "bank", "alice").await.partition;
    let mut key = String::from("new");
    while preference_list(ring, "bank", &key).await.partition != partition {
        key.push('+');
    }
    let written = kv.with_bucket("bank").put_if(key, "0", &Context::none()).await;
    let (round, promised) = (
        written.unwrap().fencing_token() >> SEQUENCE_BITS,
        token >> SEQUENCE_BITS,
    );
    assert!(
        round > promised,
        "round {round} follows the promise of round {promised}"
    );
}

async fn check_conditional_key(kv: &Client, token: u64) {
    let bank = kv.with_bucket("bank");
    let found = bank.get_linearizable("alice").await.unwrap();
    assert_eq!(found.single().unwrap(), "20");
    assert_eq!(found.fencing_token(), token);
    let written = bank.put_if("alice", "21", &found.context).await.unwrap();
    assert!(written.fencing_token() > token);
    let found = bank.get_linearizable("alice").await.unwrap();
    assert_eq!(found.single().unwrap(), "21");
}

async fn check_compacted_values(ring: &LocalRing, kv: &Client) {
    for bucket in ["visits", "users"] {
        for member in primaries(ring, bucket, "compacted").await {
            let versions = local_get(ring, &member, bucket, "compacted").await.versions;
            let formats: Vec<u8> = versions.iter().map(|version| version.value[0]).collect();
            assert_eq!(formats, [CHECKPOINTS_VERSION], "{bucket} on {member}");
        }
    }
    assert_eq!(typed(kv, "visits", "compacted").await, Typed::Counter(300));
    let mut fields = vec![
        ("active".into(), Typed::Flag(true)),
        ("name".into(), Typed::Register("name 3".into())),
        ("tags".into(), set(&["tag-1", "tag-2", "tag-3"])),
        ("visits".into(), Typed::Counter(600)),
    ];
    assert_eq!(typed(kv, "users", "compacted").await, Typed::Map(fields.clone()));

    kv.update("visits", "compacted").increment(1).await.unwrap();
    assert_eq!(typed(kv, "visits", "compacted").await, Typed::Counter(301));
    kv.with_bucket("users")
        .map("compacted")
        .remove("visits")
        .await
        .unwrap();
    fields.pop();
    assert_eq!(typed(kv, "users", "compacted").await, Typed::Map(fields));
}

/// Replaces an old value conditionally. Only linearizable writes have a fencing token.
async fn check_linearizable_write(kv: &Client) {
    let old = kv.get_linearizable("k1").await.unwrap();
    let written = kv.put_if("k1", "first", &old.context).await.unwrap();
    assert!(written.fencing_token() > 0);
    let second = kv.put_if("k1", "second", &old.context).await;
    assert!(matches!(second, Err(Error::Conflict { .. })), "{second:?}");
    let found = kv.get_linearizable("k1").await.unwrap();
    assert_eq!(found.single().unwrap(), "first");
    assert_eq!(found.fencing_token(), written.fencing_token());
}

/// Returns the sorted siblings of a key that has no expiry.
async fn values(kv: &Client, bucket: &str, key: &str) -> Vec<Bytes> {
    let found = kv.with_bucket(bucket).find(key).await.unwrap();
    assert_eq!(found.expires_at_ms(), None, "{bucket}/{key}");
    let mut values: Vec<Bytes> = found.values().cloned().collect();
    values.sort();
    values
}

/// Returns the value of a data type, with a map's fields sorted by name.
async fn typed(kv: &Client, bucket: &str, key: &str) -> Typed {
    let found = kv.with_bucket(bucket).find(key).await.unwrap();
    assert_eq!(found.versions, [], "{bucket}/{key}");
    let mut value = found
        .typed
        .unwrap_or_else(|| panic!("{bucket}/{key} has no value"));
    if let Typed::Map(fields) = &mut value {
        fields.sort_by(|a, b| a.0.cmp(&b.0));
    }
    value
}

fn set(members: &[&'static str]) -> Typed {
    Typed::Set(members.iter().copied().map(Bytes::from).collect())
}
