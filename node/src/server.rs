//! Node startup and shutdown.
//!
//! Startup: the node binds its sockets, opens the store, determines its incarnation and starts to serve.
//!
//! Shutdown: the node reports not ready and keeps serving until load balancers have noticed. It then stops
//! accepting connections and lets in-flight requests finish within the grace period. The writer drains its
//! queue and syncs. Only then is the clean-shutdown marker written. In a pod, the process exits a little later.

mod address;
mod client_port;
mod formats;
mod locations;
mod plaintext;
mod pod;
mod storage;

use std::{future::Future, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use axum::serve::Listener;
use dynamo_clock as clock;
use dynamo_core::health::Use;
use dynamo_mux::{CLIENT_MESSAGE_BYTES_MAX, link};
use dynamo_proto::{
    admin::admin_server::{self, AdminServer},
    peer::{peer_server::PeerServer, region_server::RegionServer},
    v1::key_value_server::{self, KeyValueServer},
};
use dynamo_storage::{metadata, run_blocking, writer::FailureSignal};
use futures::TryFutureExt as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{
    service::interceptor::InterceptedService,
    transport::{self, Server},
};
use tower::layer::layer_fn;

use self::storage::{OpenedStorage, open_storage, quarantine_if_damaged};
use crate::{
    api::{
        Api,
        grpc::{
            admin::AdminService,
            backup,
            deadline::DeadlineLayer,
            diagnostics,
            guard::{AllowedCallers, GuardedService},
            kv::{ClusterIdCheck, KvService},
            peer::PeerService,
            region::RegionService,
            request_budget::{RequestBudgetService, SpecialMethods},
            response_budget::ResponseMeter,
            standard_services::StandardServices,
            traced::TracedService,
        },
        health,
        http::HttpGateway,
        replica,
    },
    cluster::{
        Cluster,
        membership::{Addresses, Membership},
        peers::{Dialer, Peers},
        regions::Regions,
        releases,
    },
    config::Config,
    coordinator::Coordinator,
    faults::Faults,
    host::{Host, Machine, limits, local_connect_address},
    maintenance::{
        self, Maintenance,
        store_health::{self, StorageFailure},
    },
    memory::{MemoryBudget, MemoryLimit, NodeMemory},
    net::{BoundedListener, Connection},
    process::supervisor::Supervisor,
    replica::LocalReplica,
    security::{Port, Security, tls_marker},
    telemetry::metrics::Metrics,
    throttle::Throttle,
    watch::Watches,
};

/// Maximum number of concurrent HTTP/2 streams per connection.
const STREAMS_MAX: u32 = 1024;
/// HTTP/2 flow-control window of one stream: the maximum unread bytes of a request.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// HTTP/2 flow-control window of a connection. Covers all streams, so that large requests that wait for
/// memory cannot block the others.
const CONNECTION_WINDOW_BYTES: u32 = STREAMS_MAX * STREAM_WINDOW_BYTES;
/// Maximum size of one request's headers.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Idle time before a keepalive ping. Pings close connections that are silently dropped, for example by a cut
/// link or a lost connection-tracking entry.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Keepalive timeout for clients. A client process may pause for seconds, and some libraries poll an idle
/// connection only every five seconds.
const CLIENT_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Keepalive timeout for peers, which detect dead connections themselves.
const PEER_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// On a slow link to another region, a ping waits behind megabytes of records in the socket's buffer.
const REGION_KEEPALIVE_TIMEOUT: Duration = Duration::from_mins(2);
/// Update interval of the gRPC health service.
const HEALTH_INTERVAL: Duration = Duration::from_millis(250);

/// The reason why a node stopped running.
#[derive(Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// The node shut down cleanly.
    Stopped,
    /// A store failed. Holds the reason. No write was acknowledged as durable without being on disk.
    StorageFailed(String),
    /// The node requested a restart, for example to start with an empty store after it has left the ring.
    /// Holds the reason.
    RestartRequested(String),
}

/// A handle to a started node, for reading its addresses and stopping it.
pub struct RunningNode {
    /// The bound address of the client port. The next three fields are the peer, admin and HTTP ports.
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub admin: SocketAddr,
    pub http: SocketAddr,
    /// The bound address of the region port, if the node has one.
    pub region: Option<SocketAddr>,
    api: Arc<Api>,
    failure: FailureSignal,
    hints_failure: FailureSignal,
    tasks: Supervisor,
}

