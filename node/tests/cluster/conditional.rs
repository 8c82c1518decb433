//! Tests of conditional writes, which succeed only if the key has no value that the client has not seen.

use std::collections::BTreeSet;

use bytes::Bytes;
use dynamo_proto::{
    admin::{self, bucket::Conflict},
    v1::{
        self, put_if_response::Result as Decision, typed_value::Value, update_if_response::Result as Updated,
        update_request::Operation,
    },
};
use futures::{StreamExt as _, future::join_all, stream};
use tonic::{Code, Status};

use crate::harness::{Cluster, ClusterSpec, detail, get, put, reason_of, until, values};

/// Returns a put request with an op id derived from `value`.
pub(crate) fn put_with_op_id(bucket: &str, key: &str, value: &str, context: &Bytes) -> v1::PutRequest {
    let mut op_id = value.as_bytes().to_vec();
    op_id.resize(16, 0);
    v1::PutRequest {
        bucket: bucket.to_owned(),
        op_id: op_id.into(),
        ..put(key, value, context)
    }
}

pub(crate) async fn put_if(cluster: &Cluster, index: usize, put: v1::PutRequest) -> Result<Decision, Status> {
    let request = v1::PutIfRequest { put: Some(put) };
    let response = cluster.kv(index).put_if(request).await?;
    Ok(response.into_inner().result.unwrap())
}

async fn update_if(cluster: &Cluster, update: v1::UpdateRequest) -> Updated {
    let request = v1::UpdateIfRequest { update: Some(update) };
    let response = cluster.kv(0).update_if(request).await.unwrap();
    response.into_inner().result.unwrap()
}

/// Returns the current value from a rejected conditional write. Panics if the write succeeded.
pub(crate) fn expect_rejected(decision: Decision) -> v1::GetResponse {
    match decision {
        Decision::There(current) => current,
        Decision::Written(response) => panic!("{response:?}"),
    }
}

pub(crate) fn expect_written(decision: Decision) -> v1::PutResponse {
    match decision {
        Decision::Written(response) => response,
        Decision::There(current) => panic!("{current:?}"),
    }
}

pub(crate) async fn set_policy(cluster: &Cluster, name: &str, conflict: Conflict) {
    let bucket = admin::Bucket {
        name: name.into(),
        conflict: conflict.into(),
        ..admin::Bucket::default()
    };
    cluster.set_bucket(bucket).await;
}

