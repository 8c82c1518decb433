//! Compares a `DynamoBucket` with the bucket's policy and limits on the nodes. Performs no I/O.

use dynamo_proto::admin::{self as pb, bucket as wire};
use kube::ResourceExt as _;

use crate::crd::bucket::{Conflict, DynamoBucket, ReadRepair};

/// The action to take for a bucket's policy.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Decision {
    /// The bucket's policy on the nodes matches the DynamoBucket's spec.
    UpToDate,
    /// Send this request, because the spec has changed, the cluster was replaced or the bucket has no policy.
    Set(pb::SetBucketRequest),
    /// The bucket's policy was changed manually after the operator had set it, and is left as it is. Lists
    /// the spec fields that differ.
    Drifted(Vec<&'static str>),
}

/// Compares the bucket's entries in a node's `list` with the spec. `written` is true if the operator has
/// already applied this version of the spec.
pub(super) fn decide(object: &DynamoBucket, list: &pb::ListBucketsResponse, written: bool) -> Decision {
    let name = name_of(object);
    let current = list.buckets.iter().find(|policy| policy.name == name);
    let wanted = wanted_policy(object, current);
    let limits = list.limits.iter().find(|limits| limits.bucket == name);
    let limits = limits.cloned().unwrap_or_default();
    let new_limits = Some(wanted_limits(object, &limits)).filter(|new| *new != limits);
    match current {
        Some(current) if *current == wanted && new_limits.is_none() => Decision::UpToDate,
        Some(current) if written => {
            let new_limits = new_limits.as_ref().unwrap_or(&limits);
            Decision::Drifted(differences([current, &wanted], [&limits, new_limits]))
        }
        _ => Decision::Set(pb::SetBucketRequest {
            bucket: Some(wanted),
            limits: new_limits,
        }),
    }
}

/// Returns true if the spec sets a limit other than "unlimited".
pub(super) fn has_limits(object: &DynamoBucket) -> bool {
    let unlimited = pb::BucketLimits::default();
    wanted_limits(object, &unlimited) != unlimited
}

/// Returns `current` with the limits that the spec sets.
fn wanted_limits(object: &DynamoBucket, current: &pb::BucketLimits) -> pb::BucketLimits {
    let spec = object.spec.limits.as_ref();
    let rate = spec.and_then(|spec| u64::try_from(spec.requests_per_second?).ok());
    // Round up, because a quota of 0 bytes means unlimited.
    let milli = spec.and_then(|spec| spec.storage.as_ref()?.milli());
    let storage = milli.map(|milli| u64::try_from(milli.unsigned_abs().div_ceil(1000)).unwrap_or(u64::MAX));
    pb::BucketLimits {
        bucket: current.bucket.clone(),
        requests_per_second: rate.unwrap_or(current.requests_per_second),
        storage_bytes: storage.unwrap_or(current.storage_bytes),
    }
}

/// Returns the `current` policy, or the default policy, with the fields that the spec sets.
fn wanted_policy(object: &DynamoBucket, current: Option<&pb::Bucket>) -> pb::Bucket {
    let spec = &object.spec;
    let mut wanted = current.cloned().unwrap_or_default();
    wanted.name = name_of(object);
    if let Some(conflict) = spec.conflict {
        wanted.set_conflict(match conflict {
            Conflict::Siblings => wire::Conflict::Siblings,
            Conflict::Lww => wire::Conflict::Lww,
            Conflict::Counter => wire::Conflict::Counter,
            Conflict::Set => wire::Conflict::Set,
            Conflict::Map => wire::Conflict::Map,
            Conflict::Flag => wire::Conflict::Flag,
            Conflict::Register => wire::Conflict::Register,
        });
    }
    if let Some(read_repair) = spec.read_repair {
        wanted.set_read_repair(match read_repair {
            ReadRepair::Async => wire::ReadRepair::Async,
            ReadRepair::Blocking => wire::ReadRepair::Blocking,
            ReadRepair::Never => wire::ReadRepair::Off,
        });
    }
    let number = |specified: Option<i32>, now: u32| {
        specified
            .and_then(|specified| u32::try_from(specified).ok())
            .unwrap_or(now)
    };
    wanted.replicas = number(spec.replicas, wanted.replicas);
    wanted.read_quorum = number(spec.read_quorum, wanted.read_quorum);
    wanted.write_quorum = number(spec.write_quorum, wanted.write_quorum);
    let ttl_ms = spec.ttl_seconds.and_then(|seconds| u64::try_from(seconds).ok());
    wanted.ttl_ms = ttl_ms.map_or(wanted.ttl_ms, |seconds| seconds.saturating_mul(1000));
    wanted
}

