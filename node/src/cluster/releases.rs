//! Keeps this node out of a running cluster that is below the oldest format generation of its release.
//!
//! A node writes the formats of that generation from its first request on, which older nodes cannot read and
//! which rules out a rollback. It therefore probes the other members before it raises an older store, joins a
//! cluster or bootstraps one. A member that does not respond is assumed to be stopped. If it runs an older release
//! after all, it and the node reject each other's messages.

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

impl From<OutdatedMembers> for Failure {
    fn from(error: OutdatedMembers) -> Self {
        Self::new(Reason::OlderRelease, error.to_string())
    }
}

/// Probes the other members in the stored `view`, and also `seeds`, because addresses may have changed.
///
/// # Errors
/// If a running member is below the generation `needed`.
pub(crate) async fn check_members_of(
    peers: &Peers,
    view: &View,
    seeds: &[String],
    needed: u32,
) -> Result<(), OutdatedMembers> {
    let others = view.members().filter(|entry| entry.member != view.me().member);
    let mut addresses: Vec<String> = others.map(|entry| entry.peer_address.clone()).collect();
    addresses.extend_from_slice(seeds);
    let cluster = Some(view.cluster_id());
    lowest_generation(peers, cluster, addresses, STARTUP_PROBE_TIMEOUT, needed).await?;
    Ok(())
}

/// Returns the lowest format generation that the nodes at `addresses` allow, or `None` if none responds. If
/// `cluster` is given, only its members count.
///
/// # Errors
/// If a node is below the generation `needed`.
pub(crate) async fn lowest_generation(
    peers: &Peers,
    cluster: Option<ClusterId>,
    mut addresses: Vec<String>,
    timeout: Duration,
    needed: u32,
) -> Result<Option<u32>, OutdatedMembers> {
    addresses.sort_unstable();
    addresses.dedup();
    let probes = addresses.iter().map(|address| async move {
        let generation = peers.probe_formats(address, cluster, timeout).await?;
        Some((address.as_str(), generation))
    });
    let responses: Vec<(&str, u32)> = join_all(probes).await.into_iter().flatten().collect();
    let outdated = responses.iter().filter(|(_, generation)| *generation < needed);
    let outdated: Vec<&str> = outdated.map(|(address, _)| *address).collect();
    mutant!("OutdatedMembersIgnored", let outdated = Vec::<&str>::new());
    if outdated.is_empty() {
        return Ok(responses.iter().map(|(_, generation)| *generation).min());
    }
    let members = match outdated.split_at_checked(LISTED_MAX) {
        Some((listed, others)) if !others.is_empty() => {
            format!("{} and {} more", listed.join(", "), others.len())
        }
        _ => outdated.join(", "),
    };
    Err(OutdatedMembers { members, needed })
}
