//! The client's settings, with their defaults and the reasons for them.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use dynamo_core::types::Zone;
use dynamo_tls::Credentials as Identity;
use tonic::transport::Endpoint;

use crate::{
    credentials::Credentials,
    dial::{Dial, Tunnel},
    error::Error,
    types::{Quorums, Replicas},
};

/// The deadline of an operation with all its retries. A zone that drops packets costs one attempt, which
/// leaves time for three more.
const DEADLINE: Duration = Duration::from_secs(2);
/// The timeout of one attempt: far above a healthy p99.9, and a quarter of the deadline.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for connecting. It equals the attempt timeout, so that connecting to a node that drops packets
/// takes no longer than a request.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// HTTP/2 pings, also on idle channels. Without them, a channel never recovers from a network partition. A
/// dead connection is closed after interval plus timeout (3 s). Requests do not wait for that, because an
/// unresponsive node is marked down at once. A shorter interval would only add idle traffic: 17 bytes per
/// node and interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The default interval at which the client fetches the ring from a node (paper: §6.4).
const RING_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between probes of a node that is marked down. Nodes probe each other at the same rate.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A watch's idle timeout: three missed heartbeats, which a node sends every two seconds.
const WATCH_SILENCE: Duration = Duration::from_secs(6);
/// The maximum percentage of hedged requests: enough for those slower than the 95th percentile.
const HEDGE_PERCENT: u32 = 5;
/// The retry budget for `OVERLOADED` rejections. It covers a node that is briefly overloaded while the
/// application has many requests in flight.
const OVERLOAD_RETRIES: u32 = 100;
/// The maximum request size. It fits a batch, or one value in a cluster that allows more than 1 MiB.
const SEND_BYTES_MAX: usize = 16 << 20;
/// The maximum response size. It fits a key with many large siblings.
const RECEIVE_BYTES_MAX: usize = 64 << 20;
/// The maximum number of open connections. Beyond it, the least recently used one is closed.
const CHANNELS_MAX: usize = 1024;

/// The coordinator of reads, which merges the responses of a key's replicas. Paper: §6.4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Coordination {
    /// A node coordinates: one of the key's replicas if the ring is known. This is the default, because it
    /// takes one request instead of N, works behind a Service or a port-forward, and only nodes perform read
    /// repair (§5).
    #[default]
    Server,
    /// The client reads from the replicas itself, which saves one network hop. It falls back to a node if the
    /// ring has changed, too few replicas respond, or the bucket does not allow client coordination.
    ///
    /// Expiry is evaluated with this machine's clock. Batches and listings are always coordinated by nodes.
    Client,
}

/// Configures a [`Client`](crate::Client). Only endpoints are required.
#[derive(Debug, Clone)]
pub struct Builder {
    pub(crate) endpoints: Vec<String>,
    pub(crate) zone: Option<String>,
    pub(crate) credentials: Option<PathBuf>,
    pub(crate) settings: Settings,
}

/// The settings that a running client uses.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) deadline: Duration,
    pub(crate) attempt_timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) keepalive_interval: Duration,
    pub(crate) keepalive_timeout: Duration,
    pub(crate) ring_refresh_interval: Duration,
    pub(crate) probe_interval: Duration,
    pub(crate) watch_silence: Duration,
    pub(crate) ring_aware: bool,
    pub(crate) is_background: bool,
    /// Whether the client moves to another cluster when its endpoints lead there.
    pub(crate) follows_endpoints: bool,
    pub(crate) coordination: Coordination,
    pub(crate) quorums: Quorums,
    pub(crate) hedge_percent: u32,
    pub(crate) overload_retries: u32,
    pub(crate) send_bytes_max: usize,
    pub(crate) receive_bytes_max: usize,
    pub(crate) channels_max: usize,
    /// The client's TLS credentials. `None` selects plaintext connections.
    pub(crate) credentials: Option<Credentials>,
    pub(crate) tunnel: Option<Arc<dyn Tunnel>>,
    pub(crate) traces: TraceSource,
}

/// The callback that returns the current trace context, if one is configured.
#[derive(Clone, Default)]
pub(crate) struct TraceSource(Option<Arc<dyn Fn() -> Option<String> + Send + Sync>>);

impl TraceSource {
    /// Returns the `traceparent` for a request that is sent now.
    pub(crate) fn parent(&self) -> Option<String> {
        self.0.as_ref()?()
    }
}

impl fmt::Debug for TraceSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Traces").field(&self.0.is_some()).finish()
    }
}

