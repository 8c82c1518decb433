//! Authorizes, admits and records the operations that unary calls, batches and streams share, and passes them to
//! the coordinator.

use bytes::Bytes;
use dynamo_core::{
    access::{Action, Right},
    types::PartitionId,
};
use dynamo_proto::{peer::AnyValue, v1};

use super::{
    KeyStream, authorize,
    record::{MeasuredResponse, RequestRecord, RequestSummary},
};
use crate::{
    api::Api,
    coordinator::{
        Arrival, BatchSize, Permit, ShareSlot, conditional, read, touch,
        write::{self, ContextSource},
    },
    deadline::Deadline,
    failure::Failure,
    messages::{
        conditional::ConditionalReply,
        convert,
        write::{ClientWrite, WriteReply},
    },
    security::Requester,
    telemetry::metrics::ClientOperation,
};

/// One request of a client, or one key of a batch.
#[derive(Clone, Copy)]
pub(crate) struct Operation<'a> {
    pub(super) api: &'a Api,
    pub(super) requester: &'a Requester,
    pub(super) deadline: Deadline,
    pub(super) arrival: Arrival,
    /// The size of the enclosing batch, if any. All keys of a batch share one concurrency permit.
    pub(super) batch: Option<BatchSize>,
}

impl<'a> Operation<'a> {
    pub(super) fn get(self, get: v1::GetRequest) -> impl Future<Output = Result<v1::GetResponse, Failure>> {
        let summary = RequestSummary::read(ClientOperation::Get, &get.bucket, &get.key);
        self.run(summary, &[Right::Read], move || {
            read::serve(&self.api.coordinator, get, self.deadline)
        })
    }

    pub(super) fn replica_get(
        self,
        get: v1::ReplicaGetRequest,
    ) -> impl Future<Output = Result<v1::ReplicaGetResponse, Failure>> {
        let summary = RequestSummary::read(ClientOperation::Get, &get.bucket, &get.key);
        self.run(summary, &[Right::Read], move || {
            read::replica_get(&self.api.replica, get)
        })
    }

    /// Serves an unconditional put, delete or update.
    pub(super) fn write(
        self,
        write: ClientWrite,
        source: ContextSource,
    ) -> impl Future<Output = Result<WriteReply, Failure>> {
        self.write_in_steps(write, move |write| {
            write::serve(&self.api.coordinator, write, source, self.deadline, self.arrival)
        })
    }

    /// Admits and records an unconditional write as one request, however many steps `serve` needs for it.
    pub(crate) fn write_in_steps<T: MeasuredResponse, F: Future<Output = Result<T, Failure>>>(
        self,
        write: ClientWrite,
        serve: impl FnOnce(ClientWrite) -> F,
    ) -> impl Future<Output = Result<T, Failure>> {
        self.run(
            RequestSummary::write(&write),
            required_rights(&write),
            move || serve(write),
        )
    }

    /// Needs only the right to write, like a forced delete: the values that it reads are not returned.
    pub(super) async fn overwrite(self, request: v1::OverwriteRequest) -> Result<WriteReply, Failure> {
        let put = match request.put {
            Some(put) if put.context.is_empty() => put,
            put => {
                let message = "an Overwrite must contain a put without a context; send a context with Put";
                let write = ClientWrite::Put(put.unwrap_or_default());
                return Err(self.reject_write(&write, Failure::invalid(message)));
            }
        };
        let (r, pr) = (request.r, request.pr);
        self.write(ClientWrite::Put(put), ContextSource::Read { r, pr })
            .await
    }

    pub(super) async fn write_if(
        self,
        write: Option<ClientWrite>,
        any_value: Option<AnyValue>,
    ) -> Result<ConditionalReply, Failure> {
        let write = write.ok_or_else(|| {
            // The kind of a missing write is unknown here, so it is recorded as an empty put.
            let empty = ClientWrite::Put(v1::PutRequest::default());
            self.reject_write(&empty, Failure::invalid("the request must contain a write"))
        })?;
        write
            .bucket()
            .map_err(|failure| self.reject_write(&write, failure))?;
        // A failed condition returns the current value, so the caller also needs read access.
        let (summary, rights) = (RequestSummary::write(&write), &[Right::Write, Right::Read]);
        self.run_with_permit(summary, rights, |permit| {
            let (coordinator, permit) = (&self.api.coordinator, permit.take());
            conditional::serve_write(coordinator, write, any_value, self.deadline, self.arrival, permit)
        })
        .await
    }

    pub(super) async fn get_linearizable(self, get: v1::GetRequest) -> Result<v1::GetResponse, Failure> {
        let summary = RequestSummary::read(ClientOperation::Get, &get.bucket, &get.key);
        self.run_with_permit(summary, &[Right::Read], |permit| {
            conditional::serve_get(
                &self.api.coordinator,
                get,
                self.deadline,
                self.arrival,
                permit.take(),
            )
        })
        .await
    }

    pub(super) async fn get_and_touch(
        self,
        request: v1::GetAndTouchRequest,
    ) -> Result<v1::GetResponse, Failure> {
        let summary = match &request.get {
            Some(get) => RequestSummary::read(ClientOperation::Get, &get.bucket, &get.key),
            None => RequestSummary::read(ClientOperation::Get, "", &Bytes::new()),
        };
        self.run_with_permit(summary, &[Right::Read, Right::Write], |permit| {
            touch::serve(
                &self.api.coordinator,
                request,
                self.deadline,
                self.arrival,
                permit.take(),
            )
        })
        .await
    }

