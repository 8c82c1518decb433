//! Tests of conditional deletes, linearizable gets and `Idempotency-Key` over HTTP.

use futures::future::join_all;

use super::{send, single_node};
use crate::harness::{Cluster, ClusterSpec};

#[tokio::test(flavor = "multi_thread")]
async fn one_time_token_is_redeemed_once() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let address = |index: usize| cluster.node(index % 3).client;
    for has_tag in [true, false] {
        let created = send(address(0), "PUT /v1/tokens/t", "unused").await;
        let line = format!(
            "DELETE /v1/tokens/t\nif-match: {}",
            if has_tag { created.header("etag") } else { "*" }
        );
        let responses = join_all((0..8).map(|index| send(address(index), &line, ""))).await;
        let mut statuses: Vec<u16> = responses.iter().map(|response| response.status).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [204, 412, 412, 412, 412, 412, 412, 412]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn linearizable_get_and_conflict_carry_the_fencing_token() {
    let (_cluster, address) = single_node().await;
    let token =
        |response: &super::HttpResponse| response.header("dynamo-fencing-token").parse::<u64>().unwrap();
    assert_eq!(
        send(address, "GET /v1/locks/l?linearizable", "").await.status,
        404
    );
    let acquired = send(address, "PUT /v1/locks/l\nif-none-match: *", "a").await;
    let conflict = send(address, "PUT /v1/locks/l\nif-none-match: *", "b").await;
    let current = send(address, "GET /v1/locks/l?linearizable", "").await;
    assert_eq!(
        (conflict.status_and_body(), current.status_and_body()),
        ((412, "a"), (200, "a"))
    );
    assert_eq!([token(&conflict), token(&current)], [token(&acquired); 2]);
    let released = send(
        address,
        &format!("DELETE /v1/locks/l\nif-match: {}", current.header("etag")),
        "",
    )
    .await;
    assert!(token(&released) > token(&acquired));
    // The context of a missing value is not a tag that can match.
    let line = format!("PUT /v1/locks/l\nif-match: {}", released.header("dynamo-context"));
    assert_eq!(send(address, &line, "c").await.status, 412);
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_request_with_an_idempotency_key_has_the_first_result_and_no_effect() {
    let (_cluster, address) = single_node().await;
    let first = send(address, "PUT /v1/orders/1\nidempotency-key: place", "placed").await;
    send(address, "PUT /v1/orders/1", "shipped").await;
    let repeated = send(address, "PUT /v1/orders/1\nidempotency-key: place", "placed").await;
    assert_eq!(
        (repeated.status, repeated.header("etag")),
        (204, first.header("etag"))
    );
    assert_eq!(
        send(address, "GET /v1/orders/1", "").await.status_and_body(),
        (200, "shipped")
    );

    let delete = "DELETE /v1/orders/1\nif-match: *\nidempotency-key: cancel";
    for _ in 0..2 {
        assert_eq!(send(address, delete, "").await.status, 204);
    }
    send(address, "PUT /v1/orders/1", "again").await;
    assert_eq!(send(address, delete, "").await.status, 204);
    assert_eq!(
        send(address, "GET /v1/orders/1", "").await.status_and_body(),
        (200, "again")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unserved_request_with_an_idempotency_key_has_an_unknown_outcome() {
    let cluster = Cluster::unassigned(ClusterSpec::new(1, 0)).await;
    for (line, outcome) in [
        ("PUT /v1/b/k", "not_applied"),
        ("PUT /v1/b/k\nidempotency-key: 1", "unknown"),
    ] {
        let response = send(cluster.node(0).client, line, "value").await;
        assert_eq!(
            (response.status, response.header("dynamo-outcome")),
            (503, outcome)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wildcard_holds_for_all_concurrent_writers_and_can_keep_the_expiry() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let address = |index: usize| cluster.node(index % 3).client;
    assert_eq!(
        send(address(0), "PUT /v1/jobs/j?ttl=1h&w=all", "0").await.status,
        204
    );
    let before = send(address(0), "GET /v1/jobs/j", "").await;
    let puts = (0..16).map(|index| send(address(index), "PUT /v1/jobs/j?ttl=keep\nif-match: *", "1"));
    let statuses: Vec<u16> = join_all(puts)
        .await
        .iter()
        .map(|response| response.status)
        .collect();
    assert_eq!(statuses, [204; 16]);
    let after = send(address(0), "GET /v1/jobs/j", "").await;
    assert_eq!(after.status_and_body(), (200, "1"));
    assert_eq!(after.header("dynamo-expires"), before.header("dynamo-expires"));
}

#[tokio::test(flavor = "multi_thread")]
async fn late_attempt_of_a_write_that_found_no_value_changes_nothing() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let address = |index: usize| cluster.node(index).client;
    assert_eq!(
        send(address(0), "PUT /v1/sets?conflict=set", "").await.status,
        204
    );
    for (key, (method, query, header), body, status, create, value) in [
        (
            "plain/deleted",
            ("DELETE", "", ""),
            "",
            204,
            ("PUT", "", "new"),
            "new",
        ),
        (
            "plain/replaced",
            ("PUT", "", "\nif-match: *"),
            "old",
            412,
            ("PUT", "", "new"),
            "new",
        ),
        (
            "sets/removed",
            ("POST", "?remove=a", ""),
            "",
            204,
            ("POST", "?add=a", ""),
            "[\"a\"]",
        ),
    ] {
        let attempt = format!("{method} /v1/{key}{query}\nidempotency-key: once{header}");
        assert_eq!(send(address(0), &attempt, body).await.status, status, "{key}");
        let created = send(
            address(1),
            &format!("{} /v1/{key}{}", create.0, create.1),
            create.2,
        )
        .await;
        assert!(matches!(created.status, 200 | 204), "{key}");
        assert!(
            matches!(send(address(2), &attempt, body).await.status, 200 | 204 | 412),
            "{key}"
        );
        let current = send(address(0), &format!("GET /v1/{key}?r=all"), "").await;
        assert_eq!(current.status_and_body(), (200, value), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_that_found_no_value_needs_its_receipt_on_the_required_primaries() {
    // With these quorums, one primary can tell that a key has no value.
    let spec = ClusterSpec {
        configure: |config| {
            config.replication.read_quorum = Some(1);
            config.replication.write_quorum = Some(3);
        },
        ..ClusterSpec::new(3, 0)
    };
    let mut cluster = Cluster::start(spec).await;
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    for (pw, status) in [(2, 503), (1, 204)] {
        let delete = format!("DELETE /v1/jobs/j?pw={pw}\nidempotency-key: {pw}");
        let response = send(cluster.node(0).client, &delete, "").await;
        assert_eq!(response.status, status, "{}", response.status_and_body().1);
    }
}
