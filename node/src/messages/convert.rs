//! Converts between the client protocol and the core. Requests are also validated.

use std::net::IpAddr;

use bytes::Bytes;
use dynamo_core::{
    bucket::BUCKET_NAME_BYTES_MAX,
    quorum::{Quorum, QuorumOverrides, ReplicaCount},
    ring::Ring,
    types::{KeyHash, MemberId, OpId},
    version::{CONTEXT_BYTES_MAX, Context, ContextScope, KeyState, Seen, Sibling},
};
use dynamo_proto::v1;
use dynamo_storage::DataKey;

use crate::{
    config::KEY_BYTES_MAX,
    failure::{Failure, Reason},
    limit::Limit,
};

/// The bucket of requests that do not specify one.
pub(crate) const DEFAULT_BUCKET: &str = "default";

/// Validates a bucket name and a key, and returns the storage key.
///
/// # Errors
/// INVALID_ARGUMENT, stating the violated limit.
pub(crate) fn record_key(bucket: &str, key: &[u8]) -> Result<DataKey, Failure> {
    let bucket = bucket_name(bucket)?;
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        let length = key.len();
        if length > KEY_BYTES_MAX {
            Limit::KeyBytes.record();
        }
        return Err(Failure::invalid(format!(
            "the key has {length} bytes but must have 1..={KEY_BYTES_MAX}"
        )));
    }
    DataKey::new(bucket, key).map_err(|error| Failure::invalid(error.to_string()))
}

/// Validates a bucket name. The empty name selects the default bucket.
///
/// # Errors
/// INVALID_ARGUMENT, stating the naming rule.
pub(crate) fn bucket_name(bucket: &str) -> Result<&str, Failure> {
    valid_bucket_name(bucket).ok_or_else(|| {
        if bucket.len() > BUCKET_NAME_BYTES_MAX {
            Limit::BucketNameBytes.record();
        }
        Failure::invalid(format!(
            "the bucket must have 1 to {BUCKET_NAME_BYTES_MAX} characters of a-z, 0-9, '-' in its name"
        ))
    })
}

/// Like [`bucket_name`], but does not count an invalid name in the metrics.
pub(crate) fn valid_bucket_name(bucket: &str) -> Option<&str> {
    let is_valid_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    match bucket {
        "" => Some(DEFAULT_BUCKET),
        name => (name.len() <= BUCKET_NAME_BYTES_MAX && name.bytes().all(is_valid_byte)).then_some(name),
    }
}

/// Validates a value's size.
///
/// # Errors
/// INVALID_ARGUMENT, stating the limit.
pub(crate) fn value(value: Bytes, bytes_max: usize) -> Result<Bytes, Failure> {
    if value.len() > bytes_max {
        let length = value.len();
        let message = format!("the value has {length} bytes but may have at most {bytes_max}");
        return Err(Failure::new(Reason::PutTooLarge, message));
    }
    Ok(value)
}

/// Parses an op ID, which must be empty or 16 bytes long.
///
/// # Errors
/// INVALID_ARGUMENT for any other length.
pub(crate) fn op_id(bytes: &Bytes) -> Result<Option<OpId>, Failure> {
    if bytes.is_empty() {
        return Ok(None);
    }
    match OpId::try_from(bytes.as_ref()) {
        Ok(id) => Ok(Some(id)),
        Err(_) => Err(Failure::invalid(format!(
            "the op id has {} bytes but must have 16, or none",
            bytes.len()
        ))),
    }
}

/// Decodes a client's context into the dots that it covers. An empty context covers no dots.
///
/// # Errors
/// INVALID_ARGUMENT if the context is corrupt, or belongs to another key or cluster.
pub(crate) fn context(bytes: &Bytes, scope: ContextScope, hash: KeyHash) -> Result<Seen, Failure> {
    if bytes.is_empty() {
        return Ok(Seen::new());
    }
    if bytes.len() > CONTEXT_BYTES_MAX {
        Limit::ContextBytes.record();
    }
    match Context::decode(bytes, scope, hash) {
        Ok(context) => Ok(context.seen),
        Err(error) => Err(Failure::new(
            Reason::InvalidContext,
            format!("the context cannot be used for the key with hash {hash}: {error}; get the key again"),
        )),
    }
}

/// Applies a request's overrides to the default quorum.
///
/// # Errors
/// INVALID_ARGUMENT if the resulting quorum is out of range.
pub(crate) fn quorum(defaults: &Quorum, overrides: &QuorumOverrides) -> Result<Quorum, Failure> {
    defaults
        .with_overrides(overrides)
        .map_err(|error| Failure::invalid(error.to_string()))
}

/// Converts a request's replica count. Returns `None` if the request uses the configured default.
pub(crate) fn replica_count(replicas: Option<&v1::Replicas>) -> Option<ReplicaCount> {
    use v1::replicas::{Amount, Level};
    match replicas?.amount.as_ref()? {
        Amount::Count(count) => Some(ReplicaCount::Count(*count)),
        Amount::Level(level) => match Level::try_from(*level).unwrap_or_default() {
            Level::Unspecified => None,
            Level::One => Some(ReplicaCount::One),
            Level::Quorum => Some(ReplicaCount::Quorum),
            Level::All => Some(ReplicaCount::All),
        },
    }
}

/// Converts the quorum settings that a request actually used to the protobuf message for its reply.
pub(crate) fn effective_quorum(quorum: &Quorum) -> v1::EffectiveQuorum {
    v1::EffectiveQuorum {
        replicas: quorum.n,
        r: quorum.r,
        w: quorum.w,
        pr: quorum.pr,
        pw: quorum.pw,
        dw: quorum.dw,
        zones: quorum.zones,
    }
}

/// Returns the values of a record that are neither deleted nor expired, as protobuf messages. `wall_ms` is
/// the current time in Unix milliseconds.
pub(crate) fn versions(state: &KeyState, wall_ms: u64) -> Vec<v1::Version> {
    let live = state.live(wall_ms).into_iter();
    live.filter_map(|(_, sibling)| version(sibling)).collect()
}

/// Converts a sibling to its protobuf message. Returns `None` if it has no plain value.
pub(crate) fn version(sibling: &Sibling) -> Option<v1::Version> {
    Some(v1::Version {
        value: sibling.value()?.clone(),
        written_at_ms: sibling.stamp.ms(),
        expires_at_ms: sibling.finite_expiry_ms().unwrap_or(0),
    })
}

/// Converts a ring to its protobuf message, including the known client addresses.
pub(crate) fn ring(
    ring: &Ring,
    client_address: impl Fn(&MemberId) -> Option<(String, Option<IpAddr>)>,
) -> v1::Ring {
    v1::Ring {
        cluster_id: Bytes::copy_from_slice(&ring.cluster_id().0),
        epoch: ring.epoch(),
        hash: ring.hash(),
        factor: ring.factor(),
        members: ring
            .members()
            .iter()
            .map(|member| {
                let (client_address, ip) = client_address(&member.id).unwrap_or_default();
                v1::RingMember {
                    member_id: member.id.as_str().to_owned(),
                    zone: member.zone.as_str().to_owned(),
                    weight: member.weight,
                    client_address,
                    ip_address: ip.map_or_default(|ip| ip.to_string()),
                }
            })
            .collect(),
        owners: ring.owners().iter().map(|owner| u32::from(*owner)).collect(),
    }
}
