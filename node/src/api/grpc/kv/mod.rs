//! `dynamo.v1.KeyValue`: the service for clients.

use std::{pin::Pin, sync::Arc};

use dynamo_core::{
    access::{Action, Right},
    listing::PrefixSet,
};
use dynamo_lane::{ClientProtocol, ServerStream};
use dynamo_proto::{
    CLUSTER_METADATA,
    peer::AnyValue,
    v1::{self, key_value_server::KeyValue},
};
use futures::{Stream, StreamExt as _, future::join_all, stream::Empty};
use prost::Message;
use tonic::{Request, Response, Status, Streaming, body::Body, service::Interceptor};

use super::{deadline, response_budget::PrechargedBody};
use crate::{
    api::{Api, admin::buckets},
    config::{BATCH_KEYS_MAX, PAGE_KEYS_MAX},
    coordinator::{Permit, conditional, list, read, write, yield_for_cancellation},
    deadline::Deadline,
    failure::{self, Failure, Reason},
    limit::Limit,
    messages::{conditional::ConditionalReply, convert, reply_size, write::ClientWrite},
    net::ConnectionInfo,
    security::{Requester, Security},
    watch::{self, EncodedEvents, EventEncoding},
};

mod events;

mod limit;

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

    /// Wraps the result of a read in a gRPC response. Fails with `OVERLOADED` if responses that clients have
    /// not read yet fill their memory budget.
    fn respond<T: Message>(&self, message: T) -> Result<Response<T>, Status> {
        self.api
            .coordinator
            .memory
            .admit_response(message.encoded_len())?;
        Ok(Response::new(message))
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
        authorize(&self.api.security, &requester, Right::Read, &request.bucket)?;
        request.reply_bytes_max = limit;
        let _permit = self.api.coordinator.admit()?;
        self.respond(read::serve(&self.api.coordinator, request, deadline).await?)
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::PutResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        authorize(&self.api.security, &requester, Right::Write, &request.bucket)?;
        let _permit = self.api.coordinator.admit()?;
        let reply = write::serve(&self.api.coordinator, ClientWrite::Put(request), deadline).await?;
        Ok(Response::new(reply.into_put()))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        authorize(&self.api.security, &requester, Right::Write, &request.bucket)?;
        let _permit = self.api.coordinator.admit()?;
        let reply = write::serve(&self.api.coordinator, ClientWrite::Delete(request), deadline).await?;
        Ok(Response::new(reply.into_delete()))
    }

    async fn update(
        &self,
        request: Request<v1::UpdateRequest>,
    ) -> Result<Response<v1::UpdateResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        authorize(&self.api.security, &requester, Right::Write, &request.bucket)?;
        authorize_returned_value(&self.api.security, &requester, &request)?;
        let _permit = self.api.coordinator.admit()?;
        let reply = write::serve(&self.api.coordinator, ClientWrite::Update(request), deadline).await?;
        Ok(Response::new(reply.into_update()))
    }

    async fn put_if(
        &self,
        request: Request<v1::PutIfRequest>,
    ) -> Result<Response<v1::PutIfResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        let write = request.put.map(ClientWrite::Put);
        let reply = self.write_conditionally(&requester, write, deadline).await?;
        Ok(Response::new(reply.into_put_if()))
    }

    async fn update_if(
        &self,
        request: Request<v1::UpdateIfRequest>,
    ) -> Result<Response<v1::UpdateIfResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        let write = request.update.map(ClientWrite::Update);
        let reply = self.write_conditionally(&requester, write, deadline).await?;
        Ok(Response::new(reply.into_update_if()))
    }

    async fn delete_if(
        &self,
        request: Request<v1::DeleteIfRequest>,
    ) -> Result<Response<v1::DeleteIfResponse>, Status> {
        let requester = Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        let write = request.delete.map(ClientWrite::Delete);
        let reply = self.write_conditionally(&requester, write, deadline).await?;
        Ok(Response::new(reply.into_delete_if()))
    }

    async fn get_linearizable(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let limit = limit::reply_bytes_max(request.get_ref().reply_bytes_max, request.metadata());
        let requester = Requester::from_request(&request);
        let (deadline, mut request) = self.begin(request).await;
        authorize(&self.api.security, &requester, Right::Read, &request.bucket)?;
        request.reply_bytes_max = limit;
        let permit = self.api.coordinator.admit()?;
        self.respond(conditional::serve_get(&self.api.coordinator, request, deadline, permit).await?)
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
            return if has_access && let Some(response) = buckets::match_existing(&self.api.cluster, request)?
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
        let request = request.into_inner();
        authorize(&self.api.security, &requester, Right::Read, &request.bucket)?;
        let _permit = self.api.coordinator.admit()?;
        self.respond(read::replica_get(&self.api.replica, request).await?)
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
        check_batch_size(count)?;
        let _permit = self.api.coordinator.admit()?;
        let reads = request.requests.into_iter().map(|mut item| {
            item.reply_bytes_max = limit;
            async move {
                authorize(&self.api.security, requester, Right::Read, &item.bucket)?;
                read::serve(&self.api.coordinator, item, deadline).await
            }
        });
        // Limit the concurrency, because reads that do not fit in the reply are wasted.
        let concurrency = if limit == 0 {
            BATCH_KEYS_MAX
        } else {
            BATCH_READ_CONCURRENCY
        };
        let mut reads = futures::stream::iter(reads).buffered(concurrency);
        let mut reply = reply_size::ReplyFiller::new(limit);
        while let Some(result) = reads.next().await {
            if !reply.add(result) {
                break;
            }
        }
        self.respond(reply.finish(count))
    }

    async fn batch_put(
        &self,
        request: Request<v1::BatchPutRequest>,
    ) -> Result<Response<v1::BatchPutResponse>, Status> {
        let requester = &Requester::from_request(&request);
        let (deadline, request) = self.begin(request).await;
        check_batch_size(request.requests.len())?;
        let _permit = self.api.coordinator.admit()?;
        let writes = request.requests.into_iter().map(|item| async move {
            authorize(&self.api.security, requester, Right::Write, &item.bucket)?;
            write::serve(&self.api.coordinator, ClientWrite::Put(item), deadline).await
        });
        let results: Vec<Result<_, Status>> = join_all(writes).await;
        let results = results.into_iter().map(|result| v1::PutResult {
            result: Some(match result {
                Ok(reply) => v1::put_result::Result::Response(reply.into_put()),
                Err(status) => v1::put_result::Result::Error(failure::to_error(&status)),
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
        let shutdown = self.api.cluster.process.clients_closing().cancelled_owned();
        let stream = stream::ClientStream {
            api: Arc::clone(&self.api),
            requester: Arc::new(Requester::from_request(&request)),
            connection: ConnectionInfo::from_extensions(request.extensions()),
        };
        Ok(Response::new(dynamo_lane::serve(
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
        let request = request.into_inner();
        authorize(&self.api.security, &requester, Right::Read, &request.bucket)?;
        let rings = self.api.cluster.serving_rings()?;
        let bucket = convert::bucket_name(&request.bucket)?.to_owned();
        let page_size = match request.page_size {
            0 => PAGE_KEYS_MAX,
            size if size <= PAGE_KEYS_MAX => size,
            size => {
                Limit::PageKeys.record();
                return Err(
                    Failure::invalid(format!("page_size is {size} but must be 1..={PAGE_KEYS_MAX}")).into(),
                );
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
        let permit = self.api.coordinator.admit()?.untimed();
        Ok(Response::new(Box::pin(list::stream(
            Arc::clone(&self.api.coordinator),
            rings,
            listing,
            permit,
        )?)))
    }

    async fn get_ring(
        &self,
        request: Request<v1::GetRingRequest>,
    ) -> Result<Response<v1::GetRingResponse>, Status> {
        self.api
            .security
            .check(&Requester::from_request(&request), Action::Ring)?;
        let rings = self.api.cluster.serving_rings()?;
        let ring = rings.read_placement()?.ring();
        let is_current = request.into_inner().known_epoch == ring.epoch();
        Ok(Response::new(v1::GetRingResponse {
            epoch: ring.epoch(),
            ring: (!is_current)
                .then(|| convert::ring(ring, |member| self.api.cluster.client_address(member))),
        }))
    }
}

impl KvService {
    /// Serves a conditional write that arrived over HTTP.
    pub(crate) async fn write_if(
        &self,
        request: Request<ClientWrite>,
        any_value: Option<AnyValue>,
    ) -> Result<ConditionalReply, Status> {
        let requester = Requester::from_request(&request);
        let (deadline, write) = self.begin(request).await;
        let permit = self.admit_conditional(&requester, &write)?;
        conditional::serve_write(&self.api.coordinator, write, any_value, deadline, permit).await
    }

    async fn write_conditionally(
        &self,
        requester: &Requester,
        write: Option<ClientWrite>,
        deadline: Deadline,
    ) -> Result<ConditionalReply, Status> {
        let write =
            write.ok_or_else(|| Failure::invalid("the request must contain a write").not_applied())?;
        let permit = self.admit_conditional(requester, &write)?;
        conditional::serve_write(&self.api.coordinator, write, None, deadline, permit).await
    }

    fn admit_conditional(&self, requester: &Requester, write: &ClientWrite) -> Result<Permit, Status> {
        let (bucket, _) = write.bucket().map_err(Failure::not_applied)?;
        // A failed condition returns the current value, so the caller also needs read access.
        for right in [Right::Write, Right::Read] {
            authorize(&self.api.security, requester, right, bucket).map_err(Failure::not_applied)?;
        }
        Ok(self.api.coordinator.admit()?)
    }

    async fn begin<T>(&self, request: Request<T>) -> (Deadline, T) {
        yield_for_cancellation().await;
        let header = request.metadata().get("grpc-timeout");
        let timeout = header.and_then(|text| deadline::parse_timeout(text.to_str().ok()?));
        (
            Deadline::from_timeout(timeout, self.api.config.limits.request_timeout_ms),
            request.into_inner(),
        )
    }
}

/// Requires read access if the update returns the resulting value.
fn authorize_returned_value(
    security: &Security,
    requester: &Requester,
    update: &v1::UpdateRequest,
) -> Result<(), Failure> {
    if !update.return_value {
        return Ok(());
    }
    authorize(security, requester, Right::Read, &update.bucket).map_err(Failure::not_applied)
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
