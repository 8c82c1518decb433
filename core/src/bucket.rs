//! Bucket policies: the replication factor and quorums, conflict resolution, and time to live (TTL).
//!
//! Policies are versioned and spread by gossip. For each bucket, a node keeps the greatest policy, ordered by
//! version and then by encoded bytes, so all nodes converge regardless of delivery order. A request carries
//! the version of the policy that it was made under. A node that does not have this version yet rejects the
//! request and catches up.

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;

use crate::crdt::{DataType, LeafType};
use crate::formats::Formats;
use crate::quorum::{Quorum, QuorumError, QuorumOverrides};
use crate::version::{KeyState, OWN_EXPIRY, open_frame, seal_frame};
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};

pub mod former;

pub mod limits;

/// Maximum number of bucket policies in a cluster, including deleted policies that are not purged yet.
pub const BUCKETS_MAX: usize = 1_000;
/// Longest bucket name, in bytes.
pub const BUCKET_NAME_BYTES_MAX: usize = 63;
/// Longest time to live: a hundred years, in milliseconds.
pub const TTL_MS_MAX: u64 = 100 * 366 * 24 * 3_600 * 1_000;
/// The absolute expiry with which a write requests no expiry, even in a bucket with a TTL. Nodes of earlier
/// releases store this time, which has the same effect.
///
/// An update of a CRDT stores it in a bucket whose TTL was removed. Unlike no expiry, it
/// [renews](crate::crdt) the concurrent updates of members that have still applied the TTL.
pub const NO_EXPIRY_MS: u64 = u64::MAX;
/// Highest version of a bucket policy. Never reached in practice: a change adds 1 and a deletion about 100,
/// and each is a synced write.
pub const BUCKET_VERSION_MAX: u64 = (1 << 48) - 1;

/// The amount by which deleting a bucket policy raises its version. The deletion marker (tombstone) therefore
/// outranks the changes made concurrently on nodes that missed the deletion, instead of tying with one of
/// them.
pub(crate) const TOMBSTONE_VERSION_STEP: u64 = 100;

const FORMAT_VERSION: u8 = 1;

/// The time for which members may still write under a removed TTL, until they have received the new policy.
const TTL_REMOVAL_DELAY_MS: u64 = 1000;
/// The latest [`BucketPolicy::ttl_removed_ms`], in seconds: about 200 years.
const TTL_REMOVED_S_MAX: u64 = 2 * TTL_MS_MAX / 1000;
/// The [`BucketPolicy::ttl_removed_ms`] that is later than every write.
pub const TTL_REMOVED_MS_MAX: u64 = TTL_REMOVED_S_MAX * 1000;

/// The configuration of one bucket. Where `n`, `r` or `w` is `None`, the cluster's configuration applies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BucketPolicy {
    /// The bucket's name: 1..=63 characters of `[a-z0-9-]`.
    pub name: String,
    /// The policy's version, 1..=[`BUCKET_VERSION_MAX`]; increases with every change. A bucket without a
    /// policy has version 0 only until a policy is deleted, so use [`Buckets::get`] to test whether a bucket
    /// has a policy.
    pub version: u64,
    /// The bucket's replication factor, 1..=[`Quorum::N_MAX`]. `None` uses the cluster's.
    pub n: Option<u32>,
    /// The number of replicas that must respond to a read in this bucket. `None` uses the default.
    pub r: Option<u32>,
    /// The number of replicas that must acknowledge a write in this bucket. `None` uses the default.
    pub w: Option<u32>,
    /// How concurrent writes are resolved. After a change, existing values keep their type and remain
    /// [readable](crate::visibility).
    pub conflict: Conflict,
    /// Values expire this many milliseconds after they were written, 1..=[`TTL_MS_MAX`]; `None`: never.
    pub ttl_ms: Option<u64>,
    /// The time until which members may have applied the bucket's removed TTL, in Unix milliseconds and whole
    /// seconds. 0 if the bucket has a TTL, or never had one.
    ///
    /// An update without a TTL renews the value while the bucket has a TTL, and otherwise keeps its expiry. If the
    /// expiry [may come from the removed TTL](has_removable_expiry), the update removes it instead. Otherwise the
    /// values that are in use would expire.
    ///
    /// A member that is cut off can apply the TTL for any length of time, so this is [`TTL_REMOVED_MS_MAX`], and
    /// writes mark the expiries to keep. A cluster that cannot write those marks yet records the time of the removal.
    pub ttl_removed_ms: u64,
    /// Whether reads in this bucket repair stale replicas, and whether they do so before or after replying.
    pub read_repair: ReadRepair,
}

