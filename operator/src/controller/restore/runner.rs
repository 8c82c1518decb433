//! Starts, replaces and stops the restore Job.

use k8s_openapi::api::{batch::v1::Job, core::v1::Pod};
use kube::{Api, Client, ResourceExt as _, api::ListParams};

use super::{identity, job, result::not_restored};
use crate::{
    controller::{
        jobs::{
            api::{
                create_job, delete, ensure_service_account, final_output, missing_pod_reason, progress_suffix,
            },
            credentials, outcome,
            pods::CONTAINER,
        },
        k8s::can_manage,
        model::objects::{ContainerStatus, container_status, controller_uid},
        names,
    },
    crd::{DynamoCluster, conditions::ConditionUpdate},
};

/// The remedy for a restore that cannot finish.
pub(super) const SKIP_RESTORE_HINT: &str = "To admit clients without the restore, remove spec.restore";
/// Condition reason: `spec.restore` was removed before the restore finished.
pub(super) const CANCELLING: &str = "Cancelling";
pub(super) const WAITING_FOR_MEMBERS: &str = "WaitingForMembers";

/// A cluster's restore Job, as read in one pass.
pub(super) struct Runner<'a> {
    client: &'a Client,
    source: &'a DynamoCluster,
    namespace: String,
    name: String,
    /// The Job, unless it belongs to another owner.
    job: Option<Job>,
    /// The pods of the Job and of its predecessors.
    pods: Vec<Pod>,
}

impl<'a> Runner<'a> {
    pub(super) async fn read(client: &'a Client, source: &'a DynamoCluster) -> Result<Self, kube::Error> {
        let (cluster, namespace) = (source.name_any(), source.namespace().unwrap_or_default());
        let (name, labels) = (names::restore_job(&cluster), names::backup_labels(&cluster));
        let job = Api::<Job>::namespaced(client.clone(), &namespace)
            .get_opt(&name)
            .await?;
        let selector = format!(
            "{},batch.kubernetes.io/job-name={name}",
            names::selector_text(&labels)
        );
        let pods = Api::<Pod>::namespaced(client.clone(), &namespace);
        Ok(Self {
            pods: pods.list(&ListParams::default().labels(&selector)).await?.items,
            job: job.filter(|job| can_manage(job, &source.uid().unwrap_or_default(), &labels)),
            client,
            source,
            namespace,
            name,
        })
    }

    /// Returns the Job's newest pod.
    fn pod(&self) -> Option<&Pod> {
        let uid = self.job.as_ref()?.metadata.uid.as_deref();
        let pods = self.pods.iter().filter(|pod| controller_uid(*pod) == uid);
        pods.max_by_key(|pod| &pod.metadata.creation_timestamp)
    }

    /// Returns the output of the last failed attempt, or an empty string.
    pub(super) fn last_error(&self) -> String {
        self.pod().map_or_default(outcome::termination_message)
    }

    /// Returns the end of the last attempt's log, or `None` while that attempt is running.
    pub(super) async fn final_log(&self) -> Result<Option<String>, kube::Error> {
        let pod = self.pod();
        if pod.is_some_and(|pod| container_status(pod, CONTAINER) == ContainerStatus::Running) {
            return Ok(None);
        }
        let name = pod.and_then(|pod| pod.metadata.name.as_deref());
        final_output(self.client, &self.namespace, name, "")
            .await
            .map(Some)
    }

    /// Deletes the Job and its pods. Returns the reason for waiting, or `None` once no pod can run
    /// `dynamoctl` again.
    pub(super) async fn stop(&self) -> Result<Option<String>, kube::Error> {
        let mut cause = None;
        if let Some(job) = &self.job {
            let jobs = Api::<Job>::namespaced(self.client.clone(), &self.namespace);
            delete(&jobs, &self.name, job.uid()).await?;
            cause = Some(format!("the previous Job {} is being deleted", self.name));
        }
        for pod in &self.pods {
            // The garbage collector misses a pod that was restored without its owner reference.
            if pod.metadata.deletion_timestamp.is_none() {
                let pods = Api::<Pod>::namespaced(self.client.clone(), &self.namespace);
                delete(&pods, &pod.name_any(), pod.uid()).await?;
            }
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            if !matches!(phase, Some("Succeeded" | "Failed")) {
                cause = Some(format!("pod {} is terminating", pod.name_any()));
            }
        }
        Ok(cause)
    }

