//! The mutation check: each mistake that `mistakes.patch` puts into the node is noticed. `.ci/mistakes` runs it.
//!
//! The number beside a mistake is the seed that noticed it last. A seed is the same run only on the same code, so the next
//! ones are tried after it.
#![allow(clippy::unwrap_used, reason = "tests")]

#[allow(dead_code, reason = "shared with the other runs")]
#[path = "runs/plans.rs"]
mod plans;
#[allow(dead_code, reason = "the same")]
#[path = "runs/support.rs"]
mod support;

use dynamo_core::coordinator::ReadRepair;
use dynamo_sim::knobs::Mix;
use dynamo_sim::nemesis::{Fault, FaultPlan};
use dynamo_sim::{Job, Knobs, Report};
use plans::{all_put_back, emptied_and_killed, replicas_change, scaled_down_and_up, second_disk_lost};
use support::{DELETES, cluster, job, program};

const SEEDS_MAX: u64 = 12;

/// What is wrong with a run: an invariant, or what scripted runs ask for beside them.
fn findings(report: &Report) -> Vec<&str> {
    let broken = report.violations.iter().map(|one| one.invariant.as_str());
    let person = (report.stats.accepted_losses > 0).then_some("a person is needed");
    let kept = (report.stats.set_aside > 0).then_some("stores pile up");
    let suspect = (report.stats.recovered > 0).then_some("a store is suspect");
    broken.chain(person).chain(kept).chain(suspect).collect()
}

fn noticed(mistake: &str, of_seed: fn(u64) -> Job, first: u64, by: &[&str]) {
    let shows = |seed: u64, mistake: &str| {
        let mut program = program();
        program.env("DYNAMO_MISTAKE", mistake);
        let report = of_seed(seed).run(program).unwrap();
        println!("seed {seed} with {mistake}: {:?}", report.violations.first());
        findings(&report)
            .into_iter()
            .find(|finding| by.contains(finding))
            .map(str::to_owned)
    };
    let (seed, finding) = (first..first + SEEDS_MAX)
        .find_map(|seed| Some((seed, shows(seed, mistake)?)))
        .unwrap();
    println!("NOTICED {mistake}: seed {seed}, {finding}");
    assert_eq!(
        shows(seed, "none"),
        None,
        "seed {seed} fails without the mistake, too"
    );
}

macro_rules! mistakes {
    ($($mistake:ident: $of_seed:ident $seed:literal, $by:expr;)*) => {
        #[allow(non_snake_case, reason = "named as in the patch")]
        mod notices {
            $(#[test]
            fn $mistake() {
                super::noticed(stringify!($mistake), super::$of_seed, $seed, &$by);
            })*
        }

        #[test]
        fn every_mistake_of_the_patch_has_its_test() {
            for rest in include_str!("../mistakes.patch").split("::made(\"").skip(1) {
                let name = rest.split('"').next().unwrap();
                assert!([$(stringify!($mistake)),*].contains(&name), "{name} has no test");
            }
        }
    };
}

