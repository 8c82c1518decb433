//! Translates writes with `If-Match` or `If-None-Match: *` into conditional writes.

use bytes::Bytes;
use dynamo_core::{
    mutant,
    version::{Actor, Context, Dot, Seen},
};
use dynamo_proto::{peer::AnyValue, v1};

use super::{
    call::Call,
    etag::EntityTags,
    response::{self, HttpError, HttpResponse},
};
use crate::{
    coordinator::{
        Arrival, Permit, conditional,
        write::{
            self,
            read_before_write::{disables_flag, keep_expiry},
        },
        yield_for_cancellation,
    },
    failure::Failure,
    messages::{conditional::ConditionalReply, write::ClientWrite},
};

/// A version that no key has.
const UNKNOWN_VERSION: Dot = Dot {
    actor: Actor {
        incarnation: 0,
        epoch: 0,
    },
    counter: 1,
};

impl Call<'_> {
    /// Serves a write with `If-None-Match: *`.
    pub(super) async fn create(&self, write: ClientWrite) -> Result<HttpResponse, HttpError> {
        let is_update = matches!(write, ClientWrite::Update(_));
        let context = match self.context_scope() {
            Some((scope, hash)) if disables_flag(&write) => {
                Context { seen: Seen::new() }.encode_absent(scope, hash)
            }
            _ => Bytes::new(),
        };
        let write = Some(write.with_context(context.clone()));
        let reply = Box::pin(self.begin().await.write_if(write)).await;
        let reply = reply.map_err(HttpError::from_write_failure)?;
        Ok(self.conditional_response(is_update, &context, reply))
    }

    /// Serves a write with `If-Match`.
    pub(super) async fn write_if_match(
        &self,
        key: Bytes,
        write: ClientWrite,
        tags: &EntityTags,
        keeps_ttl: bool,
    ) -> Result<HttpResponse, HttpError> {
        let is_update = matches!(write, ClientWrite::Update(_));
        // In a full bucket, admission evaluates the condition.
        let write = match tags {
            EntityTags::Contexts(contexts) if contexts.len() == 1 => write.with_context(contexts[0].clone()),
            _ => write,
        };
        let steps = |write, permit| Box::pin(self.try_tags(key, write, tags, keeps_ttl, permit));
        let result = Box::pin(self.begin().await.write_if_in_steps(write, steps)).await;
        let (reply, context) = result.map_err(HttpError::from_write_failure)?;
        Ok(self.conditional_response(is_update, &context, reply))
    }

    /// Returns the reply to an admitted write, and the context that has matched. Reads first, because a list must
    /// be resolved to a single context.
    async fn try_tags(
        &self,
        key: Bytes,
        mut write: ClientWrite,
        tags: &EntityTags,
        keeps_ttl: bool,
        permit: Permit,
    ) -> Result<(ConditionalReply, Bytes), Failure> {
        let (coordinator, arrival, mut permit) = (&self.api.coordinator, Arrival::default(), Some(permit));
        // Each attempt consumes a permit, because it continues if the client disconnects.
        let mut next_permit = || permit.take().map_or_else(|| coordinator.admit(), Ok);
        let mut get = self.get_request(key);
        if keeps_ttl {
            // A stale replica could return the expiry of an older version than the condition's.
            let amount = Some(v1::replicas::Amount::Level(v1::replicas::Level::Quorum.into()));
            get.pr = Some(v1::Replicas { amount });
        }
        let mut current = write::read_condition(coordinator, &write, get, self.deadline()).await?;
        let any_value = (*tags == EntityTags::Any).then_some(AnyValue {
            keeps_expiry: keeps_ttl,
        });
        mutant!("WildcardNeedsVersion", let any_value = None);
        if keeps_ttl {
            keep_expiry(&mut write, &current);
        }
        for context in self.candidates(tags, &current) {
            yield_for_cancellation().await;
            let (attempt, permit) = (write.clone().with_context(context.clone()), next_permit()?);
            let deadline = self.deadline();
            match conditional::serve_write(coordinator, attempt, any_value, deadline, arrival, permit).await?
            {
                ConditionalReply::Current(latest) => current = latest,
                reply @ ConditionalReply::Written(_) => return Ok((reply, context)),
            }
        }
        Ok((ConditionalReply::Current(current), Bytes::new()))
    }

    /// Returns the contexts to try a conditional write with, those that cover `current` first. The others can
    /// still succeed: the write may be a retry, or the tag may come from a blind write.
    fn candidates(&self, tags: &EntityTags, current: &v1::GetResponse) -> Vec<Bytes> {
        let has_value = response::value_count(current) > 0;
        let Some((scope, hash)) = self.context_scope() else {
            return Vec::new();
        };
        let mut candidates = match tags {
            EntityTags::Any => vec![current.context.clone()],
            EntityTags::Contexts(contexts) => contexts.clone(),
        };
        // The context of a missing value would turn the write into a create. Earlier releases did not mark it.
        let absent = self.decode_context(&current.context).filter(|_| !has_value);
        candidates.retain(|context| {
            let seen = self.decode_context(context);
            seen.is_some() && seen != absent && !Context::is_absent(context, scope, hash)
        });
        candidates.sort_by_cached_key(|context| !self.covers(context, current));
        if candidates.is_empty() {
            // Let the coordinator reject the write. It recognizes a retry, and its read is linearizable.
            let seen = Seen::from_iter([UNKNOWN_VERSION]);
            candidates.push(Context { seen }.encode(scope, hash));
        }
        candidates
    }

    fn conditional_response(
        &self,
        is_update: bool,
        context: &Bytes,
        reply: ConditionalReply,
    ) -> HttpResponse {
        match reply {
            ConditionalReply::Current(current) => response::write_precondition_failed(&current),
            ConditionalReply::Written(reply) => self.write_response(is_update, context, reply),
        }
    }
}
