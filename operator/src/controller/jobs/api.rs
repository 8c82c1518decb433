//! Creates and deletes Jobs and their ServiceAccount, and reads their events and logs.

use std::time::Duration;

use k8s_openapi::api::{
    batch::v1::Job,
    core::v1::{Pod, ServiceAccount},
};
use kube::{
    Api, Client, ResourceExt as _,
    api::{DeleteParams, LogParams, PostParams, Preconditions},
};

use super::{outcome, pods, spec};
use crate::{
    controller::{
        k8s::{is_permanent_rejection, list_events, name_conflict_message, owner_of, pod_creation_error},
        model::objects::controller_uid,
        names,
    },
    crd::DynamoCluster,
};

/// Limits for reading the tail of a pod's log. The final result of `dynamoctl` is a single line.
const LOG_LINES: i64 = 5;

const LOG_BYTES: i64 = 64 << 10;

/// Time limit for the log of a running pod, which its kubelet serves.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Explains why a Job has no pod, based on the Job's events.
pub async fn missing_pod_reason(client: &Client, job: &Job) -> String {
    let (namespace, uid) = (job.namespace().unwrap_or_default(), job.uid().unwrap_or_default());
    let events = list_events(client, &namespace, &uid).await;
    match pod_creation_error(events.iter().flatten()) {
        Some(reason) => format!("Kubernetes cannot create its pod: {reason}"),
        None => "Kubernetes has not created its pod yet".into(),
    }
}

/// Returns the container's final output: `termination_message` if it is not empty, otherwise the tail
/// of the pod's log.
///
/// Kubernetes records a termination message only for failed containers. Returns an empty string if the pod is
/// gone or the operator may not read its log.
pub async fn final_output(
    client: &Client,
    namespace: &str,
    pod: Option<&str>,
    termination_message: &str,
) -> Result<String, kube::Error> {
    let Some(pod) = pod.filter(|_| termination_message.is_empty()) else {
        return Ok(termination_message.to_owned());
    };
    match log_tail(client, namespace, pod).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(String::new()),
        Err(error) if is_permanent_rejection(&error) => {
            tracing::warn!(pod, namespace, %error, "the API server refused access to the backup pod's log, so the status lacks the backup's details; allow the operator to get pods/log");
            Ok(String::new())
        }
        log => log,
    }
}

async fn log_tail(client: &Client, namespace: &str, pod: &str) -> Result<String, kube::Error> {
    let params = LogParams {
        container: Some(pods::CONTAINER.into()),
        tail_lines: Some(LOG_LINES),
        limit_bytes: Some(LOG_BYTES),
        ..LogParams::default()
    };
    Api::<Pod>::namespaced(client.clone(), namespace)
        .logs(pod, &params)
        .await
}

/// Returns the progress that a running Job's pod has logged, as a suffix for a message. The suffix is empty if
/// there is none, or if the log is not available promptly.
pub async fn progress_suffix(client: &Client, namespace: &str, pod: &str) -> String {
    let log = tokio::time::timeout(PROGRESS_TIMEOUT, log_tail(client, namespace, pod)).await;
    let progress = log.ok().and_then(|log| outcome::progress(&log.ok()?));
    progress.map_or_else(String::new, |progress| format!(" ({progress})"))
}

/// Creates a Job unless it already exists. Returns an error message if the name is taken by a Job with a
/// different owner. `owner_kind` is the owner's kind, for that message.
pub async fn create_job(client: &Client, job: &Job, owner_kind: &str) -> Result<Option<String>, kube::Error> {
    let (name, namespace) = (job.name_any(), job.namespace().unwrap_or_default());
    let api = Api::<Job>::namespaced(client.clone(), &namespace);
    let params = PostParams {
        field_manager: Some(names::FIELD_MANAGER.into()),
        ..PostParams::default()
    };
    match api.create(&params, job).await {
        Ok(_) => tracing::info!(kind = "Job", name, namespace, "created an object"),
        Err(kube::Error::Api(status)) if status.is_already_exists() => {
            let live = api.get_opt(&name).await?;
            let other = live.filter(|live| controller_uid(live) != controller_uid(job));
            return Ok(other.map(|other| {
                let reason = name_conflict_message(owner_of(&other).as_deref(), owner_kind);
                format!("cannot write Job {name}: {reason}")
            }));
        }
        Err(error) => return Err(error),
    }
    Ok(None)
}

/// Deletes the object with this name and UID, and its dependents.
pub async fn delete<K>(api: &Api<K>, name: &str, uid: Option<String>) -> Result<(), kube::Error>
where
    K: Clone + serde::de::DeserializeOwned + std::fmt::Debug,
{
    tracing::info!(name, "deleting an object of a backup or restore");
    let params = DeleteParams::background().preconditions(Preconditions {
        uid,
        resource_version: None,
    });
    match api.delete(name, &params).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        deleted => deleted.map(drop),
    }
}

/// Removes a pod without waiting for its kubelet.
pub async fn force_delete(api: &Api<Pod>, pod: &Pod) -> Result<(), kube::Error> {
    tracing::warn!(
        pod = pod.name_any(),
        "removing a pod that its Kubernetes node does not terminate"
    );
    let params = DeleteParams::default()
        .grace_period(0)
        .preconditions(Preconditions {
            uid: pod.uid(),
            resource_version: None,
        });
    match api.delete(&pod.name_any(), &params).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        deleted => deleted.map(drop),
    }
}

/// Returns the backup ServiceAccount, and creates it if necessary. The user may have created it to attach a
/// cloud workload identity.
pub async fn ensure_service_account(
    client: &Client,
    cluster: &DynamoCluster,
) -> Result<ServiceAccount, kube::Error> {
    let account = spec::account(cluster);
    let api = Api::<ServiceAccount>::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    if let Some(live) = api.get_opt(&account.name_any()).await? {
        return Ok(live);
    }
    match api.create(&PostParams::default(), &account).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => api.get(&account.name_any()).await,
        created => created,
    }
}

/// Returns true if the cluster's backup ServiceAccount exists, which indicates that a backup or restore is
/// configured. A cluster with TLS must then grant that account admin rights.
///
/// # Errors
/// Fails if the API request fails.
pub async fn has_service_account(client: &Client, cluster: &DynamoCluster) -> Result<bool, kube::Error> {
    let api = Api::<ServiceAccount>::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    let account = api.get_opt(&names::backup_account(&cluster.name_any())).await?;
    Ok(account.is_some())
}
