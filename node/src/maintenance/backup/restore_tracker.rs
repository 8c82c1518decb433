//! Restore metadata that is not part of the recovery state. It is persisted, so that a restore survives
//! restarts.

use std::{collections::BTreeSet, sync::Arc};

use dynamo_core::wire::{DecodeError, Reader, put_bytes, put_varint};
use dynamo_proto::admin::restoring_response::Stage;
use dynamo_storage::{Batch, KeySpace, Store, StoreError, format};
use tokio::sync::{Mutex, OwnedMutexGuard, RwLock, RwLockReadGuard};
use tonic::Status;

use super::data_loss_status;
use crate::replica::Records;

/// Key of the restore metadata in [`KeySpace::Meta`].
const KEY: &[u8] = b"restore";
const FORMAT: u8 = 1;

/// Metadata of the most recent restore. Stored format, version 1:
/// ```text
/// 8 bytes  restore ID
/// varint   length, followed by the backup's display name
/// varint   stage
/// 1 byte   lost
/// varint   number of incarnations, followed by 8 bytes for each
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct RestoreInfo {
    /// The restore ID; 0 if there has been no restore.
    pub(crate) id: u64,
    pub(crate) backup: String,
    pub(crate) stage: Stage,
    /// True if this node had lost its data when it joined the restore, so it may lack earlier client writes.
    pub(crate) lost: bool,
    /// The IDs of the node incarnations that wrote the restored versions, by which a cancellation finds and
    /// removes those versions. Excludes the current incarnations of this cluster's members.
    pub(crate) incarnations: BTreeSet<u64>,
}

/// The restore metadata and its locks. A task holds the read lock while it merges restored records.
pub(crate) struct RestoreTracker {
    info: RwLock<RestoreInfo>,
    step_lock: Arc<Mutex<()>>,
}

impl RestoreTracker {
    /// Loads the restore metadata. Unreadable metadata is logged and ignored, which only prevents the removal
    /// of restored data on cancellation.
    pub(crate) fn load(store: &dyn Store) -> Self {
        let info = read_info(store).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the restore metadata");
            None
        });
        Self {
            info: RwLock::new(info.unwrap_or_default()),
            step_lock: Arc::default(),
        }
    }

    /// Serializes the steps of restores, so that no step changes the phase between another step's check and its
    /// writes. Must be called before the metadata is locked.
    pub(super) async fn lock_step(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.step_lock).lock_owned().await
    }

    pub(crate) async fn get(&self) -> RwLockReadGuard<'_, RestoreInfo> {
        self.info.read().await
    }

    /// Applies `apply` to the restore metadata and persists the result.
    pub(crate) async fn update(
        &self,
        records: &Records,
        apply: impl FnOnce(&mut RestoreInfo),
    ) -> Result<(), Status> {
        let mut info = self.info.write().await;
        let mut changed = info.clone();
        apply(&mut changed);
        if changed != *info {
            let mut batch = Batch::new();
            batch.put(KeySpace::Meta, KEY, format::seal(FORMAT, KEY, &changed.encode()));
            let result = records.writer.write_meta(batch, true).await;
            result.map_err(|error| Status::unavailable(error.to_string()))?;
            *info = changed;
        }
        Ok(())
    }

    /// Persists the incarnations that wrote a batch of records, before the batch is merged. The restore
    /// cannot end while the returned guard is held. The caller must hold the [step lock](Self::lock_step), and
    /// have checked that `restore` is in progress.
    pub(crate) async fn record_incarnations(
        &self,
        records: &Records,
        restore: u64,
        incarnations: &BTreeSet<u64>,
    ) -> Result<RwLockReadGuard<'_, RestoreInfo>, Status> {
        let info = self.get().await;
        if info.id == restore && incarnations.is_subset(&info.incarnations) {
            return Ok(info);
        }
        drop(info);
        self.update(records, |info| {
            // An earlier release started this restore and stored no metadata.
            if info.id != restore {
                *info = RestoreInfo {
                    id: restore,
                    stage: Stage::Filling,
                    ..RestoreInfo::default()
                };
            }
            info.incarnations.extend(incarnations);
        })
        .await?;
        Ok(self.get().await)
    }
}

impl RestoreInfo {
    fn encode(&self) -> Vec<u8> {
        let mut out = self.id.to_be_bytes().to_vec();
        put_bytes(&mut out, self.backup.as_bytes());
        put_varint(&mut out, self.stage as u64);
        out.push(u8::from(self.lost));
        put_varint(&mut out, self.incarnations.len() as u64);
        out.extend(
            self.incarnations
                .iter()
                .flat_map(|incarnation| incarnation.to_be_bytes()),
        );
        out
    }

    fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let id = reader.fixed_u64()?;
        let backup = String::from_utf8_lossy(&reader.bytes()?).into_owned();
        let stage = i32::try_from(reader.varint()?).ok();
        let stage = stage.and_then(|stage| Stage::try_from(stage).ok());
        let mut info = Self {
            id,
            backup,
            stage: stage.ok_or(DecodeError::Invalid("stage of a restore"))?,
            lost: reader.byte()? != 0,
            incarnations: BTreeSet::new(),
        };
        for _ in 0..reader.count(size_of::<u64>())? {
            info.incarnations.insert(reader.fixed_u64()?);
        }
        reader.finish()?;
        Ok(info)
    }
}

fn read_info(store: &dyn Store) -> Result<Option<RestoreInfo>, Status> {
    let operation = || "reading the restore metadata".to_owned();
    let Some(value) = store
        .get(KeySpace::Meta, KEY)
        .map_err(|error| data_loss_status(&error))?
    else {
        return Ok(None);
    };
    let opened = format::open(FORMAT, KEY, &value, operation).map_err(|error| data_loss_status(&error))?;
    let info = RestoreInfo::decode(Reader::new(opened.payload)).map_err(|error| {
        data_loss_status(&StoreError::Damaged {
            operation: operation(),
            reason: error.to_string(),
        })
    })?;
    Ok(Some(info))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_note_round_trips_through_its_encoding() {
        let info = RestoreInfo {
            id: u64::MAX,
            backup: "s3://acme/demo/42-7f3a91bc".to_owned(),
            stage: Stage::CalledOff,
            lost: true,
            incarnations: [3, u64::MAX].into(),
        };
        assert_eq!(RestoreInfo::decode(Reader::new(info.encode().into())), Ok(info));
    }
}
