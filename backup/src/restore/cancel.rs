//! Cancels a restore, which makes the members remove the restored records.

use dynamo_proto::admin::{CallOffRequest, Holder, RestoringRequest};
use futures::future::{join_all, try_join_all};

use super::{MemberClient, Members, RestoreError, RestoreStep, Restorer};

impl<M: Members> Restorer<'_, M> {
    /// Cancels any restore in progress. No member serves reads until all have removed the restored records.
    /// Returns the number of records removed, summed over all replicas.
    pub async fn cancel(&self) -> Result<u64, RestoreError> {
        let all: Vec<&Holder> = self.layout.holders.iter().collect();
        Ok(self.send_cancel(&all, false).await? + self.send_cancel(&all, true).await?)
    }

    /// Cancels any restore other than `id`, so that `id` can replace it. The members remove the restored
    /// records, but continue to reject reads.
    pub(super) async fn cancel_others(&self, id: u64) -> Result<(), RestoreError> {
        let checks = self.layout.holders.iter().map(|holder| async move {
            let send = |mut stub: MemberClient<M>| async move { stub.restoring(RestoringRequest {}).await };
            let state = self.call_with_retries(holder, send).await;
            let state = state.map_err(|error| error.in_step(RestoreStep::Cancel, holder));
            state.map(|state| (state.restore_id != id).then_some(holder))
        });
        let others: Vec<&Holder> = try_join_all(checks).await?.into_iter().flatten().collect();
        self.send_cancel(&others, false).await.map(drop)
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
