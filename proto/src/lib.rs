//! Generated code for the three gRPC APIs, and the cluster metadata key.
//!
//! [`v1`] is the client API, [`peer`] is the node-to-node API, and [`admin`] is the API for administrators
//! and the operator. The sources are `proto/dynamo/**.proto`, whose comments are the reference documentation.
//! After changing them, run `make protos` to regenerate `generated/`.
#![allow(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    unreachable_pub,
    unused_qualifications,
    reason = "generated code"
)]

/// Mirrors the protobuf package hierarchy, so that generated cross-package references resolve.
mod dynamo {
    pub mod v1 {
        include!("generated/dynamo.v1.rs");
    }
    pub mod peer {
        pub mod v1 {
            include!("generated/dynamo.peer.v1.rs");
        }
    }
    pub mod admin {
        pub mod v1 {
            include!("generated/dynamo.admin.v1.rs");
        }
    }
    pub mod fault {
        pub mod v1 {
            include!("generated/dynamo.fault.v1.rs");
        }
    }
}

/// The admin API: package `dynamo.admin.v1`.
pub use dynamo::admin::v1 as admin;
/// Fault injection for black-box tests: package `dynamo.fault.v1`. Only nodes built with test hooks serve it.
pub use dynamo::fault::v1 as fault;
/// The node-to-node API: package `dynamo.peer.v1`.
pub use dynamo::peer::v1 as peer;
/// The client API: package `dynamo.v1`.
pub use dynamo::v1;

pub mod brief;
pub mod health;
pub mod quota;
pub mod regions;

/// The encoded descriptors of all packages but `dynamo.fault.v1`, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

/// The gRPC metadata key in which a client passes the UUID of the cluster that it expects.
pub const CLUSTER_METADATA: &str = "dynamo-cluster";

/// The metadata key that makes `SetBucket` conditional: the policy version that the caller has listed, or 0
/// for no policy. A node with another version returns `BUCKET_CHANGED`. Older releases ignore the key.
pub const POLICY_VERSION_METADATA: &str = "dynamo-policy-version";

/// Makes `request` conditional on its policy's `version`, which must be the listed version, or 0 for a new
/// policy. `SetBucket` replaces the whole policy, and would otherwise revert a concurrent change.
pub fn require_listed_version(
    mut request: tonic::Request<admin::SetBucketRequest>,
) -> tonic::Request<admin::SetBucketRequest> {
    let policy = request.get_ref().bucket.as_ref();
    let version = policy.map_or(0, |policy| policy.version);
    request
        .metadata_mut()
        .insert(POLICY_VERSION_METADATA, version.into());
    request
}

/// Fields that `dynamoctl --output json` adds to the errors of backup commands, and that the operator reads
/// from its Jobs. The names are stable.
pub mod backup_error {
    /// The ID to pass to `--resume` in order to continue the failed backup.
    pub const RESUME_ID: &str = "resume_id";
    /// True if the restore skipped damaged backup files and restored the rest.
    pub const PARTIAL_RESTORE: &str = "partial_restore";
    /// True if the members are already restoring a different backup.
    pub const CONFLICTING_RESTORE: &str = "conflicting_restore";
}
