//! Named cluster-wide entries that gossip replicates: the bucket policies and, under names that no bucket can
//! have, settings. The merge treats their contents as opaque.
//!
//! Gossip always carries the whole set. For each name the larger (version, bytes) wins. A name that is
//! missing from a set counts as deleted up to that set's *floor*. So a purged policy needs no tombstone, and
//! a node with an outdated view cannot bring it back. All views converge, whatever the order of messages.
//! In a region, bucket policies first [merge by setting](super::policy_edits).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::view::View;
use crate::formats::Formats;
use crate::types::digest_u64;
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};

/// Name of the setting whose version is the format generation that the cluster has finished upgrading to.
pub const FORMATS_NAME: &str = "!formats";
/// Name of the gossiped setting whose version is the floor: a bucket policy up to that version counts as
/// deleted if a peer lacks it.
pub const FLOOR_NAME: &str = "!floor";
/// The prefix of the settings that hold the [region state](crate::regions::Roster).
pub(super) const REGION_PREFIX: &str = "!region";
/// The prefix of the settings that hold the [limits of buckets](super::limits).
pub(super) const LIMITS_PREFIX: &str = "!region-limits/";
/// An upper bound on the number of settings: two per bucket policy, two per region name, and a margin for
/// concurrent registrations.
const SETTINGS_BOUND: usize = 2 * POLICIES_MERGED_MAX + 4 * crate::regions::REGISTRATIONS_MAX;
/// Number of bucket policies at which a node stops creating more.
pub const POLICIES_MAX: usize = 1000;
/// Number of bucket policies that a view keeps when nodes have concurrently created more than
/// [`POLICIES_MAX`]. Reaching it takes more than eight mutually isolated nodes that each create a thousand
/// policies.
pub const POLICIES_MERGED_MAX: usize = 8000;
/// Maximum length of the name of a gossiped bucket policy or setting. Never reached: bucket names are limited
/// to 63 bytes.
pub const POLICY_NAME_BYTES_MAX: usize = 255;
/// Maximum encoded size of a gossiped bucket policy or setting. Never reached: each has fewer than
/// 250 bytes.
pub const POLICY_BYTES_MAX: usize = 512;

/// Returns true for the reserved name of a cluster-wide setting, which is gossiped with the bucket policies
/// but does not count towards their limit.
pub(super) fn is_setting(name: &str) -> bool {
    [FORMATS_NAME, FLOOR_NAME].contains(&name) || name.starts_with(REGION_PREFIX)
}

/// A versioned bucket policy or setting. The higher (version, bytes) wins a merge.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyEntry {
    /// The version of the gossiped bucket policy or setting. Increases with every change, and the higher
    /// version wins.
    pub version: u64,
    /// The encoded bucket policy, or empty for a setting. Gossip replicates the bytes without decoding them.
    pub bytes: Bytes,
}

/// A summary of a policy set, used to check whether two nodes have the same policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoliciesDigest {
    pub count: u64,
    /// The first 8 bytes of the SHA-256 of the encoded set.
    pub hash: u64,
}

