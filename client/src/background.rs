//! What a client does between requests: it refreshes its ring, probes the nodes that it has put aside, and
//! takes up new credentials.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tonic::Code;

use dynamo_proto::v1::GetRingRequest;
use dynamo_tls::Credentials as Known;

use crate::{call::Shared, status::Failed};

/// Replies that show a newer ring cause one refresh per so much time at most.
const REFRESH_PAUSE: Duration = Duration::from_millis(200);
/// Probes in flight at once.
const PROBES_IN_FLIGHT_MAX: usize = 16;

/// Starts all of it.
pub(crate) fn start(shared: &Arc<Shared>) {
    let (settings, runtime, weak) = (&shared.settings, &shared.runtime, Arc::downgrade(shared));
    let probes = probe(weak.clone(), settings.probe_interval);
    let mut tasks = vec![runtime.spawn(probes).abort_handle()];
    if settings.credentials.is_some() {
        let renew = renew(weak.clone(), settings.probe_interval);
        tasks.push(runtime.spawn(renew).abort_handle());
    }
    if settings.ring_aware {
        let refresh = refresh(weak, settings.ring_refresh_interval, Arc::clone(&shared.wake));
        tasks.push(runtime.spawn(refresh).abort_handle());
    }
    let _ = shared.tasks.set(tasks);
}

/// Refreshes the ring at each interval and when woken, until the client is gone.
async fn refresh(client: Weak<Shared>, every: Duration, wake: Arc<tokio::sync::Notify>) {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = wake.notified() => {}
        }
        let Some(client) = client.upgrade() else { return };
        if let Err(error) = client.refresh().await {
            tracing::debug!(%error, "ring was not refreshed");
        }
        drop(client);
        tokio::time::sleep(REFRESH_PAUSE).await;
    }
}

/// Asks nodes that were put aside whether they answer again, until the client is gone.
async fn probe(client: Weak<Shared>, every: Duration) {
    // Looking more often than probing keeps the interval of each node close to what was asked for.
    let mut ticks = interval((every / 4).max(Duration::from_millis(10)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(client) = client.upgrade() else { return };
        let due = client.router.nodes.probes_due();
        let probes = due.into_iter().map(|node| {
            let client = Arc::clone(&client);
            async move {
                let nodes = &client.router.nodes;
                let started = Instant::now();
                let request = GetRingRequest {
                    known_epoch: client.router.epoch(),
                };
                let mut stub = nodes.stub(&node);
                match timeout(client.settings.attempt_timeout, stub.calls.get_ring(request)).await {
                    Ok(Ok(_)) => node.heard(),
                    Ok(Err(status)) if status.code() == Code::Unimplemented => node.heard(),
                    // A node that is draining or has no ring yet stays aside.
                    Ok(Err(status)) => nodes.failed(&node, started, status.message()),
                    Err(_) => nodes.failed(&node, started, "no answer to a probe"),
                }
            }
        });
        stream::iter(probes)
            .buffer_unordered(PROBES_IN_FLIGHT_MAX)
            .collect::<()>()
            .await;
    }
}

/// Looks for new credentials, until the client is gone.
async fn renew(client: Weak<Shared>, every: Duration) {
    loop {
        tokio::time::sleep(every).await;
        let Some(client) = client.upgrade() else { return };
        take_up_credentials(&client).await;
    }
}

/// Uses what the folder of the credentials holds now.
pub(crate) async fn take_up_credentials(client: &Shared) {
    let Some(credentials) = &client.settings.credentials else {
        return;
    };
    let Some(new) = credentials.changed() else { return };
    if new.authorization() != credentials.now().authorization() && is_refused(client, &new).await {
        tracing::debug!("a node does not know yet who has signed the new token; keeping the last one");
        return;
    }
    tracing::debug!("taking up new credentials");
    credentials.take(new);
    client.router.nodes.connect_anew();
}

/// Whether a node refuses a new token, as it may for minutes after its issuer has changed keys.
async fn is_refused(client: &Shared, new: &Known) -> bool {
    let asked = client
        .router
        .nodes
        .in_use_as(new)
        .into_iter()
        .map(|mut calls| async move {
            let asked = calls.get_ring(GetRingRequest::default());
            match timeout(client.settings.deadline, asked).await {
                Ok(Err(status)) => Failed::from_status(&status).reason == "INVALID_TOKEN",
                // What else may be wrong is not the token's fault.
                _ => false,
            }
        });
    let mut refused = stream::iter(asked).buffer_unordered(PROBES_IN_FLIGHT_MAX);
    while let Some(refused) = refused.next().await {
        if refused {
            return true;
        }
    }
    false
}
