//! Checks the replication watermark in every order of a few events and protocol steps.
//!
//! The receiver runs the production trackers for a source with three members and for a third region. There
//! is one partition, which the receiver stores on exactly W members. A checkpoint's time is the set of items
//! that the source had, so a proven time states what the receiver must have.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use dynamo_core::availability::PartitionSet;
use dynamo_core::regions::{
    QueueProgress, ReceiverState, SourceReport, SourceSurvey, WatermarkCheckpoint, WatermarkTracker,
};
use dynamo_core::types::ClusterId;

const EVENTS_MAX: usize = 3;
/// Maximum number of events and protocol steps together.
const DEPTH_MAX: usize = 7;
/// The number of checkpoints within which the watermark must catch up, although the third region is silent.
const ROUNDS_MAX: usize = 10;

const SOURCE: usize = 0;
const THIRD: usize = 1;
/// The item of each region's only write, which its first member coordinates.
const WRITES: [u8; 2] = [1, 2];
const POLICY: u8 = 4;

#[derive(Debug, Clone, Copy)]
enum WatermarkAction {
    Write,
    /// The third region acknowledges a write, and the source pulls it.
    PullFromThird,
    SetPolicy,
    RaiseW,
    DropNotification,
    Stop(usize),
    Restart(usize),
    DeclareDead(usize),
    WipeReceiver(usize),
    WipeThird,
    Checkpoint(usize),
    Repair(usize),
    Notify(usize),
    Handshake,
}

use WatermarkAction::{
    Checkpoint, DeclareDead, DropNotification, Handshake, Notify, PullFromThird, RaiseW, Repair, Restart,
    SetPolicy, Stop, WipeReceiver, WipeThird, Write,
};

const EVENTS: [WatermarkAction; 13] = [
    Write,
    PullFromThird,
    SetPolicy,
    RaiseW,
    DropNotification,
    Stop(0),
    Stop(1),
    Restart(0),
    DeclareDead(0),
    DeclareDead(1),
    WipeReceiver(0),
    WipeReceiver(1),
    WipeThird,
];
const STEPS: [WatermarkAction; 7] = [
    Checkpoint(SOURCE),
    Checkpoint(THIRD),
    Repair(SOURCE),
    Repair(THIRD),
    Notify(SOURCE),
    Notify(THIRD),
    Handshake,
];

#[derive(Clone, Copy, Default, Hash)]
struct SourceMemberModel {
    is_down: bool,
    is_dead: bool,
    items: u8,
    queue: QueueProgress,
    pulls: u64,
}

impl SourceMemberModel {
    fn coordinate(&mut self, item: u8) {
        self.items |= item;
        (self.queue.issued, self.queue.stored) = (1, 1);
    }

    fn restart(&mut self, items: u8) {
        let id = self.queue.id + 1;
        *self = Self {
            items,
            ..Self::default()
        };
        self.queue.id = id;
    }

    fn has_notification(&self) -> bool {
        !self.is_down && self.queue.confirmed < self.queue.issued
    }
}

#[derive(Clone, Default, Hash)]
struct WatermarkModel {
    members: [Vec<SourceMemberModel>; 2],
    w: u32,
    former_w: Option<u32>,
    /// The items that the source has acknowledged or pulled.
    required: u8,
    /// The process ID and the items of each member of the receiver.
    stores: Vec<(u64, u8)>,
    trackers: [WatermarkTracker<u8>; 2],
    now_ms: u64,
    /// The source's watermark, if the last action has proven one.
    proven: Option<u8>,
}

impl WatermarkModel {
    fn linked(w: u32) -> Self {
        let mut model = Self {
            members: [3, 1].map(|count| vec![SourceMemberModel::default(); count]),
            w,
            stores: vec![(0, 0); w as usize],
            ..Self::default()
        };
        for step in STEPS.repeat(3) {
            model.try_apply(step);
        }
        assert!(model.trackers.iter().all(|tracker| tracker.repair().is_none()));
        model
    }