/// Runs a node until `stop` completes, its store or an essential task fails, or it requests a restart.
///
/// # Errors
/// As [`start`] and [`RunningNode::run_until`].
pub async fn run(config: Config, stop: impl Future<Output = ()>) -> anyhow::Result<ExitReason> {
    let reason = start(config).await?.run_until(stop).await?;
    if matches!(reason, ExitReason::Stopped) {
        pod::delay_exit().await;
    }
    Ok(reason)
}

/// Starts a node on the local machine and returns once it is listening.
///
/// # Errors
/// If an address is in use or the data directory cannot be used.
pub async fn start(mut config: Config) -> anyhow::Result<RunningNode> {
    anyhow::ensure!(
        config.regions.listen.is_none() || config.security_dir.is_some(),
        "--region-listen needs --security-dir, because regions authenticate each other with TLS"
    );
    if tls_marker::applies_to(&config) {
        tls_marker::check_plaintext_allowed(&config.data_dir)?;
    }
    limits::cap_connections(&mut config.limits);
    start_on(Machine, config).await
}

/// Starts a node on a custom [`Host`], such as a simulated one.
///
/// # Errors
/// As [`start`].
pub async fn start_on<H: Host>(host: H, config: Config) -> anyhow::Result<RunningNode> {
    let security = Security::open(config.security_dir.as_deref())?;
    let mut listeners = Listeners::bind(&host, &config).await?;
    let (stores, storage_config) = (host.open(&config).await?, config.clone());
    security.update_marker(&config.data_dir);
    let budget = MemoryBudget::new(MemoryLimit::new(host.memory_limit()), &config);
    tracing::info!(?budget, "memory budget in bytes");
    let (host, faults) = (Arc::new(host), Faults::new(config.enable_faults));
    let local_ip = listeners.peer.local_addr()?.ip();
    let new_peers = |security| {
        let dialer = Dialer::new(Arc::clone(&host), security, local_ip);
        Peers::new(&config, faults.clone(), dialer)
    };
    let peers = new_peers(Arc::clone(&security));
    peers.learn_locations(locations::take(&config.data_dir));
    let older_view = formats::older_view(&stores.data, host.formats()).await?;
    if let Some(view) = &older_view {
        // The probes can take seconds. Closed ports make clients and starting peers move on at once.
        drop(listeners);
        let plaintext_peers = new_peers(Security::open(None)?);
        releases::check_members_of(
            &peers,
            &plaintext_peers,
            view,
            &config.seeds,
            host.formats().oldest,
        )
        .await?;
        listeners = Listeners::bind(&*host, &config).await?;
    }
    let plaintext_check = plaintext::PlaintextCheck::start(&config, &stores.data, &peers).await?;
    if plaintext_check.is_some() {
        security.mark_plaintext_unconfirmed();
    }
    let client_address = advertised_address(&config, &listeners.client)?;
    let qualified = address::qualify(&client_address, dynamo_tls::dns::cluster_domain, |name, alias| {
        security.can_serve_alias(name, alias)
    });
    let addresses = Addresses {
        client: qualified.unwrap_or(client_address),
        peer: advertised_address(&config, &listeners.peer)?,
        admin: advertised_address(&config, &listeners.admin)?,
        http: advertised_address(&config, &listeners.http)?,
    };

    let is_blocking = stores.data.is_blocking();
    let peer_address = addresses.peer.clone();
    let opened = run_blocking(is_blocking, move || {
        open_storage(stores, &storage_config, &budget, &peer_address, faults)
    })
    .await??;
    let membership = Membership::new(&opened.started, addresses, &config.seeds, host.formats())?;
    if let Some(view) = older_view {
        formats::raise(&membership, &opened.records.writer, view.formats()).await?;
    }
    let cluster = Cluster::new(membership, peers, Regions::new(host, Arc::clone(&security)));
    let (api, failure, hints_failure) = wire(config, security, cluster, opened, budget)?;

    let running = RunningNode {
        client: local_connect_address(&listeners.client)?,
        peer: local_connect_address(&listeners.peer)?,
        admin: local_connect_address(&listeners.admin)?,
        http: local_connect_address(&listeners.http)?,
        region: listeners.region.as_ref().map(local_connect_address).transpose()?,
        api,
        failure,
        hints_failure,
        tasks: Supervisor::default(),
    };
    running.serve(listeners)?;
    if let Some(check) = plaintext_check {
        check.continue_in(&running);
    }
    running.publish_addresses()?;
    Ok(running)
}

