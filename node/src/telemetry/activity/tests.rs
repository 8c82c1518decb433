use std::collections::BTreeSet;

use dynamo_proto::admin::KeyActivity;

use super::*;

/// Returns an activity and the start of its first window.
fn start() -> (Activity, u64) {
    let activity = Activity::new().unwrap();
    let from_ms = activity.requests.lock().windows.current_from_ms;
    (activity, from_ms)
}

fn get<'a>(bucket: &'a str, key: &'a str) -> FinishedRequest<'a> {
    FinishedRequest {
        bucket,
        key: key.as_bytes(),
        ..FinishedRequest::default()
    }
}

fn key(entry: &KeyActivity) -> &str {
    str::from_utf8(entry.key.as_ref().unwrap()).unwrap()
}

#[test]
fn hot_key_and_client_stand_out_among_many_and_leave_with_their_window() {
    let (activity, from_ms) = start();
    // Every eighth request, so that sampling by a counter would see all or none of them.
    for index in 0..160_000 {
        let name = if index % 8 == 3 { "hot" } else { &index.to_string() };
        activity.record(&get("carts", name), from_ms + index / 10, || name.to_owned());
    }
    let top = activity.top("a".to_owned(), from_ms + 16_000);
    assert_eq!(top.nodes[0].requests_per_second.round() as u64, 10_000);
    assert_eq!(
        (key(&top.hot_keys[0]), top.clients[0].client.as_str()),
        ("hot", "hot")
    );
    let rates = [0, 1].map(|rank| top.hot_keys[rank].requests_per_second);
    assert!(
        (1125.0..1375.0).contains(&rates[0]) && rates[1] < 2.0,
        "{rates:?}"
    );
    assert!(top.hot_keys.len() <= TOP_MAX);

    let top = activity.top("a".to_owned(), from_ms + 20_000);
    assert_eq!(top.nodes[0].requests_per_second.round() as u64, 6000);
    let top = activity.top("a".to_owned(), from_ms + 30_000);
    assert!(top.buckets.is_empty() && top.hot_keys.is_empty());
}

#[test]
fn largest_keys_are_exact_and_listed_once() {
    let (activity, from_ms) = start();
    for index in (0..5000).map(|index| index * 7919 % 1000) {
        let name = index.to_string();
        let request = FinishedRequest {
            response_bytes: index,
            siblings: if index == 5 { 3 } else { 1 },
            ..get("carts", &name)
        };
        activity.record(&request, from_ms, String::new);
    }
    let top = activity.top("a".to_owned(), from_ms);
    let sizes: Vec<u64> = top.large_keys.iter().map(|entry| entry.value_bytes).collect();
    assert_eq!(sizes, (900..1000).rev().collect::<Vec<_>>());
    let siblings: Vec<_> = top
        .sibling_keys
        .iter()
        .map(|entry| (key(entry), entry.siblings))
        .collect();
    assert_eq!(siblings, [("5", 3)]);
}

#[test]
fn merge_adds_rates_and_weights_latencies() {
    let node = |requests: u64, latency_ms: u64| {
        let (activity, from_ms) = start();
        let request = FinishedRequest {
            latency: Duration::from_millis(latency_ms),
            request_bytes: latency_ms,
            ..get("carts", "key")
        };
        (0..requests).for_each(|_| activity.record(&request, from_ms, String::new));
        activity.top(String::new(), from_ms + 1000)
    };
    let top = merge([node(30, 1), node(10, 9)], 10);
    let bucket = &top.buckets[0];
    assert_eq!(
        (bucket.requests_per_second as u64, bucket.latency_mean_us),
        (40, 3000)
    );
    assert_eq!((top.large_keys.len(), top.large_keys[0].value_bytes), (1, 9));
}

#[test]
fn stalled_disk_is_visible_before_any_write_finishes() {
    let (activity, _) = start();
    let _write = activity.begin_disk_write();
    let began_ms = activity.disk.lock().last_progress_ms;
    let node = &activity.top(String::new(), began_ms + 3000).nodes[0];
    assert_eq!(
        (node.disk_write_mean_us, node.disk_write_max_us),
        (3_000_000, 3_000_000)
    );
}

#[test]
fn bucket_labels_are_bounded_and_an_idle_label_is_reused() {
    let (activity, from_ms) = start();
    let names: Vec<String> = (0..5000).map(|index| format!("b{index}")).collect();
    for name in &names {
        activity.record(&get(name, "key"), from_ms, String::new);
    }
    let sizes: Vec<_> = names.iter().cloned().zip(0..).collect();
    let scrape = || prometheus::TextEncoder::new().encode_to_string(&activity.gather(&sizes));
    let text = scrape().unwrap();
    for line in [
        r#"dynamo_bucket_requests_total{bucket="(other)",kind="read"} 4900"#,
        r#"dynamo_bucket_stored_bytes{bucket="b4999"} 4999"#,
        r#"dynamo_bucket_stored_bytes{bucket="(other)"} 12002550"#,
    ] {
        assert!(text.lines().any(|found| found == line), "{line}");
    }
    activity.record(&get("new", "key"), from_ms + 600_000, String::new);
    assert!(scrape().unwrap().contains(r#"{bucket="new",kind="read"} 1"#));
    for family in activity.gather(&sizes) {
        let labels = family
            .get_metric()
            .iter()
            .map(|series| series.get_label()[0].value());
        assert_eq!(labels.collect::<BTreeSet<_>>().len(), 101, "{}", family.name());
    }
}

#[test]
fn rejected_writes_are_counted_by_reason_and_are_not_large_keys() {
    let (activity, from_ms) = start();
    for result in ["QUOTA_EXCEEDED", "OVERLOADED", "QUOTA_EXCEEDED"] {
        let request = FinishedRequest {
            has_failed: true,
            result,
            request_bytes: 500_000,
            ..get("carts", "never-stored")
        };
        activity.record(&request, from_ms, String::new);
    }
    let node = activity.top(String::new(), from_ms + 1000);
    let top = merge([node.clone(), node], 10);
    let errors = top.buckets[0].errors.iter();
    let errors: Vec<_> = errors
        .map(|error| (error.reason.as_str(), error.requests_per_second as u64))
        .collect();
    assert_eq!(errors, [("OVERLOADED", 2), ("QUOTA_EXCEEDED", 4)]);
    assert_eq!(top.large_keys.len(), 0);
}
