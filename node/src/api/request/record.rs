//! Reports each client request to the node's activity statistics and, if it was slow or failed, to the log of
//! slow requests.

use std::{cell::Cell, time::Duration};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    access::{Action, Right},
    retry::Attempt,
    types::KeyHash,
};
use dynamo_proto::{admin::SlowRequest, v1};
use prost::Message as _;
use tokio::time::Instant;

use crate::{
    api::Api,
    config::KEY_BYTES_MAX,
    coordinator::{
        admission::DemandKind,
        write::{CompletedWrite, operation},
    },
    failure::{Failure, Reason},
    messages::{
        conditional::ConditionalReply,
        convert,
        write::{ClientWrite, WriteReply},
    },
    security::Requester,
    telemetry::{
        activity::{FinishedRequest, OTHER_BUCKETS},
        metrics::ClientOperation,
        slow_requests::{RESULT_CANCELLED, RESULT_OK},
        timeline::Timeline,
    },
};

tokio::task_local! {
    /// The highest severity that has been recorded for the current HTTP request.
    static RECORDED: Cell<Severity>;
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    Normal,
    Slow,
    Failed,
}

/// The parts of a request that outlive it.
pub(crate) struct RequestSummary {
    pub(super) operation: ClientOperation,
    /// As the client sent it, so not validated.
    pub(super) bucket: String,
    pub(super) key: Bytes,
    pub(super) kind: DemandKind,
    /// The context of a conditional write.
    pub(super) condition: Bytes,
    pub(super) value_bytes: usize,
    pub(super) attempt: Attempt,
}

/// A request in progress, which is reported when this record is dropped.
pub(super) struct RequestRecord<'a> {
    api: &'a Api,
    requester: &'a Requester,
    pub(super) summary: RequestSummary,
    pub(super) timeline: Timeline,
    /// Only authorized callers can add buckets and keys to the statistics.
    pub(super) is_authorized: bool,
    /// True for an HTTP request, whose operation has its own record.
    is_http: bool,
    started: Instant,
    result: &'static str,
    values: ValueSizes,
}

/// The number of values in a response, and their bytes.
#[derive(Default, Clone, Copy)]
pub(crate) struct ValueSizes {
    count: usize,
    bytes: usize,
}

/// A response to a client.
pub(crate) trait MeasuredResponse {
    fn values(&self) -> ValueSizes {
        ValueSizes::default()
    }

    /// Returns the bytes that must fit into the memory budget for responses. Returns 0 after a write, whose
    /// response must not be discarded.
    fn read_bytes(&self) -> usize {
        0
    }
}

impl RequestSummary {
    pub(crate) fn read(operation: ClientOperation, bucket: &str, key: &Bytes) -> Self {
        Self {
            operation,
            bucket: bucket.to_owned(),
            key: key.clone(),
            kind: DemandKind::Read,
            condition: Bytes::new(),
            value_bytes: 0,
            attempt: Attempt::First,
        }
    }

    pub(super) fn write(write: &ClientWrite) -> Self {
        let (bucket, key, value_bytes) = match write {
            ClientWrite::Put(put) => (&put.bucket, &put.key, put.value.len()),
            ClientWrite::Delete(delete) => (&delete.bucket, &delete.key, 0),
            ClientWrite::Update(update) => {
                let bytes = update
                    .operation
                    .as_ref()
                    .map_or(0, v1::update_request::Operation::encoded_len);
                (&update.bucket, &update.key, bytes)
            }
        };
        Self {
            kind: match write {
                ClientWrite::Delete(_) => DemandKind::Shrink,
                _ => DemandKind::Grow,
            },
            value_bytes,
            attempt: write.attempt(),
            ..Self::read(operation(write), bucket, key)
        }
    }

    pub(super) fn is_write(&self) -> bool {
        !matches!(self.operation, ClientOperation::Get | ClientOperation::ListKeys)
    }

    pub(super) fn with_kind(self, kind: DemandKind) -> Self {
        Self { kind, ..self }
    }

    /// Returns the permission that every request of this type needs.
    pub(super) fn right(&self) -> Right {
        if self.is_write() {
            Right::Write
        } else {
            Right::Read
        }
    }
}

/// Runs `serve`, and records the HTTP request if it fails or is slow outside its operation: in its
/// parameters or its body. `reason` returns the name of an error.
pub(crate) async fn record_http_request<T, E>(
    api: &Api,
    requester: &Requester,
    summary: RequestSummary,
    serve: impl Future<Output = Result<T, E>>,
    reason: fn(&E) -> &'static str,
) -> Result<T, E> {
    let serve_and_record = async {
        let mut record = RequestRecord::start(api, requester, summary);
        record.is_http = true;
        let result = record.timeline.scope(serve).await;
        record.result = result.as_ref().map_or_else(reason, |_| RESULT_OK);
        if record.has_failed() {
            let summary = &record.summary;
            record.is_authorized = api
                .security
                .allows(requester, Action::Bucket(summary.right(), &summary.bucket));
        }
        result
    };
    RECORDED
        .scope(Cell::new(Severity::Normal), serve_and_record)
        .await
}

impl<'a> RequestRecord<'a> {
    pub(super) fn start(api: &'a Api, requester: &'a Requester, summary: RequestSummary) -> Self {
        Self {
            api,
            requester,
            summary,
            timeline: Timeline::default(),
            is_authorized: false,
            is_http: false,
            started: Instant::now(),
            result: RESULT_CANCELLED,
            values: ValueSizes::default(),
        }
    }

