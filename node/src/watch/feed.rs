//! Long-polls the journals of all members for one bucket, and dispatches each change to the matching topics.
//!
//! A feed polls all members, not only primaries, because during a network partition a write may reach only
//! fallback nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::types::{KeyHash, MemberId, PartitionId};
use dynamo_proto::peer::{ChangesRequest, ChangesResponse};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::{TICK, WatchTarget, scan::ScanQueue, topic::Topic};
use crate::{
    cluster::Cluster, failure::Failure, memory::metrics::WatchLimit, replica::LocalReplica, watch::Watches,
};

/// How long a member may hold a long poll open while nothing changes.
const WAIT_MS: u32 = 2000;
/// The pause between two long polls of a member's change journal, which batches the changes of a busy bucket.
const POLL_PAUSE: Duration = Duration::from_millis(10);
/// The delay before retrying a failed poll of a member's change journal.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long a new watch waits for a member to report its recent changes before it starts without that member.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// If a bucket has more watched keys and prefixes than this, members are polled for changes under their
/// longest common prefix instead of under each one.
const PREFIXES_MAX: usize = 64;

pub(super) struct Feed {
    pub(super) bucket: String,
    pub(super) topics: Mutex<Topics>,
    pub(super) scans: ScanQueue,
    /// A counter that each new watch increments. An increment triggers an immediate poll of all members for
    /// changes to the currently watched keys and prefixes.
    round: watch::Sender<u64>,
    members: watch::Sender<BTreeMap<MemberId, JournalProgress>>,
}

/// A feed, which polls all members for one bucket's changes, and the handle that aborts its task on drop.
pub(super) type RunningFeed = (Arc<Feed>, AbortOnDropHandle<()>);

#[derive(Default)]
pub(super) struct Topics {
    keys: BTreeMap<Bytes, Arc<Topic>>,
    prefixes: BTreeMap<Bytes, Arc<Topic>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum JournalProgress {
    /// The member has reported all changes made before this polling round. Each new watch starts a round. 0
    /// means that the member has not responded yet.
    Round(u64),
    Unavailable,
}

/// How many replicas of a watched key or prefix this node currently receives changes from, out of how many.
#[derive(Clone, Copy, Default)]
pub(super) struct ReplicaCoverage {
    pub(super) followed: u32,
    pub(super) replicas: u32,
    /// True if this node receives changes from enough replicas that every acknowledged write is on at least
    /// one of them, so that the watch misses none.
    pub(super) is_sufficient: bool,
    /// True if this node receives changes from at least W members, including itself and fallbacks, so that
    /// its side of a network partition can acknowledge writes.
    pub(super) has_write_quorum: bool,
}

impl Feed {
    pub(super) fn start(watches: &Arc<Watches>, bucket: &str) -> RunningFeed {
        let initial_progress = members(&watches.cluster)
            .into_iter()
            .map(|member| (member, JournalProgress::Round(0)));
        let feed = Arc::new(Self {
            bucket: bucket.to_owned(),
            topics: Mutex::default(),
            scans: ScanQueue::default(),
            round: watch::Sender::new(0),
            members: watch::Sender::new(initial_progress.collect()),
        });
        let (running, watches) = (Arc::clone(&feed), Arc::clone(watches));
        let task = tokio::spawn(async move {
            let follow = Arc::clone(&running).follow_all(Arc::clone(&watches));
            tokio::join!(follow, running.scans.run(&watches, &running.bucket));
        });
        (feed, AbortOnDropHandle::new(task))
    }

    /// Polls all members for the bucket's changes so far, and waits until those have been passed to the
    /// watched keys and prefixes. Skips members that do not respond within `CATCH_UP_MAX`.
    pub(super) async fn catch_up(&self) {
        let mut round = 0;
        self.round.send_modify(|last| {
            *last += 1;
            round = *last;
        });
        let is_behind =
            |progress: &JournalProgress| matches!(progress, JournalProgress::Round(last) if *last < round);
        let mut members = self.members.subscribe();
        let caught_up = members.wait_for(|members| !members.values().any(is_behind));
        if timeout(CATCH_UP_MAX, caught_up).await.is_err() {
            self.members.send_modify(|members| {
                let late = members.values_mut().filter(|progress| is_behind(progress));
                late.for_each(|progress| *progress = JournalProgress::Unavailable);
            });
        }
    }

