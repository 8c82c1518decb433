//! Runs the restore protocol of [`dynamo_core::restore`] against the members of a cluster. `dynamoctl` runs it
//! over real connections, also for the operator, and the simulator over its simulated network.

use std::time::Duration;

use dynamo_core::restore::{
    DriverStep, MissingFile, Restore, RestoreCommand, RestoreDriver, RestoreGoal, RestoreOutcome,
    RestorePhase, RestoreRefusal, RestoreReport,
};
use dynamo_proto::admin::{AdvanceRestoreRequest, HoldersResponse};
use futures::future::join_all;
use prost::Message as _;
use tokio::time::{Instant, sleep};

use crate::Record;

mod load;
mod members;

pub use members::{CallError, MemberClient, Members};

/// Delay between retries of a call to a member.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between reports while the members merge.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a call is retried before the layout is fetched again, in which the member may have been replaced.
const CALL_RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The backup that a command restores.
pub trait Source {
    /// Passes the records of a slice to `send`, in batches. Returns the files that could not be read.
    fn read_slice(
        &self,
        slice: u32,
        send: impl AsyncFnMut(Vec<Record>) -> Result<(), RestoreError>,
    ) -> impl Future<Output = Result<Vec<MissingFile>, RestoreError>>;

    /// Reports the number of slices that remain to be loaded or merged.
    fn on_progress(&self, _phase: RestorePhase, _remaining: usize) {}
}

/// The source of a cancellation, which needs slices only if a member lacks those of a committed restore.
pub struct NoBackup;

impl Source for NoBackup {
    async fn read_slice(
        &self,
        slice: u32,
        _send: impl AsyncFnMut(Vec<Record>) -> Result<(), RestoreError>,
    ) -> Result<Vec<MissingFile>, RestoreError> {
        Ok(vec![MissingFile {
            file: format!("slice {slice}"),
            records: 0,
            reason: format!("slice {slice} was not on all its members when cancel-restore ended the restore"),
        }])
    }
}

/// The reason that a restore stopped.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The state of the cluster does not allow the command.
    #[error(transparent)]
    Refused(#[from] RestoreRefusal),
    /// The member with this ID rejected a call or did not respond.
    #[error("{}: {}", .0, .1.reason)]
    Member(String, CallError),
    /// The members respond, but make no progress for this reason.
    #[error("{0}")]
    Stalled(String),
    /// The backup cannot be read.
    #[error(transparent)]
    Source(#[from] crate::Error),
    /// The member with this ID runs a release before format generation 5, which lacks the restore protocol.
    #[error("{0} runs a release before format generation 5")]
    OlderRelease(String),
    /// Any other failure that a retry does not resolve.
    #[error("{0}")]
    Failed(String),
}

/// The result of a command that has run to its end.
#[derive(Debug)]
pub struct RestoreResult {
    /// The final state.
    pub outcome: RestoreOutcome,
    /// The number of records that were staged when the command began, summed over all replicas.
    pub staged_records: u64,
}

/// Runs restore commands on a cluster.
pub struct Restorer<'a, M> {
    /// The transport for calls to the members' admin ports.
    pub members: &'a M,
    /// The members, and the primaries of each partition, when the command begins.
    pub layout: &'a HoldersResponse,
    /// How long to retry without progress.
    pub retry_timeout: Duration,
    /// Reports retries and possible data loss to the user.
    pub notify: &'a dyn Fn(&str),
}

/// The state of a command that survives its retries.
struct Run {
    driver: RestoreDriver,
    /// The number of times that slices were sent.
    passes: u32,
    staged_records: Option<u64>,
    /// The last step, and the number of slices that the members had yet to stage or merge.
    position: Option<(DriverStep, usize)>,
    /// The time of the first failure at that position.
    stalled_since: Option<Instant>,
}

