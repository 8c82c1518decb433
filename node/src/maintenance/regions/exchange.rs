//! Pull-only anti-entropy with the other regions. It repairs whatever notifications have missed, and copies the
//! database to a new region. A periodic exchange reads one primary. A repair, on which the watermark relies,
//! reads all available primaries, and ends with the partition on a write quorum.

use std::{collections::BTreeSet, sync::Arc};

use dynamo_clock as clock;
use dynamo_core::{
    admission::Pace,
    anti_entropy::{Exchange, ExchangeEffect, ExchangeEvent, ExchangeMode},
    health::Use,
    listing::Position,
    mutant,
    types::{MemberId, PartitionId},
};
use dynamo_proto::peer::{TreeHashesRequest, TreeKeysRequest};
use dynamo_storage::DataKey;
use futures::{StreamExt as _, stream};

use super::{Request, Response, call, poll_interval, pull::pull, quorums};
use crate::{
    cluster::{
        ActiveRings,
        regions::{LocalRepair, RemoteRegion},
    },
    maintenance::{Maintenance, Task, anti_entropy},
    replica::LocalReplica,
};

/// The number of partitions that a node compares concurrently, to hide the latency between regions.
const CONCURRENT_EXCHANGES: usize = 16;

pub(super) async fn run(maintenance: Arc<Maintenance>) {
    let replica = &maintenance.replica;
    loop {
        let _ = tokio::time::timeout(
            poll_interval(replica),
            replica.cluster.regions.exchange_due.notified(),
        )
        .await;
        let links = &replica.cluster.regions.links();
        let Some(rings) = replica.cluster.rings.active().filter(|_| !links.is_empty()) else {
            continue;
        };
        let partitions = stream::iter(assigned_partitions(replica, &rings));
        let (maintenance, rings) = (&maintenance, &rings);
        partitions
            .for_each_concurrent(CONCURRENT_EXCHANGES, |partition| async move {
                // One region after the other, so that a record that both have is pulled once.
                for link in links.iter() {
                    Box::pin(exchange_if_due(maintenance, rings, link, partition)).await;
                }
            })
            .await;
    }
}

/// Returns the partitions of which this node is the first primary that is reachable and has lost no writes.
pub(super) fn assigned_partitions(replica: &LocalReplica, rings: &ActiveRings) -> Vec<PartitionId> {
    let is_assigned = |partition: &PartitionId| {
        let is_available = |member: &&MemberId| {
            if *member == rings.me() {
                return replica.permits_in(Use::Read, *partition);
            }
            replica.cluster.peers.is_reachable(member)
                && !replica.with_schedule(|schedule| schedule.is_suspect(*partition, member))
        };
        rings.is_partition_primary(*partition)
            && rings.primaries_of(*partition).find(is_available) == Some(rings.me())
    };
    (0..rings.placement().ring().partitions())
        .map(PartitionId)
        .filter(is_assigned)
        .collect()
}

