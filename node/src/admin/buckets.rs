//! The policies of buckets, as administrators and programs set them.

use std::sync::Arc;

use dynamo_core::bucket::{BucketPolicy, Conflict, ReadRepair};
use dynamo_proto::{
    admin::{Bucket, SetBucketResponse, bucket},
    v1,
};

use crate::{
    failure::{Failure, Reason},
    messages::convert,
    node::{Node, RingsInUse},
    policies,
    request::Deadline,
};

pub(crate) async fn set(
    node: &Arc<Node>,
    in_use: &RingsInUse,
    asked: Bucket,
) -> Result<SetBucketResponse, Failure> {
    let policy = policy_from_proto(&asked)?;
    in_use.quorum_of(&policy)?;
    let factor = in_use.placement().ring().factor();
    if policy.n.is_some_and(|n| n > factor) {
        return Err(Failure::invalid(format!(
            "replicas may be {factor} at most, the ring's factor"
        )));
    }
    let (set, unreached) = policies::set(node, policy, false).await?;
    tracing::info!(bucket = set.name, version = set.version, ?unreached, "bucket set");
    Ok(SetBucketResponse {
        bucket: Some(policy_to_proto(&set)),
        unreached: unreached.iter().map(ToString::to_string).collect(),
    })
}

pub(crate) fn list(node: &Node) -> Vec<Bucket> {
    node.membership.buckets().iter().map(policy_to_proto).collect()
}

/// Gives a bucket its policy if it has none. Of several programs that ask for the same at once, each succeeds.
///
/// # Errors
/// FAILED_PRECONDITION if it has another.
pub(crate) async fn ensure(
    node: &Arc<Node>,
    in_use: &RingsInUse,
    asked: v1::EnsureBucketRequest,
    deadline: Deadline,
) -> Result<(), Failure> {
    let wanted = wanted(asked)?;
    // This node may have missed the first policy, which its own would replace on all nodes.
    if policies::of(node, &wanted.name, 1, deadline).await.is_err() {
        in_use.quorum_of(&wanted)?;
        match policies::set(node, wanted.clone(), true).await {
            Err(failure) if failure.reason == Reason::BucketChanged => {}
            set => {
                let (set, unreached) = set?;
                tracing::info!(
                    bucket = set.name,
                    version = set.version,
                    ?unreached,
                    "bucket made"
                );
            }
        }
    }
    let holds = node.bucket(&wanted.name);
    if fits(&holds, &wanted) {
        return Ok(());
    }
    let describe = |policy: &BucketPolicy| {
        let ttl = policy
            .ttl_ms
            .map_or_else(|| "no expiry".to_owned(), |ttl| format!("expiry after {ttl} ms"));
        let conflict = format!("{:?}", policy.conflict).to_lowercase();
        format!("the conflict rule {conflict} and {ttl}")
    };
    let message = format!(
        "the bucket {:?} has {}, not {}; `dynamoctl bucket set` changes it",
        holds.name,
        describe(&holds),
        describe(&wanted)
    );
    Err(Failure::new(Reason::OtherPolicy, message))
}

/// Whether the bucket has the policy that a program asks for, as far as this node knows.
pub(crate) fn is_there(node: &Node, asked: v1::EnsureBucketRequest) -> Result<bool, Failure> {
    let wanted = wanted(asked)?;
    let holds = node.bucket(&wanted.name);
    Ok(holds.version > 0 && fits(&holds, &wanted))
}

/// In all that a program can ask for.
fn fits(holds: &BucketPolicy, wanted: &BucketPolicy) -> bool {
    (holds.conflict, holds.ttl_ms) == (wanted.conflict, wanted.ttl_ms)
}

fn wanted(asked: v1::EnsureBucketRequest) -> Result<BucketPolicy, Failure> {
    if v1::ensure_bucket_request::Conflict::try_from(asked.conflict).is_err() {
        let message = format!("this node does not know the conflict rule {}", asked.conflict);
        return Err(Failure::invalid(message));
    }
    policy_from_proto(&Bucket {
        name: asked.bucket,
        conflict: asked.conflict,
        ttl_ms: asked.ttl_ms,
        ..Bucket::default()
    })
}

fn policy_from_proto(asked: &Bucket) -> Result<BucketPolicy, Failure> {
    let some = |number: u32| (number > 0).then_some(number);
    let conflict = match bucket::Conflict::try_from(asked.conflict).unwrap_or_default() {
        bucket::Conflict::Unspecified | bucket::Conflict::Siblings => Conflict::Siblings,
        bucket::Conflict::Lww => Conflict::Lww,
        bucket::Conflict::Counter => Conflict::Counter,
        bucket::Conflict::Set => Conflict::Set,
        bucket::Conflict::Map => Conflict::Map,
        bucket::Conflict::Flag => Conflict::Flag,
        bucket::Conflict::Register => Conflict::Register,
    };
    let read_repair = match bucket::ReadRepair::try_from(asked.read_repair).unwrap_or_default() {
        bucket::ReadRepair::Unspecified | bucket::ReadRepair::Async => ReadRepair::Async,
        bucket::ReadRepair::Blocking => ReadRepair::Blocking,
        bucket::ReadRepair::Off => ReadRepair::Off,
    };
    Ok(BucketPolicy {
        name: convert::bucket_name(&asked.name)?.to_owned(),
        version: 0,
        n: some(asked.replicas),
        r: some(asked.read_quorum),
        w: some(asked.write_quorum),
        conflict,
        ttl_ms: (asked.ttl_ms > 0).then_some(asked.ttl_ms),
        read_repair,
    })
}

fn policy_to_proto(policy: &BucketPolicy) -> Bucket {
    let conflict = match policy.conflict {
        Conflict::Siblings => bucket::Conflict::Siblings,
        Conflict::Lww => bucket::Conflict::Lww,
        Conflict::Counter => bucket::Conflict::Counter,
        Conflict::Set => bucket::Conflict::Set,
        Conflict::Map => bucket::Conflict::Map,
        Conflict::Flag => bucket::Conflict::Flag,
        Conflict::Register => bucket::Conflict::Register,
    };
    let read_repair = match policy.read_repair {
        ReadRepair::Async => bucket::ReadRepair::Async,
        ReadRepair::Blocking => bucket::ReadRepair::Blocking,
        ReadRepair::Off => bucket::ReadRepair::Off,
    };
    Bucket {
        name: policy.name.clone(),
        conflict: conflict.into(),
        replicas: policy.n.unwrap_or(0),
        read_quorum: policy.r.unwrap_or(0),
        write_quorum: policy.w.unwrap_or(0),
        ttl_ms: policy.ttl_ms.unwrap_or(0),
        read_repair: read_repair.into(),
        version: policy.version,
    }
}
