//! The operator process: waits for the CRD, acquires leadership, runs the controllers and shuts down
//! gracefully.

mod settings;

use std::{
    fmt::Debug,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt as _, Stream, StreamExt as _};
use jiff::Timestamp;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Service, ServiceAccount},
        policy::v1::PodDisruptionBudget,
    },
};
use kube::{
    Api, Client, Resource, ResourceExt as _,
    api::ListParams,
    runtime::{
        Controller, Predicate as _, PredicateConfig, WatchStreamExt as _,
        controller::{Action, Config},
        events::{Recorder, Reporter},
        predicates,
        reflector::{self, ObjectRef, Store},
        utils::Backoff,
        watcher,
    },
};
use kube_lease_manager::{LeaseManager, LeaseManagerBuilder};
use rustix::net::sockopt::set_ipv6_v6only;
use serde::de::DeserializeOwned;
use tokio::{
    net::{TcpListener, TcpSocket},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

pub use self::settings::{Settings, UNSET_IF_EMPTY};
use crate::{
    admin::{Admin, GrpcAdmin},
    controller::{
        Context, backup, buckets,
        cache::{k8s_nodes::K8sNodes, stable_clusters::StableClusters, token_keys::TokenKeys},
        model::cluster::Defaults,
        names,
        reconcile::{on_error, reconcile_if_changed},
    },
    crd::DynamoCluster,
    telemetry::{self, Metrics, Readiness},
};

/// Maximum number of clusters reconciled concurrently.
const RECONCILE_CONCURRENCY: u16 = 16;
/// Watch events within this window are coalesced into one reconcile pass.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Listen backlog of the HTTP port.
const BACKLOG: u32 = 128;
/// Polling interval while waiting for the CRD.
const CRD_POLL: Duration = Duration::from_secs(2);
/// The pause after a failed watch of a cluster or its resources.
const WATCH_RETRY: Duration = Duration::from_secs(2);

/// A constant backoff of [`WATCH_RETRY`].
///
/// Each error of any watch pauses all watches of a controller (`Controller::run` in kube-runtime 5.0.0). With
/// the default backoff of up to a minute, eight watches need several minutes to recover from an API server
/// outage.
struct WatchRetry;

impl Iterator for WatchRetry {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        Some(WATCH_RETRY)
    }
}

impl Backoff for WatchRetry {
    fn reset(&mut self) {}
}

/// Runs the operator until `shutdown` completes.
///
/// # Errors
/// Fails if the operator cannot start, an essential task ends, or the operator loses the lease. In the last
/// case another operator may already be active.
pub async fn run(
    settings: Settings,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let metrics = Metrics::new()?;
    let readiness = Readiness::not_ready("starting");
    let listener = listen(settings.http_listen).await?;
    tracing::info!(http = %listener.local_addr()?, release = env!("CARGO_PKG_VERSION"), "listening");
    let http = telemetry::serve(listener, metrics.clone(), readiness.clone(), stop.clone());
    let http = tokio::spawn(supervise("the HTTP server", stop.clone(), http));
    let signal = stop.clone();
    tokio::spawn(async move {
        shutdown.await;
        signal.cancel();
    });
    let client = client().await?;
    let scope = settings.scopes().pop_first().flatten();
    let result = stop
        .run_until_cancelled(wait_for_crd(&client, scope, &readiness))
        .await;
    let result = match result {
        None => Ok(()),
        Some(()) if settings.leader_election => run_as_leader(&client, &settings, &metrics, &stop).await,
        Some(()) => {
            metrics.set_leader(true);
            run_controllers(&client, &settings, &metrics, stop.clone()).await
        }
    };
    stop.cancel();
    http.await???;
    result
}

/// Runs an essential task, which must not end before `stop` is cancelled. If it ends earlier or panics,
/// cancels `stop` so that the operator exits instead of looking healthy.
async fn supervise<T>(
    name: &str,
    stop: CancellationToken,
    task: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let _stop_on_exit = stop.drop_guard_ref();
    let output = task.await;
    anyhow::ensure!(stop.is_cancelled(), "{name} ended unexpectedly");
    Ok(output)
}

