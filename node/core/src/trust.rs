//! Which life of its data a member begins with, and how far its own store is believed. Paper: §4.4, §4.8.1.
//!
//! A volume can be emptied or put back in time, and nothing on it shows that. The member's peers can tell: they remember
//! how much of it they have seen. A process therefore begins with doubts, which end one after the other:
//!
//! ```text
//!   waits      answers no reads                            until a peer has answered, or nobody seems to be there
//!   doubtful   keeps each write a second time, as a hint   until a peer has compared the store
//!   compared   -
//! ```

use std::collections::BTreeSet;

use crate::recovery::Recovery;
use crate::types::{Incarnation, MemberId, PartitionId};

/// The first epoch of an incarnation.
pub const EPOCH_FIRST: u64 = 1;
/// A start waits at most this long for a peer's word before it answers reads,
const WAIT_MS_MAX: u64 = 3000;
/// once it has asked this often: a process that stood still has not waited.
const ROUNDS_MIN: u64 = 3;

/// What the last process left on a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastRun {
    /// Its life.
    pub incarnation: Incarnation,
    /// The next epoch, if its stop was clean, so that nothing was coordinated afterwards; else why that is not certain.
    pub stopped: Result<u64, &'static str>,
}

/// What a process begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Start {
    /// The life of its data.
    pub incarnation: Incarnation,
    /// The first epoch that it may give.
    pub next_epoch: u64,
    /// How it came to that life.
    pub life: LifeOrigin,
}

/// How a start came to its incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifeOrigin {
    /// The store was empty.
    First,
    /// The last stop was clean.
    Kept,
    /// It was, but the node has another address since: it may run on a copy, whose original goes on with that life.
    Moved,
    /// It was not, or cannot be proven to have been.
    Renewed {
        /// For the log.
        because: &'static str,
    },
}

impl Start {
    /// Decides on the life of a store. `random_id` names it if it is to be another one. A write's name that
    /// left before its own sync, and was lost with the power, is never given again: the node that lost it is
    /// another incarnation.
    pub fn after(last: Option<LastRun>, at_home: bool, random_id: u64) -> Self {
        let Some(last) = last else {
            return Self {
                incarnation: Incarnation::first(random_id),
                next_epoch: EPOCH_FIRST,
                life: LifeOrigin::First,
            };
        };
        let life = match last.stopped {
            Ok(next_epoch) if at_home => {
                return Self {
                    incarnation: last.incarnation,
                    next_epoch,
                    life: LifeOrigin::Kept,
                };
            }
            Ok(_) => LifeOrigin::Moved,
            Err(because) => LifeOrigin::Renewed { because },
        };
        Self {
            incarnation: last.incarnation.next(0, random_id),
            next_epoch: EPOCH_FIRST,
            life,
        }
    }
}

/// What a process knows of its own store.
#[derive(Clone, Debug)]
pub struct Trust {
    /// No peer had ever compared the store before this start.
    fresh: bool,
    life: LifeOrigin,
    /// A peer has compared the store since the start.
    compared: bool,
    /// It waits for nobody any more.
    open: bool,
    speaks_since_ms: u64,
    rounds: u64,
    /// Peers that have answered since this start, and remember no more of this member than it does.
    heard_from: BTreeSet<MemberId>,
}

/// What it means that peers remember more of a member than its store does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    /// The volume was emptied. The member goes on as another incarnation, and gets back what it lost.
    Emptied,
    /// The volume was put back in time. What it holds may have been removed everywhere else since, so it is set aside where the
    /// other copies are whole: see [`OlderStoreFate`](crate::recovery::OlderStoreFate).
    Old,
}

impl Trust {
    /// `compared`: a peer had compared the store before this start.
    pub fn new(life: LifeOrigin, compared: bool, now_ms: u64) -> Self {
        Self {
            fresh: !compared,
            life,
            compared: false,
            open: !compared,
            speaks_since_ms: now_ms,
            rounds: 0,
            heard_from: BTreeSet::new(),
        }
    }

