//! Exhaustive model of tombstone garbage collection with three primaries, one fallback and one client. It
//! uses the production state machine and replica rules.
//!
//! A (0) coordinates the client's writes and the rounds. B (1) loses unsynced writes when it crashes. C (2)
//! may lose its disk. F (3) may hold a hint for C. Data messages may be delayed up to the grace period,
//! duplicated or lost. A round's requests may be delayed indefinitely. States are sets of three dots: v, t
//! (which supersedes v), and w (written after the removal).

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use dynamo_core::gc::{
    GcCoordinator, GcEffect, GcEvent, GcMark, GcParticipants, GcProposal, GcRound, GcTarget,
    is_visible_to_exchange,
};
use dynamo_core::types::MemberId;

mod handlers;

use handlers::{failure_event, target_of};

pub(super) const V: u8 = 1;
pub(super) const T: u8 = 2;
pub(super) const W: u8 = 4;
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const F: usize = 3;
const GRACE_MS: u64 = 1000;

/// A `KeyState` reduced to three dots, as bit sets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct State {
    pub(super) seen: u8,
    pub(super) live: u8,
}

/// The kind of garbage collection being modeled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Job {
    /// t is a tombstone, and the record is removed.
    Collect,
    /// t is a value and v's actor is retired, so v's dot is removed.
    Truncate,
}

/// An implementation bug to inject.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mutant {
    None,
    /// Forced removal by the fault injection hook, which skips the check for hints and strays.
    Forced,
    /// Each primary independently removes records that received no write for the grace period.
    TimeOnly,
    /// A member that does not respond is assumed to have no hints or strays.
    SkipsUnreachableMembers,
    /// A merge does not clear the removal mark, and the commit checks only the mark.
    MarkNotCleared,
    /// Every merge drops the retired actor's dots.
    TruncationInMerge,
    /// Records accepted by `Agree` are removed, and neither `Prepare` nor the commit checks them again.
    OnePhase,
    /// `Prepare` checks the state but not the time since the last write.
    PrepareNotQuiet,
    /// A no-op merge does not reset the time since the last write.
    ChangesOnly,
    /// The mark is acknowledged before it is synced.
    PrepareNotSynced,
    /// The grace period is shorter than the maximum message delay.
    ShortGrace,
    /// After a removal, the writer restarts its counter under the same actor.
    DotReuse,
}

/// The maximum number of each type of fault in one history.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Budget {
    pub(super) rounds: u8,
    pub(super) crashes: u8,
    pub(super) disks: u8,
    pub(super) pushes: u8,
    pub(super) attempts: u8,
    pub(super) duplicates: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Node {
    record: Option<State>,
    mark: Option<GcMark>,
    /// The state that survives a crash. Differs from `record` and `mark` only on B.
    synced: (Option<State>, Option<GcMark>),
    quiet: bool,
    suspect: bool,
}

/// The state of the whole model at one point in a history.
#[derive(Clone, Hash, Debug)]
pub(super) struct World {
    nodes: [Node; 3],
    hint: Option<State>,
    /// Data messages in flight, as (recipient, state).
    data: BTreeSet<(usize, State)>,
    /// Requests from abandoned rounds that are still in flight.
    late: BTreeSet<(usize, GcEffect, GcRound)>,
    machine: Option<GcCoordinator>,
    /// Pending requests of the current round, in order.
    requests: Vec<GcEffect>,
    budget: Budget,
    rounds: u64,
    deleted: bool,
    /// w's dot, once it is written.
    recreated_dot: Option<u8>,
}

/// The result of a search.
pub(super) struct SearchResult {
    pub(super) worlds: usize,
    /// The number of states in which the key is removed from all primaries.
    pub(super) removed: usize,
    pub(super) violation: Option<String>,
    /// The number of states in which v is resurrected somewhere.
    pub(super) resurrections: usize,
}

#[derive(Clone, Copy)]
pub(super) struct Model {
    pub(super) job: Job,
    pub(super) mutant: Mutant,
}

impl State {
    pub(super) fn merge(self, other: Self) -> Self {
        let live = self.live & other.live | self.live & !other.seen | other.live & !self.seen;
        Self {
            seen: self.seen | other.seen,
            live,
        }
    }

    fn digest(self) -> u64 {
        u64::from(self.seen) << 8 | u64::from(self.live)
    }

