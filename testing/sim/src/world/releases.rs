//! Mixed-version clusters. Three consecutive releases are emulated by the current code with other format
//! generations, so this tests version admission and not the behaviour of older code.

use std::rc::Rc;

use dynamo_core::formats::{FORMATS_MIN, FormatRange};
use dynamo_node::Host as _;
use dynamo_proto::admin::FinishUpgradeRequest;
use futures::future::join_all;

use super::World;
use super::admin::admin;
use crate::{NodeIx, host};

/// Time within which a process of a rejected release must exit.
const REJECTION_TIMEOUT_MS: u64 = 200;
/// Time for which a node is stopped before it starts with the next release.
const UPGRADE_DOWNTIME_MS: u64 = 500;

const PREVIOUS_RELEASE: FormatRange = FormatRange {
    oldest: FORMATS_MIN,
    newest: FORMATS_MIN,
};
/// The release to which a cluster with [`Knobs::upgrade`](crate::Knobs::upgrade) is being upgraded.
const UPGRADED_RELEASE: FormatRange = FormatRange {
    oldest: FORMATS_MIN,
    newest: FORMATS_MIN + 1,
};
/// A release that needs a finished upgrade, or a full stop.
const NEXT_RELEASE: FormatRange = FormatRange {
    oldest: FORMATS_MIN + 1,
    newest: FORMATS_MIN + 1,
};

impl World {
    /// Returns the release that nodes run unless a fault installs another.
    pub(super) fn release(&self) -> FormatRange {
        if self.knobs.upgrade {
            UPGRADED_RELEASE
        } else {
            FormatRange::CURRENT
        }
    }

    /// Stops the nodes in `bits` together and starts them with the next release, which stays installed for `ms`.
    pub(super) async fn install_next_release(self: &Rc<Self>, bits: u32, ms: u64) {
        let upgrade = async |node| {
            self.volume(node).install_release(NEXT_RELEASE);
            self.stop(node, UPGRADE_DOWNTIME_MS).await;
            self.wait_unless_healed(ms).await;
            self.volume(node).install_release(self.release());
        };
        let nodes = (0..self.knobs.nodes).filter(|node| bits >> node & 1 == 1);
        join_all(nodes.map(upgrade)).await;
    }

    /// Restarts the node with the previous release, and after `ms` with the current release again.
    pub(super) async fn downgrade_temporarily(self: &Rc<Self>, node: NodeIx, ms: u64) {
        self.volume(node).install_release(PREVIOUS_RELEASE);
        self.stop(node, 0).await;
        self.wait_unless_healed(ms).await;
        self.volume(node).install_release(self.release());
        // Retry, because another fault may prevent the restart.
        while self.process(node).runs_previous_release {
            self.stop(node, 0).await;
            host::sleep(REJECTION_TIMEOUT_MS).await;
        }
    }

    /// I23, first part: an upgrade cannot be finished while a member runs the previous release.
    pub(super) async fn finish_upgrade(&self, node: NodeIx) {
        // The request may reach the node's next process.
        if self.process(node).runs_previous_release || self.volume(node).formats() == PREVIOUS_RELEASE {
            return self.skip_fault();
        }
        let began_ms = host::now_ms();
        let response = admin(node).finish_upgrade(FinishUpgradeRequest::default()).await;
        if !response.is_ok_and(|response| !response.get_ref().was_finished) {
            return;
        }
        self.oracle().stats.upgrades_finished += 1;
        let runs_previous_release = |other: &NodeIx| {
            let runs_previous_release = self.process(*other).runs_previous_release;
            runs_previous_release
                && self.has_run_since(*other, began_ms)
                && self.oracle().is_ring_member(*other)
        };
        let members: Vec<NodeIx> = self.oracle().live_nodes(self.knobs.region_of(node)).collect();
        if let Some(old_node) = members.into_iter().find(runs_previous_release) {
            let message = format!("n{node} finished the upgrade while n{old_node} runs the previous release");
            self.oracle().report_violation("I23", message);
        }
    }

    /// I23, second part: after the upgrade is finished, the previous release can neither start on a member's
    /// disk nor receive the cluster's state.
    pub(super) fn check_release(&self, node: NodeIx) {
        let runs_previous_release = self.process(node).runs_previous_release;
        if !runs_previous_release
            || !self.has_run_since(node, host::now_ms().saturating_sub(REJECTION_TIMEOUT_MS))
        {
            return;
        }
        let oracle = &mut self.oracle();
        let view = oracle.nodes[node].view.as_ref();
        if view.is_some_and(|view| view.formats().can_write(UPGRADED_RELEASE.newest)) {
            oracle.report_violation(
                "I23",
                format!("n{node} runs the previous release after the upgrade was finished"),
            );
        }
    }
}
