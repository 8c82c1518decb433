//! Tests that a retry with the same op ID has the effect of one attempt.

use bytes::Bytes;
use dynamo_proto::{
    admin::bucket::Conflict,
    v1::{self, typed_value::Value, update_request::Operation},
};
use futures::{StreamExt as _, stream};
use tonic::{Code, Status};

use crate::{
    conditional::{deletion, expect_written, put_if, put_with_op_id, read, set_policy},
    harness::{Cluster, ClusterSpec, count, get, no_repair, put, reason_of, values},
};

#[expect(clippy::unnecessary_wraps, reason = "the field is optional")]
fn retry(retry_age_ms: u32) -> Option<v1::Attempt> {
    let may_be_retry = false;
    Some(v1::Attempt {
        retry_age_ms,
        may_be_retry,
    })
}

fn increment(op_id: u128, amount: i64) -> v1::UpdateRequest {
    v1::UpdateRequest {
        bucket: "visits".into(),
        key: "home".into(),
        operation: Some(Operation::Increment(amount)),
        op_id: op_id.to_be_bytes().to_vec().into(),
        ..v1::UpdateRequest::default()
    }
}

fn outcome(status: &Status) -> &str {
    status.metadata().get("dynamo-outcome").unwrap().to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_put_and_forced_delete_keep_later_writes_at_any_node_and_after_restarts() {
    let mut cluster = Cluster::start(ClusterSpec::new(4, 0)).await;
    set_policy(&cluster, "lww", Conflict::Lww).await;
    let placed = |bucket| put_with_op_id(bucket, "order", "placed", &Bytes::new());
    let logout = |bucket, key| v1::DeleteRequest {
        force: true,
        op_id: vec![1; 16].into(),
        ..deletion(bucket, key, &Bytes::new())
    };
    for bucket in ["", "lww"] {
        let context = cluster.put_ok(0, placed(bucket)).await.context;
        cluster
            .put_ok(1, put_with_op_id(bucket, "order", "shipped", &context))
            .await;
        for key in ["session", "gone"] {
            cluster
                .put_ok(0, put_with_op_id(bucket, key, "old", &Bytes::new()))
                .await;
            cluster.kv(0).delete(logout(bucket, key)).await.unwrap();
        }
        let context = read(&cluster, bucket, "session").await.context;
        cluster
            .put_ok(1, put_with_op_id(bucket, "session", "new", &context))
            .await;
    }
    for restarts in [0, 4] {
        for index in 0..restarts {
            cluster.restart_node(index).await;
        }
        cluster.wait_ready().await;
        for (bucket, index) in ["", "lww"]
            .into_iter()
            .flat_map(|bucket| (0..4).map(move |index| (bucket, index)))
        {
            let attempt = retry(10);
            cluster
                .put_ok(
                    index,
                    v1::PutRequest {
                        attempt,
                        ..placed(bucket)
                    },
                )
                .await;
            cluster.put_ok(index, placed(bucket)).await;
            for key in ["session", "gone"] {
                cluster.kv(index).delete(logout(bucket, key)).await.unwrap();
            }
            assert_eq!(values(&read(&cluster, bucket, "order").await), ["shipped"]);
            assert_eq!(values(&read(&cluster, bucket, "session").await), ["new"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_increment_of_a_busy_counter_counts_once_at_a_node_that_missed_it() {
    const OTHERS: u32 = 600;
    let mut cluster = Cluster::start(ClusterSpec {
        configure: no_repair,
        ..ClusterSpec::new(3, 0)
    })
    .await;
    set_policy(&cluster, "visits", Conflict::Counter).await;
    cluster.stop_node(2).await;
    cluster.kv(0).update(increment(0, 1_000_000)).await.unwrap();
    let others = stream::iter(1..=OTHERS).for_each_concurrent(16, async |op_id| {
        cluster.kv(0).update(increment(op_id.into(), 1)).await.unwrap();
    });
    others.await;
    cluster.start_node(2).await;
    cluster.wait_ready().await;
    for index in [2, 1, 0] {
        cluster.kv(index).update(increment(0, 1_000_000)).await.unwrap();
    }
    let total = read(&cluster, "visits", "home").await.typed.unwrap().value;
    assert_eq!(total, Some(Value::Counter(1_000_000 + i64::from(OTHERS))));
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_conditional_write_is_recognized_after_many_later_writes_and_a_failover() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let mine = put_with_op_id("", "key", "mine", &Bytes::new());
    let first = expect_written(put_if(&cluster, 0, mine.clone()).await.unwrap());
    let mut context = first.context.clone();
    for _ in 0..100 {
        context = expect_written(put_if(&cluster, 0, put("key", "later", &context)).await.unwrap()).context;
    }
    let (primaries, _) = cluster.placement("key").await;
    cluster.stop_node(primaries[0]).await;
    let repeated = expect_written(put_if(&cluster, primaries[2], mine).await.unwrap());
    assert_eq!(repeated.context, first.context);
    assert_eq!(
        repeated.info.unwrap().fencing_token,
        first.info.unwrap().fencing_token
    );
    assert_eq!(cluster.read(primaries[1], "key").await.unwrap(), ["later"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_cannot_tell_reports_unknown_and_writes_nothing() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let applied = put_with_op_id("", "key", "applied", &Bytes::new());
    cluster.put_ok(0, applied.clone()).await;
    let created = put_with_op_id("", "name", "created", &Bytes::new());
    expect_written(put_if(&cluster, 0, created.clone()).await.unwrap());
    cluster.wait_equal("", "name").await;

    let too_old = v1::PutRequest {
        attempt: retry(60_000),
        ..put_with_op_id("", "key", "too old", &Bytes::new())
    };
    let errors = [
        cluster.kv(0).put(too_old.clone()).await.unwrap_err(),
        put_if(&cluster, 0, too_old).await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(
            (reason_of(&error), outcome(&error)),
            ((Code::Unavailable, "OUTCOME_UNKNOWN".into()), "unknown")
        );
    }
    assert_eq!(cluster.read(0, "key").await.unwrap(), ["applied"]);

    for index in [1, 2] {
        cluster.stop_node(index).await;
        cluster.wait_down(0, index).await;
    }
    let new = put_with_op_id("", "key", "new", &Bytes::new());
    let marked = v1::PutRequest {
        attempt: retry(10),
        ..new.clone()
    };
    let first = v1::PutRequest {
        attempt: Some(v1::Attempt::default()),
        ..new.clone()
    };
    for (put, expected) in [
        (first, "not_applied"),
        (new, "unknown"),
        (marked, "unknown"),
        (applied, "unknown"),
    ] {
        assert_eq!(outcome(&cluster.kv(0).put(put).await.unwrap_err()), expected);
    }
    assert_eq!(
        outcome(&put_if(&cluster, 0, created).await.unwrap_err()),
        "unknown"
    );
}

/// `dynamoctl import` of commits `40932b2` to `a7f9e7ec` derives these op IDs from the records.
#[tokio::test(flavor = "multi_thread")]
async fn released_import_restores_a_deleted_key_and_adds_no_duplicate() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    for (bucket, key, expires_at_ms, op_id) in [
        ("shop", "plain", 0, 0xcaa8_2e30_63d3_c6d9_5581_fe43_50a5_2fcf_u128),
        (
            "shop",
            "expiring",
            1 << 50,
            0x0f1c_8f4b_7a92_0520_c58d_05af_7ea9_6c8b,
        ),
        ("", "plain", 0, 0xabaa_aa2a_1af7_f8e1_f1f6_03d6_9118_eada),
    ] {
        let import = v1::PutRequest {
            op_id: op_id.to_be_bytes().to_vec().into(),
            expires_at_ms,
            w: count(3),
            ..put_with_op_id(bucket, key, "milk", &Bytes::new())
        };
        for index in 0..3 {
            cluster.put_ok(index, import.clone()).await;
            cluster.put_ok(index, import.clone()).await;
            let get = v1::GetRequest {
                bucket: bucket.into(),
                r: count(3),
                ..get(key)
            };
            let found = cluster.kv(0).get(get).await.unwrap().into_inner();
            assert_eq!(values(&found), ["milk"], "{bucket}/{key}, import {index}");
            let delete = v1::DeleteRequest {
                w: count(3),
                ..deletion(bucket, key, &found.context)
            };
            cluster.kv(index).delete(delete).await.unwrap();
        }
    }
}
