//! Mutation tests, run by `scripts/mutants`. The simulator must detect each mutant listed here, and pass on
//! the same seed without it.
//!
//! The number after each mutant is the seed that last detected it. A seed reproduces a run only on identical
//! code, so the following seeds are tried too.
#![allow(clippy::unwrap_used, reason = "tests")]

#[allow(dead_code, reason = "shared with the other runs")]
#[path = "../cluster/combinations.rs"]
mod combinations;
#[path = "../cluster/conditional_plans.rs"]
mod conditional_plans;
#[allow(dead_code, reason = "shared with the other runs")]
#[path = "../cluster/plans.rs"]
mod plans;
#[allow(dead_code, reason = "shared with the other runs")]
#[path = "../cluster/region_plans.rs"]
mod region_plans;
#[allow(dead_code, reason = "shared with the other runs")]
#[path = "../cluster/support.rs"]
mod support;

mod classic;
mod regressions;

use dynamo_sim::{Job, Report};
use support::sim_command;

const SEEDS_MAX: u64 = 12;

/// Returns a run's failures: violated invariants, and the additional conditions that scripted runs check.
fn findings(report: &Report) -> Vec<&str> {
    let violated = report
        .violations
        .iter()
        .map(|violation| violation.invariant.as_str());
    let stats = report.stats;
    let others = [
        ("manual intervention needed", stats.accepted_losses > 0),
        ("store quarantined", stats.quarantined > 0),
        ("store was suspect", stats.recovered > 0),
        ("resurrected keys not reported", stats.resurrected_keys == 0),
        ("partial writes", plans::has_partial_writes(report)),
        ("slow backup", plans::is_backup_slow(report)),
        ("deletes blocked", plans::are_deletes_blocked(report)),
        ("writes keep failing", plans::has_late_failures(report)),
    ];
    violated
        .chain(
            others
                .into_iter()
                .filter_map(|(name, applies)| applies.then_some(name)),
        )
        .collect()
}

fn assert_detected(mutant: &str, job_for: fn(u64) -> Job, first_seed: u64, expected: &[&str]) {
    let run_and_find = |seed: u64, mutant: &str| {
        let mut command = sim_command();
        command.env("DYNAMO_MUTANT", mutant);
        let report = job_for(seed).run(command).unwrap();
        println!("seed {seed} with {mutant}: {:?}", report.violations.first());
        findings(&report)
            .into_iter()
            .find(|finding| expected.contains(finding))
            .map(str::to_owned)
    };
    let (seed, finding) = (first_seed..first_seed + SEEDS_MAX)
        .find_map(|seed| Some((seed, run_and_find(seed, mutant)?)))
        .unwrap();
    println!("DETECTED {mutant}: seed {seed}, {finding}");
    assert_eq!(
        run_and_find(seed, "none"),
        None,
        "seed {seed} fails without the mutant, too"
    );
}

macro_rules! mutants {
    ($($mutant:ident: $plans:ident::$job_for:ident $seed:literal, $expected:expr;)*) => {
        #[allow(non_snake_case, reason = "named after the mutants")]
        mod detects {
            $(#[test]
            fn $mutant() {
                super::assert_detected(stringify!($mutant), super::$plans::$job_for, $seed, &$expected);
            })*
        }
    };
}

