//! Mutation tests, run by `scripts/mutants`. Each mutant listed here has a scripted plan that must detect it,
//! and the findings that count as a detection.
//!
//! A plan fixes the settings and the faults. Its seed varies the timing and the clients' random choices. A test
//! runs the variations in order until one detects the mutant. That variation must then pass without the mutant.
#![allow(clippy::panic, clippy::unwrap_used, reason = "tests")]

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

/// The number of variations of a plan after which its mutant counts as undetected.
const VARIATIONS_MAX: u64 = 64;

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

fn assert_detected(mutant: &str, job_for: fn(u64) -> Job, expected: &[&str]) {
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
    let (seed, finding) = (1..=VARIATIONS_MAX)
        .find_map(|seed| Some((seed, run_and_find(seed, mutant)?)))
        .unwrap_or_else(|| panic!("none of {VARIATIONS_MAX} variations of the plan detects {mutant}"));
    assert_eq!(
        run_and_find(seed, "none"),
        None,
        "seed {seed} fails without the mutant, too"
    );
    println!("DETECTED {mutant}: seed {seed}, {finding}");
}

macro_rules! mutants {
    ($($mutant:ident: $plans:ident::$job_for:ident, $expected:expr;)*) => {
        #[allow(non_snake_case, reason = "named after the mutants")]
        mod detects {
            $(#[test]
            fn $mutant() {
                super::assert_detected(stringify!($mutant), super::$plans::$job_for, &$expected);
            })*
        }
    };
}

