//! Pure: the keys that the API server signs tokens with.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::DAY_S;

/// A key that the API server does not name any more counts for this long: others may still be told of it.
const DROPPED_AFTER_S: u64 = 3600;
/// When the time at which the keys were read is written again, though they are the same. Each write is one of
/// all nodes' folders.
const NOTED_EVERY_S: u64 = 3600;
/// The keys are stale if they could not be read for this long.
pub const STALE_AFTER_S: u64 = 3 * NOTED_EVERY_S;
const _: () = assert!(STALE_AFTER_S < DAY_S as u64);

/// On a key: since when the API server has not named it. A reader that does not know a member of a key
/// ignores it. <https://www.rfc-editor.org/rfc/rfc7517#section-4>
const ABSENT: &str = "absentSince";

/// The issuer of tokens, and its keys.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tokens {
    /// As tokens name it.
    pub issuer: String,
    /// A JSON Web Key Set.
    pub keys: Value,
    /// When that was read, in seconds since 1970; 0 for never.
    pub read_s: u64,
}

/// What kinds of keys these are, if nodes can check none of them (`node/src/security/token.rs`).
pub fn unknown(keys: &Value) -> Option<String> {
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

impl Tokens {
    /// What nodes are to know, from what they were told before and what the API server says, if it does.
    #[must_use]
    pub fn with(self, said: Option<&Self>) -> Self {
        let Some(said) = said else { return self };
        let now_s = said.read_s;
        let list = |set: &Value| set["keys"].as_array().cloned().unwrap_or_default();
        let same = |a: &Value, b: &Value| (&a["kid"], &a["n"], &a["x"]) == (&b["kid"], &b["n"], &b["x"]);
        let mut keys = list(&said.keys);
        for mut old in list(&self.keys) {
            if keys.iter().any(|key| same(key, &old)) {
                continue;
            }
            let since_s = old[ABSENT].as_u64().unwrap_or(now_s);
            if now_s < since_s.saturating_add(DROPPED_AFTER_S) && old.is_object() {
                old[ABSENT] = json!(since_s);
                keys.push(old);
            }
        }
        keys.sort_by_cached_key(|key| key["kid"].to_string());
        let keys = json!({"keys": keys});
        let unchanged = (&self.issuer, &self.keys) == (&said.issuer, &keys);
        let read_s = if unchanged && now_s < self.read_s.saturating_add(NOTED_EVERY_S) {
            self.read_s
        } else {
            now_s
        };
        Self {
            issuer: said.issuer.clone(),
            keys,
            read_s,
        }
    }
}
