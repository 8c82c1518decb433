//! Members give a restore up, and remove what its backup has brought.

use dynamo_proto::admin::{CallOffRequest, Holder};
use futures::future::join_all;

use super::{Halted, MemberClient, Members, RestoreStep, Restorer};

impl<M: Members> Restorer<'_, M> {
    /// Ends whichever restore is under way. No member answers reads before all have removed what the backup has brought.
    /// Gives the number of copies that were removed.
    pub async fn cancel(&self) -> Result<u64, Halted> {
        let all: Vec<&Holder> = self.layout.holders.iter().collect();
        Ok(self.call_off(&all, false).await? + self.call_off(&all, true).await?)
    }

    /// Has members give up another restore than this one. They answer no reads yet.
    pub(super) async fn make_way(&self, id: u64) -> Result<(), Halted> {
        let asked = self.layout.holders.iter().map(|holder| async move {
            let told = self.part_of(holder).await;
            (!told.is_ok_and(|told| told.restore_id == id)).then_some(holder)
        });
        let others: Vec<&Holder> = join_all(asked).await.into_iter().flatten().collect();
        self.call_off(&others, false).await.map(drop)
    }

    /// They answer reads once they have heard that it is so `everywhere`.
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
