//! Ends an abandoned restore on the members.

use std::net::IpAddr;

use dynamo_core::types::MemberId;
use futures::future::join_all;

use crate::{
    admin::{Admin, AdminError},
    controller::model::observed::Observed,
};

/// Cancels the restore on all members. If any member has already completed the restore, completes it on all
/// members instead, because that member can no longer remove its records. The error is the reason for waiting.
pub(super) async fn end_restore(admin: &impl Admin, observed: &Observed) -> Result<(), String> {
    let completed = call_members(observed, |address| admin.completed_restore_id(address)).await?;
    if let Some(id) = completed.into_iter().flatten().next() {
        call_members(observed, |address| admin.finish_restore(address, id)).await?;
    }
    // Two phases, so that all members receive the cancellation before any of them serves reads.
    for everywhere in [false, true] {
        call_members(observed, |address| admin.cancel_restore(address, everywhere)).await?;
    }
    Ok(())
}

/// Calls all members concurrently. Returns their responses, or describes the first failure.
async fn call_members<T: Default, F: Future<Output = Result<T, AdminError>>>(
    observed: &Observed,
    call: impl Fn(IpAddr) -> F,
) -> Result<Vec<T>, String> {
    let ring = observed.ring.as_ref().ok_or("no member responds")?;
    let send = |member: &MemberId| {
        let address = observed.pods.get(member.as_str()).and_then(|pod| pod.ip);
        let response = observed.reports.get(member.as_str());
        let report = response.and_then(|response| response.as_ref().ok());
        let is_ready = report.is_some_and(|report| report.not_ready_reason.is_empty());
        let (member, response) = (member.clone(), address.map(&call));
        async move {
            match response.ok_or_else(|| format!("{member} is not running"))?.await {
                // A member of an earlier release that is serving cannot be in a restore.
                Err(error) if is_ready && error.is_unimplemented() => Ok(T::default()),
                Err(error) if error.is_unimplemented() => Err(format!(
                    "{member} runs a release that cannot cancel a restore: set spec.image to a newer \
                     release, and delete the pod"
                )),
                result => result.map_err(|error| format!("{member}: {error}")),
            }
        }
    };
    let results = join_all(ring.ring().members().iter().map(|member| send(&member.id))).await;
    results.into_iter().collect()
}
