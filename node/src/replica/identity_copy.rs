//! Keeps a copy of the node's identity outside its store, so that a member whose store has become unreadable
//! still rebuilds by itself. Nodes in a pod keep none, because the operator assigns the identity again.

use std::{fs, io, path::Path};

use bytes::Bytes;
use dynamo_storage::{
    KeySpace, Store, StoreError,
    keys::meta,
    metadata::{self, StartupState},
};

use super::LocalReplica;
use crate::config::is_in_pod;

/// The file in the data directory. It has the store's identity record, which includes a checksum.
const FILE: &str = "identity";

impl LocalReplica {
    /// Updates the copy after the node's identity was assigned, changed or revoked.
    pub(crate) async fn update_identity_copy(&self) {
        let data_dir = self.config.data_dir.clone();
        // A failed writer ends the process, and the next start updates the copy.
        let _ = self
            .records
            .writer
            .inspect(move |store| update(&data_dir, store))
            .await;
    }
}

/// Gives the copied identity to a store that has replaced an unreadable one, and otherwise updates the copy.
/// Blocks on disk I/O.
///
/// # Errors
/// If the store cannot be written.
pub(crate) fn on_start(
    data_dir: &Path,
    store: &dyn Store,
    started: &mut StartupState,
) -> Result<(), StoreError> {
    if started.identity.is_none()
        && started.suspect.is_some()
        && let Ok(record) = fs::read(data_dir.join(FILE))
        && let Ok(identity) = metadata::decode_identity(&Bytes::from(record))
    {
        store.write(metadata::identity_batch(&identity), true)?;
        tracing::warn!(member = %identity.member, "the store's identity was unreadable; using its copy");
        started.identity = Some(identity);
    }
    update(data_dir, store);
    Ok(())
}

fn update(data_dir: &Path, store: &dyn Store) {
    let path = data_dir.join(FILE);
    let write = || -> anyhow::Result<()> {
        let is_copied = !is_in_pod() && store.get(KeySpace::Meta, meta::REPLACED)?.is_none();
        match store.get(KeySpace::Meta, meta::IDENTITY)?.filter(|_| is_copied) {
            Some(record) if fs::read(&path).is_ok_and(|copy| copy == record) => Ok(()),
            Some(record) => Ok(fs::write(&path, record)?),
            None => match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            },
        }
    };
    if let Err(error) = write() {
        tracing::warn!(path = %path.display(), %error, "failed to update the copy of the node's identity");
    }
}
