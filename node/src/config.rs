//! The node's configuration. Precedence: flags, environment variables, the file, defaults.

use std::{
    net::{Ipv6Addr, SocketAddr},
    path::PathBuf,
};

use clap::{Parser, ValueEnum};
use serde::{Deserialize, Serialize};

mod address;
mod background;
mod cors;
mod regions;
mod text;
mod ui;

pub use background::BackgroundConfig;
pub use cors::CorsConfig;
pub use regions::RegionsConfig;
pub use ui::{UiConfig, UiMode};

/// A Dynamo storage node.
///
/// A node with an empty data directory waits on its admin port until it is assigned a member ID: by
/// `dynamoctl bootstrap` for the first node of a new cluster, by `dynamoctl join` otherwise. The node then
/// stores its identity in the data directory.
#[derive(Debug, Default, Parser)]
#[command(name = "dynamo-node", version, after_help = EXAMPLES)]
pub struct Flags {
    /// YAML configuration file, in the format that --print-config prints; unknown keys are rejected.
    #[arg(long, env = "DYNAMO_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for all persistent state [default: /var/lib/dynamo].
    #[arg(long, env = "DYNAMO_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// DNS name or IP address by which other nodes and clients reach this node [default: 127.0.0.1].
    #[arg(long, env = "DYNAMO_ADVERTISE_HOST", value_name = "HOST")]
    pub advertise_host: Option<String>,
    /// Address to listen on for clients (gRPC); `[::]` is all IPv4 and IPv6 addresses [default: `[::]:7700`].
    #[arg(long, env = "DYNAMO_CLIENT_LISTEN", value_name = "IP:PORT")]
    pub client_listen: Option<SocketAddr>,
    /// Address to listen on for other nodes (gRPC) [default: `[::]:7701`].
    #[arg(long, env = "DYNAMO_PEER_LISTEN", value_name = "IP:PORT")]
    pub peer_listen: Option<SocketAddr>,
    /// Address to listen on for administrators (gRPC) [default: `[::]:7702`].
    #[arg(long, env = "DYNAMO_ADMIN_LISTEN", value_name = "IP:PORT")]
    pub admin_listen: Option<SocketAddr>,
    /// Address to listen on for probes and metrics (HTTP) [default: `[::]:9700`].
    #[arg(long, env = "DYNAMO_HTTP_LISTEN", value_name = "IP:PORT")]
    pub http_listen: Option<SocketAddr>,
    /// Address to listen on for other regions, usually `[::]:7704`; needs --security-dir [default: none].
    #[arg(long, env = "DYNAMO_REGION_LISTEN", value_name = "IP:PORT")]
    pub region_listen: Option<SocketAddr>,
    /// Peer address of a seed node, which is contacted to discover the cluster; repeatable, at most 100.
    #[arg(
        long = "seed",
        env = "DYNAMO_SEEDS",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    pub seeds: Vec<String>,
    /// R: replicas that must respond to a get, unless set by request or bucket [default: a majority of N].
    #[arg(long, env = "DYNAMO_READ_QUORUM", value_name = "R")]
    pub read_quorum: Option<u32>,
    /// W: replicas that must acknowledge a put, unless set by request or bucket [default: a majority of N].
    #[arg(long, env = "DYNAMO_WRITE_QUORUM", value_name = "W")]
    pub write_quorum: Option<u32>,
    /// When a replica acknowledges a write [default: every].
    #[arg(long, env = "DYNAMO_DURABILITY")]
    pub durability: Option<DurabilityMode>,
    /// Milliseconds between disk syncs, 1..=60000; ignored with `--durability every` [default: 1000].
    #[arg(long, env = "DYNAMO_DURABILITY_INTERVAL_MS", value_name = "MS")]
    pub durability_interval_ms: Option<u64>,
    /// Number of threads that serve requests, 1..=1024 [default: one per available CPU].
    #[arg(long, env = "DYNAMO_THREADS", value_name = "COUNT")]
    pub threads: Option<usize>,
    /// Number of nodes sharing this memory, 1..=1024; each shrinks its caches accordingly [default: 1].
    #[arg(long, env = "DYNAMO_NODES_SHARING_MEMORY", value_name = "COUNT")]
    pub nodes_sharing_memory: Option<u32>,
    /// Format of the log on standard error [default: json].
    #[arg(long, env = "DYNAMO_LOG_FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Log filter: a level, or `target=level,...` [default: info].
    #[arg(long, env = "DYNAMO_LOG_LEVEL", value_name = "FILTER")]
    pub log_level: Option<String>,
    /// Grace period in seconds for in-flight requests to finish after SIGTERM, 0..=600 [default: 20].
    #[arg(long, env = "DYNAMO_SHUTDOWN_GRACE_S", value_name = "S")]
    pub shutdown_grace_s: Option<u64>,
    /// Seconds after SIGTERM during which the node reports not ready but still accepts connections and
    /// requests, 0..=600 [default: 0].
    #[arg(long, env = "DYNAMO_DRAIN_S", value_name = "S")]
    pub drain_s: Option<u64>,
    /// Seconds during which a node that is leaving the ring reports not ready but still accepts connections
    /// and requests, 0..=600 [default: 8].
    #[arg(long, env = "DYNAMO_LEAVE_S", value_name = "S")]
    pub leave_s: Option<u64>,
    /// Directory with certificates and grants [default: none; anyone who can reach the node has full access].
    #[arg(long, env = "DYNAMO_SECURITY_DIR", value_name = "DIR")]
    pub security_dir: Option<PathBuf>,
    /// CORS origin allowed to use the HTTP API, such as `https://app.example.net`; repeatable [default:
    /// none].
    #[arg(
        long = "cors-origin",
        env = "DYNAMO_CORS_ORIGINS",
        value_name = "ORIGIN",
        value_delimiter = ','
    )]
    pub cors_origins: Vec<String>,
    /// Prints the effective configuration as YAML and exits.
    #[arg(long)]
    pub print_config: bool,
    /// Serves the fault injection API on the admin port. Only for tests; release builds do not have it.
    #[cfg(feature = "fault-hooks")]
    #[arg(long, env = "DYNAMO_ENABLE_FAULTS", hide = true)]
    pub enable_faults: bool,
}

