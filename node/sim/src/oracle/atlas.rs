//! What may be destroyed: never the last synced copy of an acknowledged write, and never so much that the rules for
//! becoming whole again cannot be met. So "lost" is always a bug, never bad luck. And what is owed no more after a fault
//! that goes beyond that on purpose.

use std::collections::BTreeMap;
use std::sync::Arc;

use dynamo_core::membership::View;
use dynamo_core::ring::Placement;
use dynamo_core::transition::Transition;
use dynamo_core::version::{KeyState, Seen};
use dynamo_node::storage::Store as _;
use dynamo_node::storage::keys::meta;
use dynamo_node::storage::memory::MemoryStore;

use super::{Oracle, disks, member};
use crate::NodeIx;
use crate::keys::KeyIx;
use crate::ledger::WriteStatus;

impl Oracle {
    /// May the whole disk of a node go?
    pub fn may_empty(&self, victim: NodeIx) -> bool {
        let unwhole = self.unwhole_but(victim);
        let none_buried = self.living().count() == self.knobs.nodes;
        unwhole <= self.knobs.w.saturating_sub(2) as usize
            && (unwhole == 0 || none_buried)
            && !self.nodes.iter().any(super::NodeFacts::has_damage)
            && self.copied_elsewhere(victim, self.keys.all())
    }

    /// May the computer of a node go for good? Two suspect stores would wait for each other, if they had counted on a third.
    pub fn may_bury(&self, victim: NodeIx) -> bool {
        self.lists(victim)
            && !self.nodes[victim].buried
            && self.others(victim).count() >= self.knobs.n as usize
            && self.others(victim).any(|node| self.lists(node))
            && self.unwhole_but(victim) <= 1
    }

    /// May a record of a node be damaged?
    pub fn may_corrupt(&self, victim: NodeIx, key: KeyIx) -> bool {
        self.nodes.iter().all(super::NodeFacts::is_whole)
            && self.primaries(key).contains(&victim)
            && self
                .primaries(key)
                .iter()
                .all(|node| self.record(*node, key).is_some())
            && self.copied_elsewhere(victim, key..key + 1)
    }

    /// May the disk of a node be put back at all? Where one replica's word is enough, there must be room for the hints by
    /// which a store of doubtful age keeps what it accepts. Who has left may take a write alone before it hears of that.
    pub fn may_put_back(&self, victim: NodeIx) -> bool {
        (self.knobs.w > 1 || self.knobs.hint_bytes_max >= 1 << 20)
            && self.lists(victim)
            && !self.nodes[victim].old
            && self.may_empty(victim)
    }

    /// Whether a disk that is put back to this snapshot is found out, whichever peer compares it. ADR 6 lists what is not.
    pub fn would_notice(&self, victim: NodeIx, snapshot: &MemoryStore) -> bool {
        let remembers_more = |node: NodeIx| {
            let mut entries = self.nodes[node].view.iter().flat_map(View::members);
            entries.any(|entry| entry.member.as_str() == member(victim) && entry.synced > snapshot.sequence())
        };
        let has = |name| disks::named(snapshot, name).is_some();
        has(meta::CONFIRMED)
            && !has(meta::PAST)
            && !has(meta::CLEAN_STOP)
            && (0..self.knobs.nodes).all(|node| node == victim || remembers_more(node))
    }

    /// What only this node has is gone with it, and owed no more.
    pub fn forfeit_what_only(&mut self, victim: NodeIx) {
        self.ledger.set_gone(victim, true);
        if let Some(serving) = self.serving.clone() {
            self.forfeit_by(victim, &serving, &self.rings_in_use());
        }
        // It has taken the last step of a change. Others may retire the base, and let its holders go, before they miss it.
        let reads = self.nodes[victim].transition().and_then(|known| {
            let next = &known.next()?.ring;
            (known.read()?.version() == next.version()).then(|| Placement::new(Arc::clone(next)))
        });
        if let Some(next) = reads {
            self.stats.lost_while_reading += 1;
            self.forfeit_by(victim, &next, std::slice::from_ref(&next));
        }
    }

