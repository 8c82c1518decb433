//! Runs the events that void the proof of a replication watermark (I40). All keys are written in `eu`.

use dynamo_history::case_count;
use dynamo_sim::Knobs;
use dynamo_sim::nemesis::Fault;
use dynamo_sim::regions::RegionKnobs;
use dynamo_sim::rng::Rng;

use super::region_plans::{EU, KEYS, US, two_regions};
use super::support::{job, sim_command};

/// Long enough for a link whose watermark stops early to be reported as lagging.
const SAFETY_MS: u64 = 16_000;
const PUT_ALL: Fault = Fault::PutKeys(EU, 1000, KEYS);

/// Returns settings with `count` regions of `members` nodes, and overlapping quorums.
fn regions(seed: u64, count: usize, members: usize, w: u32) -> Knobs {
    Knobs {
        regions: Some(RegionKnobs {
            count,
            checks_pulled_writes: true,
            ..RegionKnobs::default()
        }),
        nodes: count * members,
        r: 4 - w,
        w,
        ..two_regions(seed, SAFETY_MS)
    }
}

/// Runs a plan, and asserts that no invariant is violated. Returns the worst link state in `us` just before
/// the faults end.
fn run(knobs: &Knobs, plan: &[(u64, Fault)]) -> String {
    let mut job = job(knobs, plan);
    job.plan.push((SAFETY_MS - 500, Fault::LinkStatus(US)));
    let report = job.run(sim_command()).unwrap();
    assert_eq!(report.violations, [], "seed {}, {plan:?}", knobs.seed);
    assert!(report.stats.acked > 0, "{:?}", report.stats);
    report.regions.unwrap().link_states.remove(0).1
}

#[test]
fn watermark_stops_when_the_receiver_loses_two_disks() {
    let plan = [
        (0, PUT_ALL),
        (2000, Fault::LoseDisk(4, 300)),
        (2000, Fault::LoseDisk(5, 300)),
    ];
    assert_eq!(run(&regions(1, 2, 3, 2), &plan), "CatchingUp");
}

#[test]
fn raised_w_does_not_move_the_watermark_past_writes_on_a_stopped_node() {
    let plan = [
        (0, Fault::CutRegions(3000)),
        (0, Fault::Kill(0, 2500)),
        (0, Fault::Kill(1, 2500)),
        (500, PUT_ALL),
        (2400, Fault::Kill(2, SAFETY_MS)),
        (7000, Fault::RaiseW(0, 2)),
    ];
    assert_ne!(run(&regions(1, 2, 3, 1), &plan), "Linked");
}

#[test]
fn watermark_stops_when_one_holder_is_dead_and_the_other_is_down() {
    let mut plan: Vec<_> = (0..3).map(|node| (0, Fault::Kill(node, 2500))).collect();
    plan.extend([
        (0, Fault::CutRegions(3000)),
        (500, PUT_ALL),
        (2400, Fault::Kill(3, SAFETY_MS)),
        (2400, Fault::DeclareDead(4, 1, SAFETY_MS)),
    ]);
    assert_ne!(run(&regions(1, 2, 5, 2), &plan), "Linked");
}

#[test]
fn watermark_of_a_survivor_covers_the_writes_of_a_silent_region() {
    let plan = [
        (0, Fault::CutRegionPair(EU, SAFETY_MS)),
        (1000, PUT_ALL),
        (2000, Fault::ClogRegion(EU, 3000)),
    ];
    assert_eq!(run(&regions(1, 3, 3, 2), &plan), "RegionUnreachable");
}

#[test]
fn watermark_holds_for_random_combinations_of_these_events() {
    for seed in 1..=case_count(40, 2) {
        let mut rng = Rng::new(seed, "watermark faults");
        let knobs = regions(seed, 3, 4, rng.between(1, 2) as u32);
        let faults = [
            Fault::CutRegionPair(EU, rng.between(500, 8000)),
            Fault::ClogRegion(EU, rng.between(500, 3000)),
            Fault::Kill(rng.index(3), rng.between(500, 8000)),
            Fault::RaiseW(rng.index(3), knobs.w + 1),
            Fault::DeclareDead(3, rng.bits(), SAFETY_MS),
            Fault::LoseDisk(5, 300),
            Fault::LoseDisk(6, 300),
            Fault::LoseDisk(7, 300),
        ];
        let mut plan = vec![(0, Fault::PutKeys(EU, 5, KEYS))];
        for fault in faults {
            if rng.per_mille(700) {
                plan.push((rng.between(500, 8000), fault));
            }
        }
        run(&knobs, &plan);
    }
}
