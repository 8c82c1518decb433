//! A store that was put back to an older state, as `node/src/rollback.rs` deals with it.

use dynamo_core::recovery::{CopyCondition, OlderStoreFate, Recovery};

use super::{Exit, Live};
use crate::messages::{NodeIx, Reply, Request};

/// Between two questions to the others.
const ASK_MS: u64 = 200;

impl Live<'_> {
    /// Whether the store is an older copy that may still be set aside.
    pub fn is_undecided(&self) -> bool {
        self.p.recovery.as_ref().is_some_and(Recovery::is_undecided)
    }

    /// A member that shares partitions with this one, and has not told since this start what it remembers.
    pub fn not_heard_from(&self) -> Option<NodeIx> {
        let dead = self.p.rings.as_ref()?.layouts.dead();
        let others = self.p.schedule.peers().filter(|member| !dead.contains(*member));
        let unheard = self.p.trust.not_heard_from(others)?;
        Some(self.sh.index_of(unheard))
    }

    /// What this store is worth to an older one.
    pub fn store_standing(&self) -> CopyCondition {
        match self.p.recovery.as_ref().map(Recovery::older) {
            Some(Some(older)) if !older.partial => CopyCondition::Older,
            Some(_) => CopyCondition::Emptied,
            None => CopyCondition::Whole {
                compared: !self.unconfirmed() && self.not_heard_from().is_none(),
                as_of_ms: if self.p.removed || self.p.as_of_ms == 0 {
                    0
                } else {
                    self.p.as_of_ms.max(self.disk.removed_ms)
                },
            },
        }
    }

    /// Asks the others what their copies are worth, and decides by that.
    pub fn ask_standings(&mut self) {
        let now_ms = self.now_ms();
        let Some(recovery) = self.p.recovery.as_ref() else {
            return;
        };
        if recovery.older().is_none() || now_ms < self.p.ask_standings_ms {
            return;
        }
        self.p.ask_standings_ms = now_ms + ASK_MS;
        for member in recovery.others() {
            let peer = self.sh.index_of(&member);
            let timeout_ms = self.sh.knobs.call_timeout_ms;
            self.call(peer, timeout_ms, Request::Standing, move |live, result| {
                let standing = match result {
                    Ok(Reply::Standing(standing)) => standing,
                    _ => CopyCondition::Silent,
                };
                if let Some(recovery) = &mut live.p.recovery {
                    recovery.heard(&member, standing == CopyCondition::Older);
                }
                live.p.standings.insert(member, standing);
            });
        }
        if self.is_undecided() {
            self.decide();
        }
    }

    fn decide(&mut self) {
        let standings = std::mem::take(&mut self.p.standings);
        let Some(recovery) = &mut self.p.recovery else {
            return;
        };
        match recovery.fate(&standings, self.p.asked_by_older, self.sh.knobs.grace_ms) {
            OlderStoreFate::SetAside => self.p.exit = Some(Exit::SetAside),
            OlderStoreFate::Merge => {
                recovery.merges();
                self.sh.old[self.me] = None;
                self.sh.stats.merged_copies += 1;
                self.keep_recovery();
                self.settle_recovery();
            }
            OlderStoreFate::Open => {}
        }
    }

    /// An administrator accepts that writes may be gone.
    pub fn accept_loss(&mut self) {
        let Some(recovery) = &mut self.p.recovery else {
            return;
        };
        let open: Vec<_> = recovery.open().collect();
        for partition in open {
            recovery.accept(partition);
        }
        self.sh.old[self.me] = None;
        self.keep_recovery();
    }
}
