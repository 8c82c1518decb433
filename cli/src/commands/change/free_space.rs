//! Finds members that block a ring change because their disks are full. Only the member itself reports this,
//! so each one is queried directly.

use std::collections::BTreeMap;

use dynamo_proto::{
    admin::{StatusRequest, admin_client::AdminClient},
    brief,
};
use futures::future::join_all;

use crate::{cli::Global, commands::fan_out, connect::Admin, failure::Failure};

/// Maximum number of members that `change status` checks for a full disk.
const QUERIES_MAX: usize = 16;

/// Returns those of `members` that reject writes, each with its reason. Unreachable members are omitted.
pub(super) async fn members_out_of_space(
    global: &Global,
    admin: &Admin,
    members: &[String],
) -> BTreeMap<String, String> {
    if members.is_empty() {
        return BTreeMap::new();
    }
    let peers = fan_out::peers(admin)
        .await
        .map(|response| response.peers)
        .unwrap_or_default();
    let queries = peers.into_iter().filter(|peer| members.contains(&peer.member_id));
    let queries = queries.take(QUERIES_MAX).map(|peer| async move {
        let reason = write_rejection_reason(global, &peer.admin_address)
            .await
            .unwrap_or_default();
        (peer.member_id, reason)
    });
    let responses = join_all(queries).await.into_iter();
    responses.filter(|(_, reason)| !reason.is_empty()).collect()
}

async fn write_rejection_reason(global: &Global, address: &str) -> Result<String, Failure> {
    let admin = fan_out::connect_to_member(global, address).await?;
    let send = |mut stub: AdminClient<_>, request| async move { stub.status(brief::mark(request)).await };
    let status = admin
        .call("cannot query the member", StatusRequest {}, send)
        .await?;
    Ok(status.data.unwrap_or_default().refuses_writes)
}
