//! Where a member's data live, and how to tell a copy of them from a member that has moved.
//!
//! The *home* of a store is the address that its member announced last. Administrators also copy volumes: a
//! backup of a cluster that is started beside the original has the same names and knows the same addresses.
//! So a node that starts at another address than its home speaks for its member only when it is clear that no
//! other node does:
//!
//! ```text
//!   at home ───────────────────────────────────────────────────────────────▶ goes on
//!   elsewhere ──▶ asks its home, its seeds and all members that it knows
//!                   its own name answers at home, or another copy answers ─▶ a copy: it waits for a decision
//!                   the cluster answers, and home is silent ───────────────▶ it has moved, and goes on
//! ```
//! Peers follow the same rule: a node that they know and that answers keeps its name
//! ([`View::doubts`](super::View::doubts)). Paper: §4.8.1 (which has no copies).

use std::net::SocketAddr;

use crate::types::Incarnation;

/// A node that starts with the cluster goes on as soon as that answers. One that was there long before it
/// gives its home this long to answer, too: a node that is started later may be the original. So does who
/// hears nothing from there: it may be slow.
pub const HOME_DELAY_MS: u64 = 3000;
/// A node that finds nobody at all, or has another name while others are where they always were, goes on
/// after this long.
pub const HOME_PATIENCE_MS: u64 = 60_000;

/// Which node answers at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// Nobody listens, or somebody of another cluster, or who has no part in one.
    Nobody,
    /// No answer in time: nobody, or somebody slow.
    Silent,
    /// The asker's own name, in that life.
    Namesake(Incarnation),
    /// A node that waits, since it runs on a copy.
    Copy,
    /// Another member; `moving`: one that asks itself whether it has moved.
    Mate {
        /// It does not speak for its member yet.
        moving: bool,
    },
}

/// What a start elsewhere comes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveVerdict {
    /// To be asked again.
    Open,
    /// The member lives here now.
    Moved,
    /// The member lives at home; this is a copy of its data.
    Copy,
}

/// A start on data that have their home elsewhere. Times are monotonic, in milliseconds.
#[derive(Clone, Debug)]
pub struct Move {
    began_ms: u64,
    /// The cluster answers since then.
    met_ms: Option<u64>,
    renamed: bool,
    alone: bool,
}

impl Move {
    /// Begins for data whose home was `home`, and which are now `here`. `alone`: no other member is there to
    /// be met.
    pub fn begin(home: &str, here: &str, alone: bool, now_ms: u64) -> Self {
        Self {
            began_ms: now_ms,
            met_ms: None,
            renamed: has_another_name(home, here),
            alone,
        }
    }

    /// Takes what one round of questions found, in the order in which they are listed: at home; where the
    /// other members were; and at the seeds. `me`: the life that asks, which may find itself.
    pub fn judge(
        &mut self,
        me: Incarnation,
        home: ProbeResult,
        (known, seeds): (&[ProbeResult], &[ProbeResult]),
        now_ms: u64,
    ) -> MoveVerdict {
        let all = || known.iter().chain(seeds);
        let namesake = |found: &ProbeResult| matches!(found, ProbeResult::Namesake(life) if *life != me);
        if namesake(&home) || all().any(|found| namesake(found) || *found == ProbeResult::Copy) {
            return MoveVerdict::Copy;
        }
        let waited_ms = now_ms.saturating_sub(self.began_ms);
        self.met_ms = if all().any(|found| matches!(found, ProbeResult::Mate { .. })) {
            self.met_ms.or(Some(now_ms))
        } else {
            None
        };
        // Pods keep their names: where others are at home, one that has another name was restored somewhere
        // else.
        let restored = self.renamed && known.contains(&ProbeResult::Mate { moving: false });
        let has_moved = match self.met_ms {
            _ if waited_ms >= HOME_PATIENCE_MS => true,
            _ if home == ProbeResult::Silent && waited_ms < HOME_DELAY_MS => false,
            None => self.alone,
            Some(_) if restored => false,
            Some(met_ms) => met_ms - self.began_ms < HOME_DELAY_MS || now_ms - met_ms >= HOME_DELAY_MS,
        };
        if has_moved {
            MoveVerdict::Moved
        } else {
            MoveVerdict::Open
        }
    }
}

/// Whether the host has a name, and had another one; IP addresses are no names.
fn has_another_name(home: &str, here: &str) -> bool {
    let name = |address: &str| {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let is_address = address.parse::<SocketAddr>().is_ok();
        (!is_address).then(|| host.to_owned())
    };
    matches!((name(home), name(here)), (Some(home), Some(here)) if home != here)
}
