//! The model's nodes and commands, which wrap the production state machines, and its invariants.

use dynamo_core::restore::{
    BackupSummary, ChunkHeader, DriverStep, MemberFacts, MissingFile, Restore, RestoreCommand, RestoreDriver,
    RestoreGoal, RestoreMember, RestoreOutcome, RestorePhase, RestoreReport,
};

pub(super) const SLICES: u32 = 2;
const RING: u64 = 7;

pub(super) fn goal(id: u64, replaces: bool) -> RestoreGoal {
    let backup = BackupSummary {
        id,
        slices: SLICES,
        ..BackupSummary::default()
    };
    RestoreGoal::Restore { backup, replaces }
}

/// Returns the bit that stands for the records of a backup's slice.
fn records_of(backup: u64, slice: u32) -> u8 {
    1 << (backup as u32 * SLICES + slice)
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Call {
    Command(RestoreCommand),
    /// A slice as a single chunk, with its records.
    Chunk(ChunkHeader, u8),
}

/// A member that is a primary of all partitions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) member: RestoreMember,
    staged: [u8; SLICES as usize],
    data: u8,
    is_recovering: bool,
}

impl Node {
    /// Returns a node that has lost its disk, and has received the ring from `peer`.
    pub(super) fn wiped(peer: &Self) -> Self {
        let mut node = Self {
            is_recovering: true,
            ..Self::default()
        };
        node.gossip_with(peer);
        node
    }

    pub(super) fn report(&self) -> RestoreReport {
        let facts = MemberFacts {
            ring: Some(RING),
            has_data: self.data != 0,
            is_recovering: self.is_recovering,
            is_linked: false,
        };
        self.member.report(facts, std::slice::from_ref(&(0..=u64::MAX)))
    }

    pub(super) fn receive(&mut self, call: &Call) {
        match call {
            Call::Command(command) => {
                if let Some(record) = self.member.on_command(command, &self.report()) {
                    self.member.record = record;
                    self.delete_obsolete_slices();
                }
            }
            Call::Chunk(header, records) => {
                if let Ok(Some(slice)) = self.member.on_chunk(header, 0, 0) {
                    self.member.slices.insert(header.slice, slice);
                    self.staged[header.slice as usize] = *records;
                }
            }
        }
    }

    pub(super) fn gossip_with(&mut self, peer: &Self) {
        let is_in_use = self.data != 0 && !self.is_recovering;
        if let Some(record) = peer
            .member
            .gossip()
            .and_then(|restore| self.member.on_gossip(restore, is_in_use))
        {
            self.member.record = record;
            self.delete_obsolete_slices();
        }
    }

    pub(super) fn merge_one_slice(&mut self) {
        if let Some(slice) = self.member.next_merge().map(|slice| slice.after_merge(0, 0)) {
            self.data |= std::mem::take(&mut self.staged[slice.last.slice as usize]);
            self.member.slices.insert(slice.last.slice, slice);
        }
    }

    pub(super) fn recover_from(&mut self, peers: [&Self; 2]) {
        if self.is_recovering && peers.iter().all(|peer| peer.member.is_source()) {
            self.data |= peers[0].data | peers[1].data;
            self.is_recovering = false;
        }
    }

    fn delete_obsolete_slices(&mut self) {
        for slice in self
            .member
            .obsolete_slices()
            .map(|slice| slice.last.slice)
            .collect::<Vec<_>>()
        {
            self.member.slices.remove(&slice);
            self.staged[slice as usize] = 0;
        }
    }

    fn serves_reads(&self) -> bool {
        !self.is_recovering && !self.member.record.is_in_progress()
    }

    /// Returns true if the node has nothing but the backup, and lacks only slices that are listed as missing.
    fn holds(&self, restore: &Restore) -> bool {
        let (mut all, mut required) = (0, 0);
        for slice in 0..SLICES {
            all |= records_of(restore.backup.id, slice);
            if restore
                .missing
                .iter()
                .all(|missing| missing.file != slice.to_string())
            {
                required |= records_of(restore.backup.id, slice);
            }
        }
        self.data & !all == 0 && required & !self.data == 0
    }
}

/// Checks that every node that serves reads has the whole backup, or that no node has any restored record.
pub(super) fn check_reads(nodes: &[Node; 3]) {
    for node in nodes.iter().filter(|node| node.serves_reads()) {
        let is_consistent = match &node.member.record.restore {
            Some(restore) if restore.phase() == RestorePhase::Restored => node.holds(restore),
            _ => nodes.iter().all(|other| other.data == 0),
        };
        assert!(
            is_consistent,
            "a node serves reads from a partial restore: {nodes:#?}"
        );
    }
}

