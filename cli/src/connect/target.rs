//! Selects the one cluster that a command acts on, although a node has two addresses.
//!
//! The address with the stronger [source](AddressSource) selects the cluster. The other address is used only if
//! it leads to the same cluster ID; otherwise it is discovered from the first. Two addresses from the same source
//! are used as given, unless they are found to belong to different clusters.

use std::{cmp::Ordering, time::Duration};

use dynamo_proto::{
    admin::{PeersRequest, StatusRequest, admin_client::AdminClient},
    brief,
    v1::{GetRingRequest, key_value_client::KeyValueClient},
};
use dynamo_tls::tcp::first_success;
use futures::future::join_all;
use tokio::{sync::OnceCell, time::timeout};

use super::{
    ADMIN_PORT, Admin, CLIENT_PORT, NEXT_ADDRESS_DELAY, RECEIVE_BYTES_MAX, credentials_dir, on_kubernetes,
    read_credentials,
};
use crate::{cli::Global, failure::Failure, values};

/// The time for a check that must not delay a command whose other address is down.
const OPTIONAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of members whose advertised addresses are tried.
const MEMBERS_TRIED_MAX: usize = 4;

/// One of the two gRPC ports of a node that `dynamoctl` uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    Client,
    Admin,
}

/// The origin of `--endpoint` or `--admin`, from weakest to strongest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressSource {
    #[default]
    Default,
    Environment,
    CommandLine,
}

/// The source of one port's addresses, and the addresses in use once a command has needed them.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) source: AddressSource,
    addresses: OnceCell<Result<Vec<String>, Failure>>,
    /// The result of [`identify_all`].
    cluster: OnceCell<Result<Option<String>, Failure>>,
}

/// A node that has responded.
struct Responder {
    port: Port,
    address: String,
    /// Empty if the node belongs to no cluster yet.
    cluster_id: String,
    connection: Admin,
    /// The client addresses of the members, if the node has responded on its client port.
    members: Vec<String>,
}

impl Port {
    fn other(self) -> Self {
        match self {
            Self::Client => Self::Admin,
            Self::Admin => Self::Client,
        }
    }

    fn flag(self) -> &'static str {
        match self {
            Self::Client => "--endpoint",
            Self::Admin => "--admin",
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Admin => "admin",
        }
    }

    fn default_number(self) -> u16 {
        match self {
            Self::Client => CLIENT_PORT,
            Self::Admin => ADMIN_PORT,
        }
    }

    fn localhost(self) -> String {
        format!("127.0.0.1:{}", self.default_number())
    }

    fn given(self, global: &Global) -> (&[String], &Selection) {
        match self {
            Self::Client => (&global.endpoint, &global.endpoint_selection),
            Self::Admin => (&global.admin, &global.admin_selection),
        }
    }

    /// Returns the address that this port has if a node's ports are as far apart as the default ports. `other`
    /// is the address of the node's other port.
    fn beside(self, other: &str) -> Option<String> {
        let (host, number) = other.rsplit_once(':')?;
        let number = i32::from(number.parse::<u16>().ok()?) + i32::from(self.default_number())
            - i32::from(self.other().default_number());
        Some(format!("{host}:{}", u16::try_from(number).ok()?))
    }
}

/// Returns the port whose addresses select the cluster, or `None` if both have the same source. A default
/// address counts as given together with the default address of the other port.
pub(super) fn selecting_port(global: &Global) -> Option<Port> {
    let port = match global
        .endpoint_selection
        .source
        .cmp(&global.admin_selection.source)
    {
        Ordering::Equal => return None,
        Ordering::Greater => Port::Client,
        Ordering::Less => Port::Admin,
    };
    let defaults = [port.localhost(), format!("localhost:{}", port.default_number())];
    let is_default = matches!(port.given(global).0, [address] if defaults.contains(address));
    (!is_default || port.other().given(global).1.source != AddressSource::Default).then_some(port)
}

/// Returns the addresses of `port` from the options, the environment, Kubernetes or the credentials directory.
/// The list is empty if there are none.
async fn configured(global: &Global, port: Port) -> Result<Vec<String>, Failure> {
    let (given, _) = port.given(global);
    if !given.is_empty() {
        return Ok(given.to_vec());
    }
    if let Some(kubernetes) = on_kubernetes(global).await? {
        return Ok(kubernetes.addresses(port.default_number()));
    }
    match credentials_dir(global).filter(|_| port == Port::Client) {
        Some(directory) => Ok(read_credentials(&directory)?.endpoints().to_vec()),
        None => Ok(Vec::new()),
    }
}

async fn configured_or_default(global: &Global, port: Port) -> Result<Vec<String>, Failure> {
    let mut addresses = configured(global, port).await?;
    if addresses.is_empty() {
        addresses.push(port.localhost());
    }
    Ok(addresses)
}

