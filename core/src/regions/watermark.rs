//! The replication watermark: the time before which this region has every write that another region, the
//! *source*, has acknowledged or pulled. `docs/adr/0035-replication-watermark.md` has the safety argument.
//!
//! ```text
//!   checkpoint   note the local time, then observe the members of the source and of this region
//!   repair       a pass of anti-entropy that starts after a checkpoint proves that checkpoint
//!   queues       prove a later checkpoint with the same basis, once they have confirmed its writes
//!   witnesses    the queues of the third regions prove the writes that the source has pulled from them
//! ```
//!
//! The proof compares no clocks of different nodes.

use std::collections::{BTreeSet, VecDeque};

use super::evidence::ReceiverBaseline;
use super::{QueueProgress, SourceReport, WatermarkCheckpoint};
use crate::availability::PartitionSet;
use crate::mutant;
use crate::types::PartitionId;

/// Maximum number of checkpoints that wait for the source's queues, and of those that wait for third regions.
const CHECKPOINTS_MAX: usize = 64;
/// Once this many checkpoints wait for third regions, a repair pulls their writes from the source instead.
const UNWITNESSED_MAX: usize = 4;

/// A pass of anti-entropy over all partitions, which reads all available primaries of the source.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RepairPass {
    pub id: u64,
    /// The partition count of this region.
    pub partitions: u32,
    /// The source's members that need not be read.
    pub unavailable: BTreeSet<String>,
}

/// The state that the tracker of one source shares with the same process's trackers of the other sources.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct RegionWitness {
    /// The topology of the latest checkpoint.
    topology: u64,
    /// This region has all writes that the source's own clients began before this monotonic time.
    confirmed_ms: u64,
    /// The [`ProofBasis::topologies`] under which `confirmed_ms` was proven.
    confirmed_topologies: u64,
}

/// The conditions under which the queues extend the proof of a repair. Any difference needs a new repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ProofBasis {
    /// A digest of the rings, processes and stores of all other regions.
    topologies: u64,
    /// The total number of gaps in the source's queues.
    gaps: u64,
}

#[derive(Debug, Clone, Hash)]
struct RunningRepair<T> {
    pass: RepairPass,
    basis: ProofBasis,
    checkpoint: WatermarkCheckpoint<T>,
    remaining: BTreeSet<PartitionId>,
}

/// A finished repair, and the unproven checkpoints with the same basis, oldest first.
#[derive(Debug, Clone, Hash)]
struct QueueProof<T> {
    basis: ProofBasis,
    /// The report from before the repair.
    baseline: SourceReport,
    receiver: ReceiverBaseline,
    /// The [`SourceReport::third_region_pulls`] of the checkpoint that was proven last.
    third_region_pulls: Option<u64>,
    /// The checkpoints that wait for the source's queues.
    unconfirmed: VecDeque<WatermarkCheckpoint<T>>,
    /// The checkpoints that wait only for third regions.
    unwitnessed: VecDeque<WatermarkCheckpoint<T>>,
}

/// Advances the watermark of one source region. `T` is a local time.
#[derive(Debug, Clone, Default, Hash)]
pub struct WatermarkTracker<T> {
    proof: Option<QueueProof<T>>,
    repair: Option<RunningRepair<T>>,
    witness: RegionWitness,
    has_copied: bool,
}

impl SourceReport {
    /// Returns true if this region has the writes of `member` up to `number`, by this report or by the repair
    /// that followed `baseline`.
    fn has_delivered(&self, baseline: &Self, member: &str, number: u64) -> bool {
        let repaired = baseline
            .queues
            .get(member)
            .filter(|_| !baseline.unavailable.contains(member));
        repaired.is_some_and(|queue| queue.stored >= number)
            || self
                .queues
                .get(member)
                .is_some_and(|queue| queue.confirmed >= number)
    }
}