/// Checks that a reported success means that every slice is present.
pub(super) fn check_outcome(outcome: &RestoreOutcome, nodes: &[Node; 3]) {
    if let RestoreOutcome::Restored(restore)
    | RestoreOutcome::AlreadyRestored(restore)
    | RestoreOutcome::AlreadyCommitted(restore) = outcome
    {
        let is_present = nodes.iter().all(|node| node.is_recovering || node.holds(restore));
        assert!(is_present, "false success: {outcome:#?} {nodes:#?}");
    }
}

/// Returns true if the node's state shows that a restore has had an irreversible effect.
pub(super) fn has_committed(node: &Node) -> bool {
    node.data != 0
        || matches!(
            node.member.record.phase(),
            Some(RestorePhase::Merging | RestorePhase::Restored)
        )
}

/// Checks that a new command of either kind ends the restore, without further faults. Returns the outcomes.
pub(super) fn check_way_out(nodes: &[Node; 3]) -> Vec<RestoreOutcome> {
    let mut outcomes = Vec::new();
    let newest = Restore::newest(
        nodes
            .iter()
            .filter_map(|node| node.member.record.restore.as_ref()),
    );
    for goal in [
        RestoreGoal::Cancel,
        goal(newest.map_or(0, |newest| newest.backup.id), true),
    ] {
        let (mut nodes, mut command) = (nodes.clone(), Command::new(goal, 9));
        let outcome = (0..30).find_map(|_| {
            for _ in 0..3 {
                let [node, left, right] = &mut nodes;
                node.merge_one_slice();
                node.recover_from([left, right]);
                nodes.rotate_left(1);
            }
            check_reads(&nodes);
            let reports = nodes.each_ref().map(Node::report);
            match command.next(&reports) {
                Progress::Ended(outcome) => return Some(outcome),
                Progress::Calls(calls) => {
                    for (node, calls) in nodes.iter_mut().zip(calls) {
                        for call in calls {
                            node.receive(&call);
                        }
                    }
                }
            }
            None
        });
        let outcome = outcome.flatten().filter(|_| nodes.iter().all(Node::serves_reads));
        let outcome = outcome.unwrap_or_else(|| panic!("no way out: {command:#?} {nodes:#?}"));
        check_outcome(&outcome, &nodes);
        outcomes.push(outcome);
    }
    outcomes
}

/// A run of `dynamoctl`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Command {
    driver: RestoreDriver,
    /// The number of leading slices whose files the command can read.
    pub(super) readable_slices: u32,
}

pub(super) enum Progress {
    /// The calls for each node. The last call returns the node's report.
    Calls([Vec<Call>; 3]),
    /// The command has ended with an outcome, or was refused.
    Ended(Option<RestoreOutcome>),
}

impl Command {
    pub(super) fn new(goal: RestoreGoal, random: u64) -> Self {
        Self {
            readable_slices: if goal == RestoreGoal::Cancel { 0 } else { SLICES },
            driver: RestoreDriver::new(goal, random),
        }
    }

    pub(super) fn next(&mut self, reports: &[RestoreReport; 3]) -> Progress {
        let step = match self.driver.next(reports, RING) {
            Ok(DriverStep::Done(outcome)) => return Progress::Ended(Some(outcome)),
            Err(_) => return Progress::Ended(None),
            Ok(step) => step,
        };
        Progress::Calls(reports.each_ref().map(|report| {
            let query = Call::Command(RestoreCommand::default());
            match &step {
                DriverStep::Send(command) => vec![Call::Command(command.clone())],
                DriverStep::Load(restore) => report
                    .needed
                    .iter()
                    .map(|slice| self.read(restore, *slice))
                    .chain([query])
                    .collect(),
                _ => vec![query],
            }
        }))
    }

    fn read(&self, restore: &Restore, slice: u32) -> Call {
        let mut header = ChunkHeader {
            version: restore.version,
            slice,
            is_last: true,
            ..ChunkHeader::default()
        };
        if slice < self.readable_slices {
            return Call::Chunk(header, records_of(restore.backup.id, slice));
        }
        header.missing.push(MissingFile {
            file: slice.to_string(),
            ..MissingFile::default()
        });
        Call::Chunk(header, 0)
    }
}
