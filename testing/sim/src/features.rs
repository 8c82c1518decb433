//! Swarm testing: each seed enables a random subset of all features and faults, so that all combinations occur.

use std::{cmp::Reverse, collections::BTreeSet};

use clap::ValueEnum;
use dynamo_core::retry::RETRY_WINDOW_MS;

use crate::Knobs;
use crate::nemesis::FaultClass;
use crate::rng::Rng;

/// A part of the product, or a group of faults, that a run can exercise.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub enum Feature {
    /// Buckets with `lww` and CRDT values, written unconditionally.
    OtherBuckets,
    /// Keys that are written only conditionally.
    Conditional,
    /// Keys of all kinds of bucket with conditional and unconditional HTTP writes, deletes and late retries.
    Mixed,
    /// TTLs that outlast the run, and therefore must hide nothing. Implies `mixed`.
    LongTtls,
    /// Sets that are replicated as patches. Implies `mixed`.
    LargeSets,
    /// A grace period that is longer than the retry window, as in production, and writes that are repeated late
    /// in the window and after it. Implies `mixed`.
    ExpiredReceipts,
    /// Network cuts during the proposals of conditional writes. Implies `mixed`.
    AimedFaults,
    /// Mixed keys with TTLs that end during the run, which clients also acquire as leases. Implies `mixed`.
    Leases,
    /// Hedged puts, overwrites and conditional writes, whose attempts can be delayed.
    Hedging,
    /// Listings and watches.
    Observers,
    /// Members join and leave.
    Churn,
    /// Members are declared dead. Implies `churn`.
    DeadMembers,
    /// Two to five linked regions.
    Regions,
    /// Regions are lost and replaced, or restored from snapshots. Implies `regions`.
    LostRegions,
    /// Regions change one bucket's policy concurrently, and their partition counts. Implies `regions`.
    RegionSettings,
    /// Backups, and changes of a conflict rule.
    Maintenance,
    /// An unfinished upgrade, with nodes of the previous and the next release.
    Upgrade,
    /// Changes of the buckets' N.
    ReplicaChanges,
    /// A restore into a new cluster, where the histories continue.
    Restore,
    /// Restores of single buckets into the running cluster. Implies `mixed`.
    BucketRestore,
    /// Steps of wall clocks.
    WrongClocks,
    /// Wiped disks.
    DiskLoss,
    /// Several shards of the storage writer.
    WriterShards,
    /// Rare behaviour of the host, and throttled background work.
    RarePaths,
    /// Request rate limits and storage quotas that delay and reject requests.
    Limits,
    /// Buckets whose TTL has been removed, so that writes mark the expiries that they set.
    RemovedTtls,
}

/// The pairs of features that the simulator does not run together.
const EXCLUSIVE_PAIRS: [(Feature, Feature); 4] = [
    (Feature::Upgrade, Feature::RemovedTtls),
    (Feature::Regions, Feature::Upgrade),
    (Feature::LostRegions, Feature::Upgrade),
    (Feature::RegionSettings, Feature::Upgrade),
];
/// The number of seeds from which [`covering_seeds`] selects.
const CANDIDATE_SEEDS: u64 = 2000;

impl Feature {
    /// Returns the per-mille share of the seeds that enable the feature. Slow features are rarer.
    fn per_mille(self) -> u64 {
        match self {
            // The last two apply only to seeds with regions.
            Self::Observers | Self::OtherBuckets | Self::LostRegions | Self::RegionSettings => 600,
            Self::Conditional | Self::WriterShards | Self::LongTtls => 400,
            Self::Hedging
            | Self::Mixed
            | Self::Leases
            | Self::Maintenance
            | Self::RarePaths
            | Self::WrongClocks => 300,
            Self::RemovedTtls
            | Self::AimedFaults
            | Self::Churn
            | Self::Restore
            | Self::Upgrade
            | Self::DiskLoss => 200,
            Self::BucketRestore
            | Self::DeadMembers
            | Self::Regions
            | Self::ReplicaChanges
            | Self::LargeSets
            | Self::Limits => 120,
            Self::ExpiredReceipts => 50,
        }
    }

