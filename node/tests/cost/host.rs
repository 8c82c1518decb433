//! A host whose storage writers run as tasks. A dedicated writer thread would batch operations depending on
//! timing, which would make allocation counts nondeterministic.

#[path = "../support/disk.rs"]
mod disk;

/// RocksDB, declared as a store that never blocks.
pub(crate) const NON_BLOCKING: disk::Disk = disk::Disk {
    blocks: false,
    is_cold: |_| false,
    wait: || (),
};
