//! The nodes' configuration file.

use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use super::{SHUTDOWN_GRACE_S, meta};
use crate::{
    controller::{model::cluster::ValidatedCluster, names},
    crd::{DurabilityMode, LogLevel, UiMode},
};

pub(super) const FILE: &str = "dynamo.yaml";

/// Renders the configuration file. It lists no members, so membership changes restart no pods.
pub(super) fn config(cluster: &ValidatedCluster) -> Result<String, serde_yaml::Error> {
    let spec = &cluster.spec;
    let seeds = format!(
        "{}.{}.svc:7701",
        names::nodes_service(&cluster.name),
        cluster.namespace
    );
    let (gc_interval_s, gc_grace_s) = spec.gc_interval_and_grace_seconds();
    // Use the settings' released names, because a new text would restart the pods.
    let mut config = json!({
        "seeds": [seeds],
        "replication": {"readQuorum": cluster.read_quorum, "writeQuorum": cluster.write_quorum},
        "durability": {
            "mode": match spec.durability.mode {
                DurabilityMode::Every => "every",
                DurabilityMode::Interval => "interval",
                DurabilityMode::OneOfN => "oneOfN",
                DurabilityMode::Buffered => "buffered",
            },
            "intervalMs": spec.durability.interval_ms,
        },
        "hints": {"bytesMax": spec.hints.bytes_max},
        "background": {
            "hintsIntervalMs": milliseconds(spec.hints.interval_seconds),
            "exchangeIntervalMs": milliseconds(spec.anti_entropy.interval_seconds),
            "reapIntervalMs": milliseconds(gc_interval_s),
            "reapGraceMs": milliseconds(gc_grace_s),
        },
        "limits": {
            "valueBytesMax": spec.limits.value_bytes_max,
            "connectionsMax": spec.limits.connections_max,
            "requestsInFlightMax": spec.limits.requests_in_flight_max,
        },
        "log": {
            "format": "json",
            "level": match spec.log_level {
                LogLevel::Trace => "trace",
                LogLevel::Debug => "debug",
                LogLevel::Info => "info",
                LogLevel::Warn => "warn",
                LogLevel::Error => "error",
            },
        },
        "shutdownGraceS": SHUTDOWN_GRACE_S,
    });
    // Write optional settings only if they are set, for the same reason.
    if let Some(fair_sharing) = spec.limits.fair_sharing {
        config["limits"]["fairSharing"] = json!(fair_sharing);
    }
    if let Some(slow_request_ms) = spec.limits.slow_request_ms {
        config["log"]["slowRequestMs"] = json!(slow_request_ms);
    }
    if let Some(bytes_per_s) = spec.limits.background_bytes_per_second {
        config["background"]["bytesPerSMax"] = json!(bytes_per_s);
    }
    if let Some(ui) = &spec.ui {
        let mode = match ui.mode {
            UiMode::Disabled => "off",
            UiMode::Read => "read",
            UiMode::Values => "values",
        };
        config["ui"] = json!({"mode": mode, "hosts": ui.hosts});
    }
    if let Some(cors) = spec.cors.as_ref().filter(|cors| !cors.allowed_origins.is_empty()) {
        config["cors"] = json!({"allowedOrigins": cors.allowed_origins});
    }
    serde_yaml::to_string(&config)
}

fn milliseconds(seconds: i32) -> i64 {
    i64::from(seconds) * 1000
}

/// Builds the ConfigMap that contains the configuration file.
pub(super) fn config_map(cluster: &ValidatedCluster, config: &str) -> ConfigMap {
    ConfigMap {
        metadata: meta::owned(cluster, names::config_map(&cluster.name)),
        data: Some([(FILE.to_owned(), config.to_owned())].into()),
        ..ConfigMap::default()
    }
}