impl Default for Builder {
    fn default() -> Self {
        let settings = Settings {
            deadline: DEADLINE,
            attempt_timeout: ATTEMPT_TIMEOUT,
            connect_timeout: CONNECT_TIMEOUT,
            keepalive_interval: KEEPALIVE_INTERVAL,
            keepalive_timeout: KEEPALIVE_TIMEOUT,
            ring_refresh_interval: RING_REFRESH_INTERVAL,
            probe_interval: PROBE_INTERVAL,
            watch_silence: WATCH_SILENCE,
            ring_aware: true,
            is_background: false,
            follows_endpoints: true,
            coordination: Coordination::default(),
            quorums: Quorums::default(),
            hedge_percent: HEDGE_PERCENT,
            overload_retries: OVERLOAD_RETRIES,
            send_bytes_max: SEND_BYTES_MAX,
            receive_bytes_max: RECEIVE_BYTES_MAX,
            channels_max: CHANNELS_MAX,
            credentials: None,
            tunnel: None,
            traces: TraceSource::default(),
        };
        Self {
            endpoints: Vec::new(),
            zone: None,
            credentials: None,
            settings,
        }
    }
}

impl Builder {
    /// Adds the `host:port` of any node, or of a Service in front of the nodes. With
    /// [credentials](Builder::credentials), the scheme defaults to `https://`. `http://` selects plaintext
    /// for all nodes.
    #[must_use]
    pub fn endpoint(mut self, endpoint: impl Into<String>) -> Self {
        self.endpoints.push(endpoint.into());
        self
    }

    /// Adds the `host:port` addresses of several nodes to contact. See [`Builder::endpoint`].
    #[must_use]
    pub fn endpoints<T: Into<String>>(mut self, endpoints: impl IntoIterator<Item = T>) -> Self {
        self.endpoints.extend(endpoints.into_iter().map(Into::into));
        self
    }

    /// Enables TLS and authentication. The directory has the layout of `/var/run/dynamo` in a pod: `ca.crt`,
    /// either `token` or `tls.crt` and `tls.key`, and `endpoint`, which is used if no endpoint is added. The
    /// files may change at any time.
    #[must_use]
    pub fn credentials(mut self, dir: impl Into<PathBuf>) -> Self {
        self.credentials = Some(dir.into());
        self
    }

    /// Connects to all nodes through a tunnel, such as a port-forward. Uses plaintext unless `identity` or a
    /// credentials directory is given.
    #[doc(hidden)]
    #[must_use]
    pub fn tunnel(mut self, tunnel: Arc<dyn Tunnel>, identity: Option<Identity>) -> Self {
        self.settings.tunnel = Some(tunnel);
        self.settings.credentials = identity.map(Credentials::fixed);
        self
    }

    /// Keeps the client from following its endpoints to another cluster after [`Builder::connect`]. For
    /// `dynamoctl`, whose imports and drops must not continue elsewhere.
    #[doc(hidden)]
    #[must_use]
    pub fn stay_with_cluster(mut self, stays: bool) -> Self {
        self.settings.follows_endpoints = !stays;
        self
    }

    /// Sets the zone that this client runs in. Replicas in that zone are preferred.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Sets the default quorums of all reads and writes. By default, the bucket's settings apply.
    #[must_use]
    pub fn quorums(mut self, quorums: Quorums) -> Self {
        self.settings.quorums = quorums;
        self
    }

