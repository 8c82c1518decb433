//! The gRPC service of a mock node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use dynamo_mux::{BackpressureLimits, ClientProtocol, MuxService, ServerStream, StartedRequest};
use dynamo_proto::v1::{self, key_value_server::KeyValue};
use prost::Message as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{Action, Inner, SeenRequest, State, Watcher, crdt::update, encode, not_applied, status};

#[derive(Clone)]
pub(super) struct Service(pub(super) Arc<Inner>);

/// Serves each request on a stream like the corresponding unary call.
impl MuxService for Service {
    type Protocol = ClientProtocol;

    fn start_requests(&self, message: v1::Requests) -> Vec<StartedRequest<v1::Response>> {
        let begin = |request: v1::Request| {
            self.0.streamed.lock().unwrap().push(request.clone());
            let (service, bytes) = (self.clone(), request.encoded_len());
            let answer = Box::pin(async move {
                let answer = service.dispatch(request.request.unwrap()).await;
                let error = |status| v1::response::Response::Error(inner_error(&status));
                Some(v1::Response {
                    id: request.id,
                    response: Some(answer.unwrap_or_else(error)),
                })
            });
            StartedRequest {
                bytes,
                response: answer,
            }
        };
        message.requests.into_iter().map(begin).collect()
    }
}

impl Service {
    /// Records the request, and returns the scripted reaction to it, if any.
    async fn begin(&self, seen: SeenRequest) -> Option<Action> {
        let script = match seen {
            SeenRequest::GetRing { .. } => None,
            SeenRequest::ReplicaGet(_) => Some(&self.0.replica_script),
            _ => Some(&self.0.script),
        };
        self.0.seen.lock().unwrap().push(seen);
        if self.0.frozen.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        script?.lock().unwrap().pop_front()
    }

    async fn dispatch(&self, request: v1::request::Request) -> Result<v1::response::Response, Status> {
        use v1::{request::Request as RequestBody, response::Response as ResponseBody};
        if self.0.foreign.load(Ordering::SeqCst) {
            return Err(status(Code::FailedPrecondition, "FOREIGN_CLUSTER", Vec::new()));
        }
        Ok(match request {
            RequestBody::Get(get) => ResponseBody::Get(self.get(Request::new(get)).await?.into_inner()),
            RequestBody::Put(put) => ResponseBody::Put(self.put(Request::new(put)).await?.into_inner()),
            RequestBody::Delete(delete) => {
                ResponseBody::Delete(self.delete(Request::new(delete)).await?.into_inner())
            }
            RequestBody::Update(update) => {
                ResponseBody::Update(self.update(Request::new(update)).await?.into_inner())
            }
            RequestBody::ReplicaGet(get) => {
                ResponseBody::ReplicaGet(self.replica_get(Request::new(get)).await?.into_inner())
            }
            // A handshake is not recorded as a ring refresh or probe.
            RequestBody::GetRing(_) if self.0.frozen.load(Ordering::SeqCst) => std::future::pending().await,
            RequestBody::GetRing(_) => ResponseBody::GetRing(v1::GetRingResponse::default()),
            RequestBody::Overwrite(put) => {
                ResponseBody::Put(self.overwrite(Request::new(put)).await?.into_inner())
            }
            RequestBody::GetAndTouch(get) => {
                ResponseBody::Get(self.get_and_touch(Request::new(get)).await?.into_inner())
            }
            RequestBody::PutIf(put) => {
                ResponseBody::PutIf(self.put_if(Request::new(put)).await?.into_inner())
            }
            RequestBody::UpdateIf(update) => {
                ResponseBody::UpdateIf(self.update_if(Request::new(update)).await?.into_inner())
            }
            RequestBody::DeleteIf(delete) => {
                ResponseBody::DeleteIf(self.delete_if(Request::new(delete)).await?.into_inner())
            }
            RequestBody::GetLinearizable(get) => {
                ResponseBody::Get(self.get_linearizable(Request::new(get)).await?.into_inner())
            }
        })
    }

