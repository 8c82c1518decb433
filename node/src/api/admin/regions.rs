//! Declares another region permanently lost.

use std::sync::Arc;

use dynamo_core::regions::RegionName;
use dynamo_proto::admin::UnlinkRegionResponse;

use crate::{
    failure::{Failure, Reason},
    gossip::policies,
    replica::LocalReplica,
};

/// Permanently excludes the cluster that holds the name `region`. The other regions adopt the decision.
///
/// # Errors
/// INVALID_ARGUMENT unless `region` names another region of the database. FAILED_PRECONDITION if its link is
/// up, or if another listed region has not been linked yet.
pub(crate) async fn unlink(
    replica: &Arc<LocalReplica>,
    region: &str,
) -> Result<UnlinkRegionResponse, Failure> {
    replica.confirmed_rings()?;
    let (membership, regions) = (&replica.cluster.membership, &replica.cluster.regions);
    let name = RegionName::new(region).map_err(|error| Failure::invalid(error.to_string()))?;
    let unknown = || {
        Failure::invalid(format!(
            "this cluster has never been linked to a region named {name}"
        ))
    };
    let roster = membership.roster.get().ok_or_else(unknown)?;
    let holder = roster
        .registrations
        .get(&name)
        .filter(|holder| holder.cluster != roster.cluster);
    let was_unlinked = holder.ok_or_else(unknown)?.is_unlinked;
    if was_unlinked {
        return Ok(UnlinkRegionResponse { was_unlinked });
    }
    let reject = |message: String| Err(Failure::new(Reason::StalePlan, message));
    if regions
        .link(&name)
        .is_some_and(|link| link.profile_if_up().is_some())
    {
        return reject(format!(
            "region {name} is running and linked; to retire it, run `dynamoctl region wait`, then remove it from \
             the region list"
        ));
    }
    let settings = regions.settings();
    if let Some(newcomer) = settings
        .as_ref()
        .and_then(|settings| roster.first_unregistered(&settings.names))
    {
        return reject(format!(
            "region {newcomer} is listed but has not been linked yet, and could not be linked afterwards if it \
             joined through {name}; link it first, or remove it from the region list"
        ));
    }
    membership
        .update_roster(&replica.records.writer, |roster| roster.unlink(&name))
        .await?;
    tracing::warn!(region = %name, "permanently unlinked a region on an administrator's request");
    policies::announce(replica).await;
    Ok(UnlinkRegionResponse { was_unlinked })
}
