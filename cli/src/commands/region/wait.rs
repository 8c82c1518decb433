//! The `region wait` command, which waits until the replication watermarks have passed the start of the
//! command.

use std::{collections::BTreeSet, time::Duration};

use dynamo_proto::{
    admin::{RegionLink, RegionsStatus, StatusRequest, StatusResponse, admin_client::AdminClient},
    regions::state_name,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    cli::{Global, region::RegionWait},
    connect::Admin,
    failure::Failure,
    output::{Output, one_line},
};

const ATTEMPTED: &str = "cannot confirm that this region is current";
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time after which the command first reports what it is waiting for.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

pub(super) async fn wait(global: &Global, options: &RegionWait, output: Output) -> Result<(), Failure> {
    let started = Instant::now();
    let mut status = regions_of(fetch_status(global, &mut None).await?)?;
    let regions = select_regions(&status, &options.from)?;
    let (mut pending, mut admin) = (regions.clone(), None);
    let (mut elapsed, mut last_cause) = (Duration::ZERO, String::new());
    let mut failure = None;
    loop {
        for link in &status.links {
            if !status.rejects_reads && is_complete(link, elapsed) {
                pending.remove(&link.region);
            }
        }
        let Some(name) = pending.first() else { break };
        let cause = failure.take().unwrap_or_else(|| describe(name, &status, elapsed));
        if started.elapsed() >= options.wait {
            return Err(
                Failure::new(ATTEMPTED, format!("timed out after {:?}: {cause}", options.wait))
                    .hint("if that region is lost, follow the unplanned failover: wait only for the surviving regions, if any, with --from"),
            );
        }
        if started.elapsed() >= QUIET_PERIOD && cause != last_cause {
            output.note(&format!("waiting: {cause}"));
            last_cause = cause;
        }
        sleep(POLL_INTERVAL).await;
        let requested_after = started.elapsed();
        match fetch_status(global, &mut admin).await.and_then(regions_of) {
            Ok(current) => (status, elapsed) = (current, requested_after),
            Err(error) => failure = Some(error.line()),
        }
    }
    let waited_ms = started.elapsed().as_millis() as u64;
    output.print(
        &json!({"region": status.region, "from": regions, "waited_ms": waited_ms}),
        |_| {
            let names: Vec<&str> = regions.iter().map(String::as_str).collect();
            one_line(&format!(
                "region {} has every write that {} acknowledged before this command started",
                status.region,
                names.join(", ")
            ))
        },
    )
}

/// Requests the status from `admin`, or from any node if that is `None`. Clears `admin` after a failure.
pub(super) async fn fetch_status(
    global: &Global,
    admin: &mut Option<Admin>,
) -> Result<StatusResponse, Failure> {
    let connected = match admin.take() {
        Some(connected) => connected,
        None => Admin::connect_any(global).await?,
    };
    let send = |mut stub: AdminClient<_>, request| async move { stub.status(request).await };
    let status = connected.call(ATTEMPTED, StatusRequest {}, send).await?;
    *admin = Some(connected);
    Ok(status)
}

/// Returns the node's links to other regions. Fails if its release has no watermark that covers all members.
pub(super) fn regions_of(status: StatusResponse) -> Result<RegionsStatus, Failure> {
    let regions = status.regions.unwrap_or_default();
    if status.formats_written == 0 && !regions.links.is_empty() {
        return Err(Failure::older_release(ATTEMPTED));
    }
    Ok(regions)
}

/// Returns the regions in `requested`, or all other regions if that is empty.
fn select_regions(status: &RegionsStatus, requested: &[String]) -> Result<BTreeSet<String>, Failure> {
    let listed: BTreeSet<String> = status.links.iter().map(|link| link.region.clone()).collect();
    if let Some(unknown) = requested.iter().find(|name| !listed.contains(*name)) {
        let cause = format!("{unknown:?} is not one of the other regions in this cluster's list");
        return Err(Failure::new(ATTEMPTED, cause)
            .hint("run the command against the region that receives the writes"));
    }
    if listed.is_empty() {
        return Err(Failure::new(ATTEMPTED, "this cluster lists no other region"));
    }
    Ok(if requested.is_empty() {
        listed
    } else {
        requested.iter().cloned().collect()
    })
}

