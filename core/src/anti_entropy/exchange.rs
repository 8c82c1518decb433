//! An anti-entropy exchange of one partition between two replicas. The initiator runs this state machine.
//! Paper: §4.7.
//!
//! ```text
//!   initiator                                    peer
//!   root, then children of nodes that differ ──▶ RequestHashes  at most 4 levels; ends if the roots match
//!   keys of leaves that differ               ──▶ RequestKeys    both lists are read page by page
//!   keys that differ or only the peer has    ◀── Pull           merged locally
//!   keys that only the initiator has, or on
//!   which the peer is behind after the pull  ──▶ Push           merged on the peer
//! ```
//!
//! Both replicas continue to accept writes. The initiator's tree is a snapshot from the start of the
//! exchange; everything else is read on demand. A key that changes concurrently is compared in its new state.
//! A key that is garbage-collected concurrently causes no error and is not restored.
//!
//! A suspect replica has lost an unknown set of writes, so it only receives data (see [`crate::recovery`]).
//! As the initiator it uses [`ExchangeMode::PullOnly`]; as the peer, nothing is pulled from it. Only if no
//! complete replica is left do suspect replicas merge each other's data, with [`ExchangeMode::PullFromAny`].

use std::collections::VecDeque;

use super::lists::{KeyLists, ListSide, RecordHashes};
use super::tree::MerkleTree;
use crate::version::KeyState;
use crate::{listing::Position, mutant};

/// Maximum number of Merkle tree hashes requested in one anti-entropy message.
pub const HASHES_PER_MESSAGE: usize = 256;
/// Maximum number of Merkle tree leaves whose keys are requested in one anti-entropy message. Each leaf costs
/// a seek in the store.
pub const LEAVES_PER_MESSAGE: usize = 64;
/// Maximum number of keys listed in one anti-entropy message.
pub const KEYS_PER_MESSAGE: usize = 256;
/// Maximum number of records in one anti-entropy pull or push. The caller transfers fewer at a time if they
/// are large.
pub const RECORDS_PER_TRANSFER: usize = 256;

/// Maximum number of keys, present locally but not on the anti-entropy peer, that
/// [`Exchange::local_only_keys`] reports.
pub const LOCAL_ONLY_KEYS_MAX: usize = 10_000;

/// The directions in which an anti-entropy exchange transfers records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExchangeMode {
    /// Pull and push, so that both replicas end up with all records.
    Both,
    /// Anti-entropy only pulls records from the peer. A suspect store (one that may have lost writes) must
    /// not push, because it may have values whose tombstones have been collected.
    PullOnly,
    /// Like `PullOnly`, but also pulls from a suspect peer (one that may have lost writes). Used when no
    /// better replica is left.
    PullFromAny,
    /// Only pushes records, so that a node whose disk is full can hand them off.
    PushOnly,
}

/// The key and hash of a record, as listed in a [`KeyPage`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySummary {
    /// The record's position in ring order, which includes its bucket and key.
    pub position: Position,
    /// The record's [`record_hash`](super::record_hash).
    pub hash: u64,
}

/// One page of the keys in a set of Merkle tree leaves, compared during anti-entropy. Records that are marked
/// for garbage collection are omitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPage {
    /// The page's keys with their record hashes, strictly ascending by position (ring order). At most
    /// [`KEYS_PER_MESSAGE`] keys, and fewer if reading them would be slow.
    pub keys: Vec<KeySummary>,
    /// True if more keys may follow. `keys` must then not be empty.
    pub more: bool,
}

/// The outcome of pulling one key from a peer during anti-entropy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PullResult {
    /// The peer's state was received and durably merged.
    Merged {
        /// The merged state has changes that the peer lacks.
        is_peer_behind: bool,
    },
    /// The peer sent nothing, because it has no changes beyond the local state in the request. See
    /// [`has_changes_for`].
    NothingNewer,
    /// The peer no longer has the key, because it was garbage-collected.
    Gone,
    /// The record could not be read, sent or merged.
    Failed,
}

/// The outcome of pushing one key to a peer during anti-entropy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PushResult {
    /// The peer has durably merged the record.
    Merged,
    /// Nothing was sent, because the local record is gone or marked for garbage collection.
    Gone,
    /// The record could not be read, sent or merged.
    Failed,
}

