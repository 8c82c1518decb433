//! Selects a member that reaches most of its peers. The view of an isolated member is outdated, and a change that
//! it accepts does not reach the members that serve the clients.

use super::{fan_out, status::request_status};
use crate::{
    cli::Global,
    connect::{self, Admin},
    failure::Failure,
};

/// The number of members that are tried in addition to the given addresses.
const DISCOVERED_MAX: usize = 4;

/// The members that [`query`] may use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Candidates {
    /// Only those at the given admin addresses.
    Given,
    /// Also the members that an isolated member cannot reach, if the caller may list them.
    AnyMember,
}

/// Returns the first response that is not from an isolated member, with the connection to that member. If there is
/// none, returns the response of the first reachable node.
pub(super) async fn query<T, F>(
    global: &Global,
    candidates: Candidates,
    request: impl Fn(Admin) -> F,
    is_isolated: impl Fn(&T) -> bool,
) -> Result<(Admin, T), Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let mut addresses = connect::admin_addresses(global).await?;
    let first = Admin::connect_first(&mut addresses, global).await?;
    let response = request(first.clone()).await?;
    if !is_isolated(&response) {
        return Ok((first, response));
    }
    let mut cluster_id = None;
    if candidates == Candidates::AnyMember
        && let Ok(status) = request_status(first.clone(), true).await
        && let Ok(listed) = fan_out::peers(&first).await
    {
        cluster_id = Some(status.cluster_id);
        let unreachable = listed
            .peers
            .into_iter()
            .filter(|peer| peer.member && !peer.reachable);
        let discovered = unreachable.map(|peer| peer.admin_address);
        let discovered = discovered.filter(|address| !address.is_empty() && !addresses.contains(address));
        let discovered: Vec<_> = discovered.take(DISCOVERED_MAX).collect();
        addresses.extend(discovered);
    }
    while let Ok(other) = Admin::connect_first(&mut addresses, global).await {
        // An advertised address can lead to a node of another cluster.
        if let Some(expected) = &cluster_id
            && !(request_status(other.clone(), true).await).is_ok_and(|status| status.cluster_id == *expected)
        {
            continue;
        }
        if let Ok(response) = request(other.clone()).await
            && !is_isolated(&response)
        {
            return Ok((other, response));
        }
    }
    Ok((first, response))
}
