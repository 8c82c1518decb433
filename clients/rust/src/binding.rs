//! Keeps a client with its cluster when an address is reused, and moves the client when its endpoints are
//! switched to another cluster. `clients/conformance/clusters.md` has the rules.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use dynamo_core::types::ClusterId;
use dynamo_proto::v1::{GetRingRequest, GetRingResponse};
use futures::future::join_all;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    call::Shared,
    config::Settings,
    nodes::Node,
    status::AttemptFailure,
    stub::{GrpcClient, with_timeout},
};

/// The interval between checks of the cluster behind the endpoints.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// One in this many checks uses a new connection, which resolves the endpoint's name again.
const CHECKS_PER_CONNECTION: usize = 5;
/// The time after a check during which requests go to members without another check.
const CHECK_VALIDITY: Duration = Duration::from_secs(5);
/// The minimum interval between surveys.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum number of connections that a move is based on. Behind a load balancer, each connection may
/// reach another node.
const SURVEY_CONNECTIONS: usize = 8;

/// The expiry of the last check. A check expires only if the process or its runtime was suspended.
#[derive(Debug)]
pub(crate) struct CheckExpiry {
    is_enabled: bool,
    expires_at: watch::Sender<Instant>,
}

impl CheckExpiry {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            is_enabled: settings.ring_aware && settings.follows_endpoints,
            expires_at: watch::Sender::new(Instant::now() + CHECK_VALIDITY),
        }
    }

    /// Waits for the next check if the last one has expired, for at most half of the time to `deadline_at`.
    pub(crate) async fn wait_if_expired(&self, deadline_at: Instant) {
        if self.has_expired() {
            // Boxed, so that the rare wait does not enlarge the future of every request.
            Box::pin(self.wait(deadline_at)).await;
        }
    }

    async fn wait(&self, deadline_at: Instant) {
        let mut renewals = self.expires_at.subscribe();
        let limit = deadline_at.saturating_duration_since(Instant::now()) / 2;
        if self.has_expired() && timeout(limit, renewals.changed()).await.is_err() {
            self.renew();
        }
    }

    fn has_expired(&self) -> bool {
        self.is_enabled && *self.expires_at.borrow() < Instant::now()
    }

    fn renew(&self) {
        self.expires_at.send_replace(Instant::now() + CHECK_VALIDITY);
    }

    /// Keeps a valid check from expiring while `work` runs, so that a slow endpoint delays no request.
    async fn renew_during<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            if let Ok(result) = timeout(CHECK_INTERVAL, &mut work).await {
                self.renew();
                return result;
            }
            if !self.has_expired() {
                self.renew();
            }
        }
    }
}

/// Runs the checks and surveys, until the client is dropped.
pub(crate) async fn follow_endpoints(client: Weak<Shared>, rejections: Arc<Notify>, is_ring_aware: bool) {
    // A ring-aware client gets its cluster from its first ring.
    let mut pause = if is_ring_aware {
        CHECK_INTERVAL
    } else {
        Duration::ZERO
    };
    for round in 1..usize::MAX {
        let was_rejected = timeout(pause, rejections.notified()).await.is_ok();
        let Some(client) = client.upgrade() else { return };
        let work = run_round(&client, round, was_rejected);
        let has_surveyed = client.check_expiry.renew_during(work).await;
        drop(client);
        pause = if has_surveyed {
            sleep(SURVEY_INTERVAL).await;
            CHECK_INTERVAL.saturating_sub(SURVEY_INTERVAL)
        } else {
            CHECK_INTERVAL
        };
    }
}

/// Returns true if the round included a survey.
async fn run_round(client: &Shared, round: usize, was_rejected: bool) -> bool {
    let Some(own) = client.router.cluster() else {
        if !client.settings.ring_aware {
            bind(client).await;
        }
        return false;
    };
    let needs_survey = was_rejected || (client.settings.ring_aware && is_in_doubt(client, own, round).await);
    if needs_survey && let Some(next) = survey(client, own).await {
        tracing::warn!(from = %own, to = %next, "the client follows its endpoints to another cluster");
        client.cache.clear();
        client.router.move_to(next);
        client.refresh_soon();
    }
    needs_survey
}

/// Binds the client to the cluster of the first endpoint that reports one.
async fn bind(client: &Shared) {
    let router = &client.router;
    for endpoint in &router.endpoints {
        let calls = router.nodes.stub(endpoint).grpc();
        let response = get_ring(client, calls, 0).await;
        if let Some(cluster) = response.ok().as_ref().and_then(cluster_of) {
            router.bind(cluster);
            return;
        }
    }
}

