//! Sorted runs for RocksDB: SST files that are written outside the database and then ingested.

use std::{
    fs, io,
    ops::Bound,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use rocksdb::{IngestExternalFileOptions, Options, SstFileWriter};

use super::{RocksStore, store_error};
use crate::{
    KeySpace, Store as _, StoreError,
    directory::{STAGING, remove_store_files},
    keys::{hash_of, index_entry},
    run::{OVERLAP_MAX, SortedRun},
};

/// Writes sorted runs to a staging directory, with the same table options as the database.
pub(super) struct RunFiles {
    directory: PathBuf,
    options: Options,
    next: AtomicU64,
}

impl RunFiles {
    /// Sets up the staging of SST files for bulk ingestion in the `store` directory, and deletes any staged
    /// files left by an earlier process.
    pub(super) fn open(store: &Path, options: Options) -> io::Result<Self> {
        let directory = store.join(STAGING);
        match remove_store_files(&directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Ok(Self {
            directory,
            options,
            next: AtomicU64::new(0),
        })
    }

    /// Writes sorted records to one SST file for bulk ingestion, and their listing index entries to a second
    /// file. Returns `None` if there are no records.
    pub(super) fn write(
        &self,
        records: &mut dyn Iterator<Item = (Bytes, Bytes)>,
    ) -> Result<Option<SortedRun>, StoreError> {
        let (mut entries, mut hashes) = (Vec::new(), Vec::new());
        let run = self.write_file(&mut records.inspect(|(key, _)| {
            entries.push(index_entry(key));
            hashes.push(hash_of(key));
        }))?;
        entries.sort_unstable();
        let entries = self.write_file(&mut entries.into_iter().map(|entry| (entry, Bytes::new())))?;
        Ok(run.map(|run| run.with_index(entries, hashes)))
    }

    fn write_file(
        &self,
        records: &mut dyn Iterator<Item = (Bytes, Bytes)>,
    ) -> Result<Option<SortedRun>, StoreError> {
        let Some((first, value)) = records.next() else {
            return Ok(None);
        };
        fs::create_dir_all(&self.directory).map_err(|error| StoreError::Io {
            operation: format!("creating {}", self.directory.display()),
            reason: error.to_string(),
        })?;
        let number = self.next.fetch_add(1, Relaxed);
        let path = self.directory.join(format!("{number}.sst"));
        // From here on, dropping `run` deletes the file.
        let mut run = SortedRun::new(path, first.clone(), &value);
        let mut writer = SstFileWriter::create(&self.options);
        writer.open(run.path()).map_err(|error| write_run_error(&error))?;
        writer
            .put(&first, &value)
            .map_err(|error| write_run_error(&error))?;
        for (key, value) in records {
            writer
                .put(&key, &value)
                .map_err(|error| write_run_error(&error))?;
            run.extend(key, &value);
        }
        writer.finish().map_err(|error| write_run_error(&error))?;
        Ok(Some(run))
    }
}

fn write_run_error(error: &rocksdb::Error) -> StoreError {
    store_error("writing a sorted run".to_owned(), error)
}

impl RocksStore {
    /// Adds a staged SST file (a sorted run) to the database without overwriting existing records. The
    /// existing records that the file would overwrite are written to a second, newer file, and RocksDB ingests both
    /// atomically. Returns the keys of all existing records in the file's key range, or `None` without a change if
    /// they exceed `OVERLAP_MAX`.
    pub(super) fn ingest(&self, run: &SortedRun) -> Result<Option<Vec<Bytes>>, StoreError> {
        let (first, last) = run.key_bounds();
        let key_range = (Bound::Included(first.as_ref()), Bound::Included(last.as_ref()));
        let existing = self.scan(KeySpace::Data, key_range, OVERLAP_MAX)?;
        if !existing.done {
            return Ok(None);
        }
        let keys = existing.entries.iter().map(|(key, _)| key.clone()).collect();
        let mut overwritten = existing
            .entries
            .into_iter()
            .filter(|(key, _)| run.has_hash(hash_of(key)));
        let existing = self.runs.write_file(&mut overwritten)?;
        // Ingest the index first: it may refer to missing records, but must never lack a record.
        self.ingest_files(KeySpace::Meta, &[run.entries()])?;
        let ingested = self.ingest_files(KeySpace::Data, &[Some(run), existing.as_ref()]);
        self.record_cache.on_ingested();
        ingested.map(|()| Some(keys))
    }

    /// Ingests the files atomically and durably.
    fn ingest_files(&self, space: KeySpace, files: &[Option<&SortedRun>]) -> Result<(), StoreError> {
        let files: Vec<_> = files.iter().flatten().map(|file| file.path()).collect();
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        self.db
            .ingest_external_file_cf_opts(self.family(space)?, &options, files)
            .map_err(|error| store_error("ingesting a sorted run".to_owned(), &error))
    }
}
