//! What a client can be told, with its defaults and their reasons.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use dynamo_core::types::Zone;
use dynamo_tls::Credentials as Known;
use tonic::transport::Endpoint;

use crate::{
    credentials::Credentials,
    dial::{Dial, Tunnel},
    error::Error,
    types::{Quorums, Replicas},
};

/// One operation with all its retries. A zone that drops packets costs one attempt; three more fit in.
const DEADLINE: Duration = Duration::from_secs(2);
/// One attempt: far above a healthy p99.9, and a quarter of the deadline.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// Making a connection, so that a node that drops packets is not waited for longer than for an answer.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// HTTP/2 pings, also on idle channels: without them a channel over a healed split never recovers. A dead connection
/// is closed after interval plus timeout, 3 s; requests do not wait for that, since a node that does not answer is put
/// aside at once. A shorter interval would only cost idle traffic: 17 bytes per node and interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Paper: §6.4, the client polls a random node every 10 seconds.
const RING_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Nodes that are put aside are asked again so often (as nodes do with each other).
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A node says every two seconds that it is alive.
const WATCH_SILENCE: Duration = Duration::from_secs(6);
/// A second node for so many of a hundred reads, at most: enough for the one of twenty that takes unusually long.
const HEDGE_PERCENT: u32 = 5;
/// For a node that is overloaded for a moment, while a program has many requests under way.
const OVERLOAD_RETRIES: u32 = 100;
/// A batch of values, or a value of a cluster that allows more than 1 MiB.
const SEND_BYTES_MAX: usize = 16 << 20;
/// A key with many large siblings.
const RECEIVE_BYTES_MAX: usize = 64 << 20;
/// Open connections; beyond, the one used longest ago is closed.
const CHANNELS_MAX: usize = 1024;

/// Who merges the answers of a key's replicas when it is read. Paper: §6.4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Coordination {
    /// A node: one of the key's replicas if the ring is known. The default: one message instead of N, it works behind
    /// a Service or a port-forward, and only nodes repair the replicas that a read finds stale (§5, read repair).
    #[default]
    Server,
    /// This client: it asks the key's replicas itself, which saves one trip between nodes. What it cannot decide (the
    /// ring has changed, too few replicas answer, the bucket does not allow it) it hands over to a node.
    ///
    /// Times to live are judged by this machine's clock. Batches and listings are always coordinated by nodes.
    Client,
}

/// Collects what a [`Client`](crate::Client) needs. Only endpoints are required.
#[derive(Debug, Clone)]
pub struct Builder {
    pub(crate) endpoints: Vec<String>,
    pub(crate) zone: Option<String>,
    pub(crate) credentials: Option<PathBuf>,
    pub(crate) settings: Settings,
}

/// The numbers, with their defaults.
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
    pub(crate) coordination: Coordination,
    pub(crate) quorums: Quorums,
    pub(crate) hedge_percent: u32,
    pub(crate) overload_retries: u32,
    pub(crate) send_bytes_max: usize,
    pub(crate) receive_bytes_max: usize,
    pub(crate) channels_max: usize,
    /// None: plaintext.
    pub(crate) credentials: Option<Credentials>,
    pub(crate) tunnel: Option<Arc<dyn Tunnel>>,
    pub(crate) traces: Traces,
}

/// Names the span that a request belongs to, if there is one.
#[derive(Clone, Default)]
pub(crate) struct Traces(Option<Arc<dyn Fn() -> Option<String> + Send + Sync>>);

impl Traces {
    /// Of the request that leaves now.
    pub(crate) fn parent(&self) -> Option<String> {
        self.0.as_ref()?()
    }
}

impl fmt::Debug for Traces {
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
            coordination: Coordination::default(),
            quorums: Quorums::default(),
            hedge_percent: HEDGE_PERCENT,
            overload_retries: OVERLOAD_RETRIES,
            send_bytes_max: SEND_BYTES_MAX,
            receive_bytes_max: RECEIVE_BYTES_MAX,
            channels_max: CHANNELS_MAX,
            credentials: None,
            tunnel: None,
            traces: Traces::default(),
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
    /// Adds `host:port` of any node, or of a Service before the nodes. With
    /// [credentials](Builder::credentials) that means `https://host:port`; `http://` says that all nodes are
    /// to be spoken with in plaintext.
    #[must_use]
    pub fn endpoint(mut self, endpoint: impl Into<String>) -> Self {
        self.endpoints.push(endpoint.into());
        self
    }

    /// Adds several endpoints.
    #[must_use]
    pub fn endpoints<T: Into<String>>(mut self, endpoints: impl IntoIterator<Item = T>) -> Self {
        self.endpoints.extend(endpoints.into_iter().map(Into::into));
        self
    }

