//! The controller for DynamoCluster objects.
//!
//! Each pass runs these stages: observe (I/O) -> record (I/O) -> validate -> topology -> preview (I/O) ->
//! build -> plan -> apply (I/O) -> status -> restore (I/O) -> pause (I/O). No progress is kept in memory
//! between passes, so the operator can be killed at any point.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
    time::{Duration, Instant},
};

use dynamo_core::types::digest_u64;
use kube::{
    Api, Resource as _, ResourceExt as _,
    runtime::{controller::Action, events::Event, reflector::ObjectRef},
};

use super::{
    apply, budget, build, certificates,
    context::Context,
    k8s::ObserveError,
    model::{
        cluster::ValidatedCluster,
        members,
        observed::{Observed, Preview},
        rings::Rings,
    },
    names, observe, pause, plan, restore,
    ring_change::NextRing,
    status,
    topology::Topology,
    validate,
};
use crate::{
    admin::Admin,
    crd::{
        DynamoCluster,
        conditions::{self, truncate},
    },
};

/// The error of a failed reconciliation pass, by stage.
#[derive(Debug, thiserror::Error)]
pub enum ReconcileError {
    /// Reading the DynamoCluster itself failed.
    #[error("cannot read the DynamoCluster: {0}")]
    Read(Box<kube::Error>),
    #[error(transparent)]
    Observe(#[from] ObserveError),
    #[error(transparent)]
    Build(#[from] build::BuildError),
    #[error(transparent)]
    Issue(#[from] certificates::issue::IssueError),
    #[error(transparent)]
    Apply(#[from] apply::ApplyError),
}

impl ReconcileError {
    /// Returns the name of the failed stage, for use as a metric label.
    pub fn step(&self) -> &'static str {
        match self {
            Self::Read(_) | Self::Observe(_) => "observe",
            Self::Build(_) | Self::Issue(_) => "build",
            Self::Apply(_) => "apply",
        }
    }
}

/// Delay before a cluster is reconciled again after a pass that completed an action. The constants below
/// apply while it is waiting for progress, while it matches its spec, and while it is stalled, paused or
/// stopped.
const AFTER_STEP: Duration = Duration::from_secs(1);
const WHILE_WAITING: Duration = Duration::from_secs(2);
const WHILE_STEADY: Duration = Duration::from_secs(10);
const WHILE_STALLED: Duration = Duration::from_secs(20);
/// Maximum backoff after failed passes, so that reconciliation resumes soon after the cause is fixed.
const WHILE_FAILING_MAX: Duration = Duration::from_secs(30);

/// Runs a full reconciliation pass, unless a recent pass found nothing to do and the cluster has not changed
/// since.
///
/// # Errors
/// See [`reconcile`].
pub async fn reconcile_if_changed<A: Admin>(
    cached: Arc<DynamoCluster>,
    context: Arc<Context<A>>,
) -> Result<Action, ReconcileError> {
    let k8s_nodes = context.k8s_nodes.version();
    if context
        .stable_clusters
        .is_unchanged(&cached, k8s_nodes, &context.admin)
        .await
    {
        return Ok(Action::requeue(WHILE_STEADY));
    }
    reconcile(cached, context).await
}

/// Runs one reconciliation pass for a cluster and records its metrics.
///
/// # Errors
/// Fails if the cluster cannot be read, an object or certificate cannot be built, or a write fails with a
/// transient error. Permanent rejections are reported in the status instead.
pub async fn reconcile<A: Admin>(
    cached: Arc<DynamoCluster>,
    context: Arc<Context<A>>,
) -> Result<Action, ReconcileError> {
    let started = Instant::now();
    let result = run_pass(&cached, &context).await;
    context
        .metrics
        .record_reconcile(started.elapsed(), result.as_ref().err().map(ReconcileError::step));
    // These errors end a pass before it exports the cluster's health, which the alerts depend on.
    if matches!(
        result,
        Err(ReconcileError::Read(_) | ReconcileError::Observe(_) | ReconcileError::Build(_))
    ) {
        let pods = Box::pin(observe::list_pods(&context.client, &cached)).await;
        let status = status::unchecked_status(&cached, pods.as_ref(), (context.now)());
        context.metrics.record_cluster(&cached, &status);
    }
    if result.is_ok() {
        let mut failures = context.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.remove(&ObjectRef::from_obj(&*cached));
    }
    result
}

/// Logs a failed pass and requeues the cluster with exponential backoff, capped at 30 seconds.
#[expect(
    clippy::needless_pass_by_value,
    reason = "Controller::run requires this signature"
)]
pub fn on_error<A: Admin>(
    cluster: Arc<DynamoCluster>,
    error: &ReconcileError,
    context: Arc<Context<A>>,
) -> Action {
    let mut failures = context.failures.lock().unwrap_or_else(PoisonError::into_inner);
    let count = failures.entry(ObjectRef::from_obj(&*cluster)).or_insert(0);
    *count = count.saturating_add(1);
    let delay = Duration::from_secs(1 << (*count).min(5)).min(WHILE_FAILING_MAX);
    tracing::warn!(
        cluster = cluster.name_any(),
        namespace = cluster.namespace(),
        step = error.step(),
        %error,
        retry_after_s = delay.as_secs(),
        "reconciliation failed"
    );
    Action::requeue(delay)
}

/// Reconciles a DynamoCluster once: observes and validates it, plans and applies changes, and updates its
/// status. Returns when to reconcile it again.
async fn run_pass<A: Admin>(cached: &DynamoCluster, context: &Context<A>) -> Result<Action, ReconcileError> {
    let (events, k8s_nodes) = (
        context.stable_clusters.events(cached),
        context.k8s_nodes.version(),
    );
    // The cache can be minutes stale, so decisions are based only on the live object.
    let Some(source) = read_live(cached, context).await? else {
        return Ok(Action::await_change());
    };
    let client = &context.client;
    let mut observed = observe::observe(context, &source).await?;
    // A user can delete a StatefulSet at any time, also while the cluster is paused or invalid.
    let mut restart_errors = Box::pin(apply::record_restart_requests(client, &source, &mut observed)).await;
    let admin = &context.admin.with_credentials(observed.credentials.clone());
    let cluster = match validate::validate(&source, &observed, &context.defaults) {
        Ok(cluster) => cluster,
        Err(error) => {
            return Box::pin(report_invalid(
                context,
                &source,
                &observed,
                &error,
                restart_errors,
            ))
            .await;
        }
    };
    let source = status::without_copied_status(source, &cluster);
    let topology = Topology::new(&cluster, &observed);
    let preview = preview(admin, &cluster, &topology).await;
    let budget = budget::budget(&cluster, &observed, &topology.members, topology.ring.as_deref());
    let objects = build::build(&cluster, &budget)?;
    let (renewal, issue_error) = match certificates::renewal::plan_renewal(&cluster, &observed).transpose() {
        Ok(renewal) => (renewal, None),
        Err(error) => (None, Some(error)),
    };
    let mut desired = build::Desired {
        renewal: renewal.clone(),
        ..objects
    };
    let plan = plan::plan(&cluster, &desired, &observed, &source, topology, preview.as_ref());
    if let Some(member) = &plan.exempt {
        let budget = budget::one_member(&observed, &cluster.rings).exempt_only(member);
        desired.pdb = build::pdb(&cluster.namespace, &cluster.owner, &budget)?;
    }
    let inputs = apply::ApplyInputs {
        source: &source,
        cluster: &cluster,
        observed: &observed,
        plan: &plan,
    };
    let apply::Outcome {
        done,
        mut errors,
        rejected_expansions,
    } = apply::apply(client, admin, inputs, desired).await;
    errors.append(&mut restart_errors);
    let preview = preview.as_ref().and_then(|result| result.as_ref().ok());
    let mut status = status::status(&source, &cluster, &plan, preview, &errors, (context.now)());
    context.metrics.record_data_risks(
        [&cluster.namespace, &cluster.name],
        cluster.deleted_pvc_members.len(),
        members::worst_availability(&plan.members).map_or(0, |availability| availability.stuck),
    );
    let blocked = status::add_disk_space_status(
        &source,
        &plan.volumes,
        !plan.state.writes_objects(),
        &rejected_expansions,
        observed.at,
        &mut status,
    );
    context
        .metrics
        .record_blocked_expansions([&cluster.namespace, &cluster.name], &blocked);
    status::add_security_status(&source, &cluster, &observed, renewal.as_ref(), &mut status);
    status::add_regions_status(&source, &cluster, &observed, &plan.members, &mut status);
    let is_restore_running = restore::advance(context, inputs, &mut status).await;
    Box::pin(pause::report_deferred_changes(
        client,
        &context.defaults,
        &source,
        &observed,
        renewal.as_ref(),
        &mut status,
    ))
    .await?;
    if !is_restore_running {
        status::enforce_deadline(&source, &plan.deadline, &mut status, observed.at);
    }
    let cluster_events = status::events(&source, &status, &done);
    context.metrics.record_cluster(&source, &status);
    apply::patch_status(client, &source, &status).await?;
    publish(context, &source, cluster_events).await;
    if let Some(error) = issue_error {
        return Err(error.into());
    }
    // Errors that need manual intervention are only reported in the status, so that they do not delay other
    // work. Transient errors fail the pass, which is retried with backoff.
    let mut transient_errors = errors.into_iter().filter(|error| error.stall_reason().is_none());
    match transient_errors.next() {
        Some(error) => Err(error.into()),
        None if !done.is_empty() => Ok(Action::requeue(AFTER_STEP)),
        None => Ok(Action::requeue(match plan.state {
            // The disruption budget must follow the members' health.
            plan::ReconcileState::Steady if !plan.is_healthy => WHILE_WAITING,
            plan::ReconcileState::Progressing(..) => WHILE_WAITING,
            plan::ReconcileState::Steady => {
                if conditions::is_true(&status.conditions, conditions::READY) {
                    context
                        .stable_clusters
                        .stable(&source, &observed, k8s_nodes, events);
                }
                WHILE_STEADY
            }
            plan::ReconcileState::Stalled(..)
            | plan::ReconcileState::Paused
            | plan::ReconcileState::Stopped => WHILE_STALLED,
        })),
    }
}

/// Ends the pass of a cluster that failed validation. `restart_errors` are the errors of the pass so far.
async fn report_invalid<A: Admin>(
    context: &Context<A>,
    source: &DynamoCluster,
    observed: &Observed,
    error: &validate::ValidateError,
    mut restart_errors: Vec<apply::ApplyError>,
) -> Result<Action, ReconcileError> {
    let budget_result = Box::pin(write_budget_of_invalid(context, source, observed)).await;
    let mut status = status::invalid(source, observed, error, (context.now)());
    let volumes = plan::auto_expand::plan_for_invalid(&source.spec.storage, observed);
    let blocked =
        status::add_disk_space_status(source, &volumes, true, &BTreeMap::new(), observed.at, &mut status);
    context.metrics.record_blocked_expansions(
        [&source.namespace().unwrap_or_default(), &source.name_any()],
        &blocked,
    );
    context.metrics.record_cluster(source, &status);
    apply::patch_status(&context.client, source, &status).await?;
    publish(context, source, status::events(source, &status, &[])).await;
    budget_result?;
    match restart_errors.pop() {
        Some(error) => Err(error.into()),
        None => Ok(Action::requeue(WHILE_STALLED)),
    }
}

/// Updates the disruption budget of a cluster that failed validation, if the cluster has pods.
async fn write_budget_of_invalid<A: Admin>(
    context: &Context<A>,
    source: &DynamoCluster,
    observed: &Observed,
) -> Result<(), ReconcileError> {
    if observed.pods.is_empty() {
        return Ok(());
    }
    let rings = names::cluster_id_of(source).map_or_else(Rings::default, |id| Rings::of(observed, id));
    let namespace = source.namespace().unwrap_or_default();
    let owner = source.controller_owner_ref(&()).unwrap_or_default();
    let pdb = build::pdb(&namespace, &owner, &budget::one_member(observed, &rings))?;
    Ok(apply::write_budget(&context.client, &namespace, &owner, pdb).await?)
}

/// Requests a preview of the desired ring change from a node. Returns `None` if no change is ready to be
/// proposed, or if the cluster is paused, stopping or not yet initialized.
async fn preview<A: Admin>(
    admin: &A,
    cluster: &ValidatedCluster,
    topology: &Topology<'_>,
) -> Option<Result<Preview, String>> {
    if cluster.spec.paused || cluster.should_stop || !cluster.initialized {
        return None;
    }
    match &topology.change {
        NextRing::Propose(target) => {
            Some(observe::preview(admin, &plan::proposers(&topology.members), target).await)
        }
        _ => None,
    }
}

/// Reads the DynamoCluster from the API server, bypassing the cache. Returns `None` if the object is gone, is
/// being deleted, or was replaced by another object with the same name.
async fn read_live<A: Admin>(
    cached: &DynamoCluster,
    context: &Context<A>,
) -> Result<Option<DynamoCluster>, ReconcileError> {
    let api =
        Api::<DynamoCluster>::namespaced(context.client.clone(), &cached.namespace().unwrap_or_default());
    let live = api.get_opt(&cached.name_any()).await;
    let live = live.map_err(|error| ReconcileError::Read(Box::new(error)))?;
    Ok(live.filter(|live| live.uid() == cached.uid() && live.metadata.deletion_timestamp.is_none()))
}

/// Logs and publishes Kubernetes events. Publishing is best effort: a failure is logged and not retried.
async fn publish<A: Admin>(
    context: &Context<A>,
    source: &DynamoCluster,
    cluster_events: Vec<status::ClusterEvent>,
) {
    for cluster_event in cluster_events {
        tracing::info!(
            cluster = source.name_any(),
            namespace = source.namespace(),
            reason = cluster_event.reason,
            message = cluster_event.message,
            "event"
        );
        let event = Event {
            type_: cluster_event.type_,
            reason: cluster_event.reason,
            // Events that differ only in their note are merged and keep the first note, so one member's event
            // would hide those of other members. Hashing the note into the action keeps the events distinct.
            action: format!("Reconcile-{:016x}", digest_u64(cluster_event.message.as_bytes())),
            note: Some(truncate(cluster_event.message, 1000)),
            secondary: None,
        };
        if let Err(error) = context.recorder.publish(&event, &source.object_ref(&())).await {
            tracing::warn!(%error, "failed to publish a Kubernetes event");
        }
    }
}
