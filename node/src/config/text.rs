//! Settings whose values are text.
//!
//! `serde_yaml` reads a null as the text `null` or `~` where a string is expected. These deserializers return
//! an empty string instead, which validation rejects unless a flag overrides the setting.

use serde::{Deserialize, Deserializer};

pub(super) fn empty_if_null<'de, D: Deserializer<'de>, T: From<String>>(input: D) -> Result<T, D::Error> {
    Ok(Option::<String>::deserialize(input)?.unwrap_or_default().into())
}

pub(super) fn items_empty_if_null<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    let items = Vec::<Option<String>>::deserialize(input)?;
    Ok(items.into_iter().map(Option::unwrap_or_default).collect())
}

/// Formats a setting's value for an error message.
pub(super) fn describe(value: &str) -> String {
    if value.is_empty() {
        "empty or null".to_owned()
    } else {
        format!("{value:?}")
    }
}

/// Returns true if a path has a variable, a template expression or `~` for the home directory.
pub(super) fn is_unexpanded(path: &str) -> bool {
    path.starts_with(['~', '$'])
        || ["/$", "${", "$(", "{{"]
            .iter()
            .any(|marker| path.contains(marker))
}