    fn is_enabled(self, knobs: &Knobs) -> bool {
        match self {
            Self::OtherBuckets => knobs.other_keys > 0,
            Self::Conditional => knobs.conditional_keys > 0,
            Self::Mixed => knobs.mixed_keys > 0,
            Self::LongTtls => knobs.long_ttls,
            Self::LargeSets => knobs.large_sets,
            Self::ExpiredReceipts => knobs.outlasts_receipts,
            Self::AimedFaults => knobs.aims_faults,
            Self::Hedging => knobs.hedges,
            Self::Leases => knobs.leases,
            Self::Observers => knobs.observers,
            Self::Churn => knobs.ring_changes > 0,
            Self::DeadMembers => knobs.dead > 0,
            Self::Regions => knobs.regions.is_some(),
            Self::LostRegions => knobs.regions.is_some_and(|regions| regions.loses_regions),
            Self::RegionSettings => knobs.regions.is_some_and(|regions| regions.changes_settings),
            Self::BucketRestore => knobs.restores_buckets,
            Self::Maintenance => knobs.maintenance,
            Self::Upgrade => knobs.upgrade,
            Self::ReplicaChanges => knobs.changes_replicas,
            Self::Restore => knobs.restore_after_ms.is_some(),
            Self::WrongClocks => knobs.classes.contains(&FaultClass::ClockStep),
            Self::DiskLoss => knobs.classes.contains(&FaultClass::WipeDisk),
            Self::WriterShards => knobs.writer_shards > 1,
            Self::RarePaths => knobs.rare_paths,
            Self::Limits => knobs.limits_buckets,
            Self::RemovedTtls => knobs.removed_ttls,
        }
    }
}

impl Knobs {
    /// Derives all parameters from a seed.
    pub fn from_seed(seed: u64) -> Self {
        Self::with_features(seed, &[])
    }

    /// Like [`from_seed`](Self::from_seed), but enables the `forced` features in every seed.
    pub fn with_features(seed: u64, forced: &[Feature]) -> Self {
        let has = |feature: Feature| {
            forced.contains(&feature)
                || Rng::new(seed, &format!("{feature:?}")).per_mille(feature.per_mille())
        };
        let mut rng = Rng::new(seed, "features");
        let mut knobs = Self::basic(seed);
        if has(Feature::OtherBuckets) {
            knobs = knobs.with_other_buckets();
        }
        if has(Feature::Conditional) {
            knobs = knobs.with_conditional_clients();
        }
        (knobs.long_ttls, knobs.large_sets) = (has(Feature::LongTtls), has(Feature::LargeSets));
        knobs.outlasts_receipts = has(Feature::ExpiredReceipts);
        knobs.compacts = !knobs.outlasts_receipts && Rng::new(knobs.seed, "compaction").below(5) == 0;
        knobs.aims_faults = has(Feature::AimedFaults);
        knobs.restores_buckets = has(Feature::BucketRestore);
        knobs.leases = has(Feature::Leases);
        if has(Feature::Mixed)
            || knobs.leases
            || knobs.restores_buckets
            || knobs.aims_faults
            || knobs.long_ttls
            || knobs.large_sets
            || knobs.outlasts_receipts
        {
            knobs.mixed_keys = 60;
        }
        if knobs.large_sets {
            knobs.hint_bytes_max = 1 << 20;
        }
        knobs.hedges = has(Feature::Hedging);
        knobs.reports_attempts |= knobs.hedges;
        knobs.observers = has(Feature::Observers);
        knobs.maintenance = has(Feature::Maintenance);
        knobs.upgrade = has(Feature::Upgrade);
        // Before the upgrade is finished, each request for a removal would move its time.
        knobs.removed_ttls = has(Feature::RemovedTtls) && !knobs.upgrade;
        knobs.limits_buckets = has(Feature::Limits);
        knobs.rare_paths = has(Feature::RarePaths);
        knobs.background_per_s = (knobs.rare_paths && rng.coin()).then(|| [3000, 5000][rng.index(2)]);
        if has(Feature::WriterShards) {
            knobs.writer_shards = rng.between(2, 4) as usize;
        }
        if has(Feature::DeadMembers) {
            knobs.dead = rng.between(1, 2) as usize;
            knobs.forgets_dead = Rng::new(knobs.seed, "forget").coin();
        }
        if has(Feature::Churn) || knobs.dead > 0 {
            knobs = knobs.with_churn();
        }
        if has(Feature::ReplicaChanges) && knobs.n >= 3 {
            // Majorities of N and of N - 1 replicas overlap, so the guarantees hold throughout.
            (knobs.changes_replicas, knobs.r, knobs.w) = (true, knobs.n / 2 + 1, knobs.n / 2 + 1);
        }
        let forces_regions =
            forced.contains(&Feature::LostRegions) || forced.contains(&Feature::RegionSettings);
        if (has(Feature::Regions) || forces_regions) && !forced.contains(&Feature::Upgrade) {
            knobs = knobs.with_regions();
        }
        if let Some(regions) = &mut knobs.regions {
            regions.loses_regions = has(Feature::LostRegions);
            regions.changes_settings = has(Feature::RegionSettings);
        }
        if knobs.outlasts_receipts {
            // Half of the window leaves time for fast clocks and slow requests.
            (knobs.grace_ms, knobs.repeat_ms_max) = (RETRY_WINDOW_MS + 5000, RETRY_WINDOW_MS / 2);
        }
        if has(Feature::Restore) {
            knobs.restore_after_ms = Some(rng.between(knobs.safety_ms / 3, 2 * knobs.safety_ms / 3));
        }
        if has(Feature::WrongClocks) {
            knobs.classes.push(FaultClass::ClockStep);
        }
        knobs.wrong_clock = rng.per_mille(700).then(|| rng.index(knobs.nodes));
        if has(Feature::DiskLoss) {
            knobs.classes.push(FaultClass::WipeDisk);
        }
        knobs
    }

