//! Selects the member at which a command reads and changes bucket policies.
//!
//! Policies spread by gossip. An isolated member therefore has outdated ones, and a change that it accepts does not
//! reach the members that serve the clients.

use dynamo_proto::admin::{ListBucketsRequest, ListBucketsResponse, admin_client::AdminClient};

use crate::{
    cli::Global,
    connect::{self, Admin},
    failure::Failure,
};

const ATTEMPTED: &str = "cannot list the buckets";

/// Lists the policies of one node.
pub(super) async fn list_at(admin: &Admin) -> Result<ListBucketsResponse, Failure> {
    let send = |mut stub: AdminClient<_>, request| async move { stub.list_buckets(request).await };
    admin.call(ATTEMPTED, ListBucketsRequest {}, send).await
}

/// Lists the policies at one of the admin addresses, and returns the connection to it. Uses an isolated member only
/// if no other member responds.
pub(super) async fn list(global: &Global) -> Result<(Admin, ListBucketsResponse), Failure> {
    let mut addresses = connect::admin_addresses(global).await?;
    let admin = Admin::connect_first(&mut addresses, global).await?;
    let listing = list_at(&admin).await?;
    while listing.is_isolated
        && let Ok(other) = Admin::connect_first(&mut addresses, global).await
    {
        if let Ok(current) = list_at(&other).await
            && !current.is_isolated
        {
            return Ok((other, current));
        }
    }
    Ok((admin, listing))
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

/// Returns the reason why the listing of an isolated member is unreliable.
pub(super) fn describe_isolation(admin: &Admin) -> String {
    format!(
        "the member at {} cannot reach most of its peers, so its bucket policies may be outdated",
        admin.address
    )
}
