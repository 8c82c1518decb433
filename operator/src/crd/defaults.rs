//! Default values of omitted spec fields. The CRD schema declares the same defaults.

use std::collections::BTreeMap;

use super::{
    AntiEntropy, Ca, Durability, Grant, Hints, Limits, Quantity, Reaping, RegionService, Replication,
    ResourceAmounts, Resources, Ring, ServiceType, Storage, WhenDeleted,
};

/// Default number of members.
pub const MEMBERS: i32 = 3;
/// Default replication factor (N).
pub const FACTOR: i32 = 3;
/// Default number of ring partitions (Q).
pub const PARTITIONS: i32 = 256;
/// Default weight of a member.
pub const WEIGHT: i32 = 1;

pub(super) fn members() -> i32 {
    MEMBERS
}

pub(super) fn factor() -> i32 {
    FACTOR
}

pub(super) fn partitions() -> i32 {
    PARTITIONS
}

pub(super) fn size() -> Quantity {
    "1Gi".into()
}

pub(super) fn threshold_percent() -> i32 {
    80
}

pub(super) fn step_percent() -> i32 {
    50
}

/// Six hours, chosen for the clouds' limits on the frequency of volume changes. `docs/operator.md` cites
/// them.
pub(super) fn cooldown_seconds() -> i32 {
    6 * 3600
}

pub(super) fn identity_key() -> String {
    "identity".into()
}

pub(super) fn interval_ms() -> i32 {
    1000
}

pub(super) fn lost_after_seconds() -> i32 {
    300
}

pub(super) fn hints_bytes_max() -> i64 {
    1 << 30
}

pub(super) fn hints_interval_seconds() -> i32 {
    10
}

pub(super) fn anti_entropy_interval_seconds() -> i32 {
    60
}

pub(super) fn reaping_interval_seconds() -> i32 {
    300
}

pub(super) fn region_service_type() -> ServiceType {
    ServiceType::LoadBalancer
}

pub(super) fn reaping_grace_seconds() -> i32 {
    600
}

pub(super) fn value_bytes_max() -> i32 {
    1 << 20
}

pub(super) fn connections_max() -> i32 {
    4096
}

pub(super) fn requests_in_flight_max() -> i32 {
    1024
}

pub(super) fn requests() -> ResourceAmounts {
    ResourceAmounts {
        cpu: Some("100m".into()),
        memory: Some("128Mi".into()),
    }
}

/// Returns the grants of a cluster that has never specified any: full access for everyone.
pub fn grants() -> Vec<Grant> {
    let all = || vec!["*".to_owned()];
    vec![Grant {
        everyone: Some(true),
        read: all(),
        write: all(),
        admin: all(),
        ..Grant::default()
    }]
}

pub(super) fn generation() -> i32 {
    1
}

pub(super) fn overlap() -> String {
    "168h".into()
}

impl Default for Ca {
    fn default() -> Self {
        Self {
            secret_name: None,
            generation: generation(),
            overlap: overlap(),
        }
    }
}

impl Default for Replication {
    fn default() -> Self {
        Self {
            factor: FACTOR,
            read_quorum: None,
            write_quorum: None,
            zone_policy: super::ZonePolicy::default(),
        }
    }
}

impl Default for Ring {
    fn default() -> Self {
        Self {
            partitions: PARTITIONS,
        }
    }
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            size: size(),
            auto_expand: None,
            storage_class_name: None,
            when_deleted: WhenDeleted::default(),
            when_lost: super::WhenLost::default(),
            when_several_lost: super::WhenSeveralLost::default(),
            lost_after_seconds: lost_after_seconds(),
        }
    }
}

impl Default for Durability {
    fn default() -> Self {
        Self {
            mode: super::DurabilityMode::default(),
            interval_ms: interval_ms(),
        }
    }
}

impl Default for Hints {
    fn default() -> Self {
        Self {
            bytes_max: hints_bytes_max(),
            interval_seconds: hints_interval_seconds(),
        }
    }
}

impl Default for AntiEntropy {
    fn default() -> Self {
        Self {
            interval_seconds: anti_entropy_interval_seconds(),
        }
    }
}

impl Default for RegionService {
    fn default() -> Self {
        Self {
            type_: region_service_type(),
            annotations: BTreeMap::new(),
            load_balancer_source_ranges: Vec::new(),
            load_balancer_class: None,
        }
    }
}

impl Default for Reaping {
    fn default() -> Self {
        Self {
            interval_seconds: reaping_interval_seconds(),
            grace_seconds: reaping_grace_seconds(),
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            value_bytes_max: value_bytes_max(),
            connections_max: connections_max(),
            requests_in_flight_max: requests_in_flight_max(),
            fair_sharing: None,
            slow_request_ms: None,
            background_bytes_per_second: None,
        }
    }
}

impl Default for Resources {
    fn default() -> Self {
        Self {
            requests: requests(),
            limits: ResourceAmounts::default(),
        }
    }
}