    async fn respond<T>(
        action: Option<Action>,
        serve_request: impl FnOnce() -> Result<T, Status>,
    ) -> Result<Response<T>, Status> {
        match action {
            None | Some(Action::PutFirst(_)) => serve_request().map(Response::new),
            Some(Action::Fail(status)) => Err(status),
            Some(Action::After(gate, action)) => {
                let _ = gate.await;
                Box::pin(Self::respond(action.map(|action| *action), serve_request)).await
            }
            Some(Action::Hang) => std::future::pending().await,
            Some(Action::ServeThenFail(status)) => {
                let _ = serve_request();
                Err(status)
            }
            Some(Action::ServeAndHang) => {
                let _ = serve_request();
                std::future::pending().await
            }
        }
    }

    fn info(&self, bucket: &str, key: &[u8], write: bool) -> v1::ResponseInfo {
        let primaries = self.0.state.primaries(bucket, key);
        let own_index = self.0.member[1..].parse::<usize>().unwrap();
        let is_coordinator = !write || primaries.is_empty() || primaries.contains(&own_index);
        let coordinator = if is_coordinator { own_index } else { primaries[0] };
        v1::ResponseInfo {
            ring_epoch: self.0.state.reported_epoch.load(Ordering::SeqCst),
            coordinator: format!("n{coordinator}"),
            hops: u32::from(!is_coordinator),
            acks: 2,
            fallbacks_counted: 0,
            fastest: self.0.state.fastest.lock().unwrap().clone(),
            quorum: Some(v1::EffectiveQuorum {
                replicas: 3,
                r: 2,
                w: 2,
                pr: 0,
                pw: 0,
                dw: 0,
                zones: 0,
            }),
            bucket_version: 0,
            fencing_token: 0,
        }
    }

    fn get_one(&self, request: &v1::GetRequest) -> Result<v1::GetResponse, Status> {
        let data = self.0.state.data.lock().unwrap();
        let stored = data
            .get(&(request.bucket.clone(), request.key.clone()))
            .cloned()
            .unwrap_or_default();
        let context = State::context(stored.iter().map(|stored| stored.version));
        let info = self.info(&request.bucket, &request.key, false);
        let typed = self.0.state.typed.lock().unwrap();
        if let Some(typed) = typed.get(&(request.bucket.clone(), request.key.clone())) {
            return Ok(v1::GetResponse {
                typed: Some(typed.value.clone()),
                typed_expires_at_ms: typed.expires_at_ms,
                context: State::context([typed.version]),
                info: Some(info),
                ..Default::default()
            });
        }
        let versions: Vec<_> = stored
            .iter()
            .filter_map(|stored| {
                Some(v1::Version {
                    value: stored.value.clone()?,
                    written_at_ms: 1_700_000_000_000 + stored.version,
                    expires_at_ms: stored.expires_at_ms,
                })
            })
            .collect();
        if versions.is_empty() {
            let context = if stored.is_empty() { Bytes::new() } else { context };
            let detail = v1::NotFound {
                context,
                info: Some(info),
            }
            .encode_to_vec();
            return Err(status(
                Code::NotFound,
                "KEY_NOT_FOUND",
                vec![("dynamo.v1.NotFound", detail)],
            ));
        }
        let deleted_concurrently = versions.len() < stored.len();
        Ok(v1::GetResponse {
            versions,
            context,
            deleted_concurrently,
            info: Some(info),
            ..Default::default()
        })
    }