/// An input to the state machine of an anti-entropy exchange: the result of the last effect, or a failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExchangeEvent {
    /// Starts the anti-entropy exchange. Must be the first event.
    Start,
    /// The peer's Merkle tree hashes, in response to `RequestHashes`.
    PeerHashes {
        /// One hash per requested Merkle tree node, in request order.
        hashes: Vec<u64>,
        /// True if the anti-entropy peer may have lost writes to this partition and has not recovered them.
        suspect: bool,
    },
    /// A page of the peer's keys and record hashes, in response to `RequestKeys`.
    PeerKeys {
        /// A page of the peer's current keys.
        page: KeyPage,
        /// True if the anti-entropy peer may have lost writes to this partition and has not recovered them.
        suspect: bool,
    },
    /// A page of this node's keys and record hashes: the result of the `LocalKeys` effect.
    LocalKeys(KeyPage),
    /// The per-key results of fetching records from the anti-entropy peer (the `Pull` effect).
    Pulled {
        /// Results for a non-empty prefix of the requested positions. The remaining positions are requested
        /// again.
        results: Vec<PullResult>,
        /// True if the anti-entropy peer may have lost writes to this partition and has not recovered them. A
        /// peer that lost its disk during the exchange reports every key as gone.
        suspect: bool,
    },
    /// The per-key results of sending records to the anti-entropy peer (the `Push` effect), for a non-empty
    /// prefix of the positions. The remaining positions are pushed again.
    Pushed(Vec<PushResult>),
    /// A possible response to any anti-entropy request: the peer is rebuilding its Merkle tree, or has no
    /// tree for the partition.
    PeerNotReady {
        /// True if the anti-entropy peer may have lost writes to this partition and has not recovered them.
        suspect: bool,
    },
    /// The last requested action failed, on the peer or in the local store. This ends the anti-entropy
    /// exchange.
    Failed,
}

/// An action that the caller must perform for an anti-entropy exchange. The caller responds to each with one
/// event, and may delay doing so.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExchangeEffect {
    /// Request tree hashes from the peer; see [`MerkleTree::hashes_of`].
    RequestHashes {
        /// The tree level; 0 is the root.
        level: u32,
        /// Indexes of the Merkle tree nodes whose hashes are requested, in ascending order, at most
        /// [`HASHES_PER_MESSAGE`].
        nodes: Vec<u32>,
    },
    /// Request a page of keys from the peer.
    RequestKeys {
        /// Indexes of the Merkle tree leaves whose keys are listed, in ascending order, at most
        /// [`LEAVES_PER_MESSAGE`].
        leaves: Vec<u32>,
        /// The page starts after this position, or at the first key of the leaves if `None`.
        after: Option<Position>,
    },
    /// Read a page of keys and record hashes from the local store, to compare with the anti-entropy peer's.
    LocalKeys {
        /// Indexes of the Merkle tree leaves whose keys are listed, in ascending order, at most
        /// [`LEAVES_PER_MESSAGE`].
        leaves: Vec<u32>,
        /// The page starts after this position, or at the first key of the leaves if `None`.
        after: Option<Position>,
    },
    /// Fetch records from the peer and merge them durably. At most [`RECORDS_PER_TRANSFER`].
    Pull {
        /// The keys to pull, all of which the peer has listed.
        positions: Vec<Position>,
    },
    /// Send the current state of records for the peer to merge. At most [`RECORDS_PER_TRANSFER`].
    Push {
        /// The keys whose records are sent to the anti-entropy peer.
        positions: Vec<Position>,
    },
    /// The anti-entropy exchange has ended, successfully or not; the report has the outcome.
    Done(ExchangeReport),
}

