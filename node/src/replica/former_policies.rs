//! Keeps reads consistent after a bucket's replica counts (N, R, W) change. Until anti-entropy has compared a
//! local partition with the primaries that accepted writes under the former counts, the replica fetches each
//! requested key from those primaries.
//!
//! Coordinators send their policy version with these reads, so that a replica that has not received the
//! change fetches it first. R + W > N therefore holds from the first read on. The rule is in
//! [`dynamo_core::bucket::former`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    availability::{MemberReport, PartitionSet},
    bucket::{
        BucketPolicy,
        former::{FormerPolicies, can_serve_reads},
    },
    mutant,
    quorum::Quorum,
    types::{KeyHash, MemberId, PartitionId},
    version::KeyState,
};
use dynamo_proto::peer::{FetchKey, FetchRequest, GossipDelta, fetched::Result as FetchResult};
use dynamo_storage::{Batch, DataKey, KeySpace, Store, format};
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::{
    cluster::{ActiveRings, peers::Destination},
    failure::Failure,
    replica::LocalReplica,
};

/// Metadata key of the replaced bucket policies whose N, R and W still affect reads. Older releases ignore
/// it.
const METADATA_KEY: &[u8] = b"former-policies";
const RECORD_FORMAT: u8 = 1;

/// Bucket policies that were replaced by ones with different replica counts (N, R, W). They are retained
/// while any member may lack writes that were made under them.
#[derive(Debug, Default)]
pub(super) struct FormerPolicyState {
    policies: OnceLock<Mutex<FormerPolicies>>,
    /// True if any replaced bucket policy still affects reads. Checked on every read, and almost always
    /// false.
    has_any: AtomicBool,
}

/// Describes the writes that a local replica may have missed before its bucket's N, R or W was changed.
struct PossibleGap {
    /// The quorum of each replaced bucket policy, with the preference list positions of the primaries whose
    /// writes this node already has.
    former: Vec<(Quorum, BTreeSet<usize>)>,
    /// The other reachable primaries that may have writes that the local replica missed under a replaced
    /// bucket policy, with their preference list positions.
    others: Vec<(usize, MemberId)>,
}

fn load_policies(store: &dyn Store, ended_ms: u64) -> Result<FormerPolicies, String> {
    let value = store
        .get(KeySpace::Meta, METADATA_KEY)
        .map_err(|error| error.to_string())?;
    let Some(value) = value else {
        return Ok(FormerPolicies::default());
    };
    let checked = format::open(RECORD_FORMAT, METADATA_KEY, &value, || {
        "reading former policies".to_owned()
    });
    let payload = checked.map_err(|error| error.to_string())?.payload;
    FormerPolicies::decode(payload, ended_ms).map_err(|error| error.to_string())
}

/// Relaxes a former quorum just enough that the primaries that are not declared dead can cover it. Returns
/// `None` if all its primaries are dead.
fn quorum_of_survivors(rings: &ActiveRings, partition: PartitionId, quorum: Quorum) -> Option<Quorum> {
    let primaries = rings.primaries_of(partition).take(quorum.n as usize);
    let dead_count = primaries
        .filter(|member| rings.layouts().dead().contains(*member))
        .count() as u32;
    let w = quorum.w.max(dead_count + 1);
    (w <= quorum.n).then_some(Quorum { w, ..quorum })
}

impl FormerPolicyState {
    /// Discounts the exchanges under the previous ring: a primary that has moved up in a preference list may
    /// have pulled the writes of its new position only after them.
    pub(super) fn on_base_changed(&self, now_ms: u64) {
        if let Some(policies) = self.policies.get() {
            policies.lock().require_exchanges_after(now_ms);
        }
    }
}

