//! `dynamo.v1.KeyValue`: the service for clients.

use std::sync::Arc;

use dynamo_mux::{ClientProtocol, ServerStream};
use dynamo_proto::{
    CLUSTER_METADATA,
    v1::{self, key_value_server::KeyValue},
};
use futures::stream::Empty;
use tonic::{Request, Response, Status, Streaming, body::Body, service::Interceptor};

use super::{deadline, response_budget::PrechargedBody};
use crate::{
    api::{
        Api,
        request::{KeyStream, Operation, is_background},
    },
    coordinator::{write::ContextSource, yield_for_cancellation},
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::write::ClientWrite,
    net::ConnectionInfo,
    security::Requester,
};

mod events;

mod limit;

mod stream;

pub(crate) struct KvService {
    api: Arc<Api>,
}

impl KvService {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        Self { api }
    }

    /// Decodes the metadata of a call.
    fn operation<'a, T>(&'a self, requester: &'a Requester, request: &Request<T>) -> Operation<'a> {
        let header = request.metadata().get("grpc-timeout");
        let timeout = header.and_then(|text| deadline::parse_timeout(text.to_str().ok()?));
        let deadline = Deadline::from_timeout(timeout, self.api.config.limits.request_timeout_ms);
        Operation::new(&self.api, requester, deadline)
            .with_background(is_background(request.metadata().as_ref()))
    }

    /// Splits a call into its operation and its message, unless the client has already cancelled it.
    async fn begin<'a, T>(&'a self, requester: &'a Requester, request: Request<T>) -> (Operation<'a>, T) {
        yield_for_cancellation().await;
        (self.operation(requester, &request), request.into_inner())
    }
}

/// Rejects requests that are addressed to another cluster. This happens when a client uses an address that
/// previously belonged to another node.
#[derive(Clone)]
pub(crate) struct ClusterIdCheck(pub(crate) Arc<Api>);

impl Interceptor for ClusterIdCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        if let (Some(target_id), Some(cluster_id)) = (
            request.metadata().get(CLUSTER_METADATA),
            self.0.cluster.membership.cluster_id(),
        ) && !uuid::Uuid::try_parse_ascii(target_id.as_bytes())
            .is_ok_and(|target_id| target_id.into_bytes() == cluster_id.0)
        {
            let message = format!(
                "this node belongs to cluster {cluster_id}, not to {target_id:?}; check that all of the client's \
                 endpoints lead to one cluster (a client of an older release must be restarted to change clusters)"
            );
            return Err(Failure::new(Reason::ForeignCluster, message).into());
        }
        Ok(request)
    }
}

