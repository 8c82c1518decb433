//! Turns a request into calls of the gRPC service.

use std::{future::ready, sync::Arc};

use axum::body::Body as Content;
use bytes::Bytes;
use dynamo_core::{
    access::{Action, Right},
    bucket::Conflict,
    types::KeyHash,
    version::Seen,
};
use dynamo_proto::v1::{
    self, ensure_bucket_request, field_update, key_value_server::KeyValue as _, put_if_response,
    update_if_response, update_request::Operation,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tonic::{
    Request,
    body::Body,
    codegen::http::{HeaderMap, Method, StatusCode, header::AUTHORIZATION, request::Parts},
    metadata::MetadataMap,
};

use super::{
    answer::{self, CONTEXT, HttpError, HttpResponse, TEXT},
    body,
    parse::{self, ParsedRequest, Tag},
    watch,
};
use crate::{
    clock,
    config::PAGE_KEYS_MAX,
    failure::Failure,
    grpc::{
        inflow::ByteBudget,
        kv::{KvService, authorize},
    },
    messages::{convert, write::ClientWrite},
    node::Node,
    request::{Deadline, read},
    security::Requester,
};

/// How often a write with `If-Match: *` is tried while others change the value.
const ANY_ROUNDS: usize = 8;

pub(super) struct Call<'a> {
    node: &'a Arc<Node>,
    pub(super) kv: KvService,
    pub(super) head: &'a Parts,
    pub(super) parsed: ParsedRequest,
}

enum Change {
    Put(Bytes),
    Delete,
    Update(Operation),
}

impl<'a> Call<'a> {
    pub(super) fn new(node: &'a Arc<Node>, head: &'a Parts, parsed: ParsedRequest) -> Self {
        let kv = KvService::new(Arc::clone(node));
        Self {
            node,
            kv,
            head,
            parsed,
        }
    }

