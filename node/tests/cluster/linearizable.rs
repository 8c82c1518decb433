//! Tests of conditional deletes, linearizable gets and fencing tokens, also across restarts and ring changes.

use bytes::Bytes;
use dynamo_proto::{
    admin::bucket::Conflict,
    v1::{self, delete_if_response::Result as Deleted, update_request::Operation},
};
use futures::future::join_all;
use tonic::{Code, Status};

use crate::{
    conditional::{deletion, expect_written, put_if, put_with_op_id, read, set_policy},
    harness::{Cluster, ClusterSpec, count, get, put, reason_of, until, values},
};

async fn delete_if(cluster: &Cluster, index: usize, delete: v1::DeleteRequest) -> Result<Deleted, Status> {
    let request = v1::DeleteIfRequest { delete: Some(delete) };
    Ok(cluster
        .kv(index)
        .delete_if(request)
        .await?
        .into_inner()
        .result
        .unwrap())
}

async fn get_linearizable(cluster: &Cluster, index: usize, key: &str) -> Result<v1::GetResponse, Status> {
    Ok(cluster.kv(index).get_linearizable(get(key)).await?.into_inner())
}

/// Conditionally replaces the value of `key`, and returns the reply's context and fencing token.
async fn replace(cluster: &Cluster, index: usize, key: &str, value: &str, context: &Bytes) -> (Bytes, u64) {
    let put = put_with_op_id("", key, value, context);
    let written = expect_written(put_if(cluster, index, put).await.unwrap());
    (written.context, written.info.unwrap().fencing_token)
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_one_concurrent_conditional_delete_succeeds() {
    let cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    set_policy(&cluster, "lww", Conflict::Lww).await;
    set_policy(&cluster, "likes", Conflict::Counter).await;
    for bucket in ["", "lww"] {
        cluster
            .put_ok(0, put_with_op_id(bucket, "token", "unused", &Bytes::new()))
            .await;
    }
    let increment = v1::UpdateRequest {
        bucket: "likes".into(),
        key: "token".into(),
        operation: Some(Operation::Increment(1)),
        ..v1::UpdateRequest::default()
    };
    cluster.kv(0).update(increment).await.unwrap();
    for bucket in ["", "lww", "likes"] {
        let context = read(&cluster, bucket, "token").await.context;
        let deletes =
            (0..20).map(|number| delete_if(&cluster, number % 4, deletion(bucket, "token", &context)));
        let results = join_all(deletes).await.into_iter().map(Result::unwrap);
        assert_eq!(
            results
                .filter(|result| matches!(result, Deleted::Written(_)))
                .count(),
            1,
            "{bucket}"
        );
        let current = read(&cluster, bucket, "token").await;
        assert!(
            current.versions.is_empty() && current.typed.is_none(),
            "{current:?}"
        );
    }
    for (force, reason) in [(false, "CONTEXT_REQUIRED"), (true, "INVALID_ARGUMENT")] {
        let delete = v1::DeleteRequest {
            force,
            ..deletion("", "token", &Bytes::new())
        };
        let error = delete_if(&cluster, 0, delete).await.unwrap_err();
        assert_eq!(reason_of(&error), (Code::InvalidArgument, reason.into()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn linearizable_get_returns_the_fencing_token_and_needs_a_majority() {
    let mut cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    let (primaries, others) = cluster.placement("lease").await;
    let absent = get_linearizable(&cluster, others[0], "lease").await.unwrap_err();
    assert_eq!(reason_of(&absent), (Code::NotFound, "KEY_NOT_FOUND".into()));
    assert!(!cluster.has_record(primaries[0], "lease").await);

    let (context, token) = replace(&cluster, others[0], "lease", "first", &Bytes::new()).await;
    cluster.stop_node(primaries[0]).await;
    // The second primary takes over at once. Its write-back changes neither the token nor the context.
    let current = get_linearizable(&cluster, others[0], "lease").await.unwrap();
    assert_eq!(
        (values(&current), &current.context),
        (vec!["first".to_owned()], &context)
    );
    assert!(token > 0 && current.info.unwrap().fencing_token == token);
    assert!(replace(&cluster, others[0], "lease", "second", &context).await.1 > token);

    cluster.stop_node(primaries[1]).await;
    let error = get_linearizable(&cluster, others[0], "lease").await.unwrap_err();
    assert_eq!(reason_of(&error), (Code::Unavailable, "QUORUM_NOT_MET".into()));
    assert!(error.message().contains("majority"), "{error}");

    // The alerts ReadsFailing and WritesFailing depend on this counter.
    put_if(&cluster, others[0], put("lease", "third", &context))
        .await
        .unwrap_err();
    delete_if(&cluster, others[0], deletion("", "lease", &context))
        .await
        .unwrap_err();
    for label in ["op=\"get\"", "op=\"put\"", "op=\"delete\""] {
        let failures = cluster.metric_sum("dynamo_quorum_failures_total", label).await;
        assert_eq!(failures, 1, "{label}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unconditional_writes_replace_exactly_the_conditional_versions_that_they_have_seen() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let (first, _) = replace(&cluster, 0, "mixed", "first", &Bytes::new()).await;
    let (second, _) = replace(&cluster, 0, "mixed", "second", &first).await;
    cluster.put_ok(1, put("mixed", "stale", &first)).await;
    assert_eq!(values(&read(&cluster, "", "mixed").await), ["second", "stale"]);
    // A takeover writes the record back. The old context still covers its version.
    cluster.restart_node(cluster.placement("mixed").await.0[0]).await;
    cluster.wait_ready().await;
    get_linearizable(&cluster, 1, "mixed").await.unwrap();
    cluster.put_ok(2, put("mixed", "third", &second)).await;
    let current = get_linearizable(&cluster, 2, "mixed").await.unwrap();
    assert_eq!(values(&current), ["stale", "third"]);

    assert!(matches!(
        delete_if(&cluster, 0, deletion("", "mixed", &current.context)).await,
        Ok(Deleted::Written(_))
    ));
    until("the record is garbage-collected", || async {
        cluster.digests("", "mixed").await == [None].into()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_that_misses_its_requested_quorum_fails_before_it_is_proposed() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let to_all = |key| v1::PutRequest {
        w: count(3),
        ..put(key, "value", &Bytes::new())
    };
    let written = expect_written(put_if(&cluster, 0, to_all("a")).await.unwrap());
    assert_eq!(written.outcome.unwrap().durable, 3);
    cluster.stop_node(2).await;
    for observer in [0, 1] {
        cluster.wait_down(observer, 2).await;
    }
    let error = put_if(&cluster, 0, to_all("b")).await.unwrap_err();
    assert_eq!(
        error.metadata().get("dynamo-outcome").unwrap(),
        "not_applied",
        "{error}"
    );
    assert_eq!(
        get_linearizable(&cluster, 1, "b").await.unwrap_err().code(),
        Code::NotFound
    );
}

/// Every replica of every key is replaced, so only inherited promises and receipts remain.
#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_and_retries_are_recognized_after_all_replicas_are_replaced() {
    let mut cluster = Cluster::start(ClusterSpec::fast(6, 3).with_ring_size(3)).await;
    cluster.restart_node(0).await;
    cluster.wait_ready().await;
    let mut contexts = vec![Bytes::new()];
    for value in ["first", "second", "third", "fourth"] {
        contexts.push(
            replace(&cluster, 0, "kept", value, contexts.last().unwrap())
                .await
                .0,
        );
    }
    let (context, token) = replace(&cluster, 0, "collected", "old", &Bytes::new()).await;
    delete_if(&cluster, 0, deletion("", "collected", &context))
        .await
        .unwrap();
    until("the record is garbage-collected", || async {
        cluster.digests("", "collected").await == [None].into()
    })
    .await;

    let epoch = cluster.commit(0, &cluster.target(&[3, 4, 5])).await;
    cluster.wait_for_ring(epoch, &[3, 4, 5]).await;
    assert!(replace(&cluster, 3, "collected", "new", &Bytes::new()).await.1 > token + 1);
    assert_eq!(
        replace(&cluster, 4, "kept", "first", &contexts[0]).await.0,
        contexts[1]
    );
    assert_eq!(
        values(&get_linearizable(&cluster, 5, "kept").await.unwrap()),
        ["fourth"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_get_returns_a_conditionally_written_record_in_the_first_format() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    assert!(replace(&cluster, 0, "key", "value", &Bytes::new()).await.1 > 0);
    // Released clients that coordinate reads themselves decode only the first format.
    cluster.wait_equal("", "key").await;
    let request = v1::ReplicaGetRequest {
        key: "key".into(),
        ..v1::ReplicaGetRequest::default()
    };
    let replica = cluster.kv(0).replica_get(request).await.unwrap().into_inner();
    assert_eq!(replica.state.unwrap()[0], 1);
}