/// Binds the HTTP listener. For `[::]`, listens on both IPv4 and IPv6 regardless of `net.ipv6.bindv6only`,
/// and falls back to IPv4 if the system has no IPv6.
async fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    if address.ip() != Ipv6Addr::UNSPECIFIED {
        return TcpListener::bind(address).await;
    }
    let bind_dual_stack = || {
        let socket = TcpSocket::new_v6()?;
        socket.set_reuseaddr(true)?;
        set_ipv6_v6only(&socket, false)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    match bind_dual_stack() {
        Ok(listener) => Ok(listener),
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await,
    }
}

/// Creates a Kubernetes client without kube's default retries (`Config::default_retry`), which would retry
/// for minutes an eviction that a disruption budget blocks. The next reconcile pass retries with fresher
/// state instead.
async fn client() -> kube::Result<Client> {
    let mut config = kube::Config::infer().await.map_err(kube::Error::InferConfig)?;
    config.default_retry = false;
    Client::try_from(config)
}

/// Waits until DynamoClusters can be listed, reporting the cause in the log and on `/readyz`. Crashing would
/// hide the cause.
async fn wait_for_crd(client: &Client, scope: Option<&str>, readiness: &Readiness) {
    let mut logged = false;
    loop {
        let api = api::<DynamoCluster>(client, scope);
        let Err(error) = api.list(&ListParams::default().limit(1)).await else {
            break;
        };
        // Not `is_not_found()`: for an unknown API group the server returns plain text without a reason.
        let missing = matches!(&error, kube::Error::Api(status) if status.code == 404);
        let reason = if missing {
            "WaitingForCRD: install crds/dynamoclusters.yaml, or the chart with crds.install=true".to_owned()
        } else {
            format!("cannot list DynamoClusters: {error}")
        };
        if !logged {
            tracing::warn!(reason, "waiting");
            logged = true;
        }
        readiness.set(Some(&reason));
        tokio::time::sleep(CRD_POLL).await;
    }
    // A standby also reports ready, because it takes over within the lease duration.
    readiness.set(None);
}

async fn run_as_leader(
    client: &Client,
    settings: &Settings,
    metrics: &Metrics,
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    let manager = lease_manager(client, settings).await?;
    let (mut is_leader, task) = manager.watch().await;
    metrics.set_leader(false);
    tracing::info!(lease = settings.lease_name, "waiting for the lease");
    let acquired = stop
        .run_until_cancelled(is_leader.wait_for(|is_leader| *is_leader))
        .await
        .map(|is_leader| is_leader.is_ok());
    let result = match acquired {
        None => Ok(()),
        Some(false) => Err(anyhow::anyhow!("the lease manager stopped")),
        Some(true) => {
            tracing::info!(lease = settings.lease_name, "leading");
            metrics.set_leader(true);
            let work = stop.child_token();
            let mut run_controllers =
                std::pin::pin!(run_controllers(client, settings, metrics, work.clone()));
            tokio::select! {
                result = &mut run_controllers => result,
                _ = is_leader.wait_for(|is_leader| !*is_leader) => {
                    work.cancel();
                    run_controllers.await?;
                    Err(anyhow::anyhow!("lost the lease; exiting because another operator may be active"))
                }
            }
        }
    };
    metrics.set_leader(false);
    drop(is_leader);
    release(task).await;
    result
}

async fn lease_manager(client: &Client, settings: &Settings) -> anyhow::Result<LeaseManager> {
    let identity = settings
        .identity
        .clone()
        .unwrap_or_else(|| format!("dynamo-operator-{}", uuid::Uuid::new_v4()));
    let namespace = settings
        .lease_namespace
        .clone()
        .unwrap_or_else(|| client.default_namespace().into());
    let manager = LeaseManagerBuilder::new(client.clone(), &settings.lease_name)
        .with_namespace(namespace)
        .with_identity(identity)
        .with_duration(settings.lease_duration_s)
        // The grace period is also the tolerated clock skew.
        .with_grace(settings.lease_duration_s / 3)
        .build()
        .await?;
    Ok(manager)
}

