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
    regions::{ReceiverState, SourceReport, WatermarkCheckpoint, WatermarkTracker},
    types::MemberId,
};
use dynamo_proto::peer::{MemberTime, RegionWatermarkRequest, RegionWatermarkResponse, SourceReportRequest};
use futures::future::join_all;

use super::{
    Request, Response, call, is_recovering, notify, poll_interval, quorums, roster::is_first_reachable,
};
use crate::{
    cluster::{
        ActiveRings,
        regions::{LocalRepair, RemoteRegion},
    },
    failure::Failure,
    messages::regions::{repair_to_proto, source_report_from_proto},
    replica::LocalReplica,
};

/// The shortest pause between two checkpoints.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
/// The most members or partitions that a message lists.
const LISTED_MAX: usize = 5;

/// The writes that a checkpoint covers once it is proven.
#[derive(Default)]
struct CheckpointScope {
    /// A reading of the clock of each member of this region.
    times: BTreeMap<MemberId, MemberTime>,
    /// The [`list`] of the source's unavailable members.
    uncovered_members: String,
}

type MemberResponses = BTreeMap<MemberId, RegionWatermarkResponse>;

pub(super) async fn run(replica: Arc<LocalReplica>, link: Arc<RemoteRegion>) {
    let mut task = WatermarkTask {
        replica: &replica,
        link: &link,
        tracker: WatermarkTracker::default(),
        obstacle: String::new(),
    };
    let mut dead = BTreeSet::new();
    loop {
        notify::check_stall(&replica, &link);
        if let Ok(rings) = replica.confirmed_rings() {
            // A member that has lost its disk reports an unknown lag itself, but a dead member cannot.
            if !rings.layouts().dead().is_subset(&dead) {
                link.progress.lock().watermark_ms = None;
            }
            dead.clone_from(rings.layouts().dead());
        }
        if is_first_reachable(&replica) && link.profile_if_up().is_some() {
            Box::pin(task.run_round()).await;
        } else if let Some(members) = list_unreachable_majority(&replica) {
            link.progress.lock().obstacle = format!("most members of this region are unreachable: {members}");
        }
        tokio::time::sleep(poll_interval(&replica).max(INTERVAL_MIN)).await;
    }
}

/// Lists the unreachable members if there are too many of them for this node to run the tracker.
fn list_unreachable_majority(replica: &LocalReplica) -> Option<String> {
    let cluster = &replica.cluster;
    let others = cluster.is_isolated().then(|| cluster.other_members())?;
    list(
        others
            .into_iter()
            .filter(|member| !cluster.peers.is_reachable(member)),
    )
}

struct WatermarkTask<'a> {
    replica: &'a LocalReplica,
    link: &'a RemoteRegion,
    tracker: WatermarkTracker<Arc<CheckpointScope>>,
    /// The description of what the watermark is waiting for.
    obstacle: String,
}