const EXAMPLES: &str = "\
Examples:
  Start a single node to try it out, then give it its first ring:
    dynamo-node --data-dir /tmp/dynamo --log-format text
    dynamoctl bootstrap --member-id node-1 --member node-1 --factor 1

  Start a node of a larger cluster:
    dynamo-node --data-dir /var/lib/dynamo --advertise-host n1.example.net --seed n2.example.net:7701

Ports: 7700 clients, 7701 peers, 7702 administrators, 9700 probes (/livez, /readyz) and /metrics.
Exit codes: 0 clean stop, 1 configuration or start error, 75 storage or task failure (start the node again).";

/// When a replica acknowledges a write. A durable write quorum (DW) is honored in every mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DurabilityMode {
    /// After the write is synced to disk (group commit). A power failure of all nodes loses no data.
    Every,
    /// After the write is in the write-ahead log, which is synced on a timer. A killed process loses no data.
    /// A power failure can lose the last interval.
    Interval,
    /// The coordinator syncs the write; the other replicas behave as with `interval`. A power failure of all
    /// nodes loses no data, unless the coordinator's disk is also lost before the other replicas have synced.
    OneOfN,
    /// After the write is in a memory buffer, which is written to the log and synced on a timer. A killed
    /// process or a power failure loses the last interval on that node. If W nodes fail within one interval,
    /// acknowledged writes are lost.
    Buffered,
}

/// Format of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LogFormat {
    /// One JSON object per line.
    Json,
    /// Human-readable text.
    Text,
}

