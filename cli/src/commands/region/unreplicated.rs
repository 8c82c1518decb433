//! The region check of imports and bucket restores. They write a CRDT as the difference from its local value,
//! so another region's unreplicated drop, import or restore would falsify the result when it arrives.

use std::time::Duration;

use dynamo_proto::admin::{RegionLink, RegionsStatus, region_link::State};
use tokio::time::{Instant, sleep};

use super::wait::{POLL_INTERVAL, fetch_status, has_passed, regions_of};
use crate::{cli::Global, failure::Failure};

/// Waits for the earlier writes of all linked regions. The wait is bounded, because a link with a lag of ten
/// seconds is unhealthy.
///
/// Fails if a region's writes may be missing here and can still arrive. Succeeds if the first status is
/// unavailable, because an import does not require access to the admin port.
pub(in crate::commands) async fn check(global: &Global) -> Result<(), Failure> {
    let (started, mut admin, mut result) = (Instant::now(), None, Ok(()));
    loop {
        let elapsed = started.elapsed();
        let Ok(status) = Box::pin(fetch_status(global, &mut admin)).await else {
            return result;
        };
        let status = regions_of(status)?;
        let pending = status.links.iter().find(|link| is_pending(link, elapsed));
        result = pending.map_or(Ok(()), |link| Err(to_failure(&link.region)));
        if let Some(region) = find_unhealthy(status) {
            return Err(to_failure(&region));
        }
        if result.is_ok() {
            return result;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns true if a healthy link has yet to deliver writes from `elapsed` ago.
fn is_pending(link: &RegionLink, elapsed: Duration) -> bool {
    matches!(link.state(), State::Linked | State::ClockSkew) && !has_passed(link, elapsed)
}

fn find_unhealthy(status: RegionsStatus) -> Option<String> {
    let may_lack_writes = |link: &RegionLink| {
        !matches!(
            link.state(),
            State::Linked | State::ClockSkew | State::Unlinked | State::HasData
        )
    };
    let listed = status
        .links
        .into_iter()
        .filter(may_lack_writes)
        .map(|link| link.region);
    listed
        .chain(status.removed.into_iter().map(|removed| removed.region))
        .next()
}

fn to_failure(region: &str) -> Failure {
    let cause = format!(
        "writes of region {region:?} may be missing here; if it has deleted, imported or restored the same \
         keys, their values would be wrong once those writes arrive"
    );
    Failure::new("cannot write counters or other data types", cause).hint(
        "retry once `dynamoctl status` shows the region as Linked; or pass --skip-region-check if the region \
         is permanently lost or has not changed these keys, as in a new bucket",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linked_region_is_awaited_until_its_watermark_passes_the_start() {
        for (state, replicated_until_ms, lag_ms, expected) in [
            (State::Linked, Some(1), 9000, true),
            (State::ClockSkew, Some(1), 9000, true),
            (State::Linked, Some(1), 1000, false),
            (State::Unlinked, Some(1), 9000, false),
        ] {
            let link = RegionLink {
                state: state.into(),
                replicated_until_ms,
                lag_ms,
                ..RegionLink::default()
            };
            assert_eq!(is_pending(&link, Duration::from_secs(2)), expected, "{link:?}");
        }
    }
}
