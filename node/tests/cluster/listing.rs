//! Tests of `ListKeys`.

use std::collections::BTreeSet;

use bytes::Bytes;
use dynamo_proto::{
    admin::{Bucket, CountBucketsRequest, bucket::Conflict},
    v1,
};
use tonic::Code;

use crate::harness::{Cluster, ClusterSpec, count, put};

async fn list(
    cluster: &Cluster,
    request: v1::ListKeysRequest,
) -> (Vec<v1::ListKeysResponse>, Option<tonic::Status>) {
    let mut stream = cluster.kv(0).list_keys(request).await.unwrap().into_inner();
    let mut pages = Vec::new();
    loop {
        match stream.message().await {
            Ok(Some(page)) => pages.push(page),
            Ok(None) => return (pages, None),
            Err(status) => return (pages, Some(status)),
        }
    }
}

fn keys(pages: &[v1::ListKeysResponse]) -> Vec<Bytes> {
    pages.iter().flat_map(|page| page.keys.clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_returns_each_live_key_once_by_bucket_prefix_and_page() {
    let mut cluster = Cluster::start(ClusterSpec::new(4, 2)).await;
    let mut kv = cluster.kv(0);
    let mut expected = BTreeSet::new();
    for number in 0..500 {
        let key = format!("a-{number}");
        let context = kv
            .put(put(&key, "value", &Bytes::new()))
            .await
            .unwrap()
            .into_inner()
            .context;
        if number % 5 == 0 {
            // A replica may briefly lack the tombstone. That must not make the key reappear in the listing.
            let delete = v1::DeleteRequest {
                key: key.clone().into(),
                context,
                w: count(2),
                ..v1::DeleteRequest::default()
            };
            kv.delete(delete).await.unwrap();
        } else {
            expected.insert(Bytes::from(key));
        }
        kv.put(put(&format!("b-{number}"), "value", &Bytes::new()))
            .await
            .unwrap();
        kv.put(v1::PutRequest {
            bucket: "second".into(),
            ..put(&format!("a-{number}"), "value", &Bytes::new())
        })
        .await
        .unwrap();
    }
    let request = v1::ListKeysRequest {
        prefix: "a-".into(),
        page_size: 64,
        ..v1::ListKeysRequest::default()
    };
    let (pages, error) = list(&cluster, request.clone()).await;
    assert!(error.is_none());
    let listed = keys(&pages);
    assert_eq!(listed.len(), expected.len(), "each key once");
    assert_eq!(listed.iter().cloned().collect::<BTreeSet<_>>(), expected);
    let (last, full) = pages.split_last().unwrap();
    assert!(
        full.iter()
            .all(|page| page.keys.len() == 64 && !page.next_page_token.is_empty())
    );
    assert!(last.next_page_token.is_empty(), "the listing is complete");

    // Resuming from any page token returns the remaining keys. A listing cut short by a limit ends with a
    // token.
    let token = pages[2].next_page_token.clone();
    let (rest, _) = list(
        &cluster,
        v1::ListKeysRequest {
            page_token: token,
            ..request.clone()
        },
    )
    .await;
    assert_eq!(keys(&rest), listed[3 * 64..]);
    let (limited, _) = list(
        &cluster,
        v1::ListKeysRequest {
            limit: 100,
            ..request.clone()
        },
    )
    .await;
    assert_eq!(keys(&limited), listed[..100]);
    let token = limited.last().unwrap().next_page_token.clone();
    let (rest, _) = list(
        &cluster,
        v1::ListKeysRequest {
            page_token: token,
            ..request.clone()
        },
    )
    .await;
    assert_eq!(keys(&rest), listed[100..]);

    let (all, _) = list(
        &cluster,
        v1::ListKeysRequest {
            bucket: "second".into(),
            ..v1::ListKeysRequest::default()
        },
    )
    .await;
    assert_eq!(keys(&all).len(), 500);

    // With one of four nodes down, the listing is still complete.
    cluster.stop_node(3).await;
    let (pages, error) = list(&cluster, request).await;
    assert!(error.is_none(), "{error:?}");
    assert_eq!(keys(&pages).into_iter().collect::<BTreeSet<_>>(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_fails_without_a_quorum_or_with_an_invalid_page_token() {
    let mut cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    cluster
        .kv(0)
        .put(put("key", "value", &Bytes::new()))
        .await
        .unwrap();
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    // No page is returned, not even an empty one, whose empty token would imply that there are no keys.
    let (pages, error) = list(&cluster, v1::ListKeysRequest::default()).await;
    assert_eq!((pages.len(), error.unwrap().code()), (0, Code::Unavailable));
    let bad = v1::ListKeysRequest {
        page_token: Bytes::from_static(b"nonsense"),
        ..v1::ListKeysRequest::default()
    };
    assert_eq!(
        cluster.kv(0).list_keys(bad).await.unwrap_err().code(),
        Code::InvalidArgument
    );
}

/// Bucket counts include each key once, regardless of the replica count. A delete with a context from a
/// listing preserves later writes.
#[tokio::test(flavor = "multi_thread")]
async fn bucket_counts_are_exact_and_listed_contexts_delete_only_listed_values() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    let mut kv = cluster.kv(0);
    for number in 0..300 {
        let bucket = if number % 3 == 0 { "old" } else { "new" };
        let put = v1::PutRequest {
            bucket: bucket.into(),
            w: count(3),
            ..put(&format!("key-{number}"), "value", &Bytes::new())
        };
        kv.put(put).await.unwrap();
    }
    let count_keys = async |bucket: &str| {
        let request = CountBucketsRequest {
            bucket: bucket.into(),
        };
        let mut reports = cluster
            .admin(1)
            .count_buckets(request)
            .await
            .unwrap()
            .into_inner();
        let mut buckets = Vec::new();
        while let Some(report) = reports.message().await.unwrap() {
            assert_eq!(report.not_counted, 0);
            buckets.extend(report.buckets.into_iter().map(|counts| {
                assert!(counts.bytes > counts.keys + counts.deleted);
                (counts.name, counts.keys, counts.deleted)
            }));
        }
        buckets
    };
    let counts = |name: &str, keys, deleted| (name.to_owned(), keys, deleted);
    assert_eq!(
        count_keys("").await,
        [counts("new", 200, 0), counts("old", 100, 0)]
    );
    assert_eq!(count_keys("old").await, [counts("old", 100, 0)]);

    let request = v1::ListKeysRequest {
        bucket: "old".into(),
        with_contexts: true,
        ..v1::ListKeysRequest::default()
    };
    let (pages, _) = list(&cluster, request).await;
    let later = v1::PutRequest {
        bucket: "old".into(),
        ..put("key-30", "later", &Bytes::new())
    };
    kv.put(later).await.unwrap();
    for page in pages {
        assert_eq!(page.keys.len(), page.contexts.len());
        for (key, context) in page.keys.into_iter().zip(page.contexts) {
            let delete = v1::DeleteRequest {
                bucket: "old".into(),
                key,
                context,
                w: count(3),
                ..v1::DeleteRequest::default()
            };
            kv.delete(delete).await.unwrap();
        }
    }
    assert_eq!(count_keys("old").await, [counts("old", 1, 99)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_a_small_bucket_takes_one_scan_per_replica() {
    for (nodes, scans_max) in [(3, 2), (5, 5)] {
        let spec = ClusterSpec {
            partitions: 256,
            ..ClusterSpec::new(nodes, 0)
        };
        let cluster = Cluster::start(spec).await;
        let expected: BTreeSet<String> = (0..40).map(|number| format!("key-{number}")).collect();
        for key in &expected {
            cluster.put_ok(0, put(key, "value", &Bytes::new())).await;
        }
        let (pages, error) = list(&cluster, v1::ListKeysRequest::default()).await;
        assert!(error.is_none(), "{error:?}");
        let mut listed = keys(&pages);
        listed.sort();
        assert_eq!(listed, Vec::from_iter(expected));
        let scans = cluster.metric_sum("dynamo_listing_scans_total", "").await;
        assert!((2..=scans_max).contains(&scans), "{scans} scans on {nodes} nodes");
    }
}

/// Large values make every replica return many short pages, which end at different keys.
#[tokio::test(flavor = "multi_thread")]
async fn multi_page_scans_return_each_key_once() {
    let cluster = Cluster::start(ClusterSpec::new(4, 0)).await;
    let value = "x".repeat(500_000);
    let expected: BTreeSet<String> = (0..50).map(|number| format!("key-{number}")).collect();
    for key in &expected {
        cluster.put_ok(0, put(key, &value, &Bytes::new())).await;
    }
    let (pages, error) = list(&cluster, v1::ListKeysRequest::default()).await;
    assert!(error.is_none(), "{error:?}");
    let mut listed = keys(&pages);
    listed.sort();
    assert_eq!(listed, Vec::from_iter(expected));
    assert!(cluster.metric_sum("dynamo_listing_scans_total", "").await > 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn lww_key_whose_delete_won_against_a_concurrent_value_is_not_listed() {
    let cluster = Cluster::start(ClusterSpec::fast(1, 0).with_factor(1)).await;
    // Under the default policy, one node can create the concurrent value and tombstone.
    cluster.put_ok(0, put("gone", "loser", &Bytes::new())).await;
    let deleted = cluster.put_ok(0, put("gone", "deleted", &Bytes::new())).await;
    let delete = v1::DeleteRequest {
        key: "gone".into(),
        context: deleted.context,
        ..v1::DeleteRequest::default()
    };
    cluster.kv(0).delete(delete).await.unwrap();
    cluster.put_ok(0, put("live", "value", &Bytes::new())).await;
    let policy = Bucket {
        name: "default".into(),
        conflict: Conflict::Lww.into(),
        ..Bucket::default()
    };
    cluster.set_bucket_at(0, policy).await;

    for (with_contexts, expected) in [(false, &["live"][..]), (true, &["gone", "live"])] {
        let request = v1::ListKeysRequest {
            with_contexts,
            ..v1::ListKeysRequest::default()
        };
        let mut listed = keys(&list(&cluster, request).await.0);
        listed.sort();
        assert_eq!(listed, expected);
    }
}
