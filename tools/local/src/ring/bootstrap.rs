//! Bootstraps the ring and joins nodes to it, as the operator does on Kubernetes.

use dynamo_proto::admin::{BootstrapRequest, status_response::State};

use super::LocalRing;
use crate::{
    admin,
    error::Error,
    layout::Layout,
    node::{Node, ProcessState},
};

impl LocalRing {
    /// Polls all running nodes once, and bootstraps or joins those without an identity. Returns the index of
    /// each node that is not ready, with the reason.
    pub(super) async fn join_nodes(&mut self) -> Result<Vec<(usize, String)>, Error> {
        let mut statuses = Vec::new();
        let mut waiting = Vec::new();
        for index in 0..self.nodes.len() {
            if let Some(error) = self.exit_error(index) {
                return Err(error);
            }
            if !matches!(self.nodes[index].process_state(), ProcessState::Running { .. }) {
                continue;
            }
            match admin::brief_status(self.admin_target(&self.nodes[index])).await {
                // Do not wait for recovery: a node with suspect partitions already coordinates requests, and
                // its recovery may need nodes that are down.
                Ok(status) if status.state() == State::Valid && !status.confirming => {
                    statuses.push((index, status));
                }
                Ok(status) => {
                    waiting.push((index, format!("{:?} {}", status.state(), status.not_ready_reason)));
                    statuses.push((index, status));
                }
                Err(failure) => waiting.push((index, failure)),
            }
        }
        let nodes_with_ring = statuses
            .iter()
            .filter(|(_, status)| status.ring_epoch > 0)
            .count();
        for (index, status) in &statuses {
            if status.state() != State::Unassigned {
                continue;
            }
            // Bootstrap the first ring only after every node has reported that it has no ring.
            if *index == 0 && nodes_with_ring == 0 {
                if statuses.len() == self.nodes.len() {
                    self.bootstrap().await?;
                }
            } else {
                self.join(*index).await?;
            }
        }
        Ok(waiting)
    }

    /// Returns the index of each node that has not discovered or cannot reach all its peers, with the reason.
    pub(super) async fn disconnected_nodes(&self) -> Vec<(usize, String)> {
        let mut disconnected_nodes = Vec::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let reason = match admin::peers(self.admin_target(node)).await {
                Ok(peers) if peers.len() < self.nodes.len() => "it has not discovered all peers".to_owned(),
                Ok(peers) => match peers.into_iter().find(|peer| !peer.reachable) {
                    Some(peer) => format!("it cannot reach {}: {}", peer.member_id, peer.last_error),
                    None => continue,
                },
                Err(failure) => failure,
            };
            disconnected_nodes.push((index, reason));
        }
        disconnected_nodes
    }

    async fn bootstrap(&self) -> Result<(), Error> {
        let Layout {
            partitions, factor, ..
        } = self.layout();
        let request = BootstrapRequest {
            cluster_id: self.cluster_id().into(),
            member_id: self.nodes[0].member.clone(),
            members: self.nodes.iter().map(Node::to_member).collect(),
            partitions,
            factor,
            upgrade_finished: true,
            upgrade_finished_if_current: false,
        };
        self.report_progress("bootstrapping the ring");
        let result = admin::bootstrap(self.admin_target(&self.nodes[0]), request).await;
        result.map_err(|reason| self.rejected(0, "Bootstrap", reason))
    }

    async fn join(&self, index: usize) -> Result<(), Error> {
        let node = &self.nodes[index];
        let result = admin::join(
            self.admin_target(node),
            &self.cluster_id(),
            &node.to_member(),
            &self.seeds(index),
        )
        .await;
        result.map_err(|reason| self.rejected(index, "Join", reason))
    }

    fn cluster_id(&self) -> Vec<u8> {
        self.description.cluster_id.as_bytes().to_vec()
    }

    fn rejected(&self, index: usize, rpc: &'static str, reason: String) -> Error {
        Error::Rejected {
            member: self.nodes[index].member.clone(),
            what: rpc,
            reason,
        }
    }
}
