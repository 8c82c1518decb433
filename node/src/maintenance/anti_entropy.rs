//! Anti-entropy: runs the core's exchange state machine against a peer. Paper: §4.7.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use dynamo_core::{
    admission::Pace,
    anti_entropy::{
        Exchange, ExchangeEffect, ExchangeEvent, ExchangeMode, ExchangeReport, KeyPage, KeySummary,
        MerkleTree, PullResult, PushResult, has_changes_for, record_hash,
    },
    listing::Position,
    mutant,
    types::{MemberId, PartitionId},
    version::KeyState,
};
use dynamo_proto::peer::{self, fetched::Result as FetchResult};
use dynamo_storage::{DataKey, StoreError};
use futures::future::join_all;

use super::Task;
use crate::{
    cluster::peers::{CallError, Destination},
    maintenance::Maintenance,
    replica::TRANSFER_BYTES_MAX,
};

pub(crate) mod responder;

mod resurrection;

/// Runs an anti-entropy exchange of one partition with one peer, and repairs differences as far as `mode`
/// allows. Returns `None` if the local Merkle tree is not ready or the peer's address is unknown.
pub(crate) async fn run(
    maintenance: &Arc<Maintenance>,
    task: Task,
    partition: PartitionId,
    member: &MemberId,
    mode: ExchangeMode,
) -> Option<ExchangeReport> {
    let tree = maintenance.replica.records.tree(partition)?;
    let context = ExchangeContext {
        to: maintenance.cluster.membership.destination(member)?,
        maintenance: Arc::clone(maintenance),
        partition,
        task,
        newer_peer_ms: AtomicU64::new(0),
        newer_local_ms: AtomicU64::new(0),
    };
    let mut machine = Exchange::new(tree, mode);
    let mut effect = machine.step(ExchangeEvent::Start);
    loop {
        let event = match effect {
            ExchangeEffect::RequestHashes { level, nodes } => context.request_hashes(level, nodes).await,
            ExchangeEffect::RequestKeys { leaves, after } => context.peer_keys(leaves, after).await,
            ExchangeEffect::LocalKeys { leaves, after } => context.local_keys(leaves, after).await,
            ExchangeEffect::Pull { positions } => context.pull(positions).await,
            ExchangeEffect::Push { positions } => context.push(positions).await,
            ExchangeEffect::Done(report) => {
                maintenance.metrics.record_exchange(&report);
                if report.finished || report.peer_suspect {
                    maintenance.replica.with_schedule(|schedule| {
                        schedule.set_peer_suspect(partition, member, report.peer_suspect);
                    });
                }
                resurrection::report_resurrected(
                    &maintenance.replica,
                    machine.local_only_keys(),
                    context.newer_peer_ms.into_inner(),
                )
                .await;
                return Some(report);
            }
        };
        effect = machine.step(event);
    }
}

/// Returns true if `partition` is worth copying from the peer `to`: both nodes have a Merkle tree, the roots
/// differ, and the peer is not itself recovering lost writes (unless the local recovery accepts such
/// sources).
pub(super) async fn roots_differ(
    maintenance: &Arc<Maintenance>,
    task: Task,
    partition: PartitionId,
    to: &Destination,
) -> bool {
    let Some(root) = maintenance
        .replica
        .records
        .trees
        .with_tree(partition, MerkleTree::root)
    else {
        return false;
    };
    let context = ExchangeContext {
        to: to.clone(),
        maintenance: Arc::clone(maintenance),
        partition,
        task,
        newer_peer_ms: AtomicU64::new(0),
        newer_local_ms: AtomicU64::new(0),
    };
    let event = context.request_hashes(0, vec![0]).await;
    let accepts_suspect_source = || {
        let mode = maintenance
            .replica
            .trust
            .with_recovery(|recovery| recovery.mode(partition));
        mode == Some(ExchangeMode::PullFromAny)
    };
    matches!(event, ExchangeEvent::PeerHashes { hashes, suspect } if hashes != [root] && (!suspect || accepts_suspect_source()))
}

struct ExchangeContext {
    maintenance: Arc<Maintenance>,
    to: Destination,
    partition: PartitionId,
    task: Task,
    /// The time of the peer's data in Unix milliseconds, if the local data is so much older that it may
    /// resurrect deleted keys. Otherwise 0.
    newer_peer_ms: AtomicU64,
    /// The time of the local data in Unix milliseconds, if the peer's data is so much older that it may
    /// resurrect deleted keys. Otherwise 0.
    newer_local_ms: AtomicU64,
}

