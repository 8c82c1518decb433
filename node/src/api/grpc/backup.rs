//! `dynamo.admin.v1.Backup`: exports records for backups and imports them during restores.

use std::sync::Arc;

use dynamo_proto::admin::{
    CallOffRequest, CallOffResponse, ChangesRequest, ChangesResponse, GatherRequest, GatherResponse,
    HandHintsRequest, HandHintsResponse, HoldersRequest, HoldersResponse, RaiseTokensRequest,
    RaiseTokensResponse, RestoreRequest, RestoreResponse, RestoredRequest, RestoredResponse,
    RestoringRequest, RestoringResponse, TakeInRequest, TakeInResponse,
    backup_server::{Backup, BackupServer},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::maintenance::{
    Maintenance,
    backup::{self, RestoreTracker, changes, restore},
};

pub(crate) struct BackupService {
    maintenance: Arc<Maintenance>,
    notes: Arc<RestoreTracker>,
}

/// Builds the backup service for the admin port.
pub(crate) fn service(maintenance: &Arc<Maintenance>) -> BackupServer<BackupService> {
    let bytes_max = maintenance.config.peer_message_bytes_max();
    let service = BackupService {
        maintenance: Arc::clone(maintenance),
        notes: Arc::new(RestoreTracker::load(maintenance.replica.records.store.as_ref())),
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
        backup::copy_hints(&self.maintenance, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn gather(&self, request: Request<GatherRequest>) -> Result<Response<GatherResponse>, Status> {
        backup::pull_partition(&self.maintenance, request.into_inner())
            .await
            .map(Response::new)
    }

    type ChangesStream = ReceiverStream<Result<ChangesResponse, Status>>;

    async fn changes(
        &self,
        request: Request<ChangesRequest>,
    ) -> Result<Response<Self::ChangesStream>, Status> {
        let responses = changes::start(&self.maintenance, request.into_inner())?;
        Ok(Response::new(ReceiverStream::new(responses)))
    }

    async fn restore(&self, request: Request<RestoreRequest>) -> Result<Response<RestoreResponse>, Status> {
        restore::begin(&self.maintenance.replica, &self.notes, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn raise_tokens(
        &self,
        request: Request<RaiseTokensRequest>,
    ) -> Result<Response<RaiseTokensResponse>, Status> {
        restore::raise_tokens(&self.maintenance.replica, request.into_inner()).await?;
        Ok(Response::new(RaiseTokensResponse {}))
    }

    async fn restoring(&self, _: Request<RestoringRequest>) -> Result<Response<RestoringResponse>, Status> {
        restore::status(&self.maintenance.replica, &self.notes)
            .await
            .map(Response::new)
    }

    async fn take_in(&self, request: Request<TakeInRequest>) -> Result<Response<TakeInResponse>, Status> {
        restore::ingest(&self.maintenance, &self.notes, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn restored(
        &self,
        request: Request<RestoredRequest>,
    ) -> Result<Response<RestoredResponse>, Status> {
        restore::finish(&self.maintenance.replica, &self.notes, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn call_off(&self, request: Request<CallOffRequest>) -> Result<Response<CallOffResponse>, Status> {
        restore::cancel(&self.maintenance, &self.notes, request.into_inner())
            .await
            .map(Response::new)
    }
}
