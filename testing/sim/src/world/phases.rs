//! Drives one run through its phases.
//!
//! ```text
//!   safety      clients run while the plan's faults are injected
//!   liveness    all but a minority of nodes recover; requests to the recovered nodes must succeed
//!   quiet       all nodes recover and clients stop; hints drain and replicas converge in bounded time
//!   end         every acknowledged write must be present
//! ```
//!
//! A run with a restore passes through the phases in the original cluster, and again in the new one.

use std::{ops::Range, rc::Rc};

use dynamo_core::{coordinator::ReadRepair, retry::RETRY_WINDOW_MS};
use futures::future::join_all;
use tokio::task::{JoinHandle, spawn_local};

use super::{LIVENESS_GRACE_MS, RunPhase, World};
use crate::{
    clients::{
        SimulatedClient,
        conditional::ConditionalClient,
        leases::{self, LeaseClient},
        mixed::{self, MixedClient},
        observers::Observers,
    },
    host::{
        self,
        net::{self, NetworkQuality},
        rare,
    },
    invariants::conditional,
    nemesis::{Fault, FaultPlan},
    oracle::ObservedNode,
    rng::Rng,
};

impl World {
    pub(super) async fn run_plan(self: &Rc<Self>, plan: FaultPlan) -> anyhow::Result<()> {
        self.restores.borrow_mut().is_awaited =
            plan.iter().any(|(_, fault)| matches!(fault, Fault::Restore(..)));
        self.oracle().is_rolling_outage = matches!(plan[..], [(_, Fault::Rolling(..))]);
        let restore_ms = self.knobs.restore_after_ms.unwrap_or(0);
        if restore_ms > 0 {
            Box::pin(self.run_phases(&plan, 0..restore_ms, 0)).await;
            Box::pin(self.restore_into_new_cluster()).await?;
        }
        Box::pin(self.run_phases(&plan, restore_ms..self.knobs.safety_ms, self.knobs.liveness_ms)).await;
        if self.knobs.leases {
            Box::pin(LeaseClient::new(Rc::clone(self), 0).acquire_all()).await;
        }
        if self.knobs.outlasts_receipts {
            Box::pin(MixedClient::new(Rc::clone(self), 0).repeat_after_retry_window()).await;
        }
        Ok(())
    }

    /// Runs all phases once, with the faults that `plan` has in the period `safety_ms`.
    async fn run_phases(self: &Rc<Self>, plan: &FaultPlan, safety_ms: Range<u64>, liveness_ms: u64) {
        self.phase.set(RunPhase::Safety);
        net::set_quality(self.knobs.quality);
        rare::set_enabled(self.knobs.rare_paths);
        let observers = self.knobs.observers.then(|| Observers::start(self));
        let clients = self.start_clients();
        for (at_ms, fault) in plan.iter().filter(|(at_ms, _)| safety_ms.contains(at_ms)) {
            let (world, delay_ms, fault) = (Rc::clone(self), at_ms - safety_ms.start, *fault);
            spawn_local(async move {
                host::sleep(delay_ms).await;
                world.oracle().stats.faults += 1;
                Box::pin(world.inject(fault)).await;
            });
        }
        host::sleep(safety_ms.end - safety_ms.start).await;
        self.heal(RunPhase::Settling).await;
        self.reset_policies().await;
        if self.knobs.limits_buckets {
            self.lift_limits().await;
        }
        if liveness_ms > 0 && self.await_serving_regions().await {
            self.break_minority();
            self.isolate_regions();
            host::sleep(LIVENESS_GRACE_MS).await;
            if self.are_all_intact() {
                self.phase.set(RunPhase::Liveness);
            }
            // An unserved operation is detected only when its time limit expires.
            host::sleep(liveness_ms).await;
        }
        self.heal(RunPhase::Quiet).await;
        join_all(clients).await;
        self.await_convergence().await;
        if self.knobs.compacts {
            host::sleep(RETRY_WINDOW_MS + 2 * self.knobs.grace_ms).await;
            self.await_convergence().await;
        }
        Box::pin(self.check_histories()).await;
        if let Some(observers) = observers {
            observers.finish().await;
        }
    }

