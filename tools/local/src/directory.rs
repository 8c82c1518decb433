//! The persistent state of a ring: its directory and `ring.json`. The directory is locked while the ring
//! runs.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::{
    error::Error,
    layout::{Layout, RequestedLayout},
};

/// Name of the file that describes the ring.
const FILE: &str = "ring.json";
/// Format version of `ring.json`.
const FORMAT: u32 = 1;

/// The contents of `ring.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Description {
    format: u32,
    pub(crate) cluster_id: uuid::Uuid,
    pub(crate) layout: Layout,
    /// The first port of the ring's nodes, reused at every start. `None` until a block of ports has been
    /// allocated.
    pub(crate) port_base: Option<u16>,
}

/// A ring directory, exclusively locked by this process.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    lock: File,
}

/// Releases the ring directory's lock explicitly. A child between fork and exec shares all open files, so
/// closing the file might not release the lock.
impl Drop for Directory {
    fn drop(&mut self) {
        let _ = self.lock.unlock();
    }
}

/// Creates a directory and its missing parents, accessible only to their owner. Existing directories keep
/// their mode.
pub(crate) fn create_private_dir(path: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

impl Directory {
    /// Creates the directory if necessary, and locks it. Fails, without writing anything, if the directory
    /// has other contents than a ring.
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        create_private_dir(path).map_err(Error::file("create the directory", path))?;
        // Use an absolute path, both for the nodes and in messages.
        let path = path.canonicalize().map_err(Error::file("resolve", path))?;
        if !Self::has_ring(&path) {
            Self::check_empty(&path)?;
        }
        let lock = path.join("ring.lock");
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&lock)
            .map_err(Error::file("open", &lock))?;
        match file.try_lock() {
            Ok(()) => Ok(Self { path, lock: file }),
            Err(TryLockError::WouldBlock) => Err(Error::AlreadyRunning { dir: path }),
            Err(TryLockError::Error(source)) => Err(Error::File {
                what: "lock",
                path: lock,
                source,
            }),
        }
    }

    /// Returns true if a ring is stored in `path`.
    pub(crate) fn has_ring(path: &Path) -> bool {
        path.join(FILE).exists()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory for a node's data and log.
    pub(crate) fn member_dir(&self, member: &str) -> PathBuf {
        self.path.join(member)
    }

    /// Loads the stored ring's description, or builds a new one with the requested layout. The flag is true
    /// if the ring is new.
    pub(crate) fn load_or_create(&self, requested: RequestedLayout) -> Result<(Description, bool), Error> {
        let Some(stored) = self.load()? else {
            let layout = requested.to_layout()?;
            let cluster_id = uuid::Uuid::new_v4();
            return Ok((
                Description {
                    format: FORMAT,
                    cluster_id,
                    layout,
                    port_base: None,
                },
                true,
            ));
        };
        let differences = requested.differences(stored.layout);
        if !differences.is_empty() {
            return Err(Error::LayoutMismatch {
                dir: self.path.clone(),
                stored: stored.layout.to_string(),
                differences: differences.join(", "),
            });
        }
        Ok((stored, false))
    }

    /// Atomically replaces `ring.json`.
    pub(crate) fn save(&self, description: &Description) -> Result<(), Error> {
        let path = self.file();
        let partial = path.with_extension("json.partial");
        let text = serde_json::to_string_pretty(description)
            .map_err(|error| self.invalid_ring_file(error.to_string()))?;
        fs::write(&partial, text + "\n").map_err(Error::file("write", &partial))?;
        fs::rename(&partial, &path).map_err(Error::file("write", &path))
    }

    fn load(&self) -> Result<Option<Description>, Error> {
        let path = self.file();
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::file("read", path)(error)),
        };
        let description: Description = serde_json::from_str(&text)
            .map_err(|error| self.invalid_ring_file(format!("ring.json: {error}")))?;
        if description.format != FORMAT {
            let reason = format!(
                "ring.json has format {}, but this release supports format {FORMAT}",
                description.format
            );
            return Err(self.invalid_ring_file(reason));
        }
        description.layout.check()?;
        Ok(Some(description))
    }

    /// Rejects a directory that contains unrelated files, because error messages advise deleting a ring's
    /// directory.
    fn check_empty(path: &Path) -> Result<(), Error> {
        let entries = fs::read_dir(path).map_err(Error::file("list", path))?;
        for entry in entries {
            let name = entry.map_err(Error::file("list", path))?.file_name();
            if name != "ring.lock" && name != "ring.json.partial" {
                return Err(Error::File {
                    what: "create a ring in",
                    path: path.to_owned(),
                    source: std::io::Error::other(format!(
                        "it is not empty (it contains {}) and holds no ring; pass a new one with --data",
                        name.display()
                    )),
                });
            }
        }
        Ok(())
    }

    fn file(&self) -> PathBuf {
        self.path.join(FILE)
    }

    fn invalid_ring_file(&self, reason: String) -> Error {
        Error::InvalidRingFile {
            dir: self.path.clone(),
            reason,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    fn nodes(count: u32) -> RequestedLayout {
        RequestedLayout {
            nodes: Some(count),
            ..RequestedLayout::default()
        }
    }

    #[test]
    fn second_start_loads_stored_layout_and_rejects_mismatch() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(&dir.path().join("new/ring")).unwrap();
        let (mut first, new) = directory.load_or_create(nodes(4)).unwrap();
        assert!(new);
        assert_eq!(fs::metadata(directory.path()).unwrap().mode() & 0o777, 0o700);
        first.port_base = Some(7700);
        directory.save(&first).unwrap();
        let again = |requested| directory.load_or_create(requested);
        assert_eq!(again(RequestedLayout::default()).unwrap(), (first.clone(), false));
        assert_eq!(again(nodes(4)).unwrap(), (first, false));
        let error = again(nodes(5)).unwrap_err().to_string();
        assert!(error.contains("holds a ring of 4 nodes in 3 zones"), "{error}");
        assert!(error.contains("--nodes 5 (stored: 4)"), "{error}");
        assert!(
            error.contains(&format!("rm -r {}", directory.path().display())),
            "{error}"
        );
    }

    #[test]
    fn directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let first = Directory::open(dir.path()).unwrap();
        assert!(matches!(
            Directory::open(dir.path()),
            Err(Error::AlreadyRunning { .. })
        ));
        // Simulates a child between fork and exec, which shares the open file.
        let shared = first.lock.try_clone().unwrap();
        drop(first);
        assert!(Directory::open(dir.path()).is_ok());
        drop(shared);
    }

    #[test]
    fn foreign_or_corrupt_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.txt"), "precious").unwrap();
        let error = Directory::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("thesis.txt"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        for text in ["", "{", r#"{"format":1}"#] {
            fs::write(dir.path().join("ring.json"), text).unwrap();
            let directory = Directory::open(dir.path()).unwrap();
            let error = directory.load_or_create(RequestedLayout::default()).unwrap_err();
            assert!(!error.to_string().contains("rm -r"), "{error}");
            assert!(matches!(error, Error::InvalidRingFile { .. }), "{error}");
        }
    }
}
