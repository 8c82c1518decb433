//! Keeps this node out of a running cluster that is below the oldest format generation of its release.
//!
//! A node writes the formats of that generation from its first request on, which older nodes cannot read and
//! which rules out a rollback. It therefore probes the other members before it raises an older store, joins a
//! cluster or bootstraps one. A member that does not respond is assumed to be stopped. If it runs an older release
//! after all, it and the node reject each other's messages. A member that rejects the probe is running.

use std::time::Duration;

use dynamo_core::{membership::View, mutant, types::ClusterId};
use futures::future::join_all;

use super::peers::Peers;
use crate::failure::{Failure, Reason};

/// The timeout of the probes before a store is raised. That happens only once and cannot be undone, so a busy
/// member gets more time than the peer timeout.
const STARTUP_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of members that an error message lists.
const LISTED_MAX: usize = 5;

/// The error of a node that cannot start because its cluster has finished upgrading to a newer release.
#[derive(Debug, thiserror::Error)]
#[error(
    "this release ({release}) is older than the release to which cluster {0} has finished upgrading; run that \
     release or a newer one",
    release = env!("CARGO_PKG_VERSION")
)]
pub struct ReleaseTooOld(pub(super) ClusterId);

/// The error of a node that has found running members below the oldest format generation of its release.
#[derive(Debug, thiserror::Error)]
#[error(
    "this release needs format generation {needed}, but running members have an older release or an unfinished \
     upgrade: {members}. Nothing was changed, so the earlier release still runs on this node's data. To upgrade, \
     stop all members, then start them all with this release. To avoid that outage, first upgrade all members to a \
     release of generation {needed} and run its `dynamoctl finish-upgrade --yes` (see docs/upgrade.md)"
)]
pub struct OutdatedMembers {
    members: String,
    needed: u32,
}

/// The result of probing one address: the generation that its node allows, `None` if no member responds, or the
/// reason why a running node has rejected the probe.
pub(crate) type Probe = (String, Result<Option<u32>, String>);

/// Probes the stored addresses of the other `members`, and also `seeds`, because addresses may have changed.
pub(crate) async fn probe_members(
    peers: &Peers,
    cluster: ClusterId,
    members: &[String],
    seeds: &[String],
) -> Vec<Probe> {
    probe(
        peers,
        Some(cluster),
        [members, seeds].concat(),
        STARTUP_PROBE_TIMEOUT,
    )
    .await
}

/// Returns the peer addresses of the other members in `view`.
pub(crate) fn other_addresses(view: &View) -> Vec<String> {
    let others = view.members().filter(|entry| entry.member != view.me().member);
    others.map(|entry| entry.peer_address.clone()).collect()
}

/// Checks the releases of the members that [`probe_members`] finds. Probes a member whose TLS settings differ again
/// through `plaintext_peers`: a member that lacks its security directory by mistake exits only once this node runs.
///
/// # Errors
/// [`OutdatedMembers`] if a running member is below the generation `needed`, and another error if the generation of
/// a running member is unknown.
pub(crate) async fn check_members_of(
    peers: &Peers,
    plaintext_peers: &Peers,
    view: &View,
    seeds: &[String],
    needed: u32,
) -> anyhow::Result<()> {
    let mut probes = probe_members(peers, view.cluster_id(), &other_addresses(view), seeds).await;
    for (address, result) in probes.iter_mut().filter(|(_, result)| result.is_err()) {
        let probe = plaintext_peers.probe_formats(address, Some(view.cluster_id()), STARTUP_PROBE_TIMEOUT);
        if let Ok(Some(generation)) = probe.await {
            *result = Ok(Some(generation));
        }
    }
    if let Some(members) = list_outdated(&probes, needed) {
        return Err(OutdatedMembers { members, needed }.into());
    }
    for (address, result) in probes {
        result.map_err(|cause| {
            anyhow::anyhow!(
                "cannot check the release of the running member at {address} before upgrading this node's data: \
                 {cause}. Nothing was changed. Check --security-dir, and stop all members before you upgrade them \
                 (see docs/upgrade.md)"
            )
        })?;
    }
    Ok(())
}

/// Returns the lowest format generation that the nodes at `addresses` allow, or `None` if none responds. If
/// `cluster` is given, only its members count.
///
/// # Errors
/// `OLDER_RELEASE` if a node is below the generation `needed`.
pub(crate) async fn lowest_generation(
    peers: &Peers,
    cluster: Option<ClusterId>,
    addresses: Vec<String>,
    timeout: Duration,
    needed: u32,
) -> Result<Option<u32>, Failure> {
    let probes = probe(peers, cluster, addresses, timeout).await;
    if let Some(nodes) = list_outdated(&probes, needed) {
        let message = format!(
            "this release needs format generation {needed}, but these nodes have an older release or an unfinished \
             upgrade: {nodes}. Nothing was changed. Upgrade them first (see docs/upgrade.md)"
        );
        return Err(Failure::new(Reason::OlderRelease, message));
    }
    Ok(probes.into_iter().filter_map(|(_, result)| result.ok()?).min())
}

async fn probe(
    peers: &Peers,
    cluster: Option<ClusterId>,
    mut addresses: Vec<String>,
    timeout: Duration,
) -> Vec<Probe> {
    addresses.sort_unstable();
    addresses.dedup();
    let probes = addresses.into_iter().map(|address| async move {
        let result = peers.probe_formats(&address, cluster, timeout).await;
        (address, result)
    });
    join_all(probes).await
}

/// Lists the addresses of the nodes that are below the generation `needed`. Returns `None` if there are none.
fn list_outdated(probes: &[Probe], needed: u32) -> Option<String> {
    mutant!("OutdatedMembersIgnored", return None);
    let is_outdated = |(_, result): &&Probe| matches!(result, Ok(Some(generation)) if *generation < needed);
    let outdated: Vec<&str> = probes
        .iter()
        .filter(is_outdated)
        .map(|(address, _)| address.as_str())
        .collect();
    match outdated.split_at_checked(LISTED_MAX) {
        Some((listed, others)) if !others.is_empty() => {
            Some(format!("{} and {} more", listed.join(", "), others.len()))
        }
        _ => (!outdated.is_empty()).then(|| outdated.join(", ")),
    }
}
