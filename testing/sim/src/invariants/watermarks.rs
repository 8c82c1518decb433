//! Checks the status of replication that a node reports, at any time of a run.

use dynamo_proto::admin::{RegionLink, region_link::State};

use crate::oracle::Oracle;
use crate::regions::REGION_NAMES;
use crate::{NodeIx, RegionIx};

/// Checks the report of a link, which was requested from `node` at `requested_ms`.
pub fn check_link(oracle: &mut Oracle, node: NodeIx, link: &RegionLink, requested_ms: u64) {
    let source = REGION_NAMES.iter().position(|name| *name == link.region);
    let Some(source) = source.filter(|_| oracle.rejected_region.is_none()) else {
        return;
    };
    // I41: the advice to erase a region is never given for an intact one.
    if link.state() >= State::RolledBack {
        oracle.report_violation(
            "I41",
            format!("n{node} reports {:?}: {}", link.state(), link.message),
        );
    }
    if link.replicated_until_ms.is_some() {
        // The slowest simulated clock runs at four fifths of the real rate.
        let watermark_ms = requested_ms.saturating_sub(link.lag_ms * 5 / 4 + 2);
        check_watermark(oracle, node, source, watermark_ms);
    }
}

/// I40: a write quorum of the node's region has stored every write that `source` acknowledged, or pulled from
/// a third region, before the watermark.
fn check_watermark(oracle: &mut Oracle, node: NodeIx, source: RegionIx, watermark_ms: u64) {
    oracle.observe_pulled_writes(source);
    let (region, ledger, knobs) = (oracle.knobs.region_of(node), &oracle.ledger, &oracle.knobs);
    let is_covered = |(number, acked_ms): &mut (u32, u64)| {
        *acked_ms < watermark_ms && ledger.write(*number).region == source
    };
    let mut covered: Vec<_> = oracle.lag.unchecked[region].extract_if(.., is_covered).collect();
    let pulled = oracle.lag.pulled[source]
        .iter()
        .map(|(number, ms)| (*number, *ms));
    covered
        .extend(pulled.filter(|(number, ms)| *ms < watermark_ms && ledger.write(*number).region != region));
    // A bucket with one replica less has majority quorums.
    let w = if knobs.changes_replicas {
        knobs.w.min(knobs.n.div_ceil(2))
    } else {
        knobs.w
    };
    // A lost disk may have been part of the write quorum, but one copy must remain for its recovery.
    let w = w.saturating_sub(oracle.lag.lost_disks[region]).max(1);
    let missing = covered.iter().find(|(number, _)| {
        let key = &ledger.keys[ledger.write(*number).key];
        ledger.stored_copies_in(region, *number) < w
            && !ledger.may_be_lost(*number)
            && !ledger.is_covered_by(*number, &key.unguaranteed)
            && !ledger.is_covered_by(*number, &key.collected)
    });
    let message = missing.map(|(number, acked_ms)| {
        format!(
            "n{node} reports all writes of {} before {watermark_ms} ms, but only {} nodes have write {number} of key \
             {}, which was acknowledged or pulled at {acked_ms} ms",
            REGION_NAMES[source],
            ledger.stored_copies_in(region, *number),
            ledger.write(*number).key
        )
    });
    oracle.stats.writes_below_watermarks += covered.len() as u64;
    if let Some(message) = message {
        oracle.report_violation("I40", message);
    }
}
