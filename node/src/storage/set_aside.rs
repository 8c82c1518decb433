//! Replaces stores that can no longer be used; the node goes on with an empty one.
//!
//! A store is *set aside* when the node finds it damaged as it opens it, and when a file named [`REQUEST`] asks
//! for it. An administrator writes that file, or a node that finds unreadable blocks on its disk. It is read
//! again only when an administrator asks for it, and [`kept`] says how long it stays. What a member held that
//! has left the ring was handed over: it is *erased*.
//!
//! ```text
//!   data ──▶ set-aside-1, or data.erased, which is then deleted
//!   data.new ──▶ data    with identity, life, view and seeds of the old store, if they can be read,
//!                        and with the suspect record: the node knows that it lacks acknowledged data
//! ```
//!
//! The new store is complete before the first rename. An interrupted change is continued at the next start.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use super::{
    Batch, Space, Store, format,
    keys::meta,
    rocks::{OpenError, Remains, RocksOptions, RocksStore},
};
use crate::durable;

pub mod kept;

/// Name of the file in the data directory that asks for the next start to set the store aside. Its text is the reason; a last
/// line [`ERASE`] asks for more. Releases that do not know that line set the store aside.
pub const REQUEST: &str = "set-aside.request";
/// Nothing in the store is needed any more: it is to be deleted.
const ERASE: &str = "erase";

/// What of a node's directory is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreKind {
    /// Its own data, in `data`.
    Data,
    /// Hints, in `hints`. They carry nothing over, and their loss makes no store suspect.
    Hints,
}

/// A store that was set aside at this start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetAside {
    /// Where it is now.
    pub path: PathBuf,
    /// For the log.
    pub because: String,
    /// Names of the records that the new store has from it.
    pub carried: Vec<&'static str>,
}

/// Why the store is neither open nor set aside.
#[derive(Debug, thiserror::Error)]
pub enum SetAsideError {
    /// It cannot be opened, for a reason that an empty store would not heal.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A file or directory could not be moved or read.
    #[error("setting aside the store in {path}: {source}; see to the directory, then start again")]
    Move {
        /// What was to be moved or read.
        path: PathBuf,
        source: io::Error,
    },
    /// The new store could not be written.
    #[error("setting aside the store in {path}: writing the new one: {source}")]
    Write {
        /// The new store.
        path: PathBuf,
        source: super::StoreError,
    },
}

/// What becomes of a store that is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposal {
    /// Only here may be what it holds, or people may want to look at it.
    SetAside,
    /// Others hold everything.
    Erased,
}

/// Asks the next start to begin with an empty store. Durable when it returns; the process then ends.
///
/// # Errors
/// If the file cannot be written.
pub fn request(data_dir: &Path, reason: &str, fate: Disposal) -> io::Result<()> {
    let reason = match fate {
        Disposal::SetAside => reason.to_owned(),
        Disposal::Erased => format!("{}\n{ERASE}\n", reason.trim()),
    };
    let path = data_dir.join(REQUEST);
    fs::write(&path, reason)?;
    File::open(&path)?.sync_all()?;
    sync_directory(data_dir)
}

/// Opens a part of a node's directory; sets aside or erases what is there if it is damaged or a request says so.
///
/// # Errors
/// If it cannot be opened for another reason (locked, forbidden, foreign, newer, incomplete), or not be moved.
pub fn open(
    data_dir: &Path,
    part: StoreKind,
    options: RocksOptions,
) -> Result<(RocksStore, Option<SetAside>), SetAsideError> {
    let paths = Paths::new(data_dir, part);
    paths.finish_interrupted()?;
    let (because, fate) = match paths.requested()? {
        Some((reason, fate)) => (format!("requested: {reason}"), fate),
        None => match RocksStore::open(&paths.store, options) {
            Ok(store) => return Ok((store, None)),
            Err(OpenError::Damaged { reason, .. }) => (reason, Disposal::SetAside),
            Err(error) => return Err(error.into()),
        },
    };
    let carried = match part {
        StoreKind::Data => carry(&paths.store, options)?,
        StoreKind::Hints => CarriedRecords::default(),
    };
    paths.prepare_new(part, &carried, options)?;
    let path = paths.swap(fate, &because)?;
    let store = RocksStore::open(&paths.store, options)?;
    let Some(path) = path else {
        tracing::info!(
            because,
            "the store was erased, as others hold everything; going on with an empty one"
        );
        return Ok((store, None));
    };
    let aside = SetAside {
        path,
        because,
        carried: carried.names,
    };
    Ok((store, Some(aside)))
}

/// For a host whose stores are no directories: grants the [request] in `data_dir`, if there is one. Gives what is to become
/// of `old`, and what the empty store begins with.
///
/// # Errors
/// If the request cannot be read or renamed.
pub fn grant(data_dir: &Path, old: &dyn Store) -> Result<Option<(Disposal, Batch)>, SetAsideError> {
    let paths = Paths::new(data_dir, StoreKind::Data);
    let Some((_, disposal)) = paths.requested()? else {
        return Ok(None);
    };
    let mut batch = carried_by(|key| old.get(Space::Meta, key).ok()?).batch;
    batch.append(durable::suspect(b""));
    paths.answer_request()?;
    Ok(Some((disposal, batch)))
}