    fn truncated(self) -> Self {
        let keep = self.live | !V;
        Self {
            seen: self.seen & keep,
            live: self.live,
        }
    }
}

fn join(stored: Option<State>, incoming: State) -> State {
    stored.map_or(incoming, |stored| stored.merge(incoming))
}

fn names() -> [MemberId; 4] {
    ["a", "b", "c", "f"].map(|name| MemberId::new(name).unwrap())
}

fn index(member: &MemberId) -> usize {
    names().iter().position(|name| name == member).unwrap()
}

fn position() -> Bytes {
    Bytes::from_static(b"k")
}

impl Model {
    fn is(self, mutant: Mutant) -> bool {
        self.mutant == mutant
    }

    fn is_collectable(self, state: State) -> bool {
        self.job == Job::Collect && state.live & !T == 0
    }

    fn target(self, state: State) -> Option<GcTarget> {
        match self.job {
            Job::Collect => self.is_collectable(state).then_some(GcTarget::Absent),
            Job::Truncate => {
                let after = state.truncated();
                (after != state).then(|| GcTarget::Truncated(after.digest()))
            }
        }
    }

    /// Explores all histories that start after v was written: with or without v on C, with or without a hint,
    /// and with or without messages in flight to C and F. Stops at the first violation.
    pub(super) fn search(self, budget: Budget) -> SearchResult {
        let mut stack = Self::initial_states(budget);
        let mut visited = BTreeSet::new();
        let mut result = SearchResult {
            worlds: 0,
            removed: 0,
            violation: None,
            resurrections: 0,
        };
        while let Some(world) = stack.pop() {
            let mut hasher = DefaultHasher::new();
            world.hash(&mut hasher);
            let fingerprint = hasher.finish();
            if !visited.insert(fingerprint) {
                continue;
            }
            result.worlds += 1;
            result.removed += usize::from(world.is_removed());
            result.resurrections += usize::from(world.is_resurrected());
            result.violation = self.violation(&world);
            if result.violation.is_none() && self.is(Mutant::None) && fingerprint.is_multiple_of(16) {
                result.violation = self.violation_after_healing(&world);
            }
            if result.violation.is_some() {
                return result;
            }
            self.successors(&world, &mut stack);
        }
        result
    }

    fn initial_states(budget: Budget) -> Vec<World> {
        let v = State { seen: V, live: V };
        let mut worlds = Vec::new();
        for bits in 0..16 {
            let node = |record| Node {
                record,
                synced: (record, None),
                ..Node::default()
            };
            worlds.push(World {
                nodes: [node(Some(v)), node(Some(v)), node((bits & 1 > 0).then_some(v))],
                hint: (bits & 2 > 0).then_some(v),
                data: [(4, C), (8, F)]
                    .into_iter()
                    .filter_map(|(bit, to)| (bits & bit > 0).then_some((to, v)))
                    .collect(),
                late: BTreeSet::new(),
                machine: None,
                requests: Vec::new(),
                budget,
                rounds: 0,
                deleted: false,
                recreated_dot: None,
            });
        }
        worlds
    }

    fn violation(self, world: &World) -> Option<String> {
        if world.is_resurrected() && !self.is(Mutant::Forced) {
            return Some(format!("v is back: {world:?}"));
        }
        let lost = world
            .recreated_dot
            .is_some_and(|dot| world.merged_state().live & dot == 0);
        if lost {
            return Some(format!("w is lost: {world:?}"));
        }
        // If t is a value, only w may replace it.
        let gone = self.job == Job::Truncate && world.deleted && world.merged_state().live & (T | W) == 0;
        gone.then(|| format!("t is lost: {world:?}"))
    }

