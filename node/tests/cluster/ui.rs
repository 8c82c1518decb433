//! The web page's API (`node/ui/README.md`) and its access checks.

use std::collections::BTreeSet;

use bytes::Bytes;
use dynamo_node::{Config, config::UiMode};
use dynamo_proto::{
    admin::{
        Bucket, BucketLimits, CommitRequest, RingTarget, SetBucketRequest, TargetMember, bucket::Conflict,
    },
    v1::PutRequest,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::harness::{Cluster, ClusterSpec, fast, get, put, until, until_ok};

const CONTRACT: &str = include_str!("../../ui/README.md");
const LOCAL: &str = "host: localhost:9700\r\n";

/// A response from the HTTP port.
struct HttpResponse {
    status: u16,
    head: String,
    body: String,
}

impl HttpResponse {
    fn json(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body);
        serde_json::from_str(&self.body).unwrap()
    }
}

/// Sends a request. `line` is the method and path; each of `headers` ends with CRLF.
async fn send(cluster: &Cluster, index: usize, line: &str, headers: &str, body: &str) -> HttpResponse {
    let mut stream = TcpStream::connect(cluster.node(index).http).await.unwrap();
    let length = body.len();
    let request =
        format!("{line} HTTP/1.1\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    HttpResponse {
        status: head.split(' ').nth(1).unwrap().parse().unwrap(),
        head: head.to_lowercase(),
        body: body.to_owned(),
    }
}

/// Polls `ui/v1/cluster` until the response satisfies the condition.
async fn until_overview(cluster: &Cluster, description: &str, condition: impl Fn(&Value) -> bool) -> Value {
    until_ok(description, async || {
        let overview = send(cluster, 0, "GET /ui/v1/cluster", LOCAL, "").await.json();
        if condition(&overview) {
            Ok(overview)
        } else {
            Err(overview.to_string())
        }
    })
    .await
}

async fn fetch_copies(cluster: &Cluster, key: &str) -> Value {
    let query = json!({"bucket": "default", "key": key, "everywhere": false}).to_string();
    send(cluster, 0, "POST /ui/v1/key", LOCAL, &query).await.json()
}

/// Collects the dotted paths of all fields.
fn collect_paths(path: &str, value: &Value, actual: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let path = format!("{path}.{name}");
                collect_paths(&path, value, actual);
                actual.insert(path);
            }
        }
        Value::Array(items) => {
            for item in items {
                collect_paths(path, item, actual);
            }
        }
        _ => {}
    }
}

/// Asserts that a response has the fields of the README's nth JSON example.
/// `optional` fields may be absent.
fn assert_fields(response: &Value, example: usize, optional: &[&str]) {
    let text = CONTRACT.split("```json\n").nth(example).unwrap();
    let example: Value = serde_json::from_str(text.split("```").next().unwrap()).unwrap();
    let [mut expected, mut actual] = [BTreeSet::new(), BTreeSet::new()];
    collect_paths("", &example, &mut expected);
    collect_paths("", response, &mut actual);
    let unknown: Vec<_> = actual.difference(&expected).collect();
    assert!(unknown.is_empty(), "not in the contract: {unknown:?}");
    let missing = expected.difference(&actual);
    let missing: Vec<_> = missing
        .filter(|name| !optional.contains(&name.as_str()))
        .collect();
    assert!(missing.is_empty(), "{missing:?} in {response:#}");
}

