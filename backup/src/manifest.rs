//! The backup manifest. A backup exists exactly when its manifest does. The manifest is human-readable JSON,
//! and its last field is a checksum of all preceding bytes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{
    error::{Error, Kind},
    hex,
};

mod bucket;

pub use bucket::Bucket;

/// Number of slices: equal ranges of the hash space, each with its own files. It is independent of the
/// cluster's partition count.
pub const SLICES: u32 = 256;

/// Format of an unencrypted backup.
const FORMAT: u32 = 1;
/// Format of an encrypted backup. Releases without encryption reject it, and delete no files from a
/// destination that contains it.
pub(crate) const ENCRYPTED_FORMAT: u32 = 2;
/// Format of any backup with compacted CRDT values, and the newest format. Earlier releases reject it,
/// because their nodes would serve those values as plain bytes.
const COMPACTED_FORMAT: u32 = 3;
const CHECKSUM_FIELD: &str = ",\"sha256\":\"";
/// Length of the manifest's suffix: `CHECKSUM_FIELD`, 64 hex digits, a quote, a brace and a newline.
const CHECKSUM_BYTES: usize = CHECKSUM_FIELD.len() + 64 + 3;

/// The manifest of a finished or in-progress backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Manifest format version. Versions newer than this release supports are rejected.
    pub format: u32,
    /// Sequence number, in the order of publication. Concurrently created backups may have the same number.
    pub number: u64,
    /// Random backup ID.
    pub id: String,
    /// ID of the cluster that was backed up, formatted as a UUID.
    pub cluster: String,
    /// Version of the dynamoctl that created the backup.
    pub release: String,
    /// Time at which the backup started, in Unix milliseconds.
    pub began_ms: u64,
    /// `None` in manifests of earlier releases: use [`start_order`](Self::start_order).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<StartOrder>,
    /// End time in Unix milliseconds, or 0 while the backup is in progress.
    pub ended_ms: u64,
    /// Number of ring partitions (Q). Informational: the backup can be restored with a different number.
    pub partitions: u32,
    /// Replication factor (N) of the cluster that was backed up. Informational: a restore does not use it.
    pub factor: u32,
    /// The highest round of conditional writes that a member had promised when the backup started. A restore
    /// continues above it, so that fencing tokens keep increasing. 0 in manifests of earlier releases.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub highest_round: u32,
    /// The smallest write quorum (W) of any bucket, if members did not respond. 0 if it is unknown, as in
    /// manifests of earlier releases.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub write_quorum_min: u32,
    /// True if the backup was read from the cluster over TLS. False in manifests of earlier releases.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tls: bool,
    /// The cluster's members at the time of the backup. Informational: a restore does not use them.
    pub members: Vec<Member>,
    /// The policies and limits of all buckets with a policy. Empty in an encrypted backup until it is
    /// [unsealed](crate::Decrypter::unseal).
    pub buckets: Vec<Bucket>,
    /// Present if the backup is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// The backup's data, split into equal ranges of the hash space (slices), by slice index. A finished
    /// backup has all [`SLICES`].
    pub slices: BTreeMap<u32, Slice>,
    /// Estimated lower and upper bound of the number of records that are neither deleted nor expired. They differ
    /// if keys were deleted while the backup ran. `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live_records: Option<[u64; 2]>,
    /// While the backup is in progress, the name of the backup whose files it reuses, or an empty string if
    /// it reuses none. [`ANY_BACKUP`](crate::repository::ANY_BACKUP) before that is decided. `None` in a
    /// finished backup, and in manifests of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shares: Option<String>,
    /// True if the backup's process stopped before finishing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
}

/// A logical timestamp that orders the backups of a repository by their start, whatever the clocks of the
/// machines that created them. A resumed backup keeps its timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StartOrder {
    /// The highest backup number that was published before the start. The backup's own number is higher.
    pub after: u64,
    /// Orders the backups with the same `after`.
    pub rank: u64,
}

impl StartOrder {
    /// Returns the timestamp of backup `number`, assuming that it overlapped no other backup.
    pub(crate) fn from_number(number: u64) -> Self {
        let after = number.saturating_sub(1);
        Self { after, rank: 0 }
    }
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// The encryption parameters and the confidential part of an encrypted backup's manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    /// Identifies the combination of cluster and recipients, without revealing the recipients.
    pub key_id: String,
    /// The last characters of each recipient's public key, for messages.
    pub recipients: Vec<String>,
    /// An age file in Base64, with the bucket policies and the key of the [index](crate::encryption::index).
    pub sealed: String,
}

/// The part of a backup manifest that is parsed first, to reject a newer format before parsing the rest.
#[derive(Deserialize)]
struct Version {
    format: u32,
}

/// A member of the cluster when the backup started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Member ID.
    pub id: String,
    /// Zone, or empty if the cluster has no zones.
    pub zone: String,
}