/// The reason why a policy entry was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyEntryError {
    /// The name of a bucket policy is empty or too long. Holds its length in bytes.
    #[error("the bucket policy's name has {0} bytes, 1 to {POLICY_NAME_BYTES_MAX} are allowed")]
    Name(usize),
    /// The encoded bucket policy is too long.
    #[error("the encoded policy {name:?} has {bytes} bytes, at most {POLICY_BYTES_MAX} are allowed")]
    TooLong { name: String, bytes: usize },
    /// The maximum number of policies is reached.
    #[error("policy {0:?} was not stored: the limit of {POLICIES_MAX} policies is reached")]
    Full(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Policies(BTreeMap<String, PolicyEntry>);

impl Policies {
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &PolicyEntry)> {
        self.0.iter().map(|(name, policy)| (name.as_str(), policy))
    }

    pub(super) fn get(&self, name: &str) -> Option<&PolicyEntry> {
        self.0.get(name)
    }

    /// Returns the version up to which a peer's bucket policy counts as deleted and purged if this set lacks
    /// it.
    pub(super) fn floor(&self) -> u64 {
        self.get(FLOOR_NAME).map_or(0, |floor| floor.version)
    }

    fn formats(&self) -> Formats {
        self.get(FORMATS_NAME).map_or_else(Formats::default, |setting| {
            Formats::finished(setting.version.try_into().unwrap_or(u32::MAX))
        })
    }

    /// Merges another node's whole set of bucket policies and settings. Returns the names whose entries
    /// changed or disappeared, ascending, and the errors for entries that were rejected or evicted.
    pub(super) fn merge(
        &mut self,
        remote: Vec<(String, PolicyEntry)>,
    ) -> (Vec<String>, Vec<PolicyEntryError>) {
        let (mut changed, mut errors) = (BTreeSet::new(), Vec::new());
        let (floor, remote) = (self.floor(), Self(remote.into_iter().collect()));
        let is_purged = |name: &str, entry: &PolicyEntry, set: &Self, floor: u64| {
            let is_purgeable = !is_setting(name) || name.starts_with(LIMITS_PREFIX);
            floor > 0 && entry.version <= floor && is_purgeable && set.get(name).is_none()
        };
        let remote_floor = remote.floor();
        let purged = self
            .0
            .extract_if(.., |name, entry| is_purged(name, entry, &remote, remote_floor));
        changed.extend(purged.map(|(name, _)| name));
        let mut added = BTreeSet::new();
        for (name, entry) in remote.0 {
            if let Err(error) = check(&name, &entry) {
                errors.push(error);
            } else if !is_purged(&name, &entry, self, floor) && self.get(&name) < Some(&entry) {
                if self.0.insert(name.clone(), entry).is_none() {
                    added.insert(name.clone());
                }
                changed.insert(name);
            }
        }
        // Every node evicts the last names in order, so that the views still converge.
        while self.slots_used() > POLICIES_MERGED_MAX
            && let Some((name, _)) = self.0.pop_last()
        {
            if added.contains(&name) {
                changed.remove(&name);
            } else {
                changed.insert(name.clone());
            }
            errors.push(PolicyEntryError::Full(name));
        }
        (changed.into_iter().collect(), errors)
    }

    /// Stores a bucket policy or setting that this node has created; it never evicts another. Returns false
    /// if the known entry is the same or larger.
    pub(super) fn put(&mut self, name: &str, policy: PolicyEntry) -> Result<bool, PolicyEntryError> {
        check(name, &policy)?;
        if !is_setting(name) && self.get(name).is_none() && self.slots_used() >= POLICIES_MAX {
            return Err(PolicyEntryError::Full(name.to_owned()));
        }
        let is_newer = self.get(name) < Some(&policy);
        if is_newer {
            self.0.insert(name.to_owned(), policy);
        }
        Ok(is_newer)
    }

    /// Removes the named bucket policies, and records that missing policies up to `version` count as deleted,
    /// so that gossip cannot bring them back.
    pub(super) fn purge<'a>(&mut self, names: impl Iterator<Item = &'a str>, version: u64) {
        for name in names {
            self.0.remove(name);
        }
        if version > self.floor() {
            let bytes = Bytes::new();
            self.0
                .insert(FLOOR_NAME.to_owned(), PolicyEntry { version, bytes });
        }
    }

    /// Returns a copy without the region state, which applies only to the cluster that wrote it.
    pub(super) fn without_region_state(&self) -> Self {
        let mut policies = self.clone();
        policies
            .0
            .retain(|name, _| !name.starts_with(REGION_PREFIX) || name.starts_with(LIMITS_PREFIX));
        policies
    }

    fn slots_used(&self) -> usize {
        // The names of settings sort before those of buckets.
        self.0.len() - self.0.keys().take_while(|name| is_setting(name)).count()
    }

    pub(super) fn digest(&self) -> PoliciesDigest {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        PoliciesDigest {
            count: self.0.len() as u64,
            hash: digest_u64(&bytes),
        }
    }

    /// Appends the number of entries, then the name, version and contents of each, in ascending order of
    /// name.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.len() as u64);
        for (name, policy) in &self.0 {
            put_bytes(out, name.as_bytes());
            put_varint(out, policy.version);
            put_bytes(out, &policy.bytes);
        }
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.count(4)?;
        if count > POLICIES_MERGED_MAX + SETTINGS_BOUND {
            return Err(DecodeError::Invalid("number of policies"));
        }
        let mut policies = BTreeMap::new();
        for _ in 0..count {
            let name = String::from_utf8(reader.bytes()?.to_vec())
                .map_err(|_| DecodeError::Invalid("policy's name"))?;
            let policy = PolicyEntry {
                version: reader.varint()?,
                bytes: reader.bytes()?,
            };
            let is_ascending = policies.last_key_value().is_none_or(|(last, _)| *last < name);
            if !is_ascending || check(&name, &policy).is_err() {
                return Err(DecodeError::Invalid("policy"));
            }
            policies.insert(name, policy);
        }
        Ok(Self(policies))
    }
}

impl View {
    /// Merges the bucket policies beyond [`POLICIES_MAX`], which a store below format generation 3 keeps
    /// separately from the view. Merging an outdated encoding is harmless.
    ///
    /// # Errors
    /// If the bytes are corrupt.
    pub fn merge_excess_policies(&mut self, bytes: Bytes) -> Result<(), DecodeError> {
        let mut reader = Reader::new(bytes);
        let excess = Policies::decode(&mut reader)?;
        reader.finish()?;
        self.policy_set_mut().merge(excess.0.into_iter().collect());
        Ok(())
    }

    /// Returns the format generation that the cluster has finished upgrading to.
    pub fn formats(&self) -> Formats {
        self.policy_set().formats()
    }

    /// Records that the cluster's upgrade is finished, so that nodes may write the data formats of
    /// `generation`. The caller must persist the view before gossiping the change.
    pub fn finish_upgrade(&mut self, generation: u32) {
        let setting = PolicyEntry {
            version: generation.into(),
            bytes: Bytes::new(),
        };
        // This cannot fail, because settings do not count towards the policy limit.
        let _ = self.put_policy(FORMATS_NAME, setting);
    }
}

fn check(name: &str, policy: &PolicyEntry) -> Result<(), PolicyEntryError> {
    if name.is_empty() || name.len() > POLICY_NAME_BYTES_MAX {
        return Err(PolicyEntryError::Name(name.len()));
    }
    if policy.bytes.len() > POLICY_BYTES_MAX {
        return Err(PolicyEntryError::TooLong {
            name: name.to_owned(),
            bytes: policy.bytes.len(),
        });
    }
    Ok(())
}