mutants! {
    MergedContextReply: classic::crashes, ["I4"];
    AckBeforeSync: classic::crashes, ["I6", "I1"];
    HintCountedTwice: classic::sloppy_quorum, ["I6", "I1"];
    ForgetHintsOnRestart: classic::hints_are_only_copy, ["I1", "I9"];
    HintDeletedEarly: classic::crashes, ["I9", "I1"];
    OneWayExchange: classic::no_hints, ["I13"];
    SameIncarnationAfterLoss: classic::wiped_disk, ["I3", "I1", "I15"];
    EmptiedCountsInReads: classic::wiped_disk, ["I15"];
    GcByTimeOnly: classic::hint_holder_down, ["I7", "I5"];
    GcSkipsUnreachableMembers: classic::hint_holder_down, ["I7", "I5"];
    ReadErrorIsAbsent: classic::disk_errors, ["I15", "I1"];
    ForgetOpIds: classic::retries, ["I5"];
    IgnoreFailedSync: classic::disk_errors, ["I6", "I1"];
    OverwriteInsteadOfMerge: classic::no_hints, ["I1", "I15"];
    EmptyFallbackIsPrimary: classic::majority_down, ["I15"];
    UncleanStopKeepsIncarnation: classic::unsynced_dots_lost, ["I3"];
    PlainCounters: classic::unsynced_dots_lost, ["I3"];
    IgnoreSeenInMerge: classic::crashes, ["I5", "I4"];
    AddressIsIdentity: classic::reused_addresses, ["I2", "I6", "I15"];
    RemovedMemberAdmitted: classic::dead_member_returns, ["I7", "I19"];
    KnownWithOldWritesInFlight: classic::slow_writes, ["I15", "I1"];
    SyncsBeforeAllAreKnown: classic::delayed_proposal, ["I15", "I1"];
    SuspectsAreSources: classic::wiped_handoff_source, ["I15", "I1"];
    BaseLeftTooEarly: classic::gossip_held_mid_transition, ["I15", "I1"];
    SupersededRingDropped: classic::superseded_proposal, ["I15", "I1"];
    StrayErasedEarly: classic::owner_missed_writes, ["I9", "I1"];
    RecoveryEndsEarly: classic::disk_loss_during_write, ["I15"];
    ProposesWhileReading: classic::proposal_during_last_step, ["I15", "I18"];
    SuspectPeerConfirms: classic::rollback_with_wiped_peer, ["I15"];

    EmptiedStoreAgesAtStop: regressions::wiped_and_stopped, ["I15", "I1", "store quarantined"];
    UnconfirmedStoreKeepsNoHints: regressions::rollback_while_isolated, ["I1"];
    RestartDropsHistory: regressions::rollback_and_restart, ["I15", "I13"];
    LaterGenerationHidesLoss: regressions::rollback_and_restart, ["I15", "I13"];
    SlowClockHidesItsWrite: regressions::last_write_wins, ["I17"];
    ProbeOmitsFormats: regressions::cloned_volumes, ["I15", "I1", "store was suspect"];
    TreeKeepsDamagedRecord: regressions::corrupt_record, ["I13"];
    RestartHidesEmptiedDisk: plans::wiped_and_killed, ["I15"];
    RingKeptBeforeSuspicion: plans::wiped_and_killed_soon, ["I15"];
    LargerIdHidesLoss: regressions::two_wiped_disks, ["I15"];
    RivalIncarnationForgotten: regressions::two_wiped_disks, ["I15"];
    RingComesWithoutRivals: regressions::two_wiped_disks, ["I15"];
    EmptiedPeerConfirms: regressions::wiped_and_rolled_back_pair, ["I15"];
    ShortIncarnationEvictsOlder: regressions::rollback_with_two_incarnations, ["I13", "I15"];
    EmptyStoreComparesOldIncarnation: regressions::leaves_and_returns, ["I10", "I13"];
    RefetchWaitsForDead: regressions::corruption_with_dead_member, ["I13", "I10"];
    SupersededRingNotPulled: regressions::death_during_transition, ["I1"];
    RetainedRingsDropped: regressions::successor_dies, ["I1"];

    OlderStoresQuarantined: plans::all_disks_rolled_back, ["manual intervention needed", "I1"];
    StalledRecoveryNotReported: plans::second_disk_lost, ["I13"];
    LeaverKeepsItsStore: plans::scaled_down_and_up, ["store quarantined"];
    FormerReplicasForgotten: plans::replicas_change, ["I15"];
    FirstPeerDecides: plans::two_disks_rolled_back, ["I13"];
    ResurrectedKeysNotReported: plans::rollbacks_far_apart, ["resurrected keys not reported"];
    StampsStayAhead: plans::clock_corrected, ["writes keep failing"];
    DeletesNeedFreeSpace: plans::disks_fill, ["deletes blocked"];
    StatusIgnoresPeers: plans::status_after_two_disk_losses, ["I20"];
    BackupWaitsForSuspects: plans::backup_during_rebuild, ["slow backup"];
    BackupIgnoresBaseRing: plans::backup_during_transition, ["I21"];
    RestoreCannotEnd: plans::restore_cancelled, ["I22"];
    CancelledRestoreStays: plans::restore_replaced, ["I22"];
    OlderReleaseStarts: plans::two_releases, ["I23"];
    ForwardedToLeavers: plans::scaled_down_under_load, ["partial writes"];
    LeaverSkipsAnnouncement: plans::scaled_down_under_load, ["partial writes"];
    UpgradeSkipsMemberCheck: plans::two_releases, ["I23"];

    ReadCountsFallbackEarly: plans::rolling_outage, ["I15"];
    WriteCountsFallbackEarly: plans::rolling_outage, ["I24"];
    PrimaryNotRechecked: plans::rolling_outage, ["I24"];
    ListingReadsOneReplica: plans::observed_outages, ["I25"];
    ListingCountsSuspect: plans::observed_rebuild, ["I25", "I26"];
    WatchIgnoresGaps: plans::watched_journal_gap, ["I26"];
    WatchShowsLastRead: plans::watched_lagging_replicas, ["I26"];

    NoFencing: conditional_plans::competing_coordinators, ["I27"];
    PromiseNotPersisted: conditional_plans::power_loss_after_deletes, ["I27", "I28"];
    NoWriteBack: conditional_plans::proposals_on_a_minority, ["I27", "I29"];
    RecoveringStoreVotes: conditional_plans::voter_wiped, ["I27"];
    MajorityOfOneRing: conditional_plans::all_voters_replaced, ["I27"];
    PromisesNotInherited: conditional_plans::voters_replaced_after_deletes, ["I28"];
    FailedBallotReused: conditional_plans::proposals_on_a_minority, ["I27", "I29"];
    WaitsForRecoveringVoter: conditional_plans::required_voter_wiped, ["I30"];
    HeadReceiptsExpireEarly: conditional_plans::late_repetitions, ["I34"];

    HintsWaitForDeadOwner: combinations::hint_holder_leaves_with_dead_owner, ["I10", "I13"];
    WatchKeepsLostWrite: combinations::watched_write_is_lost, ["I26"];

    GcIgnoresRegions: region_plans::deletes_during_cut, ["I7"];
    MarksAgeWithTheirRecord: region_plans::old_tombstones_on_slow_link, ["I13", "I32"];
    StalePullMerged: region_plans::response_delayed_past_gc, ["I7"];
    OwnHandshakeMeansCurrent: region_plans::puts_over_slow_link, ["I40"];
    OneReplicaStoresPull: region_plans::pulls_without_write_quorum, ["I40"];
}
