//! Validates log filters. `EnvFilter` takes any unknown word for a target, so that a misspelled level would
//! silently disable the log.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Directive;

/// Prefixes of the crates that log. Only such a target may appear without a level, which enables all levels.
const CRATES: [&str; 9] = [
    "axum", "dynamo", "h2", "hyper", "kube", "rustls", "tokio", "tonic", "tower",
];

/// An invalid log filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("must be off, error, warn, info, debug, trace, or a list such as info,TARGET=debug")]
pub struct FilterError;

/// Returns `filter` in the form that `EnvFilter` expects: without spaces around its directives, and with
/// `warning` replaced by `warn`.
///
/// # Errors
/// If the filter is empty, or has an unknown level or a malformed directive.
pub fn parse_filter(filter: &str) -> Result<String, FilterError> {
    let directives = filter.split(',').map(str::trim);
    let directives = directives.filter(|directive| !directive.is_empty());
    let directives: Vec<String> = directives.map(parse_directive).collect::<Result<_, _>>()?;
    if directives.is_empty() {
        return Err(FilterError);
    }
    Ok(directives.join(","))
}

fn parse_directive(text: &str) -> Result<String, FilterError> {
    // An `=` between brackets belongs to a span's field, as in `[request{id=1}]`.
    let directive = match text.rsplit_once('=').filter(|(_, level)| !level.contains(']')) {
        Some((target, level)) if is_target(target.trim()) => {
            format!("{}={}", target.trim(), parse_level(level.trim())?)
        }
        Some(_) => return Err(FilterError),
        None if is_target(text) && cannot_be_a_level(text) => text.to_owned(),
        None => parse_level(text)?.to_owned(),
    };
    directive.parse::<Directive>().map_err(|_| FilterError)?;
    Ok(directive)
}

/// Returns true for a module path, which a span in brackets may follow or replace.
fn is_target(text: &str) -> bool {
    let path = text
        .split_once('[')
        .map_or(text, |(path, _)| path)
        .replace("::", "");
    !text.is_empty()
        && path
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
}

fn cannot_be_a_level(target: &str) -> bool {
    target.contains([':', '[']) || CRATES.iter().any(|name| target.starts_with(name))
}

fn parse_level(text: &str) -> Result<&str, FilterError> {
    if text.eq_ignore_ascii_case("warning") {
        return Ok("warn");
    }
    text.parse::<LevelFilter>().map_err(|_| FilterError)?;
    Ok(text)
}
