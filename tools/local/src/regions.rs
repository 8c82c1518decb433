//! Runs several rings as the linked regions of one database.
//!
//! Each region is a [`LocalRing`] with its own cluster id, ports and credentials, in a subdirectory that is
//! named after the region.

use std::{path::Path, time::Duration};

use dynamo_proto::{
    admin::{RegionsStatus, region_link::State},
    regions::{combine, state_name},
};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use crate::{
    directory::Directory,
    error::Error,
    layout::RequestedLayout,
    node::ProcessState,
    ring::{LocalRing, RegionSlot},
    settings::Settings,
    tls,
};

/// The names of the regions, in the order in which they are used.
pub const NAMES: [&str; 5] = ["eu", "us", "ap", "sa", "af"];
/// The default number of nodes in each region.
pub const NODES_DEFAULT: u32 = 3;

/// Timeout for all links to reach the state `Linked`.
const LINK_TIMEOUT: Duration = Duration::from_mins(2);
/// Interval between checks of the links.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between progress messages while the links come up.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the number of regions that are stored in `dir`, or `None` if there are none.
pub fn stored_count(dir: &Path) -> Option<usize> {
    let last = NAMES
        .iter()
        .rposition(|name| Directory::has_ring(&dir.join(name)))?;
    // An interrupted first start may have created only the first region.
    Some((last + 1).max(2))
}

/// Starts `count` regions in `settings.dir`, always with TLS, and waits until their nodes are ready. Use
/// [`wait_until_linked`] to wait for the links. Regions beyond the stored ones are added to the database.
///
/// `settings.layout` applies to each region. `settings.port_base` is the first region's.
///
/// # Errors
/// As [`LocalRing::start`]. Also if `count` is not in 2..=5, or the directory holds more regions or a ring
/// without regions.
pub async fn start(settings: Settings, count: usize) -> Result<Vec<LocalRing>, Error> {
    let names = select_names(&settings.dir, count)?;
    let (mut layout, mut port_base) = (settings.layout, settings.port_base);
    if !Directory::has_ring(&settings.dir.join(names[0])) {
        layout.nodes = layout.nodes.or(Some(NODES_DEFAULT));
    }
    let mut rings = Vec::new();
    for name in names {
        let settings = Settings {
            dir: settings.dir.join(name),
            layout,
            port_base,
            tls: true,
            ..settings.clone()
        };
        let ring = LocalRing::prepare(settings, Some(RegionSlot { name, count })).await?;
        // Regions must agree on N and Q, so an added region copies the stored layout.
        layout = RequestedLayout::from(ring.layout());
        port_base = port_base.map(|_| ring.next_port_base());
        rings.push(ring);
    }
    let addresses: Vec<_> = rings
        .iter()
        .filter_map(|ring| ring.region().zip(ring.region_address()))
        .collect();
    for (ring, files) in rings.iter().zip(tls::region_files(&addresses)?) {
        ring.add_security_files(&files)?;
    }
    try_join_all(rings.iter_mut().map(LocalRing::launch_and_connect)).await?;
    Ok(rings)
}

/// Returns the names of `count` regions, after checking that `dir` can hold them.
fn select_names(dir: &Path, count: usize) -> Result<&'static [&'static str], Error> {
    let reason = match stored_count(dir) {
        _ if !(2..=NAMES.len()).contains(&count) => format!("expected 2 to {} regions", NAMES.len()),
        _ if Directory::has_ring(dir) => "the directory holds a ring without regions; pass another \
             directory with --data (make run: DATA=...)"
            .to_owned(),
        Some(stored) if stored > count => format!(
            "the directory holds {stored} regions; pass --regions {stored} (make run: REGIONS={stored}), or \
             another directory with --data (make run: DATA=...)"
        ),
        _ => return Ok(&NAMES[..count]),
    };
    Err(Error::Regions {
        count,
        dir: dir.to_owned(),
        reason,
    })
}

/// Returns a region's replication status, combined from its running nodes. Returns `None` if no node reports
/// one.
pub async fn status(ring: &LocalRing) -> Option<RegionsStatus> {
    combine(node_statuses(ring).await.iter().flatten())
}