impl<T: Clone> QueueProof<T> {
    /// Adds `latest`, and passes on the checkpoints whose writes the queues have confirmed.
    fn follow_queues(&mut self, latest: &WatermarkCheckpoint<T>, witness: &mut RegionWitness) {
        self.unconfirmed.truncate(CHECKPOINTS_MAX - 1);
        self.unconfirmed.push_back(latest.clone());
        let baseline = &self.baseline;
        let is_confirmed = |checkpoint: &mut WatermarkCheckpoint<T>| {
            let mut queues = checkpoint.source.queues.iter();
            queues.all(|(member, queue)| latest.source.has_delivered(baseline, member, queue.issued))
        };
        while let Some(checkpoint) = self.unconfirmed.pop_front_if(is_confirmed) {
            witness.confirmed_ms = checkpoint.requested_ms;
            witness.confirmed_topologies = self.basis.topologies;
            self.unwitnessed.truncate(CHECKPOINTS_MAX - 1);
            self.unwitnessed.push_back(checkpoint);
        }
    }

    /// Removes the confirmed checkpoints whose writes from third regions have arrived too. Returns the time of
    /// the latest.
    fn follow_witnesses(&mut self, witnesses: &[RegionWitness]) -> Option<T> {
        let is_proven = |checkpoint: &WatermarkCheckpoint<T>| {
            mutant!("WatermarkIgnoresThirdRegion", return true);
            let is_unchanged = checkpoint.source.third_region_pulls == self.third_region_pulls;
            if witnesses.is_empty() {
                return is_unchanged;
            }
            let has_confirmed = |witness: &RegionWitness| {
                witness.confirmed_topologies == self.basis.topologies
                    && witness.confirmed_ms > checkpoint.received_ms
            };
            (is_unchanged && self.third_region_pulls.is_some()) || witnesses.iter().all(has_confirmed)
        };
        let index = self.unwitnessed.iter().rposition(is_proven)?;
        let checkpoint = self.unwitnessed.drain(..=index).next_back()?;
        self.third_region_pulls = checkpoint.source.third_region_pulls;
        Some(checkpoint.time)
    }

    /// Returns true if the queues of the source or of a third region do not deliver all writes.
    fn is_stalled(&self, report: &SourceReport) -> bool {
        let is_stalled = |(member, queue): (&String, &QueueProgress)| {
            queue.is_stalled && !report.has_delivered(&self.baseline, member, queue.issued)
        };
        self.unwitnessed.len() >= UNWITNESSED_MAX || report.queues.iter().any(is_stalled)
    }
}

impl<T: Clone> WatermarkTracker<T> {
    /// Returns the pass that this region's members must run.
    pub fn repair(&self) -> Option<&RepairPass> {
        self.repair.as_ref().map(|repair| &repair.pass)
    }

    /// Returns the partitions that the running repair has not finished, in ascending order.
    pub fn unrepaired(&self) -> impl Iterator<Item = &PartitionId> {
        self.repair.iter().flat_map(|repair| &repair.remaining)
    }

    /// Returns true if a checkpoint waits only for writes that the source has pulled from third regions.
    pub fn is_awaiting_witnesses(&self) -> bool {
        self.proof
            .as_ref()
            .is_some_and(|proof| !proof.unwitnessed.is_empty())
    }

    pub fn witness(&self) -> RegionWitness {
        self.witness
    }

    /// Returns true once a repair has read a source that had the whole database.
    pub fn has_copied(&self) -> bool {
        self.has_copied
    }

