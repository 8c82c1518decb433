//! `overwrite` and `get_and_touch`, and the requests that need a ready stream.

use std::time::Duration;

use crate::support::Cluster;
use dynamo_client::{Client, Context, Error, Quorums, Replicas, WriteOptions};
use dynamo_proto::v1::request::Request;

const TTL: Duration = Duration::from_mins(1);

/// Returns a client that has written the siblings "a" and "b" of the key "two", and the value "a" of "one".
async fn client(cluster: &Cluster) -> Client {
    crate::clock::simulate();
    let client = Client::builder()
        .endpoints(cluster.addresses())
        .connect()
        .await
        .unwrap();
    for (key, value) in [("two", "a"), ("two", "b"), ("one", "a")] {
        client.put(key, value, &Context::none()).await.unwrap();
    }
    client
}

fn last_streamed(cluster: &Cluster) -> Request {
    cluster.nodes[0].streamed().pop().unwrap().request.unwrap()
}

#[tokio::test]
async fn overwrite_is_one_request_with_the_read_quorum() {
    let cluster = Cluster::start(1).await;
    let client = client(&cluster).await.with_quorums(Quorums {
        r: Some(Replicas::All),
        ..Quorums::default()
    });
    client
        .overwrite("two", "c", &WriteOptions::default())
        .await
        .unwrap();
    assert_eq!(cluster.data_requests(), 4);
    let request = last_streamed(&cluster);
    assert!(matches!(&request, Request::Overwrite(request) if request.r.is_some() && request.pr.is_none()));
    assert_eq!(client.get("two").await.unwrap().single().unwrap(), "c");
}

#[tokio::test]
async fn get_and_touch_is_one_request_with_the_tolerance() {
    let cluster = Cluster::start(1).await;
    let client = client(&cluster).await;
    let found = client
        .get_and_touch_with_tolerance("one", TTL, 0.01)
        .await
        .unwrap();
    assert_eq!(
        (found.single().unwrap().as_ref(), cluster.data_requests()),
        (&b"a"[..], 4)
    );
    let Request::GetAndTouch(request) = last_streamed(&cluster) else {
        panic!("another request was sent");
    };
    assert_eq!((request.ttl_ms, request.tolerance_ms), (60_000, 600));
    assert!(client.get_and_touch("none", TTL).await.unwrap().is_absent());
    for (key, tolerance) in [("two", 0.0), ("one", -0.1), ("one", 1.0), ("one", f64::NAN)] {
        let error = client
            .get_and_touch_with_tolerance(key, TTL, tolerance)
            .await
            .unwrap_err();
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    }
    assert_eq!(cluster.data_requests(), 6);
}

#[tokio::test]
async fn conditional_write_is_unary_until_the_handshake_has_succeeded() {
    crate::clock::simulate();
    let cluster = Cluster::start(1).await;
    let client = Client::builder()
        .endpoints(cluster.addresses())
        .connect()
        .await
        .unwrap();
    let mut context = client.put_if("key", "v", &Context::none()).await.unwrap().context;
    let is_streamed = || {
        let mut requests = cluster.nodes[0].streamed().into_iter();
        requests.any(|request| matches!(request.request, Some(Request::PutIf(_))))
    };
    assert!(!is_streamed());
    for _ in 0..100 {
        client.put_if("key", "v", &context).await.unwrap();
        context = client.get("key").await.unwrap().context;
        if is_streamed() {
            return;
        }
    }
    panic!("no conditional write was sent on the stream");
}