    fn received_items(&self) -> u8 {
        self.stores.iter().fold(0, |all, (_, items)| all | items)
    }

    fn receive(&mut self, items: u8) {
        for (_, stored_items) in &mut self.stores {
            *stored_items |= items;
        }
    }

    fn receiver_state(&self) -> ReceiverState {
        let names = (0..self.stores.len()).map(|index| index.to_string());
        ReceiverState {
            partitions: 1,
            quorums: [(2, self.stores.len() as u32)].into(),
            members: names.clone().collect(),
            processes: names
                .zip(self.stores.iter().map(|(process, _)| *process))
                .collect(),
            ..ReceiverState::default()
        }
    }

    fn is_enabled(&self, action: WatermarkAction) -> bool {
        let source = &self.members[SOURCE];
        match action {
            Write => {
                self.required & WRITES[SOURCE] == 0
                    && source[..self.w as usize].iter().all(|member| !member.is_down)
            }
            PullFromThird => self.required & WRITES[THIRD] == 0,
            SetPolicy => self.required & POLICY == 0,
            RaiseW => self.w == 1,
            DropNotification => source[0].has_notification(),
            Stop(index) => !source[index].is_down,
            Restart(index) | DeclareDead(index) => !source[index].is_dead,
            WipeReceiver(index) => index < self.stores.len(),
            WipeThird => true,
            Checkpoint(region) => self.survey(region).has_all_writes(),
            Repair(region) => {
                self.trackers[region].unrepaired().next().is_some()
                    && self.repair_sources(region).all(|member| !member.is_down)
            }
            Notify(region) => self.members[region][0].has_notification(),
            Handshake => self.required & !self.received_items() & POLICY != 0,
        }
    }

    /// Applies the action if it is enabled.
    fn try_apply(&mut self, action: WatermarkAction) {
        self.proven = None;
        if !self.is_enabled(action) {
            return;
        }
        let [source, third] = &mut self.members;
        match action {
            Write => {
                source[0].coordinate(WRITES[SOURCE]);
                source[self.w as usize - 1].items |= WRITES[SOURCE];
                self.required |= WRITES[SOURCE];
            }
            PullFromThird => {
                third[0].coordinate(WRITES[THIRD]);
                source[2].items |= WRITES[THIRD];
                source[2].pulls += 1;
                self.required |= WRITES[THIRD];
            }
            SetPolicy => self.required |= POLICY,
            RaiseW => (self.w, self.former_w) = (2, Some(1)),
            DropNotification => (source[0].queue.gaps, source[0].queue.confirmed) = (1, 1),
            Stop(index) => source[index].is_down = true,
            Restart(index) => {
                let items = source[index].items;
                source[index].restart(items);
            }
            DeclareDead(index) => (source[index].is_down, source[index].is_dead) = (true, true),
            WipeReceiver(index) => self.stores[index] = (self.stores[index].0 + 1, 0),
            WipeThird => third[0].restart(0),
            Checkpoint(region) => self.take_checkpoint(region),
            Repair(region) => {
                let items = self
                    .repair_sources(region)
                    .fold(0_u8, |items, member| items | member.items);
                self.receive(items);
                let id = self.trackers[region].repair().unwrap().id;
                self.trackers[region].on_repaired(id, &PartitionSet::all(1));
            }
            Notify(region) => {
                self.receive(WRITES[region]);
                self.members[region][0].queue.confirmed = 1;
            }
            Handshake => self.receive(POLICY),
        }
    }

    fn named_members(&self, region: usize) -> impl Iterator<Item = (&'static str, &SourceMemberModel)> {
        ["a", "b", "c"].into_iter().zip(&self.members[region])
    }

    fn repair_sources(&self, region: usize) -> impl Iterator<Item = &SourceMemberModel> {
        let pass = self.trackers[region].repair().unwrap();
        self.named_members(region)
            .filter(move |(name, _)| !pass.unavailable.contains(*name))
            .map(|(_, member)| member)
    }