    fn put_one(&self, request: &v1::PutRequest) -> Result<v1::PutResponse, Status> {
        if request.key.is_empty() {
            return Err(not_applied(Code::InvalidArgument, "INVALID_ARGUMENT"));
        }
        let storage_key = (request.bucket.clone(), request.key.clone());
        let value = Some(request.value.clone());
        let expires_at_ms = request.expires_at_ms;
        let context = self.0.state.write(
            storage_key,
            &request.context,
            value,
            &request.op_id,
            expires_at_ms,
        )?;
        let info = Some(self.info(&request.bucket, &request.key, true));
        Ok(v1::PutResponse {
            context,
            outcome: Some(applied()),
            info,
        })
    }
}

fn applied() -> v1::WriteOutcome {
    v1::WriteOutcome {
        state: v1::write_outcome::State::Applied.into(),
        acks: 2,
        primaries: 2,
        durable: 2,
        fallbacks_counted: 0,
        zones: 2,
    }
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn inner_error(status: &Status) -> v1::Error {
    let details = tonic_types::pb::Status::decode(status.details())
        .unwrap_or_default()
        .details;
    let find = |name: &str| {
        let found = details.iter().find(|any| any.type_url.ends_with(name));
        found.map(|any| Bytes::from(any.value.clone()))
    };
    v1::Error {
        code: status.code() as i32,
        message: status.message().to_owned(),
        reason: find("ErrorInfo")
            .and_then(|value| tonic_types::pb::ErrorInfo::decode(value).ok())
            .map_or_default(|info| info.reason),
        not_found: find("NotFound").and_then(|value| v1::NotFound::decode(value).ok()),
        outcome: find("WriteOutcome").and_then(|value| v1::WriteOutcome::decode(value).ok()),
    }
}

#[tonic::async_trait]
impl KeyValue for Service {
    type ListKeysStream = ReceiverStream<Result<v1::ListKeysResponse, Status>>;

    type ServeStream = ServerStream<ClientProtocol>;

    async fn serve(
        &self,
        request: Request<Streaming<v1::Requests>>,
    ) -> Result<Response<Self::ServeStream>, Status> {
        self.0.streams.fetch_add(1, Ordering::SeqCst);
        if self.0.without_streams.load(Ordering::SeqCst) {
            return Err(Status::unimplemented("no such call"));
        }
        let mut stopped = self.0.stopped.subscribe();
        let shutdown = async move { drop(stopped.wait_for(|stopped| *stopped).await) };
        let bounds = BackpressureLimits {
            requests: 1000,
            bytes: 1 << 20,
        };
        let serving = dynamo_mux::serve(
            self.clone(),
            request.into_inner(),
            shutdown,
            bounds,
            Arc::default(),
        );
        Ok(Response::new(serving))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let request = request.into_inner();
        let action = self.begin(SeenRequest::Get(text(&request.key))).await;
        Self::respond(action, || self.get_one(&request)).await
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::PutResponse>, Status> {
        let request = request.into_inner();
        let seen = SeenRequest::Put {
            key: text(&request.key),
            op_id: request.op_id.to_vec(),
            ttl_ms: request.ttl_ms,
            zones: request.zones,
        };
        self.0.state.attempts.lock().unwrap().push(request.attempt);
        let action = self.begin(seen).await;
        if let Some(Action::PutFirst(value)) = &action {
            let storage_key = (request.bucket.clone(), request.key.clone());
            self.0
                .state
                .write(storage_key, b"", Some(value.clone()), b"", 0)?;
        }
        Self::respond(action, || self.put_one(&request)).await
    }

    async fn overwrite(
        &self,
        request: Request<v1::OverwriteRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        let mut put = request.into_inner().put.unwrap();
        let storage_key = (put.bucket.clone(), put.key.clone());
        if let Some(stored) = self.0.state.data.lock().unwrap().get(&storage_key) {
            put.context = State::context(stored.iter().map(|stored| stored.version));
        }
        self.put(Request::new(put)).await
    }

    /// Reads the key without renewing it.
    async fn get_and_touch(
        &self,
        request: Request<v1::GetAndTouchRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let get = request.into_inner().get.unwrap();
        let action = self.begin(SeenRequest::GetAndTouch(text(&get.key))).await;
        Self::respond(action, || Ok(self.get_one(&get).unwrap_or_default())).await
    }

    async fn put_if(
        &self,
        request: Request<v1::PutIfRequest>,
    ) -> Result<Response<v1::PutIfResponse>, Status> {
        use v1::put_if_response::Result as Decision;
        let put = request.into_inner().put.unwrap();
        let seen = SeenRequest::Put {
            key: text(&put.key),
            op_id: put.op_id.to_vec(),
            ttl_ms: put.ttl_ms,
            zones: put.zones,
        };
        let action = self.begin(seen).await;
        Self::respond(action, || {
            let get = v1::GetRequest {
                bucket: put.bucket.clone(),
                key: put.key.clone(),
                ..v1::GetRequest::default()
            };
            let is_retry = self
                .0
                .state
                .applied
                .lock()
                .unwrap()
                .contains_key(put.op_id.as_ref());
            let result = match self.get_one(&get) {
                Ok(current) if current.context != put.context && !is_retry => Decision::There(current),
                _ => Decision::Written(self.put_one(&put)?),
            };
            Ok(v1::PutIfResponse { result: Some(result) })
        })
        .await
    }

    /// Applies the update without checking its condition.
    async fn update_if(
        &self,
        request: Request<v1::UpdateIfRequest>,
    ) -> Result<Response<v1::UpdateIfResponse>, Status> {
        let update = request.into_inner().update.unwrap();
        self.0.state.attempts.lock().unwrap().push(update.attempt);
        let written = self.update(Request::new(update)).await?.into_inner();
        Ok(Response::new(v1::UpdateIfResponse {
            result: Some(v1::update_if_response::Result::Written(written)),
        }))
    }

    /// Deletes the versions of the context without checking the condition.
    async fn delete_if(
        &self,
        request: Request<v1::DeleteIfRequest>,
    ) -> Result<Response<v1::DeleteIfResponse>, Status> {
        let delete = request.into_inner().delete.unwrap();
        let written = self.delete(Request::new(delete)).await?.into_inner();
        Ok(Response::new(v1::DeleteIfResponse {
            result: Some(v1::delete_if_response::Result::Written(written)),
        }))
    }

    async fn get_linearizable(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        self.get(request).await
    }

    type WatchStream = ReceiverStream<Result<v1::WatchEvent, Status>>;

    /// The test sends the events, through a `Watcher`.
    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let action = self.begin(SeenRequest::Watch).await;
        Self::respond(action, || {
            let (events, stream) = tokio::sync::mpsc::channel(1);
            let watcher = Watcher {
                node: self.0.member[1..].parse().unwrap(),
                request: request.into_inner(),
                events,
            };
            self.0.state.watchers.lock().unwrap().push_back(watcher);
            Ok(ReceiverStream::new(stream))
        })
        .await
    }

    async fn ensure_bucket(
        &self,
        request: Request<v1::EnsureBucketRequest>,
    ) -> Result<Response<v1::EnsureBucketResponse>, Status> {
        let ttl_ms = Some(request.into_inner().ttl_ms);
        Ok(Response::new(v1::EnsureBucketResponse { ttl_ms }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let request = request.into_inner();
        let action = self.begin(SeenRequest::Delete(text(&request.key))).await;
        Self::respond(action, || {
            let storage_key = (request.bucket.clone(), request.key.clone());
            let mut context = request.context.clone();
            if context.is_empty() {
                if !request.force {
                    return Err(status(Code::InvalidArgument, "CONTEXT_REQUIRED", Vec::new()));
                }
                let data = self.0.state.data.lock().unwrap();
                let stored = data.get(&storage_key).cloned().unwrap_or_default();
                context = State::context(stored.iter().map(|stored| stored.version));
            }
            if context.as_ref() == b"ctx:" {
                context = Bytes::new();
            }
            let context = self
                .0
                .state
                .write(storage_key, &context, None, &request.op_id, 0)?;
            let info = Some(self.info(&request.bucket, &request.key, true));
            Ok(v1::DeleteResponse {
                context,
                outcome: Some(applied()),
                info,
            })
        })
        .await
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        let requests = request.into_inner().requests;
        let action = self.begin(SeenRequest::BatchGet(requests.len())).await;
        Self::respond(action, || {
            let results = requests.iter().map(|request| v1::GetResult {
                result: Some(match self.get_one(request) {
                    Ok(response) => v1::get_result::Result::Response(response),
                    Err(status) => v1::get_result::Result::Error(inner_error(&status)),
                }),
            });
            Ok(v1::BatchGetResponse {
                results: results.collect(),
            })
        })
        .await
    }

    async fn batch_put(
        &self,
        request: Request<v1::BatchPutRequest>,
    ) -> Result<Response<v1::BatchPutResponse>, Status> {
        let requests = request.into_inner().requests;
        let action = self.begin(SeenRequest::BatchPut(requests.len())).await;
        Self::respond(action, || {
            let results = requests.iter().map(|request| v1::PutResult {
                result: Some(match self.put_one(request) {
                    Ok(response) => v1::put_result::Result::Response(response),
                    Err(status) => v1::put_result::Result::Error(inner_error(&status)),
                }),
            });
            Ok(v1::BatchPutResponse {
                results: results.collect(),
            })
        })
        .await
    }

    async fn list_keys(
        &self,
        request: Request<v1::ListKeysRequest>,
    ) -> Result<Response<Self::ListKeysStream>, Status> {
        let request = request.into_inner();
        let action = self
            .begin(SeenRequest::ListKeys {
                token: text(&request.page_token),
            })
            .await;
        let data = self.0.state.data.lock().unwrap().clone();
        let contexts: BTreeMap<Bytes, Bytes> = data
            .iter()
            .filter(|((bucket, _), _)| request.with_contexts && *bucket == request.bucket)
            .map(|((_, key), stored)| {
                (
                    key.clone(),
                    State::context(stored.iter().map(|stored| stored.version)),
                )
            })
            .collect();
        let live = data
            .into_iter()
            .filter(|(_, stored)| stored.iter().any(|stored| stored.value.is_some()));
        let typed = self.0.state.typed.lock().unwrap().clone();
        let all: BTreeSet<_> = live
            .map(|(storage_key, _)| storage_key)
            .chain(typed.into_keys())
            .collect();
        let keys: Vec<Bytes> = all
            .into_iter()
            .filter(|(bucket, key)| {
                *bucket == request.bucket && key.starts_with(&request.prefix) && key > &request.page_token
            })
            .map(|(_, key)| key)
            .take(if request.limit == 0 {
                usize::MAX
            } else {
                request.limit as usize
            })
            .collect();
        let size = if request.page_size == 0 {
            1000
        } else {
            request.page_size as usize
        };
        let mut pages: Vec<Vec<Bytes>> = keys.chunks(size).map(<[Bytes]>::to_vec).collect();
        let fails_before_first_key = matches!(action, Some(Action::ServeThenFail(_)));
        if pages.is_empty() || fails_before_first_key {
            pages = vec![Vec::new()];
        }
        if request.prefix == "slow" && request.page_token.is_empty() {
            // Nodes send such a heartbeat during a long scan.
            pages.insert(0, Vec::new());
        }
        let (send, receive) = tokio::sync::mpsc::channel(1);
        tokio::spawn(async move {
            let last = pages.len().saturating_sub(1);
            for (index, keys) in pages.into_iter().enumerate() {
                // A scripted failure comes after the first page.
                if index == 1
                    && let Some(Action::Fail(status)) = action
                {
                    let _ = send.send(Err(status)).await;
                    return;
                }
                let token = if index == last {
                    Bytes::new()
                } else {
                    keys.last().cloned().unwrap_or(Bytes::from_static(b"\0"))
                };
                let page = v1::ListKeysResponse {
                    contexts: keys.iter().filter_map(|key| contexts.get(key).cloned()).collect(),
                    keys,
                    next_page_token: token,
                };
                if send.send(Ok(page)).await.is_err() {
                    return;
                }
            }
            // The error follows a page that looks like the end of an empty listing.
            if let Some(Action::ServeThenFail(status)) = action {
                let _ = send.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(receive)))
    }

    async fn update(
        &self,
        request: Request<v1::UpdateRequest>,
    ) -> Result<Response<v1::UpdateResponse>, Status> {
        let request = request.into_inner();
        let action = self
            .begin(SeenRequest::Update {
                key: text(&request.key),
                op_id: request.op_id.to_vec(),
                context: text(&request.context),
            })
            .await;
        Self::respond(action, || {
            let repeated = !self
                .0
                .state
                .updated
                .lock()
                .unwrap()
                .insert(request.op_id.to_vec());
            let storage_key = (request.bucket.clone(), request.key.clone());
            let mut typed = self.0.state.typed.lock().unwrap();
            let typed = typed.entry(storage_key).or_default();
            if !repeated {
                update(&mut typed.value, &request)?;
                typed.version += 1;
                typed.expires_at_ms = self.0.state.expiry(request.expires_at_ms, typed.version);
            }
            Ok(v1::UpdateResponse {
                expires_in_ms: 0,
                context: State::context([typed.version]),
                outcome: Some(applied()),
                info: Some(self.info(&request.bucket, &request.key, true)),
                typed: request.return_value.then(|| typed.value.clone()),
            })
        })
        .await
    }

    async fn replica_get(
        &self,
        request: Request<v1::ReplicaGetRequest>,
    ) -> Result<Response<v1::ReplicaGetResponse>, Status> {
        let request = request.into_inner();
        let action = self.begin(SeenRequest::ReplicaGet(text(&request.key))).await;
        Self::respond(action, || {
            let inner = &self.0;
            let own_index = inner.member[1..].parse::<usize>().unwrap();
            let copies = inner.copies.lock().unwrap();
            let behind = inner.behind.load(Ordering::SeqCst);
            let primaries = inner.state.primaries(&request.bucket, &request.key);
            Ok(v1::ReplicaGetResponse {
                state: copies.get(&request.key).cloned(),
                suspect: inner.suspect.load(Ordering::SeqCst),
                ring_epoch: if behind {
                    0
                } else {
                    inner.state.reported_epoch.load(Ordering::SeqCst)
                },
                primary: !behind && primaries.contains(&own_index),
                rules: *inner.state.rules.lock().unwrap(),
            })
        })
        .await
    }

    async fn get_ring(
        &self,
        request: Request<v1::GetRingRequest>,
    ) -> Result<Response<v1::GetRingResponse>, Status> {
        let known_epoch = request.get_ref().known_epoch;
        let action = self.begin(SeenRequest::GetRing { known_epoch }).await;
        if self.0.removed.load(Ordering::SeqCst) && !request.get_ref().with_primaries {
            return Err(status(Code::Unavailable, "NOT_READY", Vec::new()));
        }
        Self::respond(action, || {
            let ring = self.0.state.ring.lock().unwrap();
            let Some((placement, addresses)) = &*ring else {
                return Err(status(Code::Unavailable, "NOT_READY", Vec::new()));
            };
            let ring = placement.ring();
            let epoch = ring.epoch();
            let mut ring = encode(ring, addresses);
            for member in &mut ring.members {
                member
                    .ip_address
                    .clone_from(&self.0.state.ip_address.lock().unwrap());
            }
            Ok(v1::GetRingResponse {
                epoch,
                ring: (known_epoch != epoch).then_some(ring),
                member_id: self.0.member.clone(),
                ..Default::default()
            })
        })
        .await
    }
}