mistakes! {
    MergedContextReply: crashes 1, ["I4"];
    AckBeforeSync: crashes 1, ["I6", "I1"];
    HintCountedTwice: crashes 1, ["I6", "I1"];
    ForgetHintsOnRestart: hints_alone 1, ["I1", "I9"];
    HintDeletedEarly: crashes 1, ["I9", "I1"];
    OneWayExchange: no_hints 1, ["I13"];
    SameIncarnationAfterLoss: emptied 1, ["I3", "I1", "I15"];
    EmptiedCountsInReads: emptied 1, ["I15"];
    ReapByTimeOnly: hint_holder_away 2, ["I7", "I5"];
    ReapWithoutAskingAbsent: hint_holder_away 1, ["I7", "I5"];
    ReadErrorIsAbsent: disk_errors 1, ["I15", "I1"];
    ForgetOpIds: retries 1, ["I5"];
    IgnoreFailedSync: disk_errors 1, ["I6", "I1"];
    OverwriteInsteadOfMerge: no_hints 1, ["I1", "I15"];
    EmptyFallbackIsPrimary: most_are_away 1, ["I15"];
    UncleanStopKeepsIncarnation: names_lost 1, ["I3"];
    PlainCounters: names_lost 1, ["I3"];
    IgnoreSeenInMerge: crashes 1, ["I5", "I4"];
    AddressIsIdentity: addresses 1, ["I2", "I6", "I15"];
    GhostAdmitted: dead_comes_back 3, ["I7", "I19"];
    KnownWithOldWritesInFlight: slow_writes 1, ["I15", "I1"];
    SyncsBeforeAllAreKnown: one_hears_late 1, ["I15", "I1"];
    SuspectsAreSources: emptied_source 1, ["I15", "I1"];
    BaseLeftTooEarly: deaf_in_the_middle 2, ["I15", "I1"];
    SupersededRingDropped: change_of_mind 2, ["I15", "I1"];
    FreedErasedEarly: owner_lacks 1, ["I9", "I1"];

    // Bugs that seeds once found.
    EmptiedStoreAgesAtStop: emptied_and_stopped 1, ["I15", "I1", "stores pile up"];
    DoubtfulStoreKeepsNoHints: put_back_alone 1, ["I1"];
    RestartForgetsAge: put_back_and_restarted 1, ["I15", "I13"];
    LaterGenerationHidesLoss: put_back_and_restarted 4, ["I15", "I13"];
    SlowClockHidesItsWrite: last_write_wins 1, ["I17"];
    ProbeNamesNoFormats: copies 1, ["I1", "a store is suspect"];
    TreeKeepsDamagedRecord: damaged 1, ["I13"];
    RemovedMemberKeepsHints: dead_joins_again 1, ["I7"];
    RestartHidesEmptiedDisk: emptied_and_killed 1, ["I15"];

    // Bugs that people met.
    OlderStoresAreSetAside: all_put_back 0, ["a person is needed", "I1"];
    StuckStoresSayNothing: second_disk_lost 0, ["I13"];
    LeaverKeepsItsStore: scaled_down_and_up 1, ["stores pile up"];
    FormerReplicasForgotten: replicas_change 0, ["I15"];
}

/// Only primaries count, and nothing is made good by chance.
fn strict(seed: u64) -> Knobs {
    Knobs {
        strict: true,
        read_repair: ReadRepair::Off,
        anti_entropy: false,
        mix: Mix {
            register: 1,
            blind: 2,
            read: 4,
            ..Mix::default()
        },
        hot: 0,
        think_ms: 40,
        ..cluster(seed)
    }
}

/// One answer is enough for a read, so that what one replica lacks shows. Calls may take long.
fn one_answer(seed: u64) -> Knobs {
    Knobs {
        r: 1,
        w: 3,
        call_timeout_ms: 1500,
        timeout_ms: 3000,
        clients: 10,
        keys: 40,
        ..strict(seed)
    }
}

/// Three members and three more nodes.
fn walking(seed: u64) -> Knobs {
    Knobs {
        nodes: 6,
        outside: 3,
        safety_ms: 3500,
        think_ms: 60,
        ..one_answer(seed)
    }
}

/// In that cluster: all holders change.
const OTHERS: Fault = Fault::Members(0, 0b11_1000);

fn crashes(seed: u64) -> Job {
    let plan: FaultPlan = (0..5)
        .map(|round| (500 + 700 * round, Fault::Power(round as usize, 900)))
        .collect();
    job(
        &Knobs {
            write_ms: 10,
            think_ms: 30,
            safety_ms: 4500,
            ..cluster(seed)
        },
        &plan,
    )
}

fn hints_alone(seed: u64) -> Job {
    let knobs = Knobs {
        n: 1,
        r: 1,
        w: 1,
        mix: Mix {
            blind: 1,
            ..Mix::default()
        },
        safety_ms: 4000,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[(500, Fault::Kill(0, 3000)), (2500, Fault::PowerAll(300))],
    )
}

