//! The quiet phase at the end of a run. Within a bounded time, hints must drain, stores must recover and
//! replicas must converge.

use dynamo_core::{admission::Task, types::PartitionId};
use dynamo_proto::{
    admin::{AcceptLossRequest, MerkleRootRequest, StatusRequest},
    v1::{
        GetRequest, Replicas,
        replicas::{Amount, Level},
        request::Request,
    },
};
use dynamo_storage::{Store as _, keys::meta};
use futures::future::join_all;

use super::{
    World,
    admin::{admin, pause_task},
};
use crate::{
    NodeIx, host,
    invariants::{final_state, policies, regions},
};

const CONVERGENCE_TIMEOUT_MS: u64 = 120_000;
const POLL_MS: u64 = 500;

impl World {
    pub(super) async fn await_convergence(&self) {
        let (nodes, began_ms) = (0..self.knobs.nodes, host::now_ms());
        if !self.knobs.anti_entropy {
            join_all(nodes.clone().map(|node| pause_task(node, Task::Exchange, false))).await;
        }
        // Requests that clients abandoned may still be in flight.
        host::sleep(self.knobs.call_timeout_ms).await;
        // Garbage collection takes at least one grace period, and two more if a round has left marks behind.
        let timeout_ms = CONVERGENCE_TIMEOUT_MS.max(4 * self.knobs.grace_ms);
        while let Some((invariant, message)) = self.find_pending_work().await {
            if host::now_ms() - began_ms > timeout_ms {
                let message = format!("{} s after the last fault: {message}", timeout_ms / 1000);
                return self.oracle().report_violation(invariant, message);
            }
            self.read_corrupt_records().await;
            if !self.knobs.is_within_fault_model {
                self.accept_losses().await;
            }
            self.equalize_partitions().await;
            host::sleep(POLL_MS).await;
        }
        self.quiet_after_ms.set(host::now_ms() - began_ms);
        let accepted_regions = self.oracle().accepted_regions();
        for region in accepted_regions {
            final_state::check_acknowledged_writes_survive(&mut self.oracle(), region);
        }
        policies::check_last_change_holds(&mut self.oracle());
        join_all(nodes.clone().map(|node| self.check_trees(node))).await;
        self.check_restored().await;
        if self.disk_rolled_back.get() {
            join_all(nodes.map(|node| self.count_resurrected_keys(node))).await;
        }
    }

    /// Returns the first reason why the quiet phase cannot end yet, with the invariant that is violated if it
    /// persists.
    async fn find_pending_work(&self) -> Option<(&'static str, String)> {
        // The disks are inspected last, so that the final checks see the same state.
        let broken_link = self.find_broken_link().await;
        if let Some(node) = (0..self.knobs.nodes).find(|node| !self.has_run_since(*node, host::now_ms())) {
            return Some(("I13", format!("n{node} is down")));
        }
        if self.restores.borrow().running {
            return Some(("I22", "a restore has not finished".to_owned()));
        }
        let oracle = self.oracle();
        oracle
            .accepted_regions()
            .find_map(|region| final_state::find_non_convergence(&oracle, region))
            .or(broken_link.map(|message| ("I31", message)))
            .or_else(|| regions::find_non_convergence(&oracle))
    }

    /// Reads every corrupt record, because a node detects corruption only on a read.
    async fn read_corrupt_records(&self) {
        for node in 0..self.knobs.nodes {
            let corrupt_keys = self.oracle().nodes[node].corrupt_keys();
            for storage_key in corrupt_keys {
                let get = GetRequest {
                    bucket: storage_key.bucket().to_owned(),
                    key: storage_key.key(),
                    r: Some(Replicas {
                        amount: Some(Amount::Level(Level::All.into())),
                    }),
                    ..GetRequest::default()
                };
                let _ = self.streams.send(node, Request::Get(get), POLL_MS, POLL_MS).await;
            }
        }
    }

    /// Acts as an administrator who accepts the data loss when members report that their recoveries are
    /// waiting for each other.
    async fn accept_losses(&self) {
        for node in 0..self.knobs.nodes {
            if !self.oracle().nodes[node].has_meta(meta::SUSPECT) {
                continue;
            }
            let mut admin = admin(node);
            let status = admin
                .status(StatusRequest {})
                .await
                .map(tonic::Response::into_inner);
            let data = status.ok().and_then(|status| status.data).unwrap_or_default();
            if data.stuck.iter().any(|bits| *bits != 0) {
                tracing::info!("ACCEPTING DATA LOSS at n{node}");
                self.oracle().stats.accepted_losses += 1;
                self.oracle().end_all_histories();
                let request = AcceptLossRequest {
                    partitions: Vec::new(),
                    everywhere: true,
                };
                let _ = admin.accept_loss(request).await;
            }
        }
    }

    async fn check_trees(&self, node: NodeIx) {
        let (mut admin, store) = (admin(node), self.volume(node).data);
        let partitions = self
            .oracle()
            .serving(self.knobs.region_of(node))
            .map_or(0, |serving| serving.ring().partitions());
        for partition in 0..partitions {
            let sequence = store.sequence();
            let Ok(tree) = admin
                .merkle_root(MerkleRootRequest { partition })
                .await
                .map(tonic::Response::into_inner)
            else {
                continue;
            };
            let oracle = &mut self.oracle();
            let matches_records =
                final_state::expected_merkle_root(oracle, node, PartitionId(partition)) == Some(tree.root);
            if !matches_records && !tree.rebuilding && store.sequence() == sequence {
                oracle.report_violation(
                    "I13",
                    format!("the Merkle tree of n{node} for partition {partition} differs from its records"),
                );
            }
        }
    }
}
