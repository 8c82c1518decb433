//! How far this node believes its own store. The rules are the core's ([`dynamo_core::trust`]).

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use dynamo_core::{
    recovery::Recovery,
    trust::{self, DataLoss, LifeOrigin, is_suspect},
    types::{Incarnation, KeyHash, MemberId, PartitionId},
};
use parking_lot::Mutex;

use super::names::NameConflicts;
use crate::{clock, limit::Limit, rollback::copies::CopiedVolumes};

/// Deleted keys that came back are counted up to here.
const RETURNED_KEYS_MAX: usize = 100_000;

/// What this node knows of its own store.
pub(crate) struct NodeTrust {
    rules: Mutex<trust::Trust>,
    /// Two answers of the rules that never change once they are true: every request asks for them.
    open: AtomicBool,
    compared: AtomicBool,
    /// The store is not at home, and the node speaks for nobody yet.
    away: AtomicBool,
    /// The ring lists nobody else.
    alone: AtomicBool,
    /// The store has been found to be an old copy, and may have to be set aside.
    old: AtomicBool,
    /// A member whose store was put back to an older state has asked what this one is worth.
    asked_by_older: AtomicBool,
    /// Of which moment the data were at the start, in milliseconds since 1970; 0: not known.
    as_of_ms: AtomicU64,
    /// It has agreed since then that deleted keys are removed for good.
    removed: AtomicBool,
    /// Deleted keys that may have come back with this store, by their hashes.
    returned_keys: Mutex<BTreeSet<KeyHash>>,
    /// While the store may have lost writes.
    recovery: Mutex<Option<Recovery>>,
    /// What it knows of others that go by its name.
    pub(crate) names: NameConflicts,
    /// What it knows of the copies with which it has begun a cluster.
    pub(crate) copies: CopiedVolumes,
}

impl NodeTrust {
    /// `compared`: a peer had compared the store before this start. `away`: the store is not at home.
    pub(crate) fn new(life: LifeOrigin, compared: bool, away: bool, recovery: Option<Recovery>) -> Self {
        Self {
            rules: Mutex::new(trust::Trust::new(life, compared, clock::monotonic_ms())),
            open: AtomicBool::new(!compared),
            compared: AtomicBool::new(false),
            away: AtomicBool::new(away),
            alone: AtomicBool::new(false),
            old: AtomicBool::new(recovery.as_ref().is_some_and(Recovery::is_undecided)),
            asked_by_older: AtomicBool::new(false),
            as_of_ms: AtomicU64::new(0),
            removed: AtomicBool::new(false),
            returned_keys: Mutex::default(),
            recovery: Mutex::new(recovery),
            names: NameConflicts::default(),
            copies: CopiedVolumes::default(),
        }
    }

    /// The node speaks for its member from now on.
    pub(super) fn speaks(&self) {
        self.rules.lock().speaks(clock::monotonic_ms());
        self.away.store(false, Relaxed);
    }

    /// Another ring is in use.
    pub(super) fn ring_has(&self, members: usize) {
        self.alone.store(members == 1, Relaxed);
        if members == 1 {
            self.rules.lock().is_alone();
        }
    }

    /// A round of gossip is over, answered or not.
    pub(crate) fn asked(&self) {
        self.rules.lock().asked();
    }

    /// Whether the node still waits for a peer's word on its disk, and answers no reads.
    pub(crate) fn waits(&self) -> bool {
        // What an old copy holds may have been removed everywhere since.
        if self.old.load(Relaxed) || self.doubled().is_some() {
            return true;
        }
        if self.open.load(Relaxed) {
            return false;
        }
        let waits = self.away.load(Relaxed) || self.rules.lock().waits(clock::monotonic_ms());
        self.open.store(!waits, Relaxed);
        waits
    }

    /// Whether the node may coordinate writes.
    pub(crate) fn may_coordinate(&self) -> bool {
        if self.compared.load(Relaxed) {
            return true;
        }
        let (waits, suspect) = (self.waits(), self.is_suspect_anywhere());
        self.rules
            .lock()
            .may_coordinate(waits, suspect, clock::monotonic_ms())
    }

    /// Whether the store may yet be found to be an old copy, and be set aside.
    pub(crate) fn is_doubtful(&self) -> bool {
        let open = !self.compared.load(Relaxed);
        self.old.load(Relaxed) || (open && self.rules.lock().is_doubtful(self.alone.load(Relaxed)))
    }

    /// Whether this node's own answer compares nobody's store.
    pub(crate) fn is_forgetful(&self, vouches: bool, asker_has_ring: bool) -> bool {
        let waits = self.waits();
        self.rules.lock().is_forgetful(vouches, waits, asker_has_ring)
    }