    fn survey(&self, region: usize) -> SourceSurvey {
        let down = |is_dead: bool| -> BTreeSet<String> {
            self.named_members(region)
                .filter(|(_, member)| member.is_down && member.is_dead == is_dead)
                .map(|(name, _)| name.to_owned())
                .collect()
        };
        SourceSurvey {
            failed: down(false),
            dead: down(true),
            w: self.w,
            former_w: self.former_w,
        }
    }

    fn take_checkpoint(&mut self, region: usize) {
        self.now_ms += 1;
        let survey = self.survey(region);
        let running = || self.named_members(region).filter(|(_, member)| !member.is_down);
        let checkpoint = WatermarkCheckpoint {
            time: if region == SOURCE { self.required } else { 0 },
            requested_ms: self.now_ms,
            received_ms: self.now_ms,
            source: SourceReport {
                cluster: ClusterId([region as u8; 16]),
                is_complete: true,
                rings: (1, survey.dead.len() as u64),
                partitions: 1,
                queues: running()
                    .map(|(name, member)| (name.to_owned(), member.queue))
                    .collect(),
                unavailable: survey.unavailable(),
                has_pending_hints: false,
                third_region_pulls: Some(running().map(|(_, member)| member.pulls).sum()),
            },
            receiver: self.receiver_state(),
            has_policies: region == THIRD || !self.is_enabled(Handshake),
        };
        let witness = self.trackers[1 - region].witness();
        let proven = self.trackers[region].on_checkpoint(checkpoint, &[witness], self.now_ms);
        self.proven = proven.filter(|_| region == SOURCE);
    }

    fn check_safety(&self, trace: &[WatermarkAction]) {
        let missing = self.proven.unwrap_or(0) & !self.received_items();
        assert_eq!(
            missing, 0,
            "the watermark has passed missing items after {trace:?}"
        );
    }

    /// Checks that the watermark catches up if, and only if, fewer members are down than the lowest W.
    fn check_liveness(mut self, trace: &[WatermarkAction]) {
        let down_count = self.members[SOURCE]
            .iter()
            .filter(|member| member.is_down)
            .count();
        let is_provable = down_count < self.former_w.unwrap_or(self.w) as usize;
        let steps = [Checkpoint(SOURCE), Handshake, Notify(SOURCE), Repair(SOURCE)].repeat(ROUNDS_MAX);
        let has_caught_up = steps.into_iter().any(|step| {
            self.try_apply(step);
            self.check_safety(trace);
            self.proven == Some(self.required)
        });
        assert_eq!(has_caught_up, is_provable, "{trace:?}");
    }

    fn explore(&self, event_count: usize, trace: &mut Vec<WatermarkAction>, visited: &mut BTreeSet<u64>) {
        let events = EVENTS.iter().filter(|_| event_count < EVENTS_MAX);
        let events = events.map(|event| (*event, true));
        for (action, is_event) in events.chain(STEPS.map(|step| (step, false))) {
            if !self.is_enabled(action) {
                continue;
            }
            let (mut next, next_count) = (self.clone(), event_count + usize::from(is_event));
            trace.push(action);
            next.try_apply(action);
            next.check_safety(trace);
            let state = (&next, next_count, trace.len());
            if visited.insert(BuildHasherDefault::<DefaultHasher>::default().hash_one(state)) {
                if trace.len() < DEPTH_MAX {
                    next.explore(next_count, trace, visited);
                }
                if is_event {
                    next.check_liveness(trace);
                }
            }
            trace.pop();
        }
    }
}

#[test]
fn watermark_is_safe_and_live_after_any_three_events() {
    for w in [1, 2] {
        let mut visited = BTreeSet::new();
        WatermarkModel::linked(w).explore(0, &mut Vec::new(), &mut visited);
        println!("W = {w}: {} states", visited.len());
        assert!(visited.len() > 1000);
    }
}
