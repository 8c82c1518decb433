//! The most recent slow and failed client requests of this node.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
};

use dynamo_core::types::KeyHash;
use dynamo_proto::admin::{SlowRequest, SlowRequestsRequest};
use parking_lot::Mutex;

use super::activity::FinishedRequest;

/// The `result` of a request that succeeded.
pub(crate) const RESULT_OK: &str = "OK";
/// The `result` of a request whose client stopped waiting.
pub(crate) const RESULT_CANCELLED: &str = "CANCELLED";

/// Maximum number of requests in one group.
const GROUP_REQUESTS_MAX: usize = 100;
/// Maximum number of groups.
const GROUPS_MAX: usize = 32;

/// A bucket, and whether the group's requests have failed.
type RequestGroupId = (String, bool);
type RequestGroups = BTreeMap<RequestGroupId, VecDeque<SlowRequest>>;

/// Keeps the slow and the failed requests of each bucket as separate groups, so that a flood of one kind does
/// not evict the rare requests of another. The requests of unauthorized callers share one group, whichever
/// bucket they name.
#[derive(Debug, Default)]
pub(crate) struct SlowRequestLog(Mutex<RequestGroups>);

impl SlowRequestLog {
    /// Keeps the request, and logs it. Logging limits the rate of each of the two messages.
    pub(crate) fn record(&self, request: SlowRequest, finished: &FinishedRequest<'_>) {
        log(&request, finished.has_failed);
        let mut groups = self.0.lock();
        let id = (finished.bucket.to_owned(), finished.has_failed);
        if groups.len() >= GROUPS_MAX
            && !groups.contains_key(&id)
            && let Some(victim) = group_to_evict(&groups)
        {
            groups.remove(&victim);
        }
        let group = groups.entry(id).or_default();
        if group.len() >= GROUP_REQUESTS_MAX {
            group.pop_front();
        }
        group.push_back(request);
    }

    /// Returns the `query.limit` newest requests that `query` selects.
    pub(crate) fn find(&self, query: &SlowRequestsRequest) -> Vec<SlowRequest> {
        let groups = self.0.lock();
        let mut requests: Vec<_> = groups
            .iter()
            .filter(|((_, has_failed), _)| *has_failed || !query.only_failed)
            .flat_map(|(_, group)| group.iter().rev())
            .filter(|request| query.bucket.is_empty() || query.bucket == request.bucket)
            .collect();
        requests.sort_by_key(|request| Reverse(request.time_ms));
        requests.into_iter().take(query.limit as usize).cloned().collect()
    }
}

/// Returns the quietest group of the client that has the most groups, so that a tenant with many buckets
/// evicts only its own requests. A group belongs to the client of its newest request.
fn group_to_evict(groups: &RequestGroups) -> Option<RequestGroupId> {
    let newest = groups.iter().filter_map(|(id, group)| Some((id, group.back()?)));
    let mut counts = BTreeMap::<&str, usize>::new();
    for (_, request) in newest.clone() {
        *counts.entry(&request.client).or_default() += 1;
    }
    let victim =
        newest.max_by_key(|(_, request)| (counts[request.client.as_str()], Reverse(request.time_ms)));
    victim.map(|(id, _)| id.clone())
}

fn log(request: &SlowRequest, has_failed: bool) {
    let slowest = request.replicas.first();
    macro_rules! warn {
        ($message:literal) => {
            tracing::warn!(
                operation = request.operation,
                bucket = request.bucket,
                key_hash = request
                    .key_hash
                    .map(|hash| tracing::field::display(KeyHash(hash))),
                client = request.client,
                result = request.result,
                request_bytes = request.request_bytes,
                response_bytes = request.response_bytes,
                total_us = request.total_us,
                queue_us = request.queue_us,
                disk_us = request.disk_us,
                slowest_replica = slowest.map(|replica| replica.member_id.as_str()),
                slowest_replica_us = slowest.map(|replica| replica.wait_us),
                $message
            )
        };
    }
    if has_failed {
        warn!("client request failed");
    } else {
        warn!("slow client request");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::activity::OTHER_BUCKETS;

    fn finished(bucket: &str, has_failed: bool) -> FinishedRequest<'_> {
        FinishedRequest {
            bucket,
            has_failed,
            ..FinishedRequest::default()
        }
    }

    fn request(bucket: &str, time_ms: u64) -> SlowRequest {
        SlowRequest {
            bucket: bucket.to_owned(),
            time_ms,
            ..SlowRequest::default()
        }
    }

    fn times(log: &SlowRequestLog, bucket: &str, only_failed: bool, limit: u32) -> Vec<u64> {
        let query = SlowRequestsRequest {
            limit,
            bucket: bucket.to_owned(),
            only_failed,
        };
        log.find(&query).iter().map(|request| request.time_ms).collect()
    }

    #[test]
    fn flood_of_slow_requests_evicts_neither_failures_nor_other_buckets() {
        let log = SlowRequestLog::default();
        log.record(request("bulk", 1), &finished("bulk", true));
        log.record(request("carts", 2), &finished("carts", false));
        for time_ms in 3..10_000 {
            log.record(request("bulk", time_ms), &finished("bulk", false));
        }
        assert_eq!(times(&log, "", true, 10), [1]);
        assert_eq!(times(&log, "carts", false, 10), [2]);
        assert_eq!(times(&log, "", false, 2), [9999, 9998]);
        assert_eq!(times(&log, "", false, 1000).len(), GROUP_REQUESTS_MAX + 2);
    }

    #[test]
    fn number_of_buckets_is_bounded() {
        let log = SlowRequestLog::default();
        for time_ms in 0..1000 {
            let bucket = time_ms.to_string();
            log.record(request(&bucket, time_ms), &finished(&bucket, false));
        }
        assert_eq!(
            times(&log, "", false, 1000),
            (968..1000).rev().collect::<Vec<_>>()
        );
    }

    #[test]
    fn neither_denied_requests_nor_a_tenant_with_many_buckets_evict_another_tenant() {
        let log = SlowRequestLog::default();
        log.record(request("carts", 1), &finished("carts", true));
        for time_ms in 2..200 {
            let bucket = format!("team-{time_ms}");
            log.record(request(&bucket, time_ms), &finished(OTHER_BUCKETS, true));
            let authorized = SlowRequest {
                client: "shop/team".to_owned(),
                ..request(&bucket, time_ms)
            };
            log.record(authorized, &finished(&bucket, true));
        }
        assert_eq!(times(&log, "carts", true, 10), [1]);
        assert_eq!(times(&log, "team-199", true, 10), [199, 199]);
    }
}
