//! The faults of a run, as plain data: a list of (time, fault) that can be printed, cut down and replayed.
//!
//! Drawn "swarm" style: each seed has some classes of faults and not others, so that rare mixtures come up.

use dynamo_core::admission::Task;
use dynamo_core::bucket::Conflict;
use serde::{Deserialize, Serialize};

use crate::rng::Rng;
use crate::{Knobs, NodeIx};

/// The kinds of [`Fault`] that random plans have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FaultClass {
    Kill,
    Power,
    PowerAll,
    Stop,
    Pause,
    Split,
    OneWay,
    Clog,
    SlowLink,
    DiskStall,
    SlowDisk,
    DiskFull,
    FailSync,
    ReadError,
    Corrupt,
    EmptyDisk,
    OldDisk,
    ClockStep,
    ClockDrift,
}

/// What happens. Unless it says otherwise, the last number is how many milliseconds it lasts, or the node is down.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Fault {
    /// The process dies; the computer lives.
    Kill(NodeIx, u64),
    /// The computer loses power, and with it what is not synced.
    Power(NodeIx, u64),
    PowerAll(u64),
    /// The process stops in order.
    Stop(NodeIx, u64),
    /// The process stands still.
    Pause(NodeIx, u64),
    /// One node after the other is killed, stopped, paused or loses power; the first number selects the first
    /// node and the kinds of outage. Each node goes down as soon as the previous one reports that it is ready.
    Rolling(usize, u64),
    /// Nodes whose bit is set are on one side. Connections across do not survive.
    Split(u32, u64),
    /// Nobody hears the node (`true`), or it hears nobody.
    OneWay(NodeIx, bool, u64),
    /// What the node sends is held back, and arrives afterwards.
    Clog(NodeIx, u64),
    /// Each of its segments takes so much longer.
    SlowLink(NodeIx, u64, u64),
    /// It hears and tells no gossip, and goes on reading and writing replicas.
    Deafen(NodeIx, u64),
    /// Its own gossip to the nodes whose bit is set is held back. It answers theirs.
    Mute(NodeIx, u32, u64),
    /// An administrator sets the buckets as they are, which has the node exchange news with all others at once.
    Gossip(NodeIx),
    /// What it sends to replicas on the nodes whose bit is set is held back, and its gossip goes on.
    Lag(NodeIx, u32, u64),
    DiskStall(NodeIx, u64),
    /// Each write takes so much longer.
    SlowDisk(NodeIx, u64, u64),
    DiskFull(NodeIx, u64),
    /// The disk has only the room left that a node keeps for deletes.
    DiskNearlyFull(NodeIx, u64),
    /// The next sync fails.
    FailSync(NodeIx),
    ReadError(NodeIx, u64),
    /// A bit flips in the record that the number chooses.
    Corrupt(NodeIx, u64),
    /// The disk is replaced by an empty one.
    EmptyDisk(NodeIx, u64),
    /// The same, whatever the others have.
    LoseDisk(NodeIx, u64),
    /// The disk is put back by at least so much, and so far that peers can notice it.
    OldDisk(NodeIx, u64, u64),
    /// All disks are put back, each by so much more than the next one.
    OldDisks(u64, u64),
    /// A node that no ring lists any more starts on the disk that it had so many milliseconds ago.
    Ghost(NodeIx, u64),
    /// The wall clock jumps by so many milliseconds.
    ClockStep(NodeIx, i64),
    /// The rate of its clocks from the next start on, in millionths.
    ClockDrift(NodeIx, u64),
    /// An administrator has the node, or another one if it may not, propose a ring with other members; the number says which.
    Commit(NodeIx, u64),
    /// The same, for the members whose bit is set.
    Members(NodeIx, u32),
    /// The computer is gone for good, and an administrator declares the member dead, in favour of others; the number says which.
    /// After that time it comes back after all.
    Bury(NodeIx, u64, u64),
    /// Two nodes' addresses lead to each other.
    Swap(NodeIx, NodeIx, u64),
    /// The node's address leads to a node of the same name in another cluster, which takes writes of the same keys.
    Stranger(NodeIx, u64),
    /// An administrator pauses the background task of this index in [`Task::ALL`].
    PauseTask(NodeIx, usize, u64),
    /// Copies of the disks of the members whose bit is set are started somewhere else; they and the cluster reach each other,
    /// or not.
    Copies(u32, bool, u64),
    /// An administrator gives all buckets so many replicas, and majorities of them as quorums.
    Replicas(u32),
    /// The bucket where the last write wins gets the conflict rule of this index in [`RULES`].
    Rule(usize),
    /// An administrator takes a backup, whose place takes so long for each partition.
    Backup(u64),
    /// An administrator restores the backup of this number, from 1 to 12, in place of any other. Each of its keys takes so long.
    /// Clients wait until the first restore of a plan has begun.
    Restore(u8, u64),
    CancelRestore,
    /// The node runs the release before.
    OlderRelease(NodeIx, u64),
    FinishUpgrade(NodeIx),
    /// A person asks the node whether all keys can be read and written, and tries it.
    Status(NodeIx),
}

/// A counter takes no puts, and shows the values that the bucket had before.
pub const RULES: [Conflict; 3] = [Conflict::Lww, Conflict::Siblings, Conflict::Counter];

/// When what happens, in milliseconds after the cluster has begun to serve.
pub type FaultPlan = Vec<(u64, Fault)>;

