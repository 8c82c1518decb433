//! The protocol for restoring a full backup into an empty cluster: the calls to the members, their order and
//! the failure handling. `dynamoctl` runs it over real connections, and the simulator over its simulated
//! network.
//!
//! ```text
//!   begin ─▶ send_records ─▶ finish   all members join, receive their records, and serve reads
//!               └──────────▶ cancel   or they remove the restored records
//! ```
//!
//! Every step is idempotent, so an interrupted restore is simply run again from the start.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dynamo_proto::admin::{
    Holder, HoldersResponse, RaiseTokensRequest, RestoreRequest, RestoreResponse, RestoredRequest,
    RestoringRequest, RestoringResponse, StoredRecord, TakeInRequest, backup_client::BackupClient,
};
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};
use tonic::{
    Code, Response, Status,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

use crate::Record;

mod cancel;
mod states;

/// Delay between retries of a call to a member.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The transport to the members' admin ports.
pub trait Members {
    /// Adds the caller's credentials to each call.
    type Credentials: Interceptor;

    /// Runs `send` with a client for the member `holder`.
    fn call<T, F>(
        &self,
        holder: &Holder,
        send: impl FnOnce(MemberClient<Self>) -> F,
    ) -> impl Future<Output = Result<T, CallError>>
    where
        F: Future<Output = Result<Response<T>, Status>>;
}

/// The gRPC client for one member.
pub type MemberClient<M> = BackupClient<InterceptedService<Channel, <M as Members>::Credentials>>;

/// A failed call to a member.
#[derive(Debug, Clone)]
pub struct CallError {
    /// A short description of why the call to the member failed.
    pub reason: String,
    /// True if the failure is transient, so that a retry may succeed.
    pub is_transient: bool,
}

impl CallError {
    /// Classifies the status of a failed call.
    pub fn from_status(status: &Status) -> Self {
        // Only transport errors have a source. A status returned by the node has none.
        let is_transport_error = std::error::Error::source(status).is_some();
        let is_transient = is_transport_error || status.code() == Code::Unavailable;
        let reason = if is_transport_error {
            "it does not respond".to_owned()
        } else {
            status.message().to_owned()
        };
        Self { reason, is_transient }
    }

    fn in_step(self, step: RestoreStep, holder: &Holder) -> RestoreError {
        RestoreError::Member {
            step,
            member: holder.member_id.clone(),
            reason: self.reason,
        }
    }
}

/// The reason that a restore stopped.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A member rejected a call or did not respond.
    #[error("{member}: {reason}")]
    Member {
        /// The step of the restore protocol in which the call failed.
        step: RestoreStep,
        /// ID of the member whose call failed.
        member: String,
        /// A short description of why the call to the member failed.
        reason: String,
    },
    /// The hash sum that this member returned does not match the records sent to it.
    #[error("{0} received different records than were sent (checksum mismatch)")]
    ChecksumMismatch(String),
    /// Records cannot be restored, because all primaries of their partition have been declared dead.
    #[error("all primaries of a partition have been declared dead, so no member can store its records")]
    NoPrimary,
    /// The restore that was to be cancelled or replaced is complete on at least one member.
    #[error("a member has already completed the restore; no data was removed")]
    AlreadyComplete,
    /// A cancellation has raced with the completion of the restore. The restore has now ended on all members.
    #[error(
        "some members completed the restore and others cancelled it, so part of the backup may be missing"
    )]
    PartlyComplete,
}

/// A step of the restore protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreStep {
    /// The dry run before a restore, which checks that all members respond and are empty.
    Check,
    /// Putting the members into restore mode, in which they accept the backup's records and reject reads.
    Join,
    /// Sending the backup's records to the members, or notifying the members that the restore is complete.
    Fill,
    /// Cancelling a restore.
    Cancel,
}

/// The state in which [`Restorer::begin`] found the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreStart {
    /// The members are ready to receive records.
    Started {
        /// True if several members had lost their data when they joined, so they cannot recover it from each
        /// other.
        accepts_loss: bool,
    },
    /// All records are already restored, but not every member has been notified of completion.
    Finishing,
    /// The restore finished earlier, and clients may have changed the data since.
    AlreadyRestored,
}

/// Coordinates restores across the members of a cluster. Each restore has an ID, which stays the same across
/// attempts.
pub struct Restorer<'a, M> {
    /// The transport for calls to the admin ports of the members that are being restored.
    pub members: &'a M,
    /// The members, and the primaries of each partition.
    pub layout: &'a HoldersResponse,
    /// How long to retry calls to an unreachable member.
    pub retry_timeout: Duration,
    /// Reports retries and possible data loss to the user.
    pub notify: &'a dyn Fn(&str),
}

