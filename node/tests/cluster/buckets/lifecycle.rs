//! Creating a policy for a bucket that is in use, and deleting policies.

use bytes::Bytes;
use dynamo_proto::{
    admin::{
        self, DeleteBucketPolicyRequest, DeleteBucketPolicyResponse, ListBucketsRequest, SetBucketRequest,
        bucket::Conflict,
    },
    v1::{self, ensure_bucket_request::Conflict as Rule, typed_value::Value, update_request::Operation},
};
use futures::{StreamExt as _, future::join_all, stream};
use tonic::{Code, Status};

use super::{bucket, get_request, read_typed, update};
use crate::harness::{Cluster, ClusterSpec, get, no_repair, put, reason_of, until, values};

async fn ensure(cluster: &Cluster, node: usize, name: &str, rule: Rule, ttl_ms: u64) -> Result<(), Status> {
    let request = v1::EnsureBucketRequest {
        bucket: name.into(),
        conflict: rule.into(),
        ttl_ms,
    };
    let mut request = tonic::Request::new(request);
    request.set_timeout(std::time::Duration::from_secs(20));
    cluster.kv(node).ensure_bucket(request).await.map(drop)
}

async fn delete(cluster: &Cluster, name: &str, force: bool) -> Result<DeleteBucketPolicyResponse, Status> {
    let request = DeleteBucketPolicyRequest {
        name: name.into(),
        force,
    };
    let reply = cluster.admin(0).delete_bucket_policy(request).await?;
    Ok(reply.into_inner())
}

async fn policy_names(cluster: &Cluster, node: usize) -> Vec<String> {
    let reply = cluster.admin(node).list_buckets(ListBucketsRequest {}).await;
    let buckets = reply.unwrap().into_inner().buckets;
    buckets.into_iter().map(|bucket| bucket.name).collect()
}

