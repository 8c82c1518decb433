//! Settings of the page that a node serves to browsers.

use serde::{Deserialize, Serialize};

/// Names that may be added.
const HOSTS_MAX: usize = 100;

/// The page for people, at `/` of the HTTP port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct UiConfig {
    /// What it shows.
    pub mode: UiMode,
    /// Host names by which browsers reach it, besides those that nobody else can have; at most 100.
    pub hosts: Vec<String>,
}

/// What the page shows to everybody who reaches the HTTP port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UiMode {
    /// There is no page.
    Off,
    /// How the cluster is, and who holds a key; no values.
    #[default]
    Read,
    /// Values, too.
    Values,
    /// Values, and a comparison of copies that somebody asks for.
    Write,
}

impl UiMode {
    /// Whether values are shown.
    pub fn shows_values(self) -> bool {
        matches!(self, Self::Values | Self::Write)
    }
}

impl UiConfig {
    /// What is wrong with it.
    pub(super) fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        if self.hosts.len() > HOSTS_MAX {
            let count = self.hosts.len();
            faults.push(format!("ui.hosts has {count} names but may have {HOSTS_MAX}"));
        }
        let wrong = |host: &&String| host.is_empty() || host.contains([':', '/', '*', ' ']);
        faults.extend(
            self.hosts
                .iter()
                .filter(wrong)
                .map(|host| format!("ui.hosts has {host:?}, which must be a DNS name without a port")),
        );
        faults
    }
}
