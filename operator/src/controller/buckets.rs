//! The controller for `DynamoBucket` objects.
//!
//! Creating or changing an object sets its bucket's policy and limits, as `dynamoctl bucket set` does. A
//! later manual change is kept, unless `spec.enforce` is set, and the object's status reports the drift.
//! Deleting an object changes neither the policy nor the data.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use dynamo_core::formats::FORMATS_MIN;
use dynamo_proto::admin::QuotaUsage;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, Resource as _, ResourceExt as _,
    api::{ListParams, Patch, PatchParams},
    runtime::controller::Action,
};
use serde_json::json;

use self::decision::{Decision, decide, has_limits, name_of};
use super::{
    context::Context,
    message::{NODES_TOO_OLD, UPGRADE_WITH_STOP},
    model::objects::PodInfo,
    names,
    observe::secrets::{credentials, read_tls_secrets},
};
use crate::{
    admin::{Admin, AdminError},
    crd::{
        DynamoCluster,
        bucket::{DynamoBucket, DynamoBucketStatus},
        conditions::{self, ConditionStatus, ConditionUpdate},
    },
};

mod decision;
mod quota;

/// Delay before a DynamoBucket is reconciled again after its policy has been applied.
const WHILE_STEADY: Duration = Duration::from_mins(1);
/// Delay before a DynamoBucket is reconciled again while its policy cannot be applied.
const WHILE_WAITING: Duration = Duration::from_secs(5);
/// Maximum number of nodes that one reconciliation pass tries in order to read and set a bucket's policy.
const TRIES: usize = 3;
/// Maximum number of members whose estimates of a bucket's size one reconciliation pass reads.
const USAGE_SAMPLES: usize = 9;

/// The result of synchronizing a bucket's policy.
enum Synced {
    /// The nodes have the policy, or a manual change of it. The usage is `None` without a storage quota.
    Decided(Decision, Option<QuotaUsage>),
    /// Nothing was changed, because the spec sets limits that the members may not enforce.
    NodesTooOld,
}

/// Runs one reconciliation pass for a `DynamoBucket`.
///
/// # Errors
/// Fails if a request to the API server fails. Errors from nodes are reported in the status instead.
pub async fn reconcile<A: Admin>(
    object: Arc<DynamoBucket>,
    context: Arc<Context<A>>,
) -> Result<Action, kube::Error> {
    let namespace = object.namespace().unwrap_or_default();
    let clusters = Api::<DynamoCluster>::namespaced(context.client.clone(), &namespace);
    let cluster = clusters.get_opt(&object.spec.cluster).await?;
    let cluster_id = cluster
        .as_ref()
        .and_then(names::cluster_id_of)
        .map(|id| id.to_string());
    let old = object.status.clone().unwrap_or_default();
    let written = old.observed_generation == object.metadata.generation && old.cluster_id == cluster_id;
    let not_applied = |reason, message: String| {
        let update = ConditionUpdate::new(conditions::READY, ConditionStatus::False, reason, message);
        (false, update, quota::unknown_condition(&old.conditions))
    };
    let (applied, update, within_quota) = match cluster.as_ref().filter(|_| cluster_id.is_some()) {
        None => {
            let message = format!(
                "DynamoCluster {:?} does not exist in this namespace or is not initialized yet",
                object.spec.cluster
            );
            not_applied("ClusterNotFound", message)
        }
        Some(cluster) => {
            match sync_policy(&object, &context, cluster, written && !object.spec.enforce).await? {
                Ok(Synced::Decided(decision, usage)) => (
                    true,
                    ready_condition(decision),
                    usage.as_ref().map(quota::condition),
                ),
                Ok(Synced::NodesTooOld) => {
                    let message = format!(
                        "cannot apply a policy with spec.limits: the members run below format generation \
                         {FORMATS_MIN}. {UPGRADE_WITH_STOP}"
                    );
                    not_applied(NODES_TOO_OLD, message)
                }
                Err(AdminError::Rejected { reason: cause, .. }) => not_applied("Refused", cause),
                Err(error) => not_applied("NoMember", error.to_string()),
            }
        }
    };
    let is_ready = update.truth == ConditionStatus::True;
    let now: Timestamp = (context.now)();
    let status = DynamoBucketStatus {
        observed_generation: if applied {
            object.metadata.generation
        } else {
            old.observed_generation
        },
        cluster_id: if applied {
            cluster_id
        } else {
            old.cluster_id.clone()
        },
        conditions: std::iter::once(update)
            .chain(within_quota)
            .map(|update| conditions::condition(&old.conditions, update, object.metadata.generation, now))
            .collect(),
    };
    if object.status.as_ref() != Some(&status) {
        let patch = json!({
            "apiVersion": DynamoBucket::api_version(&()),
            "kind": DynamoBucket::kind(&()),
            "metadata": {"resourceVersion": object.resource_version()},
            "status": status,
        });
        let params = PatchParams::apply(names::STATUS_FIELD_MANAGER).force();
        let api = Api::<DynamoBucket>::namespaced(context.client.clone(), &namespace);
        api.patch_status(&object.name_any(), &params, &Patch::Apply(&patch))
            .await?;
    }
    Ok(Action::requeue(if is_ready || written {
        WHILE_STEADY
    } else {
        WHILE_WAITING
    }))
}

