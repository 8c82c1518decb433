//! The usage page, which shows a caller its buckets' usage beside their limits. It is served on the client
//! port, and only over TLS, because the main page's plaintext port must not receive tokens.

use std::collections::BTreeMap;

use axum::{
    http::{Method, header, request::Parts},
    response::{IntoResponse as _, Response},
};
use dynamo_core::access::Right;
use dynamo_proto::admin::TopResponse;
use serde::Serialize;

use super::{
    CSS, HTML, SCRIPT,
    cache::ResponseCache,
    json::{Number, QuotaJson},
};
use crate::{
    api::{Api, admin::diagnostics, request::Operation},
    config::UiMode,
    deadline::Deadline,
    failure::Failure,
    net::ConnectionInfo,
    security::Requester,
};

#[derive(Default)]
pub(crate) struct UsagePage {
    /// The activity of all buckets, which is filtered for each caller.
    activity: ResponseCache<TopResponse>,
}

/// One bucket in the response of `ui/v1/usage`.
#[derive(Serialize)]
struct LimitUsageJson {
    quota: Option<QuotaJson>,
    rate_limit: Option<Number>,
    requests_per_second: f64,
    /// Failed requests per second, by reason.
    rejected: BTreeMap<String, f64>,
}

impl UsagePage {
    pub(crate) fn is_requested(api: &Api, head: &Parts) -> bool {
        head.uri.path().starts_with("/ui/")
            && head.method == Method::GET
            && api.config.ui.mode != UiMode::Off
            && ConnectionInfo::from_extensions(&head.extensions)
                .remote
                .is_some_and(|remote| remote.is_tls())
    }

    /// Returns a file of the page or its data, or `None` for an unknown path.
    ///
    /// # Errors
    /// If a caller without any grant requests the data.
    pub(crate) async fn serve(&self, api: &Api, head: &Parts) -> Result<Option<Response>, Failure> {
        let (content_type, text) = match head.uri.path() {
            "/ui/usage/" => (HTML, include_str!("../../../ui/usage/index.html")),
            "/ui/usage/usage.js" => (SCRIPT, include_str!("../../../ui/usage/usage.js")),
            "/ui/page.css" => (CSS, include_str!("../../../ui/page.css")),
            "/ui/cluster.js" => (SCRIPT, include_str!("../../../ui/cluster.js")),
            "/ui/dom.js" => (SCRIPT, include_str!("../../../ui/dom.js")),
            "/ui/v1/usage" => return self.collect(api, head).await.map(Some),
            _ => return Ok(None),
        };
        Ok(Some(
            ([(header::CONTENT_TYPE, content_type)], text).into_response(),
        ))
    }

    /// Reports the caller's buckets that have limits. A rate includes the buckets that share the rate limit
    /// under the caller's prefix grant.
    async fn collect(&self, api: &Api, head: &Parts) -> Result<Response, Failure> {
        let requester = Requester::from_parts(&head.extensions, &head.headers);
        let deadline = Deadline::from_timeout(None, api.config.limits.request_timeout_ms);
        let operation = Operation::new(api, &requester, deadline);
        let visible = operation.list_policies()?;
        let top = self
            .activity
            .get(diagnostics::top(api, usize::MAX, |_| false))
            .await;

        let limiter = &api.coordinator.queues.buckets;
        let mut rows = BTreeMap::new();
        for limits in &visible.limits {
            let usage = visible.usage.iter().find(|usage| usage.bucket == limits.bucket);
            let quota = usage.map(|usage| QuotaJson {
                bytes: Number(usage.quota_bytes),
                used_bytes: Number(usage.used_bytes),
            });
            let row = LimitUsageJson {
                quota,
                rate_limit: (limits.requests_per_second > 0).then_some(Number(limits.requests_per_second)),
                requests_per_second: 0.0,
                rejected: BTreeMap::new(),
            };
            rows.insert(limits.bucket.clone(), row);
        }
        for activity in &top.buckets {
            let prefix = operation.sharing_prefix(Right::Read, &activity.bucket);
            let applied = limiter.limits_of(&activity.bucket, prefix.as_deref());
            if let Some(applied) = applied
                && let Some(row) = rows.get_mut(&*applied.rate_owner)
            {
                row.requests_per_second += activity.requests_per_second;
                for error in &activity.errors {
                    *row.rejected.entry(error.reason.clone()).or_default() += error.requests_per_second;
                }
            }
        }
        Ok(super::json(&rows))
    }
}