/// Returns true if the watermark of `link`, which was requested `elapsed` after the start of the command, is
/// later than that start. Compares durations, so that wrong wall clocks do not matter. The margin covers
/// clock drift.
pub(super) fn has_passed(link: &RegionLink, elapsed: Duration) -> bool {
    link.replicated_until_ms.is_some() && Duration::from_millis(link.lag_ms + link.lag_ms / 16 + 2) < elapsed
}

/// Returns true if the watermark [has passed](has_passed), and covers all members of the other region.
fn is_complete(link: &RegionLink, elapsed: Duration) -> bool {
    has_passed(link, elapsed) && link.uncovered_members.as_deref() == Some("")
}

fn describe(name: &str, status: &RegionsStatus, elapsed: Duration) -> String {
    let link = status.links.iter().find(|link| link.region == name);
    let summary = match link {
        None => format!("region {name} is no longer listed"),
        Some(link) if !status.rejects_reads && has_passed(link, elapsed) => {
            return one_line(&format!(
                "region {name}: all writes with their bucket's W have arrived, but writes with a lower W and policy \
                 changes may be only on its unavailable members {}; start or replace them, or remove them \
                 with `dynamoctl change commit --dead`",
                link.uncovered_members()
            ));
        }
        Some(link) if !link.message.is_empty() => {
            format!("{name} is {}: {}", state_name(link.state()), link.message)
        }
        Some(_) => format!("writes of region {name} are still being replicated"),
    };
    // The message of a lagging link already includes the obstacle.
    match link.filter(|link| !summary.contains(link.obstacle.as_str())) {
        Some(link) => one_line(&format!("{summary}; {}", link.obstacle)),
        None => one_line(&summary),
    }
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin::region_link::State;

    use super::*;

    #[test]
    fn cause_names_the_obstacle_once_in_every_state() {
        for (state, message, obstacle, expected) in [
            (
                State::Linked,
                "",
                "n1 is down",
                "writes of region eu are still being replicated; n1 is down",
            ),
            (
                State::ClockSkew,
                "skewed",
                "n1 is down",
                "eu is ClockSkew: skewed; n1 is down",
            ),
            (
                State::Lagging,
                "behind; n1 is down",
                "n1 is down",
                "eu is Lagging: behind; n1 is down",
            ),
            (State::Lagging, "behind", "", "eu is Lagging: behind"),
        ] {
            let status = RegionsStatus {
                links: vec![RegionLink {
                    region: "eu".to_owned(),
                    state: state.into(),
                    message: message.to_owned(),
                    obstacle: obstacle.to_owned(),
                    replicated_until_ms: Some(1),
                    ..RegionLink::default()
                }],
                ..RegionsStatus::default()
            };
            assert_eq!(describe("eu", &status, Duration::ZERO), expected);
        }
    }

    #[test]
    fn links_of_a_release_before_generation_5_are_not_trusted() {
        for (formats_written, links, is_trusted) in [(0, 1, false), (0, 0, true), (4, 1, true), (5, 1, true)]
        {
            let status = StatusResponse {
                formats_written,
                regions: Some(RegionsStatus {
                    links: vec![RegionLink::default(); links],
                    ..RegionsStatus::default()
                }),
                ..StatusResponse::default()
            };
            assert_eq!(
                regions_of(status).is_ok(),
                is_trusted,
                "{formats_written}, {links}"
            );
        }
    }

    #[test]
    fn only_a_proven_watermark_after_the_start_ends_the_wait() {
        let link = |replicated_until_ms, lag_ms| RegionLink {
            replicated_until_ms,
            lag_ms,
            ..RegionLink::default()
        };
        let elapsed = Duration::from_secs(2);
        for (members, expected) in [(None, false), (Some(""), true), (Some("n1"), false)] {
            let passed = RegionLink {
                uncovered_members: members.map(str::to_owned),
                ..link(Some(1), 1500)
            };
            assert_eq!(is_complete(&passed, elapsed), expected);
        }
        assert!(!has_passed(&link(Some(u64::MAX), 2000), elapsed));
        assert!(!has_passed(&link(None, 0), elapsed));
    }
}
