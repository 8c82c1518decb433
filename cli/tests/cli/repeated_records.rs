//! Imports records of keys that exist already, or that occur earlier in the input.

use dynamo_local::LocalRing;
use serde_json::{Value, json};

use crate::{
    rings::{ctl, ring, ring_command},
    runner::{RunOutput, run_with},
};

const PAST_MS: u64 = 1_700_000_000_000;
const FUTURE_MS: u64 = 4_000_000_000_000;
/// Closes a batch after every key.
const SMALL_BATCHES: &str = "--rate 39";

fn record(key: &str, value: u32, expires_at_ms: Option<u64>) -> Value {
    json!({ "key": key, "value": value, "expires_at_ms": expires_at_ms })
}

async fn set_bucket(ring: &LocalRing, bucket: &str, options: &str) {
    let line = format!("bucket set {bucket} {options}");
    ctl(ring, &line.split(' ').collect::<Vec<_>>()).await.success();
}

async fn import(ring: &LocalRing, bucket: &str, options: &str, records: &[Value]) -> RunOutput {
    let line = format!("import - -o json -b {bucket} {options}");
    let arguments: Vec<&str> = line.split_whitespace().collect();
    let text = records
        .iter()
        .map(Value::to_string)
        .collect::<Vec<_>>()
        .join("\n");
    run_with(ring_command(ring), &arguments, text.as_bytes()).await
}

