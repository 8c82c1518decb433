//! Replaces an unusable store with an empty one.
//!
//! A store is quarantined ("set aside") if it is found corrupt when opened, or if the [`REQUEST_FILE`]
//! exists. An administrator writes that file, or the node does when it finds unreadable blocks on its disk. A
//! quarantined store is read again only at an administrator's request, and [`retention`] deletes it later.
//! The store of a member that has left the ring is *erased* instead, because its data was already handed off.
//!
//! ```text
//!   data ──▶ set-aside-1, or data.erased, which is then deleted
//!   data.new ──▶ data    with the old store's identity, incarnation, view, seeds and promises, if readable,
//!                        and marked suspect, because it lacks acknowledged data
//! ```
//!
//! The new store is complete before the first rename. The next start resumes an interrupted replacement.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use super::{
    Batch, KeySpace, Store, directory, format,
    keys::meta,
    rocks::{OpenError, ReadOnlyStore, RocksOptions, RocksStore},
};
use crate::{hints::count_hints, metadata, promises};

pub mod retention;

/// Name of the file in the data directory that makes the next start quarantine the store. Its content is the
/// reason. If the last line is [`ERASE_LINE`], the store is deleted instead. Older releases ignore that line
/// and quarantine the store.
pub const REQUEST_FILE: &str = "set-aside.request";
/// Advice for read errors that the node does not repair automatically.
pub const READ_ERROR_REMEDY: &str = "if this persists, see \"Lost and damaged disks\" in docs/operations.md";
/// The last line of a request file that asks for deletion instead of quarantine.
const ERASE_LINE: &str = "erase";

/// One of the two stores in a node's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreKind {
    /// The node's own records, in `data`.
    Data,
    /// Hints, in `hints`. No metadata is carried over on replacement, and losing hints does not make a store
    /// suspect.
    Hints,
}

/// A store that was quarantined during this start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantineOutcome {
    /// The directory that the quarantined store was moved to.
    pub path: PathBuf,
    /// Why the store was quarantined, for the log.
    pub reason: String,
    /// Names of the metadata records that were copied to the new store.
    pub carried_records: Vec<&'static str>,
}

/// A failure to open a store or to replace it.
#[derive(Debug, thiserror::Error)]
pub enum QuarantineError {
    /// The store cannot be opened, and replacing it with an empty store would not help.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A file or directory could not be moved or read.
    #[error(
        "cannot read, move or delete {path} for the replacement of an unusable store with an empty one: \
         {source}; fix the directory, then restart the node"
    )]
    Move {
        /// The file or directory that could not be moved or read.
        path: PathBuf,
        source: io::Error,
    },
    /// The initial metadata could not be written to the empty store that replaces the old one.
    #[error(
        "cannot write the replacement store in {path}: {source}; the old store has not been moved or \
         erased. Fix the cause, then restart the node"
    )]
    Write {
        /// The new store's directory.
        path: PathBuf,
        source: super::StoreError,
    },
}

/// The treatment of the old store when it is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposal {
    /// Keep the replaced store in another directory: it may hold the only copy of some data, or an
    /// administrator may want to inspect it.
    Quarantine,
    /// Delete the replaced store, because other nodes have all of its data.
    Erase,
}

/// Requests that the next start replaces the store with an empty one. The request is durable on return, and
/// the caller then exits the process.
///
/// # Errors
/// Fails if the request file cannot be written.
pub fn request(data_dir: &Path, reason: &str, disposal: Disposal) -> io::Result<()> {
    let reason = match disposal {
        Disposal::Quarantine => reason.to_owned(),
        Disposal::Erase => format!("{}\n{ERASE_LINE}\n", reason.trim()),
    };
    let path = data_dir.join(REQUEST_FILE);
    fs::write(&path, reason)?;
    File::open(&path)?.sync_all()?;
    sync_directory(data_dir)
}