/// Builds the layers above the stores, from the bottom up. Returns the top layer, and the failure signals of
/// the data store and the hint store.
fn wire(
    config: Config,
    security: Arc<Security>,
    cluster: Cluster,
    opened: OpenedStorage,
    budget: MemoryBudget,
) -> anyhow::Result<(Arc<Api>, FailureSignal, FailureSignal)> {
    let (config, cluster) = (Arc::new(config), Arc::new(cluster));
    let client_traffic = Arc::default();
    let streams = [
        ("nodes", Arc::clone(cluster.peers.traffic())),
        ("clients", Arc::clone(&client_traffic)),
    ];
    let stores = [
        ("data", Arc::clone(&opened.records.store)),
        ("hints", Arc::clone(opened.records.hints.store())),
    ];
    let metrics = Arc::new(Metrics::new(&streams, &stores)?);
    let throttle = Arc::new(Throttle::new(&config));

    let replica = LocalReplica::new(
        Arc::clone(&config),
        Arc::clone(&metrics),
        Arc::clone(&cluster),
        opened.records,
        opened.trust,
        opened.restore,
        Arc::clone(&security),
    );
    let replica = Arc::new(replica);
    let memory = NodeMemory::new(budget)?;
    let coordinator = Arc::new(Coordinator::new(
        Arc::clone(&replica),
        memory,
        Arc::clone(&throttle),
    ));
    let maintenance = Arc::new(Maintenance::new(Arc::clone(&replica), throttle));
    let watches = Arc::new(Watches::new(
        Arc::clone(&coordinator),
        Arc::clone(&security),
        opened.journal,
    ));
    let api = Api {
        config,
        security,
        metrics,
        faults: opened.faults,
        cluster,
        replica,
        coordinator,
        maintenance,
        watches,
        client_traffic,
    };
    Ok((Arc::new(api), opened.failure, opened.hints_failure))
}

struct Listeners<L> {
    client: L,
    peer: L,
    admin: L,
    http: L,
    region: Option<L>,
}

impl<L> Listeners<L> {
    async fn bind(host: &impl Host<Listener = L>, config: &Config) -> anyhow::Result<Self> {
        Ok(Self {
            client: listen(host, "clients", config.listen.client).await?,
            peer: listen(host, "peers", config.listen.peer).await?,
            admin: listen(host, "administrators", config.listen.admin).await?,
            http: listen(host, "probes and metrics", config.listen.http).await?,
            region: match config.regions.listen {
                Some(address) => Some(listen(host, "other regions", address).await?),
                None => None,
            },
        })
    }
}

async fn listen<H: Host>(host: &H, port_name: &str, address: SocketAddr) -> anyhow::Result<H::Listener> {
    host.listen(address).await.map_err(|error| {
        anyhow::anyhow!(
            "cannot listen on {address} for {port_name}: {error}; choose another address or stop the \
             process that uses it"
        )
    })
}

fn advertised_address(
    config: &Config,
    listener: &impl Listener<Addr = SocketAddr>,
) -> anyhow::Result<String> {
    Ok(config.advertised_address(listener.local_addr()?.port()))
}