fn no_hints(seed: u64) -> Job {
    let knobs = Knobs {
        hint_bytes_max: 0,
        safety_ms: 4000,
        keys: 40,
        ..strict(seed)
    };
    job(&knobs, &[(500, Fault::Kill(4, 4000))])
}

fn emptied(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 3000,
            ..one_answer(seed)
        },
        &[(1500, Fault::EmptyDisk(2, 100))],
    )
}

fn retries(seed: u64) -> Job {
    let plan: FaultPlan = (0..5)
        .map(|round| (500 + 700 * round, Fault::Clog(round as usize % 3, 500)))
        .collect();
    job(
        &Knobs {
            nodes: 3,
            w: 3,
            safety_ms: 4000,
            ..strict(seed)
        },
        &plan,
    )
}

/// Names leave their coordinator, whose power fails before it has them itself.
fn names_lost(seed: u64) -> Job {
    let plan: FaultPlan = (0..6)
        .map(|round| (500 + 600 * round, Fault::Power(round as usize % 3, 100)))
        .collect();
    let mix = Mix {
        blind: 1,
        ..Mix::default()
    };
    job(
        &Knobs {
            nodes: 3,
            keys: 20,
            write_ms: 30,
            mix,
            safety_ms: 4500,
            think_ms: 10,
            ..strict(seed)
        },
        &plan,
    )
}

/// n3 stands in for n0, in its zone, and is away until all others could have reaped what its hints hold.
fn hint_holder_away(seed: u64) -> Job {
    let knobs = Knobs {
        mix: DELETES,
        keys: 30,
        hot: 0,
        think_ms: 150,
        safety_ms: 17_000,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[(2000, Fault::Kill(0, 1500)), (3400, Fault::Kill(3, 13_000))],
    )
}

fn disk_errors(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 5000,
            ..one_answer(seed)
        },
        &[
            (1000, Fault::ReadError(0, 2000)),
            (3500, Fault::FailSync(1)),
            (4500, Fault::FailSync(2)),
        ],
    )
}

fn most_are_away(seed: u64) -> Job {
    job(
        &Knobs {
            r: 1,
            w: 3,
            ..strict(seed)
        },
        &[(2000, Fault::Kill(0, 4000)), (2000, Fault::Kill(1, 4000))],
    )
}

fn addresses(seed: u64) -> Job {
    job(
        &strict(seed),
        &[(1000, Fault::Stranger(2, 5000)), (6500, Fault::Swap(0, 1, 3000))],
    )
}

/// It has greeted its peers, and does not hear their answer about the ring.
fn dead_comes_back(seed: u64) -> Job {
    let mix = Mix {
        blind: 1,
        ..Mix::default()
    };
    let knobs = Knobs {
        nodes: 6,
        outside: 1,
        mix,
        keys: 60,
        hot: 0,
        clients: 12,
        think_ms: 200,
        safety_ms: 6500,
        call_timeout_ms: 1500,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[
            (500, Fault::Bury(1, seed, 3500)),
            (3900, Fault::SlowLink(1, 200, 1200)),
            (4800 + 100 * (seed % 5), Fault::Deafen(1, 1400)),
        ],
    )
}

/// What was begun for the base ring alone arrives where it has been pulled already.
fn slow_writes(seed: u64) -> Job {
    job(
        &Knobs {
            clients: 20,
            ..walking(seed)
        },
        &[
            (900, Fault::Lag(0, 0b110, 400 + 100 * (seed % 4))),
            (1000, OTHERS),
        ],
    )
}

/// Somebody has not heard of the next ring and goes on writing to the base alone.
fn one_hears_late(seed: u64) -> Job {
    job(&walking(seed), &[(950, Fault::Deafen(1, 1200)), (1000, OTHERS)])
}

