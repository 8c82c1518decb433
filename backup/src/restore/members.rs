//! Calls to the members of the cluster that is being restored.

use std::{collections::BTreeSet, time::Duration};

use dynamo_proto::admin::{
    Holder, HoldersResponse, RaiseTokensRequest, Recipient, backup_client::BackupClient,
};
use futures::{FutureExt as _, future::try_join_all};
use tokio::time::{Instant, sleep};
use tonic::{
    Code, Response, Status,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

use super::{RETRY_INTERVAL, RestoreError, Restorer};

/// The transport to the members' admin ports.
pub trait Members {
    /// Adds the caller's credentials to each call.
    type Credentials: Interceptor;

    /// Returns the cluster's current members and partitions, or `None` if no member responds.
    fn fetch_layout(&self) -> impl Future<Output = Option<HoldersResponse>>;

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
}

impl<M: Members> Restorer<'_, M> {
    /// Makes the cluster's future fencing tokens greater than those of the cluster that was backed up. That
    /// cluster had reached `highest_round` at the time `backup_ms`.
    pub async fn raise_tokens(&self, highest_round: u32, backup_ms: u64) -> Result<(), RestoreError> {
        let request = RaiseTokensRequest {
            highest_round,
            backup_ms,
        };
        let send = |mut stub: MemberClient<M>| async move { stub.raise_tokens(request).await };
        let calls = self.primaries().map(|holder| self.call(holder, send));
        try_join_all(calls).await.map(drop)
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

    pub(super) fn recipient(&self, holder: &Holder) -> Recipient {
        Recipient {
            cluster_id: self.layout.cluster_id.clone(),
            member_id: holder.member_id.clone(),
        }
    }

    /// Returns a restorer for another layout, which retries calls for at most `retry_timeout`.
    pub(super) fn with<'b>(
        &'b self,
        layout: &'b HoldersResponse,
        retry_timeout: Duration,
    ) -> Restorer<'b, M> {
        Restorer {
            layout,
            retry_timeout: self.retry_timeout.min(retry_timeout),
            members: self.members,
            notify: self.notify,
        }
    }

    /// Retries a call until it succeeds, fails permanently, or `retry_timeout` runs out.
    pub(super) async fn call<T, F>(
        &self,
        holder: &Holder,
        send: impl Fn(MemberClient<M>) -> F,
    ) -> Result<T, RestoreError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let started_at = Instant::now();
        loop {
            let attempt = |stub| send(stub).map(|result| catch(Code::Unimplemented, result));
            match self.members.call(holder, attempt).await {
                Ok(response) => {
                    return response.map_err(|_| RestoreError::OlderRelease(holder.member_id.clone()));
                }
                Err(error) if error.is_transient && started_at.elapsed() < self.retry_timeout => {
                    sleep(RETRY_INTERVAL).await;
                }
                Err(error) => return Err(RestoreError::Member(holder.member_id.clone(), error)),
            }
        }
    }
}

/// Converts a failure with the status `code` to a response of `Err(message)`, which is not retried.
pub(super) fn catch<T>(
    code: Code,
    result: Result<Response<T>, Status>,
) -> Result<Response<Result<T, String>>, Status> {
    match result {
        Err(status) if status.code() == code => Ok(Response::new(Err(status.message().to_owned()))),
        result => result.map(|response| response.map(Ok)),
    }
}