impl ExchangeContext {
    async fn request_hashes(&self, level: u32, nodes: Vec<u32>) -> ExchangeEvent {
        self.maintenance.throttle.acquire(self.task, 1, 0).await;
        let request = peer::TreeHashesRequest {
            header: Some(self.to.header()),
            partition: self.partition.0,
            level,
            nodes,
            unmark: level == 0 && matches!(self.task, Task::Recovery | Task::Transfer),
            relayed: false,
        };
        match self
            .maintenance
            .cluster
            .peers
            .tree_hashes(&self.to, request)
            .await
        {
            Ok(response) => {
                // A peer that is only waiting for confirmation of its store has most likely lost no data.
                let is_unconfirmed = response.suspect && response.copy() == peer::Copy::Uncompared;
                let suspect = response.suspect && !is_unconfirmed;
                let is_older = response.copy() == peer::Copy::Older;
                let (newer_peer_ms, newer_local_ms) =
                    resurrection::newer_snapshot_times(&self.maintenance.replica, &response);
                self.newer_peer_ms.store(newer_peer_ms, Relaxed);
                self.newer_local_ms.store(newer_local_ms, Relaxed);
                self.maintenance
                    .replica
                    .trust
                    .with_recovery(|recovery| recovery.set_peer_rolled_back(&self.to.member, is_older));
                if response.not_ready || is_unconfirmed {
                    return ExchangeEvent::PeerNotReady { suspect };
                }
                let hashes = response.hashes;
                ExchangeEvent::PeerHashes { hashes, suspect }
            }
            Err(error) => self.on_call_failed("comparing hashes", &error),
        }
    }

    async fn peer_keys(&self, leaves: Vec<u32>, after: Option<Position>) -> ExchangeEvent {
        self.maintenance.throttle.acquire(self.task, 1, 0).await;
        let request = peer::TreeKeysRequest {
            header: Some(self.to.header()),
            partition: self.partition.0,
            leaves,
            after: after.map_or_default(|position| position.as_bytes().clone()),
        };
        match self.maintenance.cluster.peers.tree_keys(&self.to, request).await {
            Ok(response) => keys_to_event(response),
            Err(error) => self.on_call_failed("listing keys", &error),
        }
    }

    async fn local_keys(&self, leaves: Vec<u32>, after: Option<Position>) -> ExchangeEvent {
        self.maintenance.throttle.acquire(self.task, 1, 0).await;
        match self
            .maintenance
            .replica
            .records
            .keys_of_leaves(self.partition, leaves, after)
            .await
        {
            Ok(page) => ExchangeEvent::LocalKeys(page),
            Err(error) => {
                tracing::warn!(partition = self.partition.0, %error, "anti-entropy failed to list local keys");
                ExchangeEvent::Failed
            }
        }
    }

    /// Fetches records from the peer and merges them durably.
    async fn pull(&self, positions: Vec<Position>) -> ExchangeEvent {
        let mut keys = Vec::with_capacity(positions.len());
        let newer_local_ms = self.newer_local_ms.load(Relaxed);
        let mut absent = Vec::new();
        for position in &positions {
            let Ok(known) = self.load_including_marked(position).await else {
                return ExchangeEvent::Failed;
            };
            if known.is_none() && newer_local_ms > 0 {
                absent.push(position.clone());
            }
            keys.push(fetch_key(position, known));
        }
        self.maintenance
            .throttle
            .acquire(self.task, positions.len() as u32, 0)
            .await;
        let request = peer::FetchRequest {
            header: Some(self.to.header()),
            keys,
            bulk: self.task.pace() == Pace::Bulk,
        };
        let response = match self.maintenance.cluster.peers.fetch(&self.to, request).await {
            Ok(response) => response,
            Err(error) => return self.on_call_failed("fetching records", &error),
        };
        self.maintenance
            .throttle
            .on_backpressure(self.task, response.congested, response.pause_ms);
        let mut bytes = 0;
        // Merge concurrently, so that the writer syncs the records in one group commit.
        let merges = positions
            .into_iter()
            .zip(response.fetched)
            .map(|(position, fetched)| {
                if let Some(FetchResult::State(state)) = &fetched.result {
                    bytes += state.len() as u64;
                }
                self.apply_fetched(position, fetched)
            });
        let results = join_all(merges).await;
        resurrection::report_resurrected(&self.maintenance.replica, &absent, newer_local_ms).await;
        self.maintenance.metrics.record_pulled("exchange", bytes);
        if matches!(self.task, Task::Recovery | Task::Transfer) {
            self.maintenance.cluster.rings.on_pulled(bytes);
        }
        self.maintenance.throttle.acquire(self.task, 0, bytes).await;
        if results.is_empty() {
            return ExchangeEvent::Failed;
        }
        ExchangeEvent::Pulled {
            results,
            suspect: response.suspect,
        }
    }

    async fn apply_fetched(&self, position: Position, fetched: peer::Fetched) -> PullResult {
        match fetched.result {
            Some(FetchResult::State(state)) => self.merge(position, state).await,
            Some(FetchResult::NoNews(_)) => PullResult::NothingNewer,
            Some(FetchResult::Gone(_)) => PullResult::Gone,
            None => PullResult::Failed,
        }
    }

