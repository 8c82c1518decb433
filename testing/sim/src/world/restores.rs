//! Restores backups of another cluster with the same code as `dynamoctl`, and retries after each failure.
//!
//! The backups fill a separate bucket that the oracle does not track, so this module checks I22 itself.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use dynamo_backup::{
    Record,
    restore::{CallError, MemberClient, Members, RestoreStart, Restorer},
};
use dynamo_core::version::{Actor, Content, Dot, KeyState, Seen, Sibling, Stamp};
use dynamo_proto::{
    admin::{Holder, backup_client::BackupClient, restoring_response::Stage},
    v1::{PutRequest, request::Request, response::Response},
};
use dynamo_storage::DataKey;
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

pub(super) struct SimulatedMembers;

impl Members for SimulatedMembers {
    type Credentials = fn(tonic::Request<()>) -> Result<tonic::Request<()>, Status>;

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
    /// Restores a backup, replacing any restore in progress. Backup 0 only cancels that restore. Each key
    /// takes `pause_ms`.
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
        let layout = self.fetch_holders().await;
        let restorer = Restorer {
            members: &SimulatedMembers,
            layout: &layout.ok_or_else(|| anyhow::anyhow!("no member responded"))?,
            retry_timeout: Duration::from_secs(2),
            notify: &|note| tracing::info!("RESTORE: {note}"),
        };
        let (id, status) = (u64::from(backup), restorer.current_restore().await);
        if let Some(completed) = status
            .as_ref()
            .filter(|status| status.stage() == Stage::Over && status.restore_id != id)
        {
            // The earlier restore is past the point where it can be replaced or cancelled, so finish it.
            let id = completed.restore_id;
            restorer.finish(id, RestoreStart::Finishing).await?;
            return Ok(id as u8);
        }
        if backup == 0 {
            restorer.cancel().await?;
            return Ok(0);
        }
        let replaces =
            status.is_some_and(|status| status.restore_id != id || status.stage() == Stage::CalledOff);
        let begun = restorer.begin(id, &format!("backup {backup}"), replaces).await?;
        self.restores.borrow_mut().is_awaited = false;
        if matches!(begun, RestoreStart::Started { .. }) {
            for key in backup..backup + KEYS {
                restorer
                    .send_records(id, vec![backup_record(backup, key)?])
                    .await?;
                futures::join!(self.put_during_restore(key), host::sleep(pause_ms));
            }
        }
        if begun != RestoreStart::AlreadyRestored {
            restorer.finish(id, begun).await?;
        }
        Ok(backup)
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
    };
    Ok(Record {
        position: Bytes::copy_from_slice(DataKey::new(BUCKET, &[key])?.as_bytes()),
        state: KeyState::from_write(&Seen::new(), Dot { actor, counter: 1 }, sibling).encode(),
    })
}