    /// Processes a checkpoint, and returns the time of the latest checkpoint that is newly proven, if any.
    /// `witnesses` must have an entry for each third region. `random` becomes the ID of a new repair.
    pub fn on_checkpoint(
        &mut self,
        checkpoint: WatermarkCheckpoint<T>,
        witnesses: &[RegionWitness],
        random: u64,
    ) -> Option<T> {
        self.witness.topology = checkpoint.topology();
        let others = witnesses.iter().map(|witness| witness.topology);
        let topologies = others.fold(self.witness.topology, u64::wrapping_add);
        let queues = checkpoint.source.queues.values();
        let gaps = queues.map(|queue| queue.gaps).fold(0, u64::wrapping_add);
        mutant!("WatermarkIgnoresGaps", let gaps = 0);
        let basis = ProofBasis { topologies, gaps };

        self.repair
            .take_if(|repair| !checkpoint.can_continue_repair(&repair.checkpoint));
        let mut watermark = self.finish_repair();
        self.proof
            .take_if(|proof| proof.basis != basis || !proof.receiver.observe(&checkpoint.receiver));
        if let Some(proof) = &mut self.proof {
            proof.follow_queues(&checkpoint, &mut self.witness);
            watermark = proof.follow_witnesses(witnesses).or(watermark);
        }
        let has_policies = checkpoint.has_policies;
        mutant!("WatermarkIgnoresPolicies", let has_policies = true);

        let (source, partitions) = (&checkpoint.source, checkpoint.receiver.partitions);
        let needs_repair = self
            .proof
            .as_ref()
            .is_none_or(|proof| proof.receiver.has_changed || proof.is_stalled(source));
        if needs_repair && self.repair.is_none() && !source.has_pending_hints {
            self.repair = Some(RunningRepair {
                pass: RepairPass {
                    id: random,
                    partitions,
                    unavailable: source.unavailable.clone(),
                },
                basis,
                checkpoint,
                remaining: (0..partitions).map(PartitionId).collect(),
            });
        }
        watermark.filter(|_| has_policies)
    }

    /// Turns a repair that has finished all partitions into a proof, and returns the time of its checkpoint.
    fn finish_repair(&mut self) -> Option<T> {
        let repair = self.repair.take_if(|repair| repair.remaining.is_empty())?;
        let WatermarkCheckpoint {
            time,
            source,
            receiver,
            ..
        } = repair.checkpoint;
        self.has_copied |= source.is_complete;
        self.proof = Some(QueueProof {
            basis: repair.basis,
            third_region_pulls: source.third_region_pulls,
            baseline: source,
            receiver: ReceiverBaseline::new(receiver),
            unconfirmed: VecDeque::new(),
            unwitnessed: VecDeque::new(),
        });
        Some(time)
    }

