//! Reports the busiest buckets, clients and keys, like `dynamoctl top`, to a viewer who is not authenticated.

use std::collections::BTreeMap;

use dynamo_core::text::is_display_control;
use dynamo_proto::admin::{
    BucketActivity, ClientActivity, KeyActivity, MissingMember, NodeActivity, TopResponse,
};

use super::{
    cluster::shorten_error,
    json::{
        Number, RejectedJson, TopBucketJson, TopClientJson, TopJson, TopKeyJson, TopMissingJson, TopNodeJson,
    },
    text::{decode_prefix, encode_hex},
};
use crate::{
    api::{Api, admin::diagnostics},
    telemetry::activity::TOP_MAX,
};

/// The maximum length of each list of clients, keys or rejections. More buckets are listed, because the page
/// also shows their rates beside their rate limits.
const LISTED_MAX: usize = 10;
/// The length at which `KeyActivity.key` is truncated.
const REPORTED_KEY_BYTES_MAX: usize = 256;

/// Queries all members. Keys can be secrets, so they are included only if the page shows values. With TLS,
/// the names of buckets and clients are omitted too, because they require a grant. So are the hashes of keys,
/// which would confirm a guessed key.
pub(super) async fn collect(api: &Api) -> TopJson {
    let shows_keys = super::mode(api).shows_values();
    let top = diagnostics::top(api, TOP_MAX, move |_| shows_keys).await;
    top_to_json(top, !api.security.is_enabled())
}

fn top_to_json(mut top: TopResponse, with_names: bool) -> TopJson {
    for keys in [&mut top.hot_keys, &mut top.large_keys, &mut top.sibling_keys] {
        keys.truncate(if with_names { LISTED_MAX } else { 0 });
    }
    top.clients.truncate(LISTED_MAX);
    let rejected = rejected_to_json(&top.buckets, with_names);
    let hot_keys = top.hot_keys.iter().map(|activity| TopKeyJson {
        requests_per_second: Some(activity.requests_per_second),
        ..key_to_json(activity)
    });
    let large_keys = top.large_keys.iter().map(|activity| TopKeyJson {
        value_bytes: Some(Number(activity.value_bytes)),
        ..key_to_json(activity)
    });
    let sibling_keys = top.sibling_keys.iter().map(|activity| TopKeyJson {
        siblings: Some(activity.siblings),
        ..key_to_json(activity)
    });
    let (buckets, clients) = (top.buckets.into_iter(), top.clients.into_iter());
    TopJson {
        nodes: top.nodes.into_iter().map(node_to_json).collect(),
        missing: top.missing.into_iter().map(missing_to_json).collect(),
        buckets: with_names.then(|| buckets.map(bucket_to_json).collect()),
        clients: with_names.then(|| clients.map(client_to_json).collect()),
        hot_keys: hot_keys.collect(),
        large_keys: large_keys.collect(),
        sibling_keys: sibling_keys.collect(),
        rejected,
    }
}

/// Returns the most frequent errors, by bucket and reason or only by reason.
fn rejected_to_json(buckets: &[BucketActivity], with_names: bool) -> Vec<RejectedJson> {
    let mut rates = BTreeMap::<(Option<&String>, &String), f64>::new();
    for bucket in buckets {
        let name = with_names.then_some(&bucket.bucket);
        for error in &bucket.errors {
            *rates.entry((name, &error.reason)).or_default() += error.requests_per_second;
        }
    }
    let rejected = rates.into_iter().map(|((bucket, reason), rate)| RejectedJson {
        bucket: bucket.cloned(),
        reason: reason.clone(),
        requests_per_second: rate,
    });
    let mut rejected: Vec<RejectedJson> = rejected.collect();
    rejected.sort_by(|a, b| b.requests_per_second.total_cmp(&a.requests_per_second));
    rejected.truncate(LISTED_MAX);
    rejected
}

fn node_to_json(node: NodeActivity) -> TopNodeJson {
    TopNodeJson {
        member: node.member_id,
        requests_per_second: node.requests_per_second,
        disk_write_mean_us: node.disk_write_mean_us,
        disk_write_max_us: node.disk_write_max_us,
    }
}

fn missing_to_json(missing: MissingMember) -> TopMissingJson {
    TopMissingJson {
        member: missing.member_id,
        error: shorten_error(&missing.error),
    }
}