/// The outcome and statistics of an anti-entropy exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ExchangeReport {
    /// Number of records received from the peer.
    pub keys_pulled: u64,
    /// Number of records sent to the peer.
    pub keys_pushed: u64,
    /// Number of tree hashes compared.
    pub hashes_compared: u64,
    /// Number of keys whose hashes were compared.
    pub keys_compared: u64,
    /// True if the anti-entropy exchange ran to its end without a failure. Differences may remain if the
    /// exchange was pull-only or the peer may have lost writes.
    pub finished: bool,
    /// True if the anti-entropy exchange `finished`, and all data that the peer had at its start is merged
    /// locally, unless the mode is `PushOnly`. Never true if the peer is suspect.
    ///
    /// Pulled records are durable. Records that were already equal may stem from writes that are not yet
    /// synced, so a caller that relies on this flag must sync the store first.
    pub complete: bool,
    /// True if the anti-entropy peer may have lost writes to this partition and has not recovered them. Set
    /// regardless of the outcome.
    pub peer_suspect: bool,
    /// True if the anti-entropy exchange finished and all of the peer's data is merged locally. Unlike
    /// `complete`, this can also be true for a suspect peer, which may have lost writes.
    pub merged: bool,
    /// True if the anti-entropy exchange could not run because a Merkle tree is being rebuilt, as after every
    /// start, or the peer is busy with another exchange of the partition.
    pub not_ready: bool,
}

/// The state machine of one anti-entropy exchange of one partition with one peer. At most one effect is
/// outstanding at a time.
#[derive(Debug)]
pub struct Exchange {
    tree: MerkleTree,
    mode: ExchangeMode,
    /// At least one key failed to transfer. The exchange continues with the other keys.
    key_failed: bool,
    stage: Stage,
    /// For each Merkle tree level, the nodes that differ from the peer's and whose children have not been
    /// compared yet. At the leaf level, the leaves whose keys must be listed.
    differing: Vec<VecDeque<u32>>,
    lists: Option<KeyLists>,
    pulls: VecDeque<Position>,
    pushes: VecDeque<Position>,
    /// With [`ExchangeMode::PullFromAny`]: the keys that only this replica has.
    local_only_keys: Vec<Position>,
    report: ExchangeReport,
}

/// The request whose result an anti-entropy exchange is waiting for.
#[derive(Debug)]
enum Stage {
    New,
    Hashes { level: u32, nodes: Vec<u32> },
    PeerKeys,
    LocalKeys,
    Pull(Vec<Position>),
    Push(Vec<Position>),
    Done,
}

/// Returns true if merging `local` would change the replica that has `remote`, which may be given [without
/// values](KeyState::without_values). Call this only for records whose current hashes differ.
///
/// A replica checks this before sending a record that the other side already has in some state. So a record
/// that is stale on one side is transferred only once, in the right direction.
pub fn has_changes_for(local: &KeyState, remote: &KeyState) -> bool {
    let local = local.without_values();
    let mut merged = remote.without_values();
    // Records that differ only in their values are corrupt. Merging the full records makes both sides
    // converge.
    merged.merge(&local) || local == remote.without_values()
}

impl Exchange {
    /// Creates an exchange. `tree` is a snapshot of this replica's tree, taken no later than the start of the
    /// exchange.
    pub fn new(tree: MerkleTree, mode: ExchangeMode) -> Self {
        let levels = tree.shape().leaf_level() as usize + 1;
        Self {
            tree,
            mode,
            key_failed: false,
            stage: Stage::New,
            differing: vec![VecDeque::new(); levels],
            lists: None,
            pulls: VecDeque::new(),
            pushes: VecDeque::new(),
            local_only_keys: Vec::new(),
            report: ExchangeReport::default(),
        }
    }

    /// Processes an event and returns the next action. After `Done`, every call returns `Done` again.
    ///
    /// An unexpected or invalid response ends the exchange as unfinished.
    pub fn step(&mut self, event: ExchangeEvent) -> ExchangeEffect {
        let stage = std::mem::replace(&mut self.stage, Stage::Done);
        mutant!("SuspectsAreSources", let event = {
            let mut event = event;
            if let ExchangeEvent::PeerHashes { suspect, .. }
            | ExchangeEvent::PeerKeys { suspect, .. }
            | ExchangeEvent::Pulled { suspect, .. } = &mut event
            {
                *suspect = false;
            }
            event
        });
        let is_valid = match (stage, event) {
            (Stage::New, ExchangeEvent::Start) => return self.request_hashes(0, vec![0]),
            (Stage::Hashes { level, nodes }, ExchangeEvent::PeerHashes { hashes, suspect }) => {
                self.report.peer_suspect |= suspect;
                self.compare_hashes(level, &nodes, &hashes)
            }
            (Stage::PeerKeys, ExchangeEvent::PeerKeys { page, suspect }) => {
                self.report.peer_suspect |= suspect;
                self.on_key_page(ListSide::Peer, page)
            }
            (Stage::LocalKeys, ExchangeEvent::LocalKeys(page)) => self.on_key_page(ListSide::Local, page),
            (Stage::Pull(positions), ExchangeEvent::Pulled { results, suspect }) => {
                self.report.peer_suspect |= suspect;
                self.on_pulled(positions, &results)
            }
            (Stage::Push(positions), ExchangeEvent::Pushed(results)) => self.on_pushed(positions, &results),
            (_, ExchangeEvent::PeerNotReady { suspect }) => {
                self.report.peer_suspect |= suspect;
                self.report.not_ready = true;
                false
            }
            _ => false,
        };
        if is_valid {
            self.next_effect()
        } else {
            ExchangeEffect::Done(self.report)
        }
    }

