//! The `new-cluster` and `confirm-move` commands, which activate a node that runs on a copied volume.

use std::process::ExitCode;

use bytes::Bytes;
use dynamo_proto::admin::{
    MovedRequest, NewClusterRequest, NewClusterResponse, StatusRequest, admin_client::AdminClient,
};
use serde_json::{Map, Value, json};

use crate::{
    cli::{Global, NewCluster},
    commands::fan_out::{self, NodeResult},
    connect::{self, Admin},
    failure::Failure,
    output::Output,
    values::{ClusterIdArg, show_cluster_id},
};

/// Sends the new-cluster request to every node in `--admin`, with the other nodes' peer addresses as seeds.
pub(crate) async fn new_cluster(
    global: &Global,
    options: &NewCluster,
    output: Output,
) -> Result<ExitCode, Failure> {
    let cluster_id = options
        .cluster_id
        .map(|ClusterIdArg(id)| Bytes::copy_from_slice(&id));
    let mut request = NewClusterRequest {
        cluster_id: cluster_id.unwrap_or_default(),
        seeds: options.seed.clone(),
    };
    let mut results = Vec::new();
    let addresses = connect::admin_addresses(global).await?;
    for address in &addresses {
        let response = match send_new_cluster(global, address, &request).await {
            Err(failure) if addresses.len() == 1 => return Err(failure),
            response => response,
        };
        request.seeds.extend(
            response
                .as_ref()
                .ok()
                .map(|response| response.peer_address.clone()),
        );
        results.push(NodeResult {
            member: String::new(),
            address: address.clone(),
            response,
        });
    }
    // Repeat the request, because the first nodes did not get the later nodes' addresses. A node responds to
    // the repeated request once it has contacted the other copies.
    let mut warning = None;
    for result in results.iter().filter(|result| result.response.is_ok()) {
        match send_new_cluster(global, &result.address, &request).await {
            Ok(_) if warning.is_none() => warning = warning_of(global, &result.address).await,
            // Ignore a failure of the last node: it already has all seeds, and may have exited in order to
            // restart.
            Err(failure) if Some(&result.address) != addresses.last() => return Err(failure),
            _ => {}
        }
    }
    let mut json = fan_out::nodes_json(&results, |response: &NewClusterResponse| {
        Map::from_iter([
            (
                "cluster_id".to_owned(),
                Value::from(show_cluster_id(&response.cluster_id)),
            ),
            ("created".to_owned(), response.created.into()),
        ])
    });
    if let Some(warning) = warning {
        output.note(&format!("warning: {warning}"));
        json["warning"] = warning.into();
    }
    output.print(&json, |_| {
        let lines = results.iter().filter_map(|result| {
            let response = result.response.as_ref().ok()?;
            let outcome = if response.created {
                "now belongs to"
            } else {
                "already serves as its member in"
            };
            let cluster = show_cluster_id(&response.cluster_id);
            Some(format!(
                "the node at {} {outcome} cluster {cluster}",
                result.address
            ))
        });
        lines.collect::<Vec<_>>().join("\n") + &fan_out::error_lines(&results)
    })?;
    Ok(fan_out::exit_code(&results))
}

async fn send_new_cluster(
    global: &Global,
    address: &str,
    request: &NewClusterRequest,
) -> Result<NewClusterResponse, Failure> {
    let admin = Admin::connect_to(address, global).await?;
    let send = |mut stub: AdminClient<_>, request| async move { stub.new_cluster(request).await };
    admin
        .call(
            "cannot start a new cluster from the node's copied data",
            request.clone(),
            send,
        )
        .await
}

/// Fetches the status warning of the node at `address`, such as that deleted keys may reappear from copied
/// data. Returns `None` if there is no warning or the request fails.
async fn warning_of(global: &Global, address: &str) -> Option<String> {
    let admin = Admin::connect_to(address, global).await.ok()?;
    let send = |mut stub: AdminClient<_>, request| async move { stub.status(request).await };
    let status = admin.call("cannot read the status", StatusRequest {}, send).await;
    Some(status.ok()?.warning).filter(|warning| !warning.is_empty())
}

pub(crate) async fn confirm_move(global: &Global, output: Output) -> Result<(), Failure> {
    let admin = Admin::connect_any(global).await?;
    let send = |mut stub: AdminClient<_>, request| async move { stub.moved(request).await };
    let attempted = "cannot confirm that the member has moved";
    let reply = admin.call(attempted, MovedRequest {}, send).await?;
    let json = json!({ "admin_address": admin.address, "moved": reply.moved });
    output.print(&json, |_| {
        let when = if reply.moved { "now" } else { "already" };
        format!("the node at {} {when} serves as its member", admin.address)
    })
}