    /// Sets the deadline of one operation, including its retries and its wait in the client's queue (default
    /// 2 s). A batch is one operation; a listing has one deadline per page.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.settings.deadline = deadline;
        self
    }

    /// Sets the timeout of one attempt (default 500 ms). An attempt never outlasts the deadline.
    #[must_use]
    pub fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.settings.attempt_timeout = timeout;
        self
    }

    /// Sets the timeout for establishing a connection (default 500 ms).
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.connect_timeout = timeout;
        self
    }

    /// Sets the interval (default 2 s) and timeout (default 1 s) of HTTP/2 pings on all channels, including
    /// idle ones.
    #[must_use]
    pub fn keepalive(mut self, interval: Duration, timeout: Duration) -> Self {
        self.settings.keepalive_interval = interval;
        self.settings.keepalive_timeout = timeout;
        self
    }

    /// Sets the interval between ring refreshes (default 10 s). A response that reports a newer ring triggers
    /// one at once.
    #[must_use]
    pub fn ring_refresh_interval(mut self, interval: Duration) -> Self {
        self.settings.ring_refresh_interval = interval;
        self
    }

    /// Sets how often a node that is marked down is probed, and how often the credentials are checked for
    /// changes (default 1 s).
    #[must_use]
    pub fn probe_interval(mut self, interval: Duration) -> Self {
        self.settings.probe_interval = interval;
        self
    }

    /// Sets how long a watch waits for an event before it fails over to another node (default 6 s). Nodes
    /// send a heartbeat every 2 s.
    #[must_use]
    pub fn watch_silence(mut self, silence: Duration) -> Self {
        self.settings.watch_silence = silence;
        self
    }

    /// Sets whether the client fetches the ring and sends requests directly to replicas (default true).
    /// Otherwise it uses only the endpoints, which suits single requests, and networks where the nodes' own
    /// addresses are unreachable, such as behind a port-forward.
    #[must_use]
    pub fn ring_aware(mut self, ring_aware: bool) -> Self {
        self.settings.ring_aware = ring_aware;
        self
    }

    /// Declares all of the client's requests as background work, such as a bulk load (default false). Nodes
    /// slow such requests down in favour of other clients, and may reject them with `OVERLOADED`.
    #[must_use]
    pub fn background(mut self, is_background: bool) -> Self {
        self.settings.is_background = is_background;
        self
    }

    /// Sets the coordinator of reads (default: a node). Writes always go to a node of the key's preference
    /// list. [`Coordination::Client`] requires a ring-aware client.
    #[must_use]
    pub fn coordination(mut self, coordination: Coordination) -> Self {
        self.settings.coordination = coordination;
        self
    }

    /// Sets the maximum percentage of hedged requests (default 5, at most 100; 0 disables hedging), beyond an
    /// initial budget of 100. A request that takes unusually long is also sent to a second node, and the first
    /// response wins.
    ///
    /// A write is hedged after 20 ms at the earliest, with the same op id, and only if the client is ring-aware
    /// and both nodes support it. Unconditional deletes and CRDT updates, batches, and writes above 32 KiB
    /// are not hedged.
    #[must_use]
    pub fn hedge_percent(mut self, percent: u32) -> Self {
        self.settings.hedge_percent = percent;
        self
    }

    /// Sets the size of the retry budget for `OVERLOADED` rejections (default 100). Each operation adds 0.2
    /// retries to it.
    ///
    /// Each rejection also lowers the client's concurrency limit, which starts at 1,024. While that limit is
    /// above its minimum of 8 and other requests are in flight, a rejected request is retried until its
    /// deadline without using the budget.
    #[must_use]
    pub fn overload_retries(mut self, retries: u16) -> Self {
        self.settings.overload_retries = retries.into();
        self
    }

    /// Sets the maximum sizes of sent (default 16 MiB) and received (default 64 MiB) messages.
    #[must_use]
    pub fn message_bytes_max(mut self, send: usize, receive: usize) -> Self {
        self.settings.send_bytes_max = send;
        self.settings.receive_bytes_max = receive;
        self
    }

    /// Sets the maximum number of open connections (default 1,024). The client opens one per node.
    #[must_use]
    pub fn channels_max(mut self, channels_max: usize) -> Self {
        self.settings.channels_max = channels_max;
        self
    }

    /// Propagates trace context to the nodes (off by default). `current` returns the W3C `traceparent` of a
    /// request as it is sent, such as `00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01`. It is called
    /// inside this crate's `tracing` span, which has the level `debug`.
    #[must_use]
    pub fn traceparent(mut self, current: impl Fn() -> Option<String> + Send + Sync + 'static) -> Self {
        self.settings.traces = TraceSource(Some(Arc::new(current)));
        self
    }

    /// Loads the credentials, if they are configured and no endpoint selects plaintext.
    pub(crate) fn load_credentials(mut self) -> Result<Self, Error> {
        let has_scheme = |scheme: &str| self.endpoints.iter().any(|endpoint| endpoint.starts_with(scheme));
        let (plaintext, tls) = (has_scheme("http://"), has_scheme("https://"));
        match self.credentials.take() {
            _ if plaintext && tls => Err(Error::Configuration(
                "endpoints mix http:// and https://; use one scheme for all".to_owned(),
            )),
            None if tls => Err(Error::Configuration(
                "https:// needs credentials: a directory with the cluster's ca.crt".to_owned(),
            )),
            Some(dir) if !plaintext => {
                let credentials = Credentials::open(dir)?;
                if self.endpoints.is_empty() {
                    self.endpoints = credentials.current().endpoints().to_vec();
                }
                self.settings.credentials = Some(credentials);
                Ok(self)
            }
            _ => Ok(self),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        let invalid = |message: String| Err(Error::Configuration(message));
        if self.endpoints.is_empty() {
            return invalid("no endpoint is configured; add the host:port of at least one node".to_owned());
        }
        for endpoint in &self.endpoints {
            check_address(endpoint)?;
        }
        if let Some(zone) = &self.zone
            && let Err(error) = Zone::new(zone.clone())
        {
            return invalid(error.to_string());
        }
        let Quorums { r, w, .. } = self.settings.quorums;
        if [r, w].contains(&Some(Replicas::Count(0))) {
            return invalid("the quorums r and w must be at least 1".to_owned());
        }
        let durations = [
            ("deadline", self.settings.deadline),
            ("attempt timeout", self.settings.attempt_timeout),
            ("connect timeout", self.settings.connect_timeout),
            ("keepalive interval", self.settings.keepalive_interval),
            ("keepalive timeout", self.settings.keepalive_timeout),
            ("ring refresh interval", self.settings.ring_refresh_interval),
            ("probe interval", self.settings.probe_interval),
            ("watch silence", self.settings.watch_silence),
        ];
        match durations.iter().find(|(_, duration)| duration.is_zero()) {
            Some((name, _)) => invalid(format!("the {name} is zero")),
            None if self.settings.hedge_percent > 100 => invalid(format!(
                "hedge_percent is {}, more than 100",
                self.settings.hedge_percent
            )),
            None if self.settings.channels_max == 0 => invalid("channels_max is zero".to_owned()),
            None if self.settings.coordination == Coordination::Client && !self.settings.ring_aware => {
                invalid("Coordination::Client requires ring_aware(true)".to_owned())
            }
            None => Ok(()),
        }
    }
}