#[tokio::test(flavor = "multi_thread")]
async fn page_api_returns_every_documented_field() {
    let configure = |config: &mut Config| {
        fast(config);
        config.ui.mode = UiMode::Write;
    };
    // Use two replicas, so that the third node can store hints.
    let spec = ClusterSpec {
        configure,
        ..ClusterSpec::new(3, 3).with_factor(2)
    };
    let mut cluster = Cluster::start(spec).await;
    let none = Bytes::new();
    cluster.put_ok(0, put("cart", "milk", &none)).await;
    cluster.put_ok(0, put("cart", "bread", &none)).await;
    cluster.wait_equal("", "cart").await;
    cluster.read(0, "cart").await;
    let overview = until_overview(&cluster, "all copies have been compared", |overview| {
        let statuses = overview["answers"].as_array().unwrap();
        statuses.len() == 3
            && statuses
                .iter()
                .all(|status| status["exchanges"]["oldest_ms"].is_u64())
    })
    .await;
    assert_eq!(
        (&overview["mode"], &overview["seen_by"]),
        (&json!("write"), &json!(0))
    );
    assert_eq!(overview["ring"]["primaries"].as_array().unwrap().len(), 32);
    for (index, member) in overview["members"].as_array().unwrap().iter().enumerate() {
        assert_eq!(member["id"], Cluster::id(index));
        assert_eq!(member["http"], cluster.node(index).http.to_string());
        assert_eq!(overview["answers"][index]["state"], "valid");
    }

    // A partition of which node 0 has one of the two copies.
    let primaries = overview["ring"]["primaries"].as_array().unwrap();
    let partition = primaries.iter().position(|member| member == 0).unwrap() / 2;
    let path = format!("/ui/v1/partition/{partition}");
    until("the Merkle trees are equal", || async {
        let response = send(&cluster, 0, &format!("GET {path}"), LOCAL, "").await;
        assert_eq!(response.status, 200, "{}", response.body);
        response.body.contains("are equal")
    })
    .await;
    let repaired = send(&cluster, 0, &format!("POST {path}"), LOCAL, "").await;
    assert!(
        repaired.body.contains("Other replicas compared: 1."),
        "{}",
        repaired.body
    );

    // Both writers' values are on both primaries.
    let cart = fetch_copies(&cluster, "cart").await;
    let versions = &cart["copies"][0]["versions"];
    let mut values = [&versions[0]["text"], &versions[1]["text"]].map(|text| text.as_str().unwrap());
    values.sort_unstable();
    assert_eq!(values, ["bread", "milk"]);
    assert_eq!(cart["copies"].as_array().unwrap().len(), 2);
    let dots = |copy: usize| [0_usize, 1].map(|version| &cart["copies"][copy]["versions"][version]["dot"]);
    assert_eq!(dots(0), dots(1));

    let key = cluster.key_with(|primaries, _| primaries.contains(&2)).await;
    cluster.stop_node(2).await;
    cluster.wait_down(0, 2).await;
    cluster.wait_down(1, 2).await;
    cluster.put_ok(0, put(&key, "value", &none)).await;
    assert_fields(&fetch_copies(&cluster, &key).await, 4, &[]);

    // The ring change stays blocked on the member that is down.
    let member = |index| TargetMember {
        member_id: Cluster::id(index),
        weight: 1,
        ..TargetMember::default()
    };
    let target = RingTarget {
        members: (0..3).map(member).collect(),
        ..RingTarget::default()
    };
    until_ok("a ring is proposed", || async {
        let commit = CommitRequest {
            target: Some(target.clone()),
            expected_epoch: 1,
            expected_hash: 0,
        };
        cluster.admin(0).commit(commit).await
    })
    .await;
    let overview = until_overview(&cluster, "the change waits for node 2 alone", |overview| {
        let mut statuses = overview["answers"].as_array().unwrap().iter();
        overview["change"]["waits_for"] == json!([2])
            && statuses.all(|status| status["transition"].is_object())
    })
    .await;
    assert_fields(
        &overview,
        1,
        &[
            ".answers.not_ready_reason",
            ".answers.transition.remaining_ms",
            ".availability.command",
            ".tls",
        ],
    );
    assert_eq!(overview["change"]["epoch"], 2);
    let availability = cluster.status(0).await.availability.unwrap();
    assert_eq!(overview["availability"]["sentence"], availability.sentence);
    assert_eq!(overview["answers"].as_array().unwrap().len(), 2);
    assert!(overview["members"][2]["error"].is_string() && overview["members"][1]["error"].is_null());
    let hints = overview["answers"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|status| status["hints"].as_array().unwrap());
    let hints: Vec<_> = hints.map(|hint| (&hint[0], &hint[1])).collect();
    assert_eq!(hints, [(&json!(2), &json!(1))]);
    for status in overview["answers"].as_array().unwrap() {
        assert_eq!(status["unreached"][0][0], 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn page_rejects_foreign_hosts_and_origins() {
    let cluster = Cluster::unassigned(ClusterSpec::new(1, 0).with_factor(1)).await;
    for (path, kind) in [
        ("/", "text/html"),
        ("/page.css", "text/css"),
        ("/page.js", "text/javascript"),
        ("/ring.js", "text/javascript"),
        ("/cluster.js", "text/javascript"),
        ("/dom.js", "text/javascript"),
        ("/traffic.js", "text/javascript"),
        ("/buckets.js", "text/javascript"),
        ("/lookup.js", "text/javascript"),
        ("/regions.js", "text/javascript"),
        ("/top.js", "text/javascript"),
        ("/ui/v1/cluster", "application/json"),
        ("/ui/v1/top", "application/json"),
    ] {
        let get = format!("GET {path}");
        let response = send(&cluster, 0, &get, LOCAL, "").await;
        assert_eq!(response.status, 200, "{path}");
        assert!(
            response.head.contains(&format!("\r\ncontent-type: {kind}")),
            "{}",
            response.head
        );
        let headers = CONTRACT
            .split("```text\n")
            .nth(1)
            .unwrap()
            .split("```")
            .next()
            .unwrap();
        for header in headers.lines() {
            assert!(
                response.head.contains(&header.to_lowercase()),
                "{path} has no {header}"
            );
        }
        let rejected = send(&cluster, 0, &get, "host: elsewhere.example\r\n", "").await;
        assert_eq!(rejected.status, 403, "{path}");
        assert!(rejected.body.contains("`ui.hosts`"), "{}", rejected.body);
    }
    // Probes and Prometheus may use any host name.
    for path in ["/livez", "/metrics"] {
        let get = format!("GET {path}");
        let response = send(&cluster, 0, &get, "host: elsewhere.example\r\n", "").await;
        assert_eq!(response.status, 200, "{path}");
    }

    let overview = send(&cluster, 0, "GET /ui/v1/cluster", LOCAL, "").await.json();
    let reason = "unassigned: waiting for Bootstrap or Join";
    assert_eq!(
        overview,
        json!({"mode": "read", "waits_for": reason, "members": [], "answers": []})
    );
    let foreign = format!("{LOCAL}origin: http://elsewhere.example\r\n");
    let own = format!("{LOCAL}origin: http://localhost:9700\r\n");
    for (headers, query, status) in [
        (&foreign, r#"{"key": "cart"}"#, 403),
        (&own, r#"{"key": "cart"}"#, 503),
        (&own, r#"{"key": ""}"#, 400),
        (&own, "cart", 400),
    ] {
        let response = send(&cluster, 0, "POST /ui/v1/key", headers, query).await;
        assert_eq!(response.status, status, "{query}: {}", response.body);
    }

    let repair = send(&cluster, 0, "POST /ui/v1/partition/0", &own, "").await;
    assert_eq!((repair.status, repair.body.contains("`ui.mode`")), (403, true));

    let ui_off = ClusterSpec {
        configure: |config| config.ui.mode = UiMode::Off,
        ..ClusterSpec::new(1, 0)
    };
    let cluster = Cluster::unassigned(ui_off).await;
    assert_eq!(send(&cluster, 0, "GET /", LOCAL, "").await.status, 404);
    assert_eq!(send(&cluster, 0, "GET /livez", LOCAL, "").await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn page_lists_bucket_policies_and_counts_keys_only_on_request() {
    let cluster = Cluster::start(ClusterSpec::new(1, 1).with_factor(1)).await;
    let sessions = Bucket {
        name: "sessions".into(),
        conflict: Conflict::Lww.into(),
        ttl_ms: 3_600_000,
        ..Bucket::default()
    };
    let request = SetBucketRequest {
        bucket: Some(sessions),
        limits: Some(BucketLimits {
            requests_per_second: 500,
            storage_bytes: 123_000,
            ..BucketLimits::default()
        }),
    };
    cluster.admin(0).set_bucket(request).await.unwrap();
    for (bucket, key) in [("sessions", "a"), ("sessions", "b"), ("carts", "a")] {
        let request = PutRequest {
            bucket: bucket.into(),
            ..put(key, "value", &Bytes::new())
        };
        cluster.put_ok(0, request).await;
    }
    let list = || async { send(&cluster, 0, "GET /ui/v1/buckets", LOCAL, "").await.json() };
    let mut before = list().await;
    // The usage is compared with the count below.
    before["buckets"][1]["quota"]["used_bytes"] = Value::Null;
    let expected = json!({"omitted": 0, "pause_ms": 0, "buckets": [
        {"name": "default", "has_policy": false, "conflict": "siblings", "read_repair": "async", "quorum": [1, 1, 1]},
        {
            "name": "sessions", "has_policy": true, "conflict": "lww", "read_repair": "async", "quorum": [1, 1, 1],
            "ttl_ms": 3_600_000, "rate_limit": 500, "quota": {"bytes": 123_000, "used_bytes": null},
        },
    ]});
    assert_eq!(before, expected);

    send(&cluster, 0, "POST /ui/v1/buckets", LOCAL, "").await.json();
    until("the count has finished", || async {
        list().await["count"].is_object()
    })
    .await;
    let response = list().await;
    assert_fields(&response, 5, &[".counting_percent", ".error"]);
    assert_eq!(response["count"]["partitions_missing"], 0);
    let buckets = response["buckets"].as_array().unwrap().iter();
    let keys: Value = buckets
        .map(|bucket| json!([bucket["name"], bucket["keys"]]))
        .collect();
    assert_eq!(keys, json!([["carts", 1], ["default", 0], ["sessions", 2]]));
    until("the usage equals the counted size", || async {
        list().await["buckets"][2]["quota"]["used_bytes"] == response["buckets"][2]["bytes"]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn page_reports_request_totals_of_peers_and_only_server_errors() {
    let mut cluster = Cluster::start(ClusterSpec::new(3, 3)).await;
    cluster.put_ok(1, put("cart", "milk", &Bytes::new())).await;
    cluster.read(1, "cart").await;
    let before = cluster.status(1).await.requests.unwrap();
    assert!(before.total >= 2, "{before:?}");
    cluster.kv(1).get(get("")).await.unwrap_err();
    let after = cluster.status(1).await.requests.unwrap();
    assert_eq!((after.total, &after.errors), (before.total + 1, &before.errors));
    until_overview(&cluster, "node 0 reports the totals of node 1", |overview| {
        let status = &overview["answers"][1];
        status["seen_by"] == 1 && status["requests"]["total"] == after.total
    })
    .await;

    for index in [1, 2] {
        cluster.stop_node(index).await;
        cluster.wait_down(0, index).await;
    }
    cluster.kv(0).get(get("cart")).await.unwrap_err();
    until_overview(&cluster, "the failed get is reported", |overview| {
        let errors = overview["answers"][0]["requests"]["errors"].as_array().unwrap();
        errors.iter().any(|error| error[0] == "QUORUM_NOT_MET")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn page_reports_the_load_of_peers_and_shows_keys_only_with_values() {
    const KEY: &str = "secret-session";
    let spec = ClusterSpec {
        configure_node: |index, config| {
            if index == 0 {
                config.ui.mode = UiMode::Values;
            }
        },
        ..ClusterSpec::fast(3, 3)
    };
    let mut cluster = Cluster::start(spec).await;
    for value in ["milk", "bread"] {
        cluster.put_ok(1, put(KEY, value, &Bytes::new())).await;
    }
    cluster.wait_equal("", KEY).await;
    cluster.stop_node(2).await;

    // Keys and clients are sampled, so the reads continue until every list has an entry.
    let until_listed = async |index: usize| {
        until_ok("every list has an entry", async || {
            for _ in 0..50 {
                cluster.read(1, KEY).await;
            }
            cluster.kv(1).get(get("")).await.unwrap_err();
            let top = send(&cluster, index, "GET /ui/v1/top", LOCAL, "").await.json();
            let is_complete = top.as_object().unwrap().values().all(|list| list[0].is_object());
            if is_complete {
                Ok(top)
            } else {
                Err(top.to_string())
            }
        })
        .await
    };
    let top = until_listed(0).await;
    assert_fields(&top, 6, &[]);
    for list in ["hot_keys", "large_keys", "sibling_keys"] {
        assert_eq!(top[list][0]["key"], KEY, "{list}");
    }
    assert_eq!(top["large_keys"][0]["value_bytes"], 9);
    assert_eq!(top["sibling_keys"][0]["siblings"], 2);
    assert_eq!(top["buckets"][0]["bucket"], "default");
    let mut rejected = top["rejected"].as_array().unwrap().iter();
    assert!(
        rejected.any(|entry| entry["reason"] == "INVALID_ARGUMENT"),
        "{top}"
    );
    assert_eq!(top["clients"][0]["client"], "127.0.0.1");
    assert_eq!(top["nodes"][1]["member"], Cluster::id(1));
    assert_eq!(top["missing"][0]["member"], Cluster::id(2));

    // Node 1 has the default mode.
    let hashes_only = until_listed(1).await;
    assert_fields(
        &hashes_only,
        6,
        &[".hot_keys.key", ".large_keys.key", ".sibling_keys.key"],
    );
    assert!(!hashes_only.to_string().contains(KEY), "{hashes_only}");
    assert_eq!(hashes_only["hot_keys"][0]["hash"], top["hot_keys"][0]["hash"]);
}