impl<M: Members> Restorer<'_, M> {
    /// Queries all members for the restore that they are running or have finished, or `None` if no member
    /// reports one. A restore counts as complete once any member has completed it, unless it is being cancelled.
    pub async fn current_restore(&self) -> Option<RestoringResponse> {
        let calls = self
            .layout
            .holders
            .iter()
            .map(|holder| self.restore_state_of(holder));
        // Ignore errors: members of earlier releases do not implement this call.
        let states: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
        states::cluster_state(&states).cloned()
    }

    /// Puts all members into restore mode for the restore `id`, and returns how far an earlier attempt got.
    /// `backup` is the backup's display name. If `replace_other` is true, members cancel any other restore
    /// first.
    pub async fn begin(
        &self,
        id: u64,
        backup: &str,
        replace_other: bool,
    ) -> Result<RestoreStart, RestoreError> {
        if replace_other {
            self.cancel_others(id).await?;
        }
        // Do a dry run on all members first, so that no member of a non-empty cluster stops serving.
        let dry_runs = join_all(self.primaries().map(|holder| self.dry_run_join(holder, id))).await;
        let is_in_progress = dry_runs.iter().flatten().any(|response| response.again);
        if dry_runs.iter().flatten().any(|response| response.finished) {
            // A member forgets the restore once it is notified that all members know of its completion.
            return Ok(if is_in_progress {
                RestoreStart::Finishing
            } else {
                RestoreStart::AlreadyRestored
            });
        }
        // If any member is already in the restore, the cluster was empty when it began. Members that have
        // data or have lost it may then join too.
        let joins = replace_other || is_in_progress;
        if !joins {
            for (holder, response) in self.primaries().zip(dry_runs) {
                response.map_err(|error| error.in_step(RestoreStep::Check, holder))?;
            }
        }
        let request = &RestoreRequest {
            restore_id: id,
            dry_run: false,
            backup: backup.to_owned(),
            joins,
        };
        for holder in self.primaries() {
            let send = |mut stub: MemberClient<M>| async move { stub.restore(request.clone()).await };
            let joined = if joins {
                self.call_with_retries(holder, send).await
            } else {
                self.members.call(holder, send).await
            };
            joined.map_err(|error| error.in_step(RestoreStep::Join, holder))?;
        }
        let joined = join_all(self.primaries().map(|holder| self.dry_run_join(holder, id))).await;
        let lost: Vec<&str> = self
            .primaries()
            .zip(&joined)
            .filter(|(_, response)| response.as_ref().is_ok_and(|response| response.lost))
            .map(|(holder, _)| holder.member_id.as_str())
            .collect();
        let accepts_loss = lost.len() > 1;
        if accepts_loss {
            (self.notify)(&format!(
                "{} have lost their data since the restore began: earlier client writes may be missing",
                lost.join(" and ")
            ));
        }
        Ok(RestoreStart::Started { accepts_loss })
    }

    /// Makes the cluster's future fencing tokens greater than those of the cluster that was backed up. That
    /// cluster had reached `highest_round` at the time `backup_ms`. Skips members of older releases with a note.
    pub async fn raise_tokens(&self, highest_round: u32, backup_ms: u64) -> Result<(), RestoreError> {
        let request = RaiseTokensRequest {
            highest_round,
            backup_ms,
        };
        let calls = self.primaries().map(|holder| async move {
            let send = |mut stub: MemberClient<M>| async move {
                match stub.raise_tokens(request).await {
                    Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(false)),
                    result => result.map(|response| response.map(|_| true)),
                }
            };
            let result = self.call_with_retries(holder, send).await;
            result.map_err(|error| error.in_step(RestoreStep::Fill, holder))
        });
        if try_join_all(calls).await?.contains(&false) {
            (self.notify)(
                "some members run an older release, so fencing tokens can be lower than before the restore",
            );
        }
        Ok(())
    }

    /// Sends backup records to their primaries as part of the restore `id`, and verifies the returned
    /// checksums. Idempotent, so a member that restarts can safely receive the same records again.
    pub async fn send_records(&self, id: u64, records: Vec<Record>) -> Result<(), RestoreError> {
        let mut batches: BTreeMap<u32, (u64, Vec<StoredRecord>)> = BTreeMap::new();
        let shift = u64::BITS - self.layout.partitions.len().ilog2();
        for record in records {
            let fingerprint = record.fingerprint();
            let primaries = &self.layout.partitions[(fingerprint.key >> shift) as usize].holders;
            if primaries.is_empty() {
                return Err(RestoreError::NoPrimary);
            }
            let stored = StoredRecord {
                position: record.position,
                state: record.state,
            };
            for index in primaries {
                let (sum, batch) = batches.entry(*index).or_default();
                *sum = sum.wrapping_add(fingerprint.record);
                batch.push(stored.clone());
            }
        }
        let sends = batches.into_iter().map(|(index, (sum, records))| async move {
            let holder = &self.layout.holders[index as usize];
            let request = &TakeInRequest {
                restore_id: id,
                records,
            };
            let send = |mut stub: MemberClient<M>| async move { stub.take_in(request.clone()).await };
            match self.call_with_retries(holder, send).await {
                Ok(response) if response.sum == sum => Ok(()),
                Ok(_) => Err(RestoreError::ChecksumMismatch(holder.member_id.clone())),
                Err(error) => Err(error.in_step(RestoreStep::Fill, holder)),
            }
        });
        try_join_all(sends).await.map(drop)
    }

    /// Finishes the restore in two phases. Members serve reads once all members have all records, and none
    /// forgets the restore until all have been notified of that.
    pub async fn finish(&self, id: u64, start: RestoreStart) -> Result<(), RestoreError> {
        for everywhere in [false, true] {
            for holder in self.primaries() {
                let error = match self.dry_run_join(holder, id).await {
                    Ok(response) if response.again => None,
                    // This member has already completed both phases and operates normally.
                    Ok(response) if response.finished => continue,
                    Ok(_) => Some(CallError {
                        reason: "the member lost its data during the restore".to_owned(),
                        is_transient: false,
                    }),
                    Err(error) => Some(error),
                };
                match error {
                    // The member lost its data after the restore was complete, and recovers it from the other
                    // members.
                    Some(error)
                        if !error.is_transient && (start == RestoreStart::Finishing || everywhere) =>
                    {
                        continue;
                    }
                    Some(error) => return Err(error.in_step(RestoreStep::Fill, holder)),
                    None => {}
                }
                let accept_loss = start == RestoreStart::Started { accepts_loss: true };
                self.send_restored(holder, id, everywhere, accept_loss)
                    .await
                    .map_err(|error| error.in_step(RestoreStep::Fill, holder))?;
            }
        }
        Ok(())
    }

    /// Notifies all members again that the restore `id` is complete everywhere, in case any missed it. Best
    /// effort: errors are ignored.
    pub async fn notify_finished(&self, id: u64) {
        let holders = self.layout.holders.iter();
        join_all(holders.map(|holder| self.send_restored(holder, id, true, false))).await;
    }

    /// Returns the members that are primaries of a partition. Members that are still joining receive their
    /// data from these.
    fn primaries(&self) -> impl Iterator<Item = &Holder> {
        let partitions = self.layout.partitions.iter();
        let indexes: BTreeSet<u32> = partitions
            .flat_map(|primaries| primaries.holders.iter().copied())
            .collect();
        indexes
            .into_iter()
            .filter_map(|index| self.layout.holders.get(index as usize))
    }

    async fn restore_state_of(&self, holder: &Holder) -> Result<RestoringResponse, CallError> {
        let send = |mut stub: MemberClient<M>| async move { stub.restoring(RestoringRequest {}).await };
        self.members.call(holder, send).await
    }

    async fn dry_run_join(&self, holder: &Holder, id: u64) -> Result<RestoreResponse, CallError> {
        let request = RestoreRequest {
            restore_id: id,
            dry_run: true,
            ..RestoreRequest::default()
        };
        let send = |mut stub: MemberClient<M>| async move { stub.restore(request).await };
        self.members.call(holder, send).await
    }

    async fn send_restored(
        &self,
        holder: &Holder,
        id: u64,
        everywhere: bool,
        accept_loss: bool,
    ) -> Result<(), CallError> {
        let request = RestoredRequest {
            restore_id: id,
            everywhere,
            accept_loss,
        };
        let send = |mut stub: MemberClient<M>| async move { stub.restored(request).await };
        self.members.call(holder, send).await.map(drop)
    }

    /// Retries a call until it succeeds, fails permanently, or `retry_timeout` runs out.
    async fn call_with_retries<T, F>(
        &self,
        holder: &Holder,
        send: impl Fn(MemberClient<M>) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (started_at, mut notified) = (Instant::now(), false);
        loop {
            match self.members.call(holder, &send).await {
                Err(error) if error.is_transient && started_at.elapsed() < self.retry_timeout => {
                    if !std::mem::replace(&mut notified, true) {
                        (self.notify)(&format!("{}: {}; trying again", holder.member_id, error.reason));
                    }
                    sleep(RETRY_INTERVAL).await;
                }
                response => return response,
            }
        }
    }
}
