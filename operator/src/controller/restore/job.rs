//! Builds the Job that restores a backup into a new cluster, or cancels that restore. No I/O.

use k8s_openapi::api::{batch::v1::Job, core::v1::ServiceAccount};
use kube::{Resource as _, ResourceExt as _};
use serde_json::json;

use crate::{
    controller::{
        jobs::{
            credentials::Credentials,
            pods::{Invocation, pod},
            spec::job,
        },
        k8s::hash_of,
        names,
    },
    crd::DynamoCluster,
};

/// Number of container restarts, about five minutes of backoff, after which the Job fails and the operator
/// replaces it. Webhooks inject a workload identity only into new pods.
const RESTARTS_MAX: i32 = 6;

/// Builds the Job that restores the backup in `spec.restore`, or cancels the restore if that field is absent.
/// The Job's hash annotation covers `account`, so that a new workload identity takes effect at once.
///
/// # Errors
/// Returns a user-facing message if the `podTemplate` is invalid.
pub(super) fn build(
    cluster: &DynamoCluster,
    credentials: Option<&Credentials>,
    account: &ServiceAccount,
    image: &str,
) -> Result<Job, String> {
    let (name, restore) = (cluster.name_any(), cluster.spec.restore.as_ref());
    // The user's `podTemplate` is removed with `spec.restore`, so let a cancellation run where members run.
    let placement = json!({"spec": {"tolerations": cluster.spec.placement.tolerations}});
    let (subcommand, option, pod_template) = match restore {
        Some(restore) => ("restore", "--instead", restore.pod_template.as_ref()),
        None => ("cancel-restore", "--yes", Some(&placement)),
    };
    let invocation = Invocation {
        subcommand,
        location: restore.map(|restore| restore.from.as_str()),
        credentials,
        identity: restore.and_then(|restore| restore.identity_secret.as_ref()),
        options: vec![option.into()],
        pod_template,
    };
    let mut template = pod(cluster, &invocation, image)?;
    template.spec.get_or_insert_default().restart_policy = Some("OnFailure".into());
    let owner = cluster.controller_owner_ref(&());
    let mut job = job(
        names::restore_job(&name),
        owner,
        names::backup_labels(&name),
        template,
    );
    job.metadata.namespace = cluster.namespace();
    job.spec.get_or_insert_default().backoff_limit = Some(RESTARTS_MAX);
    let hash = hash_of(&(&job, account.uid(), account.annotations())).map_err(|error| error.to_string())?;
    job.annotations_mut().insert(names::DESIRED_HASH.into(), hash);
    Ok(job)
}
