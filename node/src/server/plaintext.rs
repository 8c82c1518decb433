//! Decides whether a node without a security directory may start.

use std::sync::Arc;

use dynamo_storage::{Store, metadata, run_blocking};

use crate::{
    cluster::{peers::Peers, releases},
    config::Config,
    security::tls_marker,
};

/// Probes the other members if the data directory does not record whether the cluster requires TLS, as after an
/// upgrade from a release without markers. Then records that plaintext is allowed.
///
/// # Errors
/// If a member requires TLS, and none accepts plaintext.
pub(super) async fn check_members(
    config: &Config,
    store: &Arc<dyn Store>,
    peers: &Peers,
) -> anyhow::Result<()> {
    if !tls_marker::applies_to(config) || !tls_marker::is_missing(&config.data_dir) {
        return Ok(());
    }
    let store = Arc::clone(store);
    if let Some(view) = run_blocking(store.is_blocking(), move || metadata::peek_view(&*store)).await? {
        let probes = releases::probe_members(peers, &view, &config.seeds).await;
        let is_accepted = probes.iter().any(|(_, result)| matches!(result, Ok(Some(_))));
        if let Some((address, _)) = probes.iter().find(|(_, result)| result.is_err() && !is_accepted) {
            anyhow::bail!(
                "cannot start without --security-dir: the member at {address} requires TLS, and every client could \
                 read and write this node's data. Pass --security-dir, or stop all members to disable security"
            );
        }
    }
    tls_marker::update(&config.data_dir, false);
    Ok(())
}
