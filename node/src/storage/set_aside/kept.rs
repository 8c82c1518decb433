//! The stores that were set aside: which there are, and why; and when the oldest gives way.
//!
//! ```text
//!   set-aside-1/       a store of data, as it was            hints-set-aside-1/   the same of hints
//!   set-aside-1.txt    when and why; stays for a while if the node deletes the store by itself
//!   *.erased           about to be deleted: the next start goes on with that
//! ```

use std::{
    fs, io,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use super::{REQUEST, sync_directory};
use crate::{clock, storage::Disk};

/// What the names of directories and files end with that are about to be deleted.
pub(super) const ERASED: &str = ".erased";
/// What the names of stores begin with.
const PREFIXES: [&str; 2] = ["set-aside-", "hints-set-aside-"];
/// Stores that a node keeps, unless its disk has no room for that many.
const STORES_MAX: usize = 3;
/// The part of the disk that they may take all together, but for the newest one.
const DISK_PARTS: u64 = 4;
/// Notes of stores that the node has deleted by itself.
const DELETED_MAX: usize = 8;
/// Between a request and the start that grants it; Kubernetes waits up to five minutes.
const RESTART_MS_MAX: u64 = 10 * 60 * 1000;

/// A store that was set aside, or what is known of it after its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptStore {
    /// Its directory in the node's data directory.
    pub name: String,
    /// What it takes; 0 once it is deleted.
    pub bytes: u64,
    /// Why it was set aside; or why it was deleted. Empty if that is not known.
    pub reason: String,
    /// When that was, in milliseconds since 1970.
    pub at_ms: u64,
    /// False once it is deleted.
    pub is_there: bool,
}

/// All of them, oldest first.
///
/// # Errors
/// If a directory cannot be read.
pub fn kept(data_dir: &Path) -> io::Result<Vec<KeptStore>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        let file = entry.file_name();
        let Some(file) = file.to_str() else { continue };
        let name = file.strip_suffix(".txt").unwrap_or(file);
        let Some(number) = number(name) else { continue };
        let path = data_dir.join(name);
        let is_there = path.try_exists()?;
        if is_there && name != file {
            continue;
        }
        let noted = note_of(data_dir, name);
        let (at_ms, reason) = if let Some(noted) = noted {
            noted
        } else {
            let at_ms = modified_ms(&path)?;
            (at_ms, granted(data_dir, at_ms).unwrap_or_default())
        };
        let kept = KeptStore {
            bytes: if is_there { bytes_below(&path)? } else { 0 },
            name: name.to_owned(),
            reason,
            at_ms,
            is_there,
        };
        found.push((at_ms, number, kept));
    }
    found.sort_by_key(|(at_ms, number, _)| (*at_ms, *number));
    Ok(found.into_iter().map(|(_, _, kept)| kept).collect())
}

fn number(name: &str) -> Option<u32> {
    PREFIXES
        .iter()
        .find_map(|prefix| name.strip_prefix(prefix)?.parse().ok())
}

/// Deletes a store. `why`: the node does so by itself, and people are to find out.
///
/// # Errors
/// If something cannot be deleted.
pub fn delete(data_dir: &Path, name: &str, why: Option<&str>) -> io::Result<()> {
    let erase_it = || {
        if data_dir.join(name).try_exists()? {
            erase(data_dir, name)?;
        }
        io::Result::Ok(())
    };
    let Some(why) = why else {
        erase_it()?;
        return remove_file(data_dir, name);
    };
    let before = note_of(data_dir, name).map(|(_, reason)| reason);
    let before = before.filter(|reason| !reason.is_empty());
    let before = before.as_deref().unwrap_or("an unknown reason");
    let reason = format!("deleted, as {why}; it had been set aside for: {before}");
    let noted = note(data_dir, name, &reason);
    erase_it()?;
    if noted.is_err() {
        // The disk may have had no room even for that.
        note(data_dir, name, &reason)?;
    }
    forget_oldest(data_dir)
}

/// Deletes a directory so that no half of it is left under its name, whenever the process ends.
pub(super) fn erase(data_dir: &Path, name: &str) -> io::Result<()> {
    let erased = data_dir.join(format!("{name}{ERASED}"));
    if erased.try_exists()? {
        fs::remove_dir_all(&erased)?;
    }
    fs::rename(data_dir.join(name), &erased)?;
    sync_directory(data_dir)?;
    fs::remove_dir_all(&erased)
}

/// Deletes what an earlier process was about to delete.
pub(super) fn finish_erasing(data_dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() && entry.file_name().to_string_lossy().ends_with(ERASED) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// Notes why a store is not in use any more, and that this was now.
pub(super) fn note(data_dir: &Path, name: &str, reason: &str) -> io::Result<()> {
    let reason = reason.replace('\n', " ");
    let path = data_dir.join(format!("{name}.txt"));
    let new = data_dir.join(format!("{name}.txt.new"));
    fs::write(&new, format!("{}\n{reason}\n", clock::wall_ms()))?;
    fs::rename(new, path)
}

fn note_of(data_dir: &Path, name: &str) -> Option<(u64, String)> {
    let text = fs::read_to_string(data_dir.join(format!("{name}.txt"))).ok()?;
    let (at_ms, reason) = text.split_once('\n')?;
    Some((at_ms.parse().ok()?, reason.trim().to_owned()))
}

/// The reason that older releases have left, which keep that of the last request alone; if the store was set
/// aside soon after it.
fn granted(data_dir: &Path, at_ms: u64) -> Option<String> {
    let path = data_dir.join(REQUEST).with_extension("granted");
    let asked_ms = modified_ms(&path).ok()?;
    let is_its = (asked_ms..asked_ms + RESTART_MS_MAX).contains(&at_ms);
    let text = fs::read_to_string(path).ok().filter(|_| is_its)?;
    Some(text.trim().to_owned())
}

fn forget_oldest(data_dir: &Path) -> io::Result<()> {
    let mut deleted = kept(data_dir)?;
    deleted.retain(|kept| !kept.is_there);
    let many = deleted.len().saturating_sub(DELETED_MAX);
    deleted[..many]
        .iter()
        .try_for_each(|kept| remove_file(data_dir, &kept.name))
}

fn remove_file(data_dir: &Path, name: &str) -> io::Result<()> {
    match fs::remove_file(data_dir.join(format!("{name}.txt"))) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The store that is to be deleted next, and why, if the node has everything that it needs, or others can give it: the oldest, if
/// the disk is about to refuse data, or if there are too many or too large ones. `free_bytes_min`: what writes leave free.
pub fn gives_way(kept: &[KeptStore], disk: Disk, free_bytes_min: u64) -> Option<(&KeptStore, &'static str)> {
    let mut there = kept.iter().filter(|kept| kept.is_there);
    let oldest = there.clone().next()?;
    let (count, bytes) = (
        there.clone().count(),
        there.clone().map(|kept| kept.bytes).sum::<u64>(),
    );
    if disk.free_bytes < free_bytes_min.saturating_mul(2) && there.any(|kept| kept.bytes > 0) {
        Some((oldest, "the disk was about to be full"))
    } else if count > STORES_MAX {
        Some((oldest, "there were newer ones"))
    } else if count > 1 && bytes > disk.total_bytes / DISK_PARTS {
        Some((oldest, "such stores took more than a quarter of the disk"))
    } else {
        None
    }
}

fn modified_ms(path: &Path) -> io::Result<u64> {
    let modified: SystemTime = fs::metadata(path)?.modified()?;
    let since = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

fn bytes_below(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() {
            bytes_below(&entry.path())?
        } else {
            metadata.len()
        };
    }
    Ok(bytes)
}