/// The effective configuration, and the schema of the YAML file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Config {
    /// The directory for all persistent state.
    #[serde(deserialize_with = "text::empty_if_null")]
    pub data_dir: PathBuf,
    /// DNS name or IP address by which other nodes and clients reach this node.
    #[serde(deserialize_with = "text::empty_if_null")]
    pub advertise_host: String,
    /// Addresses to listen on.
    pub listen: ListenConfig,
    /// Peer addresses of seeds, at most 100.
    pub seeds: Vec<String>,
    /// Default quorums.
    pub replication: ReplicationConfig,
    /// When a replica acknowledges a write.
    pub durability: DurabilityConfig,
    /// Disk space settings.
    pub storage: StorageConfig,
    /// Hinted handoff settings.
    pub hints: HintsConfig,
    /// Background maintenance settings.
    pub background: BackgroundConfig,
    /// Resource limits and timeouts.
    pub limits: LimitsConfig,
    /// Logging.
    pub log: LogConfig,
    /// The web UI.
    pub ui: UiConfig,
    /// Cross-origin requests from browsers.
    pub cors: CorsConfig,
    /// Grace period in seconds for in-flight requests to finish at shutdown.
    pub shutdown_grace_s: u64,
    /// Seconds before the grace period in which the node reports not ready but still accepts requests.
    pub drain_s: u64,
    /// Seconds before leaving the ring in which the node reports not ready but still accepts requests.
    pub leave_s: u64,
    /// The directory with certificates and grants. `None` gives every caller full access. Not part of the
    /// configuration file, because older releases fail on an unknown key but ignore an unknown environment
    /// variable.
    #[serde(skip)]
    pub security_dir: Option<PathBuf>,
    /// Multi-region replication. Not part of the configuration file, for the same reason.
    #[serde(skip)]
    pub regions: RegionsConfig,
    /// Whether tests can inject faults. Has no effect without the `fault-hooks` feature.
    #[serde(skip)]
    pub enable_faults: bool,
}

/// Addresses to listen on. Port 0 selects a free port, and `[::]` means all IPv4 and IPv6 addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ListenConfig {
    /// The listen address for clients (gRPC and the HTTP API).
    pub client: SocketAddr,
    /// The listen address for the other nodes of the cluster.
    pub peer: SocketAddr,
    /// The listen address of the admin gRPC API.
    pub admin: SocketAddr,
    /// The HTTP listen address for health probes, metrics and the web UI.
    pub http: SocketAddr,
}

/// Default quorums for requests that specify none. An unset quorum is a majority of N.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ReplicationConfig {
    /// R: the default number of replicas that must respond to a get, 1..=N. `None` is a majority.
    pub read_quorum: Option<u32>,
    /// W: the default number of replicas that must acknowledge a write, 1..=N. `None` is a majority.
    pub write_quorum: Option<u32>,
}

/// Settings that control when a replica acknowledges a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct DurabilityConfig {
    /// The point at which a write is acknowledged.
    pub mode: DurabilityMode,
    /// Milliseconds between syncs in all modes except `every`, 1..=60000. This bounds the window of data
    /// loss.
    pub interval_ms: u64,
    /// Maximum size of the memory buffer in mode `buffered`, 64 KiB..=1 GiB. A full buffer is written to the
    /// log early.
    pub buffer_bytes_max: usize,
}

/// Disk space settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct StorageConfig {
    /// Minimum free disk space in bytes. Below it, writes are rejected with RESOURCE_EXHAUSTED; deletes may
    /// use half of this reserve. 0 disables the check. The default is 5% of the disk, at least 64 MiB, but
    /// never more than a quarter of the disk or 1 GiB.
    pub free_bytes_min: Option<u64>,
}

/// Settings for hinted handoff: writes that this node stores for unreachable nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct HintsConfig {
    /// Maximum bytes of hints on this node, 0..=1 TiB. Further hints are declined, and anti-entropy delivers
    /// those writes instead. 0 disables hints on this node.
    pub bytes_max: u64,
}