    fn forfeit_by(&mut self, victim: NodeIx, serving: &Placement, rings: &[Placement]) {
        for key in self.keys.all() {
            let own: Vec<KeyState> = self.held(victim, key).collect();
            let own = self.ledger.accounted(key, &own);
            let primaries = self.records_elsewhere(victim, key, self.primaries_by(serving, key));
            // Who holds the key by no ring in use is about to erase what it has.
            let holders = rings.iter().flat_map(|ring| self.primaries_by(ring, key));
            let mut anywhere = self.records_elsewhere(victim, key, holders.collect());
            anywhere.union(&self.hints_elsewhere(victim, key));
            self.forfeit(key, |oracle, number| {
                let has = |seen| oracle.ledger.is_in(number, seen);
                (has(&own) && !has(&primaries)).then(|| !has(&anywhere))
            });
        }
    }

    /// Only what some disk has is owed from now on, and nothing is promised to reads. What was removed for good may come back.
    pub fn forfeit_what_no_disk_has(&mut self) {
        let nodes = 0..self.knobs.nodes;
        nodes.clone().for_each(|node| self.ledger.set_gone(node, true));
        for key in self.keys.all() {
            self.ledger.keys[key].reaped = Seen::new();
            let states: Vec<KeyState> = nodes.clone().flat_map(|node| self.held(node, key)).collect();
            let there = self.ledger.accounted(key, &states);
            self.forfeit(key, |oracle, number| Some(!oracle.ledger.is_in(number, &there)));
        }
        nodes.for_each(|node| self.ledger.set_gone(node, false));
    }

    /// `lost` says of a write whether it is gone from the primaries, and if so, whether from everywhere.
    fn forfeit(&mut self, key: KeyIx, lost: impl Fn(&Self, u32) -> Option<bool>) {
        for number in self.ledger.keys[key].writes.clone() {
            if let Some(everywhere) = lost(self, number) {
                let acked = self.ledger.write(number).status == WriteStatus::Acked;
                self.stats.forfeited += u64::from(everywhere && acked);
                self.ledger.forfeit(number, everywhere);
            }
        }
    }

    fn others(&self, victim: NodeIx) -> impl Iterator<Item = NodeIx> {
        self.living().filter(move |node| *node != victim)
    }

    fn unwhole_but(&self, victim: NodeIx) -> usize {
        self.others(victim)
            .filter(|node| !self.nodes[*node].is_whole())
            .count()
    }

    /// The ring that serves, and those that may follow it.
    fn rings_in_use(&self) -> Vec<Placement> {
        let Some(serving) = &self.serving else {
            return Vec::new();
        };
        let transitions = self.nodes.iter().filter_map(super::NodeFacts::transition);
        let upon_serving = transitions.filter(|one| one.base().version() == serving.ring().version());
        let written = upon_serving.flat_map(Transition::written).chain([serving.ring()]);
        let rings: BTreeMap<_, _> = written.map(|ring| (ring.version(), Arc::clone(ring))).collect();
        rings.into_values().map(Placement::new).collect()
    }

    /// Every write of these keys that is owed has a copy on another primary: by the ring that serves, and by every other
    /// ring in use that has the victim hold it, since that may serve next. A hint is no copy: it may be about to be deleted
    /// on the victim's word.
    fn copied_elsewhere(&self, victim: NodeIx, mut keys: std::ops::Range<KeyIx>) -> bool {
        let rings = self.rings_in_use();
        keys.all(|key| {
            let lists = rings.iter().map(|ring| self.primaries_by(ring, key));
            let mut lists = lists
                .filter(|list| list.contains(&victim))
                .chain([self.primaries(key)]);
            lists.all(|primaries| {
                let there = self.records_elsewhere(victim, key, primaries);
                let mut writes = self.ledger.keys[key].writes.iter();
                writes.all(|number| {
                    self.ledger.is_in(*number, &there) || !self.ledger.is_owed(*number, self.knobs.w)
                })
            })
        })
    }

    /// What an old store holds does not count: it may be set aside.
    fn records_elsewhere(&self, victim: NodeIx, key: KeyIx, mut among: Vec<NodeIx>) -> Seen {
        among.retain(|node| *node != victim && !self.nodes[*node].buried && !self.nodes[*node].old);
        let states: Vec<KeyState> = among.iter().filter_map(|node| self.record(*node, key)).collect();
        self.ledger.accounted(key, &states)
    }

    /// Hints for the victim do not count, see above; nor those of an old store.
    fn hints_elsewhere(&self, victim: NodeIx, key: KeyIx) -> Seen {
        let holders = self.others(victim).filter(|node| !self.nodes[*node].old);
        let hints = holders.flat_map(|node| self.hints(node, key));
        let states: Vec<KeyState> = hints
            .filter(|(owner, _)| *owner != victim)
            .map(|(_, state)| state)
            .collect();
        self.ledger.accounted(key, &states)
    }
}