impl WatermarkTask<'_> {
    async fn run_round(&mut self) {
        let responses = self.exchange_with_members(None, &[]).await;
        let (repair_id, mut times) = (self.tracker.repair().map(|pass| pass.id), BTreeMap::new());
        for (member, response) in responses {
            if let Some(id) = repair_id {
                self.tracker
                    .on_repaired(id, &PartitionSet::from_bytes(&response.repaired));
            }
            times.extend(response.now.map(|now| (member, now)));
        }
        let watermark = self.take_checkpoint(times).await;
        self.exchange_with_members(watermark.as_deref(), &[]).await;
    }

    /// Observes the source and then this region. Returns the new watermark, if the tracker proves one.
    async fn take_checkpoint(
        &mut self,
        times: BTreeMap<MemberId, MemberTime>,
    ) -> Option<Arc<CheckpointScope>> {
        let (cluster, requested_ms) = (&self.replica.cluster, clock::monotonic_ms());
        let (source, policies_digests) = match self.request_report().await {
            Ok(report) => report,
            Err(cause) => {
                self.obstacle = format!("region {} cannot report its progress: {cause}", self.link.name);
                return None;
            }
        };
        let received_ms = clock::monotonic_ms();
        let responses = self.exchange_with_members(None, &policies_digests).await;
        let rings = cluster.rings.active()?;
        let checkpoint = WatermarkCheckpoint {
            time: Arc::new(CheckpointScope {
                times,
                uncovered_members: list(source.unavailable.iter()).unwrap_or_default(),
            }),
            requested_ms,
            received_ms,
            source: source.clone(),
            receiver: receiver_state(self.replica, &rings, &responses),
            has_policies: !responses.values().any(|response| response.lacks_policies),
        };
        let others = cluster.regions.links_except(self.link);
        let witnesses: Vec<_> = others.iter().map(|link| link.progress.lock().witness).collect();
        let watermark = self
            .tracker
            .on_checkpoint(checkpoint, &witnesses, clock::random_u64());
        self.link.progress.lock().witness = self.tracker.witness();
        cluster
            .regions
            .has_copied
            .fetch_or(self.tracker.has_copied(), Relaxed);
        self.obstacle = self.describe_obstacle(&rings, &source, &responses);
        watermark
    }

    fn describe_obstacle(
        &self,
        rings: &ActiveRings,
        source: &SourceReport,
        responses: &MemberResponses,
    ) -> String {
        let outdated = responses.iter().filter(|(_, response)| response.lacks_policies);
        if let Some(members) = list(outdated.map(|(member, _)| member)) {
            return format!(
                "its latest bucket policies have not reached these members of this region: {members}"
            );
        }
        if let Some(partitions) = list(self.tracker.unrepaired().map(|partition| partition.0)) {
            let is_failed =
                |member: &&MemberId| responses.get(*member).is_none_or(|state| state.is_recovering);
            let cause = if source.partitions != rings.placement().ring().partitions() {
                ", and waits for equal partition counts".to_owned()
            } else if rings.layouts().in_transition() {
                ", and waits for this region's rebalance".to_owned()
            } else if let Some(members) = list(rings.layouts().members().filter(is_failed)) {
                format!("; members of this region are down or recovering: {members}")
            } else {
                String::new()
            };
            return format!("anti-entropy has not finished partitions {partitions}{cause}");
        }
        if source.has_pending_hints {
            return "anti-entropy waits until the other region has delivered its hints".to_owned();
        }
        let busy = source
            .queues
            .iter()
            .filter(|(_, queue)| queue.confirmed < queue.issued);
        let cause = match list(busy.map(|(member, _)| member)) {
            Some(members) => format!("writes are still queued on its members {members}"),
            None if self.tracker.is_awaiting_witnesses() => {
                "writes that it has pulled from a third region may not have arrived".to_owned()
            }
            None => "its next progress report has not arrived".to_owned(),
        };
        format!("{cause}; check the link in both directions, its bandwidth, and this region's load and disks")
    }

    /// Returns the other region's report, and the digests of its members' bucket policies. The error
    /// describes why the region has no valid report.
    async fn request_report(&self) -> Result<(SourceReport, Vec<u64>), String> {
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
                let digests = report.policies_digests.clone();
                Ok((source_report_from_proto(&reply.remote, report), digests))
            }
            Some(Response::SourceReport(report)) => Err(report.obstacle),
            _ => Err("it sent an invalid response".to_owned()),
        }
    }

    /// Publishes the running repair and any new watermark to the reachable members, and returns their states.
    async fn exchange_with_members(
        &self,
        watermark: Option<&CheckpointScope>,
        policies_digests: &[u64],
    ) -> MemberResponses {
        let (replica, cluster) = (self.replica, &self.replica.cluster);
        let Some(rings) = cluster.rings.active() else {
            return MemberResponses::new();
        };
        let others = cluster.other_members().into_iter();
        let members = others.filter(|member| cluster.peers.is_reachable(member));
        let calls = members.chain([rings.me().clone()]).map(|member| {
            let request = RegionWatermarkRequest {
                header: None,
                region: self.link.name.to_string(),
                watermark: watermark.and_then(|scope| scope.times.get(&member).copied()),
                uncovered_members: watermark.map(|scope| scope.uncovered_members.clone()),
                repair: self.tracker.repair().map(repair_to_proto),
                obstacle: self.obstacle.clone(),
                policies_digests: policies_digests.to_vec(),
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
        join_all(calls).await.into_iter().flatten().collect()
    }
}

/// Returns this region's state. A proposed ring counts only once it serves reads, so that the queues keep
/// advancing the watermark during a rebalance.
fn receiver_state(replica: &LocalReplica, rings: &ActiveRings, responses: &MemberResponses) -> ReceiverState {
    let base = rings.placement().ring();
    let reading = rings
        .layouts()
        .reading()
        .unwrap_or_else(|| rings.placement())
        .ring();
    let members = base.members().iter().chain(reading.members());
    let mut state = ReceiverState {
        rings: (base.epoch(), reading.epoch()),
        partitions: base.partitions(),
        quorums: quorums::all_replica_counts(&replica.cluster, rings),
        members: members.map(|member| member.id.to_string()).collect(),
        ..ReceiverState::default()
    };
    for (member, response) in responses {
        if state.members.contains(member.as_str()) {
            state
                .processes
                .extend(response.now.map(|now| (member.to_string(), now.clock_id)));
            state
                .recovering
                .extend(response.is_recovering.then(|| member.to_string()));
        }
    }
    state
}

/// Formats the first [`LISTED_MAX`] items and the number of the others. Returns `None` without items.
fn list(mut items: impl Iterator<Item = impl ToString>) -> Option<String> {
    let first: Vec<String> = items
        .by_ref()
        .take(LISTED_MAX)
        .map(|item| item.to_string())
        .collect();
    (!first.is_empty()).then(|| match items.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    })
}

/// Adopts the first reachable member's watermark and repair, and returns this node's state.
///
/// # Errors
/// UNAVAILABLE if this node does not list the region.
pub(crate) fn respond(
    replica: &LocalReplica,
    request: RegionWatermarkRequest,
) -> Result<RegionWatermarkResponse, Failure> {
    let regions = &replica.cluster.regions;
    let link = regions.find_link(&request.region)?;
    let (own_digest, is_recovering) = (
        replica.cluster.membership.buckets_digest(),
        is_recovering(replica),
    );
    let mut progress = link.progress.lock();
    let is_merged = |digest: &u64| *digest == own_digest || Some(*digest) == progress.merged_policies;
    let lacks_policies = !request.policies_digests.iter().all(is_merged);
    if lacks_policies {
        link.handshake_due.notify_one();
    }
    let watermark = request.watermark.filter(|time| time.clock_id == link.id);
    let watermark_ms = watermark.map(|time| time.ms);
    if watermark_ms > progress.watermark_ms {
        progress.watermark_ms = watermark_ms;
        progress.uncovered_members = request.uncovered_members;
    }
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
        is_recovering,
        lacks_policies,
    })
}