/// Returns the addresses of `port` in the selected cluster, in the order to try them.
pub(super) async fn addresses(global: &Global, port: Port) -> Result<Vec<String>, Failure> {
    let select = || async {
        // A repeated option adds an address, although the user may have meant to override the first.
        let selecting = selecting_port(global).unwrap_or(port);
        let (given, selection) = selecting.given(global);
        if given.len() > 1 && selection.source == AddressSource::CommandLine {
            identify_all(global, selecting, given).await?;
        }
        match selecting_port(global) {
            _ if global.cluster.is_some() => {}
            Some(selecting) if selecting != port => return discover(global, port).await,
            // A single get or put must not pay for this check, and applications often cannot reach the admin port.
            None if port == Port::Admin && should_follow_credentials(global).await? => {
                return discover(global, port).await;
            }
            None if port == Port::Admin => check_pair(global).await?,
            _ => {}
        }
        configured_or_default(global, port).await
    };
    let selected = port.given(global).1.addresses.get_or_init(|| Box::pin(select()));
    selected.await.clone()
}

/// Returns true if only the credentials directory names the cluster, and no local node responds at the default admin
/// address, as in an application's pod. A command for the local node must fail instead of reaching another member.
async fn should_follow_credentials(global: &Global) -> Result<bool, Failure> {
    if !global.accepts_any_member
        || !global.endpoint.is_empty()
        || !global.admin.is_empty()
        || configured(global, Port::Client).await?.is_empty()
    {
        return Ok(false);
    }
    let local = identify_first(global, Port::Admin).await;
    Ok(local.is_err_and(|failure| failure.is_unresponsive()))
}

/// Fails if the addresses of both ports respond promptly, and belong to different clusters.
async fn check_pair(global: &Global) -> Result<(), Failure> {
    if global.endpoint.is_empty() && global.admin.is_empty() {
        return Ok(());
    }
    let both = async {
        tokio::try_join!(
            identify_first(global, Port::Client),
            identify_first(global, Port::Admin)
        )
    };
    match timeout(OPTIONAL_CHECK_TIMEOUT, Box::pin(both)).await {
        Ok(Ok((client, admin))) => one_cluster([client, admin]).map(drop),
        _ => Ok(()),
    }
}

/// Returns the first of `responders` that belongs to a cluster.
///
/// # Errors
/// If another one belongs to another cluster.
fn one_cluster(responders: impl IntoIterator<Item = Responder>) -> Result<Option<Responder>, Failure> {
    let mut responders = responders
        .into_iter()
        .filter(|responder| !responder.cluster_id.is_empty());
    let Some(first) = responders.next() else {
        return Ok(None);
    };
    let Some(other) = responders.find(|other| other.cluster_id != first.cluster_id) else {
        return Ok(Some(first));
    };
    let [first_option, other_option] =
        [&first, &other].map(|node| format!("{} {}", node.port.flag(), node.address));
    let cause = format!(
        "{first_option} belongs to cluster {}, but {other_option} to cluster {}",
        first.cluster_id, other.cluster_id
    );
    Err(Failure::new("cannot select a cluster", cause).hint(
        "pass either --endpoint or --admin, with addresses of one cluster; a repeated option adds an address, and \
         either option overrides DYNAMO_ENDPOINT and DYNAMO_ADMIN",
    ))
}

/// Finds addresses of `port` in the cluster that the other port's addresses select.
async fn discover(global: &Global, port: Port) -> Result<Vec<String>, Failure> {
    let (selecting, flag) = (port.other(), port.flag());
    let given = configured(global, selecting).await?;
    let attempted = format!(
        "cannot find the {} port of the cluster at {}",
        port.name(),
        given.join(",")
    );
    let ask = |cause: String| {
        Failure::new(&attempted, cause).hint(format!(
            "pass both --endpoint and --admin, or correct {}",
            selecting.flag()
        ))
    };
    let configured = configured(global, port).await?;
    let selected = match identify_first(global, selecting).await {
        Ok(selected) if selected.cluster_id.is_empty() => {
            return Err(ask("the node belongs to no cluster".to_owned()));
        }
        Ok(selected) => selected,
        // A tenant may not read the cluster ID. But the node has accepted the credentials that name these endpoints.
        Err(failure) if failure.is_denied() && port.given(global).0.is_empty() && !configured.is_empty() => {
            return Ok(configured);
        }
        Err(failure) if failure.is_denied() || failure.is_unresponsive() => return Err(ask(failure.line())),
        Err(failure) => return Err(failure),
    };
    let advertised = advertised(&selected, port)
        .await
        .into_iter()
        .take(MEMBERS_TRIED_MAX);
    let derived: Vec<_> = port
        .beside(&selected.address)
        .into_iter()
        .chain(advertised)
        .collect();
    let candidates = [configured.as_slice(), &derived, &[port.localhost()]].concat();
    let attempts = candidates.iter().map(|address| async {
        match Box::pin(identify(global, port, address)).await {
            Ok(responder) if responder.cluster_id == selected.cluster_id => Ok(responder.address),
            // A tenant may not read the cluster ID at the admin port.
            Err(failure) if failure.is_denied() && derived.contains(address) => Ok(address.clone()),
            _ => Err(()),
        }
    });
    match first_success(attempts, NEXT_ADDRESS_DELAY).await {
        Ok(address) if configured.contains(&address) => Ok(configured),
        Ok(address) => Ok(vec![address]),
        Err(_) => {
            let cause = format!(
                "none of {} leads to cluster {}",
                candidates.join(", "),
                selected.cluster_id
            );
            Err(Failure::new(attempted, cause).hint(format!("pass {flag} too")))
        }
    }
}

