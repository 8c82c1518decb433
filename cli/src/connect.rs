//! Connects to the nodes' client and admin ports, directly or through Kubernetes, with the user's
//! credentials.

mod target;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use dynamo_client::{Builder, Client, Coordination, Dial, Quorums, Replicas};
use dynamo_proto::admin::{TasksRequest, admin_client::AdminClient};
use dynamo_tls::tcp::first_success;
use dynamo_tls::{CREDENTIALS_DIR, Credentials};
use tonic::{
    Request, Response, Status,
    metadata::AsciiMetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};

pub(crate) use self::target::{
    AddressSource, Port, Selection, check_addresses, cluster_id, cluster_id_at, describe_cluster,
    explain_wrong_port,
};
use crate::{
    cli::{BenchLite, Global, ReadCoordination, Route},
    failure::Failure,
    kubernetes::{Kubernetes, Purpose},
    member_ips::MemberIps,
};

/// Response size limit. Even a ring with 16,384 partitions and thousands of members is far smaller.
pub(crate) const RECEIVE_BYTES_MAX: usize = 64 << 20;
/// Caps `--timeout` for a direct connection. It leaves time to repeat a lost DNS query, which takes 5 s.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// The client library's default, which `dynamoctl` only raises.
const CLIENT_CONNECT_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// The delay before the next admin address is tried in parallel.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_secs(1);

/// Default ports, used if no address is given and for all nodes on Kubernetes.
const CLIENT_PORT: u16 = 7700;
const ADMIN_PORT: u16 = 7702;

/// HTTP/2 keepalive interval and timeout.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(2));
/// Keepalive interval and timeout through the API server. Longer, because an import fills the tunnel's
/// buffers and pings queue behind its data.
const KEEPALIVE_THROUGH_KUBERNETES: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(30));

/// A channel that attaches the caller's bearer token to each call.
pub(crate) type AuthChannel = InterceptedService<Channel, Bearer>;

/// A gRPC interceptor that adds the user's bearer token, if there is one, as the `authorization` header.
#[derive(Clone)]
pub(crate) struct Bearer(Option<AsciiMetadataValue>);

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(authorization) = &self.0 {
            request
                .metadata_mut()
                .insert("authorization", authorization.clone());
        }
        Ok(request)
    }
}

/// Returns the credentials directory: `--credentials` if set, otherwise the default pod mount if it contains
/// `ca.crt`.
fn credentials_dir(global: &Global) -> Option<PathBuf> {
    let found = || {
        Some(PathBuf::from(CREDENTIALS_DIR)).filter(|credentials_dir| credentials_dir.join("ca.crt").exists())
    };
    global.credentials.clone().or_else(found)
}

fn read_credentials(credentials_dir: &Path) -> Result<Credentials, Failure> {
    Credentials::read(credentials_dir).map_err(|error| {
        let attempted = format!("cannot use the credentials in {}", credentials_dir.display());
        Failure::new(attempted, error.to_string())
    })
}

/// A connection to one node's admin port.
#[derive(Debug, Clone)]
pub(crate) struct Admin {
    pub(crate) address: String,
    /// The authenticated gRPC channel to the node, shared by all services on its admin port.
    pub(crate) channel: AuthChannel,
    pub(crate) has_tls: bool,
    timeout: Duration,
    /// The hint to show if the node does not respond.
    hint: Option<String>,
    /// Shared with all other connections of this process.
    pub(crate) member_ips: MemberIps,
}

/// Returns the Kubernetes cluster selected by `--cluster`, if any. The lookup is cached.
async fn on_kubernetes(global: &Global) -> Result<Option<&Kubernetes>, Failure> {
    let Some(cluster) = &global.cluster else {
        return Ok(None);
    };
    let find = || Kubernetes::find(cluster, global.kube_context.as_deref(), global.timeout);
    global.kubernetes.get_or_try_init(find).await.map(Some)
}

/// Returns the admin addresses to try, in order.
pub(crate) async fn admin_addresses(global: &Global) -> Result<Vec<String>, Failure> {
    target::addresses(global, Port::Admin).await
}