/// Names of the stores of data that were set aside in a node's directory, oldest first.
///
/// # Errors
/// If the directory cannot be read.
pub fn names(data_dir: &Path) -> io::Result<Vec<String>> {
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

/// The records that a new store takes over, as they are stored.
#[derive(Default)]
struct CarriedRecords {
    batch: Batch,
    names: Vec<&'static str>,
}

/// Reads what can be read of the store that is to be set aside. Incarnation and starts go together or not at all: alone
/// they contradict each other. The mark of a clean stop stays behind: the next life is another one.
fn carry(path: &Path, options: RocksOptions) -> Result<CarriedRecords, SetAsideError> {
    let readable = match RocksStore::open(path, options) {
        Ok(store) => ReadableStore::Whole(Box::new(store)),
        Err(OpenError::Damaged { .. } | OpenError::Incomplete { .. }) => {
            match Remains::open(path, &[Space::Meta]) {
                Ok(remains) => ReadableStore::Meta(remains),
                Err(_) => return Ok(CarriedRecords::default()),
            }
        }
        Err(error) => return Err(error.into()),
    };
    Ok(carried_by(|key| readable.get(key)))
}

/// `get` reads a named record of the old store.
fn carried_by(get: impl Fn(&[u8]) -> Option<bytes::Bytes>) -> CarriedRecords {
    let mut carried = CarriedRecords::default();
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
            carried.batch.put(Space::Meta, *key, value);
            carried.names.push(name);
        }
    }
    carried
}

enum ReadableStore {
    Whole(Box<RocksStore>),
    Meta(Remains),
}

impl ReadableStore {
    /// The value of a named record, if it is there and whole.
    fn get(&self, key: &[u8]) -> Option<bytes::Bytes> {
        let value = match self {
            Self::Whole(store) => store.get(Space::Meta, key).ok()?,
            Self::Meta(remains) => remains.named(key),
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
    /// What the names of stores that were set aside begin with.
    aside: &'static str,
    request: Option<PathBuf>,
}

impl Paths {
    fn new(data_dir: &Path, part: StoreKind) -> Self {
        let (name, aside, request) = match part {
            StoreKind::Data => ("data", "set-aside", Some(data_dir.join(REQUEST))),
            StoreKind::Hints => ("hints", "hints-set-aside", None),
        };
        Self {
            data_dir: data_dir.to_owned(),
            store: data_dir.join(name),
            new: data_dir.join(format!("{name}.new")),
            aside,
            request,
        }
    }

    /// The end of the process between the two renames leaves the new store complete and no other: then it is the store.
    /// Any other rest of an earlier attempt is incomplete, and holds nothing but copies.
    fn finish_interrupted(&self) -> Result<(), SetAsideError> {
        let deleting = |source| moving(&self.data_dir, source);
        if exists(&self.new)? {
            if exists(&self.store)? {
                fs::remove_dir_all(&self.new).map_err(deleting)?;
            } else {
                self.rename(&self.new, &self.store)?;
                self.answer_request()?;
            }
        }
        match kept::finish_erasing(&self.data_dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(deleting(error)),
            _ => Ok(()),
        }
    }

    fn requested(&self) -> Result<Option<(String, Disposal)>, SetAsideError> {
        let Some(path) = &self.request else {
            return Ok(None);
        };
        match fs::read_to_string(path) {
            Ok(text) => Ok(Some(match text.trim().rsplit_once('\n') {
                Some((reason, ERASE)) => (reason.to_owned(), Disposal::Erased),
                _ => (text.trim().to_owned(), Disposal::SetAside),
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(moving(path, source)),
        }
    }

    fn prepare_new(
        &self,
        part: StoreKind,
        carried: &CarriedRecords,
        options: RocksOptions,
    ) -> Result<(), SetAsideError> {
        let store = RocksStore::open(&self.new, options)?;
        let mut batch = carried.batch.clone();
        if part == StoreKind::Data {
            batch.append(durable::suspect(b""));
        }
        store.write(batch, true).map_err(|source| SetAsideError::Write {
            path: self.new.clone(),
            source,
        })
    }

    /// Gives where the old store is now, if it is to stay.
    fn swap(&self, fate: Disposal, because: &str) -> Result<Option<PathBuf>, SetAsideError> {
        let mut aside = Some(PathBuf::new());
        if exists(&self.store)? {
            aside = match fate {
                Disposal::SetAside => Some(self.move_aside(because)?),
                Disposal::Erased => {
                    self.rename(&self.store, &self.store.with_extension(&kept::ERASED[1..]))?;
                    None
                }
            };
        }
        self.rename(&self.new, &self.store)?;
        self.answer_request()?;
        // Only now: without the new store, the old one would be the only one that says who the node is.
        kept::finish_erasing(&self.data_dir).map_err(|source| moving(&self.data_dir, source))?;
        Ok(aside)
    }

    fn move_aside(&self, because: &str) -> Result<PathBuf, SetAsideError> {
        for number in 1u32.. {
            let name = format!("{}-{number}", self.aside);
            let to = self.data_dir.join(&name);
            // A note may be about a store that is there no more.
            if !exists(&to)? && !exists(&to.with_extension("txt"))? {
                self.rename(&self.store, &to)?;
                if let Err(error) = kept::note(&self.data_dir, &name, because) {
                    tracing::warn!(%error, name, because, "cannot note why the store was set aside");
                }
                return Ok(to);
            }
        }
        Err(moving(&self.store, io::ErrorKind::AlreadyExists.into()))
    }

    /// The request has been granted; its text stays, under a name that asks for nothing.
    fn answer_request(&self) -> Result<(), SetAsideError> {
        match &self.request {
            Some(path) if exists(path)? => self.rename(path, &path.with_extension("granted")),
            _ => Ok(()),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), SetAsideError> {
        fs::rename(from, to)
            .and_then(|()| sync_directory(&self.data_dir))
            .map_err(|source| moving(from, source))
    }
}

fn exists(path: &Path) -> Result<bool, SetAsideError> {
    path.try_exists().map_err(|source| moving(path, source))
}

fn moving(path: &Path, source: io::Error) -> SetAsideError {
    SetAsideError::Move {
        path: path.to_owned(),
        source,
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests;
