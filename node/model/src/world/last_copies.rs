//! Disks that are lost, or put back, though others are not whole: then acknowledged writes may be gone. What no copy has is forfeited,
//! and nothing more; a person is asked where the stores cannot know that by themselves.

use dynamo_core::recovery::Recovery;
use dynamo_core::version::Seen;

use super::World;
use crate::disk::{Disk, Place, Value};
use crate::knobs::Durability;
use crate::messages::NodeIx;

impl World {
    /// The disk is replaced by an empty one, whatever the others have.
    pub(super) fn lose(&mut self, index: usize, node: NodeIx, ms: u64) {
        if self.nodes[node].down_by.is_some() {
            return;
        }
        self.excused |= self.sh.knobs.durability != Durability::Every;
        self.take_down(index, node, ms, true);
        self.lose_all_of(node);
        self.sh.ledger.set_gone(node, false);
        self.sh.stats.amnesias += 1;
        self.sh.old[node] = None;
        self.nodes[node].disk = Disk::default();
        self.nodes[node].hints = Disk::default();
        self.nodes[node].unwhole = true;
    }

    /// All disks are put back, each to another moment: the first node's to the oldest, `apart_ms` before the next one's.
    pub(super) fn put_all_back(&mut self, index: usize, apart_ms: u64, ms: u64) {
        let count = self.nodes.len();
        if self.nodes.iter().any(|node| node.down_by.is_some()) {
            return;
        }
        let mut copies = Vec::new();
        for (node, kept) in self.copies.iter().enumerate() {
            let back_us = apart_ms * 1000 * (count - node) as u64;
            let wanted_us = self.sh.now_us.saturating_sub(back_us);
            let Some((_, disk, hints)) = kept.iter().rev().find(|(at_us, ..)| *at_us <= wanted_us) else {
                return;
            };
            copies.push((disk.clone(), hints.clone()));
        }
        for (node, (disk, hints)) in copies.into_iter().enumerate() {
            // They do not start at one moment either.
            self.take_down(index, node, ms, true);
            self.nodes[node].disk = disk;
            self.nodes[node].hints = hints;
            self.nodes[node].unwhole = true;
            self.sh.stats.amnesias += 1;
        }
        self.forfeit_all();
    }

    /// Only what some disk has is owed from now on, and nothing is promised to reads. What was removed for good may come back.
    fn forfeit_all(&mut self) {
        for node in 0..self.nodes.len() {
            self.sh.ledger.set_gone(node, true);
        }
        for key in self.sh.keys.all() {
            self.sh.ledger.key_mut(key).reaped = Seen::new();
            let disks = self.nodes.iter().flat_map(|node| [&node.disk, &node.hints]);
            let states = disks
                .flat_map(Disk::iter)
                .filter_map(|(place, value)| match (place, value) {
                    (Place::Data(of) | Place::Hint(_, of), Value::State(state)) if *of == key => {
                        Some(state.clone())
                    }
                    _ => None,
                });
            let states: Vec<_> = states.collect();
            let writes = self.sh.ledger.key(key).writes.clone();
            for number in writes {
                let write = self.sh.ledger.write(number);
                let is_there = states
                    .iter()
                    .any(|state| self.sh.ledger.survives(write, Some(state)));
                self.sh.stats.forfeited += u64::from(!is_there && write.applied);
                self.sh.ledger.forfeit(number, !is_there);
            }
        }
        for node in 0..self.nodes.len() {
            self.sh.ledger.set_gone(node, false);
        }
    }

    /// A person looks whether members wait for each other, and tells one after the other to go on.
    pub(super) fn ask_a_person(&mut self) {
        let stuck = |recovery: &Recovery| recovery.stuck().next().is_some();
        let waits = self.nodes.iter().any(|node| {
            let recovery = node
                .process
                .as_ref()
                .and_then(|process| process.recovery.as_ref());
            recovery.is_some_and(stuck)
        });
        if !waits {
            return;
        }
        self.sh.stats.accepted_losses += 1;
        let first = self.rng.index(self.nodes.len());
        for node in 0..self.nodes.len() {
            let node = (first + node) % self.nodes.len();
            if let Some(mut live) = self.nodes[node].live(&mut self.sh) {
                live.accept_loss();
            }
            self.after(node);
        }
    }
}