/// Waits for the lease to be released, so that the next operator can take over immediately.
async fn release(task: JoinHandle<kube_lease_manager::Result<LeaseManager>>) {
    match tokio::time::timeout(Duration::from_secs(5), task).await {
        Ok(Ok(Ok(_))) => tracing::info!("released the lease"),
        Ok(Ok(Err(error))) => tracing::warn!(%error, "cannot release the lease"),
        Ok(Err(error)) => tracing::warn!(%error, "the lease manager failed"),
        Err(_) => tracing::warn!("timed out releasing the lease"),
    }
}

/// Runs all controllers, cluster-wide or once per watched namespace, until `stop` is cancelled. If a
/// controller ends earlier, stops the others and fails.
async fn run_controllers(
    client: &Client,
    settings: &Settings,
    metrics: &Metrics,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let reporter = Reporter {
        controller: "dynamo-operator".into(),
        instance: settings.identity.clone(),
    };
    let k8s_nodes = K8sNodes::default();
    let context = Arc::new(Context {
        client: client.clone(),
        admin: GrpcAdmin::default(),
        defaults: Defaults {
            image: settings.node_image.clone(),
            cluster_domain: dynamo_tls::dns::cluster_domain(),
        },
        dynamoctl_image: settings.dynamoctl_image.clone(),
        recorder: Recorder::new(client.clone(), reporter),
        metrics: metrics.clone(),
        k8s_nodes: k8s_nodes.clone(),
        tokens: TokenKeys::default(),
        now: Timestamp::now,
        failures: std::sync::Mutex::default(),
        stable_clusters: StableClusters::default(),
    });
    let controllers = settings.scopes().into_iter().map(|scope| {
        let clusters = run_cluster_controller(client, scope, context.clone(), stop.clone());
        let buckets = run_simple_controller(
            client,
            scope,
            context.clone(),
            stop.clone(),
            buckets::reconcile,
            buckets::on_error,
        );
        let backups = run_simple_controller(
            client,
            scope,
            context.clone(),
            stop.clone(),
            backup::reconcile,
            backup::on_error,
        );
        futures::future::join3(
            supervise("the DynamoCluster controller", stop.clone(), clusters),
            supervise("the DynamoBucket controller", stop.clone(), buckets),
            supervise("the DynamoBackup controller", stop.clone(), backups),
        )
    });
    let watch = stop.run_until_cancelled(k8s_nodes.watch(client));
    let watch = supervise("the watch of Kubernetes nodes", stop.clone(), watch);
    let (results, watch) = tokio::join!(futures::future::join_all(controllers), watch);
    tracing::info!("all controllers have stopped");
    watch?;
    results
        .into_iter()
        .try_for_each(|(clusters, buckets, backups)| clusters.and(buckets).and(backups))
}

/// Runs the DynamoCluster controller for one namespace, or for all if `scope` is `None`, until `stop` is
/// cancelled.
pub async fn run_cluster_controller<A: Admin>(
    client: &Client,
    scope: Option<&str>,
    context: Arc<Context<A>>,
    stop: CancellationToken,
) {
    let labels = format!("app.kubernetes.io/managed-by={}", names::FIELD_MANAGER);
    let managed_objects = || watcher::Config::default().labels(&labels);
    let config = Config::default()
        .concurrency(RECONCILE_CONCURRENCY)
        .debounce(DEBOUNCE);
    // Each pass writes the status, which must not trigger another pass.
    let changed = predicates::generation.combine(predicates::annotations);
    let (reader, writer) = reflector::store();
    let clusters = watcher(api::<DynamoCluster>(client, scope), watcher::Config::default())
        .reflect(writer)
        .applied_objects()
        .predicate_filter(changed, PredicateConfig::default());
    let passes = Controller::for_stream(clusters, reader.clone())
        .with_config(config)
        .trigger_backoff(WatchRetry)
        .watches(
            api::<StatefulSet>(client, scope),
            managed_objects(),
            cluster_mapper(&context),
        )
        .watches(
            api::<Service>(client, scope),
            managed_objects(),
            cluster_mapper(&context),
        )
        .watches(
            api::<ConfigMap>(client, scope),
            managed_objects(),
            cluster_mapper(&context),
        )
        .watches(
            api::<ServiceAccount>(client, scope),
            managed_objects(),
            cluster_mapper(&context),
        )
        .watches(
            api::<PodDisruptionBudget>(client, scope),
            managed_objects(),
            cluster_mapper(&context),
        )
        .watches(
            api::<Pod>(client, scope),
            managed_objects(),
            cluster_mapper(&context),
        )
        .watches(
            api::<PersistentVolumeClaim>(client, scope),
            managed_objects(),
            cluster_mapper(&context),
        )
        .graceful_shutdown_on(stop.clone().cancelled_owned())
        .run(reconcile_if_changed, on_error, context);
    drive_controller(passes, &reader, &stop).await;
}

