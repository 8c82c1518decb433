//! Cancels a restore, which makes the members remove the restored records.

use dynamo_proto::admin::{CallOffRequest, Holder};
use futures::future::join_all;

use super::{Halted, MemberClient, Members, RestoreStep, Restorer};

impl<M: Members> Restorer<'_, M> {
    /// Cancels any restore in progress. No member serves reads until all have removed the restored records.
    /// Returns the number of records removed, summed over all replicas.
    pub async fn cancel(&self) -> Result<u64, Halted> {
        let all: Vec<&Holder> = self.layout.holders.iter().collect();
        Ok(self.call_off(&all, false).await? + self.call_off(&all, true).await?)
    }

    /// Cancels any restore other than `id`. The members do not serve reads yet.
    pub(super) async fn make_way(&self, id: u64) -> Result<(), Halted> {
        let asked = self.layout.holders.iter().map(|holder| async move {
            let told = self.part_of(holder).await;
            (!told.is_ok_and(|told| told.restore_id == id)).then_some(holder)
        });
        let others: Vec<&Holder> = join_all(asked).await.into_iter().flatten().collect();
        self.call_off(&others, false).await.map(drop)
    }

    /// Sends the cancellation to `holders`. They resume serving reads once they receive it with `everywhere`
    /// set.
    async fn call_off(&self, holders: &[&Holder], everywhere: bool) -> Result<u64, Halted> {
        let send =
            |mut stub: MemberClient<M>| async move { stub.call_off(CallOffRequest { everywhere }).await };
        let told = holders.iter().map(|holder| async move {
            let answer = self.insist(holder, send).await;
            let answer = answer.map_err(|refused| refused.in_step(RestoreStep::Cancel, holder))?;
            Ok(answer.records)
        });
        join_all(told).await.into_iter().sum()
    }
}
