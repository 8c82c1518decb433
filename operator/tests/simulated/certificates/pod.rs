//! A model of a member's pod, with the certificates that it has loaded.

use std::sync::Arc;

use dynamo_core::{formats::FORMATS, health::Conditions, types::ClusterId};
use dynamo_operator::admin::{NodeReport, NodeState};
use dynamo_proto::admin::{PlaintextClient, SecurityStatus};
use dynamo_tls::LoadedSecurity;

#[derive(Clone, Debug, Default)]
pub(super) struct Pod {
    pub(super) mounted: bool,
    /// Index of the last version of the nodes' Secret that the pod's kubelet has seen.
    pub(super) secret_version: usize,
    pub(super) loaded: Option<Arc<LoadedSecurity>>,
    pub(super) unreachable: bool,
    /// Whether the pod runs a release that lacks the `guard` step. The operator renews the Secrets of such
    /// clusters too.
    pub(super) is_older_release: bool,
    pub(super) plaintext_clients: Vec<PlaintextClient>,
}

impl Pod {
    pub(super) fn report(&self, name: &str) -> NodeReport {
        let tls_status = self.loaded.as_ref().map(|loaded| SecurityStatus {
            revision: loaded.revision.clone(),
            step: loaded.policy.step.name().into(),
            plaintext_clients: self.plaintext_clients.clone(),
            ..SecurityStatus::default()
        });
        NodeReport {
            conditions: Conditions::NONE,
            state: NodeState::Valid,
            cluster_id: Some(ClusterId([7; 16])),
            member_id: name.into(),
            zone: String::new(),
            ring_epoch: 1,
            ring_hash: 1,
            release: String::new(),
            formats_written: FORMATS,
            not_ready_reason: String::new(),
            hints: 0,
            awaited_dead: Vec::new(),
            partitions_suspect: 0,
            unreached: Vec::new(),
            data_bytes: 0,
            disk: None,
            security: tls_status,
            availability: None,
            regions: None,
            restore: None,
        }
    }
}