    /// The node speaks for its member from now on, and not before.
    pub fn speaks(&mut self, now_ms: u64) {
        self.speaks_since_ms = now_ms;
    }

    /// A round of gossip is over, answered or not.
    pub fn asked(&mut self) {
        self.rounds += 1;
    }

    /// A peer has compared what it remembers of this member with what the store holds, and found nothing amiss.
    pub fn compared(&mut self) {
        self.compared = true;
        self.open = true;
    }

    /// This peer has told what it remembers of this member, and that is no more than the store has. True if it had not before.
    pub fn heard_from(&mut self, peer: &MemberId) -> bool {
        !self.heard_from.contains(peer) && self.heard_from.insert(peer.clone())
    }

    /// Those of the given members that have not compared the store. Until all have, the store may still be
    /// found to be older than what one of them remembers, no matter which spoke first.
    pub fn not_heard_from<'a>(&self, mut others: impl Iterator<Item = &'a MemberId>) -> Option<&'a MemberId> {
        others.find(|other| !self.heard_from.contains(*other))
    }

    /// Whether a peer has compared the store since the start.
    pub fn is_compared(&self) -> bool {
        self.compared
    }

    /// The ring lists no other member that could compare the store.
    pub fn is_alone(&mut self) {
        self.open = true;
    }

    /// Whether the node still waits for a peer's word, and answers no reads.
    pub fn waits(&self, now_ms: u64) -> bool {
        !self.open && !self.has_waited(now_ms)
    }

    fn has_waited(&self, now_ms: u64) -> bool {
        now_ms - self.speaks_since_ms > WAIT_MS_MAX && self.rounds >= ROUNDS_MIN
    }

    /// Whether the node may coordinate writes, that is name them. A life that goes on after a clean stop may be that of an
    /// old copy, whose next names were given already. And a store that has taken the place of one that was set aside knows
    /// rings that may be retired: where one replica's word is enough it would acknowledge what nobody reads.
    pub fn may_coordinate(&self, waits: bool, suspect: bool, now_ms: u64) -> bool {
        let outdated = suspect && self.is_fresh() && !self.has_waited(now_ms);
        !(outdated || (self.life == LifeOrigin::Kept && waits))
    }

    /// Whether the store began empty and no peer has compared it yet: it cannot vouch for others.
    pub fn is_fresh(&self) -> bool {
        self.fresh && !self.compared
    }

    /// Whether the store may yet be found to be an old copy, and be set aside. One that begins another life, and that no peer
    /// has ever compared, is no copy of anything.
    pub fn is_doubtful(&self, alone: bool) -> bool {
        let may_be_old = !self.fresh || matches!(self.life, LifeOrigin::Kept | LifeOrigin::Moved);
        may_be_old && !self.compared && !alone
    }

    /// Whether a peer's answer compares the store. The word of a peer that has nothing to remember this member by counts only
    /// after a while: then nobody else seems to be there, as when a cluster begins.
    pub fn counts(&self, peer_is_forgetful: bool, now_ms: u64) -> bool {
        !self.compared && (!peer_is_forgetful || self.has_waited(now_ms))
    }

    /// Whether this node's own answer compares nobody's store. `vouches`: its view remembers what earlier
    /// lives were told. A peer that asks without a ring begins with nothing: a node that still waits itself
    /// would know it only by its own word, and vouch for it afterwards.
    pub fn is_forgetful(&self, vouches: bool, waits: bool, asker_has_ring: bool) -> bool {
        self.is_fresh() || !vouches || (waits && !asker_has_ring)
    }

    /// Peers remember a life of this member that the store does not, or more of its own.
    pub fn exposed(&self, own: Incarnation, remembered: Incarnation) -> DataLoss {
        // More of the very life that it goes on with, or went on with elsewhere: then it is an old copy, be it ever so young.
        if self.fresh && remembered.id != own.id && self.life != LifeOrigin::Moved {
            DataLoss::Emptied
        } else {
            DataLoss::Old
        }
    }
}

