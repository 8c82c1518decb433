//! Gates new data formats during a rolling upgrade. A node writes a format only if every release that may
//! still run in the cluster can read it.
//!
//! The format changes of one release form a *generation*. A release reads the stores and backups of all earlier
//! generations, but writes only those of its [`FormatRange`]. Until an administrator finishes the upgrade, users
//! may downgrade any or all nodes to the previous release, so an encoder of a generation above [`FORMATS_MIN`]
//! calls [`Formats::can_write`] and uses the old format if it returns false. See
//! `docs/adr/0021-enable-new-formats-after-upgrade.md`.

/// The format generation of the first release. Assumed for a node that does not report its supported formats.
const FORMATS_FIRST: u32 = 1;
/// The oldest format generation at which this release runs: that of the previous release.
pub const FORMATS_MIN: u32 = 5;
/// The newest format generation that this release can read. Incremented by each release that changes a
/// format.
pub const FORMATS: u32 = 6;

/// The format generations at which a release can run a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormatRange {
    /// A node raises an older store to this generation, and cannot run beside a node that is below it.
    pub oldest: u32,
    /// Finishing the upgrade raises the cluster to this generation.
    pub newest: u32,
}

impl FormatRange {
    /// The range of this release.
    pub const CURRENT: Self = Self {
        oldest: FORMATS_MIN,
        newest: FORMATS,
    };
}

/// The format generation of the cluster's last finished upgrade. It never decreases and is the same on all
/// nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Formats(u32);

impl Default for Formats {
    fn default() -> Self {
        Self(FORMATS_FIRST)
    }
}

impl Formats {
    /// Creates the state of a cluster that has finished the upgrade to `generation`. 0 means that no finished
    /// upgrade is known.
    pub fn finished(generation: u32) -> Self {
        Self(generation.max(FORMATS_FIRST))
    }

    /// Returns the newest data format generation that nodes may write, which is that of the last finished
    /// upgrade.
    pub fn generation(self) -> u32 {
        self.0
    }

    /// Returns true if the data formats of `generation` may be written, because the cluster has finished
    /// upgrading to it.
    pub fn can_write(self, generation: u32) -> bool {
        generation <= self.0
    }

    /// Returns true if a node that can read formats up to generation `readable_generation` may run in the
    /// cluster. 0 means that the node did not report a generation.
    pub fn admits(self, readable_generation: u32) -> bool {
        readable_generation.max(FORMATS_FIRST) >= self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_formats_are_written_only_after_the_upgrade_is_finished() {
        let before = Formats::finished(5);
        assert!(before.can_write(5) && !before.can_write(6));
        assert!(before.admits(5) && before.admits(6) && !before.admits(4));
        let after = Formats::finished(6);
        assert!(after.can_write(6) && after.admits(6) && !after.admits(5));
    }

    #[test]
    fn node_that_reports_no_generation_has_the_first() {
        assert_eq!(Formats::finished(0).generation(), 1);
        assert!(Formats::default().admits(0) && !Formats::finished(2).admits(0));
    }
}
