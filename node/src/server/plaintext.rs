//! Decides whether a node without a security directory may run, if its data directory does not record that, as
//! after an upgrade from a release without markers. Until its first peer responds, such a node also
//! [serves no data](dynamo_core::health::Condition::CheckingTls).

use std::{sync::Arc, time::Duration};

use dynamo_core::types::ClusterId;
use dynamo_storage::{Store, metadata, run_blocking};

use super::RunningNode;
use crate::{
    cluster::{peers::Peers, releases},
    config::Config,
    security::tls_marker,
};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A check that needs every member to accept plaintext, because several nodes can lack the directory by mistake.
pub(super) struct PlaintextCheck {
    cluster_id: ClusterId,
    /// The peer addresses of the members that have not responded.
    pending: Vec<String>,
}

impl PlaintextCheck {
    /// Probes the other members once, if necessary. Returns the check if it has no result yet.
    ///
    /// # Errors
    /// If a member or a seed requires TLS.
    pub(super) async fn start(
        config: &Config,
        store: &Arc<dyn Store>,
        peers: &Peers,
    ) -> anyhow::Result<Option<Self>> {
        if !tls_marker::applies_to(config) || !tls_marker::is_missing(&config.data_dir) {
            return Ok(None);
        }
        let store = Arc::clone(store);
        let Some(view) = run_blocking(store.is_blocking(), move || metadata::peek_view(&*store)).await?
        else {
            tls_marker::update(&config.data_dir, false);
            return Ok(None);
        };
        let mut check = Self {
            cluster_id: view.cluster_id(),
            pending: releases::other_addresses(&view),
        };
        Ok((!check.probe(config, peers).await?).then_some(check))
    }

    /// Continues the check while the node runs, and stops the node if a member requires TLS.
    pub(super) fn continue_in(mut self, node: &RunningNode) {
        tracing::warn!(
            members = ?self.pending,
            "running without TLS; the node exits if one of these members turns out to require TLS"
        );
        let (api, shutdown) = (Arc::clone(&node.api), node.tasks.shutdown.clone());
        let check = Box::pin(async move {
            while !self.probe(&api.config, &api.cluster.peers).await? {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
            std::future::pending().await
        });
        node.tasks
            .spawn_server("TLS check", shutdown.clone(), async move {
                shutdown.run_until_cancelled(check).await.unwrap_or(Ok(()))
            });
    }

    /// Probes the pending members, and returns true if all have accepted plaintext. Records a result in the data
    /// directory.
    async fn probe(&mut self, config: &Config, peers: &Peers) -> anyhow::Result<bool> {
        for (address, result) in
            releases::probe_members(peers, self.cluster_id, &self.pending, &config.seeds).await
        {
            match result {
                Ok(None) => {}
                Ok(Some(_)) => self.pending.retain(|pending| *pending != address),
                Err(_) => {
                    tls_marker::update(&config.data_dir, true);
                    anyhow::bail!(
                        "cannot start without --security-dir: the member at {address} requires TLS, and every client \
                         could read and write this node's data. Pass --security-dir"
                    );
                }
            }
        }
        if self.pending.is_empty() {
            tls_marker::update(&config.data_dir, false);
        }
        Ok(self.pending.is_empty())
    }
}