/// A bucket's conflict resolution strategy. The CRDT variants also set the data type of the bucket's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Conflict {
    /// Keeps all concurrent values as siblings, for the client to resolve. Paper: §4.4.
    #[default]
    Siblings,
    /// Last write wins, ordered by (stamp, dot); see [`lww_winner`](crate::version::KeyState::lww_winner).
    Lww,
    /// The bucket's values are counters. This variant and all following variants are [CRDTs](crate::crdt).
    Counter,
    /// The bucket's values are CRDT sets of byte strings.
    Set,
    /// A map of named registers, counters, sets and flags.
    Map,
    /// The bucket's values are CRDT boolean flags.
    Flag,
    /// A single byte string. Among concurrent assignments, the largest (stamp, dot) wins.
    Register,
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Siblings => "siblings",
            Self::Lww => "lww",
            Self::Counter => "counter",
            Self::Set => "set",
            Self::Map => "map",
            Self::Flag => "flag",
            Self::Register => "register",
        })
    }
}

/// When a read repairs the stale replicas that it finds. Paper: §5.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadRepair {
    /// No read repair.
    Off,
    /// Stale replicas are repaired after the read has replied to the client.
    #[default]
    Async,
    /// Stale replicas are repaired before the read replies to the client. This makes reads monotonic: a later
    /// read never returns an older value.
    Blocking,
}

impl fmt::Display for ReadRepair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Async => "async",
            Self::Blocking => "blocking",
        })
    }
}

/// The policies of a cluster, by bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Buckets {
    policies: BTreeMap<String, BucketPolicy>,
    /// The versions of deleted policies that are not purged yet.
    tombstones: BTreeMap<String, u64>,
    /// The policy version reported for any bucket that has neither a policy nor a deletion marker. At least
    /// the version of every purged policy, so that a bucket's version never decreases.
    floor: u64,
}

/// The reason why a policy is invalid or could not be stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// The bucket name is invalid.
    #[error("the bucket name {0:?} must have 1 to 63 characters of a-z, 0-9, '-'")]
    Name(String),
    /// The bucket policy's version is out of range.
    #[error("invalid bucket policy: its version is {0}, it must be in 1..={max}", max = BUCKET_VERSION_MAX)]
    Version(u64),
    /// The time to live is out of range.
    #[error("the bucket's time to live is {0} ms, it must be in 1..={max} ms", max = TTL_MS_MAX)]
    Ttl(u64),
    /// `n`, `r` or `w` is out of range.
    #[error("invalid quorum in the bucket policy: {0}")]
    Quorum(#[from] QuorumError),
    /// The submitted bucket policy does not have the next version, usually because of a concurrent change.
    #[error(
        "cannot store the policy: the bucket {name} is at version {current_version}, so the next version \
         must be {next}; read the policy and try again",
        next = current_version + 1
    )]
    Outdated {
        name: String,
        /// The current version of the bucket's policy on this node.
        current_version: u64,
    },
    /// The cluster already has [`BUCKETS_MAX`] bucket policies, counting deleted ones that are not purged
    /// yet.
    #[error("the cluster has reached its limit of {max} bucket policies", max = BUCKETS_MAX)]
    TooMany,
    /// A tenant has used up its [share](Buckets::check_share) of the policies.
    #[error(
        "the caller's prefix grants already cover {held} policies, and the cluster's remaining {free} are \
         reserved for other tenants"
    )]
    ShareUsedUp { held: usize, free: usize },
}

impl Conflict {
    const ALL: [Self; 7] = [
        Self::Siblings,
        Self::Lww,
        Self::Counter,
        Self::Set,
        Self::Map,
        Self::Flag,
        Self::Register,
    ];

    /// Returns the CRDT type of the bucket's values, or `None` if they are plain bytes.
    pub fn data_type(self) -> Option<DataType> {
        match self {
            Self::Siblings | Self::Lww => None,
            Self::Counter => Some(DataType::Leaf(LeafType::Counter)),
            Self::Set => Some(DataType::Leaf(LeafType::Set)),
            Self::Map => Some(DataType::Map),
            Self::Flag => Some(DataType::Leaf(LeafType::Flag)),
            Self::Register => Some(DataType::Leaf(LeafType::Register)),
        }
    }
}

