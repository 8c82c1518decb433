//! Renewing and keeping the expiry of a value.

use std::net::SocketAddr;

use futures::future::join_all;

use super::{alone, ask};
use crate::harness::{Cluster, Shape};

const HOUR_MS: u64 = 3_600_000;

async fn expiry(at: SocketAddr, path: &str) -> Option<u64> {
    let response = ask(at, &format!("GET {path}"), "").await;
    assert_eq!(response.status, 200, "{response:?}");
    response.header("dynamo-expires").parse().ok()
}

async fn succeed(at: SocketAddr, request: &str, body: &str) {
    let response = ask(at, request, body).await;
    assert!(matches!(response.status, 200 | 204), "{request}: {response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn parallel_touches_all_return_the_session_and_renew_it() {
    let cluster = Cluster::start(Shape::quick(3, 0)).await;
    let nodes = [0, 1, 2].map(|index| cluster.node(index).client);
    let (at, path) = (nodes[0], "/v1/sessions/k3j");
    succeed(at, "PUT /v1/sessions?conflict=lww", "").await;
    succeed(at, &format!("PUT {path}?ttl=1h"), "alice").await;
    let before = expiry(at, path).await.unwrap();

    let touch = format!("POST {path}?touch=3h");
    for response in join_all((0..6).map(|index| ask(nodes[index % 3], &touch, ""))).await {
        assert_eq!(response.said(), (200, "alice"));
    }
    assert!(expiry(at, path).await.unwrap() > before + HOUR_MS);

    succeed(at, &format!("DELETE {path}"), "").await;
    assert_eq!(ask(at, &touch, "").await.why(), (404, "KEY_NOT_FOUND"));
    assert_eq!(ask(at, &format!("GET {path}"), "").await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn touch_treats_a_concurrent_delete_as_a_logout() {
    let (_cluster, at) = alone().await;
    let path = "/v1/default/k3j";
    let login = ask(at, &format!("PUT {path}"), "alice").await;
    let context = login.header("dynamo-context");
    succeed(at, &format!("DELETE {path}"), "").await;
    succeed(at, &format!("PUT {path}\ndynamo-context: {context}"), "alice").await;

    assert_eq!(ask(at, &format!("POST {path}?touch=1h"), "").await.status, 404);
    let after = ask(at, &format!("GET {path}"), "").await;
    assert_eq!(after.header("dynamo-deleted-concurrently"), "true");
}

#[tokio::test(flavor = "multi_thread")]
async fn touch_does_not_choose_between_siblings() {
    let (_cluster, at) = alone().await;
    for value in ["milk", "eggs"] {
        succeed(at, "PUT /v1/default/cart?blind", value).await;
    }
    for request in ["POST /v1/default/cart?touch=1h", "GET /v1/default/cart"] {
        let response = ask(at, request, "").await;
        assert_eq!((response.status, response.header("dynamo-expires")), (300, ""));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn put_with_ttl_keep_keeps_the_expiry() {
    let (_cluster, at) = alone().await;
    let path = "/v1/default/token";
    succeed(at, &format!("PUT {path}?ttl=1h"), "one").await;
    let original = expiry(at, path).await;
    assert!(original.is_some());
    let read = ask(at, &format!("GET {path}"), "").await;
    let context = format!("\ndynamo-context: {}", read.header("dynamo-context"));
    for header in [context.as_str(), "", "\nif-match: *"] {
        succeed(at, &format!("PUT {path}?ttl=keep{header}"), "two").await;
        assert_eq!(expiry(at, path).await, original, "{header}");
    }
    succeed(at, &format!("PUT {path}"), "three").await;
    assert_eq!(expiry(at, path).await, None);

    let path = "/v1/cache/token";
    succeed(at, "PUT /v1/cache?conflict=lww&ttl=3h", "").await;
    succeed(at, &format!("PUT {path}?ttl=1h"), "one").await;
    let original = expiry(at, path).await.unwrap();
    succeed(at, &format!("PUT {path}?ttl=keep"), "two").await;
    assert_eq!(expiry(at, path).await, Some(original));
}

#[tokio::test(flavor = "multi_thread")]
async fn counter_keeps_its_initial_ttl_until_an_update_sets_another() {
    let (_cluster, at) = alone().await;
    let path = "/v1/limits/alice";
    succeed(at, "PUT /v1/limits?conflict=counter", "").await;
    succeed(at, &format!("POST {path}?add=1&initial_ttl=1h"), "").await;
    let original = expiry(at, path).await.unwrap();
    for rest in ["", "&initial_ttl=9h", "\nif-match: *"] {
        succeed(at, &format!("POST {path}?add=1{rest}"), "").await;
        assert_eq!(expiry(at, path).await, Some(original), "{rest}");
    }
    succeed(at, &format!("POST {path}?add=1&ttl=3h"), "").await;
    assert!(expiry(at, path).await.unwrap() > original + HOUR_MS);
}

#[tokio::test(flavor = "multi_thread")]
async fn contradictory_expiry_parameters_are_rejected() {
    let (_cluster, at) = alone().await;
    succeed(at, "PUT /v1/limits?conflict=counter", "").await;
    for request in [
        "POST /v1/limits/a?add=1&ttl=1h&initial_ttl=1h",
        "POST /v1/limits/a?add=1&touch=1h",
        "POST /v1/default/a?touch=0",
        "POST /v1/default/a?touch=1h\nif-match: *",
        "PUT /v1/default/a?ttl=keep&blind",
        "PUT /v1/default/a?ttl=keep&ttl=1h",
        "PUT /v1/default/a?initial_ttl=1h",
    ] {
        assert_eq!(ask(at, request, "").await.status, 400, "{request}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ensuring_a_bucket_with_another_ttl_succeeds_and_reports_the_ttl_in_effect() {
    let (_cluster, at) = alone().await;
    for ttl in ["&ttl=30m", "&ttl=1h", ""] {
        let response = ask(at, &format!("PUT /v1/sessions?conflict=lww{ttl}"), "").await;
        let ttl_ms = response.header("dynamo-bucket-ttl");
        assert_eq!((response.status, ttl_ms), (204, "1800000"));
    }
}
