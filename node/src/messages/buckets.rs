//! Converts bucket policies and limits from and to the admin API.

use dynamo_core::bucket::{BucketPolicy, Conflict, ReadRepair, TTL_MS_MAX, limits::BucketLimits};
use dynamo_proto::admin::{self, Bucket, bucket};

use super::convert;
use crate::{failure::Failure, limit::Limit};

pub(crate) fn limits_from_proto(proto: &admin::BucketLimits) -> BucketLimits {
    BucketLimits {
        requests_per_second: proto.requests_per_second,
        storage_bytes: proto.storage_bytes,
    }
}

pub(crate) fn limits_to_proto(bucket: &str, limits: BucketLimits) -> admin::BucketLimits {
    admin::BucketLimits {
        bucket: bucket.to_owned(),
        requests_per_second: limits.requests_per_second,
        storage_bytes: limits.storage_bytes,
    }
}

pub(crate) fn policy_from_proto(proto: &Bucket) -> Result<BucketPolicy, Failure> {
    let non_zero = |number: u32| (number > 0).then_some(number);
    let conflict = match bucket::Conflict::try_from(proto.conflict).unwrap_or_default() {
        bucket::Conflict::Unspecified | bucket::Conflict::Siblings => Conflict::Siblings,
        bucket::Conflict::Lww => Conflict::Lww,
        bucket::Conflict::Counter => Conflict::Counter,
        bucket::Conflict::Set => Conflict::Set,
        bucket::Conflict::Map => Conflict::Map,
        bucket::Conflict::Flag => Conflict::Flag,
        bucket::Conflict::Register => Conflict::Register,
    };
    let read_repair = match bucket::ReadRepair::try_from(proto.read_repair).unwrap_or_default() {
        bucket::ReadRepair::Unspecified | bucket::ReadRepair::Async => ReadRepair::Async,
        bucket::ReadRepair::Blocking => ReadRepair::Blocking,
        bucket::ReadRepair::Off => ReadRepair::Off,
    };
    if proto.ttl_ms > TTL_MS_MAX {
        Limit::AdminArgument.record();
    }
    let policy = BucketPolicy {
        name: convert::bucket_name(&proto.name)?.to_owned(),
        version: 0,
        n: non_zero(proto.replicas),
        r: non_zero(proto.read_quorum),
        w: non_zero(proto.write_quorum),
        conflict,
        ttl_ms: (proto.ttl_ms > 0).then_some(proto.ttl_ms),
        ttl_removed_ms: 0,
        read_repair,
    };
    Ok(policy.with_ttl_removed_at(proto.ttl_removed_ms))
}

pub(crate) fn policy_to_proto(policy: &BucketPolicy) -> Bucket {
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
        ttl_removed_ms: policy.ttl_removed_ms,
        read_repair: read_repair.into(),
        version: policy.version,
    }
}
