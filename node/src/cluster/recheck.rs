//! The final attempt to reach a primary before a fallback counts towards a quorum in its place.
//!
//! The failure detector learns of a peer's return only with its next periodic probe, and an existing
//! connection may lead to a process that has since been replaced. A peer therefore counts as down only after
//! a probe has failed that used a new connection and started after the request did.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dynamo_core::{
    coordinator::{FailureKind, ReplicaFailure},
    mutant,
    types::MemberId,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::peers::Destination;
use crate::cluster::Cluster;

/// The maximum number of probes of one peer that start within one peer timeout, at any request rate.
const PROBES_PER_TIMEOUT: u32 = 20;

/// The latest on-demand probe of each peer. All requests that arrive before a probe starts share it.
#[derive(Default)]
pub(super) struct SharedProbes(Mutex<BTreeMap<MemberId, SharedProbe>>);

struct SharedProbe {
    starts_at: Instant,
    finished: CancellationToken,
}

/// Makes a final attempt to reach a primary that was skipped or did not respond, before a fallback node
/// counts towards the quorum in its place. `call` sends the request and receives its timeout, which outlasts
/// `remaining`, the time until the client request's deadline.
///
/// # Errors
/// Returns the failure of `call`, or `Unreachable` if the peer does not respond to a probe.
pub(crate) async fn recheck<T, F: Future<Output = Result<T, ReplicaFailure>>>(
    cluster: &Arc<Cluster>,
    to: &Destination,
    remaining: Duration,
    call: impl Fn(Duration) -> F,
) -> Result<T, ReplicaFailure> {
    let ends_at = Instant::now() + remaining + cluster.peers.call_timeout();
    let call = || call(ends_at.saturating_duration_since(Instant::now()));
    let mut failure = ReplicaFailure {
        sent: false,
        kind: FailureKind::Unreachable,
    };
    mutant!("PrimaryNotRechecked", return Err(failure));
    if cluster.peers.is_reachable(&to.member) {
        match call().await {
            Err(error) if error.kind == FailureKind::Unreachable => failure = error,
            result => return result,
        }
    }
    // The client libraries give an attempt no longer than a probe may take. Waiting for the whole probe would
    // leave no time to reply with a sloppy quorum.
    let (probe, peer_timeout) = (schedule_probe(cluster, to), cluster.peers.call_timeout());
    let wait = (remaining * 2 / 3).max(peer_timeout * 2 / 5);
    if wait < peer_timeout {
        let _ = tokio::time::timeout(wait, probe.cancelled()).await;
    } else {
        probe.cancelled().await;
    }
    if !cluster.peers.is_reachable(&to.member) {
        return Err(failure);
    }
    call().await.map_err(|retry_failure| ReplicaFailure {
        sent: retry_failure.sent || failure.sent,
        ..retry_failure
    })
}

/// Schedules a probe unless one is waiting to start. Returns a token that is cancelled once the probe's
/// result has reached the failure detector.
fn schedule_probe(cluster: &Arc<Cluster>, to: &Destination) -> CancellationToken {
    let (mut probes, now) = (cluster.shared_probes.0.lock(), Instant::now());
    let starts_at = match probes.get(&to.member) {
        Some(probe) if probe.starts_at > now => return probe.finished.clone(),
        Some(probe) => now.max(probe.starts_at + cluster.peers.call_timeout() / PROBES_PER_TIMEOUT),
        None => now,
    };
    let finished = CancellationToken::new();
    let probe = SharedProbe {
        starts_at,
        finished: finished.clone(),
    };
    probes.insert(to.member.clone(), probe);
    let (cluster, to, guard) = (Arc::clone(cluster), to.clone(), finished.clone().drop_guard());
    tokio::spawn(async move {
        sleep_until(starts_at).await;
        let peers = &cluster.peers;
        if !peers.is_reachable(&to.member) && peers.probe_within(&to, peers.call_timeout()).await {
            cluster.wakeups.trigger_hint_delivery();
        }
        drop(guard);
    });
    finished
}
