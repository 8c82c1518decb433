//! Merges the changes that different regions have made to one bucket's policy.
//!
//! A policy's version counts its changes, so it cannot order the changes of two regions. A linked cluster
//! therefore also records when each setting was last changed, in the gossiped entry `!region-policy/BUCKET`:
//!
//! ```text
//!   version    the version of the policy's entry
//!   contents   the policy's entry ‖ for each of SETTINGS: time ‖ author ‖ seen time ‖ conflict flag (varints)
//! ```
//!
//! The record applies only to the entry that it repeats. For a policy without a record, as after a change by
//! an older release, the higher version wins.

use std::collections::BTreeMap;

use super::buckets::tombstone;
use super::policies::PolicyEntry;
use super::view::View;
use crate::bucket::BucketPolicy;
use crate::mutant;
use crate::types::digest_u64;
use crate::wire::{Reader, put_varint};

const EDITS_PREFIX: &str = "!region-policy/";
/// The time for which a conflict is reported, unless the setting is changed again.
const CONFLICT_REPORTED_MS: u64 = 7 * 24 * 3_600_000;

type CopySetting = fn(&mut BucketPolicy, &BucketPolicy);

/// The settings that merge independently. N, R and W constrain each other, so they count as one.
const SETTINGS: [(&str, CopySetting); 4] = [
    ("quorum", |to, from| (to.n, to.r, to.w) = (from.n, from.r, from.w)),
    ("conflict", |to, from| to.conflict = from.conflict),
    ("ttl", |to, from| {
        // Recording a removal again is no change of the setting, so it cannot override one.
        if to.ttl_ms != from.ttl_ms {
            (to.ttl_ms, to.ttl_removed_ms) = (from.ttl_ms, from.ttl_removed_ms);
        }
    }),
    ("read-repair", |to, from| to.read_repair = from.read_repair),
];

/// The latest change of one setting. The greater change wins. All fields are 0 if no change is recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct SettingEdit {
    /// Unix milliseconds. Later than the time of the change that this one replaced.
    changed_ms: u64,
    /// A digest of the ID of the cluster that made the change.
    author: u64,
    /// The time of the latest change by another region that the author had received.
    seen_ms: u64,
    /// True if this change has won against a concurrent one.
    has_conflict: bool,
}

/// A policy with the latest change of each setting.
#[derive(Debug, Clone, PartialEq, Eq)]
struct EditedPolicy {
    policy: BucketPolicy,
    is_deleted: bool,
    edits: [SettingEdit; SETTINGS.len()],
}

fn differs(copy: CopySetting, first: &BucketPolicy, second: &BucketPolicy) -> bool {
    let mut changed = first.clone();
    copy(&mut changed, second);
    changed != *first
}

impl SettingEdit {
    /// Returns this change as the winner against `loser`, which set another value.
    fn overriding(mut self, loser: Self) -> Self {
        self.has_conflict |= self.author != loser.author && self.seen_ms < loser.changed_ms;
        self
    }
}

impl EditedPolicy {
    /// Decodes a policy that has no recorded changes.
    fn without_edits(entry: &PolicyEntry) -> Option<Self> {
        let policy = BucketPolicy::decode(entry.bytes.clone()).ok()?;
        Some(Self {
            is_deleted: policy.version > entry.version,
            policy,
            edits: Default::default(),
        })
    }

    /// Returns `None` if `record` belongs to another entry or is corrupt.
    fn decode(entry: &PolicyEntry, record: &PolicyEntry) -> Option<Self> {
        if record.version != entry.version || !record.bytes.starts_with(&entry.bytes) {
            return None;
        }
        let mut reader = Reader::new(record.bytes.slice(entry.bytes.len()..));
        let mut decoded = Self::without_edits(entry)?;
        for edit in &mut decoded.edits {
            *edit = SettingEdit {
                changed_ms: reader.varint().ok()?,
                author: reader.varint().ok()?,
                seen_ms: reader.varint().ok()?,
                has_conflict: reader.varint().ok()? != 0,
            };
        }
        Some(decoded)
    }

