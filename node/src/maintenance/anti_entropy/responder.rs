//! The responder side of anti-entropy: serves the hashes, keys and records of this node's partitions. Paper:
//! §4.7.

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    anti_entropy::{
        exchange::{HASHES_PER_MESSAGE, LEAVES_PER_MESSAGE, RECORDS_PER_TRANSFER},
        has_changes_for, record_hash,
    },
    health::Use,
    trust::Trust,
    types::{MemberId, PartitionId},
    version::KeyState,
};
use dynamo_proto::peer::{
    CompareRequest, CompareResponse, FetchKey, FetchRequest, FetchResponse, Fetched, PageRequest,
    PageResponse, StoreRequest, StoreResponse, StoredState, TreeHashesRequest, TreeHashesResponse, TreeKey,
    TreeKeysRequest, TreeKeysResponse, fetched::Result as FetchResult,
};
use dynamo_storage::{DataKey, records::RecordDigest};
use futures::future::try_join_all;

use crate::{
    failure::{Failure, Reason},
    maintenance::Maintenance,
    replica::{LocalReplica, ReadIfChanged, Records, TRANSFER_BYTES_MAX, rollback},
};

pub(crate) fn tree_hashes(
    replica: &LocalReplica,
    request: &TreeHashesRequest,
) -> Result<TreeHashesResponse, Failure> {
    check_count("nodes", request.nodes.len(), HASHES_PER_MESSAGE)?;
    let partition = PartitionId(request.partition);
    // A restore does not load other regions, so they must wait for its end.
    let purpose = if request.relayed { Use::Read } else { Use::Source };
    let suspect = !replica.permits_in(purpose, partition);
    if request.nodes.is_empty() {
        replica.trust.update(Trust::on_query_from_rolled_back_peer);
    }
    let (copy, as_of_ms) = (
        rollback::recovery_source_state(replica).into(),
        replica.trust.read(Trust::reported_snapshot_ms),
    );
    let tree = replica.records.tree(partition);
    let Some(tree) = tree
        .filter(|_| request.level == 0 || request.relayed || try_admit_sender(replica, request, partition))
    else {
        return Ok(TreeHashesResponse {
            not_ready: true,
            suspect,
            copy,
            as_of_ms,
            ..TreeHashesResponse::default()
        });
    };
    let hashes = tree.hashes_of(request.level, &request.nodes).ok_or_else(|| {
        Failure::invalid(
            "the Merkle tree has no such level or nodes; the two nodes may be using different rings",
        )
    })?;
    Ok(TreeHashesResponse {
        hashes,
        not_ready: false,
        suspect,
        copy,
        as_of_ms,
    })
}

/// Returns true if the sender of `request` may run an anti-entropy exchange of `partition` with this node
/// now. The node admits one exchange per partition at a time. Called for requests below the root, which imply
/// that the Merkle trees differ.
fn try_admit_sender(replica: &LocalReplica, request: &TreeHashesRequest, partition: PartitionId) -> bool {
    let sender = request
        .header
        .as_ref()
        .map(|header| MemberId::new(&header.member_id));
    let Some(Ok(sender)) = sender else {
        return false;
    };
    let now_ms = clock::monotonic_ms();
    replica.with_schedule(|schedule| schedule.try_admit_peer(partition, &sender, now_ms))
}

pub(crate) async fn tree_keys(
    replica: &LocalReplica,
    request: TreeKeysRequest,
) -> Result<TreeKeysResponse, Failure> {
    check_count("leaves", request.leaves.len(), LEAVES_PER_MESSAGE)?;
    let partition = PartitionId(request.partition);
    let suspect = !replica.permits_in(Use::Source, partition);
    if replica.records.tree(partition).is_none() {
        return Ok(TreeKeysResponse {
            not_ready: true,
            suspect,
            ..TreeKeysResponse::default()
        });
    }
    let after = if request.after.is_empty() {
        None
    } else {
        Some(parse_key(request.after)?.position())
    };
    let page = replica
        .records
        .keys_of_leaves(partition, request.leaves, after)
        .await;
    let page = page.map_err(|error| Failure::new(Reason::Storage, error.to_string()))?;
    let keys = page.keys.into_iter().map(|key| TreeKey {
        position: key.position.as_bytes().clone(),
        hash: key.hash,
    });
    Ok(TreeKeysResponse {
        keys: keys.collect(),
        more: page.more,
        not_ready: false,
        suspect,
    })
}

/// Compares a peer's record digests with the local records, for read repair. Returns the indexes of those
/// that differ and, separately, of unreadable records, which read repair could not fix.
pub(crate) async fn compare(
    replica: &LocalReplica,
    request: CompareRequest,
) -> Result<CompareResponse, Failure> {
    check_count("records", request.records.len(), RECORDS_PER_TRANSFER)?;
    let mut response = CompareResponse::default();
    for (index, record) in request.records.into_iter().enumerate() {
        let result = replica
            .read_if_changed(&parse_key(record.position)?, Some(RecordDigest(record.digest)))
            .await;
        match result {
            Ok(ReadIfChanged::Unchanged { .. }) => {}
            Ok(ReadIfChanged::Changed(_)) => response.differing.push(index as u32),
            Err(_) => response.unreadable.push(index as u32),
        }
    }
    Ok(response)
}

