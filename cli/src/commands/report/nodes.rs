//! Collects the parts of a report that the nodes supply.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_proto::admin::{
    MissingMember, NodeReportRequest, PeerInfo, RingRequest, SlowRequestsRequest, StatusResponse,
    TasksRequest, admin_client::AdminClient, diagnostics_client::DiagnosticsClient, status_response::State,
};
use futures::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::contents::{Contents, file_name};
use crate::{
    cli::Global,
    commands::{
        buckets, change, cluster, diagnostics,
        fan_out::{self, CONCURRENCY, NodeResult},
        maintenance, policies, slow_requests, status, top,
    },
    connect::{self, Admin},
    failure::Failure,
};

/// The longest lists that a node returns.
const TOP_LIMIT: u32 = 100;
const SLOW_REQUESTS_LIMIT: u32 = 1000;

/// A node that has responded.
struct Node {
    admin: Admin,
    status: StatusResponse,
    /// The node's view of the membership.
    peers: Vec<PeerInfo>,
}

/// Adds the cluster's state and each node's files to `contents`. Returns the release of each known member.
pub(super) async fn collect(global: &Global, contents: &Contents) -> BTreeMap<String, String> {
    let lookup = Box::pin(connect::admin_addresses(global));
    let Some(addresses) = contents.fetch("nodes", lookup).await else {
        return BTreeMap::new();
    };
    let nodes = discover(global, addresses, contents).await;
    let mut directories = BTreeSet::new();
    let per_node = nodes.iter().map(|node| {
        let mut directory = format!("nodes/{}", file_name(node.name()));
        // A node on a copied volume has the ID of another node.
        if !directories.insert(directory.clone()) {
            directory = format!("{directory}_{}", file_name(&node.admin.address));
        }
        collect_node(node, directory, contents)
    });
    let per_node = stream::iter(per_node).buffer_unordered(CONCURRENCY).count();
    tokio::join!(per_node, Box::pin(collect_cluster(global, &nodes, contents)));

    let gossiped = nodes.iter().flat_map(|node| &node.peers);
    let gossiped = gossiped.map(|peer| (peer.member_id.clone(), peer.release.clone()));
    let own = nodes.iter();
    let own = own.map(|node| (node.name().to_owned(), node.status.release.clone()));
    gossiped.chain(own).collect()
}

/// Contacts the nodes at `addresses`, and then the other members that those nodes know. Lists unreachable
/// nodes as missing. Returns the others, with the nodes that serve requests first.
async fn discover(global: &Global, addresses: Vec<String>, contents: &Contents) -> Vec<Node> {
    let (mut nodes, mut failures) = contact_all(global, addresses.iter(), contents).await;
    let peers = nodes.iter().flat_map(|node| &node.peers);
    let members: BTreeMap<String, String> = peers
        .map(|peer| (peer.admin_address.clone(), peer.member_id.clone()))
        .collect();
    let remaining = members.iter().filter(|(address, member)| {
        !addresses.contains(address) && nodes.iter().all(|node| node.status.member_id != **member)
    });
    let remaining: Vec<&String> = remaining.map(|(address, _)| address).collect();
    let (more_nodes, more_failures) = contact_all(global, remaining.into_iter(), contents).await;
    nodes.extend(more_nodes);
    failures.extend(more_failures);
    for (address, failure) in failures {
        let name = members.get(&address).unwrap_or(&address);
        contents.add_missing(&format!("node {name}"), &failure.line());
    }
    nodes.sort_by_key(|node| node.status.state() != State::Valid);
    nodes
}

/// Returns the nodes that responded, and the addresses of the others with their errors.
async fn contact_all(
    global: &Global,
    addresses: impl Iterator<Item = &String>,
    contents: &Contents,
) -> (Vec<Node>, Vec<(String, Failure)>) {
    let attempts = addresses.map(|address| async move {
        let result = contents.within_limit(contact(global, address, contents)).await;
        result.map_err(|failure| (address.clone(), failure))
    });
    let results: Vec<_> = stream::iter(attempts).buffered(CONCURRENCY).collect().await;
    let (mut nodes, mut failures) = (Vec::new(), Vec::new());
    for result in results {
        match result {
            Ok(node) => nodes.push(node),
            Err(failure) => failures.push(failure),
        }
    }
    (nodes, failures)
}

async fn contact(global: &Global, address: &str, contents: &Contents) -> Result<Node, Failure> {
    let admin = fan_out::connect_to_member(global, address).await?;
    let status = status::request_status(admin.clone(), true).await?;
    let part = format!("members known to {address}");
    let peers = contents.fetch(&part, fan_out::peers(&admin)).await;
    Ok(Node {
        admin,
        status,
        peers: peers.unwrap_or_default().peers,
    })
}

impl Node {
    /// Returns the member ID, or the address of an unassigned node.
    fn name(&self) -> &str {
        match self.status.member_id.as_str() {
            "" => &self.admin.address,
            member => member,
        }
    }
}

