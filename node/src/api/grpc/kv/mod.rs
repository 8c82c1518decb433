//! `dynamo.v1.KeyValue`: the service for clients.

use std::{pin::Pin, sync::Arc};

use dynamo_core::{
    access::{Action, Right},
    listing::PrefixSet,
};
use dynamo_mux::{ClientProtocol, ServerStream};
use dynamo_proto::{
    CLUSTER_METADATA,
    peer::AnyValue,
    v1::{self, key_value_server::KeyValue},
};
use futures::{Stream, StreamExt as _, future::join_all, stream::Empty};
use prost::Message as _;
use tonic::{Request, Response, Status, Streaming, body::Body, service::Interceptor};

use self::operations::Operation;
use super::{deadline, response_budget::PrechargedBody};
use crate::{
    api::{Api, admin::buckets},
    config::{BATCH_KEYS_MAX, PAGE_KEYS_MAX},
    coordinator::{Arrival, BatchSize, Permit, list, write::ContextSource, yield_for_cancellation},
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
    messages::{
        conditional::ConditionalReply,
        convert, reply_size,
        write::{ClientWrite, WriteReply},
    },
    net::ConnectionInfo,
    security::{Requester, Security},
    telemetry::metrics::ClientOperation,
    watch::{self, EncodedEvents, EventEncoding},
};

mod events;

mod limit;

mod operations;

pub(crate) mod record;

mod stream;

/// Number of keys of a batch that are read concurrently if the reply has a size limit.
const BATCH_READ_CONCURRENCY: usize = 16;

pub(crate) struct KvService {
    api: Arc<Api>,
}

impl KvService {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        Self { api }
    }

    /// Starts a watch whose events are written in `encoding`.
    pub(crate) async fn open_watch(
        &self,
        request: Request<v1::WatchRequest>,
        encoding: EventEncoding,
    ) -> Result<EncodedEvents, Failure> {
        let limit = limit::reply_bytes_max(request.get_ref().reply_bytes_max, request.metadata());
        let (requester, connection) = (
            Requester::from_request(&request),
            ConnectionInfo::from_extensions(request.extensions()),
        );
        let mut request = request.into_inner();
        authorize(&self.api.security, &requester, Right::Read, &request.bucket)?;
        request.reply_bytes_max = limit;
        watch::open(&self.api.watches, request, requester, connection, encoding).await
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
                "this node belongs to cluster {cluster_id}, not to {target_id:?}; if that cluster no longer exists, \
                 restart the client"
            );
            return Err(Failure::new(Reason::ForeignCluster, message).into());
        }
        Ok(request)
    }
}

type KeyStream = Pin<Box<dyn Stream<Item = Result<v1::ListKeysResponse, Status>> + Send>>;

#[tonic::async_trait]
impl KeyValue for KvService {
    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let limit = limit::reply_bytes_max(request.get_ref().reply_bytes_max, request.metadata());
        let requester = Requester::from_request(&request);
        let (deadline, mut request) = self.begin(request).await;
        request.reply_bytes_max = limit;
        Ok(Response::new(
            self.operation(&requester, deadline).get(request).await?,
        ))
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::PutResponse>, Status> {
        let reply = self.write(request, ClientWrite::Put).await?;
        Ok(Response::new(reply.into_put()))
    }

    async fn overwrite(
        &self,
        request: Request<v1::OverwriteRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        let reply = self.operation(&requester, deadline).overwrite(request).await?;
        Ok(Response::new(reply.into_put()))
    }

    async fn get_and_touch(
        &self,
        request: Request<v1::GetAndTouchRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        Ok(Response::new(self.touch(request).await?))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let reply = self.write(request, ClientWrite::Delete).await?;
        Ok(Response::new(reply.into_delete()))
    }

    async fn update(
        &self,
        request: Request<v1::UpdateRequest>,
    ) -> Result<Response<v1::UpdateResponse>, Status> {
        let reply = self.write(request, ClientWrite::Update).await?;
        Ok(Response::new(reply.into_update()))
    }