/// Somebody does not hear that all have pulled, and goes on reading from the base.
fn deaf_in_the_middle(seed: u64) -> Job {
    job(
        &walking(seed),
        &[(1000, OTHERS), (1250 + 100 * (seed % 4), Fault::Deafen(1, 1400))],
    )
}

/// The same one is asked for another ring, while others read from the one that it supersedes.
fn change_of_mind(seed: u64) -> Job {
    let mut job = deaf_in_the_middle(seed);
    job.plan.push((1350 + 100 * (seed % 4), Fault::Members(1, 0b111)));
    job
}

/// An owner has missed writes that a former holder has.
fn owner_lacks(seed: u64) -> Job {
    let knobs = Knobs {
        r: 2,
        w: 2,
        hint_bytes_max: 0,
        ..walking(seed)
    };
    job(
        &knobs,
        &[(300, Fault::Kill(2, 1500)), (2500, Fault::Members(0, 0b1111))],
    )
}

fn emptied_source(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 12_000,
            ..walking(seed)
        },
        &[
            (2000, Fault::EmptyDisk(0, 50)),
            (2100, Fault::EmptyDisk(1, 50)),
            (2600, Fault::Members(2, 0b11_1000)),
        ],
    )
}

fn emptied_and_stopped(seed: u64) -> Job {
    let plan = [
        (5000, Fault::Split(1, 1500)),
        (5000, Fault::EmptyDisk(0, 50)),
        (5400, Fault::Stop(0, 500)),
    ];
    job(
        &Knobs {
            mix: Mix {
                delete: 3,
                ..one_answer(seed).mix
            },
            ..one_answer(seed)
        },
        &plan,
    )
}

/// It takes writes alone before anybody can tell it that it is old.
fn put_back_alone(seed: u64) -> Job {
    let knobs = Knobs {
        r: 1,
        w: 1,
        mix: Mix { blind: 3, ..DELETES },
        keys: 30,
        hot: 0,
        think_ms: 150,
        safety_ms: 21_000,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[
            (14_000, Fault::OldDisk(1, 9000, 300)),
            (14_000, Fault::Split(0b10, 6000)),
        ],
    )
}

/// It is started twice before anybody can tell it that it is old.
fn put_back_and_restarted(seed: u64) -> Job {
    let mut plan = vec![
        (14_000, Fault::OldDisk(1, 9000, 100)),
        (14_000, Fault::Split(0b10, 1500)),
        (14_500, Fault::Kill(1, 100)),
    ];
    if seed.is_multiple_of(2) {
        plan.push((7000, Fault::Kill(1, 100)));
    }
    job(
        &Knobs {
            safety_ms: 18_000,
            think_ms: 150,
            ..one_answer(seed)
        },
        &plan,
    )
}

fn last_write_wins(seed: u64) -> Job {
    let mut plan: FaultPlan = vec![(500, Fault::ClockStep(0, -2000))];
    plan.extend((1..14).map(|round| (600 * round, Fault::Clog(round as usize % 3, 450))));
    job(
        &Knobs {
            nodes: 3,
            clients: 1,
            other_keys: 1,
            other_clients: 8,
            think_ms: 40,
            ..cluster(seed)
        },
        &plan,
    )
}

fn copies(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 8000,
            ..cluster(seed)
        },
        &[(3000, Fault::Copies(0b1_1111, true, 5000))],
    )
}

fn damaged(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 3000,
            ..cluster(seed)
        },
        &[(2000, Fault::Corrupt(2, seed))],
    )
}

/// n3 dies with hints for n0, comes back when what they hold has been deleted and reaped, and is made a member again.
fn dead_joins_again(seed: u64) -> Job {
    let knobs = Knobs {
        mix: DELETES,
        keys: 30,
        hot: 0,
        think_ms: 150,
        safety_ms: 20_000,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[
            (2000, Fault::Kill(0, 1500)),
            (3400, Fault::Bury(3, seed, 12_000)),
            (18_000, Fault::Members(0, 0b1_1111)),
        ],
    )
}