    async fn merge(&self, position: Position, state: Bytes) -> PullResult {
        let (Ok(key), Ok(state)) = (
            DataKey::parse(position.as_bytes().clone()),
            KeyState::decode(state),
        ) else {
            tracing::warn!(
                peer = %self.to.member,
                "anti-entropy: a peer sent a record that cannot be decoded; skipping it"
            );
            return PullResult::Failed;
        };
        let merged = self.maintenance.replica.repair(key, state.clone(), true).await;
        match (merged, self.load_unmarked(&position).await) {
            (Ok(_), Ok(Some(local))) => PullResult::Merged {
                is_peer_behind: local != state && has_changes_for(&local, &state),
            },
            (Ok(_), Ok(None)) => PullResult::Merged {
                is_peer_behind: false,
            },
            _ => PullResult::Failed,
        }
    }

    /// Sends the local records at `positions` (storage keys) to the anti-entropy peer, which responds once
    /// they are on its disk.
    async fn push(&self, positions: Vec<Position>) -> ExchangeEvent {
        let mut results = Vec::new();
        let mut states = Vec::new();
        let mut bytes = 0;
        for position in positions {
            if bytes > TRANSFER_BYTES_MAX {
                break;
            }
            match self.load_unmarked(&position).await {
                Ok(Some(state)) => {
                    let state = state.encode();
                    bytes += state.len();
                    let position = position.as_bytes().clone();
                    states.push(peer::StoredState { position, state });
                    results.push(PushResult::Merged);
                }
                Ok(None) => results.push(PushResult::Gone),
                Err(()) => results.push(PushResult::Failed),
            }
        }
        mutant!("OneWayExchange", return ExchangeEvent::Pushed(results));
        if states.is_empty() {
            return ExchangeEvent::Pushed(results);
        }
        let throttle = &self.maintenance.throttle;
        throttle
            .acquire(self.task, states.len() as u32, bytes as u64)
            .await;
        let request = peer::StoreRequest {
            header: Some(self.to.header()),
            states,
        };
        match self.maintenance.cluster.peers.store(&self.to, request).await {
            Ok(_) => ExchangeEvent::Pushed(results),
            Err(error) => self.on_call_failed("storing records", &error),
        }
    }

    /// Loads the local record even if it is marked for garbage collection. Only a new write may clear the
    /// mark, not the same state pulled from a peer that the round has not reached yet.
    async fn load_including_marked(&self, position: &Position) -> Result<Option<KeyState>, ()> {
        let key = DataKey::parse(position.as_bytes().clone()).map_err(drop)?;
        self.maintenance
            .replica
            .records
            .load(&key)
            .await
            .map_err(|error| log_read_error(&key, &error))
    }

    /// Loads the local record, treating one that is marked for garbage collection as absent.
    async fn load_unmarked(&self, position: &Position) -> Result<Option<KeyState>, ()> {
        let key = DataKey::parse(position.as_bytes().clone()).map_err(drop)?;
        let result = self.maintenance.replica.records.load_unmarked(&key).await;
        result.map_err(|error| log_read_error(&key, &error))
    }

    fn on_call_failed(&self, operation: &str, error: &CallError) -> ExchangeEvent {
        tracing::debug!(
            peer = %self.to.member,
            partition = self.partition.0,
            error = error.status.message(),
            "anti-entropy failed while {operation}"
        );
        ExchangeEvent::Failed
    }
}

/// Converts a peer's page of keys into an event for the exchange.
pub(super) fn keys_to_event(response: peer::TreeKeysResponse) -> ExchangeEvent {
    let (suspect, more) = (response.suspect, response.more);
    if response.not_ready {
        return ExchangeEvent::PeerNotReady { suspect };
    }
    let summary = |key: peer::TreeKey| {
        let position = DataKey::parse(key.position).ok()?.position();
        Some(KeySummary {
            position,
            hash: key.hash,
        })
    };
    match response.keys.into_iter().map(summary).collect() {
        Some(keys) => ExchangeEvent::PeerKeys {
            page: KeyPage { keys, more },
            suspect,
        },
        None => ExchangeEvent::Failed,
    }
}

/// Builds the request for a record of which this node has the state `known`.
pub(super) fn fetch_key(position: &Position, known: Option<KeyState>) -> peer::FetchKey {
    let hash_of = |state: &KeyState| record_hash(position.as_bytes(), &state.encode());
    peer::FetchKey {
        position: position.as_bytes().clone(),
        known_hash: known.as_ref().map_or_default(hash_of),
        known: known.map(|state| state.without_values().encode()),
    }
}

fn log_read_error(key: &DataKey, error: &StoreError) {
    tracing::warn!(key_hash = %key.hash(), %error, "anti-entropy failed to read a record");
}
