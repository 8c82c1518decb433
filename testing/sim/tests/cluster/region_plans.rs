//! Fault plans for regions. Unless stated otherwise, a plan has two regions, puts all keys in `eu` and later
//! deletes them.

use dynamo_sim::nemesis::Fault;
use dynamo_sim::regions::RegionKnobs;
use dynamo_sim::{Job, Knobs, RegionIx};

use super::support::{cluster, job};

pub(crate) const EU: RegionIx = 0;
pub(crate) const US: RegionIx = 1;
pub(crate) const KEYS: usize = 40;
/// Stands for the 24 hours for which a removed region blocks tombstone garbage collection.
const REMOVAL_MS: u64 = 10_000;
const PUT_ALL: (u64, Fault) = (0, Fault::PutKeys(EU, 1000, KEYS));

/// Returns settings with three nodes in each region, and only scripted clients.
pub(crate) fn two_regions(seed: u64, safety_ms: u64) -> Knobs {
    Knobs {
        regions: Some(RegionKnobs {
            removal_ms: REMOVAL_MS,
            ..RegionKnobs::default()
        }),
        nodes: 6,
        clients: 0,
        keys: KEYS,
        grace_ms: 3000,
        safety_ms,
        ..cluster(seed)
    }
}

/// The link is cut at 1 s for more than three grace periods, and the keys are deleted in the meantime.
pub(crate) fn deletes_during_cut(seed: u64) -> Job {
    let plan = [
        PUT_ALL,
        (1000, Fault::CutRegions(11_000)),
        (1100, Fault::DeleteKeys(EU, EU)),
    ];
    job(&two_regions(seed, 12_000), &plan)
}

/// Like [`deletes_during_cut`], but the tombstones wait for more than five grace periods, and each step of a
/// garbage collection round takes as long as the pause between two passes over the marks.
pub(crate) fn old_tombstones_on_slow_link(seed: u64) -> Job {
    let plan = [
        PUT_ALL,
        (1000, Fault::DeleteKeys(EU, EU)),
        (5000, Fault::CutRegions(75_000)),
    ];
    let mut knobs = two_regions(seed, 81_000);
    knobs.grace_ms = 15_000;
    knobs.regions = knobs.regions.map(|regions| RegionKnobs {
        latency_ms: 500,
        ..regions
    });
    job(&knobs, &plan)
}

/// A node in `us` pulls some values, but the response arrives only after 9 s, just before the call times out.
/// By then the keys have been deleted and garbage collected over the other nodes' connections.
pub(crate) fn response_delayed_past_gc(seed: u64) -> Job {
    let plan = [
        (0, Fault::DelayResponses(3 + seed as usize % 3, 9000)),
        (10, PUT_ALL.1),
        (300, Fault::DeleteKeys(EU, US)),
    ];
    job(&two_regions(seed, 10_000), &plan)
}

/// At 1 s, `us` is removed from the list of `eu` for `unlisted_ms`. The keys are then deleted in `deleting`.
fn unlisted(seed: u64, unlisted_ms: u64, deleting: RegionIx) -> Job {
    let end_ms = unlisted_ms + 5000;
    let plan = [
        PUT_ALL,
        (1000, Fault::Unlist(EU, unlisted_ms)),
        (2500, Fault::DeleteKeys(deleting, deleting)),
        (4000, Fault::LinkStatus(US)),
        (end_ms - 100, Fault::LinkStatus(EU)),
        (end_ms - 100, Fault::LinkStatus(US)),
    ];
    job(&two_regions(seed, end_ms), &plan)
}

pub(crate) fn listed_again_in_time(seed: u64, deleting: RegionIx) -> Job {
    unlisted(seed, REMOVAL_MS - 2000, deleting)
}

pub(crate) fn listed_again_too_late(seed: u64) -> Job {
    unlisted(seed, REMOVAL_MS + 6000, EU)
}