async fn exchange_if_due(
    maintenance: &Arc<Maintenance>,
    rings: &ActiveRings,
    link: &RemoteRegion,
    partition: PartitionId,
) {
    let partitions = rings.placement().ring().partitions();
    if link
        .profile_if_up()
        .is_none_or(|remote| remote.partitions != partitions)
    {
        return;
    }
    let started_ms = clock::monotonic_ms();
    let (repair, is_recent) = {
        let progress = link.progress.lock();
        let is_due =
            |repair: &&LocalRepair| repair.partitions == partitions && !repair.finished.contains(&partition);
        let repair = progress.repair.as_ref().filter(is_due);
        let interval_ms = maintenance.config.background.region_exchange_interval_ms();
        let since_ms = progress.missed_ms.max(started_ms.saturating_sub(interval_ms));
        (
            repair.map(|repair| {
                (
                    repair.id,
                    Arc::clone(&repair.unavailable),
                    repair.pulled.contains(&partition),
                )
            }),
            progress.has_exchanged_since(partition, since_ms),
        )
    };
    let mut exchange = RegionExchange {
        maintenance,
        link,
        partition,
        is_copy: maintenance.cluster.is_incomplete_region(),
        member: String::new(),
        primaries: Vec::new(),
    };
    let is_pulled = repair.as_ref().is_some_and(|(.., is_pulled)| *is_pulled);
    if !is_recent || (repair.is_some() && !is_pulled) {
        if !exchange.run().await {
            return;
        }
        link.progress.lock().exchanged_ms.insert(partition, started_ms);
    }
    let Some((id, unavailable, _)) = repair else {
        return;
    };
    let record = |step: fn(&mut LocalRepair) -> &mut BTreeSet<PartitionId>| {
        if let Some(repair) = link
            .progress
            .lock()
            .repair
            .as_mut()
            .filter(|repair| repair.id == id)
        {
            step(repair).insert(partition);
        }
    };
    if is_pulled || exchange.run_with_other_primaries(&unavailable).await {
        record(|repair| &mut repair.pulled);
        if copy_to_primaries(maintenance, partition).await {
            record(|repair| &mut repair.finished);
        }
    }
}

/// Copies a partition to its reachable primaries. Returns true if it is then on a write quorum.
async fn copy_to_primaries(maintenance: &Arc<Maintenance>, partition: PartitionId) -> bool {
    let (replica, cluster) = (&maintenance.replica, &maintenance.cluster);
    // During a transition, the next ring's primaries may already have copied the partition from their
    // predecessors.
    let Some(rings) = cluster
        .rings
        .active()
        .filter(|rings| !rings.layouts().in_transition())
    else {
        return false;
    };
    let mut holders = BTreeSet::from([rings.me()]);
    for member in rings.primaries_of(partition) {
        mutant!("OneReplicaStoresPull", break);
        if member != rings.me() && cluster.peers.is_reachable(member) {
            let report =
                anti_entropy::run(maintenance, Task::Exchange, partition, member, ExchangeMode::Both).await;
            holders.extend(report.filter(|report| report.complete).map(|_| member));
        }
    }
    quorums::covers_partition(cluster, &rings, partition, &holders)
        && replica.records.sync().await
        && replica.permits_in(Use::Read, partition)
        && cluster
            .rings
            .active()
            .is_some_and(|current| current.newest() == rings.newest())
}

/// One exchange of one partition with one region.
struct RegionExchange<'a> {
    maintenance: &'a Maintenance,
    link: &'a RemoteRegion,
    partition: PartitionId,
    /// True if a new region is copying the partition, and needs the records that are marked for collection too.
    is_copy: bool,
    /// The member that the other region has chosen for the exchange. Empty until the first response.
    member: String,
    /// The partition's primaries in the other region, from the last response with hashes.
    primaries: Vec<String>,
}

