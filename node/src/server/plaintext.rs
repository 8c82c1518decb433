//! Decides whether a node without a security directory may run.

use std::{sync::Arc, time::Duration};

use dynamo_core::membership::View;
use dynamo_storage::{Store, metadata, run_blocking};

use super::RunningNode;
use crate::{
    cluster::{peers::Peers, releases},
    config::Config,
    security::tls_marker,
};

const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Probes the other members if the data directory does not record whether the cluster requires TLS, as after an
/// upgrade from a release without markers. If no member responds, returns the view to pass to [`keep_checking`].
///
/// # Errors
/// If a member requires TLS, and none accepts plaintext.
pub(super) async fn check_members(
    config: &Config,
    store: &Arc<dyn Store>,
    peers: &Peers,
) -> anyhow::Result<Option<View>> {
    if !tls_marker::applies_to(config) || !tls_marker::is_missing(&config.data_dir) {
        return Ok(None);
    }
    let store = Arc::clone(store);
    match run_blocking(store.is_blocking(), move || metadata::peek_view(&*store)).await? {
        Some(view) if !is_accepted(config, peers, &view).await? => return Ok(Some(view)),
        _ => tls_marker::update(&config.data_dir, false),
    }
    Ok(None)
}

/// Probes the members of `view` until one responds, and stops the node if that member requires TLS.
pub(super) fn keep_checking(node: &RunningNode, view: View) {
    let (api, shutdown) = (Arc::clone(&node.api), node.tasks.shutdown.clone());
    let check = Box::pin(async move {
        while !is_accepted(&api.config, &api.cluster.peers, &view).await? {
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
        tls_marker::update(&api.config.data_dir, false);
        std::future::pending().await
    });
    node.tasks
        .spawn_server("TLS check", shutdown.clone(), async move {
            shutdown.run_until_cancelled(check).await.unwrap_or(Ok(()))
        });
}

/// Returns true if another member accepts plaintext or there is none, and false if none responds.
async fn is_accepted(config: &Config, peers: &Peers, view: &View) -> anyhow::Result<bool> {
    let probes = releases::probe_members(peers, view, &config.seeds).await;
    if probes.iter().any(|(_, result)| matches!(result, Ok(Some(_)))) {
        return Ok(true);
    }
    if let Some((address, _)) = probes.iter().find(|(_, result)| result.is_err()) {
        anyhow::bail!(
            "cannot start without --security-dir: the member at {address} requires TLS, and every client could \
             read and write this node's data. Pass --security-dir, or stop all members to disable security"
        );
    }
    Ok(view.members().all(|entry| entry.member == view.me().member))
}
