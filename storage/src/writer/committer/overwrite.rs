//! Lets a replica apply a write without reading the old record (`docs/adr/0031-overwrite-without-reading.md`).
//!
//! Most writes supersede the coordinator's whole record. The coordinator then sends a
//! [summary](crate::writer::RecordSummary) of that record with the write. If a replica's cached digest equals
//! the summary's, the replica has the same record, so the result of its merge is the incoming state itself.

use bytes::Bytes;
use dynamo_core::{patch, version::KeyState};

use super::{Committer, Group, PreviousRecord, Record, SpaceNeed, WriterOperation};
use crate::{CacheLookup, KeySpace};

/// Returns the encoding of `record` if a write with this `delta` and resulting `state` supersedes all of it.
/// Excludes large sets and maps, because a replica needs their old record to store a patch.
pub(super) fn replaced_record(record: &Record, state: &KeyState, delta: &KeyState) -> Option<Bytes> {
    let encoded = record.unchanged_encoding()?;
    (!patch::is_patchable(encoded) && state == delta).then(|| encoded.clone())
}

impl Committer {
    /// Prepares a merge without reading its record. Returns the operation if that is not possible.
    pub(super) fn try_overwrite(
        &mut self,
        operation: WriterOperation,
        group: &mut Group,
    ) -> Option<WriterOperation> {
        let bytes = operation.bytes() as u64;
        match (self.unread_record(&operation, group), operation) {
            (
                Some(mut record),
                WriterOperation::Merge {
                    storage_key: key,
                    delta,
                    source,
                    sync,
                    done,
                    ..
                },
            ) => {
                let admitted = self.admit(bytes, group, |_, _| Ok(SpaceNeed::Data));
                if admitted.is_ok() {
                    self.log_merge(&key, &delta, source);
                    self.notify_applied(Some(&delta));
                    record.set(Some(delta));
                    group.records.insert(key, record);
                }
                group.finish(admitted, sync, done);
                group.operations += 1;
                None
            }
            (_, operation) => Some(operation),
        }
    }

    /// Returns a working copy without a state, if the operation can overwrite the record.
    fn unread_record(&mut self, operation: &WriterOperation, group: &Group) -> Option<Record> {
        let WriterOperation::Merge {
            storage_key: key,
            delta,
            replaced: Some(_),
            ..
        } = operation
        else {
            return None;
        };
        // The store's digest does not reflect earlier operations that are not written yet.
        if group.records.contains_key(key) || self.is_pending(key) || self.cold_reads.is_waiting(key) {
            return None;
        }
        let summary = operation.overwritten_record(&*self.store)?;
        // A merge needs the old record to drop late attempts of retried writes, although it never drops a record's
        // only version. On a full disk, it needs the old record to recognize a delete.
        if delta.siblings().len() != 1 || self.disk_space.check(&*self.store).is_err() {
            return None;
        }
        let mark = match (self.mark_count > 0).then(|| self.get_cached(KeySpace::Marks, key)) {
            None => None,
            Some(Ok(CacheLookup::Hit(mark))) => mark,
            Some(Ok(CacheLookup::Miss) | Err(_)) => return None,
        };
        Some(Record::new(PreviousRecord::Summarized(summary), None, mark))
    }
}
