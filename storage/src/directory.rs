//! Creates private directories, and deletes stores without touching files that a store did not write.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

/// The subdirectory of a store in which SST files are staged for bulk ingestion.
pub(crate) const STAGING: &str = "incoming";
/// The set-group-ID bit of a file mode.
const SETGID: u32 = 0o2000;

/// Creates a directory that only its owner can access, and its missing ancestors. An existing directory keeps
/// its mode. Syncs each parent, because a new directory survives a power failure only after that.
///
/// If the parent has the set-group-ID bit, the group keeps the access that the umask allows. Kubernetes sets
/// that bit on a volume with an `fsGroup`, through which pods with different user IDs share the volume.
///
/// # Errors
/// If a directory cannot be created or synced.
pub fn create_private(path: &Path) -> io::Result<()> {
    let missing = path
        .ancestors()
        .take_while(|path| !or_current(path).exists())
        .count();
    let mut mode = 0o700;
    if let Some(parent) = path.parent().map(or_current).filter(|_| missing > 0) {
        fs::create_dir_all(parent)?;
        if fs::metadata(parent)?.permissions().mode() & SETGID != 0 {
            mode = 0o770;
        }
    }
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    for parent in path.ancestors().skip(1).take(missing) {
        fs::File::open(or_current(parent))?.sync_all()?;
    }
    Ok(())
}

/// Maps the empty parent of a relative path to the current directory.
fn or_current(path: &Path) -> &Path {
    if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    }
}

/// Deletes a store's files from `directory`, and then the directory if it is empty. Returns false if the
/// directory remains because it has other files. If `directory` is a symbolic link, deletes only the link.
pub(crate) fn remove_store_files(directory: &Path) -> io::Result<bool> {
    if directory.is_symlink() {
        return fs::remove_file(directory).map(|()| true);
    }
    let mut is_empty = true;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if !is_store_entry(&entry)? {
            is_empty = false;
        } else if entry.file_type()?.is_dir() {
            is_empty &= remove_store_files(&entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    if is_empty {
        fs::remove_dir(directory)?;
    }
    Ok(is_empty)
}

/// Returns true if `path` is a directory in which every entry has a name that a store uses.
pub(crate) fn has_only_store_files(path: &Path) -> io::Result<bool> {
    if !path.is_dir() {
        return Ok(false);
    }
    for entry in fs::read_dir(path)? {
        if !is_store_entry(&entry?)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_store_entry(entry: &fs::DirEntry) -> io::Result<bool> {
    let name = entry.file_name();
    Ok(if entry.file_type()?.is_dir() {
        name == STAGING
    } else {
        name.to_str().is_some_and(is_store_file)
    })
}

/// Returns true for the name of a RocksDB file: see `ParseFileName` in RocksDB's `file/filename.cc`.
fn is_store_file(name: &str) -> bool {
    let name = name.strip_suffix(".trash").unwrap_or(name);
    let numbered = [
        ("", ".sst"),
        ("", ".log"),
        ("", ".blob"),
        ("", ".dbtmp"),
        ("LOG.old.", ""),
        ("MANIFEST-", ""),
        ("OPTIONS-", ""),
        ("OPTIONS-", ".dbtmp"),
    ];
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    ["CURRENT", "IDENTITY", "LOCK", "LOG"].contains(&name)
        || numbered.iter().any(|(prefix, suffix)| {
            let number = name
                .strip_prefix(prefix)
                .and_then(|rest| rest.strip_suffix(suffix));
            number.is_some_and(is_number)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RocksStore, rocks::RocksOptions};

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn new_store_is_private_and_an_existing_directory_keeps_its_mode() {
        let data_dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&data_dir, fs::Permissions::from_mode(0o755)).unwrap();
        create_private(data_dir.path()).unwrap();
        let store = data_dir.path().join("nested/data");
        RocksStore::open(&store, RocksOptions::default()).unwrap();
        assert_eq!((mode(data_dir.path()), mode(&store)), (0o755, 0o700));
    }

    #[test]
    fn group_of_a_shared_volume_keeps_its_access() {
        let volume = tempfile::tempdir().unwrap();
        fs::set_permissions(&volume, fs::Permissions::from_mode(0o2775)).unwrap();
        let (ordinary, private) = (volume.path().join("ordinary"), volume.path().join("data"));
        fs::create_dir(&ordinary).unwrap();
        create_private(&private).unwrap();
        assert_eq!(mode(&private), mode(&ordinary) & 0o770);
    }
}
