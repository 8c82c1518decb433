//! Makes rare host behaviour frequent. A run that enables rare paths turns on each kind with a probability of
//! one third.

use super::with_scheduler;
use crate::rng::Rng;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RarePath {
    /// A store scan returns only one entry per page.
    ShortPage,
    /// A disk write takes an extra 100 ms, so that the writer's next group commit is large.
    LongWrite,
    /// A socket read returns only a few of the available bytes.
    ShortRead,
    /// A segment between nodes is delayed by 600 ms, so that its call times out before it arrives.
    LateSegment,
    /// A connection is reset instead of delivering a segment, which interrupts calls and protocol rounds.
    Reset,
    /// A record is not in the cache, so that its write waits while another task reads it.
    CacheMiss,
}

impl RarePath {
    pub const ALL: [Self; 6] = [
        Self::ShortPage,
        Self::LongWrite,
        Self::ShortRead,
        Self::LateSegment,
        Self::Reset,
        Self::CacheMiss,
    ];

    /// Returns the per-mille probability of taking the path when it is enabled.
    const fn per_mille(self) -> u64 {
        match self {
            Self::ShortPage | Self::ShortRead | Self::CacheMiss => 250,
            Self::LongWrite => 10,
            Self::LateSegment | Self::Reset => 3,
        }
    }
}

/// How often each path was taken, in the order of [`RarePath::ALL`].
pub type RareCounts = [u64; RarePath::ALL.len()];

pub(super) struct RarePaths {
    enabled: [bool; RarePath::ALL.len()],
    rng: Rng,
    counts: RareCounts,
}

impl RarePaths {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            enabled: Default::default(),
            rng: Rng::new(seed, "rare paths"),
            counts: RareCounts::default(),
        }
    }

    pub(super) fn should_take(&mut self, path: RarePath) -> bool {
        let should_take = self.enabled[path as usize] && self.rng.per_mille(path.per_mille());
        self.counts[path as usize] += u64::from(should_take);
        should_take
    }
}

/// Enables a random subset of the paths, or disables all paths.
pub fn set_enabled(enabled: bool) {
    with_scheduler(|scheduler| {
        let rare = &mut scheduler.rare;
        rare.enabled = RarePath::ALL.map(|_| enabled && rare.rng.index(3) == 0);
    });
}

pub fn counts() -> RareCounts {
    with_scheduler(|scheduler| scheduler.rare.counts)
}
