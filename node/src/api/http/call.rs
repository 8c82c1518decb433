//! Translates an HTTP request into a typed request.

use std::{future::ready, sync::Arc, task::Poll};

use axum::body::Body as Content;
use bytes::Bytes;
use dynamo_core::{
    access::{Action, Right},
    bucket::Conflict,
    coordinator::GetResult,
    types::KeyHash,
    version::{Context, ContextScope, Seen},
};
use dynamo_proto::v1::{self, ensure_bucket_request, field_update, update_request::Operation};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tonic::{
    Status,
    body::Body,
    codegen::http::{Method, StatusCode, Version, request::Parts},
};

use super::{
    body,
    etag::{self, EntityTags},
    parse::{self, ParsedRequest},
    response::{self, HttpError, HttpResponse, TEXT},
    touch, watch,
};
use crate::{
    api::{
        Api,
        grpc::request_budget::ByteBudget,
        request::{
            self, authorize, is_background,
            record::{RequestSummary, record_http_request},
        },
    },
    config::{PAGE_KEYS_MAX, REQUEST_TIMEOUT_MS_MAX},
    coordinator::{
        read::get::{self, Query, ReadFanout},
        write::ContextSource,
        yield_for_cancellation,
    },
    deadline::Deadline,
    failure::Failure,
    messages::{
        convert,
        write::{ClientWrite, WriteReply},
    },
    net::ConnectionInfo,
    security::Requester,
    telemetry::metrics::ClientOperation,
};

/// The size above which the context in a write's response is shortened. A response carries the context twice,
/// in base64, and nginx by default accepts only 4 KiB of response headers.
const REPLY_CONTEXT_BYTES_MAX: usize = 1024;

pub(super) struct Call<'a> {
    pub(super) api: &'a Arc<Api>,
    requester: Requester,
    pub(super) head: &'a Parts,
    pub(super) parsed: ParsedRequest,
}

enum WriteOperation {
    Put(Bytes),
    Delete,
    Update(Operation),
}

impl<'a> Call<'a> {
    pub(super) fn new(api: &'a Arc<Api>, head: &'a Parts, parsed: ParsedRequest) -> Self {
        Self {
            api,
            requester: Requester::from_parts(&head.extensions, &head.headers),
            head,
            parsed,
        }
    }

    /// Serves the request. A request for keys is recorded if it is slow or fails.
    pub(super) async fn serve(self, body: &mut Body, budget: &ByteBudget) -> Result<HttpResponse, HttpError> {
        let (api, requester, summary) = (self.api, self.requester.clone(), self.summary());
        let response = Box::pin(self.dispatch(body, budget));
        match summary {
            Some(summary) => {
                record_http_request(api, &requester, summary, response, |error| error.reason).await
            }
            None => response.await,
        }
    }

    /// Returns `None` for a change of a bucket's policy, and for an unknown method.
    fn summary(&self) -> Option<RequestSummary> {
        let operation = match (&self.head.method, &self.parsed.key) {
            (&Method::GET | &Method::HEAD, Some(_)) => ClientOperation::Get,
            (&Method::GET | &Method::HEAD, None) => ClientOperation::ListKeys,
            (&Method::PUT, Some(_)) => ClientOperation::Put,
            (&Method::DELETE, Some(_)) => ClientOperation::Delete,
            (&Method::POST, Some(_)) => ClientOperation::Update,
            _ => return None,
        };
        let key = self.parsed.key.clone().unwrap_or_default();
        Some(RequestSummary::read(operation, &self.parsed.bucket, &key))
    }

