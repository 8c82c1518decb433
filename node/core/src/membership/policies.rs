//! Named settings of the whole cluster. The view carries them without reading them. They are the policies of
//! buckets and, under a name that no bucket can have, the last upgrade that was [finished](crate::formats).
//!
//! Under each name the larger (version, bytes) wins. If there are more than [`POLICIES_MAX`] buckets, the
//! first ones in order are kept. So all views end with the same set, whatever the order in which the news
//! arrives.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::view::View;
use crate::formats::Formats;
use crate::types::digest_u64;
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};

/// The setting whose version is the generation of formats that the cluster has finished its upgrades to. The first release
/// carries it like any other, and finds that it is no bucket's policy.
pub const FORMATS_NAME: &str = "!formats";
/// Most bucket policies that a view holds.
pub const POLICIES_MAX: usize = 1000;
/// Longest name in bytes.
pub const POLICY_NAME_BYTES_MAX: usize = 255;
/// Longest contents in bytes.
pub const POLICY_BYTES_MAX: usize = 512;

/// One setting; the larger wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyEntry {
    /// Grows with every change.
    pub version: u64,
    /// What the owner of the setting wrote.
    pub bytes: Bytes,
}

/// Whether two nodes hold the same policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoliciesDigest {
    pub count: u64,
    /// The first 8 bytes of the SHA-256 of all of them.
    pub hash: u64,
}

/// A policy that cannot be kept.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyEntryError {
    /// The name is empty or too long.
    #[error("the policy's name has {0} bytes, 1 to {POLICY_NAME_BYTES_MAX} are allowed")]
    Name(usize),
    /// The contents are too long.
    #[error("policy {name:?} has {bytes} bytes, at most {POLICY_BYTES_MAX} are allowed")]
    TooLong { name: String, bytes: usize },
    /// There is no room for another.
    #[error("policy {0:?} was not kept: at most {POLICIES_MAX} are")]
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

    /// Takes a policy that somebody keeps already; false if it changes nothing.
    pub(super) fn merge(&mut self, name: &str, policy: PolicyEntry) -> Result<bool, PolicyEntryError> {
        check(name, &policy)?;
        if self.0.get(name).is_some_and(|known| *known >= policy) {
            return Ok(false);
        }
        self.0.insert(name.to_owned(), policy);
        if self.0.len() > self.most()
            && let Some((dropped, _)) = self.0.pop_last()
            && dropped == name
        {
            return Err(PolicyEntryError::Full(dropped));
        }
        Ok(true)
    }

    /// Takes a policy that is new to the cluster: it displaces no other.
    pub(super) fn put(&mut self, name: &str, policy: PolicyEntry) -> Result<bool, PolicyEntryError> {
        if name != FORMATS_NAME && self.0.len() >= self.most() && !self.0.contains_key(name) {
            return Err(PolicyEntryError::Full(name.to_owned()));
        }
        self.merge(name, policy)
    }

    /// Names that there is room for. The first release has read no more than [`POLICIES_MAX`] of all kinds, but what is not
    /// a bucket's is there only once it is gone for good.
    fn most(&self) -> usize {
        POLICIES_MAX + usize::from(self.0.contains_key(FORMATS_NAME))
    }

    pub(super) fn digest(&self) -> PoliciesDigest {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        PoliciesDigest {
            count: self.0.len() as u64,
            hash: digest_u64(&bytes),
        }
    }

    /// Number, then for each, ascending by name: name, version, contents.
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
        if count > POLICIES_MAX + 1 {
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
            let after = policies.last_key_value().is_none_or(|(last, _)| *last < name);
            if !after || check(&name, &policy).is_err() {
                return Err(DecodeError::Invalid("policy"));
            }
            policies.insert(name, policy);
        }
        Ok(Self(policies))
    }
}

impl View {
    /// How far the cluster has finished its upgrades.
    pub fn formats(&self) -> Formats {
        let finished = self.policy(FORMATS_NAME);
        finished.map_or_else(Formats::default, |setting| {
            Formats::finished(setting.version.try_into().unwrap_or(u32::MAX))
        })
    }

    /// Finishes the upgrade to a generation of formats. To be on disk before anybody is told of it.
    pub fn finish_upgrade(&mut self, generation: u32) {
        let setting = PolicyEntry {
            version: generation.into(),
            bytes: Bytes::new(),
        };
        // There is always room for it.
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