#[tonic::async_trait]
impl KeyValue for KvService {
    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let limit = limit::reply_bytes_max(request.get_ref().reply_bytes_max, request.metadata());
        let requester = Requester::from_request(&request);
        let (operation, mut request) = self.begin(&requester, request).await;
        request.reply_bytes_max = limit;
        Ok(Response::new(operation.get(request).await?))
    }

    async fn get_linearizable(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let limit = limit::reply_bytes_max(request.get_ref().reply_bytes_max, request.metadata());
        let requester = Requester::from_request(&request);
        let (operation, mut request) = self.begin(&requester, request).await;
        request.reply_bytes_max = limit;
        Ok(Response::new(operation.get_linearizable(request).await?))
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::PutResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        let reply = operation
            .write(ClientWrite::Put(request), ContextSource::Request)
            .await?;
        Ok(Response::new(reply.into_put()))
    }

    async fn put_if(
        &self,
        request: Request<v1::PutIfRequest>,
    ) -> Result<Response<v1::PutIfResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        let reply = operation.write_if(request.put.map(ClientWrite::Put)).await?;
        Ok(Response::new(reply.into_put_if()))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        let reply = operation
            .write(ClientWrite::Delete(request), ContextSource::Request)
            .await?;
        Ok(Response::new(reply.into_delete()))
    }

    async fn delete_if(
        &self,
        request: Request<v1::DeleteIfRequest>,
    ) -> Result<Response<v1::DeleteIfResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        let reply = operation
            .write_if(request.delete.map(ClientWrite::Delete))
            .await?;
        Ok(Response::new(reply.into_delete_if()))
    }

    async fn update(
        &self,
        request: Request<v1::UpdateRequest>,
    ) -> Result<Response<v1::UpdateResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        let reply = operation
            .write(ClientWrite::Update(request), ContextSource::Request)
            .await?;
        Ok(Response::new(reply.into_update()))
    }

    async fn update_if(
        &self,
        request: Request<v1::UpdateIfRequest>,
    ) -> Result<Response<v1::UpdateIfResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        let reply = operation
            .write_if(request.update.map(ClientWrite::Update))
            .await?;
        Ok(Response::new(reply.into_update_if()))
    }

    async fn overwrite(
        &self,
        request: Request<v1::OverwriteRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        Ok(Response::new(operation.overwrite(request).await?.into_put()))
    }

    async fn get_and_touch(
        &self,
        request: Request<v1::GetAndTouchRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let get = request.get_ref().get.as_ref();
        let limit = limit::reply_bytes_max(get.map_or(0, |get| get.reply_bytes_max), request.metadata());
        let requester = Requester::from_request(&request);
        let (operation, mut request) = self.begin(&requester, request).await;
        if let Some(get) = &mut request.get {
            get.reply_bytes_max = limit;
        }
        Ok(Response::new(operation.get_and_touch(request).await?))
    }

    /// An empty placeholder stream. The watch's events are sent already encoded, in a [`PrechargedBody`] that
    /// bypasses tonic's encoder.
    type WatchStream = Empty<Result<v1::WatchEvent, Status>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let limit = limit::reply_bytes_max(request.get_ref().reply_bytes_max, request.metadata());
        let connection = ConnectionInfo::from_extensions(request.extensions());
        let requester = Requester::from_request(&request);
        let (operation, mut request) = (self.operation(&requester, &request), request.into_inner());
        request.reply_bytes_max = limit;
        let body = events::WatchBody(Some(
            operation.watch(request, connection, events::ENCODING).await?,
        ));
        let mut response = Response::new(futures::stream::empty());
        response
            .extensions_mut()
            .insert(PrechargedBody::new(Body::new(body)));
        Ok(response)
    }

    async fn ensure_bucket(
        &self,
        request: Request<v1::EnsureBucketRequest>,
    ) -> Result<Response<v1::EnsureBucketResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        Ok(Response::new(operation.ensure_bucket(request).await?))
    }

    async fn replica_get(
        &self,
        request: Request<v1::ReplicaGetRequest>,
    ) -> Result<Response<v1::ReplicaGetResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = (self.operation(&requester, &request), request.into_inner());
        Ok(Response::new(operation.replica_get(request).await?))
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        let limits = request.get_ref().requests.iter().map(|item| item.reply_bytes_max);
        let limit = limit::reply_bytes_max(limits.max().unwrap_or_default(), request.metadata());
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        Ok(Response::new(operation.batch_get(request.requests, limit).await?))
    }

    async fn batch_put(
        &self,
        request: Request<v1::BatchPutRequest>,
    ) -> Result<Response<v1::BatchPutResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        Ok(Response::new(operation.batch_put(request.requests).await?))
    }

    type ServeStream = ServerStream<ClientProtocol>;

    async fn serve(
        &self,
        request: Request<Streaming<v1::Requests>>,
    ) -> Result<Response<Self::ServeStream>, Status> {
        let closing = self.api.cluster.process.clients_closing().child_token();
        let shutdown = closing.clone().cancelled_owned();
        let stream = stream::ClientStream::new(
            Arc::clone(&self.api),
            closing,
            Requester::from_request(&request),
            ConnectionInfo::from_extensions(request.extensions()),
            is_background(request.metadata().as_ref()),
        );
        Ok(Response::new(dynamo_mux::serve(
            stream,
            request.into_inner(),
            shutdown,
            stream::BOUNDS,
            Arc::clone(&self.api.client_traffic),
        )))
    }

    type ListKeysStream = KeyStream;

    async fn list_keys(
        &self,
        request: Request<v1::ListKeysRequest>,
    ) -> Result<Response<Self::ListKeysStream>, Status> {
        let connection = ConnectionInfo::from_extensions(request.extensions());
        let requester = Requester::from_request(&request);
        let (operation, request) = (self.operation(&requester, &request), request.into_inner());
        Ok(Response::new(operation.list(request, connection).await?))
    }

    async fn get_ring(
        &self,
        request: Request<v1::GetRingRequest>,
    ) -> Result<Response<v1::GetRingResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (operation, request) = self.begin(&requester, request).await;
        Ok(Response::new(operation.get_ring(request)?))
    }
}