pub(super) fn name_of(object: &DynamoBucket) -> String {
    object.spec.bucket.clone().unwrap_or_else(|| object.name_any())
}

fn differences([a, b]: [&pb::Bucket; 2], limits: [&pb::BucketLimits; 2]) -> Vec<&'static str> {
    let fields = [
        ("conflict", a.conflict == b.conflict),
        ("readRepair", a.read_repair == b.read_repair),
        ("ttlSeconds", a.ttl_ms == b.ttl_ms),
        ("replicas", a.replicas == b.replicas),
        ("readQuorum", a.read_quorum == b.read_quorum),
        ("writeQuorum", a.write_quorum == b.write_quorum),
        (
            "limits.requestsPerSecond",
            limits[0].requests_per_second == limits[1].requests_per_second,
        ),
        (
            "limits.storage",
            limits[0].storage_bytes == limits[1].storage_bytes,
        ),
    ];
    let other = fields.into_iter().filter(|(_, same)| !same);
    other.map(|(field, _)| field).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(spec: &serde_json::Value) -> DynamoBucket {
        let mut spec = spec.clone();
        spec["cluster"] = json!("demo");
        serde_json::from_value(json!({
            "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoBucket", "metadata": {"name": "likes"}, "spec": spec,
        }))
        .unwrap()
    }

    #[test]
    fn omitted_fields_and_later_manual_policy_changes_are_preserved() {
        let current = pb::Bucket {
            name: "likes".into(),
            conflict: wire::Conflict::Lww.into(),
            ttl_ms: 5000,
            version: 4,
            ..pb::Bucket::default()
        };
        let list = |policies: &[&pb::Bucket]| pb::ListBucketsResponse {
            buckets: policies.iter().copied().cloned().collect(),
            ..pb::ListBucketsResponse::default()
        };
        let desired = object(&json!({"conflict": "counter", "readQuorum": 1}));
        let set = request(decide(&desired, &list(&[&current]), false))
            .bucket
            .unwrap();
        assert_eq!((set.conflict(), set.read_quorum), (wire::Conflict::Counter, 1));
        assert_eq!((set.ttl_ms, set.version), (5000, 4));
        assert_eq!(decide(&desired, &list(&[&set]), false), Decision::UpToDate);
        let drifted = Decision::Drifted(vec!["conflict", "readQuorum"]);
        assert_eq!(decide(&desired, &list(&[&current]), true), drifted);
        // A missing policy does not count as a manual change.
        let fresh = request(decide(&desired, &list(&[]), true));
        assert_eq!(fresh.bucket.unwrap().name, "likes");
    }

    #[test]
    fn only_zero_means_unlimited() {
        for (limits, expected) in [
            (json!({}), false),
            (json!({"requestsPerSecond": 0, "storage": 0}), false),
            (json!({"requestsPerSecond": 1}), true),
            (json!({"storage": "100m"}), true),
        ] {
            assert_eq!(
                has_limits(&object(&json!({"limits": limits}))),
                expected,
                "{limits}"
            );
        }
    }

    fn request(decision: Decision) -> pb::SetBucketRequest {
        match decision {
            Decision::Set(request) => request,
            other => panic!("{other:?}"),
        }
    }
}