/// At 10 s, when the deleted keys have been garbage collected, all volumes of `region` are rolled back to
/// before the deletion. The link is cut for `cut_ms` from then on. The run continues until the rolled-back
/// region has run for longer than the time that it lost.
pub(crate) fn region_rolled_back(seed: u64, region: RegionIx, cut_ms: u64) -> Job {
    let plan = [
        PUT_ALL,
        (2500, Fault::DeleteKeys(EU, EU)),
        (10_000, Fault::CutRegions(cut_ms)),
        (10_000, Fault::RollBackRegion(region, 7900, 100)),
        (33_900, Fault::LinkStatus(EU)),
        (33_900, Fault::LinkStatus(US)),
    ];
    job(&two_regions(seed, 34_000), &plan)
}

/// Returns settings with `count` regions of three nodes, and three random clients.
fn busy_regions(seed: u64, count: usize, safety_ms: u64) -> Knobs {
    Knobs {
        regions: Some(RegionKnobs {
            count,
            ..RegionKnobs::default()
        }),
        nodes: 3 * count,
        clients: 3,
        ..two_regions(seed, safety_ms)
    }
}

/// The responses of `us` to the handshakes of `eu` arrive only after `us` has been destroyed and replaced.
pub(crate) fn handshake_delayed_past_replacement(seed: u64) -> Job {
    let mut plan: Vec<_> = (0..3)
        .map(|node| (1000, Fault::DelayResponses(node, 9400)))
        .collect();
    plan.push((2000, Fault::ReplaceRegion(US, false)));
    plan.extend((0..10).map(|nth| (10_400 + 50 * nth, Fault::LinkStatus(EU))));
    job(&two_regions(seed, 12_000), &plan)
}

/// While a third region is down, first `us` and then `eu` is lost and replaced.
pub(crate) fn two_replacements_during_outage(seed: u64) -> Job {
    let plan = [
        (1000, Fault::RegionOutage(2, 20_000)),
        (1500, Fault::ReplaceRegion(US, false)),
        (1600, Fault::ReplaceRegion(EU, false)),
    ];
    job(&busy_regions(seed, 3, 20_000), &plan)
}

/// During an outage of the link, `us` stops for a snapshot, runs for a second, and is restored from it.
pub(crate) fn cold_snapshot_restored(seed: u64) -> Job {
    let plan = [
        (1000, Fault::CutRegions(6000)),
        (1000, Fault::RestoreRecentSnapshot(US, true, 1000)),
    ];
    job(&busy_regions(seed, 2, 8000), &plan)
}

/// During an outage of the link, `eu` doubles its partitions and changes a policy three times. Later, `us`
/// changes the policy's TTL.
pub(crate) fn settings_changed_during_cut(seed: u64) -> Job {
    let plan = [
        (1000, Fault::CutRegions(2000)),
        (1100, Fault::EditPolicy(0, true)),
        (1200, Fault::EditPolicy(1, false)),
        (1300, Fault::EditPolicy(2, false)),
        (1400, Fault::DoublePartitions(EU)),
        (2000, Fault::EditPolicy(3, true)),
    ];
    job(&busy_regions(seed, 2, 4000), &plan)
}

/// `eu` keeps acknowledging puts while its link to `us` works but takes half a second in each direction.
pub(crate) fn puts_over_slow_link(seed: u64) -> Job {
    let plan = [
        (0, Fault::SlowRegions(500, 3000)),
        (0, Fault::PutKeys(EU, 15, KEYS)),
    ];
    job(&two_regions(seed, 3000), &plan)
}

/// With W = 3, a node of `us` is down, so `us` can store the keys only on fewer nodes than a write quorum.
pub(crate) fn pulls_without_write_quorum(seed: u64) -> Job {
    let knobs = Knobs {
        w: 3,
        ..two_regions(seed, 5000)
    };
    job(&knobs, &[(0, Fault::Kill(5, 5000)), (100, PUT_ALL.1)])
}

/// Puts `keys` keys in `eu` at 1,000 per second, and deletes none. Without `regions`, `eu` runs alone.
pub(crate) fn steady_puts(seed: u64, keys: usize, regions: Option<RegionKnobs>) -> Job {
    let knobs = Knobs {
        regions,
        nodes: if regions.is_some() { 6 } else { 3 },
        keys,
        // Anti-entropy must not shorten the lag of notifications.
        exchange_interval_ms: 60_000,
        grace_ms: 8000,
        ..two_regions(seed, keys as u64 + 100)
    };
    job(&knobs, &[(0, Fault::PutKeys(EU, 1000, keys))])
}