impl From<DataType> for Conflict {
    fn from(data_type: DataType) -> Self {
        match data_type {
            DataType::Leaf(LeafType::Counter) => Self::Counter,
            DataType::Leaf(LeafType::Set) => Self::Set,
            DataType::Leaf(LeafType::Flag) => Self::Flag,
            DataType::Leaf(LeafType::Register) => Self::Register,
            DataType::Map => Self::Map,
        }
    }
}

impl ReadRepair {
    const ALL: [Self; 3] = [Self::Off, Self::Async, Self::Blocking];
}

impl BucketPolicy {
    /// Returns the default policy of a bucket: version 0, the cluster's quorum settings, and siblings.
    pub fn default_for(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            version: 0,
            n: None,
            r: None,
            w: None,
            conflict: Conflict::default(),
            ttl_ms: None,
            ttl_removed_ms: 0,
            read_repair: ReadRepair::default(),
        }
    }

    /// Validates each field of the bucket policy, and checks `r` and `w` against `n` where this policy sets
    /// them.
    ///
    /// # Errors
    /// If a field is invalid.
    pub fn check(&self) -> Result<(), PolicyError> {
        let is_valid_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if !(1..=BUCKET_NAME_BYTES_MAX).contains(&self.name.len()) || !self.name.chars().all(is_valid_char) {
            return Err(PolicyError::Name(self.name.clone()));
        }
        if !(1..=BUCKET_VERSION_MAX).contains(&self.version) {
            return Err(PolicyError::Version(self.version));
        }
        if let Some(ttl_ms) = self.ttl_ms.filter(|ttl_ms| !(1..=TTL_MS_MAX).contains(ttl_ms)) {
            return Err(PolicyError::Ttl(ttl_ms));
        }
        let n = self.n.unwrap_or(Quorum::N_MAX);
        Quorum::new(n, self.r.unwrap_or(1), self.w.unwrap_or(1))?;
        Ok(())
    }

    /// Returns the default quorum for requests to this bucket: `configured`, overridden by this policy.
    ///
    /// If the policy sets an N that differs from the cluster's, an unset `r` or `w` defaults to a majority of
    /// that N, and the cluster's `pr`, `pw` and `dw` are capped at N.
    ///
    /// # Errors
    /// If `r` or `w` exceeds N.
    pub fn quorum(&self, configured: &Quorum) -> Result<Quorum, QuorumError> {
        let mut quorum = *configured;
        if let Some(n) = self.n.filter(|n| *n != configured.n) {
            quorum = Quorum::new(n, n / 2 + 1, n / 2 + 1)?;
            quorum.pr = configured.pr.min(n);
            quorum.pw = configured.pw.min(n);
            quorum.dw = configured.dw.min(n);
        }
        quorum.r = self.r.unwrap_or(quorum.r);
        quorum.w = self.w.unwrap_or(quorum.w);
        quorum.with_overrides(&QuorumOverrides::default())
    }

    /// Returns the expiry of a value written at `wall_ms`, in Unix milliseconds, or `None` without a TTL.
    pub fn expires_at_ms(&self, wall_ms: u64) -> Option<u64> {
        self.ttl_ms.map(|ttl_ms| wall_ms.saturating_add(ttl_ms))
    }

    /// Returns this policy as the replacement of `current` at `wall_ms`, which records the removal of a TTL. A later
    /// [`Self::ttl_removed_ms`] than that of `current` also requests that a removal be recorded.
    #[must_use]
    pub fn replacing(self, current: &Self, wall_ms: u64, formats: Formats) -> Self {
        let time_ms = if current.ttl_ms.is_none() && self.ttl_removed_ms <= current.ttl_removed_ms {
            current.ttl_removed_ms
        } else if formats.can_write(OWN_EXPIRY) {
            TTL_REMOVED_MS_MAX
        } else {
            wall_ms.saturating_add(TTL_REMOVAL_DELAY_MS)
        };
        self.with_ttl_removed_at(time_ms)
    }

    /// Sets [`Self::ttl_removed_ms`] to `time_ms`, rounded up, unless the policy has a TTL.
    #[must_use]
    pub fn with_ttl_removed_at(mut self, time_ms: u64) -> Self {
        self.ttl_removed_ms = match self.ttl_ms {
            Some(_) => 0,
            None => time_ms.div_ceil(1000).min(TTL_REMOVED_S_MAX) * 1000,
        };
        self
    }

    /// Encodes the policy as a frame: format version, checksum, fields.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        seal_frame(&mut out, FORMAT_VERSION, |out| put_policy(out, self));
        out.into()
    }

    /// Decodes a policy.
    ///
    /// # Errors
    /// If the bytes are not the [encoding](Self::encode) of a policy that passes [`check`](Self::check).
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(open_frame(bytes, FORMAT_VERSION)?);
        let policy = read_policy(&mut reader)?;
        reader.finish()?;
        Ok(policy)
    }
}

