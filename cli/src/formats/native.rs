//! Parses JSON records in the format that `dynamoctl export` writes.

use super::{
    Line,
    members::{Members, is_compound, string, text},
    time, typed,
};

const NAMES: [&str; 7] = [
    "key",
    "key_b64",
    "value",
    "value_b64",
    "expires_at_ms",
    "sibling",
    "typed",
];

pub(super) fn has_only_known_fields(members: &Members<'_>) -> bool {
    members.has_only(&NAMES)
}

/// Returns the jq filter that converts an object of keys to records. `first` is its first value, if an object.
fn entries_filter(first: Option<&Members<'_>>) -> &'static str {
    // redis-dump-load wraps each value with its type and expiry.
    if first.is_some_and(|entry| entry.has("type") && entry.has("value")) {
        return "keys[] as $key | .[$key] | {$key, value, expires_at_ms: (.expireat | if . then . * 1000 | floor \
                else . end)}";
    }
    "(arrays[], objects) | to_entries[]"
}

/// Parses a record in dynamoctl's own format. For hand-written files, a key may also be a number, and a
/// value any JSON.
pub(super) fn parse(members: &Members<'_>) -> Result<Line, String> {
    if let Some((name, _)) = members.0.iter().find(|(name, _)| !NAMES.contains(&name.as_str())) {
        return Err(format!(
            "the field {name:?} is not known; to say which fields are the key and the value: --key-column NAME \
             --value-column NAME (without the latter: all others as JSON); to name the store that exported the \
             file: --from; if the names of the fields are keys: jq -c '{}' FILE | dynamoctl import -",
            entries_filter(members.object(name).as_ref())
        ));
    }
    if members.get("key").is_some_and(is_compound) {
        return Err(format!("the key {}", super::COMPOUND_KEY));
    }
    let string_field = |name: &str| members.get_non_null(name).map(string).transpose();
    let has_other_value = members
        .get_non_null("value_b64")
        .or(members.get_non_null("typed"))
        .is_some();
    let value = members
        .get("value")
        .filter(|value| !has_other_value || *value != "null");
    let sibling = match members.get_non_null("sibling") {
        None | Some("false") => false,
        Some("true") => true,
        Some(_) => return Err("sibling is neither true nor false".to_owned()),
    };
    let expiry = members.get("expires_at_ms").map(text).transpose()?;
    Ok(Line {
        key: members.get_non_null("key").map(text).transpose()?,
        key_b64: string_field("key_b64")?,
        value: value.map(text).transpose()?,
        value_b64: string_field("value_b64")?,
        expires_at_ms: time::parse_expiry(&expiry.unwrap_or_default())
            .map_err(|reason| format!("expires_at_ms: {reason}"))?,
        sibling,
        typed: members.get_non_null("typed").map(typed::parse).transpose()?,
    })
}
