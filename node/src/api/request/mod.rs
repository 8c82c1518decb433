//! The entry point of every request for a bucket's data or policy, whichever interface has decoded it.
//! [`Operation::run`] authorizes, admits and records the request. [`operations`] and [`buckets`] have one
//! method for each type of request.

mod batch;
mod buckets;
mod operations;
pub(crate) mod record;

use std::pin::{Pin, pin};

use dynamo_core::access::{Action, Right};
use dynamo_proto::v1;
use futures::Stream;
use tonic::{Status, codegen::http::HeaderMap};

use self::record::{MeasuredResponse, RequestRecord, RequestSummary};
use crate::{
    api::Api,
    coordinator::{
        Arrival, Permit,
        admission::{self, AdmittedBatch, Demand, DemandKind},
    },
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::convert,
    security::{Requester, Security},
};

pub(crate) type KeyStream = Pin<Box<dyn Stream<Item = Result<v1::ListKeysResponse, Status>> + Send>>;

/// One request of a client, or one key of a batch.
#[derive(Clone, Copy)]
pub(crate) struct Operation<'a> {
    api: &'a Api,
    requester: &'a Requester,
    deadline: Deadline,
    arrival: Arrival,
    is_background: bool,
    batch: Option<&'a AdmittedBatch>,
}

impl<'a> Operation<'a> {
    pub(crate) fn new(api: &'a Api, requester: &'a Requester, deadline: Deadline) -> Self {
        Self {
            api,
            requester,
            deadline,
            arrival: Arrival::default(),
            is_background: false,
            batch: None,
        }
    }

    pub(crate) fn with_arrival(self, arrival: Arrival) -> Self {
        Self { arrival, ..self }
    }

    pub(crate) fn with_background(self, is_background: bool) -> Self {
        Self {
            is_background,
            ..self
        }
    }

    /// Authorizes and admits a request, serves it, and records the result. The request counts once, however many
    /// steps `serve` takes. `serve` may take the request's permit.
    async fn run<T: MeasuredResponse, F: Future<Output = Result<T, Failure>>>(
        self,
        summary: RequestSummary,
        rights: &'static [Right],
        serve: impl FnOnce(&mut Permit) -> F,
    ) -> Result<T, Failure> {
        let coordinator = &self.api.coordinator;
        let mut record = RequestRecord::start(self.api, self.requester, summary);
        if let Err(failure) = self.authorize(rights, &record.summary.bucket) {
            return Err(record.reject(failure));
        }
        record.is_authorized = true;
        let demand = self.demand(&record.summary, rights[0]);
        let admission = admission::admit(coordinator, demand, self.batch, &record.timeline).await;
        let mut admitted = match admission {
            Ok(admitted) => admitted,
            Err(failure) => return Err(record.reject(failure)),
        };
        // Pinned here, so that the large future is not copied into the scope.
        let mut result = record.timeline.scope(pin!(serve(&mut admitted.permit))).await;
        // Unread responses have a memory budget. The response to a batch is checked as a whole.
        if let (Ok(response), None) = (&result, self.batch)
            && let Err(failure) = coordinator.memory.admit_response(response.read_bytes())
        {
            result = Err(failure);
        }
        // Another member may have a newer policy that accepts the write, so the client must retry.
        if let Err(failure) = &mut result
            && failure.reason == Reason::WrongKind
            && self.api.cluster.is_isolated_member()
        {
            failure.reason = Reason::StaleBucket;
            failure.message = format!(
                "this node cannot reach most of its peers, so its view of the bucket may be outdated; try \
                 another node ({})",
                failure.message
            );
        }
        record.set_result(&result);
        result.map_err(|failure| failure.after_client_attempts(record.summary.attempt))
    }

    fn authorize(self, rights: &[Right], bucket: &str) -> Result<(), Failure> {
        let check = |right: &Right| authorize(&self.api.security, self.requester, *right, bucket);
        rights.iter().try_for_each(check).map_err(|failure| match rights {
            [Right::Read] => failure,
            _ => failure.not_applied(),
        })
    }

    /// Returns true if the caller has `right` on the bucket. Does not count a denial.
    fn is_allowed(self, right: Right, bucket: &str) -> bool {
        let security = &self.api.security;
        convert::valid_bucket_name(bucket)
            .is_some_and(|bucket| security.allows(self.requester, Action::Bucket(right, bucket)))
    }

    /// Returns the prefix grant under which `bucket` shares limits with the caller's other buckets. A grant
    /// that names a bucket exempts it from the limits of others, but does not double its own quota.
    pub(crate) fn sharing_prefix(self, right: Right, bucket: &str) -> Option<String> {
        let has_limits = self.api.cluster.membership.limits.get(bucket).is_some();
        self.api.security.query_grants(self.requester, |access, caller| {
            let prefix = if has_limits {
                access.covering_prefix(caller, right, bucket)
            } else {
                access.grant_prefix(caller, right, bucket)
            };
            prefix.map(str::to_owned)
        })
    }

    fn demand(self, summary: &RequestSummary, right: Right) -> Demand<'_> {
        // The coordinator rejects an invalid name.
        let bucket = convert::valid_bucket_name(&summary.bucket).unwrap_or(&summary.bucket);
        let (security, limits) = (&self.api.security, &self.api.cluster.membership.limits);
        let can_grow = matches!(summary.kind, DemandKind::Grow | DemandKind::Replace);
        let may_share_limits =
            security.is_enabled() && limits.has_any() && (can_grow || limits.get(bucket).is_none());
        Demand {
            bucket,
            key: &summary.key,
            grant_prefix: may_share_limits
                .then(|| self.sharing_prefix(right, bucket))
                .flatten(),
            kind: summary.kind,
            condition: &summary.condition,
            value_bytes: summary.value_bytes,
            is_background: self.is_background,
            deadline: self.deadline,
        }
    }
}

/// Returns true if HTTP headers or gRPC metadata declare background work.
pub(crate) fn is_background(headers: &HeaderMap) -> bool {
    headers
        .get("dynamo-priority")
        .is_some_and(|priority| priority.as_bytes().eq_ignore_ascii_case(b"background"))
}

/// Checks that the requester has `right` on the bucket. Always succeeds if security is disabled.
pub(crate) fn authorize(
    security: &Security,
    requester: &Requester,
    right: Right,
    bucket: &str,
) -> Result<(), Failure> {
    if !security.is_enabled() {
        return Ok(());
    }
    let name = convert::bucket_name(bucket);
    let result = name.and_then(|bucket| security.check(requester, Action::Bucket(right, bucket)));
    result.map_err(|failure| match right {
        Right::Read => failure,
        Right::Write | Right::Admin => failure.not_applied(),
    })
}
