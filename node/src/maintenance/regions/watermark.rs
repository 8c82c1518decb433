//! Advances the replication watermark of one other region. The first reachable member runs the [`WatermarkTracker`], and
//! sends each member the watermark as a reading of that member's own monotonic clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    availability::PartitionSet,
    regions::{SourceReport, WatermarkTracker},
    types::MemberId,
};
use dynamo_proto::peer::{MemberTime, RegionWatermarkRequest, RegionWatermarkResponse, SourceReportRequest};
use futures::future::join_all;

use super::{Request, Response, call, notify, poll_interval, roster::is_first_reachable};
use crate::{
    cluster::regions::{LocalRepair, RemoteRegion},
    failure::Failure,
    messages::regions::{repair_to_proto, source_report_from_proto},
    replica::LocalReplica,
};

/// The shortest pause between two checkpoints.
const INTERVAL_MIN: Duration = Duration::from_millis(250);

/// A reading of each member's clock.
type MemberTimes = Arc<BTreeMap<MemberId, MemberTime>>;

pub(super) async fn run(replica: Arc<LocalReplica>, link: Arc<RemoteRegion>) {
    let mut task = WatermarkTask {
        replica: &replica,
        link: &link,
        tracker: WatermarkTracker::default(),
        obstacle: String::new(),
    };
    loop {
        notify::check_stall(&replica, &link);
        if is_first_reachable(&replica) && link.profile_if_up().is_some() {
            task.take_checkpoint().await;
        }
        tokio::time::sleep(poll_interval(&replica).max(INTERVAL_MIN)).await;
    }
}

struct WatermarkTask<'a> {
    replica: &'a LocalReplica,
    link: &'a RemoteRegion,
    tracker: WatermarkTracker<MemberTimes>,
    /// The reason why the watermark cannot advance. Empty if there is none.
    obstacle: String,
}

impl WatermarkTask<'_> {
    async fn take_checkpoint(&mut self) {
        let times = self.exchange_with_members().await;
        let report = self.request_report().await;
        let Some(rings) = self.replica.cluster.rings.active() else {
            return;
        };
        self.obstacle = match report {
            Ok(report) => {
                let (partitions, has_hints) =
                    (rings.placement().ring().partitions(), report.has_pending_hints);
                self.tracker
                    .on_report(times, report, partitions, clock::random_u64());
                match self.tracker.repair() {
                    None if has_hints => "anti-entropy waits until the other region has delivered its hints",
                    Some(_) if rings.layouts().in_transition() => {
                        "anti-entropy waits for this region's rebalance"
                    }
                    _ => "",
                }
                .to_owned()
            }
            Err(obstacle) => format!("region {} cannot report its progress: {obstacle}", self.link.name),
        };
        self.exchange_with_members().await;
    }

    /// The error describes why the other region has no valid report.
    async fn request_report(&self) -> Result<SourceReport, String> {
        if self
            .link
            .profile_if_up()
            .is_some_and(|remote| remote.protocol == 0)
        {
            return Err("it runs an older release; upgrade it".to_owned());
        }
        let reply = call(
            self.replica,
            self.link,
            "",
            Request::SourceReport(SourceReportRequest {}),
        )
        .await;
        // A handshake reports a lost link.
        let reply = reply.inspect_err(|_| self.link.handshake_due.notify_one());
        let reply = reply.map_err(|problem| problem.message)?;
        match reply.step {
            Some(Response::SourceReport(report)) if report.obstacle.is_empty() => {
                Ok(source_report_from_proto(&reply.remote, report))
            }
            Some(Response::SourceReport(report)) => Err(report.obstacle),
            _ => Err("it sent an invalid response".to_owned()),
        }
    }

    /// Publishes the tracker's state to the reachable members, and records their progress. Returns their
    /// times.
    async fn exchange_with_members(&mut self) -> MemberTimes {
        let (replica, cluster) = (self.replica, &self.replica.cluster);
        let Some(rings) = cluster.rings.active() else {
            return MemberTimes::default();
        };
        let others = cluster.other_members().into_iter();
        let members = others.filter(|member| cluster.peers.is_reachable(member));
        let calls = members.chain([rings.me().clone()]).map(|member| {
            let request = RegionWatermarkRequest {
                header: None,
                region: self.link.name.to_string(),
                watermark: self
                    .tracker
                    .watermark()
                    .and_then(|times| times.get(&member).copied()),
                repair: self.tracker.repair().map(repair_to_proto),
                obstacle: self.obstacle.clone(),
            };
            let is_local = member == *rings.me();
            async move {
                let response = if is_local {
                    respond(replica, request).ok()?
                } else {
                    let to = cluster.membership.destination(&member)?;
                    cluster.peers.region_watermark(&to, request).await?
                };
                Some((member, response))
            }
        });
        let (responses, mut times) = (join_all(calls).await, BTreeMap::new());
        let repair_id = self.tracker.repair().map(|pass| pass.id);
        for (member, response) in responses.into_iter().flatten() {
            if let Some(id) = repair_id {
                self.tracker
                    .on_repaired(id, &PartitionSet::from_bytes(&response.repaired));
            }
            times.extend(response.now.map(|now| (member, now)));
        }
        cluster
            .regions
            .has_copied
            .fetch_or(self.tracker.has_copied(), Relaxed);
        Arc::new(times)
    }
}

/// Adopts the first reachable member's watermark and repair.
///
/// # Errors
/// UNAVAILABLE if this node does not list the region.
pub(crate) fn respond(
    replica: &LocalReplica,
    request: RegionWatermarkRequest,
) -> Result<RegionWatermarkResponse, Failure> {
    let regions = &replica.cluster.regions;
    let link = regions.find_link(&request.region)?;
    let mut progress = link.progress.lock();
    let watermark = request.watermark.filter(|time| time.clock_id == link.id);
    progress.watermark_ms = progress.watermark_ms.max(watermark.map(|time| time.ms));
    progress.obstacle = request.obstacle;
    if progress.repair.as_ref().map(|repair| repair.id) != request.repair.as_ref().map(|pass| pass.id) {
        progress.repair = request.repair.map(|pass| LocalRepair {
            id: pass.id,
            partitions: pass.partitions,
            unavailable: pass.unavailable.into(),
            pulled: BTreeSet::new(),
            finished: BTreeSet::new(),
        });
        regions.exchange_due.notify_one();
    }
    let finished = progress.repair.iter().flat_map(|repair| &repair.finished);
    let repaired: PartitionSet = finished.copied().collect();
    Ok(RegionWatermarkResponse {
        now: Some(MemberTime {
            clock_id: link.id,
            ms: clock::monotonic_ms(),
        }),
        repaired: Bytes::copy_from_slice(repaired.as_bytes()),
    })
}
