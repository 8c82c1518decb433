//! Batches and listings.

use std::{collections::BTreeSet, time::Duration};

use crate::support::{self, Action, Cluster, SeenRequest, partial};
use dynamo_client::{Builder, Client, Context, Error, ListOptions, PutEntry, ReadOptions, WriteOptions};
use futures::TryStreamExt as _;
use tonic::Status;

fn builder(cluster: &Cluster) -> Builder {
    crate::clock::simulate();
    Client::builder()
        .endpoints(cluster.addresses())
        .attempt_timeout(Duration::from_millis(200))
}

/// For tests without unresponsive nodes: long timeouts keep a loaded machine from causing retries.
fn long_timeout_builder(cluster: &Cluster) -> Builder {
    builder(cluster)
        .attempt_timeout(Duration::from_secs(20))
        .deadline(Duration::from_mins(1))
}

fn entries(count: usize) -> Vec<PutEntry> {
    (0..count)
        .map(|index| PutEntry::new(format!("key-{index:04}"), format!("value-{index}")))
        .collect()
}

#[tokio::test]
async fn batch_results_are_in_order_and_keys_fail_independently() {
    let cluster = Cluster::start(6).await;
    let client = long_timeout_builder(&cluster).connect().await.unwrap();
    let mut batch = entries(900);
    batch[450] = PutEntry::new("", "no key");
    batch[451].context = Context::from_bytes("damaged");
    let written = client.batch_put(batch, &WriteOptions::default()).await;
    assert_eq!(written.len(), 900);
    for (index, result) in written.iter().enumerate() {
        match index {
            450 | 451 => assert!(matches!(result, Err(Error::InvalidArgument { .. })), "{result:?}"),
            _ => assert_eq!(result.as_ref().unwrap().info.hops, 0),
        }
    }
    let mut keys: Vec<_> = entries(900).into_iter().map(|entry| entry.key).collect();
    keys.push("absent".into());
    let found = client.batch_get(&keys, &ReadOptions::default()).await;
    for (index, result) in found.iter().enumerate() {
        match index {
            450 | 451 | 900 => assert!(matches!(result, Err(Error::NotFound { .. })), "{result:?}"),
            _ => assert_eq!(
                result.as_ref().unwrap().single().unwrap(),
                &format!("value-{index}")
            ),
        }
    }
    let sizes = cluster
        .nodes
        .iter()
        .flat_map(support::FakeNode::seen)
        .filter_map(|seen| match seen {
            SeenRequest::BatchGet(size) | SeenRequest::BatchPut(size) => Some(size),
            _ => None,
        });
    assert!(sizes.into_iter().all(|size| size <= 100));
}

#[tokio::test]
async fn failed_entries_are_retried_elsewhere_and_applied_once() {
    let cluster = Cluster::start(3).await;
    let client = builder(&cluster).connect().await.unwrap();
    cluster.nodes[0].script([Action::ServeThenFail(partial(1))]);
    cluster.nodes[1].script([Action::ServeAndHang]);
    let results = client.batch_put(entries(60), &WriteOptions::default()).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    let data = cluster.state.data.lock().unwrap();
    assert_eq!((data.len(), data.values().map(Vec::len).max()), (60, Some(1)));
}

#[tokio::test]
async fn a_batch_ends_at_its_deadline() {
    let cluster = Cluster::start(3).await;
    let client = builder(&cluster).connect().await.unwrap();
    cluster.nodes.iter().for_each(|node| node.freeze(true));
    let start = tokio::time::Instant::now();
    let options = ReadOptions {
        deadline: Some(Duration::from_millis(300)),
        ..ReadOptions::default()
    };
    let results = client.batch_get(["a", "b"], &options).await;
    let elapsed = start.elapsed();
    assert!((290..350).contains(&elapsed.as_millis()), "{elapsed:?}");
    assert!(
        results
            .iter()
            .all(|result| matches!(result, Err(Error::DeadlineExceeded { .. })))
    );
}

#[tokio::test]
async fn oversized_batch_response_is_fetched_key_by_key() {
    let cluster = Cluster::start(3).await;
    let client = long_timeout_builder(&cluster)
        .message_bytes_max(1 << 20, 64 << 10)
        .connect()
        .await
        .unwrap();
    let batch: Vec<_> = (0..20)
        .map(|index| PutEntry::new(format!("k{index}"), vec![1; 30 << 10]))
        .collect();
    assert!(
        client
            .batch_put(batch, &WriteOptions::default())
            .await
            .iter()
            .all(Result::is_ok)
    );
    let keys: Vec<_> = (0..20).map(|index| format!("k{index}")).collect();
    let found = client.batch_get(&keys, &ReadOptions::default()).await;
    assert!(
        found
            .iter()
            .all(|result| result.as_ref().unwrap().single().unwrap().len() == 30 << 10)
    );
    // A key that is too large even alone fails separately.
    for _ in 0..3 {
        client
            .put("k0", vec![2; 30 << 10], &Context::none())
            .await
            .unwrap();
    }
    let found = client.batch_get(&keys, &ReadOptions::default()).await;
    assert!(
        matches!(found[0], Err(Error::ResourceExhausted { .. })),
        "{:?}",
        found[0]
    );
    assert!(found[1..].iter().all(Result::is_ok));
}

