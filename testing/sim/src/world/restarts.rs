//! Restarts of one member after the other, and at a new address.

use std::rc::Rc;

use dynamo_proto::admin::StatusRequest;

use super::{
    RunPhase, World,
    admin::{admin, is_ready},
};
use crate::{NodeIx, host, nemesis::Fault, oracle::computer};

const POLL_MS: u64 = 100;

impl World {
    pub(super) async fn run_rolling_outage(self: &Rc<Self>, first: usize, ms: u64) {
        for round in first.. {
            if self.phase.get() != RunPhase::Safety {
                return;
            }
            let node = round % self.knobs.nodes;
            let outage = [Fault::Kill, Fault::Pause, Fault::Stop, Fault::PowerLoss][(first + round / 2) % 4];
            Box::pin(self.inject(outage(node, ms))).await;
            while !self.has_run_since(node, host::now_ms()) || !is_ready(node).await {
                host::sleep(1).await;
            }
            self.oracle().stats.rolling_outages += 1;
        }
    }

    pub(super) async fn restart_all_members(self: &Rc<Self>, first: NodeIx, ms: u64) {
        for node in (first..self.knobs.nodes).chain(0..first) {
            while !self.are_all_healthy().await {
                if self.phase.get() != RunPhase::Safety {
                    return;
                }
                host::sleep(POLL_MS).await;
            }
            self.stop(node, ms).await;
            self.oracle().stats.rolling_outages += 1;
        }
    }

    /// Returns true if every node reports no condition and reaches all others.
    async fn are_all_healthy(&self) -> bool {
        for node in 0..self.knobs.nodes {
            let status = admin(node).status(StatusRequest {}).await;
            let is_healthy = status.map(tonic::Response::into_inner).is_ok_and(|status| {
                status.peers_down.is_empty()
                    && status.health.is_some_and(|health| health.conditions.is_empty())
            });
            if !is_healthy || self.phase.get() != RunPhase::Safety {
                return false;
            }
        }
        true
    }

    pub(super) async fn restart_at_new_ip(self: &Rc<Self>, node: NodeIx, stale_ms: u64) {
        if std::mem::replace(&mut self.process(node).held_down, true) {
            return self.skip_fault();
        }
        self.process(node).stable_since_ms = None;
        self.process(node).stop.notify_one();
        while host::is_running(computer(node)) {
            host::sleep(POLL_MS).await;
        }
        host::dns::change_ip(computer(node), stale_ms);
        self.restart_after(node, 0).await;
    }
}