    /// Returns the outcome and statistics of the anti-entropy exchange so far, which is final after `Done`.
    pub fn report(&self) -> ExchangeReport {
        self.report
    }

    /// With [`ExchangeMode::PullFromAny`], returns the first [`LOCAL_ONLY_KEYS_MAX`] keys for which the peer
    /// has neither a value nor a tombstone.
    pub fn local_only_keys(&self) -> &[Position] {
        &self.local_only_keys
    }

    fn can_push(&self) -> bool {
        matches!(self.mode, ExchangeMode::Both | ExchangeMode::PushOnly)
    }

    fn can_pull(&self) -> bool {
        match self.mode {
            ExchangeMode::Both | ExchangeMode::PullOnly => !self.report.peer_suspect,
            ExchangeMode::PullFromAny => true,
            ExchangeMode::PushOnly => false,
        }
    }

    /// Returns the next effect. Full batches of pending transfers take priority over further comparison,
    /// which keeps the queues short.
    fn next_effect(&mut self) -> ExchangeEffect {
        if !self.can_push() && !self.can_pull() {
            return self.finish();
        }
        if !self.can_pull() {
            // The peer turned out to be suspect. Push the keys that were queued for pulling instead, since it
            // may need them.
            let pulls = std::mem::take(&mut self.pulls);
            self.pushes.extend(pulls);
        }
        let is_compared = self.lists.is_none() && self.differing.iter().all(VecDeque::is_empty);
        if self.pulls.len() >= RECORDS_PER_TRANSFER || (is_compared && !self.pulls.is_empty()) {
            let positions = drain_front(&mut self.pulls, RECORDS_PER_TRANSFER);
            self.stage = Stage::Pull(positions.clone());
            return ExchangeEffect::Pull { positions };
        }
        if self.pushes.len() >= RECORDS_PER_TRANSFER || (is_compared && !self.pushes.is_empty()) {
            let positions = drain_front(&mut self.pushes, RECORDS_PER_TRANSFER);
            self.stage = Stage::Push(positions.clone());
            return ExchangeEffect::Push { positions };
        }
        self.continue_comparison()
    }

    /// Returns the next request in the comparison of the two Merkle trees, deepest level first, which keeps
    /// the list of differing nodes short.
    fn continue_comparison(&mut self) -> ExchangeEffect {
        if let Some(lists) = self.lists.take() {
            return self.request_keys(lists);
        }
        let shape = self.tree.shape();
        let Some(level) = self.differing.iter().rposition(|nodes| !nodes.is_empty()) else {
            return self.finish();
        };
        let differing = &mut self.differing[level];
        if level as u32 == shape.leaf_level() {
            let leaves = drain_front(differing, LEAVES_PER_MESSAGE);
            return self.request_keys(KeyLists::new(shape, leaves));
        }
        let mut children = Vec::with_capacity(HASHES_PER_MESSAGE);
        while let Some(node) = differing.front() {
            let node_children = shape.children(level as u32, *node);
            if children.len() + node_children.size_hint().0 > HASHES_PER_MESSAGE {
                break;
            }
            children.extend(node_children);
            differing.pop_front();
        }
        self.request_hashes(level as u32 + 1, children)
    }

