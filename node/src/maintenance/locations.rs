//! Keeps the members reachable without DNS: announces this node's
//! [location](dynamo_core::membership::locations), and checks that the names of its peers resolve.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use dynamo_clock as clock;
use futures::{
    FutureExt as _,
    future::{join_all, select_ok},
};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, peers::Destination};

/// The interval at which the node polls its own address and its rings.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same for the first [`DNS_INTERVAL`], while peers wait for the announcement.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between DNS checks, and the timeout of each.
const DNS_INTERVAL: Duration = Duration::from_secs(5);
/// The number of names that a DNS check tries. The names of members without a pod do not resolve.
const NAMES_MAX: usize = 4;

/// Runs until the node stops, once the node acts as its member.
pub(super) async fn run(cluster: &Cluster) {
    tokio::join!(
        announce_on_change(cluster),
        refresh_while_unreachable(cluster),
        check_dns_periodically(cluster)
    );
}

async fn announce_on_change(cluster: &Cluster) {
    let started = Instant::now();
    let mut has_announced = false;
    loop {
        let me = cluster.membership.me().filter(|me| has_name(&me.peer_address));
        has_announced &= !me.clone().is_some_and(|me| cluster.peers.update_own_location(me));
        if me.is_some() && !has_announced {
            let peers = other_members(cluster);
            join_all(peers.iter().map(|to| cluster.peers.handshake(to))).await;
            has_announced = !peers.is_empty();
        }
        let is_starting = started.elapsed() < DNS_INTERVAL;
        let interval = if is_starting {
            STARTUP_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        };
        sleep(clock::until_next_tick(interval)).await;
    }
}

/// Fetches the locations that the other members know. Two members that have both moved cannot announce themselves to
/// each other.
async fn refresh_while_unreachable(cluster: &Cluster) {
    for round in 0_usize..=usize::MAX {
        sleep(clock::until_next_tick(POLL_INTERVAL)).await;
        if cluster
            .peers
            .with_detector(|detector| detector.unreachable().next().is_none())
        {
            continue;
        }
        let (reachable, unreachable): (Vec<_>, Vec<_>) = other_members(cluster)
            .into_iter()
            .partition(|to| cluster.peers.is_reachable(&to.member));
        if !reachable.is_empty() && unreachable.iter().any(|to| has_name(&to.address)) {
            let _ = cluster.peers.handshake(&reachable[round % reachable.len()]).await;
        }
    }
}

async fn check_dns_periodically(cluster: &Cluster) {
    loop {
        let interval = if cluster.rings.active().is_some() {
            check_dns(cluster).await;
            DNS_INTERVAL
        } else {
            POLL_INTERVAL
        };
        sleep(clock::until_next_tick(interval)).await;
    }
}

async fn check_dns(cluster: &Cluster) {
    let (peers, locations) = (other_members(cluster), &cluster.peers.locations);
    let members: BTreeSet<_> = cluster
        .membership
        .entries()
        .into_iter()
        .map(|entry| entry.member)
        .collect();
    locations.retain(|member| members.contains(member));
    let mut names: Vec<String> = peers.iter().map(|to| to.address.to_string()).collect();
    names.retain(|address| has_name(address));
    if names.is_empty() {
        return locations.on_dns_checked(None);
    }
    // On Kubernetes, the first seed resolves while the cluster has any pod.
    let seed = cluster.membership.seeds().into_iter().find(|seed| has_name(seed));
    names.splice(..0, seed);
    let dialer = &cluster.peers.dialer;
    let lookup = async {
        let Err(error) = dialer.resolve(&names[0]).await else {
            return Ok(());
        };
        let others = names.iter().rev().take(NAMES_MAX - 1);
        let result = select_ok(others.map(|name| dialer.resolve(name).boxed())).await;
        result.map(drop).map_err(|_| error.to_string())
    };
    let result = timeout(DNS_INTERVAL, lookup).await;
    let error = result
        .unwrap_or_else(|_| Err("the lookup timed out".into()))
        .err();
    locations.on_dns_checked(error.map(|error| format!("{}: {error}", names[0])));
}

fn other_members(cluster: &Cluster) -> Vec<Destination> {
    let others = cluster.other_members();
    let destinations = others.iter().map(|member| cluster.membership.destination(member));
    destinations.flatten().collect()
}

/// Returns true if the host of a `host:port` is not an IP address.
fn has_name(address: &str) -> bool {
    address.parse::<SocketAddr>().is_err()
}
