//! The replication watermark: the time before which this region has every write that another region, the
//! *source*, has acknowledged. `docs/adr/0035-replication-watermark.md` has the safety argument.
//!
//! ```text
//!   checkpoint   note the local time, then request a report of the source's notification queues
//!   repair       a pass of anti-entropy that starts after a checkpoint proves that checkpoint
//!   queues       prove a later checkpoint once they have confirmed its writes, if they have had no gap since
//!                the checkpoint of the last repair
//! ```
//!
//! The proof compares no clocks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::QueueProgress;
use crate::availability::PartitionSet;
use crate::mutant;
use crate::types::{ClusterId, PartitionId};

/// Maximum number of checkpoints that wait for the source's queues.
const CHECKPOINTS_MAX: usize = 64;

/// The state of the source region's members. Only a report that accounts for all acknowledged writes is
/// valid: fewer members are unavailable than any bucket's W.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceReport {
    pub cluster: ClusterId,
    /// True if the source has the whole database.
    pub is_complete: bool,
    /// The queue of each member that responded.
    pub queues: BTreeMap<String, QueueProgress>,
    /// The members that anti-entropy cannot read.
    pub unavailable: BTreeSet<String>,
    /// True if a write may be missing on all available primaries, because it is in hints.
    pub has_pending_hints: bool,
}

/// A pass of anti-entropy over all partitions, which reads all available primaries of the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairPass {
    pub id: u64,
    /// The partition count of this region.
    pub partitions: u32,
    /// The source's members that need not be read.
    pub unavailable: BTreeSet<String>,
}

#[derive(Debug)]
struct Checkpoint<T> {
    time: T,
    report: SourceReport,
}

#[derive(Debug)]
struct RunningRepair<T> {
    pass: RepairPass,
    checkpoint: Checkpoint<T>,
    remaining: BTreeSet<PartitionId>,
}

/// Advances the watermark of one source region. `T` is a local time.
#[derive(Debug)]
pub struct WatermarkTracker<T> {
    watermark: Option<T>,
    /// The report from before the last finished repair, unless the source has had a gap since.
    baseline: Option<SourceReport>,
    /// The checkpoints since the baseline that are not proven yet, oldest first.
    pending: VecDeque<Checkpoint<T>>,
    repair: Option<RunningRepair<T>>,
    has_copied: bool,
}

impl SourceReport {
    /// Returns true if every write since `earlier` is in one of this report's queues, or confirmed.
    fn continues(&self, earlier: &Self) -> bool {
        let identity = |report: &Self| {
            let queues = report.queues.values().map(|queue| (queue.id, queue.gaps));
            (report.cluster, report.is_complete, queues.collect::<Vec<_>>())
        };
        mutant!("WatermarkIgnoresGaps", return true);
        identity(self) == identity(earlier) && self.unavailable == earlier.unavailable
    }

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

impl<T> Default for WatermarkTracker<T> {
    fn default() -> Self {
        Self {
            watermark: None,
            baseline: None,
            pending: VecDeque::new(),
            repair: None,
            has_copied: false,
        }
    }
}

impl<T: Clone> WatermarkTracker<T> {
    /// Returns the time of the checkpoint that was proven last.
    pub fn watermark(&self) -> Option<&T> {
        self.watermark.as_ref()
    }

    /// Returns the pass that this region's members must run.
    pub fn repair(&self) -> Option<&RepairPass> {
        self.repair.as_ref().map(|repair| &repair.pass)
    }

    /// Returns true once a repair has read a source that had the whole database.
    pub fn has_copied(&self) -> bool {
        self.has_copied
    }

