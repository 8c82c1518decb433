//! Rare paths made common: the host behaves, now and then, as real ones seldom do. A run that has this at all turns
//! on a third of the kinds.

use super::with;
use crate::rng::Rng;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RarePath {
    /// A scan of a store ends its page after one entry.
    ShortPage,
    /// A write to a disk takes 100 ms more, so that the writer's next group is large.
    LongWrite,
    /// A socket gives only a few bytes of what has arrived.
    ShortRead,
    /// A segment between nodes takes 600 ms more, so that its call is given up before it arrives.
    LateSegment,
    /// A connection is reset in the place of a segment, so that calls and rounds end midway.
    Reset,
}

impl RarePath {
    pub const ALL: [Self; 5] = [
        Self::ShortPage,
        Self::LongWrite,
        Self::ShortRead,
        Self::LateSegment,
        Self::Reset,
    ];

    /// In how many of a thousand occasions it is taken.
    const fn per_mille(self) -> u64 {
        match self {
            Self::ShortPage | Self::ShortRead => 250,
            Self::LongWrite => 10,
            Self::LateSegment | Self::Reset => 3,
        }
    }
}

/// How often each path was taken, in the order of [`RarePath::ALL`].
pub type RareCounts = [u64; RarePath::ALL.len()];

pub(super) struct RarePaths {
    on: [bool; RarePath::ALL.len()],
    rng: Rng,
    taken: RareCounts,
}

impl RarePaths {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            on: Default::default(),
            rng: Rng::new(seed, "rare paths"),
            taken: RareCounts::default(),
        }
    }

    pub(super) fn takes(&mut self, path: RarePath) -> bool {
        let takes = self.on[path as usize] && self.rng.per_mille(path.per_mille());
        self.taken[path as usize] += u64::from(takes);
        takes
    }
}

/// Turns on the paths that the seed chooses, or all off.
pub fn turn(on: bool) {
    with(|scheduler| {
        let rare = &mut scheduler.rare;
        rare.on = RarePath::ALL.map(|_| on && rare.rng.index(3) == 0);
    });
}

pub fn taken() -> RareCounts {
    with(|scheduler| scheduler.rare.taken)
}