    /// Ends all faults, and returns a violation unless the removal completes and the replicas converge.
    fn violation_after_healing(self, world: &World) -> Option<String> {
        if !world.deleted {
            return None;
        }
        let mut healed = world.clone();
        (healed.machine, healed.requests) = (None, Vec::new());
        healed.data.clear();
        healed.late.clear();
        if healed.nodes[C].suspect {
            self.recover(&mut healed);
        }
        if let Some(hint) = healed.hint.take() {
            self.merge(&mut healed, C, hint);
        }
        for node in &mut healed.nodes[..3] {
            node.mark = None;
        }
        let all: Vec<State> = healed.nodes.iter().filter_map(|node| node.record).collect();
        for to in 0..3 {
            for state in &all {
                self.merge(&mut healed, to, *state);
            }
            healed.nodes[to].quiet = true;
        }
        self.begin_round(&mut healed);
        while let Some(request) = (!healed.requests.is_empty()).then(|| healed.requests.remove(0)) {
            let event = self.perform(&mut healed, &request, None);
            healed.feed(event);
        }
        let records: BTreeSet<Option<State>> = healed.nodes.iter().map(|node| node.record).collect();
        let expected_gone = self.job == Job::Collect && world.recreated_dot.is_none();
        let is_converged = records.len() == 1
            && records
                .first()
                .is_some_and(|record| match (record, expected_gone) {
                    (None, gone) => gone,
                    (Some(state), gone) => !gone && self.target(*state).is_none() && state.live & V == 0,
                });
        (!is_converged).then(|| format!("not settled: {healed:?} from {world:?}"))
    }

    fn successors(self, world: &World, out: &mut Vec<World>) {
        self.client(world, out);
        self.messages(world, out);
        self.background(world, out);
        self.faults(world, out);
        self.rounds(world, out);
    }

    fn client(self, world: &World, out: &mut Vec<World>) {
        if !world.deleted {
            let delta = State { seen: V | T, live: T };
            for third in [C, F] {
                let mut next = world.clone();
                next.deleted = true;
                self.merge(&mut next, A, delta);
                next.data.extend([(B, delta), (third, delta)]);
                out.push(next);
            }
        } else if world.recreated_dot.is_none() {
            let reuses_dot = self.is(Mutant::DotReuse) && world.nodes[A].record.is_none();
            let dot = if reuses_dot { V } else { W };
            let contexts: &[u8] = if reuses_dot { &[0] } else { &[0, V | T] };
            for context in contexts {
                let delta = State {
                    seen: context | dot,
                    live: dot,
                };
                for third in [C, F] {
                    let mut next = world.clone();
                    next.recreated_dot = Some(dot);
                    self.merge(&mut next, A, delta);
                    next.data.insert((third, delta));
                    out.push(next);
                }
            }
        }
    }

    fn messages(self, world: &World, out: &mut Vec<World>) {
        for message in &world.data {
            let mut lost = world.clone();
            lost.data.remove(message);
            let mut delivered = lost.clone();
            self.deliver(&mut delivered, *message);
            if world.budget.duplicates > 0 {
                let mut duplicated = world.clone();
                duplicated.budget.duplicates -= 1;
                self.deliver(&mut duplicated, *message);
                out.push(duplicated);
            }
            out.extend([lost, delivered]);
        }
        for call in &world.late {
            let mut next = world.clone();
            next.late.remove(call);
            let _response = self.perform(&mut next, &call.1, Some(call.2));
            out.push(next);
        }
    }

    fn background(self, world: &World, out: &mut Vec<World>) {
        if let Some(hint) = world.hint {
            let mut acknowledged = world.clone();
            acknowledged.hint = None;
            self.merge(&mut acknowledged, C, hint);
            out.push(acknowledged);
            if world.budget.attempts > 0 {
                let mut attempted = world.clone();
                attempted.budget.attempts -= 1;
                attempted.data.insert((C, hint));
                out.push(attempted);
            }
        }
        for (from, node) in world.nodes.iter().enumerate() {
            let can_push =
                is_visible_to_exchange(node.mark.as_ref()) && !node.suspect && world.budget.pushes > 0;
            for to in (0..3).filter(|to| *to != from && can_push) {
                let mut next = world.clone();
                next.budget.pushes -= 1;
                next.data.extend(node.record.map(|record| (to, record)));
                out.push(next);
            }
            if node.mark.is_some() && world.machine.is_none() {
                let mut next = world.clone();
                next.nodes[from].mark = None;
                next.sync_unless_b(from);
                out.push(next);
            }
            if self.is(Mutant::TimeOnly)
                && node.quiet
                && node.record.is_some_and(|state| self.target(state).is_some())
            {
                let mut next = world.clone();
                next.nodes[from].record = None;
                next.sync_unless_b(from);
                out.push(next);
            }
        }
        let mut next = world.clone();
        next.nodes.iter_mut().for_each(|node| node.quiet = true);
        if !self.is(Mutant::ShortGrace) {
            next.data.clear();
        }
        out.push(next);
        let mut synced = world.clone();
        synced.sync(B);
        out.push(synced);
    }