    fn start_clients(self: &Rc<Self>) -> Vec<JoinHandle<()>> {
        let (knobs, world) = (&self.knobs, || Rc::clone(self));
        let mixed_count = if knobs.mixed_keys > 0 {
            mixed::CLIENT_COUNT
        } else {
            0
        };
        let plain =
            (0..knobs.clients + knobs.other_clients).map(|index| SimulatedClient::new(world(), index));
        let conditional = (0..knobs.conditional_clients).map(|index| ConditionalClient::new(world(), index));
        let mixed = (0..mixed_count).map(|index| MixedClient::new(world(), index));
        let lease_count = if knobs.leases { leases::CLIENT_COUNT } else { 0 };
        let leases = (0..lease_count).map(|index| LeaseClient::new(world(), index));
        let restore = knobs.restores_buckets.then(|| world().restore_buckets());
        plain
            .map(|client| spawn_local(client.run()))
            .chain(conditional.map(|client| spawn_local(client.run())))
            .chain(mixed.map(|client| spawn_local(client.run())))
            .chain(leases.map(|client| spawn_local(client.run())))
            .chain(restore.map(spawn_local))
            .collect()
    }

    /// Reads the final value of every conditionally written key, and checks the keys' histories.
    async fn check_histories(self: &Rc<Self>) {
        let last_reader = ConditionalClient::new(Rc::clone(self), self.knobs.conditional_clients);
        Box::pin(last_reader.read_all_keys()).await;
        Box::pin(MixedClient::new(Rc::clone(self), mixed::CLIENT_COUNT).read_all_keys()).await;
        conditional::check_histories(&mut self.oracle());
        conditional::check_mixed_histories(&mut self.oracle());
    }

    /// Ends all faults.
    async fn heal(&self, next: RunPhase) {
        tracing::info!("PHASE {next:?}");
        self.phase.set(next);
        self.healed.take().cancel();
        self.broken.borrow_mut().clear();
        rare::set_enabled(false);
        net::set_quality(NetworkQuality {
            loss: 0,
            ..self.knobs.quality
        });
        host::sleep(1).await;
    }

    /// Returns true if no member is dead and no store is missing data.
    fn are_all_intact(&self) -> bool {
        let oracle = self.oracle();
        let mut nodes = oracle.nodes[..self.knobs.nodes].iter();
        nodes.all(|node| node.is_intact() && !node.is_dead && !node.has_corruption())
    }

    /// Breaks a minority that the quorums can tolerate, by a power loss or a one-way partition.
    fn break_minority(self: &Rc<Self>) {
        let knobs = &self.knobs;
        let mut failures_max = (knobs.n - knobs.w).min(knobs.n - knobs.r).min(knobs.w - 1);
        if knobs.read_repair == ReadRepair::Blocking {
            failures_max = failures_max.min(knobs.r - 1);
        }
        // During a ring transition, one node may count for two replicas of a key, and all others wait for its
        // progress.
        let is_in_transition = self
            .oracle()
            .nodes
            .iter()
            .filter_map(ObservedNode::transition)
            .any(|entry| entry.next().is_some());
        // After a change of N, reads also need the former replicas.
        if !self.are_all_intact() || is_in_transition || knobs.changes_replicas {
            return;
        }
        let mut rng = Rng::new(knobs.seed, "minority");
        for _ in 0..rng.below(u64::from(failures_max) + 1) {
            let node = rng.index(knobs.nodes);
            let fault = [
                Fault::PowerLoss(node, u64::MAX),
                Fault::OneWay(node, rng.coin(), u64::MAX),
            ][rng.index(2)];
            self.broken.borrow_mut().push(node);
            let world = Rc::clone(self);
            spawn_local(async move { Box::pin(world.inject(fault)).await });
        }
    }
}
