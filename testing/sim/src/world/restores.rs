//! Restores backups of another cluster with the same code as `dynamoctl`, and retries after each failure.
//!
//! The backups fill a separate bucket that the oracle does not track, so this module checks I22 itself.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use dynamo_backup::{
    Record,
    restore::{CallError, MemberClient, Members, NoBackup, RestoreError, Restorer, Source},
};
use dynamo_core::{
    restore::{BackupSummary, MissingFile, RestoreGoal, RestoreOutcome, RestoreRefusal},
    version::{Actor, Content, Dot, KeyState, Seen, Sibling, Stamp},
};
use dynamo_proto::{
    admin::{
        Holder, HoldersResponse, RestoringRequest, backup_client::BackupClient, restoring_response::Stage,
    },
    v1::{PutRequest, request::Request, response::Response},
};
use dynamo_storage::DataKey;
use futures::future::join_all;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{
    World,
    backups::{RETRY_MS, channel_to},
};
use crate::host;

/// The bucket of the backups' records.
pub const BUCKET: &str = "restored";
/// Number of keys per backup. Backup `n` has consecutive keys starting at `n`, each with the value `n`.
const KEYS: u8 = 12;
/// Number of slices per backup.
const SLICES: u32 = 16;
/// The value that a client writes to some of those keys during the restore.
const CLIENT_VALUE: u8 = 0;

/// The state of the run's restores.
#[derive(Default)]
pub(super) struct Restores {
    /// The run starts with a restore, and clients must not write until it has begun.
    pub(super) is_awaited: bool,
    /// Interrupts the running restore command.
    interrupt: CancellationToken,
    /// The latest restore command is still running.
    pub(super) running: bool,
    /// The backup that the latest command reported as restored. 0 means no backup.
    restored: Option<u8>,
    /// The keys that the client tried to write. `acked_keys` has those whose put was acknowledged.
    attempted_keys: BTreeSet<u8>,
    acked_keys: BTreeSet<u8>,
}

/// A backup in memory.
pub struct MemoryBackup<F> {
    pub summary: BackupSummary,
    records: Vec<Record>,
    /// Runs before a slice is read, with the slice and its records. Returns the slice's missing files.
    on_read: F,
}

impl<F: AsyncFn(u32, &[Record]) -> Result<Vec<MissingFile>, RestoreError>> MemoryBackup<F> {
    pub fn new(id: u8, records: Vec<Record>, on_read: F) -> Self {
        let summary = BackupSummary {
            id: id.into(),
            name: format!("backup {id}"),
            records: records.len() as u64,
            slices: SLICES,
            ..BackupSummary::default()
        };
        Self {
            summary,
            records,
            on_read,
        }
    }

    /// Returns the goal of `dynamoctl backup restore --instead`.
    pub fn goal(&self) -> RestoreGoal {
        RestoreGoal::Restore {
            backup: self.summary.clone(),
            replaces: true,
        }
    }
}

impl<F: AsyncFn(u32, &[Record]) -> Result<Vec<MissingFile>, RestoreError>> Source for MemoryBackup<F> {
    async fn read_slice(
        &self,
        slice: u32,
        mut send: impl AsyncFnMut(Vec<Record>) -> Result<(), RestoreError>,
    ) -> Result<Vec<MissingFile>, RestoreError> {
        let mut records = self.records.clone();
        records.retain(|record| self.summary.slice_of(record.fingerprint().key) == slice);
        let missing = (self.on_read)(slice, &records).await?;
        if missing.is_empty() {
            send(records).await?;
        }
        Ok(missing)
    }
}

/// Interrupts the restore of a [`MemoryBackup`] at its last slice.
pub fn fail_last_slice(slice: u32) -> Result<Vec<MissingFile>, RestoreError> {
    if slice + 1 == SLICES {
        return Err(RestoreError::Failed("interrupted".to_owned()));
    }
    Ok(Vec::new())
}

impl Members for World {
    type Credentials = fn(tonic::Request<()>) -> Result<tonic::Request<()>, Status>;

    async fn fetch_layout(&self) -> Option<HoldersResponse> {
        self.fetch_holders().await
    }

    async fn call<T, F>(
        &self,
        holder: &Holder,
        send: impl FnOnce(MemberClient<Self>) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let response = send(BackupClient::with_interceptor(channel_to(holder), Ok)).await;
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| CallError::from_status(&status))
    }
}

impl World {
    /// Restores a backup, replacing any restore in progress. Backup 0 only cancels that restore. The load
    /// takes `pause_ms` for each key.
    pub(super) async fn restore(&self, backup: u8, pause_ms: u64) {
        let interrupt = CancellationToken::new();
        std::mem::replace(&mut self.restores.borrow_mut().interrupt, interrupt.clone()).cancel();
        self.restores.borrow_mut().running = true;
        let retry_loop = async {
            loop {
                match self.run_command(backup, pause_ms).await {
                    Ok(restored) => return restored,
                    Err(error) => tracing::info!("RESTORE of {backup}: {error}"),
                }
                self.oracle().stats.restore_retries += 1;
                host::sleep(RETRY_MS).await;
            }
        };
        if let Some(restored) = interrupt.run_until_cancelled(retry_loop).await {
            let restores = &mut *self.restores.borrow_mut();
            (restores.is_awaited, restores.running, restores.restored) = (false, false, Some(restored));
        }
    }