pub(crate) async fn read(cluster: &Cluster, bucket: &str, key: &str) -> v1::GetResponse {
    let request = v1::GetRequest {
        bucket: bucket.into(),
        absent_ok: true,
        ..get(key)
    };
    let index = 1 % cluster.spec.nodes;
    cluster.kv(index).get(request).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_one_concurrent_create_succeeds_and_its_retries_are_idempotent() {
    let cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    set_policy(&cluster, "lww", Conflict::Lww).await;
    for bucket in ["", "lww"] {
        let cluster = &cluster;
        let creates = (0..100).map(|number| async move {
            let value = format!("account {number}");
            let create = put_with_op_id(bucket, "name", &value, &Bytes::new());
            (value, put_if(cluster, number % 4, create).await.unwrap())
        });
        let (winners, losers): (Vec<_>, Vec<_>) = join_all(creates)
            .await
            .into_iter()
            .partition(|(_, decision)| matches!(decision, Decision::Written(_)));
        let [(winner, _)] = &winners[..] else {
            panic!("{} creates succeeded", winners.len());
        };
        for (_, decision) in losers {
            assert_eq!(values(&expect_rejected(decision)), [winner.as_str()]);
        }
        // The winner's retries succeed even after the value has been replaced, and do not resurrect it.
        let first = read(cluster, bucket, "name").await;
        assert_eq!(values(&first), [winner.as_str()]);
        for index in 0..4 {
            let retry = put_with_op_id(bucket, "name", winner, &Bytes::new());
            expect_written(put_if(cluster, index, retry).await.unwrap());
        }
        let replaced = put_with_op_id(bucket, "name", "replaced", &first.context);
        cluster.put_ok(2, replaced).await;
        let retry = put_with_op_id(bucket, "name", winner, &Bytes::new());
        expect_written(put_if(cluster, 3, retry).await.unwrap());
        assert_eq!(values(&read(cluster, bucket, "name").await), ["replaced"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_put_fails_after_an_intervening_write_or_delete() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    set_policy(&cluster, "lww", Conflict::Lww).await;
    for bucket in ["", "lww"] {
        let create = put_with_op_id(bucket, "session", "first", &Bytes::new());
        let first = expect_written(put_if(&cluster, 0, create).await.unwrap());
        let second = put_with_op_id(bucket, "session", "second", &first.context);
        let second = expect_written(put_if(&cluster, 1, second).await.unwrap());
        let late = put_with_op_id(bucket, "session", "late", &first.context);
        let current = expect_rejected(put_if(&cluster, 2, late).await.unwrap());
        assert_eq!(values(&current), ["second"]);

        let logout = v1::DeleteRequest {
            bucket: bucket.into(),
            key: "session".into(),
            context: second.context.clone(),
            ..v1::DeleteRequest::default()
        };
        cluster.kv(2).delete(logout).await.unwrap();
        let touch = put_with_op_id(bucket, "session", "touch", &second.context);
        let current = expect_rejected(put_if(&cluster, 0, touch).await.unwrap());
        assert!(
            current.versions.is_empty() && !current.context.is_empty(),
            "{current:?}"
        );
        let recreate = put_with_op_id(bucket, "session", "anew", &Bytes::new());
        expect_written(put_if(&cluster, 1, recreate).await.unwrap());
        let current = read(&cluster, bucket, "session").await;
        assert_eq!(
            (values(&current), current.deleted_concurrently),
            (vec!["anew".into()], false)
        );
    }
}

pub(crate) fn deletion(bucket: &str, key: &str, context: &Bytes) -> v1::DeleteRequest {
    v1::DeleteRequest {
        bucket: bucket.into(),
        key: key.to_owned().into(),
        context: context.clone(),
        ..v1::DeleteRequest::default()
    }
}

async fn wait_for_gc(cluster: &Cluster, bucket: &str, key: &str) {
    until("the record is garbage-collected", || async {
        cluster.digests(bucket, key).await == BTreeSet::from([None])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_write_does_not_revive_an_expired_or_collected_key() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    set_policy(&cluster, "lww", Conflict::Lww).await;
    for bucket in ["", "lww"] {
        for node in 0..3 {
            cluster.pause(node, "reap", true).await;
        }
        let mut contexts = Vec::new();
        for key in ["expired", "collected"] {
            let expiring = v1::PutRequest {
                ttl_ms: 1,
                ..put_with_op_id(bucket, key, "session", &Bytes::new())
            };
            let value_context = cluster.put_ok(0, expiring).await.context;
            until("the value expires", || async {
                read(&cluster, bucket, key).await.versions.is_empty()
            })
            .await;
            let absent_context = read(&cluster, bucket, key).await.context;
            assert!(!absent_context.is_empty());
            contexts.push((key, value_context, absent_context));
        }
        for (key, value_context, absent_context) in contexts {
            if key == "collected" {
                for node in 0..3 {
                    cluster.pause(node, "reap", false).await;
                }
                wait_for_gc(&cluster, bucket, key).await;
            }
            let touch = put_with_op_id(bucket, key, "touch", &value_context);
            assert!(
                expect_rejected(put_if(&cluster, 1, touch).await.unwrap())
                    .versions
                    .is_empty()
            );
            expect_written(
                put_if(&cluster, 2, put_with_op_id(bucket, key, "new", &absent_context))
                    .await
                    .unwrap(),
            );
            assert_eq!(values(&read(&cluster, bucket, key).await), ["new"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lww_delete_with_context_keeps_newer_writes_unless_forced() {
    let cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    set_policy(&cluster, "lww", Conflict::Lww).await;
    for node in 0..4 {
        let key = &format!("lease {node}");
        let first = cluster
            .put_ok(0, put_with_op_id("lww", key, "first", &Bytes::new()))
            .await;
        let second = put_with_op_id("lww", key, "second", &first.context);
        if node % 2 == 0 {
            cluster.put_ok(1, second).await;
        } else {
            expect_written(put_if(&cluster, 1, second).await.unwrap());
        }
        cluster
            .kv(node)
            .delete(deletion("lww", key, &first.context))
            .await
            .unwrap();
        let current = read(&cluster, "lww", key).await;
        assert_eq!(values(&current), ["second"]);

        cluster
            .kv(node)
            .delete(deletion("lww", key, &current.context))
            .await
            .unwrap();
        assert!(read(&cluster, "lww", key).await.versions.is_empty());

        // A forced delete that has read `third` wins against a renewal that it has not seen.
        cluster
            .put_ok(0, put_with_op_id("lww", key, "third", &Bytes::new()))
            .await;
        let context = read(&cluster, "lww", key).await.context;
        expect_written(
            put_if(&cluster, 1, put_with_op_id("lww", key, "renewed", &context))
                .await
                .unwrap(),
        );
        let logout = v1::DeleteRequest {
            force: true,
            ..deletion("lww", key, &context)
        };
        cluster.kv(node).delete(logout).await.unwrap();
        assert!(read(&cluster, "lww", key).await.versions.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn counter_delete_keeps_only_the_unseen_increment_and_is_collected() {
    let cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    set_policy(&cluster, "quota", Conflict::Counter).await;
    for node in 0..4 {
        let key = &format!("user {node}");
        let add = async |index: usize, amount| {
            let request = v1::UpdateRequest {
                bucket: "quota".into(),
                key: key.clone().into(),
                operation: Some(Operation::Increment(amount)),
                ..v1::UpdateRequest::default()
            };
            cluster.kv(index).update(request).await.unwrap();
        };
        add(0, 1_000).await;
        let context = read(&cluster, "quota", key).await.context;
        add(node, 1).await;
        cluster
            .kv(3 - node)
            .delete(deletion("quota", key, &context))
            .await
            .unwrap();
        let current = read(&cluster, "quota", key).await;
        assert_eq!(current.typed.unwrap().value, Some(Value::Counter(1)));
        assert!(current.deleted_concurrently);

        cluster
            .kv(node)
            .delete(deletion("quota", key, &current.context))
            .await
            .unwrap();
        assert_eq!(read(&cluster, "quota", key).await.typed, None);
    }
    for node in 0..4 {
        wait_for_gc(&cluster, "quota", &format!("user {node}")).await;
    }
}

/// Models a restore of old values that races with clients writing new ones, in any order and on any node.
#[tokio::test(flavor = "multi_thread")]
async fn conditional_import_of_old_values_never_overwrites_concurrent_puts() {
    const KEYS: usize = 300;
    // Each race has four requests. A slow node sheds requests once 64 are in flight.
    const CONCURRENCY: usize = 12;
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    for (bucket, conflict) in [("lww", Conflict::Lww), ("registers", Conflict::Register)] {
        set_policy(&cluster, bucket, conflict).await;
    }
    let register = |key: &str, value: &'static str| v1::UpdateRequest {
        bucket: "registers".into(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        operation: Some(Operation::Register(value.into())),
        ..v1::UpdateRequest::default()
    };
    let cluster = &cluster;
    let races = (0..KEYS).map(|number| async move {
        let key = format!("key-{number}");
        let old = put_with_op_id("lww", &key, &format!("old {number}"), &Bytes::new());
        let new = put_with_op_id("lww", &key, "new", &Bytes::new());
        let (decision, ..) = tokio::join!(
            put_if(cluster, number % 3, old),
            cluster.put_ok((number / 3) % 3, new),
            update_if(cluster, register(&key, "old")),
            async {
                let new = register(&key, "new");
                cluster.kv(number % 3).update(new).await.unwrap();
            }
        );
        decision.unwrap();
        key
    });
    let mut keys = stream::iter(races.collect::<Vec<_>>()).buffer_unordered(CONCURRENCY);
    while let Some(key) = keys.next().await {
        assert_eq!(values(&read(cluster, "lww", &key).await), ["new"], "{key}");
        let typed = read(cluster, "registers", &key).await.typed.unwrap();
        let Some(Value::Register(register)) = typed.value else {
            panic!("{typed:?}");
        };
        assert_eq!(register.value, "new", "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_crdt_update_applies_only_if_its_context_is_current() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    set_policy(&cluster, "likes", Conflict::Counter).await;
    let increment = |op_id: u8, context: &Bytes| v1::UpdateRequest {
        bucket: "likes".into(),
        key: "page".into(),
        operation: Some(Operation::Increment(5)),
        context: context.clone(),
        op_id: vec![op_id; 16].into(),
        ..v1::UpdateRequest::default()
    };
    let number = |typed: Option<v1::TypedValue>| match typed.unwrap().value {
        Some(Value::Counter(number)) => number,
        other => panic!("{other:?}"),
    };
    let Updated::Written(first) = update_if(&cluster, increment(1, &Bytes::new())).await else {
        panic!("the first update was rejected");
    };
    // Send a retry of the first update, an unrelated update, and an update that has seen the first.
    assert!(matches!(
        update_if(&cluster, increment(1, &Bytes::new())).await,
        Updated::Written(_)
    ));
    let Updated::There(current) = update_if(&cluster, increment(2, &Bytes::new())).await else {
        panic!("the unrelated update was accepted");
    };
    assert_eq!(number(current.typed), 5);
    assert!(matches!(
        update_if(&cluster, increment(3, &first.context)).await,
        Updated::Written(_)
    ));
    cluster.kv(2).update(increment(4, &Bytes::new())).await.unwrap();
    assert_eq!(number(read(&cluster, "likes", "page").await.typed), 15);
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_write_fails_over_to_next_primary_but_needs_a_quorum() {
    let mut cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    let (primaries, others) = cluster.placement("name").await;
    let create = |value: &str| put_with_op_id("", "name", value, &Bytes::new());
    expect_written(put_if(&cluster, others[0], create("first")).await.unwrap());
    cluster.stop_node(primaries[0]).await;
    // Failover does not require that any node has already detected the failure.
    let decision = std::sync::Mutex::new(None);
    until("the second primary decides", || async {
        let result = put_if(&cluster, others[0], create("second")).await;
        let is_ok = result.is_ok();
        *decision.lock().unwrap() = result.ok();
        is_ok
    })
    .await;
    let current = expect_rejected(decision.into_inner().unwrap().unwrap());
    assert_eq!(
        (values(&current), current.info.unwrap().coordinator),
        (vec!["first".to_owned()], Cluster::id(primaries[1]))
    );

    cluster.stop_node(primaries[1]).await;
    let first_attempt = v1::PutRequest {
        attempt: Some(v1::Attempt::default()),
        ..put_with_op_id("", "name", "third", &current.context)
    };
    let error = put_if(&cluster, others[0], first_attempt).await.unwrap_err();
    assert!(
        [Code::Unavailable, Code::DeadlineExceeded].contains(&error.code()),
        "{error}"
    );
    let outcome: v1::WriteOutcome = detail(&error, "dynamo.v1.WriteOutcome").unwrap();
    assert_eq!(outcome.state(), v1::write_outcome::State::NotApplied, "{error}");
    let stored: BTreeSet<String> = cluster
        .local_values(primaries[2], "name")
        .await
        .into_iter()
        .collect();
    assert_eq!(stored, BTreeSet::from(["first".to_owned()]));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_conditional_writes_are_rejected() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    set_policy(&cluster, "likes", Conflict::Counter).await;
    let empty = cluster
        .kv(0)
        .put_if(v1::PutIfRequest::default())
        .await
        .unwrap_err();
    assert_eq!(
        reason_of(&empty),
        (Code::InvalidArgument, "INVALID_ARGUMENT".into())
    );
    for index in 0..3 {
        let wrong = put_if(
            &cluster,
            index,
            put_with_op_id("likes", "page", "5", &Bytes::new()),
        )
        .await;
        let wrong = wrong.unwrap_err();
        assert_eq!(reason_of(&wrong), (Code::InvalidArgument, "WRONG_KIND".into()));
        let context = put_if(&cluster, index, put_with_op_id("", "page", "5", &"forged".into())).await;
        assert_eq!(context.unwrap_err().code(), Code::InvalidArgument);
    }
}