/// A backup's data for one range of the hash space.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Slice {
    /// Number of records in this slice of the backup, not counting those that newer files supersede.
    pub records: u64,
    /// Checksum of a backup slice: the wrapping sum of its record hashes, as in a node's Merkle trees. An
    /// encrypted backup sums the records' tokens instead.
    #[serde(with = "digits")]
    pub sum: u64,
    /// The slice's files, oldest first. Files written by older backups are shared with those backups.
    pub files: Vec<FileEntry>,
    /// Cluster members that did not send all of their records for this slice of the backup, as a map from
    /// member ID to cause. Writes acknowledged only by these members may be missing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lacks: BTreeMap<String, String>,
}

/// The manifest's description of a data file, used to verify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// Path in the repository. It starts with `files/` and the ID of the backup that wrote the file.
    pub name: String,
    /// Size of the backup file in bytes.
    pub bytes: u64,
    /// Number of records in the file.
    pub records: u64,
    /// Number of records in older backup files that this file marks as deleted or overwritten.
    pub gone: u64,
    /// Number of [range summaries](crate::encryption::index) in the file. 0 if the file is not encrypted.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub summaries: u64,
    /// SHA-256 of the whole file in hexadecimal.
    pub sha256: String,
    /// Buckets that have records in the file. `None` means that any bucket may: there are too many to list,
    /// the file is encrypted, or an earlier release wrote the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buckets: Option<BTreeSet<String>>,
    /// True if the file has compacted CRDT values. False if an earlier release wrote the file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub compacted: bool,
}

impl Backup {
    /// Creates an empty manifest.
    pub fn new(number: u64, id: String, cluster: String, began_ms: u64) -> Self {
        Self {
            format: FORMAT,
            number,
            id,
            cluster,
            release: env!("CARGO_PKG_VERSION").to_owned(),
            began_ms,
            start: None,
            ended_ms: 0,
            partitions: 0,
            factor: 0,
            highest_round: 0,
            write_quorum_min: 0,
            tls: false,
            members: Vec::new(),
            buckets: Vec::new(),
            encryption: None,
            slices: BTreeMap::new(),
            live_records: None,
            shares: None,
            stopped: false,
        }
    }

    /// Serializes the manifest, with at least the format that its files require, and appends its checksum.
    ///
    /// # Errors
    /// Fails only if JSON serialization fails, which no manifest can cause.
    pub fn encode(&self) -> Result<Bytes, Error> {
        let raised = self.files().any(|file| file.compacted).then(|| Self {
            format: self.format.max(COMPACTED_FORMAT),
            ..self.clone()
        });
        let json = serde_json::to_string(raised.as_ref().unwrap_or(self))
            .map_err(|error| Error::new(Kind::Other, error.to_string()))?;
        let body = json.strip_suffix('}').unwrap_or(&json);
        let checksum = hex(&Sha256::digest(body));
        Ok(format!("{body}{CHECKSUM_FIELD}{checksum}\"}}\n").into())
    }

    /// Verifies and parses a manifest. `name` is used in error messages.
    ///
    /// # Errors
    /// Fails if the manifest is corrupt or was written in a newer format.
    pub fn decode(name: &str, bytes: &[u8]) -> Result<Self, Error> {
        let body_bytes = bytes.len().checked_sub(CHECKSUM_BYTES);
        let (body, end) = body_bytes
            .map(|at| bytes.split_at(at))
            .ok_or_else(|| Error::damaged(name, "it is too short"))?;
        if *end != *format!("{CHECKSUM_FIELD}{}\"}}\n", hex(&Sha256::digest(body))).as_bytes() {
            return Err(Error::damaged(name, "its checksum is wrong"));
        }
        let json = [body, b"}"].concat();
        let unreadable = |error: serde_json::Error| Error::damaged(name, error);
        let Version { format } = serde_json::from_slice(&json).map_err(unreadable)?;
        if format > COMPACTED_FORMAT {
            let message = format!("{name} was written by a newer release; upgrade dynamoctl");
            return Err(Error::new(Kind::Newer, message));
        }
        serde_json::from_slice(&json).map_err(unreadable)
    }

    /// Returns the cluster members that did not send all of their records to this backup, as a map from
    /// member ID to cause. Writes acknowledged only by these members may be missing.
    pub fn missing_members(&self) -> BTreeMap<&str, &str> {
        let lacks = self.slices.values().flat_map(|slice| &slice.lacks);
        lacks
            .map(|(member, reason)| (member.as_str(), reason.as_str()))
            .collect()
    }

    /// Returns true if the backup contains every write that was acknowledged before it started, with its
    /// bucket's write quorum: in every slice, fewer members than that quorum did not respond.
    pub fn is_complete(&self) -> bool {
        let quorum = self.write_quorum_min.max(1) as usize;
        self.slices.values().all(|slice| slice.lacks.len() < quorum)
    }

    /// Returns true if both backups are unencrypted, or have the same cluster and recipients. Only such
    /// backups may share files.
    pub fn has_same_encryption(&self, other: &Self) -> bool {
        let [own, other] = [self, other].map(|backup| backup.encryption.as_ref());
        own.map(|own| &own.key_id) == other.map(|other| &other.key_id)
    }

    /// Returns the logical start time. Backups of earlier releases are ordered by their numbers.
    pub fn start_order(&self) -> StartOrder {
        self.start.unwrap_or_else(|| StartOrder::from_number(self.number))
    }