/// Returns the Ready condition of a bucket whose policy the nodes have accepted.
fn ready_condition(decision: Decision) -> ConditionUpdate {
    let (truth, reason, message) = match decision {
        Decision::Drifted(fields) => (
            ConditionStatus::False,
            "PolicyDiffers",
            format!(
                "the bucket's policy was changed outside this object; fields that differ: {}. The change is \
                 kept until this object is updated. Set spec.enforce to true to have the operator revert it",
                fields.join(", ")
            ),
        ),
        Decision::UpToDate | Decision::Set(_) => (
            ConditionStatus::True,
            "Applied",
            "the bucket's policy matches the spec".into(),
        ),
    };
    ConditionUpdate::new(conditions::READY, truth, reason, message)
}

/// Reads the bucket's policy and sets it if necessary, through the first ready member that responds. If
/// `written` is true, this spec was applied before, and a differing policy is reported as drift instead of
/// overwritten. The outer error is from the API server, the inner error from the nodes.
async fn sync_policy<A: Admin>(
    object: &DynamoBucket,
    context: &Context<A>,
    cluster: &DynamoCluster,
    written: bool,
) -> Result<Result<Synced, AdminError>, kube::Error> {
    let labels = names::selector_text(&names::labels(&object.spec.cluster));
    let pods = Api::<Pod>::namespaced(context.client.clone(), &cluster.namespace().unwrap_or_default());
    let pods = pods.list(&ListParams::default().labels(&labels)).await?;
    let pods: BTreeMap<String, PodInfo> = pods.iter().map(|pod| (pod.name_any(), pod.into())).collect();
    let tls_secrets = read_tls_secrets(&context.client, cluster, &BTreeMap::new(), &pods).await;
    let tls_secrets = tls_secrets.map_err(|error| *error.source)?;
    let admin =
        context
            .admin
            .with_credentials(credentials(tls_secrets.as_ref(), &object.spec.cluster, &pods));
    let ready = pods.values().filter(|pod| pod.ready && !pod.deleting);
    let ready: Vec<IpAddr> = ready.filter_map(|pod| pod.ip).collect();
    let mut last = Err(AdminError::NoResponse {
        address: IpAddr::from([0, 0, 0, 0]),
        reason: "no member is ready".into(),
    });
    let mut failures = 0;
    for &address in &ready {
        last = match sync_policy_via(object, &admin, address, &ready, written)
            .await
            .transpose()
        {
            Some(result) => {
                failures += usize::from(result.is_err());
                result
            }
            None => Err(AdminError::NoResponse {
                address,
                reason: "the member cannot reach most of its peers".into(),
            }),
        };
        if failures == TRIES || matches!(last, Ok(_) | Err(AdminError::Rejected { .. })) {
            break;
        }
    }
    Ok(last)
}

/// Returns `None` if the member is isolated: its policy may be outdated, and a change would not reach the others.
async fn sync_policy_via<A: Admin>(
    object: &DynamoBucket,
    admin: &A,
    node: IpAddr,
    ready: &[IpAddr],
    written: bool,
) -> Result<Option<Synced>, AdminError> {
    // The format generation is cluster-wide, so one member's report covers the others.
    if has_limits(object) && admin.brief_status(node).await?.report.is_too_old() {
        return Ok(Some(Synced::NodesTooOld));
    }
    let list = admin.buckets(node).await?;
    if list.is_isolated {
        return Ok(None);
    }
    let decision = decide(object, &list, written);
    if let Decision::Set(request) = &decision {
        tracing::info!(
            bucket = name_of(object),
            cluster = object.spec.cluster,
            "setting the bucket policy"
        );
        admin.set_bucket(node, request.clone()).await?;
    }
    let name = name_of(object);
    let has_quota = match &decision {
        Decision::Set(request) => request.limits.as_ref(),
        Decision::UpToDate | Decision::Drifted(_) => None,
    }
    .or_else(|| list.limits.iter().find(|limits| limits.bucket == name))
    .is_some_and(|limits| limits.storage_bytes > 0);
    let usage = if has_quota {
        read_usage(admin, ready, &name).await
    } else {
        None
    };
    Ok(Some(Synced::Decided(decision, usage)))
}

/// Returns the highest quota usage that the sampled members report for `bucket`. Each member enforces the
/// quota by its own estimate.
async fn read_usage<A: Admin>(admin: &A, ready: &[IpAddr], bucket: &str) -> Option<QuotaUsage> {
    let mut reports = Vec::new();
    for &node in ready.iter().take(USAGE_SAMPLES) {
        if let Ok(list) = admin.buckets(node).await {
            reports.extend(list.usage.into_iter().find(|usage| usage.bucket == bucket));
        }
    }
    reports.into_iter().max_by_key(QuotaUsage::percent)
}

/// Logs a failed pass and requeues the object.
#[expect(
    clippy::needless_pass_by_value,
    reason = "Controller::run requires this signature"
)]
pub fn on_error<A: Admin>(object: Arc<DynamoBucket>, error: &kube::Error, _: Arc<Context<A>>) -> Action {
    tracing::warn!(bucket = object.name_any(), namespace = object.namespace(), %error, "reconciliation failed");
    Action::requeue(WHILE_WAITING)
}