    /// Returns how many replicas of a watched key this node receives changes from. For a prefix, returns the
    /// lowest number across all partitions.
    ///
    /// # Errors
    /// If this node cannot serve reads.
    pub(super) fn coverage(
        &self,
        replica: &LocalReplica,
        target: &WatchTarget,
    ) -> Result<ReplicaCoverage, Failure> {
        let rings = replica.rings_for_read()?;
        let quorum = rings.quorum_of(&replica.cluster.bucket(&self.bucket))?;
        let quorum = replica.widen(&rings, &self.bucket, quorum);
        let placement = rings.read_placement()?;
        let (ring, members) = (placement.ring(), self.members.borrow());
        let is_followed = |id| matches!(members.get(id), Some(JournalProgress::Round(1..)));
        let followed_members: Vec<bool> = ring
            .members()
            .iter()
            .map(|member| is_followed(&member.id))
            .collect();
        let followed = |partition| {
            let primaries = placement.primaries(partition).iter().take(quorum.n as usize);
            primaries
                .filter(|index| followed_members[usize::from(**index)])
                .count() as u32
        };
        let followed = match target {
            WatchTarget::Key(key) => followed(ring.partition_of(KeyHash::of(&self.bucket, key))),
            WatchTarget::Prefix(_) if !followed_members.contains(&false) => followed(PartitionId(0)),
            WatchTarget::Prefix(_) => (0..ring.partitions())
                .map(PartitionId)
                .map(followed)
                .min()
                .unwrap_or(0),
        };
        let member_count = followed_members.iter().filter(|followed| **followed).count();
        Ok(ReplicaCoverage {
            followed,
            replicas: quorum.n,
            is_sufficient: followed >= quorum.not_found_quorum(),
            has_write_quorum: member_count >= quorum.w as usize,
        })
    }

    async fn follow_all(self: Arc<Self>, watches: Arc<Watches>) {
        let mut followers = BTreeMap::new();
        loop {
            let (members, previous_count) = (members(&watches.cluster), followers.len());
            followers.retain(|member, _| members.contains(member));
            if followers.len() < previous_count {
                self.on_gap();
            }
            self.members
                .send_modify(|known| known.retain(|member, _| members.contains(member)));
            for member in members {
                followers.entry(member).or_insert_with_key(|member| {
                    let follow = Arc::clone(&self).follow(Arc::clone(&watches), member.clone());
                    AbortOnDropHandle::new(tokio::spawn(follow))
                });
            }
            sleep(clock::until_next_tick(TICK)).await;
        }
    }

    async fn follow(self: Arc<Self>, watches: Arc<Watches>, member: MemberId) {
        let mut rounds = self.round.subscribe();
        let (mut cursor, mut progress) = (Bytes::new(), JournalProgress::Unavailable);
        loop {
            let round = *rounds.borrow_and_update();
            let is_long_poll = progress == JournalProgress::Round(round);
            let request = ChangesRequest {
                header: None,
                bucket: self.bucket.clone(),
                prefixes: self.topics.lock().poll_prefixes(),
                cursor: cursor.clone(),
                wait_ms: if is_long_poll { WAIT_MS } else { 0 },
            };
            // Poll in a separate task, so that an abandoned call runs to completion instead of being
            // cancelled.
            let poll = tokio::spawn(poll_member(Arc::clone(&watches), member.clone(), request));
            let response = tokio::select! {
                response = poll => response.ok().flatten(),
                _ = rounds.changed(), if is_long_poll => continue,
            };
            progress = JournalProgress::Unavailable;
            if let Some(response) = response {
                progress = JournalProgress::Round(round);
                if response.missed && !cursor.is_empty() {
                    watches
                        .coordinator
                        .memory
                        .metrics
                        .on_watch_limit(WatchLimit::Journal);
                }
                cursor = Bytes::copy_from_slice(&response.cursor);
                self.dispatch(&watches, &member, &response);
            }
            self.members
                .send_if_modified(|members| members.insert(member.clone(), progress) != Some(progress));
            if progress == JournalProgress::Unavailable {
                sleep(RETRY_PAUSE).await;
            } else if is_long_poll {
                sleep(POLL_PAUSE).await;
            }
        }
    }