fn bucket_to_json(bucket: BucketActivity) -> TopBucketJson {
    TopBucketJson {
        bucket: bucket.bucket,
        requests_per_second: bucket.requests_per_second,
        writes_per_second: bucket.writes_per_second,
        errors_per_second: bucket.errors_per_second,
        bytes_per_second: bucket.bytes_per_second,
        latency_mean_us: bucket.latency_mean_us,
        queue_mean_us: bucket.queue_mean_us,
    }
}

fn client_to_json(client: ClientActivity) -> TopClientJson {
    TopClientJson {
        client: client.client,
        requests_per_second: client.requests_per_second,
    }
}

/// Returns the fields that identify a key. A key with control characters is encoded in hexadecimal, because
/// the page could neither display it nor copy it into the lookup form.
fn key_to_json(activity: &KeyActivity) -> TopKeyJson {
    let bytes = activity.key.as_deref();
    let truncated = bytes.is_some_and(|bytes| bytes.len() >= REPORTED_KEY_BYTES_MAX);
    let text = bytes
        .and_then(|bytes| decode_prefix(bytes, truncated))
        .filter(|text| !text.contains(is_display_control));
    TopKeyJson {
        bucket: activity.bucket.clone(),
        hash: format!("{:016x}", activity.key_hash),
        key: text.map(str::to_owned),
        key_hex: bytes.filter(|_| text.is_none()).map(encode_hex),
        truncated,
        requests_per_second: None,
        value_bytes: None,
        siblings: None,
    }
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin::ErrorRate;
    use serde_json::{Value, json};

    use super::*;

    fn activity(key: Option<&[u8]>) -> KeyActivity {
        KeyActivity {
            bucket: "carts".to_owned(),
            key: key.map(|key| key.to_vec().into()),
            key_hash: 0xab,
            ..KeyActivity::default()
        }
    }

    #[test]
    fn keys_are_text_or_hexadecimal_and_truncation_is_marked() {
        let encode = |key: Option<&[u8]>| {
            let mut fields = json!(key_to_json(&activity(key)));
            assert_eq!(
                fields.as_object_mut().unwrap().remove("bucket"),
                Some(json!("carts"))
            );
            fields
        };
        let hash = "00000000000000ab";
        assert_eq!(encode(None), json!({"hash": hash}));
        assert_eq!(encode(Some("é".as_bytes())), json!({"hash": hash, "key": "é"}));
        assert_eq!(encode(Some(b"a\n")), json!({"hash": hash, "key_hex": "610a"}));
        assert_eq!(encode(Some(b"a\xc3")), json!({"hash": hash, "key_hex": "61c3"}));
        let reversing = Some("\u{202e}".as_bytes());
        assert_eq!(encode(reversing), json!({"hash": hash, "key_hex": "e280ae"}));

        // The limit falls in the middle of a character.
        let long = format!("a{}", "é".repeat(200));
        assert_eq!(
            encode(Some(&long.as_bytes()[..REPORTED_KEY_BYTES_MAX])),
            json!({"hash": hash, "key": long[..REPORTED_KEY_BYTES_MAX - 1], "truncated": true})
        );
    }

    #[test]
    fn names_and_key_hashes_are_omitted_from_every_list_with_tls() {
        let top = TopResponse {
            buckets: vec![BucketActivity {
                bucket: "carts".to_owned(),
                errors: vec![ErrorRate {
                    reason: "QUOTA_EXCEEDED".to_owned(),
                    requests_per_second: 2.0,
                }],
                ..BucketActivity::default()
            }],
            clients: vec![ClientActivity {
                client: "shop/checkout".to_owned(),
                ..ClientActivity::default()
            }],
            hot_keys: vec![activity(None)],
            large_keys: vec![activity(None)],
            sibling_keys: vec![activity(None)],
            ..TopResponse::default()
        };
        let count_names = |response: Value| {
            ["carts", "shop/checkout", "00000000000000ab", "QUOTA_EXCEEDED"]
                .map(|name| response.to_string().matches(name).count())
        };
        assert_eq!(count_names(json!(top_to_json(top.clone(), true))), [5, 1, 3, 1]);
        assert_eq!(count_names(json!(top_to_json(top, false))), [0, 0, 0, 1]);
    }
}