    async fn put_if(
        &self,
        request: Request<v1::PutIfRequest>,
    ) -> Result<Response<v1::PutIfResponse>, Status> {
        let request = request.map(|request| request.put.map(ClientWrite::Put));
        Ok(Response::new(self.write_if(request, None).await?.into_put_if()))
    }

    async fn update_if(
        &self,
        request: Request<v1::UpdateIfRequest>,
    ) -> Result<Response<v1::UpdateIfResponse>, Status> {
        let request = request.map(|request| request.update.map(ClientWrite::Update));
        Ok(Response::new(
            self.write_if(request, None).await?.into_update_if(),
        ))
    }

    async fn delete_if(
        &self,
        request: Request<v1::DeleteIfRequest>,
    ) -> Result<Response<v1::DeleteIfResponse>, Status> {
        let request = request.map(|request| request.delete.map(ClientWrite::Delete));
        Ok(Response::new(
            self.write_if(request, None).await?.into_delete_if(),
        ))
    }

    async fn get_linearizable(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let limit = limit::reply_bytes_max(request.get_ref().reply_bytes_max, request.metadata());
        let requester = Requester::from_request(&request);
        let (deadline, mut request) = self.begin(request).await;
        request.reply_bytes_max = limit;
        let operation = self.operation(&requester, deadline);
        Ok(Response::new(operation.get_linearizable(request).await?))
    }