    fn request_hashes(&mut self, level: u32, nodes: Vec<u32>) -> ExchangeEffect {
        self.stage = Stage::Hashes {
            level,
            nodes: nodes.clone(),
        };
        ExchangeEffect::RequestHashes { level, nodes }
    }

    fn compare_hashes(&mut self, level: u32, nodes: &[u32], remote: &[u64]) -> bool {
        let Some(local) = self.tree.hashes_of(level, nodes) else {
            return false;
        };
        if local.len() != remote.len() {
            return false;
        }
        self.report.hashes_compared += remote.len() as u64;
        let mismatches = nodes.iter().zip(local.iter().zip(remote));
        let mismatches = mismatches.filter(|(_, (local, remote))| local != remote);
        self.differing[level as usize].extend(mismatches.map(|(node, _)| *node));
        true
    }

    fn request_keys(&mut self, lists: KeyLists) -> ExchangeEffect {
        let leaves = lists.leaves().to_vec();
        let Some((side, after)) = lists.next() else {
            return self.continue_comparison();
        };
        self.lists = Some(lists);
        match side {
            ListSide::Peer => {
                self.stage = Stage::PeerKeys;
                ExchangeEffect::RequestKeys { leaves, after }
            }
            ListSide::Local => {
                self.stage = Stage::LocalKeys;
                ExchangeEffect::LocalKeys { leaves, after }
            }
        }
    }

    fn on_key_page(&mut self, side: ListSide, page: KeyPage) -> bool {
        let Some(mut lists) = self.lists.take() else {
            return false;
        };
        if !lists.add_page(side, page) {
            return false;
        }
        let (peer, local) = lists.take_comparable();
        self.lists = lists.next().is_some().then_some(lists);
        self.compare_keys(peer, local);
        true
    }

    fn compare_keys(&mut self, peer: RecordHashes, mut local: RecordHashes) {
        for (position, peer_hash) in peer {
            self.report.keys_compared += 1;
            match local.remove(&position) {
                Some(local_hash) if local_hash == peer_hash => {}
                Some(_) if !self.can_pull() => self.pushes.push_back(position),
                None if !self.can_pull() => {}
                Some(_) | None => self.pulls.push_back(position),
            }
        }
        self.report.keys_compared += local.len() as u64;
        if self.mode == ExchangeMode::PullFromAny {
            let capacity = LOCAL_ONLY_KEYS_MAX - self.local_only_keys.len();
            self.local_only_keys.extend(local.keys().take(capacity).cloned());
        }
        if self.can_push() {
            self.pushes.extend(local.into_keys());
        }
    }

    fn on_pulled(&mut self, mut positions: Vec<Position>, results: &[PullResult]) -> bool {
        if results.is_empty() || results.len() > positions.len() {
            return false;
        }
        for position in positions.drain(results.len()..).rev() {
            self.pulls.push_front(position);
        }
        for (position, result) in positions.into_iter().zip(results) {
            let push = match result {
                PullResult::Merged { is_peer_behind } => {
                    self.report.keys_pulled += 1;
                    *is_peer_behind
                }
                PullResult::NothingNewer => true,
                PullResult::Gone => false,
                PullResult::Failed => {
                    self.key_failed = true;
                    false
                }
            };
            if push && self.can_push() {
                self.pushes.push_back(position);
            }
        }
        true
    }

    fn on_pushed(&mut self, mut positions: Vec<Position>, results: &[PushResult]) -> bool {
        if results.is_empty() || results.len() > positions.len() {
            return false;
        }
        for position in positions.drain(results.len()..).rev() {
            self.pushes.push_front(position);
        }
        for result in results {
            match result {
                PushResult::Merged => self.report.keys_pushed += 1,
                PushResult::Gone => {}
                PushResult::Failed => self.key_failed = true,
            }
        }
        true
    }

    fn finish(&mut self) -> ExchangeEffect {
        self.stage = Stage::Done;
        self.report.finished = !self.key_failed;
        self.report.complete = self.report.finished && !self.report.peer_suspect;
        self.report.merged = self.report.finished && self.can_pull();
        ExchangeEffect::Done(self.report)
    }
}

fn drain_front<T>(queue: &mut VecDeque<T>, count: usize) -> Vec<T> {
    queue.drain(..queue.len().min(count)).collect()
}