/// Adds this invocation's connection options to a suggested command, so that it reaches the same nodes. Omits
/// options that the environment already supplies.
pub(crate) fn with_connection_options(global: &Global, command: &str) -> String {
    let option = |name: &str, value: &str, variable: &str| {
        let is_implied = value.is_empty() || std::env::var(variable).as_deref() == Ok(value);
        if is_implied {
            String::new()
        } else {
            format!(" --{name} {value}")
        }
    };
    let selecting_endpoints = match target::selecting_port(global) {
        Some(Port::Client) => global.endpoint.join(","),
        _ => String::new(),
    };
    let options = [
        option("endpoint", &selecting_endpoints, "DYNAMO_ENDPOINT"),
        option(
            "cluster",
            global.cluster.as_deref().unwrap_or_default(),
            "DYNAMO_CLUSTER",
        ),
        option(
            "kube-context",
            global.kube_context.as_deref().unwrap_or_default(),
            "",
        ),
        option("admin", &global.admin.join(","), "DYNAMO_ADMIN"),
    ];
    command.replacen("dynamoctl", &format!("dynamoctl{}", options.concat()), 1)
}

/// Returns a client for single operations. It uses only the endpoints, because fetching the ring would cost a
/// round trip.
pub(crate) async fn single_op_client(global: &Global) -> Result<Client, Failure> {
    single_op_client_for(global, Purpose::Keys(&global.bucket)).await
}

/// Like [`single_op_client`], for a call that requires the `admin` permission.
pub(crate) async fn privileged_client(global: &Global) -> Result<Client, Failure> {
    single_op_client_for(global, Purpose::Administration).await
}

async fn single_op_client_for(global: &Global, purpose: Purpose<'_>) -> Result<Client, Failure> {
    let (builder, endpoints) = configure(global, purpose, Client::builder()).await?;
    let client = with_long_attempts(builder, global, &endpoints)
        .ring_aware(false)
        .deadline(global.timeout)
        .build();
    let client = client.map_err(|error| Failure::client("cannot create a client", &error))?;
    Ok(client.with_bucket(&global.bucket))
}

/// Scales the timeouts of one attempt and of a direct connection with `--timeout`.
fn with_long_attempts(mut builder: Builder, global: &Global, endpoints: &[String]) -> Builder {
    if global.cluster.is_none() {
        // Leaves time to try every endpoint.
        let timeout = global.timeout / 3 / endpoints.len() as u32;
        builder = builder.connect_timeout(timeout.clamp(CLIENT_CONNECT_TIMEOUT_MIN, CONNECT_TIMEOUT_MAX));
    }
    builder.attempt_timeout(global.timeout.mul_f64(0.4))
}

/// Returns a client for bulk reads and writes. Its per-attempt timeout is long, so that a busy cluster can
/// finish a batch instead of receiving it twice.
pub(crate) async fn bulk_client(global: &Global, route: Route) -> Result<Client, Failure> {
    connect_for_bulk(global, route, Client::builder()).await
}

/// Like [`bulk_client`], but declares its requests as background work, which yields to applications.
pub(crate) async fn background_client(global: &Global, route: Route) -> Result<Client, Failure> {
    connect_for_bulk(global, route, Client::builder().background(true)).await
}

/// Like [`background_client`], but each read and write needs a majority of the key's primaries. The members of a
/// cut-off zone can form a sloppy quorum, and ring routing sends them a share of the keys. A command would then act on
/// stale values, or leave writes there that undo a later command once the zone reconnects.
pub(crate) async fn bulk_write_client(global: &Global, route: Route) -> Result<Client, Failure> {
    let client = background_client(global, route).await?;
    Ok(client.with_quorums(Quorums {
        pr: Some(Replicas::Quorum),
        pw: Some(Replicas::Quorum),
        ..Quorums::default()
    }))
}

/// Like [`bulk_client`], but the client follows its endpoints to another cluster, as an application does.
pub(crate) async fn watch_client(global: &Global, route: Route) -> Result<Client, Failure> {
    let (builder, endpoints) = configure(global, Purpose::Keys(&global.bucket), Client::builder()).await?;
    let builder = with_long_attempts(builder.stay_with_cluster(false), global, &endpoints);
    connect(global, route, builder, &endpoints).await
}

async fn connect_for_bulk(global: &Global, route: Route, builder: Builder) -> Result<Client, Failure> {
    let (builder, endpoints) = configure(global, Purpose::Keys(&global.bucket), builder).await?;
    let builder = with_long_attempts(builder, global, &endpoints);
    connect(global, route, builder, &endpoints).await
}