/// Opens one of the node's stores. If the store is corrupt or a request file exists, first quarantines or
/// erases it and creates an empty store.
///
/// # Errors
/// Fails if the store cannot be moved, or cannot be opened for another reason: it is locked, inaccessible,
/// not a Dynamo store, from a newer release, or incomplete.
pub fn open(
    data_dir: &Path,
    kind: StoreKind,
    options: RocksOptions,
) -> Result<(RocksStore, Option<QuarantineOutcome>), QuarantineError> {
    let paths = Paths::new(data_dir, kind);
    paths.finish_interrupted()?;
    let (because, disposal) = match paths.read_request()? {
        Some((reason, disposal)) => (format!("requested: {reason}"), disposal),
        None => match RocksStore::open(&paths.store, options) {
            // Every start reads all hints, so one corrupt block makes a hint store unusable.
            Ok(store) if kind == StoreKind::Hints => {
                let Err(super::StoreError::Damaged { reason, .. }) = count_hints(&store) else {
                    return Ok((store, None));
                };
                (reason, Disposal::Quarantine)
            }
            Ok(store) => return Ok((store, None)),
            Err(OpenError::Damaged { reason, .. }) => (reason, Disposal::Quarantine),
            Err(error) => return Err(error.into()),
        },
    };
    let carried = match kind {
        StoreKind::Data => read_carried_records(&paths.store, options)?,
        StoreKind::Hints => CarriedRecords::default(),
    };
    paths.prepare_new(kind, &carried, options)?;
    let path = paths.swap(disposal, &because)?;
    let store = RocksStore::open(&paths.store, options)?;
    let Some(path) = path else {
        tracing::info!(
            because,
            "erased the store because other nodes have all its data; continuing with an empty store"
        );
        return Ok((store, None));
    };
    let outcome = QuarantineOutcome {
        path,
        reason: because,
        carried_records: carried.names,
    };
    Ok((store, Some(outcome)))
}

/// Consumes the pending [request] in `data_dir`, if any, for a host whose stores are not directories. Returns
/// the disposal of `old` and the initial records of the replacement store.
///
/// # Errors
/// Fails if the request file cannot be read or renamed.
pub fn take_request(data_dir: &Path, old: &dyn Store) -> Result<Option<(Disposal, Batch)>, QuarantineError> {
    let paths = Paths::new(data_dir, StoreKind::Data);
    let Some((_, disposal)) = paths.read_request()? else {
        return Ok(None);
    };
    let mut batch = collect_carried_records(|key| old.get(KeySpace::Meta, key).ok()?).batch;
    batch.append(metadata::suspect_batch(b""));
    paths.mark_request_handled()?;
    Ok(Some((disposal, batch)))
}

/// Returns the names of the quarantined data stores in `data_dir`, oldest first.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn list_names(data_dir: &Path) -> io::Result<Vec<String>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(data_dir)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix("set-aside-"));
        numbers.extend(number.and_then(|number| number.parse::<u32>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers
        .iter()
        .map(|number| format!("set-aside-{number}"))
        .collect())
}

/// The encoded metadata records that are copied to the replacement store.
#[derive(Default)]
struct CarriedRecords {
    batch: Batch,
    names: Vec<&'static str>,
}

/// Reads the metadata that is still readable from the store being replaced. The incarnation and the start
/// count are copied both or not at all, because one without the other is inconsistent. The clean-stop marker
/// is not copied, so the new store starts a new incarnation.
fn read_carried_records(path: &Path, options: RocksOptions) -> Result<CarriedRecords, QuarantineError> {
    let readable = match RocksStore::open(path, options) {
        Ok(store) => ReadableStore::Intact(Box::new(store)),
        Err(OpenError::Damaged { .. } | OpenError::Incomplete { .. }) => {
            match ReadOnlyStore::open(path, &[KeySpace::Meta]) {
                Ok(store) => ReadableStore::MetadataOnly(store),
                Err(_) => return Ok(CarriedRecords::default()),
            }
        }
        Err(error) => return Err(error.into()),
    };
    let mut carried = collect_carried_records(|key| readable.get(key));
    // No peer has the promises for keys with N = 1. Without them, fencing tokens would repeat, and a salvaged
    // conditional write would replace a later one.
    for key in readable.promise_keys() {
        if let Some(value) = readable.get(&key) {
            carried.batch.put(KeySpace::Meta, key, value);
        }
    }
    Ok(carried)
}