/// Returns true if a value of `record` that is live at `wall_ms` has an expiry that may come from the bucket's
/// removed TTL, given [`BucketPolicy::ttl_removed_ms`].
pub fn has_removable_expiry(record: &KeyState, ttl_removed_ms: u64, wall_ms: u64) -> bool {
    record.live(wall_ms).into_iter().any(|(_, sibling)| {
        sibling.finite_expiry_ms().is_some() && !sibling.has_own_expiry && sibling.stamp.ms() < ttl_removed_ms
    })
}

impl Buckets {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty set of bucket policies in which buckets without a policy have the version `floor`.
    pub(crate) fn with_floor(floor: u64) -> Self {
        Self {
            floor,
            ..Self::default()
        }
    }

    /// Returns the bucket's policy, if one was set.
    pub fn get(&self, name: &str) -> Option<&BucketPolicy> {
        self.policies.get(name)
    }

    /// Returns the effective policy of a bucket: its own, or else the default.
    pub fn policy(&self, name: &str) -> BucketPolicy {
        self.get(name).cloned().unwrap_or_else(|| BucketPolicy {
            version: self.tombstones.get(name).copied().unwrap_or(self.floor),
            ..BucketPolicy::default_for(name)
        })
    }

    /// Returns the names and versions of the deleted bucket policies that are not purged yet, and so still
    /// count towards [`BUCKETS_MAX`].
    pub fn tombstones(&self) -> impl ExactSizeIterator<Item = (&str, u64)> {
        self.tombstones
            .iter()
            .map(|(name, version)| (name.as_str(), *version))
    }

    /// Returns an upper bound of the versions at which bucket policies were deleted; 0 if there was none.
    pub fn deleted_version(&self) -> u64 {
        self.tombstones.values().copied().fold(self.floor, u64::max)
    }

    /// Returns the version of a bucket's next policy. A new policy starts above every deletion that this node
    /// has ever known, so that a purge cannot treat the new policy as deleted.
    pub fn next_version(&self, name: &str) -> u64 {
        if let Some(policy) = self.get(name) {
            return policy.version + 1;
        }
        // A policy whose version is at least `TOMBSTONE_VERSION_STEP` may have replaced a tombstone, whose
        // version was at most one higher.
        let versions = self.iter().map(|policy| policy.version);
        let replaced = versions.filter(|version| *version >= TOMBSTONE_VERSION_STEP);
        replaced.fold(self.deleted_version(), |highest, version| {
            highest.max(version + 1)
        }) + 1
    }

    /// Iterates over all policies in name order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &BucketPolicy> {
        self.policies.values()
    }

    /// Stores a policy that the cluster has already accepted, without validation or a version check.
    pub fn insert(&mut self, policy: BucketPolicy) {
        self.policies.insert(policy.name.clone(), policy);
    }

    pub(crate) fn insert_tombstone(&mut self, policy: BucketPolicy) {
        self.tombstones.insert(policy.name, policy.version);
    }

    /// Checks that a tenant that administers `prefixes` may set a policy for `name`. A tenant thereby gets at
    /// most half of the slots that the others leave. Empty `prefixes` always pass.
    ///
    /// # Errors
    /// If the policy needs a new slot, and `prefixes` already cover as many slots as are free.
    pub fn check_share(&self, name: &str, prefixes: &[String]) -> Result<(), PolicyError> {
        let slots = || self.policies.keys().chain(self.tombstones.keys());
        let held = slots()
            .filter(|slot| prefixes.iter().any(|prefix| slot.starts_with(prefix)))
            .count();
        let free = BUCKETS_MAX.saturating_sub(slots().count());
        // `put` reports a cluster without free slots.
        if (1..=held).contains(&free) && slots().all(|slot| slot != name) {
            return Err(PolicyError::ShareUsedUp { held, free });
        }
        Ok(())
    }

    /// Stores a policy that has the bucket's [next version](Self::next_version). Storing the current policy
    /// again succeeds.
    ///
    /// # Errors
    /// If the policy is invalid, has another version, or would exceed [`BUCKETS_MAX`] policies.
    pub fn put(&mut self, policy: BucketPolicy) -> Result<(), PolicyError> {
        policy.check()?;
        let name = policy.name.clone();
        if self.get(&name) == Some(&policy) {
            return Ok(());
        }
        let current_version = self.next_version(&name) - 1;
        if policy.version != current_version + 1 {
            return Err(PolicyError::Outdated {
                name,
                current_version,
            });
        }
        let has_slot = self.policies.contains_key(&name) || self.tombstones.remove(&name).is_some();
        if !has_slot && self.policies.len() + self.tombstones.len() >= BUCKETS_MAX {
            return Err(PolicyError::TooMany);
        }
        self.policies.insert(name, policy);
        Ok(())
    }
}