/// Returns a client for `bench-lite`.
pub(crate) async fn bench(global: &Global, bench: &BenchLite) -> Result<Client, Failure> {
    let mut builder = Client::builder().coordination(match bench.coordination {
        ReadCoordination::Server => Coordination::Server,
        ReadCoordination::Client => Coordination::Client,
    });
    if let Some(zone) = &bench.zone {
        builder = builder.zone(zone);
    }
    let (builder, endpoints) = configure(global, Purpose::Keys(&global.bucket), builder).await?;
    connect(global, bench.route, builder, &endpoints).await
}

async fn connect(
    global: &Global,
    route: Route,
    builder: Builder,
    endpoints: &[String],
) -> Result<Client, Failure> {
    let builder = builder.deadline(global.timeout);
    let client = builder.ring_aware(route == Route::Ring).connect().await;
    let attempted = || format!("cannot reach the cluster at {}", endpoints.join(", "));
    let client = client.map_err(|error| Failure::client(attempted(), &error))?;
    Ok(client.with_bucket(&global.bucket))
}

/// Configures `builder` with the endpoints and the caller's credentials. Also returns the endpoints.
///
/// The client does not follow its endpoints to another cluster, in which an import or a drop would continue.
async fn configure(
    global: &Global,
    purpose: Purpose<'_>,
    builder: Builder,
) -> Result<(Builder, Vec<String>), Failure> {
    let mut builder = builder.stay_with_cluster(true);
    let endpoints = target::addresses(global, Port::Client).await?;
    if let Some(kubernetes) = on_kubernetes(global).await? {
        let credentials = match &global.credentials {
            Some(credentials_dir) => Some(read_credentials(credentials_dir)?),
            None => kubernetes.credentials(purpose).await?,
        };
        let (interval, timeout) = KEEPALIVE_THROUGH_KUBERNETES;
        builder = builder.tunnel(kubernetes.tunnel(), credentials);
        builder = builder
            .connect_timeout(global.timeout)
            .keepalive(interval, timeout);
    } else if let Some(credentials_dir) = credentials_dir(global) {
        builder = builder.credentials(credentials_dir);
    }
    // Propagate the calling process's trace context:
    // https://opentelemetry.io/docs/specs/otel/context/env-carriers/
    if let Ok(parent) = std::env::var("TRACEPARENT") {
        builder = builder.traceparent(move || Some(parent.clone()));
    }
    Ok((builder.endpoints(&endpoints), endpoints))
}

impl Admin {
    /// Connects to the first admin address that accepts a connection.
    pub(crate) async fn connect_any(global: &Global) -> Result<Self, Failure> {
        Self::connect_first(&mut admin_addresses(global).await?, global).await
    }

    /// Connects to the first of `addresses` that accepts a connection, and removes it from the list.
    pub(crate) async fn connect_first(addresses: &mut Vec<String>, global: &Global) -> Result<Self, Failure> {
        let has_choice = addresses.len() > 1;
        let attempts = addresses
            .clone()
            .into_iter()
            .enumerate()
            .map(|(index, address)| async move {
                let admin = Self::connect_to(&address, global).await?;
                // A frozen node accepts connections, and a port-forward does even if no node is listening.
                if has_choice || on_kubernetes(global).await?.is_some() {
                    return Ok((index, admin.probe().await?));
                }
                Ok((index, admin))
            });
        let (index, admin) = first_success(attempts, NEXT_ADDRESS_DELAY)
            .await
            .map_err(|failure| {
                failure.unwrap_or_else(|| Failure::new("cannot reach a node", "no --admin address is given"))
            })?;
        addresses.remove(index);
        Ok(admin)
    }

    /// Connects to the admin port at `address`.
    pub(crate) async fn connect_to(address: &str, global: &Global) -> Result<Self, Failure> {
        Self::connect_within(address, global, CONNECT_TIMEOUT_MAX).await
    }

    /// Like [`connect_to`](Self::connect_to), but a direct connection may take at most `timeout_max`.
    pub(crate) async fn connect_within(
        address: &str,
        global: &Global,
        timeout_max: Duration,
    ) -> Result<Self, Failure> {
        Box::pin(Self::connect_port(address, Port::Admin, global, timeout_max)).await
    }

