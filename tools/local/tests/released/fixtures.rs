//! The archives in `testing/released`, and the ways in which their contents differ.

use std::{fs::File, path::Path};

/// An archive with the stores of a stopped cluster, and usually a backup.
pub(super) struct Fixture {
    /// The file name, without `.tar.zst`.
    pub(super) name: &'static str,
    /// The number of members, each in its own zone. N is 3.
    pub(super) nodes: u32,
    /// The expiry of the key `brief`, an hour after it was written, in Unix milliseconds.
    pub(super) brief_expires_at_ms: u64,
    /// The token of the last conditional write, if the release had linearizable writes. The fixture then also
    /// has a large set that is stored as patches.
    pub(super) fencing_token: Option<u64>,
    /// The number of undelivered hints for node-3.
    pub(super) hints: u64,
    /// Where the bucket `tenant` has its limits. Backups contain limits from generation 5 on.
    pub(super) limits_in: &'static [Source],
    /// True if the fixture has the keys and policies that `write-fixture` adds to the common ones, such as
    /// compacted data types.
    pub(super) has_generation_5_data: bool,
}

/// The part of a fixture that a cluster has its data from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Stores,
    /// Taken before node-3 was killed, so it lacks the last writes.
    Backup,
}

pub(super) const GENERATION_1: Fixture = Fixture {
    name: "generation-1-40932b2",
    nodes: 3,
    brief_expires_at_ms: 1_797_785_223_116,
    fencing_token: None,
    hints: 0,
    limits_in: &[],
    has_generation_5_data: false,
};

pub(super) const GENERATION_2: Fixture = Fixture {
    name: "generation-2-1c68e91",
    brief_expires_at_ms: 1_798_997_477_170,
    ..GENERATION_1
};

pub(super) const GENERATION_4: Fixture = Fixture {
    name: "generation-4-9a2d3f1b",
    brief_expires_at_ms: 1_798_546_509_510,
    fencing_token: Some(65_557),
    ..GENERATION_1
};

pub(super) const GENERATION_4_WITH_LIMITS: Fixture = Fixture {
    name: "generation-4-e4860202",
    brief_expires_at_ms: 1_798_776_777_311,
    fencing_token: Some(65_581),
    limits_in: &[Source::Stores],
    ..GENERATION_1
};

pub(super) const GENERATION_5: Fixture = Fixture {
    name: "generation-5-32d10815",
    nodes: 4,
    brief_expires_at_ms: 1_798_998_607_379,
    fencing_token: Some(262_150),
    hints: 16,
    limits_in: &[Source::Stores, Source::Backup],
    has_generation_5_data: true,
};

impl Fixture {
    /// Extracts the archive into `dir`.
    pub(super) fn unpack(&self, dir: &Path) {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testing/released");
        let file = File::open(fixtures.join(format!("{}.tar.zst", self.name))).unwrap();
        let mut archive = tar::Archive::new(zstd::Decoder::new(file).unwrap());
        archive.unpack(dir).unwrap();
    }
}