impl LocalReplica {
    /// Returns the replaced bucket policies that still affect reads, loading them on first use. Returns
    /// `None` if there are none.
    fn former(&self) -> Option<&Mutex<FormerPolicies>> {
        let former = &self.former_policies;
        let policies = former.policies.get_or_init(|| {
            let stored =
                load_policies(&*self.records.store, self.drain_deadline_ms()).unwrap_or_else(|error| {
                    tracing::warn!(reason = error, "failed to read the former bucket policies");
                    FormerPolicies::default()
                });
            former.has_any.store(!stored.is_empty(), Relaxed);
            Mutex::new(stored)
        });
        former.has_any.load(Relaxed).then_some(policies)
    }

    /// Returns true if the replaced policy of any bucket still affects reads.
    pub(super) fn has_former_policies(&self) -> bool {
        self.former().is_some()
    }

    /// Returns true if a current or replaced policy of any bucket has fewer replicas than the ring.
    pub(crate) fn has_lower_n(&self) -> bool {
        let factor = self
            .cluster
            .rings
            .active()
            .map(|rings| rings.placement().ring().factor());
        let is_lower = |policy: &BucketPolicy| policy.n.is_some() && policy.n < factor;
        self.cluster.membership.buckets().iter().any(is_lower)
            || self
                .former()
                .is_some_and(|policies| policies.lock().all().any(is_lower))
    }

    /// Returns true if the policies put each acknowledged write on two or more of the ring's primaries, so that a
    /// new replica can pull a partition without one of them.
    pub(crate) fn can_spare_a_source(&self) -> bool {
        let Some(rings) = self.cluster.rings.active() else {
            return false;
        };
        let mut policies = self.cluster.membership.buckets();
        policies.push(self.cluster.bucket(""));
        let quorums = policies.iter().filter_map(|policy| rings.quorum_of(policy).ok());
        let mut write_quorums = quorums.map(|quorum| quorum.w).chain(self.lowest_former_w(&rings));
        !self.has_lower_n() && write_quorums.all(|w| w >= 2)
    }

    /// Returns true if a replaced policy of `bucket` has fewer than `replicas` replicas.
    pub(crate) fn has_lower_former_n(&self, bucket: &str, replicas: usize) -> bool {
        self.former().is_some_and(|policies| {
            policies
                .lock()
                .for_bucket(bucket)
                .any(|former| former.policy.n.is_some_and(|n| (n as usize) < replicas))
        })
    }

    /// Returns the lowest W of the replaced policies whose writes may not be on all primaries yet.
    pub(crate) fn lowest_former_w(&self, rings: &ActiveRings) -> Option<u32> {
        let policies = self.pending_policies()?;
        let quorums = policies.all().filter_map(|policy| rings.quorum_of(policy).ok());
        quorums.map(|quorum| quorum.w).min()
    }

    /// Returns the number of primaries that a listing may scan, and the number that it must scan to overlap
    /// the writes under `policy` and under the bucket's replaced policies.
    ///
    /// # Errors
    /// If `policy` does not fit the ring.
    pub(crate) fn listing_quorum(
        &self,
        rings: &ActiveRings,
        policy: &BucketPolicy,
    ) -> Result<(u32, u32), Failure> {
        let current = rings.quorum_of(policy)?;
        let (mut n, mut w) = (current.n, current.w);
        if let Some(policies) = self.former() {
            let policies = policies.lock();
            for former in policies.for_bucket(&policy.name) {
                if let Ok(former) = rings.quorum_of(&former.policy)
                    && !current.overlaps(&former)
                {
                    (n, w) = (n.max(former.n), w.min(former.w));
                }
            }
        }
        Ok((n, Quorum { n, w, ..current }.not_found_quorum()))
    }

