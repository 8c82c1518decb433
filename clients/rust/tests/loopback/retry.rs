//! Retries when nodes fail, reject requests or do not respond.

use std::time::Duration;

use crate::support::{self, Action, Cluster, not_applied, partial, status};
use dynamo_client::{Builder, Client, Context, Error, Outcome, WriteOptions};
use tokio::time::Instant;
use tonic::{Code, Status};

const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(200);

fn builder(cluster: &Cluster) -> Builder {
    crate::clock::simulate();
    Client::builder()
        .endpoints(cluster.addresses())
        .attempt_timeout(ATTEMPT_TIMEOUT)
}

/// For tests without unresponsive nodes: long timeouts keep a loaded machine from causing retries.
async fn client(cluster: &Cluster) -> Client {
    let long_timeouts = builder(cluster)
        .attempt_timeout(Duration::from_secs(20))
        .deadline(Duration::from_mins(1));
    long_timeouts.connect().await.unwrap()
}

fn versions(cluster: &Cluster) -> usize {
    cluster.state.data.lock().unwrap().values().map(Vec::len).sum()
}

#[tokio::test]
async fn put_with_a_lost_response_is_retried_elsewhere_with_its_op_id_and_applied_once() {
    let cluster = Cluster::start(3).await;
    let client = builder(&cluster)
        .deadline(Duration::from_secs(10))
        .connect()
        .await
        .unwrap();
    let key = cluster.key_at(0);
    let second = cluster.primaries(&key)[1];
    cluster.nodes[0].script([Action::ServeAndHang]);
    let written = client.put(&key, "v", &Context::none()).await.unwrap();
    assert_eq!(written.info.coordinator, format!("n{second}"));
    let ids = [cluster.nodes[0].op_ids(), cluster.nodes[second].op_ids()].concat();
    assert_eq!(ids.len(), 2);
    assert_eq!((ids[0].len(), &ids[0]), (16, &ids[1]));
    assert_eq!(versions(&cluster), 1);
    // A new put has a new op id.
    client.put(&key, "w", &written.context).await.unwrap();
    assert!(!cluster.nodes[second].op_ids()[1..].contains(&ids[0]));
}

#[tokio::test]
async fn permanent_errors_are_not_retried() {
    let rejections = [
        (
            not_applied(Code::InvalidArgument, "INVALID_ARGUMENT"),
            "InvalidArgument",
        ),
        (
            not_applied(Code::ResourceExhausted, "TOO_MANY_SIBLINGS"),
            "ResourceExhausted",
        ),
        (status(Code::PermissionDenied, "NO_GRANT", Vec::new()), "Refused"),
        (Status::internal("no details"), "Refused"),
    ];
    for (rejection, name) in rejections {
        let cluster = Cluster::start(3).await;
        let client = client(&cluster).await;
        let key = cluster.key_at(1);
        cluster.nodes[1].script([Action::Fail(rejection)]);
        let error = client.put(&key, "v", &Context::none()).await.unwrap_err();
        assert!(format!("{error:?}").starts_with(name), "{error:?}");
        assert_eq!(cluster.data_requests(), 1, "{error}");
    }
}

#[tokio::test]
async fn unavailable_overloaded_and_unready_nodes_cause_failover() {
    let failures = [
        not_applied(Code::Unavailable, "NOT_READY"),
        not_applied(Code::ResourceExhausted, "OVERLOADED"),
        partial(1),
        status(Code::DeadlineExceeded, "WRITE_TIMED_OUT", Vec::new()),
        Status::unavailable("no details"),
    ];
    for failure in failures {
        let cluster = Cluster::start(3).await;
        let client = client(&cluster).await;
        let key = cluster.key_at(0);
        cluster.nodes[0].script([Action::ServeThenFail(failure)]);
        client.put(&key, "v", &Context::none()).await.unwrap();
        assert_eq!((cluster.data_requests(), versions(&cluster)), (2, 1));
        assert_eq!(cluster.nodes[0].data_requests().len(), 1);
    }
}

#[tokio::test]
async fn burst_is_retried_beyond_the_retry_budget() {
    const REJECTIONS: usize = 500;
    let cluster = Cluster::start(1).await;
    let long_timeout = Duration::from_mins(1);
    let builder = builder(&cluster)
        .overload_retries(0)
        .keepalive(long_timeout, long_timeout);
    let client = builder
        .attempt_timeout(long_timeout)
        .deadline(long_timeout)
        .connect()
        .await
        .unwrap();
    cluster.nodes[0]
        .script((0..REJECTIONS).map(|_| Action::Fail(not_applied(Code::ResourceExhausted, "OVERLOADED"))));
    let context = Context::none();
    let puts = (0..5000).map(|index| client.put(format!("key-{index}"), "v", &context));
    for result in futures::future::join_all(puts).await {
        result.unwrap();
    }
    assert_eq!(
        (versions(&cluster), cluster.data_requests()),
        (5000, 5000 + REJECTIONS)
    );
}