    async fn dispatch(mut self, body: &mut Body, budget: &ByteBudget) -> Result<HttpResponse, HttpError> {
        let method = &self.head.method;
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        match (method, self.parsed.key.clone()) {
            _ if is_read && self.parsed.flag("watch")? => watch::serve(self).await,
            (_, Some(key)) if is_read => self.get(key).await,
            (_, None) if is_read => self.list().await,
            (&Method::PUT, None) => self.ensure_bucket().await,
            // The flag keeps a DELETE with an accidentally empty key from deleting the policy.
            (&Method::DELETE, None) if self.parsed.flag("policy")? => self.delete_policy().await,
            (&Method::POST | &Method::DELETE, None) => {
                Err(Failure::invalid("the path must be /v1/BUCKET/KEY").into())
            }
            (&Method::PUT | &Method::POST | &Method::DELETE, Some(key)) => {
                // Authorize before reading the body, so that unauthorized clients cannot use up the byte
                // budget.
                self.authorize(Right::Write)?;
                if method == Method::PUT {
                    body::check_is_whole_value(self.head)?;
                }
                let (value, _permit) =
                    body::read(body, self.api.config.limits.value_bytes_max, budget).await?;
                if method == Method::POST
                    || self
                        .api
                        .cluster
                        .bucket(&self.parsed.bucket)
                        .conflict
                        .data_type()
                        .is_some()
                {
                    // Updates and renewals get their expiry here, and not on their coordinator.
                    self.api.cluster.clock.wait_until_checked(self.deadline()).await?;
                }
                if method == Method::POST && value.is_empty() {
                    let ttl_ms = self.parsed.duration_ms("touch")?;
                    if ttl_ms > 0 {
                        return touch::serve(self, key, ttl_ms).await;
                    }
                }
                let change = self.change(value)?;
                self.write(key, change).await
            }
            _ => Err(HttpError::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "UNKNOWN_METHOD",
                "use GET, HEAD, PUT, POST or DELETE",
            )),
        }
    }

    async fn get(mut self, key: Bytes) -> Result<HttpResponse, HttpError> {
        let request = v1::GetRequest {
            r: self.parsed.replicas("r")?,
            pr: self.parsed.replicas("pr")?,
            ..self.get_request(key.clone())
        };
        let (as_json, is_linearizable) = (self.parsed.flag("json")?, self.parsed.flag("linearizable")?);
        self.parsed.finish()?;
        let if_match = etag::parse_list(&self.head.headers, "if-match")?;
        // Ignoring a malformed `If-None-Match` is safe: the client receives the whole value.
        let if_none_match = etag::parse_list(&self.head.headers, "if-none-match").unwrap_or(None);
        let operation = self.begin().await;
        let current = if is_linearizable {
            Box::pin(operation.get_linearizable(request)).await?
        } else {
            Box::pin(operation.get(request)).await?
        };
        // Preconditions apply only if the status would otherwise be 2xx (RFC 9110, section 13.2.1).
        let values = response::value_count(&current);
        if values == 1 || (values > 1 && as_json) {
            if if_match.is_some_and(|tags| !self.matches(&tags, &current)) {
                return Ok(response::precondition_failed(&current, as_json));
            }
            if if_none_match.is_some_and(|tags| self.matches(&tags, &current))
                && matches!(self.has_expired_sibling(&key).await, Ok(false))
            {
                let mut response = response::empty(StatusCode::NOT_MODIFIED);
                response::add_value_headers(&mut response, &current);
                return Ok(response);
            }
        }
        Ok(response::from_get(&current, as_json))
    }

    /// Returns true if the key's record contains a sibling that has expired. Such an expiry changes the
    /// response to a GET but not its tag. A `GetResponse` does not show it, so this reads the record.
    /// Also returns true if that read finds no value or misses its quorum.
    async fn has_expired_sibling(&self, key: &[u8]) -> Result<bool, Failure> {
        let _permit = self.api.coordinator.admit()?;
        let (rings, policy) = (
            self.api.replica.rings_for_read()?,
            self.api.cluster.bucket(&self.parsed.bucket),
        );
        let query = Query {
            key: convert::record_key(&self.parsed.bucket, key)?,
            quorum: rings.quorum_of(&policy)?,
            read_repair: policy.read_repair,
            fanout: ReadFanout::Hedged,
            now: self.api.cluster.clock.now(),
        };
        let (outcome, _) = get::read_quorum(&self.api.coordinator, &rings, query, self.deadline()).await?;
        let GetResult::Found(state) = outcome.result else {
            return Ok(true);
        };
        let now_ms = self.api.cluster.clock.expired_until_ms();
        Ok(state
            .siblings()
            .values()
            .any(|sibling| sibling.is_expired(now_ms)))
    }

    async fn list(mut self) -> Result<HttpResponse, HttpError> {
        let limit = self.parsed.take_parsed("limit", "1 to 1000", |text| {
            text.parse()
                .ok()
                .filter(|limit| (1..=PAGE_KEYS_MAX).contains(limit))
        })?;
        let after = self.parsed.take_parsed(
            "after",
            "the Dynamo-After header of a response",
            parse::decode_token,
        )?;
        let request = v1::ListKeysRequest {
            bucket: self.parsed.bucket.clone(),
            prefix: self.parsed.take_one("prefix")?.unwrap_or_default(),
            page_token: after.unwrap_or_default(),
            limit: limit.unwrap_or(0).into(),
            ..v1::ListKeysRequest::default()
        };
        self.parsed.finish()?;
        let mut pages = self.operation().list(request, self.connection()).await?;
        let lines = |keys: &[Bytes]| {
            keys.iter()
                .map(|key| parse::escape(key) + "\n")
                .collect::<String>()
        };
        // The status can report only errors that occur before the response starts, so buffer the first keys.
        let (mut text, mut after) = (String::new(), Bytes::new());
        while (limit.is_some() || text.len() < 1 << 16)
            && let Some(page) = pages.next().await.transpose()?
        {
            text += &lines(&page.keys);
            after = page.next_page_token;
        }
        if limit.is_none() && !after.is_empty() {
            let rest = pages.map_ok(move |page| lines(&page.keys));
            let lines = stream::once(ready(Ok(text))).chain(rest);
            return Ok(response::with_body(
                StatusCode::OK,
                TEXT,
                self.streamed_body(lines),
            ));
        }
        let mut response = response::with_body(StatusCode::OK, TEXT, text);
        if !after.is_empty() {
            response::set_header(&mut response, "dynamo-after", &parse::encode_token(&after));
        }
        Ok(response)
    }

    /// Builds a body of unknown length whose truncation the client can detect. HTTP/1.1 and HTTP/2 mark the
    /// end of a body themselves. An HTTP/1.0 connection is reset unless the stream ends without an error.
    fn streamed_body(&self, parts: impl Stream<Item = Result<String, Status>> + Send + 'static) -> Content {
        if self.head.version != Version::HTTP_10 || self.head.method == Method::HEAD {
            return Content::from_stream(parts);
        }
        let connection = self.connection();
        connection.close_delimited().start();
        // hyper does not poll a body again after an error.
        let end = stream::poll_fn(move |_| {
            connection.close_delimited().complete();
            Poll::Ready(None)
        });
        Content::from_stream(parts.chain(end))
    }

    async fn ensure_bucket(mut self) -> Result<HttpResponse, HttpError> {
        let conflict = self.parsed.take_parsed(
            "conflict",
            "siblings, lww, counter, set, map, flag or register",
            |name| {
                ensure_bucket_request::Conflict::from_str_name(&format!(
                    "CONFLICT_{}",
                    name.to_ascii_uppercase()
                ))
            },
        )?;
        let conflict = conflict.ok_or_else(|| {
            Failure::invalid(
                "use PUT /v1/BUCKET/KEY to store a value, or PUT /v1/BUCKET?conflict=RULE to create a \
                 bucket",
            )
        })?;
        let request = v1::EnsureBucketRequest {
            bucket: self.parsed.bucket.clone(),
            conflict: conflict.into(),
            ttl_ms: self.parsed.duration_ms("ttl")?,
        };
        self.parsed.finish()?;
        let reply = Box::pin(self.begin().await.ensure_bucket(request)).await?;
        let mut response = response::empty(StatusCode::NO_CONTENT);
        let ttl_ms = reply.ttl_ms();
        response::set_header(&mut response, "dynamo-bucket-ttl", &ttl_ms.to_string());
        Ok(response)
    }

    async fn delete_policy(mut self) -> Result<HttpResponse, HttpError> {
        let force = self.parsed.flag("force")?;
        self.parsed.finish()?;
        let deadline = Deadline::from_timeout(None, REQUEST_TIMEOUT_MS_MAX);
        let operation = request::Operation::new(self.api, &self.requester, deadline);
        Box::pin(operation.delete_policy(&self.parsed.bucket, force)).await?;
        Ok(response::empty(StatusCode::NO_CONTENT))
    }

    /// Derives the write operation from the method, the parameters, the body and the bucket's conflict
    /// policy.
    fn change(&mut self, value: Bytes) -> Result<WriteOperation, Failure> {
        use field_update::Operation as OfField;
        let (method, conflict) = (
            &self.head.method,
            self.api.cluster.bucket(&self.parsed.bucket).conflict,
        );
        let (add, remove) = match *method {
            Method::POST => (self.parsed.take_all("add"), self.parsed.take_all("remove")),
            _ => (Vec::new(), Vec::new()),
        };
        if *method == Method::POST && (!value.is_empty() || add.len() + remove.len() == 0) {
            return Err(Failure::invalid(
                "a POST requires ?add=, ?remove= or ?touch=, and no body; use PUT to store a value",
            ));
        }
        let number = match (add.as_slice(), remove.as_slice()) {
            ([text], []) => str::from_utf8(text)
                .ok()
                .and_then(|text| text.trim().parse().ok()),
            _ => None,
        };
        let invalid_increment = || {
            Failure::invalid("a counter requires exactly one ?add= with an integer, which may be negative")
        };
        if let Some(name) = self.parsed.take_one("field")? {
            let operation = Some(match *method {
                Method::PUT => OfField::Register(value),
                Method::POST => OfField::Increment(number.ok_or_else(invalid_increment)?),
                _ => OfField::Remove(true),
            });
            let fields = vec![v1::FieldUpdate { name, operation }];
            return Ok(WriteOperation::Update(Operation::Map(v1::MapUpdate { fields })));
        }
        Ok(WriteOperation::Update(match (method, conflict, number) {
            (&Method::DELETE, ..) => return Ok(WriteOperation::Delete),
            (&Method::PUT, Conflict::Register, _) => Operation::Register(value),
            (&Method::PUT, Conflict::Flag, _) => match value.trim_ascii() {
                b"true" => Operation::Flag(true),
                b"false" => Operation::Flag(false),
                _ => return Err(Failure::invalid("the value of a flag must be true or false")),
            },
            (&Method::PUT, ..) => return Ok(WriteOperation::Put(value)),
            (_, Conflict::Counter, None) => return Err(invalid_increment()),
            (_, Conflict::Set, _) | (_, _, None) => Operation::Set(v1::SetUpdate { add, remove }),
            (_, _, Some(number)) => Operation::Increment(number),
        }))
    }

    async fn write(mut self, key: Bytes, change: WriteOperation) -> Result<HttpResponse, HttpError> {
        let only_adds = self.head.method == Method::POST
            && !matches!(&change, WriteOperation::Update(Operation::Set(set)) if !set.remove.is_empty());
        let blind = matches!(change, WriteOperation::Put(_)) && self.parsed.flag("blind")?;
        let keeps_ttl = matches!(change, WriteOperation::Put(_)) && self.parsed.take_keyword("ttl", "keep");
        let write = self.write_request(key.clone(), change)?;
        self.parsed.finish()?;
        if keeps_ttl && (blind || matches!(&write, ClientWrite::Put(put) if put.ttl_ms > 0)) {
            return Err(Failure::invalid("ttl=keep cannot be combined with blind or another ttl").into());
        }
        let tags = |name| etag::parse_list(&self.head.headers, name);
        match (
            etag::parse_context(&self.head.headers)?,
            tags("if-match")?,
            tags("if-none-match")?,
        ) {
            (None, None, None) if blind || only_adds => self.send(write, Bytes::new()).await,
            (Some(context), None, None) if !keeps_ttl => self.send(write, context).await,
            (context, None, None) => self.write_on_current(write, context, keeps_ttl).await,
            (None, None, Some(EntityTags::Any)) if !matches!(write, ClientWrite::Delete(_)) => {
                self.create(write).await
            }
            (None, Some(tags), None) => self.write_if_match(key, write, &tags, keeps_ttl).await,
            _ => {
                let message = "a write accepts only one of Dynamo-Context, If-Match and If-None-Match: *; a DELETE \
                     does not accept If-None-Match";
                Err(Failure::invalid(message).into())
            }
        }
    }

    async fn send(&self, write: ClientWrite, context: Bytes) -> Result<HttpResponse, HttpError> {
        let is_update = matches!(write, ClientWrite::Update(_));
        let write = write.with_context(context.clone());
        let reply = Box::pin(self.begin().await.write(write, ContextSource::Request)).await;
        let reply = reply.map_err(HttpError::from_write_failure)?;
        Ok(self.write_response(is_update, &context, reply))
    }

    /// Serves a write that has no `context`, or keeps the key's TTL.
    async fn write_on_current(
        &self,
        write: ClientWrite,
        context: Option<Bytes>,
        keeps_ttl: bool,
    ) -> Result<HttpResponse, HttpError> {
        let is_update = matches!(write, ClientWrite::Update(_));
        let result = Box::pin(self.operation().write_on_current(write, context, keeps_ttl)).await;
        let completed = result.map_err(HttpError::from_write_failure)?;
        let mut response = self.write_response(is_update, &completed.context, completed.reply);
        response::add_info_headers(&mut response, completed.read_info.as_ref());
        Ok(response)
    }

    /// Builds the response to a write that was applied with `context`.
    pub(super) fn write_response(&self, is_update: bool, context: &Bytes, reply: WriteReply) -> HttpResponse {
        if is_update {
            self.update_response(context, &reply.into_update())
        } else {
            self.put_or_delete_response(context, &reply.context, reply.info.as_ref())
        }
    }

    /// Builds the response to a plain PUT or DELETE.
    ///
    /// The context of a reply is the request's context plus the new version. It grows with every write if
    /// clients take turns and never read. An oversized context is therefore reduced to the new version, which
    /// already supersedes the rest.
    fn put_or_delete_response(
        &self,
        request_context: &Bytes,
        reply_context: &Bytes,
        info: Option<&v1::ResponseInfo>,
    ) -> HttpResponse {
        let mut context = reply_context.clone();
        if context.len() > REPLY_CONTEXT_BYTES_MAX
            && let Some(seen) = self.added_versions(request_context, reply_context)
            && let Some((scope, hash)) = self.context_scope()
        {
            context = if Context::is_absent(reply_context, scope, hash) {
                Context { seen }.encode_absent(scope, hash)
            } else {
                Context { seen }.encode(scope, hash)
            };
        }
        let mut response = response::empty(StatusCode::NO_CONTENT);
        response::set_context(&mut response, &context, self.head.method != Method::DELETE);
        response::add_info_headers(&mut response, info);
        response
    }

    /// Builds the response to an update of a data type.
    ///
    /// If the update was applied on top of versions that the request's context does not cover, the reply
    /// repeats that context. It does not identify the new value, so it is not sent as an `ETag`.
    fn update_response(&self, request_context: &Bytes, reply: &v1::UpdateResponse) -> HttpResponse {
        let value = reply.typed.as_ref();
        let mut response =
            value.map_or_else(|| response::empty(StatusCode::NO_CONTENT), response::from_typed);
        let is_etag = self.added_versions(request_context, &reply.context).is_some();
        response::set_context(&mut response, &reply.context, is_etag);
        response::add_info_headers(&mut response, reply.info.as_ref());
        response
    }

    /// Returns the versions that a reply's context covers beyond the request's, if there are any.
    fn added_versions(&self, request_context: &Bytes, reply_context: &Bytes) -> Option<Seen> {
        let added = self
            .decode_context(reply_context)?
            .without(&self.decode_context(request_context).unwrap_or_default());
        (!added.is_empty()).then_some(added)
    }

    /// Builds the gRPC write request from `change` and the query parameters, without a causal context.
    fn write_request(&mut self, key: Bytes, change: WriteOperation) -> Result<ClientWrite, Failure> {
        let (bucket, op_id) = (self.parsed.bucket.clone(), parse::op_id(&self.head.headers));
        let [w, pw, dw, zones] = ["w", "pw", "dw", "zones"].map(|name| self.parsed.replicas(name));
        let (w, pw, dw, zones) = (w?, pw?, dw?, zones?);
        // HTTP callers do not mark their retries.
        let attempt = (!op_id.is_empty()).then_some(v1::Attempt {
            retry_age_ms: 0,
            may_be_retry: true,
        });
        Ok(match change {
            WriteOperation::Put(value) => ClientWrite::Put(v1::PutRequest {
                bucket,
                key,
                value,
                op_id,
                attempt,
                w,
                pw,
                dw,
                zones,
                ttl_ms: self.parsed.duration_ms("ttl")?,
                ..v1::PutRequest::default()
            }),
            WriteOperation::Delete => ClientWrite::Delete(v1::DeleteRequest {
                bucket,
                key,
                op_id,
                attempt,
                w,
                pw,
                dw,
                zones,
                ..v1::DeleteRequest::default()
            }),
            WriteOperation::Update(operation) => ClientWrite::Update(v1::UpdateRequest {
                return_value: !parse::prefers_minimal(&self.head.headers)
                    && self
                        .api
                        .security
                        .allows(&self.requester, Action::Bucket(Right::Read, &bucket)),
                bucket,
                key,
                op_id,
                attempt,
                w,
                pw,
                dw,
                zones,
                operation: Some(operation),
                expires_at_ms: match self.parsed.duration_ms("ttl")? {
                    0 => 0,
                    ttl_ms => self.api.cluster.clock.trusted_now_ms()?.saturating_add(ttl_ms),
                },
                initial_ttl_ms: self.parsed.duration_ms("initial_ttl")?,
                keep_expiry: true,
                ..v1::UpdateRequest::default()
            }),
        })
    }

    pub(super) fn get_request(&self, key: Bytes) -> v1::GetRequest {
        v1::GetRequest {
            bucket: self.parsed.bucket.clone(),
            key,
            absent_ok: true,
            reply_bytes_max: u32::MAX,
            ..v1::GetRequest::default()
        }
    }

    /// Returns true if an ETag in `tags` identifies the key's `current` state, which must have a value.
    pub(super) fn matches(&self, tags: &EntityTags, current: &v1::GetResponse) -> bool {
        match tags {
            EntityTags::Any => true,
            EntityTags::Contexts(contexts) => contexts.iter().any(|context| self.covers(context, current)),
        }
    }

    /// Returns true if `context` covers every version of `current`. The contexts of a write and of the
    /// next read may differ, so their bytes cannot be compared.
    pub(super) fn covers(&self, context: &Bytes, current: &v1::GetResponse) -> bool {
        let both = self
            .decode_context(context)
            .zip(self.decode_context(&current.context));
        both.is_some_and(|(seen, current)| seen.descends(&current))
    }

    /// Decodes a context. Returns `None` if it is empty, damaged, or belongs to another key or cluster.
    pub(super) fn decode_context(&self, context: &Bytes) -> Option<Seen> {
        let (scope, hash) = self.context_scope()?;
        convert::context(context, scope, hash)
            .ok()
            .filter(|seen| !seen.is_empty())
    }

    /// Returns the cluster and the key that this request's contexts are bound to.
    pub(super) fn context_scope(&self) -> Option<(ContextScope, KeyHash)> {
        let hash = KeyHash::of(&self.parsed.bucket, self.parsed.key.as_ref()?);
        Some((self.api.cluster.rings.active()?.context_scope(), hash))
    }

    /// Returns the deadline of a step of the request that starts now.
    pub(super) fn deadline(&self) -> Deadline {
        Deadline::from_timeout(None, self.api.config.limits.request_timeout_ms)
    }

    fn authorize(&self, right: Right) -> Result<(), Failure> {
        authorize(&self.api.security, &self.requester, right, &self.parsed.bucket)
    }

    pub(super) fn connection(&self) -> ConnectionInfo {
        ConnectionInfo::from_extensions(&self.head.extensions)
    }

    pub(super) fn operation(&self) -> request::Operation<'_> {
        request::Operation::new(self.api, &self.requester, self.deadline())
            .with_background(is_background(&self.head.headers))
    }

    /// Returns the request's operation, unless the client has already cancelled the request.
    pub(super) async fn begin(&self) -> request::Operation<'_> {
        yield_for_cancellation().await;
        self.operation()
    }
}
