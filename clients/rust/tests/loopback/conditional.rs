//! Conditional writes.

use std::time::Duration;

use crate::support::{self, Action, Cluster};
use dynamo_client::{Client, Context, Error, Outcome, WriteOptions};

async fn client(cluster: &Cluster) -> Client {
    crate::clock::simulate();
    Client::builder()
        .endpoints(cluster.addresses())
        .attempt_timeout(Duration::from_millis(300))
        .deadline(Duration::from_mins(1))
        .connect()
        .await
        .unwrap()
}

#[tokio::test]
async fn conditional_put_goes_to_the_first_primary_and_a_conflict_has_the_current_value() {
    let cluster = Cluster::start(4).await;
    let client = client(&cluster).await;
    let key = cluster.key_at(2);
    let written = client.put_if(&key, "mine", &Context::none()).await.unwrap();
    let error = client.put_if(&key, "yours", &Context::none()).await.unwrap_err();
    assert_eq!(
        (error.reason(), error.outcome()),
        ("CONFLICT", Outcome::NotApplied)
    );
    let Error::Conflict { found } = error else {
        panic!("{error}");
    };
    // Uses the type's released name.
    let current: &dynamo_client::There = &found;
    assert_eq!(current.single().unwrap().as_ref(), b"mine");
    client.put_if(&key, "new", &written.context).await.unwrap();
    let request_counts: Vec<usize> = cluster
        .nodes
        .iter()
        .map(|node| node.data_requests().len())
        .collect();
    assert_eq!(request_counts, [0, 0, 3, 0]);
}

#[tokio::test]
async fn conditional_put_with_a_lost_response_is_retried_with_its_op_id() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    for node in &cluster.nodes {
        node.script([Action::ServeAndHang]);
    }
    client.put_if("key", "mine", &Context::none()).await.unwrap();
    let ids: Vec<_> = cluster.nodes.iter().flat_map(support::FakeNode::op_ids).collect();
    assert!(
        ids.len() > 1 && ids.iter().all(|id| *id == ids[0] && id.len() == 16),
        "{ids:?}"
    );
}

#[tokio::test]
async fn touch_rewrites_the_value_only_if_it_is_unchanged() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    let absent = client.find("key").await.unwrap();
    assert!(absent.versions.is_empty() && absent.context.is_none());
    let ttl = Duration::from_mins(1);
    let error = client.touch("key", &absent, ttl).await.unwrap_err();
    assert!(
        matches!(&error, Error::Conflict { found } if found.is_absent()),
        "{error}"
    );
    client.put("key", "alice", &absent.context).await.unwrap();
    let found = client.find("key").await.unwrap();
    client.touch("key", &found, ttl).await.unwrap();
    let touched = client.find("key").await.unwrap();
    assert_eq!(touched.single(), found.single());
    assert_ne!(touched.context, found.context);
    let error = client.touch("key", &found, ttl).await.unwrap_err();
    assert!(matches!(error, Error::Conflict { .. }), "{error}");
}

#[tokio::test]
async fn linearizable_read_goes_to_the_first_primary() {
    let cluster = Cluster::start(4).await;
    let client = client(&cluster).await;
    let key = cluster.key_at(2);
    client.put_if(&key, "v", &Context::none()).await.unwrap();
    for _ in 0..4 {
        let found = client.get_linearizable(&key).await.unwrap();
        assert_eq!(found.single().unwrap(), "v");
    }
    assert_eq!(
        (cluster.nodes[2].data_requests().len(), cluster.data_requests()),
        (5, 5)
    );
}

/// Returns `may_be_retry`, and whether `retry_age_ms` is set, for each recorded request.
fn retry_markers(cluster: &Cluster) -> Vec<(bool, bool)> {
    let attempts = cluster.state.attempts.lock().unwrap();
    let attempts = attempts.iter().map(|attempt| attempt.unwrap());
    attempts
        .map(|attempt| (attempt.may_be_retry, attempt.retry_age_ms > 0))
        .collect()
}

#[tokio::test]
async fn retry_of_a_conditional_crdt_update_is_marked() {
    let cluster = Cluster::start(1).await;
    let client = client(&cluster).await;
    cluster.nodes[0].script([Action::ServeThenFail(support::partial(1))]);
    let update = client.update("likes", "page").only_if_unchanged();
    update.increment(1).await.unwrap();
    assert_eq!(retry_markers(&cluster), [(false, false), (false, true)]);
}

#[tokio::test]
async fn write_with_the_callers_op_id_is_marked_as_a_possible_retry() {
    let cluster = Cluster::start(1).await;
    let client = client(&cluster).await;
    cluster.nodes[0].script([Action::Fail(support::partial(1))]);
    let options = WriteOptions {
        op_id: Some([7; 16]),
        ..WriteOptions::default()
    };
    client
        .put_with("key", "a", &Context::none(), &options)
        .await
        .unwrap();
    client.put("key", "b", &Context::none()).await.unwrap();
    assert_eq!(
        retry_markers(&cluster),
        [(true, false), (true, true), (false, false)]
    );
}
