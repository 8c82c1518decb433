//! Sends an admin request to one node, or fans it out to every member.

use std::process::ExitCode;

use dynamo_proto::{
    admin::{PeersRequest, PeersResponse, admin_client::AdminClient},
    brief,
};
use futures::{StreamExt as _, stream};
use serde_json::{Map, Value, json};
use tonic::Request;

use crate::{cli::Global, connect::Admin, failure::Failure};

/// Maximum number of nodes queried concurrently.
pub(super) const CONCURRENCY: usize = 32;

/// One node's response or error.
#[derive(Debug)]
pub(super) struct NodeResult<T> {
    /// Member id of the node that was queried. Empty if only its address is known.
    pub(super) member: String,
    pub(super) address: String,
    pub(super) response: Result<T, Failure>,
}

/// Runs `request` against the first reachable node or, with `all`, against every member known to that node,
/// each at its own admin address.
pub(super) async fn query<T, F>(
    global: &Global,
    all: bool,
    request: impl Fn(Admin) -> F,
) -> Result<Vec<NodeResult<T>>, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let admin = Admin::connect_any(global).await?;
    let members = if all {
        peers(&admin).await?.peers
    } else {
        Vec::new()
    };
    if members.is_empty() {
        let address = admin.address.clone();
        let response = Ok(request(admin).await?);
        return Ok(vec![NodeResult {
            member: String::new(),
            address,
            response,
        }]);
    }
    let calls = members.into_iter().map(|peer| {
        let request = &request;
        async move {
            let response = match connect_to_member(global, &peer.admin_address).await {
                Ok(admin) => request(admin).await,
                Err(failure) => Err(failure),
            };
            NodeResult {
                member: peer.member_id,
                address: peer.admin_address,
                response,
            }
        }
    });
    let calls: Vec<_> = calls.collect();
    Ok(stream::iter(calls).buffered(CONCURRENCY).collect().await)
}

/// Returns one node's view of the membership, without the members' statuses.
pub(super) async fn peers(admin: &Admin) -> Result<PeersResponse, Failure> {
    request_peers(admin, brief::mark).await
}

/// Like [`peers`], but the node also queries and relays the status of every member.
pub(super) async fn peers_with_statuses(admin: &Admin) -> Result<PeersResponse, Failure> {
    request_peers(admin, |request| request).await
}

/// Sends a request that `prepare` has marked, and records the members' IP addresses.
async fn request_peers(
    admin: &Admin,
    prepare: fn(Request<PeersRequest>) -> Request<PeersRequest>,
) -> Result<PeersResponse, Failure> {
    let send = |mut stub: AdminClient<_>, request| async move { stub.peers(prepare(request)).await };
    let response = admin
        .call("cannot list the members", PeersRequest {}, send)
        .await?;
    let ips = response
        .peers
        .iter()
        .map(|peer| (&peer.admin_address, &peer.ip_address));
    admin.member_ips.replace(ips);
    Ok(response)
}

/// Connects to a member at its advertised admin address.
pub(super) async fn connect_to_member(global: &Global, address: &str) -> Result<Admin, Failure> {
    if address.is_empty() {
        return Err(Failure::new(
            "cannot query the member",
            "its admin address is not known yet",
        ));
    }
    Admin::connect_to(address, global).await
}

/// Returns exit code 1 if any node's request failed, and 0 otherwise.
pub(super) fn exit_code<T>(results: &[NodeResult<T>]) -> ExitCode {
    if results.iter().all(|result| result.response.is_ok()) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

impl<T> NodeResult<T> {
    /// Returns the name to show in a table: the member id, or the address if the id is unknown.
    pub(super) fn name(&self) -> String {
        if self.member.is_empty() {
            self.address.clone()
        } else {
            self.member.clone()
        }
    }

    /// Returns the fields that `to_fields` builds from the response, or the error, plus the node's member id
    /// and address.
    pub(super) fn json(&self, to_fields: impl FnOnce(&T) -> Map<String, Value>) -> Value {
        let mut object = match &self.response {
            Ok(response) => to_fields(response),
            Err(failure) => Map::from_iter([("error".to_owned(), failure.to_string().into())]),
        };
        object.insert("member_id".to_owned(), self.member.as_str().into());
        object.insert("admin_address".to_owned(), self.address.as_str().into());
        object.into()
    }

    /// Returns the first line of the error, if the request failed.
    pub(super) fn error_line(&self) -> Option<String> {
        let failure = self.response.as_ref().err()?;
        Some(failure.to_string().lines().next().unwrap_or_default().to_owned())
    }
}

/// Returns the responses as `{"nodes": [...]}`.
pub(super) fn nodes_json<T>(
    results: &[NodeResult<T>],
    to_fields: impl Fn(&T) -> Map<String, Value>,
) -> Value {
    let nodes = results.iter().map(|result| result.json(&to_fields));
    json!({ "nodes": nodes.collect::<Vec<_>>() })
}

/// Returns one error line for each node whose request failed, to print below a table.
pub(super) fn error_lines<T>(results: &[NodeResult<T>]) -> String {
    let lines = results
        .iter()
        .filter_map(|result| Some(format!("\n{}: {}", result.name(), result.error_line()?)));
    lines.collect()
}
