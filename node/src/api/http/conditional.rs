//! Translates writes with `If-Match` or `If-None-Match: *` into conditional writes.

use bytes::Bytes;
use dynamo_core::{
    mutant,
    version::{Actor, Context, Dot, Seen},
};
use dynamo_proto::{
    peer::AnyValue,
    v1::{self, key_value_server::KeyValue as _},
};

use super::{
    call::{Call, keep_expiry},
    etag::EntityTags,
    response::{self, HttpError, HttpResponse},
};
use crate::{
    failure::{Failure, Reason},
    messages::{conditional::ConditionalReply, write::ClientWrite},
};

/// The maximum number of attempts for a write with `If-Match: *` at a coordinator of an older release, which
/// supports only conditions on certain versions.
const WILDCARD_ATTEMPTS_MAX: usize = 8;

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
        let result = self.send_if(write, Bytes::new(), None).await?;
        Ok(result.unwrap_or_else(|current| response::write_precondition_failed(&current)))
    }

    /// Serves a write with `If-Match`. Reads first, because a list must be resolved to a single context, as must
    /// `*` for a coordinator of an older release.
    pub(super) async fn write_if_match(
        &self,
        key: Bytes,
        mut write: ClientWrite,
        tags: &EntityTags,
        keeps_ttl: bool,
    ) -> Result<HttpResponse, HttpError> {
        let mut current = self
            .kv
            .get(self.request(self.get_request(key)))
            .await?
            .into_inner();
        let is_wildcard = *tags == EntityTags::Any;
        let any_value = is_wildcard.then_some(AnyValue {
            keeps_expiry: keeps_ttl,
        });
        mutant!("WildcardNeedsVersion", let any_value = None);
        for _ in 0..WILDCARD_ATTEMPTS_MAX {
            if keeps_ttl {
                keep_expiry(&mut write, &current);
            }
            for context in self.candidates(tags, &current) {
                match self.send_if(write.clone(), context, any_value).await {
                    Ok(Ok(response)) => return Ok(response),
                    Ok(Err(latest)) => current = latest,
                    // The key's coordinator has no conditional delete. Delete the versions that were just read.
                    Err(error)
                        if error.reason == Reason::OlderRelease.name()
                            && matches!(write, ClientWrite::Delete(_)) =>
                    {
                        if self.matches(tags, &current) {
                            return self.send(write, current.context).await;
                        }
                    }
                    Err(error) => return Err(error),
                }
            }
            if !is_wildcard || response::value_count(&current) == 0 {
                return Ok(response::write_precondition_failed(&current));
            }
        }
        mutant!(
            "WildcardNeedsVersion",
            return Ok(response::write_precondition_failed(&current))
        );
        let message = "the key changed during every attempt to write it; nothing was written: try again";
        Err(Failure::new(Reason::Overloaded, message).into())
    }

    /// Returns the contexts to try a conditional write with, those that cover `current` first. The others can
    /// still succeed: the write may be a retry, or the tag may come from a blind write.
    fn candidates(&self, tags: &EntityTags, current: &v1::GetResponse) -> Vec<Bytes> {
        let has_value = response::value_count(current) > 0;
        let is_linearizable = self.api.cluster.has_linearizable_writes();
        let Some((scope, hash)) = self.context_scope().filter(|_| has_value || is_linearizable) else {
            return Vec::new();
        };
        let mut candidates = match tags {
            EntityTags::Any => vec![current.context.clone()],
            EntityTags::Contexts(contexts) => contexts.clone(),
        };
        // The context of a missing value would turn the write into a create. Older nodes do not mark it.
        let absent = self.decode_context(&current.context).filter(|_| !has_value);
        candidates.retain(|context| {
            let seen = self.decode_context(context);
            seen.is_some() && seen != absent && !Context::is_absent(context, scope, hash)
        });
        candidates.sort_by_cached_key(|context| !self.covers(context, current));
        if candidates.is_empty() && is_linearizable {
            // Let the coordinator reject the write. It recognizes a retry, and its read is linearizable.
            let seen = Seen::from_iter([UNKNOWN_VERSION]);
            candidates.push(Context { seen }.encode(scope, hash));
        }
        candidates
    }

    /// Sends a conditional write. The inner error is the key's current value if the condition does not hold.
    async fn send_if(
        &self,
        write: ClientWrite,
        context: Bytes,
        any_value: Option<AnyValue>,
    ) -> Result<Result<HttpResponse, v1::GetResponse>, HttpError> {
        let is_update = matches!(write, ClientWrite::Update(_));
        let reply = self
            .kv
            .write_if(self.request(Some(write.with_context(context.clone()))), any_value)
            .await;
        let reply = reply.map_err(HttpError::from_write_failure)?;
        Ok(match reply {
            ConditionalReply::Current(current) => Err(current),
            ConditionalReply::Written(reply) => Ok(self.write_response(is_update, &context, reply)),
        })
    }
}