fn put_into(bucket: &str, key: &str) -> v1::PutRequest {
    v1::PutRequest {
        bucket: bucket.into(),
        ..put(key, "value", &Bytes::new())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ensure_does_not_change_a_nonempty_bucket_with_the_default_policy() {
    let mut cluster = Cluster::start(ClusterSpec::fast(5, 0)).await;
    let written = cluster.put_ok(0, put_into("orders", "key")).await;
    // With five nodes, two have no replica of the key.
    for node in 0..5 {
        // A TTL alone is accepted, but creates no policy.
        ensure(&cluster, node, "orders", Rule::Siblings, 1000)
            .await
            .unwrap();
        for rule in [Rule::Counter, Rule::Lww] {
            let status = ensure(&cluster, node, "orders", rule, 0).await.unwrap_err();
            assert_eq!(
                reason_of(&status),
                (Code::FailedPrecondition, "OTHER_POLICY".into())
            );
            assert!(status.message().contains("has keys"), "{status}");
        }
    }
    assert_eq!(policy_names(&cluster, 0).await, [""; 0]);

    cluster.put_ok(0, put_into("plain", "key")).await;
    ensure(&cluster, 1, "plain", Rule::Siblings, 0).await.unwrap();

    let delete_key = v1::DeleteRequest {
        bucket: "orders".into(),
        key: "key".into(),
        context: written.context,
        ..v1::DeleteRequest::default()
    };
    cluster.kv(0).delete(delete_key).await.unwrap();
    ensure(&cluster, 2, "orders", Rule::Counter, 0).await.unwrap();

    for index in 1..5 {
        cluster.stop_node(index).await;
    }
    ensure(&cluster, 0, "orders", Rule::Counter, 0).await.unwrap();
    let status = ensure(&cluster, 0, "unknown", Rule::Counter, 0)
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn instances_that_ensure_and_write_concurrently_all_succeed() {
    let cluster = &Cluster::start(ClusterSpec::fast(3, 0)).await;
    for round in 0..8 {
        let name = &format!("visits-{round}");
        let instance = |index: usize| async move {
            ensure(cluster, index % 3, name, Rule::Counter, 0).await.unwrap();
            let increment = update(name, Operation::Increment(1));
            cluster.kv(index % 3).update(increment).await.unwrap();
        };
        join_all((0..9).map(instance)).await;
        assert_eq!(read_typed(cluster, 0, name).await, Value::Counter(9));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_policy_stays_deleted_after_an_outage_and_restarts() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    for name in ["old", "stays"] {
        cluster.set_bucket(bucket(name, Conflict::Counter)).await;
    }
    cluster.stop_node(2).await;
    let deleted = delete(&cluster, "old", false).await.unwrap();
    assert!(deleted.existed && deleted.slot_held_until.contains("node-2"));
    assert_eq!(deleted.unreached, ["node-2"]);
    cluster.restart_node(0).await;
    cluster.start_node(2).await;
    cluster.wait_ready().await;
    until("the deletion reaches the node that was down", || async {
        policy_names(&cluster, 2).await == ["stays"]
    })
    .await;
    until("a repeated deletion purges the tombstone", || async {
        let repeated = delete(&cluster, "old", false).await.unwrap();
        assert!(!repeated.existed);
        repeated.unreached.is_empty()
    })
    .await;
    for index in 0..3 {
        cluster.stop_node(index).await;
    }
    for index in 0..3 {
        cluster.start_node(index).await;
    }
    cluster.wait_ready().await;
    let mut version = 1;
    for index in 0..3 {
        assert_eq!(policy_names(&cluster, index).await, ["stays"]);
        // A client still sends the highest version that it has seen.
        let request = v1::PutRequest {
            bucket_version: version,
            ..put_into("old", "key")
        };
        version = cluster.put_ok(index, request).await.info.unwrap().bucket_version;
    }
    cluster.set_bucket(bucket("old", Conflict::Lww)).await;
    let reply = cluster.put_ok(1, put_into("old", "key")).await;
    assert!(reply.info.unwrap().bucket_version > version);
}

/// Background repair is off, so only the reads can find the single replica of each key.
#[tokio::test(flavor = "multi_thread")]
async fn single_replica_keys_stay_readable_after_forced_policy_deletion() {
    let cluster = Cluster::start(ClusterSpec {
        configure: no_repair,
        ..ClusterSpec::new(4, 0)
    })
    .await;
    let single = admin::Bucket {
        replicas: 1,
        ..bucket("single", Conflict::Lww)
    };
    cluster.set_bucket(single).await;
    for number in 0..24 {
        cluster
            .put_ok(number % 4, put_into("single", &format!("key-{number}")))
            .await;
    }
    let status = delete(&cluster, "single", false).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        (Code::FailedPrecondition, "BUCKET_NOT_EMPTY".into())
    );
    assert_eq!(policy_names(&cluster, 0).await, ["single"]);
    assert!(delete(&cluster, "single", true).await.unwrap().existed);
    for number in 0..24 {
        let request = v1::GetRequest {
            bucket: "single".into(),
            ..get(&format!("key-{number}"))
        };
        let response = cluster
            .kv((number + 1) % 4)
            .get(request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(values(&response), ["value"]);
        assert_eq!(response.info.unwrap().quorum.unwrap().replicas, 3);
    }
    assert_eq!(
        cluster.kv(0).get(get_request("single")).await.unwrap_err().code(),
        Code::NotFound
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_limit_error_names_the_remedy_and_deletion_frees_slots() {
    let cluster = &Cluster::start(ClusterSpec::fast(1, 0).with_factor(1)).await;
    let set = async |name: String| {
        let bucket = Some(bucket(&name, Conflict::Lww));
        cluster
            .admin(0)
            .set_bucket(SetBucketRequest { bucket, limits: None })
            .await
            .map(drop)
    };
    let created = stream::iter(0..1000).map(|number| set(format!("tenant-{number}")));
    assert!(created.buffered(8).all(async |result| result.is_ok()).await);
    let rejections = || cluster.metric(0, "dynamo_limit_reached_total", "\"bucket_policies\"");
    let before = rejections().await;
    let status = set("newcomer".into()).await.unwrap_err();
    assert!(
        status.message().contains("`dynamoctl bucket delete-policy NAME`"),
        "{status}"
    );
    assert!(rejections().await > before);
    ensure(cluster, 0, "plain", Rule::Siblings, 0).await.unwrap();

    let deleted = delete(cluster, "tenant-0", false).await.unwrap();
    assert_eq!(deleted.slot_held_until, "");
    for number in 1000..1010 {
        let name = format!("tenant-{number}");
        set(name.clone()).await.unwrap();
        assert_eq!(policy_names(cluster, 0).await.len(), 1000);
        assert_eq!(delete(cluster, &name, false).await.unwrap().slot_held_until, "");
    }
}