/// Checks one endpoint, and returns true if the result calls for a survey.
async fn is_in_doubt(client: &Shared, own: ClusterId, round: usize) -> bool {
    let router = &client.router;
    let endpoint = &router.endpoints[round % router.endpoints.len()];
    let has_expired = client.check_expiry.has_expired();
    if has_expired || round.is_multiple_of(CHECKS_PER_CONNECTION) {
        return identify(client, endpoint)
            .await
            .map_or(has_expired, |cluster| cluster != own);
    }
    let calls = router.nodes.stub(endpoint).grpc();
    let response = get_ring(client, calls, router.epoch()).await;
    response.as_ref().is_err_and(AttemptFailure::is_foreign_cluster)
}

/// Returns the cluster to which the client must move, if any.
async fn survey(client: &Shared, own: ClusterId) -> Option<ClusterId> {
    let endpoints = &client.router.endpoints;
    let mut reports = identify_all(client, endpoints, 1).await;
    agreed_cluster(own, &reports)?;
    let mut members: Vec<Arc<Node>> = Vec::new();
    if let Some(routes) = client.router.routes() {
        members.extend(routes.members.iter().flatten().cloned());
    }
    let repeats = SURVEY_CONNECTIONS.div_ceil(endpoints.len()) - 1;
    let (repeated, member_reports) = tokio::join!(
        identify_all(client, endpoints, repeats),
        identify_all(client, &members, 1)
    );
    reports.extend(repeated);
    let next = agreed_cluster(own, &reports)?;
    let is_address_reused = member_reports.contains(&Some(own)) && member_reports.contains(&Some(next));
    (!is_address_reused).then_some(next)
}

/// Returns the cluster other than `own` that all responding endpoints report, if at least half respond.
fn agreed_cluster(own: ClusterId, reports: &[Option<ClusterId>]) -> Option<ClusterId> {
    let clusters: Vec<ClusterId> = reports.iter().flatten().copied().collect();
    let first = *clusters.first()?;
    let is_agreed = clusters.iter().all(|cluster| *cluster == first) && 2 * clusters.len() >= reports.len();
    (is_agreed && first != own).then_some(first)
}

async fn identify_all(client: &Shared, nodes: &[Arc<Node>], times: usize) -> Vec<Option<ClusterId>> {
    let mut requests = Vec::new();
    for _ in 0..times {
        for node in nodes {
            requests.push(identify(client, node));
        }
    }
    join_all(requests).await
}

/// Returns the cluster that a new connection to the node's address leads to.
async fn identify(client: &Shared, node: &Node) -> Option<ClusterId> {
    let calls = client.router.nodes.unbound_connection(node);
    cluster_of(&get_ring(client, calls, 0).await.ok()?)
}

/// Makes one attempt, which does not affect the node's health.
async fn get_ring(
    client: &Shared,
    mut calls: GrpcClient,
    known_epoch: u64,
) -> Result<GetRingResponse, AttemptFailure> {
    let limit = client.settings.attempt_timeout;
    let request = GetRingRequest {
        known_epoch,
        with_primaries: false,
    };
    match timeout(limit, Box::pin(calls.get_ring(with_timeout(request, limit)))).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(elapsed) => Err(AttemptFailure::timed_out(elapsed.to_string())),
    }
}

/// Returns the cluster of the response's ring. Nodes of older releases report their cluster only there.
pub(crate) fn cluster_of(response: &GetRingResponse) -> Option<ClusterId> {
    let id: &[u8] = &response.ring.as_ref()?.cluster_id;
    <[u8; 16]>::try_from(id).ok().map(ClusterId)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Builder;

    #[test]
    fn move_needs_half_of_the_endpoints_and_no_dissent() {
        let own = ClusterId([1; 16]);
        let (new, third) = (Some(ClusterId([2; 16])), Some(ClusterId([3; 16])));
        assert_eq!(agreed_cluster(own, &[new]), new);
        assert_eq!(agreed_cluster(own, &[None, new]), new);
        assert_eq!(agreed_cluster(own, &[None, None, new]), None);
        assert_eq!(agreed_cluster(own, &[new, new, Some(own)]), None);
        assert_eq!(agreed_cluster(own, &[new, new, third]), None);
        assert_eq!(agreed_cluster(own, &[Some(own)]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn request_waits_for_a_check_only_after_a_suspension() {
        let expiry = CheckExpiry::new(&Builder::default().settings);
        let wait_after = async |seconds: u64| {
            sleep(Duration::from_secs(seconds)).await;
            let start = Instant::now();
            expiry.wait_if_expired(start + Duration::from_secs(20)).await;
            start.elapsed().as_secs()
        };
        let slow_check = expiry.renew_during(sleep(Duration::from_secs(9)));
        assert_eq!(tokio::join!(slow_check, wait_after(7)), ((), 0));
        sleep(Duration::from_secs(6)).await;
        let check = expiry.renew_during(sleep(Duration::from_secs(3)));
        assert_eq!(tokio::join!(check, wait_after(0)), ((), 3));
        assert_eq!(wait_after(6).await, 10);
    }
}