/// Resource limits and timeouts. [`Config::validate`] enforces their ranges.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct LimitsConfig {
    /// Maximum size of a value in bytes, 1..=16 MiB.
    pub value_bytes_max: usize,
    /// Maximum open connections per port, 1..=100000. Reduced if the process has a low file descriptor limit.
    pub connections_max: usize,
    /// Maximum concurrent client requests, 1..=100000; further requests are rejected with RESOURCE_EXHAUSTED.
    /// The node lowers the limit, to no less than 64, while the mean latency exceeds a quarter of
    /// `peer_timeout_ms`.
    pub requests_in_flight_max: usize,
    /// Whether background work yields to applications, and buckets share the concurrency limit.
    pub fair_sharing: bool,
    /// Maximum total bytes of in-flight client requests, 1 MiB..=1 TiB. Peer requests have a separate budget
    /// of the same size. Requests beyond the budget are delayed by backpressure. Requests below 64 KiB do not
    /// count, and a request larger than the whole budget is admitted alone. Serving a request takes several
    /// times its size in memory.
    pub request_bytes_in_flight_max: usize,
    /// Request timeout in milliseconds when the client sets no deadline, 1..=30000.
    pub request_timeout_ms: u64,
    /// Maximum age of a client connection in seconds, 0..=86400, with 10% jitter. An older connection accepts
    /// no new requests and closes once its in-flight requests finish. Many clients discover new nodes only
    /// when they reconnect. 0 disables the limit.
    pub connection_age_s: u64,
    /// Timeout of one call to a peer in milliseconds, 1..=30000.
    pub peer_timeout_ms: u64,
    /// Number of threads that serve requests, 1..=1024; disk I/O has separate threads. The default is one per
    /// available CPU.
    pub threads: Option<usize>,
    /// Size of the read caches in bytes, 1 MiB..=1 TiB, capped at a quarter of the process's memory limit.
    /// The default scales with the available memory.
    pub block_cache_bytes: Option<usize>,
    /// Number of nodes, including this one, that share the memory of the container or machine, 1..=1024.
    pub nodes_sharing_memory: u32,
}

/// Logging.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct LogConfig {
    /// The output format.
    pub format: LogFormat,
    /// The log filter: a level, or `target=level,...`.
    #[serde(deserialize_with = "text::empty_if_null")]
    pub level: String,
    /// The latency in milliseconds, 1..=3600000, from which a client request is logged and listed by
    /// `dynamoctl slow-requests`. Failed requests always are.
    pub slow_request_ms: u64,
}

/// Maximum length of a key in bytes.
pub const KEY_BYTES_MAX: usize = 4096;
/// Maximum timeout of a client request in milliseconds.
pub const REQUEST_TIMEOUT_MS_MAX: u64 = 30_000;
/// Maximum number of siblings of a key. A put that would add more is rejected.
pub const SIBLINGS_MAX: usize = 100;
/// Maximum number of keys in a batch request.
pub const BATCH_KEYS_MAX: usize = 100;
/// Maximum number of keys in one page of a listing.
pub const PAGE_KEYS_MAX: u32 = 1000;

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: "/var/lib/dynamo".into(),
            advertise_host: "127.0.0.1".into(),
            listen: ListenConfig::default(),
            seeds: Vec::new(),
            replication: ReplicationConfig::default(),
            durability: DurabilityConfig::default(),
            storage: StorageConfig::default(),
            hints: HintsConfig::default(),
            background: BackgroundConfig::default(),
            limits: LimitsConfig::default(),
            log: LogConfig::default(),
            ui: UiConfig::default(),
            cors: CorsConfig::default(),
            shutdown_grace_s: 20,
            drain_s: 0,
            leave_s: 8,
            security_dir: None,
            enable_faults: cfg!(feature = "faults"),
            regions: RegionsConfig::default(),
        }
    }
}

impl Default for ListenConfig {
    fn default() -> Self {
        let any_address = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        Self {
            client: any_address(7700),
            peer: any_address(7701),
            admin: any_address(7702),
            http: any_address(9700),
        }
    }
}

impl Default for DurabilityConfig {
    fn default() -> Self {
        Self {
            mode: DurabilityMode::Every,
            interval_ms: 1000,
            buffer_bytes_max: 32 << 20,
        }
    }
}

impl Default for HintsConfig {
    fn default() -> Self {
        Self { bytes_max: 1 << 30 }
    }
}

impl LimitsConfig {
    /// Returns the number of threads that serve requests.
    pub fn thread_count(&self) -> usize {
        let cpu_count = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        self.threads.unwrap_or_else(cpu_count)
    }
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            value_bytes_max: 1 << 20,
            connections_max: 4096,
            requests_in_flight_max: 1024,
            fair_sharing: true,
            request_bytes_in_flight_max: 32 << 20,
            request_timeout_ms: 2000,
            connection_age_s: 600,
            peer_timeout_ms: 500,
            threads: None,
            block_cache_bytes: None,
            nodes_sharing_memory: 1,
        }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            format: LogFormat::Json,
            level: "info".into(),
            slow_request_ms: 100,
        }
    }
}