/// Returns the replication status of each running node, or `None` for a node that does not report one.
async fn node_statuses(ring: &LocalRing) -> Vec<Option<RegionsStatus>> {
    let mut statuses = Vec::new();
    for node in ring.nodes() {
        if matches!(node.process_state(), ProcessState::Running { .. }) {
            let status = ring.brief_status(node).await;
            statuses.push(status.ok().and_then(|status| status.regions));
        }
    }
    statuses
}

/// Waits until every running node serves reads and reports the state `Linked` for every other region.
///
/// # Errors
/// If a node exits, or a link is in another state after two minutes. The other nodes keep running.
pub async fn wait_until_linked(rings: &mut [LocalRing]) -> Result<(), Error> {
    let start = Instant::now();
    let mut next_progress = start + PROGRESS_INTERVAL;
    loop {
        if let Some(error) = rings.iter_mut().flat_map(LocalRing::exited).next() {
            return Err(error);
        }
        let Some((ring, reason)) = find_unlinked(rings).await else {
            return Ok(());
        };
        if start.elapsed() >= LINK_TIMEOUT {
            return Err(Error::NotLinked {
                region: ring.region().unwrap_or_default(),
                waited_s: start.elapsed().as_secs(),
                reason,
            });
        }
        if Instant::now() >= next_progress {
            next_progress += PROGRESS_INTERVAL;
            ring.report_progress(&format!("waiting for the links: {reason}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the first region that is not linked to all others, with the reason.
async fn find_unlinked(rings: &[LocalRing]) -> Option<(&LocalRing, String)> {
    for ring in rings {
        if let Some(reason) = unlinked_reason(&node_statuses(ring).await, rings.len() - 1) {
            return Some((ring, reason));
        }
    }
    None
}

/// Returns why a region with these node statuses is not yet linked to `link_count` other regions.
fn unlinked_reason(statuses: &[Option<RegionsStatus>], link_count: usize) -> Option<String> {
    let Some(region) = combine(statuses.iter().flatten()) else {
        return Some("no node reports its links".to_owned());
    };
    if let Some(link) = region.links.iter().find(|link| link.state() != State::Linked) {
        let state = state_name(link.state());
        return Some(format!(
            "the link to {} is {state}: {}",
            link.region, link.message
        ));
    }
    let has_all_links = |status: &Option<RegionsStatus>| {
        status
            .as_ref()
            .is_some_and(|status| status.links.len() >= link_count)
    };
    if !statuses.iter().all(has_all_links) {
        return Some("a node does not report all its links yet".to_owned());
    }
    region
        .rejects_reads
        .then(|| "the region rejects reads until it has copied the database".to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dynamo_proto::admin::RegionLink;

    use super::*;

    #[test]
    fn directory_can_gain_regions_but_not_lose_them() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let error = |count| select_names(dir, count).unwrap_err().to_string();
        assert_eq!(stored_count(dir), None);
        assert!(error(1).contains("expected 2 to 5") && error(6).contains("expected 2 to 5"));
        for name in ["eu", "us", "ap"] {
            fs::create_dir(dir.join(name)).unwrap();
            fs::write(dir.join(name).join("ring.json"), "").unwrap();
        }
        assert_eq!(stored_count(dir), Some(3));
        assert_eq!(select_names(dir, 4).unwrap(), ["eu", "us", "ap", "sa"]);
        assert!(error(2).contains("holds 3 regions; pass --regions 3"));
        fs::write(dir.join("ring.json"), "").unwrap();
        assert!(error(3).contains("holds a ring without regions"));
    }

    #[test]
    fn region_is_linked_only_when_every_node_reports_every_link_and_serves_reads() {
        let node = |state: State, rejects_reads| {
            let link = RegionLink {
                region: "us".to_owned(),
                state: state.into(),
                message: "3 partitions left".to_owned(),
                ..RegionLink::default()
            };
            Some(RegionsStatus {
                links: vec![link],
                rejects_reads,
                ..RegionsStatus::default()
            })
        };
        let reason = |second| unlinked_reason(&[node(State::Linked, false), second], 1);
        assert_eq!(reason(node(State::Linked, false)), None);
        assert_eq!(
            reason(node(State::CatchingUp, false)).unwrap(),
            "the link to us is CatchingUp: 3 partitions left"
        );
        assert!(
            reason(node(State::Linked, true))
                .unwrap()
                .contains("rejects reads")
        );
        assert!(reason(None).is_some() && reason(Some(RegionsStatus::default())).is_some());
        assert!(unlinked_reason(&[], 1).is_some());
    }
}
