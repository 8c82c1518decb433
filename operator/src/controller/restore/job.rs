//! Builds the Job that restores a backup into a new cluster. No I/O.

use k8s_openapi::api::batch::v1::Job;
use kube::{Resource as _, ResourceExt as _};

use crate::{
    controller::{
        jobs::{
            pods::{Invocation, pod},
            spec::job,
        },
        names,
    },
    crd::DynamoCluster,
};

/// Job annotation with the value of `spec.restore.from` that the Job was created for.
pub(super) const FROM_ANNOTATION: &str = "dynamo.rs/restore-from";
/// Index of the backup location in the container's arguments.
const LOCATION_ARGUMENT: usize = 3;

/// Builds the Job that restores a backup into a new cluster.
///
/// The Job retries with exponential backoff until it succeeds, and each attempt resumes the previous one. It
/// has no TTL, because its completion is the record that the restore has finished.
///
/// # Errors
/// Returns a user-facing message if the `podTemplate` is invalid.
pub(super) fn restore(
    cluster: &DynamoCluster,
    invocation: &Invocation<'_>,
    image: &str,
) -> Result<Job, String> {
    let name = cluster.name_any();
    let mut template = pod(cluster, invocation, image)?;
    if let Some(pod) = &mut template.spec {
        pod.restart_policy = Some("OnFailure".into());
    }
    let mut job = job(
        names::restore_job(&name),
        cluster.controller_owner_ref(&()),
        names::backup_labels(&name),
        template,
    );
    job.metadata.namespace = cluster.namespace();
    if let Some(spec) = &mut job.spec {
        spec.backoff_limit = Some(i32::MAX);
    }
    Ok(job)
}

/// Returns the backup location that a Job's `dynamoctl` writes to or restores from.
pub(super) fn location(job: &Job) -> Option<&String> {
    let pod = job.spec.as_ref()?.template.spec.as_ref()?;
    pod.containers.first()?.args.as_ref()?.get(LOCATION_ARGUMENT)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn restore_job_retries_until_success() {
        let invocation = Invocation {
            subcommand: "restore",
            location: "s3://acme/demo/latest",
            credentials: None,
            identity: None,
            options: Vec::new(),
            pod_template: None,
        };
        let cluster = json!({"apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster", "metadata": {"name": "demo"}, "spec": {}});
        let job = restore(
            &serde_json::from_value(cluster).unwrap(),
            &invocation,
            "dynamoctl:1",
        )
        .unwrap();
        let job = serde_json::to_value(job).unwrap();
        assert_eq!(job["metadata"]["name"], "demo-restore");
        assert_eq!(job["spec"]["backoffLimit"], i32::MAX);
        assert_eq!(job["spec"]["template"]["spec"]["restartPolicy"], "OnFailure");
        assert_eq!(job["spec"]["ttlSecondsAfterFinished"], Value::Null);
    }
}
