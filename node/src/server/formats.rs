//! Raises a store that is below the oldest format generation of this release, at startup.
//!
//! Only the generation in the gossip view changes. Records keep their encodings, all of which stay readable.

use std::sync::Arc;

use dynamo_core::{
    formats::{FormatRange, Formats},
    membership::View,
};
use dynamo_storage::{Store, metadata, run_blocking, writer::Writer};

use crate::cluster::membership::Membership;

/// Returns the view in `store` if it must be raised. Must run before the start is recorded in the store.
pub(super) async fn older_view(store: &Arc<dyn Store>, release: FormatRange) -> anyhow::Result<Option<View>> {
    let store = Arc::clone(store);
    let view = run_blocking(store.is_blocking(), move || metadata::peek_view(&*store)).await?;
    Ok(view.filter(|view| !view.formats().can_write(release.oldest)))
}

/// Persists the raised view, so that no older release starts on the store once it has newer formats. A copied or
/// moved store is left unchanged, and gets the raised view when the node starts to act as its member.
pub(super) async fn raise(membership: &Membership, writer: &Writer, from: Formats) -> anyhow::Result<()> {
    if membership.inactive_store().is_some() {
        return Ok(());
    }
    let (from, to) = (from.generation(), membership.release.oldest);
    let raised = membership.finish_upgrade(writer, to).await;
    raised.map_err(|failure| {
        anyhow::anyhow!("cannot raise the store's format generation: {}", failure.message)
    })?;
    tracing::info!(
        from,
        to,
        "raised the store's format generation; it can no longer be downgraded below that"
    );
    Ok(())
}
