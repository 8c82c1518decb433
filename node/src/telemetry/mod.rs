//! Observability: logs, metrics and traces.

pub(crate) mod activity;
pub(crate) mod metrics;
pub(crate) mod quotas;
pub(crate) mod regions;
pub(crate) mod security;
pub(crate) mod slow_requests;
pub(crate) mod timeline;
pub(crate) mod traces;

mod collector;

mod observed;

mod log_targets;

use dynamo_daemon::log::{self, FlushGuard, LineFormat};

use crate::config::{LogConfig, LogFormat};

/// Starts logging to standard error, for the whole process.
///
/// # Errors
/// If the filter is not valid, or logging was started before.
pub fn init_logging(config: &LogConfig) -> anyhow::Result<FlushGuard> {
    let filter = log_targets::with_current_targets(&log::parse_filter(&config.level)?);
    let format = match config.format {
        LogFormat::Json => LineFormat::Json,
        LogFormat::Text => LineFormat::Text,
    };
    Ok(log::start(format, &filter)?)
}
