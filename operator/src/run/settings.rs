//! The operator's flags and environment variables.

use std::{collections::BTreeSet, net::SocketAddr};

use clap::builder::NonEmptyStringValueParser;
use dynamo_daemon::log::parse_filter;

use crate::telemetry::LogFormat;

/// The environment variables that count as unset while they are empty.
pub const UNSET_IF_EMPTY: [&str; 3] = ["DYNAMO_OPERATOR_LOG_LEVEL", "POD_NAME", "POD_NAMESPACE"];

/// Runs the operator.
#[derive(Clone, Debug, clap::Args)]
pub struct Settings {
    /// Namespaces to watch, separated by commas [default: all].
    #[arg(
        long,
        env = "DYNAMO_OPERATOR_WATCH_NAMESPACES",
        value_delimiter = ',',
        value_name = "NAMESPACE",
        value_parser = parse_watched_namespace
    )]
    pub watch_namespaces: Vec<String>,
    /// Node image for clusters that do not specify one.
    #[arg(
        long,
        env = "DYNAMO_OPERATOR_NODE_IMAGE",
        value_name = "IMAGE",
        value_parser = parse_image,
        default_value = concat!("dynamo-node:", env!("CARGO_PKG_VERSION"))
    )]
    pub node_image: String,
    /// Image of dynamoctl, which creates and restores backups.
    #[arg(
        long,
        env = "DYNAMO_OPERATOR_DYNAMOCTL_IMAGE",
        value_name = "IMAGE",
        value_parser = parse_image,
        default_value = concat!("dynamoctl:", env!("CARGO_PKG_VERSION"))
    )]
    pub dynamoctl_image: String,
    /// Listen address for probes and metrics (HTTP). `[::]` listens on all IPv4 and IPv6 addresses.
    #[arg(
        long,
        env = "DYNAMO_OPERATOR_HTTP_LISTEN",
        value_name = "IP:PORT",
        default_value = "[::]:9700"
    )]
    pub http_listen: SocketAddr,
    /// Whether the operator acts only while it holds a Lease; if false, never run more than one operator.
    #[arg(
        long,
        env = "DYNAMO_OPERATOR_LEADER_ELECTION",
        value_name = "BOOL",
        default_value_t = true,
        action = clap::ArgAction::Set
    )]
    pub leader_election: bool,
    /// Name of the Lease for leader election.
    #[arg(
        long,
        env = "DYNAMO_OPERATOR_LEASE_NAME",
        value_name = "NAME",
        value_parser = parse_name,
        default_value = "dynamo-operator"
    )]
    pub lease_name: String,
    /// Namespace of the Lease [default: the pod's].
    #[arg(long, env = "POD_NAMESPACE", value_name = "NAMESPACE", value_parser = parse_name)]
    pub lease_namespace: Option<String>,
    /// Seconds after which another operator takes over a Lease that is not renewed, 6..=300.
    #[arg(
        long,
        env = "DYNAMO_OPERATOR_LEASE_DURATION_S",
        value_name = "S",
        default_value_t = 15,
        value_parser = clap::value_parser!(u64).range(6..=300)
    )]
    pub lease_duration_s: u64,
    /// Holder identity in the Lease; must be unique per operator instance [default: a random name].
    #[arg(long, env = "POD_NAME", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub identity: Option<String>,
    /// Format of the log on standard error.
    #[arg(long, env = "DYNAMO_OPERATOR_LOG_FORMAT", default_value = "json")]
    pub log_format: LogFormat,
    /// Log filter: a level, or `target=level,...`.
    #[arg(
        long,
        env = "DYNAMO_OPERATOR_LOG_LEVEL",
        value_name = "FILTER",
        value_parser = parse_filter,
        default_value = "info"
    )]
    pub log_level: String,
}

impl Settings {
    /// Returns the namespaces to watch, or only `None` for all namespaces. The result is a set, because two
    /// controllers for one namespace would reconcile the same cluster concurrently.
    pub(super) fn scopes(&self) -> BTreeSet<Option<&str>> {
        let namespaces = self
            .watch_namespaces
            .iter()
            .filter(|namespace| !namespace.is_empty());
        let scopes: BTreeSet<_> = namespaces.map(|namespace| Some(namespace.as_str())).collect();
        if scopes.is_empty() { [None].into() } else { scopes }
    }
}

/// Accepts an empty entry, because an empty list of namespaces conventionally means all of them.
fn parse_watched_namespace(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() {
        Ok(String::new())
    } else {
        parse_name(text)
    }
}

/// Parses the name of a Kubernetes object. The API server checks the remaining rules, such as the length.
fn parse_name(text: &str) -> Result<String, &'static str> {
    let name = text.trim();
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
    let is_valid = !name.is_empty() && name.chars().all(is_allowed);
    is_valid
        .then(|| name.to_owned())
        .ok_or("must be a Kubernetes name, which consists of a-z, 0-9, '-' and '.'")
}

/// Parses an image reference. Rejects the results of a template whose repository or tag was empty or not
/// expanded.
fn parse_image(text: &str) -> Result<String, &'static str> {
    let is_part = |part: &str| {
        !part.is_empty()
            && part
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-._+[]".contains(c))
    };
    // The registry may be an IPv6 address, with consecutive colons.
    let without_ipv6 = text
        .split_once(']')
        .map_or(text, |(_, rest)| rest.trim_start_matches([':', '/']));
    let is_valid = without_ipv6.split(['/', ':', '@']).all(is_part);
    is_valid
        .then(|| text.to_owned())
        .ok_or("must be an image, such as registry.example.com/dynamo/NAME:TAG")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        settings: Settings,
    }

    fn parse(flag: &str) -> Result<Settings, String> {
        let cli = Cli::try_parse_from(["run", flag]);
        cli.map(|cli| cli.settings).map_err(|error| error.to_string())
    }

    #[test]
    fn every_flag_except_the_namespace_list_rejects_an_empty_value_by_name() {
        let command = <Cli as clap::CommandFactory>::command();
        let flags: Vec<&str> = command.get_arguments().filter_map(clap::Arg::get_long).collect();
        assert!(flags.len() > 10);
        for flag in flags.into_iter().filter(|flag| *flag != "watch-namespaces") {
            let error = parse(&format!("--{flag}=")).unwrap_err();
            assert!(error.contains(&format!("--{flag}")), "{error}");
        }
    }

    #[test]
    fn malformed_values_are_rejected_and_valid_forms_are_accepted() {
        for flag in [
            "--log-level=verbose",
            "--node-image=dynamo-node:",
            "--node-image=/dynamo-node:1",
            "--dynamoctl-image=${REGISTRY}/dynamoctl",
            "--watch-namespaces=shop;lab",
            "--lease-namespace=$(NAMESPACE)",
        ] {
            assert!(parse(flag).is_err(), "{flag}");
        }
        for image in [
            "node",
            "localhost:5000/a/node:1.0-rc_1@sha256:0f",
            "[fd00::1]:5000/node",
        ] {
            assert_eq!(parse(&format!("--node-image={image}")).unwrap().node_image, image);
        }
    }

    #[test]
    fn namespace_list_is_deduplicated_and_means_all_only_if_it_is_empty() {
        let settings = parse("--watch-namespaces=shop, lab,shop,").unwrap();
        assert_eq!(settings.scopes(), [Some("lab"), Some("shop")].into());
        assert_eq!(parse("--watch-namespaces=").unwrap().scopes(), [None].into());
    }
}