    /// Returns the total number of records, including tombstones.
    pub fn records(&self) -> u64 {
        self.slices.values().map(|slice| slice.records).sum()
    }

    /// Returns all files that the backup references.
    pub fn files(&self) -> impl Iterator<Item = &FileEntry> {
        self.slices.values().flat_map(|slice| &slice.files)
    }

    /// Returns the total size of the backup's files, and the size of the files that it does not share with
    /// older backups, in bytes.
    pub fn bytes(&self) -> (u64, u64) {
        let own_prefix = format!("files/{}/", self.id);
        let new = self.files().filter(|file| file.name.starts_with(&own_prefix));
        (
            self.files().map(|file| file.bytes).sum(),
            new.map(|file| file.bytes).sum(),
        )
    }

    /// Returns the names of all files that the backup references.
    pub fn file_names(&self) -> BTreeSet<String> {
        self.files().map(|file| file.name.clone()).collect()
    }
}

/// Serializes a `u64` as a hexadecimal string, because many JSON parsers round 64-bit numbers.
mod digits {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
    pub(super) fn serialize<S: Serializer>(number: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&format!("{number:016x}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        let text = String::deserialize(from)?;
        u64::from_str_radix(&text, 16).map_err(D::Error::custom)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use dynamo_core::{
        crdt::{self, DataType, LeafOperation, LeafType, TypedOperation, TypedUpdate},
        replica::EpochAllocator,
        types::Incarnation,
        version::{KeyState, Stamp},
    };

    use super::*;

    pub(crate) fn backup(number: u64, id: &str, files: &[&str]) -> Backup {
        let entry = |name: &&str| FileEntry {
            name: (*name).to_owned(),
            bytes: 5,
            records: 1,
            gone: 0,
            summaries: 0,
            sha256: "0".repeat(64),
            buckets: None,
            compacted: false,
        };
        let slice = Slice {
            records: 1,
            sum: u64::MAX,
            files: files.iter().map(entry).collect(),
            lacks: BTreeMap::new(),
        };
        Backup {
            slices: [(0, slice)].into(),
            ..Backup::new(number, id.to_owned(), "c".to_owned(), 7)
        }
    }

    #[test]
    fn any_bit_flip_in_a_manifest_is_detected() {
        let backup = backup(3, "ab", &["files/ab/0", "files/aa/0"]);
        let bytes = backup.encode().unwrap();
        assert_eq!(Backup::decode("m", &bytes).unwrap(), backup);
        assert_eq!(backup.bytes(), (10, 5));
        serde_json::from_slice::<serde_json::Value>(&bytes).unwrap();
        for offset in 0..bytes.len() {
            for bit in 0..8 {
                let mut flipped = bytes.to_vec();
                flipped[offset] ^= 1 << bit;
                let error = Backup::decode("m", &flipped).unwrap_err();
                assert_eq!(error.kind, Kind::Damaged, "bit {bit} of byte {offset}");
            }
        }
    }

    #[test]
    fn unencrypted_manifest_has_format_1_and_no_encryption_fields() {
        let bytes = backup(3, "ab", &["files/ab/0"]).encode().unwrap();
        let text = std::str::from_utf8(&bytes).unwrap();
        assert!(text.starts_with("{\"format\":1,"), "{text}");
        assert!(
            !text.contains("encryption") && !text.contains("summaries"),
            "{text}"
        );
    }

    #[test]
    fn only_a_compacted_counter_needs_the_newer_manifest_format() {
        let (counter, mut state) = (DataType::Leaf(LeafType::Counter), KeyState::new());
        for id in 1..=40 {
            let mut epochs = EpochAllocator::new(Incarnation { generation: 1, id }, 1);
            let update = TypedUpdate {
                operation: TypedOperation::Leaf(LeafOperation::Increment(1)),
                context: None,
                op_id: None,
                stamp: Stamp(id),
                expires_at_ms: None,
                keeps_expiry: false,
                wall_ms: 0,
                renewals: crdt::Renewals::Known,
                value_bytes_max: 1 << 20,
                heads: None,
                has_own_expiry: false,
            };
            let version = crdt::create_version(counter, Some(&state), None, &mut epochs, update);
            state = version.unwrap().state;
        }
        for (state, format) in [(crdt::compacted(&state, 0).unwrap(), 3), (state, 1)] {
            let record = crate::Record {
                position: Bytes::new(),
                state: state.encode(),
            };
            let mut writer = crate::FileWriter::default();
            writer.add(&record).unwrap();
            let mut backup = backup(1, "a", &[]);
            backup.slices.entry(0).or_default().files = vec![writer.finish(String::new()).unwrap().0];
            let stored = Backup::decode("m", &backup.encode().unwrap()).unwrap();
            assert_eq!(stored.format, format);
        }
    }

    #[test]
    fn newer_manifest_is_rejected_as_a_newer_format() {
        let newer = Backup {
            format: COMPACTED_FORMAT + 1,
            ..backup(3, "ab", &[])
        };
        let error = Backup::decode("m", &newer.encode().unwrap()).unwrap_err();
        assert_eq!(error.kind, Kind::Newer);
    }
}
