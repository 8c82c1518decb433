//! Mixed-version clusters. The previous release is emulated by the current code limited to the previous
//! format generation, so this tests version admission and not the behaviour of older code.

use std::rc::Rc;

use dynamo_core::formats::FORMATS;
use dynamo_node::Host as _;
use dynamo_proto::admin::FinishUpgradeRequest;

use super::World;
use super::admin::admin;
use crate::invariants::conditional::is_upgrade_finished;
use crate::{NodeIx, host};

/// Time within which a process of a rejected release must exit.
const REJECTION_TIMEOUT_MS: u64 = 200;
const FINISH_TIMEOUT_MS: u64 = 30_000;

impl World {
    /// Restarts the node with the previous release, and after `ms` with the current release again.
    pub(super) async fn downgrade_temporarily(self: &Rc<Self>, node: NodeIx, ms: u64) {
        self.volume(node).install_release(FORMATS - 1);
        self.stop(node, 0).await;
        self.wait_unless_healed(ms).await;
        self.volume(node).install_release(FORMATS);
        // Retry, because another fault may prevent the restart.
        while self.process(node).runs_previous_release {
            self.stop(node, 0).await;
            host::sleep(REJECTION_TIMEOUT_MS).await;
        }
    }

    /// I23, first part: an upgrade cannot be finished while a member runs the previous release.
    pub(super) async fn finish_upgrade(&self, node: NodeIx) {
        // The request may reach the node's next process.
        if self.process(node).runs_previous_release || self.volume(node).formats() < FORMATS {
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

    /// Finishes the upgrade, and waits until every node has seen that.
    pub(super) async fn await_finished_upgrade(&self) {
        let deadline_ms = host::now_ms() + FINISH_TIMEOUT_MS;
        for node in (0..self.knobs.nodes).cycle() {
            if is_upgrade_finished(&self.oracle()) {
                return;
            } else if host::now_ms() > deadline_ms {
                let message = "the upgrade cannot be finished although all nodes are healthy".to_owned();
                return self.oracle().report_violation("I23", message);
            }
            self.finish_upgrade(node).await;
            host::sleep(REJECTION_TIMEOUT_MS).await;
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
        if view.is_some_and(|view| view.formats().can_write(FORMATS)) {
            oracle.report_violation(
                "I23",
                format!("n{node} runs the previous release after the upgrade was finished"),
            );
        }
    }
}