/// Appends name ‖ version ‖ n ‖ r ‖ w ‖ conflict (1 byte) ‖ time to live ‖ read repair (1 byte). Unset fields
/// are encoded as 0.
fn put_policy(out: &mut Vec<u8>, policy: &BucketPolicy) {
    put_bytes(out, policy.name.as_bytes());
    put_varint(out, policy.version);
    for count in [policy.n, policy.r, policy.w] {
        put_varint(out, u64::from(count.unwrap_or(0)));
    }
    out.push(policy.conflict as u8);
    put_varint(out, encode_ttl(policy));
    out.push(policy.read_repair as u8);
}

/// Encodes a removed TTL as an odd number of milliseconds in the last five months before [`TTL_MS_MAX`]. Earlier
/// releases read that as a TTL of a century, which has the same effect. A real TTL with such a value is rounded
/// up by 1 ms.
fn encode_ttl(policy: &BucketPolicy) -> u64 {
    match (policy.ttl_ms, policy.ttl_removed_ms / 1000) {
        (Some(ttl_ms), _) => ttl_ms + u64::from(decode_ttl(ttl_ms).0.is_none()),
        (None, 0) => 0,
        (None, seconds) => TTL_MS_MAX - (2 * seconds - 1),
    }
}

/// Returns [`BucketPolicy::ttl_ms`] and [`BucketPolicy::ttl_removed_ms`].
fn decode_ttl(encoded: u64) -> (Option<u64>, u64) {
    match TTL_MS_MAX.checked_sub(encoded) {
        Some(rest) if rest % 2 == 1 && rest < 2 * TTL_REMOVED_S_MAX => (None, rest.div_ceil(2) * 1000),
        _ => (Some(encoded).filter(|ttl_ms| *ttl_ms > 0), 0),
    }
}

fn read_policy(reader: &mut Reader) -> Result<BucketPolicy, DecodeError> {
    let name = reader.bytes()?;
    let mut policy = BucketPolicy {
        name: str::from_utf8(&name)
            .map_err(|_| DecodeError::Invalid("bucket name"))?
            .to_owned(),
        version: reader.varint()?,
        n: read_replica_count(reader)?,
        r: read_replica_count(reader)?,
        w: read_replica_count(reader)?,
        conflict: decode_variant(&Conflict::ALL, reader.byte()?, "conflict policy")?,
        ..BucketPolicy::default_for("")
    };
    (policy.ttl_ms, policy.ttl_removed_ms) = decode_ttl(reader.varint()?);
    policy.read_repair = decode_variant(&ReadRepair::ALL, reader.byte()?, "read repair")?;
    match policy.check() {
        Ok(()) => Ok(policy),
        Err(_) => Err(DecodeError::Invalid("bucket policy")),
    }
}

fn read_replica_count(reader: &mut Reader) -> Result<Option<u32>, DecodeError> {
    let count = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("number of replicas"))?;
    Ok(Some(count).filter(|count| *count > 0))
}

/// Decodes `byte` as an index into `variants`. `field` names the field in the error.
fn decode_variant<T: Copy>(variants: &[T], byte: u8, field: &'static str) -> Result<T, DecodeError> {
    variants
        .get(usize::from(byte))
        .copied()
        .ok_or(DecodeError::Invalid(field))
}

#[cfg(test)]
mod tests;
