//! A bucket's policy and limits in the manifest, and their conversion from and to the admin API.

use dynamo_proto::admin::{self, BucketLimits, SetBucketRequest, bucket};
use serde::{Deserialize, Serialize};

use super::is_zero;

/// A bucket's policy and limits, with the fields and enum names of `dynamo.admin.v1.Bucket` and
/// `BucketLimits`. Manifests of earlier releases have no limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bucket {
    /// Bucket name.
    pub name: String,
    /// Conflict resolution, such as `CONFLICT_SIBLINGS`.
    pub conflict: String,
    /// Replication factor (N), or 0 for the cluster's default.
    pub replicas: u32,
    /// Read quorum (R), or 0 for the cluster's default.
    pub read_quorum: u32,
    /// Write quorum (W), or 0 for the cluster's default.
    pub write_quorum: u32,
    /// Time to live in milliseconds, or 0 for no expiry.
    pub ttl_ms: u64,
    /// The time at which the TTL was removed, in Unix milliseconds, or 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ttl_removed_ms: u64,
    /// Read repair mode, such as `READ_REPAIR_ASYNC`.
    pub read_repair: String,
    /// Request rate limit, or 0 for none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub requests_per_second: u64,
    /// Storage quota in bytes, or 0 for none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub storage_bytes: u64,
}

impl Bucket {
    /// Combines `policy` with the bucket's entry in `limits`, if there is one.
    pub fn from_listing(policy: &admin::Bucket, limits: &[BucketLimits]) -> Self {
        let limits = limits.iter().find(|limits| limits.bucket == policy.name);
        Self {
            name: policy.name.clone(),
            conflict: policy.conflict().as_str_name().to_owned(),
            replicas: policy.replicas,
            read_quorum: policy.read_quorum,
            write_quorum: policy.write_quorum,
            ttl_ms: policy.ttl_ms,
            ttl_removed_ms: policy.ttl_removed_ms,
            read_repair: policy.read_repair().as_str_name().to_owned(),
            requests_per_second: limits.map_or(0, |limits| limits.requests_per_second),
            storage_bytes: limits.map_or(0, |limits| limits.storage_bytes),
        }
    }

    /// Returns the request that restores the policy and its limits. `limits` is `None` if there are none.
    pub fn to_request(&self) -> SetBucketRequest {
        let policy = admin::Bucket {
            name: self.name.clone(),
            conflict: bucket::Conflict::from_str_name(&self.conflict)
                .unwrap_or_default()
                .into(),
            replicas: self.replicas,
            read_quorum: self.read_quorum,
            write_quorum: self.write_quorum,
            ttl_ms: self.ttl_ms,
            ttl_removed_ms: self.ttl_removed_ms,
            read_repair: bucket::ReadRepair::from_str_name(&self.read_repair)
                .unwrap_or_default()
                .into(),
            version: 0,
        };
        let has_limits = self.requests_per_second > 0 || self.storage_bytes > 0;
        SetBucketRequest {
            bucket: Some(policy),
            limits: has_limits.then(|| BucketLimits {
                bucket: self.name.clone(),
                requests_per_second: self.requests_per_second,
                storage_bytes: self.storage_bytes,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELEASED: &str = r#"{"name":"a","conflict":"CONFLICT_SET","replicas":3,"read_quorum":1,"write_quorum":2,"ttl_ms":9,"read_repair":"READ_REPAIR_OFF"}"#;

    #[test]
    fn limits_survive_the_manifest_and_are_absent_from_released_manifests() {
        let released = serde_json::from_str::<Bucket>(RELEASED).unwrap().to_request();
        assert_eq!(released.limits, None);
        let policy = released.bucket.unwrap();
        let limits = [("other", 1), ("a", 500)].map(|(bucket, requests_per_second)| BucketLimits {
            bucket: bucket.to_owned(),
            requests_per_second,
            storage_bytes: 2048,
        });
        let encode = |limits| serde_json::to_string(&Bucket::from_listing(&policy, limits)).unwrap();
        assert_eq!(encode(&limits[..1]), RELEASED);
        let request = serde_json::from_str::<Bucket>(&encode(&limits))
            .unwrap()
            .to_request();
        assert_eq!(request.limits.as_ref(), Some(&limits[1]));
    }
}