    /// Admits a listing of `bucket`, and calls `start`. Its pages are not recorded, because the client sets their
    /// pace.
    pub(super) async fn list(
        self,
        bucket: &str,
        start: impl FnOnce(Permit) -> Result<KeyStream, Failure>,
    ) -> Result<KeyStream, Failure> {
        let summary = RequestSummary::read(ClientOperation::ListKeys, bucket, &Bytes::new());
        let mut record = RequestRecord::start(self.api, self.requester, summary);
        let result = self.admit(&mut record, &[Right::Read]).await;
        let result = result.and_then(|(_, permit)| start(permit.untimed()));
        record.set_result(&result);
        result
    }

    pub(super) fn get_ring(self, request: v1::GetRingRequest) -> Result<v1::GetRingResponse, Failure> {
        self.api.security.check(self.requester, Action::Ring)?;
        let rings = self.api.cluster.serving_rings()?;
        let placement = rings.read_placement()?;
        let ring = placement.ring();
        let mut response = v1::GetRingResponse {
            epoch: ring.epoch(),
            member_id: rings.me().to_string(),
            cluster_id: ring.cluster_id().0.to_vec().into(),
            ..v1::GetRingResponse::default()
        };
        if request.known_epoch != ring.epoch() {
            response.ring = Some(convert::ring(ring, |member| {
                self.api.cluster.client_address(member)
            }));
            if request.with_primaries {
                let primaries = (0..ring.partitions()).flat_map(|id| placement.primaries(PartitionId(id)));
                response.primaries = primaries.copied().map(u32::from).collect();
            }
        }
        Ok(response)
    }

    /// Records a rejected batch as one request for `first_bucket`, so that shedding stays cheap.
    pub(super) fn reject_batch(self, kind: ClientOperation, first_bucket: &str, failure: Failure) -> Failure {
        let summary = RequestSummary::read(kind, first_bucket, &Bytes::new());
        RequestRecord::start(self.api, self.requester, summary).reject(failure)
    }

    /// Records a write that is rejected before its admission, and marks its failure as not applied.
    fn reject_write(self, write: &ClientWrite, failure: Failure) -> Failure {
        let record = RequestRecord::start(self.api, self.requester, RequestSummary::write(write));
        record.reject(failure.not_applied())
    }

    fn run<T: MeasuredResponse, F: Future<Output = Result<T, Failure>>>(
        self,
        summary: RequestSummary,
        rights: &'static [Right],
        serve: impl FnOnce() -> F,
    ) -> impl Future<Output = Result<T, Failure>> {
        self.run_with_permit(summary, rights, |_| serve())
    }

    /// Admits a request, serves it, and records the result. `serve` may take the request's permit. A read
    /// fails with `OVERLOADED` if responses that clients have not read yet fill their memory budget.
    async fn run_with_permit<T: MeasuredResponse, F: Future<Output = Result<T, Failure>>>(
        self,
        summary: RequestSummary,
        rights: &'static [Right],
        serve: impl FnOnce(&mut Permit) -> F,
    ) -> Result<T, Failure> {
        let mut record = RequestRecord::start(self.api, self.requester, summary);
        let (slot, mut permit) = match self.admit(&mut record, rights).await {
            Ok(admitted) => admitted,
            Err(failure) => {
                let result = Err(failure.after_client_attempts(record.summary.attempt));
                record.set_result(&result);
                return result;
            }
        };
        // Pinned here, so that the large future is not copied into the scope.
        let mut result = record.timeline.scope(std::pin::pin!(serve(&mut permit))).await;
        // The response to a batch is checked as a whole.
        if let (Ok(response), None) = (&result, self.batch)
            && let Err(failure) = self.api.coordinator.memory.admit_response(response.read_bytes())
        {
            result = Err(failure);
        }
        record.set_result(&result);
        drop(permit);
        if let Some(slot) = slot.filter(|_| !record.has_failed()) {
            slot.finish();
        }
        result.map_err(|failure| failure.after_client_attempts(record.summary.attempt))
    }

    /// Authorizes a request, and waits until its bucket's limits and share of the node let it start. A
    /// waiting request has no permit yet, so that it cannot cause other buckets' requests to be shed.
    async fn admit(
        self,
        record: &mut RequestRecord<'_>,
        rights: &[Right],
    ) -> Result<(Option<ShareSlot<'a>>, Permit), Failure> {
        for right in rights {
            let result = authorize(&self.api.security, self.requester, *right, &record.summary.bucket);
            result.map_err(|failure| match rights {
                [Right::Read] => failure,
                _ => failure.not_applied(),
            })?;
        }
        record.is_authorized = true;
        let (coordinator, summary) = (&self.api.coordinator, &record.summary);
        let mut slot = None;
        // The coordinator rejects an invalid name.
        if let Some(bucket) = convert::valid_bucket_name(&summary.bucket) {
            let (deadline, timeline) = (self.deadline, &record.timeline);
            coordinator
                .bucket_limiter
                .admit(bucket, summary.adds_data(), deadline, timeline)
                .await?;
            if self.api.config.limits.fair_sharing {
                slot = coordinator
                    .fair_share
                    .acquire(bucket, summary.is_write(), self.batch, deadline, timeline)
                    .await;
            }
        }
        let permit = match self.batch {
            Some(_) => Permit::IN_BATCH,
            None => coordinator.admit_with_share(slot.as_ref(), self.deadline)?,
        };
        Ok((slot, permit))
    }
}

/// Returns the permissions that an unconditional write needs.
fn required_rights(write: &ClientWrite) -> &'static [Right] {
    match write {
        ClientWrite::Update(update) if update.return_value => &[Right::Write, Right::Read],
        _ => &[Right::Write],
    }
}
