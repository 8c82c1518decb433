//! Stores the [`Roster`] in the gossiped settings of a view, and merges the bucket policies of other regions.
//!
//! | name | version | contents |
//! |---|---|---|
//! | `!region` | see `stage_entry` | the stage's tag ‖ the database ID, if any |
//! | `!region/NAME` | 2 × generation + 1 if unlinked | cluster ID ‖ heartbeat (8 bytes, big-endian) |
//! | `!region-removed/NAME` | counts the changes | milliseconds (8 bytes, big-endian), or nothing |
//!
//! The entries of a name sort like its [`Registration`]s, so gossip keeps the newest.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::buckets::tombstone;
use super::policies::{PolicyEntry, REGION_PREFIX, is_setting};
use super::view::View;
use crate::bucket::BucketPolicy;
use crate::mutant;
use crate::regions::{RegionName, RegionStage, Registration, Roster};
use crate::types::{ClusterId, digest_u64};
use crate::wire::{put_bytes, put_varint};

const STAGE_NAME: &str = REGION_PREFIX;
const REGISTRATION_PREFIX: &str = "!region/";
const REMOVED_PREFIX: &str = "!region-removed/";
/// The version of the stage `Copying`. No number of changes between `Undecided` and `New` reaches it.
const COPYING_VERSION: u64 = 1 << 32;

fn stage_entry(stage: RegionStage, next_version: u64) -> PolicyEntry {
    let (version, tag) = match stage {
        RegionStage::Undecided => (next_version, 0),
        RegionStage::New => (next_version, 1),
        RegionStage::Copying(_) => (COPYING_VERSION, 2),
        RegionStage::Complete(_) => (COPYING_VERSION + 1, 3),
    };
    let database = stage.database().into_iter().flat_map(|database| database.0);
    let bytes = std::iter::once(tag).chain(database).collect();
    PolicyEntry { version, bytes }
}

fn decode_stage(entry: &PolicyEntry) -> Option<RegionStage> {
    let (tag, database) = entry.bytes.split_first()?;
    let database = database.try_into().ok().map(ClusterId);
    match tag {
        1 => Some(RegionStage::New),
        2 => database.map(RegionStage::Copying),
        3 => database.map(RegionStage::Complete),
        _ => None,
    }
}

fn registration_entry(registration: &Registration) -> PolicyEntry {
    PolicyEntry {
        version: u64::from(registration.generation) << 1 | u64::from(registration.is_unlinked),
        bytes: [&registration.cluster.0[..], &registration.heartbeat.to_be_bytes()]
            .concat()
            .into(),
    }
}

fn decode_registration(entry: &PolicyEntry) -> Option<Registration> {
    let (cluster, heartbeat) = entry.bytes.split_first_chunk()?;
    Some(Registration {
        generation: u32::try_from(entry.version >> 1).ok()?,
        is_unlinked: entry.version & 1 == 1,
        cluster: ClusterId(*cluster),
        heartbeat: u64::from_be_bytes(heartbeat.try_into().ok()?),
    })
}

impl View {
    /// Decodes the cluster's region state.
    pub fn roster(&self) -> Roster {
        let decode_removed = |entry: &PolicyEntry| Some(u64::from_be_bytes(entry.bytes[..].try_into().ok()?));
        Roster {
            cluster: self.cluster_id(),
            stage: self.policy(STAGE_NAME).and_then(decode_stage).unwrap_or_default(),
            registrations: self.decode_by_region(REGISTRATION_PREFIX, decode_registration),
            removed_ms: self.decode_by_region(REMOVED_PREFIX, decode_removed),
        }
    }

    fn decode_by_region<T>(
        &self,
        prefix: &str,
        decode: impl Fn(&PolicyEntry) -> Option<T>,
    ) -> BTreeMap<RegionName, T> {
        let settings = self.policies().take_while(|(name, _)| is_setting(name));
        settings
            .filter_map(|(name, entry)| {
                Some((RegionName::new(name.strip_prefix(prefix)?).ok()?, decode(entry)?))
            })
            .collect()
    }