    /// Opens a channel to either port of a node. Only [`target`] uses the client port, to identify its cluster.
    async fn connect_port(
        address: &str,
        port: Port,
        global: &Global,
        timeout_max: Duration,
    ) -> Result<Self, Failure> {
        let timeout = global.timeout;
        let plaintext = address.strip_prefix("http://");
        let host = plaintext.unwrap_or_else(|| address.strip_prefix("https://").unwrap_or(address));
        let kubernetes = on_kubernetes(global).await?;
        let credentials = match (&global.credentials, kubernetes) {
            _ if plaintext.is_some() => None,
            (None, Some(kubernetes)) => kubernetes.credentials(Purpose::Administration).await?,
            _ => credentials_dir(global)
                .map(|credentials_dir| read_credentials(&credentials_dir))
                .transpose()?,
        };
        if credentials.is_none() && address.starts_with("https://") {
            let failure = Failure::new(
                format!("cannot connect to {address}"),
                "https:// needs credentials",
            );
            return Err(
                failure.hint("pass --credentials with a directory that contains the cluster's ca.crt")
            );
        }
        let hint = kubernetes.map(Kubernetes::pods_hint);
        let failed = |error: &(dyn std::error::Error + 'static)| {
            Failure::connecting(
                format!("cannot reach the {} port of a node at {host}", port.name()),
                error,
            )
            .hint_if_unresponsive(hint.as_deref())
        };
        let endpoint = Endpoint::from_shared(format!("http://{host}")).map_err(|error| failed(&error))?;
        let (time_limit, keepalive) = match kubernetes {
            Some(_) => (timeout, KEEPALIVE_THROUGH_KUBERNETES),
            None => (timeout_max.min(timeout), KEEPALIVE),
        };
        let endpoint = endpoint
            .http2_keep_alive_interval(keepalive.0)
            .keep_alive_timeout(keepalive.1);
        // The name comes first, because the IP address may not be routable from outside the members' network.
        let by_ip = global.member_ips.route(host).filter(|_| kubernetes.is_none());
        let routes = std::iter::once(kubernetes.map(Kubernetes::tunnel)).chain(by_ip.map(Some));
        let attempts = routes.map(|tunnel| {
            endpoint.connect_with_connector(Dial {
                timeout: time_limit,
                tls: credentials
                    .as_ref()
                    .map(|credentials| Arc::clone(credentials.tls())),
                tunnel,
            })
        });
        let connecting = first_success(attempts, NEXT_ADDRESS_DELAY.min(time_limit / 2));
        let channel = match tokio::time::timeout(timeout, connecting).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(Some(error))) => return Err(failed(&error)),
            _ => return Err(failed(&std::io::Error::other("connection timed out"))),
        };
        let has_tls = credentials.is_some();
        let authorization = credentials.and_then(|credentials| credentials.authorization());
        // The token was validated when it was read.
        let bearer = Bearer(authorization.and_then(|header| header.try_into().ok()));
        let channel = InterceptedService::new(channel, bearer);
        Ok(Self {
            address: host.to_owned(),
            channel,
            has_tls,
            timeout,
            hint,
            member_ips: global.member_ips.clone(),
        })
    }

    /// Probes the node with a cheap RPC. Fails only if the node does not respond.
    pub(crate) async fn probe(self) -> Result<Self, Failure> {
        let send = |mut stub: AdminClient<_>, request| async move { stub.tasks(request).await };
        let result = self.call("cannot reach a node", TasksRequest {}, send).await;
        match result {
            Err(failure) if failure.is_unresponsive() => Err(failure),
            _ => Ok(self),
        }
    }

    /// Makes one RPC with the configured timeout. `attempted` names the operation for errors and starts with
    /// "cannot".
    pub(crate) async fn call<M, T, F>(
        &self,
        attempted: impl Into<String>,
        message: M,
        send: impl FnOnce(AdminClient<AuthChannel>, Request<M>) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        // The transport enforces the same timeout. The extra margin lets its own error arrive first.
        let time_limit = self.timeout + Duration::from_millis(100);
        let stub = AdminClient::new(self.channel.clone()).max_decoding_message_size(RECEIVE_BYTES_MAX);
        let result = tokio::time::timeout(time_limit, send(stub, request)).await;
        let result = result.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")));
        let attempted = attempted.into();
        result.map(Response::into_inner).map_err(|status| {
            Failure::admin(format!("{attempted} (via {})", self.address), &status)
                .hint_if_unresponsive(self.hint.as_deref())
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::cli::Cli;

    #[tokio::test]
    async fn https_admin_address_never_uses_plaintext() {
        let cli = Cli::try_parse_from(["dynamoctl", "status"]).unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("https://{}", listener.local_addr().unwrap());
        let result = super::Admin::connect_to(&address, &cli.global).await;
        assert!(result.is_err_and(|failure| failure.line().ends_with("https:// needs credentials")));
    }
}
