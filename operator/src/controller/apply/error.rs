//! Errors of the apply stage, and their classification as transient or permanent.

use crate::{
    admin::AdminError,
    controller::{
        k8s::{is_permanent_rejection, name_conflict_message},
        plan::PodVersion,
    },
};

/// A failed action. The other actions of the pass still run.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// An object could not be written.
    #[error("cannot write {kind} {name}: {source}")]
    Write {
        kind: String,
        name: String,
        source: Box<kube::Error>,
    },
    /// An object of the same name exists and does not belong to this cluster.
    #[error("cannot write {kind} {name}: {}", name_conflict_message(owner.as_deref(), "DynamoCluster"))]
    NameTaken {
        kind: String,
        name: String,
        /// Kind and name of the existing object's owner.
        owner: Option<String>,
    },
    /// The user's `podTemplate` is invalid.
    #[error("{0}. The pods are left unchanged")]
    Template(String),
    /// An object could not be serialized for comparison.
    #[error("cannot write an object as JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// The annotations with the cluster's ID and zones could not be written, for example because the
    /// DynamoCluster was modified concurrently.
    #[error("cannot write the cluster's id and zones on the DynamoCluster: {0}")]
    Initialize(Box<kube::Error>),
    /// An admin call to a node failed.
    #[error("cannot {operation} member {member}: {source}")]
    Node {
        operation: &'static str,
        member: String,
        source: AdminError,
    },
    /// The pod was modified concurrently or could not be evicted.
    #[error("cannot restart pod {pod}: {source}")]
    Restart { pod: String, source: Box<kube::Error> },
    /// The pod could not be resized in place, or its metadata or scheduling gates could not be changed.
    #[error("cannot {operation} pod {pod}: {source}")]
    PatchPod {
        operation: &'static str,
        pod: String,
        source: Box<kube::Error>,
    },
    /// The pod was not restarted, because Kubernetes would reject its replacement.
    #[error("pod {pod} keeps running unchanged, because Kubernetes would reject its replacement: {reason}")]
    ReplacementRejected {
        pod: String,
        /// The API server's reason for rejecting the replacement pod in a dry run.
        reason: String,
    },
    /// The PVC could not be expanded, or its metadata could not be updated.
    #[error("cannot update PVC {claim}: {source}")]
    Pvc { claim: String, source: Box<kube::Error> },
    /// No node accepted the ring proposal. The next pass retries with a new plan.
    #[error("cannot propose the ring that the spec requires: {0}")]
    Commit(String),
    /// No node was available to receive the request to accept data loss.
    #[error("cannot accept data loss: no member of the ring responds")]
    AcceptLoss,
    /// An object that must be recreated or removed could not be deleted, or was modified concurrently.
    #[error("cannot delete {kind} {name}: {source}")]
    Delete {
        kind: &'static str,
        name: String,
        source: Box<kube::Error>,
    },
    /// The named PVC was missing when the operator decided to replace its pod, but exists now. The pod was
    /// not deleted.
    #[error(
        "the pod of PVC {0} was not deleted: the PVC was missing when the operator decided to replace the \
         pod, but exists now. The operator will re-plan"
    )]
    PvcAppeared(String),
    /// The named PVC was deleted after the operator decided to stop the cluster. The pods were not stopped,
    /// because that would destroy the volume.
    #[error(
        "the pods were not stopped: PVC {0} was deleted after the operator had decided to stop them, and \
         stopping its pod would destroy the volume. The operator will re-plan"
    )]
    PvcDeleted(String),
    #[error("cannot write the status: {0}")]
    Status(Box<kube::Error>),
}

impl ApplyError {
    /// Returns the condition reason if the error is permanent and needs manual intervention.
    pub fn stall_reason(&self) -> Option<&'static str> {
        match self {
            Self::NameTaken { .. } => Some("NameTaken"),
            Self::ReplacementRejected { .. } => Some("PodRefused"),
            Self::Template(_) => Some("PodTemplateRefused"),
            Self::Pvc { source, .. } if is_permanent_rejection(source) => Some("VolumeNotChanged"),
            Self::Write { source, .. }
            | Self::Restart { source, .. }
            | Self::PatchPod { source, .. }
            | Self::Delete { source, .. }
                if is_permanent_rejection(source) =>
            {
                Some("ObjectRefused")
            }
            Self::Node {
                source: AdminError::Rejected { .. },
                ..
            } => Some("NodeRefused"),
            _ => None,
        }
    }
}

pub(super) fn restart_error(pod: &PodVersion, source: kube::Error) -> ApplyError {
    ApplyError::Restart {
        pod: pod.name.clone(),
        source: Box::new(source),
    }
}

/// Returns the error for a failed patch of `pod`. `operation` completes the phrase "cannot … pod".
pub(super) fn patch_error(operation: &'static str, pod: &PodVersion, source: kube::Error) -> ApplyError {
    ApplyError::PatchPod {
        operation,
        pod: pod.name.clone(),
        source: Box::new(source),
    }
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    #[test]
    fn failed_pod_patch_names_operation_and_stalls_only_if_permanent() {
        for (code, expected) in [(403, Some("ObjectRefused")), (500, None)] {
            let status = Status::failure("by a policy", "Because").with_code(code);
            let error = ApplyError::PatchPod {
                operation: "resize",
                pod: "demo-a-0".into(),
                source: Box::new(kube::Error::Api(Box::new(status))),
            };
            let message = error.to_string();
            assert!(message.starts_with("cannot resize pod demo-a-0: "), "{message}");
            assert_eq!(error.stall_reason(), expected, "{code}");
        }
    }
}