/// Runs the controller for DynamoBuckets or DynamoBackups, without watching related objects.
///
/// Backup Jobs are not watched, because missing RBAC permission for Jobs would block all other work in the
/// controller. While the kind's CRD is not installed, the controller has no objects.
async fn run_simple_controller<K, A, F>(
    client: &Client,
    scope: Option<&str>,
    context: Arc<Context<A>>,
    stop: CancellationToken,
    reconcile: fn(Arc<K>, Arc<Context<A>>) -> F,
    on_error: fn(Arc<K>, &kube::Error, Arc<Context<A>>) -> Action,
) where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static,
    A: Admin,
    F: Future<Output = kube::Result<Action>> + Send + 'static,
{
    let (reader, writer) = reflector::store();
    let objects = watcher(api::<K>(client, scope), watcher::Config::default())
        .reflect(writer)
        .applied_objects()
        .predicate_filter(predicates::generation, PredicateConfig::default());
    let passes = Controller::for_stream(objects, reader.clone())
        .with_config(Config::default().concurrency(RECONCILE_CONCURRENCY))
        .graceful_shutdown_on(stop.clone().cancelled_owned())
        .run(reconcile, on_error, context);
    drive_controller(passes, &reader, &stop).await;
}

/// Runs a controller by polling its stream of reconciliation results, `passes`, until `stop` is cancelled and
/// the last pass has finished. `objects` is the controller's cache.
///
/// Returns immediately on `stop` if the controller has not completed its initial list, because its CRD is
/// missing or it has just started. Such a controller has no pass in progress, and its stream would never end
/// (`Runner::poll_next` in kube-runtime 5.0.0).
async fn drive_controller<K: Resource<DynamicType = ()> + Clone + 'static>(
    passes: impl Stream,
    objects: &Store<K>,
    stop: &CancellationToken,
) {
    let never_started = async {
        stop.cancelled().await;
        if objects.wait_until_ready().now_or_never().is_some() {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = passes.for_each(|_| std::future::ready(())) => {}
        () = never_started => {}
    }
}

fn api<K>(client: &Client, scope: Option<&str>) -> Api<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned,
{
    match scope {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    }
}

/// Returns a watch mapper from an object to the DynamoCluster in its labels, and invalidates that cluster's
/// cached state. The labels only trigger a reconcile; no decision depends on them.
fn cluster_mapper<K: Resource, A: Admin>(
    context: &Arc<Context<A>>,
) -> impl Fn(K) -> Option<ObjectRef<DynamoCluster>> + Send + Sync + 'static {
    let context = Arc::clone(context);
    move |object| {
        let name = object.labels().get("app.kubernetes.io/instance")?;
        let cluster = ObjectRef::new(name).within(&object.namespace()?);
        context.stable_clusters.on_watch_event(&cluster);
        Some(cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn early_end_or_panic_of_an_essential_task_stops_the_operator() {
        let stop = CancellationToken::new();
        let other = supervise("the other task", stop.clone(), stop.cancelled());
        let (other, ended) = tokio::join!(other, supervise("the task", stop.clone(), async {}));
        other.unwrap();
        assert_eq!(ended.unwrap_err().to_string(), "the task ended unexpectedly");

        let stop = CancellationToken::new();
        let task = tokio::spawn(supervise::<()>("the task", stop.clone(), async { panic!("bug") }));
        assert!(task.await.unwrap_err().is_panic() && stop.is_cancelled());
    }
}