    /// Returns the policy's entry and the record of its changes.
    fn encode(&self) -> (PolicyEntry, PolicyEntry) {
        let (version, bytes) = (self.policy.version, self.policy.encode());
        let entry = if self.is_deleted {
            tombstone(&self.policy.name, version)
        } else {
            PolicyEntry { version, bytes }
        };
        let mut bytes = entry.bytes.to_vec();
        for edit in &self.edits {
            for number in [
                edit.changed_ms,
                edit.author,
                edit.seen_ms,
                edit.has_conflict.into(),
            ] {
                put_varint(&mut bytes, number);
            }
        }
        let (version, bytes) = (entry.version, bytes.into());
        (entry, PolicyEntry { version, bytes })
    }

    fn latest_edit(&self) -> SettingEdit {
        self.edits.into_iter().max().unwrap_or_default()
    }

    /// Merges the policy of a lower entry into this one. The result has a new version if it differs from this
    /// policy, so that gossip and older releases prefer it to both.
    fn merge(&self, lower: &Self) -> Self {
        let mut merged = self.clone();
        if self.is_deleted == lower.is_deleted {
            for (((_, copy), edit), other) in SETTINGS.into_iter().zip(&mut merged.edits).zip(lower.edits) {
                let (winner, loser) = (other.max(*edit), other.min(*edit));
                if other > *edit {
                    copy(&mut merged.policy, &lower.policy);
                }
                let is_contested = differs(copy, &self.policy, &lower.policy);
                *edit = if is_contested {
                    winner.overriding(loser)
                } else {
                    winner
                };
            }
            let removed_ms = self.policy.ttl_removed_ms.max(lower.policy.ttl_removed_ms);
            merged.policy = merged.policy.with_ttl_removed_at(removed_ms);
        } else {
            // A deletion does not merge with single settings: a changed TTL must not revive a bucket without
            // its data type.
            let mut loser = lower;
            if lower.latest_edit() > self.latest_edit() {
                (merged, loser) = (lower.clone(), self);
            }
            if let Some(latest) = merged.edits.iter_mut().max() {
                *latest = latest.overriding(loser.latest_edit());
            }
        }
        merged.policy.version = self.policy.version;
        if merged != *self {
            merged.policy.version = self.policy.version.max(lower.policy.version) + 1;
            merged.policy.version += u64::from(merged.is_deleted);
        }
        merged
    }
}

impl View {
    /// Applies `change` to the policy of `bucket`. If the cluster is linked to other regions, records that
    /// the settings that differ afterwards were changed at `now_ms` (Unix milliseconds).
    pub fn edit_policy<T>(&mut self, bucket: &str, now_ms: u64, change: impl FnOnce(&mut Self) -> T) -> T {
        let decode = |view: &Self| {
            let without_edits = || EditedPolicy::without_edits(view.policy(bucket)?);
            view.edited_policy(bucket).or_else(without_edits)
        };
        let old = decode(self);
        let result = change(self);
        let Some(mut new) = decode(self).filter(|new| Some(new) != old.as_ref() && self.roster().is_linked())
        else {
            return result;
        };
        let absent = || (BucketPolicy::default_for(bucket), true, Default::default());
        let (old_policy, was_deleted, edits) =
            old.map_or_else(absent, |old| (old.policy, old.is_deleted, old.edits));
        let author = digest_u64(&self.cluster_id().0);
        new.edits = edits;
        let changed_ms = now_ms.max(new.latest_edit().changed_ms + 1);
        // A recreated policy must be later than its deletion even if it has only default settings.
        let replaces_all = new.is_deleted || (was_deleted && new.latest_edit().changed_ms > 0);
        for ((_, copy), edit) in SETTINGS.into_iter().zip(&mut new.edits) {
            if replaces_all || differs(copy, &old_policy, &new.policy) {
                *edit = SettingEdit {
                    changed_ms,
                    author,
                    seen_ms: if edit.author == author {
                        edit.seen_ms
                    } else {
                        edit.changed_ms
                    },
                    has_conflict: false,
                };
            }
        }
        self.put_edited_policy(&new);
        result
    }