/// Collects the metadata, such as the node's identity, that is copied from a replaced store to the new, empty
/// store. `get` reads a metadata record of the old store. A node whose ID another node has taken keeps none.
fn collect_carried_records(get: impl Fn(&[u8]) -> Option<bytes::Bytes>) -> CarriedRecords {
    let mut carried = CarriedRecords::default();
    if get(meta::REPLACED).is_some() {
        return carried;
    }
    for group in [
        &[("identity", meta::IDENTITY)][..],
        &[("incarnation", meta::INCARNATION), ("starts", meta::STARTS)],
        &[("view", meta::VIEW)],
        &[("excess-policies", meta::EXCESS_POLICIES)],
        &[("seeds", meta::SEEDS)],
        &[("copy", meta::COPY)],
        &[("moved", meta::MOVED)],
    ] {
        let values: Option<Vec<_>> = group.iter().map(|(_, key)| get(key)).collect();
        for ((name, key), value) in group.iter().zip(values.into_iter().flatten()) {
            carried.batch.put(KeySpace::Meta, *key, value);
            carried.names.push(name);
        }
    }
    carried
}

enum ReadableStore {
    Intact(Box<RocksStore>),
    MetadataOnly(ReadOnlyStore),
}

impl ReadableStore {
    fn promise_keys(&self) -> Vec<bytes::Bytes> {
        match self {
            Self::Intact(store) => promises::load(&**store)
                .unwrap_or_default()
                .overlapping(&(0..=u64::MAX))
                .map(|(partition, _)| meta::promise(&partition))
                .collect(),
            Self::MetadataOnly(store) => store.meta_keys(meta::PROMISE),
        }
    }

    /// Returns a metadata record if it exists and its checksum is valid.
    fn get(&self, key: &[u8]) -> Option<bytes::Bytes> {
        let value = match self {
            Self::Intact(store) => store.get(KeySpace::Meta, key).ok()?,
            Self::MetadataOnly(store) => store.get_meta(key),
        }?;
        format::open(u8::MAX, key, &value, String::new)
            .ok()
            .map(|_| value)
    }
}

struct Paths {
    data_dir: PathBuf,
    store: PathBuf,
    new: PathBuf,
    /// Name prefix of quarantined stores.
    quarantine_prefix: &'static str,
    request: Option<PathBuf>,
}

impl Paths {
    fn new(data_dir: &Path, kind: StoreKind) -> Self {
        let (name, quarantine_prefix, request) = match kind {
            StoreKind::Data => ("data", "set-aside", Some(data_dir.join(REQUEST_FILE))),
            StoreKind::Hints => ("hints", "hints-set-aside", None),
        };
        Self {
            data_dir: data_dir.to_owned(),
            store: data_dir.join(name),
            new: data_dir.join(format!("{name}.new")),
            quarantine_prefix,
            request,
        }
    }

    /// Completes or discards an interrupted replacement. A crash between the two renames leaves only the new
    /// store, which is complete and is moved into place. If the old store still exists, the new store may be
    /// incomplete and holds only copies, so it is deleted. A directory with records or foreign files is not
    /// a replacement store, and is left unchanged.
    fn finish_interrupted(&self) -> Result<(), QuarantineError> {
        let to_error = |source| move_error(&self.data_dir, source);
        if directory::has_only_store_files(&self.new).map_err(to_error)? {
            if !exists(&self.store)? {
                self.rename(&self.new, &self.store)?;
                self.mark_request_handled()?;
            } else if !has_records(&self.new) {
                directory::remove_store_files(&self.new).map_err(to_error)?;
            }
        }
        match retention::finish_erasing(&self.data_dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(to_error(error)),
            _ => Ok(()),
        }
    }

