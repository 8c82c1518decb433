//! What truly happened, known to the oracle and to no node: every write, what its client had really seen, its names, who
//! has synced it, and what was promised about it.
//!
//! Causality is kept twice: nodes keep it in their contexts, the ledger in what clients were really shown. The two must
//! agree.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamo_core::crdt::TypedOperation;
use dynamo_core::version::{Dot, KeyState, Seen, Stamp};

use crate::NodeIx;
use crate::keys::KeyIx;

/// Nodes as bits.
pub type NodeSet = u64;

/// How a write ended, as far as its client knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteStatus {
    UnderWay,
    /// The client gave up.
    Unknown,
    Acked,
    /// The cluster said of every attempt that nothing was stored.
    NotApplied,
}

/// One client operation that writes; its retries are the same write.
#[derive(Clone, Debug)]
pub struct LedgerWrite {
    pub key: KeyIx,
    /// `None`: a tombstone, or an operation.
    pub value: Option<Bytes>,
    /// What it did to a value of a data type.
    pub operation: Option<TypedOperation>,
    /// What its client had been shown when it wrote: names of writes.
    pub past: Seen,
    /// The names that coordinators gave it.
    pub dots: Vec<Dot>,
    pub status: WriteStatus,
    /// Its retries carry the same operation id.
    pub has_op_id: bool,
    pub expires: bool,
}

/// A name in a bucket that does not keep siblings: there a coordinator also supersedes what its client has not seen.
#[derive(Clone, Debug)]
pub struct Built {
    /// By the coordinator's clock.
    pub stamp: Stamp,
    /// All that the name supersedes.
    pub upon: Seen,
}

/// All writes of one key.
#[derive(Clone, Debug, Default)]
pub struct KeyLedger {
    /// The write that each name belongs to.
    pub dots: BTreeMap<Dot, u32>,
    /// The same names, in the order in which they were given.
    pub named: Vec<Dot>,
    /// Of a bucket that does not keep siblings.
    pub built: BTreeMap<Dot, Built>,
    /// Writes, in the order of their begin.
    pub writes: Vec<u32>,
    /// By node: the names that it has ever synced, or synced as superseded.
    synced: BTreeMap<NodeIx, Seen>,
    /// Names that a node lost with its power, before it had synced them.
    dropped: Seen,
    /// Names of writes that any read of R primaries must know from now on.
    pub promised: Seen,
    /// Writes that only members which are gone for good have: nobody owes them any more.
    pub forfeited: BTreeSet<u32>,
    /// Names that no primary but these had when they went.
    pub unpromised: Seen,
    /// Who these were: whatever becomes of them, what they had then is gone.
    gone_with: BTreeMap<Dot, NodeSet>,
    /// What was removed for good, with everything that it truly superseded.
    pub reaped: Seen,
    /// Writes that were blind, or of which an attempt may still be under way after their end: their client's next one
    /// need not supersede them.
    pub loose: u64,
}

impl KeyLedger {
    /// The nodes that have ever synced a name.
    pub fn holders(&self, dot: &Dot) -> NodeSet {
        let holders = self.synced.iter().filter(|(_, seen)| seen.contains(dot));
        holders.fold(0, |set, (node, _)| set | 1 << node)
    }

    /// The names that all these nodes have synced.
    pub fn synced_by_all(&self, nodes: &[NodeIx]) -> Seen {
        let of = |node| self.synced.get(node).cloned().unwrap_or_default();
        let both = |one: Seen, other: Seen| one.without(&one.without(&other));
        nodes.iter().map(of).reduce(both).unwrap_or_default()
    }
}

#[derive(Clone, Debug, Default)]
pub struct WriteLedger {
    pub writes: Vec<LedgerWrite>,
    pub keys: Vec<KeyLedger>,
    /// Nodes that are gone for good.
    gone: NodeSet,
}

impl WriteLedger {
    pub fn new(keys: usize) -> Self {
        Self {
            keys: vec![KeyLedger::default(); keys],
            ..Self::default()
        }
    }

    /// A client begins a write.
    pub fn begin(&mut self, write: LedgerWrite) {
        self.keys[write.key].writes.push(self.writes.len() as u32);
        self.writes.push(write);
    }

    pub fn write(&self, number: u32) -> &LedgerWrite {
        &self.writes[number as usize]
    }

    /// The write that bears a name.
    pub fn owner(&self, key: KeyIx, dot: &Dot) -> Option<&LedgerWrite> {
        Some(self.write(*self.keys[key].dots.get(dot)?))
    }

    /// A coordinator has given a write a name that no write had.
    pub fn named(&mut self, number: u32, dot: Dot) {
        let write = &mut self.writes[number as usize];
        write.dots.push(dot);
        self.keys[write.key].dots.insert(dot, number);
        self.keys[write.key].named.push(dot);
    }

    /// A coordinator has said what a name supersedes; and with that, all that these had superseded.
    pub fn built(&mut self, key: KeyIx, dot: Dot, mut built: Built) {
        let known = &mut self.keys[key].built;
        for (earlier, of_earlier) in &*known {
            if built.upon.contains(earlier) {
                built.upon.union(&of_earlier.upon);
            }
        }
        known.insert(dot, built);
    }