    /// Proves who this client is, and speaks TLS. The folder is what a pod has at `/var/run/dynamo`:
    /// `ca.crt`, the pod's `token`, or `tls.crt` and `tls.key`, and the `endpoint`, which need not be named
    /// then. Its files may change at any time.
    #[must_use]
    pub fn credentials(mut self, folder: impl Into<PathBuf>) -> Self {
        self.credentials = Some(folder.into());
        self
    }

    /// Reaches all nodes through a tunnel, in plaintext unless it is said who this client is, here or by a folder.
    #[doc(hidden)]
    #[must_use]
    pub fn tunnel(mut self, tunnel: Arc<dyn Tunnel>, who: Option<Known>) -> Self {
        self.settings.tunnel = Some(tunnel);
        self.settings.credentials = who.map(Credentials::given);
        self
    }

    /// The zone that this client runs in: replicas there are asked first.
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

    /// For one operation with all its retries (2 s). A batch is one operation; a listing has it per page.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.settings.deadline = deadline;
        self
    }

    /// For one attempt (500 ms); never longer than what is left of the deadline.
    #[must_use]
    pub fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.settings.attempt_timeout = timeout;
        self
    }

    /// For making a connection (500 ms).
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.connect_timeout = timeout;
        self
    }

    /// HTTP/2 pings on every channel, also idle ones (every 2 s), and how long their answer may take (1 s).
    #[must_use]
    pub fn keepalive(mut self, interval: Duration, timeout: Duration) -> Self {
        self.settings.keepalive_interval = interval;
        self.settings.keepalive_timeout = timeout;
        self
    }

    /// How often the ring is asked for (10 s); a reply from a newer ring causes it at once.
    #[must_use]
    pub fn ring_refresh_interval(mut self, interval: Duration) -> Self {
        self.settings.ring_refresh_interval = interval;
        self
    }

    /// How often a node that was put aside is asked whether it answers again, and the credentials are looked at for
    /// changes (1 s).
    #[must_use]
    pub fn probe_interval(mut self, interval: Duration) -> Self {
        self.settings.probe_interval = interval;
        self
    }

    /// How long a watch waits for a word of its node before it goes on at another one (6 s). Nodes say one every 2 s.
    #[must_use]
    pub fn watch_silence(mut self, silence: Duration) -> Self {
        self.settings.watch_silence = silence;
        self
    }

    /// Whether to keep the ring and send to replicas (true). Without, only the endpoints are used: right for single
    /// requests, and where the nodes' own addresses cannot be reached, as behind a port-forward.
    #[must_use]
    pub fn ring_aware(mut self, ring_aware: bool) -> Self {
        self.settings.ring_aware = ring_aware;
        self
    }

    /// Who coordinates reads (a node). Writes always go to a node of the key's preference list. Without a ring there is
    /// only [`Coordination::Server`].
    #[must_use]
    pub fn coordination(mut self, coordination: Coordination) -> Self {
        self.settings.coordination = coordination;
        self
    }

    /// For how many of a hundred reads a second node may be asked when the first takes longer than it usually does (5; 0
    /// for never; at most 100). The first answer counts.
    #[must_use]
    pub fn hedge_percent(mut self, percent: u32) -> Self {
        self.settings.hedge_percent = percent;
        self
    }

    /// How many requests that overloaded nodes have refused may be repeated in a burst (100). Beyond that, each operation earns
    /// a fifth of a repetition.
    #[must_use]
    pub fn overload_retries(mut self, retries: u16) -> Self {
        self.settings.overload_retries = retries.into();
        self
    }

    /// Largest messages to send (16 MiB) and to receive (64 MiB).
    #[must_use]
    pub fn message_bytes_max(mut self, send: usize, receive: usize) -> Self {
        self.settings.send_bytes_max = send;
        self.settings.receive_bytes_max = receive;
        self
    }

    /// Open connections at most (1024), one per node.
    #[must_use]
    pub fn channels_max(mut self, channels_max: usize) -> Self {
        self.settings.channels_max = channels_max;
        self
    }

    /// Has the nodes trace what belongs to a trace of yours (nothing). The function gives the span that a request
    /// belongs to when it leaves, as W3C spells it: `00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01`. It runs
    /// in a span of this crate, by `tracing` at the level `debug`.
    #[must_use]
    pub fn traceparent(mut self, current: impl Fn() -> Option<String> + Send + Sync + 'static) -> Self {
        self.settings.traces = Traces(Some(Arc::new(current)));
        self
    }

    /// Reads the credentials, if there are any and nobody has asked for plaintext.
    pub(crate) fn identify(mut self) -> Result<Self, Error> {
        let begins = |with: &str| self.endpoints.iter().any(|endpoint| endpoint.starts_with(with));
        let (plaintext, tls) = (begins("http://"), begins("https://"));
        match self.credentials.take() {
            _ if plaintext && tls => Err(Error::Configuration(
                "endpoints begin with http:// and with https://: a client speaks one of them".to_owned(),
            )),
            None if tls => Err(Error::Configuration(
                "https:// needs credentials: a folder with the cluster's ca.crt".to_owned(),
            )),
            Some(folder) if !plaintext => {
                let credentials = Credentials::open(folder)?;
                if self.endpoints.is_empty() {
                    self.endpoints = credentials.now().endpoints().to_vec();
                }
                self.settings.credentials = Some(credentials);
                Ok(self)
            }
            _ => Ok(self),
        }
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let invalid = |message: String| Err(Error::Configuration(message));
        if self.endpoints.is_empty() {
            return invalid("no endpoint is given: name host:port of at least one node".to_owned());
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
        let times = [
            ("deadline", self.settings.deadline),
            ("attempt timeout", self.settings.attempt_timeout),
            ("connect timeout", self.settings.connect_timeout),
            ("keepalive interval", self.settings.keepalive_interval),
            ("keepalive timeout", self.settings.keepalive_timeout),
            ("ring refresh interval", self.settings.ring_refresh_interval),
            ("probe interval", self.settings.probe_interval),
            ("watch silence", self.settings.watch_silence),
        ];
        match times.iter().find(|(_, time)| time.is_zero()) {
            Some((name, _)) => invalid(format!("the {name} is zero")),
            None if self.settings.hedge_percent > 100 => invalid(format!(
                "hedge_percent is {}, more than 100",
                self.settings.hedge_percent
            )),
            None if self.settings.channels_max == 0 => invalid("channels_max is zero".to_owned()),
            None if self.settings.coordination == Coordination::Client && !self.settings.ring_aware => {
                invalid("a client that coordinates reads needs the ring".to_owned())
            }
            None => Ok(()),
        }
    }
}

