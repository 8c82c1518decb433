//! Collects the activity, the slow requests and the bucket names of all members.

use std::{cmp::Reverse, collections::BTreeSet};

use dynamo_clock as clock;
use dynamo_core::types::MemberId;
use dynamo_proto::{
    admin::{MissingMember, SlowRequestsRequest, SlowRequestsResponse, TopResponse},
    peer::{DiagnoseRequest, DiagnoseResponse},
};
use futures::future::join_all;

use super::status::{STATUS_TIMEOUT, reachable_destination};
use crate::{api::Api, telemetry::activity};

/// Returns the `limit` busiest buckets, clients and keys of the cluster. Omits the keys of the buckets for
/// which `may_read` returns false.
pub(crate) async fn top(api: &Api, limit: usize, may_read: impl Fn(&str) -> bool) -> TopResponse {
    let request = DiagnoseRequest {
        top: true,
        ..DiagnoseRequest::default()
    };
    let (responses, missing) = request_all(api, &request).await;
    let mut top = activity::merge(responses.into_iter().filter_map(|response| response.top), limit);
    for entry in [&mut top.hot_keys, &mut top.large_keys, &mut top.sibling_keys]
        .into_iter()
        .flatten()
    {
        entry.key.take_if(|_| !may_read(&entry.bucket));
    }
    TopResponse { missing, ..top }
}

/// Returns the cluster's newest slow and failed requests that `query` selects.
pub(crate) async fn slow_requests(api: &Api, query: SlowRequestsRequest) -> SlowRequestsResponse {
    let limit = query.limit as usize;
    let request = DiagnoseRequest {
        slow_requests: Some(query),
        ..DiagnoseRequest::default()
    };
    let (responses, missing) = request_all(api, &request).await;
    let responses = responses.into_iter();
    let mut requests: Vec<_> = responses.flat_map(|response| response.slow_requests).collect();
    requests.sort_by_key(|request| Reverse(request.time_ms));
    requests.truncate(limit);
    SlowRequestsResponse { requests, missing }
}

/// Returns the buckets in which a responding member stores records. Reads no records.
pub(crate) async fn bucket_names(api: &Api) -> BTreeSet<String> {
    let request = DiagnoseRequest {
        bucket_names: true,
        ..DiagnoseRequest::default()
    };
    let (responses, _) = request_all(api, &request).await;
    responses
        .into_iter()
        .flat_map(|response| response.bucket_names)
        .collect()
}

/// Returns this node's part of the diagnostics.
pub(crate) fn local(api: &Api, request: &DiagnoseRequest) -> DiagnoseResponse {
    let me = api.cluster.membership.me();
    let member_id = me.map_or_default(|me| me.member.to_string());
    let query = request.slow_requests.as_ref();
    let mut slow_requests = query.map_or_else(Vec::new, |query| api.metrics.slow_requests.find(query));
    for request in &mut slow_requests {
        request.member_id.clone_from(&member_id);
    }
    let sizes = request.bucket_names.then(|| api.replica.bucket_sizes());
    let activity = &api.metrics.activity;
    DiagnoseResponse {
        top: request
            .top
            .then(|| activity.top(member_id, clock::monotonic_ms())),
        slow_requests,
        bucket_names: sizes.into_iter().flatten().map(|(name, _)| name).collect(),
    }
}

/// Sends `request` to all members concurrently. Returns the responses in the order of the members' IDs.
async fn request_all(api: &Api, request: &DiagnoseRequest) -> (Vec<DiagnoseResponse>, Vec<MissingMember>) {
    let Some(rings) = api.cluster.rings.active() else {
        return (vec![local(api, request)], Vec::new());
    };
    let mut members: Vec<&MemberId> = rings.layouts().members().chain([rings.me()]).collect();
    members.sort_unstable();
    members.dedup();
    let requests: Vec<_> = members
        .iter()
        .map(|member| request_one(api, member, rings.me(), request))
        .collect();
    let (mut responses, mut missing) = (Vec::new(), Vec::new());
    for (result, member) in join_all(requests).await.into_iter().zip(&members) {
        match result {
            Ok(response) => responses.push(response),
            Err(error) => missing.push(MissingMember {
                member_id: member.to_string(),
                error,
            }),
        }
    }
    (responses, missing)
}

async fn request_one(
    api: &Api,
    member: &MemberId,
    me: &MemberId,
    request: &DiagnoseRequest,
) -> Result<DiagnoseResponse, String> {
    if member == me {
        return Ok(local(api, request));
    }
    let to = reachable_destination(api, member)?;
    api.cluster
        .peers
        .diagnose(&to, request.clone(), STATUS_TIMEOUT)
        .await
}
