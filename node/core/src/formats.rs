//! Which formats a node may write: only those that every release can read that may still run in the cluster.
//!
//! Users may go back to the previous release, on one node or on all, until an administrator finishes the
//! upgrade. Until then no node stores or sends anything that the previous release cannot read. All that a
//! release writes differently from the one before forms a *generation* of formats. Its encoders ask
//! [`Formats::may_write`], and use the old format if the answer is no. See
//! `docs/adr/0021-formats-wait-for-the-users-word.md`.

/// The generation of the first release. A node that does not say which formats it supports reads this one.
pub const FORMATS_FIRST: u32 = 1;
/// The newest generation that this release reads. One more with each release that changes a format.
pub const FORMATS: u32 = 3;
/// The generation from which the tombstones of bucket policies may be purged.
pub const POLICY_PURGE: u32 = 3;

/// How far a cluster has finished its upgrades. Only ever grows, and is the same for all its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Formats(u32);

impl Default for Formats {
    fn default() -> Self {
        Self(FORMATS_FIRST)
    }
}

impl Formats {
    /// The cluster whose upgrades are finished up to this generation; 0, from one who does not know of any: none are.
    pub fn finished(generation: u32) -> Self {
        Self(generation.max(FORMATS_FIRST))
    }

    /// The newest generation that may be written.
    pub fn generation(self) -> u32 {
        self.0
    }

    /// Whether what belongs to a generation may be written yet.
    pub fn may_write(self, generation: u32) -> bool {
        generation <= self.0
    }

    /// Whether a node has a place in the cluster that reads up to this generation; 0: it does not say.
    pub fn admits(self, reads: u32) -> bool {
        reads.max(FORMATS_FIRST) >= self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_written_that_a_release_before_cannot_read_until_the_upgrade_is_finished() {
        let before = Formats::default();
        assert!(before.may_write(FORMATS_FIRST) && !before.may_write(FORMATS));
        assert!(before.admits(0) && before.admits(FORMATS));
        let after = Formats::finished(FORMATS);
        assert!(after.may_write(FORMATS) && !after.may_write(FORMATS + 1));
        assert!(after.admits(FORMATS) && after.admits(FORMATS + 1));
        assert!(!after.admits(0) && !after.admits(FORMATS_FIRST));
        assert_eq!(Formats::finished(0), before);
    }
}