    /// An empty placeholder stream. The watch's events are sent already encoded, in a [`PrechargedBody`] that
    /// bypasses tonic's encoder.
    type WatchStream = Empty<Result<v1::WatchEvent, Status>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let body = events::WatchBody(Some(self.open_watch(request, events::ENCODING).await?));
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
        let (deadline, mut request) = self.begin(request).await;
        request.bucket = convert::bucket_name(&request.bucket)?.to_owned();
        let security = &self.api.security;
        if let Err(failure) = security.check(&requester, Action::Bucket(Right::Admin, &request.bucket)) {
            let mut rights = [Right::Read, Right::Write].into_iter();
            let has_access =
                rights.any(|right| security.allows(&requester, Action::Bucket(right, &request.bucket)));
            return if has_access
                && let Some(response) =
                    buckets::match_existing(&self.api.coordinator, request, deadline).await?
            {
                Ok(Response::new(response))
            } else {
                Err(failure.into())
            };
        }
        let rings = self.api.cluster.serving_rings()?;
        let response = buckets::ensure(&self.api.coordinator, &rings, request, deadline).await?;
        Ok(Response::new(response))
    }

    async fn replica_get(
        &self,
        request: Request<v1::ReplicaGetRequest>,
    ) -> Result<Response<v1::ReplicaGetResponse>, Status> {
        let requester = Requester::from_request(&request);
        let operation = self.operation(&requester, self.deadline(&request));
        Ok(Response::new(operation.replica_get(request.into_inner()).await?))
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        let limits = request.get_ref().requests.iter().map(|item| item.reply_bytes_max);
        let limit = limit::reply_bytes_max(limits.max().unwrap_or_default(), request.metadata());
        let requester = &Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        let count = request.requests.len();
        let bucket = request.requests.first().map_or("", |get| &get.bucket).to_owned();
        // Limit the concurrency, because reads that do not fit in the reply are wasted.
        let concurrency = if limit == 0 {
            BATCH_KEYS_MAX
        } else {
            BATCH_READ_CONCURRENCY
        };
        let size = BatchSize {
            keys: count,
            concurrency,
        };
        let (operation, permit) =
            self.begin_batch(requester, deadline, ClientOperation::Get, &bucket, size)?;
        let reads = request.requests.into_iter().map(|mut item| {
            item.reply_bytes_max = limit;
            async move { operation.get(item).await }
        });
        let mut reads = futures::stream::iter(reads).buffered(concurrency);
        let mut reply = reply_size::ReplyFiller::new(limit);
        while let Some(result) = reads.next().await {
            if !reply.add(result) {
                break;
            }
        }
        self.end_batch(permit);
        let response = reply.finish(count);
        if let Err(failure) = self.api.coordinator.memory.admit_response(response.encoded_len()) {
            return Err(operation
                .reject_batch(ClientOperation::Get, &bucket, failure)
                .into());
        }
        Ok(Response::new(response))
    }

    async fn batch_put(
        &self,
        request: Request<v1::BatchPutRequest>,
    ) -> Result<Response<v1::BatchPutResponse>, Status> {
        let requester = &Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        let count = request.requests.len();
        let bucket = request.requests.first().map_or("", |put| put.bucket.as_str());
        let size = BatchSize {
            keys: count,
            concurrency: BATCH_KEYS_MAX,
        };
        let admission = self.begin_batch(requester, deadline, ClientOperation::Put, bucket, size);
        let puts = request.requests.into_iter().map(ClientWrite::Put);
        let (operation, permit) = match admission {
            Ok(admitted) => admitted,
            Err(failure) => {
                let attempts = puts.map(|put| put.attempt());
                return Err(attempts.fold(failure, Failure::after_client_attempts).into());
            }
        };
        let writes = puts.map(|put| async move { operation.write(put, ContextSource::Request).await });
        let results = join_all(writes).await;
        self.end_batch(permit);
        let results = results.into_iter().map(|result| v1::PutResult {
            result: Some(match result {
                Ok(reply) => v1::put_result::Result::Response(reply.into_put()),
                Err(failure) => v1::put_result::Result::Error(failure.into()),
            }),
        });
        Ok(Response::new(v1::BatchPutResponse {
            results: results.collect(),
        }))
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
        let (requester, connection) = (
            Requester::from_request(&request),
            ConnectionInfo::from_extensions(request.extensions()),
        );
        let operation = self.operation(&requester, self.deadline(&request));
        let request = request.into_inner();
        let bucket = request.bucket.clone();
        let start = |permit| self.start_listing(request, connection, permit);
        Ok(Response::new(operation.list(&bucket, start).await?))
    }

    async fn get_ring(
        &self,
        request: Request<v1::GetRingRequest>,
    ) -> Result<Response<v1::GetRingResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        Ok(Response::new(
            self.operation(&requester, deadline).get_ring(request)?,
        ))
    }
}

impl KvService {
    fn start_listing(
        &self,
        request: v1::ListKeysRequest,
        connection: ConnectionInfo,
        permit: Permit,
    ) -> Result<KeyStream, Failure> {
        let rings = self.api.cluster.serving_rings()?;
        let bucket = convert::bucket_name(&request.bucket)?.to_owned();
        let page_size = match request.page_size {
            0 => PAGE_KEYS_MAX,
            size if size <= PAGE_KEYS_MAX => size,
            size => {
                Limit::PageKeys.record();
                return Err(Failure::invalid(format!(
                    "page_size is {size} but must be 1..={PAGE_KEYS_MAX}"
                )));
            }
        };
        let listing = list::Listing {
            bucket,
            prefixes: PrefixSet::new([request.prefix]),
            page_token: request.page_token,
            page_size,
            limit: if request.limit == 0 {
                u64::MAX
            } else {
                request.limit
            },
            with_contexts: request.with_contexts,
            connection: Some(connection),
        };
        self.api
            .coordinator
            .memory
            .admit_response(list::BLOCKED_LISTING_BYTES)?;
        let coordinator = Arc::clone(&self.api.coordinator);
        Ok(Box::pin(list::stream(coordinator, rings, listing, permit)?))
    }

