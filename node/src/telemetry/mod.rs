//! Observability: logs, metrics and traces.

pub(crate) mod metrics;
pub(crate) mod regions;
pub(crate) mod security;
pub(crate) mod traces;

mod observed;

mod log_targets;

use std::{ffi::OsStr, io::IsTerminal as _};

use anyhow::Context as _;
use tracing_subscriber::EnvFilter;

use crate::config::{LogConfig, LogFormat};

/// Starts logging to standard error.
///
/// # Errors
/// If the filter is not valid, or logging was started before.
pub fn init_logging(log: &LogConfig) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(log_targets::with_current_targets(&log.level)).with_context(|| {
        format!(
            "invalid log level {:?}: use error, warn, info, debug or trace",
            log.level
        )
    })?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    let started = match log.format {
        LogFormat::Json => builder
            .json()
            .flatten_event(true)
            .with_current_span(false)
            .try_init(),
        LogFormat::Text => {
            let no_color = std::env::var_os("NO_COLOR");
            let colours = has_colours(std::io::stderr().is_terminal(), no_color.as_deref());
            builder.with_ansi(colours).try_init()
        }
    };
    started.map_err(|error| anyhow::anyhow!("cannot start logging: {error}"))
}

/// Returns true if logs should be coloured: the output is a terminal and `NO_COLOR` is unset or empty
/// (<https://no-color.org>).
fn has_colours(terminal: bool, no_color: Option<&OsStr>) -> bool {
    terminal && no_color.is_none_or(OsStr::is_empty)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_colours_require_a_terminal_and_respect_no_color() {
        assert!(has_colours(true, None) && has_colours(true, Some(OsStr::new(""))));
        assert!(!has_colours(true, Some(OsStr::new("1"))) && !has_colours(false, None));
    }
}