/// An error in loading or validating the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration file {path}: {source}")]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file is not valid YAML or does not match the schema.
    #[error("the configuration file {path} is not valid: {source}")]
    Parse {
        /// The path of the file.
        path: PathBuf,
        /// The parse error, with line and column.
        source: serde_yaml::Error,
    },
    /// One message for each invalid setting.
    #[error("invalid configuration: {}", .0.join("; "))]
    Invalid(Vec<String>),
}

impl Config {
    /// Reads the configuration file, if any, applies the flags on top of it and validates the result.
    ///
    /// # Errors
    /// If the file cannot be read or parsed, or a setting is out of range.
    pub fn load(flags: &Flags) -> Result<Self, ConfigError> {
        let mut config = match &flags.config {
            Some(path) => {
                let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
                    path: path.clone(),
                    source,
                })?;
                serde_yaml::from_str(&text).map_err(|source| ConfigError::Parse {
                    path: path.clone(),
                    source,
                })?
            }
            None => Self::default(),
        };
        config.apply_flags(flags);
        config.validate()?;
        config.check_new_data_dir()?;
        Ok(config)
    }

    /// Rejects a data directory whose name a shell or template should have expanded. An existing directory is
    /// accepted, because it may already hold the node's data.
    fn check_new_data_dir(&self) -> Result<(), ConfigError> {
        let name = self.data_dir.to_string_lossy();
        if text::is_unexpanded(&name) && !self.data_dir.exists() {
            return Err(ConfigError::Invalid(vec![format!(
                "dataDir is {name:?} but must be a literal path: variables and ~ are not expanded"
            )]));
        }
        Ok(())
    }

    fn apply_flags(&mut self, flags: &Flags) {
        fn set<T: Clone>(to: &mut T, from: Option<&T>) {
            if let Some(value) = from {
                to.clone_from(value);
            }
        }
        set(&mut self.data_dir, flags.data_dir.as_ref());
        set(&mut self.advertise_host, flags.advertise_host.as_ref());
        set(&mut self.listen.client, flags.client_listen.as_ref());
        set(&mut self.listen.peer, flags.peer_listen.as_ref());
        set(&mut self.listen.admin, flags.admin_listen.as_ref());
        set(&mut self.listen.http, flags.http_listen.as_ref());
        set(&mut self.durability.mode, flags.durability.as_ref());
        set(
            &mut self.durability.interval_ms,
            flags.durability_interval_ms.as_ref(),
        );
        set(&mut self.log.format, flags.log_format.as_ref());
        set(&mut self.log.level, flags.log_level.as_ref());
        set(&mut self.shutdown_grace_s, flags.shutdown_grace_s.as_ref());
        set(&mut self.drain_s, flags.drain_s.as_ref());
        set(&mut self.leave_s, flags.leave_s.as_ref());
        self.security_dir.clone_from(&flags.security_dir);
        #[cfg(feature = "fault-hooks")]
        {
            self.enable_faults |= flags.enable_faults;
        }
        self.regions.listen = flags.region_listen;
        self.limits.threads = flags.threads.or(self.limits.threads);
        set(
            &mut self.limits.nodes_sharing_memory,
            flags.nodes_sharing_memory.as_ref(),
        );
        self.replication.read_quorum = flags.read_quorum.or(self.replication.read_quorum);
        self.replication.write_quorum = flags.write_quorum.or(self.replication.write_quorum);
        let trimmed = |items: &[String]| items.iter().map(|item| item.trim().to_owned()).collect();
        if !flags.cors_origins.is_empty() {
            self.cors.allowed_origins = trimmed(&flags.cors_origins);
        }
        if !flags.seeds.is_empty() {
            self.seeds = trimmed(&flags.seeds);
        }
    }

    /// Validates all settings and reports every invalid setting, not only the first.
    ///
    /// # Errors
    /// If a setting is out of range.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut errors = Vec::new();
        let mut check_range = |name: &str, value: u64, min: u64, max: u64| {
            if !(min..=max).contains(&value) {
                errors.push(format!("{name} is {value} but must be from {min} to {max}"));
            }
        };
        check_range("durability.intervalMs", self.durability.interval_ms, 1, 60_000);
        check_range(
            "durability.bufferBytesMax",
            self.durability.buffer_bytes_max as u64,
            64 << 10,
            1 << 30,
        );
        check_range("hints.bytesMax", self.hints.bytes_max, 0, 1 << 40);
        self.background.check_ranges(&mut check_range);
        check_range(
            "limits.valueBytesMax",
            self.limits.value_bytes_max as u64,
            1,
            16 << 20,
        );
        check_range(
            "limits.connectionsMax",
            self.limits.connections_max as u64,
            1,
            100_000,
        );
        check_range(
            "limits.requestsInFlightMax",
            self.limits.requests_in_flight_max as u64,
            1,
            100_000,
        );
        check_range(
            "limits.requestBytesInFlightMax",
            self.limits.request_bytes_in_flight_max as u64,
            1 << 20,
            1 << 40,
        );
        check_range(
            "limits.requestTimeoutMs",
            self.limits.request_timeout_ms,
            1,
            REQUEST_TIMEOUT_MS_MAX,
        );
        check_range("log.slowRequestMs", self.log.slow_request_ms, 1, 3_600_000);
        check_range("limits.connectionAgeS", self.limits.connection_age_s, 0, 86_400);
        check_range(
            "limits.peerTimeoutMs",
            self.limits.peer_timeout_ms,
            1,
            REQUEST_TIMEOUT_MS_MAX,
        );
        check_range(
            "limits.blockCacheBytes",
            self.limits.block_cache_bytes.unwrap_or(1 << 20) as u64,
            1 << 20,
            1 << 40,
        );
        check_range(
            "limits.nodesSharingMemory",
            self.limits.nodes_sharing_memory.into(),
            1,
            1024,
        );
        check_range("limits.threads", self.limits.threads.unwrap_or(1) as u64, 1, 1024);
        check_range("shutdownGraceS", self.shutdown_grace_s, 0, 600);
        check_range("drainS", self.drain_s, 0, 600);
        check_range("leaveS", self.leave_s, 0, 600);
        check_range("the number of seeds", self.seeds.len() as u64, 0, 100);
        for (name, quorum) in [
            ("replication.readQuorum", self.replication.read_quorum),
            ("replication.writeQuorum", self.replication.write_quorum),
        ] {
            if let Some(value) = quorum {
                check_range(name, u64::from(value), 1, 7);
            }
        }
        if self.data_dir.to_string_lossy().trim().is_empty() {
            errors.push("dataDir is empty or null but must be the path of a directory".to_owned());
        }
        if !address::is_host(&self.advertise_host) {
            errors.push(format!(
                "advertiseHost is {} but must be a DNS name or an IP address without a port",
                text::describe(&self.advertise_host)
            ));
        }
        if let Err(error) = dynamo_daemon::log::parse_filter(&self.log.level) {
            errors.push(format!(
                "log.level is {} but {error}",
                text::describe(&self.log.level)
            ));
        }
        errors.extend(self.ui.validation_errors());
        errors.extend(self.cors.validation_errors());
        for seed in self.seeds.iter().filter(|seed| !address::is_host_and_port(seed)) {
            errors.push(format!(
                "seed {seed:?} must have the form HOST:PORT, with an IPv6 address in brackets"
            ));
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(ConfigError::Invalid(errors))
        }
    }

    /// Returns the address at which other nodes and clients reach one of this node's ports.
    pub(crate) fn advertised_address(&self, port: u16) -> String {
        address::with_port(&self.advertise_host, port)
    }

    /// Returns the maximum size of a gRPC message from a client. Clients must split larger batches.
    pub fn client_message_bytes_max(&self) -> usize {
        self.limits.value_bytes_max * 4 + (1 << 20)
    }

    /// Returns the maximum size of a gRPC message between nodes or to a client. It includes headroom because
    /// a record can exceed [`Self::record_bytes_max`] when several coordinators write to it concurrently.
    pub fn peer_message_bytes_max(&self) -> usize {
        self.record_bytes_max() * 4 + (1 << 20)
    }

    /// Returns the limit on the total size of a key's values: eight values of the maximum size. Beyond it, a
    /// put that would add a sibling is rejected.
    pub fn record_bytes_max(&self) -> usize {
        self.limits.value_bytes_max * 8
    }
}

/// Returns true if the process runs on Kubernetes, which sets this variable in every container:
/// <https://kubernetes.io/docs/tasks/run-application/access-api-from-pod/>
pub(crate) fn is_in_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

#[cfg(test)]
mod tests;
