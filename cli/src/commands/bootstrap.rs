//! The `bootstrap` and `join` commands, which set up a cluster manually where there is no operator.

use bytes::Bytes;
use dynamo_proto::admin::{BootstrapRequest, JoinRequest, Member, admin_client::AdminClient};
use serde_json::json;

use crate::{
    cli::{Bootstrap, Global, Join},
    commands::status::{request_status, upgrade_note},
    connect::Admin,
    failure::Failure,
    output::Output,
    values::{ClusterIdArg, show_cluster_id},
};

pub(crate) async fn bootstrap(global: &Global, options: &Bootstrap, output: Output) -> Result<(), Failure> {
    if !options.member.iter().any(|member| member.id == options.member_id) {
        return Err(Failure::new(
            "cannot bootstrap",
            format!(
                "--member-id names {:?}, which is not among the members given with --member",
                options.member_id
            ),
        )
        .hint("repeat --member for every member, including the node at --admin"));
    }
    let ClusterIdArg(cluster_id) = options.cluster_id.unwrap_or_else(|| ClusterIdArg(rand::random()));
    let members = options.member.iter().map(|member| Member {
        member_id: member.id.clone(),
        zone: member.zone.clone(),
        weight: member.weight,
        peer_address: member.peer.clone(),
    });
    let request = BootstrapRequest {
        cluster_id: Bytes::copy_from_slice(&cluster_id),
        member_id: options.member_id.clone(),
        members: members.collect(),
        partitions: options.partitions,
        factor: options.factor,
        upgrade_finished: options.upgrade_finished,
        upgrade_finished_if_current: !options.upgrade_unfinished,
    };
    let admin = Admin::connect_any(global).await?;
    let send = |mut stub: AdminClient<_>, request| async move { stub.bootstrap(request).await };
    let reply = admin.call("cannot bootstrap the cluster", request, send).await?;
    // The cluster exists now, so a failure to read its status must not fail the command.
    let status = request_status(admin, true).await.ok();
    let is_unfinished = status.as_ref().is_some_and(|status| status.upgrade_unfinished);
    let id = show_cluster_id(&cluster_id);
    let json = json!({
        "cluster_id": id, "ring_epoch": reply.ring_epoch, "ring_hash": format!("{:016x}", reply.ring_hash),
        "created": reply.created, "upgrade_unfinished": is_unfinished,
    });
    output.print(&json, |_| {
        let outcome = if reply.created {
            "created"
        } else {
            "was there already"
        };
        let note = upgrade_note(&status).map_or_else(String::new, |note| note + "\n");
        format!(
            "cluster {id}: the ring of epoch {} {outcome}\n{note}next: for each other node, at its admin \
             port, run: dynamoctl --admin HOST:7702 join --cluster-id {id} --member-id ID --zone ZONE \
             --seed HOST:7701",
            reply.ring_epoch,
        )
    })
}

pub(crate) async fn join(global: &Global, options: &Join, output: Output) -> Result<(), Failure> {
    let ClusterIdArg(cluster_id) = options.cluster_id;
    let request = JoinRequest {
        cluster_id: Bytes::copy_from_slice(&cluster_id),
        member_id: options.member_id.clone(),
        zone: options.zone.clone(),
        weight: options.weight,
        seeds: options.seed.clone(),
    };
    let admin = Admin::connect_any(global).await?;
    let send = |mut stub: AdminClient<_>, request| async move { stub.join(request).await };
    let attempted = format!("cannot join as {:?}", options.member_id);
    let reply = admin.call(attempted, request, send).await?;
    let json = json!({
        "cluster_id": show_cluster_id(&cluster_id), "member_id": options.member_id, "joined": reply.joined,
    });
    output.print(&json, |_| {
        let outcome = if reply.joined { "is now" } else { "was already" };
        format!(
            "the node at {} {outcome} member {}",
            admin.address, options.member_id
        )
    })
}