    /// Applies `change` to the cluster's region state.
    pub fn update_roster<T>(&mut self, change: impl FnOnce(&mut Roster) -> T) -> T {
        let old = self.roster();
        let mut new = old.clone();
        let result = change(&mut new);
        let next_version = |name: &str| self.policy(name).map_or(1, |entry| entry.version + 1);
        let mut entries = Vec::new();
        if new.stage != old.stage {
            entries.push((
                STAGE_NAME.to_owned(),
                stage_entry(new.stage, next_version(STAGE_NAME)),
            ));
        }
        for (region, registration) in &new.registrations {
            entries.push((
                format!("{REGISTRATION_PREFIX}{region}"),
                registration_entry(registration),
            ));
        }
        let regions: BTreeSet<&RegionName> = old.removed_ms.keys().chain(new.removed_ms.keys()).collect();
        for region in regions {
            let (name, removed_ms) = (format!("{REMOVED_PREFIX}{region}"), new.removed_ms.get(region));
            if removed_ms != old.removed_ms.get(region) {
                let bytes =
                    removed_ms.map_or_else(Bytes::new, |ms| Bytes::copy_from_slice(&ms.to_be_bytes()));
                let version = next_version(&name);
                entries.push((name, PolicyEntry { version, bytes }));
            }
        }
        for (name, entry) in entries {
            // This cannot fail, because settings are small and do not count towards the policy limit.
            let _ = self.put_policy(&name, entry);
        }
        result
    }

    /// Returns the gossip entries of all bucket policies, including deleted ones, without the settings.
    pub fn bucket_entries(&self) -> impl Iterator<Item = (&str, &PolicyEntry)> {
        self.policies().filter(|(name, _)| !is_setting(name))
    }

    /// Returns a digest of [`bucket_entries`](Self::bucket_entries).
    pub fn buckets_digest(&self) -> u64 {
        let mut bytes = Vec::new();
        for (name, entry) in self.bucket_entries() {
            put_bytes(&mut bytes, name.as_bytes());
            put_varint(&mut bytes, entry.version);
            put_bytes(&mut bytes, &entry.bytes);
        }
        digest_u64(&bytes)
    }

    /// Returns the version up to which this view ignores a bucket policy that it does not have.
    pub fn policy_floor(&self) -> u64 {
        self.policy_set().floor()
    }

    /// Merges all bucket policies of another region. The later change of each setting wins if both regions
    /// have recorded [their changes](Self::policy_edit_entries), and otherwise the higher version. With
    /// `remote_wins`, as when a new region joins, the other region's policies win regardless, because its
    /// data was written under them.
    ///
    /// Linked regions never purge deleted policies, but `remote_floor` may stem from an earlier purge. A local
    /// policy that the other region would ignore gets a version above that floor.
    pub fn merge_region_policies(
        &mut self,
        remote: &[(String, PolicyEntry)],
        remote_edits: &[(String, PolicyEntry)],
        remote_floor: u64,
        remote_wins: bool,
    ) {
        let remote: BTreeMap<String, PolicyEntry> = remote
            .iter()
            .filter(|(name, _)| !is_setting(name))
            .cloned()
            .collect();
        // Returns the policy of an entry, and true if the entry is a tombstone.
        let decode = |entry: &PolicyEntry| {
            let policy = BucketPolicy::decode(entry.bytes.clone()).ok()?;
            Some((policy.version > entry.version, policy))
        };
        let with_version = |policy: BucketPolicy, version: u64| PolicyEntry {
            version,
            bytes: BucketPolicy { version, ..policy }.encode(),
        };
        let raise = |(name, own): (&str, &PolicyEntry)| {
            let (is_deleted, policy) = decode(own)?;
            let entry = match remote.get(name) {
                None if own.version > remote_floor => return None,
                None if is_deleted => tombstone(name, remote_floor + 2),
                None => with_version(policy, remote_floor + 1),
                Some(other) if remote_wins && own > other => {
                    let (_, other) = decode(other).filter(|(is_deleted, _)| !is_deleted)?;
                    with_version(other, policy.version + 1)
                }
                Some(_) => return None,
            };
            Some((name.to_owned(), entry))
        };
        let raised: Vec<(String, PolicyEntry)> = self.bucket_entries().filter_map(raise).collect();
        self.policy_set_mut().merge(raised);
        for (bucket, record) in remote_edits {
            mutant!("MostEditedPolicyWins", break);
            if let Some(entry) = remote.get(bucket) {
                self.merge_edited_policy(bucket, entry, record);
            }
        }
        self.policy_set_mut().merge(remote.into_iter().collect());
    }
}
