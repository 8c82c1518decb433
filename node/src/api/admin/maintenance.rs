//! Admin operations that inspect and control background maintenance: hints, anti-entropy, recovery and tasks.

use std::sync::Arc;

use dynamo_clock as clock;
use dynamo_core::{
    admission::Task,
    anti_entropy::ExchangeMode,
    health::Use,
    types::{MemberId, PartitionId},
};
use dynamo_proto::{
    admin::{
        AcceptLossRequest, AcceptLossResponse, ExchangeInfo, ExchangesResponse, HintCount, HintsResponse,
        LocateRequest, LocateResponse, MerkleRootResponse, RepairResponse, TaskInfo, TasksResponse,
        UnreachedMember,
    },
    peer::{AcceptLoss, GossipRequest},
};
use futures::future::join_all;

use crate::{
    cluster::{ActiveRings, Cluster},
    coordinator::{Coordinator, locate},
    failure::{Failure, Reason},
    maintenance::{Maintenance, anti_entropy, recovery},
    replica::{LocalReplica, Records},
    throttle::Throttle,
};

/// The default hop limit of a `Locate` request, which nodes forward to each other to find all copies of a
/// key.
const TTL_DEFAULT: u32 = 3;

pub(crate) fn hints(replica: &LocalReplica) -> HintsResponse {
    let owners = replica.records.hints.owners();
    let bytes = owners.values().map(|count| count.bytes).sum();
    let owners = owners.into_iter().map(|(owner, count)| HintCount {
        member_id: owner.to_string(),
        hints: count.records,
        bytes: count.bytes,
    });
    HintsResponse {
        owners: owners.collect(),
        bytes,
        bytes_max: replica.config.hints.bytes_max,
        declined: replica.records.hints.counters().size_limit_reached,
    }
}

pub(crate) fn merkle_root(
    records: &Records,
    rings: &ActiveRings,
    partition: u32,
) -> Result<MerkleRootResponse, Failure> {
    let partition = validate_partition(rings, partition)?;
    if !rings.is_partition_primary(partition) {
        return Err(Failure::invalid(format!(
            "{} is not a primary of partition {}; request the Merkle root from one of its primaries",
            rings.me(),
            partition.0
        )));
    }
    let tree = records.tree(partition);
    Ok(MerkleRootResponse {
        root: tree
            .as_ref()
            .map_or(0, dynamo_core::anti_entropy::MerkleTree::root),
        rebuilding: tree.is_none(),
    })
}

pub(crate) fn exchanges(replica: &LocalReplica) -> ExchangesResponse {
    let now_ms = clock::monotonic_ms();
    let exchanges = replica.with_schedule(|schedule| {
        let info = |(member, partition, last_ms): (&MemberId, PartitionId, Option<u64>)| ExchangeInfo {
            partition: partition.0,
            member_id: member.to_string(),
            age_ms: last_ms.map(|last_ms| now_ms - last_ms),
        };
        schedule.pairs().map(info).collect()
    });
    ExchangesResponse { exchanges }
}

/// Runs an anti-entropy exchange of the partition with each of its other primaries in sequence.
pub(crate) async fn repair(
    maintenance: &Arc<Maintenance>,
    rings: &ActiveRings,
    partition: u32,
) -> Result<RepairResponse, Failure> {
    let partition = validate_partition(rings, partition)?;
    if !rings.is_partition_primary(partition) {
        return Err(Failure::invalid(format!(
            "{} is not a primary of partition {}; run the repair on one of its primaries",
            rings.me(),
            partition.0
        )));
    }
    let mode = if maintenance.replica.permits_in(Use::Read, partition) {
        ExchangeMode::Both
    } else {
        ExchangeMode::PullOnly
    };
    let mut response = RepairResponse::default();
    for member in rings
        .primaries_of(partition)
        .filter(|member| *member != rings.me())
    {
        match anti_entropy::run(maintenance, Task::Exchange, partition, member, mode).await {
            Some(report) => {
                response.keys_pulled += report.keys_pulled;
                response.keys_pushed += report.keys_pushed;
                if report.peer_suspect && !report.complete && mode == ExchangeMode::PullOnly {
                    response
                        .failed
                        .push(format!("{member}: it has not fully recovered its data either"));
                } else if report.finished {
                    response.exchanged.push(member.to_string());
                } else {
                    response.failed.push(format!(
                        "{member}: it did not respond, is rebuilding its Merkle tree, or is already \
                             running an exchange of the partition"
                    ));
                }
            }
            None => response.failed.push(format!(
                "{member}: its address is unknown, or this node is rebuilding its own Merkle tree"
            )),
        }
    }
    Ok(response)
}

