//! Keys of [`KeySpace::Meta`](crate::KeySpace::Meta).

use std::ops::RangeInclusive;

use bytes::Bytes;

/// Metadata key of the store's format version.
pub const FORMAT: &[u8] = b"format";
/// Metadata key of the node's identity: cluster id, member id, zone and weight.
pub const IDENTITY: &[u8] = b"identity";
/// Metadata key of the node's current incarnation, a period in which the node has lost no writes.
pub const INCARNATION: &[u8] = b"incarnation";
/// Metadata key of the number of process starts on this store.
pub const STARTS: &[u8] = b"starts";
/// Metadata key of the clean-stop marker, which exists only between a clean stop and the next start.
pub const CLEAN_STOP: &[u8] = b"clean-stop";
pub const VIEW: &[u8] = b"view";
/// Metadata key of the bucket policies that a store below format generation 3 keeps outside the gossip view.
pub const EXCESS_POLICIES: &[u8] = b"excess-policies";
/// Metadata key of the comma-separated gossip seed addresses that an administrator supplied.
pub const SEEDS: &[u8] = b"seeds";
/// Metadata key of a record that exists while the store may lack acknowledged writes.
pub const SUSPECT: &[u8] = b"suspect";
/// Metadata key of a record that exists once a peer has confirmed that this store was not rolled back.
pub const CONFIRMED: &[u8] = b"confirmed";
/// Metadata key of the previous incarnation and the sequence number that was recovered after it. The
/// record exists until peers have checked both for lost writes.
pub const PREVIOUS_INCARNATION: &[u8] = b"past";
/// Metadata key of the original node's address. The record exists while this store is a duplicate of a
/// running member's store and awaits an administrator's decision.
pub const COPY: &[u8] = b"copy";
/// Metadata key of the peer address that the member had before it moved to its current address.
pub const MOVED: &[u8] = b"moved";
/// Metadata key of the listing index's build progress, and of the node's start count at that time.
pub const INDEX_COVERAGE: &[u8] = b"listed";
/// Metadata keys under which earlier releases stored the ID of a completed restore, and the details of a restore.
pub const RESTORED: &[u8] = b"restored";
pub(crate) const LEGACY_RESTORE: &[u8] = b"restore";
/// Metadata key of the member's [restore record](crate::staging).
pub(crate) const RESTORE_RECORD: &[u8] = b"restore-record";
/// Metadata key of the record that identifies the valid [checkpoint](crate::checkpoint).
pub(crate) const CHECKPOINT_HEAD: &[u8] = b"checkpoint-head";
/// Prefix of the metadata keys of checkpoints and their logs.
pub(crate) const CHECKPOINT: &[u8] = b"checkpoint/";
/// The first key after those with the prefix [`CHECKPOINT`].
pub(crate) const CHECKPOINT_END: &[u8] = b"checkpoint0";
/// Metadata key of the [dead members](dynamo_core::gc::DeadMembers) that this member waits for. Older
/// releases ignore it.
pub const DEAD_MEMBERS: &[u8] = b"dead-members";
/// Metadata key of a record that exists once this member has learned of its removal, and hands off its
/// records. It contains the progress.
pub const HANDING_OFF: &[u8] = b"handing-off";
/// Metadata key of a record that exists once this member was removed and another node has taken its ID.
pub const REPLACED: &[u8] = b"replaced";
/// Prefix of the metadata keys of [promises](crate::promises).
pub(crate) const PROMISE: &[u8] = b"promise/";

/// Returns the metadata key of the promise for a partition, given as its range of key hashes.
pub(crate) fn promise(hashes: &RangeInclusive<u64>) -> Bytes {
    [
        PROMISE,
        &hashes.start().to_be_bytes(),
        &hashes.end().to_be_bytes(),
    ]
    .concat()
    .into()
}

/// Returns the metadata key of a segment of [receipts](crate::receipts). Older releases ignore it.
pub(crate) fn receipts(segment: u64) -> Bytes {
    [&b"receipts/"[..], &segment.to_be_bytes()].concat().into()
}

/// Returns the metadata key of a [retried write](dynamo_core::retry::RetriedWrite). Older releases ignore it.
pub(crate) fn retried_write(slot: u64) -> Bytes {
    [&b"retried/"[..], &slot.to_be_bytes()].concat().into()
}

/// Returns the metadata key of the progress of a [staged](crate::staging) slice.
pub(crate) fn staged_slice(slice: u32) -> Bytes {
    [&b"staged/"[..], &slice.to_be_bytes()].concat().into()
}

/// Returns the metadata key of a [staged](crate::staging) chunk. Chunks sort after all other metadata.
pub(crate) fn staged_chunk(slice: u32, index: u32) -> Bytes {
    [&b"~chunk/"[..], &slice.to_be_bytes(), &index.to_be_bytes()]
        .concat()
        .into()
}

/// Returns the metadata key of the entry with `number` that the process with the start count `starts` has logged.
/// Part 0 is a log entry, and the others are the parts of a checkpoint.
pub(crate) fn checkpoint_entry(starts: u64, number: u64, part: u32) -> Bytes {
    [
        CHECKPOINT,
        &starts.to_be_bytes(),
        &number.to_be_bytes(),
        &part.to_be_bytes(),
    ]
    .concat()
    .into()
}

/// Returns true if a key from [`checkpoint_entry`] belongs to a log entry.
pub(crate) fn is_log_entry(key: &[u8]) -> bool {
    key.ends_with(&0_u32.to_be_bytes())
}

/// Returns the metadata key of the last data key that an unfinished bulk copy of a partition has ingested.
pub fn copy_cursor(partition: u32) -> Bytes {
    [&b"copied/"[..], &partition.to_be_bytes()].concat().into()
}
