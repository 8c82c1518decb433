//! Copies of members' disks that are started somewhere else while the cluster lives: what they ask and say by
//! gossip. Data they neither take nor give: whoever believes that a member lives there reaches nobody.

use dynamo_core::membership::{MemberEntry, Move, MoveVerdict, ProbeResult, View};
use dynamo_core::types::Incarnation;

use super::World;
use crate::messages::NodeIx;
use crate::node::boot;
use crate::shared::{Event, Standing};

/// How often a copy asks, or speaks with somebody.
const ROUND_MS: u64 = 200;

/// A copy that runs.
pub(super) struct Copy {
    of: NodeIx,
    view: View,
    question: Move,
    /// It reaches the nodes of the cluster, and they reach it.
    reaches: bool,
}

impl World {
    /// Copies the disks of the members whose bit is set, and starts the copies.
    pub(super) fn start_copies(&mut self, index: usize, bits: u32, reaches: bool, ms: u64) {
        let now_ms = self.sh.now_us / 1000;
        for of in (0..self.sh.knobs.nodes).filter(|node| bits >> node & 1 == 1) {
            let bytes = self.nodes[of].disk.snapshot().bytes(boot::VIEW);
            let Some(mut view) = bytes.and_then(|bytes| View::decode(bytes).ok()) else {
                continue;
            };
            let before = view.me().incarnation;
            let life = Incarnation {
                generation: before.generation + 1,
                id: self.rng.bits(),
            };
            view.update_self(|me| {
                *me = MemberEntry {
                    incarnation: life,
                    peer_address: format!("c{of}:7701"),
                    ..me.clone()
                }
            });
            // As IP addresses are: names would be told apart by themselves.
            let question = Move::begin("10.0.0.1:7701", "10.0.0.2:7701", false, now_ms);
            self.sh.copies.insert(of, (life, Standing::Moving));
            self.running_copies.push(Copy {
                of,
                view,
                question,
                reaches,
            });
        }
        self.undo_later(index, ms);
        self.sh.queue.push(self.sh.now_us + 1, Event::Copies);
    }

    pub(super) fn stop_copies(&mut self) {
        self.running_copies.clear();
        self.sh.copies.clear();
    }

    /// Each copy asks who is there; one that speaks for its member exchanges news with everybody.
    pub(super) fn run_copies(&mut self) {
        if self.running_copies.is_empty() {
            return;
        }
        for mut copy in std::mem::take(&mut self.running_copies) {
            let (life, standing) = self.sh.copies[&copy.of];
            match standing {
                Standing::Waits => {}
                Standing::Moving => {
                    let standing = match self.ask(&mut copy, life) {
                        MoveVerdict::Open => Standing::Moving,
                        MoveVerdict::Moved => Standing::Speaks,
                        MoveVerdict::Copy => Standing::Waits,
                    };
                    self.sh.copies.insert(copy.of, (life, standing));
                    let (of, now_us) = (copy.of, self.sh.now_us);
                    self.sh
                        .trace
                        .line(now_us, || format!("copy of n{of}: {standing:?}"));
                }
                Standing::Speaks => self.spread(&mut copy, life),
            }
            self.running_copies.push(copy);
        }
        self.sh.stats.copies_wait = self
            .sh
            .copies
            .values()
            .filter(|(_, standing)| *standing == Standing::Waits)
            .count() as u64;
        let at_us = self.sh.now_us + ROUND_MS * 1000;
        self.sh.queue.push(at_us, Event::Copies);
    }

    fn ask(&self, copy: &mut Copy, life: Incarnation) -> MoveVerdict {
        let find = |address: String| self.sh.find(&address, copy.of);
        let node = |node: NodeIx| {
            let awake = self.nodes[node].paused_until_us <= self.sh.now_us;
            if copy.reaches && awake {
                find(format!("n{node}:7701"))
            } else {
                ProbeResult::Nobody
            }
        };
        let others = (0..self.sh.knobs.nodes).filter(|other| *other != copy.of);
        let known: Vec<ProbeResult> = others.map(node).collect();
        let seeds: Vec<ProbeResult> = self
            .sh
            .copies
            .keys()
            .map(|other| find(format!("c{other}:7701")))
            .collect();
        let now_ms = self.sh.now_us / 1000;
        copy.question.judge(life, node(copy.of), (&known, &seeds), now_ms)
    }

    fn spread(&mut self, copy: &mut Copy, life: Incarnation) {
        for other in &mut self.running_copies {
            if self.sh.copies[&other.of].1 == Standing::Speaks {
                let answer = other.view.answer(&copy.view.digest());
                other.view.merge(copy.view.delta_for(&answer.wanted));
                copy.view.merge(answer.delta);
            }
        }
        for node in 0..self.sh.knobs.nodes {
            let awake = self.nodes[node].paused_until_us <= self.sh.now_us;
            if let Some(mut live) = self.nodes[node]
                .live(&mut self.sh)
                .filter(|_| copy.reaches && awake)
                && node != copy.of
                && live.admits(copy.of, life)
            {
                let answer = live.p.view.answer(&copy.view.digest());
                let news = copy.view.delta_for(&answer.wanted);
                if !live.is_for_another(&news) {
                    live.take_news(news, |_| {});
                    copy.view.merge(answer.delta);
                }
            }
            self.after(node);
        }
    }
}