    /// Returns true if the Job's pod runs, and has not failed so far.
    pub(super) fn is_running(&self) -> bool {
        let is_running =
            |pod: &Pod| outcome::pending_reason(pod).is_none() && pod.metadata.deletion_timestamp.is_none();
        self.pod().is_some_and(is_running) && self.last_error().is_empty()
    }

    /// Keeps the Job that the spec requires running, and returns the `Restored` condition. Creates no Job
    /// while there is a reason for a `delay`.
    pub(super) async fn run(&self, image: &str, delay: Option<&str>) -> Result<ConditionUpdate, kube::Error> {
        let (client, name, restore) = (self.client, &self.name, self.source.spec.restore.as_ref());
        let ([running, waiting, failed], activity, hint) = match restore {
            Some(restore) => (
                ["Restoring", WAITING_FOR_MEMBERS, "RestoreFailed"],
                format!("restoring {}", restore.from),
                SKIP_RESTORE_HINT,
            ),
            None => (
                [CANCELLING; 3],
                "cancelling the restore".to_owned(),
                "You can also run dynamoctl backup cancel-restore yourself",
            ),
        };
        let secret = restore.and_then(|restore| restore.credentials.as_deref());
        let credentials = credentials::read(client, &self.namespace, secret).await?;
        let account = ensure_service_account(client, self.source).await?;
        let wanted = match job::build(self.source, credentials.as_ref(), &account, image) {
            Ok(job) => job,
            Err(cause) => {
                return Ok(not_restored(
                    "PodTemplateRefused",
                    format!("spec.restore.{cause}. {hint}"),
                ));
            }
        };
        let hash = |job: &Job| job.annotations().get(names::DESIRED_HASH).cloned();
        let current = self.job.as_ref().filter(|job| hash(job) == hash(&wanted));
        let active = current.filter(|job| outcome::job_result(job).is_none());
        // Keep a finished Job during a delay, because its log may be needed for the result.
        let is_obsolete = active.is_none() && (current.is_none() || delay.is_none());
        // A restarted container of the previous Job would supersede the new Job's command.
        if is_obsolete && let Some(cause) = self.stop().await? {
            return Ok(not_restored(
                running,
                format!("waiting before {activity}: {cause}"),
            ));
        }
        if let (None, Some(cause)) = (active, delay) {
            return Ok(not_restored(
                waiting,
                format!("waiting before {activity}: {cause}"),
            ));
        }
        if let Some(restore) = restore
            && let Some(problem) = identity::find_problem(client, &self.namespace, restore).await?
        {
            return Ok(not_restored("IdentityMissing", problem));
        }
        let pending = match (active, self.pod()) {
            (None, _) => match create_job(client, &wanted, "DynamoCluster").await? {
                Some(conflict) => return Ok(not_restored("NameTaken", format!("{conflict}. {hint}"))),
                None => None,
            },
            (Some(job), None) => Some(missing_pod_reason(client, job).await),
            (Some(_), Some(pod)) => outcome::pending_reason(pod),
        };
        let error = outcome::failure_message(&self.last_error(), "");
        let progress = match self.pod().filter(|_| active.is_some() && self.is_running()) {
            Some(pod) => progress_suffix(client, &self.namespace, &pod.name_any()).await,
            None => String::new(),
        };
        Ok(match (error.as_str(), pending, delay) {
            ("", Some(cause), _) => not_restored(running, format!("Job {name} is not running: {cause}")),
            ("", None, Some(cause)) => {
                not_restored(running, format!("Job {name} is {activity}{progress}; {cause}"))
            }
            ("", None, None) => not_restored(running, format!("Job {name} is {activity}{progress}")),
            _ => not_restored(
                failed,
                format!("{activity} failed and is being retried: {error}. {hint}"),
            ),
        })
    }
}