impl Settings {
    /// How every channel is set up.
    pub(crate) fn endpoint(&self, address: &str) -> Result<Endpoint, Error> {
        let bad = |error: &dyn fmt::Display| malformed(address, &error.to_string());
        let mut endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| bad(&error))?;
        if self.credentials.is_some() {
            // Connections are `Dial`'s; this is what requests say of them.
            let said = format!("https://{address}")
                .parse()
                .map_err(|error| bad(&error))?;
            endpoint = endpoint.origin(said);
        }
        Ok(endpoint
            .http2_keep_alive_interval(self.keepalive_interval)
            .keep_alive_timeout(self.keepalive_timeout)
            .keep_alive_while_idle(true))
    }

    /// What they connect with, by somebody's credentials or in plaintext.
    pub(crate) fn dial(&self, who: Option<&Known>) -> Dial {
        Dial {
            timeout: self.connect_timeout,
            tls: who.map(|who| Arc::clone(who.tls())),
            tunnel: self.tunnel.clone(),
        }
    }
}

/// The `host:port` of an endpoint.
pub(crate) fn check_address(endpoint: &str) -> Result<&str, Error> {
    let address = ["http://", "https://"]
        .iter()
        .find_map(|scheme| endpoint.strip_prefix(scheme))
        .unwrap_or(endpoint)
        .trim_end_matches('/');
    if address.contains("://") {
        return Err(malformed(endpoint, "only http:// and https:// are spoken"));
    }
    let Some((host, port)) = address.rsplit_once(':') else {
        return Err(malformed(endpoint, "the port is missing, as in 127.0.0.1:7700"));
    };
    if host.is_empty() || host.contains('/') || port.parse::<u16>().is_err() {
        return Err(malformed(endpoint, "it is not host:port"));
    }
    Ok(address)
}

fn malformed(endpoint: &str, why: &str) -> Error {
    Error::Configuration(format!("endpoint {endpoint:?} cannot be used: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses() {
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
        ] {
            let error = check_address(bad).unwrap_err();
            assert!(matches!(error, Error::Configuration(_)), "{bad}");
        }
        assert_eq!(check_address("http://x:1/").unwrap(), "x:1");
    }

    #[test]
    fn a_configuration_that_cannot_work_is_refused() {
        let refused = [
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
        for builder in refused {
            assert!(matches!(builder.build(), Err(Error::Configuration(_))));
        }
    }
}
