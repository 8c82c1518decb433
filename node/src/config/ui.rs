//! Settings for the web UI that each node serves.

use serde::{Deserialize, Serialize};

use super::{address, text};

/// Maximum number of entries in `ui.hosts`.
const HOSTS_MAX: usize = 100;

/// The web UI, served at `/` on the HTTP port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct UiConfig {
    /// The access level of the UI.
    pub mode: UiMode,
    /// Host names by which browsers may reach the UI, at most 100. Names that a third party cannot control,
    /// such as `localhost` and IP addresses, are always allowed.
    #[serde(deserialize_with = "text::items_empty_if_null")]
    pub hosts: Vec<String>,
}

/// The access that the web UI gives to anyone who can reach the HTTP port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UiMode {
    /// The UI is disabled.
    Off,
    /// Shows the cluster's health and the replicas of a key, but no values.
    #[default]
    Read,
    /// Also shows values.
    Values,
    /// Shows values, and lets users start an anti-entropy exchange.
    Write,
}

impl UiMode {
    /// Returns true if the UI shows values.
    pub fn shows_values(self) -> bool {
        matches!(self, Self::Values | Self::Write)
    }
}

impl UiConfig {
    /// Returns one message for each invalid setting.
    pub(super) fn validation_errors(&self) -> Vec<String> {
        let mut errors = Vec::new();
        if self.hosts.len() > HOSTS_MAX {
            let count = self.hosts.len();
            errors.push(format!(
                "ui.hosts has {count} names but may have {HOSTS_MAX} at most"
            ));
        }
        for host in self.hosts.iter().filter(|host| !address::is_host(host)) {
            errors.push(format!(
                "ui.hosts has an entry that is {} but must be a DNS name without a port",
                text::describe(host)
            ));
        }
        errors
    }
}
