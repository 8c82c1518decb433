//! Cancels a restore, which makes the members remove the restored records.

use dynamo_proto::admin::{CallOffRequest, Holder, RestoringRequest, restoring_response::Stage};
use futures::future::{join_all, try_join_all};

use super::{MemberClient, Members, RestoreError, RestoreStart, RestoreStep, Restorer, states};

impl<M: Members> Restorer<'_, M> {
    /// Cancels any restore in progress. No member serves reads until all have removed the restored records.
    /// Returns the number of records removed, summed over all replicas. If a member has completed the restore,
    /// ends the restore on the other members too, and fails.
    pub async fn cancel(&self) -> Result<u64, RestoreError> {
        let all = self.prepare_cancellation(None).await?;
        Ok(self.send_cancel(&all, false).await? + self.send_cancel(&all, true).await?)
    }

    /// Cancels any restore other than `id`, so that `id` can replace it. The members remove the restored
    /// records, but continue to reject reads.
    pub(super) async fn cancel_others(&self, id: u64) -> Result<(), RestoreError> {
        let others = self.prepare_cancellation(Some(id)).await?;
        self.send_cancel(&others, false).await.map(drop)
    }

    /// Returns all members, except those that are part of the restore `wanted_id`. Fails if the restore is
    /// complete. Every member must respond, because the restore may be complete on a single member.
    async fn prepare_cancellation(&self, wanted_id: Option<u64>) -> Result<Vec<&Holder>, RestoreError> {
        let holders = &self.layout.holders;
        let calls = holders.iter().map(|holder| async move {
            let send = |mut stub: MemberClient<M>| async move { stub.restoring(RestoringRequest {}).await };
            let state = self.call_with_retries(holder, send).await;
            state.map_err(|error| error.in_step(RestoreStep::Cancel, holder))
        });
        let states = try_join_all(calls).await?;
        let members = holders.iter().zip(&states);
        let Some(id) = states::completed_id(&states) else {
            let others = members.filter(|(_, state)| Some(state.restore_id) != wanted_id);
            return Ok(others.map(|(holder, _)| holder).collect());
        };
        self.finish(id, RestoreStart::Finishing).await?;
        let cancelled = members.filter(|(_, state)| state.stage() == Stage::CalledOff);
        let cancelled: Vec<&Holder> = cancelled.map(|(holder, _)| holder).collect();
        if cancelled.is_empty() {
            return Err(RestoreError::AlreadyComplete);
        }
        self.send_cancel(&cancelled, true).await?;
        Err(RestoreError::PartlyComplete)
    }

    /// Sends a restore cancellation to the members `holders`, and returns the number of records that they
    /// removed. `everywhere` confirms that all members have removed theirs, so that reads can resume.
    async fn send_cancel(&self, holders: &[&Holder], everywhere: bool) -> Result<u64, RestoreError> {
        let send =
            |mut stub: MemberClient<M>| async move { stub.call_off(CallOffRequest { everywhere }).await };
        let calls = holders.iter().map(|holder| async move {
            let response = self.call_with_retries(holder, send).await;
            let response = response.map_err(|error| error.in_step(RestoreStep::Cancel, holder))?;
            Ok(response.records)
        });
        join_all(calls).await.into_iter().sum()
    }
}