impl<M: Members> Restorer<'_, M> {
    /// Returns the restore that is in progress on any member that responds.
    pub async fn unfinished(&self) -> Option<Restore> {
        self.find_unfinished().await.ok().flatten()
    }

    /// Like [`unfinished`](Self::unfinished), but returns `None` only if all members have responded.
    pub async fn find_unfinished(&self) -> Result<Option<Restore>, RestoreError> {
        let restorer = self.with(self.layout, Duration::ZERO);
        let reports = restorer.send(&RestoreCommand::default(), false).await;
        let results: Vec<_> = reports
            .into_iter()
            .map(|report| Ok(report?.record.restore))
            .collect();
        let states: Vec<Restore> = results.iter().flatten().flatten().cloned().collect();
        if states.iter().any(|state| state.phase().is_in_progress()) {
            return Ok(Restore::newest(states.iter()));
        }
        results.into_iter().find_map(Result::err).map_or(Ok(None), Err)
    }

    /// Runs a command to its end. `random` must differ between commands. After an error or an interruption, any
    /// later command continues from the members' state.
    pub async fn run(
        &self,
        goal: &RestoreGoal,
        source: &impl Source,
        random: u64,
    ) -> Result<RestoreResult, RestoreError> {
        let mut layout = self.layout.clone();
        let mut run = Run {
            driver: RestoreDriver::new(goal.clone(), random),
            passes: 0,
            staged_records: None,
            position: None,
            stalled_since: None,
        };
        loop {
            let error = match self
                .with(&layout, CALL_RETRY_TIMEOUT)
                .drive(&mut run, source)
                .await
            {
                Err(
                    error @ (RestoreError::Stalled(_)
                    | RestoreError::Member(
                        _,
                        CallError {
                            is_transient: true, ..
                        },
                    )),
                ) => error,
                result => return result,
            };
            if run.stalled_since.is_none() {
                (self.notify)(&format!("{error}; trying again"));
            }
            if run.stalled_since.get_or_insert_with(Instant::now).elapsed() >= self.retry_timeout {
                return Err(error);
            }
            sleep(RETRY_INTERVAL).await;
            let current = self.members.fetch_layout().await;
            layout = current
                .filter(|current| current.cluster_id == layout.cluster_id)
                .unwrap_or(layout);
        }
    }

    /// Executes the driver's steps until the command ends or a step fails.
    async fn drive(&self, run: &mut Run, source: &impl Source) -> Result<RestoreResult, RestoreError> {
        let (mut command, mut accept_loss) = (RestoreCommand::default(), false);
        loop {
            let reports: Vec<_> = self
                .send(&command, accept_loss)
                .await
                .into_iter()
                .collect::<Result<_, _>>()?;
            let staged = reports.iter().map(|report| report.staged_records);
            let staged_records = *run.staged_records.get_or_insert(staged.sum());
            let step = run.driver.next(&reports, self.layout.ring_hash)?;
            let remaining = reports
                .iter()
                .map(|report| report.needed.len() * 2 + report.unmerged as usize);
            let position = Some((step.clone(), remaining.sum()));
            if run.position != position {
                (run.position, run.stalled_since) = (position, None);
            }
            let previous = std::mem::take(&mut command);
            accept_loss = false;
            match step {
                DriverStep::Done(outcome) => {
                    return Ok(RestoreResult {
                        outcome,
                        staged_records,
                    });
                }
                DriverStep::Send(next) if next == previous => {
                    return Err(RestoreError::Stalled(
                        "a member has rejected the next phase".to_owned(),
                    ));
                }
                DriverStep::Send(next) => {
                    let is_last = next.proposal.as_ref().map(Restore::phase) == Some(RestorePhase::Restored);
                    let is_recovering = reports.iter().map(|report| report.facts.is_recovering);
                    accept_loss = is_last && self.must_accept_loss(is_recovering);
                    command = next;
                }
                DriverStep::Load(restore) => {
                    run.passes += 1;
                    self.load(&restore, run.passes, &reports, source).await?;
                }
                DriverStep::AwaitMerge => {
                    let unmerged = reports.iter().map(|report| report.unmerged as usize);
                    source.on_progress(RestorePhase::Merging, unmerged.max().unwrap_or_default());
                    sleep(POLL_INTERVAL).await;
                }
                DriverStep::AwaitRing => {
                    // A ring transition waits for all recoveries.
                    let is_recovering = reports.iter().map(|report| report.facts.is_recovering);
                    if run.stalled_since.is_none() && self.must_accept_loss(is_recovering) {
                        command.attempt = reports[0].record.promised;
                        self.send(&command, true).await;
                    }
                    let reason =
                        "a ring change must finish first; `dynamoctl change status` shows its progress";
                    return Err(RestoreError::Stalled(reason.to_owned()));
                }
            }
        }
    }

    /// Returns true, and warns, if several members have lost their disks, so that they would wait for each other.
    fn must_accept_loss(&self, is_recovering: impl Iterator<Item = bool>) -> bool {
        let count = is_recovering.filter(|is_recovering| *is_recovering).count();
        if count > 1 {
            (self.notify)(&format!(
                "{count} members have lost their data during the restore. They get the backup again, but client \
                 writes since the start of the restore may be missing"
            ));
        }
        count > 1
    }

    /// Sends a command to all members, and returns their reports.
    async fn send(
        &self,
        command: &RestoreCommand,
        accept_loss: bool,
    ) -> Vec<Result<RestoreReport, RestoreError>> {
        let calls = self.layout.holders.iter().map(|holder| async move {
            let member = &holder.member_id;
            let request = &AdvanceRestoreRequest {
                recipient: Some(self.recipient(holder)),
                command: command.encode_to_vec().into(),
                accept_loss,
            };
            let send = |mut stub: MemberClient<M>| async move { stub.advance_restore(request.clone()).await };
            let response = self.call(holder, send).await?;
            let report = RestoreReport::decode(response.report)
                .map_err(|error| RestoreError::Failed(format!("{member} sent an invalid report: {error}")))?;
            if response.merge_error.is_empty() || report.record.phase() != Some(RestorePhase::Merging) {
                return Ok(report);
            }
            Err(RestoreError::Stalled(format!(
                "{member} cannot merge the backup: {}",
                response.merge_error
            )))
        });
        join_all(calls).await
    }
}