    fn faults(self, world: &World, out: &mut Vec<World>) {
        if world.budget.crashes > 0 {
            let mut next = world.clone();
            next.budget.crashes -= 1;
            let mut first = next.clone();
            first.nodes[A].quiet = false;
            (first.machine, first.requests) = (None, Vec::new());
            let node = &mut next.nodes[B];
            (node.record, node.mark) = node.synced;
            node.quiet = false;
            out.extend([first, next]);
        }
        if world.budget.disks > 0 {
            let mut next = world.clone();
            next.budget.disks -= 1;
            next.nodes[C] = Node {
                suspect: true,
                ..Node::default()
            };
            out.push(next);
        }
        if world.nodes[C].suspect {
            let mut next = world.clone();
            self.recover(&mut next);
            out.push(next);
        }
    }

    fn rounds(self, world: &World, out: &mut Vec<World>) {
        if world.machine.is_none() && world.budget.rounds > 0 {
            let mut next = world.clone();
            next.budget.rounds -= 1;
            if self.begin_round(&mut next) {
                out.push(next);
            }
        }
        let (Some(machine), Some(request)) = (&world.machine, world.requests.first()) else {
            return;
        };
        let mut sent = world.clone();
        sent.requests.remove(0);
        let mut responded = sent.clone();
        let event = self.perform(&mut responded, request, None);
        let mut timed_out = sent;
        if matches!(request, GcEffect::Prepare { .. } | GcEffect::Commit { .. }) {
            let call = (target_of(request), request.clone(), machine.round());
            for (mut next, response) in [
                (responded.clone(), event.clone()),
                (timed_out.clone(), failure_event(request)),
            ] {
                if next.late.len() < 2 && next.late.insert(call.clone()) {
                    next.feed(response);
                    out.push(next);
                }
            }
        }
        responded.feed(event);
        timed_out.feed(failure_event(request));
        out.extend([responded, timed_out]);
    }

    fn begin_round(self, world: &mut World) -> bool {
        let Some(state) = world.nodes[A].record else {
            return false;
        };
        let Some(target) = self.target(state).filter(|_| world.deleted) else {
            return false;
        };
        let [a, b, c, f] = names();
        let parties = GcParticipants {
            me: a.clone(),
            primaries: vec![a.clone(), b.clone(), c.clone()],
            members: vec![a, b, c, f],
            force: self.is(Mutant::Forced),
        };
        world.rounds += 1;
        let round = GcRound {
            epoch: 1,
            id: world.rounds,
        };
        let proposal = GcProposal {
            position: position(),
            digest: state.digest(),
            target,
        };
        world.machine = Some(GcCoordinator::new(round, parties, vec![proposal]));
        world.feed(GcEvent::Start);
        true
    }
}

impl World {
    /// Delivers `event` to the round's state machine.
    fn feed(&mut self, event: GcEvent) {
        let Some(machine) = &mut self.machine else {
            return;
        };
        self.requests.extend(machine.step(event));
        if machine.is_finished() {
            (self.machine, self.requests) = (None, Vec::new());
        }
    }

    /// Syncs the member's writes, unless the member is B.
    fn sync_unless_b(&mut self, member: usize) {
        if member != B {
            self.sync(member);
        }
    }

    fn sync(&mut self, member: usize) {
        let node = &mut self.nodes[member];
        node.synced = (node.record, node.mark);
    }

    /// Returns the merge of all records, the hint and the messages in flight.
    fn merged_state(&self) -> State {
        let records = self.nodes.iter().filter_map(|node| node.record).chain(self.hint);
        let nothing = State { seen: 0, live: 0 };
        records
            .chain(self.data.iter().map(|(_, state)| *state))
            .fold(nothing, State::merge)
    }

    fn is_resurrected(&self) -> bool {
        self.deleted && self.recreated_dot != Some(V) && self.merged_state().live & V > 0
    }

    fn is_removed(&self) -> bool {
        let gone = |record: &Option<State>| record.is_none_or(|state| state.seen & V == 0);
        self.deleted && self.nodes.iter().all(|node| gone(&node.record) && !node.suspect)
    }
}
