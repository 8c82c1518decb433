//! Rotation of the keys that sign service account tokens.

use dynamo_operator::controller::{certificates::tokens, model::tls::TokenKeySet};
use serde_json::json;

#[test]
fn token_keys_are_added_immediately_and_removed_after_an_hour() {
    let published = |keys: &[&str], read_s: u64| TokenKeySet {
        issuer: "https://kubernetes.default.svc".into(),
        keys: json!({"keys": keys.iter().map(|kid| json!({"kid": kid})).collect::<Vec<_>>()}),
        read_s,
    };
    let ids = |tokens: &TokenKeySet| {
        let keys = tokens.keys["keys"].as_array().unwrap().iter();
        keys.map(|key| key["kid"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
            .join(" ")
    };
    let first = TokenKeySet::default().merge(Some(&published(&["a"], 1000)));
    assert_eq!(first.clone().merge(None), first);
    assert_eq!(
        first.clone().merge(Some(&published(&["a"], 4000))),
        first,
        "nothing to write"
    );
    assert_eq!(first.clone().merge(Some(&published(&["a"], 5000))).read_s, 5000);
    let both = first.merge(Some(&published(&["b"], 1060)));
    assert_eq!(ids(&both), "a b");
    let still = both.merge(Some(&published(&["b"], 4600)));
    assert_eq!(ids(&still), "a b");
    assert_eq!(ids(&still.merge(Some(&published(&["b"], 4660)))), "b");
    let curves = |curves: &[&str]| {
        let keys = curves.iter().map(|curve| json!({"kty": "EC", "crv": curve}));
        tokens::unsupported_key_types(&json!({"keys": keys.collect::<Vec<_>>()}))
    };
    assert_eq!(curves(&["P-521"]).as_deref(), Some("P-521"));
    assert_eq!((curves(&["P-521", "P-384"]), curves(&[])), (None, None));
}

#[test]
fn replaced_issuer_stays_trusted_for_an_hour() {
    let merge = |tokens: &TokenKeySet, issuer: &str, read_s: u64| {
        tokens.clone().merge(Some(&TokenKeySet {
            issuer: issuer.into(),
            keys: json!({"keys": [{"kid": "a"}]}),
            read_s,
        }))
    };
    let first = merge(&TokenKeySet::default(), "old", 1000);
    assert_eq!(first.keys, json!({"keys": [{"kid": "a"}]}));
    let replaced = merge(&first, "new", 2000);
    assert_eq!(replaced.issuer, "new");
    assert_eq!(
        replaced.keys["formerIssuers"],
        json!([{"issuer": "old", "absentSince": 2000}])
    );
    assert_eq!(merge(&replaced, "new", 5599), replaced);
    assert_eq!(merge(&replaced, "new", 5600).keys, first.keys);
    let reverted = merge(&replaced, "old", 3000);
    assert_eq!(
        reverted.keys["formerIssuers"],
        json!([{"issuer": "new", "absentSince": 3000}])
    );
}