    fn read_request(&self) -> Result<Option<(String, Disposal)>, QuarantineError> {
        let Some(path) = &self.request else {
            return Ok(None);
        };
        match fs::read_to_string(path) {
            Ok(text) => Ok(Some(match text.trim().rsplit_once('\n') {
                Some((reason, ERASE_LINE)) => (reason.to_owned(), Disposal::Erase),
                _ => (text.trim().to_owned(), Disposal::Quarantine),
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(move_error(path, source)),
        }
    }

    fn prepare_new(
        &self,
        kind: StoreKind,
        carried: &CarriedRecords,
        options: RocksOptions,
    ) -> Result<(), QuarantineError> {
        if exists(&self.new)? {
            return Err(move_error(&self.new, io::ErrorKind::AlreadyExists.into()));
        }
        let store = RocksStore::open(&self.new, options)?;
        let mut batch = carried.batch.clone();
        if kind == StoreKind::Data {
            batch.append(metadata::suspect_batch(b""));
        }
        store.write(batch, true).map_err(|source| QuarantineError::Write {
            path: self.new.clone(),
            source,
        })
    }

    /// Replaces the old store with the prepared empty store, and quarantines or erases the old one. Returns
    /// the old store's new location, or `None` if it was erased.
    fn swap(&self, disposal: Disposal, reason: &str) -> Result<Option<PathBuf>, QuarantineError> {
        let mut quarantine_path = Some(PathBuf::new());
        if exists(&self.store)? {
            quarantine_path = match disposal {
                Disposal::Quarantine => Some(self.move_to_quarantine(reason)?),
                Disposal::Erase => {
                    self.rename(
                        &self.store,
                        &self.store.with_extension(&retention::ERASED_SUFFIX[1..]),
                    )?;
                    None
                }
            };
        }
        self.rename(&self.new, &self.store)?;
        self.mark_request_handled()?;
        // Delete last: until the new store is in place, only the old store has the node's identity.
        retention::finish_erasing(&self.data_dir).map_err(|source| move_error(&self.data_dir, source))?;
        Ok(quarantine_path)
    }

    fn move_to_quarantine(&self, because: &str) -> Result<PathBuf, QuarantineError> {
        for number in 1u32.. {
            let name = format!("{}-{number}", self.quarantine_prefix);
            let to = self.data_dir.join(&name);
            // Skip a number that is still used by the note of a deleted store.
            if !exists(&to)? && !exists(&to.with_extension("txt"))? {
                self.rename(&self.store, &to)?;
                if let Err(error) = retention::write_note(&self.data_dir, &name, because) {
                    tracing::warn!(
                        %error,
                        name,
                        because,
                        "quarantined the store, but failed to write the note that records why it was set \
                         aside"
                    );
                }
                return Ok(to);
            }
        }
        Err(move_error(&self.store, io::ErrorKind::AlreadyExists.into()))
    }

    /// Renames the quarantine request file, so that the next start does not act on it again but its reason is
    /// kept.
    fn mark_request_handled(&self) -> Result<(), QuarantineError> {
        match &self.request {
            Some(path) if exists(path)? => self.rename(path, &path.with_extension("granted")),
            _ => Ok(()),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), QuarantineError> {
        fs::rename(from, to)
            .and_then(|()| sync_directory(&self.data_dir))
            .map_err(|source| move_error(from, source))
    }
}

fn has_records(store: &Path) -> bool {
    ReadOnlyStore::open(store, &[KeySpace::Meta, KeySpace::Data])
        .is_ok_and(|store| store.iter_data_from(b"").next().is_some())
}

fn exists(path: &Path) -> Result<bool, QuarantineError> {
    path.try_exists().map_err(|source| move_error(path, source))
}

fn move_error(path: &Path, source: io::Error) -> QuarantineError {
    QuarantineError::Move {
        path: path.to_owned(),
        source,
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests;