    /// Returns the record of changes of each bucket that has one.
    pub fn policy_edit_entries(&self) -> impl Iterator<Item = (&str, &PolicyEntry)> {
        self.policies()
            .filter_map(|(name, record)| Some((name.strip_prefix(EDITS_PREFIX)?, record)))
    }

    /// Returns the bucket, the setting and the Unix milliseconds until which to report it, for each change
    /// that has won against a concurrent change in another region.
    pub fn policy_conflicts(&self) -> Vec<(String, &'static str, u64)> {
        let mut conflicts = Vec::new();
        for edited in self
            .policy_edit_entries()
            .filter_map(|(bucket, _)| self.edited_policy(bucket))
        {
            for ((setting, _), edit) in SETTINGS.into_iter().zip(edited.edits) {
                if edit.has_conflict {
                    let setting = if edited.is_deleted { "deletion" } else { setting };
                    let until_ms = edit.changed_ms.saturating_add(CONFLICT_REPORTED_MS);
                    conflicts.push((edited.policy.name.clone(), setting, until_ms));
                }
            }
        }
        conflicts
    }

    /// Merges a peer's policies by setting, where both have recorded their changes. By version alone, a change
    /// that one member has pulled from another region could undo a later change at another member. Returns the
    /// names of the entries that have changed.
    pub(super) fn merge_gossiped_edits(&mut self, remote: &[(String, PolicyEntry)]) -> Vec<String> {
        mutant!("GossipUndoesPolicyChange", return Vec::new());
        let remote: BTreeMap<&str, &PolicyEntry> =
            remote.iter().map(|(name, entry)| (&**name, entry)).collect();
        let mut changed = Vec::new();
        for (&name, &record) in &remote {
            if let Some(bucket) = name.strip_prefix(EDITS_PREFIX)
                && let Some(&entry) = remote.get(bucket)
                && self.policy(bucket) != Some(entry)
                && self.edited_policy(bucket).is_some()
            {
                let before = self.policy(bucket).cloned();
                self.merge_edited_policy(bucket, entry, record);
                if self.policy(bucket) != before.as_ref() {
                    changed.extend([name.to_owned(), bucket.to_owned()]);
                }
            }
        }
        changed
    }

    /// Merges another region's policy `entry` of `bucket`, with the `record` of its changes.
    pub(super) fn merge_edited_policy(&mut self, bucket: &str, entry: &PolicyEntry, record: &PolicyEntry) {
        let Some(remote) = EditedPolicy::decode(entry, record).filter(|remote| remote.policy.name == bucket)
        else {
            return;
        };
        let is_higher = Some(entry) > self.policy(bucket);
        match self.edited_policy(bucket) {
            Some(own) if is_higher => self.put_edited_policy(&remote.merge(&own)),
            Some(own) if self.policy(bucket) != Some(entry) => self.put_edited_policy(&own.merge(&remote)),
            // The caller merges the entry itself, subject to the floor and the limit on policies.
            _ => drop(self.put_policy(&format!("{EDITS_PREFIX}{bucket}"), record.clone())),
        }
    }

    fn edited_policy(&self, bucket: &str) -> Option<EditedPolicy> {
        EditedPolicy::decode(
            self.policy(bucket)?,
            self.policy(&format!("{EDITS_PREFIX}{bucket}"))?,
        )
    }

    fn put_edited_policy(&mut self, edited: &EditedPolicy) {
        let (bucket, (entry, record)) = (&edited.policy.name, edited.encode());
        // Neither can fail: the bucket already has a slot, and a record is far below the size limit.
        let _ = self.put_policy(bucket, entry);
        let _ = self.put_policy(&format!("{EDITS_PREFIX}{bucket}"), record);
    }
}