    /// Processes a report that was requested after `time`. `partitions` is this region's partition count, and
    /// `random` becomes the ID of a new repair.
    pub fn on_report(&mut self, time: T, report: SourceReport, partitions: u32, random: u64) {
        let needs_repair = self.follow_queues(&time, &report);
        // A repair survives further gaps, or a busy source could keep it from ever finishing.
        self.repair.take_if(|repair| {
            repair.pass.partitions != partitions
                || repair.checkpoint.report.cluster != report.cluster
                || !report.unavailable.is_subset(&repair.pass.unavailable)
        });
        if needs_repair && self.repair.is_none() && !report.has_pending_hints {
            self.repair = Some(RunningRepair {
                pass: RepairPass {
                    id: random,
                    partitions,
                    unavailable: report.unavailable.clone(),
                },
                checkpoint: Checkpoint { time, report },
                remaining: (0..partitions).map(PartitionId).collect(),
            });
        }
    }

    /// Proves the checkpoints whose writes the queues have confirmed. Returns true if the queues cannot
    /// deliver all writes.
    fn follow_queues(&mut self, time: &T, report: &SourceReport) -> bool {
        self.baseline.take_if(|baseline| !report.continues(baseline));
        let Some(baseline) = &self.baseline else {
            self.pending.clear();
            return true;
        };
        self.pending.truncate(CHECKPOINTS_MAX - 1);
        self.pending.push_back(Checkpoint {
            time: time.clone(),
            report: report.clone(),
        });
        let is_delivered =
            |(member, queue): (&String, &QueueProgress)| report.has_delivered(baseline, member, queue.issued);
        let is_proven = |checkpoint: &mut Checkpoint<T>| checkpoint.report.queues.iter().all(is_delivered);
        while let Some(checkpoint) = self.pending.pop_front_if(is_proven) {
            self.watermark = Some(checkpoint.time);
        }
        let mut queues = report.queues.iter();
        queues.any(|(member, queue)| queue.is_stalled && !is_delivered((member, queue)))
    }

    /// Records that a member has finished `partitions` for the repair with this `id`.
    pub fn on_repaired(&mut self, id: u64, partitions: &PartitionSet) {
        let finished = self.repair.take_if(|repair| {
            let is_finished =
                |partition: &PartitionId| repair.pass.id == id && partitions.contains(*partition);
            repair.remaining.retain(|partition| !is_finished(partition));
            repair.remaining.is_empty()
        });
        if let Some(RunningRepair { checkpoint, .. }) = finished {
            self.has_copied |= checkpoint.report.is_complete;
            self.pending.clear();
            (self.watermark, self.baseline) = (Some(checkpoint.time), Some(checkpoint.report));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            queues: [("a".to_owned(), queue)].into(),
            unavailable: BTreeSet::new(),
            has_pending_hints: false,
        }
    }

    fn with_queue(mut report: SourceReport, change: fn(&mut QueueProgress)) -> SourceReport {
        report.queues.values_mut().for_each(change);
        report
    }

    /// Processes a report, with the time as the ID of a new repair. Returns the watermark and that ID.
    fn step(tracker: &mut Tracker, time: u64, report: SourceReport) -> (Option<u64>, Option<u64>) {
        tracker.on_report(time, report, 2, time);
        (tracker.watermark().copied(), tracker.repair().map(|pass| pass.id))
    }

    fn repaired() -> Tracker {
        let mut tracker = Tracker::default();
        step(&mut tracker, 1, report(0, 0));
        tracker.on_repaired(1, &PartitionSet::all(2));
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
        assert_eq!((tracker.watermark(), tracker.has_copied()), (Some(&1), true));
    }

    #[test]
    fn checkpoint_is_proven_when_its_writes_are_confirmed() {
        let mut tracker = repaired();
        for (time, issued, confirmed, watermark) in [(2, 0, 0, 2), (3, 5, 4, 2), (4, 9, 5, 3), (5, 9, 9, 5)] {
            assert_eq!(
                step(&mut tracker, time, report(issued, confirmed)),
                (Some(watermark), None)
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
                unavailable: ["b".to_owned()].into(),
                ..report(0, 0)
            },
        ];
        for gap in gaps {
            let mut tracker = repaired();
            assert_eq!(step(&mut tracker, 2, gap.clone()), (Some(1), Some(2)), "{gap:?}");
            assert_eq!(step(&mut tracker, 3, gap.clone()), (Some(1), Some(2)), "{gap:?}");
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
