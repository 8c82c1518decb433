//! Serves batches. Each key is a request of its own, but the keys share one concurrency permit.

use bytes::Bytes;
use dynamo_proto::v1;
use futures::{StreamExt as _, future::join_all};
use prost::Message as _;

use super::{
    Operation,
    record::{RequestRecord, RequestSummary},
};
use crate::{
    config::BATCH_KEYS_MAX,
    coordinator::{
        admission::{self, AdmittedBatch},
        write::ContextSource,
    },
    failure::Failure,
    limit::Limit,
    messages::{reply_size, write::ClientWrite},
    telemetry::metrics::ClientOperation,
};

/// Number of keys of a batch that are read concurrently if the reply has a size limit.
const BATCH_READ_CONCURRENCY: usize = 16;

impl Operation<'_> {
    /// `reply_bytes_max` is 0 if the reply has no size limit.
    pub(crate) async fn batch_get(
        self,
        gets: Vec<v1::GetRequest>,
        reply_bytes_max: u32,
    ) -> Result<v1::BatchGetResponse, Failure> {
        let (count, bucket) = (gets.len(), gets.first().map_or("", |get| get.bucket.as_str()));
        let summary = RequestSummary::read(ClientOperation::Get, bucket, &Bytes::new());
        let admission = self.admit_batch(&summary, count).await;
        let batch = match admission {
            Ok(batch) => batch,
            Err(failure) => return Err(self.reject_batch(summary, failure)),
        };
        let operation = Operation {
            batch: Some(&batch),
            ..self
        };
        // Limit the concurrency, because reads that do not fit in the reply are wasted.
        let concurrency = if reply_bytes_max == 0 {
            BATCH_KEYS_MAX
        } else {
            BATCH_READ_CONCURRENCY
        };
        let reads = gets.into_iter().map(|mut get| {
            get.reply_bytes_max = reply_bytes_max;
            async move { operation.get(get).await }
        });
        let mut reads = futures::stream::iter(reads).buffered(concurrency);
        let mut reply = reply_size::ReplyFiller::new(reply_bytes_max);
        while let Some(result) = reads.next().await {
            if !reply.add(result) {
                break;
            }
        }
        let response = reply.finish(count);
        let admission = self.api.coordinator.memory.admit_response(response.encoded_len());
        admission.map_err(|failure| self.reject_batch(summary, failure))?;
        Ok(response)
    }

    pub(crate) async fn batch_put(self, puts: Vec<v1::PutRequest>) -> Result<v1::BatchPutResponse, Failure> {
        let bucket = puts.first().map_or("", |put| put.bucket.as_str());
        let summary = RequestSummary {
            value_bytes: puts.iter().map(|put| put.value.len()).sum(),
            ..RequestSummary::read(ClientOperation::Put, bucket, &Bytes::new())
        };
        let admission = self.admit_batch(&summary, puts.len()).await;
        let puts = puts.into_iter().map(ClientWrite::Put);
        let batch = match admission {
            Ok(batch) => batch,
            Err(failure) => {
                let attempts = puts.map(|put| put.attempt());
                return Err(attempts.fold(
                    self.reject_batch(summary, failure),
                    Failure::after_client_attempts,
                ));
            }
        };
        let operation = Operation {
            batch: Some(&batch),
            ..self
        };
        let writes = puts.map(|put| async move { operation.write(put, ContextSource::Request).await });
        let results = join_all(writes).await;
        let results = results.into_iter().map(|result| v1::PutResult {
            result: Some(match result {
                Ok(reply) => v1::put_result::Result::Response(reply.into_put()),
                Err(failure) => v1::put_result::Result::Error(failure.into()),
            }),
        });
        Ok(v1::BatchPutResponse {
            results: results.collect(),
        })
    }

    async fn admit_batch(self, summary: &RequestSummary, keys: usize) -> Result<AdmittedBatch, Failure> {
        if keys > BATCH_KEYS_MAX {
            let message = format!("the batch has {keys} keys but may have at most {BATCH_KEYS_MAX}");
            return Err(Failure::invalid(message).at_limit(Limit::BatchKeys));
        }
        let mut demand = self.demand(summary, summary.right());
        // An unauthorized caller must not occupy the queue.
        demand.is_background = self.is_background && self.is_allowed(summary.right(), &summary.bucket);
        admission::admit_batch(&self.api.coordinator, demand, keys).await
    }

    /// Records a rejected batch as one request for its first bucket, so that shedding stays cheap.
    fn reject_batch(self, summary: RequestSummary, failure: Failure) -> Failure {
        let mut record = RequestRecord::start(self.api, self.requester, summary);
        record.is_authorized = self.is_allowed(record.summary.right(), &record.summary.bucket);
        record.reject(failure)
    }
}
