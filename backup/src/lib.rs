//! The backup format, the storage backends for backups, and the restore protocol.
//!
//! Layout of a backup repository:
//!
//! ```text
//!   backups/42-7f3a91bc.json   manifest; the backup exists once this object does: see `manifest`
//!   files/7f3a91bc/9c-...      records of one slice of the hash space: see `file`
//!   open/7f3a91bc              lease of a writer or reader: see `repository::leases`
//!   alive/7f3a91bc             heartbeat of that lease
//!   damaged/files/...          marks a file as damaged, so that later backups do not reuse it
//! ```
//!
//! Modules in reading order: [`destination`] reads and writes objects, [`file`] and [`manifest`] define their
//! formats, [`slice`] merges the incremental files of a slice, and [`repository`] finds backups and garbage
//! collects unreferenced files. [`encryption`] optionally encrypts files and manifests. [`restore`]
//! coordinates the members of a cluster during a restore.
//! [`retention`] selects the backups to prune, and [`latest`] the backup of that name.
#![warn(missing_docs)]

use std::fmt::Write as _;

pub mod destination;
pub mod encryption;
pub mod error;
pub mod file;
pub mod latest;
pub mod manifest;
pub mod repository;
pub mod restore;
pub mod retention;
pub mod slice;

pub use destination::{Access, Destination};
pub use encryption::{Decrypter, Encrypter, Identities, Recipients};
pub use error::{Error, Kind};
pub use file::{File, FileWriter, Fingerprint, Record};
pub use manifest::{Backup, Bucket, FileEntry, Member, SLICES, Slice};
pub use repository::{BackupName, Lease, Repository};
pub use slice::{Damage, SliceReader};

/// Formats bytes as lowercase hexadecimal digits.
fn hex(bytes: &[u8]) -> String {
    let mut digits = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        let _ = write!(digits, "{byte:02x}");
    }
    digits
}