impl RunningNode {
    fn serve<L: Listener<Addr = SocketAddr>>(&self, listeners: Listeners<L>) -> anyhow::Result<()> {
        let api = &self.api;
        let config = &api.config;
        let client_bytes_max = config.client_message_bytes_max();
        let peer_bytes_max = config.peer_message_bytes_max();
        let kv = KeyValueServer::new(KvService::new(Arc::clone(api)))
            .max_decoding_message_size(client_bytes_max)
            .max_encoding_message_size(peer_bytes_max);
        let kv = InterceptedService::new(TracedService(DeadlineLayer(kv)), ClusterIdCheck(Arc::clone(api)));
        let request_bytes_max = api.coordinator.memory.budget.requests;
        let special_methods = SpecialMethods {
            single_value: &[
                "/dynamo.v1.KeyValue/Put",
                "/dynamo.v1.KeyValue/Overwrite",
                "/dynamo.v1.KeyValue/PutIf",
            ],
            exempt: &[],
            streams: &[("/dynamo.v1.KeyValue/Serve", CLIENT_MESSAGE_BYTES_MAX)],
        };
        let kv = RequestBudgetService::new(kv, request_bytes_max, client_bytes_max, special_methods);
        let peer = PeerServer::new(PeerService::new(Arc::clone(api)))
            .max_decoding_message_size(peer_bytes_max)
            .max_encoding_message_size(peer_bytes_max);
        let special_methods = SpecialMethods {
            single_value: &[],
            exempt: &["/dynamo.peer.v1.Peer/Coordinate"],
            streams: &[],
        };
        let peer = RequestBudgetService::new(peer, request_bytes_max, peer_bytes_max, special_methods);
        let peer = GuardedService::new(peer, &api.security, AllowedCallers::Peers);
        let admin =
            AdminServer::new(AdminService::new(Arc::clone(api))).max_encoding_message_size(peer_bytes_max);

        let (is_ready, ready) = watch::channel(false);
        let clients_closing = api.cluster.process.clients_closing();
        let standard_services = StandardServices {
            ready,
            shutdown: clients_closing.clone(),
        };
        let (api, budget, usage_page) = (Arc::clone(api), kv.budget(), Arc::default());
        let http_layer = layer_fn(move |grpc| ResponseMeter {
            service: HttpGateway {
                grpc,
                api: Arc::clone(&api),
                budget: Arc::clone(&budget),
                usage_page: Arc::clone(&usage_page),
            },
            pool: Arc::clone(&api.coordinator.memory.responses),
        });
        let api = &self.api;
        let mut clients = client_port::server_with_max_age(config.limits.connection_age_s)
            .accept_http1(true)
            .layer(http_layer);
        let clients = standard_services.add(clients.add_service(kv), key_value_server::SERVICE_NAME)?;
        let for_admins = AllowedCallers::Administrators;
        let admins = server()
            .add_service(GuardedService::new(admin, &api.security, for_admins))
            .add_service(GuardedService::new(
                backup::service(&api.maintenance),
                &api.security,
                for_admins,
            ))
            .add_service(GuardedService::new(
                diagnostics::service(api),
                &api.security,
                for_admins,
            ))
            .add_optional_service(
                fault_service(api).map(|faults| GuardedService::new(faults, &api.security, for_admins)),
            );
        let admins = standard_services.add(admins, admin_server::SERVICE_NAME)?;
        let security = || Arc::clone(&api.security);
        let incoming = self.bounded(Port::Clients.name(), listeners.client, &clients_closing);
        let incoming = incoming.incoming(security(), Port::Clients);
        let (cluster, has_max_age) = (Arc::clone(&api.cluster), config.limits.connection_age_s > 0);
        let is_isolated = move || has_max_age && cluster.is_isolated();
        let clients = client_port::run(
            incoming,
            clients_closing.clone(),
            is_isolated,
            move |incoming, retired| {
                clients
                    .clone()
                    .serve_with_incoming_shutdown(incoming, retired.cancelled_owned())
            },
        );
        let clients_closed = api.cluster.process.clients_closed().drop_guard();
        self.tasks
            .spawn_server("client port", clients_closing, async move {
                let _clients_closed = clients_closed;
                Ok(clients.await?)
            });
        let mut peers = server().http2_keepalive_timeout(Some(PEER_KEEPALIVE_TIMEOUT));
        let (replica_api, tracker) = (Arc::clone(api), self.tasks.tracker.clone());
        let serve_replica_link = move |connection: Connection<_>| {
            tracker.spawn(replica::serve(
                Arc::clone(&replica_api),
                connection.remote(),
                connection,
            ));
        };
        let shutdown = &self.tasks.shutdown;
        let incoming = self.bounded(Port::Peers.name(), listeners.peer, shutdown);
        let incoming =
            incoming.incoming_with_diversion(security(), Port::Peers, &link::PREFACE, serve_replica_link);
        let peers = peers.add_service(peer);
        self.spawn_grpc(
            "peer port",
            peers.serve_with_incoming_shutdown(incoming, shutdown.clone().cancelled_owned()),
        );
        let incoming = self.bounded(Port::Administrators.name(), listeners.admin, shutdown);
        let incoming = incoming.incoming(security(), Port::Administrators);
        self.spawn_grpc(
            "admin port",
            admins.serve_with_incoming_shutdown(incoming, shutdown.clone().cancelled_owned()),
        );
        if let Some(listener) = listeners.region {
            self.serve_regions(listener);
        }

        let http = self.bounded("probes and metrics", listeners.http, shutdown);
        let probes = health::serve(http, Arc::clone(api), shutdown.clone());
        self.tasks.spawn_server("HTTP port", shutdown.clone(), probes);
        self.publish_readiness(is_ready);
        maintenance::start(&api.maintenance, &api.coordinator, &self.tasks);
        let cluster = Arc::clone(&api.cluster);
        let reloads = Arc::clone(&api.security).reload_periodically(config.data_dir.clone(), move || {
            cluster.peers.reset_connections();
            cluster.regions.refresh();
        });
        self.tasks.spawn_finite("certificate reload", reloads);
        Ok(())
    }

