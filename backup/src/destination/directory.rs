//! Opens a local directory as a backup location, and guards against writing below a disk that is not mounted.

use std::{
    path::{Path as FilePath, PathBuf},
    sync::Arc,
};

use object_store::{ObjectStore, local::LocalFileSystem};

use super::Access;
use crate::error::{Error, Kind};

/// Directories that commonly hold manual mounts. A missing subdirectory of one of them is assumed to be an
/// unmounted disk.
const MOUNT_ROOTS: [&str; 4] = ["/mnt", "/media", "/run/media", "/Volumes"];
/// The entries of `MOUNT_ROOTS` whose mount points may be in per-user subdirectories.
const PER_USER_MOUNTS: [&str; 2] = ["/media", "/run/media"];

pub(super) fn open(address: &str, access: Access) -> Result<Arc<dyn ObjectStore>, Error> {
    let path = PathBuf::from(address);
    let failed = |error: &dyn std::fmt::Display| Error::new(Kind::Other, format!("{address}: {error}"));
    if access.create {
        // Other systems have no `/proc/self/mounts`, so every entry of `/etc/fstab` would seem unmounted.
        // Only missing directories below `MOUNT_ROOTS` are detected there.
        let read = |file| {
            if cfg!(target_os = "linux") {
                std::fs::read_to_string(file).unwrap_or_default()
            } else {
                String::new()
            }
        };
        let absolute = std::path::absolute(&path).map_err(|error| failed(&error))?;
        // Skip the mount check if the directory already contains backups.
        if !absolute.join("backups").is_dir()
            && let Some(missing) = find_unmounted(&absolute, &read("/etc/fstab"), &read("/proc/self/mounts"))
        {
            return Err(failed(&format!("{missing} is not mounted"))
                .with_hint("mount it, or choose another backup location"));
        }
        let mut builder = std::fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder
            .recursive(true)
            .create(&path)
            .map_err(|error| failed(&error))?;
    }
    if !path.is_dir() {
        let text = format!("there is no directory {address}");
        return Err(Error::new(Kind::Missing, text));
    }
    let store = LocalFileSystem::new_with_prefix(path).map_err(|error| failed(&error))?;
    // Unlike a bucket, a directory needs fsync to survive a power loss.
    Ok(Arc::new(store.with_fsync(true).with_automatic_cleanup(true)))
}

/// Returns the mount point that should contain `path` but is not mounted. Writes there would go to the
/// underlying disk. `fstab` is the contents of `/etc/fstab`, and `mounted` of `/proc/self/mounts`.
fn find_unmounted(path: &FilePath, fstab: &str, mounted: &str) -> Option<String> {
    let points = |table: &str| {
        let lines = table.lines().map(str::trim).filter(|line| !line.starts_with('#'));
        let points = lines.filter_map(|line| line.split_whitespace().nth(1));
        // <https://man7.org/linux/man-pages/man5/fstab.5.html>
        let points = points.map(|point| PathBuf::from(point.replace("\\040", " ")));
        points
            .filter(|point| point.is_absolute() && point.parent().is_some())
            .collect::<Vec<_>>()
    };
    let (fstab, mounted) = (points(fstab), points(mounted));
    let is_mounted = |point: &FilePath| mounted.iter().any(|mounted| mounted.as_path() == point);
    // The mount table lists paths with symlinks resolved.
    let resolves_to_mount = |point: &FilePath| point.canonicalize().is_ok_and(|real| is_mounted(&real));
    let is_one_of = |dirs: &[&str], dir: Option<&FilePath>| {
        dir.is_some_and(|dir| dirs.iter().any(|known| dir == FilePath::new(known)))
    };
    let is_disk = |dir: &FilePath| {
        let ancestor = dir.parent();
        let is_per_user = is_one_of(&PER_USER_MOUNTS, ancestor.and_then(FilePath::parent));
        is_one_of(&MOUNT_ROOTS, ancestor) || (is_per_user && !ancestor.is_some_and(is_mounted))
    };
    for point in &fstab {
        if path.starts_with(point) && !is_mounted(point) && !resolves_to_mount(point) {
            return Some(point.display().to_string());
        }
    }
    let mut ancestor = path.ancestors().skip(1);
    let missing = ancestor.find(|dir| is_disk(dir) && !is_mounted(dir) && !dir.exists());
    missing.map(|dir| dir.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_below_an_unmounted_disk_is_detected() {
        let fstab = "# disks\n/dev/sda1 / ext4\nnas:/x /srv/nas nfs noauto\n/dev/sdb /srv/my\\040disk ext4\n/dev/sdc none swap\n";
        let find = |path: &str, mounted: &str| find_unmounted(FilePath::new(path), fstab, mounted);
        assert_eq!(find("/srv/nas/demo", "").as_deref(), Some("/srv/nas"));
        assert_eq!(find("/srv/nas", "").as_deref(), Some("/srv/nas"));
        assert_eq!(find("/srv/my disk/demo", "").as_deref(), Some("/srv/my disk"));
        assert_eq!(find("/srv/nas/demo", "nas:/x /srv/nas nfs4 rw 0 0\n"), None);
        assert_eq!(find("/srv/nasty/demo", ""), None);
        assert_eq!(
            find("/mnt/no-such-disk/demo", "").as_deref(),
            Some("/mnt/no-such-disk")
        );
        assert_eq!(find("/mnt/no-such-disk", ""), None);
        assert_eq!(
            find("/media/ann/stick/demo", "").as_deref(),
            Some("/media/ann/stick")
        );
    }

    #[test]
    fn path_below_a_mounted_disk_is_accepted() {
        let mounted = "/dev/sdb /srv/disk ext4 rw 0 0\n/dev/sdc /media/stick vfat rw 0 0\n";
        let find = |path: &str| find_unmounted(FilePath::new(path), "/dev/sdb /srv/disk/ ext4\n", mounted);
        assert_eq!(find("/srv/disk/a/b"), None);
        assert_eq!(find("/media/stick/a/b/c"), None);
    }
}