/// Returns the requested records that contain versions the requester lacks, as many as fit in one message.
pub(crate) async fn fetch(
    maintenance: &Maintenance,
    request: FetchRequest,
) -> Result<FetchResponse, Failure> {
    let replica = &maintenance.replica;
    check_count("keys", request.keys.len(), RECORDS_PER_TRANSFER)?;
    let mut response = FetchResponse {
        may_be_stale: !replica.permits(Use::Participate),
        ..FetchResponse::default()
    };
    let mut bytes = 0;
    for key in request.keys {
        if bytes > TRANSFER_BYTES_MAX {
            break;
        }
        let data_key = parse_key(key.position.clone())?;
        let partition = replica
            .cluster
            .rings
            .active()
            .map(|rings| rings.partition_of(&data_key));
        response.suspect |= partition.is_some_and(|partition| !replica.permits_in(Use::Source, partition));
        // An unreadable record has no result, so that it does not block the others.
        let result = match replica.records.load_unmarked(&data_key).await {
            Ok(stored) => Some(fetch_result(stored, &data_key, key)?),
            Err(error) => {
                tracing::debug!(key_hash = %data_key.hash(), %error, "failed to read a record for a peer");
                None
            }
        };
        if let Some(FetchResult::State(state)) = &result {
            bytes += state.len();
        }
        response.fetched.push(Fetched { result });
    }
    if request.bulk {
        let backpressure = maintenance.throttle.on_bulk_served(bytes as u64);
        (response.congested, response.pause_ms) = (backpressure.is_congested, backpressure.pause_ms);
    }
    Ok(response)
}

fn fetch_result(
    stored: Option<KeyState>,
    data_key: &DataKey,
    requested: FetchKey,
) -> Result<FetchResult, Failure> {
    let Some(state) = stored else {
        return Ok(FetchResult::Gone(true));
    };
    let known = requested.known.map(KeyState::decode).transpose();
    let known = known.map_err(|error| Failure::invalid(format!("failed to decode a key state: {error}")))?;
    let encoded = state.encode();
    let is_same = || requested.known_hash == record_hash(data_key.as_bytes(), &encoded);
    Ok(match known {
        // The records may have converged since the requester compared hashes.
        Some(known) if is_same() || !has_changes_for(&state, &known) => FetchResult::NoNews(true),
        _ => FetchResult::State(encoded),
    })
}

/// Returns the next page of a partition's records in their stored encoding. The receiver validates them.
pub(crate) async fn page(maintenance: &Maintenance, request: PageRequest) -> Result<PageResponse, Failure> {
    let after = if request.after.is_empty() {
        None
    } else {
        Some(parse_key(request.after)?)
    };
    let page = maintenance
        .replica
        .encoded_page(PartitionId(request.partition), after)
        .await;
    let page = page.map_err(|error| Failure::new(Reason::Storage, error.to_string()))?;
    let bytes: usize = page
        .records
        .iter()
        .map(|(key, state)| key.len() + state.len())
        .sum();
    let backpressure = maintenance.throttle.on_bulk_served(bytes as u64);
    let states = page.records.into_iter();
    Ok(PageResponse {
        states: states
            .map(|(position, state)| StoredState { position, state })
            .collect(),
        next: page.next.unwrap_or_default(),
        congested: backpressure.is_congested,
        pause_ms: backpressure.pause_ms,
    })
}

/// Merges the sender's records, and responds once all are on disk.
pub(crate) async fn store(records: &Records, request: StoreRequest) -> Result<StoreResponse, Failure> {
    check_count("states", request.states.len(), RECORDS_PER_TRANSFER)?;
    let mut merges = Vec::with_capacity(request.states.len());
    for StoredState { position, state } in request.states {
        let key = parse_key(position)?;
        let state = KeyState::decode(state)
            .map_err(|error| Failure::invalid(format!("failed to decode a key state: {error}")))?;
        merges.push(async move {
            let merged = records.writer.merge(key, state, true).await;
            merged.map_err(Failure::from)
        });
    }
    try_join_all(merges).await?;
    Ok(StoreResponse {})
}

fn parse_key(position: Bytes) -> Result<DataKey, Failure> {
    DataKey::parse(position)
        .map_err(|error| Failure::invalid(format!("failed to parse a storage key: {error}")))
}

fn check_count(field: &str, count: usize, count_max: usize) -> Result<(), Failure> {
    if count <= count_max {
        return Ok(());
    }
    Err(Failure::invalid(format!(
        "the request has {count} {field}, but at most {count_max} are allowed"
    )))
}
