//! Why something was not done, and whether waiting helps.

use crate::admin::AdminError;

/// Why something could not be done. All the rest goes on.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// An object.
    #[error("cannot write {kind} {name}: {source}")]
    Write {
        kind: String,
        name: String,
        source: Box<kube::Error>,
    },
    /// Its name belongs to somebody else.
    #[error("cannot write {kind} {name}: {}", taken(owner.as_deref(), "DynamoCluster"))]
    NameTaken {
        kind: String,
        name: String,
        /// Kind and name of its owner.
        owner: Option<String>,
    },
    /// What the user adds to the pods cannot be.
    #[error("{0}. The pods stay as they are")]
    Template(String),
    /// An object cannot be compared.
    #[error("cannot write an object as JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// The DynamoCluster changed meanwhile, or cannot be written.
    #[error("cannot write the cluster's id and zones on the DynamoCluster: {0}")]
    Found(Box<kube::Error>),
    /// A node did not do it.
    #[error("cannot {what} member {member}: {source}")]
    Node {
        what: &'static str,
        member: String,
        source: AdminError,
    },
    /// The pod changed meanwhile, or cannot be evicted.
    #[error("cannot restart pod {pod}: {source}")]
    Restart { pod: String, source: Box<kube::Error> },
    /// It goes on as it is, for Kubernetes would not create it again.
    #[error(
        "pod {pod} keeps running as it is, because Kubernetes would not create the one that the spec asks for: {why}"
    )]
    Successor {
        pod: String,
        /// By whose word.
        why: String,
    },
    /// The volume cannot grow, or what the claim says of itself cannot be changed.
    #[error("cannot change claim {claim}: {source}")]
    Claim { claim: String, source: Box<kube::Error> },
    /// No node took the proposal of a ring. Another pass asks again, with a plan of its own.
    #[error("cannot propose the ring that the spec asks for: {0}")]
    Commit(String),
    /// Something that is to be recreated, or to go, cannot be deleted, or changed meanwhile.
    #[error("cannot delete {kind} {name}: {source}")]
    Delete {
        kind: &'static str,
        name: String,
        source: Box<kube::Error>,
    },
    /// A claim that was gone when the decision was made.
    #[error(
        "claim {0} appeared after the operator had decided to replace its pod: the operator decides again"
    )]
    ClaimAppeared(String),
    /// A claim that was there when the decision was made.
    #[error(
        "claim {0} was deleted after the operator had decided to stop the pods: the operator decides again"
    )]
    ClaimDeleted(String),
    #[error("cannot write the status: {0}")]
    Status(Box<kube::Error>),
}

/// What to do about an object whose name somebody else has.
pub(in crate::controller) fn taken(owner: Option<&str>, for_: &str) -> String {
    match owner {
        Some(owner) => {
            format!("an object of this name belongs to {owner}. Give this {for_} another name")
        }
        None => format!(
            "an object of this name exists and is not this {for_}'s; delete it if nobody needs it, or give the {for_} another name"
        ),
    }
}

/// Kind and name of the controller of an object.
pub(in crate::controller) fn owner_of<K: kube::Resource>(object: &K) -> Option<String> {
    let mut owners = object.meta().owner_references.iter().flatten();
    let owner = owners.find(|owner| owner.controller == Some(true))?;
    Some(format!("{} {}", owner.kind, owner.name))
}

impl ApplyError {
    /// Waiting does not help: a person has to do something. One word for programs.
    pub fn stalls(&self) -> Option<&'static str> {
        match self {
            Self::NameTaken { .. } => Some("NameTaken"),
            Self::Successor { .. } => Some("PodRefused"),
            Self::Template(_) => Some("PodTemplateRefused"),
            Self::Claim { source, .. } if refused(source) => Some("VolumeNotChanged"),
            Self::Write { source, .. } | Self::Restart { source, .. } | Self::Delete { source, .. }
                if refused(source) =>
            {
                Some("ObjectRefused")
            }
            Self::Node {
                source: AdminError::Refused { .. },
                ..
            } => Some("NodeRefused"),
            _ => None,
        }
    }
}

/// The API server will say the same tomorrow: the object is invalid, or a policy, a quota or a lack of rights
/// forbids it. Not so conflicts, throttling and failures.
/// <https://github.com/kubernetes/community/blob/master/contributors/devel/sig-architecture/api-conventions.md#http-status-codes>
pub(in crate::controller) fn refused(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if matches!(status.code, 400 | 403 | 405 | 413 | 422))
}