    pub(super) async fn serve(
        mut self,
        body: &mut Body,
        room: &ByteBudget,
    ) -> Result<HttpResponse, HttpError> {
        let method = &self.head.method;
        let reads = matches!(*method, Method::GET | Method::HEAD);
        match (method, self.parsed.key.clone()) {
            _ if reads && self.parsed.flag("watch")? => watch::serve(self).await,
            (_, Some(key)) if reads => self.get(key).await,
            (_, None) if reads => self.list().await,
            (&Method::PUT, None) => self.ensure_bucket().await,
            (&Method::POST | &Method::DELETE, None) => {
                Err(Failure::invalid("the path must be /v1/BUCKET/KEY").into())
            }
            (&Method::PUT | &Method::POST | &Method::DELETE, Some(key)) => {
                // Strangers get no room for a body.
                self.authorize(Right::Write)?;
                let (value, _room) = body::read(body, self.node.config.limits.value_bytes_max, room).await?;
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
            ..self.get_request(key)
        };
        let as_json = self.parsed.flag("json")?;
        self.parsed.finish()?;
        let found = self.kv.get(self.request(request)).await?.into_inner();
        // Tags of others, as from caches, are no reason to refuse a read.
        let known = parse::tag(&self.head.headers, "if-none-match").unwrap_or(None);
        if answer::values(&found) == 1 && known.is_some_and(|known| self.matches(&known, &found)) {
            let mut answer = answer::empty(StatusCode::NOT_MODIFIED);
            answer::describe(&mut answer, &found);
            return Ok(answer);
        }
        Ok(answer::found(&found, as_json))
    }

    async fn list(mut self) -> Result<HttpResponse, HttpError> {
        let limit = self.parsed.parsed("limit", "1 to 1000", |text| {
            text.parse()
                .ok()
                .filter(|limit| (1..=PAGE_KEYS_MAX).contains(limit))
        })?;
        let after = self
            .parsed
            .parsed("after", "the Dynamo-After of an answer", parse::from_token)?;
        let request = v1::ListKeysRequest {
            bucket: self.parsed.bucket.clone(),
            prefix: self.parsed.one("prefix")?.unwrap_or_default(),
            page_token: after.unwrap_or_default(),
            limit: limit.unwrap_or(0).into(),
            ..v1::ListKeysRequest::default()
        };
        self.parsed.finish()?;
        let mut pages = self.kv.list_keys(self.request(request)).await?.into_inner();
        let lines = |keys: &[Bytes]| {
            keys.iter()
                .map(|key| parse::escape(key) + "\n")
                .collect::<String>()
        };
        // A status can tell only of what fails before the first key is sent.
        let (mut text, mut after) = (String::new(), Bytes::new());
        while (limit.is_some() || text.len() < 1 << 16)
            && let Some(page) = pages.next().await.transpose()?
        {
            text += &lines(&page.keys);
            after = page.next_page_token;
        }
        if limit.is_none() && !after.is_empty() {
            let rest = pages.map_ok(move |page| lines(&page.keys));
            let all = Content::from_stream(stream::once(ready(Ok(text))).chain(rest));
            return Ok(answer::with_body(StatusCode::OK, TEXT, all));
        }
        let mut answer = answer::with_body(StatusCode::OK, TEXT, text);
        if !after.is_empty() {
            answer::set(&mut answer, "dynamo-after", &parse::token(&after));
        }
        Ok(answer)
    }

    async fn ensure_bucket(mut self) -> Result<HttpResponse, HttpError> {
        let conflict = self.parsed.parsed(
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
                "PUT /v1/BUCKET/KEY stores a value, and PUT /v1/BUCKET?conflict=RULE makes a bucket",
            )
        })?;
        let request = v1::EnsureBucketRequest {
            bucket: self.parsed.bucket.clone(),
            conflict: conflict.into(),
            ttl_ms: self.parsed.ttl_ms()?,
        };
        self.parsed.finish()?;
        self.kv.ensure_bucket(self.request(request)).await?;
        Ok(answer::empty(StatusCode::NO_CONTENT))
    }

    /// What method, parameters and body mean in this bucket.
    fn change(&mut self, value: Bytes) -> Result<Change, Failure> {
        use field_update::Operation as OfField;
        let (method, conflict) = (&self.head.method, self.node.bucket(&self.parsed.bucket).conflict);
        let (add, remove) = match *method {
            Method::POST => (self.parsed.all("add"), self.parsed.all("remove")),
            _ => (Vec::new(), Vec::new()),
        };
        if *method == Method::POST && (!value.is_empty() || add.len() + remove.len() == 0) {
            return Err(Failure::invalid(
                "a POST has ?add= or ?remove= and no body; PUT stores a value",
            ));
        }
        let number = match (add.as_slice(), remove.as_slice()) {
            ([text], []) => str::from_utf8(text)
                .ok()
                .and_then(|text| text.trim().parse().ok()),
            _ => None,
        };
        let no_number =
            || Failure::invalid("a counter takes one ?add= with a whole number, which may be negative");
        if let Some(name) = self.parsed.one("field")? {
            let operation = Some(match *method {
                Method::PUT => OfField::Register(value),
                Method::POST => OfField::Increment(number.ok_or_else(no_number)?),
                _ => OfField::Remove(true),
            });
            let fields = vec![v1::FieldUpdate { name, operation }];
            return Ok(Change::Update(Operation::Map(v1::MapUpdate { fields })));
        }
        Ok(Change::Update(match (method, conflict, number) {
            (&Method::DELETE, ..) => return Ok(Change::Delete),
            (&Method::PUT, Conflict::Register, _) => Operation::Register(value),
            (&Method::PUT, Conflict::Flag, _) => match value.trim_ascii() {
                b"true" => Operation::Flag(true),
                b"false" => Operation::Flag(false),
                _ => return Err(Failure::invalid("the value of a flag must be true or false")),
            },
            (&Method::PUT, ..) => return Ok(Change::Put(value)),
            (_, Conflict::Counter, None) => return Err(no_number()),
            (_, Conflict::Set, _) | (_, _, None) => Operation::Set(v1::SetUpdate { add, remove }),
            (_, _, Some(number)) => Operation::Increment(number),
        }))
    }

    async fn write(mut self, key: Bytes, change: Change) -> Result<HttpResponse, HttpError> {
        let only_adds = self.head.method == Method::POST
            && !matches!(&change, Change::Update(Operation::Set(set)) if !set.remove.is_empty());
        let blind = matches!(change, Change::Put(_)) && self.parsed.flag("blind")?;
        let write = self.write_request(key.clone(), change)?;
        self.parsed.finish()?;
        let tag = |name| parse::tag(&self.head.headers, name);
        match (tag(CONTEXT)?, tag("if-match")?, tag("if-none-match")?) {
            (None, None, None) if blind || only_adds => self.send(write, Bytes::new()).await,
            (None, None, None) => {
                // As for a delete with `force`, the right to write is enough: the client is shown no value.
                let deadline = Deadline::within(None, self.node.config.limits.request_timeout_ms);
                let place = self.node.admit()?;
                let there = read::serve(self.node, self.get_request(key), deadline).await?;
                drop(place);
                let removes = self.head.method != Method::PUT;
                if removes && answer::values(&there) == 0 {
                    return Ok(answer::empty(StatusCode::NO_CONTENT));
                }
                self.send(write, there.context).await
            }
            (Some(Tag::Context(context)), None, None) => self.send(write, context).await,
            (None, None, Some(Tag::Any)) if !matches!(write, ClientWrite::Delete(_)) => {
                self.send_if(write, Bytes::new()).await
            }
            (None, Some(tag), None) => self.write_if_match(key, write, &tag).await,
            _ => {
                let message = "a write takes one of Dynamo-Context, If-Match and If-None-Match: *, and a DELETE not the last";
                Err(Failure::invalid(message).into())
            }
        }
    }

    /// Reads first: `PutIf` also writes where the value that was seen has expired, and HTTP refuses that.
    async fn write_if_match(
        &self,
        key: Bytes,
        write: ClientWrite,
        tag: &Tag,
    ) -> Result<HttpResponse, HttpError> {
        let mut rounds = 1..ANY_ROUNDS;
        loop {
            let there = self
                .kv
                .get(self.request(self.get_request(key.clone())))
                .await?
                .into_inner();
            let is_delete = matches!(write, ClientWrite::Delete(_));
            if answer::values(&there) == 0 || (is_delete && !self.matches(tag, &there)) {
                return Ok(answer::in_the_way(&there));
            }
            let context = match tag {
                // It removes what was checked. A write that comes in between stays.
                _ if is_delete => return self.send(write, there.context).await,
                Tag::Any => there.context,
                // An empty one would mean that nothing may be there.
                Tag::Context(context) if self.seen(context).is_none() => {
                    return Ok(answer::in_the_way(&there));
                }
                Tag::Context(context) => context.clone(),
            };
            let answer = self.send_if(write.clone(), context).await?;
            if *tag != Tag::Any || answer.status().is_success() || rounds.next().is_none() {
                return Ok(answer);
            }
        }
    }

    async fn send(&self, write: ClientWrite, context: Bytes) -> Result<HttpResponse, HttpError> {
        let sent = match write {
            ClientWrite::Put(put) => {
                let sent = self.kv.put(self.request(v1::PutRequest { context, ..put })).await;
                sent.map(|sent| self.written(&sent.get_ref().context, None))
            }
            ClientWrite::Delete(delete) => {
                let sent = self
                    .kv
                    .delete(self.request(v1::DeleteRequest { context, ..delete }))
                    .await;
                sent.map(|sent| self.written(&sent.get_ref().context, None))
            }
            ClientWrite::Update(update) => {
                let sent = self
                    .kv
                    .update(self.request(v1::UpdateRequest { context, ..update }))
                    .await;
                sent.map(|sent| self.written(&sent.get_ref().context, sent.get_ref().typed.as_ref()))
            }
        };
        sent.map_err(HttpError::of_write)
    }

    async fn send_if(&self, write: ClientWrite, context: Bytes) -> Result<HttpResponse, HttpError> {
        let answer = match write {
            ClientWrite::Put(put) => {
                let put = Some(v1::PutRequest { context, ..put });
                let sent = self.kv.put_if(self.request(v1::PutIfRequest { put })).await;
                sent.map_err(HttpError::of_write)?
                    .into_inner()
                    .result
                    .map(|result| match result {
                        put_if_response::Result::Written(put) => self.written(&put.context, None),
                        put_if_response::Result::There(there) => answer::in_the_way(&there),
                    })
            }
            ClientWrite::Update(update) => {
                let update = Some(v1::UpdateRequest { context, ..update });
                let sent = self
                    .kv
                    .update_if(self.request(v1::UpdateIfRequest { update }))
                    .await;
                sent.map_err(HttpError::of_write)?
                    .into_inner()
                    .result
                    .map(|result| match result {
                        update_if_response::Result::Written(update) => {
                            self.written(&update.context, update.typed.as_ref())
                        }
                        update_if_response::Result::There(there) => answer::in_the_way(&there),
                    })
            }
            ClientWrite::Delete(_) => None,
        };
        answer.ok_or_else(|| Failure::invalid("this write cannot have a condition").into())
    }

    fn written(&self, context: &[u8], value: Option<&v1::TypedValue>) -> HttpResponse {
        let mut answer = value.map_or_else(|| answer::empty(StatusCode::NO_CONTENT), answer::typed);
        answer::name_context(&mut answer, context, self.head.method != Method::DELETE);
        answer
    }

    /// Without its context.
    fn write_request(&mut self, key: Bytes, change: Change) -> Result<ClientWrite, Failure> {
        let (bucket, op_id) = (self.parsed.bucket.clone(), parse::op_id(&self.head.headers));
        let [w, pw, dw, zones] = ["w", "pw", "dw", "zones"].map(|name| self.parsed.replicas(name));
        let (w, pw, dw, zones) = (w?, pw?, dw?, zones?);
        Ok(match change {
            Change::Put(value) => ClientWrite::Put(v1::PutRequest {
                bucket,
                key,
                value,
                op_id,
                w,
                pw,
                dw,
                zones,
                ttl_ms: self.parsed.ttl_ms()?,
                ..v1::PutRequest::default()
            }),
            Change::Delete => ClientWrite::Delete(v1::DeleteRequest {
                bucket,
                key,
                op_id,
                w,
                pw,
                dw,
                zones,
                ..v1::DeleteRequest::default()
            }),
            Change::Update(operation) => ClientWrite::Update(v1::UpdateRequest {
                return_value: self
                    .node
                    .security
                    .allows(&self.requester(), Action::Bucket(Right::Read, &bucket)),
                bucket,
                key,
                op_id,
                w,
                pw,
                dw,
                zones,
                operation: Some(operation),
                expires_at_ms: match self.parsed.ttl_ms()? {
                    0 => 0,
                    ttl_ms => clock::wall_ms().saturating_add(ttl_ms),
                },
                ..v1::UpdateRequest::default()
            }),
        })
    }

    fn get_request(&self, key: Bytes) -> v1::GetRequest {
        v1::GetRequest {
            bucket: self.parsed.bucket.clone(),
            key,
            absent_ok: true,
            reply_bytes_max: u32::MAX,
            ..v1::GetRequest::default()
        }
    }

    /// Whether a tag covers all that is there. The context of a write's answer may be spelled otherwise than
    /// that of the next get.
    fn matches(&self, tag: &Tag, there: &v1::GetResponse) -> bool {
        let Tag::Context(context) = tag else { return true };
        let both = self.seen(context).zip(self.seen(&there.context));
        both.is_some_and(|(seen, there)| seen.descends(&there))
    }

    /// What a context of this key covers; none if it is empty, or no such context.
    fn seen(&self, context: &Bytes) -> Option<Seen> {
        let hash = KeyHash::of(&self.parsed.bucket, self.parsed.key.as_ref()?);
        let seen = convert::context(context, self.node.membership.cluster_id()?, hash);
        seen.ok().filter(|seen| !seen.is_empty())
    }

    fn authorize(&self, right: Right) -> Result<(), Failure> {
        authorize(self.node, &self.requester(), right, &self.parsed.bucket)
    }

    fn requester(&self) -> Requester {
        Requester::of(&self.request(()))
    }

    /// Wraps a message in a gRPC request that carries the HTTP client's identity.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let token = self.head.headers.get(AUTHORIZATION).cloned();
        let headers = HeaderMap::from_iter(token.map(|token| (AUTHORIZATION, token)));
        Request::from_parts(
            MetadataMap::from_headers(headers),
            self.head.extensions.clone(),
            message,
        )
    }
}