async fn collect_node(node: &Node, directory: String, contents: &Contents) {
    let path = |file: &str| format!("{directory}/{file}");
    contents.add_json(&path("status.json"), status_json(&node.status));
    contents.add_json(&path("members.json"), node.peers.iter().map(peer_json).collect());
    let part = format!("node {}", node.name());

    let send = |mut stub: DiagnosticsClient<_>, request| async move { stub.node_report(request).await };
    let attempted = "cannot read the settings, metrics and log";
    let request = diagnostics::call(&node.admin, attempted, NodeReportRequest {}, send);
    if let Some(report) = contents.fetch(&part, request).await {
        contents.add_text(&path("settings.yaml"), &report.settings);
        contents.add_text(&path("metrics.txt"), &report.metrics);
        contents.add_text(&path("node.log"), &(report.log_lines.join("\n") + "\n"));
    }

    let send = |mut stub: AdminClient<_>, request| async move { stub.tasks(request).await };
    let request = node.admin.call("cannot list the tasks", TasksRequest {}, send);
    if let Some(tasks) = contents.fetch(&part, request).await {
        contents.add_json(&path("tasks.json"), maintenance::tasks_json(&tasks).into());
    }
}

/// Collects the files that describe the whole cluster.
async fn collect_cluster(global: &Global, nodes: &[Node], contents: &Contents) {
    let ring = async |admin: &Admin| {
        let send = |mut stub: AdminClient<_>, request| async move { stub.ring(request).await };
        let ring = admin.call("cannot read the ring", RingRequest {}, send).await?;
        Ok(cluster::ring_json(&ring))
    };
    let transition = async |admin: &Admin| {
        let transition = change::transition(admin, "cannot read the ring transition").await?;
        Ok(change::render::transition_json(&transition))
    };
    let policies = async |admin: &Admin| {
        let listed = policies::list_at(admin).await?;
        let json = |policy| buckets::policy_json(policy, &listed.limits);
        Ok(listed.buckets.iter().map(json).collect())
    };
    let statuses = async |admin: &Admin| cluster_status(global, admin).await;
    let list_missing = |file: &str, members: &[MissingMember]| {
        for member in members {
            let part = format!("requests of {} in {file}", member.member_id);
            contents.add_missing(&part, &member.error);
        }
    };
    let activity = async |admin: &Admin| {
        let mut activity = top::request(admin, TOP_LIMIT).await?;
        let keys = activity.hot_keys.iter_mut();
        let keys = keys
            .chain(&mut activity.large_keys)
            .chain(&mut activity.sibling_keys);
        keys.for_each(|entry| entry.key = None);
        list_missing("top.json", &activity.missing);
        Ok(top::to_json(&activity))
    };
    let requests = async |admin: &Admin| {
        let selection = SlowRequestsRequest {
            limit: SLOW_REQUESTS_LIMIT,
            ..SlowRequestsRequest::default()
        };
        let response = slow_requests::request(admin, selection).await?;
        list_missing("slow-requests.json", &response.missing);
        Ok(slow_requests::to_json(&response))
    };
    tokio::join!(
        add_from_any(nodes, "ring.json", ring, contents),
        add_from_any(nodes, "ring-transition.json", transition, contents),
        add_from_any(nodes, "buckets.json", policies, contents),
        add_from_any(nodes, "status.json", statuses, contents),
        add_from_any(nodes, "top.json", activity, contents),
        add_from_any(nodes, "slow-requests.json", requests, contents),
    );
}

/// Adds the first successful result of `request` as `file`. If all nodes fail, lists the first error.
async fn add_from_any(
    nodes: &[Node],
    file: &str,
    request: impl AsyncFn(&Admin) -> Result<Value, Failure>,
    contents: &Contents,
) {
    let mut first_failure = None;
    for node in nodes {
        match contents.within_limit(request(&node.admin)).await {
            Ok(json) => return contents.add_json(file, json),
            Err(failure) => first_failure = first_failure.or(Some(failure)),
        }
    }
    if let Some(failure) = first_failure {
        contents.add_missing(file, &failure.line());
    }
}

/// Returns one node's status, which has the cluster's availability, and the statuses that the node relays.
/// These cover members that the command cannot reach, as behind `kubectl port-forward`.
async fn cluster_status(global: &Global, admin: &Admin) -> Result<Value, Failure> {
    let (own, peers) = tokio::try_join!(
        status::request_status(admin.clone(), false),
        fan_out::peers_with_statuses(admin),
    )?;
    let others = peers.peers.into_iter().filter_map(|peer| peer.status);
    let mut statuses: Vec<_> = others.filter(|other| other.member_id != own.member_id).collect();
    statuses.insert(0, own);
    let nodes: Value = statuses.iter().map(status_json).collect();
    let results = statuses.into_iter().map(|status| NodeResult {
        member: status.member_id.clone(),
        address: String::new(),
        response: Ok(status),
    });
    let regions = status::regions::collect(global, &results.collect::<Vec<_>>(), true).await;
    Ok(json!({ "nodes": nodes, "regions": regions.map(|regions| regions.json()) }))
}

fn status_json(status: &StatusResponse) -> Value {
    let mut json = Value::from(status::status_json(status));
    json["member_id"] = status.member_id.as_str().into();
    json
}

fn peer_json(peer: &PeerInfo) -> Value {
    json!({
        "member_id": peer.member_id, "zone": peer.zone, "in_ring": peer.member, "reachable": peer.reachable,
        "client_address": peer.client_address, "peer_address": peer.peer_address,
        "admin_address": peer.admin_address, "release": peer.release, "last_error": peer.last_error,
    })
}
