//! Lists the bucket policies, and selects the member at which a command changes them.

use dynamo_proto::admin::{ListBucketsRequest, ListBucketsResponse, admin_client::AdminClient};

use super::{
    fan_out,
    majority::{self, Candidates},
};
use crate::{cli::Global, connect::Admin, failure::Failure};

const ATTEMPTED: &str = "cannot list the buckets";

/// Lists the policies of one node.
pub(super) async fn list_at(admin: &Admin) -> Result<ListBucketsResponse, Failure> {
    let send = |mut stub: AdminClient<_>, request| async move { stub.list_buckets(request).await };
    admin.call(ATTEMPTED, ListBucketsRequest {}, send).await
}

/// Lists the policies at any member, and returns the connection to it. Uses an isolated member only if no other
/// member responds.
pub(super) async fn list(global: &Global) -> Result<(Admin, ListBucketsResponse), Failure> {
    let request = |admin: Admin| async move { list_at(&admin).await };
    Box::pin(majority::query(
        global,
        Candidates::AnyMember,
        request,
        |listing| listing.is_isolated,
    ))
    .await
}

/// Like [`list`], but fails instead of using an isolated member.
pub(super) async fn list_current(global: &Global) -> Result<(Admin, ListBucketsResponse), Failure> {
    let (admin, listing) = list(global).await?;
    if listing.is_isolated {
        return Err(Failure::new(ATTEMPTED, describe_isolation(&admin))
            .hint("pass the address of another member with --admin, or repair the network"));
    }
    Ok((admin, listing))
}

/// Fails if a policy that was set through `admin` has missed most of that member's peers. A member needs some seconds
/// to detect that it is isolated, so [`list_current`] can still select it.
pub(super) async fn require_propagation(admin: &Admin, unreached: &[String]) -> Result<(), Failure> {
    if unreached.is_empty() {
        return Ok(());
    }
    let peers = match fan_out::peers(admin).await {
        // A tenant may not list the members.
        Err(failure) if failure.is_denied() => return Ok(()),
        listed => listed?.peers,
    };
    if 2 * unreached.len() < peers.iter().filter(|peer| peer.member).count() {
        return Ok(());
    }
    let cause = format!(
        "the member at {} cannot reach most of its peers: {}",
        admin.address,
        unreached.join(", ")
    );
    Err(Failure::new("cannot distribute the bucket's policy", cause)
        .hint("run the command again, which then prefers a connected member"))
}

/// Returns the reason why the listing of an isolated member is unreliable.
pub(super) fn describe_isolation(admin: &Admin) -> String {
    format!(
        "the member at {} cannot reach most of its peers, so its bucket policies may be outdated",
        admin.address
    )
}
