//! Checks every RPC and route against every kind of caller, a bucket at its rate limit and a bucket over its
//! quota. A new RPC or route needs a row in `matrix/rows.rs`.

mod probe;
mod routes;
mod rows;
mod tenants;

use std::collections::BTreeSet;

use dynamo_local::certificates::CertificateAuthority;
use futures::{StreamExt as _, stream::FuturesUnordered};
use prost::Message as _;
use serde_json::json;

use self::{
    probe::{ADMITTED, MatrixProbe, ProbeChannels},
    rows::{MatrixRow, rows, set_bucket},
};
use super::{Operator, put, single_tls_node};
use crate::harness::{reason_of, until};

/// The buckets of one tenant: without limits, with a rate limit of 1, and over its quota.
const OPEN: &str = "open";
const SLOW: &str = "slow";
const FULL: &str = "full";

const ANONYMOUS: &str = "anonymous";
const READER: &str = "reader";
const WRITER: &str = "writer";
const BUCKET_ADMIN: &str = "bucket-admin";
const OTHER_TENANT: &str = "other-tenant";
const CLUSTER_ADMIN: &str = "cluster-admin";
const CALLERS: [&str; 6] = [
    ANONYMOUS,
    READER,
    WRITER,
    BUCKET_ADMIN,
    OTHER_TENANT,
    CLUSTER_ADMIN,
];

/// The number of concurrent requests to [`SLOW`]. Its rate limit admits two of them.
const BURST: usize = 10;

/// Sends a burst of requests, and returns the first rejection without waiting for the delayed requests.
async fn burst(channels: &ProbeChannels, probe: &MatrixProbe, token: &str) -> String {
    let mut verdicts: FuturesUnordered<_> = (0..BURST).map(|_| channels.send(probe, Some(token))).collect();
    while let Some(verdict) = verdicts.next().await {
        if verdict != ADMITTED {
            return verdict;
        }
    }
    ADMITTED.to_owned()
}

#[test]
fn every_rpc_and_route_has_a_row() {
    let covered: BTreeSet<String> = rows(OPEN).into_iter().map(|row| row.route).collect();
    let served = routes::all();
    let missing: Vec<_> = served.difference(&covered).collect();
    let obsolete: Vec<_> = covered.difference(&served).collect();
    assert!(
        missing.is_empty() && obsolete.is_empty(),
        "routes without a row: {missing:#?}\nrows without a route: {obsolete:#?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_and_route_enforces_grants_and_limits() {
    let (own, other) = ([OPEN, SLOW, FULL], ["other"]);
    let grants = [
        json!({"serviceAccount": READER, "read": own}),
        json!({"serviceAccount": WRITER, "write": own}),
        json!({"serviceAccount": BUCKET_ADMIN, "read": own, "write": own, "admin": own}),
        json!({"serviceAccount": OTHER_TENANT, "read": other, "write": other, "admin": other}),
        json!({"serviceAccount": CLUSTER_ADMIN, "admin": ["*"]}),
    ];
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = Operator::new(&[&peers], &grants);
    let cluster = single_tls_node(&operator, &peers).await;
    let credentials = operator.credentials(ANONYMOUS, &[&peers], None, "");
    let tokens = CALLERS.map(|caller| (caller != ANONYMOUS).then(|| operator.token(caller, 3600)));
    let tenant = operator.token(BUCKET_ADMIN, 3600);

    for bucket in own {
        cluster.put_ok(0, put(bucket)).await;
    }
    let mut admin = cluster.admin(0);
    let mut reset_limits = async || {
        for (bucket, limits) in [(OPEN, (0, 0)), (SLOW, (1, 0)), (FULL, (0, 1))] {
            admin.set_bucket(set_bucket(bucket, Some(limits))).await.unwrap();
        }
    };
    reset_limits().await;
    until("the bucket is over its quota", || async {
        let mut request = put(FULL);
        request.key = "filler".into();
        let result = cluster.kv(0).put(request).await;
        result.is_err_and(|status| reason_of(&status).1 == "QUOTA_EXCEEDED")
    })
    .await;

    let mut mismatches = Vec::new();
    for ((open, slow), full) in rows(OPEN).into_iter().zip(rows(SLOW)).zip(rows(FULL)) {
        let MatrixRow {
            name, probe, rule, ..
        } = open;
        let mut check = |case: &str, expected: &str, actual: String| {
            if actual != expected {
                mismatches.push(format!("{name:?}, {case}: expected {expected}, got {actual}"));
            }
        };
        // New connections, because a server closes a connection with many cancelled requests.
        let channels = ProbeChannels::new(&cluster, &credentials);
        for (caller, token) in CALLERS.into_iter().zip(&tokens) {
            check(
                caller,
                rule.verdict(caller),
                channels.send(&probe, token.as_deref()).await,
            );
        }
        if let Some((at_rate_limit, over_quota)) = rule.at_limits {
            check(
                "over quota",
                over_quota,
                channels.send(&full.probe, Some(&tenant)).await,
            );
            check(
                "at the rate limit",
                at_rate_limit,
                burst(&channels, &slow.probe, &tenant).await,
            );
            if rule.allowed.contains(&CLUSTER_ADMIN) {
                reset_limits().await;
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn new_bucket_under_a_prefix_grant_shares_the_quota() {
    let grants = [json!({"serviceAccount": WRITER, "write": ["team-*", "team-a", "team-named", "free-*"]})];
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = Operator::new(&[&peers], &grants);
    let cluster = single_tls_node(&operator, &peers).await;
    let credentials = operator.credentials(ANONYMOUS, &[&peers], None, "");
    let (channels, token) = (
        ProbeChannels::new(&cluster, &credentials),
        operator.token(WRITER, 3600),
    );
    let verdict = async |bucket: &str| {
        let probe = MatrixProbe::Grpc("/dynamo.v1.KeyValue/Put".to_owned(), put(bucket).encode_to_vec());
        channels.send(&probe, Some(&token)).await
    };
    cluster
        .admin(0)
        .set_bucket(set_bucket("team-a", Some((0, 1))))
        .await
        .unwrap();
    let rate_only = set_bucket("team-0", Some((100_000, 0)));
    cluster.admin(0).set_bucket(rate_only).await.unwrap();
    assert_eq!(verdict("team-new").await, ADMITTED);
    until("the new bucket fills the quota", || async {
        verdict("team-newer").await == "QUOTA_EXCEEDED"
    })
    .await;
    // The bucket with the quota is empty, but has no second quota for itself. Another quota is separate.
    assert_eq!(verdict("team-a").await, "QUOTA_EXCEEDED");
    let separate = set_bucket("team-b", Some((0, 1)));
    cluster.admin(0).set_bucket(separate).await.unwrap();
    assert_eq!(verdict("team-b").await, ADMITTED);
    assert_eq!(verdict("team-named").await, ADMITTED);
    assert_eq!(verdict("free-new").await, ADMITTED);
}
