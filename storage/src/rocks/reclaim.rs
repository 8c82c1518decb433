//! Reclaims the disk space of deleted values by compacting the whole store, one key range at a time.

use rocksdb::{FlushOptions, LiveFile, properties};

use super::{RocksStore, options::family_name, store_error};
use crate::{KeySpace, Store as _, StoreError};

const OPERATION: &str = "reclaiming the disk space of deleted values";

impl RocksStore {
    /// Flushes the memtables, which frees the write-ahead logs, if the output is sure to fit on the disk.
    pub(super) fn flush_memtables(&self) -> Result<(), StoreError> {
        let families: Result<Vec<_>, _> = KeySpace::ALL
            .into_iter()
            .map(|space| self.family(space))
            .collect();
        let mut flush = FlushOptions::default();
        flush.set_wait(true);
        self.require_free_space(self.buffers_bytes)?;
        self.db
            .flush_cfs_opt(&families?, &flush)
            .map_err(|error| store_error("flushing the memtables".to_owned(), &error))
    }

    /// Flushes the memtables, then compacts every key space range by range. A step starts only if its output is
    /// sure to fit on the disk, because RocksDB treats a failed flush or compaction as a failure of the store.
    pub(super) fn reclaim(&self, should_continue: &dyn Fn() -> bool) -> Result<bool, StoreError> {
        let to_error = |error: &rocksdb::Error| store_error(OPERATION.to_owned(), error);
        self.flush_memtables()?;
        for space in KeySpace::ALL {
            let files = self.files(space).map_err(|error| to_error(&error))?;
            let bottom_level = files.iter().map(|file| file.level).max();
            let mut ranges: Vec<_> = files
                .iter()
                .filter(|file| Some(file.level) == bottom_level)
                .collect();
            ranges.sort_by(|a, b| a.start_key.cmp(&b.start_key));
            for (index, range) in ranges.iter().enumerate() {
                if !should_continue() {
                    return Ok(false);
                }
                // Adjacent ranges share a boundary and the outer ranges are unbounded, so every key is
                // covered.
                let start = (index > 0).then(|| range.start_key.clone()).flatten();
                let end = ranges.get(index + 1).and_then(|next| next.start_key.clone());
                self.compact(space, (start.as_deref(), end.as_deref()))?;
            }
        }
        Ok(true)
    }

    /// Compacts a key range if the output is sure to fit on the disk. RocksDB first flushes the memtables that
    /// overlap the range (`DBImpl::CompactRangeInternal`).
    pub(super) fn compact(
        &self,
        space: KeySpace,
        range: (Option<&[u8]>, Option<&[u8]>),
    ) -> Result<(), StoreError> {
        let files = self
            .files(space)
            .map_err(|error| store_error(OPERATION.to_owned(), &error))?;
        let base = self.int_property(space, properties::BASE_LEVEL)?;
        self.require_free_space(largest_compaction(
            &files,
            base as i32,
            self.sizes.compaction,
            range,
        ))?;
        self.db.compact_range_cf(self.family(space)?, range.0, range.1);
        Ok(())
    }

    /// Fails unless the disk has `bytes` free, plus space for the write-ahead log of concurrent client
    /// deletes.
    fn require_free_space(&self, bytes: u64) -> Result<(), StoreError> {
        let free = self.health()?.disk.map_or(u64::MAX, |disk| disk.free_bytes);
        let needed = bytes + self.buffers_bytes;
        if needed <= free {
            return Ok(());
        }
        Err(StoreError::Io {
            operation: OPERATION.to_owned(),
            reason: format!(
                "compaction needs {needed} free bytes, and the disk has {free} left; expand the volume"
            ),
        })
    }

    fn files(&self, space: KeySpace) -> Result<Vec<LiveFile>, rocksdb::Error> {
        let mut files = self.db.live_files()?;
        files.retain(|file| file.column_family_name == family_name(space));
        Ok(files)
    }
}

/// Returns an upper bound on the bytes written by the largest single compaction of a range. All L0 files are
/// compacted into level `base` at once. Later compactions are capped at `limit`, but always include one file
/// and the files that it overlaps (`CompactionPicker::CompactRange` in 11.8).
fn largest_compaction(
    files: &[LiveFile],
    base: i32,
    limit: u64,
    (start, end): (Option<&[u8]>, Option<&[u8]>),
) -> u64 {
    let bytes = |filter: &dyn Fn(&LiveFile) -> bool| -> u64 {
        let filter = files.iter().filter(|file| filter(file));
        filter.map(|file| file.size as u64).sum()
    };
    let in_range = |file: &LiveFile| overlaps(file, start, end);
    let level0_bytes = bytes(&|file| file.level == 0);
    let level0_compaction = if level0_bytes > 0 {
        level0_bytes + bytes(&|file| file.level == base)
    } else {
        0
    };
    let single_file_compactions = files
        .iter()
        .filter(|file| file.level > 0 && in_range(file))
        .map(|file| {
            let (start, end) = (file.start_key.as_deref(), file.end_key.as_deref());
            file.size as u64 + bytes(&|below| below.level == file.level + 1 && overlaps(below, start, end))
        });
    let later_compaction = single_file_compactions
        .max()
        .unwrap_or_default()
        .max(bytes(&in_range).min(limit));
    level0_compaction.max(later_compaction)
}

fn overlaps(file: &LiveFile, start: Option<&[u8]>, end: Option<&[u8]>) -> bool {
    let starts_after = end.is_some_and(|end| file.start_key.as_deref() > Some(end));
    let ends_before = start.is_some_and(|start| file.end_key.as_deref() < Some(start));
    !starts_after && !ends_before
}