/// Whether a copy of a partition fills no quorum of reads, since its store has lost writes. `remembers`: the member knows of
/// all rings that an earlier life may have given marks for; else it has not pulled from the present owners.
pub fn is_suspect(recovery: &Recovery, partition: PartitionId, remembers: bool) -> bool {
    !recovery.answers_reads(partition) || !remembers
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Incarnation = Incarnation { generation: 3, id: 7 };

    fn after(stopped: Result<u64, &'static str>, at_home: bool) -> Start {
        let last = LastRun {
            incarnation: OWN,
            stopped,
        };
        Start::after(Some(last), at_home, 9)
    }

    #[test]
    fn a_life_goes_on_only_after_a_clean_stop_and_at_home() {
        let first = Start::after(None, true, 9);
        assert_eq!(
            (first.incarnation, first.life),
            (Incarnation::first(9), LifeOrigin::First)
        );
        let kept = after(Ok(5), true);
        assert_eq!(
            (kept.incarnation, kept.next_epoch, kept.life),
            (OWN, 5, LifeOrigin::Kept)
        );
        let because = "the last stop was not clean";
        for (stopped, at_home, life) in [
            (Ok(5), false, LifeOrigin::Moved),
            (Err(because), true, LifeOrigin::Renewed { because }),
            (Err(because), false, LifeOrigin::Renewed { because }),
        ] {
            let other = after(stopped, at_home);
            assert_eq!(
                (other.incarnation, other.next_epoch),
                (OWN.next(0, 9), EPOCH_FIRST)
            );
            assert_eq!(other.life, life);
        }
    }

    #[test]
    fn a_store_that_peers_know_waits_for_one_of_them_or_until_nobody_seems_to_be_there() {
        let mut trust = Trust::new(LifeOrigin::Kept, true, 1000);
        assert!(trust.waits(1000) && !trust.may_coordinate(true, false, 1000));
        assert!(trust.waits(60_000), "it has not asked");
        (0..ROUNDS_MIN).for_each(|_| trust.asked());
        assert!(trust.waits(1000 + WAIT_MS_MAX));
        assert!(!trust.counts(true, 1000 + WAIT_MS_MAX) && trust.counts(false, 1000));
        assert!(!trust.waits(1001 + WAIT_MS_MAX));
        assert!(trust.is_doubtful(false) && !trust.is_doubtful(true));
        trust.compared();
        assert!(!trust.is_doubtful(false) && !trust.counts(false, 60_000));
    }

    #[test]
    fn an_empty_store_serves_at_once_and_vouches_for_nobody() {
        let mut trust = Trust::new(LifeOrigin::First, false, 0);
        assert!(!trust.waits(0) && !trust.is_doubtful(false));
        assert!(trust.may_coordinate(false, false, 0));
        assert!(
            !trust.may_coordinate(false, true, 0),
            "it took the place of one that was set aside"
        );
        assert!(trust.is_forgetful(true, false, true));
        trust.compared();
        assert!(trust.may_coordinate(false, true, 0));
        assert!(!trust.is_forgetful(true, true, true));
        assert!(trust.is_forgetful(false, false, true) && trust.is_forgetful(true, true, false));
    }

    #[test]
    fn only_a_store_that_was_never_known_can_have_been_emptied() {
        let other = Incarnation { generation: 9, id: 8 };
        let more = Incarnation { generation: 3, id: 7 };
        let exposed = |life, compared, remembered| Trust::new(life, compared, 0).exposed(OWN, remembered);
        assert_eq!(exposed(LifeOrigin::First, false, other), DataLoss::Emptied);
        for (life, compared, remembered) in [
            (LifeOrigin::First, false, more),
            (LifeOrigin::Moved, false, other),
            (LifeOrigin::Kept, true, other),
        ] {
            assert_eq!(exposed(life, compared, remembered), DataLoss::Old, "{life:?}");
        }
    }
}