    /// Returns the destination for a quorum read of `key` from `member`. If the bucket's quorum does not
    /// overlap a former quorum, the read requires the current policy, without which `member` would not fetch
    /// missed writes.
    pub(crate) fn read_destination(
        &self,
        rings: &ActiveRings,
        member: &MemberId,
        key: &DataKey,
    ) -> Option<Destination> {
        let mut to = rings.stamp_header(self.cluster.membership.destination(member)?);
        if let Some(policies) = self.former() {
            let policy = self.cluster.bucket(key.bucket());
            if let Ok(current) = rings.quorum_of(&policy)
                && policies
                    .lock()
                    .for_bucket(key.bucket())
                    .filter_map(|former| rings.quorum_of(&former.policy).ok())
                    .any(|former| !current.overlaps(&former))
            {
                to.bucket_version = policy.version;
            }
        }
        Some(to)
    }

    /// Returns the monotonic time by which all requests under a policy that is replaced now will have ended.
    fn drain_deadline_ms(&self) -> u64 {
        clock::monotonic_ms() + self.config.background.recovery_delay_ms
    }

    /// Records the replica counts that `new` is about to replace, so that no read, gossip message or restart
    /// has the new quorum without the former quorum. If the change fails, the entry does not affect reads,
    /// because a quorum overlaps itself.
    pub(crate) async fn prepare_policy_change(&self, new: &BucketPolicy) {
        let old = BucketPolicy {
            version: 1,
            ..self.cluster.bucket(&new.name)
        };
        // An invalid bucket name would make the stored list undecodable.
        if old.check().is_ok() {
            self.update_former_policies(|policies| {
                policies.record_replacement(&old, new, self.drain_deadline_ms())
            })
            .await;
        }
    }

