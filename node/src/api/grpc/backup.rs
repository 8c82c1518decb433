//! `dynamo.admin.v1.Backup`: exports records for backups and imports them during restores.

use std::{sync::Arc, time::Duration};

use dynamo_core::health::Use;
use dynamo_proto::admin::{
    AdvanceRestoreRequest, AdvanceRestoreResponse, CallOffRequest, CallOffResponse, ChangesRequest,
    ChangesResponse, GatherRequest, GatherResponse, HandHintsRequest, HandHintsResponse, HoldersRequest,
    HoldersResponse, RaiseTokensRequest, RaiseTokensResponse, ReportProgressRequest, ReportProgressResponse,
    RestoreRequest, RestoreResponse, RestoredRequest, RestoredResponse, RestoringRequest, RestoringResponse,
    StageRecordsRequest, StageRecordsResponse, TakeInRequest, TakeInResponse,
    backup_server::{Backup, BackupServer},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::maintenance::{
    Maintenance,
    backup::{self, changes},
    restore::{self, legacy},
};

pub(crate) struct BackupService {
    maintenance: Arc<Maintenance>,
}

impl BackupService {
    /// Runs a step of a backup, and fails it if the disk stalls, so that the caller selects another primary.
    async fn run_unless_stalled<T>(
        &self,
        step: impl Future<Output = Result<T, Status>>,
    ) -> Result<Response<T>, Status> {
        let stall = async {
            while self.maintenance.replica.permits(Use::Write) {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            biased;
            result = step => result.map(Response::new),
            () = stall => Err(Status::unavailable("cannot back up from this node: its disk is stalled")),
        }
    }

    /// Runs a step of a restore in its own task, so that a disconnect cannot cancel it halfway.
    async fn run_to_completion<R, T: Send + 'static, F>(
        &self,
        step: impl FnOnce(Arc<Maintenance>, R) -> F,
        request: Request<R>,
    ) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let task = tokio::spawn(step(Arc::clone(&self.maintenance), request.into_inner()));
        let result = task
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        result.map(Response::new)
    }
}

/// Builds the backup service for the admin port.
pub(crate) fn service(maintenance: &Arc<Maintenance>) -> BackupServer<BackupService> {
    let bytes_max = maintenance.config.peer_message_bytes_max();
    let service = BackupService {
        maintenance: Arc::clone(maintenance),
    };
    BackupServer::new(service)
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(bytes_max)
}

#[tonic::async_trait]
impl Backup for BackupService {
    async fn holders(&self, _: Request<HoldersRequest>) -> Result<Response<HoldersResponse>, Status> {
        backup::holders(&self.maintenance.replica).map(Response::new)
    }

    async fn hand_hints(
        &self,
        request: Request<HandHintsRequest>,
    ) -> Result<Response<HandHintsResponse>, Status> {
        let step = backup::copy_hints(&self.maintenance, request.into_inner());
        self.run_unless_stalled(Box::pin(step)).await
    }

    async fn gather(&self, request: Request<GatherRequest>) -> Result<Response<GatherResponse>, Status> {
        let step = backup::pull_partition(&self.maintenance, request.into_inner());
        self.run_unless_stalled(Box::pin(step)).await
    }

    type ChangesStream = ReceiverStream<Result<ChangesResponse, Status>>;

    async fn changes(
        &self,
        request: Request<ChangesRequest>,
    ) -> Result<Response<Self::ChangesStream>, Status> {
        let responses = changes::start(&self.maintenance, request.into_inner())?;
        Ok(Response::new(ReceiverStream::new(responses)))
    }

    async fn advance_restore(
        &self,
        request: Request<AdvanceRestoreRequest>,
    ) -> Result<Response<AdvanceRestoreResponse>, Status> {
        self.run_to_completion(restore::advance, request).await
    }

    async fn stage_records(
        &self,
        request: Request<StageRecordsRequest>,
    ) -> Result<Response<StageRecordsResponse>, Status> {
        restore::throttle(&self.maintenance, &request.get_ref().records).await;
        self.run_to_completion(restore::stage, request).await
    }

    async fn raise_tokens(
        &self,
        request: Request<RaiseTokensRequest>,
    ) -> Result<Response<RaiseTokensResponse>, Status> {
        restore::raise_tokens(&self.maintenance.replica, request.into_inner()).await?;
        Ok(Response::new(RaiseTokensResponse {}))
    }

    async fn report_progress(
        &self,
        request: Request<ReportProgressRequest>,
    ) -> Result<Response<ReportProgressResponse>, Status> {
        let reports = &self.maintenance.backup_progress;
        reports.on_report(request.into_inner(), dynamo_clock::monotonic_ms());
        Ok(Response::new(ReportProgressResponse {}))
    }

    async fn restoring(&self, _: Request<RestoringRequest>) -> Result<Response<RestoringResponse>, Status> {
        Ok(Response::new(legacy::status(&self.maintenance.replica)))
    }

    async fn restore(&self, request: Request<RestoreRequest>) -> Result<Response<RestoreResponse>, Status> {
        self.run_to_completion(legacy::begin, request).await
    }

    async fn take_in(&self, request: Request<TakeInRequest>) -> Result<Response<TakeInResponse>, Status> {
        restore::throttle(&self.maintenance, &request.get_ref().records).await;
        self.run_to_completion(legacy::stage, request).await
    }

    async fn restored(
        &self,
        request: Request<RestoredRequest>,
    ) -> Result<Response<RestoredResponse>, Status> {
        self.run_to_completion(legacy::finish, request).await
    }

    async fn call_off(&self, request: Request<CallOffRequest>) -> Result<Response<CallOffResponse>, Status> {
        self.run_to_completion(legacy::cancel, request).await
    }
}