    pub(super) fn set_result(&mut self, result: &Result<impl MeasuredResponse, Failure>) {
        match result {
            Ok(response) => (self.result, self.values) = (RESULT_OK, response.values()),
            Err(failure) => self.result = failure.reason.name(),
        }
    }

    /// Reports a request that is rejected before its admission, and returns the failure for the client.
    pub(super) fn reject(mut self, failure: Failure) -> Failure {
        self.result = failure.reason.name();
        failure.after_client_attempts(self.summary.attempt)
    }

    pub(super) fn has_failed(&self) -> bool {
        let expected = [RESULT_OK, RESULT_CANCELLED, Reason::KeyNotFound.name()];
        !expected.contains(&self.result)
    }

    fn severity(&self, latency: Duration) -> Severity {
        if self.has_failed() {
            Severity::Failed
        } else if self.summary.kind != DemandKind::Policy
            && latency >= Duration::from_millis(self.api.config.log.slow_request_ms)
        {
            Severity::Slow
        } else {
            Severity::Normal
        }
    }

    fn to_slow_request(&self, request: &FinishedRequest<'_>) -> SlowRequest {
        let (bucket, key) = (
            convert::valid_bucket_name(&self.summary.bucket),
            &self.summary.key,
        );
        let operation = match self.summary.kind {
            DemandKind::Policy => "policy",
            _ => self.summary.operation.name(),
        };
        SlowRequest {
            time_ms: self.api.cluster.clock.now_ms(),
            member_id: String::new(),
            operation: operation.to_owned(),
            bucket: bucket.unwrap_or(OTHER_BUCKETS).to_owned(),
            key_hash: bucket
                .filter(|_| (1..=KEY_BYTES_MAX).contains(&key.len()))
                .map(|bucket| KeyHash::of(bucket, key).0),
            client: self.requester.name(),
            result: self.result.to_owned(),
            request_bytes: request.request_bytes,
            response_bytes: request.response_bytes,
            total_us: request.latency.as_micros() as u64,
            queue_us: request.queue_time.as_micros() as u64,
            disk_us: self.timeline.disk_time().as_micros() as u64,
            replicas: self.timeline.members(),
        }
    }
}

impl Drop for RequestRecord<'_> {
    fn drop(&mut self) {
        let latency = self.started.elapsed();
        let severity = self.severity(latency);
        let recorded = RECORDED.try_with(|recorded| recorded.replace(severity.max(recorded.get())));
        if self.is_http && recorded.is_ok_and(|recorded| recorded >= severity) {
            return;
        }
        let bucket = convert::valid_bucket_name(&self.summary.bucket).filter(|_| self.is_authorized);
        let has_key = bucket.is_some() && self.summary.key.len() <= KEY_BYTES_MAX;
        let request = FinishedRequest {
            bucket: bucket.unwrap_or(OTHER_BUCKETS),
            key: if has_key { &self.summary.key } else { &[] },
            is_write: self.summary.is_write(),
            has_failed: severity == Severity::Failed,
            result: self.result,
            request_bytes: self.summary.value_bytes as u64,
            response_bytes: self.values.bytes as u64,
            siblings: self.values.count as u64,
            latency,
            queue_time: self.timeline.queue_time(),
        };
        let metrics = &self.api.metrics;
        // A successful HTTP request is counted by its operation. A policy change is not traffic of its
        // bucket.
        if self.summary.kind != DemandKind::Policy && (!self.is_http || request.has_failed) {
            metrics
                .activity
                .record(&request, clock::monotonic_ms(), || self.requester.name());
        }
        if severity > Severity::Normal {
            metrics
                .slow_requests
                .record(self.to_slow_request(&request), &request);
        }
    }
}

impl MeasuredResponse for v1::GetResponse {
    fn read_bytes(&self) -> usize {
        self.values().bytes + self.context.len()
    }

    fn values(&self) -> ValueSizes {
        let plain: usize = self.versions.iter().map(|version| version.value.len()).sum();
        ValueSizes {
            count: self.versions.len(),
            bytes: plain + self.typed.as_ref().map_or(0, v1::TypedValue::encoded_len),
        }
    }
}

impl MeasuredResponse for v1::ReplicaGetResponse {
    fn read_bytes(&self) -> usize {
        self.values().bytes
    }

    fn values(&self) -> ValueSizes {
        ValueSizes {
            count: 0,
            bytes: self.state.as_ref().map_or(0, Bytes::len),
        }
    }
}

impl MeasuredResponse for WriteReply {
    fn values(&self) -> ValueSizes {
        ValueSizes {
            count: 0,
            bytes: self.typed.as_ref().map_or(0, v1::TypedValue::encoded_len),
        }
    }
}

impl MeasuredResponse for ConditionalReply {
    fn read_bytes(&self) -> usize {
        match self {
            Self::Written(_) => 0,
            Self::Current(current) => current.read_bytes(),
        }
    }

    fn values(&self) -> ValueSizes {
        match self {
            Self::Written(reply) => reply.values(),
            Self::Current(current) => current.values(),
        }
    }
}

impl MeasuredResponse for CompletedWrite {
    fn values(&self) -> ValueSizes {
        self.reply.values()
    }
}

/// A reply, and the context with which its write was sent.
impl MeasuredResponse for (ConditionalReply, Bytes) {
    fn read_bytes(&self) -> usize {
        self.0.read_bytes()
    }

    fn values(&self) -> ValueSizes {
        self.0.values()
    }
}

/// A response whose values are not counted, such as a stream.
pub(super) struct Unmeasured<T>(pub(super) T);

impl<T> MeasuredResponse for Unmeasured<T> {}