/// Returns the addresses that the members of `responder`'s cluster probably have for `port`, its other port.
async fn advertised(responder: &Responder, port: Port) -> Vec<String> {
    if port == Port::Admin {
        let members = responder.members.iter();
        return members.filter_map(|address| port.beside(address)).collect();
    }
    let send = |mut stub: AdminClient<_>, request| async move { stub.peers(brief::mark(request)).await };
    let response = responder
        .connection
        .call("cannot list the members", PeersRequest {}, send);
    let peers = response.await.unwrap_or_default().peers.into_iter();
    let peers = peers.filter(|peer| peer.member && peer.reachable);
    peers.map(|peer| peer.client_address).collect()
}

/// Returns the first node that responds at the configured or default addresses of `port`.
async fn identify_first(global: &Global, port: Port) -> Result<Responder, Failure> {
    identify_any(global, port, &configured_or_default(global, port).await?).await
}

async fn identify_any(global: &Global, port: Port, addresses: &[String]) -> Result<Responder, Failure> {
    let attempts = addresses
        .iter()
        .map(|address| Box::pin(identify(global, port, address)));
    let result = first_success(attempts, NEXT_ADDRESS_DELAY).await;
    result.map_err(|failure| {
        failure.unwrap_or_else(|| Failure::new("cannot reach a node", "it has no address"))
    })
}

/// Requests the cluster ID from the node at `address`, with an RPC that every release has on `port`.
async fn identify(global: &Global, port: Port, address: &str) -> Result<Responder, Failure> {
    const ATTEMPTED: &str = "cannot read the cluster ID";
    let connection = Admin::connect_port(address, port, global, super::CONNECT_TIMEOUT_MAX).await?;
    let response = if port == Port::Admin {
        let send = |mut stub: AdminClient<_>, request| async move { stub.status(brief::mark(request)).await };
        let status = connection.call(ATTEMPTED, StatusRequest {}, send).await;
        status.map(|status| (status.cluster_id, Vec::new()))
    } else {
        let mut stub =
            KeyValueClient::new(connection.channel.clone()).max_decoding_message_size(RECEIVE_BYTES_MAX);
        let send = |_, request| async move { stub.get_ring(request).await };
        let response = connection.call(ATTEMPTED, GetRingRequest::default(), send).await;
        response.map(|response| {
            let ring = response.ring.unwrap_or_default();
            let members = ring.members.into_iter().map(|member| member.client_address);
            (ring.cluster_id, members.collect())
        })
    };
    let (cluster_id, members) = response.map_err(|failure| {
        if failure.is_older_release() {
            return wrong_port(port, address);
        }
        failure
    })?;
    Ok(Responder {
        port,
        address: address.to_owned(),
        cluster_id: values::show_cluster_id(&cluster_id),
        connection,
        members,
    })
}

fn wrong_port(port: Port, address: &str) -> Failure {
    let cause = format!("it is not the {} port of a node", port.name());
    Failure::new(format!("cannot use {address} for {}", port.flag()), cause)
        .into_wrong_port()
        .hint(format!(
            "by default, --endpoint has the port {CLIENT_PORT} and --admin the port {ADMIN_PORT}"
        ))
}

/// Replaces a command's `failure` if its cause is a wrong port, where a node rejects RPCs like an older release.
pub(crate) async fn explain_wrong_port(global: &Global, failure: Failure) -> Failure {
    for port in [Port::Client, Port::Admin]
        .into_iter()
        .filter(|_| failure.is_older_release())
    {
        for address in port
            .given(global)
            .1
            .addresses
            .get()
            .into_iter()
            .flatten()
            .flatten()
        {
            let probe = timeout(OPTIONAL_CHECK_TIMEOUT, Box::pin(identify(global, port, address)));
            if let Ok(Err(wrong_port)) = probe.await
                && wrong_port.is_wrong_port()
            {
                return wrong_port;
            }
        }
    }
    failure
}