    /// Whether a peer's answer compares the store.
    pub(crate) fn counts(&self, peer_is_forgetful: bool) -> bool {
        let now_ms = clock::monotonic_ms();
        !self.old.load(Relaxed) && self.rules.lock().counts(peer_is_forgetful, now_ms)
    }

    /// A peer has compared the store.
    pub(crate) fn compared(&self) {
        self.rules.lock().compared();
        self.open.store(true, Relaxed);
        self.compared.store(true, Relaxed);
    }

    /// Whether a peer has compared the store since the start.
    pub(crate) fn is_compared(&self) -> bool {
        self.compared.load(Relaxed)
    }

    /// A peer has told all that it remembers of this member, and that shows nothing amiss. True if it had not before.
    pub(crate) fn heard_from(&self, peer: &MemberId) -> bool {
        !self.old.load(Relaxed) && self.rules.lock().heard_from(peer)
    }

    /// Those of the given members that have not compared the store.
    pub(crate) fn not_heard_from<'a>(&self, others: impl Iterator<Item = &'a MemberId>) -> Option<MemberId> {
        self.rules.lock().not_heard_from(others).cloned()
    }

    /// Whether the store is an old copy that may still be set aside.
    pub(crate) fn is_old(&self, may_be_set_aside: bool) {
        self.old.store(may_be_set_aside, Relaxed);
    }

    /// Whether a member whose store was put back to an older state has asked, since this start, what this one is worth.
    pub(crate) fn asked_by_older(&self) -> &AtomicBool {
        &self.asked_by_older
    }

    /// Of which moment the data were at the start; 0: not known.
    pub(crate) fn as_of_ms(&self) -> u64 {
        self.as_of_ms.load(Relaxed)
    }

    /// What the disk says of that, before this process writes to it.
    pub(crate) fn data_are_of(&self, as_of_ms: u64) {
        self.as_of_ms.store(as_of_ms, Relaxed);
    }

    /// The node agrees that deleted keys are removed for good.
    pub(crate) fn removes(&self) {
        self.removed.store(true, Relaxed);
    }

    /// Whether it has since its start.
    pub(crate) fn has_removed(&self) -> bool {
        self.removed.load(Relaxed)
    }

    /// Deleted keys that may have come back with this store.
    pub(crate) fn returned_keys(&self) -> u64 {
        self.returned_keys.lock().len() as u64
    }

    /// A deleted key may have come back. Gives how many did so far, if it was not known.
    pub(crate) fn returned(&self, key: KeyHash) -> Option<usize> {
        let mut known = self.returned_keys.lock();
        if known.len() >= RETURNED_KEYS_MAX {
            Limit::ReturnedKeys.record();
            return None;
        }
        known.insert(key).then(|| known.len())
    }

    /// Peers remember a life of this member that the store does not, or more of its own.
    pub(crate) fn exposed(&self, own: Incarnation, remembered: Incarnation) -> DataLoss {
        let exposed = self.rules.lock().exposed(own, remembered);
        self.old.fetch_or(exposed == DataLoss::Old, Relaxed);
        exposed
    }

    /// Why this node has no part in its cluster though it runs: another one of its name has, and no peer has spoken with
    /// this one.
    pub(crate) fn doubled(&self) -> Option<String> {
        if self.compared.load(Relaxed) {
            return None;
        }
        self.names.namesake()
    }

    /// Whether this node's copy of a partition fills no quorum, since its store may have lost writes. `remembers` as in
    /// [`is_suspect`].
    pub(super) fn is_suspect(&self, partition: PartitionId, remembers: impl FnOnce() -> bool) -> bool {
        self.waits()
            || self
                .recovery(|recovery| is_suspect(recovery, partition, remembers()))
                .unwrap_or_default()
    }

    pub(crate) fn is_suspect_anywhere(&self) -> bool {
        self.recovery.lock().is_some()
    }

    /// Works with the recovery, while there is one.
    pub(crate) fn recovery<T>(&self, with: impl FnOnce(&mut Recovery) -> T) -> Option<T> {
        self.recovery.lock().as_mut().map(with)
    }

    /// Partitions that this node holds but does not answer reads for.
    pub(crate) fn partitions_suspect(&self) -> u32 {
        let progress = self.recovery(|recovery| recovery.progress()).unwrap_or_default();
        (progress.partitions - progress.whole) as u32
    }

    /// The store has lost writes.
    pub(crate) fn recovers(&self, recovery: Recovery) {
        *self.recovery.lock() = Some(recovery);
    }

    /// The store is whole.
    pub(crate) fn recovered(&self) {
        *self.recovery.lock() = None;
    }
}
