//! Tracks the public keys that verify the API server's ServiceAccount tokens. No I/O.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::DAY_S;
use crate::controller::model::tls::TokenKeySet;

/// Seconds for which a key or an issuer stays trusted after the API server stops publishing it, because pods
/// still use its tokens.
const KEY_RETENTION_S: u64 = 3600;
/// Interval for refreshing the recorded fetch time of the token signing keys while the keys are unchanged.
/// Each refresh rewrites the certificate directory of every node.
const TIMESTAMP_REFRESH_S: u64 = 3600;
/// The status reports the API server's token signing keys as stale if the operator could not fetch them for
/// this many seconds.
pub const STALE_AFTER_S: u64 = 3 * TIMESTAMP_REFRESH_S;
const _: () = assert!(STALE_AFTER_S < DAY_S as u64);

/// Custom JWK member with the time since which the API server has not published the key. Readers ignore
/// unknown members. <https://www.rfc-editor.org/rfc/rfc7517#section-4>
const ABSENT: &str = "absentSince";
/// Custom member of the key set, which lists the replaced issuers that are still trusted.
const FORMER_ISSUERS: &str = "formerIssuers";

/// Returns the key types in a JSON Web Key Set, separated by commas, if nodes support none of its keys for
/// token verification (`node/src/security/token.rs`). Returns `None` if a key is supported or the set is
/// empty.
pub fn unsupported_key_types(keys: &Value) -> Option<String> {
    let keys = keys["keys"].as_array().filter(|keys| !keys.is_empty())?;
    let mut kinds = BTreeSet::new();
    for key in keys {
        match (key["kty"].as_str()?, key["crv"].as_str()) {
            ("RSA", _) | ("EC", Some("P-256" | "P-384")) => return None,
            (kind, curve) => kinds.insert(curve.unwrap_or(kind).to_owned()),
        };
    }
    Some(kinds.into_iter().collect::<Vec<_>>().join(", "))
}

impl TokenKeySet {
    /// Merges the keys that the nodes already have (`self`) with the API server's current keys (`published`),
    /// if those could be read. Returns the keys to distribute.
    #[must_use]
    pub fn merge(self, published: Option<&Self>) -> Self {
        let Some(published) = published else { return self };
        let now_s = published.read_s;
        let list = |set: &Value| set["keys"].as_array().cloned().unwrap_or_default();
        let same = |a: &Value, b: &Value| (&a["kid"], &a["n"], &a["x"]) == (&b["kid"], &b["n"], &b["x"]);
        let mut keys = list(&published.keys);
        for old in list(&self.keys) {
            if !keys.iter().any(|key| same(key, &old)) {
                keys.extend(retain_withdrawn(old, now_s));
            }
        }
        keys.sort_by_cached_key(|key| key["kid"].to_string());
        let mut keys = json!({"keys": keys});
        let former_issuers = self.former_issuers(published);
        if !former_issuers.is_empty() {
            keys[FORMER_ISSUERS] = former_issuers.into();
        }
        let unchanged = (&self.issuer, &self.keys) == (&published.issuer, &keys);
        let read_s = if unchanged && now_s < self.read_s.saturating_add(TIMESTAMP_REFRESH_S) {
            self.read_s
        } else {
            now_s
        };
        Self {
            issuer: published.issuer.clone(),
            keys,
            read_s,
        }
    }

    /// Returns the issuers that the nodes still trust although the API server no longer publishes them.
    fn former_issuers(&self, published: &Self) -> Vec<Value> {
        let known = self.keys[FORMER_ISSUERS]
            .as_array()
            .into_iter()
            .flatten()
            .cloned();
        let last = (!self.issuer.is_empty()).then(|| json!({"issuer": self.issuer}));
        known
            .chain(last)
            .filter(|former| former["issuer"] != published.issuer)
            .filter_map(|former| retain_withdrawn(former, published.read_s))
            .collect()
    }
}

/// Returns a withdrawn key or issuer with the time of its withdrawal, or `None` once its retention has ended.
fn retain_withdrawn(mut entry: Value, now_s: u64) -> Option<Value> {
    let since_s = entry[ABSENT].as_u64().unwrap_or(now_s);
    entry.as_object_mut()?.insert(ABSENT.to_owned(), json!(since_s));
    (now_s < since_s.saturating_add(KEY_RETENTION_S)).then_some(entry)
}