mutants! {
    MergedContextReply: classic::crashes 1, ["I4"];
    AckBeforeSync: classic::crashes 1, ["I6", "I1"];
    HintCountedTwice: classic::sloppy_quorum 1, ["I6", "I1"];
    ForgetHintsOnRestart: classic::hints_are_only_copy 1, ["I1", "I9"];
    HintDeletedEarly: classic::crashes 1, ["I9", "I1"];
    OneWayExchange: classic::no_hints 1, ["I13"];
    SameIncarnationAfterLoss: classic::wiped_disk 1, ["I3", "I1", "I15"];
    EmptiedCountsInReads: classic::wiped_disk 1, ["I15"];
    GcByTimeOnly: classic::hint_holder_down 2, ["I7", "I5"];
    GcSkipsUnreachableMembers: classic::hint_holder_down 1, ["I7", "I5"];
    ReadErrorIsAbsent: classic::disk_errors 1, ["I15", "I1"];
    ForgetOpIds: classic::retries 1, ["I5"];
    IgnoreFailedSync: classic::disk_errors 1, ["I6", "I1"];
    OverwriteInsteadOfMerge: classic::no_hints 1, ["I1", "I15"];
    EmptyFallbackIsPrimary: classic::majority_down 1, ["I15"];
    UncleanStopKeepsIncarnation: classic::unsynced_dots_lost 1, ["I3"];
    PlainCounters: classic::unsynced_dots_lost 1, ["I3"];
    IgnoreSeenInMerge: classic::crashes 1, ["I5", "I4"];
    AddressIsIdentity: classic::reused_addresses 1, ["I2", "I6", "I15"];
    RemovedMemberAdmitted: classic::dead_member_returns 3, ["I7", "I19"];
    KnownWithOldWritesInFlight: classic::slow_writes 1, ["I15", "I1"];
    SyncsBeforeAllAreKnown: classic::delayed_proposal 1, ["I15", "I1"];
    SuspectsAreSources: classic::wiped_handoff_source 1, ["I15", "I1"];
    BaseLeftTooEarly: classic::gossip_held_mid_transition 2, ["I15", "I1"];
    SupersededRingDropped: classic::superseded_proposal 6, ["I15", "I1"];
    StrayErasedEarly: classic::owner_missed_writes 1, ["I9", "I1"];
    RecoveryEndsEarly: classic::disk_loss_during_write 1, ["I15"];
    ProposesWhileReading: classic::proposal_during_last_step 1, ["I15", "I18"];
    ForgottenRingNotFenced: classic::rollback_loses_proposal 6, ["I15", "I1"];
    SuspectPeerConfirms: classic::rollback_with_wiped_peer 1, ["I15"];

    EmptiedStoreAgesAtStop: regressions::wiped_and_stopped 1, ["I15", "I1", "store quarantined"];
    UnconfirmedStoreKeepsNoHints: regressions::rollback_while_isolated 1, ["I1"];
    RestartDropsHistory: regressions::rollback_and_restart 1, ["I15", "I13"];
    LaterGenerationHidesLoss: regressions::rollback_and_restart 4, ["I15", "I13"];
    SlowClockHidesItsWrite: regressions::last_write_wins 1, ["I17"];
    ProbeOmitsFormats: regressions::cloned_volumes 1, ["I15", "I1", "store was suspect"];
    TreeKeepsDamagedRecord: regressions::corrupt_record 1, ["I13"];
    RemovedMemberKeepsHints: regressions::dead_member_rejoins 1, ["I7"];
    RestartHidesEmptiedDisk: plans::wiped_and_killed 1, ["I15"];
    RingKeptBeforeSuspicion: plans::wiped_and_killed_soon 4, ["I15"];
    LargerIdHidesLoss: regressions::two_wiped_disks 3, ["I15"];
    RivalIncarnationForgotten: regressions::two_wiped_disks 6, ["I15"];
    RingComesWithoutRivals: regressions::two_wiped_disks 6, ["I15"];
    EmptiedPeerConfirms: regressions::wiped_and_rolled_back_pair 2, ["I15"];
    ShortIncarnationEvictsOlder: regressions::rollback_with_two_incarnations 1, ["I13", "I15"];
    EmptyStoreComparesOldIncarnation: regressions::leaves_and_returns 1, ["I10", "I13"];
    RefetchWaitsForDead: regressions::corruption_with_dead_member 1, ["I13", "I10"];
    SupersededRingNotPulled: regressions::death_during_transition 9, ["I1"];
    RetainedRingsDropped: regressions::successor_dies 6, ["I1"];
    ReplayWithoutRecord: plans::retries_after_power_loss 1, ["I6"];

    OlderStoresQuarantined: plans::all_disks_rolled_back 0, ["manual intervention needed", "I1"];
    StalledRecoveryNotReported: plans::second_disk_lost 0, ["I13"];
    LeaverKeepsItsStore: plans::scaled_down_and_up 1, ["store quarantined"];
    FormerReplicasForgotten: plans::replicas_change 0, ["I15"];
    FirstPeerDecides: plans::two_disks_rolled_back 2, ["I13"];
    ResurrectedKeysNotReported: plans::rollbacks_far_apart 1, ["resurrected keys not reported"];
    StampsStayAhead: plans::clock_corrected 1, ["writes keep failing"];
    DeletesNeedFreeSpace: plans::disks_fill 1, ["deletes blocked"];
    StatusIgnoresPeers: plans::status_after_two_disk_losses 1, ["I20"];
    BackupWaitsForSuspects: plans::backup_during_rebuild 1, ["slow backup"];
    BackupIgnoresBaseRing: plans::backup_during_transition 7, ["I21"];
    EmptiedCannotRejoin: plans::restore_fails 1, ["manual intervention needed", "I22"];
    RestoreCannotEnd: plans::restore_cancelled 1, ["I13"];
    CancelledRestoreStays: plans::restore_replaced 1, ["I22"];
    OlderReleaseStarts: plans::two_releases 1, ["I23"];
    ForwardedToLeavers: plans::scaled_down_under_load 1, ["partial writes"];
    LeaverSkipsAnnouncement: plans::scaled_down_under_load 16, ["partial writes"];
    UpgradeSkipsMemberCheck: plans::two_releases 1, ["I23"];

    ReadCountsFallbackEarly: plans::rolling_outage 0, ["I15"];
    WriteCountsFallbackEarly: plans::rolling_outage 0, ["I24"];
    PrimaryNotRechecked: plans::rolling_outage 0, ["I24"];
    ListingReadsOneReplica: plans::observed_outages 0, ["I25"];
    ListingCountsSuspect: plans::observed_rebuild 1, ["I25", "I26"];
    WatchIgnoresGaps: plans::watched_journal_gap 14, ["I26"];
    WatchShowsLastRead: plans::watched_lagging_replicas 0, ["I26"];

    NoFencing: conditional_plans::competing_coordinators 1, ["I27"];
    PromiseNotPersisted: conditional_plans::power_loss_after_deletes 1, ["I27", "I28"];
    NoWriteBack: conditional_plans::proposals_on_a_minority 1, ["I27", "I29"];
    RecoveringStoreVotes: conditional_plans::voter_wiped 1, ["I27"];
    MajorityOfOneRing: conditional_plans::all_voters_replaced 1, ["I27"];
    PromisesNotInherited: conditional_plans::voters_replaced_after_deletes 1, ["I28"];
    FailedBallotReused: conditional_plans::proposals_on_a_minority 1, ["I27", "I29"];

    RestoredHeadWins: combinations::random 5, ["I27", "I28", "I29", "I33"];
    RestoreKeepsRounds: combinations::random 5, ["I27", "I28"];
    OwnClockTrusted: combinations::random 1, ["I33"];
    UpdateCopiesProposal: combinations::random 13, ["I34"];
    NoOpLeavesNoReceipt: combinations::random 5, ["I33"];
    WildcardNeedsVersion: combinations::random 1, ["I34", "I36"];
    HeadReceiptsNeverExpire: combinations::random 26, ["I37"];
    HintsWaitForDeadOwner: combinations::hint_holder_leaves_with_dead_owner 1, ["I10", "I13"];
    WatchKeepsLostWrite: combinations::watched_write_is_lost 1, ["I26"];

    GcIgnoresRegions: region_plans::deletes_during_cut 1, ["I7"];
    MarksAgeWithTheirRecord: region_plans::old_tombstones_on_slow_link 1, ["I13", "I32"];
    StalePullMerged: region_plans::response_delayed_past_gc 1, ["I7"];
    WatermarkIgnoresGaps: combinations::random_with_regions 7, ["I31", "I40"];
    OwnHandshakeMeansCurrent: combinations::random_with_regions 1, ["I40"];
    RepairReadsOnePrimary: combinations::random_with_regions 131, ["I40"];
    OneNodeProvesRollback: combinations::random_with_regions 8, ["I41"];
    OneReplicaStoresPull: combinations::random_with_regions 2, ["I40"];
    RegionKeepsIncarnation: combinations::random_with_region_changes 9, ["I3"];
    MostEditedPolicyWins: combinations::random_with_region_changes 18, ["I42"];
    NewcomerNeedsItsSponsor: combinations::random_with_region_changes 4, ["I31"];
    ReplacedSponsorSplitsRegions: combinations::random_with_region_changes 4, ["I31"];
}