#[tokio::test]
async fn listing_resumes_at_another_node_without_gaps_or_duplicates() {
    let cluster = Cluster::start(3).await;
    let client = long_timeout_builder(&cluster).connect().await.unwrap();
    client.batch_put(entries(250), &WriteOptions::default()).await;
    client.put("other", "v", &Context::none()).await.unwrap();
    for node in &cluster.nodes {
        node.script([Action::Fail(Status::unavailable("torn"))]);
    }
    let options = ListOptions {
        prefix: "key-".into(),
        page_size: 100,
        ..ListOptions::default()
    };
    let pages: Vec<_> = client.list_pages(options.clone()).try_collect().await.unwrap();
    let keys: Vec<_> = pages.iter().flat_map(|page| page.keys.clone()).collect();
    let expected: Vec<_> = entries(250).into_iter().map(|entry| entry.key).collect();
    assert_eq!(keys, expected);
    let tokens = cluster
        .nodes
        .iter()
        .flat_map(support::FakeNode::seen)
        .filter_map(|seen| match seen {
            SeenRequest::ListKeys { token } => Some(token),
            _ => None,
        });
    assert_eq!(
        tokens.collect::<BTreeSet<_>>(),
        ["", "key-0099", "key-0199"].map(String::from).into()
    );
    // A limit, and resuming from a token.
    let limited = ListOptions {
        limit: 150,
        ..options.clone()
    };
    let pages: Vec<_> = client.list_pages(limited).try_collect().await.unwrap();
    assert_eq!(pages.iter().map(|page| page.keys.len()).sum::<usize>(), 150);
    let rest = ListOptions {
        page_token: "key-0199".into(),
        ..options
    };
    let pages: Vec<_> = client.list_pages(rest).try_collect().await.unwrap();
    assert_eq!(pages.iter().map(|page| page.keys.len()).sum::<usize>(), 50);
    let all: Vec<_> = client.list_keys("").try_collect().await.unwrap();
    assert_eq!(all.len(), 251);
    let none: Vec<_> = client.list_keys("zzz").try_collect().await.unwrap();
    assert!(none.is_empty());

    // A heartbeat is not returned as a page.
    client.put("slow-1", "value", &Context::none()).await.unwrap();
    let slow = ListOptions {
        prefix: "slow".into(),
        ..ListOptions::default()
    };
    let pages: Vec<_> = client.list_pages(slow).try_collect().await.unwrap();
    assert_eq!(pages.len(), 1);
    assert_eq!(pages[0].keys, ["slow-1"]);
}

#[tokio::test]
async fn delete_with_a_listed_context_keeps_later_writes() {
    let cluster = Cluster::start(1).await;
    let client = long_timeout_builder(&cluster).connect().await.unwrap();
    for key in ["a", "b"] {
        client.put(key, "old", &Context::none()).await.unwrap();
    }
    let found: Vec<_> = client.list_found("").try_collect().await.unwrap();
    let seen = client.get("b").await.unwrap().context;
    client.put("b", "new", &seen).await.unwrap();
    for found in found {
        client.delete(&found.key, &found.context.unwrap()).await.unwrap();
    }
    let remaining: Vec<_> = client.list_keys("").try_collect().await.unwrap();
    assert_eq!(remaining, ["b"]);
    assert_eq!(client.get("b").await.unwrap().single().unwrap(), "new");
}

#[tokio::test]
async fn listing_without_the_requested_contexts_reports_a_node_that_is_too_old() {
    let cluster = Cluster::start(1).await;
    let client = long_timeout_builder(&cluster).connect().await.unwrap();
    // The mock node lists CRDTs without their contexts.
    client.update(client.bucket(), "a").increment(1).await.unwrap();
    let error = client.list_found("").try_collect::<Vec<_>>().await.unwrap_err();
    assert_eq!(error.reason(), "OLDER_RELEASE");
    assert_eq!(error.detail().unwrap().attempts, 1);
}

#[tokio::test]
async fn listing_failure_before_the_first_key_is_not_an_empty_result() {
    let cluster = Cluster::start(1).await;
    let client = long_timeout_builder(&cluster).connect().await.unwrap();
    client.put("key", "value", &Context::none()).await.unwrap();
    // The node fails once, and lists its key on the retry.
    cluster.nodes[0].script([Action::ServeThenFail(partial(0))]);
    let keys: Vec<_> = client.list_keys("").try_collect().await.unwrap();
    assert_eq!(keys, ["key"]);
    cluster.nodes[0].script((0..100).map(|_| Action::ServeThenFail(partial(0))));
    let short_timeout_client = builder(&cluster).connect().await.unwrap();
    let error = short_timeout_client
        .list_keys("")
        .try_collect::<Vec<_>>()
        .await
        .unwrap_err();
    assert_eq!(error.reason(), "QUORUM_NOT_MET");
}