/// Returns the expiry of each of the key's values, with 0 for none.
async fn expiries(ring: &LocalRing, bucket: &str, key: &str) -> Vec<u64> {
    let text = ctl(ring, &["export", "-b", bucket]).await.success().text();
    text.lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .filter(|line| line["key"] == key)
        .map(|line| line["expires_at_ms"].as_u64().unwrap_or(0))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_record_without_an_expiry_restarts_a_ttl_but_never_shortens_or_removes_it() {
    let ring = ring(1, 1, 1, 8).await;
    for (bucket, conflict, mode) in [
        ("a", "lww", ""),
        ("b", "counter", ""),
        ("c", "counter", "--merge"),
    ] {
        let expiry_after = async |key: &str, at_ms: Option<u64>| {
            import(&ring, bucket, mode, &[record(key, 1, at_ms)])
                .await
                .success();
            expiries(&ring, bucket, key).await[0]
        };
        set_bucket(&ring, bucket, &format!("--conflict {conflict}")).await;
        assert_eq!(expiry_after("long", Some(FUTURE_MS)).await, FUTURE_MS);
        assert!(expiry_after("long", None).await >= FUTURE_MS, "{bucket}");
        set_bucket(&ring, bucket, "--ttl 1h").await;
        assert!(expiry_after("long", None).await >= FUTURE_MS, "{bucket}");
        let first_ms = expiry_after("short", None).await;
        assert!(expiry_after("short", None).await > first_ms, "{bucket}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_last_record_supersedes_earlier_records_but_no_value_of_the_application() {
    let ring = ring(1, 1, 1, 8).await;
    let records = [
        record("k", 1, None),
        record("app", 1, Some(PAST_MS)),
        record("k", 2, Some(PAST_MS)),
    ];
    for (conflict, mode, remaining) in [
        ("lww", "", 0),
        ("lww", "--merge", 0),
        ("siblings", "", 1),
        ("siblings", "--overwrite", 0),
        ("counter", "", 0),
        ("counter", "--overwrite", 0),
    ] {
        let bucket = &format!("{conflict}{mode}");
        set_bucket(&ring, bucket, &format!("--conflict {conflict}")).await;
        import(&ring, bucket, "", &[record("app", 1, None)])
            .await
            .success();
        for batches in ["", SMALL_BATCHES] {
            import(&ring, bucket, &format!("{mode} {batches}"), &records)
                .await
                .success();
            assert_eq!(expiries(&ring, bucket, "k").await.len(), remaining, "{bucket}");
        }
        assert_eq!(expiries(&ring, bucket, "app").await, [0], "{bucket}");
    }
    // A value from another command could be the application's.
    import(&ring, "lww", "", &records[..1]).await.success();
    import(&ring, "lww", "", &records).await.success();
    assert_eq!(expiries(&ring, "lww", "k").await, [0]);

    let siblings = [FUTURE_MS, PAST_MS]
        .map(|at_ms| json!({ "key": "k", "value": at_ms, "expires_at_ms": at_ms, "sibling": true }));
    import(&ring, "siblings", "--overwrite", &siblings)
        .await
        .success();
    assert_eq!(expiries(&ring, "siblings", "k").await, [FUTURE_MS]);
}

#[tokio::test(flavor = "multi_thread")]
async fn identical_records_do_not_become_siblings() {
    let ring = ring(1, 1, 1, 8).await;
    set_bucket(&ring, "b", "--ttl 1h").await;
    for options in ["", "--merge", SMALL_BATCHES] {
        let (plain, redis) = (format!("plain{options}"), format!("redis{options}"));
        let records = [plain.as_str(), "other", plain.as_str()].map(|key| record(key, 1, None));
        let dump = [(redis.as_str(), 3600), ("other", 3600), (redis.as_str(), 3599)]
            .map(|(key, ttl)| json!({ "db": 0, "key": key, "ttl": ttl, "type": "string", "value": "1" }));
        for (key, records) in [(plain, records), (redis, dump)] {
            import(&ring, "b", options, &records).await.success();
            assert_eq!(expiries(&ring, "b", &key).await.len(), 1, "{key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn merged_record_removes_the_expiry_of_an_earlier_record() {
    let ring = ring(1, 1, 1, 8).await;
    set_bucket(&ring, "b", "--conflict lww").await;
    let records = [None, Some(FUTURE_MS), None].map(|at_ms| ["k", "other"].map(|key| record(key, 1, at_ms)));
    import(
        &ring,
        "b",
        &format!("--merge {SMALL_BATCHES}"),
        records.as_flattened(),
    )
    .await
    .success();
    assert_eq!(expiries(&ring, "b", "k").await, [0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn key_with_its_last_record_counts_as_existing_only_if_it_lacks_siblings() {
    let ring = ring(1, 1, 1, 8).await;
    let records = [1, 2, 3, 2].map(|value| record("k", value, None));
    for (bucket, existing) in [("lww", 0), ("siblings", 1)] {
        set_bucket(&ring, bucket, &format!("--conflict {bucket}")).await;
        import(&ring, bucket, "", &records[3..]).await.success();
        let report = import(&ring, bucket, "", &records).await.success().json();
        assert_eq!(report["existing"], existing, "{bucket}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn merge_into_a_set_keeps_its_members_and_their_lifetime() {
    let ring = ring(1, 1, 1, 8).await;
    set_bucket(&ring, "b", "--conflict set").await;
    for (member, at_ms) in [("app", 0), ("x", FUTURE_MS)] {
        let records = [json!({ "key": "k", "value": [member], "expires_at_ms": at_ms })];
        import(&ring, "b", "--merge", &records).await.success();
    }
    let exported = ctl(&ring, &["export", "-b", "b"]).await.success().json();
    assert_eq!(
        exported["typed"]["members"],
        json!([{ "value": "app" }, { "value": "x" }])
    );
    assert_eq!(expiries(&ring, "b", "k").await, [0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_applies_to_a_map_that_is_stored_in_another_form_than_its_record() {
    let ring = ring(1, 1, 1, 8).await;
    set_bucket(&ring, "b", "--conflict map").await;
    let records = [
        json!({ "Item": { "id": { "S": "k" }, "off": { "BOOL": false }, "tags": { "SS": ["b", "a"] } } }),
        json!({ "Metadata": {}, "Keys": { "id": { "S": "k" } } }),
    ];
    import(&ring, "b", "--key-column id", &records[..1])
        .await
        .success();
    let output = import(&ring, "b", "--key-column id", &records).await.success();
    assert_eq!(output.json()["deleted"], 1, "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn merged_permanent_member_does_not_expire_with_the_stored_set() {
    let ring = ring(1, 1, 1, 8).await;
    set_bucket(&ring, "b", "--conflict set").await;
    for (member, at_ms) in [("app", Some(FUTURE_MS)), ("x", None)] {
        let records = [json!({ "key": "k", "value": [member], "expires_at_ms": at_ms })];
        import(&ring, "b", "--merge", &records).await.success();
    }
    assert_eq!(expiries(&ring, "b", "k").await, [0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn input_that_does_not_fit_the_buckets_data_type_changes_nothing() {
    let ring = ring(1, 1, 1, 8).await;
    set_bucket(&ring, "b", "--conflict counter").await;
    // The last key is in a later batch than the others.
    let valid: Vec<Value> = (0..1000).map(|key| record(&key.to_string(), 1, None)).collect();
    for (last, cause) in [
        (vec![json!({ "key": "the last", "value": "many" })], "line 1001"),
        (
            vec![record("the last", 1, None), record("the last", 2, None)],
            "--overwrite",
        ),
    ] {
        let refused = import(&ring, "b", "", &[valid.clone(), last].concat()).await;
        assert!(refused.code == 1 && refused.stderr.contains(cause), "{refused}");
        assert_eq!(ctl(&ring, &["keys", "-b", "b"]).await.success().text(), "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn records_of_a_key_become_siblings_or_the_last_wins_also_in_a_rerun() {
    let ring = ring(1, 1, 1, 8).await;
    let records = [1, 2, 3, 2].map(|value| record("k", value, None));
    for (conflict, mode, expected) in [
        ("siblings", "", ["1", "2", "3"].as_slice()),
        ("siblings", "--merge", &["1", "2", "3"]),
        ("siblings", "--overwrite", &["2"]),
        ("lww", "", &["2"]),
        ("lww", "--merge", &["2"]),
    ] {
        let bucket = &format!("{conflict}{mode}");
        set_bucket(&ring, bucket, &format!("--conflict {conflict}")).await;
        let client = crate::rings::client(&ring).await.with_bucket(bucket);
        for _ in 0..2 {
            let report = import(&ring, bucket, mode, &records).await.success().json();
            assert_eq!(
                (&report["stored"], &report["keys"]),
                (&json!(4), &json!(1)),
                "{bucket}"
            );
            assert_eq!(crate::rings::values(&client, "k").await, expected, "{bucket}");
            assert_eq!(
                expiries(&ring, bucket, "k").await,
                vec![0; expected.len()],
                "{bucket}"
            );
        }
    }
}
