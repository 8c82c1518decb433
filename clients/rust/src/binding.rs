//! Keeps a client with its cluster when an address is reused, and moves the client when its endpoints are
//! switched to another cluster. `clients/conformance/clusters.md` has the rules.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU8, Ordering},
    },
    time::Duration,
};

use dynamo_core::types::ClusterId;
use dynamo_proto::v1::{GetRingRequest, GetRingResponse};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    call::Shared,
    config::Settings,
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
/// The minimum time for connecting that a check or an identification gets in addition to the attempt timeout.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The members' addresses that each cluster last reported, by cluster id. Also kept with routing off.
#[derive(Debug, Default)]
pub(crate) struct MemberAddresses(Mutex<BTreeMap<[u8; 16], Vec<String>>>);

impl MemberAddresses {
    /// Stores the addresses in the response's ring, and returns the ring's cluster.
    pub(crate) fn record(&self, response: &GetRingResponse) -> Option<ClusterId> {
        let ring = response.ring.as_ref()?;
        let id: &[u8] = &ring.cluster_id;
        let id = <[u8; 16]>::try_from(id).ok()?;
        let addresses = ring.members.iter().map(|member| member.client_address.clone());
        self.0.lock().insert(id, addresses.collect());
        Some(ClusterId(id))
    }

    fn get(&self, cluster: ClusterId) -> Vec<String> {
        self.0.lock().get(&cluster.0).cloned().unwrap_or_default()
    }
}

/// The expiry of the last check. A check expires only if the process or its runtime was suspended.
#[derive(Debug)]
pub(crate) struct CheckExpiry {
    is_enabled: bool,
    expires_at: watch::Sender<Instant>,
    /// The number of inconclusive rounds that must end before an expired check can be renewed.
    blocked_rounds: AtomicU8,
}