    /// Serves a conditional write. Only HTTP requests have `any_value`.
    pub(crate) async fn write_if(
        &self,
        request: Request<Option<ClientWrite>>,
        any_value: Option<AnyValue>,
    ) -> Result<ConditionalReply, Failure> {
        let requester = Requester::from_request(&request);
        let (deadline, write) = self.begin(request).await;
        self.operation(&requester, deadline)
            .write_if(write, any_value)
            .await
    }

    /// Serves a `GetAndTouch`.
    pub(crate) async fn touch(
        &self,
        request: Request<v1::GetAndTouchRequest>,
    ) -> Result<v1::GetResponse, Failure> {
        let requested = request
            .get_ref()
            .get
            .as_ref()
            .map_or(0, |get| get.reply_bytes_max);
        let limit = limit::reply_bytes_max(requested, request.metadata());
        let requester = Requester::from_request(&request);
        let (deadline, mut request) = self.begin(request).await;
        if let Some(get) = &mut request.get {
            get.reply_bytes_max = limit;
        }
        self.operation(&requester, deadline).get_and_touch(request).await
    }

    /// Serves the unconditional write that `wrap` builds from the request's message.
    pub(crate) async fn write<T>(
        &self,
        request: Request<T>,
        wrap: fn(T) -> ClientWrite,
    ) -> Result<WriteReply, Failure> {
        let requester = Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        self.operation(&requester, deadline)
            .write(wrap(request), ContextSource::Request)
            .await
    }

    pub(crate) fn operation<'a>(&'a self, requester: &'a Requester, deadline: Deadline) -> Operation<'a> {
        Operation {
            api: &self.api,
            requester,
            deadline,
            arrival: Arrival::default(),
            batch: None,
        }
    }

    /// Admits a batch as one request, and returns the operation for each of its keys.
    fn begin_batch<'a>(
        &'a self,
        requester: &'a Requester,
        deadline: Deadline,
        kind: ClientOperation,
        first_bucket: &str,
        size: BatchSize,
    ) -> Result<(Operation<'a>, Permit), Failure> {
        let operation = Operation {
            batch: Some(size),
            ..self.operation(requester, deadline)
        };
        let permit = check_batch_size(size.keys).and_then(|()| self.api.coordinator.admit());
        let permit = permit.map_err(|failure| operation.reject_batch(kind, first_bucket, failure))?;
        Ok((operation, permit))
    }

    /// Releases a batch's permit. Waiting for a bucket's share is not a sign of overload, and must not lower
    /// the concurrency limit.
    fn end_batch(&self, permit: Permit) {
        if self.api.coordinator.fair_share.is_limiting() {
            drop(permit.untimed());
        }
    }

    async fn begin<T>(&self, request: Request<T>) -> (Deadline, T) {
        yield_for_cancellation().await;
        (self.deadline(&request), request.into_inner())
    }

    fn deadline<T>(&self, request: &Request<T>) -> Deadline {
        let header = request.metadata().get("grpc-timeout");
        let timeout = header.and_then(|text| deadline::parse_timeout(text.to_str().ok()?));
        Deadline::from_timeout(timeout, self.api.config.limits.request_timeout_ms)
    }
}

/// Checks that the requester has `right` on the bucket. Always succeeds if security is disabled.
pub(crate) fn authorize(
    security: &Security,
    requester: &Requester,
    right: Right,
    bucket: &str,
) -> Result<(), Failure> {
    if !security.is_enabled() {
        return Ok(());
    }
    let name = convert::bucket_name(bucket);
    let result = name.and_then(|bucket| security.check(requester, Action::Bucket(right, bucket)));
    result.map_err(|failure| match right {
        Right::Read => failure,
        Right::Write | Right::Admin => failure.not_applied(),
    })
}

fn check_batch_size(keys: usize) -> Result<(), Failure> {
    if keys <= BATCH_KEYS_MAX {
        return Ok(());
    }
    Limit::BatchKeys.record();
    Err(Failure::invalid(format!(
        "the batch has {keys} keys but may have at most {BATCH_KEYS_MAX}"
    )))
}