/// Records an administrator's confirmation that the writes that are still missing are permanently lost. With
/// `everywhere`, also forwards the confirmation to all other members that are not declared dead.
pub(crate) async fn accept_loss(replica: &LocalReplica, request: AcceptLossRequest) -> AcceptLossResponse {
    let AcceptLossRequest {
        partitions,
        everywhere,
    } = request;
    let accepted = recovery::accept_loss(replica, &partitions, !everywhere).await;
    let mut response = AcceptLossResponse {
        accepted,
        ..AcceptLossResponse::default()
    };
    if !everywhere {
        return response;
    }
    let rings = replica.cluster.rings.active();
    let members = rings.iter().flat_map(|rings| {
        let others = rings.layouts().members();
        others.filter(|member| *member != rings.me() && !rings.layouts().dead().contains(*member))
    });
    let partitions = &partitions;
    let requests = members.map(|member| async move {
        (
            member,
            forward_accept_loss(&replica.cluster, member, partitions).await,
        )
    });
    for (member, result) in join_all(requests).await {
        match result {
            Ok(accepted) => response.accepted.extend(accepted),
            Err(error) => response.unreached.push(UnreachedMember {
                member_id: member.to_string(),
                error,
            }),
        }
    }
    response.accepted.sort_unstable();
    response.accepted.dedup();
    response
}

/// Forwards to `member` an administrator's confirmation that the missing writes of `partitions` are
/// permanently lost. Returns the partitions that were unreadable on that member.
async fn forward_accept_loss(
    cluster: &Cluster,
    member: &MemberId,
    partitions: &[u32],
) -> Result<Vec<u32>, String> {
    let peer = cluster
        .membership
        .destination(member)
        .ok_or("its address is not known")?;
    let request = GossipRequest {
        header: Some(peer.header()),
        accept_loss: Some(AcceptLoss {
            partitions: partitions.to_vec(),
        }),
        ..GossipRequest::default()
    };
    let response = cluster.peers.gossip(&peer, request).await;
    let response = response.map_err(|error| error.status.message().to_owned())?;
    let accepted = response.loss_accepted.ok_or("it sent an invalid response")?;
    Ok(accepted.partitions)
}

pub(crate) fn tasks(throttle: &Throttle) -> TasksResponse {
    let (foreground_p99_us, operations_per_s) = throttle.latency_and_rate();
    let tasks = throttle.tasks().into_iter().map(|status| TaskInfo {
        name: status.task.name().to_owned(),
        paused: status.paused,
        operations: status.operations,
    });
    TasksResponse {
        tasks: tasks.collect(),
        foreground_p99_us,
        operations_per_s,
    }
}

pub(crate) fn pause_task(throttle: &Throttle, name: &str, paused: bool) -> Result<(), Failure> {
    let names: Vec<&str> = Task::ALL.iter().map(|task| task.name()).collect();
    let task = Task::from_name(name).ok_or_else(|| {
        Failure::invalid(format!(
            "there is no task {name:?}; the tasks are {}",
            names.join(", ")
        ))
    })?;
    throttle.set_paused(task, paused);
    tracing::info!(task = name, paused, "background task");
    Ok(())
}

pub(crate) async fn search(
    coordinator: &Coordinator,
    request: LocateRequest,
) -> Result<LocateResponse, Failure> {
    let ttl = if request.ttl == 0 {
        TTL_DEFAULT
    } else {
        request.ttl
    };
    let query = locate::new_query(request.bucket, request.key, ttl);
    let result = locate::flood(coordinator, query, None).await?;
    Ok(LocateResponse {
        copies: result.copies,
        asked: result.asked,
    })
}

pub(crate) fn validate_partition(rings: &ActiveRings, partition: u32) -> Result<PartitionId, Failure> {
    let partitions = rings.placement().ring().partitions();
    if partition < partitions {
        return Ok(PartitionId(partition));
    }
    Err(Failure::new(
        Reason::InvalidArgument,
        format!("partition is {partition} but must be 0..={}", partitions - 1),
    ))
}