    /// Records that a member has finished `partitions` for the repair with this `id`. The next checkpoint
    /// validates the repair, so it must be observed after this call.
    pub fn on_repaired(&mut self, id: u64, partitions: &PartitionSet) {
        if let Some(repair) = self.repair.as_mut().filter(|repair| repair.pass.id == id) {
            repair
                .remaining
                .retain(|partition| !partitions.contains(*partition));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::regions::ReceiverState;
    use crate::types::ClusterId;

    type Tracker = WatermarkTracker<u64>;

    fn report(issued: u64, confirmed: u64) -> SourceReport {
        let queue = QueueProgress {
            issued,
            stored: issued,
            confirmed,
            ..QueueProgress::default()
        };
        SourceReport {
            cluster: ClusterId([1; 16]),
            is_complete: true,
            rings: (1, 1),
            partitions: 2,
            queues: [("a".to_owned(), queue)].into(),
            unavailable: BTreeSet::new(),
            has_pending_hints: false,
            third_region_pulls: Some(0),
        }
    }

    fn with_queue(mut report: SourceReport, change: fn(&mut QueueProgress)) -> SourceReport {
        report.queues.values_mut().for_each(change);
        report
    }

    fn checkpoint(time: u64, source: SourceReport) -> WatermarkCheckpoint<u64> {
        WatermarkCheckpoint {
            time,
            requested_ms: time,
            received_ms: time,
            source,
            receiver: ReceiverState {
                rings: (1, 1),
                partitions: 2,
                quorums: [(3, 2), (3, 3)].into(),
                members: ["a", "b", "c"].map(str::to_owned).into(),
                processes: ["a", "b", "c"].map(|member| (member.to_owned(), 0)).into(),
                recovering: BTreeSet::new(),
            },
            has_policies: true,
        }
    }

    /// Processes a report, with the time as the ID of a new repair. Returns the newly proven time and that ID.
    fn step(tracker: &mut Tracker, time: u64, report: SourceReport) -> (Option<u64>, Option<u64>) {
        let watermark = tracker.on_checkpoint(checkpoint(time, report), &[], time);
        (watermark, tracker.repair().map(|pass| pass.id))
    }

    fn repaired() -> Tracker {
        let mut tracker = Tracker::default();
        step(&mut tracker, 1, report(0, 0));
        tracker.on_repaired(1, &PartitionSet::all(2));
        assert_eq!(step(&mut tracker, 1, report(0, 0)), (Some(1), None));
        tracker
    }

    #[test]
    fn first_watermark_needs_a_repair_of_every_partition() {
        let mut tracker = Tracker::default();
        assert_eq!(step(&mut tracker, 1, report(0, 0)), (None, Some(1)));
        tracker.on_repaired(7, &PartitionSet::all(2));
        tracker.on_repaired(1, &PartitionSet::all(1));
        assert_eq!(step(&mut tracker, 2, report(0, 0)), (None, Some(1)));
        assert!(!tracker.has_copied());
        tracker.on_repaired(1, &[PartitionId(1)].into_iter().collect());
        assert_eq!(step(&mut tracker, 3, report(1, 0)), (Some(1), None));
        assert!(tracker.has_copied());
    }

    #[test]
    fn checkpoint_is_proven_when_its_writes_are_confirmed() {
        let mut tracker = repaired();
        for (time, issued, confirmed, watermark) in [
            (2, 0, 0, Some(2)),
            (3, 5, 4, None),
            (4, 9, 5, Some(3)),
            (5, 9, 9, Some(5)),
        ] {
            assert_eq!(
                step(&mut tracker, time, report(issued, confirmed)),
                (watermark, None)
            );
        }
    }

    #[test]
    fn every_kind_of_gap_holds_the_watermark_back_until_a_repair() {
        let gaps = [
            with_queue(report(0, 0), |queue| queue.gaps = 1),
            with_queue(report(0, 0), |queue| queue.id = 1),
            with_queue(report(1, 0), |queue| queue.is_stalled = true),
            SourceReport {
                rings: (2, 2),
                ..report(0, 0)
            },
            SourceReport {
                unavailable: ["b".to_owned()].into(),
                ..report(0, 0)
            },
        ];
        for gap in gaps {
            let mut tracker = repaired();
            assert_eq!(step(&mut tracker, 2, gap.clone()), (None, Some(2)), "{gap:?}");
            assert_eq!(step(&mut tracker, 3, gap.clone()), (None, Some(2)), "{gap:?}");
            tracker.on_repaired(2, &PartitionSet::all(2));
            assert_eq!(step(&mut tracker, 4, gap), (Some(4), None));
        }
    }

    #[test]
    fn repair_waits_for_hints_survives_gaps_and_restarts_without_a_failed_member() {
        let mut tracker = Tracker::default();
        let hinted = SourceReport {
            has_pending_hints: true,
            ..report(0, 0)
        };
        assert_eq!(step(&mut tracker, 1, hinted), (None, None));
        assert_eq!(step(&mut tracker, 2, report(0, 0)), (None, Some(2)));
        let mut lossy = with_queue(report(0, 0), |queue| queue.gaps = 1);
        assert_eq!(step(&mut tracker, 3, lossy.clone()), (None, Some(2)));
        lossy.unavailable.insert("b".to_owned());
        assert_eq!(step(&mut tracker, 4, lossy), (None, Some(4)));
    }

    #[test]
    fn proof_outlasts_one_suspect_store_in_the_receiver_while_a_repair_renews_it() {
        let changes: [fn(&mut ReceiverState); 5] = [
            |receiver| receiver.processes.retain(|member, _| member != "a"),
            |receiver| receiver.processes.extend([("a".to_owned(), 1)]),
            |receiver| receiver.recovering = ["a".to_owned()].into(),
            |receiver| receiver.quorums = [(3, 3)].into(),
            |receiver| (receiver.rings, receiver.partitions) = ((2, 2), 4),
        ];
        for change in changes {
            let (mut tracker, mut changed) = (repaired(), checkpoint(2, report(0, 0)));
            change(&mut changed.receiver);
            assert_eq!(tracker.on_checkpoint(changed, &[], 2), Some(2));
            assert_eq!(tracker.repair().map(|pass| pass.id), Some(2));
        }
    }

    #[test]
    fn successive_recoveries_in_the_receiver_add_up() {
        let mut tracker = repaired();
        for (time, member, watermark) in [(2, "a", Some(2)), (3, "b", None)] {
            let mut changed = checkpoint(time, report(0, 0));
            changed.receiver.recovering.insert(member.to_owned());
            assert_eq!(tracker.on_checkpoint(changed, &[], time), watermark);
        }
    }

    #[test]
    fn source_doubles_its_partitions_without_a_repair() {
        let mut tracker = repaired();
        for (time, rings, partitions) in [(2, (1, 2), 2), (3, (2, 2), 4)] {
            let doubling = SourceReport {
                rings,
                partitions,
                ..report(0, 0)
            };
            assert_eq!(step(&mut tracker, time, doubling), (Some(time), None));
        }
    }

    #[test]
    fn new_ring_or_suspect_write_quorum_in_the_receiver_voids_a_proof_and_a_finished_repair() {
        let changes: [fn(&mut ReceiverState); 5] = [
            |receiver| receiver.rings = (2, 2),
            |receiver| receiver.processes.retain(|member, _| member == "a"),
            |receiver| {
                receiver
                    .processes
                    .extend([("a".to_owned(), 1), ("b".to_owned(), 1)]);
            },
            |receiver| receiver.recovering = ["a", "b"].map(str::to_owned).into(),
            |receiver| {
                receiver.quorums.insert((3, 1));
                receiver.processes.remove("a");
            },
        ];
        for change in changes {
            let (mut tracker, mut changed) = (repaired(), checkpoint(2, report(0, 0)));
            change(&mut changed.receiver);
            assert_eq!(tracker.on_checkpoint(changed, &[], 2), None);
            tracker.on_repaired(2, &PartitionSet::all(2));
            assert_eq!(step(&mut tracker, 3, report(0, 0)), (None, Some(3)));
        }
    }

    #[test]
    fn steady_writes_in_two_sources_need_no_repair() {
        let mut trackers = [Tracker::default(), Tracker::default()];
        for time in 1..40_u64 {
            let (index, count) = (time as usize % 2, time / 2);
            let busy = SourceReport {
                third_region_pulls: None,
                ..report(count + 1, count)
            };
            let witness = trackers[1 - index].witness();
            let watermark = trackers[index].on_checkpoint(checkpoint(time, busy), &[witness], time);
            trackers[index].on_repaired(time, &PartitionSet::all(2));
            if time > 12 {
                assert_eq!((watermark, trackers[index].repair()), (Some(time - 4), None));
            }
        }
    }

    #[test]
    fn repair_does_not_cover_a_write_that_was_not_stored_yet() {
        let mut tracker = Tracker::default();
        step(
            &mut tracker,
            1,
            with_queue(report(1, 0), |queue| queue.stored = 0),
        );
        tracker.on_repaired(1, &PartitionSet::all(2));
        assert_eq!(step(&mut tracker, 2, report(1, 0)), (Some(1), None));
    }
}
