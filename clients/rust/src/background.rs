//! Background tasks: ring refresh, cluster checks, health probes, and credential reload.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use dynamo_proto::v1::GetRingRequest;
use dynamo_tls::{
    Credentials as Identity,
    tcp::{NEXT_ATTEMPT_DELAY, first_success},
};

use crate::{binding, call::Shared, nodes::Node, status::AttemptFailure};

/// The minimum interval between ring refreshes.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The maximum number of concurrent probes.
const PROBES_IN_FLIGHT_MAX: usize = 16;

/// Starts a client's background tasks: probes of nodes that are marked down and, if configured, credential
/// reload, cluster checks and ring refresh.
pub(crate) fn start(shared: &Arc<Shared>) {
    let (settings, runtime, weak) = (&shared.settings, &shared.runtime, Arc::downgrade(shared));
    let probes = probe(weak.clone(), settings.probe_interval);
    let mut tasks = vec![runtime.spawn(probes).abort_handle()];
    if settings.credentials.is_some() {
        let poll_credentials = poll_credentials(weak.clone(), settings.probe_interval);
        tasks.push(runtime.spawn(poll_credentials).abort_handle());
    }
    if settings.follows_endpoints {
        let rejections = Arc::clone(&shared.router.nodes.foreign_rejections);
        let checks = binding::follow_endpoints(weak.clone(), rejections, settings.ring_aware);
        tasks.push(runtime.spawn(checks).abort_handle());
    }
    if settings.ring_aware {
        let refresh = refresh(
            weak,
            settings.ring_refresh_interval,
            Arc::clone(&shared.refresh_trigger),
        );
        tasks.push(runtime.spawn(refresh).abort_handle());
    }
    let _ = shared.tasks.set(tasks);
}

/// Refreshes the ring periodically and on demand, until the client is dropped.
async fn refresh(client: Weak<Shared>, period: Duration, wake: Arc<tokio::sync::Notify>) {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = wake.notified() => {}
        }
        let Some(client) = client.upgrade() else { return };
        if let Err(error) = client.refresh().await {
            tracing::debug!(%error, "failed to refresh the ring");
        }
        drop(client);
        tokio::time::sleep(REFRESH_INTERVAL_MIN).await;
    }
}

/// Probes the nodes that are marked down or have a new IP address, until the client is dropped.
async fn probe(client: Weak<Shared>, period: Duration) {
    // Polling faster than the probe interval keeps each node's actual interval close to the configured one.
    let mut ticks = interval((period / 4).max(Duration::from_millis(10)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(client) = client.upgrade() else { return };
        let due = client.router.nodes.probes_due();
        if let Some(routes) = client.router.routes()
            && due.iter().any(|node| node.is_down() && routes.contains(node))
        {
            // A restarted member may have a new address.
            client.refresh_soon();
        }
        let probes = due.into_iter().map(|node| {
            let client = Arc::clone(&client);
            async move {
                let nodes = &client.router.nodes;
                let started = Instant::now();
                if !locate(&client, &node).await {
                    nodes.mark_down(&node, started, "the member responds at none of its addresses");
                    return;
                }
                let request = GetRingRequest {
                    known_epoch: client.router.epoch(),
                    with_primaries: false,
                };
                let stub = nodes.stub(&node);
                match timeout(client.settings.attempt_timeout, stub.grpc().get_ring(request)).await {
                    Ok(Ok(_)) => {
                        // The node may still be slow, and only writes on a ready stream are hedged.
                        if let Some(handshake) = stub.link.start_handshake() {
                            let _ = handshake.await;
                        }
                        node.on_response();
                    }
                    // A node that is draining or has no ring yet stays marked down.
                    Ok(Err(status)) => nodes.mark_down(&node, started, status.message()),
                    Err(_) => nodes.mark_down(&node, started, "the probe timed out"),
                }
            }
        });
        stream::iter(probes)
            .buffer_unordered(PROBES_IN_FLIGHT_MAX)
            .collect::<()>()
            .await;
    }
}

/// Selects the first location at which the node's member responds. Returns false if there is none. Has no
/// effect on a node without a reported IP address.
async fn locate(client: &Shared, node: &Node) -> bool {
    let Some(report) = node.report() else { return true };
    let (nodes, current, member_id) = (&client.router.nodes, node.location(), &report.member_id);
    let request = GetRingRequest {
        known_epoch: client.router.epoch(),
        with_primaries: false,
    };
    let mut probes = Vec::new();
    for location in current.candidates(report.ip) {
        probes.push(async move {
            let mut calls = nodes.connection_to(node, &location);
            match timeout(client.settings.attempt_timeout, calls.get_ring(request)).await {
                Ok(Ok(response)) if response.get_ref().member_id == *member_id => Ok(location),
                _ => Err(()),
            }
        });
    }
    let found = first_success(probes.into_iter(), NEXT_ATTEMPT_DELAY).await;
    found.map(|location| nodes.relocate(node, &location)).is_ok()
}

/// Polls for new credentials, until the client is dropped.
async fn poll_credentials(client: Weak<Shared>, period: Duration) {
    loop {
        tokio::time::sleep(period).await;
        let Some(client) = client.upgrade() else { return };
        reload_credentials(&client).await;
    }
}

/// Switches to the current contents of the credentials directory, if they have changed.
pub(crate) async fn reload_credentials(client: &Shared) {
    let Some(credentials) = &client.settings.credentials else {
        return;
    };
    let Some(new) = credentials.read_if_changed() else {
        return;
    };
    if new.authorization() != credentials.current().authorization() && is_token_rejected(client, &new).await {
        tracing::debug!("a node does not trust the new token's signing key yet; keeping the previous token");
        return;
    }
    tracing::debug!("switching to new credentials");
    credentials.replace(new);
    client.router.nodes.reconnect_all();
}

/// Returns true if a node rejects the new token, which can happen for minutes after the issuer has rotated
/// its keys.
async fn is_token_rejected(client: &Shared, new: &Identity) -> bool {
    let checks = client
        .router
        .nodes
        .connections_with(new)
        .into_iter()
        .map(|mut calls| async move {
            let checks = calls.get_ring(GetRingRequest::default());
            match timeout(client.settings.deadline, checks).await {
                Ok(Err(status)) => AttemptFailure::from_status(&status).reason == "INVALID_TOKEN",
                // Other failures are not caused by the token.
                _ => false,
            }
        });
    let mut rejections = stream::iter(checks).buffer_unordered(PROBES_IN_FLIGHT_MAX);
    while let Some(rejections) = rejections.next().await {
        if rejections {
            return true;
        }
    }
    false
}