impl CheckExpiry {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            is_enabled: settings.ring_aware && settings.follows_endpoints,
            expires_at: watch::Sender::new(Instant::now() + CHECK_VALIDITY),
            blocked_rounds: AtomicU8::new(0),
        }
    }

    /// Waits for the next check if the last one has expired, for at most half of the time to `deadline_at`.
    /// Waits until `deadline_at` if an endpoint has reported another cluster.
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
            let _ = timeout_at(deadline_at, renewals.changed()).await;
        }
    }

    /// Keeps an expired check expired until a round is conclusive, or a whole round finds no other cluster.
    fn on_other_cluster(&self) {
        if self.has_expired() {
            self.blocked_rounds.store(2, Ordering::Relaxed);
        }
    }

    fn on_round_finished(&self, is_conclusive: bool) {
        let remaining = if is_conclusive {
            0
        } else {
            self.blocked_rounds.load(Ordering::Relaxed).saturating_sub(1)
        };
        self.blocked_rounds.store(remaining, Ordering::Relaxed);
    }

    fn has_expired(&self) -> bool {
        self.is_enabled && *self.expires_at.borrow() < Instant::now()
    }

    fn renew(&self) {
        if self.blocked_rounds.load(Ordering::Relaxed) == 0 {
            self.expires_at.send_replace(Instant::now() + CHECK_VALIDITY);
        }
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
    let mut last_warning = String::new();
    for round in 1..usize::MAX {
        let was_rejected = timeout(pause, rejections.notified()).await.is_ok();
        let Some(client) = client.upgrade() else { return };
        let work = run_round(&client, round, was_rejected, &mut last_warning);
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
async fn run_round(client: &Shared, round: usize, was_rejected: bool, last_warning: &mut String) -> bool {
    let Some(own) = client.router.cluster() else {
        if !client.settings.ring_aware {
            bind(client).await;
        }
        return false;
    };
    let needs_survey = was_rejected || (client.settings.ring_aware && is_in_doubt(client, own, round).await);
    let verdict = if needs_survey {
        survey(client, own, last_warning).await
    } else {
        Some(own)
    };
    if let Some(next) = verdict
        && next != own
    {
        tracing::warn!(from = %own, to = %next, "the client follows its endpoints to another cluster");
        client.cache.clear();
        client.router.move_to(next);
        client.refresh_soon();
        last_warning.clear();
    }
    client.check_expiry.on_round_finished(verdict.is_some());
    needs_survey
}

/// Binds the client to the cluster of the first endpoint that reports one.
async fn bind(client: &Shared) {
    let router = &client.router;
    for endpoint in &router.endpoints {
        let calls = router.nodes.stub(endpoint).grpc();
        let response = get_ring(client, calls, 0).await;
        if let Ok(response) = response
            && let Some(cluster) = client.member_addresses.record(&response)
        {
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
        let Some(cluster) = identify(client, &endpoint.address).await else {
            return has_expired;
        };
        if cluster != own {
            client.check_expiry.on_other_cluster();
        }
        return cluster != own;
    }
    let calls = router.nodes.stub(endpoint).grpc();
    let response = get_ring(client, calls, router.epoch()).await;
    response.as_ref().is_err_and(AttemptFailure::is_foreign_cluster)
}

/// Returns the cluster that the client must use, or `None` if the survey is inconclusive.
async fn survey(client: &Shared, own: ClusterId, last_warning: &mut String) -> Option<ClusterId> {
    let endpoints: Vec<String> = client
        .router
        .endpoints
        .iter()
        .map(|node| node.address.clone())
        .collect();
    let mut reports = identify_all(client, &endpoints, 1).await;
    if reports.contains(&Some(own)) {
        return Some(own);
    }
    let next = *reports.iter().flatten().next()?;
    client.check_expiry.on_other_cluster();
    let members = client.member_addresses.get(own);
    let repeats = SURVEY_CONNECTIONS.div_ceil(endpoints.len()) - 1;
    let (repeated, member_reports) = tokio::join!(
        identify_all(client, &endpoints, repeats),
        identify_all(client, &members, 1)
    );
    reports.extend(repeated);
    if reports.contains(&Some(own)) {
        return Some(own);
    }
    let mut warn = |reason: String| {
        if *last_warning != reason {
            tracing::warn!(from = %own, to = %next, %reason, "the client does not follow its endpoints");
            *last_warning = reason;
        }
    };
    if member_reports.contains(&Some(own))
        && let Some(index) = member_reports.iter().position(|report| *report == Some(next))
    {
        warn(format!(
            "the other cluster reuses the member address {}; if the switch is deliberate, stop the former \
             cluster or restart the client",
            members[index]
        ));
        return Some(own);
    }
    let verdict = agreed_cluster(own, &reports);
    if verdict.is_none() {
        warn("most endpoints do not respond, or they lead to different clusters".to_owned());
    }
    verdict
}

/// Returns the cluster other than `own` that all responding endpoints report, if at least half respond.
fn agreed_cluster(own: ClusterId, reports: &[Option<ClusterId>]) -> Option<ClusterId> {
    let clusters: Vec<ClusterId> = reports.iter().flatten().copied().collect();
    let first = *clusters.first()?;
    let is_agreed = clusters.iter().all(|cluster| *cluster == first) && 2 * clusters.len() >= reports.len();
    (is_agreed && first != own).then_some(first)
}

async fn identify_all(client: &Shared, addresses: &[String], times: usize) -> Vec<Option<ClusterId>> {
    let mut requests = Vec::new();
    for _ in 0..times {
        for address in addresses {
            requests.push(identify(client, address));
        }
    }
    join_all(requests).await
}

/// Returns the cluster that a new connection to the address leads to.
async fn identify(client: &Shared, address: &str) -> Option<ClusterId> {
    let nodes = &client.router.nodes;
    let calls = nodes.unbound_connection(address, connect_timeout(client))?;
    let response = get_ring(client, calls, 0).await.ok()?;
    client.member_addresses.record(&response)
}

fn connect_timeout(client: &Shared) -> Duration {
    client.settings.connect_timeout.max(CONNECT_TIMEOUT_MIN)
}

/// Makes one attempt, which does not affect the node's health.
async fn get_ring(
    client: &Shared,
    mut calls: GrpcClient,
    known_epoch: u64,
) -> Result<GetRingResponse, AttemptFailure> {
    let limit = connect_timeout(client).saturating_add(client.settings.attempt_timeout);
    let request = GetRingRequest {
        known_epoch,
        with_primaries: false,
    };
    match timeout(limit, Box::pin(calls.get_ring(with_timeout(request, limit)))).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(elapsed) => Err(AttemptFailure::timed_out(elapsed.to_string())),
    }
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

    #[tokio::test(start_paused = true)]
    async fn inconclusive_survey_renews_no_check_after_another_cluster_was_reported() {
        let expiry = CheckExpiry::new(&Builder::default().settings);
        sleep(Duration::from_secs(6)).await;
        expiry.on_other_cluster();
        for expected_seconds in [20, 0] {
            expiry.on_round_finished(false);
            expiry.renew();
            let start = Instant::now();
            expiry.wait_if_expired(start + Duration::from_secs(20)).await;
            assert_eq!(start.elapsed().as_secs(), expected_seconds);
        }
    }
}
