//! Renewing and keeping the expiry of a value.

use serde_json::Value;

use crate::rings::{ctl, ring};

const HOUR_MS: u64 = 3_600_000;

fn context_flag(output: &Value) -> String {
    format!("--context={}", output["context"].as_str().unwrap())
}

#[tokio::test]
async fn values_are_renewed_or_keep_their_expiry() {
    let ring = ring(1, 1, 1, 8).await;
    let run = async |line: &str| ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await;
    let get = async || run("get 7 -o json").await.success().json();
    let expiry = async || get().await["versions"][0]["expires_at_ms"].as_u64().unwrap();
    run("put 7 alice --ttl 1h").await.success();
    let original = expiry().await;

    for condition in ["", " --if-unchanged"] {
        let context = context_flag(&get().await);
        run(&format!("put 7 bob --keep-ttl {context}{condition}"))
            .await
            .success();
        assert_eq!(expiry().await, original, "{condition}");
    }
    assert_eq!(run("get 7 --touch 3h --raw").await.success().text(), "bob");
    assert!(expiry().await > original + HOUR_MS);

    // A write that has not seen the logout must not be renewed.
    let context = context_flag(&get().await);
    run("delete 7 --force").await.success();
    run(&format!("put 7 bob {context}")).await.success();
    for renewal in ["get 7 --touch 1h", "touch 7 --ttl 1h"] {
        assert_eq!(run(renewal).await.code, 2, "{renewal}");
    }
    assert_eq!(get().await["deleted_concurrently"], true);
}

#[tokio::test]
async fn counter_keeps_its_initial_ttl() {
    let ring = ring(1, 1, 1, 8).await;
    let run = async |line: &str| ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await;
    let expiry = async || {
        let record = run("-b limits export").await.success().json();
        record["expires_at_ms"].as_u64().unwrap()
    };
    run("bucket ensure limits --conflict counter").await.success();
    run("-b limits update counter a --initial-ttl 1h").await.success();
    let original = expiry().await;
    for flag in ["", " --initial-ttl 9h"] {
        run(&format!("-b limits update counter a{flag}")).await.success();
        assert_eq!(expiry().await, original, "{flag}");
    }
    run("-b limits update counter a --ttl 3h").await.success();
    assert!(expiry().await > original + HOUR_MS);

    let other = run("bucket ensure limits --conflict counter --ttl 1h")
        .await
        .success();
    assert!(other.text().contains("keeps its TTL (never)"), "{other}");
}