#[tokio::test]
async fn deadline_is_enforced_and_a_timed_out_write_has_an_unknown_outcome() {
    let cluster = Cluster::start(3).await;
    let client = builder(&cluster)
        .deadline(Duration::from_millis(700))
        .connect()
        .await
        .unwrap();
    cluster.nodes.iter().for_each(|node| node.freeze(true));
    let start = Instant::now();
    let error = client.put("k", "v", &Context::none()).await.unwrap_err();
    let elapsed = start.elapsed();
    assert!(
        matches!(
            error,
            Error::DeadlineExceeded {
                outcome: Outcome::Unknown,
                ..
            }
        ),
        "{error:?}"
    );
    assert!((690..750).contains(&elapsed.as_millis()), "{elapsed:?}");
    // A shorter deadline for one operation. A read is never applied.
    let start = Instant::now();
    let options = WriteOptions {
        deadline: Some(Duration::from_millis(50)),
        ..WriteOptions::default()
    };
    let error = client
        .put_with("k", "v", &Context::none(), &options)
        .await
        .unwrap_err();
    let elapsed = start.elapsed();
    assert!((40..100).contains(&elapsed.as_millis()), "{elapsed:?}");
    assert!(matches!(error, Error::DeadlineExceeded { .. }), "{error:?}");
    let error = client.get("k").await.unwrap_err();
    assert!(
        matches!(
            error,
            Error::DeadlineExceeded {
                outcome: Outcome::NotApplied,
                ..
            }
        ),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_partial_write_is_reported_as_such() {
    let cluster = Cluster::start(3).await;
    let client = builder(&cluster)
        .deadline(Duration::from_millis(400))
        .connect()
        .await
        .unwrap();
    cluster.nodes[0].script([Action::Fail(partial(1))]);
    for node in &cluster.nodes {
        node.script((0..40).map(|_| Action::Fail(not_applied(Code::Unavailable, "QUORUM_NOT_MET"))));
    }
    let error = client
        .put(cluster.key_at(0), "v", &Context::none())
        .await
        .unwrap_err();
    let Error::Unavailable { outcome, detail } = error else {
        panic!("{error:?}")
    };
    assert_eq!(
        outcome,
        Outcome::Partial {
            acks: 1,
            primaries: 1,
            durable: 1
        }
    );
    assert_eq!(
        (detail.code, detail.reason.as_str()),
        (Code::Unavailable, "QUORUM_NOT_MET")
    );
    assert!(detail.attempts > 3, "{detail:?}");
    // If every node reports `not_applied`, so does the client.
    let error = client
        .put(cluster.key_at(1), "v", &Context::none())
        .await
        .unwrap_err();
    assert!(
        matches!(
            error,
            Error::Unavailable {
                outcome: Outcome::NotApplied,
                ..
            }
        ),
        "{error:?}"
    );
}

#[tokio::test]
async fn write_to_unreachable_nodes_is_not_applied() {
    crate::clock::simulate();
    let endpoints = [support::closed_port(), support::closed_port()];
    let client = Client::builder()
        .endpoints(endpoints.clone())
        .deadline(Duration::from_millis(300))
        .build()
        .unwrap();
    let error = client.put("k", "v", &Context::none()).await.unwrap_err();
    let Error::Unavailable { outcome, detail } = error else {
        panic!("{error:?}")
    };
    assert_eq!(outcome, Outcome::NotApplied);
    assert!(
        endpoints.contains(&detail.node) && detail.message.contains("refused"),
        "{detail}"
    );
}

#[tokio::test]
async fn put_with_the_read_context_supersedes_siblings_and_tombstones() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    client.put("k", "v1", &Context::none()).await.unwrap();
    client.put("k", "v2", &Context::none()).await.unwrap();
    let found = client.get("k").await.unwrap();
    assert_eq!((found.versions.len(), found.single()), (2, None));
    client.put("k", "v3", &found.context).await.unwrap();
    let found = client.get("k").await.unwrap();
    assert_eq!(found.single().map(|value| &value[..]), Some(&b"v3"[..]));
    // A delete with the context; the absent key's context goes with the next put.
    client.delete("k", &found.context).await.unwrap();
    let error = client.get("k").await.unwrap_err();
    let Error::NotFound { context } = error else {
        panic!("{error:?}")
    };
    assert!(!context.is_none());
    client.put("k", "v4", &context).await.unwrap();
    let found = client.get("k").await.unwrap();
    assert!(!found.deleted_concurrently);
    assert_eq!(found.versions.len(), 1);
    assert!(client.get("never").await.unwrap_err().is_not_found());
    client
        .delete_with("k", None, &WriteOptions::default())
        .await
        .unwrap();
    assert!(client.get("k").await.unwrap_err().is_not_found());
}

#[tokio::test]
async fn corrupt_context_is_rejected_and_changes_nothing() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    client.put("k", "v", &Context::none()).await.unwrap();
    let error = client
        .put("k", "w", &Context::from_bytes("damaged"))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::InvalidArgument { .. }));
    assert_eq!(error.reason(), "INVALID_CONTEXT");
    assert_eq!(
        client.get("k").await.unwrap().single().map(|value| &value[..]),
        Some(&b"v"[..])
    );
}

#[tokio::test]
async fn resolve_creates_an_absent_key_and_merges_siblings() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster).await;
    client
        .resolve("cart", |siblings| siblings.len().to_string())
        .await
        .unwrap();
    client.put("cart", "potato", &Context::none()).await.unwrap();
    client.put("cart", "onion", &Context::none()).await.unwrap();
    client
        .resolve("cart", |mut siblings| {
            siblings.sort();
            siblings.join(&b"+"[..])
        })
        .await
        .unwrap();
    let found = client.get("cart").await.unwrap();
    assert_eq!(
        found.single().map(|value| &value[..]),
        Some(&b"0+onion+potato"[..])
    );
}

#[tokio::test]
async fn oversized_request_is_rejected_locally() {
    let cluster = Cluster::start(3).await;
    let client = builder(&cluster)
        .message_bytes_max(1000, 1 << 20)
        .connect()
        .await
        .unwrap();
    let error = client
        .put("k", vec![0; 1000], &Context::none())
        .await
        .unwrap_err();
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error:?}");
    client.put("k", vec![0; 900], &Context::none()).await.unwrap();
    assert_eq!(cluster.data_requests(), 1);
}
