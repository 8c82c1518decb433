//! Streams the records that an incremental backup does not contain yet.

use std::{
    collections::{HashSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use dynamo_core::{anti_entropy::record_hash, types::KeyHash, version::KeyState, wire::DecodeError};
use dynamo_proto::admin::{ChangesRequest, ChangesResponse, Fingerprints, StoredRecord};
use dynamo_storage::{
    DataKey, KeySpace, ScanLimit, Store, StoreError,
    keys::{HashRange, hash_of},
    read_store,
};
use tokio::sync::mpsc;
use tonic::Status;

use super::{Task, damaged_error, data_loss_status, ensure_unchanged};
use crate::{
    maintenance::{Maintenance, RECORDS_PER_OPERATION},
    replica::{LocalReplica, Records},
};

/// Maximum number of fingerprints of already backed-up records in one incremental backup request (2 MiB).
/// `dynamoctl` splits its requests at half this number.
const KNOWN_MAX: usize = 128 << 10;
/// Number of messages with changed records that are buffered for the backup client.
const BUFFERED_MESSAGES: usize = 2;
/// Size limit of one page of records for a backup. Small enough that encoding it does not delay other work.
const PAGE: ScanLimit = ScanLimit {
    entries: usize::MAX,
    bytes: 64 << 10,
};

/// Maximum cost of one store read, in background throttle operations.
const OPERATIONS_MAX: usize = 100;

type ChangesSender = mpsc::Sender<Result<ChangesResponse, Status>>;

/// Starts to stream the records in the requested hash ranges that an incremental backup does not contain yet.
/// Dropping the returned receiver cancels the task.
pub(crate) fn start(
    maintenance: &Arc<Maintenance>,
    request: ChangesRequest,
) -> Result<mpsc::Receiver<Result<ChangesResponse, Status>>, Status> {
    let known = request.known.clone().unwrap_or_default();
    if known.keys.len() != known.records.len()
        || known.keys.len() > KNOWN_MAX
        || !request.ranges.len().is_multiple_of(2)
        || !request.ranges.is_sorted()
    {
        return Err(Status::invalid_argument(
            "invalid incremental backup request: the fingerprint or range lists are inconsistent or too \
             long",
        ));
    }
    let (sender, receiver) = mpsc::channel(BUFFERED_MESSAGES);
    let maintenance = Arc::clone(maintenance);
    tokio::spawn(async move {
        let result = tokio::select! {
            result = run(&maintenance, &request, known, &sender) => result,
            () = sender.closed() => return,
        };
        // A send error means that the caller has disconnected and no longer needs the result.
        let _ = sender.send(result).await;
    });
    Ok(receiver)
}

/// Streams the records whose fingerprints are not in `known`, the backup's current contents. Returns the
/// final message, which lists the known records that have since been changed or removed.
async fn run(
    maintenance: &Maintenance,
    request: &ChangesRequest,
    known: Fingerprints,
    sender: &ChangesSender,
) -> Result<ChangesResponse, Status> {
    let mut known: KnownHashes = known.keys.into_iter().zip(known.records).collect();
    let (ranges, _) = request.ranges.as_chunks();
    let mut remaining: Ranges = ranges
        .iter()
        .map(|[first, last]| HashRange::all(&(*first..=*last)))
        .collect();
    let (sources, primaries) = request
        .ranges
        .first()
        .map_or((1, 1), |hash| count_sources(&maintenance.replica, KeyHash(*hash)));
    // Charge less when this node covers for an unavailable primary, so that the backup takes no longer.
    let scale_cost = |cost: usize| (cost * sources).div_ceil(primaries);
    while !remaining.is_empty() {
        let page = read_page(&maintenance.replica.records, remaining, known).await?;
        let bytes = page
            .changed
            .iter()
            .map(|changed| changed.position.len() + changed.state.len());
        let (operations, bytes) = (scale_cost(page.operations), scale_cost(bytes.sum()));
        maintenance
            .throttle
            .acquire(Task::Backup, operations as u32, bytes as u64)
            .await;
        if !page.changed.is_empty() {
            let message = ChangesResponse {
                records: page.changed,
                ..ChangesResponse::default()
            };
            // If the caller has disconnected, the `select!` in `start` ends this task.
            let _ = sender.send(Ok(message)).await;
        }
        (known, remaining) = (page.known, page.remaining);
    }
    let moment = request.moment.unwrap_or_default();
    ensure_unchanged(&maintenance.cluster, &moment)?;
    let (keys, records) = known.into_iter().unzip();
    Ok(ChangesResponse {
        gone: Some(Fingerprints { keys, records }),
        done: true,
        ..ChangesResponse::default()
    })
}

/// Returns the number of a key's primaries that currently appear usable as backup sources, and the total
/// number.
fn count_sources(replica: &LocalReplica, hash: KeyHash) -> (usize, usize) {
    let Some(rings) = replica.cluster.rings.active() else {
        return (1, 1);
    };
    let partition = rings.placement().ring().partition_of(hash);
    let others = || {
        rings
            .primaries_of(partition)
            .filter(|member| *member != rings.me())
    };
    let intact = others().filter(|member| {
        replica.cluster.peers.is_reachable(member)
            && !replica.with_schedule(|schedule| schedule.is_suspect(partition, member))
    });
    (1 + intact.count(), 1 + others().count())
}

/// The fingerprints of the records that a backup already contains, as pairs of key hash and record hash.
type KnownHashes = HashSet<(u64, u64)>;
/// The hash ranges that remain to be scanned.
type Ranges = VecDeque<HashRange>;

/// The result of one store read for an incremental backup, and the state with which the scan continues.
struct ChangesPage {
    /// Records that the backup lacks, including those marked for garbage collection.
    changed: Vec<StoredRecord>,
    operations: usize,
    /// Fingerprints of the backed-up records that the scan has not yet found unchanged in the store.
    known: KnownHashes,
    remaining: Ranges,
}

/// Scans the next page of the `remaining` hash ranges for records whose fingerprints are not in `known`, the
/// backup's current contents. The inner error identifies a corrupt record.
fn scan_ranges(
    store: &dyn Store,
    mut remaining: Ranges,
    mut known: KnownHashes,
) -> Result<Result<ChangesPage, (Bytes, DecodeError)>, StoreError> {
    let (mut changed, mut operations, mut bytes) = (Vec::new(), 0, 0);
    while operations < OPERATIONS_MAX
        && bytes < PAGE.bytes
        && let Some(range) = remaining.pop_front()
    {
        let page = store.scan(KeySpace::Data, range.as_range(), PAGE)?;
        if let Some((last, _)) = page.entries.last().filter(|_| !page.done) {
            let last = DataKey::parse(last.clone()).map_err(|error| damaged_error(&error))?;
            remaining.push_front(range.after(&last));
        }
        // Charge one extra operation for the seek.
        operations += 1 + page.entries.len() / RECORDS_PER_OPERATION;
        for (position, state) in page.entries {
            bytes += position.len() + state.len();
            if known.remove(&(hash_of(&position).0, record_hash(&position, &state))) {
                continue;
            }
            if let Err(error) = KeyState::decode(state.clone()) {
                return Ok(Err((position, error)));
            }
            changed.push(StoredRecord { position, state });
        }
    }
    Ok(Ok(ChangesPage {
        changed,
        operations,
        known,
        remaining,
    }))
}

/// Reads the next page of records that an incremental backup lacks. A corrupt record is queued for repair and
/// fails the stream.
async fn read_page(records: &Records, remaining: Ranges, known: KnownHashes) -> Result<ChangesPage, Status> {
    let store = &records.store;
    let page = read_store(store, "reading records for a backup", |store| {
        scan_ranges(store, remaining, known)
    })
    .await;
    match page.map_err(|error| data_loss_status(&error))? {
        Ok(page) => Ok(page),
        // Never send a corrupt record. It is fetched from another member instead.
        Err((position, error)) => {
            if let Ok(key) = DataKey::parse(position) {
                // Loading a corrupt record queues it for repair.
                let _ = records.load(&key).await;
            }
            Err(Status::data_loss(format!("a record is damaged: {error}")))
        }
    }
}
