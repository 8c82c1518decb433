//! Serves the unconditional writes that must read their key first, for its causal context or its expiry.

use bytes::Bytes;
use dynamo_core::mutant;
use dynamo_proto::v1::UpdateRequest;
use tonic::codegen::http::{Method, StatusCode};

use super::{
    call::{Call, keep_expiry},
    response::{self, HttpError, HttpResponse},
};
use crate::{
    api::grpc::kv::record::{MeasuredResponse, ValueSizes},
    coordinator::{
        Arrival, no_op, read,
        write::{self, ContextSource},
        yield_for_cancellation,
    },
    failure::Failure,
    messages::write::ClientWrite,
};

/// The response to a write, and the size of the value that it returns.
struct WriteResponse(HttpResponse, ValueSizes);

impl MeasuredResponse for WriteResponse {
    fn values(&self) -> ValueSizes {
        self.1
    }
}

impl Call<'_> {
    /// Serves a write that has no `context`, or keeps the key's TTL. The bucket's limits and its share of the
    /// node apply once, before the read. Write permission is sufficient, because the read is not returned.
    pub(super) async fn read_and_write(
        &self,
        key: Bytes,
        write: ClientWrite,
        context: Option<Bytes>,
        keeps_ttl: bool,
    ) -> Result<HttpResponse, HttpError> {
        let requester = self.requester();
        let operation = self.kv.operation(&requester, self.deadline());
        let steps = |write| self.read_and_write_admitted(key, write, context, keeps_ttl);
        let result = Box::pin(operation.write_in_steps(write, steps)).await;
        Ok(result.map_err(HttpError::from_write_failure)?.0)
    }

    async fn read_and_write_admitted(
        &self,
        key: Bytes,
        mut write: ClientWrite,
        context: Option<Bytes>,
        keeps_ttl: bool,
    ) -> Result<WriteResponse, Failure> {
        let coordinator = &self.api.coordinator;
        let current = read::serve(coordinator, self.get_request(key), self.deadline()).await;
        let current = current.map_err(Failure::not_applied)?;
        let is_removal = self.head.method != Method::PUT;
        if is_removal && response::value_count(&current) == 0 {
            let result = no_op::log_receipt(coordinator, &write, self.deadline()).await;
            result.map_err(Failure::not_applied)?;
            return Ok(WriteResponse(
                response::empty(StatusCode::NO_CONTENT),
                ValueSizes::default(),
            ));
        }
        if let ClientWrite::Delete(delete) = &mut write {
            // In an `lww` bucket, this makes a logout win against a concurrent renewal.
            delete.force = true;
        }
        if let ClientWrite::Update(update) = &mut write {
            self.inherit_expiry(update, current.typed_expires_at_ms);
        }
        if keeps_ttl {
            keep_expiry(&mut write, &current);
        }
        let (context, read_info) = context.map_or((current.context, current.info), |context| (context, None));
        let is_update = matches!(write, ClientWrite::Update(_));
        let write = write.with_context(context.clone());
        yield_for_cancellation().await;
        let (source, arrival) = (ContextSource::Request, Arrival::default());
        let reply = write::serve(coordinator, write, source, self.deadline(), arrival).await?;
        let sizes = reply.values();
        let mut response = self.write_response(is_update, &context, reply);
        response::add_info_headers(&mut response, read_info.as_ref());
        Ok(WriteResponse(response, sizes))
    }

    /// Makes a removal that would keep the value's expiry fall back to `expires_at_ms`, the expiry that its read
    /// has found (0 for none). The coordinator may have no value to take the expiry from: it has missed the
    /// value, has it only in an undecided conditional write, or the value has just expired. The removal would
    /// then leave an empty value that never expires.
    fn inherit_expiry(&self, update: &mut UpdateRequest, expires_at_ms: u64) {
        mutant!("RemovalDropsExpiry", return);
        let cluster = &self.api.cluster;
        let now_ms = cluster.clock.now_ms();
        let sets_expiry = (update.expires_at_ms, update.ttl_ms, update.initial_ttl_ms) != (0, 0, 0)
            || cluster.bucket(&update.bucket).expires_at_ms(now_ms).is_some();
        if expires_at_ms != 0 && !sets_expiry {
            update.initial_ttl_ms = expires_at_ms.saturating_sub(now_ms).max(1);
        }
    }
}
