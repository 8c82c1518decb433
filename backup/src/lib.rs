//! Backups: their format, the places where they lie, and the steps of a restore.
//!
//! ```text
//!   backups/42-7f3a91bc.json   a backup exists when this does: see `manifest`
//!   files/7f3a91bc/9c-...      records of one slice of the hash space: see `file`
//!   open/7f3a91bc              somebody writes or reads: see `shelf::marks`
//!   alive/7f3a91bc             it is still there
//!   damaged/files/...          this file was found damaged: no later backup builds on it
//! ```
//!
//! In reading order: [`place`] reads and writes objects, [`file`] and [`manifest`] are their formats, [`slice`]
//! puts the files of a slice together, [`shelf`] finds backups, and deletes what no backup names.
//! [`restore`] takes the members of a cluster through a restore.
#![warn(missing_docs)]

use std::fmt::Write as _;

pub mod error;
pub mod file;
pub mod manifest;
pub mod place;
pub mod restore;
pub mod shelf;
pub mod slice;

pub use error::{Error, Kind};
pub use file::{File, FileWriter, Fingerprint, Record};
pub use manifest::{Backup, Bucket, FileEntry, Member, SLICES, Slice};
pub use place::{Access, Place};
pub use shelf::{Name, Opened, Shelf};
pub use slice::{Damage, SliceReader};

/// Bytes as hexadecimal digits.
fn hex(bytes: &[u8]) -> String {
    let mut digits = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        let _ = write!(digits, "{byte:02x}");
    }
    digits
}
