//! This computer, but with writers that work where they are asked: a thread of its own would answer sooner or later, together
//! with other things or alone, and what that allocates would depend on it.

#[path = "../support/disk.rs"]
mod disk;

/// RocksDB, said to be one that never waits.
pub(crate) const IN_LINE: disk::Disk = disk::Disk {
    blocks: false,
    is_cold: |_| false,
    wait: || (),
};