    fn serve_regions(&self, listener: impl Listener<Addr = SocketAddr>) {
        let (api, shutdown) = (&self.api, &self.tasks.shutdown);
        let bytes_max = api.config.peer_message_bytes_max();
        let service = RegionServer::new(RegionService::new(Arc::clone(api)))
            .max_decoding_message_size(bytes_max)
            .max_encoding_message_size(bytes_max);
        let service = GuardedService::new(service, &api.security, AllowedCallers::Regions);
        let incoming = self.bounded(Port::Regions.name(), listener, shutdown);
        let incoming = incoming.incoming(Arc::clone(&api.security), Port::Regions);
        let regions = server()
            .http2_keepalive_timeout(Some(REGION_KEEPALIVE_TIMEOUT))
            .add_service(service);
        self.spawn_grpc(
            "region port",
            regions.serve_with_incoming_shutdown(incoming, shutdown.clone().cancelled_owned()),
        );
    }

    fn bounded<L>(
        &self,
        name: &'static str,
        listener: L,
        shutdown: &CancellationToken,
    ) -> BoundedListener<L> {
        let connections_max = self.api.config.limits.connections_max;
        BoundedListener::new(listener, name, connections_max, shutdown.clone())
    }

    fn spawn_grpc(
        &self,
        name: &'static str,
        server: impl Future<Output = Result<(), transport::Error>> + Send + 'static,
    ) {
        self.tasks
            .spawn_server(name, self.tasks.shutdown.clone(), server.err_into());
    }

    /// Spawns a task that publishes the node's readiness to the gRPC health service until the node drains.
    fn publish_readiness(&self, readiness: watch::Sender<bool>) {
        let (api, shutdown) = (Arc::clone(&self.api), self.tasks.shutdown.clone());
        self.tasks
            .spawn_server("readiness", shutdown.clone(), async move {
                let poll = async {
                    loop {
                        let ready = api.replica.permits(Use::Ready);
                        readiness.send_if_modified(|previous| std::mem::replace(previous, ready) != ready);
                        tokio::time::sleep(clock::until_next_tick(HEALTH_INTERVAL)).await;
                    }
                };
                api.cluster.process.draining().run_until_cancelled(poll).await;
                readiness.send_replace(false);
                shutdown.cancelled().await;
                Ok(())
            });
    }

    /// Logs the bound addresses and writes them to `addresses.json` in the data directory, for scripts that
    /// let the node choose its ports.
    fn publish_addresses(&self) -> anyhow::Result<()> {
        let Self {
            client,
            peer,
            admin,
            http,
            ..
        } = self;
        tracing::info!(%client, %peer, %admin, %http, "listening");
        let region = self
            .region
            .map_or_default(|region| format!(",\"region\":\"{region}\""));
        let text = format!(
            "{{\"client\":\"{client}\",\"peer\":\"{peer}\",\"admin\":\"{admin}\",\"http\":\"{http}\"{region}}}\n"
        );
        write_atomically(&self.api.config.data_dir.join("addresses.json"), &text)
    }

    /// Serves until `stop` completes, then drains for `drainS` seconds so that clients are routed elsewhere
    /// before this node rejects them. Returns early if the store fails or the node requests a restart.
    ///
    /// # Errors
    /// A [`TaskFailure`](crate::TaskFailure) if an essential task has ended. Otherwise as
    /// [`RunningNode::stop`].
    pub async fn run_until(mut self, stop: impl Future<Output = ()>) -> anyhow::Result<ExitReason> {
        let api = Arc::clone(&self.api);
        let stop = async move {
            stop.await;
            api.cluster.process.drain();
            tokio::time::sleep(Duration::from_secs(api.config.drain_s)).await;
        };
        let task_failed = self.tasks.failed();
        tokio::select! {
            biased;
            () = stop => {}
            reason = self.wait_for_exit_reason() => return Ok(reason),
            failure = task_failed => return Err(failure.into()),
        }
        self.stop().await
    }

