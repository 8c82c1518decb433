//! Reports this node's bulk loads to peers, and applies the concurrency limits that they return.
//! `docs/adr/0037-fair-sharing.md` has the design.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use dynamo_core::types::MemberId;
use dynamo_proto::peer::ReportLoadRequest;
use futures::future::join_all;
use tokio::time::{Instant, sleep_until};

use crate::{
    cluster::Cluster,
    coordinator::{BulkLoads, Coordinator},
};

/// The interval between reports to the peers that have a light workload.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Less than the lifetime of a peer's limit, so that one frozen peer does not let the others' limits expire.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval between reports to further peers, which may have a light workload.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The number of peers per search, and the most peers that receive every report. This bounds a node's messages
/// in a cluster of any size.
const FANOUT: usize = 4;

pub(super) async fn run(coordinator: Arc<Coordinator>) {
    let (share, cluster) = (&coordinator.fair_share, &*coordinator.cluster);
    let mut recipients = BTreeSet::new();
    let (mut search_offset, mut next_search) = (0, Instant::now());
    loop {
        share.wait_for_bulk_load().await;
        while let Some(loads) = share.take_report() {
            let now = Instant::now();
            if now >= next_search {
                let members = cluster.other_members();
                search_offset = (search_offset + FANOUT) % members.len().max(1);
                recipients.extend(members.iter().cycle().skip(search_offset).take(FANOUT).cloned());
                next_search = now + SEARCH_INTERVAL;
            }
            let reports = recipients
                .into_iter()
                .map(|member| report(cluster, member, &loads));
            let results = join_all(reports).await;
            let all_responded = results.iter().all(Result::is_ok);
            let mut limits: Vec<_> = results.into_iter().flatten().flatten().collect();
            limits.sort_by(|(_, left), (_, right)| left.total_cmp(right));
            // One lost response must not release the bulk load.
            if all_responded || !limits.is_empty() {
                share.on_peer_limit(limits.first().map(|(_, lowest)| *lowest));
            }
            recipients = limits
                .into_iter()
                .take(FANOUT)
                .map(|(member, _)| member)
                .collect();
            sleep_until(now + REPORT_INTERVAL).await;
        }
        // Otherwise each request of a bulk load that needs no report would wake this task.
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Returns the member and its limit, or `None` if it sets no limit or is known to be down.
async fn report(
    cluster: &Cluster,
    member: MemberId,
    loads: &BulkLoads,
) -> Result<Option<(MemberId, f64)>, String> {
    let destination = cluster.membership.destination(&member);
    let Some(to) = destination.filter(|_| cluster.peers.is_reachable(&member)) else {
        return Ok(None);
    };
    let request = ReportLoadRequest {
        header: Some(to.header()),
        buckets: loads.buckets.clone(),
        running: loads.running as u64,
    };
    let limit = cluster.peers.report_load(&to, request, REPORT_TIMEOUT).await?;
    Ok(limit.map(|limit| (member, limit)))
}
