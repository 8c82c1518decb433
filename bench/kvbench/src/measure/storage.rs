//! Disk writes, disk use and page cache of the servers.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use serde::Serialize;

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The servers' disk writes during a run, and their disk use after it.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct StorageUse {
    /// Bytes written to files during the run, per byte of value and per replica. `None` if the run had no
    /// writes, or the kernel has no I/O accounting.
    pub(crate) write_amplification: Option<f64>,
    /// The same ratio since the servers started. It includes the initial load and the compactions between
    /// runs, so it varies less than the ratio of a short run.
    pub(crate) total_write_amplification: Option<f64>,
    /// Allocated bytes of all servers' files, including write-ahead logs.
    pub(crate) disk_bytes: u64,
}

/// Returns the bytes that the processes have written to files, or `None` if the kernel does not report them.
///
/// The kernel counts a page whenever it becomes dirty. The result therefore includes memory-mapped files and
/// pages that are rewritten after a sync, and excludes sockets.
pub(crate) fn written_bytes(pids: &[u32]) -> Option<u64> {
    let read = |pid: &u32| parse_io(&fs::read_to_string(format!("/proc/{pid}/io")).ok()?);
    pids.iter().map(read).sum()
}

fn parse_io(text: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix("write_bytes:"))?;
    value.trim().parse().ok()
}

/// Returns the allocated bytes of all files below `dir`. Skips files that are deleted concurrently.
pub(crate) fn disk_bytes(dir: &Path) -> u64 {
    sum_over_files(dir, |_, metadata| Ok(metadata.blocks() * BLOCK_BYTES))
}

/// Reads all files below `dir` into the page cache, and returns the number of bytes read. Skips files that are
/// deleted concurrently.
pub(crate) fn fill_page_cache(dir: &Path) -> u64 {
    sum_over_files(dir, |path, metadata| {
        if !metadata.is_file() {
            return Ok(0);
        }
        let mut file = io::BufReader::with_capacity(1 << 20, fs::File::open(path)?);
        io::copy(&mut file, &mut io::sink())
    })
}

/// Sums `measure` over all entries below `dir` other than directories. An entry that fails counts as 0.
fn sum_over_files(dir: &Path, measure: fn(&Path, &fs::Metadata) -> io::Result<u64>) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => sum_over_files(&entry.path(), measure),
            Ok(metadata) => measure(&entry.path(), &metadata).unwrap_or(0),
            Err(_) => 0,
        })
        .sum()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn written_bytes_exclude_sockets_and_cancelled_writes() {
        let text = "wchar: 900\ncancelled_write_bytes: 7\nwrite_bytes: 4096\n";
        assert_eq!(parse_io(text), Some(4096));
        assert_eq!(parse_io("wchar: 900\n"), None);
    }

    #[test]
    fn filling_the_page_cache_reads_nested_files_and_skips_sockets() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("nested")).unwrap();
        fs::write(dir.path().join("nested/table"), vec![1; 3 << 20]).unwrap();
        fs::write(dir.path().join("log"), "12345").unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(dir.path().join("socket")).unwrap();
        assert_eq!(fill_page_cache(dir.path()), (3 << 20) + 5);
    }

    #[test]
    fn disk_use_includes_nested_files_and_excludes_holes() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("nested")).unwrap();
        let mut file = fs::File::create(dir.path().join("nested/table")).unwrap();
        let mut rng = crate::rng::Rng::new(1);
        let random: Vec<u8> = (0..1 << 16).map(|_| rng.next() as u8).collect();
        file.write_all(&random).unwrap();
        file.set_len(1 << 30).unwrap();
        file.sync_all().unwrap();
        let bytes = disk_bytes(dir.path());
        assert!((1 << 16..1 << 22).contains(&bytes), "{bytes}");
    }
}
