//! Explores all interleavings of commands, background work and faults on three nodes.
//!
//! A state consists of indexes into tables of values, and each call to a state machine is cached. The nodes are
//! interchangeable, so a state lists them in sorted order.

use std::hash::Hash;

use dynamo_core::restore::{RestoreCommand, RestoreOutcome, RestorePhase, RestoreReport, RestoreVersion};
use foldhash::{HashMap, HashSet};

use super::world::{Call, Command, Node, Progress, check_outcome, check_reads, check_way_out, has_committed};

type Id = u16;
const NONE: Id = Id::MAX;

struct Table<T>(Vec<T>, HashMap<T, Id>);

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self(Vec::new(), HashMap::default())
    }
}

impl<T: Clone + Eq + Hash> Table<T> {
    fn id(&mut self, value: T) -> Id {
        *self.1.entry(value).or_insert_with_key(|value| {
            self.0.push(value.clone());
            Id::try_from(self.0.len()).unwrap() - 1
        })
    }

    fn get(&self, id: Id) -> &T {
        &self.0[usize::from(id)]
    }
}

/// A command's progress with one node in the current step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Exchange {
    /// The list of calls that the node has yet to receive.
    Pending(Id),
    Reported(Id),
    Ended,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Machine {
    node: Id,
    /// The node as a crash would leave it. Staged and merged slices are synced only before a report.
    synced: Id,
    exchanges: [Exchange; 2],
    /// A call that has timed out, and may arrive at any time.
    late: Id,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    machines: [Machine; 3],
    commands: [Id; 2],
    faults_left: u8,
    has_lost_disk: bool,
    /// The decisions that have had an effect on any node, including a node that has lost its disk since.
    decisions: Decisions,
}

/// The committed and the cancelled loads, as bit sets.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Decisions {
    committed: u16,
    cancelled: u16,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Event {
    /// The first call of a list arrives.
    Receive(Id),
    Merge,
    Gossip(Id),
    Recover(Id, Id),
    Wipe(Id),
}

/// A command's next state, exchanges and outcome, after the reports of all nodes.
type Step = (Id, [Exchange; 3], Id);

#[derive(Default)]
struct Search {
    nodes: Table<Node>,
    calls: Table<Vec<Call>>,
    reports: Table<RestoreReport>,
    commands: Table<Command>,
    outcomes: Table<RestoreOutcome>,
    loads: Table<RestoreVersion>,
    events: HashMap<(Id, Event), Id>,
    responses: HashMap<(Id, Id), Exchange>,
    steps: HashMap<(Id, [Id; 3]), Step>,
    /// The combinations of nodes that satisfy the invariants, with their decisions and those that a new command
    /// could reach.
    checked: HashMap<[Id; 3], [Decisions; 2]>,
    checked_outcomes: HashSet<(Id, [Id; 3])>,
    visited: HashSet<State>,
    frontier: Vec<State>,
}

/// Checks all runs of one or two commands with up to `faults` late or lost calls, restarts and lost disks, of which
/// at most one is a lost disk. Returns the outcomes that the commands have reported.
pub(super) fn explore(commands: &[Command], faults: u8) -> Vec<RestoreOutcome> {
    let mut search = Search::default();
    let query = Exchange::Pending(search.calls.id(vec![Call::Command(RestoreCommand::default())]));
    let commands = [0, 1].map(|index| {
        commands
            .get(index)
            .map_or(NONE, |command| search.commands.id(command.clone()))
    });
    let node = search.nodes.id(Node::default());
    let exchanges = commands.map(|command| if command == NONE { Exchange::Ended } else { query });
    search.visit(State {
        machines: [Machine {
            node,
            synced: node,
            exchanges,
            late: NONE,
        }; 3],
        commands,
        faults_left: faults,
        has_lost_disk: false,
        decisions: Decisions::default(),
    });
    while let Some(mut state) = search.frontier.pop() {
        for _ in 0..3 {
            search.expand_work(state);
            search.expand_faults(state, query);
            state.machines.rotate_left(1);
        }
    }
    println!(
        "explored {} states with up to {faults} faults",
        search.visited.len()
    );
    search.outcomes.0
}

impl Search {
    /// Visits the states after each step of the first node.
    fn expand_work(&mut self, state: State) {
        let [machine, left, right] = state.machines;
        for event in [
            Event::Merge,
            Event::Gossip(left.node),
            Event::Gossip(right.node),
            Event::Recover(left.node, right.node),
        ] {
            let next = self.apply(state, event);
            if next != state {
                self.visit(next);
            }
        }
        if machine.late != NONE {
            let mut next = self.apply(state, Event::Receive(machine.late));
            next.machines[0].late = NONE;
            self.visit(next);
        }
        for (command, exchange) in machine.exchanges.into_iter().enumerate() {
            let Exchange::Pending(calls) = exchange else {
                continue;
            };
            let mut next = self.apply(state, Event::Receive(calls));
            let machine = &mut next.machines[0];
            machine.exchanges[command] = *self.responses.entry((machine.node, calls)).or_insert_with(|| {
                match &self.calls.get(calls)[1..] {
                    [] => Exchange::Reported(self.reports.id(self.nodes.get(machine.node).report())),
                    rest => Exchange::Pending(self.calls.id(rest.to_vec())),
                }
            });
            if matches!(machine.exchanges[command], Exchange::Reported(_)) {
                machine.synced = machine.node;
            }
            self.step_command(&mut next, command);
            self.visit(next);
        }
    }