impl FaultClass {
    pub const ALL: [Self; 19] = [
        Self::Kill,
        Self::Power,
        Self::PowerAll,
        Self::Stop,
        Self::Pause,
        Self::Split,
        Self::OneWay,
        Self::Clog,
        Self::SlowLink,
        Self::DiskStall,
        Self::SlowDisk,
        Self::DiskFull,
        Self::FailSync,
        Self::ReadError,
        Self::Corrupt,
        Self::EmptyDisk,
        Self::OldDisk,
        Self::ClockStep,
        Self::ClockDrift,
    ];
}

/// The faults of a run's safety phase.
pub fn plan(knobs: &Knobs) -> FaultPlan {
    let mut rng = Rng::new(knobs.seed, "nemesis");
    let mut plan = FaultPlan::new();
    // At least one.
    let mut at_ms = (500 + rng.exponential(knobs.fault_gap_ms)).min(knobs.safety_ms / 2);
    while at_ms < knobs.safety_ms {
        let class = knobs.classes[rng.index(knobs.classes.len())];
        plan.push((at_ms, draw(class, knobs, &mut rng)));
        at_ms += 1 + rng.exponential(knobs.fault_gap_ms);
    }
    let mut rng = Rng::new(knobs.seed, "rings");
    let node = |rng: &mut Rng| rng.index(knobs.nodes);
    for _ in 0..knobs.rings {
        let at_ms = rng.below(knobs.safety_ms);
        plan.push((at_ms, Fault::Commit(node(&mut rng), rng.bits())));
        if rng.index(3) == 0 {
            // A change of mind, elsewhere.
            plan.push((at_ms + rng.below(2000), Fault::Commit(node(&mut rng), rng.bits())));
        }
        if knobs.uneven {
            let deaf = Fault::Deafen(node(&mut rng), rng.between(300, 3000));
            plan.push(((at_ms + rng.below(1500)).saturating_sub(200), deaf));
            plan.push((
                at_ms.saturating_sub(100),
                Fault::Lag(node(&mut rng), rng.bits() as u32, rng.between(300, 1000)),
            ));
        }
        if rng.index(3) == 0 {
            plan.push((
                at_ms,
                Fault::Swap(node(&mut rng), node(&mut rng), rng.between(50, 2000)),
            ));
        }
        if rng.index(3) == 0 {
            plan.push((at_ms, Fault::Stranger(node(&mut rng), rng.between(50, 2000))));
        }
    }
    if knobs.background_per_s.is_some() {
        for _ in 0..rng.index(4) {
            let pause = Fault::PauseTask(node(&mut rng), rng.index(Task::ALL.len()), rng.between(500, 5000));
            plan.push((rng.below(knobs.safety_ms), pause));
        }
    }
    for _ in 0..knobs.dead {
        let bury = Fault::Bury(node(&mut rng), rng.bits(), rng.between(500, 20_000));
        plan.push((rng.between(1000, knobs.safety_ms), bury));
    }
    if knobs.upkeep {
        plan.extend(upkeep(knobs));
    }
    plan.sort_by_key(|(at_ms, _)| *at_ms);
    plan
}

/// What administrators do in the ordinary course of things, here among the faults.
fn upkeep(knobs: &Knobs) -> FaultPlan {
    let mut rng = Rng::new(knobs.seed, "upkeep");
    let draw = |_| {
        let node = rng.index(knobs.nodes);
        let fault = match rng.index(6) {
            0 | 1 => Fault::Backup(rng.below(300)),
            2 | 3 => Fault::Rule(rng.index(RULES.len())),
            4 => Fault::OlderRelease(node, rng.between(500, 5000)),
            _ => Fault::FinishUpgrade(node),
        };
        (rng.below(knobs.safety_ms), fault)
    };
    (0..8).map(draw).collect()
}

fn draw(class: FaultClass, knobs: &Knobs, rng: &mut Rng) -> Fault {
    let node = rng.index(knobs.nodes);
    let short = rng.between(50, 3000);
    match class {
        FaultClass::Kill => Fault::Kill(node, short),
        FaultClass::Power => Fault::Power(node, short),
        FaultClass::PowerAll => Fault::PowerAll(rng.between(50, 1000)),
        FaultClass::Stop => Fault::Stop(node, short),
        FaultClass::Pause => Fault::Pause(node, short),
        FaultClass::Split => Fault::Split(rng.bits() as u32, short),
        FaultClass::OneWay => Fault::OneWay(node, rng.coin(), short),
        FaultClass::Clog => Fault::Clog(node, short),
        FaultClass::SlowLink => Fault::SlowLink(node, rng.between(20, 300), short),
        FaultClass::SlowDisk => Fault::SlowDisk(node, rng.between(5, 100), short),
        FaultClass::DiskStall => Fault::DiskStall(node, rng.between(50, 2000)),
        FaultClass::DiskFull => Fault::DiskFull(node, short),
        FaultClass::FailSync => Fault::FailSync(node),
        FaultClass::ReadError => Fault::ReadError(node, short),
        FaultClass::Corrupt => Fault::Corrupt(node, rng.bits()),
        FaultClass::EmptyDisk => Fault::EmptyDisk(node, short),
        FaultClass::OldDisk => Fault::OldDisk(node, rng.between(1000, 6000), short),
        FaultClass::ClockStep => {
            let far = if rng.coin() { 10_000 } else { 315_576_000_000 };
            Fault::ClockStep(node, rng.below(2 * far).cast_signed() - far.cast_signed())
        }
        FaultClass::ClockDrift => Fault::ClockDrift(node, rng.between(800_000, 1_200_000)),
    }
}