    pub fn features(&self) -> Vec<Feature> {
        let all = Feature::value_variants().iter().copied();
        all.filter(|feature| feature.is_enabled(self)).collect()
    }
}

/// The pairs of features that a set of runs has enabled together.
#[derive(Clone, Debug, Default)]
pub struct Coverage(BTreeSet<(Feature, Feature)>);

impl Coverage {
    pub fn add(&mut self, knobs: &Knobs) {
        self.0.extend(pairs(&knobs.features()));
    }

    /// Returns the possible pairs that no run has enabled.
    pub fn missing_pairs(&self) -> Vec<(Feature, Feature)> {
        let possible = pairs(Feature::value_variants()).filter(|pair| !EXCLUSIVE_PAIRS.contains(pair));
        possible.filter(|pair| !self.0.contains(pair)).collect()
    }
}

/// Returns a few seeds that together enable every possible pair of features, as far as the first seeds do.
/// Prefers small clusters, and omits seeds with more than two regions, which cost several times as much.
pub fn covering_seeds() -> Vec<u64> {
    let candidates = (1..=CANDIDATE_SEEDS).map(Knobs::from_seed);
    let candidates: Vec<Knobs> = candidates.filter(|knobs| knobs.region_count() <= 2).collect();
    let (mut seeds, mut coverage) = (Vec::new(), Coverage::default());
    loop {
        let gain = |knobs: &&Knobs| {
            pairs(&knobs.features())
                .filter(|pair| !coverage.0.contains(pair))
                .count()
        };
        let best = candidates
            .iter()
            .max_by_key(|knobs| (gain(knobs), Reverse(knobs.nodes)));
        let Some(best) = best.filter(|best| gain(best) > 0) else {
            return seeds;
        };
        seeds.push(best.seed);
        coverage.add(best);
    }
}

fn pairs(features: &[Feature]) -> impl Iterator<Item = (Feature, Feature)> {
    let with_later = move |index: usize| {
        features[index + 1..]
            .iter()
            .map(move |later| (features[index], *later))
    };
    (0..features.len()).flat_map(with_later)
}