impl Settings {
    /// Returns the channel configuration for an address.
    pub(crate) fn endpoint(&self, address: &str) -> Result<Endpoint, Error> {
        let invalid = |error: &dyn fmt::Display| malformed(address, &error.to_string());
        let mut endpoint =
            Endpoint::from_shared(format!("http://{address}")).map_err(|error| invalid(&error))?;
        if self.credentials.is_some() {
            // `Dial` makes the connections. The origin only sets the scheme of requests.
            let origin = format!("https://{address}")
                .parse()
                .map_err(|error| invalid(&error))?;
            endpoint = endpoint.origin(origin);
        }
        Ok(endpoint
            .http2_keep_alive_interval(self.keepalive_interval)
            .keep_alive_timeout(self.keepalive_timeout)
            .keep_alive_while_idle(true))
    }

    /// Returns the connector: TLS with an identity, otherwise plaintext.
    pub(crate) fn dial(&self, identity: Option<&Identity>) -> Dial {
        Dial {
            timeout: self.connect_timeout,
            tls: identity.map(|identity| Arc::clone(identity.tls())),
            tunnel: self.tunnel.clone(),
        }
    }
}

/// Validates an endpoint and returns its `host:port`.
pub(crate) fn check_address(endpoint: &str) -> Result<&str, Error> {
    let address = ["http://", "https://"]
        .iter()
        .find_map(|scheme| endpoint.strip_prefix(scheme))
        .unwrap_or(endpoint)
        .trim_end_matches('/');
    if address.contains("://") {
        return Err(malformed(endpoint, "only http:// and https:// are supported"));
    }
    let Some((host, port)) = address.rsplit_once(':') else {
        return Err(malformed(endpoint, "the port is missing, as in 127.0.0.1:7700"));
    };
    if host.is_empty() || host.contains('/') || port.parse::<u16>().is_err() {
        return Err(malformed(endpoint, "it is not host:port"));
    }
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        let remedy = "an IPv6 address needs brackets and a port, as in [::1]:7700";
        return Err(malformed(endpoint, remedy));
    }
    Ok(address)
}

fn malformed(endpoint: &str, reason: &str) -> Error {
    Error::Configuration(format!("invalid endpoint {endpoint:?}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_addresses_are_validated() {
        for good in [
            "127.0.0.1:7700",
            "http://n1.example:7700/",
            "https://n1.example:7700",
            "[::1]:7700",
        ] {
            assert!(check_address(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "localhost",
            "localhost:",
            ":7700",
            "ftp://x:1",
            "a/b:1",
            "x:99999",
            "::1:7700",
            "fd00::1",
            "[::1]",
        ] {
            let error = check_address(bad).unwrap_err();
            assert!(matches!(error, Error::Configuration(_)), "{bad}");
        }
        assert_eq!(check_address("http://x:1/").unwrap(), "x:1");
    }

    #[test]
    fn invalid_configuration_is_rejected() {
        let invalid_builders = [
            Builder::default(),
            Builder::default().endpoint("x"),
            Builder::default().endpoint("x:1").zone("a b"),
            Builder::default().endpoint("x:1").deadline(Duration::ZERO),
            Builder::default().endpoint("x:1").channels_max(0),
            Builder::default().endpoint("x:1").hedge_percent(101),
            Builder::default().endpoint("x:1").quorums(Quorums {
                w: Some(Replicas::Count(0)),
                ..Quorums::default()
            }),
            Builder::default().endpoint("https://x:1"),
            Builder::default().endpoint("x:1").credentials("/nowhere"),
            Builder::default()
                .endpoints(["http://x:1", "https://y:1"])
                .credentials("/nowhere"),
            Builder::default()
                .endpoint("x:1")
                .ring_aware(false)
                .coordination(Coordination::Client),
        ];
        for builder in invalid_builders {
            assert!(matches!(builder.build(), Err(Error::Configuration(_))));
        }
    }
}