    /// Records the replica counts of the policies that were changed or deleted since `old_policies`, a result
    /// of `Membership::buckets` (sorted by name). Also starts to count the sizes of buckets with new limits.
    pub(crate) async fn on_policies_changed(&self, old_policies: &[BucketPolicy]) {
        self.reserve_bucket_sizes();
        let record = |policies: &mut FormerPolicies| {
            let mut has_changed = false;
            let current = self.cluster.membership.buckets();
            let by_name = |all: &'_ [BucketPolicy], name: &str| {
                let position = all.binary_search_by(|policy| policy.name.as_str().cmp(name));
                position.map_or_else(|_| BucketPolicy::default_for(name), |index| all[index].clone())
            };
            let names: BTreeSet<&str> = old_policies
                .iter()
                .chain(&current)
                .map(|policy| &*policy.name)
                .collect();
            for name in names {
                let (old, new) = (by_name(old_policies, name), by_name(&current, name));
                has_changed |= policies.record_replacement(&old, &new, self.drain_deadline_ms());
            }
            has_changed
        };
        self.update_former_policies(record).await;
    }

    /// Adds the replaced policies to a gossip delta that carries the current policies.
    pub(crate) fn with_former_policies(&self, mut delta: GossipDelta) -> GossipDelta {
        if !delta.policies.is_empty() {
            delta.former_policies = self.former().map(|policies| policies.lock().encode());
        }
        delta
    }

    /// Adopts those of a peer's replaced policies for which `is_new` is true, given the local list.
    pub(crate) async fn adopt_former_policies(
        &self,
        encoded: Bytes,
        is_new: impl Fn(&FormerPolicies, &BucketPolicy) -> bool,
    ) {
        let ended_ms = self.drain_deadline_ms();
        let Ok(received) = FormerPolicies::decode(encoded, ended_ms) else {
            tracing::warn!("failed to decode a peer's former bucket policies");
            return;
        };
        let adopt = |policies: &mut FormerPolicies| {
            let mut has_changed = false;
            for policy in received.all() {
                if is_new(policies, policy) {
                    policies.insert(policy, ended_ms);
                    has_changed = true;
                }
            }
            has_changed
        };
        self.update_former_policies(adopt).await;
    }

    /// Applies `change`, and persists the policies if it returns true.
    async fn update_former_policies(&self, change: impl FnOnce(&mut FormerPolicies) -> bool) {
        self.former();
        let Some(policies) = self.former_policies.policies.get() else {
            return;
        };
        // Submitted under the lock, so that an older list never overwrites a newer list.
        let pending = {
            let mut policies = policies.lock();
            if !change(&mut policies) {
                return;
            }
            self.former_policies.has_any.store(!policies.is_empty(), Relaxed);
            let mut batch = Batch::new();
            let record = format::seal(RECORD_FORMAT, METADATA_KEY, &policies.encode());
            batch.put(KeySpace::Meta, METADATA_KEY, record);
            self.records.writer.submit_meta(batch, true)
        };
        let error = match pending {
            Ok(write) => write.wait().await.err(),
            Err(error) => Some(error),
        };
        if let Some(error) = error {
            tracing::warn!(%error, "failed to persist the former bucket policies");
        }
    }

    /// Returns true if the local replica of `key` may lack writes that were made before its bucket's N, R or
    /// W was changed.
    pub(super) fn may_lack_writes(&self, key: &DataKey) -> bool {
        let has_gap = |rings: Arc<ActiveRings>| self.possible_gap(&rings, key).is_some();
        self.has_former_policies() && self.cluster.rings.active().is_some_and(has_gap)
    }

    /// Fetches the writes to `key` that the local replica may have missed before its bucket's N, R or W was
    /// changed. Returns false if too few of the relevant primaries respond.
    pub(super) async fn fetch_missed_writes(&self, key: &DataKey) -> bool {
        mutant!("FormerReplicasForgotten", return true);
        let Some(rings) = self.cluster.rings.active() else {
            return true;
        };
        let Some(PossibleGap { mut former, others }) = self.possible_gap(&rings, key) else {
            return true;
        };
        let fetch = |(position, member): (usize, MemberId)| {
            let rings = &rings;
            async move { self.fetch_from(rings, key, &member).await.then_some(position) }
        };
        let mut fetches: FuturesUnordered<_> = others.into_iter().map(fetch).collect();
        while let Some(result) = fetches.next().await {
            let Some(position) = result else { continue };
            for (_, synced) in &mut former {
                synced.insert(position);
            }
            if former.iter().all(|(quorum, synced)| quorum.is_covered_by(synced)) {
                return true;
            }
        }
        false
    }

    /// Returns the earlier quorums under which the local replica may have missed writes to `key`, and the
    /// primaries to fetch them from. Returns `None` if no change of the bucket's N, R or W affects the
    /// replica.
    fn possible_gap(&self, rings: &ActiveRings, key: &DataKey) -> Option<PossibleGap> {
        self.partition_gap(rings, key.bucket(), rings.partition_of(key))
    }

    /// Returns the partitions, by bucket, in which too few primaries are reachable to fetch missed writes.
    pub(crate) fn blocked_buckets(&self, rings: &ActiveRings) -> Vec<(String, PartitionSet)> {
        let Some(pending) = self.pending_policies() else {
            return Vec::new();
        };
        let is_down = |member: &MemberId| member != rings.me() && !self.cluster.peers.is_reachable(member);
        let degraded: Vec<_> = (0..rings.placement().ring().partitions())
            .map(PartitionId)
            .filter(|partition| rings.is_primary_in_any_ring(*partition))
            .filter(|partition| rings.primaries_of(*partition).any(is_down))
            .collect();
        let is_blocked = |PossibleGap { former, others }: PossibleGap| {
            former.into_iter().any(|(quorum, mut synced)| {
                synced.extend(others.iter().map(|(position, _)| *position));
                !quorum.is_covered_by(&synced)
            })
        };
        let names: BTreeSet<&str> = pending.all().map(|policy| policy.name.as_str()).collect();
        let mut blocked = Vec::new();
        for name in names {
            let partitions: PartitionSet = degraded
                .iter()
                .copied()
                .filter(|partition| {
                    self.partition_gap(rings, name, *partition)
                        .is_some_and(is_blocked)
                })
                .collect();
            if !partitions.is_empty() {
                blocked.push((name.to_owned(), partitions));
            }
        }
        blocked
    }

    /// Marks the buckets as blocked whose missed writes must be fetched from a recovering primary, which the
    /// other members cannot report. Pessimistic: a member may have synchronized before the data was lost.
    pub(super) fn add_buckets_blocked_by_recovery(
        &self,
        rings: &ActiveRings,
        reports: &mut BTreeMap<MemberId, Option<MemberReport>>,
    ) {
        let Some(policies) = self.former().map(|policies| policies.lock().clone()) else {
            return;
        };
        let partitions = (0..rings.placement().ring().partitions()).map(PartitionId);
        for policy in policies.all() {
            let current = rings.quorum_of(&self.cluster.bucket(&policy.name));
            let (Ok(current), Ok(former)) = (current, rings.quorum_of(policy)) else {
                continue;
            };
            if current.overlaps(&former) {
                continue;
            }
            let is_blocked = |partition: &PartitionId| {
                let (mut sources, mut has_recovering) = (BTreeSet::new(), false);
                for (position, member) in rings.primaries_of(*partition).take(former.n as usize).enumerate() {
                    let Some(Some(report)) = reports.get(member) else {
                        continue;
                    };
                    if report.unreadable.contains(*partition)
                        && !report.is_damaged()
                        && !report.is_restoring()
                    {
                        has_recovering = true;
                    } else {
                        sources.insert(position);
                    }
                }
                has_recovering
                    && quorum_of_survivors(rings, *partition, former)
                        .is_some_and(|quorum| !quorum.is_covered_by(&sources))
            };
            let blocked: PartitionSet = partitions.clone().filter(is_blocked).collect();
            if blocked.is_empty() {
                continue;
            }
            for report in reports.values_mut().flatten() {
                let reported = report.blocked_buckets.entry(policy.name.clone()).or_default();
                *reported = partitions
                    .clone()
                    .filter(|partition| reported.contains(*partition) || blocked.contains(*partition))
                    .collect();
            }
        }
    }

    /// Like [`Self::possible_gap`], for all of a bucket's keys in a base ring partition.
    fn partition_gap(
        &self,
        rings: &ActiveRings,
        bucket: &str,
        partition: PartitionId,
    ) -> Option<PossibleGap> {
        let policies = self.former()?;
        policies.lock().for_bucket(bucket).next()?;
        let current_quorum = rings.quorum_of(&self.cluster.bucket(bucket)).ok()?;
        let primaries: Vec<&MemberId> = rings.primaries_of(partition).collect();
        let hash = KeyHash(*rings.placement().ring().range(partition).start());
        let slots = rings.layouts().slots(hash, current_quorum.n);
        if !slots.iter().any(|slot| slot.members.contains(rings.me())) {
            // This node is not among the bucket's first N primaries in any ring, so reads do not rely on it.
            return None;
        }
        let dead = rings.layouts().dead();
        let gap_for = |policy, ended_ms| {
            let quorum = rings.quorum_of(policy).ok()?;
            let is_synced = |member: &MemberId| {
                let last_ms = self.with_schedule(|schedule| schedule.last_ms(partition, member));
                member == rings.me() || last_ms >= Some(ended_ms)
            };
            let synced = primaries
                .iter()
                .enumerate()
                .filter(|(_, member)| is_synced(member));
            let mut synced: BTreeSet<usize> = synced.map(|(position, _)| position).collect();
            if can_serve_reads(&current_quorum, &quorum, &synced) {
                return None;
            }
            synced.retain(|position| !dead.contains(primaries[*position]));
            let quorum = quorum_of_survivors(rings, partition, quorum)?;
            (!quorum.is_covered_by(&synced)).then_some((quorum, synced))
        };
        let former: Vec<_> = {
            let policies = policies.lock();
            let former = policies.for_bucket(bucket);
            former
                .filter_map(|former| gap_for(&former.policy, former.ended_ms))
                .collect()
        };
        let n_max = former.iter().map(|(quorum, _)| quorum.n as usize).max()?;
        let others = primaries.into_iter().enumerate().take(n_max);
        let others = others.filter(|(_, member)| {
            *member != rings.me() && !dead.contains(*member) && self.cluster.peers.is_reachable(member)
        });
        Some(PossibleGap {
            former,
            others: others
                .map(|(position, member)| (position, member.clone()))
                .collect(),
        })
    }

    /// Fetches another primary's own record of `key` and merges it. Returns false if that fails or the
    /// primary is suspect.
    async fn fetch_from(&self, rings: &ActiveRings, key: &DataKey, member: &MemberId) -> bool {
        let Some(to) = self
            .cluster
            .membership
            .destination(member)
            .map(|to| rings.stamp_header(to))
        else {
            return false;
        };
        let request = FetchRequest {
            header: Some(to.header()),
            keys: vec![FetchKey {
                position: key.as_bytes().clone(),
                ..FetchKey::default()
            }],
        };
        let Ok(Ok(mut response)) = timeout(
            self.cluster.peers.call_timeout(),
            self.cluster.peers.fetch(&to, request),
        )
        .await
        else {
            return false;
        };
        let merged = match response.fetched.pop().and_then(|fetched| fetched.result) {
            Some(FetchResult::State(state)) => self.merge_fetched(key, state).await,
            Some(FetchResult::Gone(_) | FetchResult::NoNews(_)) => true,
            None => false,
        };
        merged && !response.suspect
    }

    /// Merges a fetched record into the local record. Returns false if that fails.
    async fn merge_fetched(&self, key: &DataKey, state: Bytes) -> bool {
        let (Ok(state), Ok(local)) = (KeyState::decode(state), self.records.load(key).await) else {
            return false;
        };
        // A missing record reads the same as a tombstone. Do not copy the tombstone, which may be about to be
        // garbage-collected.
        let is_redundant = local.is_none() && state.is_collectable(self.cluster.clock.expired_until_ms());
        if is_redundant || local.as_ref() == Some(&state) {
            return true;
        }
        self.records.merge(key.clone(), state, false).await.is_ok()
    }

    /// Returns the monotonic time since which anti-entropy has compared every local partition with all its
    /// other primaries. Returns 0 while the schedule may lack partitions that this node is gaining.
    fn compared_since_ms(&self) -> u64 {
        if self.cluster.membership.ring().is_none() || self.cluster.is_in_transition() {
            return 0;
        }
        self.with_schedule(|schedule| {
            let last = schedule
                .pairs()
                .map(|(_, _, last_ms)| last_ms.unwrap_or_default());
            last.min().unwrap_or_else(clock::monotonic_ms)
        })
    }

    /// Returns the replaced policies for which this node still awaits anti-entropy, if there are any.
    pub(crate) fn pending_policies(&self) -> Option<FormerPolicies> {
        let mut policies = self.former()?.lock().clone();
        let since_ms = self.compared_since_ms();
        policies.remove_where(|former| former.ended_ms <= since_ms);
        (!policies.is_empty()).then_some(policies)
    }

    /// Returns the replaced policies that are not pending on this node, if there are any.
    pub(crate) fn settled_policies(&self) -> Option<FormerPolicies> {
        let mut policies = self.former()?.lock().clone();
        let since_ms = self.compared_since_ms();
        policies.remove_where(|former| former.ended_ms > since_ms);
        (!policies.is_empty()).then_some(policies)
    }

    /// Removes the `settled` policies, except those that have become pending again.
    pub(crate) async fn remove_former_policies(&self, settled: &FormerPolicies) {
        let since_ms = self.compared_since_ms();
        let remove = |policies: &mut FormerPolicies| {
            policies.remove_where(|former| former.ended_ms <= since_ms && settled.contains(&former.policy))
        };
        self.update_former_policies(remove).await;
    }
}