    pub fn synced(&mut self, key: KeyIx, state: &KeyState, node: NodeIx) {
        self.keys[key].synced.entry(node).or_default().union(state.seen());
    }

    pub fn dropped(&mut self, key: KeyIx, state: &KeyState, node: NodeIx) {
        let key = &mut self.keys[key];
        let unsynced = state.seen().without(key.synced.entry(node).or_default());
        key.dropped.union(&unsynced);
    }

    /// Whether an acknowledged write is owed no more: its last copy was destroyed on purpose, or a copy that was counted on
    /// had not been synced yet.
    pub fn may_be_lost(&self, number: u32) -> bool {
        let key = &self.keys[self.write(number).key];
        key.forfeited.contains(&number) || self.is_in(number, &key.dropped)
    }

    /// A node is gone for good, or has begun anew with nothing.
    pub fn set_gone(&mut self, node: NodeIx, gone: bool) {
        self.gone = self.gone & !(1 << node) | NodeSet::from(gone) << node;
    }

    /// A write that only members which are gone for good have; `everywhere`: not even as a hint does anybody else have it.
    pub fn forfeit(&mut self, number: u32, everywhere: bool) {
        let write = &self.writes[number as usize];
        let key = &mut self.keys[write.key];
        let gone: Seen = write.dots.iter().copied().collect();
        key.promised = key.promised.without(&gone);
        key.unpromised.union(&gone);
        key.gone_with
            .extend(write.dots.iter().map(|dot| (*dot, self.gone)));
        if everywhere {
            key.forfeited.insert(number);
        }
    }

    /// A client hears that `w` nodes have accepted its write; `by_primaries`: any read of R primaries must know it. What only
    /// members have that are gone for good, and have not heard, goes with them. What others have is owed, also if it had been
    /// forfeited and was tried again.
    pub fn acknowledged(&mut self, number: u32, w: u32, by: NodeIx, by_primaries: bool) {
        let write = &mut self.writes[number as usize];
        write.status = WriteStatus::Acked;
        let key = &mut self.keys[write.key];
        let living = |dot: &Dot| {
            let gone = self.gone | key.gone_with.get(dot).copied().unwrap_or_default();
            ((key.holders(dot) & !gone).count_ones(), *dot)
        };
        let Some((copies, dot)) = write.dots.iter().map(living).max() else {
            return;
        };
        if copies >= w {
            key.forfeited.remove(&number);
            key.unpromised = key.unpromised.without(&std::iter::once(dot).collect());
        } else if self.gone >> by & 1 == 1 {
            return self.forfeit(number, copies == 0);
        }
        if by_primaries {
            key.promised.insert(dot);
        }
    }

    /// Whether a write must survive: it is acknowledged, or `w` nodes have it and the word of that may be on its way.
    pub fn is_owed(&self, number: u32, w: u32) -> bool {
        let write = self.write(number);
        let key = &self.keys[write.key];
        let may_be_acked = || write.dots.iter().any(|dot| key.holders(dot).count_ones() >= w);
        let owed =
            write.status == WriteStatus::Acked || (write.status == WriteStatus::UnderWay && may_be_acked());
        owed && !key.forfeited.contains(&number)
    }

    /// Adds a name to `seen`, with all that it truly supersedes. An operation on a value of a data type supersedes what its
    /// coordinator built it upon, not what its client had seen.
    pub fn add_with_past(&self, key: KeyIx, dot: Dot, seen: &mut Seen) {
        seen.insert(dot);
        if let Some(write) = self.owner(key, &dot).filter(|write| write.operation.is_none()) {
            seen.union(&write.past);
        }
        if let Some(built) = self.keys[key].built.get(&dot) {
            seen.union(&built.upon);
        }
    }

    /// What whoever is shown these siblings has truly seen: they themselves, and what their writers had seen.
    pub fn truly_seen(&self, key: KeyIx, state: &KeyState) -> Seen {
        let mut seen = Seen::new();
        for dot in state.siblings().keys() {
            self.add_with_past(key, *dot, &mut seen);
        }
        seen
    }

    /// The names in a reader's context that no other name in it supersedes: the siblings of the record that was read.
    pub fn frontier(&self, key: KeyIx, context: &Seen) -> Vec<Dot> {
        let (mut frontier, mut covered) = (Vec::new(), Seen::new());
        // A name supersedes only earlier ones.
        for dot in self.keys[key].named.iter().rev() {
            if context.contains(dot) && !covered.contains(dot) {
                frontier.push(*dot);
                self.add_with_past(key, *dot, &mut covered);
                if covered.descends(context) {
                    break;
                }
            }
        }
        frontier
    }

    /// What these states and reaping account for: writes that are shown or truly superseded.
    pub fn accounted<'a>(&self, key: KeyIx, states: impl IntoIterator<Item = &'a KeyState>) -> Seen {
        let mut seen = self.keys[key].reaped.clone();
        for state in states {
            seen.union(&self.truly_seen(key, state));
        }
        seen
    }

    /// Whether `seen` has one of a write's names.
    pub fn is_in(&self, number: u32, seen: &Seen) -> bool {
        self.write(number).dots.iter().any(|dot| seen.contains(dot))
    }
}