    /// Waits until a store fails or the node requests a restart, and returns the reason.
    pub async fn wait_for_exit_reason(&mut self) -> ExitReason {
        let on_store_failed = |error| {
            quarantine_if_damaged(&self.api.config.data_dir, &error);
            ExitReason::StorageFailed(error.to_string())
        };
        tokio::select! {
            error = self.failure.failed() => on_store_failed(error),
            error = self.hints_failure.failed() => ExitReason::StorageFailed(format!("hints: {error}")),
            failure = store_health::wait_for_failure(&self.api.maintenance) => match failure {
                StorageFailure::Data(error) => on_store_failed(error),
                StorageFailure::Other(reason) => ExitReason::StorageFailed(reason),
            },
            reason = self.api.cluster.process.wait_for_restart_request() => {
                ExitReason::RestartRequested(reason)
            }
        }
    }

    /// Shuts down cleanly, without a drain period. The module documentation describes the sequence.
    ///
    /// # Errors
    /// If the clean-shutdown marker cannot be written. The next start then uses a new incarnation.
    pub async fn stop(self) -> anyhow::Result<ExitReason> {
        let grace = Duration::from_secs(self.api.config.shutdown_grace_s);
        self.api.cluster.process.stop();
        self.tasks.shutdown.cancel();
        self.tasks.tracker.close();
        if tokio::time::timeout(grace, self.tasks.tracker.wait())
            .await
            .is_err()
        {
            tracing::warn!(
                grace_s = grace.as_secs(),
                "the shutdown grace period expired; dropping requests in flight"
            );
        }
        maintenance::checkpoints::save_if_due(&self.api.replica.records, true).await;
        // Stop the hint store first: its dots must also be on disk before the shutdown is marked clean.
        if let Err(error) = self.api.replica.records.hints.stop().await {
            return Ok(ExitReason::StorageFailed(format!("hints: {error}")));
        }
        let epochs = match self.api.replica.records.writer.stop().await {
            Ok(epochs) => epochs,
            Err(error) => return Ok(ExitReason::StorageFailed(error.to_string())),
        };
        let store = Arc::clone(&self.api.replica.records.store);
        run_blocking(store.is_blocking(), move || {
            metadata::stop(store.as_ref(), &epochs)
        })
        .await??;
        locations::save(&self.api.config.data_dir, self.api.cluster.peers.locations.all());
        maintenance::checkpoints::flush_log(&self.api.replica.records).await;
        tracing::info!("stopped");
        Ok(ExitReason::Stopped)
    }
}

#[cfg(feature = "fault-hooks")]
fn fault_service(
    api: &Arc<Api>,
) -> Option<dynamo_proto::fault::fault_server::FaultServer<crate::api::faults::FaultService>> {
    let service = crate::api::faults::FaultService::new(Arc::clone(api));
    api.faults
        .is_enabled()
        .then(|| dynamo_proto::fault::fault_server::FaultServer::new(service))
}

#[cfg(not(feature = "fault-hooks"))]
fn fault_service(_api: &Arc<Api>) -> Option<AdminServer<AdminService>> {
    None
}

/// Returns a server builder with the keepalive settings and limits that all gRPC ports share.
fn server() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(CLIENT_KEEPALIVE_TIMEOUT))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
}

fn write_atomically(path: &Path, text: &str) -> anyhow::Result<()> {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, text)
        .and_then(|()| std::fs::rename(&temporary, path))
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{TaskFailure, config::ListenConfig};

    #[tokio::test]
    async fn node_stops_running_when_an_essential_task_panics() {
        let (dir, any_port) = (
            tempfile::tempdir().unwrap(),
            SocketAddr::from(([127, 0, 0, 1], 0)),
        );
        let config = Config {
            data_dir: dir.path().to_owned(),
            listen: ListenConfig {
                client: any_port,
                peer: any_port,
                admin: any_port,
                http: any_port,
            },
            ..Config::default()
        };
        let node = start_on(Machine, config).await.unwrap();
        node.tasks.spawn_loop("faulty", async { panic!("bug") });
        let running = node.run_until(std::future::pending());
        let error = dynamo_test_support::within_deadline("the node exits", running)
            .await
            .unwrap_err();
        assert!(
            error.is::<TaskFailure>() && error.to_string().contains("faulty"),
            "{error}"
        );
    }
}
