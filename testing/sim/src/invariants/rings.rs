//! Checks that run when a node persists its view of members and rings.

use std::{collections::btree_map::Entry, sync::Arc};

use dynamo_core::membership::{RingVersion, View};
use dynamo_core::ring::{Placement, Ring};

use crate::NodeIx;
use crate::oracle::{Oracle, members_of};

pub fn on_view_written(oracle: &mut Oracle, node: NodeIx, view: View) {
    let previous = oracle.nodes[node].view.as_ref().and_then(View::ring).cloned();
    if let Some(transition) = view.transition() {
        let rings = &mut oracle.rings[oracle.knobs.region_of(node)];
        let base = RingVersion::from(transition.base().as_ref());
        let proposals = &transition.next_rings().proposals;
        for proposal in proposals {
            let version = RingVersion::from(proposal.ring.as_ref());
            if let Entry::Vacant(entry) = rings.proposals.entry(version) {
                tracing::info!(
                    "PROPOSED {version:?} of {:?}, dead {:?}",
                    members_of(&proposal.ring),
                    proposal.dead
                );
                oracle.stats.proposed += 1;
                oracle.stats.superseded_proposals += u64::from(proposals.len() > 1);
                entry.insert(base);
            }
        }
    }
    let (old, new) = (
        previous.as_deref().map(Ring::version),
        view.ring().map(|ring| ring.version()),
    );
    if old > new {
        // I10: a node never reverts to an earlier ring. Paper: §4.8.1.
        oracle.report_violation("I10", format!("n{node} reverted from ring {old:?} to {new:?}"));
    } else if let Some(ring) = view.ring().filter(|_| old < new) {
        check_ring_succession(oracle, node, previous.as_deref(), ring);
    }
    oracle.nodes[node].set_view(Some(view));
}

/// I18: each epoch has only one base ring, and a ring is succeeded only by a ring that was proposed on it.
/// All guarantees for reads and writes during a transition depend on this.
fn check_ring_succession(oracle: &mut Oracle, node: NodeIx, previous: Option<&Ring>, ring: &Arc<Ring>) {
    let (epoch, region) = (ring.epoch(), oracle.knobs.region_of(node));
    if *oracle.rings[region].bases.entry(epoch).or_insert(ring.hash()) != ring.hash() {
        oracle.report_violation(
            "I18",
            format!("epoch {epoch} has two base rings; n{node} uses the second"),
        );
    }
    if oracle
        .serving(region)
        .is_none_or(|serving| serving.ring().epoch() < epoch)
    {
        tracing::info!("SERVING ring {epoch} of {:?}", members_of(ring));
        oracle.stats.transitions += u64::from(oracle.serving(region).is_some());
        oracle.rings[region].serving = Some(Placement::new(Arc::clone(ring)));
    }
    let Some(previous) = previous.map(RingVersion::from) else {
        return;
    };
    // A node that was offline may have skipped intermediate rings.
    let mut bases = std::iter::successors(Some(RingVersion::from(ring.as_ref())), |version| {
        oracle.rings[region].proposals.get(version).copied()
    });
    if !bases.any(|base| base == previous) {
        oracle.report_violation(
            "I18",
            format!("n{node} moved from {previous:?} to ring {epoch}, which is not its successor"),
        );
    }
}
