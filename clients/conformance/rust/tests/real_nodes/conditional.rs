//! Conditional deletes, linearizable reads, atomic updates and repeated op ids.

use std::collections::BTreeMap;

use dynamo_client::{Client, Conflict, Context, Error, Found, ResolveOptions, WriteOptions};
use dynamo_test_support::deadline;
use futures::future::join_all;

use crate::Cluster;

fn number(found: &Found) -> u32 {
    assert!(found.versions.len() <= 1, "{found:?}");
    found
        .single()
        .map_or(0, |value| str::from_utf8(value).unwrap().parse().unwrap())
}

/// Adds 1 to a key, and returns the written value.
async fn increment(bucket: Client) -> Found {
    bucket
        .update_atomic("count", |found| (number(found) + 1).to_string())
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_atomic_updates_count_exactly() {
    const UPDATES: u32 = 40;
    let cluster = Cluster::start().await;
    for (name, conflict) in [("carts", Conflict::Siblings), ("cache", Conflict::LastWriteWins)] {
        let bucket = cluster.bucket(name, conflict).await;
        let updates = (0..UPDATES).map(|_| tokio::spawn(increment(bucket.clone())));
        let results = join_all(updates).await.into_iter().map(Result::unwrap);
        let by_token: BTreeMap<u64, u32> = results
            .map(|found| (found.fencing_token(), number(&found)))
            .collect();
        assert!(by_token.values().copied().eq(1..=UPDATES), "{name}: {by_token:?}");
        let last = bucket.get_linearizable("count").await.unwrap();
        assert_eq!(
            by_token.last_key_value(),
            Some((&last.fencing_token(), &number(&last))),
            "{name}"
        );
        assert_eq!(number(&bucket.get("count").await.unwrap()), UPDATES, "{name}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn atomic_update_writes_nothing_if_its_function_fails() {
    let cluster = Cluster::start().await;
    let before = increment(cluster.client.clone()).await;
    let failure = Error::Configuration("out of stock".to_owned());
    let options = ResolveOptions::default();
    let fail = |_| async { Err::<&str, _>(failure.clone()) };
    let result = cluster.client.try_update_atomic("count", &options, fail).await;
    assert_eq!(result, Err(failure));
    let after = cluster.client.get_linearizable("count").await.unwrap();
    assert_eq!(
        (number(&after), after.fencing_token()),
        (1, before.fencing_token())
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_several_concurrent_conditional_deletes_succeeds() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    // Without the ring, each client sends to its own node.
    let contenders = cluster.ring.endpoints().into_iter().map(|endpoint| {
        let builder = Client::builder().endpoint(endpoint).ring_aware(false);
        builder.deadline(deadline()).build().unwrap()
    });
    let contenders: Vec<Client> = contenders.collect();
    let mut last_token = 0;
    for round in 0..10 {
        let created = client.put_if("job", "pending", &Context::none()).await.unwrap();
        assert!(created.fencing_token() > last_token, "round {round}");
        let found = client.get_linearizable("job").await.unwrap();
        let deletes = contenders
            .iter()
            .cycle()
            .take(12)
            .map(|client| client.delete_if("job", &found));
        let mut winners = Vec::new();
        for result in join_all(deletes).await {
            match result {
                Ok(deleted) => winners.push(deleted.fencing_token()),
                Err(Error::Conflict { found }) => assert!(found.is_absent(), "{found:?}"),
                Err(error) => panic!("round {round}: {error}"),
            }
        }
        assert_eq!(winners.len(), 1, "round {round}");
        last_token = winners[0];
        assert!(last_token > created.fencing_token(), "round {round}");
        assert!(client.get_linearizable("job").await.unwrap().is_absent());
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_call_with_the_same_op_id_does_not_revive_a_deleted_value() {
    let cluster = Cluster::start().await;
    let (client, none) = (&cluster.client, Context::none());
    let options = WriteOptions {
        op_id: Some([7; 16]),
        ..WriteOptions::default()
    };
    let written = client.put_with("plain", "x", &none, &options).await.unwrap();
    client.delete("plain", &written.context).await.unwrap();
    client.put_with("plain", "x", &none, &options).await.unwrap();
    assert!(client.find("plain").await.unwrap().is_absent());

    let create = async || {
        client
            .put_if_until("job", "x", &none, &options, None)
            .await
            .unwrap()
    };
    let created = create().await;
    client
        .delete_if_with("job", &created.context, &WriteOptions::default())
        .await
        .unwrap();
    assert_eq!(create().await.fencing_token(), created.fencing_token());
    assert!(client.get_linearizable("job").await.unwrap().is_absent());
    cluster.stop().await;
}
