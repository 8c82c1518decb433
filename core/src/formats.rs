//! Gates new data formats during a rolling upgrade. A node writes a format only if every release that may
//! still run in the cluster can read it.
//!
//! Until an administrator finishes the upgrade, users may downgrade any or all nodes to the previous release,
//! so no node stores or sends data that the previous release cannot read. The format changes of one release
//! form a *generation*. Encoders call [`Formats::can_write`] and use the old format if it returns false. See
//! `docs/adr/0021-enable-new-formats-after-upgrade.md`.

/// The format generation of the first release. Assumed for a node that does not report its supported formats.
pub const FORMATS_FIRST: u32 = 1;
/// The newest format generation that this release can read. Incremented by each release that changes a
/// format.
pub const FORMATS: u32 = 5;
/// The data format generation that a cluster must have finished upgrading to before the markers of deleted
/// bucket policies may be purged.
pub const POLICY_PURGE: u32 = 3;
/// The data format generation that adds [heads](crate::version::Head) to records, and with them linearizable
/// conditional writes.
pub const LINEARIZABLE_WRITES: u32 = 4;
/// The data format generation that adds the gossiped [region state](crate::regions::Roster), and records with
/// one head per region.
pub const REGIONS: u32 = 4;
/// The data format generation that adds checkpoints to CRDT values, and with them
/// [compaction](crate::crdt::compacted).
pub const CRDT_COMPACTION: u32 = 5;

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
        let before = Formats::default();
        assert!(before.can_write(FORMATS_FIRST) && !before.can_write(FORMATS));
        assert!(before.admits(0) && before.admits(FORMATS));
        let after = Formats::finished(FORMATS);
        assert!(after.can_write(FORMATS) && !after.can_write(FORMATS + 1));
        assert!(after.admits(FORMATS) && after.admits(FORMATS + 1));
        assert!(!after.admits(0) && !after.admits(FORMATS_FIRST));
        assert_eq!(Formats::finished(0), before);
    }
}