impl RegionExchange<'_> {
    /// Continues a successful [`run`](Self::run) with all primaries that are not `unavailable`.
    async fn run_with_other_primaries(&mut self, unavailable: &[String]) -> bool {
        let (primaries, first) = (self.primaries.clone(), self.member.clone());
        let others = primaries
            .iter()
            .filter(|member| **member != first && !unavailable.contains(member));
        for member in others {
            mutant!("RepairReadsOnePrimary", break);
            self.member.clone_from(member);
            if !self.run().await || self.primaries != primaries {
                return false;
            }
        }
        !primaries.is_empty()
    }

    /// Returns true if all records that the other region had at the start are now stored locally.
    async fn run(&mut self) -> bool {
        let Some(tree) = self.maintenance.replica.records.tree(self.partition) else {
            return false;
        };
        let mut machine = Exchange::new(tree, ExchangeMode::PullOnly);
        let mut event = ExchangeEvent::Start;
        loop {
            let effect = machine.step(event);
            self.maintenance.throttle.acquire(Task::Exchange, 1, 0).await;
            let result = match effect {
                ExchangeEffect::RequestHashes { level, nodes } => self.request_hashes(level, nodes).await,
                ExchangeEffect::RequestKeys { leaves, after } => self.request_keys(leaves, after).await,
                ExchangeEffect::LocalKeys { leaves, after } => {
                    let page = self
                        .maintenance
                        .replica
                        .records
                        .keys_of_leaves(self.partition, leaves, after);
                    page.await
                        .map(ExchangeEvent::LocalKeys)
                        .map_err(|error| error.to_string())
                }
                ExchangeEffect::Pull { positions } => self.pull(&positions).await,
                ExchangeEffect::Push { .. } => Ok(ExchangeEvent::Failed),
                ExchangeEffect::Done(report) => return report.complete,
            };
            event = result.unwrap_or_else(|cause| {
                let (region, partition) = (&self.link.name, self.partition.0);
                tracing::debug!(%region, partition, cause, "anti-entropy with a region failed");
                ExchangeEvent::Failed
            });
        }
    }

    async fn call(&mut self, request: Request) -> Result<Option<Response>, String> {
        let reply = call(&self.maintenance.replica, self.link, &self.member, request).await;
        let reply = reply.map_err(|problem| problem.message)?;
        self.member = reply.member;
        if matches!(reply.step, Some(Response::TreeHashes(_))) {
            self.primaries = reply.primaries;
        }
        Ok(reply.step)
    }

    async fn request_hashes(&mut self, level: u32, nodes: Vec<u32>) -> Result<ExchangeEvent, String> {
        let request = TreeHashesRequest {
            partition: self.partition.0,
            level,
            nodes,
            unmark: level == 0 && self.is_copy,
            ..TreeHashesRequest::default()
        };
        Ok(match self.call(Request::TreeHashes(request)).await? {
            Some(Response::TreeHashes(response)) if !response.not_ready => ExchangeEvent::PeerHashes {
                hashes: response.hashes,
                suspect: response.suspect,
            },
            _ => ExchangeEvent::Failed,
        })
    }

    async fn request_keys(
        &mut self,
        leaves: Vec<u32>,
        after: Option<Position>,
    ) -> Result<ExchangeEvent, String> {
        let request = TreeKeysRequest {
            header: None,
            partition: self.partition.0,
            leaves,
            after: after.map_or_default(|position| position.as_bytes().clone()),
        };
        Ok(match self.call(Request::TreeKeys(request)).await? {
            Some(Response::TreeKeys(response)) => anti_entropy::keys_to_event(response),
            _ => ExchangeEvent::Failed,
        })
    }

    async fn pull(&self, positions: &[Position]) -> Result<ExchangeEvent, String> {
        let (replica, throttle) = (&self.maintenance.replica, &self.maintenance.throttle);
        // A new region is filled in this way.
        throttle
            .acquire_at(Pace::Bulk, Task::Exchange, positions.len() as u32, 0)
            .await;
        // Records are read after the wait, during which a notification may deliver them.
        let slot = self.link.fetches.acquire(&self.maintenance.region_pulls).await;
        let mut keys = Vec::with_capacity(positions.len());
        for position in positions {
            let key = DataKey::parse(position.as_bytes().clone()).map_err(|error| error.to_string())?;
            let known = replica
                .records
                .load(&key)
                .await
                .map_err(|error| error.to_string())?;
            keys.push(anti_entropy::fetch_key(position, known));
        }
        let pulled = pull(replica, self.link, slot, &self.member, &keys, Pace::Bulk).await?;
        throttle.on_backpressure(Task::Exchange, pulled.is_source_congested, pulled.pause_ms);
        throttle
            .acquire_at(Pace::Bulk, Task::Exchange, 0, pulled.bytes)
            .await;
        Ok(ExchangeEvent::Pulled {
            results: pulled.results,
            suspect: pulled.is_source_suspect,
        })
    }
}