    /// Runs one attempt of the restore command. Returns the number of the backup that the cluster then holds.
    async fn run_command(&self, backup: u8, pause_ms: u64) -> anyhow::Result<u8> {
        let records = (backup..backup + KEYS).map(|key| backup_record(backup, key));
        let source = MemoryBackup::new(
            backup,
            records.collect::<Result<_, _>>()?,
            async |_, records: &[Record]| {
                self.restores.borrow_mut().is_awaited = false;
                let keys = records.iter().filter_map(|record| record.position.last());
                let puts = join_all(keys.map(|key| self.put_during_restore(*key)));
                // Four slices are read at a time.
                futures::join!(
                    puts,
                    host::sleep(4 * pause_ms * u64::from(KEYS) / u64::from(SLICES))
                );
                Ok(Vec::new())
            },
        );
        let outcome = match backup {
            0 => self.run_restorer(&RestoreGoal::Cancel, &NoBackup).await,
            _ => self.run_restorer(&source.goal(), &source).await,
        };
        match outcome {
            Ok(
                RestoreOutcome::Restored(restore)
                | RestoreOutcome::AlreadyRestored(restore)
                | RestoreOutcome::AlreadyCommitted(restore),
            ) => Ok(restore.backup.id as u8),
            Ok(RestoreOutcome::Cancelled(_)) => Ok(0),
            // The earlier restore has ended before this command.
            Ok(RestoreOutcome::NothingToCancel) => self.backup_in_stage(Stage::Over).await,
            Err(RestoreError::Refused(RestoreRefusal::HasData)) => {
                let earlier = self.backup_in_stage(Stage::Over).await?;
                anyhow::ensure!(earlier > 0, RestoreRefusal::HasData);
                Ok(earlier)
            }
            Err(RestoreError::Refused(RestoreRefusal::OtherBackupNeeded)) => {
                Box::pin(self.run_command(self.backup_in_stage(Stage::Filled).await?, pause_ms)).await
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(super) async fn run_restorer(
        &self,
        goal: &RestoreGoal,
        source: &impl Source,
    ) -> Result<RestoreOutcome, RestoreError> {
        let layout = self.fetch_holders().await;
        let restorer = Restorer {
            members: self,
            layout: &layout.ok_or_else(|| RestoreError::Stalled("no member responded".to_owned()))?,
            // In half of the runs, each failure ends the command, and a new attempt takes over.
            retry_timeout: Duration::from_secs(self.knobs.seed / 4 % 2 * 2),
            notify: &|note| tracing::info!("RESTORE: {note}"),
        };
        Ok(Box::pin(restorer.run(goal, source, host::now_ms()))
            .await?
            .outcome)
    }

    /// Returns the number of the backup for which any member reports `stage`, or 0.
    async fn backup_in_stage(&self, stage: Stage) -> anyhow::Result<u8> {
        let layout = self
            .fetch_holders()
            .await
            .ok_or_else(|| anyhow::anyhow!("no member responded"))?;
        for holder in &layout.holders {
            let state = BackupClient::new(channel_to(holder))
                .restoring(RestoringRequest {})
                .await?
                .into_inner();
            if state.stage() == stage {
                return Ok(state.restore_id as u8);
            }
        }
        Ok(0)
    }

    async fn put_during_restore(&self, key: u8) {
        if !key.is_multiple_of(3) || !self.restores.borrow_mut().attempted_keys.insert(key) {
            return;
        }
        let put = Request::Put(PutRequest {
            bucket: BUCKET.to_owned(),
            key: vec![key].into(),
            value: vec![CLIENT_VALUE].into(),
            ..PutRequest::default()
        });
        if let Some(Response::Put(_)) = self.send(usize::from(key) % self.knobs.nodes, put).await {
            self.restores.borrow_mut().acked_keys.insert(key);
        }
    }

    /// I22: after a restore, the cluster has the entire backup, nothing from a cancelled restore, and all
    /// concurrent client writes. The client writes may be lost after two data loss events.
    pub(super) async fn check_restored(&self) {
        let Some(backup) = self.restores.borrow().restored else {
            return;
        };
        self.oracle().stats.restored = backup.into();
        for key in 0..2 * KEYS {
            let Some(values) = self.get_values(0, BUCKET, vec![key].into()).await else {
                return self
                    .oracle()
                    .report_violation("I22", format!("failed to read restored key {key}"));
            };
            let actual: BTreeSet<u8> = values.into_iter().flatten().collect();
            let restores = self.restores.borrow();
            let mut expected = BTreeSet::new();
            expected.extend((backup > 0 && (backup..backup + KEYS).contains(&key)).then_some(backup));
            let must_survive = restores.acked_keys.contains(&key) && self.oracle().stats.data_losses < 2;
            let has_survived = restores.attempted_keys.contains(&key) && actual.contains(&CLIENT_VALUE);
            expected.extend((must_survive || has_survived).then_some(CLIENT_VALUE));
            if actual != expected {
                let message = format!(
                    "after restoring backup {backup}, key {key} has {actual:?}, expected {expected:?}"
                );
                self.oracle().report_violation("I22", message);
            }
        }
    }
}

/// Returns a backup record as a member of the other cluster would have written it.
pub fn backup_record(backup: u8, key: u8) -> anyhow::Result<Record> {
    let actor = Actor {
        incarnation: backup.into(),
        epoch: 1,
    };
    let sibling = Sibling {
        stamp: Stamp::default(),
        expires_at_ms: None,
        op_id: None,
        content: Content::Value(Bytes::from(vec![backup])),
        has_own_expiry: false,
    };
    Ok(Record {
        position: Bytes::copy_from_slice(DataKey::new(BUCKET, &[key])?.as_bytes()),
        state: KeyState::from_write(&Seen::new(), Dot { actor, counter: 1 }, sibling).encode(),
    })
}
