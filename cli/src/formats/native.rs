//! Parses JSON records in the format that `dynamoctl export` writes.

use super::{
    Line,
    members::{Members, string, text},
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

/// Parses a record in dynamoctl's own format. For hand-written files, a key or value may also be a number, an
/// array or an object.
pub(super) fn parse(members: &Members<'_>) -> Result<Line, String> {
    if let Some((name, _)) = members.0.iter().find(|(name, _)| !NAMES.contains(&name.as_str())) {
        return Err(format!(
            "the field {name:?} is not known; to say which fields are the key and the value: --key-column NAME --value-column \
             NAME (without the latter: all others as JSON); to name the store that exported the file: --from; if the names of the fields are keys: jq -c '(arrays[], objects) | \
             to_entries[]' FILE | dynamoctl import -"
        ));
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