/// Returns the ID of the selected cluster, or `None` if neither port reveals it.
pub(crate) async fn cluster_id(global: &Global) -> Option<String> {
    for port in [Port::Admin, Port::Client] {
        if let Some(id) = cluster_id_at(global, port).await {
            return Some(id);
        }
    }
    None
}

/// Returns the ID of the selected cluster, or `None` if `port` does not reveal it.
pub(crate) async fn cluster_id_at(global: &Global, port: Port) -> Option<String> {
    let addresses = addresses(global, port).await.ok()?;
    Some(identify_any(global, port, &addresses).await.ok()?.cluster_id)
}

/// Names the cluster that a command reaches through `port`. Omits the cluster ID unless a node reports it
/// promptly. Returns `None` if no cluster can be selected, which fails the command once it needs the port.
///
/// # Errors
/// If the addresses belong to different clusters, including those of the other port if it has the same source.
pub(crate) async fn describe_cluster(global: &Global, port: Port) -> Result<Option<String>, Failure> {
    if let Some(kubernetes) = on_kubernetes(global).await? {
        return Ok(Some(format!("cluster {}", kubernetes.name)));
    }
    // `addresses` makes this check only for the admin port.
    if port == Port::Client && selecting_port(global).is_none() {
        check_pair(global).await?;
    }
    let Ok(addresses) = addresses(global, port).await else {
        return Ok(None);
    };
    let cluster = identify_all(global, port, &addresses).await?;
    Ok(cluster.or_else(|| Some(format!("the cluster at {}", addresses.join(",")))))
}

/// Fails if a command's addresses for `port` belong to different clusters. A single address costs no request.
pub(crate) async fn check_addresses(global: &Global, port: Port) -> Result<(), Failure> {
    if global.cluster.is_none()
        && let Ok(addresses) = addresses(global, port).await
        && addresses.len() > 1
    {
        identify_all(global, port, &addresses).await?;
    }
    Ok(())
}

/// Names the cluster of the nodes that respond promptly at `addresses`, which must be those in use for `port`.
/// Only the first call contacts the nodes.
///
/// # Errors
/// If they belong to different clusters.
async fn identify_all(global: &Global, port: Port, addresses: &[String]) -> Result<Option<String>, Failure> {
    let probe = |address| timeout(OPTIONAL_CHECK_TIMEOUT, Box::pin(identify(global, port, address)));
    let probe_all = || async {
        let responses = join_all(addresses.iter().map(String::as_str).map(probe)).await;
        let first = one_cluster(responses.into_iter().flatten().flatten())?;
        Ok(first.map(|first| format!("cluster {} at {}", first.cluster_id, first.address)))
    };
    port.given(global).1.cluster.get_or_init(probe_all).await.clone()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::{AddressSource::*, *};
    use crate::cli::Cli;

    #[test]
    fn address_with_the_stronger_source_selects_the_cluster() {
        for (endpoint, admin, expected) in [
            (("", Default), ("", Default), None),
            (("a:7700", Environment), ("b:7702", Environment), None),
            (
                ("a:7700", Environment),
                ("b:7702", CommandLine),
                Some(Port::Admin),
            ),
            (("a:7700", Environment), ("", Default), Some(Port::Client)),
            (("localhost:7710", CommandLine), ("", Default), Some(Port::Client)),
            (("localhost:7700", CommandLine), ("", Default), None),
            (
                ("localhost:7700,localhost:7710", Environment),
                ("", Default),
                Some(Port::Client),
            ),
            (
                ("localhost:7700", CommandLine),
                ("b:7702", Environment),
                Some(Port::Client),
            ),
        ] {
            let mut global = Cli::try_parse_from(["dynamoctl", "status"]).unwrap().global;
            (global.endpoint, global.admin) = (
                endpoint.0.split(',').map(str::to_owned).collect(),
                vec![admin.0.to_owned()],
            );
            (global.endpoint_selection.source, global.admin_selection.source) = (endpoint.1, admin.1);
            assert_eq!(selecting_port(&global), expected, "{endpoint:?} {admin:?}");
        }
    }

    #[test]
    fn other_port_is_as_far_away_as_between_the_default_ports() {
        assert_eq!(
            Port::Admin.beside("http://[::1]:7710").unwrap(),
            "http://[::1]:7712"
        );
        assert_eq!(Port::Client.beside("db:60002").unwrap(), "db:60000");
        for address in ["db", "db:65535"] {
            assert_eq!(Port::Admin.beside(address), None);
        }
    }
}