    fn dispatch(&self, watches: &Watches, member: &MemberId, response: &ChangesResponse) {
        if response.missed {
            self.on_gap();
        }
        for change in &response.changes {
            let topics = self.topics.lock();
            let exact = topics.keys.get(&change.key);
            for topic in exact
                .into_iter()
                .chain(prefixes_of(&topics.prefixes, &change.key))
            {
                topic.on_change(watches, member, change);
            }
        }
    }

    fn on_gap(&self) {
        for topic in self.topics.lock().iter() {
            topic.on_gap();
        }
    }
}

impl Topics {
    /// Returns the map of watched keys or the map of watched prefixes, whichever `target` belongs in, and the
    /// key or prefix to look up in that map.
    pub(super) fn map_for<'a>(
        &mut self,
        target: &'a WatchTarget,
    ) -> (&mut BTreeMap<Bytes, Arc<Topic>>, &'a Bytes) {
        match target {
            WatchTarget::Key(key) => (&mut self.keys, key),
            WatchTarget::Prefix(prefix) => (&mut self.prefixes, prefix),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.keys.values().chain(self.prefixes.values())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty()
    }

    fn poll_prefixes(&self) -> Vec<Bytes> {
        if self.keys.len() + self.prefixes.len() <= PREFIXES_MAX {
            return self.keys.keys().chain(self.prefixes.keys()).cloned().collect();
        }
        let ends = [&self.keys, &self.prefixes].map(|map| [map.first_key_value(), map.last_key_value()]);
        let ends = ends.into_iter().flatten().flatten().map(|(name, _)| name.clone());
        Vec::from_iter(ends.reduce(|first, other| first.slice(..common_prefix_len(&first, &other))))
    }
}

async fn poll_member(
    watches: Arc<Watches>,
    member: MemberId,
    request: ChangesRequest,
) -> Option<ChangesResponse> {
    if *watches.cluster.rings.active()?.me() == member {
        return super::changes(&watches, request).await.ok();
    }
    let peer = watches
        .cluster
        .membership
        .destination(&member)
        .filter(|_| watches.cluster.peers.is_reachable(&member))?;
    let shutdown = watches.cluster.process.stopping();
    shutdown
        .run_until_cancelled(watches.cluster.peers.poll_changes(&peer, request))
        .await?
}

fn members(cluster: &Cluster) -> BTreeSet<MemberId> {
    let rings = cluster.rings.active();
    rings
        .iter()
        .flat_map(|rings| rings.layouts().members())
        .cloned()
        .collect()
}

/// Returns the entries whose names are prefixes of `key`, longest first, without scanning the map.
pub(super) fn prefixes_of<'a, T>(map: &'a BTreeMap<Bytes, T>, key: &'a Bytes) -> impl Iterator<Item = &'a T> {
    let mut length = Some(key.len());
    std::iter::from_fn(move || {
        loop {
            let (name, entry) = map.range(..=key.slice(..length?)).next_back()?;
            let common_len = common_prefix_len(name, key);
            if common_len == name.len() {
                length = common_len.checked_sub(1);
                return Some(entry);
            }
            length = Some(common_len);
        }
    })
}

/// Returns the length of the longest common prefix.
fn common_prefix_len(first: &[u8], other: &[u8]) -> usize {
    first.iter().zip(other).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(40), ..ProptestConfig::default() })]
        #[test]
        fn every_prefix_of_a_key_is_found(names in vec(vec(0..3_u8, 0..5), 0..30), key in vec(0..3_u8, 1..6)) {
            let all: BTreeMap<_, _> = names.into_iter().map(|name| (Bytes::from(name.clone()), name)).collect();
            let expected: Vec<_> = all.values().rev().filter(|name| key.starts_with(name)).collect();
            let key = Bytes::from(key);
            prop_assert_eq!(prefixes_of(&all, &key).collect::<Vec<_>>(), expected);
        }
    }
}