    /// Visits the states after each fault of the first node.
    fn expand_faults(&mut self, mut state: State, query: Exchange) {
        let Some(faults_left) = state.faults_left.checked_sub(1) else {
            return;
        };
        state.faults_left = faults_left;
        let [machine, left, right] = state.machines;
        let mut restarted = state;
        restarted.machines[0].node = machine.synced;
        self.visit(restarted);
        for peer in [left, right].into_iter().filter(|_| !state.has_lost_disk) {
            let mut next = self.apply(state, Event::Wipe(peer.node));
            next.has_lost_disk = true;
            self.visit(next);
        }
        for (command, exchange) in machine.exchanges.into_iter().enumerate() {
            let Exchange::Pending(calls) = exchange else {
                continue;
            };
            // The command's other pending calls are lost, and the command requests new reports.
            let mut next = state;
            next.machines[0].late = if exchange == query { machine.late } else { calls };
            for machine in &mut next.machines {
                machine.exchanges[command] = query;
            }
            self.visit(next);
        }
    }

    fn apply(&mut self, mut state: State, event: Event) -> State {
        let machine = &mut state.machines[0];
        let before = machine.node;
        machine.node = *self.events.entry((before, event)).or_insert_with(|| {
            let mut node = self.nodes.get(before).clone();
            match event {
                Event::Receive(calls) => node.receive(&self.calls.get(calls)[0]),
                Event::Merge => node.merge_one_slice(),
                Event::Gossip(peer) => node.gossip_with(self.nodes.get(peer)),
                Event::Recover(left, right) => {
                    node.recover_from([left, right].map(|peer| self.nodes.get(peer)));
                }
                Event::Wipe(peer) => node = Node::wiped(self.nodes.get(peer)),
            }
            self.nodes.id(node)
        });
        let syncs = match event {
            Event::Receive(calls) => matches!(self.calls.get(calls)[0], Call::Command(_)),
            event => event != Event::Merge,
        };
        if syncs && machine.node != before {
            machine.synced = machine.node;
        }
        state
    }

    /// Runs the command's driver if all nodes have reported.
    fn step_command(&mut self, state: &mut State, index: usize) {
        let [
            Exchange::Reported(a),
            Exchange::Reported(b),
            Exchange::Reported(c),
        ] = state.machines.map(|machine| machine.exchanges[index])
        else {
            return;
        };
        let (command, exchanges, outcome) = *self
            .steps
            .entry((state.commands[index], [a, b, c]))
            .or_insert_with(|| {
                let mut command = self.commands.get(state.commands[index]).clone();
                match command.next(&[a, b, c].map(|report| self.reports.get(report).clone())) {
                    Progress::Ended(outcome) => (
                        NONE,
                        [Exchange::Ended; 3],
                        outcome.map_or(NONE, |outcome| self.outcomes.id(outcome)),
                    ),
                    Progress::Calls(calls) => (
                        self.commands.id(command),
                        calls.map(|calls| Exchange::Pending(self.calls.id(calls))),
                        NONE,
                    ),
                }
            });
        state.commands[index] = command;
        for (machine, exchange) in state.machines.iter_mut().zip(exchanges) {
            machine.exchanges[index] = exchange;
        }
        let nodes = state.machines.map(|machine| machine.node);
        if outcome != NONE && self.checked_outcomes.insert((outcome, nodes)) {
            check_outcome(
                self.outcomes.get(outcome),
                &nodes.map(|node| self.nodes.get(node).clone()),
            );
        }
    }

    fn visit(&mut self, mut state: State) {
        if state.faults_left == 0 {
            // These fields matter only for further faults.
            state.has_lost_disk = true;
            for machine in &mut state.machines {
                machine.synced = NONE;
            }
        }
        state.machines.sort_unstable();
        let ids = state.machines.map(|machine| machine.node);
        let [current, possible] = *self.checked.entry(ids).or_insert_with(|| {
            let nodes = ids.map(|node| self.nodes.get(node).clone());
            check_reads(&nodes);
            let [mut current, mut possible] = [Decisions::default(); 2];
            for node in &nodes {
                let Some(restore) = &node.member.record.restore else {
                    continue;
                };
                let load = self.loads.id(restore.load);
                current.committed |= u16::from(has_committed(node)) << load;
                current.cancelled |= u16::from(restore.phase() == RestorePhase::Cancelled) << load;
            }
            for outcome in check_way_out(&nodes) {
                match outcome {
                    RestoreOutcome::Cancelled(restore) => {
                        possible.cancelled |= 1 << self.loads.id(restore.load);
                    }
                    RestoreOutcome::Restored(restore) | RestoreOutcome::AlreadyCommitted(restore) => {
                        possible.committed |= 1 << self.loads.id(restore.load);
                    }
                    _ => {}
                }
            }
            [current, possible]
        });
        state.decisions.committed |= current.committed;
        state.decisions.cancelled |= current.cancelled;
        let Decisions { committed, cancelled } = state.decisions;
        assert!(
            committed & (cancelled | possible.cancelled) == 0
                && cancelled & possible.committed == 0
                && committed.count_ones() <= 1,
            "a restore was committed, and also cancelled or replaced: {:#?}",
            ids.map(|node| self.nodes.get(node))
        );
        if self.visited.insert(state) {
            self.frontier.push(state);
        }
    }
}
